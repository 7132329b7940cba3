//! Published ports: what programs of a DC listen on, reached at the host of its home, or at all its hosts.
//!
//! The daemon listens there. For every client it asks who listens in the DC (each node gets its turn),
//! and has that node connect to the program in the client's name, so that the program sees the client's
//! address. On the home's own node the two connections are joined at once, on others they are carried
//! ([`crate::streams`]). Datagrams are put into the container as frames, and the answers come back to
//! the socket that the client wrote to.

mod neighbours;

use crate::linger::Unsent;
use crate::member::Member;
use crate::messages::Protocol;
use crate::outside::packet::MAX_DATAGRAM;
use crate::streams::messages::{HOST, Target, shown};
use crate::streams::{Opening, Streams};
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::error::SysError;
use dvs_sys::packet_info;
use dvs_sys::poll::EventFd;
use dvs_sys::socket::reset_at_close;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Most ports of one container.
pub const MAX_PORTS: usize = 1024;
/// Most clients of one port whose connections are being made, and of all; the next wait in the kernel.
pub const MAX_CONNECTING: [usize; 2] = [64, 512];
/// Milliseconds for which no client is taken after one could not be.
const ACCEPT_AGAIN: u32 = 20;
/// How often at most the log says that clients wait.
const WARN_AGAIN: Duration = Duration::from_secs(60);
/// Datagrams of one port that are taken before the others have their turn.
const DATAGRAMS_AT_ONCE: usize = 64;
/// Most clients whose datagrams are remembered; the one that was quiet longest makes room.
pub const MAX_CLIENTS: usize = 1024;
/// For how long it is known on which node datagrams are taken.
pub(crate) const KNOWN: Duration = Duration::from_secs(1);

/// How often the node of a program may turn out to be gone before a client is refused.
const MAX_GONE: usize = 100;
/// Until the net server knows of it, too.
const GONE_PAUSE: Duration = Duration::from_millis(20);

/// A port to be published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// Of this address of the host; none: of all.
    pub address: Option<IpAddr>,
    /// First and last port of the host, of which the first free one is taken; 0: any.
    pub host: (u16, u16),
    /// Port in the container.
    pub port: u16,
    /// Its protocol.
    pub protocol: Protocol,
}

/// A port that is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// Address of the host; unspecified: all.
    pub address: IpAddr,
    /// Port of the host.
    pub host: u16,
    /// Port in the container.
    pub port: u16,
    /// Its protocol.
    pub protocol: Protocol,
}

impl std::fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        })
    }
}

/// As docker writes it: `0.0.0.0:8080->80/tcp`.
impl std::fmt::Display for Published {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (port, protocol) = (self.port, self.protocol);
        write!(formatter, "{}->{port}/{protocol}", self.at())
    }
}

impl Published {
    /// Address and port of the host; all addresses are shown as those of IPv4.
    #[must_use]
    pub fn at(&self) -> SocketAddr {
        let all = self.address.is_unspecified();
        SocketAddr::new(if all { Ipv4Addr::UNSPECIFIED.into() } else { self.address }, self.host)
    }
}

/// Why a port could not be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// Another program has it.
    #[error(
        "{0} of this host is taken by another program; publish another port, or any free one: -p 0:{1}"
    )]
    Taken(String, u16),
    /// All of a range are.
    #[error("{0} of this host are all taken by other programs; publish others")]
    AllTaken(String),
    /// It needs root.
    #[error(
        "{0} of this host is for root alone; publish one from 1024, or let everybody have it: sysctl net.ipv4.ip_unprivileged_port_start=0"
    )]
    NotPermitted(String),
    /// Not an address of this host.
    #[error("{0} is no address of this host (see: ip address)")]
    NoAddress(IpAddr),
    /// Something else.
    #[error("{0} of this host cannot be published: {1}")]
    Failed(String, String),
}

enum Socket {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl Socket {
    /// With `dual_stack`, an IPv6 socket also takes IPv4 clients.
    fn bind(protocol: Protocol, address: SocketAddr, dual_stack: bool) -> std::io::Result<Socket> {
        let is_tcp = protocol == Protocol::Tcp;
        let kind = if is_tcp { socket2::Type::STREAM } else { socket2::Type::DGRAM };
        let socket = socket2::Socket::new(socket2::Domain::for_address(address), kind, None)?;
        if address.ip() == Ipv6Addr::UNSPECIFIED {
            socket.set_only_v6(!dual_stack)?;
        }
        socket.set_reuse_address(is_tcp)?;
        socket.bind(&address.into())?;
        let socket = if is_tcp {
            socket.listen(libc::SOMAXCONN)?;
            Socket::Tcp(socket.into())
        } else {
            Socket::Udp(socket.into())
        };
        match &socket {
            Socket::Tcp(listener) => listener.set_nonblocking(true)?,
            Socket::Udp(socket) => {
                socket.set_nonblocking(true)?;
                packet_info::want(socket)?;
            }
        }
        Ok(socket)
    }

