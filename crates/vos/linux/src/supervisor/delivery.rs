//! A signal for one placed program: its sender goes on when the program has it.
//!
//! On one machine a signal is pending when `kill` returns, so nothing that the sender does afterwards is seen before
//! it. By way of the ghost it could be overtaken by the next byte in a pipe. So it is sent after the program at once,
//! and the sender waits for the other node's word.
//!
//! That goes for `SIGKILL`, too: a ghost that died of it would show the end while the program still has its pipes,
//! locks and ports.

use super::Personality;
use super::reception::MAX_RECEIVERS;
use super::signals::{SI_TKILL, queued_by};
use crate::core::Placement;
use crate::messages::{Note, encode};
use dvs_container::launch::SignalSender;
use dvs_sys::process::pidfd_send_signal;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskStatus};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

/// Most senders that wait. Further ones go on at once, so that a cut link leaves threads for other calls.
const MAX_AWAITED: usize = MAX_RECEIVERS / 2;
/// The kernel's `SIGRTMIN`.
const FIRST_REAL_TIME: i32 = 32;

/// A signal on its way: the program's node, its placement, and the signal.
type Sent = (u16, Placement, i32);

/// Signals whose senders wait.
#[derive(Debug, Default)]
pub(crate) struct Awaited {
    /// In the order in which they were sent, each with a number of its own.
    sent: Mutex<Vec<(u64, Sent)>>,
    numbers: AtomicU64,
    delivered: Condvar,
}

impl Awaited {
    /// Calls `post`, and waits until that signal is delivered. False: it was not within `limit`, or too many wait.
    pub(super) fn send(&self, signal: Sent, limit: Duration, post: impl FnOnce()) -> bool {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let mut sent = self.sent.lock().unwrap();
        let has_room = sent.len() < MAX_AWAITED;
        sent.extend(has_room.then_some((number, signal)));
        drop(sent);
        post();
        let waits = |sent: &mut Vec<(u64, Sent)>| sent.iter().any(|it| it.0 == number);
        let (mut sent, waited) =
            self.delivered.wait_timeout_while(self.sent.lock().unwrap(), limit, waits).unwrap();
        sent.retain(|it| it.0 != number);
        has_room && !waited.timed_out()
    }

    pub(super) fn expects(&self, signal: Sent) -> bool {
        self.sent.lock().unwrap().iter().any(|it| it.1 == signal)
    }

    /// A node's programs are gone, and their ghosts end.
    pub(crate) fn node_lost(&self, node: u16) {
        self.sent.lock().unwrap().retain(|(_, signal)| signal.0 != node);
        self.delivered.notify_all();
    }

    /// A node says that a program has a signal.
    pub(crate) fn delivered(&self, signal: Sent) {
        let mut sent = self.sent.lock().unwrap();
        if let Some(at) = sent.iter().position(|it| it.1 == signal) {
            sent.remove(at);
            self.delivered.notify_all();
        }
    }
}

/// Whether a ghost has no part in a signal. It stops and goes on with its program, and looks at its terminal's size;
/// and real-time signals keep their order with those of `sigqueue`, which it passes on.
pub(super) fn passes_ghost(signal: i32) -> bool {
    use libc::{SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGWINCH};
    (1..FIRST_REAL_TIME).contains(&signal)
        && !matches!(signal, SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU | SIGCONT | SIGWINCH)
}

/// Whether a `pidfd_send_signal` is one that passes a ghost, or stops it.
fn is_plain(call: &Notification) -> bool {
    let [_, signal, information, flags, ..] = call.arguments;
    let stops = matches!(signal as i32, libc::SIGSTOP | libc::SIGTSTP);
    information == 0 && flags as u32 == 0 && (stops || passes_ghost(signal as i32))
}

impl Personality {
    /// Lets a `pidfd_send_signal` go on, unless it may be a plain signal for a placed program, as Go sends them,
    /// or its descriptor may be one of the view.
    pub(crate) fn pidfd_signal_at_once(&self, call: &Notification) -> bool {
        let may_pass = is_plain(call) && !self.home.lock().unwrap().is_empty();
        let native = !may_pass && self.view.is_empty() && self.init_node().is_none();
        if native {
            let _ = self.listener.proceed(call.id);
        }
        native
    }

