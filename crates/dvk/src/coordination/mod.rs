//! Coordination services: a linearizable key/value store, leases, locks, elections and ordered multicast.
//!
//! Each container has a key space of its own in the cluster's replicated log. Locks, elections and groups are built
//! in the client, from keys that are bound to leases.
//!
//! ```no_run
//! use dvs_dvk::coordination::Client;
//! use std::time::Duration;
//!
//! let dc = dvs_dvk::attach("/dev/dvk")?;
//! let client = Client::new(&dc)?;
//! let lock = client.lock("import", Duration::from_secs(10), Duration::MAX)?;
//! client.put("importer", lock.token().to_string())?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod group;
mod lease;
mod lock;
#[doc(hidden)]
pub mod protocol;

pub use group::{Delivery, Group};
pub use lease::Lease;
pub use lock::{Leader, Lock};
#[doc(inline)]
pub use protocol::{Entry, Error, Event, EventKind, PutOptions, Result};

use crate::{CallError, Dc, NameError};
use protocol::{ENDPOINT, MAX_WAIT, RESERVED, Reply, Request};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The timeout of a call to the gateway. The daemon gives up earlier, and says why.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a read waits for a daemon that restarts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Most bytes in the name of a lock, an election or a group.
const MAX_NAME: usize = 255;

type Transport = dyn Fn(&Request) -> Result<Reply> + Send + Sync;

/// A connection to one key space. Clones share it, and threads may use it concurrently.
///
/// Every operation can fail with [`Error::Unavailable`] or [`Error::Disconnected`].
#[derive(Clone)]
pub struct Client {
    transport: Arc<Transport>,
    writes_reserved: bool,
}

impl Client {
    /// Connects to the key space of the container that the process is attached to.
    ///
    /// # Errors
    /// The container was started by a release without coordination services.
    pub fn new(dc: &Dc) -> std::result::Result<Client, NameError> {
        let (endpoint, gateway) = (dc.endpoint()?, dc.resolve(ENDPOINT, RECONNECT_TIMEOUT)?);
        Ok(Client::over(move |request| {
            let body = postcard::to_stdvec(request).map_err(|_| CallError::Malformed)?;
            let reply = endpoint.call(&gateway, body, CALL_TIMEOUT)?;
            postcard::from_bytes(&reply).map_err(|_| CallError::Malformed)?
        }))
    }

    /// A client that sends its requests through a function.
    pub fn over(transport: impl Fn(&Request) -> Result<Reply> + Send + Sync + 'static) -> Client {
        Client { transport: Arc::new(transport), writes_reserved: false }
    }

    /// Allows writes to the keys under [`RESERVED`], where DVS stores its own records.
    #[doc(hidden)]
    #[must_use]
    pub fn with_reserved_keys(self) -> Client {
        Client { writes_reserved: true, ..self }
    }

    /// Reads a key.
    pub fn get(&self, key: &str) -> Result<Option<Entry>> {
        Ok(self.entries(&Request::Get(key.into()))?.0.pop())
    }

    /// Reads all keys with a prefix atomically. Also returns the revision from which to watch for later changes.
    pub fn list(&self, prefix: &str) -> Result<(Vec<Entry>, u64)> {
        self.entries(&Request::List(prefix.into()))
    }

    /// The store's current revision.
    pub fn revision(&self) -> Result<u64> {
        Ok(self.entries(&Request::Get(RESERVED.into()))?.1)
    }

    /// Stores a value and returns its revision.
    pub fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> Result<u64> {
        self.put_with(key, value, PutOptions::default())
    }

    /// Stores a value under a condition or a lease, and returns its revision.
    pub fn put_with(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        options: PutOptions,
    ) -> Result<u64> {
        self.number(&Request::Put(self.writable(key)?, value.into(), options))
    }

    /// Deletes a key, optionally only at a revision. Returns whether it existed.
    pub fn delete(&self, key: &str, if_revision: Option<u64>) -> Result<bool> {
        Ok(self.number(&Request::Delete(self.writable(key)?, if_revision))? != 0)
    }

    /// Follows the changes after a revision to the keys with a prefix.
    #[must_use]
    pub fn watch(&self, prefix: &str, after: u64) -> Watch {
        Watch { client: self.clone(), prefix: prefix.into(), after, received: VecDeque::new() }
    }

    fn writable(&self, key: &str) -> Result<String> {
        if self.writes_reserved { Ok(key.into()) } else { unreserved(key) }
    }

    fn call(&self, request: &Request) -> Result<Reply> {
        request.check()?;
        let start = Instant::now();
        loop {
            match (self.transport)(request) {
                Err(Error::Disconnected(_))
                    if !request.is_write() && start.elapsed() < RECONNECT_TIMEOUT =>
                {
                    std::thread::sleep(RETRY_DELAY);
                }
                result => return result,
            }
        }
    }

    fn number(&self, request: &Request) -> Result<u64> {
        match self.call(request)? {
            Reply::Number(number) => Ok(number),
            _ => Err(CallError::Malformed.into()),
        }
    }

    fn entries(&self, request: &Request) -> Result<(Vec<Entry>, u64)> {
        match self.call(request)? {
            Reply::Entries(entries, revision) => Ok((entries, revision)),
            _ => Err(CallError::Malformed.into()),
        }
    }
}

/// The changes to a range of keys, in order and without gaps.
pub struct Watch {
    client: Client,
    prefix: String,
    after: u64,
    received: VecDeque<Event>,
}

impl Watch {
    /// Waits for the next change.
    ///
    /// # Errors
    /// [`Error::Compacted`] ends the watch. After any other error it resumes where it was.
    pub fn next(&mut self, timeout: Duration) -> Result<Event> {
        let start = Instant::now();
        loop {
            if let Some(event) = self.received.pop_front() {
                return Ok(event);
            }
            let wait = timeout.saturating_sub(start.elapsed()).min(MAX_WAIT);
            let request = Request::Watch { prefix: self.prefix.clone(), after: self.after, wait };
            let Reply::Events(events, revision) = self.client.call(&request)? else {
                return Err(CallError::Malformed.into());
            };
            (self.received, self.after) = (events.into(), revision);
            if self.received.is_empty() && start.elapsed() >= timeout {
                return Err(Error::TimedOut);
            }
        }
    }
}

fn unreserved(key: &str) -> Result<String> {
    if key.starts_with(RESERVED) {
        return Err(Error::Invalid(format!(
            "keys under {RESERVED} belong to locks, elections and groups; choose another key"
        )));
    }
    Ok(key.into())
}

/// The prefix under which each participant of a lock, an election or a group has one key.
fn participants(kind: &str, name: &str) -> Result<String> {
    if name.is_empty() || name.len() > MAX_NAME || name.contains(char::is_control) {
        return Err(Error::Invalid(format!(
            "the {kind}'s name must have 1 to {MAX_NAME} bytes and no control characters"
        )));
    }
    Ok(format!("{RESERVED}{kind}/{}/", name.replace('%', "%25").replace('/', "%2F")))
}
