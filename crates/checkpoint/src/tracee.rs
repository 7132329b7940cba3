//! A stopped process that executes system calls on the tracer's behalf.
//!
//! Calls run between two syscall stops. Single-stepping them would raise `SIGTRAP`, which resets the
//! program's handler for that signal.

use crate::error::{Error, Result, busy, failed, shown, unsupported};
use crate::proc;
use crate::restart::{
    self, RESTART_FROM_BLOCK, RESTART_UNLESS_HANDLED, Since, is_restarting, make_restartable,
};
use dvs_sys::descriptor;
use dvs_sys::error::SysError;
use dvs_sys::process::{self, WaitState};
use dvs_sys::ptrace::{self, Registers};
use dvs_sys::task;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// A temporary mapping below every program's load address: one page of code, then call arguments.
pub(crate) const SCRATCH: Range<u64> = 0x2_0000..0x6_0000;
/// Where call arguments go.
pub(crate) const DATA: u64 = SCRATCH.start + 0x1000;
/// Room for call arguments.
pub(crate) const DATA_LENGTH: usize = (SCRATCH.end - DATA) as usize;
/// Most threads of one process.
const MAX_THREADS: usize = 1024;
/// How long a thread may take to reach a point where it can be stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const SYSCALL_INSTRUCTION: [u8; 2] = [0x0f, 0x05];
const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;
const OPTIONS: u64 = ptrace::OPTION_SYSCALL_GOOD
    | ptrace::OPTION_EXEC
    | ptrace::OPTION_CLONE
    | ptrace::OPTION_FORK
    | ptrace::OPTION_EXIT_KILL;

/// Makes a system call in a tracee's main thread, or with `in THREAD` in another one.
macro_rules! syscall {
    (in $thread:expr; $tracee:expr, $name:ident $(, $argument:expr)*) => {
        $tracee.call($thread, (stringify!($name), libc::$name), &[$($argument as u64),*])
    };
    ($tracee:expr, $name:ident $(, $argument:expr)*) => {
        $crate::tracee::syscall!(in 0; $tracee, $name $(, $argument)*)
    };
}
pub(crate) use syscall;

thread_local! {
    /// Events of tracees other than the one being waited for. A dead main thread is reported only
    /// after its other threads were waited for, so every wait accepts any tracee.
    static EVENTS: RefCell<HashMap<u32, WaitState>> = RefCell::default();
}

fn next_event(thread: u32, deadline: Option<Instant>) -> dvs_sys::error::Result<WaitState> {
    let flags = libc::__WALL | libc::__WNOTHREAD | deadline.map_or(0, |_| libc::WNOHANG);
    loop {
        if let Some(state) = EVENTS.with_borrow_mut(|events| events.remove(&thread)) {
            return Ok(state);
        }
        match process::wait(-1, flags, 0)? {
            Some(event) => {
                EVENTS.with_borrow_mut(|events| events.insert(event.pid, event.state));
            }
            None if deadline.is_some_and(|deadline| Instant::now() > deadline) => {
                return Err(SysError::new("wait4", libc::ETIMEDOUT));
            }
            None => std::thread::sleep(Duration::from_micros(10)),
        }
    }
}

/// A stopped thread, with the state that it resumes in.
pub(crate) struct Thread {
    pub(crate) id: u32,
    pub(crate) registers: Registers,
    pub(crate) blocked: u64,
    /// Set if it waits in a call with a relative timeout.
    pub(crate) since: Option<Since>,
}

/// A process with all threads stopped.
///
/// Dropping it resumes the process, unless its program has been replaced; then it is killed.
pub struct Tracee {
    pub(crate) pid: u32,
    pub(crate) handle: OwnedFd,
    /// The main thread first.
    pub(crate) threads: Vec<Thread>,
    /// Where the vDSO was at the stop or the last exec.
    pub(crate) vdso: Range<u64>,
    memory: File,
    cookie: u64,
    /// Address of a `syscall` instruction.
    instruction: u64,
    /// [`SCRATCH`] is to be unmapped before the process resumes.
    pub(crate) has_scratch: bool,
    /// Our end of a socket for passing descriptors, and the number of the tracee's end.
    channel: Option<(OwnedFd, i32)>,
    /// The task that the last injected call created.
    child: Cell<Option<u32>>,
    /// A `SIGSTOP` arrived during an injected call. It is sent again on release.
    stop_deferred: Cell<bool>,
    must_not_resume: bool,
}

