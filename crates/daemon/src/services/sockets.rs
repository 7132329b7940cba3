//! Prefetched sockets of a replica's network. With one, the proxy connects a client without waiting for another thread.

use crate::state::Served;
use dvs_api::sync::lock;
use dvs_service::proxy::Dial;
use socket2::Socket;
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;

/// The sizes of the first batch and of the largest one. They double, so a replica with few clients holds few descriptors.
const FIRST_BATCH: u8 = 4;
const MAX_BATCH: u8 = 64;

pub(super) struct Sockets {
    spare: Mutex<Vec<Socket>>,
    /// The size of the next batch, or 0 if the replica offers no sockets. It is locked during a fetch.
    batch: Mutex<u8>,
}

impl Default for Sockets {
    fn default() -> Sockets {
        Sockets { spare: Mutex::default(), batch: Mutex::new(FIRST_BATCH) }
    }
}

impl Sockets {
    /// Fetches a batch if none is left. It blocks. A replica that a shim serves gets none.
    pub(super) fn refill(&self, home: &Served) {
        let mut batch = lock(&self.batch);
        let Served::Here(home) = home else { return };
        if *batch == 0 || !lock(&self.spare).is_empty() {
            return;
        }
        let prepare = |socket: Socket| {
            socket.set_ip_transparent_v4(true)?;
            socket.set_reuse_address(true)?;
            dvs_service::proxy::prepare(&socket).map(|()| socket)
        };
        let fetched = home.part().client_sockets(usize::from(*batch)).into_iter();
        let fetched: Vec<_> = fetched.map_while(|it| prepare(it.into()).ok()).collect();
        *batch = if fetched.is_empty() { 0 } else { MAX_BATCH.min(2 * *batch) };
        *lock(&self.spare) = fetched;
    }

    /// Connects without blocking. The kernel completes a local handshake within the call, unless the port is closed or
    /// its backlog is full.
    pub(super) fn connect(&self, dial: Dial) -> Option<TcpStream> {
        let (socket, client) = (lock(&self.spare).pop()?, SocketAddr::from(dial.client));
        let to = SocketAddr::new(dvs_container::network::address_for(client.ip()), dial.port);
        socket.bind(&client.into()).ok()?;
        let is_connected = socket.connect(&to.into()).is_ok() || socket.peer_addr().is_ok();
        is_connected.then(|| socket.into())
    }
}
