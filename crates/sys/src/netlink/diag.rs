//! Sockets of a network namespace: which there are, which have just gone, ending some
//! (sock_diag(7)).

use super::{ANSWERED, Netlink, Request};
use crate::error::Result;
use std::net::{IpAddr, SocketAddr};

const BY_FAMILY: u16 = 20;
const DESTROY: u16 = 21;
/// `SKNLGRP_INET_TCP_DESTROY` and `SKNLGRP_INET6_TCP_DESTROY`.
const TCP_ENDS: [i32; 2] = [1, 3];
/// The same for UDP.
const UDP_ENDS: [i32; 2] = [2, 4];
/// Sockets in every state, also those that are only bound (Linux 6.8; ignored before).
const ALL_STATES: u32 = u32::MAX;
const ID: usize = 48;
const TIME_WAIT: u8 = 6;
/// `INET_DIAG_MARK`: comes without being asked for.
const MARK: u16 = 15;

/// A socket as the kernel tells of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// `AF_INET` or `AF_INET6`.
    pub family: u8,
    /// Its number, never given twice (`SO_COOKIE`).
    pub cookie: u64,
    /// Own address.
    pub own: SocketAddr,
    /// The other end's, with port 0 when not connected.
    pub peer: SocketAddr,
    /// It is what remains of a closed connection.
    pub time_wait: bool,
    /// `SO_MARK`, for who has `CAP_NET_ADMIN` over the namespace.
    pub mark: Option<u32>,
    id: [u8; ID],
}

/// From now on this socket hears of the end of all sockets of its network namespace that have this protocol
/// (`IPPROTO_TCP`, `IPPROTO_UDP`). While somebody does, the end of each such socket, in any namespace, wakes a
/// worker of the kernel.
///
/// # Errors
/// As [`Netlink::join`].
pub fn listen_for_ends(netlink: &Netlink, protocol: i32) -> Result<()> {
    let groups = if protocol == libc::IPPROTO_TCP { TCP_ENDS } else { UDP_ENDS };
    groups.into_iter().try_for_each(|group| netlink.join(group))
}

/// Takes the ends that wait.
///
/// # Errors
/// `ENOBUFS`: some were lost.
pub fn ends(netlink: &Netlink, mut gone: impl FnMut(Found)) -> Result<bool> {
    netlink.events(|kind, body| {
        if let Some(found) = (kind == BY_FAMILY).then(|| parse(body)).flatten() {
            gone(found);
        }
    })
}

/// Lists all sockets of a family (`AF_INET`, `AF_INET6`) and protocol (`IPPROTO_*`).
///
/// # Errors
/// What the kernel answers.
pub fn list(netlink: &Netlink, family: i32, protocol: i32, each: impl FnMut(Found)) -> Result<()> {
    list_in(netlink, family, protocol, ALL_STATES, each)
}

/// As [`list`], for the sockets of TCP that listen.
///
/// # Errors
/// As there.
pub fn listeners(netlink: &Netlink, family: i32, each: impl FnMut(Found)) -> Result<()> {
    const LISTEN: u32 = 1 << 10;
    list_in(netlink, family, libc::IPPROTO_TCP, LISTEN, each)
}

fn list_in(
    netlink: &Netlink,
    family: i32,
    protocol: i32,
    states: u32,
    mut each: impl FnMut(Found),
) -> Result<()> {
    let mut header = [0; 8 + ID];
    header[0] = family as u8;
    header[1] = protocol as u8;
    header[4..8].copy_from_slice(&states.to_ne_bytes());
    netlink.dump("SOCK_DIAG_BY_FAMILY", Request::new(BY_FAMILY, 0, &header), |kind, body| {
        if let Some(found) = (kind == BY_FAMILY).then(|| parse(body)).flatten() {
            each(found);
        }
    })
}

/// Ends a TCP or UDP socket: whoever uses it gets an error.
///
/// # Errors
/// `EPERM`, `ENOENT`, `EOPNOTSUPP` where the kernel cannot.
pub fn destroy(netlink: &Netlink, protocol: i32, socket: &Found) -> Result<()> {
    let mut header = [0; 8 + ID];
    header[0] = socket.family;
    header[1] = protocol as u8;
    header[4..8].copy_from_slice(&ALL_STATES.to_ne_bytes());
    header[8..].copy_from_slice(&socket.id);
    netlink.ask("SOCK_DESTROY", Request::new(DESTROY, ANSWERED, &header))
}

