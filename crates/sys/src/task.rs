//! What another task is: its memory, and what `/proc` says of it (`proc(5)`).
//!
//! Everything read here is text and bytes that the task itself may have chosen; the parsers take any
//! input and answer `None` or an error for what they do not understand.

use crate::error::{Result, SysError, check};
use crate::fsids::with_file_ids;
use crate::words::Words;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::sync::OnceLock;

const PAGE: usize = 4096;
/// Most descriptors that [`descriptors`] lists.
pub const MAX_DESCRIPTORS: usize = 1024;
/// Most threads whose children are looked for.
pub const MAX_THREADS: usize = 4096;
/// Number of resource limits of Linux.
pub const LIMITS: u32 = 16;

/// Pages that are kept: what an exec brings lies on a few, and strings and pointers to them in turns.
const KEPT_PAGES: usize = 4;

/// Memory of a task, read page by page; the last few pages are kept.
#[derive(Debug)]
pub struct TaskMemory {
    task: u32,
    /// Where the pages are from, 0: none. Nothing is mapped at 0.
    addresses: [u64; KEPT_PAGES],
    /// The place of the next one.
    next: usize,
    pages: [[u8; PAGE]; KEPT_PAGES],
}

impl TaskMemory {
    /// Memory of the task with this number (a thread's is its process's).
    #[must_use]
    pub fn new(task: u32) -> Self {
        let (addresses, pages) = ([0; KEPT_PAGES], [[0; PAGE]; KEPT_PAGES]);
        TaskMemory { task, addresses, next: 0, pages }
    }

    fn page_of(&mut self, address: u64) -> Result<&[u8; PAGE]> {
        let start = address & !(PAGE as u64 - 1);
        if start == 0 {
            return Err(SysError::new("process_vm_readv", libc::EFAULT));
        }
        let known = self.addresses.iter().position(|address| *address == start);
        let at = match known {
            Some(at) => at,
            None => {
                let at = self.next;
                self.next = (at + 1) % KEPT_PAGES;
                self.addresses[at] = 0;
                read_memory(self.task, start, &mut self.pages[at])?;
                self.addresses[at] = start;
                at
            }
        };
        Ok(&self.pages[at])
    }

    /// A string up to its NUL, of at most `limit` bytes.
    ///
    /// # Errors
    /// `EFAULT` for memory that is not there, `E2BIG` over the limit.
    pub fn string(&mut self, address: u64, limit: usize) -> Result<Vec<u8>> {
        let mut text = Vec::new();
        self.each_part(address, limit, |part| text.extend_from_slice(part))?;
        Ok(text)
    }

    /// Gives the parts of a string, page by page, and returns its length.
    fn each_part(
        &mut self,
        address: u64,
        limit: usize,
        mut take: impl FnMut(&[u8]),
    ) -> Result<usize> {
        let mut length = 0;
        let mut at = address;
        loop {
            let offset = (at % PAGE as u64) as usize;
            let page = self.page_of(at)?;
            let rest = &page[offset..];
            let end = rest.iter().position(|byte| *byte == 0);
            let part = &rest[..end.unwrap_or(rest.len())];
            length += part.len();
            if length > limit {
                return Err(SysError::new("process_vm_readv", libc::E2BIG));
            }
            take(part);
            if end.is_some() {
                return Ok(length);
            }
            at = at
                .checked_add((PAGE - offset) as u64)
                .ok_or(SysError::new("process_vm_readv", libc::EFAULT))?;
        }
    }

    /// A vector of strings that ends with a null pointer, as `execve` takes it; together (with eight
    /// bytes a pointer) at most `limit` bytes. A null vector is an empty one, as Linux has it.
    ///
    /// # Errors
    /// As [`TaskMemory::string`].
    pub fn words(&mut self, address: u64, limit: usize) -> Result<Words> {
        let mut pointers = Vec::with_capacity(64);
        let mut left = limit;
        if address == 0 {
            return Ok(Words::default());
        }
        let mut at = address;
        loop {
            let pointer = self.pointer(at)?;
            if pointer == 0 {
                break;
            }
            left = left.checked_sub(9).ok_or(SysError::new("process_vm_readv", libc::E2BIG))?;
            pointers.push(pointer);
            at = at.checked_add(8).ok_or(SysError::new("process_vm_readv", libc::EFAULT))?;
        }
        let mut words = Words::default();
        for pointer in pointers {
            left -= self.each_part(pointer, left, |part| words.begin(part))?;
            words.end();
        }
        Ok(words)
    }

