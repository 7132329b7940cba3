//! Orphans that a drain has moved to this node.
//!
//! The launcher starts such a process in a new process group. That group stands for the former one, whose other members
//! can be on any node.

use crate::Personality;
use crate::messages::{Answer, Request};
use crate::supervisor::DEADLINE;
use dvs_checkpoint::Orphan;
use dvs_container::launch::SignalSender;
use dvs_sys::process::kill;
use dvs_sys::task::{TaskStat, TaskStatus};

#[derive(Clone, Copy)]
pub(super) struct Adopted {
    /// Its pid outside.
    process: u32,
    started: u64,
    ids: Orphan,
}

impl Adopted {
    /// Whether the group has members. A process that has reused its number means that it has none.
    fn has_members(&self) -> bool {
        match TaskStat::read(self.process) {
            Ok(stat) => stat.started == self.started,
            Err(_) => {
                !kill(-self.process.cast_signed(), 0).is_err_and(|it| it.errno == libc::ESRCH)
            }
        }
    }
}

impl Personality {
    /// Records an orphan that has moved here.
    pub(super) fn adopt(&self, process: u32, ids: Orphan) {
        let mut adopted = self.migrations.adopted.lock().unwrap();
        adopted.retain(|it| it.has_members() && it.ids.pid != ids.pid);
        let started = TaskStat::read(process).map(|stat| stat.started);
        adopted.extend(started.map(|started| Adopted { process, started, ids }));
    }

    fn find_adopted(&self, matches: impl Fn(&Adopted) -> bool) -> Vec<Orphan> {
        let adopted = self.migrations.adopted.lock().unwrap();
        adopted.iter().filter(|it| matches(it) && it.has_members()).map(|it| it.ids).collect()
    }

    pub(crate) fn has_adopted(&self) -> bool {
        !self.migrations.adopted.lock().unwrap().is_empty()
    }

    /// The ids of the orphan that a thread belongs to.
    pub(crate) fn adopted(&self, thread: u32) -> Option<Orphan> {
        let process = self.has_adopted().then(|| TaskStatus::read(thread).ok())??.process;
        self.find_adopted(|it| it.process == process).pop()
    }

    /// The group and session that a process group of this node stands for.
    pub(crate) fn adopted_standing(&self, group: u32) -> Option<(u32, u32)> {
        self.find_adopted(|it| it.ids.pid == group).pop().map(|it| (it.group, it.session))
    }

    /// Records that an orphan has left its former group, and with `leads_session` its session too.
    pub(crate) fn detach_adopted(&self, pid: u32, leads_session: bool) {
        let mut adopted = self.migrations.adopted.lock().unwrap();
        for Adopted { ids, .. } in adopted.iter_mut().filter(|it| it.ids.pid == pid) {
            (ids.group, ids.session) = (pid, if leads_session { pid } else { ids.session });
        }
    }

    /// Whether members of a group may have moved to any node as orphans.
    pub(crate) fn may_have_moved_orphans(&self) -> bool {
        self.has_adopted() || !self.migrations.relocated.lock().unwrap().is_empty()
    }

    /// Signals the members of a group that a drain has moved, on all nodes. True if there are any.
    pub(crate) fn signal_moved_orphans(
        &self,
        group: u32,
        signal: i32,
        sender: SignalSender,
    ) -> bool {
        let mut nodes = Vec::from_iter(self.migrations.relocated.lock().unwrap().values().copied());
        nodes.retain(|node| *node != self.config.node);
        nodes.sort_unstable();
        nodes.dedup();
        let request = Request::SignalAdopted { group, signal, sender };
        let answers = self.ask_each(&nodes, &request, DEADLINE);
        self.signal_adopted(group, signal, sender) == 0
            || answers.iter().any(|(_, answer)| *answer == Ok(Answer::Done(0)))
    }

    /// Answers [`Request::SignalAdopted`] with an errno. A group's own leader is reached by its pid.
    pub(crate) fn signal_adopted(&self, group: u32, signal: i32, sender: SignalSender) -> i32 {
        let members = self.find_adopted(|it| it.ids.group == group && it.ids.pid != group);
        let send = |it: Orphan| self.signal_request(-it.pid.cast_signed(), signal, sender);
        members.into_iter().map(send).min().unwrap_or(libc::ESRCH)
    }
}
