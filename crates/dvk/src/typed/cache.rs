//! Answers by client, so that no request is executed twice, and what goes with a service that moves.

use super::QUEUED_REQUESTS;
use crate::ids::Address;
use crate::message::ReplyTo;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Answers that a server keeps of each client; a client repeats only its latest requests.
pub const KEPT_ANSWERS: usize = 64;
/// Clients that a server remembers; of those that wait for nothing, the one that was silent longest is forgotten.
pub const KEPT_CLIENTS: usize = 4096;

/// What is known of one request of a client.
pub(super) enum Known {
    /// It is being worked on; whoever repeats it gets the answer, too.
    Running(Vec<ReplyTo>),
    Answered(Vec<u8>),
}

#[derive(Default)]
pub(super) struct Client {
    requests: BTreeMap<u64, Known>,
    /// Everything up to this one is answered and forgotten.
    forgotten: u64,
    /// Except these, which were not executed: the latest [`QUEUED_REQUESTS`] at most.
    abandoned: BTreeSet<u64>,
    /// When it was last heard of or answered: its key in the order.
    used: u64,
}

impl Client {
    /// Whether a request that is not known can be executed, once.
    fn admits(&mut self, sequence: u64) -> bool {
        self.abandoned.remove(&sequence) || sequence > self.forgotten
    }

    fn is_idle(&self) -> bool {
        self.requests.values().all(|known| matches!(known, Known::Answered(_)))
    }
}

/// Answers by client, so that no request is executed twice.
#[derive(Default)]
pub(super) struct ReplyCache {
    clients: HashMap<Address, Client>,
    order: BTreeMap<u64, Address>,
}

/// What to do with a request. Answers are given, and rights to answer dropped, outside the cache's
/// lock: that may run callbacks of this process.
pub(super) enum Begun {
    /// It is new.
    Execute,
    /// It is being worked on.
    Waits,
    /// It was answered already.
    Answer(ReplyTo, Vec<u8>),
    /// It is so old that its answer is forgotten.
    Drop(ReplyTo),
}

impl ReplyCache {
    fn make_room(&mut self, client: Address) -> Option<Client> {
        if self.order.len() < KEPT_CLIENTS || self.clients.contains_key(&client) {
            return None;
        }
        // Those that wait are bounded by the server's queue.
        let (&used, _) = self.order.iter().find(|(_, it)| self.clients[it].is_idle())?;
        self.clients.remove(&self.order.remove(&used)?)
    }

    /// Makes a client the last to be forgotten.
    fn touch(&mut self, client: Address) -> &mut Client {
        let (state, now) = (
            self.clients.entry(client).or_default(),
            self.order.last_key_value().map_or(1, |(last, _)| last + 1),
        );
        self.order.remove(&std::mem::replace(&mut state.used, now));
        self.order.insert(now, client);
        state
    }

    pub(super) fn begin(
        &mut self,
        client: Address,
        sequence: u64,
        reply: ReplyTo,
    ) -> (Begun, Option<Client>) {
        let evicted = self.make_room(client);
        let state = self.touch(client);
        let is_new = state.admits(sequence);
        let begun = match state.requests.get_mut(&sequence) {
            Some(Known::Running(waiting)) => {
                waiting.push(reply);
                Begun::Waits
            }
            Some(Known::Answered(answer)) => Begun::Answer(reply, answer.clone()),
            None if !is_new => Begun::Drop(reply),
            None => {
                state.requests.insert(sequence, Known::Running(vec![reply]));
                Begun::Execute
            }
        };
        (begun, evicted)
    }

    pub(super) fn end(&mut self, client: Address, sequence: u64, answer: &[u8]) -> Vec<ReplyTo> {
        let state = self.touch(client);
        let known = state.requests.insert(sequence, Known::Answered(answer.to_vec()));
        while state.requests.len() > KEPT_ANSWERS {
            // Only answered ones are forgotten, from the oldest on.
            match state.requests.first_key_value() {
                Some((oldest, Known::Answered(_))) => {
                    state.forgotten = state.forgotten.max(*oldest);
                    state.requests.pop_first();
                }
                _ => break,
            }
        }
        match known {
            Some(Known::Running(waiting)) => waiting,
            _ => Vec::new(),
        }
    }

