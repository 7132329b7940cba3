//! What a client has done in its [leased directories](super::directories), done here step by step.
//!
//! A commit is one request. Each step is an ordinary operation under that request's number, whose answer begins the
//! next step instead of going out.

use super::interest::Instant;
use super::{Command, Core};
use crate::batch::{self, Step};
use crate::messages::{ClientId, Operation, Outcome, Reply};
use std::collections::VecDeque;

/// Most commits of one client under way; it needs one.
const MAX_COMMITS: usize = 4;

/// A commit under way.
#[derive(Debug)]
pub(super) struct Commit {
    steps: VecDeque<Step>,
    /// Steps that were answered.
    done: u32,
    /// One is under way.
    busy: bool,
    /// Of what that one makes.
    pub(super) number: Option<u64>,
    failed: Vec<(u32, i32)>,
    pub(super) roomy: bool,
}

impl Commit {
    pub(super) fn answered(&mut self, reply: &Reply) {
        self.failed.extend(reply.result.as_ref().err().map(|errno| (self.done, *errno)));
        self.done += 1;
        self.busy = false;
    }
}

impl Core {
    pub(super) fn commit(
        &mut self,
        (client, sequence): (ClientId, u64),
        steps: &[u8],
        out: &mut Vec<Command>,
    ) {
        if self.commits.keys().filter(|(other, _)| *other == client).count() >= MAX_COMMITS {
            return self.reply(client, sequence, Err(libc::EBUSY), true, out);
        }
        let Ok(steps) = batch::decode(steps) else {
            return self.reply(client, sequence, Err(libc::EINVAL), true, out);
        };
        let (steps, failed) = (steps.into(), Vec::new());
        let commit = Commit { steps, done: 0, busy: false, number: None, failed, roomy: true };
        self.commits.insert((client, sequence), commit);
    }

    /// Begins the next step of each commit whose last one was answered, and answers those that have no more.
    pub(super) fn go_on_committing(&mut self, now: Instant, out: &mut Vec<Command>) {
        while let Some((key, commit)) = self.commits.iter_mut().find(|(_, commit)| !commit.busy) {
            let (client, sequence) = *key;
            let Some(step) = commit.steps.pop_front() else {
                let failed = std::mem::take(&mut commit.failed);
                let outcome = Outcome::Committed { failed, roomy: commit.roomy };
                self.commits.remove(&(client, sequence));
                self.reply(client, sequence, Ok(outcome), true, out);
                continue;
            };
            (commit.busy, commit.number) = (true, step.number);
            if self.is_allowed(client, &step) {
                self.dispatch(now, (client, sequence), step.credentials, step.operation, out);
            } else {
                self.reply(client, sequence, Err(libc::EPERM), true, out);
            }
        }
    }

    /// Whether the tree is executing a step of one of the client's commits.
    pub(super) fn is_executing_commit(&self, client: ClientId) -> bool {
        let mut running = self.running.values().filter(|running| running.client == client);
        running.any(|running| self.commits.contains_key(&(client, running.sequence)))
    }

    /// Whether a client could do this by itself.
    fn is_allowed(&mut self, client: ClientId, step: &Step) -> bool {
        let is_own = |inode| self.directories.covering(inode).is_some_and(|it| it.1 == client);
        match (&step.operation, step.number) {
            (Operation::Create { parent, flags, .. }, Some(number)) => {
                flags & libc::O_EXCL as u32 != 0
                    && self.directories.take_number(client, *parent, number)
            }
            (Operation::MakeDirectory { parent, .. }, Some(number)) => {
                self.directories.take_number(client, *parent, number)
            }
            (
                Operation::WriteBack { .. }
                | Operation::SetAttributes { .. }
                | Operation::Backdate { .. }
                | Operation::Unlink { .. }
                | Operation::Rename { .. },
                None,
            ) => step.operation.objects().into_iter().flatten().all(is_own),
            (
                Operation::Release { .. }
                | Operation::Forget { .. }
                | Operation::ReturnDirectory { .. },
                None,
            ) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::session::Session;
    use crate::core::subject::Subject;
    use crate::core::{Event, FENCE_AFTER, Recall, Running};
    use crate::messages::ROOT;

    #[test]
    fn a_client_is_not_fenced_while_the_tree_executes_its_commit() {
        let (mut core, client) = (Core::new(1, None), ClientId { node: 1, incarnation: 1 });
        core.sessions.insert(client, Session::default());
        core.commit((client, 1), &batch::encode(&[]), &mut Vec::new());
        core.commits.get_mut(&(client, 1)).unwrap().busy = true;
        core.running
            .insert(1, Running { client, sequence: 1, subject: Subject::Write(ROOT), stamp: 0 });
        let (items, needs_lock, ticket) = Default::default();
        core.recalls
            .insert(1, Recall { client, items, needs_lock, due: FENCE_AFTER, fence: true, ticket });
        assert_eq!(core.step(FENCE_AFTER, Event::Tick), []);
        core.running.clear();
        assert_eq!(core.step(2 * FENCE_AFTER, Event::Tick), [Command::Fenced(client)]);
    }
}
