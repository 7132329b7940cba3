//! Answering a datagram from the address that it was sent to, on a socket that is bound to all (ip(7), `IP_PKTINFO`).

use crate::error::{Result, SysError, check};
use crate::inet::{self, MAX_ADDRESS};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

/// Where an address says on which link it is.
const SCOPE: usize = std::mem::offset_of!(libc::sockaddr_in6, sin6_scope_id);

/// One control message, with room for an `in_pktinfo` or `in6_pktinfo`.
#[repr(C)]
struct Control {
    header: libc::cmsghdr,
    data: [u8; 24],
}

impl Control {
    fn new() -> Control {
        // SAFETY: plain data, for which zeros are a value.
        unsafe { std::mem::zeroed() }
    }

    /// The header of a message. It is good as long as this and the arguments are.
    fn message(&mut self, name: &mut [u8], part: &mut libc::iovec) -> libc::msghdr {
        // SAFETY: plain data, for which zeros are a value.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        (message.msg_name, message.msg_namelen) = (name.as_mut_ptr().cast(), name.len() as _);
        (message.msg_iov, message.msg_iovlen) = (part, 1);
        message.msg_control = std::ptr::from_mut(self).cast();
        message.msg_controllen = size_of::<Control>() as _;
        message
    }
}

/// From now on [`receive`] tells the own address.
///
/// # Errors
/// As setsockopt(2).
pub fn want(socket: &impl AsFd) -> Result<()> {
    let option = match inet::local_address(socket)? {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO),
        SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    };
    inet::set(socket, option, 1_i32, "setsockopt(IP_PKTINFO)")
}

/// The next datagram's length, sender and destination.
///
/// # Errors
/// As recvmsg(2).
pub fn receive(
    socket: &impl AsFd,
    buffer: &mut [u8],
) -> Result<(usize, SocketAddr, Option<IpAddr>)> {
    let (mut control, mut name) = (Control::new(), [0; MAX_ADDRESS]);
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let mut message = control.message(&mut name, &mut part);
    // SAFETY: the kernel writes to the three live buffers of the message, within their lengths.
    let length = unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut message, 0) };
    let length = check("recvmsg", length as i64)? as usize;
    let own = match (control.header.cmsg_level, control.header.cmsg_type) {
        (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
            control.data[4..].first_chunk::<4>().map(|it| (*it).into())
        }
        (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
            control.data.first_chunk::<16>().map(|it| (*it).into())
        }
        _ => None,
    };
    let mut sender = inet::parse(&name).ok_or(SysError::new("recvmsg", libc::EAFNOSUPPORT))?;
    if let (SocketAddr::V6(sender), Some(scope)) = (&mut sender, name[SCOPE..].first_chunk()) {
        sender.set_scope_id(u32::from_ne_bytes(*scope));
    }
    Ok((length, sender, own))
}

/// Sends a datagram from an address of the host.
///
/// # Errors
/// As sendmsg(2).
pub fn send(socket: &impl AsFd, data: &[u8], from: IpAddr, to: SocketAddr) -> Result<()> {
    let (mut control, mut name, octets) = (Control::new(), inet::encode(to), inet::octets(from));
    if let SocketAddr::V6(to) = to {
        name[SCOPE..].copy_from_slice(&to.scope_id().to_ne_bytes());
    }
    let (option, place, length) = match from {
        IpAddr::V4(_) => ((libc::IPPROTO_IP, libc::IP_PKTINFO), 4, size_of::<libc::in_pktinfo>()),
        IpAddr::V6(_) => {
            ((libc::IPPROTO_IPV6, libc::IPV6_PKTINFO), 0, size_of::<libc::in6_pktinfo>())
        }
    };
    (control.header.cmsg_level, control.header.cmsg_type) = option;
    control.header.cmsg_len = (size_of::<libc::cmsghdr>() + length) as _;
    control.data[place..place + octets.len()].copy_from_slice(&octets);
    let mut part = libc::iovec { iov_base: data.as_ptr().cast_mut().cast(), iov_len: data.len() };
    let message = control.message(&mut name, &mut part);
    // SAFETY: the kernel reads the three live buffers of the message, within their lengths.
    let sent = unsafe { libc::sendmsg(socket.as_fd().as_raw_fd(), &raw const message, 0) };
    check("sendmsg", sent as i64).map(drop)
}
