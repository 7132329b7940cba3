//! Access to the pipes, terminals and `/proc` files of guests that run under [subordinate](crate::subordinate) ids.
//!
//! A rootless daemon owns its containers' user namespaces, so it may signal and trace their processes. File
//! permissions, however, count only the capabilities of the caller's own namespace, and a process with threads cannot
//! enter another. So a refused call is repeated by a short-lived child that shares the caller's memory and descriptors
//! and enters the namespace. The child stays outside the pid namespace, where guests cannot address it.

use crate::descriptor::own;
use crate::error::{Result, SysError, check};
use crate::hostfile;
use crate::subordinate::Maps;
use std::ffi::{CStr, CString, c_int, c_void};
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::sync::OnceLock;

/// Bytes of the child's stack.
const STACK: usize = 64 << 10;

/// The user namespace of the first container with subordinate ids. All containers of a user have the same maps.
static NAMESPACE: OnceLock<(File, Maps)> = OnceLock::new();

/// Enables the repeated calls, given a container's user namespace and its maps.
pub fn enable(namespace: File, maps: Maps) {
    NAMESPACE.get_or_init(|| (namespace, maps));
}

/// The user namespace that owns another namespace.
///
/// # Errors
/// As `ioctl_nsfs(2)`.
pub fn owner_of(namespace: BorrowedFd<'_>) -> io::Result<File> {
    // SAFETY: this request has no argument.
    let fd = unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) };
    Ok(own(check("NS_GET_USERNS", fd.into())?).into())
}

/// The user namespace of a task.
///
/// # Errors
/// The task has ended, or may not be traced.
pub fn namespace_of(task: u32) -> io::Result<File> {
    File::open(format!("/proc/{task}/ns/user"))
}

fn is_worth_repeating(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EACCES) && NAMESPACE.get().is_some()
}

/// Opens `/proc/TASK/NAME`.
///
/// # Errors
/// As `open(2)`.
pub fn open(task: u32, name: &str, flags: i32) -> io::Result<File> {
    let path = CString::new(format!("/proc/{task}/{name}"))?;
    let opened = match check("open", raw_open(&path, flags)) {
        Err(error) if is_worth_repeating(&error.into()) => {
            call_in(&namespace_of(task)?, &|| raw_open(&path, flags))
        }
        opened => opened,
    };
    Ok(own(opened?).into())
}

/// Reads `/proc/TASK/NAME`.
///
/// # Errors
/// As `open(2)` and `read(2)`.
pub fn read(task: u32, name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(4096);
    open(task, name, libc::O_RDONLY)?.read_to_end(&mut bytes).map(|_| bytes)
}

/// Reads `/proc/TASK/NAME` as text.
///
/// # Errors
/// As [`read`].
pub fn read_to_string(task: u32, name: &str) -> io::Result<String> {
    String::from_utf8(read(task, name)?).map_err(io::Error::other)
}

/// The number and arguments of the system call in a line of `/proc/TASK/syscall`. `None` if the task is running.
///
/// A task that is blocked outside a call has the number -1.
#[must_use]
pub fn parse_call(line: &str) -> Option<(i64, Vec<u64>)> {
    let mut words = line.split_ascii_whitespace();
    let number = words.next().filter(|word| *word != "running")?.parse().unwrap_or(-1);
    let argument = |word: &str| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok();
    Some((number, words.map_while(argument).collect()))
}

/// Applies [`parse_call`] to a task. `None` also if the task cannot be read.
#[must_use]
pub fn current_call(task: u32) -> Option<(i64, Vec<u64>)> {
    parse_call(&read_to_string(task, "syscall").ok()?)
}

/// The target of the link `/proc/TASK/NAME`.
pub(crate) fn read_link(task: u32, name: &str) -> io::Result<Vec<u8>> {
    match std::fs::read_link(format!("/proc/{task}/{name}")) {
        Err(error) if is_worth_repeating(&error) => {
            Ok(hostfile::read_link(open(task, name, libc::O_PATH | libc::O_NOFOLLOW)?.as_fd())?)
        }
        target => Ok(target?.into_os_string().into_vec()),
    }
}

