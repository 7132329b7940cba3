//! Starting programs, for the runners of guest systems: process setup that `std` offers only as `unsafe`.

use crate::descriptor::own;
use crate::error::{Result, SysError, check};
use crate::signals::SignalFd;
use std::ffi::CString;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// The session of a new child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Session {
    /// Its parent's.
    Inherited,
    /// A new one, without a controlling terminal.
    New,
    /// A new one, whose controlling terminal is the child's standard input.
    WithTerminal,
}

/// Makes the child start in `session`, with no blocked signals.
pub fn set_up_child(command: &mut Command, session: Session) {
    let set_up = move || {
        let empty = 0_u64;
        // SAFETY: the kernel reads 8 bytes from `empty`.
        check("rt_sigprocmask", unsafe {
            libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const empty, 0_usize, 8)
        })?;
        if session != Session::Inherited {
            crate::process::new_session()?;
        }
        if session == Session::WithTerminal {
            // SAFETY: this request takes an integer.
            check("TIOCSCTTY", unsafe { i64::from(libc::ioctl(0, libc::TIOCSCTTY, 0)) })?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(set_up) };
}

/// Makes the kernel kill the child when the thread that spawns it ends.
pub fn end_with_parent(command: &mut Command) {
    // SAFETY: the closure makes one system call. It neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(crate::process::set_parent_death_signal(libc::SIGKILL)?)) };
}

/// Blocks the signals that a process passes on to the child that it stands for, and `SIGCHLD`. They arrive at the
/// returned descriptor instead. Call it before any thread starts.
///
/// # Errors
/// As `signalfd(2)`.
pub fn take_forwardable_signals() -> Result<SignalFd> {
    use libc::{SIGBUS, SIGFPE, SIGILL, SIGKILL, SIGPIPE, SIGSEGV, SIGSTOP, SIGTTIN, SIGTTOU};
    const OWN: [i32; 9] =
        [SIGKILL, SIGSTOP, SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGPIPE, SIGTTIN, SIGTTOU];
    let all = (1..32).chain(libc::SIGRTMIN()..=libc::SIGRTMAX());
    let signals: Vec<i32> = all.filter(|signal| !OWN.contains(signal)).collect();
    // An ignored SIGCHLD would be discarded, and the child's status with it.
    crate::signals::set_default(libc::SIGCHLD)?;
    crate::signals::block(&signals)?;
    SignalFd::new(&signals)
}

/// Whether a signal is one of those by which users end a program.
#[must_use]
pub fn asks_to_end(signal: i32) -> bool {
    [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM].contains(&signal)
}

/// The argument of `kill` that forwards a signal to a group leader. What a terminal sends goes to the whole group.
#[must_use]
pub fn forwarding_target(leader: u32, signal: i32) -> i32 {
    let is_from_terminal =
        [libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP, libc::SIGCONT].contains(&signal);
    if is_from_terminal { -leader.cast_signed() } else { leader.cast_signed() }
}

/// Turns address space randomization off for the programs that this process executes.
///
/// # Errors
/// As `personality(2)`.
pub fn disable_address_randomization() -> Result<()> {
    // SAFETY: the call takes an integer.
    check("personality", unsafe { libc::syscall(libc::SYS_personality, libc::ADDR_NO_RANDOMIZE) })
        .map(drop)
}

/// Takes ownership of a descriptor that this process inherited, and makes it close-on-exec.
///
/// # Errors
/// `EBADF`: it is a standard stream, is not open, or is close-on-exec and so has an owner already.
pub fn take_inherited(number: RawFd) -> Result<OwnedFd> {
    static TAKING: Mutex<()> = Mutex::new(());
    let _taking = TAKING.lock().unwrap_or_else(PoisonError::into_inner);
    // SAFETY: these requests take integers.
    let is_taken = unsafe {
        number > 2
            && libc::fcntl(number, libc::F_GETFD) == 0
            && libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) == 0
    };
    if is_taken { Ok(own(number.into())) } else { Err(SysError::new("fcntl", libc::EBADF)) }
}

/// Executes an open file. `cookie` is the unused sixth argument of `execveat`, for a seccomp filter to check.
/// Returns only on failure.
#[must_use]
pub fn execute(
    program: BorrowedFd<'_>,
    arguments: &[CString],
    environment: &[CString],
    cookie: u64,
) -> SysError {
    let pointers = |words: &[CString]| -> Vec<*const libc::c_char> {
        words.iter().map(|word| word.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let (arguments, environment) = (pointers(arguments), pointers(environment));
    // SAFETY: both arrays end with a null pointer, and their strings outlive the call.
    unsafe {
        libc::syscall(
            libc::SYS_execveat,
            program.as_raw_fd(),
            c"".as_ptr(),
            arguments.as_ptr(),
            environment.as_ptr(),
            libc::AT_EMPTY_PATH,
            cookie,
        )
    };
    SysError::last("execveat")
}

/// The size of an open file, by the one `stat` call that takes no path. Native guests may make no other.
pub(crate) fn size_of_file(fd: BorrowedFd<'_>) -> Result<u64> {
    let mut status = std::mem::MaybeUninit::<libc::stat>::zeroed();
    // SAFETY: the buffer has the kernel's layout, and is valid when zeroed.
    let status = unsafe {
        check("fstat", libc::syscall(libc::SYS_fstat, fd.as_raw_fd(), status.as_mut_ptr()))?;
        status.assume_init()
    };
    Ok(status.st_size.cast_unsigned())
}
