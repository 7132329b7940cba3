//! IP packets with TCP, UDP or ICMP in them: read, and made, as frames of the container's device
//! (RFC 791, RFC 8200, RFC 768, RFC 792, RFC 4443, RFC 9293).

use crate::switch::frame::{self, IPV4, IPV6};
use dvs_container::network::{GATEWAY_MAC, address_for, mac_of};
use dvs_sys::inet::octets;
use dvs_sys::netdevice::FRAME_HEADER;
use std::net::{IpAddr, SocketAddr};

const START: usize = FRAME_HEADER + 14;
const IP_HEADER: usize = 20;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
/// Bytes of a frame that an error about it quotes: the longest header, and the ports.
pub(super) const QUOTED: usize = START + 60 + 8;
/// Longest content of a datagram.
pub const MAX_DATAGRAM: usize = 65_507;

/// A packet that leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet<'a> {
    /// Of a connection.
    Tcp {
        /// Its port here.
        port: u16,
        /// Where to.
        to: SocketAddr,
        /// It asks for a connection.
        begins: bool,
        /// Its sequence number.
        sequence: u32,
    },
    /// A datagram.
    Udp {
        /// Its port here.
        port: u16,
        /// Where to.
        to: SocketAddr,
        /// Content.
        data: &'a [u8],
    },
    /// An echo request.
    Echo {
        /// Its identifier.
        identifier: u16,
        /// Where to.
        to: IpAddr,
        /// The whole message of ICMP.
        message: &'a [u8],
    },
}

/// Whether an address may be reached outside: one host, not this one's loopback, not a group.
#[must_use]
pub fn is_outside(address: IpAddr) -> bool {
    let special = match address {
        IpAddr::V4(address) => matches!(address.octets()[0], 0 | 127 | 240..),
        // IPv4 written as IPv6 would lead to the host's loopback; `::` and `::1` are of that form, too.
        IpAddr::V6(address) => address.to_ipv4().is_some() || address.is_unicast_link_local(),
    };
    !special && !address.is_multicast() && address != address_for(address)
}

/// Reads a frame of this container. `None`: other protocols, fragments, and what is malformed.
#[must_use]
pub fn read(frame: &[u8]) -> Option<Packet<'_>> {
    let frame::Packet { source, target, protocol, body } = frame::read(frame).ok()?;
    let body = body.filter(|_| source == address_for(source) && is_outside(target))?;
    let number = |at: usize| Some(u16::from_be_bytes(*body.get(at..)?.first_chunk()?));
    let (port, to) = (number(0)?, SocketAddr::new(target, number(2)?));
    match u8::try_from(protocol).ok()? {
        ICMP | ICMPV6 => {
            let whole = body.first() == Some(&super::ping::types(target)[0]) && body.len() >= 8;
            whole.then_some(Packet::Echo { identifier: number(4)?, to: target, message: body })
        }
        TCP => {
            const SYN: u8 = 2;
            const ACK: u8 = 16;
            let flags = *body.get(13)?;
            let sequence = u32::from_be_bytes(*body.get(4..)?.first_chunk()?);
            Some(Packet::Tcp { port, to, begins: flags & (SYN | ACK) == SYN, sequence })
        }
        UDP => {
            let length = usize::from(number(4)?);
            Some(Packet::Udp { port, to, data: body.get(8..length)? })
        }
        _ => None,
    }
}

/// Turns a frame that left around: it comes from the gateway, for this node's device.
pub fn turn_around(frame: &mut [u8], here: u16) {
    frame::address(frame, GATEWAY_MAC, mac_of(here));
}

/// A datagram from outside.
#[must_use]
pub fn datagram(here: u16, from: SocketAddr, port: u16, data: &[u8]) -> Option<Vec<u8>> {
    datagram_to(here, from, SocketAddr::new(address_for(from.ip()), port), data)
}

/// The same for any address of the container.
#[must_use]
pub fn datagram_to(here: u16, from: SocketAddr, to: SocketAddr, data: &[u8]) -> Option<Vec<u8>> {
    let (ends, port) = ([from.ip(), to.ip()], to.port());
    if data.len() > MAX_DATAGRAM {
        return None;
    }
    let length = u16::try_from(data.len() + 8).ok()?;
    let mut body = Vec::with_capacity(data.len() + 8);
    for number in [from.port(), port, length, 0] {
        body.extend_from_slice(&number.to_be_bytes());
    }
    body.extend_from_slice(data);
    let sum = match transport_sum(ends, UDP, &body) {
        // 0 would mean that there is none.
        0 => 0xffff,
        sum => sum,
    };
    body.get_mut(6..8)?.copy_from_slice(&sum.to_be_bytes());
    Some(frame(here, ends, UDP, &body))
}

