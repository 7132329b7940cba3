//! Owners that an ordinary user cannot give a file, stored in the file's mark.
//!
//! On the host, all files of a rootless container belong to the daemon's user, who can therefore copy and remove them.
//! Image layers, volumes and shared folders use the same marks as persistent layers. Several servers can share those
//! folders, so their marks are never cached.

use super::marks::Mark;
use super::nodes::Key;
use super::{HostTree, Override, read, write};
use crate::tree::Result;
use dvs_sys::hostfile::{self, Status};
use std::io;
use std::os::fd::BorrowedFd;

/// What the mark of a file or directory says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// User, group and permission bits in the container.
    pub owner: Option<(u32, u32, u32)>,
    /// In a persistent layer: the path of the image's directory that this directory is merged with.
    pub merged_with: Option<Vec<u8>>,
}

/// Reads the mark of a file.
///
/// # Errors
/// `EIO` if it is damaged.
pub fn read_mark(fd: BorrowedFd<'_>) -> io::Result<Stored> {
    let mark = Mark::read(fd).map_err(io::Error::from_raw_os_error)?;
    Ok(Stored { owner: mark.owner, merged_with: mark.lower })
}

/// Gives a regular file or directory outside a persistent layer an owner and a mode, which includes the file type.
///
/// # Errors
/// `EOPNOTSUPP` if a mark is needed and the file system has no user attributes.
pub fn set_owner(fd: BorrowedFd<'_>, uid: u32, gid: u32, mode: u32) -> io::Result<()> {
    // The daemon must be able to use the file, and set-id bits would act for its user.
    let real = mode & 0o1777 | if mode & libc::S_IFMT == libc::S_IFDIR { 0o700 } else { 0o600 };
    hostfile::set_mode(fd, real)?;
    let owner = Some((uid, gid, mode & 0o7777)).filter(|owner| *owner != (0, 0, real));
    match (Mark { owner, ..Mark::default() }).write(fd) {
        Err(libc::EOPNOTSUPP) if owner.is_none() => Ok(()),
        written => written.map_err(io::Error::from_raw_os_error),
    }
}

fn can_have_mark(status: &Status) -> bool {
    matches!(status.mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR)
}

impl HostTree {
    /// The stored owner of a file of the image or of a share. Those of links and special files are held in memory.
    pub(super) fn stored_owner(&self, fd: BorrowedFd<'_>, status: &Status) -> Option<Override> {
        if !self.stored_owners || self.ids.uid_on_host(0) != Some(status.uid) {
            return None;
        }
        if !can_have_mark(status) {
            return read(&self.overrides).get(&Key::from(status)).copied();
        }
        let (uid, gid, mode) = Mark::read(fd).ok()?.owner?;
        Some(Override { uid, gid, mode: mode & 0o7777 })
    }

    /// Stores the owner of a file in a share. Returns false if the file's real owner and mode are to be used.
    pub(super) fn store_owner(
        &self,
        region: usize,
        fd: BorrowedFd<'_>,
        status: &Status,
        wanted: Override,
    ) -> Result<bool> {
        if !self.stored_owners || self.ids.uid_on_host(0) != Some(status.uid) {
            return Ok(false);
        }
        let Override { uid, gid, mode } = wanted;
        // Replication must be able to read and write every file, whatever its mode.
        let is_mirrored = self.regions[region].mirror.is_some() && can_have_mark(status);
        let is_root = (uid, gid) == (0, 0) && !is_mirrored;
        match (is_root, can_have_mark(status)) {
            (true, _) if self.stored_owner(fd, status).is_none() => {}
            (true, true) => Mark::default().write(fd)?,
            (true, false) => {
                write(&self.overrides).remove(&Key::from(status));
                self.note_override(&Key::from(status), None);
            }
            (false, true) => match set_owner(fd, uid, gid, status.mode & libc::S_IFMT | mode) {
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return Ok(false),
                stored => stored.map_err(super::checksums::os_error)?,
            },
            (false, false) => self.set_override(region, fd, status, wanted, (0, 0))?,
        }
        Ok(!is_root)
    }
}
