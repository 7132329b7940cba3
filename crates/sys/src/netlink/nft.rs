//! The packet filter that a container's network needs, for nf_tables (`linux/netfilter/nf_tables.h`):
//! it marks what arrives with the node that sent it, and gives connections to the outside to a socket.
//!
//! Accepted connections and answers inherit the mark of what they answer (`tcp_fwmark_accept`,
//! `fwmark_reflect`), and so find their way back.

use super::{ANSWERED, Netlink, Request, attribute};
use crate::error::Result;

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = SUBSYSTEM << 8;
const NEW_CHAIN: u16 = SUBSYSTEM << 8 | 3;
const NEW_RULE: u16 = SUBSYSTEM << 8 | 6;
const CREATE: u16 = 0x400;
const EXCLUSIVE: u16 = 0x200;
const APPEND: u16 = 0x800;
const NESTED: u16 = 0x8000;
const LIST_ELEMENT: u16 = 1;
/// The register that holds up to 16 bytes between the steps of the rule.
const REGISTER: u32 = 1;

const TABLE: &str = "dvs";
/// The filter.
const CHAIN: &str = "arriving";
/// Leads packets there.
const ENTRANCE: &str = "entrance";

fn header(family: i32, resource: u16) -> [u8; 4] {
    let [high, low] = resource.to_be_bytes();
    [family as u8, 0, high, low]
}

fn text(name: &str) -> Vec<u8> {
    [name.as_bytes(), b"\0"].concat()
}

