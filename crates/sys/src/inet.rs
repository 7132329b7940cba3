//! Sockets of other programs, as a supervisor holds them: what they are, and binding, listening and
//! connecting them in their owner's place.

use crate::error::{Result, SysError, check};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// Room for every socket address (`struct sockaddr_storage`).
pub const MAX_ADDRESS: usize = 128;

/// What a socket is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketInfo {
    /// `AF_*`.
    pub family: i32,
    /// `SOCK_*`.
    pub kind: i32,
    /// `IPPROTO_*`.
    pub protocol: i32,
    /// Its number, never given twice while the machine runs.
    pub cookie: u64,
    /// `SO_REUSEADDR`.
    pub reuse_address: bool,
    /// `SO_REUSEPORT`.
    pub reuse_port: bool,
    /// `IPV6_V6ONLY`; false for IPv4.
    pub only_v6: bool,
}

impl SocketInfo {
    /// Looks at a socket.
    ///
    /// # Errors
    /// `ENOTSOCK`.
    pub fn of(socket: &impl AsFd) -> Result<SocketInfo> {
        let number = |level, option| get::<i32>(socket, level, option);
        let family = number(libc::SOL_SOCKET, libc::SO_DOMAIN)?;
        let only_v6 = family == libc::AF_INET6
            && number(libc::IPPROTO_IPV6, libc::IPV6_V6ONLY).unwrap_or(0) != 0;
        Ok(SocketInfo {
            family,
            kind: number(libc::SOL_SOCKET, libc::SO_TYPE)?,
            protocol: number(libc::SOL_SOCKET, libc::SO_PROTOCOL)?,
            cookie: get::<u64>(socket, libc::SOL_SOCKET, libc::SO_COOKIE)?,
            reuse_address: number(libc::SOL_SOCKET, libc::SO_REUSEADDR)? != 0,
            reuse_port: number(libc::SOL_SOCKET, libc::SO_REUSEPORT)? != 0,
            only_v6,
        })
    }
}

/// A number that names the network namespace of a socket (`SO_NETNS_COOKIE`, since Linux 5.14).
///
/// # Errors
/// `ENOTSOCK`, `ENOPROTOOPT`.
pub fn network_of(socket: &impl AsFd) -> Result<u64> {
    const SO_NETNS_COOKIE: i32 = 71;
    get(socket, libc::SOL_SOCKET, SO_NETNS_COOKIE)
}

/// Family and protocol of a socket (`AF_*`, `IPPROTO_*`): less than [`SocketInfo`], and quicker.
///
/// # Errors
/// `ENOTSOCK`.
pub fn protocol(socket: &impl AsFd) -> Result<(i32, i32)> {
    let family = get::<i32>(socket, libc::SOL_SOCKET, libc::SO_DOMAIN)?;
    Ok((family, get::<i32>(socket, libc::SOL_SOCKET, libc::SO_PROTOCOL)?))
}

/// A type whose every bit pattern is a value, for socket options.
pub(crate) trait Plain: Copy + Default {}
impl Plain for i32 {}
impl Plain for u64 {}
impl Plain for u32 {}
impl Plain for [u8; 8] {}
impl Plain for [u32; 2] {}
impl Plain for [u32; 5] {}
impl Plain for [u32; 8] {}
impl Plain for [u64; 27] {}

pub(crate) fn get<T: Plain>(socket: &impl AsFd, level: i32, option: i32) -> Result<T> {
    let mut value = T::default();
    let mut length = size_of::<T>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to the value, which is plain data.
    let done = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            (&raw mut value).cast(),
            &raw mut length,
        )
    };
    check("getsockopt", i64::from(done))?;
    Ok(value)
}

/// The mark by which a socket's packets are routed.
///
/// # Errors
/// `ENOTSOCK`.
pub fn mark(socket: &impl AsFd) -> Result<u32> {
    Ok(get::<i32>(socket, libc::SOL_SOCKET, libc::SO_MARK)? as u32)
}

/// The largest packet on the way of a connected IPv4 socket.
///
/// # Errors
/// `ENOTCONN`.
pub fn path_mtu(socket: &impl AsFd) -> Result<u32> {
    get(socket, libc::IPPROTO_IP, libc::IP_MTU)
}

/// Whether a TCP socket is in no connection, and not about to be in one.
#[must_use]
pub fn is_unconnected(socket: &impl AsFd) -> bool {
    const CLOSED: u8 = 7;
    // The first byte of struct tcp_info is the state.
    get::<[u8; 8]>(socket, libc::IPPROTO_TCP, libc::TCP_INFO).is_ok_and(|info| info[0] == CLOSED)
}