/// A message of ICMP from outside; its checksum is made here.
#[must_use]
pub fn message(here: u16, from: IpAddr, mut message: Vec<u8>) -> Option<Vec<u8>> {
    if message.len() > MAX_DATAGRAM {
        return None;
    }
    message.get_mut(2..4)?.fill(0);
    let (protocol, sum) = match from {
        IpAddr::V4(_) => (ICMP, icmp_sum(&message)),
        IpAddr::V6(_) => (ICMPV6, transport_sum(inward(from), ICMPV6, &message)),
    };
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    Some(frame(here, inward(from), protocol, &message))
}

/// The checksum of a message of ICMP whose own field for it is 0; 0 for one that is right.
#[must_use]
pub(super) fn icmp_sum(message: &[u8]) -> u16 {
    !fold(sum_of(message))
}

/// The refusal of a connection: a reset that answers its SYN.
#[must_use]
pub fn refusal(here: u16, from: SocketAddr, port: u16, sequence: u32) -> Vec<u8> {
    const RST_ACK: u8 = 0x14;
    segment(
        here,
        [from, SocketAddr::new(address_for(from.ip()), port)],
        [0, sequence.wrapping_add(1)],
        RST_ACK,
        0,
    )
}

/// A segment without data from the first address to the second, with a sequence and an acknowledgement number.
pub(crate) fn segment(
    here: u16,
    [from, to]: [SocketAddr; 2],
    numbers: [u32; 2],
    flags: u8,
    window: u16,
) -> Vec<u8> {
    let (ends, mut body) = ([from.ip(), to.ip()], Vec::with_capacity(20));
    body.extend([from.port(), to.port()].map(u16::to_be_bytes).as_flattened());
    body.extend(numbers.map(u32::to_be_bytes).as_flattened());
    body.extend([[5 << 4, flags], window.to_be_bytes(), [0; 2], [0; 2]].as_flattened());
    let sum = transport_sum(ends, TCP, &body);
    body[16..18].copy_from_slice(&sum.to_be_bytes());
    frame(here, ends, TCP, &body)
}

/// What cannot be reached, about a frame that left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreachable {
    /// The network.
    Network,
    /// The host.
    Host,
    /// The port.
    Port,
}

/// Tells that `target` cannot be reached, about a frame that left for it, or its beginning.
#[must_use]
pub fn unreachable(here: u16, what: Unreachable, target: IpAddr, left: &[u8]) -> Option<Vec<u8>> {
    let (kind, codes) = if target.is_ipv4() { (3, [0, 1, 3]) } else { (1, [0, 3, 4]) };
    let quoted = left.get(START..left.len().min(QUOTED))?;
    message(here, target, [&[kind, codes[what as usize], 0, 0, 0, 0, 0, 0], quoted].concat())
}

/// A whole frame from the gateway, with this source and destination.
fn frame(here: u16, ends: [IpAddr; 2], protocol: u8, body: &[u8]) -> Vec<u8> {
    let length = |header| u16::try_from(header + body.len()).unwrap_or(u16::MAX).to_be_bytes();
    let (kind, header) = if ends[0].is_ipv4() {
        let mut header = [
            &[0x45, 0][..],
            &length(IP_HEADER),
            &[0, 0, 0x40, 0, 64, protocol, 0, 0],
            &addresses(ends),
        ]
        .concat();
        let sum = !fold(sum_of(&header));
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        (IPV4, header)
    } else {
        (IPV6, [&[0x60, 0, 0, 0][..], &length(0), &[protocol, 64], &addresses(ends)].concat())
    };
    [&[0; FRAME_HEADER][..], &mac_of(here), &GATEWAY_MAC, &kind, &header, body].concat()
}

/// Source and destination of a packet to the container.
fn inward(from: IpAddr) -> [IpAddr; 2] {
    [from, address_for(from)]
}

fn addresses(ends: [IpAddr; 2]) -> Vec<u8> {
    ends.map(octets).concat()
}

