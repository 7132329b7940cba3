//! The page token of a file that programs have mapped for writing: one client at a time may have its pages.
//!
//! Clients get it in the order in which they asked, and keep it until another one asks. This is the central manager
//! of Li and Hudak's shared virtual memory, with a file for a page and without copies for readers.
//!
//! A holder that is asked for it and then does nothing at all for [`FENCE_AFTER`] is fenced.

use super::interest::Instant;
use super::{Command, Core, FENCE_AFTER, Running, Subject};
use crate::messages::{ClientId, InodeId, Notice, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Most files with a token; more are refused with `ENOMEM`.
pub(super) const MAX_TOKENS: usize = 65_536;

/// A client and the sequence number of its request.
type Asker = (ClientId, u64);

/// What follows from a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Answer that it has the token.
    Grant(Asker),
    /// Answer with this errno.
    Refuse(Asker, i32),
    /// Ask the holder to return it.
    Recall(ClientId, InodeId),
}

/// Who has which token.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Tokens {
    /// For each file the holder, and behind it those that wait.
    queues: BTreeMap<InodeId, VecDeque<Asker>>,
    /// Holders that were asked for theirs, and until when they may be silent.
    wanted: BTreeMap<InodeId, (ClientId, Instant)>,
}

impl Tokens {
    pub(super) fn take(&mut self, inode: InodeId, asker: Asker) -> Option<Effect> {
        if self.queues.len() >= MAX_TOKENS && !self.queues.contains_key(&inode) {
            return Some(Effect::Refuse(asker, libc::ENOMEM));
        }
        let queue = self.queues.entry(inode).or_default();
        if queue.iter().any(|other| other.0 == asker.0) {
            return Some(Effect::Refuse(asker, libc::EALREADY));
        }
        queue.push_back(asker);
        match queue.make_contiguous() {
            [_] => Some(Effect::Grant(asker)),
            [holder, _] => Some(Effect::Recall(holder.0, inode)),
            _ => None,
        }
    }

    /// The client returns the token, or no longer waits for it.
    pub(super) fn give(&mut self, inode: InodeId, client: ClientId) -> Vec<Effect> {
        let Some(queue) = self.queues.get_mut(&inode) else { return Vec::new() };
        let place = queue.iter().position(|asker| asker.0 == client);
        let Some(left) = place.and_then(|place| queue.remove(place)) else { return Vec::new() };
        if place == Some(0) || queue.len() == 1 {
            self.wanted.remove(&inode);
        }
        match *queue.make_contiguous() {
            _ if place != Some(0) => vec![Effect::Refuse(left, libc::EINTR)],
            [next] => vec![Effect::Grant(next)],
            [next, ..] => vec![Effect::Grant(next), Effect::Recall(next.0, inode)],
            [] => {
                self.queues.remove(&inode);
                Vec::new()
            }
        }
    }

    pub(super) fn end_client(&mut self, client: ClientId) -> Vec<Effect> {
        let files: Vec<InodeId> = self.queues.keys().copied().collect();
        files.into_iter().flat_map(|inode| self.give(inode, client)).collect()
    }

    /// A client is at work, maybe writing pages back: its time begins anew.
    pub(super) fn be_patient(&mut self, now: Instant, client: ClientId) {
        for (_, due) in self.wanted.values_mut().filter(|(holder, _)| *holder == client) {
            *due = now + FENCE_AFTER;
        }
    }

    fn holder(&self, inode: InodeId) -> Option<ClientId> {
        Some(self.queues.get(&inode)?.front()?.0)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.wanted.values().map(|(_, due)| *due).min()
    }
}

impl Core {
    /// Whether an operation would leave the token's holder with a page that lacks a write. Writing that page back would
    /// undo the write.
    pub(super) fn conflicts_with_token(&self, client: ClientId, subject: &Subject) -> bool {
        match *subject {
            _ if self.has_old_clients => false,
            Subject::Write(inode) => self.tokens.holder(inode).is_some_and(|it| it != client),
            Subject::Read(inode) if self.tokens.holder(inode) == Some(client) => {
                let is_foreign_write = |it: &Running| {
                    it.client != client && matches!(it.subject, Subject::Write(of) if of == inode)
                };
                let held = self.held.values().map(|it| &it.running);
                self.running.values().chain(held).any(is_foreign_write)
            }
            _ => false,
        }
    }

    pub(super) fn pass_tokens(
        &mut self,
        now: Instant,
        effects: impl IntoIterator<Item = Effect>,
        out: &mut Vec<Command>,
    ) {
        for effect in effects {
            match effect {
                Effect::Grant((client, sequence)) => {
                    self.reply(client, sequence, Ok(Outcome::Done), true, out);
                }
                Effect::Refuse((client, sequence), errno) => {
                    self.reply(client, sequence, Err(errno), true, out);
                }
                Effect::Recall(client, inode) => {
                    self.tokens.wanted.insert(inode, (client, now + FENCE_AFTER));
                    out.push(Command::Notify(client, Notice::TokenWanted(inode)));
                }
            }
        }
    }

