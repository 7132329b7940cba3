//! Clients outside, as the programs of this node meet them: connections made in their name, and
//! datagrams that seem to come from them.

use super::Member;
use crate::messages::{Answer, Ask, Protocol};
use crate::outside::packet::datagram;
use crate::publish::{Flow, KNOWN, MAX_CLIENTS};
use dvs_container::network::moved::End;
use dvs_container::network::{CLIENTS_MARK, address_for};
use dvs_sys::inet;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How long a program that listens may leave a client waiting.
const ACCEPT_LIMIT: Duration = Duration::from_secs(30);

/// Makes a TCP socket of a family (`AF_*`) in the container, or says an errno.
pub type MakeSocket = Box<dyn Fn(i32) -> Result<OwnedFd, i32> + Send + Sync>;

/// Datagrams of and for clients of published ports, on their way between nodes.
pub trait Inbound: Send + Sync {
    /// To the member of another node, for a program there; answers go to the node where the client is `known`, if any.
    fn to_program(&self, node: u16, known: Option<u16>, flow: Flow, data: &[u8]);
    /// To the node at which the port is published, for the client.
    fn to_client(&self, node: u16, flow: Flow, data: &[u8]);
}

pub(super) struct Inside {
    make: MakeSocket,
    inbound: OnceLock<Box<dyn Inbound>>,
    /// Clients whose datagrams came from a node, and when the last one did.
    clients: Mutex<HashMap<Flow, (u16, Instant)>>,
    /// UDP ports that have moved to a node, and when. A publisher sends here until it asks for the port's node again.
    departed: Mutex<HashMap<u16, (u16, Instant)>>,
}

impl Inside {
    pub(super) fn new(make: MakeSocket) -> Inside {
        Inside {
            make,
            inbound: OnceLock::new(),
            clients: Mutex::default(),
            departed: Mutex::default(),
        }
    }
}

impl Member {
    /// How datagrams of clients outside get to other nodes and back; once.
    pub fn set_inbound(&self, inbound: Box<dyn Inbound>) {
        if self.inside.inbound.set(inbound).is_err() {
            log::error!("the way of datagrams from outside was given twice");
        }
    }

    /// The node on which a client is taken that comes to a port of the DC's address.
    pub(crate) fn taker(&self, protocol: Protocol, port: u16, client: IpAddr) -> Option<u16> {
        let target = SocketAddr::new(address_for(client), port);
        if !self.spans {
            // Who has no other nodes registers nothing. Only datagrams of IPv6 must know before they try.
            let mut bound = protocol == Protocol::Tcp || client.is_ipv4();
            if !bound {
                let all = SocketAddr::from(([0_u16; 8], port));
                self.list_sockets(protocol, |found| bound |= [all, target].contains(&found.own))
                    .ok()?;
            }
            return bound.then_some(self.here());
        }
        match self.ask(&Ask::Spread { protocol, target }) {
            Ok(Answer::At(place)) => place,
            _ => None,
        }
    }

    /// Connects to a program that listens on this node, in the name of a client outside.
    ///
    /// # Errors
    /// errno.
    pub fn connect_inside(&self, port: u16, client: (IpAddr, u16)) -> Result<OwnedFd, i32> {
        let to = SocketAddr::new(address_for(client.0), port);
        // The rules of a connection that has moved outlast it; the kernel chooses another port then.
        let known = self.moved().flows.concerns(End::new(to, client.into()));
        let client = (client.0, if known { 0 } else { client.1 });
        self.connect_from(client.into(), to, ACCEPT_LIMIT)
    }

    /// An unused TCP socket of the container, of a family (`AF_*`).
    ///
    /// # Errors
    /// errno.
    pub fn socket(&self, family: i32) -> Result<OwnedFd, i32> {
        (self.inside.make)(family)
    }

