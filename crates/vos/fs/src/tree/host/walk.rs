//! Going through a kept upper layer from outside, while programs may be changing it.

use super::listing::MAX_LISTING;
use super::resolve::{c_name, errno};
use crate::tree::Result;
use dvs_sys::hostfile::{self, Status};
use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// How deep directories are followed; each level holds a descriptor.
pub(super) const MAX_DEPTH: usize = 256;

/// What a name of a directory means.
pub(super) struct Child {
    pub(super) name: CString,
    /// An `O_PATH` descriptor.
    pub(super) fd: OwnedFd,
    pub(super) status: Status,
}

impl Child {
    /// `S_IFMT` bits.
    pub(super) fn kind(&self) -> u32 {
        self.status.mode & libc::S_IFMT
    }
}

/// Opens a file or directory for reading, so that no program can tell.
pub(super) fn open_quietly(fd: BorrowedFd<'_>) -> Result<OwnedFd> {
    hostfile::reopen(fd, libc::O_RDONLY | libc::O_NOATIME).map_err(errno)
}

/// What is in a directory, without what is removed meanwhile.
pub(super) fn children(directory: BorrowedFd<'_>) -> Result<impl Iterator<Item = Result<Child>>> {
    let entries = match hostfile::entries(open_quietly(directory)?.as_fd(), MAX_LISTING) {
        Err(error) if error.errno == libc::ENOENT => Vec::new(),
        entries => entries.map_err(errno)?,
    };
    let child = move |entry: hostfile::RawEntry| {
        let name = c_name(&entry.name)?;
        let fd = hostfile::path_at(directory, &name).map_err(errno)?;
        Ok(Child { name, status: hostfile::status(fd.as_fd()).map_err(errno)?, fd })
    };
    Ok(entries.into_iter().map(child).filter(|child| !matches!(child, Err(libc::ENOENT))))
}

/// Visits all that is at most [`MAX_DEPTH`] below a directory, until the first error.
pub(super) fn walk(
    directory: BorrowedFd<'_>,
    mut visit: impl FnMut(&Child) -> Result<()>,
) -> Result<()> {
    below(directory, MAX_DEPTH, &mut visit)
}

fn below(
    directory: BorrowedFd<'_>,
    depth: usize,
    visit: &mut dyn FnMut(&Child) -> Result<()>,
) -> Result<()> {
    for child in children(directory)? {
        let child = child?;
        visit(&child)?;
        if child.kind() == libc::S_IFDIR && depth > 0 {
            below(child.fd.as_fd(), depth - 1, visit)?;
        }
    }
    Ok(())
}
