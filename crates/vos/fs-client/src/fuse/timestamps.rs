//! Makes `stat` show the stores of this node's mappings.
//!
//! A store changes a file's timestamps when it is written back, and the kernel reports neither `mmap` nor stores. So
//! it may not cache the attributes of a file that could have dirty pages. When it asks for them, the processes'
//! mappings are scanned, and a file that is mapped for writing is written back first.
//!
//! Scans are rate-limited, because a database calls `fstat` in every transaction. Above the limit, the file is written
//! back without a scan.

use super::serve::Session;
use crate::growth::Growth;
use dvs_fs::messages::InodeId;
use dvs_sys::clock::thread_cpu_time;
use std::time::{Duration, Instant};

/// Scans use at most one part in so many of a core.
const SHARE: u32 = 20;
/// The CPU time that scans can use at once after a pause.
const BURST: Duration = Duration::from_millis(50);

/// The rate limit of scans. Pure.
#[derive(Debug, Default)]
pub(super) struct Scans {
    /// When the whole burst is available again.
    refilled_at: Option<Instant>,
}

impl Scans {
    fn is_allowed(&self, now: Instant) -> bool {
        self.refilled_at.is_none_or(|at| at <= now + BURST * SHARE)
    }

    fn record(&mut self, now: Instant, cost: Duration) {
        self.refilled_at = Some(self.refilled_at.map_or(now, |at| at.max(now)) + cost * SHARE);
    }
}

impl Session {
    /// Whether a mapping on this node could have stored to a file without a request.
    pub(super) fn may_be_dirty(&self, inode: InodeId) -> bool {
        self.is_mappable(inode)
            && (self.writes_through_pages(libc::O_RDWR.cast_unsigned())
                || !self.caches_with(inode, &(0..u64::MAX)).is_empty())
    }

    /// Shortens the time for which the kernel may cache a file's attributes.
    pub(super) fn limit_attribute_timeout(&self, inode: InodeId, timeout: Duration) -> Duration {
        if timeout.is_zero() || self.may_be_dirty(inode) { Duration::ZERO } else { timeout }
    }

    /// Invalidates the kernel's attributes of a file that it knows, if it can have dirty pages from now on.
    pub(super) fn expect_stores(&self, inode: InodeId) {
        if self.may_be_dirty(inode) {
            self.client.invalidators().iter().for_each(|kernel| kernel.attributes(inode));
        }
    }

    /// Updates a file's timestamps for the stores of this node. True if that took a write-back, after which the kernel
    /// passes the pending reply to its caller, but does not store it.
    pub(super) fn write_back_for_stat(&self, inode: InodeId) -> bool {
        let is_needed = self.may_be_dirty(inode) && self.may_be_mapped_for_writing(inode);
        if is_needed {
            self.client.write_back_mapped(inode);
        }
        is_needed
    }

    /// Gives the kernel the size in such a reply, or a mapping of that size would get `SIGBUS` beyond the old one.
    pub(super) fn notify_size(&self, node: u64, growth: Growth) {
        if !self.alone && self.node(node, |node| node.tail.needs_notification()) == Ok(true) {
            self.client.raise_size(self.client.invalidators(), growth);
        }
    }

    fn may_be_mapped_for_writing(&self, inode: InodeId) -> bool {
        if !self.scans.lock().unwrap().is_allowed(Instant::now()) {
            return true;
        }
        // Without the lock: the scan can wait for a page fault, which another thread serves.
        let began = thread_cpu_time();
        let is_mapped = self.hooks.mapped_for_writing().contains(&inode.number);
        self.scans.lock().unwrap().record(Instant::now(), thread_cpu_time().saturating_sub(began));
        is_mapped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_are_delayed_after_a_burst() {
        let (mut scans, now, cost) = (Scans::default(), Instant::now(), Duration::from_millis(1));
        scans.record(now, BURST);
        assert!(scans.is_allowed(now));
        scans.record(now, cost);
        assert!(!scans.is_allowed(now) && scans.is_allowed(now + cost * SHARE));

        let later = now + Duration::from_secs(60);
        scans.record(later, BURST + cost);
        assert!(!scans.is_allowed(later), "a long pause earns one burst");
    }
}