/// Has a TCP socket send the acknowledgement that it has put off, if there is one.
///
/// # Errors
/// `EOPNOTSUPP` for other sockets.
pub fn acknowledge_now(socket: &impl AsFd) -> Result<()> {
    set(socket, (libc::IPPROTO_TCP, libc::TCP_QUICKACK), 1_i32, "setsockopt(TCP_QUICKACK)")
}

/// Sets a socket's mark.
///
/// # Errors
/// `EPERM` without `CAP_NET_ADMIN` in the user namespace of the socket's network.
pub fn set_mark(socket: &impl AsFd, mark: u32) -> Result<()> {
    set(socket, (libc::SOL_SOCKET, libc::SO_MARK), mark, "setsockopt(SO_MARK)")
}

/// Whose name a socket is asked for.
#[derive(Debug, Clone, Copy)]
enum End {
    Own,
    Peer,
}

impl End {
    fn call(self) -> &'static str {
        match self {
            End::Own => "getsockname",
            End::Peer => "getpeername",
        }
    }

    /// The address as the kernel writes it, zeros after it, and its length, which can be more than there is room for.
    fn name(self, socket: &impl AsFd) -> Result<([u8; MAX_ADDRESS], usize)> {
        let ask = match self {
            End::Own => libc::getsockname,
            End::Peer => libc::getpeername,
        };
        let mut bytes = [0; MAX_ADDRESS];
        let mut length = bytes.len() as libc::socklen_t;
        let number = socket.as_fd().as_raw_fd();
        // SAFETY: the kernel writes at most `length` bytes to the live buffer.
        let done = unsafe { ask(number, bytes.as_mut_ptr().cast(), &raw mut length) };
        check(self.call(), i64::from(done))?;
        Ok((bytes, length as usize))
    }
}

/// The address that an IP socket is bound to.
///
/// # Errors
/// `EAFNOSUPPORT` for a socket of another kind.
pub fn local_address(socket: &impl AsFd) -> Result<SocketAddr> {
    let end = End::Own;
    parse(&end.name(socket)?.0).ok_or(SysError::new(end.call(), libc::EAFNOSUPPORT))
}

/// The address that an IP socket is connected to.
///
/// # Errors
/// `ENOTCONN`; `EAFNOSUPPORT` for a socket of another kind.
pub fn peer_address(socket: &impl AsFd) -> Result<SocketAddr> {
    let end = End::Peer;
    parse(&end.name(socket)?.0).ok_or(SysError::new(end.call(), libc::EAFNOSUPPORT))
}

/// The next datagram's length and sender, without waiting; with `look` it stays in the queue.
///
/// # Errors
/// As recvfrom(2); `EAGAIN`: there is none.
pub fn receive_from(
    socket: &impl AsFd,
    buffer: &mut [u8],
    look: bool,
) -> Result<(usize, SocketAddr)> {
    let mut name = [0_u8; MAX_ADDRESS];
    let mut length = name.len() as libc::socklen_t;
    let flags = libc::MSG_DONTWAIT | if look { libc::MSG_PEEK } else { 0 };
    let (number, room) = (socket.as_fd().as_raw_fd(), buffer.as_mut_ptr().cast());
    // SAFETY: the kernel writes to the two live buffers, within the lengths given.
    let got = unsafe {
        libc::recvfrom(number, room, buffer.len(), flags, name.as_mut_ptr().cast(), &raw mut length)
    };
    let got = check("recvfrom", got as i64)? as usize;
    Ok((got, parse(&name).ok_or(SysError::new("recvfrom", libc::EAFNOSUPPORT))?))
}

/// Binds a socket to an address given as the caller's bytes.
///
/// # Errors
/// As bind(2).
pub fn bind(socket: &impl AsFd, address: &[u8]) -> Result<()> {
    let length = address.len().min(MAX_ADDRESS) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of the live slice.
    let done = unsafe { libc::bind(socket.as_fd().as_raw_fd(), address.as_ptr().cast(), length) };
    check("bind", i64::from(done))?;
    Ok(())
}

