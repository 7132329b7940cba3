//! Files that a kernel of this host may use without the server.
//!
//! It may read and write those of shared folders: the host's programs change them past the server anyway, they are never
//! copied up, and they have no checksums. It may read an image's programs and libraries until they are changed.

use super::files::read_range;
use super::watch::LOCAL;
use super::{HostTree, Upper};
use crate::tree::{FileToken, HostFile};
use dvs_sys::hostfile;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

const ELF_MAGIC: &[u8] = b"\x7fELF";

impl HostTree {
    pub(super) fn elf_file_of_image(&self, file: FileToken) -> Option<Arc<OwnedFd>> {
        let file = self.file(file).ok()?;
        let fd = self.file_descriptor(&file).ok()?;
        // Checked afterwards, so that the descriptor is not that of a copy.
        let is_usable = self.is_of_image(&self.record(file.inode).ok()?)
            && LOCAL.contains(&hostfile::file_system(fd.as_fd()).ok()?.magic)
            && read_range(fd.as_fd(), 0, ELF_MAGIC.len()).ok()? == ELF_MAGIC;
        is_usable.then_some(fd)
    }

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
