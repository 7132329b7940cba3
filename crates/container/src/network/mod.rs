//! One node's share of a DC's network: the same address and the same localhost on every node.
//!
//! The kernel takes one address, and 127.0.0.1, for both ends of a connection between two nodes; all
//! that is needed is that packets for another node leave. So the local table is not looked into
//! first. What a packet's *mark* says comes before: no mark means this node (and the loopback
//! device, at native speed); the mark of another node means that node's own table, whose only routes
//! lead through a device of ours to that node. Programs cannot set marks. Connections get theirs when
//! they are made, and answers that of what they answer: what arrives is marked with its sender.
//!
//! Datagrams can be sent to anybody at any time, so they go by their destination port ([`ports`]).
//! IPv6 takes a detour ([`ipv6`]).
//!
//! | preference | packets | table |
//! |---|---|---|
//! | 1 | that arrived by the device | local |
//! | 2 | that arrived from the gateway, for anybody | taken for local |
//! | 3 | of an end of a connection that has [`moved`] away | dropped |
//! | 4 | to an end that has moved | its node's |
//! | 5 | of a client outside, and what answers it | taken for local |
//! | 9 | TCP with the mark of a node, on a trusted network | that node's over [`vxlan`] |
//! | 10 | with the mark of a node | that node's |
//! | 20 | UDP to a port that is bound on a node | that node's |
//! | 30 | UDP to ephemeral ports that a node holds | that node's |
//! | 100 | all | local |
//!
//! Everything else goes to the *gateway*, which is no node but the daemon's way outside: connections
//! that it gives back are taken by a transparent socket in the name of the address they are for.
//!
//! All of it but the ways to the other nodes can be made before anybody asks for a container: these are
//! added when it is known who they are ([`Handles::meet`]).
//!
//! The namespace belongs to the container's user namespace and ends with it, and so does all of this.

pub mod ipv6;
pub mod moved;
pub mod ports;
pub mod vxlan;

use crate::keeper::{BuildError, Step};
use dvs_sys::inet;
use dvs_sys::netdevice;
use dvs_sys::netlink::route::{self, LOCAL_TABLE, MAIN_TABLE, Mac, Route, Rule};
use dvs_sys::netlink::{Netlink, nft};
use ports::{EPHEMERAL, Scope};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The container's device.
pub const DEVICE: &str = "eth0";
/// Its other end where that is a device, too.
const OTHER_END: &str = "dvs0";
/// Largest packet: as much as fits into a frame of 64 KiB, so that little has to be cut.
pub const MTU: u32 = 65_520;
/// Most nodes of a DC with a network.
pub const MAX_NODES: usize = 1024;
/// The address of every DC; nothing passes from one to another.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The DC's name server, which is reached through the gateway.
pub const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 53);
const TABLES: u32 = 100_000;
/// Takes every address for a local one.
const ALL_LOCAL: u32 = TABLES - 1;
/// Node numbers from here on are not used: the last hardware address is the gateway's.
const NODES_END: u16 = 0xff00;
/// The hardware address of the way outside; its last four bytes are its mark.
pub const GATEWAY_MAC: Mac = [0x02, 0xdc, 0xff, 0xff, 0xff, 0xfe];
const GATEWAY_MARK: u32 = 0xffff_fffe;
/// Where the connections are taken that the gateway gives back. Programs cannot have this TCP port, so it is always the
/// same, and none of the ephemeral ones, which belong to nodes.
const GATEWAY_PORT: u16 = 61_077;
const _: () = assert!(GATEWAY_PORT > EPHEMERAL.1);
/// The mark of connections that the daemon makes to programs in the name of clients outside: all
/// addresses are here, so that what answers them stays.
pub const CLIENTS_MARK: u32 = 0xffff_fffd;
/// Stands for the gateway in routes.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 255, 254);
const MARKS: u32 = 0x1_0000;
/// How many descriptors [`Handles`] are.
pub(crate) const HANDLES: usize = 9;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DcNetwork {
    /// This node.
    pub node: u16,
    /// All nodes of the DC, ascending, this one included.
    pub members: Vec<u16>,
}

