//! A question about a process, on its way to the node that has it, and there.

use super::standing::{mark_running, mend_stat, mend_status, with_history, with_terminal};
use crate::messages::{Answer, Identity, Manner, Request};
use crate::migration::history::History;
use crate::supervisor::Personality;
use dvs_container::view::{Asker, Look, Object, Part, Question, STANDING, Seen, ViewRequest};
use dvs_sys::task::{TaskStat, TaskStatus};
use std::time::Duration;

/// How long another node may take to answer: longer than a link may be cut before that node is lost, or its processes
/// would seem to have ended.
const DEADLINE: Duration = Duration::from_secs(30);

/// What programs are shown.
const WHOLE: Manner = Manner { past_ghost: true, mended: true };

impl Personality {
    /// The answers of those nodes that give one.
    pub(super) fn ask_for_view(&self, nodes: &[u16], request: &Request) -> Vec<(u16, Answer)> {
        let answers = self.ask_each(nodes, request, DEADLINE).into_iter();
        answers.filter_map(|(node, answer)| Some((node, answer.ok()?))).collect()
    }

    /// Answers a question about any process of the DC; `ESRCH` if there is none, or its node is lost.
    pub(super) fn look(&self, look: &Look) -> Result<Seen, i32> {
        self.look_so(look, WHOLE)
    }

    fn look_so(&self, look: &Look, manner: Manner) -> Result<Seen, i32> {
        let at = |node, manner| {
            if node == self.config.node {
                return Some(self.answer_look(look, manner));
            }
            let answers = self.ask_for_view(&[node], &Request::Look(look.clone(), manner));
            answers.into_iter().next().map(|(_, answer)| answer)
        };
        let seen = |answer| match answer {
            Some(Answer::Seen(seen)) => seen,
            _ => Err(libc::ESRCH),
        };
        let (pid, here) = (look.object.pid, self.config.node);
        let owner = self.foreign_owner(pid).unwrap_or(here);
        let is_here = self.bodies.lock().unwrap().by_pid(pid).is_some();
        let node = match (!is_here).then(|| at(owner, manner)) {
            None => here,
            Some(Some(Answer::Elsewhere(node))) => node,
            Some(answer) => return seen(answer),
        };
        let of_ghost = || seen(at(owner, Manner { past_ghost: false, ..manner }));
        match seen(at(node, manner)) {
            // It has ended, and is there until its parent has waited for the ghost.
            Err(libc::ESRCH) => of_ghost(),
            // A file that it has inherited has a made-up name there; its ghost has the real one.
            Ok(Seen::Bytes(link)) if is_inherited(look.object, &link.0) => {
                of_ghost().or(Ok(Seen::Bytes(link)))
            }
            answer => answer,
        }
    }

    /// The content of a file, for the thread of this node that reads it.
    pub(super) fn seen_by(
        &self,
        reader: Option<&TaskStatus>,
        object: Object,
        mut content: Vec<u8>,
    ) -> Vec<u8> {
        let name = object.name().filter(|name| STANDING.contains(name));
        let (Some(reader), Some(is_stat)) = (reader, name.map(|name| name == "stat")) else {
            return content;
        };
        let thread = if let Part::Thread(thread, _) = object.part { thread } else { object.pid };
        if reader.ns_thread.get(1) == Some(&thread) {
            mark_running(&mut content, is_stat);
        }
        // Its own terminal has the number that it has here: `sudo` looks for that in `/dev/pts`.
        let terminal = || TaskStat::read(reader.process).ok().map(|stat| stat.terminal);
        let renumbered = || with_terminal(&content, self.standing_of(reader).1, terminal);
        is_stat.then(renumbered).flatten().unwrap_or(content)
    }

