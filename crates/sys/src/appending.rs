//! Appends to a file that a FUSE mount of this same process may serve.
//!
//! FUSE does not pass `RWF_APPEND` on, so the mount asks here whether the writing thread is appending.

use crate::error::Result;
use crate::{hostfile, process};
use std::os::fd::BorrowedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

fn threads() -> MutexGuard<'static, Vec<u32>> {
    static THREADS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    THREADS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// As [`hostfile::append`].
///
/// # Errors
/// As `pwritev2(2)`.
pub fn append(fd: BorrowedFd<'_>, data: &[u8]) -> Result<usize> {
    let thread = process::thread_id();
    threads().push(thread);
    let written = hostfile::append(fd, data);
    threads().retain(|other| *other != thread);
    written
}

/// Whether this thread is in [`append`].
#[must_use]
pub fn is_appending(thread: u32) -> bool {
    threads().contains(&thread)
}