impl DcNetwork {
    /// Checks what comes from elsewhere.
    ///
    /// # Errors
    /// A sentence about what is wrong.
    pub fn validate(&self) -> Result<(), String> {
        if self.members.len() > MAX_NODES {
            return Err(format!(
                "a network over {} nodes, at most {MAX_NODES}",
                self.members.len()
            ));
        }
        if !self.members.is_sorted_by(|one, next| one < next) || !self.members.contains(&self.node)
        {
            return Err("the nodes of the network must be ascending, this one among them".into());
        }
        if self.members.last().is_some_and(|last| *last >= NODES_END) {
            return Err(format!("a network has nodes below {NODES_END} only"));
        }
        Ok(())
    }

    fn peers(&self) -> impl Iterator<Item = u16> + '_ {
        self.members.iter().copied().filter(|member| *member != self.node)
    }

    /// Whether a network that was built for this one can become another: that of one node can get others.
    pub(crate) fn can_become(&self, other: &DcNetwork) -> bool {
        self == other || self.members == [self.node] && self.node == other.node
    }

    /// The rules that hold whatever other nodes there are.
    fn own_rules() -> Vec<Rule> {
        let arrived = Rule { arrived_by: Some(DEVICE.into()), ..Rule::new(1, LOCAL_TABLE) };
        let from_outside = Rule {
            arrived_by: Some(DEVICE.into()),
            mark: Some(GATEWAY_MARK),
            ..Rule::new(2, ALL_LOCAL)
        };
        let clients = Rule { mark: Some(CLIENTS_MARK), ..Rule::new(5, ALL_LOCAL) };
        vec![arrived, from_outside, clients, Rule::new(100, LOCAL_TABLE)]
    }

    /// Those by which packets get to the others.
    fn peer_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for peer in self.peers() {
            rules.push(mark_rule(peer));
            rules.extend(ports::range_rules(
                peer,
                ports::share_of(&self.members, peer),
                Scope::AnyIpv4,
            ));
        }
        rules
    }
}

/// The rule that leads packets with a node's mark to its table.
fn mark_rule(node: u16) -> Rule {
    Rule { mark: Some(mark_of(node)), ..Rule::new(10, table_of(node)) }
}

/// Adds the routes to a node that joins a running container.
///
/// # Errors
/// The kernel's error; `EEXIST` if it has them.
pub fn add_peer(routes: &Netlink, node: u16) -> dvs_sys::error::Result<()> {
    add_routes(routes, table_of(node), route::find_device(routes, DEVICE)?, node)?;
    route::add_rule(routes, &mark_rule(node))
}

/// Fills a table with the routes that lead to a node by a device.
fn add_routes(routes: &Netlink, table: u32, device: u32, node: u16) -> dvs_sys::error::Result<()> {
    let through = neighbour_of(node);
    route::add_neighbour(routes, device, through.into(), mac_of(node))?;
    let add = |to, source| route::add_route(routes, Route { table, to, through, device, source });
    add((Ipv4Addr::UNSPECIFIED, 0), ADDRESS)?;
    add((Ipv4Addr::new(127, 0, 0, 0), 8), Ipv4Addr::LOCALHOST)
}

/// The DC's address in the family of another one.
#[must_use]
pub fn address_for(other: IpAddr) -> IpAddr {
    if other.is_ipv6() { ipv6::ADDRESS.into() } else { ADDRESS.into() }
}

/// The mark of sockets whose other end is on a node.
#[must_use]
pub fn mark_of(node: u16) -> u32 {
    MARKS | u32::from(node)
}

/// The node that a mark leads to, if it is that of one.
#[must_use]
pub fn node_of(mark: u32) -> Option<u16> {
    u16::try_from(mark ^ MARKS).ok()
}

