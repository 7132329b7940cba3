//! Compares two versions of an address space. Both sides use it, so they agree on which pages survive.

use crate::image::Mapping;
use crate::ranges::Ranges;
use std::ops::Range;

/// Flags in `smaps`, with the `madvise` advice that sets them. Droppable memory is wiped on fork.
pub(crate) const ADVICE: [(&str, i32); 7] = [
    ("dc", libc::MADV_DONTFORK),
    ("wf", libc::MADV_WIPEONFORK),
    ("dp", libc::MADV_WIPEONFORK),
    ("dd", libc::MADV_DONTDUMP),
    ("hg", libc::MADV_HUGEPAGE),
    ("nh", libc::MADV_NOHUGEPAGE),
    ("lo", LOCKED),
];

/// Stands for `mlock` in [`ADVICE`].
pub(crate) const LOCKED: i32 = -1;

/// The differences between two sorted lists of mappings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Addresses that map the same thing in both.
    pub(crate) kept: Ranges,
    /// Kept addresses with their new protection, where it differs.
    pub(crate) protected: Vec<(Range<u64>, u8)>,
}

pub(crate) fn compare(old: &[Mapping], new: &[Mapping]) -> Changes {
    let (mut kept, mut protected) = (Vec::new(), Vec::new());
    for now in new {
        let first = old.partition_point(|it| it.range.end <= now.range.start);
        for before in old[first..].iter().take_while(|it| it.range.start < now.range.end) {
            if before.backing != now.backing || before.advice != now.advice {
                continue;
            }
            let both = before.range.start.max(now.range.start)..before.range.end.min(now.range.end);
            if before.protection != now.protection {
                protected.push((both.clone(), now.protection));
            }
            kept.push(both);
        }
    }
    Changes { kept: kept.into_iter().collect(), protected }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::Backing;

    #[test]
    fn pages_survive_a_split_or_new_protection_but_not_another_backing() {
        let mapping =
            |range, protection, backing| Mapping { range, protection, backing, advice: 0 };
        let old = [mapping(0..8, 3, Backing::Anonymous), mapping(8..12, 3, Backing::Stack)];
        let new = [mapping(2..4, 1, Backing::Anonymous), mapping(6..14, 3, Backing::Anonymous)];
        let kept = [2..4, 6..8].into_iter().collect();
        assert_eq!(compare(&old, &new), Changes { kept, protected: vec![(2..4, 1)] });
    }
}
