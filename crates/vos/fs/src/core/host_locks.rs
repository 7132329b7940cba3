//! Extends the locks of shared files to the host's programs and to other containers.
//!
//! The server holds the union of its clients' locks on the host's file, and grants only what that covers. It does not
//! block on the host: a request that waits for an outsider is retried.
//!
//! - After acquiring, it revalidates what clients cache, so the new holder sees the previous holder's changes.
//! - Before releasing, it recalls buffered writes and mapped pages, so the next holder sees ours.
//! - The pages of a mapping cannot be shared with outsiders. While a file is mapped for writing, any record lock on it
//!   is held as a write lock on the whole file. If an outsider prevents that, the mapping is refused.

use super::interest::Instant;
use super::locks::{Key, SavedLocks};
use super::{Command, Core, OUTSIDE, SHARED_LEASE, Ticket};
use crate::coverage::Coverage;
use crate::messages::{ClientId, InodeId, LockFamily, LockRange, Outcome, Stale};
use crate::tree::Outside;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// Milliseconds between two attempts to get a lock that an outsider holds.
const RETRY_AFTER: Instant = 10;

/// A client and the sequence number of its request.
type RequestId = (ClientId, u64);

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// The release of everything beyond `keep` waits for these recalls.
    Flushing { keep: Coverage, recalls: BTreeSet<u64> },
    /// [`Command::LockHost`] is running.
    Changing { wanted: Coverage, waiter: Option<(Ticket, LockRange)>, replies: Vec<RequestId> },
}

/// One family of locks on one shared file.
#[derive(Debug, Default)]
struct HostLock {
    /// What the server holds on the host.
    held: Coverage,
    phase: Phase,
    /// Successful requests whose replies wait for the next change on the host.
    replies: Vec<RequestId>,
    /// Requests that the host has refused since the last retry.
    refused: Vec<LockRange>,
    retry_at: Option<Instant>,
}

/// The host locks of all shared files.
#[derive(Debug, Default)]
pub(super) struct HostLocks {
    files: BTreeMap<Key, HostLock>,
    /// Files that have changed, are flushing or have a retry.
    active: BTreeSet<Key>,
    /// Shared files that may be mapped for writing.
    mapped: BTreeSet<InodeId>,
    /// Replies that wait for the outside recalls up to a number.
    replies: Vec<(u64, RequestId)>,
    /// Until then, a predecessor's leases may be valid.
    not_before: Option<Instant>,
    /// Changes that a journal has yet to get, if there is one.
    unsaved: Option<BTreeSet<Key>>,
}

impl HostLocks {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let retries = self.active.iter().filter_map(|key| self.files.get(key)?.retry_at);
        retries.chain(self.not_before).min()
    }
}

impl Core {
    /// From now on, the locks of a shared file need the host's.
    pub(super) fn share_locks(&mut self, key: Key) {
        if let Entry::Vacant(entry) = self.host_locks.files.entry(key) {
            entry.insert(HostLock::default());
            self.permit(key);
        }
    }

    /// Lets the lock table grant what the host lock covers.
    fn permit(&mut self, key: Key) {
        let Some(file) = self.host_locks.files.get(&key) else { return };
        let is_enough = !self.needs_exclusive(key) || file.held == Coverage::exclusive();
        self.locks
            .permit(key, Some(if is_enough { file.held.clone() } else { Coverage::default() }));
        self.host_locks.active.insert(key);
    }

    fn needs_exclusive(&self, (inode, family): Key) -> bool {
        family == LockFamily::Record && self.host_locks.mapped.contains(&inode)
    }

    /// What the host must grant for the table's locks and one more.
    fn required(&self, key: Key, more: Option<LockRange>) -> Coverage {
        let union = Coverage::of(self.locks.ranges(key).chain(more));
        if self.needs_exclusive(key) && !union.is_empty() { Coverage::exclusive() } else { union }
    }

    /// Notes whether a shared file may be mapped for writing.
    pub(super) fn set_mapped(&mut self, inode: InodeId, is_mapped: bool) {
        let (mapped, key) = (&mut self.host_locks.mapped, (inode, LockFamily::Record));
        let has_changed = if is_mapped { mapped.insert(inode) } else { mapped.remove(&inode) };
        if has_changed {
            self.permit(key);
            if self.host_locks.files.contains_key(&key) {
                self.host_locks.unsaved.iter_mut().for_each(|all| all.extend([key]));
            }
        }
    }

