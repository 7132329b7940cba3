//! Checksums of the files of a kept tree, so that what the disk has spoilt is an error and not wrong data.
//!
//! Files are written in place, so a chunk and its checksum cannot change in one step. Therefore only files at rest have
//! checksums, which the [scanner] computes, and two orders hold across a power cut: content is durable before its
//! checksums are written, and they are durably revoked before it changes. Reading verifies whatever has them.

mod ledger;
mod scanner;
mod scrub;
mod sums;

#[cfg(test)]
pub(super) use ledger::with_other_files;
pub(super) use sums::{CHUNK, FileId, Sums};

use super::files::read_range;
use super::resolve::errno;
use crate::tree::Result;
use dvs_sys::hostfile::{self, Status};
use ledger::{Ledger, MAX_LOG};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// The log in a tree's folder; another format gets another name.
pub(super) const LOG: &str = "checksums-1";

/// Most files whose errors of write-back are kept apart.
pub(super) const MAX_UNSYNCED: usize = 4096;

/// See the module.
#[derive(Debug)]
pub(crate) struct Checksums {
    folder: PathBuf,
    state: Mutex<State>,
    /// Wakes the scanner.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    ledger: Ledger,
    /// Once something was written.
    log: Option<File>,
    /// A file for each change that is being made.
    changing: Vec<FileId>,
    /// The file that the scanner reads, until something changes it.
    scanning: Option<FileId>,
    /// Errors of the host's write-back that the scanner has met. The kernel tells each one once (`errseq_t`), so they are
    /// passed on to the `fsync` that would have got them; `None`: of a file for which there was no room here.
    unsynced: HashMap<Option<FileId>, i32>,
    /// The last scan has left nothing to do, and nothing has changed since.
    complete: bool,
    /// The folder may have another server by now.
    ended: bool,
}

/// A file's content may change while this lives.
#[must_use]
pub(super) struct Change<'a>(&'a Checksums, FileId);

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        if let Some(at) = state.changing.iter().position(|file| *file == self.1) {
            state.changing.swap_remove(at);
        }
        drop(state);
        self.0.expect_work();
    }
}

impl Checksums {
    /// Those of a tree's folder as they are now. Changes nothing there.
    pub(super) fn open(folder: &Path) -> io::Result<Checksums> {
        let mut log = Vec::new();
        match File::open(folder.join(LOG)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => {
                let file = file?;
                // A server may have died between writing a revocation and syncing it.
                file.sync_data()?;
                // Revocations are never refused, and are shorter than what they revoke.
                file.take(2 * MAX_LOG as u64).read_to_end(&mut log)?;
            }
        }
        let state = Mutex::new(State { ledger: Ledger::replay(&log), ..State::default() });
        Ok(Checksums { folder: folder.to_owned(), state, changed: Condvar::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a file has checksums, of whatever version.
    pub(super) fn has(&self, file: FileId) -> bool {
        self.state().ledger.get(file).is_some()
    }

    /// Those of a file as it is now.
    pub(super) fn of(&self, status: &Status) -> Option<Arc<Sums>> {
        self.state().ledger.get(status.into()).filter(|sums| sums.describe(status)).cloned()
    }

    /// Whether the log, which another process may be writing, says of a file what it said when it was opened.
    pub(super) fn are_still_logged(&self, status: &Status) -> bool {
        Checksums::open(&self.folder).map_or(true, |now| now.of(status) == self.of(status))
    }

    /// Reads from a file, verified if it has checksums; `EIO` if that part is damaged.
    pub(super) fn read(&self, file: BorrowedFd<'_>, offset: u64, length: usize) -> Result<Vec<u8>> {
        let current = || hostfile::status(file).map(|status| self.of(&status)).map_err(errno);
        if let Some(sums) = current()? {
            let data = sums.read(file, offset, length)?;
            // Else it was written to while it was read.
            if data.is_some() || current()?.is_some_and(|now| Arc::ptr_eq(&now, &sums)) {
                return data.ok_or(libc::EIO);
            }
        }
        read_range(file, offset, length)
    }

    /// Announces a change of a file's content. The first one after a rest waits for the disk.
    pub(super) fn change(&self, file: FileId) -> Result<Change<'_>> {
        let mut state = self.state();
        state.scanning.take_if(|scanned| *scanned == file);
        if state.ledger.get(file).is_some() {
            self.record(&mut state, file, None)?;
        }
        state.changing.push(file);
        Ok(Change(self, file))
    }

    /// Syncing a file has failed, and no program knows.
    pub(super) fn note_unsynced(&self, file: FileId, errno: i32) {
        let unsynced = &mut self.state().unsynced;
        unsynced.insert((unsynced.len() < MAX_UNSYNCED).then_some(file), errno);
    }

    /// A program syncs a file: what it has to be told.
    pub(super) fn tell_unsynced(&self, file: FileId) -> Result<()> {
        let unsynced = &mut self.state().unsynced;
        unsynced.remove(&Some(file)).or_else(|| unsynced.get(&None).copied()).map_or(Ok(()), Err)
    }

    /// Gives a copy the checksums of its original, so that damage that was copied is still known.
    pub(super) fn inherit(&self, copy: &Status, sums: &Sums) -> Result<()> {
        self.record(&mut self.state(), copy.into(), Some(sums.clone()))
    }

    fn record(&self, state: &mut State, file: FileId, sums: Option<Sums>) -> Result<()> {
        let revokes = sums.is_none();
        self.write(state, |ledger, log| {
            let end = ledger.length();
            log.write_all_at(&ledger.set(file, sums), end)?;
            if revokes { log.sync_data() } else { Ok(()) }
        })
    }

    /// Changes ledger and log. If that fails, as on a full disk, both are emptied: files must stay writable.
    fn write(
        &self,
        state: &mut State,
        change: impl FnOnce(&mut Ledger, &File) -> io::Result<()>,
    ) -> Result<()> {
        let log = match &mut state.log {
            Some(log) => log,
            unopened => {
                let log = File::options()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(self.folder.join(LOG))
                    .map_err(os_error)?;
                // Whole records behind a torn one must not come back.
                cut(&log, state.ledger.length()).map_err(os_error)?;
                unopened.insert(log)
            }
        };
        change(&mut state.ledger, log).or_else(|error| {
            log::warn!("{}: the checksums are given up: {error}", self.folder.display());
            state.ledger = Ledger::default();
            cut(log, 0).map_err(os_error)
        })
    }
}

fn cut(log: &File, length: u64) -> io::Result<()> {
    log.set_len(length)?;
    log.sync_data()
}

pub(super) fn os_error(error: io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}