    /// The request was not executed, or not to its end: it may come again.
    #[must_use]
    pub(super) fn abandon(&mut self, client: Address, sequence: u64) -> Option<Known> {
        let state = self.clients.get_mut(&client)?;
        state.abandoned.insert(sequence);
        if state.abandoned.len() > QUEUED_REQUESTS {
            state.abandoned.pop_first();
        }
        state.requests.remove(&sequence)
    }

    /// Nothing is being worked on.
    pub(super) fn is_idle(&self) -> bool {
        self.clients.values().all(Client::is_idle)
    }

    /// What is remembered, as plain data.
    pub(super) fn remember(&self) -> Remembered {
        let client = |address: &Address| {
            let client = self.clients.get(address)?;
            let answers = client.requests.iter().filter_map(|(sequence, known)| match known {
                Known::Answered(answer) => Some((*sequence, answer.clone())),
                Known::Running(_) => None,
            });
            let (answers, abandoned) = (answers.collect(), client.abandoned.clone());
            Some(RememberedClient {
                address: *address,
                forgotten: client.forgotten,
                abandoned,
                answers,
            })
        };
        Remembered(self.order.values().filter_map(client).collect())
    }

    pub(super) fn recall(remembered: Remembered) -> ReplyCache {
        let mut cache = ReplyCache::default();
        for client in remembered.0.into_iter().take(KEPT_CLIENTS) {
            let RememberedClient { address, forgotten, abandoned, answers } = client;
            let state = cache.touch(address);
            (state.forgotten, state.abandoned) = (forgotten, abandoned);
            for (sequence, answer) in answers {
                cache.end(address, sequence, &answer);
            }
        }
        cache
    }
}

/// The answers that a service has given, by client, in the order in which the clients are forgotten.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Remembered(Vec<RememberedClient>);

#[derive(Serialize, Deserialize)]
struct RememberedClient {
    address: Address,
    forgotten: u64,
    abandoned: BTreeSet<u64>,
    answers: Vec<(u64, Vec<u8>)>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{DcId, NodeId};

    fn client(number: u64) -> Address {
        Address { dc: DcId(1), node: NodeId(1), incarnation: 1, number }
    }

    #[test]
    fn neither_a_waiting_client_nor_a_recent_one_is_forgotten() {
        let mut cache = ReplyCache::default();
        cache.touch(client(0)).requests.insert(1, Known::Running(Vec::new()));
        for number in (1..KEPT_CLIENTS as u64).chain([1]) {
            cache.end(client(number), 1, b"");
        }
        cache.make_room(client(u64::MAX));
        assert_eq!(
            [0, 1, 2, 3].map(|it| cache.clients.contains_key(&client(it))),
            [true, true, false, true]
        );
    }

    #[test]
    fn answers_that_do_not_move_along_count_as_forgotten() {
        let answers = (1..=KEPT_ANSWERS as u64 + 5).map(|it| (it, Vec::new())).collect();
        let cache = ReplyCache::recall(Remembered(vec![RememberedClient {
            address: client(0),
            forgotten: 0,
            abandoned: BTreeSet::new(),
            answers,
        }]));
        let state = &cache.clients[&client(0)];
        assert_eq!((state.forgotten, state.requests.len()), (5, KEPT_ANSWERS));
    }

    #[test]
    fn a_refused_request_is_executed_once_however_late_it_comes_again() {
        let (mut cache, late) = (ReplyCache::default(), QUEUED_REQUESTS as u64 + 2);
        for sequence in late..=late + KEPT_ANSWERS as u64 {
            cache.end(client(0), sequence, b"");
        }
        (1..late).for_each(|sequence| drop(cache.abandon(client(0), sequence)));
        let mut cache = ReplyCache::recall(cache.remember());
        assert_eq!([1, 2].map(|it| cache.touch(client(0)).admits(it)), [false, true]);
        cache.end(client(0), 2, b"");
        assert_eq!([2, late].map(|it| cache.touch(client(0)).admits(it)), [false, false]);
    }
}
