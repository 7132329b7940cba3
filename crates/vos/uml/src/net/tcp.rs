//! Ends the guest's TCP connections in smoltcp, and joins each to a socket of the container.

use super::device::Device;
use super::{CONTAINER, GUEST, inside_address, outside_address};
use dvs_sys::descriptor::Poll;
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{self, State};
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{HardwareAddress, IpCidr, Ipv4Packet, TcpPacket};
use socket2::{Domain, Socket, Type};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd;

/// Most connections, and most listeners. Further connections are refused.
const MAX_SOCKETS: usize = 1024;
/// Bytes that are buffered in each direction of a connection.
const BUFFER: usize = 256 << 10;
/// How long the guest may take to complete a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The guest's port, and its peer as the guest sees it.
type Key = (u16, SocketAddrV4);

pub(super) struct Connections {
    interface: Interface,
    sockets: SocketSet<'static>,
    listeners: BTreeMap<u16, Socket>,
    /// Outbound connections that the peer has yet to accept, with the guest's SYN. So the guest sees a refusal as one.
    connecting: BTreeMap<Key, (Socket, Vec<u8>)>,
    open: BTreeMap<Key, Connection>,
}

struct Connection {
    inside: SocketHandle,
    outside: Socket,
    /// Data from the guest that the outside has not taken yet.
    unsent: Vec<u8>,
    guest_ended: bool,
    is_shut_down: bool,
    has_failed: bool,
}

impl Connections {
    pub(super) fn new(device: &mut Device) -> Connections {
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = Instant::now().total_micros().cast_unsigned();
        let mut interface = Interface::new(config, device, Instant::now());
        interface.update_ip_addrs(|all| all.extend([IpCidr::new(CONTAINER.into(), 30)]));
        interface.set_any_ip(true);
        let (listeners, connecting, open) = Default::default();
        Connections { interface, sockets: SocketSet::new(Vec::new()), listeners, connecting, open }
    }

    /// Listens on exactly these ports, as far as they are free.
    pub(super) fn listen(&mut self, ports: &BTreeSet<u16>) {
        self.listeners.retain(|port, _| ports.contains(port));
        for &port in ports.iter().take(MAX_SOCKETS) {
            if !self.listeners.contains_key(&port)
                && let Ok(listener) = listen((Ipv6Addr::UNSPECIFIED, port).into())
                    .or_else(|_| listen((Ipv4Addr::UNSPECIFIED, port).into()))
            {
                self.listeners.insert(port, listener);
            }
        }
    }

    /// Milliseconds until the next timer.
    pub(super) fn delay(&mut self) -> Option<u64> {
        self.interface
            .poll_delay(Instant::now(), &self.sockets)
            .map(|it| it.total_micros().div_ceil(1000))
    }

    /// Bytes from the guest that are still here.
    pub(super) fn unsent(&self) -> usize {
        let of = |it: &Connection| {
            it.unsent.len() + self.sockets.get::<tcp::Socket>(it.inside).recv_queue()
        };
        self.open.values().filter(|it| !it.has_failed).map(of).sum()
    }

