//! Connections to the outside.

use super::names;
use super::packet::{Unreachable, refusal, turn_around, unreachable};
use super::relay::{Relay, Relays};
use crate::handover::SocketKey;
use crate::linger::Unsent;
use crate::member::Member;
use crate::messages::Protocol;
use dvs_sys::inet;
use dvs_sys::socket::reset_at_close;
use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Most connections that are being made outside; with more, a program's kernel asks again later.
pub const MAX_CONNECTING: usize = 512;
/// With half as many, those give way that have had so long: their programs may have given up, and else ask again, too.
const TURN: Duration = Duration::from_secs(1);
/// In this time a program's kernel has taken a connection that it still wants.
const HANDSHAKE: Duration = Duration::from_millis(250);
/// How long a connection outside may take; then the program's own limit decides.
const CONNECT_LIMIT: Duration = Duration::from_secs(60);
/// How long a connection outside waits to be taken by the program that asked.
const TAKE_LIMIT: Duration = Duration::from_secs(30);
/// The pause after a connection could not be taken.
const ACCEPT_AGAIN: Duration = Duration::from_millis(20);

/// A program's port and where it wants to.
type Flow = (u16, SocketAddr);

enum State {
    Connecting,
    Ready(TcpStream, Instant),
}

/// Connections of one container.
#[derive(Default)]
pub(crate) struct Connections {
    flows: Mutex<HashMap<Flow, State>>,
    /// Held while one goes from there to the relays.
    joining: Mutex<()>,
    pub(crate) relays: Arc<Relays>,
}

impl Connections {
    /// Ends all of them.
    pub(crate) fn end(&self) {
        self.flows.lock().unwrap().clear();
        self.relays.end();
    }

    /// Makes one connection of two.
    pub(crate) fn join(&self, ends: [TcpStream; 2]) -> std::io::Result<()> {
        self.relays.start(ends, false)
    }

    /// Whether a new flow may begin; it is counted then.
    fn begin(&self, flow: Flow) -> bool {
        let mut flows = self.flows.lock().unwrap();
        flows.retain(|_, state| match state {
            State::Connecting => true,
            State::Ready(_, since) => since.elapsed() < TAKE_LIMIT,
        });
        if flows.len() >= MAX_CONNECTING || flows.contains_key(&flow) {
            return false;
        }
        flows.insert(flow, State::Connecting);
        true
    }

    /// Whether a connection that has had a [`TURN`] gets another.
    fn may_go_on(&self, flow: Flow) -> bool {
        let flows = self.flows.lock().unwrap();
        flows.contains_key(&flow) && flows.len() < MAX_CONNECTING / 2
    }

    /// Resets a connection that waits to be taken, for the sake of its descriptor; false if there is none.
    fn give_one_up(&self) -> bool {
        let mut flows = self.flows.lock().unwrap();
        let ready = flows.extract_if(|_, state| matches!(state, State::Ready(..))).next();
        let Some((_, State::Ready(stream, _))) = ready else { return false };
        reset_at_close(stream);
        true
    }

    fn take(&self, flow: Flow) -> Option<TcpStream> {
        match self.flows.lock().unwrap().remove(&flow) {
            Some(State::Ready(stream, _)) => Some(stream),
            _ => None,
        }
    }
}

/// Connects within [`CONNECT_LIMIT`], as long as it `may_go_on`.
fn connect(to: SocketAddr, may_go_on: impl Fn() -> bool) -> std::io::Result<TcpStream> {
    let kind = libc::SOCK_STREAM | libc::SOCK_NONBLOCK;
    let (socket, began) =
        (TcpStream::from(inet::new_socket(inet::family_of(to.ip()), kind)?), Instant::now());
    inet::begin_connect(&socket, &inet::encode(to))?;
    while dvs_sys::poll::one(&socket, libc::POLLOUT, Some(TURN))? == 0 {
        if began.elapsed() >= CONNECT_LIMIT || !may_go_on() {
            return Err(ErrorKind::TimedOut.into());
        }
    }
    socket.take_error()?.map_or(Ok(socket), Err)
}

impl Member {
    /// What programs have sent to the outside through this node, and its host does not have yet.
    #[must_use]
    pub fn unsent(&self) -> Unsent {
        let Connections { flows, joining, relays } = &self.connections;
        let _whole = joining.lock().unwrap();
        let is_new =
            |state: &&State| matches!(state, State::Ready(_, since) if since.elapsed() < HANDSHAKE);
        let connections = flows.lock().unwrap().values().filter(is_new).count() as u64;
        [Unsent { connections, progress: 0 }, relays.unsent()].into_iter().sum()
    }

    /// The relay that has the peer of a program's socket.
    #[must_use]
    pub fn relay_facing(&self, socket: &SocketKey) -> Option<Arc<Relay>> {
        self.connections.relays.facing(socket)
    }

