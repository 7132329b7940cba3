//! Checks of single frames, on their way out and in: nothing passes that another node, another DC or
//! a guest could not have had a reason to send. A frame is `struct virtio_net_hdr`, an Ethernet
//! header, and one IP packet.

use dvs_container::network::moved::End;
use dvs_container::network::{GATEWAY_MAC, address_for, mac_of};
use dvs_sys::netdevice::FRAME_HEADER;
use dvs_sys::netlink::route::Mac;
use std::net::{IpAddr, SocketAddr};

const ETHERNET: usize = 14;
const IP_HEADER: usize = 20;
const IPV6_HEADER: usize = 40;
/// Longest frame with its header: IPv6 counts up to 65,535 bytes after its own.
pub const MAX_FRAME: usize = FRAME_HEADER + ETHERNET + IPV6_HEADER + 65_535;
pub(crate) const IPV4: [u8; 2] = [0x08, 0x00];
pub(crate) const IPV6: [u8; 2] = [0x86, 0xdd];
/// Where the kernel reports the multicast groups of its IPv6 address (RFC 3810).
const LISTENER_REPORTS: Mac = [0x33, 0x33, 0, 0, 0, 0x16];

/// Why a frame is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, thiserror::Error)]
pub enum Refused {
    /// Too short, too long, or its lengths contradict each other.
    #[error("malformed")]
    Malformed,
    /// Not IP, or of a kind that is not carried.
    #[error("of a protocol that is not carried")]
    OtherProtocol,
    /// Its hardware address is not that of the node it comes from.
    #[error("from another hardware address than its node's")]
    Spoofed,
    /// For a node that is not of this network.
    #[error("for no node of this network")]
    NoNode,
    /// Addresses that are not the DC's.
    #[error("with an address outside the container's network")]
    Address,
}

/// Whether an address is the DC's own: its one address, or one of localhost.
#[must_use]
pub fn is_own(address: IpAddr) -> bool {
    address == address_for(address) || address.is_loopback()
}

/// Where a frame goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum To {
    /// To a node.
    Node(u16),
    /// To all other nodes: a datagram by broadcast or multicast.
    All,
    /// Out of the DC; its destination address has not been looked at.
    Outside,
    /// For routers, of which there are none: dropped, and nobody's fault.
    Nobody,
}

/// Checks a frame of this node's device; where it goes. Addresses that are not the DC's pass between
/// nodes only in a connection that has `moved`.
///
/// # Errors
/// Why it is dropped.
pub fn leaving(frame: &[u8], here: u16, moved: impl Fn(End) -> bool) -> Result<To, Refused> {
    let to = address_at(frame, 0)?;
    if to == LISTENER_REPORTS {
        return Ok(To::Nobody);
    }
    let packet = check(frame, here)?;
    let node = u16::from_be_bytes([to[4], to[5]]);
    let (way, allowed) = match to {
        GATEWAY_MAC => (To::Outside, is_own(packet.source)),
        _ if packet.is_for_all(to) => (To::All, is_own(packet.source)),
        _ if to == mac_of(node) && node != here => (
            To::Node(node),
            is_own(packet.source) && is_own(packet.target) || addressee(frame).is_some_and(moved),
        ),
        _ => return Err(Refused::NoNode),
    };
    if allowed { Ok(way) } else { Err(Refused::Address) }
}

/// Checks a frame that a node has sent, before it is given to this node's device.
///
/// # Errors
/// Why it is dropped.
pub fn arriving(
    frame: &[u8],
    from: u16,
    here: u16,
    moved: impl Fn(End) -> bool,
) -> Result<(), Refused> {
    match leaving(frame, from, moved)? {
        To::Node(node) if node == here => Ok(()),
        To::All if from != here => Ok(()),
        _ => Err(Refused::NoNode),
    }
}

/// The end of a TCP connection that a frame is for.
#[must_use]
pub fn addressee(frame: &[u8]) -> Option<End> {
    let packet = read(frame).ok().filter(|packet| packet.protocol == libc::IPPROTO_TCP)?;
    let [a, b, c, d] = *packet.body?.first_chunk()?;
    Some(End {
        own: SocketAddr::new(packet.target, u16::from_be_bytes([c, d])),
        peer: SocketAddr::new(packet.source, u16::from_be_bytes([a, b])),
    })
}

/// Gives a frame other hardware addresses.
pub fn address(frame: &mut [u8], from: Mac, to: Mac) {
    if let Some(addresses) = frame.get_mut(FRAME_HEADER..FRAME_HEADER + 12) {
        addresses.copy_from_slice([to, from].as_flattened());
    }
}

