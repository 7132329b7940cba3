//! The key store: key spaces with leases, quotas and a bounded history of changes.

use crate::state::Space;
use dvs_dvk::coordination::protocol::{RESERVED, Reply, Request};
use dvs_dvk::coordination::{Entry, Error, Event, EventKind, PutOptions, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

// Replicas must agree on these limits, so changing one needs a new command in the log.
const CONTAINER_QUOTA: usize = 1 << 20;
const ALL_CONTAINERS_QUOTA: usize = 16 << 20;
const OPERATOR_QUOTA: usize = 16 << 20;
const HISTORY_PER_SPACE: usize = 4 << 20;
const HISTORY_TOTAL: usize = 16 << 20;
/// What a key or an event costs beyond its bytes.
const KEY_OVERHEAD: usize = 128;
const LEASE_COST: usize = 1024;
/// Most bytes of events in one reply.
const MAX_EVENT_BYTES: usize = 256 << 10;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Lease {
    ttl: Duration,
    keys: BTreeSet<String>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct KeySpace {
    entries: BTreeMap<String, Entry>,
    leases: BTreeMap<u64, Lease>,
    history: VecDeque<Event>,
    /// The revision of the last event that was dropped from the history.
    compacted: u64,
    bytes: usize,
    history_bytes: usize,
}

/// All key spaces. They share one revision counter, which also numbers the leases.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Keys {
    revision: u64,
    /// The revision of the last recovery. No watch may cross it.
    restarted: u64,
    spaces: BTreeMap<Space, KeySpace>,
}

fn cost(key: &str, value: &[u8]) -> usize {
    KEY_OVERHEAD + key.len() + value.len()
}

fn matches(key: &str, prefix: &str) -> bool {
    key.starts_with(prefix) && key.starts_with(RESERVED) == prefix.starts_with(RESERVED)
}

impl Keys {
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// The bytes that count against the quotas.
    pub(crate) fn bytes(&self) -> usize {
        self.spaces.values().map(|space| space.bytes).sum()
    }

    /// The containers of a home node that have a key space.
    pub(crate) fn containers_of(&self, node: u16) -> Vec<u64> {
        let id = |space: &Space| match *space {
            Space::Container { home, id } if home == node => Some(id),
            _ => None,
        };
        self.spaces.keys().filter_map(id).collect()
    }

    pub(crate) fn retain_spaces(&mut self, keep: impl Fn(Space) -> bool) {
        self.spaces.retain(|space, _| keep(*space));
    }

    pub(crate) fn move_space(&mut self, from: Space, to: Space) {
        let moved = self.spaces.remove(&from);
        self.spaces.extend(moved.map(|keys| (to, keys)));
    }

    pub(crate) fn leases(&self) -> impl Iterator<Item = (Space, u64, Duration)> {
        self.spaces.iter().flat_map(|(space, keys)| {
            keys.leases.iter().map(|(id, lease)| (*space, *id, lease.ttl))
        })
    }

    pub(crate) fn has_lease(&self, space: Space, id: u64) -> bool {
        self.spaces.get(&space).is_some_and(|keys| keys.leases.contains_key(&id))
    }

    /// Continues above the revisions that a lost log may have issued, and ends all watches.
    pub(crate) fn restart_at(&mut self, revision: u64) {
        self.revision = revision.max(self.revision + 1);
        self.restarted = self.revision;
        self.spaces.values_mut().for_each(|space| space.trim_history(0));
    }

    /// Executes a request without waiting. Only a write changes anything.
    pub(crate) fn execute(&mut self, space: Space, request: Request) -> Result<Reply> {
        let keys = self.spaces.get(&space);
        match request {
            Request::Get(key) => {
                let entry = keys.and_then(|keys| keys.entries.get(&key));
                Ok(Reply::Entries(entry.cloned().into_iter().collect(), self.revision))
            }
            Request::List(prefix) => Ok(Reply::Entries(
                keys.map(|keys| keys.list(&prefix)).unwrap_or_default(),
                self.revision,
            )),
            Request::Watch { prefix, after, .. } => self.changes(space, &prefix, after),
            Request::Renew(id) => {
                self.has_lease(space, id).then_some(Reply::Number(id)).ok_or(Error::Expired)
            }
            Request::Put(key, value, options) => {
                self.write(space, |mut writer| writer.put(key, value, options))
            }
            Request::Delete(key, if_revision) => self.write(space, |mut writer| {
                writer.compare(&key, if_revision)?;
                Ok(writer.delete(key))
            }),
            Request::Grant(ttl) => self.write(space, |mut writer| writer.grant(ttl)),
            Request::Revoke(id) => self.write(space, |mut writer| writer.revoke(id)),
        }
    }

    fn changes(&self, space: Space, prefix: &str, after: u64) -> Result<Reply> {
        let empty = KeySpace::default();
        let keys = self.spaces.get(&space).unwrap_or(&empty);
        let compacted = keys.compacted.max(self.restarted);
        if after < compacted {
            return Err(Error::Compacted(compacted));
        }
        let (mut events, mut bytes) = (Vec::new(), 0);
        let later =
            keys.history.range(keys.history.partition_point(|event| event.revision <= after)..);
        for event in later.filter(|event| matches(&event.key, prefix)) {
            events.push(event.clone());
            bytes += cost(&event.key, &event.value);
            if bytes >= MAX_EVENT_BYTES {
                return Ok(Reply::Events(events, event.revision));
            }
        }
        Ok(Reply::Events(events, self.revision.max(after)))
    }

    fn write(
        &mut self,
        space: Space,
        change: impl FnOnce(Writer<'_>) -> Result<u64>,
    ) -> Result<Reply> {
        let others =
            self.spaces.iter().filter(|(other, _)| ![space, Space::Operator].contains(other));
        let quota = match space {
            Space::Operator => OPERATOR_QUOTA,
            Space::Container { .. } => CONTAINER_QUOTA
                .min(ALL_CONTAINERS_QUOTA.saturating_sub(others.map(|(_, keys)| keys.bytes).sum())),
        };
        let keys = self.spaces.entry(space).or_default();
        let result = change(Writer { keys, revision: &mut self.revision, quota });
        keys.trim_history(HISTORY_PER_SPACE);
        // The longest history shrinks first, so a busy container does not end the watches of quiet ones.
        while self.spaces.values().map(|keys| keys.history_bytes).sum::<usize>() > HISTORY_TOTAL
            && let Some(longest) = self.spaces.values_mut().max_by_key(|keys| keys.history_bytes)
        {
            longest.trim_history(longest.history_bytes / 8 * 7);
        }
        result.map(Reply::Number)
    }
}

impl KeySpace {
    fn list(&self, prefix: &str) -> Vec<Entry> {
        let from = self
            .entries
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .map(|(_, entry)| entry);
        from.take_while(|entry| entry.key.starts_with(prefix))
            .filter(|entry| matches(&entry.key, prefix))
            .cloned()
            .collect()
    }

    fn trim_history(&mut self, limit: usize) {
        while self.history_bytes > limit
            && let Some(event) = self.history.pop_front()
        {
            self.history_bytes -= cost(&event.key, &event.value);
            self.compacted = event.revision;
        }
    }
}

/// One write to a key space.
struct Writer<'a> {
    keys: &'a mut KeySpace,
    revision: &'a mut u64,
    quota: usize,
}

impl Writer<'_> {
    fn put(&mut self, key: String, value: Vec<u8>, options: PutOptions) -> Result<u64> {
        let PutOptions { if_revision, lease } = options;
        if lease.is_some_and(|id| !self.keys.leases.contains_key(&id)) {
            return Err(Error::Expired);
        }
        self.compare(&key, if_revision)?;
        let freed = self.keys.entries.get(&key).map_or(0, |old| cost(&key, &old.value));
        self.check_quota(cost(&key, &value).saturating_sub(freed))?;
        let created = self.take(&key).map(|old| old.created);
        let kind = if created.is_some() { EventKind::Updated } else { EventKind::Created };
        let revision = self.record(kind, key.clone(), value.clone());
        if let Some(lease) = lease.and_then(|id| self.keys.leases.get_mut(&id)) {
            lease.keys.insert(key.clone());
        }
        self.keys.bytes += cost(&key, &value);
        let created = created.unwrap_or(revision);
        self.keys.entries.insert(key.clone(), Entry { key, value, revision, created, lease });
        Ok(revision)
    }

    fn delete(&mut self, key: String) -> u64 {
        self.take(&key).map_or(0, |_| self.record(EventKind::Deleted, key, Vec::new()))
    }

    fn grant(&mut self, ttl: Duration) -> Result<u64> {
        self.check_quota(LEASE_COST)?;
        self.keys.bytes += LEASE_COST;
        *self.revision += 1;
        self.keys.leases.insert(*self.revision, Lease { ttl, keys: BTreeSet::new() });
        Ok(*self.revision)
    }

    fn revoke(&mut self, id: u64) -> Result<u64> {
        for key in self.keys.leases.remove(&id).ok_or(Error::Expired)?.keys {
            self.delete(key);
        }
        self.keys.bytes -= LEASE_COST;
        Ok(id)
    }

    fn compare(&self, key: &str, expected: Option<u64>) -> Result<()> {
        let actual = self.keys.entries.get(key).map_or(0, |entry| entry.revision);
        if expected.is_none_or(|expected| expected == actual) {
            Ok(())
        } else {
            Err(Error::Conflict(actual))
        }
    }

    fn check_quota(&self, more: usize) -> Result<()> {
        if self.keys.bytes + more <= self.quota {
            return Ok(());
        }
        let (whose, quota) = match self.quota {
            ..CONTAINER_QUOTA => ("all containers together", ALL_CONTAINERS_QUOTA),
            quota => ("this key space", quota),
        };
        Err(Error::Quota(format!(
            "the quota of {} MiB for {whose} is used up; delete keys or leases",
            quota >> 20
        )))
    }

    fn take(&mut self, key: &str) -> Option<Entry> {
        let entry = self.keys.entries.remove(key)?;
        self.keys.bytes -= cost(key, &entry.value);
        if let Some(lease) = entry.lease.and_then(|id| self.keys.leases.get_mut(&id)) {
            lease.keys.remove(key);
        }
        Some(entry)
    }

    fn record(&mut self, kind: EventKind, key: String, value: Vec<u8>) -> u64 {
        *self.revision += 1;
        self.keys.history_bytes += cost(&key, &value);
        self.keys.history.push_back(Event { kind, key, value, revision: *self.revision });
        *self.revision
    }
}
