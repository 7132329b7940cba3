//! `kill`: targets on other nodes, and the stop signal that no ghost can see. For groups see [`super::groups`].

use super::Personality;
use super::bodies::may_signal;
use super::delivery::passes_ghost;
use super::groups::is_terminal_stop;
use crate::core::Placement;
use crate::core::holds::Holds;
use crate::core::home::Event;
use crate::messages::{Answer, Request, encode};
use dvs_container::launch::SignalSender;
use dvs_sys::ghost::Order;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskMemory, TaskStatus};
use std::collections::BTreeSet;
use std::sync::Arc;

const CAP_KILL: u64 = 1 << 5;
/// `si_code` of `tgkill`.
pub(super) const SI_TKILL: i32 = -6;

/// Code and value of the `siginfo_t` of `rt_sigqueueinfo`. Who sends it is not taken from there: it
/// decides about permission.
pub(super) fn queued_by(task: u32, address: u64) -> Result<(i32, u64), i32> {
    // si_code at 8, si_value at 24.
    let bytes = TaskMemory::new(task).bytes(address, 32).map_err(|error| error.errno)?;
    let four = |at: usize| bytes.get(at..).and_then(|rest| rest.first_chunk::<4>().copied());
    let word = |at| four(at).map_or(0, u32::from_ne_bytes);
    Ok((word(8).cast_signed(), u64::from(word(24)) | u64::from(word(28)) << 32))
}

impl Personality {
    /// Lets the call go on, if only this node is concerned.
    pub(crate) fn kill_at_once(self: &Arc<Self>, call: &Notification) -> bool {
        let (target, signal) = (call.arguments[0] as i32, call.arguments[1] as i32);
        if self.ghosts.lock().unwrap().pid_of(call.pid).is_some() {
            // On behalf of its program, for somebody here.
            let _ = self.listener.proceed(call.id);
            return true;
        }
        let needs_more = match target {
            1.. => {
                let pid = target as u32;
                let is_ghost = self.ghosts.lock().unwrap().get(pid).is_some();
                if is_ghost {
                    matches!(signal, libc::SIGSTOP | libc::SIGTSTP) || passes_ghost(signal)
                } else {
                    is_terminal_stop(signal) || self.is_foreign(pid)
                }
            }
            -1 => true,
            group => {
                let alone = self.home.lock().unwrap().is_empty()
                    && self.bodies.lock().unwrap().is_empty()
                    && self.branches.lock().unwrap().is_empty();
                !alone || self.may_have_moved_orphans() || self.is_foreign(group.unsigned_abs())
            }
        };
        if !needs_more {
            let _ = self.listener.proceed(call.id);
        }
        !needs_more
    }

    /// Sends a signal that concerns more than this node.
    pub(crate) fn kill(self: &Arc<Self>, call: &Notification) {
        let (target, signal) = (call.arguments[0] as i32, call.arguments[1] as i32);
        let Ok(status) = TaskStatus::read(call.pid) else {
            let _ = self.listener.proceed(call.id);
            return;
        };
        match self.kill_elsewhere(&status, target, signal) {
            None => {
                if self.listener.proceed(call.id).is_err() && target < -1 {
                    // The caller has been killed meanwhile, and programs elsewhere have the signal
                    // already: so have the rest of the group.
                    self.signal_members(target.unsigned_abs(), signal, self.sender_of(&status));
                }
            }
            Some(0) => {
                let _ = self.listener.answer(call.id, 0);
            }
            Some(errno) => {
                let _ = self.listener.fail(call.id, errno);
            }
        }
    }

