//! Process groups that reach over nodes.
//!
//! A placed program leads a group of its own on its node, which stands for the group of its ghost: a *branch* of
//! that. What it places in turn makes further branches, and a signal to the group is passed down this tree from the
//! node on which the group began. A branch outlives its program as long as that has left anybody in it.

use super::Personality;
use super::bodies::{Body, may_signal};
use super::openings::awaited_signals;
use crate::core::Placement;
use crate::core::away::Key;
use crate::messages::{Answer, Note, Request, encode};
use dvs_container::launch::SignalSender;
use dvs_sys::process::kill;
use dvs_sys::task::{TaskStat, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// So many branches without their programs are kept before the first look for empty ones.
const FEW: usize = 16;

/// A process group of this node: its numbers outside and in the container. Either alone may have been used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Group(u32, pub(super) u32);

impl Group {
    pub(crate) fn of(status: &TaskStatus) -> Group {
        let at = |level| status.ns_group.get(level).copied().unwrap_or(0);
        Group(at(0), at(1))
    }

    /// Its number in the container.
    pub(crate) fn inside(self) -> u32 {
        self.1
    }
}

/// What a node knows of branches, beside its ghosts and bodies.
#[derive(Debug, Default)]
pub(crate) struct Branches {
    /// Those on other nodes, from their commit until they are empty: where, and of which group here.
    elsewhere: BTreeMap<Placement, (u16, Group)>,
    /// Those here whose programs have ended, by pid. No more than twice those that have members.
    left: BTreeMap<u32, Body>,
    /// How many of these had members at the last look.
    lived: usize,
}

impl Branches {
    pub(crate) fn is_empty(&self) -> bool {
        self.elsewhere.is_empty() && self.left.is_empty()
    }

    /// Whether a branch here has outlived its program.
    pub(crate) fn has_left(&self) -> bool {
        !self.left.is_empty()
    }

    /// A program runs on another node from now on.
    pub(crate) fn begins(&mut self, placement: Placement, node: u16, group: Group) {
        self.elsewhere.insert(placement, (node, group));
    }

    /// Forgets the branches of earlier groups that had this one's number.
    fn supersede(&mut self, group: Group) {
        self.elsewhere.retain(|_, (_, other)| other.inside() != group.inside() || *other == group);
    }

    /// Its node says that the branch is empty.
    pub(crate) fn ends(&mut self, placement: Placement, node: u16) {
        if self.elsewhere.get(&placement).is_some_and(|branch| branch.0 == node) {
            self.elsewhere.remove(&placement);
        }
    }

    pub(crate) fn node_lost(&mut self, node: u16) {
        self.elsewhere.retain(|_, branch| branch.0 != node);
        self.left.retain(|_, body| body.key.home != node);
    }

    /// The ended program whose branch a group of this node is.
    pub(crate) fn left_by(&self, group: u32) -> Option<&Body> {
        self.left.get(&group)
    }

    /// The same, by its placement.
    pub(crate) fn left_of(&self, key: Key) -> Option<&Body> {
        self.left.values().find(|body| body.key == key)
    }

    /// Whether anybody may be in a branch here, or in one of its own branches.
    fn may_have_members(&self, body: &Body) -> bool {
        let group = Group(body.process, body.pid);
        has_members_here(body) || self.elsewhere.values().any(|branch| branch.1 == group)
    }
}

fn has_members_here(body: &Body) -> bool {
    !kill(-body.process.cast_signed(), 0).is_err_and(|error| error.errno == libc::ESRCH)
}

/// A process of a group.
#[derive(Debug)]
pub(super) struct Member {
    pid: u32,
    status: TaskStatus,
}

/// Whether a signal is given to all of a group at once. Stopping and going on are not: ghosts decide
/// about them. Nor are real-time signals, which are counted.
fn is_for_all_at_once(signal: i32) -> bool {
    (1..32).contains(&signal)
        && !is_terminal_stop(signal)
        && !matches!(signal, libc::SIGSTOP | libc::SIGCONT)
}

pub(super) fn is_terminal_stop(signal: i32) -> bool {
    matches!(signal, libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU)
}

/// What to send for a stop signal of terminals. To its node's kernel a branch is an orphaned group, which these
/// do not stop.
pub(super) fn stopping(status: &TaskStatus, signal: i32) -> i32 {
    let taken = status.caught
        | status.ignored
        | status.blocked
        | awaited_signals(status.process).unwrap_or(0);
    if taken & 1 << (signal - 1) != 0 { signal } else { libc::SIGSTOP }
}

impl Personality {
    /// A signal is about to go to a group that began on this node: its branches have it before.
    pub(crate) fn tell_group(&self, group: u32, signal: i32, sender: SignalSender) {
        if signal != 0 && !(is_terminal_stop(signal) && self.is_orphaned(group)) {
            self.wait_for_room(group);
            self.tell_branches(group, signal, sender, false);
        }
    }

    /// Holds up who signals a group faster than the nodes of its branches take it.
    fn wait_for_room(&self, group: u32) {
        let (waiting, all_sent) = std::sync::mpsc::sync_channel::<()>(0);
        for (_, node) in self.branches_of(group) {
            let waiting = waiting.clone();
            self.peers.when_sent(node, Box::new(move || drop(waiting)));
        }
        drop(waiting);
        let _ = all_sent.recv_timeout(super::DEADLINE);
    }

    /// `stops_ghosts`: a stop signal of terminals is not given to the ghosts, which follow their programs instead.
    pub(super) fn tell_branches(
        &self,
        group: u32,
        signal: i32,
        sender: SignalSender,
        stops_ghosts: bool,
    ) {
        self.let_group_commit(group);
        let ghosts = self.ghosts_of_group(group);
        let may = |ghost: &Member| may_signal(sender.uid, self.users_of(&ghost.status));
        let at_once = is_for_all_at_once(signal);
        if at_once {
            // A stopped one takes nothing, but is killed.
            let takes =
                |ghost| may(ghost) && (signal == libc::SIGKILL || ghost.status.state != b'T');
            let taking = ghosts.iter().filter(|(_, (_, ghost))| takes(ghost));
            self.hold_streams(signal, &taking.map(|(placement, _)| *placement).collect::<Vec<_>>());
        }
        let living: BTreeSet<Placement> =
            self.home.lock().unwrap().ghosts().map(|(.., placement)| placement).collect();
        for (placement, node) in self.branches_of(group) {
            if !ghosts.contains_key(&placement) && !living.contains(&placement) {
                self.post(node, &Note::GroupSignal { placement, signal, sender, whole: at_once });
            }
        }
        for (&placement, (node, ghost)) in &ghosts {
            let whole = (at_once || stops_ghosts) && may(ghost);
            self.post(*node, &Note::GroupSignal { placement, signal, sender, whole });
            if !stops_ghosts {
                self.stop_after(ghost.pid, signal, sender);
            }
        }
    }

    /// A signal goes to the group of a ghost at home: for the program's branch here, and with `whole` for the
    /// program itself, all at once.
    pub(crate) fn deliver_to_group(
        self: &Arc<Self>,
        key: Key,
        signal: i32,
        sender: SignalSender,
        whole: bool,
    ) {
        let counted = whole && is_for_all_at_once(signal) && signal != libc::SIGKILL;
        let (body, sender_is_here) = {
            let mut bodies = self.bodies.lock().unwrap();
            let body = bodies.signalled_with_group(key, counted.then_some(signal));
            let body = body.or_else(|| self.branches.lock().unwrap().left_of(key).cloned());
            let Some(body) = body else { return };
            (body, bodies.by_pid(sender.pid).is_some())
        };
        let stops = is_terminal_stop(signal);
        self.tell_branches(body.pid, signal, sender, stops);
        let (group, at_once) = (-body.pid.cast_signed(), whole && sender.uid == 0 && !stops);
        if at_once && signal != libc::SIGKILL && self.has_ghost(&sender) {
            let personality = Arc::clone(self);
            let job = move || {
                if personality.send_by_ghost(group, signal, sender) != Some(0) {
                    let _ = personality.launcher.signal(group, signal, Some(sender));
                }
            };
            if self.deliveries.run(job).is_ok() {
                return;
            }
        }
        let send = |target, signal| {
            let sender = (signal != libc::SIGKILL && signal != libc::SIGSTOP).then_some(sender);
            self.launcher.signal_then(target, signal, sender, Box::new(|_| ()));
        };
        // A sender that runs here has its own number, so nobody can send to a group in its name; to one
        // after the other a signal can be queued that names it.
        if at_once && (!sender_is_here || signal == libc::SIGKILL) {
            return send(group, signal);
        }
        for Member { pid, status } in self.members_of(body.pid) {
            let may = if pid == body.pid {
                whole
            } else {
                may_signal(sender.uid, self.users_of(&status))
            };
            if may && !stops {
                send(pid.cast_signed(), signal);
            } else if may && self.ghosts.lock().unwrap().get(pid).is_none() {
                send(pid.cast_signed(), stopping(&status, signal));
            }
        }
    }

    /// Sends a signal to a group's members on this node, as far as the sender may; errno.
    pub(super) fn signal_members(&self, group: u32, signal: i32, sender: SignalSender) -> i32 {
        let shown = (!matches!(signal, 0 | libc::SIGKILL | libc::SIGSTOP)).then_some(sender);
        let send = |target| self.launcher.signal(target, signal, shown).err().unwrap_or(0);
        // To `kill`, -1 means all processes.
        if sender.uid == 0 && group != 1 {
            return send(-group.cast_signed());
        }
        let errnos = self.members_of(group).into_iter().map(|Member { pid, status }| {
            let may = signal == libc::SIGCONT || may_signal(sender.uid, self.users_of(&status));
            if may { send(pid.cast_signed()) } else { libc::EPERM }
        });
        errnos.min().unwrap_or(libc::ESRCH)
    }

    /// A thread is about to put a process into a group, both named as for `setpgid`. If that is a new group, an earlier one
    /// of its number can live on elsewhere, which no kernel here knows: it loses the number, or it would get the signals.
    pub(super) fn may_lead(&self, thread: u32, target: u32, group: u32) {
        if self.branches.lock().unwrap().elsewhere.is_empty() {
            return;
        }
        let task = if target == 0 { Some(thread) } else { self.process_of(target).ok() };
        if let Some(Ok(status)) = task.map(TaskStatus::read)
            && let Some(&pid) = status.ns_process.get(1)
            && [0, pid].contains(&group)
            && self.foreign_owner(pid).is_none()
        {
            self.branches.lock().unwrap().supersede(Group(status.process, pid));
        }
    }

    /// Notes the group of a ghost anew: it has changed it, or its parent may have while it was being placed.
    pub(crate) fn note_group(&self, pid: u32) {
        let ghost =
            self.ghosts.lock().unwrap().get(pid).map(|ghost| (ghost.placement, ghost.process));
        let Some((placement, process)) = ghost else { return };
        let known = self.branches.lock().unwrap().elsewhere.get(&placement).map(|branch| branch.1);
        if TaskStat::read(process)
            .is_ok_and(|stat| known.is_some_and(|group| group.0 != stat.group))
            && let Ok(status) = TaskStatus::read(process)
            && let Some(branch) = self.branches.lock().unwrap().elsewhere.get_mut(&placement)
        {
            branch.1 = Group::of(&status);
        }
    }

    /// A terminal has sent a signal to a ghost's whole group, and this is the first ghost that says so:
    /// output is held back until all have said so and their programs have it.
    pub(crate) fn hold_rest_of_group(&self, process: u32, pid: u32, signal: i32) {
        let placement = self.home.lock().unwrap().ghost(pid).map(|(_, placement)| placement);
        let Some(placement) = placement else { return };
        if self.holds.lock().unwrap().expects(placement, signal) {
            return;
        }
        let Ok(Group(_, group)) = TaskStatus::read(process).map(|status| Group::of(&status)) else {
            return;
        };
        let mut ghosts = self.ghosts_of_group(group);
        ghosts.retain(|_, (_, ghost)| ghost.status.state != b'T');
        // The terminal has sent it to all that are here already.
        if ghosts.len() > 1 {
            self.hold_streams(signal, &ghosts.into_keys().collect::<Vec<_>>());
        }
    }

    /// Whether the stop signals of terminals stop a process, given by its pid outside.
    pub(crate) fn can_be_suspended(&self, process: u32) -> bool {
        TaskStatus::read(process).is_ok_and(|status| !self.is_orphaned(Group::of(&status).1))
    }

    /// Whether all that is left of a group is in branches whose programs have ended. Asks their nodes.
    pub(crate) fn lives_elsewhere_alone(&self, group: u32) -> bool {
        let branches = self.branches_of(group);
        let has_members = |(placement, node)| {
            let asked = encode(&Request::HasMembers(placement)).ok();
            asked.is_some_and(|asked| self.ask(node, asked, super::DEADLINE) == Ok(Answer::Done(0)))
        };
        !branches.is_empty()
            && self.ghosts_of_group(group).is_empty()
            && self.members_of(group).is_empty()
            && branches.into_iter().any(has_members)
    }

    /// The answer to [`Request::HasMembers`].
    pub(crate) fn has_members(&self, key: Key) -> bool {
        let left = self.branches.lock().unwrap().left_of(key).cloned();
        left.is_some_and(|body| has_members_here(&body) || self.lives_elsewhere_alone(body.pid))
    }

    /// A placed program has ended; its branch stays if anybody is in it. Called under the lock of `bodies`, so that
    /// a signal finds one or the other.
    pub(crate) fn keep_branch(&self, body: Body) {
        let mut branches = self.branches.lock().unwrap();
        if !branches.may_have_members(&body) {
            return;
        }
        if branches.left.len() >= FEW.max(2 * branches.lived) {
            let empty = branches.left.values().filter(|body| !branches.may_have_members(body));
            for pid in empty.map(|body| body.pid).collect::<Vec<_>>() {
                self.end_branch(&mut branches, pid);
            }
            branches.lived = branches.left.len();
        }
        branches.left.insert(body.pid, body);
    }

    /// The branch with this number, if there is one without its program, is empty.
    pub(crate) fn end_branch(&self, branches: &mut Branches, pid: u32) {
        if let Some(body) = branches.left.remove(&pid) {
            self.post(body.key.home, &Note::Emptied(body.key.placement));
        }
    }

    fn branches_of(&self, group: u32) -> Vec<(Placement, u16)> {
        // Where a process has the group's number, it is the leader, or the group is an earlier one.
        let leader = self.process_of(group).ok();
        let is_it =
            |Group(outside, inside)| inside == group && leader.is_none_or(|it| it == outside);
        let branches = self.branches.lock().unwrap();
        let its = branches.elsewhere.iter().filter(|(_, branch)| is_it(branch.1));
        its.map(|(placement, branch)| (*placement, branch.0)).collect()
    }

    /// The ghosts of this node in a group, with the nodes of their programs.
    fn ghosts_of_group(&self, group: u32) -> BTreeMap<Placement, (u16, Member)> {
        let ghosts = self.home.lock().unwrap().ghosts().collect::<Vec<_>>();
        let in_it = |(pid, node, placement)| {
            let process = self.ghosts.lock().unwrap().get(pid).map(|ghost| ghost.process)?;
            Some((placement, (node, member(group, pid, process)?)))
        };
        ghosts.into_iter().filter_map(in_it).collect()
    }

    /// The processes of this node in a group.
    pub(super) fn members_of(&self, group: u32) -> Vec<Member> {
        let processes = self.launcher.processes().into_iter();
        processes.filter_map(|(process, pid)| member(group, pid, process)).collect()
    }

    /// As POSIX has it: no member's parent is in another group of the same session, and could continue it.
    fn is_orphaned(&self, group: u32) -> bool {
        !self.members_of(group).iter().any(|Member { status, .. }| {
            TaskStatus::read(status.parent).is_ok_and(|parent| {
                Group::of(&parent) != Group::of(status)
                    && parent.ns_session.first() == status.ns_session.first()
            })
        })
    }

    fn hold_streams(&self, signal: i32, placements: &[Placement]) {
        let now = self.now();
        // Under the lock: nobody releases what is not held yet.
        let mut holds = self.holds.lock().unwrap();
        if holds.begin(now, signal, placements) {
            for placement in placements {
                self.carry.hold(self.key_of(*placement));
            }
            drop(holds);
            self.want_ticks();
        }
    }
}

fn member(group: u32, pid: u32, process: u32) -> Option<Member> {
    let status = TaskStatus::read(process).ok()?;
    (Group::of(&status).1 == group).then_some(Member { pid, status })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_and_counted_signals_are_not_for_all_at_once() {
        for signal in [0, libc::SIGSTOP, libc::SIGCONT, libc::SIGTSTP, libc::SIGTTIN, 32, 64] {
            assert!(!is_for_all_at_once(signal), "{signal}");
        }
        for signal in [libc::SIGTERM, libc::SIGKILL, libc::SIGINT, libc::SIGUSR1] {
            assert!(is_for_all_at_once(signal), "{signal}");
        }
    }

    #[test]
    fn a_branch_is_ended_by_its_own_node_alone() {
        let mut branches = Branches::default();
        branches.begins(Placement(1), 2, Group(5, 6));
        branches.begins(Placement(2), 3, Group(5, 6));
        branches.ends(Placement(1), 3);
        branches.node_lost(3);
        assert!(!branches.is_empty());
        branches.ends(Placement(1), 2);
        assert!(branches.is_empty());
    }

    #[test]
    fn an_earlier_group_loses_its_number_to_a_new_one() {
        let mut branches = Branches::default();
        for (number, group) in [(1, Group(50, 7)), (2, Group(60, 7)), (3, Group(50, 8))] {
            branches.begins(Placement(number), 2, group);
        }
        branches.supersede(Group(60, 7));
        assert!(branches.elsewhere.into_keys().eq([2, 3].map(Placement)));
    }
}
