//! Files of shared folders, for a kernel of this host that reads and writes them by itself.
//!
//! Only these: the host's programs change them past the server anyway, they are never copied up, and they have no
//! checksums that a read would have to be compared with.

use super::watch::LOCAL;
use super::{HostTree, Upper};
use crate::tree::{FileToken, HostFile};
use dvs_sys::hostfile;
use std::os::fd::AsFd;
use std::sync::Arc;

impl HostTree {
    pub(super) fn shared_file(&self, file: FileToken) -> Option<HostFile> {
        let file = self.file(file).ok()?;
        let region = &self.regions[self.table().get(file.inode).ok()?.region];
        if region.upper != Upper::Host {
            return None;
        }
        let fd = self.file_descriptor(&file).ok()?;
        // A mapping of a file of `/sys`, say, is more than its content.
        if !LOCAL.contains(&hostfile::file_system(fd.as_fd()).ok()?.magic) {
            return None;
        }
        // The kernel may hold it for longer than the writer does, and the host could not execute the file meanwhile.
        let reads = (file.access != libc::O_RDONLY)
            .then(|| hostfile::reopen(fd.as_fd(), libc::O_RDONLY).ok().map(Arc::new));
        Some(HostFile { fd: reads.flatten().unwrap_or(fd), is_read_only: !region.writable })
    }
}