    /// What another node says; `None`: the call goes on here.
    fn kill_elsewhere(&self, status: &TaskStatus, target: i32, signal: i32) -> Option<i32> {
        let sender = self.sender_of(status);
        if target == -1 {
            return self.signal_everybody(status, signal);
        }
        if self.suspends_itself(status, target, signal) {
            return Some(0);
        }
        if target > 0 {
            let pid = target as u32;
            let body = self.bodies.lock().unwrap().by_pid(pid).cloned();
            if let Some(body) = body {
                // Its ghost decides: it knows whether the group is orphaned.
                let send = || self.ask_signal(body.key.home, target, signal, sender);
                let comes_back = is_terminal_stop(signal);
                return Some(if comes_back {
                    self.send_around(body.process, signal, send)
                } else {
                    send()
                });
            }
            if let Some(owner) = self.foreign_owner(pid) {
                return Some(self.ask_signal(owner, target, signal, sender));
            }
            if self.surely_may_signal(status, pid) && self.deliver_now(pid, signal, sender) {
                return Some(0);
            }
            self.stop_after(pid, signal, sender);
            return None;
        }
        let own = status.ns_group.last().copied().unwrap_or(0);
        if own == 1 && status.ns_process.len() > 2 {
            // The group of a nested namespace's pid 1, not of the container's.
            return None;
        }
        let branch_of = self.standing(own).map(|(group, _)| group);
        let group = if target == 0 { branch_of.unwrap_or(own) } else { target.unsigned_abs() };
        let owner = self.foreign_owner(group);
        let send = || {
            let errno = match owner {
                Some(owner) => self.ask_signal(owner, -group.cast_signed(), signal, sender),
                None => self.signal_request(-group.cast_signed(), signal, sender),
            };
            if self.signal_moved_orphans(group, signal, sender) { 0 } else { errno }
        };
        if branch_of == Some(group) && self.adopted_standing(own).is_none() {
            return Some(self.send_around(status.process, signal, send));
        }
        if owner.is_some() || branch_of == Some(group) || self.lives_elsewhere_alone(group) {
            return Some(send());
        }
        if self.signal_moved_orphans(group, signal, sender) && self.members_of(group).is_empty() {
            self.tell_group(group, signal, sender);
            return Some(0);
        }
        self.tell_group(group, signal, sender);
        None
    }

    /// What `kill(-1)` does on other nodes. Here the call goes on (`None`), unless it would find nobody.
    fn signal_everybody(&self, caller: &TaskStatus, signal: i32) -> Option<i32> {
        let sender = self.sender_of(caller);
        // Other nodes go by the user alone, and know nothing of Landlock.
        if sender.uid == 0 && caller.capabilities[2] & CAP_KILL == 0
            || self.is_pinned(caller.process)
        {
            return None;
        }
        let ghosts = Vec::from_iter(self.ghosts.lock().unwrap().committed());
        ghosts.into_iter().for_each(|pid| self.stop_after(pid, signal, sender));
        let request = Request::SignalAll { signal, sender };
        let answers = self.ask_each(&self.other_nodes(), &request, super::DEADLINE);
        let is_alone =
            self.launcher.processes().iter().all(|(_, pid)| [1, sender.pid].contains(pid));
        (is_alone && answers.iter().any(|(_, answer)| *answer == Ok(Answer::Done(0)))).then_some(0)
    }

    /// This node's part of another one's: those that have its pids, unless they run there; parents mostly before their
    /// children. As in the kernel, it is no error that some may not be signalled.
    pub(super) fn signal_all_for(&self, node: u16, signal: i32, sender: SignalSender) -> i32 {
        let runs_there = |pid| {
            self.ghosts
                .lock()
                .unwrap()
                .get(pid)
                .is_some_and(|it| it.node == node && it.is_committed())
        };
        let is_meant = |&pid: &u32| {
            ![1, sender.pid].contains(&pid) && self.foreign_owner(pid).is_none() && !runs_there(pid)
        };
        let all = self.launcher.processes().into_iter().map(|(_, pid)| pid).filter(is_meant);
        // Counted, since `any` would stop sending at the first.
        let reaches =
            |pid: &u32| self.signal_request(pid.cast_signed(), signal, sender) != libc::ESRCH;
        if BTreeSet::from_iter(all).into_iter().filter(reaches).count() > 0 {
            0
        } else {
            libc::ESRCH
        }
    }