/// Makes a frame ready for this node's device: IPv6 is for the loopback device behind it.
pub fn address_for_device(frame: &mut [u8]) {
    if let Some(header) = frame.get_mut(FRAME_HEADER..FRAME_HEADER + ETHERNET)
        && header.ends_with(&IPV6)
    {
        header[..6].fill(0);
    }
}

/// What the header of a packet says.
pub(crate) struct Packet<'a> {
    pub(crate) source: IpAddr,
    pub(crate) target: IpAddr,
    pub(crate) protocol: i32,
    /// What follows the header; none in a fragment of IPv4 (one of IPv6 has a protocol of its own).
    pub(crate) body: Option<&'a [u8]>,
}

impl Packet<'_> {
    fn is_for_all(&self, to: Mac) -> bool {
        let group = matches!(self.target, IpAddr::V4(target) if target.is_multicast() || target.is_broadcast());
        group && to[0] & 1 != 0 && self.protocol == libc::IPPROTO_UDP
    }
}

fn check(frame: &[u8], from: u16) -> Result<Packet<'_>, Refused> {
    if frame.len() > MAX_FRAME {
        return Err(Refused::Malformed);
    }
    if address_at(frame, 6)? != mac_of(from) {
        return Err(Refused::Spoofed);
    }
    offload(frame)?;
    read(frame)
}

pub(crate) fn read(frame: &[u8]) -> Result<Packet<'_>, Refused> {
    let rest = frame.get(FRAME_HEADER + 12..).and_then(<[u8]>::split_first_chunk);
    let packet = match rest.ok_or(Refused::Malformed)? {
        (&IPV4, packet) => read_ipv4(packet),
        (&IPV6, packet) => read_ipv6(packet),
        _ => return Err(Refused::OtherProtocol),
    };
    packet.ok_or(Refused::Malformed)
}

fn read_ipv4(packet: &[u8]) -> Option<Packet<'_>> {
    let header = packet.first_chunk::<IP_HEADER>()?;
    let header_length = usize::from(header[0] & 15) * 4;
    let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let whole = u16::from_be_bytes([header[6], header[7]]) & 0x3fff == 0;
    // A packet that is still to be segmented may leave its length to who does that.
    let right = header[0] >> 4 == 4
        && header_length >= IP_HEADER
        && header_length <= packet.len()
        && (length == 0 || length >= header_length)
        && length <= packet.len();
    let address = |at: usize| header[at..].first_chunk::<4>().copied().map(IpAddr::from);
    right.then_some(Packet {
        source: address(12)?,
        target: address(16)?,
        protocol: header[9].into(),
        body: packet.get(header_length..).filter(|_| whole),
    })
}

fn read_ipv6(packet: &[u8]) -> Option<Packet<'_>> {
    let (header, body) = packet.split_first_chunk::<IPV6_HEADER>()?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    let right = header[0] >> 4 == 6 && length <= body.len();
    let address = |at: usize| header[at..].first_chunk::<16>().copied().map(IpAddr::from);
    right.then_some(Packet {
        source: address(8)?,
        target: address(24)?,
        protocol: header[6].into(),
        body: Some(body),
    })
}

/// What the header leaves for later must lie within the frame.
fn offload(frame: &[u8]) -> Result<(), Refused> {
    const NEEDS_CHECKSUM: u8 = 1;
    const SEGMENT_TCP: u8 = 1;
    const SEGMENT_TCP_IPV6: u8 = 4;
    const SEGMENT_CONGESTED: u8 = 0x80;
    let header = frame.first_chunk::<FRAME_HEADER>().ok_or(Refused::Malformed)?;
    let number = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
    let body = frame.len() - FRAME_HEADER;
    if header[0] & NEEDS_CHECKSUM != 0 && number(6) + number(8) + 2 > body {
        return Err(Refused::Malformed);
    }
    match header[1] & !SEGMENT_CONGESTED {
        0 => Ok(()),
        SEGMENT_TCP | SEGMENT_TCP_IPV6 if number(4) > 0 && number(2) <= body => Ok(()),
        _ => Err(Refused::Malformed),
    }
}

