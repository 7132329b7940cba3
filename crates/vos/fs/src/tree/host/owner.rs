//! Root's rights for the daemon of an ordinary user, over what that user owns in a shared folder.
//!
//! The programs are root, and act so: `tar` makes a read-only folder and then fills it. Their kernel has allowed that, and
//! they could change the mode anyway. So where the host refuses, the owner gets all rights for one system call.

use super::nodes::Record;
use super::{HostTree, Result, Upper};
use crate::config::IdMap;
use dvs_sys::hostfile;
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Held while a mode is not the true one. Several trees can share a folder.
static MODES: Mutex<()> = Mutex::new(());

impl HostTree {
    /// Keeps others from widening or restoring a mode in a region; `None`: nobody does there.
    pub(super) fn hold_modes(&self, region: usize) -> Option<MutexGuard<'static, ()>> {
        let region = &self.regions[region];
        (self.ids != IdMap::Identity && region.upper == Upper::Host && region.writable)
            .then(|| MODES.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Makes a call that needs rights on some objects of one region.
    pub(super) fn as_root<T>(
        &self,
        objects: &[&Record],
        call: impl Fn() -> Result<T>,
    ) -> Result<T> {
        match call() {
            Err(libc::EACCES) => {}
            done => return done,
        }
        let files: Vec<_> = objects.iter().filter_map(|it| self.descriptor(it).ok()).collect();
        let _modes =
            objects.first().and_then(|it| self.hold_modes(it.region)).ok_or(libc::EACCES)?;
        let mut widened = Vec::new();
        for file in files.iter().map(AsFd::as_fd) {
            let Ok(status) = hostfile::status(file) else { continue };
            let rights = if status.mode & libc::S_IFMT == libc::S_IFDIR { 0o700 } else { 0o600 };
            // `chmod` takes this bit from who is not in the group.
            let loses = status.mode & libc::S_ISGID != 0
                && status.gid != dvs_sys::process::effective_ids().1;
            let mode = status.mode & 0o7777;
            if mode & rights != rights && !loses && hostfile::set_mode(file, mode | rights).is_ok()
            {
                widened.push((file, mode));
            }
        }
        let done = call();
        for (file, mode) in widened {
            // It fails only if the host has taken the file away.
            let _ = hostfile::set_mode(file, mode);
        }
        done
    }
}