/// Attributes with a big-endian number each.
fn numbers(pairs: &[(u16, u32)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (kind, number) in pairs {
        attribute(&mut bytes, *kind, &number.to_be_bytes());
    }
    bytes
}

fn expression(name: &str, data: &[u8]) -> Vec<u8> {
    let mut inner = Vec::new();
    attribute(&mut inner, 1, &text(name));
    attribute(&mut inner, 2 | NESTED, data);
    let mut element = Vec::new();
    attribute(&mut element, LIST_ELEMENT | NESTED, &inner);
    element
}

/// Makes the filter of a family (`AF_*`), which does nothing before [`attach`]: packets that arrive by a device will carry as
/// mark the number in the last four bytes (big-endian) of the hardware address that sent them, and
/// connections among those with the mark `outside` will be taken by the transparent socket that listens on
/// this port, whatever address they are for (`IP_TRANSPARENT`, ip(7)).
///
/// # Errors
/// `EPERM`; `EOPNOTSUPP`, `ENOENT` where the kernel has no nf_tables or no tproxy.
pub fn prepare(
    netlink: &Netlink,
    family: i32,
    device: u32,
    (outside, port): (u32, u16),
) -> Result<()> {
    let marked = meta_is(3, &outside.to_ne_bytes()); // NFT_META_MARK
    let tcp = meta_is(16, &[libc::IPPROTO_TCP as u8]); // NFT_META_L4PROTO
    let take = expression("tproxy", &numbers(&[(1, family as u32), (3, REGISTER)]));
    let connections = [marked, tcp, load(&port.to_be_bytes()), take].concat();

    let ip = header(family, 0);
    transaction(
        netlink,
        vec![
            table(family),
            Request::new(NEW_CHAIN, ANSWERED | CREATE, &ip)
                .with(1, &text(TABLE))
                .with(3, &text(CHAIN)),
            marking(family, device),
            rule(family, CHAIN, &connections),
        ],
    )
}

/// From now on the filter works. Each packet costs more then, also those that never leave.
///
/// # Errors
/// `EPERM`. That it works already is none.
pub fn attach(netlink: &Netlink, family: i32) -> Result<()> {
    let hook = numbers(&[(1, 0), (2, (-300_i32) as u32)]); // NF_INET_PRE_ROUTING, before all else
    let mut verdict = numbers(&[(1, (-3_i32) as u32)]); // NFT_JUMP
    attribute(&mut verdict, 2, &text(CHAIN));
    let mut value = Vec::new();
    attribute(&mut value, 2 | NESTED, &verdict);
    let mut jump = numbers(&[(1, 0)]); // NFT_REG_VERDICT
    attribute(&mut jump, 2 | NESTED, &value);
    let done = transaction(
        netlink,
        vec![
            base_chain(family, ENTRANCE, "filter", &hook),
            rule(family, ENTRANCE, &expression("immediate", &jump)),
        ],
    );
    match done {
        Err(error) if error.errno == libc::EEXIST => Ok(()),
        done => done,
    }
}

/// Lets IPv6's localhost pass a device. Every IPv6 packet that is sent is routed a second time, with the
/// bit `flag` in its mark; what arrives by the device for the hardware address 0 is marked as in [`prepare`]
/// and handed to the loopback device, from which alone the kernel takes `::1`.
///
/// # Errors
/// `EPERM`, `EEXIST`; `EOPNOTSUPP`, `ENOENT` where the kernel has no `nft_fwd_netdev`.
pub fn pass_ipv6(netlink: &Netlink, device: &str, flag: u32) -> Result<()> {
    const NETDEV: i32 = 5;
    let ipv6 = libc::AF_INET6;
    let mut toggle = numbers(&[(1, REGISTER), (2, REGISTER), (3, 4)]);
    attribute(&mut toggle, 4 | NESTED, &data(&u32::MAX.to_ne_bytes())); // NFTA_BITWISE_MASK
    attribute(&mut toggle, 5 | NESTED, &data(&flag.to_ne_bytes())); // NFTA_BITWISE_XOR
    let toggle = [load_meta(3), expression("bitwise", &toggle), set_meta(3)].concat(); // NFT_META_MARK
    let output = |priority| numbers(&[(1, 3), (2, priority)]); // NF_INET_LOCAL_OUT
    let mut ingress = numbers(&[(1, 0), (2, 0)]); // NF_NETDEV_INGRESS
    attribute(&mut ingress, 3, &text(device));
    let to_loopback = [
        meta_is(1, &(libc::ETH_P_IPV6 as u16).to_be_bytes()), // NFT_META_PROTOCOL
        link_header(0, 6),
        equals(&[0; 6]),
        mark_by_sender(),
        load(&[libc::PACKET_HOST]),
        set_meta(19), // NFT_META_PKTTYPE
        load(&super::route::LOOPBACK.to_ne_bytes()),
        expression("fwd", &numbers(&[(1, REGISTER)])),
    ];
    transaction(
        netlink,
        vec![
            table(ipv6),
            // A chain of this type routes a packet again whose mark it has changed.
            base_chain(ipv6, "flag", "route", &output(0)),
            rule(ipv6, "flag", &toggle),
            base_chain(ipv6, "unflag", "filter", &output(1)),
            rule(ipv6, "unflag", &toggle),
            table(NETDEV),
            base_chain(NETDEV, CHAIN, "filter", &ingress),
            rule(NETDEV, CHAIN, &to_loopback.concat()),
        ],
    )
}

/// Has the filter mark what arrives by one more device.
///
/// # Errors
/// `EPERM`.
pub fn mark_also(netlink: &Netlink, device: u32) -> Result<()> {
    transaction(netlink, vec![marking(libc::AF_INET, device)])
}

/// The rule that marks the packets of a device.
fn marking(family: i32, device: u32) -> Request {
    let arrived = meta_is(4, &device.to_ne_bytes()); // NFT_META_IIF
    rule(family, CHAIN, &[arrived, mark_by_sender()].concat())
}

fn mark_by_sender() -> Vec<u8> {
    // Bytes 8 to 11 of the Ethernet header end the sender's address.
    let sender = link_header(8, 4);
    let order =
        expression("byteorder", &numbers(&[(1, REGISTER), (2, REGISTER), (3, 0), (4, 4), (5, 4)]));
    [sender, order, set_meta(3)].concat() // NFT_META_MARK
}

/// All or nothing.
fn transaction(netlink: &Netlink, requests: Vec<Request>) -> Result<()> {
    let batch = |kind| Request::new(kind, 0, &header(libc::AF_UNSPEC, SUBSYSTEM));
    let all = [vec![batch(BATCH_BEGIN)], requests, vec![batch(BATCH_END)]].concat();
    netlink.ask_all("nf_tables", all)
}

/// Ends the rule unless this property of the packet is so.
fn meta_is(key: u32, wanted: &[u8]) -> Vec<u8> {
    [load_meta(key), equals(wanted)].concat()
}

/// Loads bytes of the Ethernet header.
fn link_header(offset: u32, length: u32) -> Vec<u8> {
    expression("payload", &numbers(&[(1, REGISTER), (2, 0), (3, offset), (4, length)]))
}

/// Ends the rule unless the register holds this.
fn equals(wanted: &[u8]) -> Vec<u8> {
    let mut equal = numbers(&[(1, REGISTER), (2, 0)]);
    attribute(&mut equal, 3 | NESTED, &data(wanted));
    expression("cmp", &equal)
}

fn data(bytes: &[u8]) -> Vec<u8> {
    let mut value = Vec::new();
    attribute(&mut value, 1, bytes);
    value
}

/// Puts a constant into the register.
fn load(bytes: &[u8]) -> Vec<u8> {
    let mut immediate = numbers(&[(1, REGISTER)]);
    attribute(&mut immediate, 2 | NESTED, &data(bytes));
    expression("immediate", &immediate)
}

fn load_meta(key: u32) -> Vec<u8> {
    expression("meta", &numbers(&[(1, REGISTER), (2, key)]))
}

fn set_meta(key: u32) -> Vec<u8> {
    expression("meta", &numbers(&[(2, key), (3, REGISTER)]))
}

fn table(family: i32) -> Request {
    Request::new(NEW_TABLE, ANSWERED | CREATE, &header(family, 0)).with(1, &text(TABLE))
}

/// A chain that the kernel leads packets into.
fn base_chain(family: i32, name: &str, kind: &str, hook: &[u8]) -> Request {
    Request::new(NEW_CHAIN, ANSWERED | CREATE | EXCLUSIVE, &header(family, 0))
        .with(1, &text(TABLE))
        .with(3, &text(name))
        .with(4 | NESTED, hook)
        .with(7, &text(kind))
}

fn rule(family: i32, chain: &str, expressions: &[u8]) -> Request {
    Request::new(NEW_RULE, ANSWERED | CREATE | APPEND, &header(family, 0))
        .with(1, &text(TABLE))
        .with(2, &text(chain))
        .with(4 | NESTED, expressions)
}