    /// An unused socket with which the caller connects to a program in the name of an IPv4 client. There is none in
    /// a container that may span nodes, where the program must be looked up first.
    #[must_use]
    pub fn client_socket(&self) -> Option<OwnedFd> {
        let socket = (!self.spans).then(|| self.socket(libc::AF_INET))?.ok()?;
        inet::set_mark(&socket, CLIENTS_MARK).ok().map(|()| socket)
    }

    /// Connects to a socket that listens on this node, from any address.
    pub(crate) fn connect_from(
        &self,
        client: SocketAddr,
        to: SocketAddr,
        limit: Duration,
    ) -> Result<OwnedFd, i32> {
        let socket = self.socket(inet::family_of(client.ip()))?;
        // What answers it stays on this node, whatever the client's address.
        inet::set_mark(&socket, CLIENTS_MARK)
            .and_then(|()| inet::connect_as(&socket, client, to, limit))
            .map_err(|error| error.errno)?;
        Ok(socket)
    }

    /// Sends a client's datagram to a program of a node.
    pub(crate) fn send_inside(&self, node: u16, flow: Flow, data: &[u8]) {
        if node == self.here() {
            self.take_inside(Some(node), flow, data);
        } else if let Some(inbound) = self.inside.inbound.get() {
            inbound.to_program(node, Some(self.here()), flow, data);
        }
    }

    /// Forwards the datagrams of a port's outside clients to `node` for a while, or stops doing so if that is this node.
    pub fn forward_datagrams(&self, port: u16, node: u16) {
        let mut departed = self.inside.departed.lock().unwrap();
        departed.retain(|other, (_, since)| *other != port && since.elapsed() < 2 * KNOWN);
        if node != self.here() {
            departed.insert(port, (node, Instant::now()));
        }
    }

    /// The same for one from outside that has been here already.
    pub(super) fn send_outsiders(&self, node: u16, flow: Flow, data: &[u8]) {
        let known = self.clients().get(&flow).map(|(node, _)| *node);
        if node == self.here() {
            self.take_inside(known, flow, data);
        } else if let Some(inbound) = self.inside.inbound.get() {
            inbound.to_program(node, known, flow, data);
        }
    }

    /// A client's datagram for a program of this node; `from` is where the client is known, unless it answers a program.
    pub fn take_inside(&self, from: Option<u16>, (port, (address, client)): Flow, data: &[u8]) {
        let flow = (port, (address, client));
        let departed = self.inside.departed.lock().unwrap().get(&port).copied();
        if let Some((node, _)) = departed.filter(|(_, since)| since.elapsed() < 2 * KNOWN)
            && let Some(inbound) = self.inside.inbound.get()
        {
            return inbound.to_program(node, from, flow, data);
        }
        if let Some(from) = from {
            let mut clients = self.clients();
            if !clients.contains_key(&flow) && clients.len() >= MAX_CLIENTS {
                let oldest = clients.iter().min_by_key(|(_, (_, used))| *used);
                if let Some(oldest) = oldest.map(|(flow, _)| *flow) {
                    clients.remove(&oldest);
                }
            }
            clients.insert(flow, (from, Instant::now()));
        }
        if let Some(frame) = datagram(self.here(), SocketAddr::new(address, client), port, data) {
            self.give(&frame);
        }
    }

    /// Whether a datagram that leaves answers a client's; then it goes to where that came from.
    pub(crate) fn answer_client(&self, (port, to): (u16, SocketAddr), data: &[u8]) -> bool {
        let flow = (port, (to.ip(), to.port()));
        let known = self.clients().get_mut(&flow).map(|(node, used)| {
            *used = Instant::now();
            *node
        });
        match (known, self.inside.inbound.get()) {
            (Some(node), Some(inbound)) => {
                inbound.to_client(node, flow, data);
                true
            }
            _ => false,
        }
    }

    fn clients(&self) -> std::sync::MutexGuard<'_, HashMap<Flow, (u16, Instant)>> {
        self.inside.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