/// The hardware address of a node's device: its last four bytes are the node's mark.
#[must_use]
pub fn mac_of(node: u16) -> Mac {
    let [a, b, c, d] = mark_of(node).to_be_bytes();
    [0x02, 0xdc, a, b, c, d]
}

fn table_of(node: u16) -> u32 {
    TABLES + u32::from(node)
}

/// The table that leads from one node to another, or to itself.
fn table_from(here: u16, node: u16) -> u32 {
    if node == here { LOCAL_TABLE } else { table_of(node) }
}

/// Stands for a node in routes; no packet ever has it.
fn neighbour_of(node: u16) -> Ipv4Addr {
    let [high, low] = node.to_be_bytes();
    Ipv4Addr::new(169, 254, high, low)
}

/// What the daemon works with; all of it belongs to the container's network namespace.
#[derive(Debug)]
pub struct Handles {
    /// Frames of the device, see [`netdevice`].
    pub device: OwnedFd,
    /// Routing netlink.
    pub routes: Netlink,
    /// Lists and ends sockets.
    pub sockets: Netlink,
    /// For who wants to hear of sockets that have gone ([`dvs_sys::netlink::diag::listen_for_ends`]).
    pub ends: Netlink,
    /// Take the connections that the gateway gives back, of IPv4 and IPv6; without IPv6 the first one twice.
    pub outside: [OwnedFd; 2],
    /// The packet filter, which must be attached before the first frame is given to the device ([`nft::attach`]).
    pub filter: Netlink,
    /// Which ports the kernel chooses.
    pub ports: ports::Settings,
}

impl Handles {
    pub(crate) fn borrow(&self) -> [BorrowedFd<'_>; HANDLES] {
        [
            self.device.as_fd(),
            self.routes.as_fd(),
            self.sockets.as_fd(),
            self.ends.as_fd(),
            self.outside[0].as_fd(),
            self.outside[1].as_fd(),
            self.filter.as_fd(),
            self.ports.range.as_fd(),
            self.ports.reserved.as_fd(),
        ]
    }

    /// Makes the ways to the other nodes of a network that was built for this node alone. Needs
    /// `CAP_NET_ADMIN` over it, which the owner of its user namespace has.
    ///
    /// # Errors
    /// The step that failed.
    pub(crate) fn meet(&self, network: &DcNetwork) -> Result<(), BuildError> {
        if network.peers().next().is_none() { Ok(()) } else { self.connect(network) }
    }

    /// Prepares a network that was built for one node for others, which may join later. The `founders` divide the
    /// lower ephemeral ports; this node need not be one of them.
    ///
    /// # Errors
    /// The step that failed.
    pub fn open_to(&self, founders: &DcNetwork) -> Result<(), String> {
        self.connect(founders).map_err(|BuildError { step, errno }| {
            format!("{step}: {}", std::io::Error::from_raw_os_error(errno))
        })
    }

    fn connect(&self, network: &DcNetwork) -> Result<(), BuildError> {
        self.ports
            .choose_from(ports::share_of(&network.members, network.node))
            .step("choose the ephemeral ports")?;
        let routes = &self.routes;
        // What is sized for the loopback device may have to leave after all.
        route::set_up(routes, route::LOOPBACK, None, MTU).step("set the loopback device's MTU")?;
        let device = route::find_device(routes, DEVICE).step("find the network device")?;
        for peer in network.peers() {
            add_routes(routes, table_of(peer), device, peer).step("add a route")?;
        }
        for rule in network.peer_rules() {
            route::add_rule(routes, &rule).step("add a rule")?;
        }
        Ok(())
    }

    /// Takes what the kernel has answered to a daemon that is gone.
    ///
    /// # Errors
    /// What the kernel says.
    pub(crate) fn forget_answers(&self) -> dvs_sys::error::Result<()> {
        self.routes.events(|_, _| {})?;
        self.filter.events(|_, _| {})?;
        self.sockets.events(|_, _| {}).map(drop)
    }