/// `struct inet_diag_msg` and its attributes.
fn parse(body: &[u8]) -> Option<Found> {
    let id: [u8; ID] = *body.get(4..)?.first_chunk()?;
    let port = |at: usize| u16::from_be_bytes([id[at], id[at + 1]]);
    let half = |at: usize| u32::from_ne_bytes([id[at], id[at + 1], id[at + 2], id[at + 3]]);
    let address = |at: usize| match i32::from(*body.first()?) {
        libc::AF_INET => id[at..].first_chunk::<4>().copied().map(IpAddr::from),
        _ => id[at..].first_chunk::<16>().copied().map(IpAddr::from),
    };
    let mut found = Found {
        family: *body.first()?,
        cookie: u64::from(half(40)) | u64::from(half(44)) << 32,
        own: SocketAddr::new(address(4)?, port(0)),
        peer: SocketAddr::new(address(20)?, port(2)),
        time_wait: *body.get(1)? == TIME_WAIT,
        mark: None,
        id,
    };
    let mut rest = body.get(72..)?;
    while let Some(head) = rest.first_chunk::<4>() {
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let Some(value) = rest.get(4..length) else { break };
        if u16::from_ne_bytes([head[2], head[3]]) == MARK {
            found.mark = value.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes));
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(found)
}

/// A Unix socket as the kernel describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UnixSocket {
    /// Inode number of the socket.
    pub inode: u32,
    /// Inode number of its peer: `None` if unconnected, 0 if the peer is closed.
    pub peer: Option<u32>,
    /// Lower half of the inode number of its socket file.
    pub file: Option<u32>,
    /// For a listener, the waiting connections and the backlog.
    pub queue: [u32; 2],
    /// Bit 0: reading is shut down. Bit 1: writing is.
    pub shutdown: u8,
}

/// Lists the Unix sockets of the netlink socket's network namespace.
///
/// # Errors
/// `ENOENT` on a kernel without `CONFIG_UNIX_DIAG`.
pub fn unix_sockets(netlink: &Netlink) -> Result<Vec<UnixSocket>> {
    const SHOW_FILE_PEER_AND_QUEUE: u32 = 0x02 | 0x04 | 0x10;
    let mut header = [0_u8; 24];
    header[0] = libc::AF_UNIX as u8;
    header[4..8].copy_from_slice(&ALL_STATES.to_ne_bytes());
    header[12..16].copy_from_slice(&SHOW_FILE_PEER_AND_QUEUE.to_ne_bytes());
    let mut all = Vec::new();
    let request = Request::new(BY_FAMILY, 0, &header);
    netlink.dump("SOCK_DIAG_BY_FAMILY", request, |_, body| all.extend(parse_unix(body)))?;
    Ok(all)
}

/// Parses `struct unix_diag_msg` and its attributes.
fn parse_unix(body: &[u8]) -> Option<UnixSocket> {
    let word = |bytes: &[u8], at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    let mut socket = UnixSocket { inode: word(body, 4)?, ..UnixSocket::default() };
    let mut rest = body.get(16..)?;
    while let Some(head) = word(rest, 0) {
        let length = head as usize & 0xffff;
        let value = rest.get(4..length)?;
        match head >> 16 {
            1 => socket.file = word(value, 0),
            2 => socket.peer = word(value, 0),
            4 => socket.queue = [word(value, 0)?, word(value, 4)?],
            6 => socket.shutdown = *value.first()?,
            _ => {}
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn sockets_are_listed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
        let netlink = Netlink::open(libc::NETLINK_SOCK_DIAG).unwrap();
        let ports = |protocol| {
            let mut ports = Vec::new();
            list(&netlink, libc::AF_INET, protocol, |found| ports.push(found.own.port())).unwrap();
            ports
        };
        assert!(ports(libc::IPPROTO_TCP).contains(&listener.local_addr().unwrap().port()));
        assert!(ports(libc::IPPROTO_UDP).contains(&datagrams.local_addr().unwrap().port()));
    }

    #[test]
    fn short_messages_are_no_sockets() {
        assert_eq!(parse(&[2; 71]), None);
        assert!(parse(&[2; 72]).is_some());
    }
}
