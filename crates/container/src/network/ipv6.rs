//! IPv6's localhost between nodes.
//!
//! The kernel gives a socket the source `::1` only if its route leads to the loopback device, and drops
//! `::1` that arrives by any other. So sockets are routed as on one machine, and the packet filter has
//! each *packet* routed again, with a flag in its mark: the rules for IPv6 are those for IPv4, but apply
//! to flagged packets alone. At the other node the filter hands the frame to the loopback device.

use super::ports::{self, Scope};
use super::{DEVICE, DcNetwork, mac_of, mark_of, table_of};
use dvs_sys::error::Result;
use dvs_sys::netlink::route::{self, LOCAL_TABLE, Rule};
use dvs_sys::netlink::{Netlink, nft};
use std::net::Ipv6Addr;

/// In the mark of a packet while it is routed for the second time.
const FLAG: u32 = 0x2_0000;

/// Settings of the own namespace, before its devices are made. A kernel without IPv6 has no such files.
pub(super) fn prepare() {
    // No link-local address: they send nothing of their own.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/default/addr_gen_mode", "1");
    let _ = std::fs::write("/proc/sys/net/ipv6/fwmark_reflect", "1");
}

/// The rule for `::1` that does what this one does for IPv4.
pub(super) fn rule(rule: Rule) -> Rule {
    let (mark, mask) = rule.mark.map_or((FLAG, Some(FLAG)), |mark| (mark | FLAG, None));
    Rule { ipv6: true, mark: Some(mark), mask, from: None, to: None, ..rule }
}

/// Makes the ways to the other nodes. If that fails, `::1` goes on working within this node.
///
/// # Errors
/// What the kernel says if it lacks IPv6, its policy routing, or `nft_fwd_netdev`.
pub fn meet(routes: &Netlink, filter: &Netlink, network: &DcNetwork) -> Result<()> {
    let device = route::find_device(routes, DEVICE)?;
    let local = |preference| Rule { ipv6: true, ..Rule::new(preference, LOCAL_TABLE) };
    route::add_rule(routes, &local(100))?;
    route::remove_rule(routes, &local(0))?;
    for peer in network.peers() {
        let neighbour = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 1, peer);
        route::add_neighbour(routes, device, neighbour.into(), mac_of(peer))?;
        route::add_ipv6_default(routes, table_of(peer), device, neighbour)?;
        let marked = Rule { mark: Some(mark_of(peer)), ..Rule::new(10, table_of(peer)) };
        route::add_rule(routes, &rule(marked))?;
        for rule in ports::range_rules(peer, ports::share_of(&network.members, peer), Scope::Ipv6) {
            route::add_rule(routes, &rule)?;
        }
    }
    nft::pass_ipv6(filter, DEVICE, FLAG)
}
