//! Finding a kept upper layer as the last server left it, and what is wrong with it.
//!
//! A server reads an object's mark when it first meets the object, so it starts in the same time however many files
//! there are. Only a check goes through all of them.

use super::checksums::CHUNK;
use super::files::lock;
use super::marks::{self, Mark};
use super::nodes::{Key, Lower, Side};
use super::resolve::{c_name, errno};
use super::walk::{Child, MAX_DEPTH, children};
use super::{HostTree, Override, places, write};
use crate::tree::Result;
use dvs_sys::hostfile::{self, Status};
use std::ffi::CString;
use std::fmt;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Most findings that are remembered; more are only counted.
pub const MAX_FINDINGS: usize = 1000;

/// Something that is wrong with a kept upper layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Path in the upper layer.
    pub path: Vec<u8>,
    /// What.
    pub what: Wrong,
}

/// What can be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wrong {
    /// The mark's bytes make no sense.
    Mark,
    /// The image has no such directory any more.
    LowerGone,
    /// Not a kind of file that the server makes.
    Kind,
    /// Chunks do not match their checksums, or the disk does not give them.
    Content {
        /// Offset of the first.
        first: u64,
        /// How many.
        chunks: u64,
    },
    /// It cannot be read.
    Unreadable(i32),
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}: ", String::from_utf8_lossy(&self.path))?;
        match self.what {
            Wrong::Mark => f.write_str(
                "its mark is damaged: owner, number and, of a directory, what the image has below are lost; programs get EIO for it",
            ),
            Wrong::LowerGone => f.write_str(
                "the image has the directory no more that it is merged with: what was only there is not seen",
            ),
            Wrong::Kind => f.write_str("a device, which the server never makes: it is not shown"),
            Wrong::Content { first, chunks } => write!(
                f,
                "its content is damaged ({chunks} × {} KiB, from byte {first} on): programs get EIO there; replace the file, and test the disk",
                CHUNK >> 10
            ),
            Wrong::Unreadable(errno) => {
                write!(f, "cannot be read: {}", std::io::Error::from_raw_os_error(errno))
            }
        }
    }
}

/// What a check found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Objects looked at.
    pub objects: u64,
    /// Whiteouts.
    pub whiteouts: u64,
    /// What is wrong, the first [`MAX_FINDINGS`].
    pub findings: Vec<Finding>,
    /// How much is wrong.
    pub wrong: u64,
}

impl Recovered {
    fn add(&mut self, path: &[u8], what: Wrong) {
        self.wrong += 1;
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push(Finding { path: path.to_vec(), what });
        }
    }
}

/// A directory that is still to be looked at. A parent stays open as long as one of its children waits.
struct Pending {
    parent: Arc<OwnedFd>,
    name: CString,
    path: Vec<u8>,
}

impl HostTree {
    /// Whether an object of an upper layer may have a mark that this server has not read: what it has read, made or
    /// taken over has a number.
    pub(super) fn is_unread(&self, region: usize, status: &Status) -> bool {
        self.keeps_marks(region)
            && matches!(status.mode & libc::S_IFMT, libc::S_IFDIR | libc::S_IFREG)
            && !self.table().has_number(region, Key::from(status))
    }

    /// Reads an object's mark if that is still to be done. The caller holds the lock of the directory where it was
    /// found, so nobody is making it.
    pub(super) fn meet(&self, region: usize, fd: BorrowedFd<'_>, status: &Status) -> Result<()> {
        if self.is_unread(region, status) {
            // It may be met by two names at once, and be changed by the first before the second has applied its mark.
            let _alone = lock(&self.reading_mark);
            if self.is_unread(region, status) {
                self.read_mark(region, fd, status)?;
            }
        }
        Ok(())
    }

    /// Looks at all of a region's upper layer.
    pub(super) fn check_region(&self, region: usize, found: &mut Recovered) -> Result<()> {
        let root = self.regions.get(region).ok_or(libc::EINVAL)?.root;
        let fd = self.descriptor_of(root.number, Side::Upper)?;
        let mut pending = Vec::new();
        self.check_directory(region, &fd, &[], &mut pending, found)?;
        while let Some(Pending { parent, name, path }) = pending.pop() {
            let fd = match hostfile::path_at(parent.as_fd(), &name) {
                Ok(fd) => Arc::new(fd),
                // Programs go on during a check.
                Err(error) if error.errno == libc::ENOENT => continue,
                Err(error) => {
                    found.add(&path, Wrong::Unreadable(error.errno));
                    continue;
                }
            };
            drop(parent);
            if let Err(errno) = self.check_directory(region, &fd, &path, &mut pending, found) {
                found.add(&path, Wrong::Unreadable(errno));
            }
        }
        Ok(())
    }

