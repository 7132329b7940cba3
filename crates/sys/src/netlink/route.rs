//! Devices, addresses, neighbours, routes and rules (rtnetlink(7)), as far as a container's network
//! needs them.

use super::{ANSWERED, Netlink, Request, attribute};
use crate::error::{Result, SysError, check};
use crate::inet::octets;
use std::ffi::CString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) const CREATE: u16 = 0x400;
pub(super) const EXCLUSIVE: u16 = 0x200;
const ANY_FAMILY: u8 = 0;
const IPV4: u8 = libc::AF_INET as u8;
const IPV6: u8 = libc::AF_INET6 as u8;
/// Of routes: made by hand, and leading to one host.
const STATIC: u8 = 4;
const UNICAST: u8 = 1;
/// Index of the loopback device in every namespace.
pub const LOOPBACK: u32 = 1;
/// In a [`Rule`], in place of a table: the packet is dropped.
pub const BLACKHOLE: u32 = 0;
/// The table of the addresses of this host.
pub const LOCAL_TABLE: u32 = 255;
/// The table of ordinary routes.
pub const MAIN_TABLE: u32 = 254;

/// A hardware address.
pub type Mac = [u8; 6];

fn family(ipv6: bool) -> u8 {
    if ipv6 { IPV6 } else { IPV4 }
}

/// The length of the prefix that means this address alone.
#[must_use]
pub fn bits(address: IpAddr) -> u8 {
    if address.is_ipv6() { 128 } else { 32 }
}

/// Index of a device of the own network namespace.
///
/// # Errors
/// `ENODEV`.
pub fn index_of(name: &str) -> Result<u32> {
    let name = CString::new(name).map_err(|_| SysError::new("if_nametoindex", libc::EINVAL))?;
    // SAFETY: the name is NUL-terminated and lives through the call.
    let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
    if index == 0 {
        check("if_nametoindex", -1)?;
    }
    Ok(index)
}

pub(super) fn link_header(index: u32, flags: u32, change: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..16].copy_from_slice(&change.to_ne_bytes());
    header
}

const IFLA_ADDRESS: u16 = 1;
pub(super) const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
pub(super) const IFLA_LINKINFO: u16 = 18;
pub(super) const IFLA_INFO_KIND: u16 = 1;
pub(super) const IFLA_INFO_DATA: u16 = 2;
const VETH_INFO_PEER: u16 = 1;

/// Makes a pair of devices: what leaves through one arrives at the other.
///
/// # Errors
/// `EPERM`, `EEXIST`, `EOPNOTSUPP` where the kernel has no `veth`.
pub fn make_pair(netlink: &Netlink, name: &str, other: &str) -> Result<()> {
    let text = |name: &str| [name.as_bytes(), b"\0"].concat();
    let mut peer = link_header(0, 0, 0).to_vec();
    attribute(&mut peer, IFLA_IFNAME, &text(other));
    let mut data = Vec::new();
    attribute(&mut data, VETH_INFO_PEER, &peer);
    let mut info = Vec::new();
    attribute(&mut info, IFLA_INFO_KIND, b"veth");
    attribute(&mut info, IFLA_INFO_DATA, &data);
    let request =
        Request::new(libc::RTM_NEWLINK, ANSWERED | CREATE | EXCLUSIVE, &link_header(0, 0, 0))
            .with(IFLA_IFNAME, &text(name))
            .with(IFLA_LINKINFO, &info);
    netlink.ask("RTM_NEWLINK(veth)", request)
}

/// Sets hardware address and largest packet of a device, and switches it on.
///
/// # Errors
/// `EPERM`, `ENODEV`, `EINVAL`.
pub fn set_up(netlink: &Netlink, index: u32, mac: Option<Mac>, mtu: u32) -> Result<()> {
    let change =
        |flags: u32| Request::new(libc::RTM_NEWLINK, ANSWERED, &link_header(index, flags, flags));
    let mut settings = change(0).with_u32(IFLA_MTU, mtu);
    if let Some(mac) = mac {
        settings = settings.with(IFLA_ADDRESS, &mac);
    }
    netlink.ask("RTM_NEWLINK(settings)", settings)?;
    netlink.ask("RTM_NEWLINK(up)", change(libc::IFF_UP as u32))
}

/// Gives a device an address that has no network around it.
///
/// # Errors
/// `EPERM`, `ENODEV`, `EEXIST`.
pub fn add_address(netlink: &Netlink, index: u32, address: IpAddr) -> Result<()> {
    // It can be used at once: nobody is asked whether it is taken.
    const NO_DUPLICATE_DETECTION: u8 = 2;
    let mut header =
        [family(address.is_ipv6()), bits(address), NO_DUPLICATE_DETECTION, 0, 0, 0, 0, 0];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    let request = Request::new(libc::RTM_NEWADDR, ANSWERED | CREATE | EXCLUSIVE, &header)
        .with(libc::IFA_LOCAL, &octets(address))
        .with(libc::IFA_ADDRESS, &octets(address));
    netlink.ask("RTM_NEWADDR", request)
}

