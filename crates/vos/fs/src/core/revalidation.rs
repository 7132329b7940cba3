//! Brings clients' caches up to date when a lock passes from an outsider to the container.
//!
//! The host reports the changes in watched folders. Everything else has a short lease, and is looked up again.

use super::interest::{Instant, Interests};
use super::{Command, Core, SHARED_LEASE};
use crate::messages::{InodeId, Stale};
use crate::tree::Outside;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// The leases on shared files and names that are not watched.
#[derive(Debug, Default)]
pub(super) struct ShortLeases {
    expiry: HashMap<Stale, Instant>,
    /// The names among them that a client may take for existing.
    present: HashSet<Stale>,
    /// The other names, at the start of the last revalidation.
    checked_absent: HashSet<Stale>,
    /// The shared files whose pages a client may have, watched or not, and since when.
    cached: HashMap<InodeId, Instant>,
    /// Expired ones are dropped at this count.
    prune_at: usize,
    /// Operations with an older stamp may have missed the last revalidation.
    stamp: u64,
}

impl ShortLeases {
    /// Records a lease from an operation with this stamp. False: it must not be granted.
    pub(super) fn grant(&mut self, now: Instant, key: Stale, stamp: u64) -> bool {
        if self.expiry.len() >= self.prune_at {
            self.prune(now);
        }
        if stamp >= self.stamp {
            self.expiry.insert(key, now + Instant::from(SHARED_LEASE));
        }
        stamp >= self.stamp
    }

    /// A client has opened a shared file.
    pub(super) fn opened(&mut self, now: Instant, inode: InodeId) {
        self.cached.entry(inode).or_insert(now);
    }

    /// Forgets the files that no client has open or in its cache.
    pub(super) fn prune_cached(&mut self, now: Instant, interests: &Interests) {
        self.cached.retain(|inode, _| interests.may_get_pages(*inode, now));
    }

    /// A client has been told that a name exists, or the server has removed it and recalled it from all.
    pub(super) fn set_present(&mut self, name: Stale, is_present: bool) {
        if !is_present {
            self.present.remove(&name);
        } else if self.expiry.contains_key(&name) {
            self.present.insert(name);
        }
    }

    /// A kernel that renames keeps its entry under the other name.
    pub(super) fn rename(&mut self, names: [(InodeId, &[u8]); 2]) {
        let names = names.map(|(parent, name)| Stale::Name(parent, name.to_vec()));
        if let Some(expiry) = names.iter().filter_map(|it| self.expiry.get(it)).max().copied() {
            self.present.extend(names.clone());
            self.expiry.extend(names.map(|it| (it, expiry)));
        }
    }

    pub(super) fn prune(&mut self, now: Instant) {
        self.expiry.retain(|_, expiry| now < *expiry);
        self.present.retain(|name| self.expiry.contains_key(name));
        self.prune_at = 2 * self.expiry.len() + 1024;
        self.expiry.shrink_to(self.prune_at);
    }
}

impl Core {
    /// The leases for [`crate::tree::Tree::revalidate`], once the host has granted a lock.
    pub fn begin_revalidation(&mut self, now: Instant) -> Vec<Stale> {
        self.changes += 1;
        self.short_leases.stamp = self.changes;
        self.short_leases.prune(now);
        let ShortLeases { expiry, present, checked_absent, .. } = &mut self.short_leases;
        let is_absent = |it: &&Stale| matches!(it, Stale::Name(..)) && !present.contains(it);
        *checked_absent = expiry.keys().filter(is_absent).cloned().collect();
        expiry.keys().cloned().collect()
    }

    /// The files for [`crate::tree::Tree::unsettled`], each with the time for which its pages may have been cached.
    pub fn cached_shared_files(&mut self, now: Instant) -> Vec<(InodeId, Duration)> {
        self.short_leases.prune_cached(now, &self.interests);
        let cached = self.short_leases.cached.iter();
        let with_pages =
            cached.filter(|(it, _)| self.interests.with_pages(**it, now).next().is_some());
        with_pages
            .map(|(it, since)| (*it, Duration::from_millis(now.saturating_sub(*since))))
            .collect()
    }

    /// Recalls what has changed. The pages of a `newly_locked` file are dropped in any case, because stores to a
    /// mapping and two writes within one clock tick can leave the same timestamps.
    pub(super) fn revalidated(
        &mut self,
        now: Instant,
        mut outside: Outside,
        newly_locked: Option<InodeId>,
        out: &mut Vec<Command>,
    ) {
        let files = outside.touched.iter().filter(|it| it.mode & libc::S_IFMT == libc::S_IFREG);
        let changed = files.filter(|it| !self.interests.is_as_shown(it));
        outside.written.extend(changed.map(|it| (it.inode, it.into())));
        // The lookup of a name that was leased as absent is no reason for a recall, but the host's event for it is.
        let ShortLeases { checked_absent, present, .. } = &mut self.short_leases;
        outside.stale.retain(|it| !checked_absent.remove(it) || present.contains(it));
        outside.stale.extend(newly_locked.map(Stale::Content));
        for stale in &outside.stale {
            if let Stale::Content(inode) = stale {
                self.short_leases.cached.entry(*inode).and_modify(|since| *since = now);
            }
        }
        let delegations = self.recall_shared_delegations(now, out);
        self.outside_recalls.extend(delegations);
        self.changed_outside(now, outside, out);
    }
}
