//! Makes `stat` show the stores of this node's mappings.
//!
//! A store changes a file's timestamps when it is written back, and the kernel reports neither `mmap` nor stores. So
//! it may not cache the attributes of a file that could have dirty pages. When it asks for them, the processes'
//! mappings are scanned, and a file that is mapped for writing is written back first.
//!
//! Scans are rate-limited, because a database calls `fstat` in every transaction. Above the limit, the file is written
//! back without a scan, unless the same thread has asked for it since the last one. That scan's result is used then.

use super::serve::Session;
use dvs_fs::messages::InodeId;
use dvs_sys::clock::thread_cpu_time;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Scans use at most one part in so many of a core.
const SHARE: u32 = 20;
/// The CPU time that scans can use at once after a pause.
const BURST: Duration = Duration::from_millis(50);

/// The result of the last scan, and the rate limit. Pure.
#[derive(Debug, Default)]
pub(super) struct Scans {
    mapped: BTreeSet<u64>,
    /// The threads and files of the `stat` calls since then.
    asked: BTreeSet<(u32, u64)>,
    /// When the whole burst is available again.
    refilled_at: Option<Instant>,
}

impl Scans {
    fn is_allowed(&self, now: Instant) -> bool {
        self.refilled_at.is_none_or(|at| at <= now + BURST * SHARE)
    }

    /// Whether to write a file back for a thread, without a new scan.
    fn may_be_mapped(&mut self, thread: u32, inode: u64) -> bool {
        self.asked.insert((thread, inode)) || self.mapped.contains(&inode)
    }

    fn record(&mut self, now: Instant, cost: Duration, mapped: BTreeSet<u64>) {
        self.mapped = mapped;
        self.asked.clear();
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

    /// Updates a file's timestamps for the stores of this node.
    pub(super) fn write_back_for_stat(&self, thread: u32, inode: InodeId) {
        if self.may_be_dirty(inode) && self.may_be_mapped_for_writing(thread, inode) {
            self.client.write_back_mapped(inode);
        }
    }

    fn may_be_mapped_for_writing(&self, thread: u32, inode: InodeId) -> bool {
        let mut scans = self.scans.lock().unwrap();
        if !scans.is_allowed(Instant::now()) {
            return scans.may_be_mapped(thread, inode.number);
        }
        // The scan can wait for a page fault, which another thread serves.
        drop(scans);
        let began = thread_cpu_time();
        let mapped = self.hooks.mapped_for_writing();
        let is_mapped = mapped.contains(&inode.number);
        let mut scans = self.scans.lock().unwrap();
        scans.record(Instant::now(), thread_cpu_time().saturating_sub(began), mapped);
        scans.asked.insert((thread, inode.number));
        is_mapped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_are_delayed_after_a_burst() {
        let (mut scans, now, cost) = (Scans::default(), Instant::now(), Duration::from_millis(1));
        scans.record(now, BURST, BTreeSet::new());
        assert!(scans.is_allowed(now));
        scans.record(now, cost, BTreeSet::from([2]));
        let calls = [(7, 1), (7, 1), (8, 1), (7, 2), (7, 2)];
        let written_back = calls.map(|(thread, inode)| scans.may_be_mapped(thread, inode));
        assert_eq!(written_back, [true, false, true, true, true]);
        assert!(!scans.is_allowed(now) && scans.is_allowed(now + cost * SHARE));

        let later = now + Duration::from_secs(60);
        scans.record(later, BURST + cost, BTreeSet::new());
        assert!(!scans.is_allowed(later), "a long pause earns one burst");
    }
}