/// Says for good which hardware address a neighbour has.
///
/// # Errors
/// `EPERM`, `ENODEV`, `EEXIST`.
pub fn add_neighbour(netlink: &Netlink, index: u32, address: IpAddr, mac: Mac) -> Result<()> {
    netlink.ask("RTM_NEWNEIGH", neighbour(family(address.is_ipv6()), index, &octets(address), mac))
}

/// The request for a permanent neighbour, or with `AF_BRIDGE` for an entry of a device's forwarding table.
pub(super) fn neighbour(family: u8, index: u32, address: &[u8], mac: Mac) -> Request {
    const NDA_DST: u16 = 1;
    const NDA_LLADDR: u16 = 2;
    let mut header = [0; 12];
    header[0] = family;
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..10].copy_from_slice(&libc::NUD_PERMANENT.to_ne_bytes());
    header[10] = if i32::from(family) == libc::AF_BRIDGE { libc::NTF_SELF } else { 0 };
    Request::new(libc::RTM_NEWNEIGH, ANSWERED | CREATE | EXCLUSIVE, &header)
        .with(NDA_DST, address)
        .with(NDA_LLADDR, &mac)
}

/// A route through a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The table that it stands in.
    pub table: u32,
    /// Destinations: address and prefix length.
    pub to: (Ipv4Addr, u8),
    /// The neighbour.
    pub through: Ipv4Addr,
    /// Device.
    pub device: u32,
    /// Source address of sockets that have not chosen one.
    pub source: Ipv4Addr,
}

/// Adds a route.
///
/// # Errors
/// `EPERM`, `ENODEV`, `EEXIST`, `EINVAL` for a source that is no address of this host.
pub fn add_route(netlink: &Netlink, route: Route) -> Result<()> {
    const ONLINK: u32 = 4;
    let mut header = [IPV4, route.to.1, 0, 0, 0, STATIC, 0, UNICAST, 0, 0, 0, 0];
    header[8..12].copy_from_slice(&ONLINK.to_ne_bytes());
    let mut request = Request::new(libc::RTM_NEWROUTE, ANSWERED | CREATE | EXCLUSIVE, &header)
        .with_u32(libc::RTA_TABLE, route.table)
        .with_u32(libc::RTA_OIF, route.device)
        .with(libc::RTA_GATEWAY, &route.through.octets())
        .with(libc::RTA_PREFSRC, &route.source.octets());
    if route.to.1 > 0 {
        request = request.with(libc::RTA_DST, &route.to.0.octets());
    }
    netlink.ask("RTM_NEWROUTE", request)
}

/// Adds a table's default route for IPv6, through a link-local neighbour.
///
/// # Errors
/// `EPERM`, `ENODEV`, `EEXIST`; `EACCES` where the device has no IPv6.
pub fn add_ipv6_default(
    netlink: &Netlink,
    table: u32,
    device: u32,
    through: Ipv6Addr,
) -> Result<()> {
    let header = [IPV6, 0, 0, 0, 0, STATIC, 0, UNICAST, 0, 0, 0, 0];
    let request = Request::new(libc::RTM_NEWROUTE, ANSWERED | CREATE | EXCLUSIVE, &header)
        .with_u32(libc::RTA_TABLE, table)
        .with_u32(libc::RTA_OIF, device)
        .with(libc::RTA_GATEWAY, &through.octets());
    netlink.ask("RTM_NEWROUTE(IPv6)", request)
}

/// Has a table take every address of IPv4, or of IPv6, for one of this host.
///
/// # Errors
/// `EPERM`, `EEXIST`.
pub fn add_all_local(netlink: &Netlink, table: u32, ipv6: bool) -> Result<()> {
    const HOST: u8 = 254;
    const LOCAL: u8 = 2;
    let header = [family(ipv6), 0, 0, 0, 0, STATIC, HOST, LOCAL, 0, 0, 0, 0];
    let request = Request::new(libc::RTM_NEWROUTE, ANSWERED | CREATE | EXCLUSIVE, &header)
        .with_u32(libc::RTA_TABLE, table)
        .with_u32(libc::RTA_OIF, LOOPBACK);
    netlink.ask("RTM_NEWROUTE(local)", request)
}

/// A rule: which packets look into which table (ip-rule(8)). What is `None` is not looked at.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// It is for IPv6, as its addresses must be then.
    pub ipv6: bool,
    /// Rules are tried from the lowest on.
    pub preference: u32,
    /// The table, or [`BLACKHOLE`].
    pub table: u32,
    /// The device that the packet came from.
    pub arrived_by: Option<String>,
    /// Its mark.
    pub mark: Option<u32>,
    /// The bits of the mark that count; `None`: all.
    pub mask: Option<u32>,
    /// Its source address.
    pub from: Option<IpAddr>,
    /// Its source port.
    pub from_port: Option<u16>,
    /// Where it goes: address and prefix length.
    pub to: Option<(IpAddr, u8)>,
    /// Its protocol (`IPPROTO_*`).
    pub protocol: Option<u8>,
    /// Its destination port: first and last.
    pub ports: Option<(u16, u16)>,
}

