//! Signals that come back to the node of their sender: to itself or its own group, by way of the home of its ghost.
//!
//! Programs count on having them when the call returns (kill(2), NOTES): they ignore `SIGTERM` just for a `kill 0`,
//! and go on behind a `SIGTSTP` only when they are continued.

use super::Personality;
use super::delivery::Awaited;
use super::groups::is_terminal_stop;
use crate::core::away::Key;
use crate::core::holds::LONGEST;
use crate::messages::{Answer, Request, encode};
use dvs_sys::process::kill;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskStat, TaskStatus};
use std::sync::Arc;
use std::time::Duration;

/// Whom of a branch a signal is for: the two get some of them by different ways.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part {
    Body,
    Forks,
}

/// The signals that are waited for, by [`Part`].
pub(super) type Returning = [Awaited; 2];

impl Personality {
    /// Calls `send`, and if that gives errno 0 waits until a process of this node (its pid outside) has the signal.
    pub(super) fn send_around(&self, process: u32, signal: i32, send: impl FnOnce() -> i32) -> i32 {
        let stat = TaskStat::read(process).ok().filter(|stat| stat.state != b'T' && signal != 0);
        let branch = stat.and_then(|it| self.bodies.lock().unwrap().by_process(it.group).cloned());
        let Some(body) = branch else { return send() };
        let part = if body.process == process { Part::Body } else { Part::Forks };
        let (awaited, mut errno) = (&self.returning[part as usize], 0);
        let sent = (body.key.home, body.key.placement, signal);
        awaited.send(sent, Duration::from_millis(LONGEST), || {
            errno = send();
            if errno != 0 {
                awaited.delivered(sent);
            }
        });
        errno
    }

    /// All that gives a signal to a part of a branch is under way: who waits for it goes on behind that.
    pub(super) fn note_return(self: &Arc<Self>, key: Key, part: Part, signal: i32) {
        let sent = (key.home, key.placement, signal);
        if self.returning[part as usize].expects(sent) {
            let (personality, launcher) = (Arc::clone(self), Arc::clone(&self.launcher));
            let done = Box::new(move |_| personality.returning[part as usize].delivered(sent));
            // Both work in order. Without room the wait ends by its limit.
            let _ = self.deliveries.run(move || launcher.signal_then(1, 0, None, done));
        }
    }

    /// Whether a process (its pid outside) is in a branch with a terminal. That has a session of its own, so to this
    /// kernel it is orphaned, and the stop signals of terminals do nothing.
    pub(super) fn seems_orphaned(&self, process: u32) -> bool {
        TaskStat::read(process)
            .is_ok_and(|stat| stat.terminal != 0 && self.bodies.lock().unwrap().is_body(stat.group))
    }

    /// Whether somebody could continue its group, as the node knows on which that began.
    pub(super) fn has_shell(&self, process: u32) -> bool {
        let Ok(stat) = TaskStat::read(process) else { return false };
        let branch = self.bodies.lock().unwrap().by_process(stat.group).map(|body| body.key);
        let Some(Key { home, placement }) = branch else { return self.can_be_suspended(process) };
        let ask = |bytes| self.ask(home, bytes, Duration::from_millis(LONGEST));
        encode(&Request::HasShell(placement)).is_ok_and(|bytes| ask(bytes) == Ok(Answer::Done(0)))
    }

    /// Stops one that only seems orphaned if it sends itself a signal that should, as an editor does at `^Z`; also if that is blocked,
    /// which it is in its handler. False: nothing was done.
    pub(super) fn suspends_itself(&self, caller: &TaskStatus, target: i32, signal: i32) -> bool {
        let stops = is_terminal_stop(signal)
            && caller.ns_process.last() == Some(&target.cast_unsigned())
            && (caller.caught | caller.ignored) & 1 << (signal - 1) == 0
            && self.seems_orphaned(caller.process)
            && self.has_shell(caller.process);
        if stops {
            self.bodies.lock().unwrap().stops_by(caller.process, signal);
            let _ = kill(caller.process.cast_signed(), libc::SIGSTOP);
        }
        stops
    }

    /// `tgkill` or `tkill` with a stop signal of terminals.
    pub(super) fn raise(&self, call: &Notification) {
        let last = if i64::from(call.number) == libc::SYS_tgkill { 2 } else { 1 };
        let (target, signal) = (call.arguments[0] as i32, call.arguments[last] as i32);
        let _ = match TaskStatus::read(call.pid) {
            Ok(caller) if self.suspends_itself(&caller, target, signal) => {
                self.listener.answer(call.id, 0)
            }
            _ => self.listener.proceed(call.id),
        };
    }
}
