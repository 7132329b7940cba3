//! Whether the process is getting short of descriptors.
//!
//! A tree keeps many that it could open again, and shares the limit with other trees, links, pipes and sockets. Nothing
//! needs to be counted for that: a new descriptor has the lowest free number (`open(2)`), so all below it are in use.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::LazyLock;

/// A daemon raises its limit before it serves anything.
static LIMIT: LazyLock<u64> = LazyLock::new(|| {
    dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, None).map_or(u64::MAX, |(soft, _)| soft)
});

/// What is to be given up, each with all before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shortage {
    None,
    /// Half of all are in use: the descriptors of objects, which only save a search.
    Paths,
    /// Three quarters: those of files that are open for reading. One that the host removes or renames afterwards is lost.
    Readers,
}

impl Shortage {
    /// As a descriptor tells it that was opened just now.
    pub(super) fn after(fd: &OwnedFd) -> Shortage {
        match u64::from(fd.as_raw_fd().unsigned_abs()) * 4 / *LIMIT {
            0 | 1 => Shortage::None,
            2 => Shortage::Paths,
            _ => Shortage::Readers,
        }
    }
}

/// Whether a tree with so many open files must leave the last eighth of all descriptors to others; `any` is one.
pub(super) fn is_greedy(open: usize, any: &OwnedFd) -> bool {
    let is_spare = |fd: OwnedFd| u64::from(fd.as_raw_fd().unsigned_abs()) < *LIMIT - *LIMIT / 8;
    open as u64 > *LIMIT / 16 && !any.try_clone().is_ok_and(is_spare)
}