    fn port(&self) -> std::io::Result<u16> {
        let address = match self {
            Socket::Tcp(listener) => listener.local_addr(),
            Socket::Udp(socket) => socket.local_addr(),
        };
        address.map(|address| address.port())
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Socket::Tcp(listener) => listener.as_fd(),
            Socket::Udp(socket) => socket.as_fd(),
        }
    }
}

/// Ports of the host that a container will have.
#[derive(Default)]
pub struct Reserved {
    sockets: Vec<(u16, Socket)>,
    /// Which.
    pub ports: Vec<Published>,
}

impl std::fmt::Debug for Reserved {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Reserved").field("ports", &self.ports).finish_non_exhaustive()
    }
}

impl Reserved {
    /// Takes the ports, all or none. Clients wait until they are served.
    ///
    /// # Errors
    /// The first that cannot be had.
    pub fn take(wanted: &[Publish]) -> Result<Reserved, PublishError> {
        let mut reserved = Reserved::default();
        for publish in wanted {
            let (socket, published) = take(publish)?;
            reserved.sockets.push((publish.port, socket));
            reserved.ports.push(published);
        }
        Ok(reserved)
    }

    /// Those of a daemon that has died, with their sockets in the same order.
    #[must_use]
    pub fn inherit(ports: Vec<Published>, sockets: Vec<OwnedFd>) -> Reserved {
        let socket = |(port, socket): (&Published, OwnedFd)| match port.protocol {
            Protocol::Tcp => (port.port, Socket::Tcp(socket.into())),
            Protocol::Udp => (port.port, Socket::Udp(socket.into())),
        };
        Reserved { sockets: ports.iter().zip(sockets).map(socket).collect(), ports }
    }

    /// Their sockets, to be kept by somebody else, too.
    pub fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.sockets.iter().map(|(_, socket)| socket.as_fd())
    }
}

/// Strangers must not use up the descriptors that the container's files and commands need. What is left to those is less than the
/// eighth that a tree leaves free, or the files of one container would close the ports of another.
fn accept(listener: &TcpListener) -> std::io::Result<TcpStream> {
    if !dvs_sys::limits::has_spare_descriptors(listener.as_fd()) {
        return Err(std::io::Error::from_raw_os_error(libc::EMFILE));
    }
    Ok(listener.accept()?.0)
}

fn take(wanted: &Publish) -> Result<(Socket, Published), PublishError> {
    // All addresses are those of both families, where the host has both.
    let addresses: Vec<IpAddr> = match wanted.address {
        Some(address) => vec![address],
        None => vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()],
    };
    let (first, last) = wanted.host;
    let name = |port: u16| {
        let of = wanted.address.map_or_else(String::new, |address| format!(" of {address}"));
        format!("port {port}/{}{of}", wanted.protocol)
    };
    for port in first..=last.max(first) {
        let mut error = std::io::Error::from_raw_os_error(libc::EADDRNOTAVAIL);
        for address in &addresses {
            match Socket::bind(
                wanted.protocol,
                SocketAddr::new(*address, port),
                wanted.address.is_none(),
            ) {
                Ok(socket) => {
                    let host = socket.port().unwrap_or(port);
                    let (port, protocol) = (wanted.port, wanted.protocol);
                    return Ok((socket, Published { address: *address, host, port, protocol }));
                }
                Err(failed) => error = failed,
            }
            // A host without IPv6 has the other.
            if !matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)) {
                break;
            }
        }
        match (error.raw_os_error(), wanted.address) {
            (Some(libc::EADDRINUSE), _) if port < last => {}
            (Some(libc::EADDRINUSE), _) if first < last => {
                let range = format!("ports {first} to {last}/{}", wanted.protocol);
                return Err(PublishError::AllTaken(range));
            }
            (Some(libc::EADDRINUSE), _) => {
                return Err(PublishError::Taken(name(port), wanted.port));
            }
            (Some(libc::EACCES | libc::EPERM), _) => {
                return Err(PublishError::NotPermitted(name(port)));
            }
            (Some(libc::EADDRNOTAVAIL), Some(address)) => {
                return Err(PublishError::NoAddress(address));
            }
            _ => return Err(PublishError::Failed(name(port), error.to_string())),
        }
    }
    Err(PublishError::Taken(name(first), wanted.port))
}

