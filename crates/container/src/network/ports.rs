//! Which node has which port, as its kernel and those of the others are told.
//!
//! No two nodes may choose the same ephemeral port. The lower half of them is divided among the nodes when
//! the DC is made (their *shares*); the upper half is a pool of *blocks*, leased to nodes that need more. A node
//! that joins later leases one block as its share.
//! Datagrams find their node by rules: one for each share and leased block, and before those one for each
//! port that is bound elsewhere than these say.

use super::{ADDRESS, ipv6, table_from, table_of};
use dvs_sys::netlink::route::{Rule, bits};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::FileExt;

/// Ports that the kernel chooses from, as Linux has them: first and last.
pub const EPHEMERAL: (u16, u16) = (32_768, 60_999);
/// Blocks in the pool.
pub const BLOCKS: u8 = 56;
/// Ports in a block.
pub const BLOCK: u16 = 252;
/// First port of the pool.
const POOL: u16 = EPHEMERAL.1 + 1 - BLOCKS as u16 * BLOCK;

/// For which of the DC's addresses a port is meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// All of IPv4.
    AnyIpv4,
    /// All of IPv6.
    AnyIpv6,
    /// One address.
    Only(IpAddr),
}

/// A node's share, of all nodes in ascending order: first and last port.
#[must_use]
pub fn share_of(members: &[u16], node: u16) -> (u16, u16) {
    let share = usize::from(POOL - EPHEMERAL.0) / members.len().max(1);
    let place = members.iter().position(|member| *member == node).unwrap_or(0);
    let first = usize::from(EPHEMERAL.0) + place * share;
    let port = |number: usize| u16::try_from(number).unwrap_or(POOL - 1);
    (port(first), port(first + share - 1))
}

/// First and last port of a block, counted modulo [`BLOCKS`].
#[must_use]
pub fn ports_of(block: u8) -> (u16, u16) {
    let first = POOL + u16::from(block % BLOCKS) * BLOCK;
    (first, first + BLOCK - 1)
}

/// The block that a port is in.
#[must_use]
pub fn block_of(port: u16) -> Option<u8> {
    u8::try_from(port.checked_sub(POOL)? / BLOCK).ok().filter(|block| *block < BLOCKS)
}

/// The rules that lead datagrams for a share or block to another node.
#[must_use]
pub fn range_rules(node: u16, ports: (u16, u16), scope: Scope) -> Vec<Rule> {
    datagram_rules(Rule::new(30, table_of(node)), ports, scope)
}

/// The rules that lead datagrams for a bound port to its node, on the node `here`.
#[must_use]
pub fn bound_rules(here: u16, node: u16, port: u16, scope: Scope) -> Vec<Rule> {
    // One for one address comes before one for all.
    let preference = 20 + u32::from(!matches!(scope, Scope::Only(_)));
    datagram_rules(Rule::new(preference, table_from(here, node)), (port, port), scope)
}

fn datagram_rules(base: Rule, ports: (u16, u16), scope: Scope) -> Vec<Rule> {
    let base = Rule { protocol: Some(libc::IPPROTO_UDP as u8), ports: Some(ports), ..base };
    let to = |address: IpAddr, prefix| {
        let rule = Rule { to: Some((address, prefix)), ..base.clone() };
        if address.is_ipv6() { ipv6::rule(rule) } else { rule }
    };
    let only = |address| to(address, bits(address));
    match scope {
        Scope::AnyIpv4 => vec![to(Ipv4Addr::new(127, 0, 0, 0).into(), 8), only(ADDRESS.into())],
        Scope::AnyIpv6 => vec![only(Ipv6Addr::LOCALHOST.into()), only(ipv6::ADDRESS.into())],
        Scope::Only(address) => vec![only(address)],
    }
}

/// The settings of a namespace that say which ports its kernel chooses.
#[derive(Debug)]
pub struct Settings {
    pub(super) range: File,
    pub(super) reserved: File,
}

impl Settings {
    /// Those of the own namespace.
    pub(super) fn open() -> std::io::Result<Settings> {
        let open = |name| File::options().write(true).open(format!("/proc/sys/net/ipv4/{name}"));
        Ok(Settings {
            range: open("ip_local_port_range")?,
            reserved: open("ip_local_reserved_ports")?,
        })
    }

    /// It chooses among these from now on.
    ///
    /// # Errors
    /// `EPERM` without `CAP_NET_ADMIN` over the namespace.
    pub fn choose_from(&self, (first, last): (u16, u16)) -> std::io::Result<()> {
        self.range.write_all_at(format!("{first} {last}").as_bytes(), 0)
    }

    /// It leaves these out from now on, and no others.
    ///
    /// # Errors
    /// As [`Settings::choose_from`].
    pub fn reserve(&self, ports: impl IntoIterator<Item = u16>) -> std::io::Result<()> {
        let ports: Vec<String> = ports.into_iter().map(|port| port.to_string()).collect();
        self.reserved.write_all_at((ports.join(",") + "\n").as_bytes(), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_sys::netlink::route::LOCAL_TABLE;

    #[test]
    fn shares_and_blocks_are_disjoint_and_within_the_usual_ports() {
        for count in [1, 2, 3, 64, super::super::MAX_NODES] {
            let members: Vec<u16> = (1..=count as u16).collect();
            let shares = members.iter().map(|member| share_of(&members, *member));
            let mut next = EPHEMERAL.0;
            for (first, last) in shares.chain((0..BLOCKS).map(ports_of)) {
                // What cannot be divided among the nodes lies before the pool.
                let follows = first == next || first == POOL && next < POOL;
                assert!(follows && last >= first, "{count}: {first} {last}");
                assert_eq!(block_of(first), block_of(last));
                next = last + 1;
            }
            assert_eq!((next, block_of(next)), (EPHEMERAL.1 + 1, None));
        }
    }

    #[test]
    fn a_bound_port_leads_to_its_node() {
        let elsewhere = bound_rules(1, 2, 53, Scope::AnyIpv4);
        assert_eq!(elsewhere.len(), 2);
        assert!(elsewhere.iter().all(|rule| rule.table == table_of(2)));
        let one = bound_rules(1, 2, 53, Scope::Only(Ipv4Addr::LOCALHOST.into()));
        assert_eq!(one.len(), 1);
        assert!(one[0].preference < elsewhere[0].preference);
        assert_eq!(bound_rules(1, 1, 53, Scope::AnyIpv6)[0].table, LOCAL_TABLE);
    }
}
