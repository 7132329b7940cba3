//! TCP between nodes by the kernel's VXLAN, for root on a network that the user has declared trusted: no
//! daemon sees the packets, and nothing encrypts or checks them.
//!
//! The marks are the same; a rule before the usual one leads them to a second device. Each node receives
//! under an identifier of its own, so several DCs share one port of a host.

use super::{Handles, add_routes, mac_of, mark_of, table_of};
use dvs_sys::error::SysError;
use dvs_sys::netlink::route::{self, Rule};
use dvs_sys::netlink::{Netlink, nft, vxlan};
use serde::{Deserialize, Serialize};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};

/// The hosts' UDP port. No gateway sends to it, or a guest could put frames into another DC; so it is not
/// VXLAN's usual one.
pub const PORT: u16 = 7118;
const DEVICE: &str = "vxlan0";
/// Bytes of the headers around a packet.
const OVERHEAD: u32 = 50;
/// How many identifiers are tried.
const MAX_ATTEMPTS: u8 = 8;

/// A network of IPv4 addresses, written `192.168.1.0/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet(Ipv4Addr, u8);

impl Subnet {
    fn mask(self) -> u32 {
        !u32::MAX.checked_shr(self.1.into()).unwrap_or(0)
    }

    /// This host's address in it, and the largest packet there.
    fn own_address(self) -> Option<(Ipv4Addr, u32)> {
        let network = self.0.to_bits() & self.mask();
        let probe = |host: u32| {
            let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
            // Nothing is sent: the kernel only chooses a route.
            socket.connect((Ipv4Addr::from_bits(network | host), PORT)).ok()?;
            let IpAddr::V4(own) = socket.local_addr().ok()?.ip() else { return None };
            (own.to_bits() & self.mask() == network)
                .then_some((own, dvs_sys::inet::path_mtu(&socket).ok()?))
        };
        // One of the two may be this host, to which the loopback device leads.
        [1, 2].into_iter().filter_map(probe).min_by_key(|(_, mtu)| *mtu)
    }
}

impl std::str::FromStr for Subnet {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Subnet, Self::Err> {
        let parts = text.split_once('/');
        let subnet = parts.and_then(|(address, prefix)| {
            Some(Subnet(address.parse().ok()?, prefix.parse().ok()?))
        });
        subnet
            .filter(|subnet| (1..=30).contains(&subnet.1))
            .ok_or("write an IPv4 network with a prefix from 1 to 30, such as 192.168.1.0/24")
    }
}

impl std::fmt::Display for Subnet {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.0, self.1)
    }
}

/// Where a node receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel(Ipv4Addr, u32);

impl Tunnel {
    /// Whether it can send to another one. Within a host the kernel skips the encapsulation, and
    /// connections get no answer.
    #[must_use]
    pub fn reaches(self, other: Tunnel) -> bool {
        self.0 != other.0
    }
}

/// Why a node has no tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TunnelError {
    /// It is elsewhere.
    #[error("its host has no address in {0} (see: ip address)")]
    NoAddress(Subnet),
    /// The kernel refuses.
    #[error("{0}; VXLAN needs root, the module vxlan and UDP port {PORT}")]
    Kernel(#[from] SysError),
}

/// Gives a node's network, in which `process` is, its device. It goes with the namespace.
///
/// # Errors
/// See [`TunnelError`]; the network works as before then.
pub fn open(
    handles: &Handles,
    node: u16,
    process: u32,
    subnet: Subnet,
) -> Result<Tunnel, TunnelError> {
    let (address, mtu) = subnet.own_address().ok_or(TunnelError::NoAddress(subnet))?;
    let (host, local) = (Netlink::open(libc::NETLINK_ROUTE)?, SocketAddrV4::new(address, PORT));
    let mut attempt = 1;
    let vni = loop {
        let vni = (RandomState::new().hash_one(attempt) >> 40) as u32;
        match vxlan::make(&host, &vxlan::Device { name: DEVICE, vni, local, process }) {
            Err(error) if error.errno == libc::EEXIST && attempt < MAX_ATTEMPTS => attempt += 1,
            made => break made.map(|()| vni)?,
        }
    };
    let device = route::find_device(&handles.routes, DEVICE)?;
    route::add_rule(
        &handles.routes,
        &Rule { arrived_by: Some(DEVICE.into()), ..Rule::new(1, route::LOCAL_TABLE) },
    )?;
    nft::mark_also(&handles.filter, device)?;
    nft::attach(&handles.filter, libc::AF_INET)?;
    route::set_up(&handles.routes, device, Some(mac_of(node)), mtu.saturating_sub(OVERHEAD))?;
    Ok(Tunnel(address, vni))
}

/// Sends TCP for another node to its tunnel from now on.
///
/// # Errors
/// What the kernel says; it goes on taking the link then.
pub fn meet(routes: &Netlink, node: u16, Tunnel(host, vni): Tunnel) -> Result<(), SysError> {
    let device = route::find_device(routes, DEVICE)?;
    vxlan::add_peer(routes, device, mac_of(node), (host, vni))?;
    add_routes(routes, rule(node).table, device, node)?;
    route::add_rule(routes, &rule(node))
}

/// Undoes [`meet`].
///
/// # Errors
/// `ENOENT` if there was none.
pub fn part(routes: &Netlink, node: u16) -> Result<(), SysError> {
    route::remove_rule(routes, &rule(node))
}

fn rule(node: u16) -> Rule {
    let table = table_of(node) + (1 << 16);
    Rule {
        mark: Some(mark_of(node)),
        protocol: Some(libc::IPPROTO_TCP as u8),
        ..Rule::new(9, table)
    }
}
