//! Ending a trapped call as a signal ends one of the kernel's own: it is made again, or fails with `EINTR` where a
//! handler without `SA_RESTART` runs in its thread (signal(7)).

use super::Personality;
use dvs_sys::process::{self, WaitState};
use dvs_sys::ptrace;
use dvs_sys::seccomp::Notification;

/// The kernel's own errno for that, which it replaces only on its way to look for signals.
pub(super) const ERESTARTSYS: i32 = 512;

impl Personality {
    /// Answers a call so. Asking its thread to stop for a tracer sends it that way even if the signal has gone to
    /// another one; a thread that has a tracer already gets `EINTR`.
    pub(super) fn interrupt(&self, call: &Notification) {
        if !self.listener.is_valid(call.id) || ptrace::seize(call.pid, 0).is_err() {
            let _ = self.listener.fail(call.id, libc::EINTR);
            return;
        }
        let _ = ptrace::interrupt(call.pid);
        let _ = self.listener.fail(call.id, ERESTARTSYS);
        let_go();
    }
}

/// Detaches this thread's only tracee, which was asked to stop: that can be done only from a stop.
pub(super) fn let_go() {
    while let Ok(stop) = process::wait(-1, libc::__WALL | libc::__WNOTHREAD, 0) {
        let Some(stop) = stop else { continue };
        let signal = match stop.state {
            WaitState::Exited(_) | WaitState::Killed(..) => return,
            WaitState::Stopped(signal, 0) => signal,
            _ => 0,
        };
        if ptrace::detach(stop.pid, signal).is_ok() {
            return;
        }
    }
}
