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

/// Makes the `EINTR` that a waiting thread is about to get obey `SA_RESTART`. A thread that has a tracer keeps it.
pub fn restart_after_signal(thread: u32) {
    let (attached, is_attached) = std::sync::mpsc::channel::<()>();
    let trace = move || {
        if ptrace::seize(thread, 0).is_err() {
            return;
        }
        let _ = ptrace::interrupt(thread);
        drop(attached);
        // The thread stops when its call has returned, before it handles any signal.
        let_go_after(|| {
            let Ok(mut registers) = ptrace::registers(thread) else { return };
            if registers.orig_rax.cast_signed() >= 0
                && registers.rax.cast_signed() == -i64::from(libc::EINTR)
            {
                registers.rax = (-i64::from(ERESTARTSYS)).cast_unsigned();
                let _ = ptrace::set_registers(thread, &registers);
            }
        });
    };
    if std::thread::Builder::new().name("restart-call".into()).spawn(trace).is_ok() {
        let _ = is_attached.recv();
    }
}

/// Detaches this thread's only tracee, which was asked to stop: that can be done only from a stop.
pub(super) fn let_go() {
    let_go_after(|| ());
}

fn let_go_after(at_stop: impl Fn()) {
    while let Ok(stop) = process::wait(-1, libc::__WALL | libc::__WNOTHREAD, 0) {
        let Some(stop) = stop else { continue };
        let signal = match stop.state {
            WaitState::Exited(_) | WaitState::Killed(..) => return,
            WaitState::Stopped(signal, 0) => signal,
            _ => 0,
        };
        at_stop();
        if ptrace::detach(stop.pid, signal).is_ok() {
            return;
        }
    }
}
