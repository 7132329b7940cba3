//! Objects that have lost their last name while clients refer to them.
//!
//! A kernel keeps a name whose lease is over, and with it the object, until it is short of memory. Nothing recalls such a
//! name, but an orphan takes its room on the disk and a descriptor of the server. So who still refers to one after a
//! moment is told to let go.

use super::interest::Instant;
use super::{Command, Core};
use crate::messages::{InodeId, Notice};
use std::collections::{BTreeMap, BTreeSet};

/// Milliseconds until clients are told, by when most orphans are forgotten; and until they are told once more, since a
/// notice can overtake the answer that gives a kernel the name.
const DELAYS: [Instant; 2] = [50, 2_000];
/// Most orphans in one notice.
const MAX_TOLD: usize = 4096;

/// For each of the [`DELAYS`], who waits, by when it is due. Only objects that are referred to are taken.
#[derive(Debug, Default)]
pub(super) struct Orphans([BTreeMap<Instant, BTreeSet<InodeId>>; 2]);

impl Orphans {
    fn add(&mut self, now: Instant, round: usize, inode: InodeId) {
        if let Some(delay) = DELAYS.get(round) {
            // Rounded, so that one notice has many.
            let due = (now + delay).next_multiple_of(DELAYS[0]);
            self.0[round].entry(due).or_default().insert(inode);
        }
    }

    /// Nobody refers to an object any more, so nothing is due for it.
    pub(super) fn forget(&mut self, inode: InodeId) {
        for round in &mut self.0 {
            round.retain(|_, waiting| {
                waiting.remove(&inode);
                !waiting.is_empty()
            });
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.iter().filter_map(|round| round.keys().next().copied()).min()
    }
}

impl Core {
    /// An object has lost its last name.
    pub(super) fn note_orphan(&mut self, now: Instant, inode: InodeId) {
        // The kernel of a single client has made every change itself.
        if !self.one_client && self.tree_references.contains_key(&inode) {
            self.orphans.add(now, 0, inode);
        }
    }

    /// Tells of those that are due. Also who has removed one, which may have it by an earlier name.
    pub(super) fn tell_of_orphans(&mut self, now: Instant, out: &mut Vec<Command>) {
        for round in 0..DELAYS.len() {
            let later = self.orphans.0[round].split_off(&(now + 1));
            let due = std::mem::replace(&mut self.orphans.0[round], later).into_values().flatten();
            let due: Vec<_> = due.collect();
            for (client, session) in &self.sessions {
                let held: Vec<_> =
                    due.iter().copied().filter(|it| session.references.contains_key(it)).collect();
                let notices = held.chunks(MAX_TOLD).map(|some| Notice::Orphans(some.to_vec()));
                out.extend(notices.map(|notice| Command::Notify(*client, notice)));
            }
            due.into_iter().for_each(|inode| self.orphans.add(now, round + 1, inode));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Event;
    use crate::messages::ClientId;

    #[test]
    fn who_refers_to_orphans_is_told_twice_in_bounded_notices() {
        let mut core = Core::new(1, None);
        let [holder, other] = [1, 2].map(|node| ClientId { node, incarnation: 1 });
        core.sessions.extend([holder, other].map(|it| (it, Default::default())));
        for inode in (2..).take(MAX_TOLD + 1).map(|number| InodeId { number, generation: 0 }) {
            core.refer(holder, inode);
            core.note_orphan(7, inode);
        }
        let mut told = Vec::new();
        while let Some(due) = core.next_deadline() {
            told.extend(core.step(due, Event::Tick).into_iter().map(|command| match command {
                Command::Notify(client, Notice::Orphans(some)) if client == holder => some.len(),
                other => panic!("{other:?}"),
            }));
        }
        assert_eq!(told, [MAX_TOLD, 1, MAX_TOLD, 1]);
    }
}
