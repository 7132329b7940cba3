//! Relays the guest's UDP datagrams and echo requests through sockets of the container.

use super::device::Device;
use super::{GUEST, MTU, inside_address, outside_address};
use dvs_sys::descriptor::Poll;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    Icmpv4Message, Icmpv4Packet, IpProtocol, Ipv4Packet, Ipv4Repr, UdpPacket, UdpRepr,
};
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Most sockets. The least recently used one makes room.
const MAX_SOCKETS: usize = 512;
/// A socket is closed after this long without traffic, unless the guest listens on its port.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const IP_HEADER: usize = 20;
const UDP_HEADER: usize = 8;

/// What the guest sends from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Port(u16),
    /// The identifier of echo requests.
    Echo(u16),
}

#[derive(Default)]
pub(super) struct Datagrams {
    /// Each with the time of its last use.
    sockets: BTreeMap<Source, (UdpSocket, Instant)>,
    listening: BTreeSet<u16>,
}

impl Datagrams {
    /// Keeps these ports open for datagrams from outside.
    pub(super) fn listen(&mut self, ports: BTreeSet<u16>) {
        for port in ports.iter().take(MAX_SOCKETS) {
            let _ = self.socket(Source::Port(*port));
        }
        self.listening = ports;
    }

    /// What to wait for. [`Datagrams::serve`] takes the results in this order.
    pub(super) fn interests(&self, device: &Device) -> impl Iterator<Item = Poll<'_>> {
        let count = if device.is_full() { 0 } else { MAX_SOCKETS };
        self.sockets.values().take(count).map(|(socket, _)| Poll::readable(socket.as_fd()))
    }

    /// Passes datagrams from the sockets that are ready to the guest, and closes idle sockets.
    pub(super) fn serve(&mut self, ready: &[i16], device: &mut Device) {
        for ((source, (socket, used)), _) in
            self.sockets.iter_mut().zip(ready).filter(|(_, events)| **events != 0)
        {
            let mut buffer = [0; MTU];
            if let Ok((count, peer)) = socket.recv_from(&mut buffer)
                && IP_HEADER + UDP_HEADER + count <= MTU
            {
                *used = Instant::now();
                let peer = SocketAddrV4::new(inside_address(peer.ip()), peer.port());
                deliver(*source, peer, &buffer[..count], device);
            }
        }
        self.sockets.retain(|source, (_, used)| {
            used.elapsed() < IDLE_TIMEOUT
                || matches!(source, Source::Port(port) if self.listening.contains(port))
        });
    }

    /// Sends a packet of the guest. Other protocols are dropped.
    pub(super) fn send(&mut self, packet: &Ipv4Packet<&[u8]>) {
        let (source, port, data) = match packet.next_header() {
            IpProtocol::Udp => match UdpPacket::new_checked(packet.payload()) {
                Ok(datagram) => {
                    (Source::Port(datagram.src_port()), datagram.dst_port(), datagram.payload())
                }
                Err(_) => return,
            },
            IpProtocol::Icmp => match Icmpv4Packet::new_checked(packet.payload()) {
                Ok(echo) if echo.msg_type() == Icmpv4Message::EchoRequest => {
                    (Source::Echo(echo.echo_ident()), 0, packet.payload())
                }
                _ => return,
            },
            _ => return,
        };
        // Like any router, this one drops what it cannot send.
        let _ = self
            .socket(source)
            .and_then(|it| it.send_to(data, (outside_address(packet.dst_addr()), port)));
    }

    fn socket(&mut self, source: Source) -> io::Result<&UdpSocket> {
        let socket =
            self.sockets.remove(&source).map_or_else(|| open(source), |(socket, _)| Ok(socket))?;
        if self.sockets.len() >= MAX_SOCKETS
            && let Some(oldest) =
                self.sockets.iter().min_by_key(|(_, (_, used))| *used).map(|(source, _)| *source)
        {
            self.sockets.remove(&oldest);
        }
        Ok(&self.sockets.entry(source).or_insert((socket, Instant::now())).0)
    }
}

fn open(source: Source) -> io::Result<UdpSocket> {
    let socket = match source {
        // The guest's own port if it is free, so that a server's replies come from it.
        Source::Port(port) => {
            UdpSocket::bind(&[port, 0].map(|port| (Ipv4Addr::UNSPECIFIED, port).into())[..])?
        }
        Source::Echo(_) => Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4))?.into(),
    };
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn deliver(to: Source, peer: SocketAddrV4, data: &[u8], device: &mut Device) {
    let checksums = ChecksumCapabilities::default();
    let (next_header, payload_len) = match to {
        Source::Port(_) => (IpProtocol::Udp, UDP_HEADER + data.len()),
        Source::Echo(_) => (IpProtocol::Icmp, data.len()),
    };
    let header =
        Ipv4Repr { src_addr: *peer.ip(), dst_addr: GUEST, next_header, payload_len, hop_limit: 64 };
    device.write(IP_HEADER + payload_len, |bytes| {
        let mut packet = Ipv4Packet::new_unchecked(bytes);
        header.emit(&mut packet, &checksums);
        match to {
            Source::Port(port) => UdpRepr { src_port: peer.port(), dst_port: port }.emit(
                &mut UdpPacket::new_unchecked(packet.payload_mut()),
                &header.src_addr.into(),
                &GUEST.into(),
                data.len(),
                |payload| payload.copy_from_slice(data),
                &checksums,
            ),
            Source::Echo(identifier) => {
                packet.payload_mut().copy_from_slice(data);
                // The container's kernel replaced the identifier with its own.
                if let Ok(mut reply) = Icmpv4Packet::new_checked(packet.payload_mut()) {
                    reply.set_echo_ident(identifier);
                    reply.fill_checksum();
                }
            }
        }
    });
}