impl Tracee {
    /// Stops all threads of a process. `cookie` lets injected calls bypass the sandbox's traps.
    ///
    /// # Errors
    /// The process is gone, stopped or traced, or a thread does not stop within three seconds.
    pub fn seize(pid: u32, cookie: u64) -> Result<Tracee> {
        let mut tracee = Tracee::stop(pid, cookie)?;
        tracee.prepare_calls()?;
        Ok(tracee)
    }

    /// Stops all threads of a process that will resume in place. It makes no system call for the tracer.
    pub(crate) fn stop(pid: u32, cookie: u64) -> Result<Tracee> {
        let mut tracee = Tracee::new(pid, cookie)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            let is_new = |id: &u32| tracee.threads.iter().all(|thread| thread.id != *id);
            let new: Vec<u32> = task::threads(pid).filter(is_new).collect();
            if new.is_empty() {
                break;
            }
            if new.len() + tracee.threads.len() > MAX_THREADS {
                return unsupported(format!("it has more than {MAX_THREADS} threads"));
            }
            let interrupt = |id: &u32| {
                ptrace::seize(*id, ptrace::OPTION_SYSCALL_GOOD).is_ok()
                    && ptrace::interrupt(*id).is_ok()
            };
            let seized: Vec<u32> = new.into_iter().filter(interrupt).collect();
            if seized.is_empty() && task::TaskStat::read(pid).is_ok_and(|stat| stat.state == b'Z') {
                return busy("its main thread has exited");
            }
            // An exiting thread cannot be seized and disappears shortly.
            if seized.is_empty() && Instant::now() > deadline {
                return unsupported("a thread is traced by another process or has exited");
            }
            // Every seized thread is waited for, so that all of them resume after an error.
            let stops: Vec<_> =
                seized.into_iter().map(|id| tracee.await_stop(id, deadline)).collect();
            stops.into_iter().collect::<Result<()>>()?;
        }
        tracee.threads.sort_by_key(|thread| thread.id != pid);
        if tracee.threads.first().is_none_or(|thread| thread.id != pid) {
            return busy("the process has ended");
        }
        // The process may have executed another program before it stopped.
        tracee.memory = open_memory(pid)?;
        Ok(tracee)
    }

    /// Makes a stopped process ready for injected calls, and completes its partial transfers.
    pub(crate) fn prepare_calls(&mut self) -> Result<()> {
        for index in 0..self.threads.len() {
            make_restartable(&mut self.threads[index].registers);
            self.abort_restartable_sequence(index)?;
            ptrace::set_options(self.threads[index].id, OPTIONS)?;
            ptrace::set_signal_mask(self.threads[index].id, u64::MAX)?;
        }
        self.map_scratch()?;
        crate::partial::complete_transfers(self)
    }

    fn new(pid: u32, cookie: u64) -> Result<Tracee> {
        Ok(Tracee {
            pid,
            handle: process::pidfd_open(pid)?,
            threads: Vec::new(),
            vdso: 0..0,
            memory: open_memory(pid)?,
            cookie,
            instruction: 0,
            has_scratch: false,
            channel: None,
            child: Cell::new(None),
            stop_deferred: Cell::new(false),
            must_not_resume: false,
        })
    }

    fn await_stop(&mut self, id: u32, deadline: Instant) -> Result<()> {
        loop {
            match next_event(id, Some(deadline)) {
                Ok(WaitState::Stopped(signal, ptrace::EVENT_STOP)) => {
                    let (mut registers, blocked) =
                        (ptrace::registers(id)?, ptrace::signal_mask(id)?);
                    let since = restart::after_stop(self, &mut registers);
                    // In place, the kernel continues such a call with its remaining time.
                    if registers.rax as i64 != RESTART_FROM_BLOCK {
                        make_restartable(&mut registers);
                    }
                    self.threads.push(Thread { id, registers, blocked, since });
                    return match signal {
                        libc::SIGTRAP => Ok(()),
                        _ => unsupported("it is stopped; send it SIGCONT first"),
                    };
                }
                // A signal came first. Its stop has consumed the interrupt.
                Ok(WaitState::Stopped(signal, _)) => {
                    let _ = ptrace::interrupt(id).and_then(|()| ptrace::cont(id, signal));
                }
                Err(error) if error.errno == libc::ETIMEDOUT => {
                    return unsupported(
                        "a thread waits in a system call that cannot be interrupted",
                    );
                }
                _ => return Ok(()),
            }
        }
    }

    /// Does what the kernel would on preemption, because injected calls clear the active sequence.
    fn abort_restartable_sequence(&mut self, index: usize) -> Result<()> {
        let [area, ..] = ptrace::rseq_registration(self.threads[index].id)?;
        let [sequence] = if area == 0 { [0] } else { self.words(area + 8)? };
        if sequence != 0 {
            let [_, start, length, abort] = self.words(sequence)?;
            let registers = &mut self.threads[index].registers;
            if registers.rip.wrapping_sub(start) < length {
                registers.rip = abort;
            }
        }
        Ok(())
    }

    /// Single-steps each thread until it has left the vDSO and the stubs, whose tables a restore replaces.
    pub(crate) fn leave_vdso(&mut self) -> Result<()> {
        const MAX_STEPS: usize = 4096;
        let bit = |signal: i32| 1_u64 << (signal - 1);
        let is_inside = |rip| {
            self.vdso.contains(&rip)
                || dvs_sys::clock_stubs::AREA.contains(&rip)
                || crate::file_ids::is_inside_stub(self.pid, rip)
        };
        for thread in self.threads.iter_mut().filter(|it| is_inside(it.registers.rip)) {
            // The kernel resets the action of a blocked or ignored signal that an instruction raises.
            let status = task::TaskStatus::read(thread.id)?;
            if is_restarting(&thread.registers) || status.ignored & bit(libc::SIGTRAP) != 0 {
                return busy("a thread is inside the vDSO");
            }
            ptrace::set_registers(thread.id, &thread.registers)?;
            ptrace::set_signal_mask(thread.id, !bit(libc::SIGTRAP))?;
            for _ in 0..MAX_STEPS {
                ptrace::step(thread.id)?;
                let event = next_event(thread.id, None)?;
                thread.registers = ptrace::registers(thread.id)?;
                if event == WaitState::Stopped(libc::SIGSTOP, 0) {
                    self.stop_deferred.set(true);
                } else if event != WaitState::Stopped(libc::SIGTRAP, 0)
                    || !is_inside(thread.registers.rip)
                {
                    break;
                }
            }
            ptrace::set_signal_mask(thread.id, u64::MAX)?;
            if is_inside(thread.registers.rip) {
                return busy("a thread is inside the vDSO");
            }
        }
        Ok(())
    }

    fn map_scratch(&mut self) -> Result<()> {
        let (address, code) = vdso_code(self.pid)?;
        self.vdso = address..address + code.len() as u64;
        let at = code.windows(2).position(|bytes| bytes == SYSCALL_INSTRUCTION);
        self.instruction =
            address + at.ok_or_else(|| failed("the vDSO makes no system call"))? as u64;
        let protection = libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
        syscall!(
            self,
            SYS_mmap,
            SCRATCH.start,
            SCRATCH.end - SCRATCH.start,
            protection,
            flags,
            -1_i64,
            0
        )?;
        self.has_scratch = true;
        self.write(SCRATCH.start, &SYSCALL_INSTRUCTION)?;
        self.instruction = SCRATCH.start;
        Ok(())
    }

    /// Makes a system call in a thread. With fewer than six arguments it bypasses traps.
    pub(crate) fn call(
        &self,
        thread: usize,
        (name, number): (&'static str, i64),
        arguments: &[u64],
    ) -> dvs_sys::error::Result<u64> {
        let Thread { id, registers, .. } = self.threads[thread];
        let mut all = [0, 0, 0, 0, 0, self.cookie];
        all[..arguments.len()].copy_from_slice(arguments);
        let [rdi, rsi, rdx, r10, r8, r9] = all;
        let (rip, rax, orig_rax) = (self.instruction, number as u64, u64::MAX);
        loop {
            let call = Registers { rip, rax, orig_rax, rdi, rsi, rdx, r10, r8, r9, ..registers };
            ptrace::set_registers(id, &call)?;
            self.run_to_syscall_stop(id)?;
            self.run_to_syscall_stop(id)?;
            match ptrace::registers(id)?.rax as i64 {
                RESTART_UNLESS_HANDLED..=-512 => {}
                errno @ -4095..0 => {
                    return Err(SysError::new(name.trim_start_matches("SYS_"), -errno as i32));
                }
                value => return Ok(value as u64),
            }
        }
    }

    fn run_to_syscall_stop(&self, id: u32) -> dvs_sys::error::Result<()> {
        loop {
            ptrace::cont_to_syscall(id, 0)?;
            match next_event(id, None)? {
                WaitState::Stopped(SYSCALL_STOP, _) => return Ok(()),
                WaitState::Stopped(_, libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_CLONE) => {
                    self.child.set(Some(ptrace::event_message(id)? as u32));
                }
                WaitState::Stopped(libc::SIGSTOP, 0) => self.stop_deferred.set(true),
                // All other signals are blocked, so this is a fault.
                WaitState::Stopped(_, 0) => {
                    return Err(SysError::new("injected call", libc::EFAULT));
                }
                WaitState::Stopped(..) | WaitState::Continued => {}
                WaitState::Exited(_) | WaitState::Killed(..) => {
                    return Err(SysError::new("ptrace", libc::ESRCH));
                }
            }
        }
    }

    /// Waits for the first stop of the task that the last call created.
    fn new_task(&self) -> Result<Thread> {
        let id = self.child.take().ok_or_else(|| failed("a new task was not traced"))?;
        next_event(id, None)?;
        Ok(Thread { id, registers: ptrace::registers(id)?, blocked: u64::MAX, since: None })
    }

    /// Adopts the thread that the last call created.
    pub(crate) fn adopt_thread(&mut self) -> Result<()> {
        let thread = self.new_task()?;
        self.threads.push(thread);
        Ok(())
    }

    /// Adopts the process that the last call created.
    pub(crate) fn adopt_child(&self) -> Result<Tracee> {
        let thread = self.new_task()?;
        let mut child = Tracee::new(thread.id, self.cookie)?;
        child.threads.push(thread);
        (child.instruction, child.has_scratch, child.must_not_resume) = (SCRATCH.start, true, true);
        Ok(child)
    }

    pub(crate) fn read(&self, address: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        read_memory(self.pid, &self.memory, address, &mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn words<const N: usize>(&self, address: u64) -> Result<[u64; N]> {
        let bytes = self.read(address, N * 8)?;
        Ok(std::array::from_fn(|index| {
            u64::from_ne_bytes(std::array::from_fn(|at| bytes[index * 8 + at]))
        }))
    }

    pub(crate) fn write(&self, address: u64, bytes: &[u8]) -> Result<()> {
        write_memory(self.pid, &self.memory, address, bytes)
    }

    /// Writes bytes at many addresses of read-only code. Faster than a [`write`](Self::write) for each.
    pub(crate) fn patch(&self, parts: &[(u64, &[u8])]) -> Result<()> {
        write_protected(self.pid, &self.memory, parts)
    }

    /// Copies words to the argument area and returns their address.
    pub(crate) fn put(&self, words: &[u64]) -> Result<u64> {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        self.write(DATA, &bytes).map(|()| DATA)
    }

    /// Copies a string, with a NUL, behind the first page of the argument area. Returns its address.
    pub(crate) fn put_string(&self, string: &[u8]) -> Result<u64> {
        self.write(DATA + 0x1000, &[string, b"\0"].concat()).map(|()| DATA + 0x1000)
    }

    /// Its pid in the caller's namespace.
    #[must_use]
    pub fn process(&self) -> u32 {
        self.pid
    }

    /// Duplicates one of the tracee's descriptors.
    ///
    /// # Errors
    /// There is no such descriptor.
    pub fn duplicate(&self, number: i32) -> Result<OwnedFd> {
        Ok(task::duplicate_descriptor(&self.handle, number)?)
    }

    /// Moves a descriptor out of the tracee.
    pub(crate) fn take(&self, number: u64) -> Result<OwnedFd> {
        let taken = self.duplicate(number as i32);
        syscall!(self, SYS_close, number)?;
        taken
    }

    /// Moves out the two descriptors that `pipe2` or `socketpair` wrote to the argument area.
    pub(crate) fn take_pair(&self) -> Result<[OwnedFd; 2]> {
        let [both] = self.words(DATA)?;
        Ok([self.take(both & 0xffff_ffff)?, self.take(both >> 32)?])
    }

    /// Opens the socket for [`Tracee::give`], with a number of at least `lowest`.
    pub(crate) fn open_channel(&mut self, lowest: i32) -> Result<()> {
        syscall!(
            self,
            SYS_socketpair,
            libc::AF_UNIX,
            libc::SOCK_DGRAM | libc::SOCK_CLOEXEC,
            0,
            DATA
        )?;
        let [both] = self.words(DATA)?;
        let ours = self.take(both >> 32)?;
        let theirs = syscall!(self, SYS_fcntl, both & 0xffff_ffff, libc::F_DUPFD_CLOEXEC, lowest)?;
        syscall!(self, SYS_close, both & 0xffff_ffff)?;
        self.channel = Some((ours, theirs as i32));
        Ok(())
    }

    pub(crate) fn close_channel(&mut self) -> Result<()> {
        if let Some((_, number)) = self.channel.take() {
            syscall!(self, SYS_close, number)?;
        }
        Ok(())
    }

    /// Passes a descriptor to the tracee and returns its number there.
    pub(crate) fn give(&self, fd: BorrowedFd<'_>) -> Result<u64> {
        let (ours, theirs) =
            self.channel.as_ref().ok_or_else(|| failed("no descriptor channel"))?;
        descriptor::send(ours.as_fd(), b"x", &[fd], 0)?;
        // A msghdr, its iovec, the data byte, and room for one control message.
        let (vector, byte, control) = (DATA + 56, DATA + 72, DATA + 80);
        self.put(&[0, 0, vector, 1, control, 24, 0, byte, 1, 0, 0, 0, 0])?;
        syscall!(self, SYS_recvmsg, *theirs, DATA, libc::MSG_DONTWAIT)?;
        match self.words(control)? {
            [20, _, number] => Ok(number & 0xffff_ffff),
            _ => Err(failed("the process has reached its limit of open files")),
        }
    }

    /// Moves a descriptor to the given numbers, each with its close-on-exec flag.
    pub(crate) fn place(&self, source: u64, targets: &[(i32, bool)]) -> Result<()> {
        for &(number, close_on_exec) in targets {
            if number as u64 == source {
                syscall!(self, SYS_fcntl, number, libc::F_SETFD, close_on_exec)?;
            } else {
                syscall!(
                    self,
                    SYS_dup3,
                    source,
                    number,
                    if close_on_exec { libc::O_CLOEXEC } else { 0 }
                )?;
            }
        }
        if targets.iter().all(|(number, _)| *number as u64 != source) {
            syscall!(self, SYS_close, source)?;
        }
        Ok(())
    }

    /// Runs `work` while the main thread has this effective user and group.
    pub(crate) fn as_user<T>(
        &self,
        wanted: [u32; 2],
        work: impl FnOnce() -> T,
    ) -> dvs_sys::error::Result<T> {
        let own = [syscall!(self, SYS_geteuid)?, syscall!(self, SYS_getegid)?];
        if own == wanted.map(u64::from) {
            return Ok(work());
        }
        syscall!(self, SYS_setresgid, u32::MAX, wanted[1], u32::MAX)?;
        let result = syscall!(self, SYS_setresuid, u32::MAX, wanted[0], u32::MAX).map(|_| work());
        syscall!(self, SYS_setresuid, u32::MAX, own[0], u32::MAX)?;
        syscall!(self, SYS_setresgid, u32::MAX, own[1], u32::MAX)?;
        result
    }

    pub(crate) fn close_all(&mut self) -> Result<()> {
        self.channel = None;
        syscall!(self, SYS_close_range, 0, u32::MAX, 0)?;
        Ok(())
    }

    /// Makes sure that the process is killed, not resumed, unless it is released explicitly.
    pub fn condemn(&mut self) {
        self.must_not_resume = true;
    }

    /// Executes a program, and stops before its first instruction. `arguments` are NUL-terminated.
    pub(crate) fn execute(&mut self, directory: u64, path: &[u8], arguments: &[u8]) -> Result<()> {
        const MAX_ARGUMENTS: usize = 500;
        let strings = DATA + 0x3000;
        let arguments = [&arguments[..arguments.len().min(DATA_LENGTH / 2)], b"\0"].concat();
        self.write(strings, &arguments)?;
        let after_nul = arguments.iter().enumerate().filter(|it| *it.1 == 0).map(|it| it.0 + 1);
        let starts = [0].into_iter().chain(after_nul.filter(|at| at + 1 < arguments.len()));
        let pointers = starts.take(MAX_ARGUMENTS).map(|at| strings + at as u64);
        let list = self.put(&pointers.chain([0]).collect::<Vec<_>>())?;
        let flags = if path.is_empty() { libc::AT_EMPTY_PATH } else { 0 };
        self.condemn();
        syscall!(self, SYS_execveat, directory, self.put_string(path)?, list, 0, flags)
            .map_err(|error| failed(format!("cannot execute {}: {error}", shown(path))))?;
        let registers = ptrace::registers(self.pid)?;
        self.threads = vec![Thread { id: self.pid, registers, blocked: u64::MAX, since: None }];
        (self.memory, self.channel, self.has_scratch) = (open_memory(self.pid)?, None, false);
        self.map_scratch()
    }

    /// Replaces the program by another one and lets that run with all signals blocked.
    ///
    /// The new program has only the descriptors in `files`, and `registers` as `rdi`, `rsi` and `rdx`.
    ///
    /// # Errors
    /// The replacement failed, and the process has been killed.
    pub fn replace(
        mut self,
        program: BorrowedFd<'_>,
        arguments: &[u8],
        files: &[(i32, OwnedFd)],
        registers: [u64; 3],
    ) -> Result<()> {
        self.condemn();
        self.close_all()?;
        self.raise_descriptor_limit()?;
        self.install(files)?;
        let program = self.give(program)?;
        syscall!(self, SYS_fcntl, program, libc::F_SETFD, libc::FD_CLOEXEC)?;
        self.execute(program, b"", arguments)?;
        let first = &mut self.threads[0].registers;
        [first.rdi, first.rsi, first.rdx] = registers;
        self.release()
    }

    /// Opens the channel above these descriptors, and gives them to the process under their numbers.
    pub(crate) fn install(&mut self, files: &[(i32, OwnedFd)]) -> Result<()> {
        self.open_channel(files.iter().map(|file| file.0 + 1).max().unwrap_or(0))?;
        files.iter().try_for_each(|(number, file)| {
            self.place(self.give(file.as_fd())?, &[(*number, false)])
        })
    }

    pub(crate) fn raise_descriptor_limit(&self) -> Result<()> {
        syscall!(self, SYS_prlimit64, 0, libc::RLIMIT_NOFILE, 0, DATA)?;
        let [_, hard] = self.words(DATA)?;
        syscall!(self, SYS_prlimit64, 0, libc::RLIMIT_NOFILE, self.put(&[hard, hard])?, 0)?;
        Ok(())
    }

    /// Removes one pending instance of a signal. Returns whether there was one.
    ///
    /// # Errors
    /// The process is gone.
    pub fn take_signal(&self, signal: u64) -> Result<bool> {
        let set = self.put(&[1 << (signal.wrapping_sub(1) & 63), 0, 0])?;
        match syscall!(self, SYS_rt_sigtimedwait, set, 0, set + 8, 8) {
            Err(error) if error.errno == libc::EAGAIN => Ok(false),
            taken => Ok(taken.map(|_| true)?),
        }
    }

    /// The system call in which the main thread was stopped; negative if none.
    #[must_use]
    pub fn interrupted_call(&self) -> i64 {
        self.threads[0].registers.orig_rax as i64
    }

    /// Whether the process was sent `SIGSTOP` while it was traced.
    pub(crate) fn was_told_to_stop(&self) -> bool {
        self.stop_deferred.get()
    }

    /// Lets the process run.
    pub(crate) fn release(mut self) -> Result<()> {
        self.resume()
    }

    fn resume(&mut self) -> Result<()> {
        let mut result = Ok(());
        if std::mem::take(&mut self.has_scratch) {
            // The call stops before it would return into the unmapped page.
            result =
                syscall!(self, SYS_munmap, SCRATCH.start, SCRATCH.end - SCRATCH.start).map(drop);
        }
        let threads = std::mem::take(&mut self.threads);
        for Thread { id, registers, blocked, since } in &threads {
            result = result.and(ptrace::set_registers(*id, &restart::tagged(*registers, *since)));
            result = result.and(ptrace::set_signal_mask(*id, *blocked));
        }
        if self.stop_deferred.get() {
            result = result.and(process::pidfd_send_signal(self.handle.as_fd(), libc::SIGSTOP));
        }
        // Detaching runs the kernel's signal code, which restarts interrupted calls.
        if !threads.is_empty() {
            let detach = |result: dvs_sys::error::Result<()>, thread: &Thread| {
                result.and(ptrace::detach(thread.id, 0))
            };
            result = crate::Pause::after_all(|| threads.iter().fold(result, detach));
        }
        Ok(result?)
    }

    /// Ends the process with a wait status, and waits until its parent can see that.
    pub(crate) fn end_with(mut self, status: i32) -> Result<()> {
        let signal = status & 0x7f;
        if signal == 0 {
            // The call does not return.
            let _ = syscall!(self, SYS_exit_group, status >> 8 & 0xff);
        } else if signal != libc::SIGKILL {
            syscall!(self, SYS_prlimit64, 0, libc::RLIMIT_CORE, self.put(&[0, 0])?, 0)?;
            syscall!(self, SYS_rt_sigaction, signal, self.put(&[0; 4])?, 0, 8)?;
            ptrace::set_signal_mask(self.pid, 0)?;
            process::pidfd_send_signal(self.handle.as_fd(), signal)?;
            let mut deliver = 0;
            while ptrace::cont(self.pid, deliver).is_ok() {
                let WaitState::Stopped(next, _) = next_event(self.pid, None)? else { break };
                deliver = next;
            }
        } else {
            return Ok(());
        }
        self.threads.clear();
        Ok(())
    }
}

impl Drop for Tracee {
    fn drop(&mut self) {
        if !self.must_not_resume {
            // This fails only if the process has been killed.
            let _ = self.resume();
        } else if !self.threads.is_empty() {
            let _ = process::pidfd_send_signal(self.handle.as_fd(), libc::SIGKILL);
            let deadline = Instant::now() + STOP_TIMEOUT;
            while matches!(next_event(self.pid, Some(deadline)), Ok(WaitState::Stopped(..))) {}
        }
    }
}

pub(crate) fn open_memory(pid: u32) -> Result<File> {
    let file = dvs_sys::guest_file::open(pid, "mem", libc::O_RDWR);
    file.map_err(|error| Error::Busy(format!("cannot open the memory of the process: {error}")))
}

/// Reads memory. `/proc/PID/mem` is slower, but ignores page protection.
pub(crate) fn read_memory(pid: u32, memory: &File, address: u64, bytes: &mut [u8]) -> Result<()> {
    task::read_memory(pid, address, bytes).or_else(|_| {
        let read = memory.read_exact_at(bytes, address);
        read.map_err(|error| failed(format!("cannot read memory at {address:#x}: {error}")))
    })
}

/// Writes memory, whatever its protection.
pub(crate) fn write_memory(pid: u32, memory: &File, address: u64, bytes: &[u8]) -> Result<()> {
    task::write_memory(pid, address, bytes)
        .or_else(|_| write_protected(pid, memory, &[(address, bytes)]))
}

/// Writes bytes at each address, with one change of file system ids for all.
fn write_protected(pid: u32, memory: &File, parts: &[(u64, &[u8])]) -> Result<()> {
    let mut last = 0;
    let mut write = |&(address, bytes): &(u64, &[u8])| {
        last = address;
        memory.write_all_at(bytes, address).ok()
    };
    // Copying a file's page first reads it.
    as_file_user(pid, || parts.iter().try_for_each(&mut write)).ok_or_else(|| {
        match task::TaskStatus::read(pid) {
            Ok(_) => {
                failed(format!("cannot write memory at {last:#x}; the node may be out of memory"))
            }
            Err(error) => error.into(),
        }
    })
}

/// Runs `access` with a process's file system ids, because FUSE serves only the sandbox's own users.
pub(crate) fn as_file_user<T>(pid: u32, mut access: impl FnMut() -> Option<T>) -> Option<T> {
    let status = task::TaskStatus::read(pid).ok()?;
    let attempt = || access().ok_or(SysError::new("access", libc::EFAULT));
    // A rootless daemon cannot take a subordinate id, and its own is one of those users.
    dvs_sys::fsids::with_file_ids(status.uids[3], status.gids[3], attempt).ok().or_else(access)
}

/// The address and content of a process's vDSO.
pub(crate) fn vdso_code(pid: u32) -> Result<(u64, Vec<u8>)> {
    let areas = proc::parse_areas(&proc::read(pid, "maps")?);
    let Some(vdso) = areas.iter().find(|area| area.path == b"[vdso]") else {
        return if areas.is_empty() {
            busy("the process has ended")
        } else {
            unsupported("it has no vDSO")
        };
    };
    let mut code = vec![0; (vdso.range.end - vdso.range.start) as usize];
    task::read_memory(pid, vdso.range.start, &mut code)?;
    Ok((vdso.range.start, code))
}
