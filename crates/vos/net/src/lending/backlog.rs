//! Connections that still wait at a listener when its process migrates.
//!
//! The kernel cannot move them. The old node accepts them, and the new one connects to the new listener in each client's
//! name and relays the bytes.

use super::line::Client;
use super::{Lending, has, lender, reset, without_delay};
use crate::streams::messages::StreamId;
use dvs_sys::inet::SocketInfo;
use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// Most connections of one listener. It is the kernel's default limit for a backlog.
const MAX_CONNECTIONS: usize = 4097;
/// How long they wait for room in the new queue.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A connection on its way to the new listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unaccepted {
    client: Client,
    stream: StreamId,
}

impl Lending {
    /// Empties the queue of a listener that has moved to the node `to`. A connection that cannot be relayed is reset.
    #[must_use]
    pub fn take_backlog(&self, to: u16, listener: &OwnedFd) -> Vec<Unaccepted> {
        let is_unix = SocketInfo::of(listener).is_ok_and(|it| it.family == libc::AF_UNIX);
        let next =
            || has(listener, libc::POLLIN).then(|| lender::take_out(listener).ok()).flatten();
        let lend = |connection: OwnedFd| {
            let Ok(client) = self.client(&connection, is_unix) else {
                reset(connection);
                return None;
            };
            let stream = self.streams().ok()?.lend(to, without_delay(connection), 0).ok()?;
            Some(Unaccepted { client, stream })
        };
        std::iter::from_fn(next).take(MAX_CONNECTIONS).filter_map(lend).collect()
    }

    /// Resets connections from the node `from` whose listener is gone.
    pub fn refuse_backlog(&self, from: u16, backlog: &[Unaccepted]) {
        if let Ok(streams) = self.streams() {
            backlog.iter().for_each(|it| drop(streams.borrowed(from, it.stream)));
        }
    }

    /// Puts connections from the node `from` into a listener's queue, in their order. Waits while that is full.
    pub fn restore_backlog(&self, from: u16, listener: &OwnedFd, backlog: Vec<Unaccepted>) {
        let Ok(streams) = self.streams() else { return };
        let deadline = Instant::now() + TIMEOUT;
        for Unaccepted { client, stream } in backlog {
            let opening = streams.borrowed(from, stream);
            let connected = loop {
                match self.connect_as(listener, client) {
                    Err(libc::EAGAIN | libc::ETIMEDOUT) if Instant::now() < deadline => {
                        std::thread::sleep(RETRY_INTERVAL);
                    }
                    result => break result,
                }
            };
            if let Err(errno) =
                connected.and_then(|(ours, _)| opening.attach(without_delay(ours), 0))
            {
                log::warn!("a connection that waited at a moved listener is reset: errno {errno}");
            }
        }
    }
}