    /// `length` bytes.
    ///
    /// # Errors
    /// `EFAULT` for memory that is not there.
    pub fn bytes(&mut self, address: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        let mut at = address;
        while bytes.len() < length {
            let offset = (at % PAGE as u64) as usize;
            let count = (PAGE - offset).min(length - bytes.len());
            bytes.extend_from_slice(&self.page_of(at)?[offset..offset + count]);
            at = at
                .checked_add(count as u64)
                .ok_or(SysError::new("process_vm_readv", libc::EFAULT))?;
        }
        Ok(bytes)
    }

    fn pointer(&mut self, address: u64) -> Result<u64> {
        let offset = (address % PAGE as u64) as usize;
        if let Some(bytes) = self.page_of(address)?[offset..].first_chunk() {
            return Ok(u64::from_ne_bytes(*bytes));
        }
        // It lies across the end of the page.
        let bytes = self.bytes(address, 8)?;
        Ok(bytes.first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes)))
    }
}

/// Fills `bytes` from the memory of a task: for one small thing, which is not worth a [`TaskMemory`].
///
/// # Errors
/// `EFAULT` where the memory is not there, `ESRCH`, `EPERM`.
pub fn read_memory(task: u32, start: u64, bytes: &mut [u8]) -> Result<()> {
    let local = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
    let remote = libc::iovec { iov_base: start as *mut libc::c_void, iov_len: bytes.len() };
    // SAFETY: the local vector is our own buffer, whole; the remote address is only interpreted by
    // the kernel, in the other task.
    transfer(task, "process_vm_readv", bytes.len(), || unsafe {
        libc::process_vm_readv(task as i32, &raw const local, 1, &raw const remote, 1, 0)
    })
}

/// Makes a call that is to move so many bytes of a task's memory.
///
/// A page of a mapped file that has yet to be read is asked for in the name of who touches it, and FUSE refuses users
/// whom its namespace does not know. So after a fault the call is made once more, as the task's user.
fn transfer(task: u32, name: &'static str, length: usize, call: impl Fn() -> isize) -> Result<()> {
    let fault = SysError::new(name, libc::EFAULT);
    let once = || (check(name, call() as i64)? as usize == length).then_some(()).ok_or(fault);
    once().or_else(|error| {
        let status = TaskStatus::read(task).ok().filter(|_| error == fault).ok_or(error)?;
        with_file_ids(status.uids[3], status.gids[3], once).map_err(|_| fault)
    })
}

/// Writes into the memory of a task: where it has asked a call of its own to write.
///
/// # Errors
/// `EFAULT` where the memory is not there or not writable, `ESRCH`, `EPERM`.
pub fn write_memory(task: u32, address: u64, bytes: &[u8]) -> Result<()> {
    let local = libc::iovec { iov_base: bytes.as_ptr() as *mut libc::c_void, iov_len: bytes.len() };
    let remote = libc::iovec { iov_base: address as *mut libc::c_void, iov_len: bytes.len() };
    // SAFETY: the local vector is only read, within its length; the remote one lies in another task.
    transfer(task, "process_vm_writev", bytes.len(), || unsafe {
        libc::process_vm_writev(task as i32, &raw const local, 1, &raw const remote, 1, 0)
    })
}

/// What `/proc/PID/status` says, in the pids and ids of the reader's namespaces unless said otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskStatus {
    /// Name (`comm`), with the kernel's escapes.
    pub name: Vec<u8>,
    /// State letter.
    pub state: u8,
    /// Process.
    pub process: u32,
    /// Parent.
    pub parent: u32,
    /// Who traces it, 0: nobody.
    pub tracer: u32,
    /// Real, effective, saved, file-system user id.
    pub uids: [u32; 4],
    /// The same for groups.
    pub gids: [u32; 4],
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// File creation mask.
    pub umask: u32,
    /// Number of threads.
    pub threads: u32,
    /// Thread's number in every pid namespace from the reader's inwards.
    pub ns_thread: Vec<u32>,
    /// Process's number likewise.
    pub ns_process: Vec<u32>,
    /// Process group likewise.
    pub ns_group: Vec<u32>,
    /// Session likewise.
    pub ns_session: Vec<u32>,
    /// Blocked signals, bit n-1 for signal n.
    pub blocked: u64,
    /// Pending signals, the process's and the thread's.
    pub pending: u64,
    /// Ignored signals.
    pub ignored: u64,
    /// Signals with a handler.
    pub caught: u64,
    /// Inheritable, permitted, effective, bounding, ambient capabilities.
    pub capabilities: [u64; 5],
    /// `PR_SET_NO_NEW_PRIVS`.
    pub no_new_privileges: bool,
    /// Number of seccomp filters.
    pub filters: u32,
    /// CPUs allowed, the lowest 64.
    pub cpus: u64,
}