/// The attributes of the file behind a descriptor of a task.
///
/// # Errors
/// As `stat(2)`.
pub fn descriptor_metadata(task: u32, number: u64) -> io::Result<Metadata> {
    open(task, &format!("fd/{number}"), libc::O_PATH)?.metadata()
}

/// The descriptors of a task with their link targets. There are none if it has ended.
pub fn descriptor_links(task: u32) -> impl Iterator<Item = (i32, Vec<u8>)> {
    descriptor_numbers(task).into_iter().filter_map(move |number| {
        Some((number.cast_signed(), read_link(task, &format!("fd/{number}")).ok()?))
    })
}

/// The descriptors of a task. There are none if it has ended.
#[must_use]
pub fn descriptor_numbers(task: u32) -> Vec<u32> {
    let folder = open(task, "fd", libc::O_RDONLY | libc::O_DIRECTORY).ok();
    folder.and_then(|folder| crate::task::numbers(&folder).ok()).unwrap_or_default()
}

/// Reopens a guest's pipe or terminal.
pub(crate) fn reopen(fd: BorrowedFd<'_>, flags: i32) -> Option<Result<OwnedFd>> {
    let (namespace, _) = NAMESPACE.get()?;
    let kind = hostfile::status(fd).ok()?.mode & libc::S_IFMT;
    let path = CString::new(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok()?;
    matches!(kind, libc::S_IFIFO | libc::S_IFCHR)
        .then(|| call_in(namespace, &|| raw_open(&path, flags)).map(own))
}

/// Gives a file to a user and group of the host, if containers map them.
pub(crate) fn change_owner(fd: BorrowedFd<'_>, uid: u32, gid: u32) -> Option<Result<()>> {
    let (namespace, maps) = NAMESPACE.get()?;
    let [uid, gid] = [(&maps.users, uid), (&maps.groups, gid)].map(|(map, id)| {
        let range = map.iter().find(|it| (it.outside..it.outside + it.count).contains(&id))?;
        Some(range.inside + (id - range.outside))
    });
    let (fd, uid, gid) = (fd.as_raw_fd(), uid?, gid?);
    // SAFETY: integers only.
    let change = || unsafe { libc::syscall(libc::SYS_fchown, fd, uid, gid) };
    Some(call_in(namespace, &change).map(drop))
}

fn raw_open(path: &CStr, flags: i32) -> i64 {
    let flags = flags | libc::O_CLOEXEC | libc::O_NOCTTY;
    // SAFETY: the path ends with NUL and lives across the call.
    unsafe { libc::syscall(libc::SYS_openat, libc::AT_FDCWD, path.as_ptr(), flags, 0) }
}

struct Job<'a> {
    namespace: c_int,
    call: &'a dyn Fn() -> i64,
    result: Result<i64>,
}

extern "C" fn child(job: *mut c_void) -> c_int {
    // SAFETY: `call_in` passes its own job, and is suspended until this process has ended.
    let job = unsafe { &mut *job.cast::<Job<'_>>() };
    // SAFETY: integers only.
    let entered = unsafe { libc::syscall(libc::SYS_setns, job.namespace, libc::CLONE_NEWUSER) };
    job.result = check("setns", entered).and_then(|_| check("a guest's file", (job.call)()));
    0
}

/// Makes raw system calls inside a user namespace. `call` must not allocate, lock or panic.
pub(crate) fn call_in(namespace: &File, call: &dyn Fn() -> i64) -> Result<i64> {
    let killed = Err(SysError::new("clone", libc::EINTR));
    let mut job = Job { namespace: namespace.as_raw_fd(), call, result: killed };
    let mut stack = Box::<[u128]>::new_uninit_slice(STACK / size_of::<u128>());
    let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES;
    // SAFETY: the child has an aligned stack of its own. It borrows the job and this thread's errno while CLONE_VFORK
    // suspends this thread. All signals are blocked, so no handler runs in it. Both sets are written before they are read.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
        let pid =
            libc::clone(child, stack.as_mut_ptr_range().end.cast(), flags, (&raw mut job).cast());
        match check("clone", pid.into()) {
            Ok(_) => _ = libc::waitpid(pid, std::ptr::null_mut(), libc::__WCLONE),
            Err(error) => job.result = Err(error),
        }
        libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), std::ptr::null_mut());
    }
    job.result
}
