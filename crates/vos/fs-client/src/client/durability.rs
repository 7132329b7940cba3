//! Syncing the tree, and noting what was [lost](crate::losses) before.

use super::{Client, OWN};
use crate::losses::Losses;
use dvs_fs::messages::{InodeId, Operation};
use std::sync::MutexGuard;

impl Client {
    pub(crate) fn losses(&self) -> MutexGuard<'_, Losses> {
        self.losses.lock().unwrap()
    }

    /// The server has refused a change that was answered here.
    pub(crate) fn lose(&self, inode: InodeId, errno: i32) {
        if self.losses().add(inode, errno) && !self.is_gone() {
            let error = std::io::Error::from_raw_os_error(errno);
            log::error!("a change of a file that programs take for done has failed: {error}");
        }
    }

    /// Gives the server all that was answered here.
    ///
    /// # Errors
    /// errno, positive, of the first change that it has refused since the last call.
    pub fn flush_tree(&self) -> Result<(), i32> {
        self.write_back_all();
        self.losses().at_sync_of_tree()
    }

    /// Has the server put all that it has on stable storage.
    ///
    /// # Errors
    /// errno, positive.
    pub fn sync_tree(&self) -> Result<(), i32> {
        self.perform(OWN, Operation::SyncTree).map(drop)
    }
}
