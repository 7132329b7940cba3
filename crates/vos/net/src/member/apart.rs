//! Connections that look like those of another node, for programs that were passed a socket.
//!
//! Addresses and ports must be the true ones. In the container's own network they may be taken: by the
//! program at the other end, if that is of this node, or by a server of the same port. So the two sockets are
//! made in a network namespace apart, where every address is local and nobody else is. A daemon that may
//! not make one does it in the container's, as far as there is room.

use dvs_sys::error::{Result, SysError};
use dvs_sys::inet;
use dvs_sys::namespace;
use dvs_sys::netlink::{Netlink, route};
use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// How long a connection within a node may take.
const LIMIT: Duration = Duration::from_secs(5);
/// The kernel's table of addresses that are the host's own.
const LOCAL_TABLE: u32 = 255;

/// The namespace, once it is needed.
#[derive(Default)]
pub(super) struct Apart(Mutex<Option<File>>);

impl Apart {
    /// Two connected TCP sockets, the first bound to `own` and connected to `other`.
    pub(super) fn pair(&self, own: SocketAddr, other: SocketAddr) -> Result<(OwnedFd, OwnedFd)> {
        // One at a time: each listens for the other end at an address that the next may want, too.
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = &mut *known;
        let failed = || SysError::new("clone", libc::EAGAIN);
        std::thread::scope(|scope| {
            let made =
                std::thread::Builder::new().name("net-apart".into()).spawn_scoped(scope, || {
                    enter(known)?;
                    let make = || inet::new_socket(inet::family_of(own.ip()), libc::SOCK_STREAM);
                    match connect((make()?, make()?), own, other) {
                        // There is such a connection, or its other side: both ends were passed to here.
                        Err(SysError { errno: libc::EADDRINUSE | libc::EADDRNOTAVAIL, .. }) => {
                            *known = None;
                            enter(known)?;
                            connect((make()?, make()?), own, other)
                        }
                        made => made,
                    }
                });
            // The thread ends with its pair: nobody else gets into the namespace by it.
            made.map_err(|_| failed())?.join().unwrap_or(Err(failed()))
        })
    }
}

/// Has the calling thread enter the namespace, which it makes if there is none.
fn enter(known: &mut Option<File>) -> Result<()> {
    if let Some(known) = known {
        return namespace::enter(known.as_fd(), libc::CLONE_NEWNET);
    }
    namespace::unshare(libc::CLONE_NEWNET)?;
    namespace::loopback_up()?;
    let routes = Netlink::open(libc::NETLINK_ROUTE)?;
    route::add_all_local(&routes, LOCAL_TABLE, false)?;
    // A kernel without IPv6 is asked for no such pair.
    let _ = route::add_all_local(&routes, LOCAL_TABLE, true);
    let _ = std::fs::write("/proc/sys/net/ipv6/ip_nonlocal_bind", "1");
    let own = File::open("/proc/thread-self/ns/net");
    *known = Some(own.map_err(|error| SysError::new("open", error.raw_os_error().unwrap_or(0)))?);
    Ok(())
}

/// Connects the second of two unused sockets, as `other`, to one that the first takes at `own`: that one,
/// and the second.
pub(super) fn connect(
    (listener, end): (OwnedFd, OwnedFd),
    own: SocketAddr,
    other: SocketAddr,
) -> Result<(OwnedFd, OwnedFd)> {
    inet::listen_at(&listener, own)?;
    inet::connect_as(&end, other, own, LIMIT)?;
    // Somebody else may have found the listener, or the port may have been taken.
    let program = inet::accept(&listener)?;
    if inet::peer_address(&program)? != other {
        return Err(SysError::new("connect", libc::EADDRINUSE));
    }
    Ok((program, end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpStream;

    #[test]
    fn connections_have_any_addresses_and_none_is_in_the_way_of_another() {
        if dvs_sys::process::effective_ids().0 != 0 {
            eprintln!("SKIPPED: a network namespace needs root");
            return;
        }
        let apart = Apart::default();
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let mut kept = Vec::new();
        for (own, other) in [
            ("127.0.0.1:80", "127.0.0.1:4000"),
            ("127.0.0.1:80", "127.0.0.1:4001"),
            ("127.0.0.1:4000", "127.0.0.1:80"),
            ("[::1]:80", "[::1]:4000"),
            ("[fd77::1]:80", "[2001:db8::7]:4000"),
            ("10.77.0.1:80", "192.0.2.7:4000"),
            ("10.77.0.1:80", "192.0.2.7:4000"),
        ] {
            let (program, end) = apart.pair(address(own), address(other)).unwrap();
            let (mut program, mut end) = (TcpStream::from(program), TcpStream::from(end));
            assert_eq!(program.local_addr().unwrap(), address(own));
            assert_eq!(program.peer_addr().unwrap(), address(other));
            end.write_all(b"through").unwrap();
            let mut heard = [0; 7];
            program.read_exact(&mut heard).unwrap();
            assert_eq!(&heard, b"through");
            kept.push((program, end));
        }
    }
}
