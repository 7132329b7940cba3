//! Digests of the files that the container has not changed: those of images and of copy-on-write shares.
//!
//! They are remembered only briefly, for the other nodes that start the same program. So no record of an earlier
//! container can outlive a change that the host's times do not show.

use super::HostTree;
use super::files::{lock, read_range};
use super::nodes::Side;
use super::resolve::errno;
use crate::digests::{BLOCK, Digest, Digests, MAX_FILE, MIN_AGE, SPAN, digest};
use crate::tree::{Caller, FileToken, Result};
use dvs_sys::hostfile::{self, Status};
use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, OnceLock};

/// Most spans that are remembered: 4 MiB of digests.
const MAX_SPANS: usize = 4096;
/// Seconds after which all are forgotten.
const MAX_AGE: i64 = 30;

/// Device, inode number, size, change time and span.
type Key = (u64, u64, u64, (i64, u32), u32);
type Spans = HashMap<Key, Arc<OnceLock<Result<Vec<Digest>>>>>;

/// Recent digests, and since when they are collected.
#[derive(Debug, Default)]
pub(super) struct Recent(Mutex<(i64, Spans)>);

fn hash_span(fd: BorrowedFd<'_>, span: u32, size: u64) -> Result<Vec<Digest>> {
    let start = u64::from(span) * SPAN;
    let block = |offset| read_range(fd, offset, BLOCK).map(|bytes| digest(&bytes));
    (start..size.min(start + SPAN)).step_by(BLOCK).map(block).collect()
}

/// What not everybody may read stays off the disks of other hosts.
fn may_be_stored(status: &Status, now: i64) -> bool {
    status.mode & libc::S_IROTH != 0 && status.size <= MAX_FILE && status.changed.0 + MIN_AGE < now
}

impl HostTree {
    /// Implements [`crate::tree::Tree::digests`].
    pub(super) fn span_digests(
        &self,
        caller: &Caller,
        file: FileToken,
        span: u32,
    ) -> Result<Digests> {
        let (file, now) = (self.file(file)?, caller.now.seconds);
        let fd = self.file_descriptor(&file)?;
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        let record = self.record(file.inode)?;
        let mode = self.found_with(&record, fd.as_fd(), &status).attributes.mode;
        if record.side() != Side::Lower || !may_be_stored(&Status { mode, ..status }, now) {
            return Err(libc::EOPNOTSUPP);
        }
        let mut recent = lock(&self.digests.0);
        if recent.1.len() >= MAX_SPANS || !(recent.0..recent.0 + MAX_AGE).contains(&now) {
            *recent = (now, Spans::new());
        }
        let key = (status.device, status.inode, status.size, status.changed, span);
        let entry = Arc::clone(recent.1.entry(key).or_default());
        drop(recent);
        let blocks = entry.get_or_init(|| hash_span(fd.as_fd(), span, status.size)).clone()?;
        Ok(Digests { blocks, path: dvs_sys::task::target(&*fd).unwrap_or_default() })
    }
}
