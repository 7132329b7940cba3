//! Datagrams to the outside: a socket for each flow, answered by one thread for all.

use super::packet::{MAX_DATAGRAM, QUOTED, Unreachable, datagram, message, unreachable};
use super::{names, neighbours, ping};
use crate::member::Member;
use crate::messages::Protocol;
use dvs_container::network::{ADDRESS, vxlan};
use dvs_sys::error::SysError;
use dvs_sys::poll::Epoll;
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Most flows at a time; the one that was quiet longest makes room.
pub const MAX_FLOWS: usize = 512;
/// A flow that is quiet so long is over.
const QUIET: Duration = Duration::from_secs(120);
/// How long a resolver may take before the next one is asked.
const SILENT: Duration = Duration::from_secs(2);
/// Answers of one flow that are taken before the others have their turn.
const ANSWERS_AT_ONCE: usize = 64;

/// A program's port and where it sends to.
type Flow = (u16, SocketAddr);

/// What a flow is.
#[derive(Clone, Copy)]
enum Kind<'a> {
    Datagrams,
    Echo,
    /// Datagrams to a neighbour of this member's container.
    Neighbour(&'a Arc<Member>, neighbours::Dial),
}

struct Open {
    socket: Arc<UdpSocket>,
    number: u64,
    used: Instant,
    first: Vec<u8>,
    /// Set for echo requests.
    ping: Option<ping::Way>,
    /// Something was sent and not answered.
    asks: bool,
    /// How many of the host's resolvers have been tried.
    attempt: usize,
}

#[derive(Default)]
struct Table {
    flows: HashMap<Flow, Open>,
    by_number: HashMap<u64, Flow>,
    next: u64,
}

impl Table {
    fn remove(&mut self, flow: Flow) {
        if let Some(open) = self.flows.remove(&flow) {
            self.by_number.remove(&open.number);
        }
    }

    fn make_room(&mut self) {
        let quiet: Vec<Flow> = self
            .flows
            .iter()
            .filter(|(_, open)| open.used.elapsed() > QUIET)
            .map(|(flow, _)| *flow)
            .collect();
        quiet.into_iter().for_each(|flow| self.remove(flow));
        if self.flows.len() >= MAX_FLOWS {
            let oldest = self.flows.iter().min_by_key(|(_, open)| open.used);
            if let Some(flow) = oldest.map(|(flow, _)| *flow) {
                self.remove(flow);
            }
        }
    }
}

/// Flows of one container.
pub(crate) struct Datagrams {
    table: Mutex<Table>,
    epoll: Epoll,
}

impl Datagrams {
    pub(crate) fn new() -> Result<Self, SysError> {
        Ok(Datagrams { table: Mutex::default(), epoll: Epoll::new()? })
    }

    /// Readable when there are answers.
    pub(crate) fn ready(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    pub(crate) fn end(&self) {
        *self.table.lock().unwrap() = Table::default();
    }

    /// The socket of a flow, made if there is none; for echo requests, and how these go out.
    fn socket(
        &self,
        flow: Flow,
        frame: &[u8],
        kind: Kind<'_>,
    ) -> std::io::Result<(Arc<UdpSocket>, Option<ping::Way>)> {
        let mut table = self.table.lock().unwrap();
        let pings = matches!(kind, Kind::Echo);
        let mut attempt = 0;
        if let Some(open) = table.flows.get_mut(&flow) {
            // A resolver that does not answer: the next one is asked, as the library would.
            let silent =
                names::index(flow.1.ip()).is_some() && open.asks && open.used.elapsed() > SILENT;
            if !silent && open.ping.is_some() == pings {
                (open.used, open.asks) = (Instant::now(), true);
                return Ok((Arc::clone(&open.socket), open.ping));
            }
            attempt = open.attempt + 1;
            table.remove(flow);
        }
        let (socket, ping) = if pings {
            let (socket, way) = ping::open(flow.1, table.next + 1)?;
            (socket, Some(way))
        } else if let Kind::Neighbour(member, dial) = kind {
            (member.flow_to_neighbour(dial)?.into(), None)
        } else {
            let nobody = || std::io::Error::from_raw_os_error(libc::ECONNREFUSED);
            let to = names::real(flow.1, attempt)
                .filter(|to| to.port() != vxlan::PORT)
                .ok_or_else(nobody)?;
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            (socket, None)
        };
        let socket = Arc::new(socket);
        socket.set_nonblocking(true)?;
        table.make_room();
        table.next += 1;
        let number = table.next;
        self.epoll.add(&*socket, libc::EPOLLIN as u32, number)?;
        let first = frame.iter().copied().take(QUOTED).collect();
        let (shared, used) = (Arc::clone(&socket), Instant::now());
        let open = Open { socket: shared, number, used, first, ping, asks: true, attempt };
        table.flows.insert(flow, open);
        table.by_number.insert(number, flow);
        Ok((socket, ping))
    }
}

impl Member {
    /// A program's echo request to the outside. Where the host does not let us ask it is lost, as with a
    /// firewall.
    pub(crate) fn ping_outside(&self, flow: Flow, message: &[u8], frame: &[u8]) {
        if self.neighbours_at(Protocol::Udp, flow).is_some() {
            return;
        }
        let sent = self.datagrams.socket(flow, frame, Kind::Echo).and_then(|(socket, way)| {
            let message = way.and_then(|way| ping::leaving(flow.1.ip(), message, way));
            message.map_or(Ok(0), |message| socket.send(&message))
        });
        if let Err(error) = sent {
            log::debug!("an echo request to {}: {error}", flow.1.ip());
        }
    }

