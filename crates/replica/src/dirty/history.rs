//! The content of a dirty log: checkpoints, and the regions that were marked after each. A pure core.

use super::regions::{Region, Regions};
use crate::folder::{ancestors, split};
use dvs_store::replicas::Position;
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Above this size, the deepest marks are replaced by their directories.
pub(crate) const MAX_BYTES: usize = 4 << 20;
/// What a mark costs beyond its path.
const OVERHEAD: usize = 32;
const MAX_RUNS: usize = 256;
/// The checkpoints that stay while no copy is absent. Another copy's flush may lag behind.
const RETAINED: usize = 4;

/// Consecutive checkpoints of one epoch that a copy has passed and flushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) first: Position,
    pub(crate) last: Position,
}

/// One entry of the log. Only append variants.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Record<'a> {
    Mark(#[serde(borrow)] &'a Bytes, Region),
    /// Marks in this region may follow without a sync. It counts as a mark if the log ends before a `Complete`.
    Intent(#[serde(borrow)] &'a Bytes, Region),
    /// Every change so far has its mark before this record.
    Complete,
    /// Later marks follow this checkpoint. Implies `Complete`.
    Passed(Position),
    /// The file system was flushed after the run's last checkpoint.
    Flushed(Run),
}

#[derive(Debug, Default)]
pub(crate) struct History {
    passed: Position,
    /// Each with the last checkpoint before it.
    marks: BTreeMap<(Vec<u8>, Region), Position>,
    bytes: usize,
    pub(crate) intents: Regions,
    runs: Vec<Run>,
    recent: VecDeque<Position>,
}

/// The last checkpoint that two copies have in common.
pub(crate) fn last_common(ours: &[Run], theirs: &[Run]) -> Option<Position> {
    let pairs = ours.iter().flat_map(|own| theirs.iter().map(move |other| (own, other)));
    pairs
        .filter(|(own, other)| own.first.max(other.first) <= own.last.min(other.last))
        .map(|(own, other)| own.last.min(other.last))
        .max()
}

impl History {
    pub(crate) fn apply(&mut self, record: Record<'_>) {
        match record {
            Record::Mark(path, region) => {
                self.insert((path.to_vec(), region), self.passed);
                while self.bytes > MAX_BYTES {
                    self.coarsen();
                }
            }
            Record::Intent(path, region) => self.intents.add(path, region),
            Record::Complete => self.intents = Regions::default(),
            Record::Passed(position) => {
                (self.passed, self.intents) = (position.max(self.passed), Regions::default());
            }
            Record::Flushed(run) => {
                self.runs.pop_if(|it| it.first <= run.last && run.first <= it.last);
                self.runs.push(run);
                self.recent.push_back(run.last);
                self.recent.drain(..self.recent.len().saturating_sub(RETAINED));
                if self.runs.len() > MAX_RUNS {
                    self.forget_before(self.runs[1].first);
                }
            }
        }
    }

    pub(crate) fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// An estimate of the size of [`History::records`].
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a region has been marked since the last checkpoint.
    pub(crate) fn has_mark(&self, path: &[u8], region: Region) -> bool {
        self.marks.get(&(path.to_vec(), region)) == Some(&self.passed)
    }

    pub(crate) fn changed_since(&self, checkpoint: Position) -> Regions {
        let mut regions = Regions::default();
        for ((path, region), _) in self.marks.iter().filter(|(_, after)| **after >= checkpoint) {
            regions.add(path, *region);
        }
        regions
    }

    /// Forgets what only an absent copy would need.
    pub(crate) fn prune(&mut self) {
        if self.recent.len() == RETAINED {
            self.forget_before(self.recent[0]);
        }
    }

    /// Forgets all checkpoints, so that every file will be compared.
    pub(crate) fn invalidate(&mut self) {
        (self.runs, self.recent) = Default::default();
    }

    /// The shortest log with this content, apart from intents.
    pub(crate) fn records(&self) -> Vec<Record<'_>> {
        let mut marks = Vec::from_iter(&self.marks);
        marks.sort_by_key(|(_, after)| **after);
        let mut records = Vec::new();
        for group in marks.chunk_by(|left, right| left.1 == right.1) {
            records.push(Record::Passed(*group[0].1));
            records.extend(
                group.iter().map(|((path, region), _)| Record::Mark(Bytes::new(path), *region)),
            );
        }
        records.push(Record::Passed(self.passed));
        records.extend(self.runs.iter().copied().map(Record::Flushed));
        records
    }

    fn insert(&mut self, mark: (Vec<u8>, Region), after: Position) {
        let cost = mark.0.len() + OVERHEAD;
        let stored = self.marks.entry(mark).or_insert_with(|| {
            self.bytes += cost;
            after
        });
        *stored = after.max(*stored);
    }

    fn rebuild(
        &mut self,
        change: impl Fn((Vec<u8>, Region), Position) -> Option<(Vec<u8>, Region)>,
    ) {
        self.bytes = 0;
        for (mark, after) in std::mem::take(&mut self.marks) {
            change(mark, after).into_iter().for_each(|mark| self.insert(mark, after));
        }
    }

    fn forget_before(&mut self, floor: Position) {
        self.runs.retain(|it| it.last >= floor);
        self.runs.iter_mut().for_each(|it| it.first = it.first.max(floor));
        self.rebuild(|mark, after| (after >= floor).then_some(mark));
    }

    /// Replaces the deepest marks by the trees that contain them.
    fn coarsen(&mut self) {
        let depth = |(path, region): &(Vec<u8>, Region)| {
            ancestors(path).count() + usize::from(*region != Region::Tree)
        };
        let deepest = self.marks.keys().map(depth).max();
        self.rebuild(|mark, _| match mark {
            _ if Some(depth(&mark)) != deepest => Some(mark),
            (path, Region::Tree) => Some((split(&path).0.to_vec(), Region::Tree)),
            (path, _) => Some((path, Region::Tree)),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, sequence: u64) -> Position {
        Position { epoch, sequence }
    }

    fn checkpoint(history: &mut History, position: Position) {
        history.apply(Record::Passed(position));
        history.apply(Record::Flushed(Run { first: at(position.epoch, 1), last: position }));
    }

    fn mark(history: &mut History, path: &str) {
        history.apply(Record::Mark(path.as_bytes().into(), Region::Tree));
    }

    #[test]
    fn a_checkpoint_that_one_copy_has_skipped_is_not_common() {
        let run = |epoch, first, last| Run { first: at(epoch, first), last: at(epoch, last) };
        assert_eq!(last_common(&[run(5, 1, 100)], &[run(5, 1, 90), run(6, 1, 7)]), Some(at(5, 90)));
        assert_eq!(
            last_common(&[run(5, 1, 10), run(5, 50, 60)], &[run(5, 5, 30)]),
            Some(at(5, 10))
        );
        assert_eq!(last_common(&[run(5, 1, 10)], &[run(5, 20, 30), run(6, 1, 10)]), None);
    }

    #[test]
    fn pruning_and_compaction_keep_the_marks_of_every_remaining_checkpoint() {
        let (mut history, mut copy) = (History::default(), History::default());
        for sequence in 1..=6 {
            checkpoint(&mut history, at(1, sequence));
            mark(&mut history, &sequence.to_string());
        }
        history.prune();
        history.records().into_iter().for_each(|record| copy.apply(record));
        assert_eq!(copy.runs(), [Run { first: at(1, 3), last: at(1, 6) }]);
        for sequence in 3..=6 {
            let changed = copy.changed_since(at(1, sequence));
            assert_eq!(changed.iter().count() as u64, 7 - sequence);
            assert!(changed.covers(sequence.to_string().as_bytes(), Region::Tree));
        }
    }

    #[test]
    fn a_full_history_merges_marks_and_loses_none() {
        let (mut history, name) = (History::default(), "n".repeat(200));
        checkpoint(&mut history, at(1, 1));
        mark(&mut history, "other");
        (0..MAX_BYTES / 200).for_each(|number| mark(&mut history, &format!("d/{name}{number}")));
        let changed = history.changed_since(at(1, 1));
        assert!(history.bytes() <= MAX_BYTES && !changed.is_everything());
        assert!(changed.covers(b"d", Region::Tree) && changed.covers(b"other", Region::Tree));
    }
}
