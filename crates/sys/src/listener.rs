//! Listening sockets that programs have, too: nothing that these could notice is changed on them.

use crate::error::{Result, SysError, check};
use crate::inet::{self, get, set};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

/// The value of an option, with zeros behind it.
pub type Value = [u32; 5];

/// What programs set on a TCP socket before it listens. Not `TCP_DEFER_ACCEPT` and `TCP_FASTOPEN`, which are about how
/// connections get into its queue. The last ones are for UDP.
const OPTIONS: [(i32, i32); 30] = [
    (libc::SOL_SOCKET, libc::SO_REUSEADDR),
    (libc::SOL_SOCKET, libc::SO_REUSEPORT),
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
    (libc::SOL_SOCKET, libc::SO_OOBINLINE),
    (libc::SOL_SOCKET, libc::SO_LINGER),
    (libc::SOL_SOCKET, libc::SO_RCVLOWAT),
    (libc::SOL_SOCKET, libc::SO_RCVTIMEO),
    (libc::SOL_SOCKET, libc::SO_SNDTIMEO),
    (libc::IPPROTO_IP, libc::IP_TOS),
    (libc::IPPROTO_IP, libc::IP_TTL),
    (libc::SOL_SOCKET, libc::SO_PRIORITY),
    (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY),
    (libc::IPPROTO_IPV6, libc::IPV6_TCLASS),
    (libc::IPPROTO_TCP, libc::TCP_NODELAY),
    (libc::IPPROTO_TCP, libc::TCP_CORK),
    (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE),
    (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL),
    (libc::IPPROTO_TCP, libc::TCP_KEEPCNT),
    (libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT),
    (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT),
    (libc::IPPROTO_TCP, libc::TCP_LINGER2),
    (libc::SOL_SOCKET, libc::SO_BROADCAST),
    (libc::SOL_SOCKET, libc::SO_TIMESTAMP),
    (libc::SOL_SOCKET, libc::SO_TIMESTAMPNS),
    (libc::IPPROTO_IP, libc::IP_PKTINFO),
    (libc::IPPROTO_IP, libc::IP_RECVERR),
    (libc::IPPROTO_IP, libc::IP_MULTICAST_TTL),
    (libc::IPPROTO_IP, libc::IP_MULTICAST_LOOP),
    (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    (libc::IPPROTO_IPV6, libc::IPV6_RECVERR),
];

/// The options of a socket of TCP or UDP, for [`set_options`]; `None`: it has no such one.
pub fn options(socket: &impl AsFd) -> Vec<Option<Value>> {
    OPTIONS.iter().map(|(level, option)| get(socket, *level, *option).ok()).collect()
}

/// Like [`options`], without those for UDP. An accepted connection reports some that it refuses to set.
pub fn tcp_options(socket: &impl AsFd) -> Vec<Option<Value>> {
    let is_for_tcp = |option: &&(i32, i32)| **option != (libc::IPPROTO_IP, libc::IP_PKTINFO);
    OPTIONS
        .iter()
        .take_while(is_for_tcp)
        .map(|(level, option)| get(socket, *level, *option).ok())
        .collect()
}

/// Gives a socket that is not bound yet the [`options`] of another one.
///
/// # Errors
/// As setsockopt(2).
pub fn set_options(socket: &impl AsFd, values: &[Option<Value>]) -> Result<()> {
    for ((level, option), value) in OPTIONS.into_iter().zip(values) {
        if let Some(value) = value.filter(|value| get(socket, level, option) != Ok(*value)) {
            set(socket, (level, option), value, "setsockopt")?;
        }
    }
    Ok(())
}

/// Binds a socket to an address that no device needs to have.
///
/// # Errors
/// As bind(2).
pub fn bind_freely(socket: &impl AsFd, address: SocketAddr) -> Result<()> {
    let free = |on: i32| set(socket, (libc::IPPROTO_IP, libc::IP_FREEBIND), on, "setsockopt");
    free(1)?;
    inet::bind(socket, &inet::encode(address))?;
    free(0)
}

/// Whether a socket listens (`SO_ACCEPTCONN`).
pub fn listens(socket: &impl AsFd) -> bool {
    get(socket, libc::SOL_SOCKET, libc::SO_ACCEPTCONN) == Ok(1_i32)
}

/// The backlog of a listening TCP socket.
///
/// # Errors
/// As getsockopt(2).
pub fn backlog(listener: &impl AsFd) -> Result<u32> {
    // A listener reports it as `tcpi_sacked`.
    Ok(get::<[u32; 8]>(listener, libc::IPPROTO_TCP, libc::TCP_INFO)?[7])
}

/// Whether a TCP socket is connected and open in both directions.
pub fn is_established(socket: &impl AsFd) -> bool {
    get::<[u8; 8]>(socket, libc::IPPROTO_TCP, libc::TCP_INFO).is_ok_and(|info| info[0] == 1)
}

/// Whether a TCP socket waits for the answer to its SYN.
pub fn is_connecting(socket: &impl AsFd) -> bool {
    get::<[u8; 8]>(socket, libc::IPPROTO_TCP, libc::TCP_INFO).is_ok_and(|info| info[0] == 2)
}

/// Binds a socket even if connections that used the port are still in `TIME_WAIT`.
///
/// # Errors
/// As bind(2).
pub fn bind_reusing(socket: &impl AsFd, address: SocketAddr) -> Result<()> {
    set(socket, (libc::SOL_SOCKET, libc::SO_REUSEADDR), 1_i32, "setsockopt")?;
    inet::bind(socket, &inet::encode(address))
}

/// Calls `connect` while connections get into a listener's queue without a first byte, whatever `TCP_DEFER_ACCEPT` says.
pub fn without_deferring<T>(listener: &impl AsFd, connect: impl FnOnce() -> T) -> T {
    let option = (libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT);
    let deferred = get(listener, option.0, option.1).ok().filter(|seconds: &i32| *seconds != 0);
    let Some(seconds) = deferred else { return connect() };
    // Neither fails where the option could be read.
    let _ = set(listener, option, 0_i32, "setsockopt");
    let done = connect();
    let _ = set(listener, option, seconds, "setsockopt");
    done
}

/// Takes from an accepted connection what it has inherited for a program's way of reading and writing, and would hold
/// up who passes its bytes on.
///
/// # Errors
/// As setsockopt(2).
pub fn make_plain(connection: &impl AsFd) -> Result<()> {
    for option in [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO] {
        set(connection, (libc::SOL_SOCKET, option), Value::default(), "setsockopt")?;
    }
    set(connection, (libc::SOL_SOCKET, libc::SO_RCVLOWAT), 1_i32, "setsockopt")?;
    set(connection, (libc::IPPROTO_TCP, libc::TCP_CORK), 0_i32, "setsockopt")
}

/// Whom a TCP socket is connected to, or was until its connection ended (`SO_PEERNAME`).
///
/// # Errors
/// `ENOTCONN`.
pub fn last_peer(socket: &impl AsFd) -> Result<SocketAddr> {
    let mut bytes = inet::encode(inet::local_address(socket)?);
    // The kernel takes no more room than the address needs.
    let mut length = bytes.len() as libc::socklen_t;
    let (number, room) = (socket.as_fd().as_raw_fd(), bytes.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `length` bytes to the live buffer.
    let done = unsafe {
        libc::getsockopt(number, libc::SOL_SOCKET, libc::SO_PEERNAME, room, &raw mut length)
    };
    check("getsockopt(SO_PEERNAME)", i64::from(done))?;
    inet::parse(&bytes).ok_or(SysError::new("getsockopt(SO_PEERNAME)", libc::EAFNOSUPPORT))
}

/// The network namespace in which a socket was made.
///
/// # Errors
/// `EPERM` without `CAP_NET_ADMIN` there.
pub fn namespace_of(socket: &impl AsFd) -> Result<OwnedFd> {
    const SIOCGSKNS: libc::Ioctl = 0x894c;
    // SAFETY: the request takes no argument.
    let made = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), SIOCGSKNS) };
    Ok(crate::descriptor::own(check("ioctl(SIOCGSKNS)", i64::from(made))?))
}

