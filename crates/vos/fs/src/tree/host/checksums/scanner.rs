//! Computing checksums in the background, for the files that have come to rest.

use super::{Checksums, FileId, LOG, Sums, cut, os_error};
use crate::tree::Result;
use crate::tree::host::resolve::errno;
use crate::tree::host::walk::{Child, open_quietly, walk};
use dvs_sys::{clock, hostfile};
use std::collections::HashSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// A file rests when it has not changed for so long: the kernel writes it back then anyway (`dirty_expire_centisecs`).
const REST: Duration = Duration::from_secs(30);
/// The pause after a scan is so many times as long as the scan, or [`REST`].
const PAUSE_FACTOR: u32 = 50;

impl Checksums {
    /// Scans on a thread of its own whenever files have changed, until [`Checksums::stop_scanning`].
    pub(crate) fn start_scanning(self: &Arc<Self>) {
        let own = Arc::clone(self);
        let started = std::thread::Builder::new().name("fs-checksums".into()).spawn(move || {
            let mut pause = REST;
            while own.wait_for_work(pause) {
                let begun = Instant::now();
                if let Err(errno) = own.scan(REST) {
                    log::debug!("{}: a scan has ended with errno {errno}", own.folder.display());
                }
                pause = REST.max(begun.elapsed() * PAUSE_FACTOR);
            }
        });
        if let Err(error) = started {
            log::warn!("no thread to compute checksums: {error}");
        }
    }

    /// When this returns the scanner writes nothing any more.
    pub(crate) fn stop_scanning(&self) {
        let mut state = self.state();
        (state.ended, state.scanning) = (true, None);
        self.changed.notify_all();
    }

    /// Some file may lack checksums.
    pub(crate) fn expect_work(&self) {
        if std::mem::take(&mut self.state().complete) {
            self.changed.notify_all();
        }
    }

    /// False at the end.
    fn wait_for_work(&self, pause: Duration) -> bool {
        let state = self.changed.wait_while(self.state(), |state| state.complete && !state.ended);
        let state = state.unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_timeout_while(state, pause, |state| !state.ended);
        !waited.unwrap_or_else(PoisonError::into_inner).0.ended
    }

    /// Gives checksums to the files that lack them and have not changed for `rest`, and forgets those that are gone.
    pub(crate) fn scan(&self, rest: Duration) -> Result<()> {
        self.state().complete = true;
        let now = clock::real() / 1_000_000_000;
        let mut seen = HashSet::new();
        walk(File::open(&self.folder).map_err(os_error)?.as_fd(), |child| {
            if self.state().ended {
                return Err(libc::ECANCELED);
            }
            if child.kind() != libc::S_IFREG || child.status.size == 0 || self.is_log(child) {
                return Ok(());
            }
            if self.of(&child.status).is_none() {
                if now.abs_diff(child.status.changed.0) < rest.as_secs() {
                    self.expect_work();
                } else if let Err(errno) = self.scan_file(child) {
                    log::warn!("no checksums for {:?}: errno {errno}", child.name);
                }
            }
            seen.extend(Some(FileId::from(&child.status)).filter(|file| self.has(*file)));
            Ok(())
        })?;
        let mut state = self.state();
        if state.ended || state.ledger.length() == 0 {
            return Ok(());
        }
        self.write(&mut state, |ledger, log| {
            let Some(new) = ledger.compact(|file| seen.contains(file)) else { return Ok(()) };
            cut(log, 0)?;
            log.write_all_at(&new, 0)
        })
    }

    fn is_log(&self, child: &Child) -> bool {
        child.name.as_bytes() == LOG.as_bytes()
            && self.folder.join(LOG).metadata().is_ok_and(|log| log.ino() == child.status.inode)
    }

    fn scan_file(&self, child: &Child) -> Result<()> {
        let id = FileId::from(&child.status);
        let mut state = self.state();
        let is_in_doubt = state.changing.contains(&id) || state.unsynced.contains_key(&Some(id));
        if state.ended || is_in_doubt || !state.ledger.has_room(child.status.size) {
            return Ok(());
        }
        state.scanning = Some(id);
        drop(state);
        let file = open_quietly(child.fd.as_fd())?;
        // A write that ended before this file was claimed may have changed its size.
        if hostfile::status(file.as_fd()).map_err(errno)?.size != child.status.size {
            return Ok(());
        }
        let synced = hostfile::sync(file.as_fd(), true).map_err(errno);
        synced.inspect_err(|errno| self.note_unsynced(id, *errno))?;
        let sums = Sums::compute(file.as_fd(), &child.status, || self.state().scanning.is_some())?;
        let mut state = self.state();
        match state.scanning.take() {
            Some(_) => self.record(&mut state, id, Some(sums)),
            None => Ok(()),
        }
    }
}
