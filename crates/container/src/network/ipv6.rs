//! IPv6: the DC's address, the way outside, and localhost between nodes.
//!
//! The kernel gives a socket the source `::1` only if its route leads to the loopback device, and drops
//! `::1` that arrives by any other. So sockets are routed as on one machine, and the packet filter has
//! each *packet* routed again, with a flag in its mark: the rules for IPv6 are those for IPv4, but apply
//! to flagged packets alone. At the other node the filter hands the frame to the loopback device. The DC's
//! address goes the same way between nodes; to the outside it goes as that of IPv4 does.

use super::ports::{self, Scope};
use super::{ALL_LOCAL, DEVICE, DcNetwork, GATEWAY_MAC, GATEWAY_MARK, mac_of, mark_rule, table_of};
use dvs_sys::error::Result;
use dvs_sys::inet;
use dvs_sys::netlink::route::{self, LOCAL_TABLE, MAIN_TABLE, Rule};
use dvs_sys::netlink::{Netlink, nft};
use std::net::Ipv6Addr;
use std::os::fd::OwnedFd;

/// The address of every DC. A unique local one (RFC 4193), so programs prefer IPv4 where a name has both (RFC 6724).
pub const ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1);
/// Stands for the gateway in routes.
const GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// In the mark of a packet while it is routed for the second time.
const FLAG: u32 = 0x2_0000;

/// Settings of the own namespace, before its devices are made. A kernel without IPv6 has no such files.
pub(super) fn prepare() {
    // No link-local address: they send nothing of their own.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/default/addr_gen_mode", "1");
    let _ = std::fs::write("/proc/sys/net/ipv6/fwmark_reflect", "1");
}

/// Gives the device its address and the way outside; the socket that takes at `port` what the gateway gives back.
pub(super) fn build(routes: &Netlink, filter: &Netlink, device: u32, port: u16) -> Result<OwnedFd> {
    route::add_all_local(routes, ALL_LOCAL, true)?;
    for rule in DcNetwork::own_rules() {
        route::add_rule(routes, &Rule { ipv6: true, mask: Some(!FLAG), ..rule })?;
    }
    route::remove_rule(routes, &Rule { ipv6: true, ..Rule::new(0, LOCAL_TABLE) })?;
    // After the rules, which `::1` between nodes needs also where the kernel lacks what this needs.
    nft::prepare(filter, libc::AF_INET6, device, (GATEWAY_MARK, port))?;
    route::add_address(routes, device, ADDRESS.into())?;
    let listener = inet::transparent_listener((ADDRESS, port).into())?;
    route::add_neighbour(routes, device, GATEWAY.into(), GATEWAY_MAC)?;
    route::add_ipv6_default(routes, MAIN_TABLE, device, GATEWAY)?;
    Ok(listener)
}

/// The same rule for packets that are routed a second time.
pub(super) fn rule(rule: Rule) -> Rule {
    let (mark, mask) = rule.mark.map_or((FLAG, Some(FLAG)), |mark| (mark | FLAG, None));
    Rule { ipv6: true, mark: Some(mark), mask, ..rule }
}

/// Makes the ways to the other nodes. If that fails, IPv6 goes on working within this node.
///
/// # Errors
/// What the kernel says if it lacks IPv6, its policy routing, or `nft_fwd_netdev`.
pub fn meet(routes: &Netlink, filter: &Netlink, network: &DcNetwork) -> Result<()> {
    let device = route::find_device(routes, DEVICE)?;
    for peer in network.peers() {
        add_routes(routes, device, peer)?;
        for rule in
            ports::range_rules(peer, ports::share_of(&network.members, peer), Scope::AnyIpv6)
        {
            route::add_rule(routes, &rule)?;
        }
    }
    nft::pass_ipv6(filter, DEVICE, FLAG)
}

/// Adds the routes to a node that joins after [`meet`].
///
/// # Errors
/// The kernel's error; `EEXIST` if it has them.
pub fn add_peer(routes: &Netlink, node: u16) -> Result<()> {
    add_routes(routes, route::find_device(routes, DEVICE)?, node)
}

fn add_routes(routes: &Netlink, device: u32, node: u16) -> Result<()> {
    let neighbour = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 1, node);
    route::add_neighbour(routes, device, neighbour.into(), mac_of(node))?;
    route::add_ipv6_default(routes, table_of(node), device, neighbour)?;
    route::add_rule(routes, &rule(mark_rule(node)))
}