impl TaskStatus {
    /// Reads it for a task.
    ///
    /// # Errors
    /// `ESRCH` when it is gone.
    pub fn read(task: u32) -> Result<TaskStatus> {
        with_small(&format!("/proc/{task}/status"), TaskStatus::parse)?
            .ok_or(SysError::new("/proc/PID/status", libc::EIO))
    }

    /// Parses the file's text; `None` if a line that every kernel since 5.19 writes is missing.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<TaskStatus> {
        let mut status = TaskStatus::default();
        let mut seen = 0_u32;
        for line in text.split(|byte| *byte == b'\n') {
            let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
            let (key, value) = (&line[..colon], line[colon + 1..].trim_ascii());
            let text = || std::str::from_utf8(value).ok();
            // Parsed as bytes: this is read for every program that may be placed.
            let mut words = value.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            let mut number = || decimal(words.next()?);
            let hex = || u64::from_str_radix(text()?, 16).ok();
            seen += 1;
            match key {
                b"Name" => status.name = value.to_vec(),
                b"State" => status.state = *value.first()?,
                b"Tgid" => status.process = number()?,
                b"PPid" => status.parent = number()?,
                b"TracerPid" => status.tracer = number()?,
                b"Uid" => status.uids = [number()?, number()?, number()?, number()?],
                b"Gid" => status.gids = [number()?, number()?, number()?, number()?],
                b"Groups" => status.groups = words.map(decimal).collect::<Option<_>>()?,
                b"Umask" => status.umask = u32::from_str_radix(text()?, 8).ok()?,
                b"Threads" => status.threads = number()?,
                b"NSpid" => status.ns_thread = words.map(decimal).collect::<Option<_>>()?,
                b"NStgid" => status.ns_process = words.map(decimal).collect::<Option<_>>()?,
                b"NSpgid" => status.ns_group = words.map(decimal).collect::<Option<_>>()?,
                b"NSsid" => status.ns_session = words.map(decimal).collect::<Option<_>>()?,
                b"SigPnd" | b"ShdPnd" => status.pending |= hex()?,
                b"SigBlk" => status.blocked = hex()?,
                b"SigIgn" => status.ignored = hex()?,
                b"SigCgt" => status.caught = hex()?,
                b"CapInh" => status.capabilities[0] = hex()?,
                b"CapPrm" => status.capabilities[1] = hex()?,
                b"CapEff" => status.capabilities[2] = hex()?,
                b"CapBnd" => status.capabilities[3] = hex()?,
                b"CapAmb" => status.capabilities[4] = hex()?,
                b"NoNewPrivs" => status.no_new_privileges = number()? != 0,
                b"Seccomp_filters" => status.filters = number()?,
                b"Cpus_allowed" => {
                    // Groups of 32 bits, highest first, with commas.
                    let digits: String = text()?.chars().filter(|c| *c != ',').collect();
                    let low = digits.get(digits.len().saturating_sub(16)..)?;
                    status.cpus = u64::from_str_radix(low, 16).ok()?;
                }
                _ => seen -= 1,
            }
        }
        (seen >= 26).then_some(status)
    }

    /// The process's number inside the innermost pid namespace.
    #[must_use]
    pub fn inner_process(&self) -> u32 {
        self.ns_process.last().copied().unwrap_or(0)
    }
}

/// A number in decimal digits.
fn decimal(digits: &[u8]) -> Option<u32> {
    let step = |number: u32, digit: &u8| {
        let digit = digit.checked_sub(b'0').filter(|digit| *digit < 10)?;
        number.checked_mul(10)?.checked_add(digit.into())
    };
    digits.iter().try_fold(0, step).filter(|_| !digits.is_empty())
}

/// What `/proc/PID/stat` says that `status` does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskStat {
    /// Its `comm`, filled up with NUL.
    pub name: [u8; 16],
    /// State letter.
    pub state: u8,
    /// Parent.
    pub parent: u32,
    /// Process group.
    pub group: u32,
    /// Process group in the foreground of its terminal, 0: none.
    pub foreground: u32,
    /// It is on its way out (`PF_EXITING` or `PF_SIGNALED`).
    pub exiting: bool,
    /// Device number of the controlling terminal, 0: none.
    pub terminal: u32,
    /// Nice value.
    pub nice: i32,
    /// Start time in clock ticks since boot: with the pid, an identity.
    pub started: u64,
    /// Scheduling policy (`SCHED_OTHER` is 0).
    pub policy: u32,
    /// Threads of its process.
    pub threads: u32,
    /// CPU time in clock ticks of [`TICKS_PER_SECOND`]: user, system.
    pub cpu: (u64, u64),
    /// The same of its waited-for children.
    pub children_cpu: (u64, u64),
    /// Page faults of its waited-for children: minor, major.
    pub children_faults: (u64, u64),
}