    /// The address of the DC's own host or a neighbour.
    pub(super) fn known_host(&self, name: &str) -> Option<Ipv4Addr> {
        match name {
            "localhost" => Some(Ipv4Addr::LOCALHOST),
            name if name.eq_ignore_ascii_case(&self.host_name) => Some(ADDRESS),
            name => self.neighbours.get()?.find(name),
        }
    }

    /// A program's datagram to the outside.
    pub(crate) fn send_outside(self: &Arc<Self>, flow: Flow, data: &[u8], frame: &[u8]) {
        if names::index(flow.1.ip()).is_some() && self.neighbours.get().is_some() {
            let (data, frame) = (data.to_vec(), frame.to_vec());
            // A resolver asks again.
            let _ = self.ask_aside(move |member| member.send_datagram(flow, &data, &frame));
        } else if !self.answer_client(flow, data) {
            self.send_datagram(flow, data, frame);
        }
    }

    fn send_datagram(self: &Arc<Self>, flow: Flow, data: &[u8], frame: &[u8]) {
        if names::index(flow.1.ip()).is_some()
            && flow.1.port() == names::PORT
            && let Some(answer) = names::own_answer(data, |name| self.known_host(name))
        {
            if let Some(answer) = datagram(self.here(), flow.1, flow.0, &answer) {
                self.give(&answer);
            }
            return;
        }
        let send = |kind, data: &[u8]| self.datagrams.socket(flow, frame, kind)?.0.send(data);
        let sent = match self.neighbours_at(Protocol::Udp, flow) {
            Some((_, dial)) => send(Kind::Neighbour(self, dial), &neighbours::record(data)),
            None => send(Kind::Datagrams, data),
        };
        let Err(error) = sent else { return };
        let what = match error.raw_os_error() {
            // A library hears of no other error, and would wait before it asks the next one.
            _ if names::index(flow.1.ip()).is_some() => Unreachable::Port,
            Some(libc::ENETUNREACH | libc::EAFNOSUPPORT) => Unreachable::Network,
            Some(libc::EHOSTUNREACH) => Unreachable::Host,
            Some(libc::ECONNREFUSED) => Unreachable::Port,
            _ => return,
        };
        if let Some(answer) = unreachable(self.here(), what, flow.1.ip(), frame) {
            self.give(&answer);
        }
    }

    /// Takes answers from outside, as many as there are.
    pub(crate) fn receive_from_outside(&self) {
        let mut events = Vec::new();
        if self.datagrams.epoll.wait(&mut events, Some(Duration::ZERO)).is_err() {
            return;
        }
        let mut buffer = vec![0; MAX_DATAGRAM + 1];
        for event in &events {
            self.take_answers(event.key, &mut buffer);
        }
    }

    fn take_answers(&self, number: u64, buffer: &mut [u8]) {
        let found = {
            let mut table = self.datagrams.table.lock().unwrap();
            let Some(flow) = table.by_number.get(&number).copied() else { return };
            table.flows.get_mut(&flow).map(|open| {
                (open.used, open.asks) = (Instant::now(), false);
                (flow, Arc::clone(&open.socket), open.first.clone(), open.ping)
            })
        };
        let Some((flow, socket, first, ping)) = found else { return };
        let records = self.neighbours_at(Protocol::Udp, flow).is_some();
        for _ in 0..ANSWERS_AT_ONCE {
            let answer = match socket.recv(buffer) {
                Ok(0) if records => {
                    self.datagrams.table.lock().unwrap().remove(flow);
                    return unreachable(self.here(), Unreachable::Port, flow.1.ip(), &first)
                        .iter()
                        .for_each(|answer| self.give(answer));
                }
                Ok(length) => {
                    let data = buffer.get(usize::from(records)..length).unwrap_or_default();
                    match ping {
                        None => datagram(self.here(), flow.1, flow.0, data),
                        Some(way) => ping::arriving(flow.1.ip(), data, way, flow.0)
                            .and_then(|answer| message(self.here(), flow.1.ip(), answer)),
                    }
                }
                Err(error) if error.raw_os_error() == Some(libc::ECONNREFUSED) => {
                    unreachable(self.here(), Unreachable::Port, flow.1.ip(), &first)
                }
                Err(_) => return,
            };
            if let Some(answer) = answer {
                self.give(&answer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_are_bounded_and_the_quietest_goes() {
        let datagrams = Datagrams::new().unwrap();
        let to = "127.0.0.1:9".parse().unwrap();
        let first = datagrams.socket((0, to), b"frame", Kind::Datagrams).unwrap().0;
        for port in 1..=MAX_FLOWS as u16 {
            datagrams.socket((port, to), b"frame", Kind::Datagrams).unwrap();
        }
        let table = datagrams.table.lock().unwrap();
        assert_eq!((table.flows.len(), table.by_number.len()), (MAX_FLOWS, MAX_FLOWS));
        assert!(!table.flows.contains_key(&(0, to)));
        assert_eq!(Arc::strong_count(&first), 1);
    }
}
