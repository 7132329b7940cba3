//! All names that a directory may have, so that any other is known to be absent without a question. Pure: time is given.
//!
//! A compiler looks for each header in each directory, and a kernel for each name before it makes it. Like a
//! [listing](crate::listings) this is kept under the lease of the directory's attributes; but it outlasts the client's own
//! changes, since it only has to grow with them.

use crate::cache::Until;
use dvs_fs::messages::InodeId;
use rustc_hash::{FxBuildHasher, FxHashMap};
use std::collections::BTreeSet;
use std::hash::BuildHasher;

/// Most names of all directories; each of these counts as one more.
const MAX_NAMES: usize = 1 << 16;
/// A client *unpacks* when it has made so many names, each within so many milliseconds of the last.
const UNPACKING: u32 = 8;
const UNPACKING_PAUSE: u64 = 10;

/// From where a directory's names are known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// From a listing.
    Listed,
    /// It was made here, or names in it were since. That counts only while the client unpacks: who makes a directory
    /// and then waits may do so for a program of the host, which no recall waits for.
    Made,
}

/// Of one directory.
#[derive(Debug)]
pub(crate) struct Names {
    /// Hashes: two names with the same one cost a question.
    all: BTreeSet<u64>,
    until: Until,
    source: Source,
}

impl Names {
    pub(crate) fn new(source: Source, until: Until) -> Names {
        Names { all: BTreeSet::new(), until, source }
    }

    pub(crate) fn add(&mut self, name: &[u8]) {
        self.all.insert(FxBuildHasher.hash_one(name));
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Absent {
    directories: FxHashMap<InodeId, Names>,
    names: usize,
    /// How many names were made in a row, and when the last.
    made: (u32, u64),
}

impl Absent {
    /// Why a name is known to be absent, if it is.
    pub(crate) fn knows(&self, now: u64, directory: InodeId, name: &[u8]) -> Option<Source> {
        let names = self.directories.get(&directory).filter(|it| !it.until.is_over(now))?;
        let counts = names.source == Source::Listed || self.made_in_a_row(now) >= UNPACKING;
        (counts && !names.all.contains(&FxBuildHasher.hash_one(name))).then_some(names.source)
    }

    pub(crate) fn put(&mut self, directory: InodeId, names: Names) {
        self.take(directory);
        self.names += names.all.len() + 1;
        self.directories.insert(directory, names);
        if self.names > MAX_NAMES {
            *self = Absent::default();
        }
    }

    /// Nothing is known of a directory from now on.
    pub(crate) fn take(&mut self, directory: InodeId) -> Option<Names> {
        self.directories.remove(&directory).inspect(|names| self.names -= names.all.len() + 1)
    }

    /// This client has made a name in a directory that had these before.
    pub(crate) fn made(
        &mut self,
        now: u64,
        (directory, name): (InodeId, &[u8]),
        before: Option<Names>,
    ) {
        self.made = (self.made_in_a_row(now).saturating_add(1), now);
        if let Some(mut names) = before {
            names.add(name);
            self.put(directory, Names { source: Source::Made, ..names });
        }
    }

    fn made_in_a_row(&self, now: u64) -> u32 {
        if now <= self.made.1 + UNPACKING_PAUSE { self.made.0 } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::ROOT;

    fn make(absent: &mut Absent, names: std::ops::Range<u32>) {
        for name in names {
            let before = absent.take(ROOT);
            absent.made(0, (ROOT, name.to_string().as_bytes()), before);
        }
    }

    #[test]
    fn a_listing_counts_for_its_time() {
        let (mut absent, mut names) =
            (Absent::default(), Names::new(Source::Listed, Until::At(100)));
        names.add(b"a");
        absent.put(ROOT, names);
        assert_eq!(absent.knows(99, ROOT, b"b"), Some(Source::Listed));
        assert_eq!([absent.knows(99, ROOT, b"a"), absent.knows(100, ROOT, b"b")], [None, None]);
    }

    #[test]
    fn a_new_directory_counts_while_names_are_made_and_up_to_the_bound() {
        let mut absent = Absent::default();
        absent.put(ROOT, Names::new(Source::Made, Until::Always));
        make(&mut absent, 1..UNPACKING);
        assert_eq!(absent.knows(0, ROOT, b"a"), None);
        make(&mut absent, UNPACKING..MAX_NAMES as u32);
        assert_eq!(absent.knows(UNPACKING_PAUSE, ROOT, b"a"), Some(Source::Made));
        assert_eq!(
            [absent.knows(0, ROOT, b"1"), absent.knows(UNPACKING_PAUSE + 1, ROOT, b"a")],
            [None, None]
        );
        make(&mut absent, 0..1);
        assert!(absent.directories.is_empty());
    }
}