fn address_at(frame: &[u8], at: usize) -> Result<[u8; 6], Refused> {
    let rest = frame.get(FRAME_HEADER + at..).ok_or(Refused::Malformed)?;
    rest.first_chunk().copied().ok_or(Refused::Malformed)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use dvs_container::network::ADDRESS;

    fn leaving(frame: &[u8], here: u16) -> Result<To, Refused> {
        super::leaving(frame, here, |_| false)
    }

    fn arriving(frame: &[u8], from: u16, here: u16) -> Result<(), Refused> {
        super::arriving(frame, from, here, |_| false)
    }

    /// A frame of a node for a node, with a few bytes in it.
    pub(crate) fn frame(from: u16, to: u16) -> Vec<u8> {
        let mut packet = vec![0; IP_HEADER + 8];
        packet[0] = 0x45;
        packet[3] = packet.len() as u8;
        packet[12..16].copy_from_slice(&[127, 0, 0, 1]);
        packet[16..20].copy_from_slice(&ADDRESS.octets());
        [&[0; FRAME_HEADER][..], &mac_of(to), &mac_of(from), &IPV4, &packet].concat()
    }

    #[test]
    fn what_is_right_passes() {
        assert_eq!(leaving(&frame(1, 2), 1), Ok(To::Node(2)));
        let mut outside = frame(1, 2);
        outside[FRAME_HEADER..FRAME_HEADER + 6].copy_from_slice(&GATEWAY_MAC);
        outside[FRAME_HEADER + ETHERNET + 16] = 8;
        assert_eq!(leaving(&outside, 1), Ok(To::Outside));
        outside[FRAME_HEADER + ETHERNET + 12] = 8;
        assert_eq!(leaving(&outside, 1), Err(Refused::Address));
        assert_eq!(arriving(&frame(1, 2), 1, 2), Ok(()));
    }

    #[test]
    fn of_ipv6_only_own_addresses_pass() {
        let localhost = std::net::Ipv6Addr::LOCALHOST.octets();
        let header = [0x60, 0, 0, 0, 0, 4, 6, 64];
        let right =
            [&frame(1, 2)[..FRAME_HEADER + 12], &IPV6, &header, &localhost, &localhost, b"data"]
                .concat();
        assert_eq!(arriving(&right, 1, 2), Ok(()));
        for length in 0..right.len() {
            assert!(arriving(&right[..length], 1, 2).is_err(), "cut to {length}");
        }
        for at in [8, 24] {
            let mut foreign = right.clone();
            foreign[FRAME_HEADER + ETHERNET + at] = 0x20;
            assert_eq!(arriving(&foreign, 1, 2), Err(Refused::Address));
        }
    }

    #[test]
    fn nobody_speaks_for_another() {
        assert_eq!(arriving(&frame(3, 2), 1, 2), Err(Refused::Spoofed));
        assert_eq!(leaving(&frame(3, 2), 1), Err(Refused::Spoofed));
        assert_eq!(leaving(&frame(1, 1), 1), Err(Refused::NoNode));
        assert_eq!(arriving(&frame(1, 3), 1, 2), Err(Refused::NoNode));
        let mut all = frame(1, 2);
        all[FRAME_HEADER..FRAME_HEADER + 6].fill(0xff);
        assert_eq!(leaving(&all, 1), Err(Refused::NoNode));
        all[FRAME_HEADER..FRAME_HEADER + 6].copy_from_slice(&LISTENER_REPORTS);
        assert_eq!(
            (leaving(&all, 1), arriving(&all, 1, 2)),
            (Ok(To::Nobody), Err(Refused::NoNode))
        );
        for at in [12, 16] {
            let mut foreign = frame(1, 2);
            foreign[FRAME_HEADER + ETHERNET + at] = 8;
            assert_eq!(leaving(&foreign, 1), Err(Refused::Address));
            assert_eq!(arriving(&foreign, 1, 2), Err(Refused::Address));
        }
    }

    #[test]
    fn what_is_no_frame_is_dropped() {
        let right = frame(1, 2);
        for length in 0..right.len() {
            let mut cut = right[..length].to_vec();
            assert!(leaving(&cut, 1).is_err(), "cut to {length}");
            cut.extend(vec![0xff; 80]);
            let _ = leaving(&cut, 1);
        }
        assert_eq!(leaving(&vec![0; MAX_FRAME + 1], 1), Err(Refused::Malformed));
        let changed = |at: usize, value: u8| {
            let mut frame = right.clone();
            frame[at] = value;
            leaving(&frame, 1)
        };
        let ip = FRAME_HEADER + ETHERNET;
        assert_eq!(changed(FRAME_HEADER + 12, 0x86), Err(Refused::OtherProtocol));
        assert_eq!(changed(ip, 0x65), Err(Refused::Malformed));
        assert_eq!(changed(ip, 0x44), Err(Refused::Malformed));
        assert_eq!(changed(ip, 0x4f), Err(Refused::Malformed));
        assert_eq!(changed(ip + 2, 0xff), Err(Refused::Malformed));
        assert_eq!(changed(1, 3), Err(Refused::Malformed), "another way of segmenting");
        assert_eq!(changed(1, 1), Err(Refused::Malformed), "segments of nothing");
        let mut checksum = right.clone();
        (checksum[0], checksum[7]) = (1, 0xff);
        assert_eq!(leaving(&checksum, 1), Err(Refused::Malformed));
    }
}