/// The file that a unix socket is bound to (`O_PATH`), also if that has no name any more.
///
/// # Errors
/// `ENOENT` for an abstract name; `EPERM` as [`namespace_of`].
pub fn file_of(socket: &impl AsFd) -> Result<OwnedFd> {
    const SIOCUNIXFILE: libc::Ioctl = 0x89e0;
    // SAFETY: the request takes no argument.
    let made = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), SIOCUNIXFILE) };
    Ok(crate::descriptor::own(check("ioctl(SIOCUNIXFILE)", i64::from(made))?))
}

/// Takes a connection that waits, also from a socket whose `accept` would wait for one: that is the flag of all who
/// have it, and the call has none of its own. So a timer interrupts it, by `SIGURG`.
///
/// # Errors
/// `EAGAIN` when there is none; as accept(2).
pub fn accept_now(listener: &impl AsFd) -> Result<OwnedFd> {
    const EVERY: Duration = Duration::from_millis(1);
    let _timer = Interruptions::every(EVERY)?;
    inet::accept(listener).map_err(|error| match error.errno {
        libc::EINTR => SysError::new("accept4", libc::EAGAIN),
        _ => error,
    })
}

/// Interrupts the calls of the thread that has made it.
struct Interruptions(libc::timer_t);

impl Interruptions {
    fn every(pause: Duration) -> Result<Interruptions> {
        crate::signals::allow_interrupts()?;
        // SAFETY: zero is a valid value of every field.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_THREAD_ID, libc::SIGURG);
        // SAFETY: takes nothing.
        event.sigev_notify_thread_id = unsafe { libc::syscall(libc::SYS_gettid) } as i32;
        let mut id = std::ptr::null_mut();
        // SAFETY: both pointers are to values that live across the call.
        let made =
            unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut id) };
        check("timer_create", i64::from(made))?;
        let timer = Interruptions(id);
        let pause = libc::timespec { tv_sec: 0, tv_nsec: pause.subsec_nanos().into() };
        let times = libc::itimerspec { it_interval: pause, it_value: pause };
        // SAFETY: the timer exists, and the times live across the call.
        let done = unsafe { libc::timer_settime(id, 0, &raw const times, std::ptr::null_mut()) };
        check("timer_settime", i64::from(done))?;
        Ok(timer)
    }
}