    /// What to wait for. [`Connections::serve`] takes the results in this order.
    pub(super) fn interests(&self) -> impl Iterator<Item = Poll<'_>> {
        let open =
            self.open.values().map(|it| (&it.outside, it.interest(self.sockets.get(it.inside))));
        let connecting = self.connecting.values().map(|(socket, _)| (socket, libc::POLLOUT));
        let listeners = self.listeners.values().map(|socket| (socket, libc::POLLIN));
        // A socket that has hung up is always ready, so one without an interest is left out.
        let all = open.chain(connecting).chain(listeners).filter(|(_, wanted)| *wanted != 0);
        all.map(|(socket, wanted)| Poll { fd: socket.as_fd(), wanted, ready: 0 })
    }

    /// Serves the container's sockets that are ready.
    pub(super) fn serve(&mut self, ready: &[i16], device: &mut Device) {
        let mut ready = ready.iter().map(|events| *events != 0);
        for connection in self.open.values_mut() {
            let inside = self.sockets.get_mut(connection.inside);
            if connection.interest(inside) != 0 && ready.next() == Some(true) {
                connection.pull(inside);
            }
        }
        let connected: Vec<Key> =
            self.connecting.keys().copied().filter(|_| ready.next() == Some(true)).collect();
        let accepting: Vec<u16> =
            self.listeners.keys().copied().filter(|_| ready.next() == Some(true)).collect();
        for key in connected {
            let Some((outside, syn)) = self.connecting.remove(&key) else { continue };
            let mut inside = new_socket();
            if matches!(outside.take_error(), Ok(None)) && inside.listen(key.1).is_ok() {
                self.add(key, inside, outside);
            }
            // Without a listening socket, smoltcp answers with a reset.
            self.deliver(syn, device);
        }
        for port in accepting {
            self.accept(port);
        }
    }

    fn accept(&mut self, port: u16) {
        let Some(Ok((outside, peer))) = self.listeners.get(&port).map(Socket::accept) else {
            return;
        };
        let Some(peer) = peer.as_socket().filter(|_| self.has_room()) else { return };
        // Several peers may appear under one address.
        let ports = (peer.port()..=u16::MAX).chain(1..peer.port());
        let mut keys = ports.map(|own| (port, SocketAddrV4::new(inside_address(peer.ip()), own)));
        let mut inside = new_socket();
        if let Some(key) = keys.find(|key| !self.open.contains_key(key))
            && outside.set_nonblocking(true).is_ok()
            && inside.connect(self.interface.context(), (GUEST, port), key.1).is_ok()
        {
            self.add(key, inside, outside);
        }
    }

    /// Takes a segment from the guest.
    pub(super) fn receive(&mut self, packet: Vec<u8>, device: &mut Device) {
        let Ok(header) = Ipv4Packet::new_checked(&packet[..]) else { return };
        let Ok(segment) = TcpPacket::new_checked(header.payload()) else { return };
        let key = (segment.src_port(), SocketAddrV4::new(header.dst_addr(), segment.dst_port()));
        if self.connecting.contains_key(&key) {
            return;
        }
        if segment.syn()
            && !segment.ack()
            && !self.open.contains_key(&key)
            && self.has_room()
            && let Ok(outside) =
                connect(SocketAddrV4::new(outside_address(*key.1.ip()), key.1.port()))
        {
            self.connecting.insert(key, (outside, packet));
            return;
        }
        self.deliver(packet, device);
        if let Some(connection) = self.open.get_mut(&key) {
            // Now, because a reset in the same batch would hide the FIN.
            connection.note_end(self.sockets.get(connection.inside));
        }
    }

    /// Passes the guest's data on, sends what is due to the guest, and removes the connections that have ended.
    pub(super) fn advance(&mut self, device: &mut Device) {
        for connection in self.open.values_mut() {
            connection.push(self.sockets.get_mut(connection.inside));
        }
        self.interface.poll(Instant::now(), device, &mut self.sockets);
        self.open.retain(|_, connection| {
            let state = self.sockets.get::<tcp::Socket>(connection.inside).state();
            let has_ended = matches!(state, State::Closed | State::TimeWait | State::Listen);
            if !has_ended || !connection.unsent.is_empty() {
                return true;
            }
            if !connection.guest_ended {
                let _ = connection.outside.set_linger(Some(std::time::Duration::ZERO));
            }
            self.sockets.remove(connection.inside);
            false
        });
    }

    fn has_room(&self) -> bool {
        self.open.len() + self.connecting.len() < MAX_SOCKETS
    }

    fn add(&mut self, key: Key, inside: tcp::Socket<'static>, outside: Socket) {
        // The guest's own stack has already decided when to send.
        let _ = outside.set_tcp_nodelay(true);
        let (inside, unsent) = (self.sockets.add(inside), Vec::new());
        let connection = Connection {
            inside,
            outside,
            unsent,
            guest_ended: false,
            is_shut_down: false,
            has_failed: false,
        };
        self.open.insert(key, connection);
    }

    fn deliver(&mut self, packet: Vec<u8>, device: &mut Device) {
        device.incoming = Some(packet);
        self.interface.poll_ingress_single(Instant::now(), device, &mut self.sockets);
    }
}

impl Connection {
    fn interest(&self, inside: &tcp::Socket<'_>) -> i16 {
        let readable = if inside.can_send() && !self.has_failed { libc::POLLIN } else { 0 };
        readable | if self.unsent.is_empty() { 0 } else { libc::POLLOUT }
    }

    fn note_end(&mut self, inside: &tcp::Socket<'_>) {
        self.guest_ended |= matches!(
            inside.state(),
            State::CloseWait | State::LastAck | State::Closing | State::TimeWait
        );
    }

    /// Moves data from the outside to the guest.
    fn pull(&mut self, inside: &mut tcp::Socket<'_>) {
        if !inside.can_send() || self.has_failed {
            return;
        }
        let read = inside.send(|room| {
            let read = (&self.outside).read(room);
            (*read.as_ref().unwrap_or(&0), read)
        });
        match read {
            Ok(Ok(0)) => inside.close(),
            Ok(Err(error)) if error.kind() != ErrorKind::WouldBlock => self.has_failed = true,
            _ => {}
        }
    }

    /// Moves data from the guest to the outside.
    fn push(&mut self, inside: &mut tcp::Socket<'_>) {
        if inside.may_send() {
            inside.set_timeout(None);
        }
        // smoltcp drops its buffer some time after the connection ends, so the rest is then taken at once.
        while inside.can_recv()
            && (self.unsent.len() < BUFFER || self.guest_ended || !inside.is_open())
        {
            let _ = inside.recv(|data| (data.len(), self.unsent.extend_from_slice(data)));
        }
        if !self.unsent.is_empty() {
            match self.outside.send(&self.unsent) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // Reading reports the failure, after the peer's last data.
                Err(_) => {
                    (self.unsent, self.has_failed) =
                        (Vec::new(), self.has_failed || !inside.may_send());
                }
            }
        }
        if self.guest_ended
            && self.unsent.is_empty()
            && !std::mem::replace(&mut self.is_shut_down, true)
        {
            let _ = self.outside.shutdown(Shutdown::Write);
        }
        if self.has_failed && inside.send_queue() == 0 && inside.is_open() {
            inside.abort();
        }
    }
}

fn new_socket() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; BUFFER]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(None);
    socket.set_timeout(Some(HANDSHAKE_TIMEOUT));
    socket
}

fn connect(address: SocketAddrV4) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}

fn listen(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    // Instances that listen on one port share its connections.
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    socket.listen(libc::SOMAXCONN)?;
    Ok(socket)
}