    /// From as many descriptors as were sent; `None` if that are too few.
    pub(crate) fn from(descriptors: &mut impl Iterator<Item = OwnedFd>) -> Option<Handles> {
        Some(Handles {
            device: descriptors.next()?,
            routes: descriptors.next()?.into(),
            sockets: descriptors.next()?.into(),
            ends: descriptors.next()?.into(),
            outside: [descriptors.next()?, descriptors.next()?],
            filter: descriptors.next()?.into(),
            ports: ports::Settings {
                range: descriptors.next()?.into(),
                reserved: descriptors.next()?.into(),
            },
        })
    }
}

/// Sets the own network namespace up, with `CAP_NET_ADMIN` in it and the host's `/proc` in place.
/// `tun` is `/dev/net/tun`, where it could be opened.
pub(crate) fn build(network: &DcNetwork, tun: Option<File>) -> Result<Handles, BuildError> {
    let routes = Netlink::open(libc::NETLINK_ROUTE).step("open netlink")?;
    for (name, value) in settings() {
        let path = format!("/proc/sys/net/{name}");
        std::fs::write(&path, value).step(&format!("set {path}"))?;
    }
    // Kernels without MPTCP have no such file. Its subflows would not be marked; programs that ask for it
    // take TCP instead.
    let _ = std::fs::write("/proc/sys/net/mptcp/enabled", "0");
    ipv6::prepare();
    let (device, index) = make_device(&routes, network.node, tun)?;
    route::set_up(&routes, index, Some(mac_of(network.node)), MTU).step("set the device up")?;
    route::add_address(&routes, index, ADDRESS.into()).step("add the address")?;
    route::add_neighbour(&routes, index, GATEWAY.into(), GATEWAY_MAC).step("add the gateway")?;
    route::add_all_local(&routes, ALL_LOCAL, false).step("take all addresses")?;
    let anywhere = (Ipv4Addr::UNSPECIFIED, 0);
    let outside =
        Route { table: MAIN_TABLE, to: anywhere, through: GATEWAY, device: index, source: ADDRESS };
    route::add_route(&routes, outside).step("add a route")?;
    for rule in DcNetwork::own_rules() {
        route::add_rule(&routes, &rule).step("add a rule")?;
    }
    // The kernel's own first rule, which would keep everything here.
    route::remove_rule(&routes, &Rule::new(0, LOCAL_TABLE)).step("remove the local rule")?;
    let filter = Netlink::open(libc::NETLINK_NETFILTER).step("open netfilter (needs nf_tables)")?;
    let outside = inet::transparent_listener(SocketAddr::from((ADDRESS, GATEWAY_PORT)))
        .step("listen for connections to the outside")?;
    nft::prepare(&filter, libc::AF_INET, index, (GATEWAY_MARK, GATEWAY_PORT))
        .step("mark arriving packets (needs nf_tables and nft_tproxy)")?;
    // Programs then find no route for IPv6, as on a host without it.
    let second =
        ipv6::build(&routes, &filter, index, GATEWAY_PORT).or_else(|_| outside.try_clone());
    let outside = [outside, second.step("listen for connections to the outside")?];
    let handles = Handles {
        device,
        routes,
        sockets: Netlink::open(libc::NETLINK_SOCK_DIAG).step("open sock_diag")?,
        ends: Netlink::open(libc::NETLINK_SOCK_DIAG).step("open sock_diag")?,
        outside,
        filter,
        ports: ports::Settings::open().step("open the range of ephemeral ports")?,
    };
    handles.meet(network)?;
    Ok(handles)
}

/// Puts the calling thread into a new network namespace and makes that one node's share of a network, without
/// a container around it. `tun`: whether its device is a TAP. Needs `CAP_SYS_ADMIN`.
///
/// # Errors
/// A sentence about the step that failed.
pub fn enter_new(network: &DcNetwork, tun: bool) -> Result<Handles, String> {
    let enter = || {
        dvs_sys::namespace::unshare(libc::CLONE_NEWNET).step("make a network namespace")?;
        dvs_sys::namespace::loopback_up().step("bring the loopback device up")?;
        let tun = tun.then(|| File::options().read(true).write(true).open("/dev/net/tun"));
        build(network, tun.transpose().step("open /dev/net/tun")?)
    };
    enter().map_err(|BuildError { step, errno }| {
        format!("{step}: {}", std::io::Error::from_raw_os_error(errno))
    })
}