/// A connection to a program.
enum WayIn {
    Here(OwnedFd),
    There(Opening),
}

/// A client that sends datagrams.
struct Client {
    back: Back,
    used: Instant,
}

/// The way of its answers.
#[derive(Clone)]
enum Back {
    /// By the socket that it wrote to, to its address, from the one that it wrote to.
    Outside(usize, SocketAddr, Option<IpAddr>),
    Neighbour(Arc<neighbours::Records>),
}

/// A datagram's port in the container, and the client as programs see it.
pub type Flow = (u16, (IpAddr, u16));

/// For a port, and whether it is IPv6: when it was last asked which node takes its datagrams, and the answer.
type Takers = HashMap<(u16, bool), (Instant, Option<u16>)>;

/// First byte of a [`Carried`]; no note of a stream has it.
const CARRIED: u8 = 0x20;

/// Whom a [`Carried`] is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Heading {
    /// A program; with the node at which the client has come in, if it is one of a published port.
    Program(Option<u16>),
    /// The client: it is an answer.
    Client,
}

/// A datagram between the node of a published port and that of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Carried<'a> {
    /// For whom.
    pub heading: Heading,
    /// Port and client.
    pub flow: Flow,
    /// Content.
    pub data: &'a [u8],
}

impl<'a> Carried<'a> {
    /// As a message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Plain data into memory: it cannot fail.
        let mut bytes =
            postcard::to_extend(&(self.heading, self.flow), vec![CARRIED]).unwrap_or_default();
        bytes.extend_from_slice(self.data);
        bytes
    }

    /// Reads one; `None` if it is something else.
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Option<Carried<'a>> {
        let rest = bytes.strip_prefix(&[CARRIED])?;
        let ((heading, flow), data) = postcard::take_from_bytes(rest).ok()?;
        Some(Carried { heading, flow, data })
    }
}

/// Serves the published ports of a container at one host.
pub struct Publisher {
    member: Arc<Member>,
    streams: Option<Arc<Streams>>,
    sockets: Vec<(u16, Socket)>,
    clients: Mutex<HashMap<Flow, Client>>,
    /// The port of each client whose connection is being made.
    connecting: Mutex<Vec<u16>>,
    /// There is room for more of them, or it is stopped.
    wake: EventFd,
    stopped: AtomicBool,
    thread: OnceLock<std::thread::JoinHandle<()>>,
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Publisher").finish_non_exhaustive()
    }
}

impl Publisher {
    /// Serves from now on. `streams`: the ways to the other nodes, if there are any.
    ///
    /// # Errors
    /// What the kernel says when it has no descriptors or threads left.
    pub fn start(
        reserved: Reserved,
        member: Arc<Member>,
        streams: Option<Arc<Streams>>,
    ) -> Result<Arc<Publisher>, SysError> {
        let publisher = Arc::new(Publisher {
            member,
            streams,
            sockets: reserved.sockets,
            clients: Mutex::default(),
            connecting: Mutex::default(),
            wake: EventFd::new()?,
            stopped: AtomicBool::new(false),
            thread: OnceLock::new(),
        });
        let serving = Arc::clone(&publisher);
        let spawned =
            std::thread::Builder::new().name("net-publish".into()).spawn(move || serving.serve());
        let thread = spawned.map_err(|error| {
            SysError::new("clone", error.raw_os_error().unwrap_or(libc::EAGAIN))
        })?;
        let _ = publisher.thread.set(thread);
        Ok(publisher)
    }