/// Clock ticks of `/proc` and times(2) in a second (`USER_HZ`, the same on every x86-64).
pub const TICKS_PER_SECOND: u64 = 100;

/// What times(2) returns: clock ticks since some moment in the past.
#[must_use]
pub fn ticks_now() -> i64 {
    let mut times = libc::tms { tms_utime: 0, tms_stime: 0, tms_cutime: 0, tms_cstime: 0 };
    // SAFETY: the call writes into our variable alone.
    unsafe { libc::times(&raw mut times) }
}

impl TaskStat {
    /// Reads it for a task.
    ///
    /// # Errors
    /// `ESRCH` when it is gone.
    pub fn read(task: u32) -> Result<TaskStat> {
        TaskStat::at(&format!("/proc/{task}/stat"))
    }

    /// The same with the times of one thread, not those of its whole process.
    ///
    /// # Errors
    /// `ESRCH` when it is gone.
    pub fn of_thread(thread: u32) -> Result<TaskStat> {
        TaskStat::at(&format!("/proc/{thread}/task/{thread}/stat"))
    }

    fn at(path: &str) -> Result<TaskStat> {
        with_small(path, TaskStat::parse)?.ok_or(SysError::new("/proc/PID/stat", libc::EIO))
    }

    /// Parses the line; the name in it may contain anything, so fields are counted from its last `)`.
    #[must_use]
    pub fn parse(line: &[u8]) -> Option<TaskStat> {
        let after = line.iter().rposition(|byte| *byte == b')')?;
        let text = std::str::from_utf8(line.get(after + 1..)?).ok()?;
        let fields: Vec<&str> = text.split_whitespace().collect();
        // Field n of proc(5) is index n - 3.
        let field = |number: usize| fields.get(number - 3).copied();
        let mut name = [0; 16];
        let named = line.iter().take(after).skip_while(|byte| **byte != b'(').skip(1);
        name.iter_mut().zip(named).for_each(|(to, from)| *to = *from);
        Some(TaskStat {
            name,
            state: *field(3)?.as_bytes().first()?,
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            foreground: field(8)?.parse::<i64>().ok()?.try_into().unwrap_or(0),
            exiting: field(9)?.parse::<u64>().ok()? & 0x404 != 0,
            terminal: field(7)?.parse::<i64>().ok()? as u32,
            nice: field(19)?.parse().ok()?,
            started: field(22)?.parse().ok()?,
            policy: field(41)?.parse().ok()?,
            threads: field(20)?.parse().ok()?,
            cpu: (field(14)?.parse().ok()?, field(15)?.parse().ok()?),
            children_cpu: (field(16)?.parse().ok()?, field(17)?.parse().ok()?),
            children_faults: (field(11)?.parse().ok()?, field(13)?.parse().ok()?),
        })
    }
}

/// One open descriptor of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenDescriptor {
    /// Number.
    pub number: i32,
    /// `O_*` flags, `O_CLOEXEC` among them.
    pub flags: u32,
    /// Offset.
    pub position: u64,
}

/// Descriptors of a task that an exec would keep, in rising order, and one above the highest of all. One whose
/// flags have `O_CLOEXEC` may be kept or not: the kernel does not tell.
///
/// # Errors
/// `ESRCH` when it is gone, `EMFILE` where it has more than [`MAX_DESCRIPTORS`].
pub fn descriptors(task: u32) -> Result<(Vec<OpenDescriptor>, u32)> {
    let folder = File::open(format!("/proc/{task}/fdinfo"));
    let folder = folder.map_err(|error| gone("/proc/PID/fdinfo", &error))?;
    let mut list = Vec::new();
    let mut end = 0;
    for (count, name) in numbers(&folder)?.into_iter().enumerate() {
        if count >= MAX_DESCRIPTORS {
            return Err(SysError::new("/proc/PID/fdinfo", libc::EMFILE));
        }
        let Ok(number) = i32::try_from(name) else { continue };
        end = end.max(name + 1);
        // A thread may close one between listing and reading: then it is not there.
        let Some((position, flags)) = descriptor_info(&folder, name) else { continue };
        if flags & libc::O_CLOEXEC as u32 != 0 && !may_outlive_exec(task, name, flags) {
            continue;
        }
        list.push(OpenDescriptor { number, flags, position });
    }
    list.sort_unstable_by_key(|descriptor| descriptor.number);
    Ok((list, end))
}