/// A listening socket of the own network namespace that may take connections for addresses that are
/// not this host's (`IP_TRANSPARENT`); accepting from it does not wait.
///
/// # Errors
/// `EPERM` without `CAP_NET_ADMIN` in the namespace, `EADDRINUSE`.
pub fn transparent_listener(address: SocketAddr) -> Result<OwnedFd> {
    const BACKLOG: i32 = 512;
    let socket = new_socket(family_of(address.ip()), libc::SOCK_STREAM | libc::SOCK_NONBLOCK)?;
    set_on(&socket, libc::IPPROTO_IP, libc::IP_TRANSPARENT, "setsockopt(IP_TRANSPARENT)")?;
    bind(&socket, &encode(address))?;
    listen(&socket, BACKLOG)?;
    // Accepted sockets inherit this. Each has its destination's port, on which a program may want to listen.
    allow_address_reuse(&socket)?;
    Ok(socket)
}

/// Sets `SO_REUSEADDR`.
///
/// # Errors
/// As setsockopt(2).
pub fn allow_address_reuse(socket: &impl AsFd) -> Result<()> {
    set_on(socket, libc::SOL_SOCKET, libc::SO_REUSEADDR, "setsockopt(SO_REUSEADDR)")
}

/// Has an unused socket listen at an address that others may use or have used, too, unless they listen.
///
/// # Errors
/// `EADDRINUSE`.
pub fn listen_at(socket: &impl AsFd, address: SocketAddr) -> Result<()> {
    allow_address_reuse(socket)?;
    crate::listener::bind_freely(socket, address)?;
    listen(socket, 1)
}

/// Connects a TCP socket that has not been used to one of its own network namespace's addresses, as if
/// from `client`, which need not be the host's (`IP_TRANSPARENT`). Where that port is taken the kernel
/// chooses one. Waits at most `limit`.
///
/// # Errors
/// `EPERM` without `CAP_NET_ADMIN` in the namespace; as connect(2), with `EAGAIN` when time is over.
pub fn connect_as(
    socket: &impl AsFd,
    client: SocketAddr,
    to: SocketAddr,
    limit: std::time::Duration,
) -> Result<()> {
    let number = socket.as_fd().as_raw_fd();
    make_transparent(socket)?;
    allow_address_reuse(socket)?;
    crate::descriptor::set_send_timeout(socket.as_fd(), limit)?;
    if bind(socket, &encode(client)).is_err() {
        bind(socket, &encode(SocketAddr::new(client.ip(), 0)))?;
    }
    let to = encode(to);
    // SAFETY: the kernel reads the bytes of the live slice.
    let done = unsafe { libc::connect(number, to.as_ptr().cast(), to.len() as libc::socklen_t) };
    check("connect", i64::from(done))?;
    crate::descriptor::set_send_timeout(socket.as_fd(), std::time::Duration::ZERO)
}

/// Lets a socket use any address as its own.
///
/// # Errors
/// `EPERM` without `CAP_NET_ADMIN` in the namespace.
pub fn make_transparent(socket: &impl AsFd) -> Result<()> {
    set_on(socket, libc::IPPROTO_IP, libc::IP_TRANSPARENT, "setsockopt(IP_TRANSPARENT)")
}

fn set_on(socket: &impl AsFd, level: i32, option: i32, call: &'static str) -> Result<()> {
    set(socket, (level, option), 1_i32, call)
}

pub(crate) fn set<T: Plain>(
    socket: &impl AsFd,
    (level, option): (i32, i32),
    value: T,
    call: &'static str,
) -> Result<()> {
    // SAFETY: the option's value is plain data that lives across the call.
    let done = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size_of::<T>() as libc::socklen_t,
        )
    };
    check(call, i64::from(done))?;
    Ok(())
}

/// A socket of the own network namespace in no connection, close-on-exec; `kind` may have
/// `SOCK_NONBLOCK`.
///
/// # Errors
/// As socket(2).
pub fn new_socket(family: i32, kind: i32) -> Result<OwnedFd> {
    new_socket_of(family, kind, 0)
}

/// The same for a protocol (`IPPROTO_*`).
///
/// # Errors
/// As socket(2).
pub fn new_socket_of(family: i32, kind: i32, protocol: i32) -> Result<OwnedFd> {
    // SAFETY: integers only.
    let socket = unsafe { libc::socket(family, kind | libc::SOCK_CLOEXEC, protocol) };
    Ok(crate::descriptor::own(check("socket", i64::from(socket))?))
}

/// Takes a connection from a listening socket; close-on-exec.
///
/// # Errors
/// As accept(2).
pub fn accept(listener: &impl AsFd) -> Result<OwnedFd> {
    let number = listener.as_fd().as_raw_fd();
    // SAFETY: no address is asked for.
    let socket = unsafe {
        libc::accept4(number, std::ptr::null_mut(), std::ptr::null_mut(), libc::SOCK_CLOEXEC)
    };
    Ok(crate::descriptor::own(check("accept4", i64::from(socket))?))
}

