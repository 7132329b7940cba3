//! The copies whose disks have failed to store data, as far as this process has seen.
//!
//! The kernel reports such an error once, and keeps the lost data in its cache, where a comparison would find it. So a
//! backup with an error acknowledges nothing more, and its daemon replaces it.

use dvs_api::sync::lock;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fmt, io};

/// The error may come from a background flush that outlives its stream.
static FAILED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

#[derive(Debug)]
struct FailedSync(io::Error);

impl fmt::Display for FailedSync {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&dvs_api::error::reason(&self.0))
    }
}

impl std::error::Error for FailedSync {}

/// Marks the error of a sync. Even `ENOSPC` means lost data there, as on a thin disk.
pub(crate) fn failed_sync(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), FailedSync(error))
}

/// Whether an error means that the disk may have lost data, and has not merely refused a change.
pub(crate) fn is_loss(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EIO)
        || error.get_ref().is_some_and(|it| it.is::<FailedSync>())
}

pub(crate) fn record(folder: &Path, error: &io::Error) {
    if lock(&FAILED).insert(folder.into()) {
        log::error!("the disk has lost writes to the copy in {}: {error}", folder.display());
    }
}

/// Whether the copy in this folder may lack data that it has acknowledged.
#[must_use]
pub fn has_failed(folder: &Path) -> bool {
    lock(&FAILED).contains(folder)
}

/// The files of the copy have been deleted.
pub fn clear(folder: &Path) {
    lock(&FAILED).remove(folder);
}