impl Rule {
    /// A rule for every packet.
    #[must_use]
    pub fn new(preference: u32, table: u32) -> Self {
        Rule { preference, table, ..Rule::default() }
    }

    fn request(&self, kind: u16, flags: u16) -> Request {
        const TO_TABLE: u8 = 1;
        const DROP: u8 = 6;
        const FRA_DST: u16 = 1;
        const FRA_SRC: u16 = 2;
        const FRA_IIFNAME: u16 = 3;
        const FRA_PRIORITY: u16 = 6;
        const FRA_FWMARK: u16 = 10;
        const FRA_TABLE: u16 = 15;
        const FRA_FWMASK: u16 = 16;
        const FRA_IP_PROTO: u16 = 22;
        const FRA_SPORT_RANGE: u16 = 23;
        const FRA_DPORT_RANGE: u16 = 24;
        let length = self.to.map_or(0, |to| to.1);
        let action = if self.table == BLACKHOLE { DROP } else { TO_TABLE };
        let header =
            [family(self.ipv6), length, self.from.map_or(0, bits), 0, 0, 0, 0, action, 0, 0, 0, 0];
        let mut request = Request::new(kind, ANSWERED | flags, &header)
            .with_u32(FRA_PRIORITY, self.preference)
            .with_u32(FRA_TABLE, self.table);
        if let Some(name) = &self.arrived_by {
            request = request.with(FRA_IIFNAME, &[name.as_bytes(), b"\0"].concat());
        }
        if let Some(mark) = self.mark {
            request = request
                .with_u32(FRA_FWMARK, mark)
                .with_u32(FRA_FWMASK, self.mask.unwrap_or(u32::MAX));
        }
        if let Some(address) = self.from {
            request = request.with(FRA_SRC, &octets(address));
        }
        if let Some(port) = self.from_port {
            request = request.with(FRA_SPORT_RANGE, &port.to_ne_bytes().repeat(2));
        }
        if let Some((address, _)) = self.to {
            request = request.with(FRA_DST, &octets(address));
        }
        if let Some(protocol) = self.protocol {
            request = request.with(FRA_IP_PROTO, &[protocol]);
        }
        if let Some((first, last)) = self.ports {
            let range = [first.to_ne_bytes(), last.to_ne_bytes()].concat();
            request = request.with(FRA_DPORT_RANGE, &range);
        }
        request
    }
}

/// Adds a rule.
///
/// # Errors
/// `EPERM`, `EEXIST`, `EINVAL`.
pub fn add_rule(netlink: &Netlink, rule: &Rule) -> Result<()> {
    netlink.ask("RTM_NEWRULE", rule.request(libc::RTM_NEWRULE, CREATE | EXCLUSIVE))
}

/// Removes a rule.
///
/// # Errors
/// `EPERM`, `ENOENT`.
pub fn remove_rule(netlink: &Netlink, rule: &Rule) -> Result<()> {
    netlink.ask("RTM_DELRULE", rule.request(libc::RTM_DELRULE, 0))
}

/// Index of a device of the socket's namespace.
///
/// # Errors
/// `ENODEV`, and what the kernel answers.
pub fn find_device(netlink: &Netlink, name: &str) -> Result<u32> {
    let mut found = None;
    let header = [ANY_FAMILY; 16];
    netlink.dump("RTM_GETLINK", Request::new(libc::RTM_GETLINK, 0, &header), |_, body| {
        let index = body.get(4..).and_then(|rest| rest.first_chunk()).copied();
        let mut rest = body.get(16..).unwrap_or_default();
        while let Some([low, high, kind @ ..]) = rest.first_chunk::<4>() {
            let length = usize::from(u16::from_ne_bytes([*low, *high]));
            let Some(value) = rest.get(4..length) else { break };
            let its = value.strip_suffix(b"\0").unwrap_or(value);
            if u16::from_ne_bytes(*kind) == IFLA_IFNAME && its == name.as_bytes() {
                found = index.map(u32::from_ne_bytes);
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    })?;
    found.ok_or(SysError::new("RTM_GETLINK", libc::ENODEV))
}

/// Counts the devices of the socket's namespace; for tests.
///
/// # Errors
/// What the kernel answers.
pub fn count_devices(netlink: &Netlink) -> Result<usize> {
    let mut count = 0;
    let header = [ANY_FAMILY; 16];
    netlink.dump("RTM_GETLINK", Request::new(libc::RTM_GETLINK, 0, &header), |_, _| count += 1)?;
    Ok(count)
}
