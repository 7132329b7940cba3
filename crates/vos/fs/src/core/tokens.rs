//! The page token of a file that programs have mapped for writing: one client at a time may have its pages.
//!
//! Clients get it in the order in which they asked, and keep it until another one asks. This is the central manager
//! of Li and Hudak's shared virtual memory, with a file for a page and without copies for readers.

use super::{Command, Core};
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

/// For each file the holder, and behind it those that wait.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Tokens(BTreeMap<InodeId, VecDeque<Asker>>);

impl Tokens {
    pub(super) fn take(&mut self, inode: InodeId, asker: Asker) -> Option<Effect> {
        if self.0.len() >= MAX_TOKENS && !self.0.contains_key(&inode) {
            return Some(Effect::Refuse(asker, libc::ENOMEM));
        }
        let queue = self.0.entry(inode).or_default();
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
        let Some(queue) = self.0.get_mut(&inode) else { return Vec::new() };
        let place = queue.iter().position(|asker| asker.0 == client);
        let Some(left) = place.and_then(|place| queue.remove(place)) else { return Vec::new() };
        match *queue.make_contiguous() {
            _ if place != Some(0) => vec![Effect::Refuse(left, libc::EINTR)],
            [next] => vec![Effect::Grant(next)],
            [next, ..] => vec![Effect::Grant(next), Effect::Recall(next.0, inode)],
            [] => {
                self.0.remove(&inode);
                Vec::new()
            }
        }
    }

    pub(super) fn end_client(&mut self, client: ClientId) -> Vec<Effect> {
        let files: Vec<InodeId> = self.0.keys().copied().collect();
        files.into_iter().flat_map(|inode| self.give(inode, client)).collect()
    }
}

impl Core {
    pub(super) fn pass_tokens(
        &mut self,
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
                    out.push(Command::Notify(client, Notice::TokenWanted(inode)));
                }
            }
        }
    }
}

impl Tokens {
    /// For a state from elsewhere, see [`crate::state`].
    pub(super) fn is_sound(&self) -> bool {
        self.0.len() <= MAX_TOKENS && self.0.values().all(|queue| queue.len() <= super::MAX_CLIENTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
    fn tokens_are_bounded_and_end_with_their_client() {
        let (mut tokens, asker) = (Tokens::default(), (ClientId { node: 1, incarnation: 1 }, 1));
        for number in 1..=MAX_TOKENS as u64 {
            assert_eq!(tokens.take(file(number), asker), Some(Effect::Grant(asker)));
        }
        assert_eq!(tokens.take(file(0), asker), Some(Effect::Refuse(asker, libc::ENOMEM)));
        tokens.end_client(asker.0);
        assert!(tokens.0.is_empty());
    }
}
