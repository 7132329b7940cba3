//! Restarts the system calls that a stop has interrupted, and lets their relative timeouts expire.
//!
//! The kernel does not report what remains of most timeouts, so a restarted call waits the whole timeout again. Under
//! repeated stops it would never end. The thread therefore resumes with a *tag* in the upper half of the call's number,
//! which the kernel ignores since Linux 5.14. The call's result overwrites the tag, so a later stop that finds it has
//! found the same call. The tag holds the time of the first stop, and a stop after the timeout ends the call.

use crate::tracee::{SYSCALL_INSTRUCTION, Tracee};
use dvs_sys::ptrace::Registers;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// `ERESTARTNOHAND`.
pub(crate) const RESTART_UNLESS_HANDLED: i64 = -514;
/// `ERESTART_RESTARTBLOCK`: the kernel resumes the call from state that cannot be read.
pub(crate) const RESTART_FROM_BLOCK: i64 = -516;
const INTERRUPTED: i64 = -libc::EINTR as i64;
/// Set in every tag. The sign bit stays clear, because a negative number means no call.
const TAGGED: u64 = 1 << 62;
/// The bits of a tag's value.
const VALUE: u32 = (1 << 30) - 1;
/// Above every call number.
const CALL_LIMIT: u32 = 1024;

/// When a call was first interrupted, in milliseconds of the monotonic clock, modulo 12 days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Since(u32);

/// The milliseconds that a call has waited at least. Unlike [`Since`], it is valid on other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waited(u32);

impl Since {
    fn now() -> Since {
        Since((dvs_sys::clock::monotonic() / 1_000_000) as u32 & VALUE)
    }

    pub(crate) fn elapsed(self) -> Waited {
        Waited(Since::now().0.wrapping_sub(self.0) & VALUE)
    }
}

impl Waited {
    pub(crate) fn since(self) -> Since {
        Since(Since::now().0.wrapping_sub(self.0) & VALUE)
    }

    /// The comparison is strict because both readings of the clock were rounded down.
    fn exceeds(self, timeout: Duration) -> bool {
        u128::from(self.0) > timeout.as_nanos().div_ceil(1_000_000)
    }
}

/// Whether the kernel repeats the thread's system call when it resumes.
pub(crate) fn is_restarting(registers: &Registers) -> bool {
    registers.orig_rax as i64 >= 0 && (RESTART_FROM_BLOCK..=-512).contains(&(registers.rax as i64))
}

/// Makes an interrupted call start again, wherever the thread resumes.
pub(crate) fn make_restartable(registers: &mut Registers) {
    match (registers.orig_rax as i64, registers.rax as i64) {
        (..0 | libc::SYS_restart_syscall | libc::SYS_close, _) => return,
        // The kernel has stored the remaining time of a sleep, if the caller asked for it.
        (libc::SYS_nanosleep, RESTART_FROM_BLOCK) if registers.rsi != 0 => {
            registers.rdi = registers.rsi;
        }
        (libc::SYS_clock_nanosleep, RESTART_FROM_BLOCK) if registers.r10 != 0 => {
            registers.rdx = registers.r10;
        }
        // `epoll_wait` and others fail on any stop, even without a signal.
        (_, RESTART_FROM_BLOCK | INTERRUPTED) => {}
        _ => return,
    }
    registers.rax = RESTART_UNLESS_HANDLED as u64;
}

/// Removes the tag from the registers of a thread that has just stopped, and ends its call if that has timed out.
///
/// Returns when a call that goes on with a relative timeout was first interrupted.
pub(crate) fn after_stop(tracee: &Tracee, registers: &mut Registers) -> Option<Since> {
    let since = untag(registers);
    // The thread may have stopped before it repeated the `syscall` instruction.
    if split(registers.rax).1.is_some()
        && tracee.read(registers.rip, 2).is_ok_and(|code| code == SYSCALL_INSTRUCTION)
    {
        registers.rax = split(registers.rax).0;
    }
    match registers.rax as i64 {
        INTERRUPTED | RESTART_FROM_BLOCK => {}
        RESTART_UNLESS_HANDLED => return since,
        _ => return None,
    }
    let (timeout, errno) = relative_timeout(tracee, registers)?;
    if since.is_some_and(|since| since.elapsed().exceeds(timeout)) {
        registers.rax = i64::from(-errno).cast_unsigned();
        return None;
    }
    Some(since.unwrap_or_else(Since::now))
}

/// The registers with which a thread resumes.
pub(crate) fn tagged(registers: Registers, since: Option<Since>) -> Registers {
    let tag = |number: u64, value: u32| number | u64::from(value) << 32 | TAGGED;
    let orig_rax = match (registers.orig_rax as i64, registers.rax as i64, since) {
        (..0 | libc::SYS_restart_syscall, ..) => return registers,
        // The kernel would forget the call's number, which a later move needs.
        (call, RESTART_FROM_BLOCK, _) => tag(libc::SYS_restart_syscall as u64, call as u32),
        (_, RESTART_UNLESS_HANDLED, Some(since)) => tag(registers.orig_rax, since.0),
        _ => return registers,
    };
    Registers { orig_rax, rax: RESTART_UNLESS_HANDLED as u64, ..registers }
}

