//! Chooses the copy that the others are made equal to. A pure core.
//!
//! Every copy in sync holds all acknowledged data, unless it was restored or damaged. One copy wins as a whole, because
//! a mix of several could lose a file that an unsynced rename has moved. Only its content is then repaired.

use crate::change::{Hash, Inspection, Object};
use crate::generation::Stamp;
use dvs_store::replicas::Trust;
use std::cmp::Reverse;
use std::fmt;

const SECTOR: usize = 512;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) trust: Trust,
    pub(crate) stamp: Stamp,
    /// The places where all other copies agree on something else.
    pub(crate) outvoted: u64,
    /// Those of them where it lacks data, as after `fsck`.
    pub(crate) gaps: u64,
    /// It is outvoted at a path that was created, replaced or truncated lately, which no repair corrects.
    pub(crate) is_irreparable: bool,
    /// It lacks an object that the majority has, and that no copy has created or removed lately.
    pub(crate) is_damaged: bool,
}

impl Candidate {
    pub(crate) fn new(trust: Trust, stamp: Stamp) -> Candidate {
        Candidate { trust, stamp, outvoted: 0, gaps: 0, is_irreparable: false, is_damaged: false }
    }
}

impl fmt::Display for Candidate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Candidate { trust, stamp, outvoted, gaps, is_damaged, .. } = self;
        let (epoch, sequence) = (stamp.synced.epoch, stamp.synced.sequence);
        write!(
            out,
            "{trust:?}, generation {epoch}.{sequence}, {outvoted} lost votes, {gaps} gaps"
        )?;
        out.write_str(if *is_damaged { ", damaged" } else { "" })
    }
}

/// For each copy, whether it has the generations that all have had the time to store. A restored one does not.
pub(crate) fn recent(all: &[Candidate]) -> Vec<bool> {
    let settled = all.iter().map(|it| it.stamp.settled).max();
    all.iter().map(|it| Some(it.stamp.synced) >= settled).collect()
}

/// A copy with the newest generation whose host has not rebooted.
pub(crate) fn certain(all: &[Candidate]) -> Option<usize> {
    let newest = all.iter().map(|it| it.stamp.synced).max();
    all.iter().position(|it| it.trust > Trust::Rebooted && Some(it.stamp.synced) == newest)
}

/// The index of the winner. The home is first, and wins ties.
pub(crate) fn elect(all: &[Candidate]) -> usize {
    let is_recent = recent(all);
    // Only recent copies vote in a repair.
    let can_repair = is_recent.iter().all(|it| *it);
    let rank = |(index, it): &(usize, &Candidate)| {
        (
            !it.is_damaged,
            is_recent[*index],
            can_repair && !it.is_irreparable,
            Reverse(it.gaps),
            it.trust > Trust::Rebooted,
            // Recent generations differ by chance, so a newer one does not rule out damage.
            it.outvoted == 0,
            it.stamp.synced,
            Reverse((it.outvoted, *index)),
        )
    };
    certain(all).or(all.iter().enumerate().max_by_key(rank).map(|it| it.0)).unwrap_or(0)
}

/// What must be equal besides names and content. Hosts differ in the precision of times.
pub(crate) fn metadata(found: &Inspection) -> Option<Object> {
    let Object { mode, owner, size, target, xattrs, .. } = found.object.clone()?;
    Some(Object { mode, owner, size, target, xattrs, ..Object::default() })
}

pub(crate) fn agree(left: &Inspection, right: &Inspection) -> bool {
    left.hashes == right.hashes && metadata(left) == metadata(right)
}

/// Whether `own` is missing, shorter, or has zeros or unreadable chunks where `other` has data.
fn has_gap(own: &Inspection, other: &Inspection) -> bool {
    let size = |it: &Inspection| it.object.as_ref().map(|object| object.size);
    let has_data = |hash: &Hash| hash.as_ref().is_some_and(|it| !it.is_empty());
    size(own) < size(other)
        || own
            .hashes
            .iter()
            .zip(&other.hashes)
            .any(|(own, other)| !has_data(own) && has_data(other))
}

/// Votes on the versions of one place. Returns false if they differ and nobody is outvoted.
fn vote<T>(
    all: &mut [Candidate],
    versions: &[T],
    agree: impl Fn(&T, &T) -> bool,
    has_gap: impl Fn(&T, &T) -> bool,
) -> bool {
    let mut is_decided = versions.iter().all(|it| agree(it, &versions[0]));
    for (index, (candidate, own)) in all.iter_mut().zip(versions).enumerate() {
        let others = || versions.iter().enumerate().filter(|it| it.0 != index).map(|it| it.1);
        let votes = |version: &T| others().filter(|it| agree(it, version)).count();
        if let Some(majority) =
            others().find(|it| 2 * votes(it) >= versions.len() && !agree(it, own))
        {
            candidate.outvoted += 1;
            candidate.gaps += u64::from(has_gap(own, majority));
            is_decided = true;
        }
    }
    is_decided
}

/// Votes on an object and one window of its content. Returns false without a majority.
pub(crate) fn vote_on_object(all: &mut [Candidate], found: &[Inspection]) -> bool {
    vote(all, found, agree, has_gap)
}

/// Votes on one chunk of a window. Returns false without a majority.
pub(crate) fn vote_on_chunk(all: &mut [Candidate], hashes: &[&Hash]) -> bool {
    vote(all, hashes, PartialEq::eq, |_, _| false)
}

