//! Requests to a key space and their replies.
//!
//! Programs and the consensus log outlive releases, so the encoding is stable: only append variants.

use crate::error::CallError;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The name of the endpoint that serves a container's key space.
pub const ENDPOINT: &str = "dvs.coordination";
/// The prefix of the keys behind locks, elections and groups. Shorter prefixes do not match these keys.
pub const RESERVED: &str = ".dvs/";
/// Most bytes of a key.
pub const MAX_KEY: usize = 1024;
/// Most bytes of a value or a multicast message.
pub const MAX_VALUE: usize = 64 << 10;
/// The shortest time to live of a lease.
pub const MIN_TTL: Duration = Duration::from_secs(1);
/// The longest time to live of a lease.
pub const MAX_TTL: Duration = Duration::from_secs(24 * 3600);
/// The longest wait of one [`Request::Watch`].
pub const MAX_WAIT: Duration = Duration::from_secs(2);

/// An operation on a key space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Reads a key. Reply: `Entries`.
    Get(String),
    /// Reads the keys with a prefix. Reply: `Entries`.
    List(String),
    /// Stores a value. Reply: its revision.
    Put(String, #[serde(with = "serde_bytes")] Vec<u8>, PutOptions),
    /// Deletes a key, optionally only at a revision. Reply: the deletion's revision, or 0 if the key was absent.
    Delete(String, Option<u64>),
    /// Creates a lease with a time to live. Reply: its id.
    Grant(Duration),
    /// Restarts a lease's time to live. Reply: its id.
    Renew(u64),
    /// Ends a lease and deletes its keys. Reply: its id.
    Revoke(u64),
    /// Waits for changes. Reply: `Events`.
    Watch {
        /// The prefix of the watched keys.
        prefix: String,
        /// Only changes after this revision count.
        after: u64,
        /// How long to wait for the first one.
        wait: Duration,
    },
}

impl Request {
    /// Whether the request goes into the log. Any other request is safe to repeat.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Put(..) | Self::Delete(..) | Self::Grant(_) | Self::Revoke(_))
    }

    /// Checks the limits on sizes and times.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the limit.
    pub fn check(&self) -> Result<()> {
        let problem = match self {
            Self::Get(key) | Self::Put(key, ..) | Self::Delete(key, _)
                if key.is_empty() || key.len() > MAX_KEY || key.contains(char::is_control) =>
            {
                format!("a key must have 1 to {MAX_KEY} bytes and no control characters")
            }
            Self::List(prefix) | Self::Watch { prefix, .. } if prefix.len() > MAX_KEY => {
                format!("a prefix may have at most {MAX_KEY} bytes")
            }
            Self::Put(_, value, _) if value.len() > MAX_VALUE => {
                format!("a value may have at most {MAX_VALUE} bytes; put larger data in a file")
            }
            Self::Grant(ttl) if !(MIN_TTL..=MAX_TTL).contains(ttl) => {
                "a time to live must be between 1 second and 24 hours".into()
            }
            Self::Watch { wait, .. } if *wait > MAX_WAIT => {
                format!("one request may wait at most {MAX_WAIT:?}")
            }
            _ => return Ok(()),
        };
        Err(Error::Invalid(problem))
    }
}

/// The condition and lifetime of a put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutOptions {
    /// Compare-and-swap: the revision that the key must have. 0 requires that it is absent.
    pub if_revision: Option<u64>,
    /// The lease whose end deletes the key.
    pub lease: Option<u64>,
}

/// The result of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// A revision or a lease id.
    Number(u64),
    /// Keys in order, and the store's revision when they were read.
    Entries(Vec<Entry>, u64),
    /// Changes in order, and the revision up to which the list is complete.
    Events(Vec<Event>, u64),
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The revision of the last put.
    pub revision: u64,
    /// The revision of the put that created the key.
    pub created: u64,
    /// The lease whose end deletes the key.
    pub lease: Option<u64>,
}

/// One change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The key.
    pub key: String,
    /// The new value; empty after a deletion.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The change's revision, which no other change shares.
    pub revision: u64,
}

/// What happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// A put created it.
    Created,
    /// A put replaced its value.
    Updated,
    /// It was deleted, or its lease ended.
    Deleted,
}

/// Why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Error {
    /// An argument is out of range.
    #[error("{0}")]
    Invalid(String),
    /// A compare-and-swap found this revision instead; 0 if the key is absent.
    #[error("the key is at revision {0}, not the expected one; read it again")]
    Conflict(u64),
    /// A quota is used up.
    #[error("{0}")]
    Quota(String),
    /// The lease has expired or was revoked.
    #[error("the lease has expired or was revoked")]
    Expired,
    /// The history no longer holds the changes up to this revision.
    #[error(
        "changes up to revision {0} are no longer stored; read the current state and watch from there"
    )]
    Compacted(u64),
    /// No leader answered in time. A write may still take effect.
    #[error("{0}")]
    Unavailable(String),
    /// The connection to the node's daemon failed. A write may have taken effect.
    #[error("the node's daemon does not answer, so the outcome is unknown: {0}")]
    Disconnected(String),
    /// The caller's timeout passed.
    #[error("timed out")]
    TimedOut,
    /// The call to the container's gateway failed.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// The result of an operation.
pub type Result<T> = std::result::Result<T, Error>;
