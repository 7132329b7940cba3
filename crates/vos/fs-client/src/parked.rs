//! Small files that stay open at the server after their last use, as under SMB's handle leases. Pure.
//!
//! A build opens the same headers of a project again and again. Unlike those of an image ([`crate::deferred`]) they can
//! be removed while open, so the server must know of an open file. A closed one is therefore *parked*, and the next open
//! takes it without a message while the leases of content and attributes last. To the server it was open all the time.

use crate::cache::{Cache, Mark, Until};
use dvs_fs::messages::{Attributes, Handle, InodeId};
use std::collections::HashMap;

/// Most parked files; each is a descriptor of the server.
const MAX_PARKED: usize = 512;
/// Largest one, in bytes: a file that was removed elsewhere keeps its space while it is parked.
const MAX_SIZE: u64 = 256 << 10;

/// A file that is open for reading, as it was when the server opened it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct File {
    pub(crate) handle: Handle,
    pub(crate) attributes: Attributes,
    /// The end of its content's lease.
    pub(crate) until: Until,
    /// When it was last known to be unchanged.
    pub(crate) mark: Mark,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Parked {
    in_use: HashMap<Handle, File>,
    parked: HashMap<InodeId, File>,
}

impl Parked {
    /// The server has opened it.
    pub(crate) fn opened(&mut self, file: File) {
        if file.until != Until::Never && file.attributes.size <= MAX_SIZE {
            self.in_use.insert(file.handle, file);
        }
    }

    /// It is being released; `Some` if it may be parked.
    pub(crate) fn released(&mut self, handle: Handle) -> Option<File> {
        self.in_use.remove(&handle)
    }

    /// Parks one; returns the one that makes room, which is to be closed.
    pub(crate) fn park(&mut self, file: File) -> Option<File> {
        let replaced = self.parked.insert(file.attributes.inode, file);
        if self.parked.len() <= MAX_PARKED {
            return replaced;
        }
        let oldest = self.parked.values().min_by_key(|file| file.until)?.attributes.inode;
        self.remove(oldest)
    }

    /// Takes the parked file of an object, if the cache knows that to be unchanged.
    pub(crate) fn take(&mut self, now: u64, cache: &Cache, inode: InodeId) -> Option<Handle> {
        let file = *self.parked.get(&inode)?;
        if !cache.is_unchanged(now, file.mark, &file.attributes) || file.until.is_over(now) {
            return None;
        }
        self.remove(inode);
        self.opened(File { mark: cache.mark(), ..file });
        Some(file.handle)
    }

    /// Takes an object's out, to be closed.
    pub(crate) fn remove(&mut self, inode: InodeId) -> Option<File> {
        self.parked.remove(&inode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::{Stale, Time};

    fn file(number: u64, size: u64) -> File {
        let time = Time::default();
        let attributes = Attributes {
            inode: InodeId { number, generation: 0 },
            size,
            mode: 0,
            links: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blocks: 0,
            accessed: time,
            modified: time,
            changed: time,
            acls: 0,
        };
        File {
            handle: Handle(number),
            attributes,
            until: Until::At(100 + number),
            mark: Cache::new().mark(),
        }
    }

    #[test]
    fn a_file_is_taken_once_and_only_unchanged_and_within_its_lease() {
        let (mut parked, one) = (Parked::default(), file(1, 5));
        assert!(parked.park(one).is_none());
        let (mut cache, inode) = (Cache::new(), one.attributes.inode);
        assert_eq!(parked.take(0, &cache, inode), None, "attributes without a lease");
        cache.learn_attributes(cache.mark(), file(1, 6).attributes, Until::Always);
        assert_eq!(parked.take(0, &cache, inode), None, "other attributes");
        cache.learn_attributes(cache.mark(), one.attributes, Until::Always);
        assert_eq!(parked.take(101, &cache, inode), None, "too late");
        assert_eq!(parked.take(0, &cache, inode), Some(one.handle));
        assert_eq!(parked.take(0, &cache, inode), None, "in use");
        let again = parked.released(one.handle).unwrap();
        parked.park(again);
        cache.stale(Stale::Content(inode));
        cache.learn_attributes(cache.mark(), one.attributes, Until::Always);
        assert_eq!(parked.take(0, &cache, inode), None, "written within one tick of the clock");
    }

    #[test]
    fn size_and_number_are_bounded() {
        let mut parked = Parked::default();
        parked.opened(file(1, MAX_SIZE + 1));
        assert!(parked.released(Handle(1)).is_none());
        let closed = (0..MAX_PARKED as u64 + 2).filter_map(|number| parked.park(file(number, 0)));
        assert_eq!(closed.map(|file| file.handle.0).collect::<Vec<_>>(), [0, 1]);
    }
}
