//! Passes a mount's reads and writes through the page tokens of [`crate::mapped`].

use super::serve::Session;
use crate::client::OWN;
use crate::mapped::{AccessGuard, Fill, PageCache, Pages};
use dvs_fs::messages::{Handle, InodeId, Operation};
use std::ops::Range;

impl Session {
    fn page_cache(&self, node: u64) -> PageCache {
        PageCache { mount: self.keeps.get().copied().unwrap_or(0), node }
    }

    /// The kernel's ids of a file under which it may have cached a part of this range.
    pub(super) fn caches_with(&self, inode: InodeId, range: &Range<u64>) -> Vec<u64> {
        let mut nodes = self.nodes.lock().unwrap();
        let mut ids = nodes.ids(inode);
        ids.retain(|id| nodes.get(*id).is_some_and(|node| node.paged.meets(range)));
        ids
    }

    /// The kernel is about to get an open file. If its flags allow a writable mapping, it counts as mapped.
    pub(super) fn note_mappable(&self, inode: InodeId, handle: Handle, flags: u32) {
        if flags.cast_signed() & libc::O_ACCMODE != libc::O_RDWR {
            return;
        }
        let is_new = self.mappable.lock().unwrap().entry(inode).or_default().insert(handle);
        if is_new && self.has_tokens() {
            let has_pages = || !self.caches_with(inode, &(0..u64::MAX)).is_empty();
            self.client.count_as_mapped(inode, has_pages);
        }
        if self.writes_through_pages(flags) {
            // The next read of a page tries again, and fails.
            let _ = self.declare_mapped(inode);
        }
    }

    /// Tells the server that a file may be mapped for writing, if this mount takes no tokens but forwards locks.
    ///
    /// # Errors
    /// `EBUSY`: an outsider has locks on it, and so does this container.
    pub(super) fn declare_mapped(&self, inode: InodeId) -> Result<(), i32> {
        let is_needed = self.alone && self.forwards_locks() && self.is_mappable(inode);
        if !is_needed || self.declared_mapped.lock().unwrap().contains(&inode) {
            return Ok(());
        }
        match self.client.perform(OWN, Operation::TakeToken { inode }) {
            Ok(_) => self.client.tell(&Operation::ReturnToken { inode }),
            // Another thread is at it.
            Err(libc::EALREADY) => return Ok(()),
            Err(errno) => return Err(errno),
        }
        self.declared_mapped.lock().unwrap().insert(inode);
        Ok(())
    }

    /// The kernel has released an open file, and with it all of its mappings.
    pub(super) fn note_unmapped(&self, inode: InodeId, handle: Handle) {
        let mut mappable = self.mappable.lock().unwrap();
        let Some(handles) = mappable.get_mut(&inode) else { return };
        let was_mappable = handles.remove(&handle);
        if handles.is_empty() {
            mappable.remove(&inode);
            self.declared_mapped.lock().unwrap().remove(&inode);
        }
        drop(mappable);
        if was_mappable && self.has_tokens() {
            self.client.unmapped(inode);
        }
    }

    /// Whether a file is open so that it can be mapped for writing.
    pub(super) fn is_mappable(&self, inode: InodeId) -> bool {
        self.mappable.lock().unwrap().contains_key(&inode)
    }

    /// Writes back the stores of this node's mappings, before a request for which the kernel does not.
    pub(super) fn flush_stores(&self, inode: InodeId) {
        if self.may_be_dirty(inode) {
            self.client.write_back_mapped(inode);
        }
    }

    /// See [`crate::Client::fill_pages`].
    pub(super) fn fill_pages<T>(
        &self,
        (node, inode): (u64, InodeId),
        (range, kind): (Range<u64>, Fill),
        fill: impl FnOnce() -> Result<T, i32>,
    ) -> Result<T, i32> {
        if self.alone {
            return fill();
        }
        self.client.fill_pages(inode, (Pages { cache: self.page_cache(node), range }, kind), fill)
    }

    /// See [`crate::Client::bypass_pages`].
    pub(super) fn bypass_pages(&self, node: u64, inode: InodeId) -> Option<AccessGuard<'_>> {
        self.has_tokens().then(|| self.client.bypass_pages(inode, self.page_cache(node)))
    }
}