/// Votes on each sector of a chunk, as far as the shortest version reaches.
pub(crate) fn vote_on_sectors(all: &mut [Candidate], chunks: &[&[u8]]) {
    let length = chunks.iter().map(|it| it.len()).min().unwrap_or(0);
    for start in (0..length).step_by(SECTOR) {
        let sectors =
            Vec::from_iter(chunks.iter().map(|it| &it[start..length.min(start + SECTOR)]));
        vote(all, &sectors, PartialEq::eq, |_, _| false);
    }
}

/// Marks the copies that lack the majority's object, at a path where no copy has created or removed anything.
pub(crate) fn find_damaged(all: &mut [Candidate], found: &[Inspection]) {
    let is_common = |it: &&Inspection| {
        2 * found.iter().filter(|other| other.shape() == it.shape()).count() > found.len()
    };
    if let Some(shape) = found.iter().find(is_common).and_then(Inspection::shape) {
        for (candidate, own) in all.iter_mut().zip(found) {
            candidate.is_damaged |= own.shape() != Some(shape);
        }
    }
}

/// The greatest length that more than half of these reach.
pub(crate) fn reached_by_majority<T: Ord + Copy>(lengths: impl Iterator<Item = T>) -> T {
    let mut lengths = Vec::from_iter(lengths);
    lengths.sort_unstable();
    lengths[(lengths.len() - 1) / 2]
}

/// The version of a chunk with the index `own`, with the majority's length and sectors wherever there is one.
///
/// A shorter version votes for the part of a sector that it has. A copy that may not vote has an empty one.
pub(crate) fn merge_sectors(chunks: &[&[u8]], own: usize) -> Vec<u8> {
    let length = reached_by_majority(chunks.iter().map(|it| it.len())).max(chunks[own].len());
    let mut merged = Vec::with_capacity(length);
    for start in (0..length).step_by(SECTOR) {
        let end = length.min(start + SECTOR);
        let sectors =
            Vec::from_iter(chunks.iter().map(|it| &it[start.min(it.len())..end.min(it.len())]));
        let has_majority = |version: &&[u8]| {
            2 * sectors.iter().filter(|it| it.starts_with(version)).count() > sectors.len()
        };
        let agreed = sectors.iter().copied().filter(has_majority).max_by_key(|it| it.len());
        let agreed = agreed.unwrap_or_default();
        // The rest comes from a version that fits, so that the sector is not torn.
        let rank = |index: &usize| {
            (sectors[*index].len(), sectors[*index].starts_with(agreed), *index == own)
        };
        let source = (0..sectors.len()).max_by_key(rank).unwrap_or(own);
        merged.extend([agreed, &sectors[source][agreed.len()..]].concat());
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_store::replicas::Position;

    /// Each copy is its generation, its settled generation, and the size of one file.
    fn winner(trust: [Trust; 3], copies: &[(u64, u64, Option<u64>)]) -> usize {
        let at = |sequence| Position { epoch: 1, sequence };
        let candidate = |(&(synced, settled, _), trust): (&(u64, u64, _), Trust)| {
            Candidate::new(trust, Stamp { synced: at(synced), settled: at(settled) })
        };
        let mut all = Vec::from_iter(copies.iter().zip(trust).map(candidate));
        let found = copies.iter().map(|it| Inspection {
            object: it.2.map(|size| Object { size, ..Object::default() }),
            ..Inspection::default()
        });
        vote_on_object(&mut all, &Vec::from_iter(found));
        elect(&all)
    }

    #[test]
    fn no_stale_or_damaged_copy_wins() {
        let rebooted = [Trust::Rebooted; 3];
        assert_eq!(winner(rebooted, &[(9, 9, Some(5)); 3]), 0, "equal copies");
        assert_eq!(
            winner(rebooted, &[(9, 9, None), (9, 9, Some(5)), (9, 9, Some(5))]),
            1,
            "a lost file"
        );
        assert_eq!(
            winner(rebooted, &[(9, 9, None), (9, 9, Some(5))]),
            1,
            "the same with two copies"
        );
        assert_eq!(
            winner(rebooted, &[(9, 9, Some(7)), (9, 9, Some(5)), (9, 9, Some(5))]),
            1,
            "outvoted"
        );
        assert_eq!(
            winner(rebooted, &[(9, 7, Some(7)), (8, 7, Some(5)), (8, 7, Some(5))]),
            1,
            "ahead, but outvoted"
        );
        assert_eq!(
            winner(rebooted, &[(8, 7, Some(5)), (8, 7, Some(6)), (9, 7, Some(7))]),
            2,
            "ahead, without a majority"
        );
        assert_eq!(
            winner(rebooted, &[(8, 7, Some(5)), (8, 7, Some(5)), (9, 7, Some(0))]),
            0,
            "ahead, but cut"
        );
        assert_eq!(
            winner(rebooted, &[(3, 3, Some(5)), (3, 3, Some(5)), (9, 8, None)]),
            2,
            "two restored copies"
        );
        let intact = [Trust::Verified; 3];
        assert_eq!(
            winner(intact, &[(9, 7, None), (9, 7, Some(5)), (8, 7, Some(5))]),
            0,
            "an unsent removal"
        );
        assert_eq!(
            winner(intact, &[(8, 7, Some(5)), (9, 7, Some(6))]),
            1,
            "a backup that is ahead"
        );
    }
}