impl Drop for Interruptions {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn nobody_is_waited_for_at_a_socket_that_would_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(accept_now(&listener).unwrap_err().errno, libc::EAGAIN);
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        crate::descriptor::wait_readable(listener.as_fd(), Some(60_000)).unwrap();
        let taken = accept_now(&listener).unwrap();
        let address = client.local_addr().unwrap();
        crate::socket::reset_at_close(client);
        crate::descriptor::wait_readable(taken.as_fd(), Some(60_000)).unwrap();
        assert_eq!(inet::peer_address(&taken).unwrap_err().errno, libc::ENOTCONN);
        assert_eq!(last_peer(&taken), Ok(address));
        assert!(last_peer(&listener).is_err() && listens(&listener) && !listens(&taken));
    }

    #[test]
    fn options_are_copied() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_ttl(9).unwrap();
        crate::socket::reset_at_close(&listener);
        let other = inet::new_socket(libc::AF_INET, libc::SOCK_STREAM).unwrap();
        assert_ne!(options(&other), options(&listener));
        set_options(&other, &options(&listener)).unwrap();
        assert_eq!(options(&other), options(&listener));
    }

    #[test]
    fn a_silent_client_gets_past_deferring_and_loses_what_it_inherits() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let deferring = (libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT);
        set(&server, deferring, 600_i32, "").unwrap();
        set(&server, (libc::IPPROTO_TCP, libc::TCP_CORK), 1_i32, "").unwrap();
        let seconds = || get::<i32>(&server, deferring.0, deferring.1).unwrap();
        let (before, address) = (seconds(), server.local_addr().unwrap());
        let _client = without_deferring(&server, || std::net::TcpStream::connect(address)).unwrap();
        assert_eq!(seconds(), before);
        assert!(crate::descriptor::wait_readable(server.as_fd(), Some(30_000)).unwrap());
        let connection = server.accept().unwrap().0;
        connection.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        make_plain(&connection).unwrap();
        assert_eq!(connection.read_timeout().unwrap(), None);
        assert_eq!(get(&connection, libc::IPPROTO_TCP, libc::TCP_CORK), Ok(0_i32));
    }
}