    /// Takes no more clients; the ports are free when the last reference goes.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = self.wake.signal();
        self.clients.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    fn serve(self: &Arc<Self>) {
        let mut buffer = vec![0; MAX_DATAGRAM + 1];
        let mut takers = HashMap::new();
        let mut warned: Option<Instant> = None;
        let mut failed: Option<Instant> = None;
        while !self.is_stopped() {
            failed.take_if(|at| at.elapsed().as_millis() >= ACCEPT_AGAIN.into());
            let sockets = self.sockets.iter().map(|(port, socket)| {
                let is_served =
                    matches!(socket, Socket::Udp(_)) || failed.is_none() && self.has_room(*port);
                Poll {
                    fd: socket.as_fd(),
                    wanted: if is_served { libc::POLLIN } else { 0 },
                    ready: 0,
                }
            });
            let mut waits: Vec<Poll<'_>> =
                sockets.chain([Poll::readable(self.wake.as_fd())]).collect();
            if poll(&mut waits, failed.map(|_| ACCEPT_AGAIN)).is_err() {
                return;
            }
            if waits.last().is_some_and(|wake| wake.ready != 0) {
                let _ = self.wake.clear();
            }
            for (index, (port, socket)) in self.sockets.iter().enumerate() {
                if waits.get(index).is_none_or(|wait| wait.ready == 0) || self.is_stopped() {
                    continue;
                }
                match socket {
                    Socket::Tcp(_) if !self.has_room(*port) => {}
                    Socket::Tcp(listener) => match accept(listener) {
                        Ok(client) => self.greet(*port, client),
                        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                        Err(error) => {
                            if warned.is_none_or(|last| last.elapsed() > WARN_AGAIN) {
                                warned = Some(Instant::now());
                                log::warn!("clients of port {port} wait: {error}");
                            }
                            // Out of descriptors, mostly: it is no use to ask again at once.
                            failed = Some(Instant::now());
                        }
                    },
                    Socket::Udp(socket) => {
                        for _ in 0..DATAGRAMS_AT_ONCE {
                            let Ok((length, client, own)) =
                                packet_info::receive(socket, &mut buffer)
                            else {
                                break;
                            };
                            let data = buffer.get(..length).unwrap_or_default();
                            // Answers to that port would be taken for frames of a tunnel.
                            if client.port() != dvs_container::network::vxlan::PORT {
                                self.datagram(
                                    (*port, shown(client)),
                                    Back::Outside(index, client, own),
                                    data,
                                    &mut takers,
                                );
                            }
                        }
                    }
                }
            }
        }
    }

    /// Connects a client to a program, in a thread of its own.
    fn greet(self: &Arc<Self>, port: u16, client: TcpStream) {
        self.connecting().push(port);
        let publisher = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("net-client".into()).spawn(move || {
            // Until its answer is complete, so that a daemon's death does not look like the end of it.
            reset_at_close(&client);
            if let Err(errno) = publisher.connect(port, client) {
                let why = std::io::Error::from_raw_os_error(errno);
                log::debug!("a client of port {port}: {why}");
            }
            publisher.connected(port);
        });
        if let Err(error) = spawned {
            log::warn!("no thread for a client of port {port}: {error}");
            self.connected(port);
        }
    }

    fn connecting(&self) -> MutexGuard<'_, Vec<u16>> {
        self.connecting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A program that does not accept must not keep clients from the others.
    fn has_room(&self, port: u16) -> bool {
        let ([of_one, of_all], connecting) = (MAX_CONNECTING, self.connecting());
        connecting.len() < of_all && connecting.iter().filter(|it| **it == port).count() < of_one
    }

    fn connected(&self, port: u16) {
        let mut connecting = self.connecting();
        if connecting.len() >= MAX_CONNECTING[0] {
            let _ = self.wake.signal();
        }
        if let Some(place) = connecting.iter().position(|it| *it == port) {
            connecting.swap_remove(place);
        }
    }

    /// Clients that a program may have answered before they are joined to it.
    #[must_use]
    pub fn unsent(&self) -> Unsent {
        Unsent { connections: self.connecting().len() as u64, progress: 0 }
    }

    fn connect(&self, port: u16, client: TcpStream) -> Result<(), i32> {
        let failed = |error: std::io::Error| error.raw_os_error().unwrap_or(libc::EIO);
        let address = client.peer_addr().map_err(failed)?;
        let from = shown(address);
        let way = match self.way_in(port, from) {
            // Most servers listen on 0.0.0.0 alone.
            Err(_) if from.0.is_ipv6() => self.way_in(port, (HOST, from.1)),
            way => way,
        };
        match way {
            Ok(WayIn::Here(program)) => {
                self.member.join(TcpStream::from(program), client).map_err(failed)
            }
            Ok(WayIn::There(opening)) => {
                client.set_nodelay(true).map_err(failed)?;
                opening.attach(client.into(), 0)
            }
            // Nobody is there: a reset says that to a client who is connected already.
            Err(errno) => Err(errno),
        }
    }

    /// Connects to one of the programs that listen. If its node is gone, it is the next one's turn.
    fn way_in(&self, port: u16, client: (IpAddr, u16)) -> Result<WayIn, i32> {
        for _ in 0..MAX_GONE {
            let node =
                self.member.taker(Protocol::Tcp, port, client.0).ok_or(libc::ECONNREFUSED)?;
            if node == self.member.here() {
                return self.member.connect_inside(port, client).map(WayIn::Here);
            }
            let streams = self.streams.as_ref().ok_or(libc::EHOSTUNREACH)?;
            match streams.open(node, Target::Port { port, client }) {
                Err(libc::EHOSTUNREACH) if !self.is_stopped() => std::thread::sleep(GONE_PAUSE),
                opened => return opened.map(WayIn::There),
            }
        }
        Err(libc::EHOSTUNREACH)
    }