    /// Whether a relay that [`Member::relay_facing`] has found still has bytes of its program.
    #[must_use]
    pub fn is_diverting(&self) -> bool {
        self.connections.relays.is_diverting()
    }

    /// A program asks for a connection to the outside by this frame.
    pub(crate) fn connect_outside(self: &Arc<Self>, flow: Flow, sequence: u32, frame: &[u8]) {
        if !self.connections.relays.has_room() {
            return self.give(&refusal(self.here(), flow.1, flow.0, sequence));
        }
        if !self.connections.begin(flow) {
            return;
        }
        let (member, frame) = (Arc::downgrade(self), frame.to_vec());
        let neighbours =
            self.neighbours_at(Protocol::Tcp, flow).map(|(all, dial)| (Arc::clone(all), dial));
        let is_dns = names::index(flow.1.ip()).is_some() && self.neighbours.get().is_some();
        let spawned = std::thread::Builder::new().name("net-connect".into()).spawn(move || {
            let result = match (neighbours, names::real(flow.1, 0)) {
                (Some((neighbours, dial)), _) => neighbours.connect(dial),
                (None, Some(to)) if is_dns => member
                    .upgrade()
                    .ok_or(ErrorKind::NotConnected.into())
                    .and_then(|it| it.serve_dns(to)),
                (None, Some(to)) => connect(to, || {
                    member.upgrade().is_some_and(|it| it.connections.may_go_on(flow))
                }),
                (None, None) => Err(std::io::Error::from_raw_os_error(libc::ECONNREFUSED)),
            };
            if let Some(member) = member.upgrade() {
                member.connected_outside(flow, sequence, frame, result);
            }
        });
        if let Err(error) = spawned {
            log::warn!("no thread for a connection outside: {error}");
            self.connections.flows.lock().unwrap().remove(&flow);
        }
    }

    fn connected_outside(
        &self,
        flow: Flow,
        sequence: u32,
        mut frame: Vec<u8>,
        result: std::io::Result<TcpStream>,
    ) {
        let here = self.here();
        let error = {
            let mut flows = self.connections.flows.lock().unwrap();
            match result {
                Ok(stream) => {
                    flows.insert(flow, State::Ready(stream, Instant::now()));
                    None
                }
                Err(error) => {
                    flows.remove(&flow);
                    Some(error)
                }
            }
        };
        let answer = match error.as_ref().and_then(std::io::Error::raw_os_error) {
            None if error.is_none() => {
                turn_around(&mut frame, here);
                Some(frame)
            }
            Some(libc::ECONNREFUSED | libc::ECONNRESET) => {
                Some(refusal(here, flow.1, flow.0, sequence))
            }
            Some(libc::ENETUNREACH | libc::EAFNOSUPPORT) => {
                unreachable(here, Unreachable::Network, flow.1.ip(), &frame)
            }
            // Nobody answered: neither do we.
            None | Some(libc::ETIMEDOUT) => None,
            // Also a firewall of the host, or no descriptor or port left there.
            Some(_) => unreachable(here, Unreachable::Host, flow.1.ip(), &frame),
        };
        if let Some(answer) = answer {
            self.give(&answer);
        }
    }

    /// Joins a program's connection with one outside.
    pub(crate) fn join(&self, inside: TcpStream, outside: TcpStream) -> std::io::Result<()> {
        // A flow of datagrams comes as a pair of unix sockets, and has no end to be waited for.
        let is_tcp = inside.local_addr().is_ok();
        self.connections.relays.start([inside, outside], is_tcp)
    }

    /// Takes the programs' ends of connections that were made outside, as many as there are.
    pub(crate) fn accept_for_outside(self: &Arc<Self>, listener: &TcpListener) {
        loop {
            let (inside, peer) = match listener.accept() {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // Out of descriptors, mostly. The program believes that it is connected, and would wait for ever.
                Err(_) if self.connections.give_one_up() => continue,
                Err(error) => {
                    log::debug!("a connection outside: {error}");
                    return std::thread::sleep(ACCEPT_AGAIN);
                }
            };
            reset_at_close(&inside);
            let Ok(to) = inside.local_addr() else { continue };
            let _whole = self.connections.joining.lock().unwrap();
            // Without a connection of its own this is a program that found our port, or that was given up.
            let Some(outside) = self.connections.take((peer.port(), to)) else { continue };
            if let Err(error) = self.join(inside, outside) {
                log::warn!("a connection outside: {error}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_bounded_and_asked_for_once() {
        let connections = Connections::default();
        let to = "192.0.2.9:80".parse().unwrap();
        for port in 0..MAX_CONNECTING as u16 {
            assert!(connections.begin((port, to)));
            assert!(!connections.begin((port, to)), "asked again");
        }
        assert!(!connections.begin((u16::MAX, to)));
        assert!(connections.take((0, to)).is_none(), "not made yet");
        connections.end();
        assert!(!connections.relays.has_room(), "ended");
    }
}