    /// Fences the holders whose time is over, but for those that wait for the server themselves.
    pub(super) fn fence_holders(&mut self, now: Instant, out: &mut Vec<Command>) {
        while let Some((&inode, &(client, _))) = self.tokens.wanted.iter().find(|it| it.1.1 <= now)
        {
            if self.is_at_work(client) {
                self.tokens.be_patient(now, client);
            } else {
                self.tokens.wanted.remove(&inode);
                out.push(Command::Fenced(client));
                self.end_client(now, client, out);
            }
        }
    }
}

impl Tokens {
    /// For a state from elsewhere, see [`crate::state`].
    pub(super) fn is_sound(&self) -> bool {
        self.queues.len() <= MAX_TOKENS
            && self.wanted.keys().all(|inode| self.queues.contains_key(inode))
            && self.queues.values().all(|queue| queue.len() <= super::MAX_CLIENTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Event, Session};
    use crate::messages::Reply;
    use crate::test_random::Random;
    use std::collections::BTreeSet;

    fn file(number: u64) -> InodeId {
        InodeId { number, generation: 0 }
    }

    #[test]
    fn one_client_has_the_token_and_is_asked_for_it_whenever_others_wait() {
        let mut random = Random::from_environment("tokens");
        let mut tokens = Tokens::default();
        let (mut holder, mut recalled, mut waiting) = (None, false, BTreeSet::new());
        for sequence in 0..20_000 {
            let client = ClientId { node: random.below(4) as u16, incarnation: 1 };
            let effects = if random.percent(50) {
                waiting.insert((client, sequence));
                Vec::from_iter(tokens.take(file(1), (client, sequence)))
            } else {
                holder = holder.filter(|holder| *holder != client);
                if random.percent(20) {
                    tokens.end_client(client)
                } else {
                    tokens.give(file(1), client)
                }
            };
            for effect in effects {
                match effect {
                    Effect::Grant(asker) => {
                        assert_eq!(waiting.iter().min_by_key(|it| it.1), Some(&asker));
                        assert_eq!(holder.replace(asker.0), None);
                        waiting.remove(&asker);
                        recalled = false;
                    }
                    Effect::Refuse(asker, _) => assert!(waiting.remove(&asker)),
                    Effect::Recall(client, _) => recalled = holder == Some(client),
                }
            }
            assert!(waiting.is_empty() || holder.is_some() && recalled);
        }
    }

    #[test]
    fn a_holder_is_fenced_when_it_is_silent_and_not_while_it_writes_back() {
        let (mut core, mut out) = (Core::new(1, None), Vec::new());
        let [holder, other] = [1, 2].map(|node| ClientId { node, incarnation: 1 });
        for client in [holder, other] {
            core.sessions.insert(client, Session::default());
            let effect = core.tokens.take(file(1), (client, 1));
            core.pass_tokens(0, effect, &mut out);
        }
        let subject = Subject::Write(file(1));
        core.running.insert(1, Running { client: holder, sequence: 2, subject, stamp: 0 });
        assert_eq!(core.step(FENCE_AFTER, Event::Tick), []);
        let (result, directories, changes) = (Err(libc::EIO), Vec::new(), Vec::new());
        core.step(
            FENCE_AFTER + 7,
            Event::Executed { ticket: 1, result, directories, changes, orphan: None },
        );
        assert_eq!(core.next_deadline(), Some(2 * FENCE_AFTER + 7));
        let granted = Command::Reply(other, Reply::new(1, Ok(Outcome::Done)));
        assert_eq!(core.step(2 * FENCE_AFTER + 7, Event::Tick), [Command::Fenced(holder), granted]);
        assert_eq!(core.next_deadline(), None);
    }

    #[test]
    fn the_holder_gets_no_page_that_lacks_a_write() {
        let mut core = Core::new(1, None);
        let [holder, other] = [1, 2].map(|node| ClientId { node, incarnation: 1 });
        let (read, write) = (Subject::Read(file(1)), Subject::Write(file(1)));
        let conflicts = |core: &Core| {
            [(holder, &read), (holder, &write), (other, &read), (other, &write)]
                .map(|(client, subject)| core.conflicts_with_token(client, subject))
        };
        let subject = Subject::Write(file(1));
        core.running.insert(1, Running { client: other, sequence: 1, subject, stamp: 0 });
        assert_eq!(conflicts(&core), [false; 4]);
        core.tokens.take(file(1), (holder, 1));
        assert_eq!(conflicts(&core), [true, false, false, true]);
        core.running.clear();
        assert_eq!(conflicts(&core), [false, false, false, true]);
        core.has_old_clients = true;
        assert_eq!(conflicts(&core), [false; 4]);
    }

    #[test]
    fn tokens_are_bounded_and_end_with_their_client() {
        let (mut tokens, asker) = (Tokens::default(), (ClientId { node: 1, incarnation: 1 }, 1));
        for number in 1..=MAX_TOKENS as u64 {
            assert_eq!(tokens.take(file(number), asker), Some(Effect::Grant(asker)));
        }
        assert_eq!(tokens.take(file(0), asker), Some(Effect::Refuse(asker, libc::ENOMEM)));
        tokens.end_client(asker.0);
        assert!(tokens.queues.is_empty());
    }
}
