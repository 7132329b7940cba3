//! Sets of dirty regions. A pure core.

use crate::folder::ancestors;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The unit in which changes of content are marked.
pub(crate) const EXTENT: u64 = 4 << 20;

/// What may differ at a path. The attributes of the path and of its ancestors always may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Region {
    Attributes,
    /// The content in the extent with this number.
    Extent(u64),
    /// The entries of a directory that exist in only one of two copies.
    Entries,
    /// Anything at or below the path.
    Tree,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Regions(BTreeMap<Vec<u8>, BTreeSet<Region>>);

impl Regions {
    pub(crate) fn everything() -> Regions {
        Regions([(Vec::new(), [Region::Tree].into())].into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.covers(b"", Region::Tree)
    }

    pub(crate) fn covers(&self, path: &[u8], region: Region) -> bool {
        let has = |path: &[u8], region| self.0.get(path).is_some_and(|it| it.contains(&region));
        has(path, region) || ancestors(path).chain([path]).any(|it| has(it, Region::Tree))
    }

    pub(crate) fn add(&mut self, path: &[u8], region: Region) {
        if !self.covers(path, region) {
            self.0.entry(path.to_vec()).or_default().insert(region);
        }
    }

    /// Adds the regions of another copy.
    pub(crate) fn merge(&mut self, other: &Regions) {
        for (path, region) in other.iter() {
            // Each copy may have created the same name without a mark.
            let is_ambiguous = region == Region::Entries && self.covers(path, region);
            self.add(path, if is_ambiguous { Region::Tree } else { region });
        }
    }

    /// Parents come before their children.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Region)> {
        self.0.iter().flat_map(|(path, all)| all.iter().map(|it| (path.as_slice(), *it)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_covers_its_descendants_and_nothing_else() {
        let mut regions = Regions::default();
        regions.add(b"a/b", Region::Tree);
        regions.add(b"c", Region::Extent(1));
        assert!(
            regions.covers(b"a/b/c", Region::Extent(7)) && regions.covers(b"c", Region::Extent(1))
        );
        assert!(
            !regions.covers(b"a/bc", Region::Attributes)
                && !regions.covers(b"c", Region::Extent(2))
        );
        assert!(!regions.is_everything());
    }

    #[test]
    fn a_directory_with_unmarked_entries_on_both_copies_is_compared_whole() {
        let (mut merged, mut one) = (Regions::default(), Regions::default());
        one.add(b"d", Region::Entries);
        merged.merge(&one);
        assert!(!merged.covers(b"d/new", Region::Tree));
        merged.merge(&one);
        assert!(merged.covers(b"d/new", Region::Tree));
    }
}
