//! Kills pid 1 when the keeper has been killed.
//!
//! A pid 1 that runs guest code can lose its parent-death signal, for example by changing its user.

use super::{BuildError, Step};
use crate::init::close_all_but;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::process::{self, CloneOptions, SingleThreaded};
use std::os::fd::{AsFd, BorrowedFd};

/// Forks the watchdog from the keeper. It ends with pid 1.
pub(super) fn start(alone: SingleThreaded, init: BorrowedFd<'_>) -> Result<(), BuildError> {
    let keeper = process::pidfd_open(process::id()).step("name the keeper")?;
    let forked = process::fork(alone, CloneOptions::default(), |forked| {
        let _ = process::set_name(c"dvs-watchdog");
        if close_all_but(forked, &[keeper.as_fd(), init]).is_ok() {
            let mut entries = [Poll::readable(keeper.as_fd()), Poll::readable(init)];
            while descriptor::poll(&mut entries, None) == Ok(0) {}
        }
        let _ = process::pidfd_send_signal(init, libc::SIGKILL);
        0
    });
    forked.map(drop).step("start the watchdog")
}
