//! The socket options of a migrating process beyond those of [`crate::listener::options`].

use crate::error::Result;
use crate::inet::{get, set};
use libc::{IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP, IPPROTO_UDP, SOL_SOCKET};
use std::os::fd::{AsFd, AsRawFd};

const SO_PASSPIDFD: i32 = 76;

/// Integer options, each with the value that a new socket has.
const INTEGERS: [(i32, i32, i32); 31] = [
    (SOL_SOCKET, libc::SO_DONTROUTE, 0),
    (SOL_SOCKET, libc::SO_NO_CHECK, 0),
    (SOL_SOCKET, libc::SO_PASSCRED, 0),
    (SOL_SOCKET, libc::SO_PASSSEC, 0),
    (SOL_SOCKET, SO_PASSPIDFD, 0),
    (SOL_SOCKET, libc::SO_PEEK_OFF, -1),
    (SOL_SOCKET, libc::SO_RXQ_OVFL, 0),
    (SOL_SOCKET, libc::SO_TIMESTAMPING, 0),
    (SOL_SOCKET, libc::SO_SELECT_ERR_QUEUE, 0),
    (SOL_SOCKET, libc::SO_LOCK_FILTER, 0),
    (IPPROTO_IP, libc::IP_RECVOPTS, 0),
    (IPPROTO_IP, libc::IP_RETOPTS, 0),
    (IPPROTO_IP, libc::IP_RECVTOS, 0),
    (IPPROTO_IP, libc::IP_RECVTTL, 0),
    (IPPROTO_IP, libc::IP_RECVORIGDSTADDR, 0),
    (IPPROTO_IP, libc::IP_MINTTL, 0),
    (IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_WANT),
    (IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT, 0),
    (IPPROTO_IPV6, libc::IPV6_RECVTCLASS, 0),
    (IPPROTO_IPV6, libc::IPV6_RECVHOPLIMIT, 0),
    (IPPROTO_IPV6, libc::IPV6_RECVORIGDSTADDR, 0),
    (IPPROTO_IPV6, libc::IPV6_DONTFRAG, 0),
    (IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_WANT),
    (IPPROTO_IPV6, libc::IPV6_MULTICAST_LOOP, 1),
    (IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, 0),
    (IPPROTO_TCP, libc::TCP_FASTOPEN, 0),
    (IPPROTO_TCP, libc::TCP_THIN_LINEAR_TIMEOUTS, 0),
    (IPPROTO_TCP, libc::TCP_INQ, 0),
    (IPPROTO_TCP, libc::TCP_SAVE_SYN, 0),
    (IPPROTO_UDP, libc::UDP_SEGMENT, 0),
    (IPPROTO_UDP, libc::UDP_GRO, 0),
];

/// Options with state that cannot be read or recreated. Each is 0 unless it was set.
const UNMOVABLE: [(i32, i32, &str); 3] = [
    (SOL_SOCKET, libc::SO_BINDTOIFINDEX, "SO_BINDTODEVICE"),
    (SOL_SOCKET, libc::SO_ZEROCOPY, "SO_ZEROCOPY"),
    (IPPROTO_UDP, libc::UDP_CORK, "UDP_CORK"),
];

/// The level, name and value of each option that differs from its default.
pub fn changed(socket: &impl AsFd) -> Vec<[i32; 3]> {
    let read = |&(level, name, default): &(i32, i32, i32)| {
        get(socket, level, name).ok().filter(|value| *value != default).map(|it| [level, name, it])
    };
    INTEGERS.iter().filter_map(read).collect()
}

/// Sets the options that [`changed`] has read from another socket. Any other option is ignored.
///
/// # Errors
/// As setsockopt(2).
pub fn apply(socket: &impl AsFd, options: &[[i32; 3]]) -> Result<()> {
    for &[level, name, value] in options {
        let is_known = INTEGERS.iter().any(|it| (it.0, it.1) == (level, name));
        if is_known && get(socket, level, name) != Ok(value) {
            set(socket, (level, name), value, "setsockopt")?;
        }
    }
    Ok(())
}

/// The name of an option that is set and cannot be copied to another socket.
pub fn unmovable(socket: &impl AsFd) -> Option<&'static str> {
    let (number, mut length) = (socket.as_fd().as_raw_fd(), 0);
    // SAFETY: with a length of 0 the kernel writes only the length, which is the number of instructions.
    let result = unsafe {
        libc::getsockopt(
            number,
            SOL_SOCKET,
            libc::SO_GET_FILTER,
            std::ptr::null_mut(),
            &raw mut length,
        )
    };
    // An eBPF program cannot be read.
    let is_hidden =
        result != 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EACCES);
    if length != 0 || is_hidden {
        return Some("SO_ATTACH_FILTER");
    }
    let is_set = |it: &&(i32, i32, &str)| get::<i32>(socket, it.0, it.1).is_ok_and(|it| it != 0);
    UNMOVABLE.iter().find(is_set).map(|it| it.2)
}