    /// Whether the host lock allows a writable mapping of a file.
    pub(super) fn may_map(&self, inode: InodeId) -> bool {
        let key = (inode, LockFamily::Record);
        self.host_locks.files.get(&key).is_none_or(|it| it.held.covers(&self.required(key, None)))
    }

    /// Answers a successful lock request, after the host has followed it if the file is shared.
    pub(super) fn confirm_lock(&mut self, key: Key, request: RequestId, out: &mut Vec<Command>) {
        match self.host_locks.files.get_mut(&key) {
            Some(file) => {
                file.replies.push(request);
                self.host_locks.active.insert(key);
            }
            None => self.reply(request.0, request.1, Ok(Outcome::Done), true, out),
        }
    }

    pub(super) fn advance_host_locks(&mut self, now: Instant, out: &mut Vec<Command>) {
        let changed = self.locks.take_changed();
        let shared = changed.iter().filter(|key| self.host_locks.files.contains_key(key));
        self.host_locks.active.extend(shared);
        for key in std::mem::take(&mut self.host_locks.active) {
            self.advance_host_lock(now, key, out);
        }
        let changed = changed.into_iter().chain(self.locks.take_changed());
        if let Some(unsaved) = &mut self.host_locks.unsaved {
            unsaved.extend(changed);
        }
        self.host_locks.not_before.take_if(|time| *time <= now);
        if self.host_locks.replies.is_empty() || self.host_locks.not_before.is_some() {
            return;
        }
        let oldest = self.outside_recalls.first().copied().unwrap_or(u64::MAX);
        let ready = Vec::from_iter(self.host_locks.replies.extract_if(.., |it| it.0 < oldest));
        for (_, (client, sequence)) in ready {
            self.reply(client, sequence, Ok(Outcome::Done), true, out);
        }
    }

    fn advance_host_lock(&mut self, now: Instant, key: Key, out: &mut Vec<Command>) {
        self.settle_waiters(key, out);
        self.host_locks.active.remove(&key);
        let Some(mut file) = self.host_locks.files.remove(&key) else { return };
        if file.retry_at.take_if(|time| *time <= now).is_some() {
            file.refused.clear();
        }
        match std::mem::take(&mut file.phase) {
            Phase::Idle => self.start_change(now, key, &mut file, None, out),
            Phase::Flushing { keep, recalls }
                if !recalls.iter().any(|it| self.recalls.contains_key(it)) =>
            {
                self.start_change(now, key, &mut file, Some(keep), out);
            }
            busy => file.phase = busy,
        }
        if matches!(file.phase, Phase::Flushing { .. }) || file.retry_at.is_some() {
            self.host_locks.active.insert(key);
        }
        if matches!(file.phase, Phase::Idle) && file.held.is_empty() && self.locks.is_unused(key) {
            self.locks.permit(key, None);
        } else {
            let is_changing = matches!(file.phase, Phase::Changing { .. });
            self.host_locks.files.insert(key, file);
            if is_changing {
                self.permit(key);
            }
        }
    }

    /// Grants the waiting requests that the host lock covers, and refuses those that have lost their turn.
    fn settle_waiters(&mut self, key: Key, out: &mut Vec<Command>) {
        let granted = self.locks.grant(key.0, key.1);
        self.grant_locks(granted, out);
        for ticket in self.locks.overtaken(key) {
            self.refuse_lock(ticket, libc::EAGAIN, out);
        }
    }

