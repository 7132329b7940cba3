//! Locks and elections. Both are a queue of leased keys, in which the oldest key wins.

use super::{Client, Error, Lease, Result, participants};
use std::time::{Duration, Instant};

/// A held lock or a won election. Dropping it lets the next in line proceed.
pub struct Lock {
    lease: Lease,
    token: u64,
}

impl Lock {
    /// The fencing token, which is greater than that of every earlier holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// How long the lock is certain to be held. At zero, another process may hold it.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lease.remaining()
    }
}

/// The current winner of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The value that it passed to [`Client::campaign`].
    pub value: Vec<u8>,
    /// Its fencing token.
    pub token: u64,
}

impl Client {
    /// Waits for a lock, in order of arrival. A holder that dies loses it after `ttl`.
    pub fn lock(&self, name: &str, ttl: Duration, timeout: Duration) -> Result<Lock> {
        self.enqueue(&participants("lock", name)?, Vec::new(), ttl, timeout)
    }

    /// Waits until this process leads an election. Others read `value` through [`Client::leader`].
    pub fn campaign(
        &self,
        name: &str,
        value: impl Into<Vec<u8>>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Lock> {
        self.enqueue(&participants("election", name)?, value.into(), ttl, timeout)
    }

    /// The leader of an election, if it has a candidate.
    pub fn leader(&self, name: &str) -> Result<Option<Leader>> {
        let (candidates, _) = self.list(&participants("election", name)?)?;
        let first = candidates.into_iter().min_by_key(|entry| entry.created);
        Ok(first.map(|entry| Leader { value: entry.value, token: entry.created }))
    }

    fn enqueue(
        &self,
        prefix: &str,
        value: Vec<u8>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Lock> {
        let start = Instant::now();
        let lease = self.lease(ttl)?;
        let token = lease.publish(prefix, value)?;
        loop {
            let (queue, revision) = self.list(prefix)?;
            if !queue.iter().any(|entry| entry.created == token) {
                return Err(Error::Expired);
            }
            // Watching only the predecessor wakes one waiter for each release.
            let earlier = queue.iter().filter(|entry| entry.created < token);
            let Some(predecessor) = earlier.max_by_key(|entry| entry.created) else {
                return Ok(Lock { lease, token });
            };
            match self
                .watch(&predecessor.key, revision)
                .next(timeout.saturating_sub(start.elapsed()))
            {
                Ok(_) | Err(Error::Compacted(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }
}