    fn check_directory(
        &self,
        region: usize,
        directory: &Arc<OwnedFd>,
        path: &[u8],
        pending: &mut Vec<Pending>,
        found: &mut Recovered,
    ) -> Result<()> {
        for child in children(directory.as_fd())? {
            let Child { name, fd, status } = child?;
            let separator: &[u8] = if path.is_empty() { b"" } else { b"/" };
            let path = [path, separator, name.as_bytes()].concat();
            found.objects += 1;
            if marks::is_whiteout(&status) {
                found.whiteouts += 1;
                continue;
            }
            match status.mode & libc::S_IFMT {
                libc::S_IFDIR | libc::S_IFREG => {}
                libc::S_IFCHR | libc::S_IFBLK => {
                    found.add(&path, Wrong::Kind);
                    continue;
                }
                _ => continue,
            }
            let is_file = status.mode & libc::S_IFMT == libc::S_IFREG;
            let verified = self.checksums().filter(|_| is_file).map(|checksums| {
                let damaged = checksums.scrub(fd.as_fd(), &status);
                let wrong =
                    damaged.map(|it| it.map(|(first, chunks)| Wrong::Content { first, chunks }));
                // The server may have revoked them since they were read.
                let is_stale = !matches!(wrong, Ok(None)) && !checksums.are_still_logged(&status);
                if is_stale { Ok(None) } else { wrong }
            });
            for wrong in verified.into_iter().chain([self.read_mark(region, fd.as_fd(), &status)]) {
                if let Some(wrong) = wrong.unwrap_or_else(|errno| Some(Wrong::Unreadable(errno))) {
                    found.add(&path, wrong);
                }
            }
            if status.mode & libc::S_IFMT == libc::S_IFDIR {
                pending.push(Pending { parent: Arc::clone(directory), name, path });
            }
        }
        Ok(())
    }

    /// Takes over what an object's mark says; what is wrong with it.
    fn read_mark(
        &self,
        region: usize,
        fd: BorrowedFd<'_>,
        status: &Status,
    ) -> Result<Option<Wrong>> {
        let key = Key::from(status);
        let mark = match Mark::read(fd) {
            Err(libc::EIO) => {
                write(&self.damaged).insert(key);
                return Ok(Some(Wrong::Mark));
            }
            mark => mark?,
        };
        let partner = mark.lower.map(|path| self.lower_at(region, &path)).transpose()?;
        if let Some(Some(lower)) = &partner {
            self.note_partner(&key, Some(lower));
            write(&self.partners).insert(key, lower.clone());
        }
        if let Some((uid, gid, mode)) = mark.owner {
            let kept = Override { uid, gid, mode };
            self.note_override(&key, Some(&kept));
            write(&self.overrides).insert(key, kept);
        }
        // Last: from here on others take it for read.
        let mut table = self.table();
        let number = mark.number.unwrap_or_else(|| table.number(region, key));
        table.know_number(region, key, number);
        Ok((partner == Some(None)).then_some(Wrong::LowerGone))
    }

    /// The directory of a region's lower layer at a path.
    fn lower_at(&self, region: usize, path: &[u8]) -> Result<Option<Lower>> {
        if region == places::REGION
            && let Some(place) = self.places.covered(path)
        {
            return Ok(Some(place));
        }
        let found = match self.below_at(region, path) {
            // What passes must not be taken for a directory that is gone.
            Err(errno @ (libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EIO)) => {
                return Err(errno);
            }
            found => found.ok().flatten(),
        };
        let Some(found) = found.filter(|it| it.status.mode & libc::S_IFMT == libc::S_IFDIR) else {
            return Ok(None);
        };
        if found.lower.path.as_bytes() != path {
            // The way to a shared folder led through a directory that shows nothing of the host.
            return Ok(places::lower(path, true).filter(|_| region == places::REGION));
        }
        Ok(Some(found.lower))
    }
}

/// Removes everything in a folder.
pub(super) fn empty(folder: BorrowedFd<'_>) -> Result<()> {
    empty_but(folder, |_| false)
}

/// Removes everything in a folder but some of its names.
pub(super) fn empty_but(folder: BorrowedFd<'_>, keeps: fn(&[u8]) -> bool) -> Result<()> {
    empty_below(folder, keeps, MAX_DEPTH)
}

fn empty_below(folder: BorrowedFd<'_>, keeps: fn(&[u8]) -> bool, depth: usize) -> Result<()> {
    let open = hostfile::reopen(folder, libc::O_RDONLY | libc::O_DIRECTORY).map_err(errno)?;
    let entries = hostfile::entries(open.as_fd(), super::listing::MAX_LISTING).map_err(errno)?;
    for entry in entries.into_iter().filter(|entry| !keeps(&entry.name)) {
        let name = c_name(&entry.name)?;
        let status = hostfile::status_at(folder, &name).map_err(errno)?;
        let directory = status.mode & libc::S_IFMT == libc::S_IFDIR;
        if directory {
            let depth = depth.checked_sub(1).ok_or(libc::ELOOP)?;
            let below = hostfile::path_at(folder, &name).map_err(errno)?;
            empty_below(below.as_fd(), |_| false, depth)?;
        }
        hostfile::unlink_at(folder, &name, directory).map_err(errno)?;
    }
    Ok(())
}
