//! Appends and positioned I/O on a file that a FUSE mount of this same process may serve.
//!
//! FUSE does not pass `RWF_APPEND` on, nor whether a call names its offset. A rootless daemon cannot read its own
//! threads' calls from `/proc`, so the mount asks here.

use crate::error::Result;
use crate::{hostfile, process};
use std::os::fd::BorrowedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The threads that are in such a call, and whether it appends.
fn threads() -> MutexGuard<'static, Vec<(u32, bool)>> {
    static THREADS: Mutex<Vec<(u32, bool)>> = Mutex::new(Vec::new());
    THREADS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn announced<T>(appends: bool, call: impl FnOnce() -> T) -> T {
    let thread = process::thread_id();
    threads().push((thread, appends));
    let result = call();
    threads().retain(|other| other.0 != thread);
    result
}

/// Runs a `pread` or `pwrite`.
pub fn at_offset<T>(call: impl FnOnce() -> T) -> T {
    announced(false, call)
}

/// Whether this thread is in [`at_offset`] or [`append`], which leave the file's offset alone.
#[must_use]
pub fn names_offset(thread: u32) -> bool {
    threads().iter().any(|it| it.0 == thread)
}

/// As [`hostfile::append`].
///
/// # Errors
/// As `pwritev2(2)`.
pub fn append(fd: BorrowedFd<'_>, data: &[u8]) -> Result<usize> {
    announced(true, || hostfile::append(fd, data))
}

/// Whether this thread is in [`append`].
#[must_use]
pub fn is_appending(thread: u32) -> bool {
    threads().contains(&(thread, true))
}
