//! The core's way with clients that watch (see [`super::watching`]): who hears of a change, and who waits for that.
//!
//! To wait until a client has told its programs is the same as to wait for a recall, circles included.

use super::interest::Instant;
use super::{Command, Core, Done, Recall, Running, Subject, Ticket, Waiting, watching};
use crate::messages::{Change, ClientId, InodeId, Notice, Outcome, Stale, Watched};
use std::collections::BTreeSet;

impl Core {
    /// Whether a client is told of what others change.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.watching.any()
    }

    /// The client wants to be told of what others change, or no longer.
    pub(super) fn watch(&mut self, client: ClientId, wanted: Watched, out: &mut Vec<Command>) {
        let before = self.watching.all();
        for other in self.watching.set(client, wanted, self.sessions.keys().copied()) {
            let notice = Notice::Watched(self.watching.others(other));
            out.push(Command::Notify(other, notice));
        }
        let all = self.watching.all();
        if all != before {
            out.push(Command::Watch(all));
        }
    }

    /// Tells the clients that watch of changes, each once it has confirmed its own one of these recalls. Answers the
    /// numbers by which they confirm that their programs were told, if somebody waits for that.
    pub(super) fn tell(
        &mut self,
        now: Instant,
        (ticket, waits): (Ticket, bool),
        by: ClientId,
        changes: Vec<Change>,
        recalls: &BTreeSet<u64>,
    ) -> BTreeSet<u64> {
        let mut numbers = BTreeSet::new();
        for mut change in changes {
            if !self.watching.learn(&mut change) {
                continue;
            }
            for client in self.watching.concerned(by, &change) {
                let is_own = |number: &&u64| {
                    self.recalls.get(number).is_some_and(|recall| recall.client == client)
                };
                let after = recalls.iter().find(is_own).copied();
                let confirm = (waits && watching::is_waited_for(&change)).then(|| {
                    self.await_telling(now, ticket, client, watching::locked_for(&change))
                });
                numbers.extend(confirm);
                let all = &self.recalls;
                let confirmed = |number| !all.contains_key(&number);
                self.watching.add(client, &change, (after, confirm), confirmed);
            }
        }
        numbers
    }

    /// An operation waits until the client has told its programs of something, for which its kernel needs these locks.
    /// The number by which it confirms that.
    fn await_telling(
        &mut self,
        now: Instant,
        ticket: Ticket,
        client: ClientId,
        items: Vec<Stale>,
    ) -> u64 {
        self.next_recall += 1;
        for item in &items {
            *self.pending.entry(item.clone()).or_default() += 1;
        }
        let needs_lock = vec![true; items.len()];
        let (due, fence) = (now + watching::TOLD_WITHIN, false);
        let recall = Recall { client, items, needs_lock, due, fence, ticket };
        self.recalls.insert(self.next_recall, recall);
        self.next_recall
    }

    /// Tells the other clients whose kernels may have an object that it has a new owner. Returns the numbers by which
    /// they confirm that.
    ///
    /// A recall is not enough: a kernel checks `chmod`, `utimes` and sticky directories against the owner that it saw last,
    /// even if its attributes have expired.
    pub(super) fn announce_owner(
        &mut self,
        now: Instant,
        ticket: Ticket,
        (by, inode): (ClientId, InodeId),
        out: &mut Vec<Command>,
    ) -> Vec<u64> {
        let holders = self.sessions.iter().filter(|(_, it)| it.references.contains_key(&inode));
        let others = Vec::from_iter(holders.map(|it| *it.0).filter(|it| *it != by));
        let announce = |client| {
            let number = self.await_telling(now, ticket, client, Vec::new());
            out.push(Command::Notify(client, Notice::OwnerChanged { number, inode }));
            number
        };
        others.into_iter().map(announce).collect()
    }

    /// Answers when all others that watch have been told of everything until now.
    pub(super) fn settle_telling(
        &mut self,
        now: Instant,
        client: ClientId,
        sequence: u64,
        out: &mut Vec<Command>,
    ) {
        let others = self.watching.those_but(client).collect();
        self.answer_when_confirmed(now, (client, sequence), others, out, |core, other, number| {
            core.watching.add_question(other, number);
            None
        });
    }

    /// Answers a request when each of `others` has confirmed the number that `ask` passes on to it, or its time is over.
    pub(super) fn answer_when_confirmed(
        &mut self,
        now: Instant,
        (client, sequence): (ClientId, u64),
        others: BTreeSet<ClientId>,
        out: &mut Vec<Command>,
        ask: impl Fn(&mut Core, ClientId, u64) -> Option<Command>,
    ) {
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        let mut recalls = BTreeSet::new();
        for other in others {
            let number = self.await_telling(now, ticket, other, Vec::new());
            out.extend(ask(self, other, number));
            recalls.insert(number);
        }
        if recalls.is_empty() {
            return self.reply(client, sequence, Ok(Outcome::Done), true, out);
        }
        let running = Running { client, sequence, subject: Subject::Other, stamp: self.changes };
        let (result, directories, dirty) = (Ok(Done::Nothing), Vec::new(), Vec::new());
        let (since, looks) = (now, 0);
        let waiting = Waiting { running, result, directories, dirty, recalls, since, looks };
        self.waiting.insert(ticket, waiting);
    }
}