/// The checksum of a TCP segment or UDP datagram.
fn transport_sum(ends: [IpAddr; 2], protocol: u8, body: &[u8]) -> u16 {
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let pseudo = sum_of(&addresses(ends)) + u32::from(protocol) + length;
    !fold(pseudo + sum_of(body))
}

/// Sum of 16-bit words; of at most 64 KiB, so that it cannot overflow.
fn sum_of(bytes: &[u8]) -> u32 {
    let words = bytes.chunks(2).map(|word| match word {
        [high, low] => u32::from(u16::from_be_bytes([*high, *low])),
        [high] => u32::from(*high) << 8,
        _ => 0,
    });
    words.sum()
}

fn fold(mut sum: u32) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outside() -> SocketAddr {
        "192.0.2.9:53".parse().unwrap()
    }

    /// The same packet, leaving instead of arriving.
    fn reversed(frame: &[u8]) -> Vec<u8> {
        let mut frame = frame.to_vec();
        let (source, target) = (START + 12, START + 16);
        for byte in 0..4 {
            frame.swap(source + byte, target + byte);
        }
        let ports = START + IP_HEADER;
        frame.swap(ports, ports + 2);
        frame.swap(ports + 1, ports + 3);
        frame
    }

    #[test]
    fn datagrams_are_read_as_they_are_made() {
        for length in [0, 1, 2, 1500, MAX_DATAGRAM] {
            let data = vec![7; length];
            let made = datagram(3, outside(), 40_000, &data).unwrap();
            // Every checksum is right: the sums are all ones.
            assert_eq!(fold(sum_of(&made[START..START + IP_HEADER])), 0xffff);
            let pseudo = sum_of(&made[START + 12..START + 20]) + u32::from(UDP);
            let body = &made[START + IP_HEADER..];
            assert_eq!(fold(pseudo + body.len() as u32 + sum_of(body)), 0xffff);
            let left = reversed(&made);
            let expected = Packet::Udp { port: 40_000, to: outside(), data: &data };
            assert_eq!(read(&left), Some(expected));
        }
        assert_eq!(datagram(3, outside(), 1, &vec![0; MAX_DATAGRAM + 1]), None);
    }

    #[test]
    fn refusals_answer_what_was_asked() {
        let made = refusal(1, outside(), 40_000, u32::MAX);
        let body = &made[START + IP_HEADER..];
        assert_eq!(&body[8..12], [0; 4], "one after the asked number");
        let pseudo = sum_of(&made[START + 12..START + 20]) + u32::from(TCP) + body.len() as u32;
        assert_eq!(fold(pseudo + sum_of(body)), 0xffff);
        let left = reversed(&made);
        let expected = Packet::Tcp { port: 40_000, to: outside(), begins: false, sequence: 0 };
        assert_eq!(read(&left), Some(expected));
        let told = unreachable(1, Unreachable::Host, outside().ip(), &left).unwrap();
        assert_eq!(&told[START + IP_HEADER..START + IP_HEADER + 2], [3, 1]);
        assert_eq!(fold(sum_of(&told[START + IP_HEADER..])), 0xffff);
    }

    #[test]
    fn what_is_no_packet_for_outside_is_none() {
        let left = reversed(&datagram(3, outside(), 40_000, b"data").unwrap());
        for length in 0..left.len() {
            assert_eq!(read(&left[..length]), None, "cut to {length}");
        }
        let changed = |at: usize, value: u8| {
            let mut frame = left.clone();
            frame[START + at] = value;
            read(&frame).is_some()
        };
        assert!(!changed(6, 0x20), "a fragment");
        assert!(!changed(9, 47), "another protocol");
        assert!(!changed(12, 11), "another source");
        assert!(!changed(16, 127), "localhost");
        assert!(!changed(16, 224), "a group");
        assert!(!changed(16, 255), "all");
        assert!(!changed(24, 0xff), "longer than it is");
        for address in [
            "127.0.0.1",
            "0.0.0.0",
            "0.1.2.3",
            "10.77.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "::ffff:127.0.0.1",
            "::127.0.0.1",
            "fd77::1",
            "fe80::1",
            "ff02::1",
        ] {
            assert!(!is_outside(address.parse().unwrap()), "{address}");
        }
        assert!(is_outside([1, 1, 1, 1].into()));
        assert!(is_outside("2001:db8::1".parse().unwrap()));
    }
}