    /// Lets a signal with a value (`sigqueue`) go on if its target is on this node.
    pub(crate) fn queue_at_once(&self, call: &Notification) -> bool {
        let target = call.arguments[0] as i32;
        let stops = call.arguments[1] as i32 == libc::SIGSTOP;
        let stops_ghost = |pid| stops && self.ghosts.lock().unwrap().get(pid).is_some();
        let here = u32::try_from(target)
            .map_or(true, |pid| pid == 0 || !self.is_foreign(pid) && !stops_ghost(pid));
        if here {
            let _ = self.listener.proceed(call.id);
        }
        here
    }

    /// Sends a signal with a value to another node, or stops a placed program with its ghost.
    pub(crate) fn queue(&self, call: &Notification) {
        let [target, signal, information, ..] = call.arguments;
        let (target, signal) = (target as i32, signal as i32);
        let errno = match queued_by(call.pid, information) {
            Err(errno) => errno,
            // What only the kernel may claim.
            Ok((code, _)) if code >= 0 || code == SI_TKILL => libc::EPERM,
            Ok((code, value)) => match (self.sender(call), self.foreign_owner(target as u32)) {
                (Some(sender), Some(owner)) => {
                    let sender = SignalSender { code, value, ..sender };
                    self.ask_signal(owner, target, signal, sender)
                }
                (Some(sender), None) => {
                    self.stop_after(target as u32, signal, sender);
                    let _ = self.listener.proceed(call.id);
                    return;
                }
                (None, _) => libc::ESRCH,
            },
        };
        let _ = match errno {
            0 => self.listener.answer(call.id, 0),
            errno => self.listener.fail(call.id, errno),
        };
    }

    fn sender(&self, call: &Notification) -> Option<SignalSender> {
        TaskStatus::read(call.pid).ok().map(|status| self.sender_of(&status))
    }

    pub(super) fn sender_of(&self, status: &TaskStatus) -> SignalSender {
        let uid = self.users_of(status).0;
        SignalSender { pid: status.inner_process(), uid, code: libc::SI_USER, value: 0 }
    }

    pub(super) fn ask_signal(
        &self,
        node: u16,
        target: i32,
        signal: i32,
        sender: SignalSender,
    ) -> i32 {
        let Ok(bytes) = encode(&Request::Signal { target, signal, sender }) else {
            return libc::EINVAL;
        };
        match self.ask(node, bytes, super::DEADLINE) {
            Ok(Answer::Done(errno)) => errno,
            // A lost node's processes are gone.
            _ => libc::ESRCH,
        }
    }

    /// Another node sends a signal to a process or group of this one; errno. Here -1 is group 1.
    pub(crate) fn signal_request(&self, target: i32, signal: i32, sender: SignalSender) -> i32 {
        if !(0..=64).contains(&signal) {
            return libc::EINVAL;
        } else if target > 0 {
            let pid = target as u32;
            let Ok(process) = self.process_of(pid) else { return libc::ESRCH };
            let Ok(status) = TaskStatus::read(process) else { return libc::ESRCH };
            if !may_signal(sender.uid, self.users_of(&status)) {
                return libc::EPERM;
            }
            // Whether root may signal others the kernel decides, by its capabilities.
            let is_own = <[u32; 2]>::from(self.users_of(&status)).contains(&sender.uid);
            if is_own && self.deliver_now(pid, signal, sender) {
                return 0;
            }
            self.stop_after(pid, signal, sender);
        } else if target < 0 {
            let elsewhere = self.lives_elsewhere_alone(target.unsigned_abs());
            self.tell_group(target.unsigned_abs(), signal, sender);
            if elsewhere {
                return 0;
            }
        } else {
            return libc::EINVAL;
        }
        // These two show nobody their sender, and could keep its ghost from saying that it has sent them.
        let silent = matches!(signal, libc::SIGKILL | libc::SIGSTOP);
        if !silent
            && target != -1
            && self.has_ghost(&sender)
            && let Some(errno) = self.send_by_ghost(target, signal, sender)
        {
            return errno;
        }
        if target < 0 {
            return self.signal_members(target.unsigned_abs(), signal, sender);
        }
        let plain = signal == 0 || silent;
        self.launcher.signal(target, signal, (!plain).then_some(sender)).err().unwrap_or(0)
    }