    fn datagram(&self, (port, from): Flow, back: Back, data: &[u8], takers: &mut Takers) {
        let (now, key) = (Instant::now(), (port, from.0.is_ipv6()));
        let known = takers.get(&key).filter(|(since, _)| since.elapsed() < KNOWN).copied();
        let (_, taker) = known.unwrap_or_else(|| {
            let found = (now, self.member.taker(Protocol::Udp, port, from.0));
            takers.insert(key, found);
            found
        });
        if taker.is_none() && from.0.is_ipv6() {
            return self.datagram((port, (HOST, from.1)), back, data, takers);
        }
        {
            let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
            let known = clients.contains_key(&(port, from));
            if !known && clients.len() >= MAX_CLIENTS {
                let oldest = clients.iter().min_by_key(|(_, client)| client.used);
                if let Some(oldest) = oldest.map(|(flow, _)| *flow) {
                    clients.remove(&oldest);
                }
            }
            clients.insert((port, from), Client { back, used: now });
        }
        if let Some(node) = taker {
            self.member.send_inside(node, (port, from), data);
        }
    }

    /// A program's answer to a client's datagram.
    pub fn answer(&self, port: u16, client: (IpAddr, u16), data: &[u8]) {
        let known = {
            let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
            clients.get_mut(&(port, client)).map(|known| {
                known.used = Instant::now();
                known.back.clone()
            })
        };
        let (socket, address, own) = match known {
            Some(Back::Outside(socket, address, own)) => (socket, address, own),
            Some(Back::Neighbour(records)) => return records.send(data),
            None => return,
        };
        if let Some((_, Socket::Udp(socket))) = self.sockets.get(socket)
// Nothing is sent from the address of a broadcast.
&& own.is_none_or(|own| packet_info::send(socket, data, own, address).is_err())
            && let Err(error) = socket.send_to(data, address)
        {
            log::debug!("an answer to {address}: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(host: (u16, u16), protocol: Protocol) -> Publish {
        Publish { address: Some(Ipv4Addr::LOCALHOST.into()), host, port: 80, protocol }
    }

    #[test]
    fn ports_are_taken_all_or_none_and_what_is_taken_is_said() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let one = Reserved::take(&[publish((0, 0), protocol)]).unwrap();
            let host = one.ports[0].host;
            assert_ne!(host, 0);
            let taken = publish((host, host), protocol);
            let error = Reserved::take(&[publish((0, 0), protocol), taken]).unwrap_err();
            assert!(error.to_string().contains(&format!("port {host}/{protocol}")), "{error}");
            assert!(error.to_string().contains("-p 0:80"), "{error}");
            if host < u16::MAX {
                let range = publish((host, host + 1), protocol);
                match Reserved::take(&[range]) {
                    Ok(next) => assert_eq!(next.ports[0].host, host + 1),
                    Err(error) => assert!(matches!(error, PublishError::AllTaken(_)), "{error}"),
                }
            }
            drop(one);
            Reserved::take(&[taken]).unwrap();
        }
        let foreign = Publish {
            address: Some("192.0.2.77".parse().unwrap()),
            ..publish((0, 0), Protocol::Tcp)
        };
        let error = Reserved::take(&[foreign]).unwrap_err();
        assert_eq!(error, PublishError::NoAddress("192.0.2.77".parse().unwrap()));
    }

    #[test]
    fn datagrams_are_read_as_they_are_written() {
        let flow = (53, ([192, 0, 2, 7].into(), 40_000));
        for (heading, data) in [(Heading::Program(Some(2)), &b""[..]), (Heading::Client, b"answer")]
        {
            let carried = Carried { heading, flow, data };
            let bytes = carried.encode();
            assert_eq!(Carried::decode(&bytes), Some(carried));
            assert_eq!(Carried::decode(&bytes[..8]), None);
        }
        assert_eq!(Carried::decode(&[0; 20]), None);
    }

    #[test]
    fn published_ports_are_shown_as_docker_does() {
        let all = Published {
            address: Ipv6Addr::UNSPECIFIED.into(),
            host: 8080,
            port: 80,
            protocol: Protocol::Tcp,
        };
        assert_eq!(all.to_string(), "0.0.0.0:8080->80/tcp");
        let one = Published { address: "::1".parse().unwrap(), protocol: Protocol::Udp, ..all };
        assert_eq!(one.to_string(), "[::1]:8080->80/udp");
    }
}
