//! VXLAN devices (RFC 7348; `linux/if_link.h`) with fixed peers.

use super::route::{
    CREATE, EXCLUSIVE, IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINKINFO, Mac,
    link_header, neighbour,
};
use super::{ANSWERED, Netlink, Request, attribute};
use crate::error::Result;
use std::net::{Ipv4Addr, SocketAddrV4};

/// A device that is to be made.
#[derive(Debug, Clone, Copy)]
pub struct Device<'a> {
    /// Its name.
    pub name: &'a str,
    /// The network identifier that it receives, 24 bits.
    pub vni: u32,
    /// The address that it sends from, and the UDP port of all ends.
    pub local: SocketAddrV4,
    /// A process in the network namespace that gets it.
    pub process: u32,
}

/// Makes a device, switched off. Its UDP socket is in the namespace of `netlink`, at all addresses.
///
/// # Errors
/// `EPERM`; `EEXIST` if the identifier is taken; `EADDRINUSE`; `EOPNOTSUPP` where the kernel has no VXLAN.
pub fn make(netlink: &Netlink, device: &Device<'_>) -> Result<()> {
    let mut data = Vec::new();
    attribute(&mut data, 1, &device.vni.to_ne_bytes()); // IFLA_VXLAN_ID
    attribute(&mut data, 4, &device.local.ip().octets()); // IFLA_VXLAN_LOCAL
    attribute(&mut data, 7, &[0]); // IFLA_VXLAN_LEARNING
    attribute(&mut data, 15, &device.local.port().to_be_bytes()); // IFLA_VXLAN_PORT
    let mut info = Vec::new();
    attribute(&mut info, IFLA_INFO_KIND, b"vxlan");
    attribute(&mut info, IFLA_INFO_DATA, &data);
    let request =
        Request::new(libc::RTM_NEWLINK, ANSWERED | CREATE | EXCLUSIVE, &link_header(0, 0, 0))
            .with(IFLA_IFNAME, &[device.name.as_bytes(), b"\0"].concat())
            .with_u32(libc::IFLA_NET_NS_PID, device.process)
            .with(IFLA_LINKINFO, &info);
    netlink.ask("RTM_NEWLINK(vxlan)", request)
}

/// Says at which host, and under which identifier, a hardware address is.
///
/// # Errors
/// `EPERM`, `ENODEV`, `EEXIST`.
pub fn add_peer(
    netlink: &Netlink,
    index: u32,
    mac: Mac,
    (host, vni): (Ipv4Addr, u32),
) -> Result<()> {
    let request = neighbour(libc::AF_BRIDGE as u8, index, &host.octets(), mac);
    netlink.ask("RTM_NEWNEIGH(vxlan)", request.with_u32(libc::NDA_VNI, vni))
}
