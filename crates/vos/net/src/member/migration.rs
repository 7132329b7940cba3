//! Moves the TCP and UDP sockets of a migrating process.
//!
//! A port moves before the process is frozen: the destination binds it, and the source withdraws its
//! claim. New connections then wait at the destination while the process empties its old queue. A
//! connection moves while the process is frozen, by the steps of [`super::moving`].

use super::{Member, Move, MoveError, Sockets};
use crate::lending::plain;
use crate::messages::{Answer, Ask, Binding, Protocol};
use crate::outside::packet;
use crate::switch::frame;
use dvs_sys::error::{Result as SysResult, SysError};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::{listener, repair, socket};
use serde::{Deserialize, Serialize};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

/// A socket's kind and the options that its program has set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketSettings {
    /// `AF_INET` or `AF_INET6`.
    pub family: i32,
    /// TCP or UDP.
    pub protocol: Protocol,
    options: Vec<Option<listener::Value>>,
    buffers: [i32; 2],
}

impl SocketSettings {
    /// Reads them from a TCP or UDP socket.
    ///
    /// # Errors
    /// It is no socket.
    pub fn of(socket: &OwnedFd) -> SysResult<SocketSettings> {
        let SocketInfo { family, protocol, .. } = SocketInfo::of(socket)?;
        let protocol = if protocol == libc::IPPROTO_TCP { Protocol::Tcp } else { Protocol::Udp };
        Ok(SocketSettings {
            family,
            protocol,
            options: if protocol == Protocol::Tcp {
                listener::tcp_options(socket)
            } else {
                listener::options(socket)
            },
            buffers: socket::buffers(socket)?,
        })
    }

    /// Sets them on a socket that is not bound yet.
    ///
    /// # Errors
    /// As setsockopt(2).
    pub fn apply(&self, socket: &OwnedFd) -> SysResult<()> {
        listener::set_options(socket, &self.options)?;
        socket::set_buffers(socket, self.buffers)
    }
}

/// A TCP listener or a bound UDP socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// `SO_COOKIE` of the source's socket.
    pub cookie: u64,
    /// The socket's settings.
    pub settings: SocketSettings,
    binding: Binding,
    backlog: u32,
    /// Where a connected UDP socket sends.
    peer: Option<SocketAddr>,
}

impl Port {
    /// Binding to one IPv6 address sets `IPV6_V6ONLY` for good. A socket without that option got its address from
    /// `connect`, and gets it that way again.
    fn address_to_bind(&self) -> SocketAddr {
        let Binding { mut address, only_v6, .. } = self.binding;
        if self.peer.is_some() && !only_v6 && address.ip().to_canonical().is_ipv6() {
            address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
        }
        address
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "repair::Image")]
struct RepairImage {
    own: SocketAddr,
    peer: SocketAddr,
    #[serde(with = "serde_bytes")]
    received: Vec<u8>,
    #[serde(with = "serde_bytes")]
    written: Vec<u8>,
    unsent: usize,
    next: [u32; 2],
    buffers: [u32; 2],
    window: [u32; 5],
    options: Vec<[u32; 2]>,
    timestamp: u32,
}

/// The state of one end of an established TCP connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    #[serde(with = "RepairImage")]
    image: repair::Image,
    settings: SocketSettings,
}

impl Connection {
    /// Reads a connection, and leaves its socket in repair mode.
    ///
    /// # Errors
    /// See [`repair::dump`].
    pub fn dump(socket: &OwnedFd) -> SysResult<Connection> {
        Ok(Connection { settings: SocketSettings::of(socket)?, image: repair::dump(socket)? })
    }

    /// Like [`Connection::dump`], for a connection that may be half closed.
    ///
    /// # Errors
    /// See [`repair::dump_with_halves`].
    pub fn dump_with_halves(socket: &OwnedFd) -> SysResult<(Connection, u8)> {
        let (settings, (image, halves)) =
            (SocketSettings::of(socket)?, repair::dump_with_halves(socket)?);
        Ok((Connection { settings, image }, halves))
    }