/// Whether a descriptor that shows `O_CLOEXEC` may not have it. `TIOCGPTPEER` leaves that flag in the open file, so all
/// its duplicates show it. Such a terminal lacks `O_LARGEFILE`, which `open` always sets.
fn may_outlive_exec(task: u32, number: u32, flags: u32) -> bool {
    const LARGE_FILE: u32 = 0o100_000;
    flags & (LARGE_FILE | libc::O_ACCMODE as u32) == libc::O_RDWR as u32
        && link(task, &format!("fd/{number}")).is_ok_and(|path| path.starts_with(b"/dev/pts/"))
}

/// The entries of a folder whose names are numbers.
pub(crate) fn numbers(folder: &File) -> Result<Vec<u32>> {
    let mut buffer = [0_u8; PAGE];
    let mut found = Vec::new();
    loop {
        // SAFETY: the buffer is writable for its length.
        let length = unsafe {
            libc::syscall(
                libc::SYS_getdents64,
                folder.as_raw_fd(),
                buffer.as_mut_ptr(),
                buffer.len(),
            )
        };
        let length = check("getdents64", length)? as usize;
        if length == 0 {
            return Ok(found);
        }
        let mut rest = buffer.get(..length).unwrap_or_default();
        // d_ino (8), d_off (8), d_reclen (2), d_type (1), d_name with NUL.
        while let Some(size) = rest.get(16..18) {
            let size = usize::from(u16::from_le_bytes([size[0], size[1]]));
            let Some(record) = rest.get(19..size) else { break };
            let name = record.split(|byte| *byte == 0).next().unwrap_or_default();
            found.extend(std::str::from_utf8(name).ok().and_then(|name| name.parse::<u32>().ok()));
            rest = &rest[size..];
        }
    }
}

/// Offset and flags of a descriptor, from the folder `/proc/PID/fdinfo`.
fn descriptor_info(folder: &File, number: u32) -> Option<(u64, u32)> {
    let name = std::ffi::CString::new(number.to_string()).ok()?;
    let flags = libc::O_RDONLY | libc::O_CLOEXEC;
    // SAFETY: the name is NUL-terminated and lives through the call.
    let opened = unsafe { libc::openat(folder.as_raw_fd(), name.as_ptr(), flags) };
    let opened = check("openat", i64::from(opened)).ok()?;
    // SAFETY: the call has just made this descriptor for us.
    let mut file = File::from(unsafe { OwnedFd::from_raw_fd(opened as i32) });
    // What is wanted stands in the first two lines.
    let mut text = [0_u8; 256];
    let length = file.read(&mut text).ok()?;
    parse_fdinfo(text.get(..length)?)
}

/// What a descriptor of our own is open on: a path, or `pipe:[…]` and the like.
///
/// # Errors
/// `ENOENT` for a closed one.
pub fn target(descriptor: &impl AsFd) -> Result<Vec<u8>> {
    let number = descriptor.as_fd().as_raw_fd();
    std::fs::read_link(format!("/proc/self/fd/{number}"))
        .map(|path| path.into_os_string().into_vec())
        .map_err(|error| gone("/proc/self/fd", &error))
}

/// Offset and flags of `/proc/PID/fdinfo/N`.
#[must_use]
pub fn parse_fdinfo(text: &[u8]) -> Option<(u64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
    let position = value("pos:")?.parse::<i64>().ok()? as u64;
    Some((position, u32::from_str_radix(value("flags:")?, 8).ok()?))
}

/// A descriptor of another process, duplicated (`pidfd_getfd`).
///
/// # Errors
/// `EBADF` if it has no such descriptor, `EPERM`, `ESRCH`.
pub fn duplicate_descriptor(process: &impl AsFd, number: i32) -> Result<OwnedFd> {
    let process = process.as_fd().as_raw_fd();
    // SAFETY: three integers.
    let copy =
        check("pidfd_getfd", unsafe { libc::syscall(libc::SYS_pidfd_getfd, process, number, 0) })?;
    // SAFETY: the call has just made this descriptor for us.
    Ok(unsafe { OwnedFd::from_raw_fd(copy as i32) })
}

