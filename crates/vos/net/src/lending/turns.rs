//! Who is offered which of the connections that were taken out of a real socket's queue, as a pure state machine.
//!
//! The first one goes to each stand-in once, and then to the programs of the socket's own node; nobody gets another
//! one meanwhile. So whoever accepts gets it, however many others never do, and no more connections are out of the
//! queue than there are stand-ins.

use std::collections::{BTreeSet, VecDeque};

/// A connection that nobody has accepted yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Waiting<C> {
    pub(super) connection: C,
    /// Its place among those that were taken out.
    number: u64,
    declined_by: BTreeSet<u64>,
}

/// What the thread of a stand-in is to do.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Turn<C> {
    /// Offer this one to it.
    Offer(Waiting<C>),
    /// Offer this one to the programs of the socket's own node.
    Home(Waiting<C>),
    /// Take one out of the queue, if there is one.
    Fetch,
    /// Nothing, until another thread has changed something.
    Wait,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Turns<C> {
    stand_ins: BTreeSet<u64>,
    waiting: VecDeque<Waiting<C>>,
    fetched: u64,
}

impl<C> Default for Turns<C> {
    fn default() -> Self {
        Turns { stand_ins: BTreeSet::new(), waiting: VecDeque::new(), fetched: 0 }
    }
}

impl<C> Turns<C> {
    /// A stand-in exists; until then it has no turn.
    pub(super) fn join(&mut self, stand_in: u64) {
        self.stand_ins.insert(stand_in);
    }

    /// With the last one: all that waits, which goes back into the queue.
    pub(super) fn leave(&mut self, stand_in: u64) -> Vec<C> {
        self.stand_ins.remove(&stand_in);
        let count = if self.stand_ins.is_empty() { self.waiting.len() } else { 0 };
        self.waiting.drain(..count).map(|waiting| waiting.connection).collect()
    }

    pub(super) fn next(&mut self, stand_in: u64) -> Turn<C> {
        if !self.stand_ins.contains(&stand_in) {
            return Turn::Wait;
        }
        let Some(mut first) = self.waiting.pop_front() else { return Turn::Fetch };
        if !first.declined_by.contains(&stand_in) {
            Turn::Offer(first)
        } else if first.declined_by.is_superset(&self.stand_ins) {
            first.declined_by.clear();
            Turn::Home(first)
        } else {
            self.waiting.push_front(first);
            Turn::Wait
        }
    }

    /// Whether a [`Turn::Fetch`] still holds.
    pub(super) fn may_fetch(&self) -> bool {
        self.waiting.is_empty()
    }

    /// One more is out of the queue.
    pub(super) fn fetched(&mut self, connection: C) {
        self.fetched += 1;
        let (number, declined_by) = (self.fetched, BTreeSet::new());
        self.waiting.push_back(Waiting { connection, number, declined_by });
    }

    /// It was not accepted, at a stand-in or at home.
    pub(super) fn declined(&mut self, mut waiting: Waiting<C>, by: Option<u64>) {
        waiting.declined_by.extend(by);
        // Or it would grow with all that come and go.
        waiting.declined_by.retain(|it| self.stand_ins.contains(it));
        let place = self.waiting.partition_point(|other| other.number < waiting.number);
        self.waiting.insert(place, waiting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use std::collections::BTreeMap;

    /// Threads run in any order, and one place alone accepts (0: home). It gets every connection, once.
    fn served(seed: u64) {
        const CLIENTS: u32 = 30;
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(1..=5);
        let accepts = random.random_range(0..=count);
        let (mut turns, mut offers) = (Turns::default(), BTreeMap::<u64, Waiting<u32>>::new());
        (1..=count).for_each(|stand_in| turns.join(stand_in));
        let (mut queue, mut got) = (0..CLIENTS, Vec::new());
        for _ in 0..100_000 {
            let own = random.random_range(1..=count);
            match offers.remove(&own) {
                Some(offer) if own == accepts => got.push(offer.connection),
                Some(offer) => turns.declined(offer, Some(own)),
                None => match turns.next(own) {
                    Turn::Offer(offer) => drop(offers.insert(own, offer)),
                    Turn::Home(offer) if accepts == 0 => got.push(offer.connection),
                    Turn::Home(offer) => turns.declined(offer, None),
                    Turn::Fetch => queue.next().into_iter().for_each(|it| turns.fetched(it)),
                    Turn::Wait => {}
                },
            }
            assert!((turns.waiting.len() + offers.len()) as u64 <= count, "seed {seed}");
            if got.len() == CLIENTS as usize {
                break;
            }
        }
        assert!(count > 1 || got.is_sorted(), "seed {seed}: one alone gets them in order");
        got.sort_unstable();
        assert!(got.into_iter().eq(0..CLIENTS), "seed {seed}");
    }

    #[test]
    fn whoever_accepts_gets_all() {
        match std::env::var("DVS_SEED").ok().and_then(|seed| seed.parse().ok()) {
            Some(seed) => served(seed),
            None => (0..200).for_each(served),
        }
    }

    #[test]
    fn nobody_is_waited_for_who_has_left_and_the_last_one_gives_all_back() {
        let mut turns = Turns::default();
        [1, 2].into_iter().for_each(|stand_in| turns.join(stand_in));
        turns.fetched('a');
        let Turn::Offer(offer) = turns.next(1) else { panic!("an offer") };
        turns.declined(offer, Some(1));
        assert_eq!((turns.next(1), turns.leave(2)), (Turn::Wait, vec![]));
        let Turn::Home(offer) = turns.next(1) else { panic!("home's turn") };
        turns.declined(offer, None);
        assert_eq!(turns.leave(1), ['a']);
    }
}