    /// The kind of socket that it needs.
    #[must_use]
    pub fn settings(&self) -> &SocketSettings {
        &self.settings
    }

    /// Puts the connection into an unused socket, which sends nothing until [`Connection::resume`].
    ///
    /// # Errors
    /// See [`repair::restore`].
    pub fn restore_silently(&self, socket: &OwnedFd) -> SysResult<()> {
        listener::set_options(socket, &self.settings.options)?;
        repair::restore_silently(socket, &self.image)
    }

    /// Lets a restored connection go on.
    ///
    /// # Errors
    /// See [`repair::restore`].
    pub fn resume(&self, socket: &OwnedFd) -> SysResult<()> {
        repair::finish_restore(socket, &self.image)
    }
}

/// A datagram's sender and content.
pub type Datagram = (SocketAddr, serde_bytes::ByteBuf);

/// Takes the waiting datagrams out of a UDP socket.
#[must_use]
pub fn take_datagrams(socket: &OwnedFd) -> Vec<Datagram> {
    /// The kernel charges more than this to the socket for each datagram.
    const OVERHEAD: usize = 256;
    let (mut buffer, mut all) = (vec![0; 1 << 16], Vec::new());
    // More cannot have waited when this began.
    let mut room =
        socket::buffers(socket).map_or(0, |[_, receive]| receive as usize) + buffer.len();
    while room > 0
        && let Ok((length, from)) = inet::receive_from(socket, &mut buffer, false)
    {
        room = room.saturating_sub(length + OVERHEAD);
        all.push((from, buffer[..length].to_vec().into()));
    }
    all
}

impl Member {
    /// Like [`Connection::resume`], for a connection with these [closed halves](repair::closed_halves).
    ///
    /// # Errors
    /// See there.
    pub fn resume_with_halves(
        &self,
        connection: &Connection,
        socket: &OwnedFd,
        halves: u8,
    ) -> SysResult<()> {
        const FIN_ACK: u8 = 0x11;
        let image = &connection.image;
        if halves & repair::FIN != 0 {
            let numbers = [image.next[0], image.next[1].wrapping_sub(image.written.len() as u32)];
            let scale = image
                .options
                .iter()
                .find(|[kind, _]| *kind == 3)
                .map_or(0, |[_, scales]| scales & 15);
            let window = u16::try_from(image.window[1] >> scale).unwrap_or(u16::MAX);
            let mut fin = packet::segment(
                self.here(),
                [image.peer, image.own].map(plain),
                numbers,
                FIN_ACK,
                window,
            );
            if frame::is_own(plain(image.peer).ip()) {
                frame::address_for_device(&mut fin);
            }
            self.give(&fin);
        }
        connection.resume(socket).map(|()| repair::close_halves(socket, halves))
    }

    /// Sends datagrams that a socket has received to its port on a node, which may be this one, in their senders' names.
    pub fn repeat_datagrams(&self, node: u16, socket: &OwnedFd, datagrams: &[Datagram]) {
        let Ok(own) = inet::local_address(socket) else { return };
        for (from, data) in datagrams {
            self.send_again(node, (plain(*from), plain(own)), data);
        }
    }

    /// Describes a listening or bound socket of this node. `user` owns it if the port was never claimed.
    ///
    /// # Errors
    /// It is no such socket.
    pub fn describe_port(&self, socket: &OwnedFd, user: u32) -> SysResult<Port> {
        let (info, settings) = (SocketInfo::of(socket)?, SocketSettings::of(socket)?);
        let (mut address, claim) = (inet::local_address(socket)?, self.binding_of(info.cookie));
        // An address that `connect` has chosen ends with the connection. Only several nodes have claims that tell.
        let is_chosen = claim.map_or(self.spans, |claim| claim.address.ip().is_unspecified());
        if is_chosen && address.is_ipv4() && inet::peer_address(socket).is_ok() {
            address.set_ip(std::net::Ipv4Addr::UNSPECIFIED.into());
        }
        let binding = Binding {
            protocol: settings.protocol,
            address,
            only_v6: info.only_v6,
            reuse_address: info.reuse_address,
            reuse_port: info.reuse_port,
            user: claim.map_or(user, |claimed| claimed.user),
        };
        let backlog =
            if settings.protocol == Protocol::Tcp { listener::backlog(socket)? } else { 0 };
        Ok(Port {
            cookie: info.cookie,
            settings,
            binding,
            backlog,
            peer: inet::peer_address(socket).ok(),
        })
    }

