//! Echo requests to the outside (ICMP, RFC 792, RFC 4443): by a socket for them where the host lets this user's
//! group have one (`ping_group_range`), else by a raw one, which is root's.
//!
//! Both are handled as sockets of datagrams: what is sent and received is a message of ICMP, and for raw
//! sockets of IPv4 the kernel puts the IP header before what it gives.

use super::packet::icmp_sum;
use dvs_sys::inet;
use std::net::{IpAddr, SocketAddr, UdpSocket};

const ECHO_REPLY: u8 = 0;
const ECHO: u8 = 8;
const HEADER: usize = 8;

/// The types of an echo request and its reply, in the family of a host.
pub(super) fn types(host: IpAddr) -> [u8; 2] {
    if host.is_ipv4() { [ECHO, ECHO_REPLY] } else { [128, 129] }
}

/// How a flow's echo requests go out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// The kernel gives them an identifier of its own.
    Own,
    /// With this identifier.
    Raw(u16),
}

/// A socket for echo requests to one host. `number` tells its own from those of others.
pub(super) fn open(to: SocketAddr, number: u64) -> std::io::Result<(UdpSocket, Way)> {
    let protocol = if to.is_ipv4() { libc::IPPROTO_ICMP } else { libc::IPPROTO_ICMPV6 };
    let kind = |kind| inet::new_socket_of(inet::family_of(to.ip()), kind, protocol);
    let (socket, way) = match kind(libc::SOCK_DGRAM) {
        Ok(socket) => (socket, Way::Own),
        Err(_) => (kind(libc::SOCK_RAW)?, Way::Raw(number as u16)),
    };
    let socket = UdpSocket::from(socket);
    socket.connect(to)?;
    Ok((socket, way))
}

/// A program's echo request as it goes out; `None` if it is something else.
pub(super) fn leaving(host: IpAddr, message: &[u8], way: Way) -> Option<Vec<u8>> {
    let mut message = message.to_vec();
    if message.len() < HEADER || message.first() != Some(&types(host)[0]) {
        return None;
    }
    if let Way::Raw(identifier) = way {
        with_identifier(&mut message, identifier);
    }
    Some(message)
}

/// An answer for the program that asked with an identifier; `None` if it is for somebody else.
pub(super) fn arriving(
    host: IpAddr,
    received: &[u8],
    way: Way,
    identifier: u16,
) -> Option<Vec<u8>> {
    let message = match way {
        Way::Raw(_) if host.is_ipv4() => received.get(usize::from(received.first()? & 15) * 4..)?,
        _ => received,
    };
    let header = message.first_chunk::<HEADER>()?;
    let its = u16::from_be_bytes([header[4], header[5]]);
    let ours = match way {
        Way::Own => true,
        Way::Raw(number) => number == its,
    };
    if header[0] != types(host)[1] || !ours {
        return None;
    }
    let mut message = message.to_vec();
    with_identifier(&mut message, identifier);
    Some(message)
}

fn with_identifier(message: &mut [u8], identifier: u16) {
    if let Some(header) = message.first_chunk_mut::<HEADER>() {
        header[4..6].copy_from_slice(&identifier.to_be_bytes());
        header[2..4].fill(0);
    }
    let sum = icmp_sum(message).to_be_bytes();
    if let Some(header) = message.first_chunk_mut::<HEADER>() {
        header[2..4].copy_from_slice(&sum);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_are_given_back() {
        let host = IpAddr::from([192, 0, 2, 9]);
        let mut asked = vec![ECHO, 0, 0, 0, 0x12, 0x34, 0, 1, b'x', b'y', b'z'];
        with_identifier(&mut asked, 0x1234);
        assert_eq!(icmp_sum(&asked), 0, "the sum is right");
        let sent = leaving(host, &asked, Way::Raw(7)).unwrap();
        assert_eq!((sent[4], sent[5], icmp_sum(&sent)), (0, 7, 0));
        assert_eq!(leaving(host, &asked, Way::Own).unwrap(), asked);
        let mut reply = [&[0x45][..], &[0; 19], &sent].concat();
        assert_eq!(arriving(host, &reply, Way::Raw(7), 0x1234), None, "a question is no answer");
        reply[20] = ECHO_REPLY;
        assert_eq!(arriving(host, &reply, Way::Raw(8), 0x1234), None, "somebody else's");
        let back = arriving(host, &reply, Way::Raw(7), 0x1234).unwrap();
        assert_eq!((&back[4..8], icmp_sum(&back)), (&asked[4..8], 0));
        for length in 0..reply.len() {
            let _ = arriving(host, &reply[..length], Way::Raw(7), 1);
            assert_eq!(leaving(host, &asked[..length.min(7)], Way::Own), None);
        }
    }
}
