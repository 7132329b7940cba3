//! Delays the daemon's exit until it has replied to the requests that may have caused that exit.
//!
//! A temporary node exits as soon as its container ends, also when `dvs rm`, `stop` or `kill` ended it.

use dvs_api::manage::ManageRequest::{Kill, Remove, Stop};
use dvs_api::protocol::Request;
use dvs_api::sync::lock;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

/// Limits the wait for a client that does not read.
const TIMEOUT: Duration = Duration::from_secs(2);

static COUNT: Mutex<usize> = Mutex::new(0);
static REPLIED: Condvar = Condvar::new();

/// Counts as an unsent reply until it is dropped.
pub(super) struct PendingReply(());

impl PendingReply {
    pub(super) fn of(request: &Request) -> Option<PendingReply> {
        matches!(
            request,
            Request::Remove(_) | Request::Manage(Remove { .. } | Stop { .. } | Kill { .. })
        )
        .then(|| {
            *lock(&COUNT) += 1;
            PendingReply(())
        })
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        *lock(&COUNT) -= 1;
        REPLIED.notify_all();
    }
}

pub(crate) fn await_replies() {
    drop(REPLIED.wait_timeout_while(lock(&COUNT), TIMEOUT, |count| *count > 0));
}
