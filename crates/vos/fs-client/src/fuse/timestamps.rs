//! Makes `stat` show the stores of this node's mappings.
//!
//! A store changes a file's timestamps when it is written back, and the kernel reports neither `mmap` nor stores. So
//! it may not cache the attributes of a file that could have dirty pages. When it asks for them, the processes'
//! mappings are scanned, and a file that is mapped for writing is written back first.
//!
//! Scans are rate-limited, because a database calls `fstat` in every transaction. Above the limit the last scan's
//! result is used, so a new mapping is noticed only at the next one.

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
    /// When the whole burst is available again.
    refilled_at: Option<Instant>,
}

impl Scans {
    /// The time until the next scan is allowed.
    fn delay(&self, now: Instant) -> Duration {
        let debt = self.refilled_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        debt.saturating_sub(BURST * SHARE)
    }

    fn record(&mut self, now: Instant, cost: Duration, mapped: BTreeSet<u64>) {
        self.refilled_at = Some(self.refilled_at.map_or(now, |at| at.max(now)) + cost * SHARE);
        self.mapped = mapped;
    }

    /// How long the kernel may cache the attributes of a file that could have dirty pages.
    fn timeout(&self, now: Instant, inode: u64) -> Duration {
        if self.mapped.contains(&inode) { Duration::ZERO } else { self.delay(now) }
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
        if timeout.is_zero() || !self.may_be_dirty(inode) {
            return timeout;
        }
        timeout.min(self.scans.lock().unwrap().timeout(Instant::now(), inode.number))
    }

    /// Invalidates the kernel's attributes of a file that it knows, if it can have dirty pages from now on.
    pub(super) fn expect_stores(&self, inode: InodeId) {
        if self.may_be_dirty(inode) {
            self.client.invalidators().iter().for_each(|kernel| kernel.attributes(inode));
        }
    }

    /// Updates a file's timestamps for the stores of this node.
    pub(super) fn write_back_for_stat(&self, inode: InodeId) {
        if self.may_be_dirty(inode) && self.is_mapped_for_writing(inode) {
            self.client.write_back_mapped(inode);
        }
    }

    fn is_mapped_for_writing(&self, inode: InodeId) -> bool {
        let scans = self.scans.lock().unwrap();
        if !scans.delay(Instant::now()).is_zero() {
            return scans.mapped.contains(&inode.number);
        }
        // The scan can wait for a page fault, which another thread serves.
        drop(scans);
        let began = thread_cpu_time();
        let mapped = self.hooks.mapped_for_writing();
        let is_mapped = mapped.contains(&inode.number);
        let cost = thread_cpu_time().saturating_sub(began);
        self.scans.lock().unwrap().record(Instant::now(), cost, mapped);
        is_mapped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_are_delayed_after_a_burst_and_mapped_files_are_never_cached() {
        let (mut scans, now, cost) = (Scans::default(), Instant::now(), Duration::from_millis(1));
        scans.record(now, BURST, BTreeSet::new());
        assert_eq!(scans.timeout(now, 1), Duration::ZERO);
        scans.record(now, cost, BTreeSet::from([2]));
        assert_eq!([1, 2].map(|inode| scans.timeout(now, inode)), [cost * SHARE, Duration::ZERO]);
        assert_eq!(scans.delay(now + cost * SHARE), Duration::ZERO);

        let later = now + Duration::from_secs(60);
        scans.record(later, BURST + cost, BTreeSet::new());
        assert_eq!(scans.delay(later), cost * SHARE, "a long pause earns one burst");
    }
}