/// The bytes of a unix address that a socket is connected to, without its family: a path, or a NUL and
/// an abstract name; empty if the other end has none.
///
/// # Errors
/// `ENOTCONN`.
pub fn unix_peer(socket: &impl AsFd) -> Result<Vec<u8>> {
    let (bytes, length) = End::Peer.name(socket)?;
    Ok(unix_name(bytes.get(..length).unwrap_or(&bytes)).unwrap_or_default())
}

/// The same of the name that a socket is bound to itself.
///
/// # Errors
/// `ENOTSOCK`.
pub fn unix_own(socket: &impl AsFd) -> Result<Vec<u8>> {
    let (bytes, length) = End::Own.name(socket)?;
    Ok(unix_name(bytes.get(..length).unwrap_or(&bytes)).unwrap_or_default())
}

/// The name in a unix address: a path, or a NUL and an abstract name. `None` for another family, or if
/// there is no name.
#[must_use]
pub fn unix_name(address: &[u8]) -> Option<Vec<u8>> {
    let (family, name) = address.split_first_chunk::<2>()?;
    if i32::from(u16::from_ne_bytes(*family)) != libc::AF_UNIX {
        return None;
    }
    match name.first()? {
        0 => (name.len() > 1).then(|| name.to_vec()),
        _ => name.split(|byte| *byte == 0).next().map(<[u8]>::to_vec),
    }
}

/// The bytes of a unix address, as the kernel wants them.
#[must_use]
pub fn unix_address(name: &[u8]) -> Vec<u8> {
    let mut bytes = (libc::AF_UNIX as u16).to_ne_bytes().to_vec();
    bytes.extend_from_slice(name);
    // A path of the greatest length has no room for its end.
    if name.first() != Some(&0) && name.len() < 108 {
        bytes.push(0);
    }
    bytes
}

/// Lets a socket listen.
///
/// # Errors
/// As listen(2).
pub fn listen(socket: &impl AsFd, backlog: i32) -> Result<()> {
    // SAFETY: integers only.
    check("listen", i64::from(unsafe { libc::listen(socket.as_fd().as_raw_fd(), backlog) }))?;
    Ok(())
}

/// Begins to connect a socket to an address given as bytes, without waiting even if the socket
/// would: true when it is connected already. Afterwards a `connect` by its owner waits (or not) for
/// what has begun here, whatever its address says (`__inet_stream_connect` in the state
/// `SS_CONNECTING`).
///
/// # Errors
/// As connect(2), except `EINPROGRESS`.
pub fn begin_connect(socket: &impl AsFd, address: &[u8]) -> Result<bool> {
    let fd = socket.as_fd();
    let waits = crate::descriptor::status_flags(fd)? & libc::O_NONBLOCK == 0;
    if waits {
        // The flag is the owner's, too, for the moment that the kernel takes to send a packet.
        crate::descriptor::set_nonblocking(fd, true)?;
    }
    let length = address.len().min(MAX_ADDRESS) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of the live slice.
    let done = unsafe { libc::connect(fd.as_raw_fd(), address.as_ptr().cast(), length) };
    let result = check("connect", i64::from(done));
    if waits {
        crate::descriptor::set_nonblocking(fd, false)?;
    }
    match result {
        Ok(_) => Ok(true),
        Err(error) if error.errno == libc::EINPROGRESS => Ok(false),
        Err(error) => Err(error),
    }
}

/// Takes a socket out of its association (`connect` to `AF_UNSPEC`); a port that the kernel chose is
/// given back.
///
/// # Errors
/// As connect(2).
pub fn dissolve(socket: &impl AsFd) -> Result<()> {
    let unspecified = [0_u8; 16];
    // SAFETY: the kernel reads the sixteen bytes.
    let done = unsafe {
        libc::connect(
            socket.as_fd().as_raw_fd(),
            unspecified.as_ptr().cast(),
            unspecified.len() as libc::socklen_t,
        )
    };
    check("connect(AF_UNSPEC)", i64::from(done))?;
    Ok(())
}

/// `AF_INET` or `AF_INET6`.
#[must_use]
pub fn family_of(address: IpAddr) -> i32 {
    if address.is_ipv6() { libc::AF_INET6 } else { libc::AF_INET }
}