    /// `flushed`: what was to be kept when a flush began that is now complete.
    fn start_change(
        &mut self,
        now: Instant,
        key: Key,
        file: &mut HostLock,
        flushed: Option<Coverage>,
        out: &mut Vec<Command>,
    ) {
        let required = self.required(key, None);
        let keep = required.intersection(&file.held);
        if keep != file.held && flushed.is_none_or(|it| !keep.covers(&it)) {
            let mut recalls = self.recall_shared_delegations(now, out);
            for inode in self.host_locks.mapped.clone() {
                // The recall would wait for the read that has asked for the token.
                if self.one_client && self.is_token_awaited(inode) {
                    continue;
                }
                recalls.extend(self.recall(now, 0, OUTSIDE, (&[Stale::Content(inode)], None), out));
            }
            if !recalls.is_empty() {
                file.phase = Phase::Flushing { keep, recalls };
                return;
            }
        }
        let waiter = self.locks.next_for_host(key, &file.refused).filter(|_| keep == required);
        let wanted = if keep != required && file.retry_at.is_some() {
            keep.clone()
        } else {
            self.required(key, waiter.map(|it| it.1))
        };
        let replies = std::mem::take(&mut file.replies);
        if wanted == file.held && keep == file.held {
            if !replies.is_empty() && !wanted.is_empty() && wanted != Coverage::exclusive() {
                // The host lock covers the new lock, but has not kept outsiders from storing to the file.
                let stale = vec![Stale::Content(key.0)];
                self.changed_outside(now, Outside { stale, ..Outside::default() }, out);
            }
            return self.reply_after_recalls(replies);
        }
        file.held = keep.clone();
        file.phase = Phase::Changing { wanted: wanted.clone(), waiter, replies };
        out.push(Command::LockHost { inode: key.0, family: key.1, keep, wanted });
    }

    fn reply_after_recalls(&mut self, replies: Vec<RequestId>) {
        self.host_locks.replies.extend(replies.into_iter().map(|it| (self.next_recall, it)));
    }

    /// The tree has run [`Command::LockHost`].
    pub(super) fn host_locked(
        &mut self,
        now: Instant,
        key: Key,
        result: Result<Outside, i32>,
        out: &mut Vec<Command>,
    ) {
        let Some(file) = self.host_locks.files.get_mut(&key) else { return };
        let Phase::Changing { wanted, waiter, replies } = std::mem::take(&mut file.phase) else {
            return;
        };
        match result {
            Ok(outside) if file.held != wanted => {
                let is_first = std::mem::replace(&mut file.held, wanted).is_empty();
                let newly_locked = (is_first || waiter.is_some()).then_some(key.0);
                self.revalidated(now, outside, newly_locked, out);
            }
            Ok(_) => {}
            Err(libc::EAGAIN) if waiter.is_some_and(|it| self.locks.blocks(it.0)) => {
                file.refused.extend(waiter.map(|it| it.1));
                file.retry_at.get_or_insert(now + RETRY_AFTER);
            }
            Err(errno) => match waiter {
                Some((ticket, _)) => self.refuse_lock(ticket, errno, out),
                None => {
                    file.retry_at.get_or_insert(now + RETRY_AFTER);
                    if self.refuse_token(now, key.0, out) {
                        self.set_mapped(key.0, false);
                    }
                }
            },
        }
        self.reply_after_recalls(replies);
        self.permit(key);
    }

    /// Starts to collect the changes of locks for [`Core::take_unsaved_locks`].
    pub(crate) fn journal_locks(&mut self) {
        self.host_locks.unsaved = Some(BTreeSet::new());
    }

    /// The locks that have changed since the last call. Files without locks have an empty list.
    pub(crate) fn take_unsaved_locks(&mut self) -> Vec<SavedLocks> {
        let keys = self.host_locks.unsaved.as_mut().map(std::mem::take).unwrap_or_default();
        let save = |key: Key| SavedLocks {
            key,
            locks: self.locks.by_owner(key),
            is_shared: self.host_locks.files.contains_key(&key),
            is_mapped: self.needs_exclusive(key),
        };
        keys.into_iter().map(save).collect()
    }

    /// Gives a predecessor's locks to a client. The tree has inherited the host locks.
    pub(crate) fn adopt_locks(&mut self, now: Instant, client: ClientId, all: Vec<SavedLocks>) {
        self.host_locks.not_before = Some(now + Instant::from(SHARED_LEASE));
        for SavedLocks { key, locks, is_shared, is_mapped } in all {
            self.locks.adopt(key, client, locks);
            self.host_locks.mapped.extend(is_mapped.then_some(key.0));
            if is_shared {
                // The first change releases whatever exceeds the table.
                let file = HostLock { held: Coverage::exclusive(), ..HostLock::default() };
                self.host_locks.files.insert(key, file);
                self.permit(key);
            }
        }
    }
}
