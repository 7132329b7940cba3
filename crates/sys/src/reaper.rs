//! The binary of the reaper, which forwards the signals of pid 1 (see `reaper/reaper.rs`).

use crate::error::Result;
use crate::process::pidfd_queue_signal;
use crate::untrapped::Sender;
use std::os::fd::{BorrowedFd, OwnedFd};

const BINARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/reaper"));
const TARGET_SIGNAL: i32 = 64;

/// The binary in a sealed memfd.
///
/// # Errors
/// What `memfd_create`, `write` and `F_ADD_SEALS` say.
pub fn sealed() -> Result<OwnedFd> {
    crate::ghost::seal(c"init", BINARY)
}

/// Names the process that gets the reaper's signals, by its pid in the container. Only the first call counts.
///
/// # Errors
/// `EAGAIN` where as many signals wait as its user may have; `ESRCH`.
pub fn set_target(reaper: BorrowedFd<'_>, pid: u32) -> Result<()> {
    let sender = Sender { code: libc::SI_QUEUE, pid: 0, uid: 0, value: pid.into() };
    pidfd_queue_signal(reaper, TARGET_SIGNAL, &sender)
}