/// The 4 or 16 bytes of an address.
#[must_use]
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// An IP socket address from its bytes; `None` for another family or too few bytes.
#[must_use]
pub fn parse(bytes: &[u8]) -> Option<SocketAddr> {
    let (family, rest) = bytes.split_first_chunk::<2>()?;
    let port = u16::from_be_bytes(*rest.first_chunk::<2>()?);
    let address = match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET => {
            let octets: [u8; 4] = *rest.get(2..)?.first_chunk()?;
            // The kernel wants the whole structure.
            rest.get(13)?;
            IpAddr::V4(Ipv4Addr::from(octets))
        }
        libc::AF_INET6 => {
            let octets: [u8; 16] = *rest.get(6..)?.first_chunk()?;
            IpAddr::V6(Ipv6Addr::from(octets))
        }
        _ => return None,
    };
    Some(SocketAddr::new(address, port))
}

/// The bytes of a socket address, as the kernel wants them.
#[must_use]
pub fn encode(address: SocketAddr) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(28);
    match address.ip() {
        IpAddr::V4(ip) => {
            bytes.extend_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
            bytes.extend_from_slice(&address.port().to_be_bytes());
            bytes.extend_from_slice(&ip.octets());
            bytes.resize(16, 0);
        }
        IpAddr::V6(ip) => {
            bytes.extend_from_slice(&(libc::AF_INET6 as u16).to_ne_bytes());
            bytes.extend_from_slice(&address.port().to_be_bytes());
            bytes.resize(8, 0);
            bytes.extend_from_slice(&ip.octets());
            let scope = if let SocketAddr::V6(address) = address { address.scope_id() } else { 0 };
            bytes.extend_from_slice(&scope.to_ne_bytes());
        }
    }
    bytes
}

/// The search domain that only a container's own name server answers. It comes first in the search list, so that a
/// neighbour `db` wins over `db` in one of the host's domains.
pub const LOCAL_DOMAIN: &str = "dvs.internal";

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream, UdpSocket};

    #[test]
    fn addresses_are_read_as_they_are_written() {
        for text in ["127.0.0.1:80", "0.0.0.0:65535", "[::1]:443", "[::ffff:10.0.0.1]:1"] {
            let address: SocketAddr = text.parse().unwrap();
            let bytes = encode(address);
            assert_eq!(parse(&bytes), Some(address));
            let whole = if address.is_ipv4() { 16 } else { 24 };
            for length in 0..whole {
                assert_eq!(parse(&bytes[..length]), None, "{text} cut to {length}");
            }
        }
        assert_eq!(parse(&[1, 0, b'/', b'x', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), None);
    }

    #[test]
    fn sockets_tell_what_they_are() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let info = SocketInfo::of(&listener).unwrap();
        assert_eq!((info.family, info.kind), (libc::AF_INET, libc::SOCK_STREAM));
        assert_eq!(info.protocol, libc::IPPROTO_TCP);
        assert!(info.reuse_address && !info.reuse_port && !info.only_v6);
        let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert_ne!(SocketInfo::of(&datagrams).unwrap().cookie, info.cookie);
        assert_eq!(local_address(&listener).unwrap(), listener.local_addr().unwrap());
        let (pipe, _other) = crate::descriptor::pipe().unwrap();
        assert_eq!(SocketInfo::of(&pipe).unwrap_err().errno, libc::ENOTSOCK);
    }

    #[test]
    fn a_port_that_the_kernel_chose_is_given_back() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let first = local_address(&socket).unwrap().port();
        dissolve(&socket).unwrap();
        assert_eq!(local_address(&socket).unwrap().port(), 0);
        bind(&socket, &encode("127.0.0.1:0".parse().unwrap())).unwrap();
        assert_ne!((first, local_address(&socket).unwrap().port()), (0, 0));
    }

    #[test]
    fn unix_names_are_read_as_they_are_written() {
        for name in [&b"/run/s"[..], b"\0abstract\0name", &[b'x'; 108]] {
            assert_eq!(unix_name(&unix_address(name)).as_deref(), Some(name));
        }
        assert_eq!(unix_name(&unix_address(b"")), None, "no name");
        assert_eq!(unix_name(&encode("127.0.0.1:80".parse().unwrap())), None);
        assert_eq!((unix_name(&[]), unix_name(&[1, 0]), unix_name(&[1, 0, 0])), (None, None, None));
    }

    #[test]
    fn a_connection_is_begun_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!is_unconnected(&listener));
        let port = listener.local_addr().unwrap().port();
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let error = begin_connect(&stream, &encode(listener.local_addr().unwrap())).unwrap_err();
        assert_eq!(error.errno, libc::EISCONN);
        assert_eq!(crate::descriptor::status_flags(stream.as_fd()).unwrap() & libc::O_NONBLOCK, 0);
    }
}