/// Reverses [`tagged`].
fn untag(registers: &mut Registers) -> Option<Since> {
    let (number, Some(value)) = split(registers.orig_rax) else { return None };
    if number != libc::SYS_restart_syscall as u64 {
        registers.orig_rax = number;
        return Some(Since(value));
    }
    registers.orig_rax = value.into();
    if is_restarting(registers) {
        registers.rax = RESTART_FROM_BLOCK as u64;
    }
    None
}

/// A call's number, and the value of its tag.
fn split(word: u64) -> (u64, Option<u32>) {
    if word >> 62 == 1 && (word as u32) < CALL_LIMIT {
        (u64::from(word as u32), Some((word >> 32) as u32 & VALUE))
    } else {
        (word, None)
    }
}

/// The timeout that a restart of the call begins anew, and the call's errno when it expires, or 0.
fn relative_timeout(tracee: &Tracee, call: &Registers) -> Option<(Duration, i32)> {
    const CLOCKS: [i32; 3] = [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME];
    let milliseconds = |value: u64| u64::try_from(value as i32).ok().map(Duration::from_millis);
    let timespec = |address: u64| {
        let [seconds, nanoseconds] = (address != 0).then(|| tracee.words(address).ok())??;
        Duration::from_secs(seconds).checked_add(Duration::from_nanos(nanoseconds))
    };
    let socket =
        |option| dvs_sys::socket::timeout(&tracee.duplicate(call.rdi as i32).ok()?, option);
    let (timeout, errno) = match call.orig_rax as i64 {
        libc::SYS_poll => (milliseconds(call.rdx), 0),
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => (milliseconds(call.r10), 0),
        libc::SYS_epoll_pwait2 => (timespec(call.r10), 0),
        libc::SYS_nanosleep if call.rsi == 0 => (timespec(call.rdi), 0),
        libc::SYS_clock_nanosleep if call.r10 == 0 && CLOCKS.contains(&(call.rdi as i32)) => {
            (timespec(call.rdx).filter(|_| call.rsi as i32 & libc::TIMER_ABSTIME == 0), 0)
        }
        libc::SYS_futex if call.rsi as i32 & libc::FUTEX_CMD_MASK == libc::FUTEX_WAIT => {
            (timespec(call.r10), libc::ETIMEDOUT)
        }
        libc::SYS_rt_sigtimedwait => (timespec(call.rdx), libc::EAGAIN),
        libc::SYS_semtimedop => (timespec(call.r10), libc::EAGAIN),
        libc::SYS_read
        | libc::SYS_readv
        | libc::SYS_recvfrom
        | libc::SYS_recvmsg
        | libc::SYS_recvmmsg
        | libc::SYS_accept
        | libc::SYS_accept4 => (socket(libc::SO_RCVTIMEO), libc::EAGAIN),
        libc::SYS_write
        | libc::SYS_writev
        | libc::SYS_sendto
        | libc::SYS_sendmsg
        | libc::SYS_sendmmsg
        | libc::SYS_sendfile => (socket(libc::SO_SNDTIMEO), libc::EAGAIN),
        _ => return None,
    };
    Some((timeout?, errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stopped(call: i64, result: i64) -> Registers {
        let zero = dvs_sys::ptrace::registers_from_words([0; 27]);
        Registers { orig_rax: call as u64, rax: result as u64, rdx: 1, r10: 2, ..zero }
    }

    fn interrupted(call: i64, result: i64) -> Registers {
        let mut registers = stopped(call, result);
        make_restartable(&mut registers);
        registers
    }

    #[test]
    fn interrupted_calls_restart_and_finished_calls_keep_their_result() {
        assert_eq!(interrupted(libc::SYS_epoll_wait, -4).rax as i64, RESTART_UNLESS_HANDLED);
        assert_eq!(interrupted(libc::SYS_close, -4).rax as i64, -4);
        assert_eq!(interrupted(libc::SYS_read, 7).rax, 7);
        assert_eq!(interrupted(-1, -4).rax as i64, -4);
        assert_eq!(interrupted(libc::SYS_clock_nanosleep, RESTART_FROM_BLOCK).rdx, 2);
    }

    #[test]
    fn a_tag_is_removed_without_a_trace() {
        for (call, result, since) in [
            (libc::SYS_epoll_wait, RESTART_UNLESS_HANDLED, Some(Since(VALUE))),
            (libc::SYS_read, RESTART_UNLESS_HANDLED, Some(Since(0))),
            (libc::SYS_select, RESTART_UNLESS_HANDLED, None),
            (libc::SYS_poll, RESTART_FROM_BLOCK, None),
            (libc::SYS_restart_syscall, RESTART_FROM_BLOCK, None),
            (-1, RESTART_FROM_BLOCK, None),
        ] {
            let mut registers = tagged(stopped(call, result), since);
            assert_eq!(untag(&mut registers), since);
            assert_eq!((registers.orig_rax as i64, registers.rax as i64), (call, result));
        }
    }

    #[test]
    fn rounding_never_ends_a_call_early() {
        let timeout = Duration::from_micros(1500);
        assert!(!Waited(2).exceeds(timeout) && Waited(3).exceeds(timeout));
    }
}
