//! Shortens a pause: a second snapshot into the same copy skips unchanged files, and compares others without hashing.
//!
//! The first snapshot records the inode and `ctime` of each path whose file was at rest. Files with several names are
//! left out, because the copy links those by what it has seen in the same run.

use crate::folder::{self, Folder, kind};
use dvs_api::sync::lock;
use dvs_sys::hostfile::{self, Status};
use std::collections::HashMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::Result;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Mutex;

/// Further files are compared again. So many take 35 MB.
const MAX_FILES: usize = 1_500_000;
/// These update `ctime` at the first store to a clean page of a mapping. tmpfs does not.
const FILE_SYSTEMS: [i64; 3] =
    [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC, libc::BTRFS_SUPER_MAGIC];
/// Stands for a path that has had several contents.
const CHANGED: u64 = 0;

/// What two snapshots of one folder into one copy have in common.
#[derive(Debug, Default)]
pub struct Unchanged {
    hasher: RandomState,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    New,
    /// With the time from which a `ctime` is too recent: a write may still be running.
    Recording(Files, (i64, u32)),
    /// With the copy.
    Recorded(Files, Folder),
    Unusable,
}

/// Hashes of a path, and of its file's identity.
type Files = HashMap<u64, u64>;

impl Unchanged {
    /// A snapshot begins.
    pub(super) fn begin(&self, source: &File, since: (i64, u32)) -> Result<()> {
        let mut state = lock(&self.state);
        if matches!(*state, State::New) {
            *state = State::Unusable;
            if FILE_SYSTEMS.contains(&hostfile::file_system(source.as_fd())?.magic.cast_signed()) {
                // Makes all mapped pages clean.
                hostfile::sync_file_system(source.as_fd())?;
                *state = State::Recording(Files::new(), since);
            }
        }
        Ok(())
    }

    /// A snapshot has filled `copy`. Its records are dropped if it `had_reports`, whose changes bypass them.
    pub(super) fn end(&self, copy: &Path, had_reports: bool) {
        let mut state = lock(&self.state);
        let files = match std::mem::take(&mut *state) {
            State::Recording(files, _) if !had_reports => files,
            _ => Files::new(),
        };
        *state = Folder::open(copy).map_or(State::Unusable, |copy| State::Recorded(files, copy));
    }

    /// Whether an earlier snapshot has filled the copy.
    pub(crate) fn has_copy(&self) -> bool {
        matches!(*lock(&self.state), State::Recorded(..))
    }

    /// Opens a regular file of that copy.
    pub(crate) fn open_copy(&self, path: &[u8]) -> Result<File> {
        let State::Recorded(_, copy) = &*lock(&self.state) else { return Err(folder::absent()) };
        folder::open(copy.resolve(path)?.as_fd(), libc::O_RDONLY)
    }

    fn identity(&self, status: &Status) -> Option<u64> {
        (kind(status) == libc::S_IFREG && status.links == 1)
            .then(|| self.hasher.hash_one((status.inode, status.born, status.changed, status.size)))
    }

    /// The copy is about to get attributes or content from this object.
    pub(crate) fn record(&self, path: &[u8], object: Option<BorrowedFd<'_>>) {
        let State::Recording(files, since) = &mut *lock(&self.state) else { return };
        let status =
            object.and_then(|fd| hostfile::status(fd).ok()).filter(|it| it.changed < *since);
        let (key, identity) = (
            self.hasher.hash_one(path),
            status.and_then(|it| self.identity(&it)).unwrap_or(CHANGED),
        );
        if let Some(known) = files.get_mut(&key) {
            *known = if *known == identity { identity } else { CHANGED };
        } else if files.len() < MAX_FILES {
            files.insert(key, identity);
        }
    }

    /// Whether the copy has the file that is at this path of the source.
    pub(crate) fn contains(&self, source: &Folder, path: &[u8]) -> bool {
        let State::Recorded(files, copy) = &*lock(&self.state) else { return false };
        let status = |folder: &Folder| hostfile::status(folder.resolve(path).ok()?.as_fd()).ok();
        let is_same = || {
            let known = files.get(&self.hasher.hash_one(path)).filter(|it| **it != CHANGED)?;
            let (ours, theirs) = (status(source)?, status(copy)?);
            Some(
                self.identity(&ours)? == *known
                    && (ours.size, ours.modified) == (theirs.size, theirs.modified),
            )
        };
        is_same() == Some(true)
    }
}