/// Whether a socket is one of streams (`SO_TYPE`).
#[must_use]
pub fn is_stream_socket(socket: &impl AsFd) -> bool {
    let mut kind: libc::c_int = 0;
    let mut length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the option's value is an int, and the length says so.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_TYPE,
            (&raw mut kind).cast(),
            &raw mut length,
        )
    };
    result == 0 && kind == libc::SOCK_STREAM
}

/// Resource limits of a process: (`RLIMIT_*`, soft, hard).
///
/// # Errors
/// `ESRCH`, `EPERM`.
pub fn limits(process: u32) -> Result<Vec<(u32, u64, u64)>> {
    (0..LIMITS)
        .map(|resource| {
            let mut limit = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
            // SAFETY: no new limit is given; the old one goes into our variable.
            check("prlimit", unsafe {
                i64::from(libc::prlimit64(
                    process as i32,
                    resource,
                    std::ptr::null(),
                    &raw mut limit,
                ))
            })?;
            Ok((resource, limit.rlim_cur, limit.rlim_max))
        })
        .collect()
}

/// Nice value and scheduling policy (`SCHED_OTHER` is 0) of a task.
///
/// # Errors
/// `ESRCH`.
pub fn scheduling(task: u32) -> Result<(i32, i32)> {
    // SAFETY: takes and returns numbers; the raw call returns 20 - nice, so no value is an error.
    let priority = check("getpriority", unsafe {
        libc::syscall(libc::SYS_getpriority, libc::PRIO_PROCESS, task)
    })?;
    // SAFETY: takes and returns numbers.
    let policy =
        check("sched_getscheduler", unsafe { libc::syscall(libc::SYS_sched_getscheduler, task) })?;
    Ok((20 - priority as i32, policy as i32))
}

/// A task's I/O class and priority (ioprio_get(2)); 0 where the kernel has none or the task is gone.
#[must_use]
pub fn io_priority(task: u32) -> i64 {
    const PROCESS: i32 = 1;
    // SAFETY: takes and returns numbers.
    unsafe { libc::syscall(libc::SYS_ioprio_get, PROCESS, task) }.max(0)
}

/// The process or thread of the reader's pid namespace that was made last, as `/proc/loadavg` tells.
fn newest() -> Option<u32> {
    use std::os::unix::fs::FileExt;
    static LOAD: OnceLock<Option<File>> = OnceLock::new();
    let mut text = [0_u8; 128];
    let file = LOAD.get_or_init(|| File::open("/proc/loadavg").ok()).as_ref()?;
    let length = file.read_at(&mut text, 0).ok()?;
    decimal(text.get(..length)?.trim_ascii_end().rsplit(|byte| *byte == b' ').next()?)
}

