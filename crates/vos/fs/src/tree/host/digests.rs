//! Digests of the files that the container has not changed: those of images and of copy-on-write shares.
//!
//! They are remembered only briefly, for the other nodes that start the same program. So no record of an earlier
//! container can outlive a change that the host's times do not show.

use super::HostTree;
use super::files::{lock, read_range};
use super::nodes::Side;
use super::resolve::errno;
use crate::digests::{BLOCK, Digests, MAX_FILE, MIN_AGE, SMALL_FILE, SPAN, digest};
use crate::messages::InodeId;
use crate::tree::{Caller, FileToken, Found, Life, Result};
use dvs_sys::hostfile::{self, Status};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, OnceLock};

/// Most spans that are remembered: at most 8 MiB of digests.
const MAX_SPANS: usize = 8192;
/// Seconds after which all are forgotten.
const MAX_AGE: i64 = 30;

/// Device, inode number, size, change time and span.
type Key = (u64, u64, u64, (i64, u32), u32);
type Spans = HashMap<Key, Arc<OnceLock<Result<Digests>>>>;

/// Recent digests, and since when they are collected.
#[derive(Debug, Default)]
pub(super) struct RecentDigests(Mutex<(i64, Spans)>);

impl RecentDigests {
    /// The remembered digests of a span, or new ones from the descriptor that `open` gives.
    fn get(
        &self,
        now: i64,
        (status, span): (&Status, u32),
        open: impl FnOnce() -> Result<Arc<OwnedFd>>,
    ) -> Result<Digests> {
        let mut recent = lock(&self.0);
        if recent.1.len() >= MAX_SPANS || !(recent.0..recent.0 + MAX_AGE).contains(&now) {
            *recent = (now, Spans::new());
        }
        let key = (status.device, status.inode, status.size, status.changed, span);
        let entry = Arc::clone(recent.1.entry(key).or_default());
        drop(recent);
        entry.get_or_init(|| hash_span(&*open()?, span, status.size)).clone()
    }
}

fn hash_span(fd: &OwnedFd, span: u32, size: u64) -> Result<Digests> {
    let start = u64::from(span) * SPAN;
    let block = |offset: u64| {
        let length = (size - offset).min(BLOCK as u64) as usize;
        read_range(fd.as_fd(), offset, length).map(|bytes| digest(&bytes))
    };
    let blocks =
        (start..size.min(start + SPAN)).step_by(BLOCK).map(block).collect::<Result<_>>()?;
    Ok(Digests { blocks, path: dvs_sys::task::target(fd).unwrap_or_default() })
}

impl HostTree {
    /// The state of a file that has digests. What not everybody may read stays off the disks of other hosts.
    fn storable(&self, now: i64, inode: InodeId, fd: &OwnedFd) -> Result<(Found, Status)> {
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        let record = self.record(inode)?;
        let found = self.found_without_acls(&record, fd.as_fd(), &status);
        let is_public = found.attributes.mode & libc::S_IROTH != 0;
        let is_settled = record.side() == Side::Lower && status.changed.0 + MIN_AGE < now;
        // What the server generates, such as `/etc/hosts`, belongs to this container alone.
        let is_storable = record.kind == libc::S_IFREG
            && status.size <= MAX_FILE
            && self.placed(&record).is_none();
        (is_public && is_settled && is_storable).then_some((found, status)).ok_or(libc::EOPNOTSUPP)
    }

    /// Implements [`crate::tree::Tree::digests`].
    pub(super) fn span_digests(
        &self,
        caller: &Caller,
        file: FileToken,
        span: u32,
    ) -> Result<Digests> {
        let (file, now) = (self.file(file)?, caller.now.seconds);
        let fd = self.file_descriptor(&file)?;
        let (_, status) = self.storable(now, file.inode, &fd)?;
        self.digests.get(now, (&status, span), || Ok(fd))
    }

    /// Implements [`crate::tree::Tree::image_digests`].
    pub(super) fn small_file_digests(
        &self,
        caller: &Caller,
        inode: InodeId,
    ) -> Result<(Found, Digests)> {
        let (path, now) = (self.descriptor(&self.record(inode)?)?, caller.now.seconds);
        let (found, status) = self.storable(now, inode, &path)?;
        if found.life != Life::Image || status.size > SMALL_FILE {
            return Err(libc::EOPNOTSUPP);
        }
        let open = || hostfile::reopen(path.as_fd(), libc::O_RDONLY).map(Arc::new).map_err(errno);
        Ok((found, self.digests.get(now, (&status, 0), open)?))
    }
}
