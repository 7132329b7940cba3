//! What a caller must know of the tree before it covers a part with a bind mount of a host folder.

use super::HostTree;
use super::layout::{ROOT_CALLER, components};
use super::places::REGION;
use super::watch::LOCAL;
use crate::messages::{InodeId, ROOT};
use crate::tree::Tree;
use dvs_sys::hostfile;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The host's file or folder behind a share.
#[derive(Debug)]
#[non_exhaustive]
pub struct Shared {
    /// Opened with `O_PATH`.
    pub fd: Arc<OwnedFd>,
    /// It leads to something that the tree hides or keeps read-only.
    pub has_protected_parts: bool,
    /// Its file system is an ordinary one that only this host changes.
    pub is_local: bool,
}

impl HostTree {
    /// Where the tree shows a share that was configured for this path.
    #[must_use]
    pub fn mount_point(&self, path: &Path) -> PathBuf {
        self.follow_image_links(path)
    }

    /// The share at a [mount point](HostTree::mount_point).
    #[must_use]
    pub fn shared_at(&self, path: &Path) -> Option<Shared> {
        let record = self.record_at(path).filter(|it| it.region != REGION)?;
        let fd = self.descriptor(&record).ok()?;
        let is_local = LOCAL.contains(&hostfile::file_system(fd.as_fd()).ok()?.magic);
        Some(Shared { fd, has_protected_parts: self.is_unmovable(&record), is_local })
    }

    /// Tells the backups of a share that it will change past the tree. False if they cannot allow that.
    #[must_use]
    pub fn allow_direct_writes(&self, path: &Path) -> bool {
        let region = self.record_at(path).map(|record| &self.regions[record.region]);
        region.is_some_and(|it| it.tap.as_ref().is_none_or(|tap| tap.allow_passthrough()))
    }

    /// Whether a directory is unchanged, belongs to root with mode 1777, and has no files of the image.
    #[must_use]
    pub fn is_empty_scratch_folder(&self, path: &Path) -> bool {
        let is_unchanged = |it: &super::nodes::Record| it.region == REGION && it.upper.is_none();
        let Some(record) = self.record_at(path).filter(is_unchanged) else { return false };
        let is_empty = || {
            let flags = (libc::O_RDONLY | libc::O_DIRECTORY).cast_unsigned();
            let Ok(opened) = self.open(&ROOT_CALLER, record.id(), flags) else { return false };
            let entries = self.read_directory(opened.file, 0, 4096);
            self.close(opened.file);
            entries.is_ok_and(|all| all.iter().all(|it| matches!(&it.name[..], b"." | b"..")))
        };
        let found = self.attributes(record.id()).map(|it| it.attributes);
        found.is_ok_and(|it| (it.mode, it.uid, it.gid) == (libc::S_IFDIR | 0o1777, 0, 0))
            && (record.lower.as_ref().is_some_and(|it| it.empty) || is_empty())
    }

    /// The names of a path with their directories, as far as they exist.
    #[must_use]
    pub fn names_of(&self, path: &Path) -> Vec<(InodeId, Vec<u8>)> {
        let step = |at: &mut InodeId, name: &[u8]| {
            let found = self.lookup(*at, name).ok()?.found?.attributes.inode;
            Some((std::mem::replace(at, found), name.to_vec()))
        };
        components(path).unwrap_or_default().into_iter().scan(ROOT, step).collect()
    }
}