/// Whether a process with `threads` threads, which makes none at present, has children that it could wait
/// for (needs `CONFIG_PROC_CHILDREN`).
///
/// # Errors
/// `ESRCH` when it is gone, `ENOENT` on a kernel without that file, `EMFILE` for too many threads.
pub fn has_children(process: u32, threads: u32) -> Result<bool> {
    if threads == 1 {
        // Nobody was born after it: true of most programs that are started one after the other.
        if newest() == Some(process) {
            return Ok(false);
        }
        let children = format!("/proc/{process}/task/{process}/children");
        return with_small(&children, |children| !children.trim_ascii().is_empty());
    }
    let threads = std::fs::read_dir(format!("/proc/{process}/task"))
        .map_err(|error| gone("/proc/PID/task", &error))?;
    for (count, thread) in threads.enumerate() {
        if count >= MAX_THREADS {
            return Err(SysError::new("/proc/PID/task", libc::EMFILE));
        }
        let thread = thread.map_err(|error| gone("/proc/PID/task", &error))?;
        let thread = thread.file_name().into_vec();
        let thread = String::from_utf8_lossy(&thread).into_owned();
        match read_small(&format!("/proc/{process}/task/{thread}/children")) {
            Ok(children) if !children.trim_ascii().is_empty() => return Ok(true),
            Ok(_) => {}
            // That thread has ended since.
            Err(error) if error.errno == libc::ESRCH => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// Where one of the links `cwd`, `root`, `exe`, `ns/…` of a task points, as the kernel spells it.
///
/// # Errors
/// `ESRCH`, `EACCES`.
pub fn link(task: u32, name: &str) -> Result<Vec<u8>> {
    crate::guest_file::read_link(task, name).map_err(|error| gone("/proc/PID", &error))
}

/// A small file of a task below `/proc/PID`, at most 64 KiB of it.
///
/// # Errors
/// `ESRCH`, `EACCES`.
pub fn text(task: u32, name: &str) -> Result<Vec<u8>> {
    read_opened(crate::guest_file::open(task, name, libc::O_RDONLY))
}

/// Looks at a file that mostly fits on the stack.
fn with_small<T>(path: &str, look: impl FnOnce(&[u8]) -> T) -> Result<T> {
    let mut buffer = [0; PAGE];
    let mut file = File::open(path).map_err(|error| gone("/proc/PID", &error))?;
    match file.read(&mut buffer) {
        // The kernel stops early only where the next line would not fit into a page of its own.
        Ok(length) if length < PAGE / 2 => Ok(look(&buffer[..length])),
        Ok(_) => Ok(look(&read_small(path)?)),
        Err(error) => Err(gone("/proc/PID", &error)),
    }
}

fn read_small(path: &str) -> Result<Vec<u8>> {
    read_opened(File::open(path))
}

fn read_opened(file: std::io::Result<File>) -> Result<Vec<u8>> {
    let mut file = file.map_err(|error| gone("/proc/PID", &error))?;
    let (mut buffer, mut length) = (Vec::new(), 0);
    while length < 16 * PAGE {
        // A short read means the end only if there was room for a whole page.
        buffer.resize(length + PAGE, 0);
        match file.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(count) => {
                length += count;
                // The kernel stops early only where the next line would not fit into a page of its own.
                if count < PAGE / 2 {
                    break;
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(gone("/proc/PID", &error)),
        }
    }
    buffer.truncate(length.min(16 * PAGE));
    Ok(buffer)
}

fn gone(call: &'static str, error: &std::io::Error) -> SysError {
    let errno = match error.raw_os_error() {
        Some(libc::ENOENT | libc::ESRCH) | None => libc::ESRCH,
        Some(errno) => errno,
    };
    SysError::new(call, errno)
}

/// The process that a descriptor of a thread names, if it is a pidfd and that process has not been waited for.
#[must_use]
pub fn named_by(task: u32, descriptor: u32) -> Option<u32> {
    let text = text(task, &format!("fdinfo/{descriptor}")).ok()?;
    let mut lines = std::str::from_utf8(&text).ok()?.lines();
    lines.find_map(|line| line.strip_prefix("Pid:"))?.trim().parse().ok()
}

/// The mount's id and the inode's number behind a link such as `cwd`; its file system is not asked. Since Linux 5.14.
#[must_use]
pub fn behind_link(task: u32, name: &str) -> Option<(u64, u64)> {
    let file = crate::guest_file::open(task, name, libc::O_PATH).ok()?;
    let info = text(std::process::id(), &format!("fdinfo/{}", file.as_raw_fd())).ok()?;
    let info = str::from_utf8(&info).ok()?;
    let value = |key| info.lines().find_map(|line| line.strip_prefix(key))?.trim().parse().ok();
    value("mnt_id:").zip(value("ino:"))
}

/// One mapping of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MappedFile {
    /// The file's inode number, on any file system.
    pub inode: u64,
    /// Stores go to the file.
    pub is_shared: bool,
    /// It has `PROT_WRITE`.
    pub is_writable: bool,
}

/// The file mappings of a task; none if it is gone.
pub fn mapped_files(task: u32) -> impl Iterator<Item = MappedFile> {
    let parse = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let rights = fields.nth(1)?;
        let inode = fields.nth(2)?.parse().ok().filter(|inode| *inode != 0)?;
        Some(MappedFile {
            inode,
            is_shared: rights.ends_with('s'),
            is_writable: rights.contains('w'),
        })
    };
    let maps = crate::guest_file::read(task, "maps").unwrap_or_default();
    String::from_utf8_lossy(&maps).lines().filter_map(parse).collect::<Vec<_>>().into_iter()
}

/// The threads of a process; none if it is gone.
pub fn threads(process: u32) -> impl Iterator<Item = u32> {
    let listed = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten();
    listed.map_while(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Some processes and all below them, the last one's first; each is told before its children are read. One that gets
/// another parent meanwhile is found if that comes later.
pub fn descendants(mut waiting: Vec<u32>) -> impl Iterator<Item = u32> {
    let mut told = None;
    std::iter::from_fn(move || {
        if let Some(process) = told {
            for thread in threads(process) {
                let path = format!("/proc/{process}/task/{thread}/children");
                let children = std::fs::read_to_string(path).unwrap_or_default();
                waiting
                    .extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
            }
        }
        told = waiting.pop();
        told
    })
    .take(MAX_DESCENDANTS)
}

/// Most that [`descendants`] tells: programs can fork as fast as it reads.
const MAX_DESCENDANTS: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_memory_is_read_across_pages() {
        let long = std::ffi::CString::new(vec![b'x'; 3 * PAGE]).unwrap();
        let short = c"short";
        let vector = [short.as_ptr(), long.as_ptr(), std::ptr::null()];
        let mut memory = TaskMemory::new(std::process::id());
        let words = memory.words(vector.as_ptr() as u64, 1 << 20).unwrap();
        assert_eq!(words, [b"short".to_vec(), vec![b'x'; 3 * PAGE]].iter().collect());
        assert_eq!(memory.words(vector.as_ptr() as u64, 100).unwrap_err().errno, libc::E2BIG);
        assert_eq!(memory.words(0, 100).unwrap(), Words::default());
        assert_eq!(memory.string(8, 100).unwrap_err().errno, libc::EFAULT);
        assert_eq!(memory.words(u64::MAX - 3, 100).unwrap_err().errno, libc::EFAULT);
    }

    #[test]
    fn long_files_of_a_task_are_not_cut_short() {
        use std::os::fd::AsRawFd;
        use std::os::unix::fs::MetadataExt;
        const COUNT: usize = 2000;
        let file = File::open("/bin/sh").unwrap();
        // SAFETY: each call makes a new mapping, which nothing uses.
        let map = |_| unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                PAGE,
                libc::PROT_READ,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        let mappings: Vec<_> = (0..COUNT).map(map).collect();
        let (process, inode) = (std::process::id(), file.metadata().unwrap().ino());
        assert_eq!(mapped_files(process).filter(|it| it.inode == inode).count(), COUNT);
        assert_eq!(text(process, "maps").unwrap().len(), 16 * PAGE);
        for address in mappings {
            // SAFETY: as above.
            assert_eq!(unsafe { libc::munmap(address, PAGE) }, 0);
        }
    }

    #[test]
    fn own_status_is_understood() {
        let status = TaskStatus::read(std::process::id()).unwrap();
        assert_eq!(status.process, std::process::id());
        assert_eq!(status.inner_process(), std::process::id());
        assert!(status.threads >= 1);
        assert_ne!(status.cpus, 0);
        let stat = TaskStat::read(std::process::id()).unwrap();
        assert_eq!(stat.parent, status.parent);
        assert!(stat.started > 0);
        assert!(ticks_now() > 0);
        assert_eq!(TaskStatus::parse(b"Name:\tx\nTgid:\tnot a number\n"), None);
        assert_eq!(TaskStatus::parse(b""), None);
        assert_eq!(TaskStat::parse(b"1 (a) b) S 1"), None);
        assert_eq!(TaskStatus::read(u32::MAX >> 2).unwrap_err().errno, libc::ESRCH);
    }

    #[test]
    fn descriptors_that_exec_keeps_are_listed() {
        let file = File::open("/dev/null").unwrap();
        // SAFETY: clears the close-on-exec flag of a descriptor of ours.
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFD, 0) };
        let kept = File::open("/dev/null").unwrap();
        let (list, end) = descriptors(std::process::id()).unwrap();
        assert!(list.iter().any(|open| open.number == file.as_raw_fd()));
        assert_eq!(target(&file).unwrap(), b"/dev/null");
        assert!(list.iter().all(|open| open.number != kept.as_raw_fd()));
        assert!(end > file.as_raw_fd() as u32);
        assert_eq!(parse_fdinfo(b"pos:\t12\nflags:\t0100001\n"), Some((12, 0o100_001)));
        assert_eq!(parse_fdinfo(b"pos:\t12\n"), None);
    }

    #[test]
    fn children_are_seen_and_the_newest_has_none() {
        let mut child = std::process::Command::new("/bin/sleep").arg("60").spawn().unwrap();
        // This process has threads, perhaps; each way must see the child.
        let threads = TaskStatus::read(std::process::id()).unwrap().threads;
        assert!(has_children(std::process::id(), threads.max(2)).unwrap());
        assert!(!has_children(child.id(), 1).unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(newest().is_some_and(|newest| newest > 0));
        assert_eq!(
            (decimal(b"120"), decimal(b""), decimal(b"4294967296")),
            (Some(120), None, None)
        );
        assert_eq!(decimal(b"1x"), None);
    }

    #[test]
    fn own_limits() {
        assert_eq!(scheduling(std::process::id()).unwrap().1, 0);
        let all = limits(std::process::id()).unwrap();
        assert_eq!(all.len(), LIMITS as usize);
    }
}