    /// At the destination: binds an unused socket to the port and takes the port over.
    ///
    /// # Errors
    /// The port is in use on this node, or the port server is unreachable.
    pub fn adopt_port(&self, port: &Port, socket: &OwnedFd) -> SysResult<()> {
        port.settings.apply(socket)?;
        listener::bind_reusing(socket, port.address_to_bind())?;
        match (port.binding.protocol, port.peer) {
            (Protocol::Tcp, _) => inet::listen(socket, port.backlog.cast_signed())?,
            (Protocol::Udp, Some(peer)) => drop(inet::begin_connect(socket, &inet::encode(peer))?),
            (Protocol::Udp, None) => {}
        }
        // Binding has set `SO_REUSEADDR`.
        port.settings.apply(socket)?;
        self.take_over(SocketInfo::of(socket)?.cookie, port.binding)
    }

    /// At the source: stops directing new connections and datagrams to the port's socket.
    pub fn withdraw_port(&self, port: &Port) {
        self.release_claim(port.cookie);
    }

    /// At the destination: gives an adopted port up after a failed migration. Its claim would outlast the socket, and
    /// keep this node's clients from the source.
    pub fn abandon_port(&self, socket: &OwnedFd) {
        let Ok(SocketInfo { cookie, .. }) = SocketInfo::of(socket) else { return };
        let Some(Binding { protocol, address, .. }) = self.binding_of(cookie) else { return };
        self.release_claim(cookie);
        // A release has no answer. This one shows that the server has processed it.
        let _ = self.transport.ask(&Ask::Find { protocol, target: address });
    }

    fn release_claim(&self, socket: u64) {
        if self.claims.lock().unwrap().remove(socket) {
            self.transport.tell(&Ask::Release { socket });
        }
    }

    /// At the source: takes a withdrawn port back after a failed migration.
    ///
    /// # Errors
    /// The port server is unreachable.
    pub fn reclaim_port(&self, port: &Port) -> SysResult<()> {
        self.take_over(port.cookie, port.binding)
    }

    fn take_over(&self, socket: u64, binding: Binding) -> SysResult<()> {
        self.watch(&binding);
        if binding.protocol == Protocol::Udp {
            self.forward_datagrams(binding.address.port(), self.here());
        }
        self.claims.lock().unwrap().set(socket, binding).settling += 1;
        let granted = self.ask(&Ask::TakeOver { socket, binding }) == Ok(Answer::Done);
        if granted {
            self.claims.lock().unwrap().set(socket, binding).listens =
                binding.protocol == Protocol::Tcp;
        }
        self.settled(socket, granted);
        if granted { Ok(()) } else { Err(SysError::new("claiming a port", libc::ENOBUFS)) }
    }

    /// At the source, once the destination holds the connection's frames: redirects them and dumps it.
    ///
    /// # Errors
    /// See [`MoveError`]. Call [`Member::keep_connection`] then.
    pub fn dump_connection(&self, step: &Move, socket: &OwnedFd) -> Result<Connection, MoveError> {
        self.redirect(step, socket)?;
        Ok(Connection::dump(socket)?)
    }

    /// At the source: lets a connection go on in its old socket after a failed migration.
    ///
    /// # Errors
    /// See [`MoveError`].
    pub fn keep_connection(&self, step: &Move, socket: &OwnedFd) -> Result<(), MoveError> {
        repair::resume(socket)?;
        self.cancel_move(step, socket)
    }
}