fn make_device(
    netlink: &Netlink,
    node: u16,
    tun: Option<File>,
) -> Result<(OwnedFd, u32), BuildError> {
    if let Some(tun) = tun {
        let device = netdevice::make_tap(tun, DEVICE).step("make the network device")?;
        let index = route::index_of(DEVICE).step("find the network device")?;
        return Ok((device, index));
    }
    route::make_pair(netlink, DEVICE, OTHER_END)
        .step("make a pair of network devices (there is no /dev/net/tun for this user)")?;
    let other = route::index_of(OTHER_END).step("find the network device")?;
    let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{OTHER_END}/disable_ipv6"), "1");
    // An address that no frame is sent to, so that the kernel takes nothing that passes here.
    let [.., high, low] = mac_of(node);
    route::set_up(netlink, other, Some([0x02, 0xdd, 0, 0, high, low]), MTU)
        .step("set the device's other end up")?;
    let packets = netdevice::open_packets(other).step("open the device's other end")?;
    let index = route::index_of(DEVICE).step("find the network device")?;
    Ok((packets, index))
}

/// Settings below `/proc/sys/net`.
fn settings() -> Vec<(String, String)> {
    let (first, last) = EPHEMERAL;
    // For every device that is made afterwards.
    let device = |name: &str| format!("ipv4/conf/default/{name}");
    let text = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    vec![
        text("ipv4/conf/all/rp_filter", "0"),
        (device("rp_filter"), "0".into()),
        // Packets whose source is our own address, and 127.0.0.1, may come from outside.
        (device("accept_local"), "1".into()),
        (device("route_localnet"), "1".into()),
        text("ipv4/tcp_fwmark_accept", "1"),
        text("ipv4/fwmark_reflect", "1"),
        // As on the loopback device, every datagram that nobody takes is refused.
        text("ipv4/icmp_ratemask", "0"),
        text("ipv4/ip_local_port_range", &format!("{first} {last}")),
        // The ports are the container's own: any user in it may have any of them.
        text("ipv4/ip_unprivileged_port_start", "0"),
        text("ipv4/ping_group_range", "0 0"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(node: u16, members: &[u16]) -> DcNetwork {
        DcNetwork { node, members: members.to_vec() }
    }

    #[test]
    fn the_local_table_comes_last_and_every_peer_has_its_own() {
        let network = network(2, &[1, 2, 3]);
        assert_eq!(DcNetwork::own_rules().last(), Some(&Rule::new(100, LOCAL_TABLE)));
        let rules = network.peer_rules();
        assert!(rules.iter().all(|rule| rule.preference < 100));
        for peer in [1, 3] {
            assert!(rules.iter().any(|rule| rule.mark == Some(mark_of(peer))));
        }
        assert!(rules.iter().all(|rule| rule.mark != Some(mark_of(2)) && rule.mark != Some(0)));
        assert_eq!(mac_of(0x0102), [2, 0xdc, 0, 1, 1, 2]);
    }

    #[test]
    fn what_is_wrong_is_said() {
        network(1, &[1, 2]).validate().unwrap();
        assert!(network(3, &[1, 2]).validate().is_err());
        assert!(network(1, &[2, 1]).validate().is_err());
        assert!(network(1, &[1, 1]).validate().is_err());
        assert!(network(1, &[1, NODES_END]).validate().is_err());
        let [.., a, b, c, d] = GATEWAY_MAC;
        assert_eq!(u32::from_be_bytes([a, b, c, d]), GATEWAY_MARK);
        let many: Vec<u16> = (0..=MAX_NODES as u16).collect();
        assert!(network(1, &many).validate().is_err());
    }
}
