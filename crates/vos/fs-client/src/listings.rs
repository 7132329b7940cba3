//! The names of directories that are listed again and again, as by `git status`, `find` or an interpreter's imports. Pure.
//!
//! No name changes without its directory's attributes. So a listing needs no lease of its own: it is kept as long as
//! the lease of these that was there when it began, and goes with anything that makes them stale.

use crate::cache::Until;
use dvs_fs::messages::{DirectoryEntry, InodeId};
use std::collections::HashMap;
use std::sync::Arc;

/// Most entries of all listings; each listing counts as one more.
pub(crate) const MAX_ENTRIES: usize = 1 << 17;
/// Milliseconds for which one is kept at most: an image's attributes are granted for ever, but the host adds to its own.
pub(crate) const LONGEST: u64 = 30_000;

/// All entries of a directory, ascending by their cookies.
pub(crate) type Listing = Arc<Vec<DirectoryEntry>>;

#[derive(Debug)]
struct Kept {
    entries: Listing,
    until: Until,
    /// The open directory whose pages it is made of, until that has come to the end.
    reader: Option<u64>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Listings {
    kept: HashMap<InodeId, Kept>,
    entries: usize,
}

impl Listings {
    /// One that is whole, and may be relied on.
    pub(crate) fn get(&self, now: u64, directory: InodeId) -> Option<Listing> {
        let kept = self.kept.get(&directory)?;
        (kept.reader.is_none() && !kept.until.is_over(now)).then(|| Arc::clone(&kept.entries))
    }

    /// An open directory is about to ask the server for its first page, and the attributes are kept `until`.
    pub(crate) fn begin(&mut self, directory: InodeId, reader: u64, until: Until) {
        self.end(directory);
        self.kept
            .insert(directory, Kept { entries: Listing::default(), until, reader: Some(reader) });
        self.count(1);
    }

    /// It has got the page after a cookie. It may ask for a part again, but leave nothing out.
    pub(crate) fn add(
        &mut self,
        directory: InodeId,
        reader: u64,
        after: u64,
        page: &[DirectoryEntry],
    ) {
        let Some(kept) = self.kept.get_mut(&directory).filter(|kept| kept.reader == Some(reader))
        else {
            return;
        };
        let (last, before) =
            (kept.entries.last().map_or(0, |entry| entry.cookie), kept.entries.len());
        if after > last {
            return self.end(directory);
        }
        if page.last().is_none_or(|entry| entry.last) {
            kept.reader = None;
        }
        let new = page.iter().filter(|entry| entry.cookie > last);
        Arc::make_mut(&mut kept.entries)
            .extend(new.map(|entry| DirectoryEntry { entry: None, ..entry.clone() }));
        let added = kept.entries.len() - before;
        self.count(added);
    }

    /// Keeps a whole listing that came in one page.
    pub(crate) fn put(&mut self, directory: InodeId, until: Until, page: &[DirectoryEntry]) {
        self.begin(directory, 0, until);
        self.add(directory, 0, 0, page);
    }

    /// The directory has changed, or may have.
    pub(crate) fn end(&mut self, directory: InodeId) {
        if let Some(kept) = self.kept.remove(&directory) {
            self.entries -= kept.entries.len() + 1;
        }
    }

    fn count(&mut self, more: usize) {
        self.entries += more;
        if self.entries > MAX_ENTRIES {
            *self = Listings::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::ROOT;

    fn page(cookies: std::ops::Range<u64>) -> Vec<DirectoryEntry> {
        cookies
            .map(|cookie| DirectoryEntry {
                last: false,
                name: Vec::new(),
                cookie,
                inode: 0,
                kind: 0,
                entry: None,
            })
            .collect()
    }

    /// What is kept of pages of the reader 1, with something done before the last one.
    fn kept(pages: &[(u64, u64)], between: impl Fn(&mut Listings)) -> Option<Listing> {
        let mut listings = Listings::default();
        listings.begin(ROOT, 1, Until::At(10));
        for (after, end) in pages {
            assert_eq!(listings.get(0, ROOT), None, "it is not whole");
            if after == end {
                between(&mut listings);
            }
            listings.add(ROOT, 1, *after, &page(after + 1..end + 1));
        }
        assert_eq!(listings.get(10, ROOT), None, "the lease is over");
        listings.get(9, ROOT)
    }

    #[test]
    fn only_a_whole_listing_of_one_reader_without_a_change_is_kept() {
        let pages = [(0, 5), (3, 8), (8, 8)];
        assert_eq!(kept(&pages, |_| ()), Some(Arc::new(page(1..9))));
        assert_eq!(kept(&pages, |listings| listings.end(ROOT)), None);
        assert_eq!(kept(&pages, |listings| listings.begin(ROOT, 2, Until::Always)), None);
        assert_eq!(kept(&[(0, 5), (6, 8), (8, 8)], |_| ()), None, "it has sought");
        let too_many = MAX_ENTRIES as u64;
        assert_eq!(kept(&[(0, too_many), (too_many, too_many)], |_| ()), None);
    }
}
