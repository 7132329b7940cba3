//! Leases, which a background thread renews.

use super::protocol::Request;
use super::{Client, Error, PutOptions, RETRY_DELAY, Result};
use dvs_sys::clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// A lease that lasts while the process lives and reaches the cluster. Dropping it deletes its keys.
pub struct Lease {
    client: Client,
    id: u64,
    /// On the boot clock, which also counts a suspend.
    deadline: Arc<AtomicI64>,
    /// Ends the renewing thread when dropped.
    _renewing: Sender<()>,
}

impl Client {
    /// Creates a lease that nobody renews, and returns its id.
    pub fn grant(&self, ttl: Duration) -> Result<u64> {
        self.number(&Request::Grant(ttl))
    }

    /// Ends a lease and deletes its keys.
    pub fn revoke(&self, lease: u64) -> Result<()> {
        self.number(&Request::Revoke(lease)).map(drop)
    }

    /// Creates a lease and renews it in the background. It expires `ttl` after the last renewal.
    pub fn lease(&self, ttl: Duration) -> Result<Lease> {
        // Counted from before the request, so the holder's deadline precedes the leader's.
        let from_now = move || clock::boot().saturating_add(ttl.as_nanos().try_into().unwrap_or(0));
        let deadline = Arc::new(AtomicI64::new(from_now()));
        let id = self.grant(ttl)?;
        let (renewing, dropped) = channel();
        let (client, shared) = (self.clone(), Arc::clone(&deadline));
        let renew = move || {
            let delay = || remaining(&shared).saturating_sub(ttl * 3 / 4).max(RETRY_DELAY);
            while dropped.recv_timeout(delay()) == Err(RecvTimeoutError::Timeout) {
                let next = from_now();
                match client.number(&Request::Renew(id)) {
                    Ok(_) => shared.store(next, Ordering::SeqCst),
                    Err(Error::Expired) => return shared.store(0, Ordering::SeqCst),
                    Err(error) => log::debug!("lease {id} was not renewed: {error}"),
                }
            }
        };
        let lease = Lease { client: self.clone(), id, deadline, _renewing: renewing };
        match std::thread::Builder::new().name("dvk-lease".into()).spawn(renew) {
            Ok(_) => Ok(lease),
            Err(error) => Err(Error::Quota(format!("no thread to renew the lease: {error}"))),
        }
    }
}

impl Lease {
    /// The id for [`PutOptions::lease`].
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// How long the lease is certain to last. At zero it may have expired.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        remaining(&self.deadline)
    }

    /// Writes this participant's key under a prefix, and returns the revision.
    pub(super) fn publish(&self, prefix: &str, value: Vec<u8>) -> Result<u64> {
        let options = PutOptions { lease: Some(self.id), if_revision: None };
        self.client.number(&Request::Put(format!("{prefix}{}", self.id), value, options))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.remaining().is_zero()
            && let Err(error) = self.client.revoke(self.id)
        {
            log::debug!("lease {} is left to expire: {error}", self.id);
        }
    }
}

fn remaining(deadline: &AtomicI64) -> Duration {
    Duration::from_nanos((deadline.load(Ordering::SeqCst) - clock::boot()).try_into().unwrap_or(0))
}
