//! The union of a file's locks, regardless of their owners.

use crate::messages::{LockKind, LockRange};
use serde::{Deserialize, Serialize};

/// The last offset that Linux can lock. A range that reaches it has no end.
const LAST: u64 = i64::MAX as u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Mode {
    Unlocked,
    Read,
    Write,
}

/// The strongest lock on each byte, as the offsets at which it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage(Vec<(u64, Mode)>);

impl Coverage {
    /// The union of these locks.
    pub fn of(locks: impl IntoIterator<Item = LockRange>) -> Coverage {
        let mut edges = Vec::new();
        for lock in locks.into_iter().filter(|it| it.kind != LockKind::Unlock) {
            let counter = usize::from(lock.kind == LockKind::Write);
            edges.push((lock.start.min(LAST), counter, 1));
            edges.extend((lock.end < LAST).then(|| (lock.end + 1, counter, -1)));
        }
        edges.sort_unstable();
        let (mut union, mut counts) = (Coverage::default(), [0_i64; 2]);
        for (offset, counter, step) in edges {
            counts[counter] += step;
            let mode = match counts {
                [0, 0] => Mode::Unlocked,
                [_, 0] => Mode::Read,
                _ => Mode::Write,
            };
            union.set_from(offset, mode);
        }
        union
    }

    /// A write lock on the whole file.
    #[must_use]
    pub fn exclusive() -> Coverage {
        Coverage(vec![(0, Mode::Write)])
    }

    /// Whether nothing is locked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The strongest lock on any byte.
    #[must_use]
    pub fn strongest(&self) -> LockKind {
        self.0.iter().map(|it| it.1).max().unwrap_or(Mode::Unlocked).into()
    }

    /// Whether each byte is locked at least as strongly as in `other`.
    #[must_use]
    pub fn covers(&self, other: &Coverage) -> bool {
        self.zip(other).iter().all(|(_, own, theirs)| own >= theirs)
    }

    /// The weaker lock on each byte.
    #[must_use]
    pub fn intersection(&self, other: &Coverage) -> Coverage {
        let mut common = Coverage::default();
        for (offset, own, theirs) in self.zip(other) {
            common.set_from(offset, own.min(theirs));
        }
        common
    }

    /// The lock requests that turn this into `other`.
    #[must_use]
    pub fn changes_to(&self, other: &Coverage) -> Vec<LockRange> {
        let pieces = self.zip(other);
        let ends = pieces.iter().skip(1).map(|next| next.0 - 1).chain([u64::MAX]);
        let changed = pieces.iter().zip(ends).filter(|((_, own, theirs), _)| own != theirs);
        changed
            .map(|(&(start, _, mode), end)| LockRange { start, end, kind: mode.into(), pid: 0 })
            .collect()
    }

    /// `offset` is not below any earlier one.
    fn set_from(&mut self, offset: u64, mode: Mode) {
        self.0.pop_if(|last| last.0 == offset);
        if self.0.last().map_or(Mode::Unlocked, |last| last.1) != mode {
            self.0.push((offset, mode));
        }
    }

    fn at(&self, offset: u64) -> Mode {
        let before = &self.0[..self.0.partition_point(|it| it.0 <= offset)];
        before.last().map_or(Mode::Unlocked, |it| it.1)
    }

    /// Both modes from each offset at which one of them changes.
    fn zip(&self, other: &Coverage) -> Vec<(u64, Mode, Mode)> {
        let mut offsets = Vec::from_iter(self.0.iter().chain(&other.0).map(|it| it.0));
        offsets.sort_unstable();
        offsets.dedup();
        offsets.into_iter().map(|offset| (offset, self.at(offset), other.at(offset))).collect()
    }
}

impl From<Mode> for LockKind {
    fn from(mode: Mode) -> LockKind {
        match mode {
            Mode::Unlocked => LockKind::Unlock,
            Mode::Read => LockKind::Read,
            Mode::Write => LockKind::Write,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_random::Random;

    const BYTES: usize = 16;

    fn random_locks(random: &mut Random) -> (Coverage, [Mode; BYTES]) {
        let (mut locks, mut bytes) = (Vec::new(), [Mode::Unlocked; BYTES]);
        for _ in 0..random.below(5) {
            let start = random.below(BYTES as u64);
            let end = [start + random.below(4), LAST, u64::MAX][random.below(3) as usize];
            let mode = [Mode::Read, Mode::Write][random.below(2) as usize];
            locks.push(LockRange { start, end, kind: mode.into(), pid: 1 });
            let covered = (0..).zip(&mut bytes).filter(|(at, _)| (start..=end).contains(at));
            covered.for_each(|(_, byte)| *byte = mode.max(*byte));
        }
        (Coverage::of(locks), bytes)
    }

    #[test]
    fn coverage_behaves_like_an_array_of_bytes() {
        let mut random = Random::from_environment("coverage");
        for _ in 0..2000 {
            let [(one, ones), (other, others)] = [(); 2].map(|()| random_locks(&mut random));
            let (common, changes) = (one.intersection(&other), one.changes_to(&other));
            for (offset, (own, theirs)) in (0..).zip(ones.into_iter().zip(others)) {
                assert_eq!((one.at(offset), common.at(offset)), (own, own.min(theirs)));
                let change = changes.iter().find(|it| (it.start..=it.end).contains(&offset));
                assert_eq!(change.map(|it| it.kind), (own != theirs).then_some(theirs.into()));
            }
            assert_eq!(one.covers(&other), common == other);
            assert!(one.covers(&common) && Coverage::exclusive().covers(&one));
        }
    }
}
