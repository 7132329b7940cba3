//! The client's side of [`crate::parked`].

use super::Client;
use crate::cache::Until;
use crate::deferred::only_reads;
use crate::parked::File;
use dvs_fs::messages::{Credentials, Handle, InodeId, Lease};

impl Client {
    /// Opens a file that is parked. The kernel's pages of it are right.
    pub(crate) fn open_parked(&self, inode: InodeId, flags: u32) -> Option<Handle> {
        if !only_reads(flags) || self.is_gone() {
            return None;
        }
        self.parked.lock().unwrap().take(self.now(), &self.cache(), inode)
    }

    /// As [`Client::open`], for who calls [`Client::park`] at the release.
    pub(crate) fn open_to_park(
        &self,
        credentials: Credentials,
        inode: InodeId,
        flags: u32,
    ) -> Result<(Handle, Lease), i32> {
        let (mark, sent, kept) = (self.mark(), self.now(), self.kept_attributes(inode));
        let (handle, content) = self.open(credentials, inode, flags)?;
        let until = Until::from_lease(content, sent);
        if let Some((attributes, _)) = kept.filter(|_| only_reads(flags) && until != Until::Always)
        {
            self.parked.lock().unwrap().opened(File { handle, attributes, until, mark });
        }
        Ok((handle, content))
    }

    /// Parks a file that is being released unless it may have locks, which end with it. False: it has to be closed.
    pub(crate) fn park(&self, handle: Handle, locked: bool) -> bool {
        let mut parked = self.parked.lock().unwrap();
        let Some(file) = parked.released(handle).filter(|_| !locked) else { return false };
        self.close_parked(parked.park(file));
        true
    }

    /// Closes an object's parked file, if it has one.
    pub(super) fn unpark(&self, inode: InodeId) {
        self.close_parked(self.parked.lock().unwrap().remove(inode));
    }

    fn close_parked(&self, file: Option<File>) {
        if let Some(file) = file {
            self.close_later(file.attributes.inode, file.handle);
        }
    }
}