    /// Whether the sender of a plain signal runs elsewhere and has its ghost here, with its number and
    /// user id: then the ghost can send for it, and everything about the sender is right.
    pub(crate) fn has_ghost(&self, sender: &SignalSender) -> bool {
        if sender.code != libc::SI_USER || sender.pid < 2 {
            return false;
        }
        let process = {
            let ghosts = self.ghosts.lock().unwrap();
            ghosts.get(sender.pid).filter(|ghost| ghost.is_committed()).map(|ghost| ghost.process)
        };
        let user = |id| self.baseline().map_or(id, |baseline| baseline.user(id));
        process.and_then(|process| TaskStatus::read(process).ok()).is_some_and(|status| {
            let [real, effective, ..] = status.uids;
            user(real) == sender.uid && user(effective) == sender.uid
        })
    }

    /// Has the sender's ghost send a signal; errno, or `None` if the ghost did not say.
    pub(crate) fn send_by_ghost(
        &self,
        target: i32,
        signal: i32,
        sender: SignalSender,
    ) -> Option<i32> {
        let signal = u8::try_from(signal).ok()?;
        let result = self.order(sender.pid, Order::Kill { target, signal }).ok()?;
        Some(i32::try_from(-result).unwrap_or(libc::EINVAL))
    }

    /// A ghost cannot see SIGSTOP: its program is stopped along with it. Nor who has sent SIGTSTP.
    pub(super) fn stop_after(&self, pid: u32, signal: i32, sender: SignalSender) {
        if !matches!(signal, libc::SIGSTOP | libc::SIGTSTP) {
            return;
        }
        let process = self.ghosts.lock().unwrap().get(pid).map(|ghost| ghost.process);
        let status = process.and_then(|process| TaskStatus::read(process).ok());
        if !status.is_some_and(|status| may_signal(sender.uid, self.users_of(&status))) {
            return;
        }
        if signal == libc::SIGSTOP {
            self.let_catch_up(pid);
            self.forward(pid, signal, sender, false);
        } else {
            self.ghosts.lock().unwrap().expect_stop(pid);
        }
    }

    /// Something has happened to signals under way; lets go of the output that waited for it.
    pub(crate) fn release_streams(
        self: &Arc<Self>,
        happened: impl FnOnce(&mut Holds) -> Vec<Placement>,
    ) {
        let freed = {
            let mut holds = self.holds.lock().unwrap();
            if holds.is_empty() {
                return;
            }
            happened(&mut holds)
        };
        for placement in freed {
            self.carry.release(self.key_of(placement));
            let ended = self.holds.lock().unwrap().take_ended(placement);
            if let Some((from, status)) = ended {
                self.home_event(Event::Ended { from, placement, status });
            }
        }
    }

    /// Real and saved user id.
    pub(super) fn users_of(&self, status: &TaskStatus) -> (u32, u32) {
        let inside = |id| self.baseline().map_or(id, |baseline| baseline.user(id));
        (inside(status.uids[0]), inside(status.uids[2]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_and_value_of_a_queued_signal_are_read() {
        let mut information = [0_u32; 32];
        information[2] = libc::SI_QUEUE.cast_unsigned();
        (information[6], information[7]) = (1, 2);
        let own = std::process::id();
        let queued = queued_by(own, information.as_ptr() as u64);
        assert_eq!(queued, Ok((libc::SI_QUEUE, 1 | 2 << 32)));
        assert_eq!(queued_by(own, 8), Err(libc::EFAULT));
    }
}
