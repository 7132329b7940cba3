//! Process groups with membership views and totally ordered multicast.
//!
//! Each member has one leased key. Creating it joins, updating it multicasts and deleting it leaves, so the store's
//! revisions order views and messages together.

use super::{Client, Error, EventKind, Lease, Result, Watch, participants};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// What a member receives. All members receive the same sequence, each from the view that added it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// A member joined or left.
    View {
        /// The position in the total order.
        revision: u64,
        /// The members' ids, oldest first.
        members: Vec<u64>,
    },
    /// A member of the current view sent a message.
    Message {
        /// The position in the total order.
        revision: u64,
        /// The sender's id.
        sender: u64,
        /// The message.
        data: Vec<u8>,
    },
}

/// Membership in a group. Dropping it leaves the group.
pub struct Group {
    lease: Lease,
    prefix: String,
    /// The revision of the view that added this member.
    joined: u64,
    inbox: Mutex<Inbox>,
}

struct Inbox {
    watch: Watch,
    members: Vec<u64>,
    expelled: bool,
}

impl Client {
    /// Joins a group. A member that dies is removed from the view after `ttl`.
    pub fn join(&self, name: &str, ttl: Duration) -> Result<Group> {
        let prefix = participants("group", name)?;
        let lease = self.lease(ttl)?;
        let (mut entries, revision) = self.list(&prefix)?;
        entries.sort_by_key(|entry| entry.created);
        let members = entries.iter().filter_map(|entry| entry.lease).collect();
        let inbox = Inbox { watch: self.watch(&prefix, revision), members, expelled: false };
        let joined = lease.publish(&prefix, Vec::new())?;
        Ok(Group { lease, prefix, joined, inbox: Mutex::new(inbox) })
    }
}

impl Group {
    /// This member's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.lease.id()
    }

    /// Sends a message to all members, including this one. Returns its position in the total order.
    pub fn multicast(&self, data: impl Into<Vec<u8>>) -> Result<u64> {
        self.lease.publish(&self.prefix, data.into())
    }

    /// Waits for the next view or message.
    ///
    /// # Errors
    /// After [`Error::Expired`] or [`Error::Compacted`], the member has missed deliveries and must join again.
    pub fn receive(&self, timeout: Duration) -> Result<Delivery> {
        let start = Instant::now();
        let mut inbox = self.inbox.lock().unwrap_or_else(PoisonError::into_inner);
        while !inbox.expelled {
            let event = inbox.watch.next(timeout.saturating_sub(start.elapsed()))?;
            let Some(Ok(sender)) = event.key.strip_prefix(&self.prefix).map(str::parse) else {
                continue;
            };
            match event.kind {
                EventKind::Created => inbox.members.push(sender),
                EventKind::Deleted if sender == self.id() => inbox.expelled = true,
                EventKind::Deleted => inbox.members.retain(|member| *member != sender),
                EventKind::Updated => {}
            }
            let revision = event.revision;
            if revision >= self.joined && !inbox.expelled {
                return Ok(match event.kind {
                    EventKind::Updated => Delivery::Message { revision, sender, data: event.value },
                    _ => Delivery::View { revision, members: inbox.members.clone() },
                });
            }
        }
        Err(Error::Expired)
    }
}