    /// Answers a question about a process of this node.
    pub(crate) fn answer_look(&self, look: &Look, manner: Manner) -> Answer {
        let pid = look.object.pid;
        let ghost = self.ghosts.lock().unwrap().get(pid).map(|it| (it.is_committed(), it.node));
        if let Some((true, node)) = ghost.filter(|_| manner.past_ghost) {
            return Answer::Elsewhere(node);
        }
        let seen = self.launcher.view(ViewRequest::Look(look.clone())).map(|(seen, _)| seen);
        let name = look.object.name().filter(|name| manner.mended && STANDING.contains(name));
        let (Some(name), Ok(Seen::Bytes(text))) = (name, &seen) else { return Answer::Seen(seen) };
        let mended = self.displaced(pid).and_then(|who| match name {
            "stat" => mend_stat(&text.0, &who, self.stat_of_leader(pid, &who).as_deref()),
            _ => Some(mend_status(&text.0, &who)),
        });
        let history = self
            .history_of(pid)
            .filter(|_| name == "stat" && matches!(look.object.part, Part::Process(_)));
        let mended =
            history.and_then(|it| with_history(mended.as_ref().unwrap_or(&text.0), &it)).or(mended);
        Answer::Seen(mended.map_or(seen, |text| Ok(Seen::Bytes(text.into()))))
    }

    /// Whether the kernel has another parent, group or session for a process of this node than the DC has.
    pub(super) fn is_displaced(&self, pid: u32) -> bool {
        let status = || TaskStatus::read(self.process_of(pid).ok()?).ok();
        let is_moved = |status: TaskStatus| {
            let (group, session) = self.standing_of(&status);
            (status.ns_group.get(1), status.ns_session.get(1)) != (Some(&group), Some(&session))
        };
        let is_body = self.bodies.lock().unwrap().by_pid(pid).is_some();
        is_body || self.has_guests() && status().is_some_and(is_moved)
    }

    fn history_of(&self, pid: u32) -> Option<History> {
        let histories = &self.migrations.histories;
        if histories.is_empty() { None } else { histories.get(self.process_of(pid).ok()?) }
    }

    /// Whether some processes of this node may need a mended `stat`.
    pub(super) fn has_mended(&self) -> bool {
        self.has_guests() || !self.migrations.histories.is_empty()
    }

    /// Whether this one does.
    pub(super) fn is_mended(&self, pid: u32) -> bool {
        self.is_displaced(pid) || self.history_of(pid).is_some()
    }

    /// Whether programs of other nodes run here, or what they have left.
    pub(super) fn has_guests(&self) -> bool {
        let has_bodies = !self.bodies.lock().unwrap().is_empty();
        has_bodies || !self.branches.lock().unwrap().is_empty()
    }

    /// Where such a process stands.
    fn displaced(&self, pid: u32) -> Option<Identity> {
        let who = self.is_displaced(pid).then(|| self.identity_of(pid).ok())??;
        Some(Identity { parent: self.parent_of_body(pid).unwrap_or(who.parent), ..who })
    }

    /// The terminal is the session's, and has its true number where the leader runs.
    fn stat_of_leader(&self, pid: u32, who: &Identity) -> Option<Vec<u8>> {
        let object = Object::named(who.session, b"stat").filter(|_| who.session != pid)?;
        let look = Look { object, question: Question::Read, asker: Asker::default() };
        match self.look_so(&look, Manner { mended: false, ..WHOLE }) {
            Ok(Seen::Bytes(stat)) => Some(stat.0),
            _ => None,
        }
    }

    /// See [`Request::Processes`].
    pub(crate) fn own_processes(&self) -> Result<Vec<u32>, i32> {
        let mut pids = self.processes_here()?;
        pids.retain(|pid| self.foreign_owner(*pid).is_none());
        Ok(pids)
    }

    /// The pids of the processes and ghosts of this node.
    pub(super) fn processes_here(&self) -> Result<Vec<u32>, i32> {
        match self.launcher.view(ViewRequest::List)? {
            (Seen::Numbers(pids), _) => Ok(pids),
            _ => Err(libc::EPROTO),
        }
    }
}

/// Whether the text of a link is that of a file which is open on another node.
fn is_inherited(object: Object, link: &[u8]) -> bool {
    let prefix = dvs_fs_client::attach::NAME_PREFIX.as_bytes();
    matches!(object.part, Part::Descriptor(_))
        && link.strip_prefix(b"/").is_some_and(|name| name.starts_with(prefix))
}
