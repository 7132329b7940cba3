//! Syncing the copies after a synchronous write, and a whole tree: each file system on which it keeps something, once.

use super::resolve::errno;
use super::{HostTree, Upper};
use crate::messages::InodeId;
use crate::tree::{FileToken, Result};
use dvs_sys::hostfile;
use std::collections::HashSet;
use std::os::fd::{AsFd, OwnedFd};

impl HostTree {
    /// After a change of content through a file with `O_DSYNC` or `O_SYNC`: waits until the copies have synced it.
    pub(super) fn finish_write(&self, file: FileToken, inode: InodeId) -> Result<()> {
        self.synchronous_writes(file)
            .map_or(Ok(()), |data_only| self.sync_mirrored(inode, data_only, || Ok(())))
    }

    /// An error of one file system does not keep the others from being synced.
    pub(super) fn sync_regions(&self) -> Result<()> {
        let mut devices = HashSet::new();
        let mut sync = |path: &OwnedFd| {
            if !devices.insert(hostfile::status(path.as_fd()).map_err(errno)?.device) {
                return Ok(());
            }
            let open = hostfile::reopen(path.as_fd(), libc::O_RDONLY).map_err(errno)?;
            hostfile::sync_file_system(open.as_fd()).map_err(errno)
        };
        let mut done = if self.kept { sync(&self.work) } else { Ok(()) };
        let regions = (0..).map_while(|index| self.regions.get(index));
        for region in regions.filter(|region| region.writable && region.upper == Upper::Host) {
            let root = self.record(region.root)?;
            if matches!(root.kind, libc::S_IFDIR | libc::S_IFREG) {
                done = done.and(self.descriptor(&root).and_then(|path| sync(&path)));
            }
        }
        done
    }
}