    /// Answers such a call.
    pub(crate) fn pidfd_signal(&self, call: &Notification) {
        let [descriptor, signal, ..] = call.arguments;
        if let Some(pid) = self.shown_by(call.pid, descriptor as u32) {
            let _ = match self.signal_shown(call, pid) {
                Ok(()) => self.listener.answer(call.id, 0),
                Err(errno) => self.listener.fail(call.id, errno),
            };
            return;
        }
        let delivered = || {
            let process = task::named_by(call.pid, descriptor as u32)?;
            let pid = self.ghosts.lock().unwrap().pid_of(process)?;
            let caller = TaskStatus::read(call.pid).ok()?;
            let (signal, sender) = (signal as i32, self.sender_of(&caller));
            self.stop_after(pid, signal, sender);
            Some(self.surely_may_signal(&caller, pid) && self.deliver_now(pid, signal, sender))
        };
        if is_plain(call) && delivered() == Some(true) {
            let _ = self.listener.answer(call.id, 0);
        } else {
            let _ = self.listener.proceed(call.id);
        }
    }

    /// Does such a call for a process of the view, as `kill` or `sigqueue` would.
    fn signal_shown(&self, call: &Notification, pid: u32) -> Result<(), i32> {
        let [_, signal, information, flags, ..] = call.arguments;
        let mut sender = self.sender_of(&TaskStatus::read(call.pid).map_err(|_| libc::ESRCH)?);
        if flags as u32 != 0 {
            return Err(libc::EINVAL);
        }
        if information != 0 {
            (sender.code, sender.value) = queued_by(call.pid, information)?;
            if sender.code >= 0 || sender.code == SI_TKILL {
                return Err(libc::EPERM);
            }
        }
        let (target, signal) = (pid.cast_signed(), signal as i32);
        let errno = match self.foreign_owner(pid) {
            Some(owner) => self.ask_signal(owner, target, signal, sender),
            None => self.signal_request(target, signal, sender),
        };
        if errno == 0 { Ok(()) } else { Err(errno) }
    }

    /// Whether the kernel would surely let a caller signal the ghost of this pid. If in doubt, it decides itself.
    pub(super) fn surely_may_signal(&self, caller: &TaskStatus, pid: u32) -> bool {
        let process = self.ghosts.lock().unwrap().get(pid).map(|ghost| ghost.process);
        let Some(Ok(ghost)) = process.map(TaskStatus::read) else { return false };
        // In a nested namespace the number is another process's; Landlock can forbid signals.
        caller.ns_process.len() == ghost.ns_process.len()
            && [ghost.uids[0], ghost.uids[2]].contains(&caller.uids[1])
            && !self.is_pinned(caller.process)
    }

    /// Gives a signal to the placed program of a ghost, and returns when it has it or its node is given up.
    /// False: this is no such signal or program, and nothing was done.
    pub(super) fn deliver_now(&self, pid: u32, signal: i32, sender: SignalSender) -> bool {
        if signal != 0 {
            self.note_signal_for_retry(pid, signal);
        }
        let target = self.home.lock().unwrap().ghost(pid);
        let ghost = self.ghosts.lock().unwrap().get(pid).map(super::ghosts::Ghost::handle);
        let (Some((node, placement)), Some(ghost), true) = (target, ghost, passes_ghost(signal))
        else {
            return false;
        };
        self.note_told_to_end(pid, signal);
        let note = Note::Signal {
            placement,
            signal,
            sender,
            terminal: false,
            order: 0,
            confirm: true,
            direct: true,
        };
        let sent = (node, placement, signal);
        let post = || {
            if !encode(&note).is_ok_and(|note| self.peers.post(node, note).is_ok()) {
                // Its loss may have been told already.
                self.awaited.delivered(sent);
            }
        };
        if !self.awaited.send(sent, super::DEADLINE, post) && signal == libc::SIGKILL {
            let _ = pidfd_send_signal(ghost.as_fd(), signal);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    #[test]
    fn a_sender_waits_for_its_own_signal_and_leaves_nothing_behind() {
        let (awaited, own) = (Awaited::default(), (2, Placement(7), libc::SIGUSR1));
        let delivered = awaited.send(own, LONG, || {
            for other in [(3, own.1, own.2), (2, Placement(8), own.2), (2, own.1, libc::SIGTERM)] {
                awaited.delivered(other);
            }
            assert_eq!(awaited.sent.lock().unwrap().len(), 1);
            awaited.delivered(own);
        });
        assert!(delivered);
        assert!(!awaited.send(own, Duration::ZERO, || {}));
        assert!(awaited.send(own, LONG, || awaited.node_lost(2)));
        assert!(awaited.sent.lock().unwrap().is_empty());
    }

    #[test]
    fn beyond_the_bound_a_signal_is_sent_without_waiting() {
        let (awaited, own) = (Awaited::default(), (2, Placement(7), libc::SIGUSR1));
        awaited.sent.lock().unwrap().resize(MAX_AWAITED, (u64::MAX, own));
        let mut posted = false;
        assert!(!awaited.send(own, LONG, || posted = true));
        assert!(posted);
    }
}
