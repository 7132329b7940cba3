//! The outer sockets that a daemon holds for containers whose homes are moving.

use super::Token;
use crate::outside::relay::{MAX_CONNECTIONS, Relays};
use crate::streams::tcp_pair;
use dvs_sys::socket;
use std::collections::HashMap;
use std::io::{IoSlice, Read};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// How long a socket waits for its container. It is then reset.
const RESUME_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the bytes that are in transit may take.
const TRANSIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Most bytes in transit: far more than the socket buffers on their way hold.
pub(super) const MAX_TRANSIT: usize = 64 << 20;

enum State {
    Collecting,
    /// The socket, and the bytes that it must send first.
    Ready(OwnedFd, Vec<u8>),
}

/// See the module.
#[derive(Default)]
pub struct Parking {
    sockets: Mutex<HashMap<Token, State>>,
    changed: Condvar,
    /// For resumed sockets whose clients have not taken all earlier bytes yet.
    relays: Arc<Relays>,
}

impl Parking {
    /// See [`super::Daemon::park`]. False if there is no room.
    pub fn park(self: &Arc<Self>, token: Token, outer: OwnedFd, rest: Option<OwnedFd>) -> bool {
        socket::reset_at_close(&outer);
        let mut sockets = self.sockets.lock().unwrap();
        if sockets.len() >= MAX_CONNECTIONS || sockets.contains_key(&token) {
            return false;
        }
        let this = Arc::clone(self);
        let thread = std::thread::Builder::new().name("net-parked".into());
        let is_held = thread.spawn(move || this.hold(token, outer, rest)).is_ok();
        sockets.extend(is_held.then_some((token, State::Collecting)));
        is_held
    }

    fn hold(&self, token: Token, outer: OwnedFd, rest: Option<OwnedFd>) {
        let collected = rest.map_or(Some(Vec::new()), |rest| collect(&rest.into()));
        let mut sockets = self.sockets.lock().unwrap();
        if let Some(bytes) = collected {
            sockets.insert(token, State::Ready(outer, bytes));
            self.changed.notify_all();
            let is_parked = |all: &mut HashMap<_, _>| all.contains_key(&token);
            sockets =
                self.changed.wait_timeout_while(sockets, RESUME_TIMEOUT, is_parked).unwrap().0;
        }
        sockets.remove(&token);
        self.changed.notify_all();
    }

    /// Takes a parked socket, or one that leads to it.
    ///
    /// # Errors
    /// errno; `ECONNRESET` if it is not parked.
    pub fn take(&self, token: Token) -> Result<OwnedFd, i32> {
        let is_collecting =
            |all: &mut HashMap<_, _>| matches!(all.get(&token), Some(State::Collecting));
        let mut sockets =
            self.changed.wait_while(self.sockets.lock().unwrap(), is_collecting).unwrap();
        let Some(State::Ready(outer, mut bytes)) = sockets.remove(&token) else {
            return Err(libc::ECONNRESET);
        };
        drop(sockets);
        self.changed.notify_all();
        if !bytes.is_empty() {
            bytes.drain(..socket::send_now(&outer, &[IoSlice::new(&bytes)]).unwrap_or(0));
        }
        if bytes.is_empty() {
            return Ok(outer);
        }
        let relay = || {
            let (ours, theirs) = tcp_pair()?;
            let ends = [outer, ours].map(TcpStream::from);
            self.relays.start_after(bytes, ends, false).map(|()| theirs)
        };
        relay().map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
    }

    /// How many sockets are parked.
    #[must_use]
    pub fn count(&self) -> usize {
        self.sockets.lock().unwrap().len()
    }
}

fn collect(rest: &UnixStream) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    rest.set_read_timeout(Some(TRANSIT_TIMEOUT)).ok()?;
    rest.take(MAX_TRANSIT as u64).read_to_end(&mut bytes).ok()?;
    (bytes.len() < MAX_TRANSIT).then_some(bytes)
}
