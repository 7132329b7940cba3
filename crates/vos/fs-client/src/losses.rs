//! Changes that programs take for done, and that the server has refused later. Pure.
//!
//! The call that happens to meet such an error is seldom the writer's: it can be anybody's `stat`, or the closing of a
//! descriptor that a child has inherited. So the error is kept, much as Linux keeps that of its own write-back
//! (`errseq_t`): one `write` tells it, every `close` by a writer, and every `fsync` up to the writer's own.

use dvs_fs::messages::{Handle, InodeId};
use std::collections::HashMap;

/// Most objects whose errors are kept.
const MAX_LOSSES: usize = 4096;

#[derive(Debug)]
struct Loss {
    errno: i32,
    told_by_write: bool,
    is_after_close: bool,
}

/// The open files through which something was held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writers {
    One(Handle),
    Several,
}

impl Writers {
    pub(crate) fn include(self, handle: Handle) -> bool {
        self == Writers::Several || self == Writers::One(handle)
    }
}

/// Of one client.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    of: HashMap<InodeId, Loss>,
    /// An error for which there was no room. Since it can be any object's, no `fsync` succeeds until the tree is synced.
    of_unknown: Option<i32>,
    /// The first error since the tree was synced.
    of_tree: Option<i32>,
}

impl Losses {
    /// Whether it is the first one since the tree was synced.
    pub(crate) fn add(&mut self, inode: InodeId, errno: i32) -> bool {
        if self.of.len() < MAX_LOSSES || self.of.contains_key(&inode) {
            self.of.entry(inode).or_insert(Loss {
                errno,
                told_by_write: false,
                is_after_close: false,
            });
        } else {
            self.of_unknown = Some(errno);
        }
        let is_first = self.of_tree.is_none();
        self.add_to_tree(errno);
        is_first
    }

    pub(crate) fn add_to_tree(&mut self, errno: i32) {
        self.of_tree.get_or_insert(errno);
    }

    /// A file's loss is one that its writer may have closed it without hearing of.
    pub(crate) fn after_close(&mut self, inode: InodeId) {
        self.of.entry(inode).and_modify(|loss| loss.is_after_close = true);
    }

    /// Such a file must not take another one's place.
    pub(crate) fn at_rename(&self, inode: InodeId) -> Result<(), i32> {
        self.of
            .get(&inode)
            .filter(|loss| loss.is_after_close)
            .map_or(Ok(()), |loss| Err(loss.errno))
    }

    /// Only once, so that a program can go on when there is room again.
    pub(crate) fn at_write(&mut self, inode: InodeId) -> Result<(), i32> {
        let Some(loss) = self.of.get_mut(&inode) else { return Ok(()) };
        if std::mem::replace(&mut loss.told_by_write, true) { Ok(()) } else { Err(loss.errno) }
    }

    pub(crate) fn at_close(&self, inode: InodeId) -> Result<(), i32> {
        self.of.get(&inode).map_or(Ok(()), |loss| Err(loss.errno))
    }

    /// `is_last`: no other open file has to hear of it.
    pub(crate) fn at_sync(&mut self, inode: InodeId, is_last: bool) -> Result<(), i32> {
        let told = self.at_close(inode).and(self.of_unknown.map_or(Ok(()), Err));
        if is_last {
            self.of.remove(&inode);
        }
        told
    }

    pub(crate) fn at_sync_of_tree(&mut self) -> Result<(), i32> {
        self.of_unknown = None;
        self.of_tree.take().map_or(Ok(()), Err)
    }

    /// Nobody on this node has the object any more.
    pub(crate) fn forget(&mut self, inode: InodeId) {
        self.of.remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_without_room_fails_every_sync_until_that_of_the_tree() {
        let (mut losses, inode) = (Losses::default(), |number| InodeId { number, generation: 0 });
        let beyond = MAX_LOSSES as u64;
        for number in 0..=beyond {
            assert_eq!(losses.at_sync(inode(beyond), true), Ok(()));
            assert_eq!(losses.add(inode(number), libc::EIO), number == 0);
        }
        assert_eq!(losses.of.len(), MAX_LOSSES);
        assert_eq!(losses.at_sync(inode(beyond), true), Err(libc::EIO));
        assert_eq!([(); 2].map(|()| losses.at_sync_of_tree()), [Err(libc::EIO), Ok(())]);
        assert_eq!(losses.at_sync(inode(beyond), true), Ok(()));
    }
}
