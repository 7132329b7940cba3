//! Connections that look like those of another node, for programs that were passed a socket.
//!
//! Addresses and ports must be the true ones. In the container's own network they may be taken: by the
//! program at the other end, if that is of this node, or by a server of the same port. So the two sockets are
//! made in a network namespace apart, where every address is local and nobody else is.

use super::{CONNECT_LIMIT, Lending, errno};
use dvs_sys::inet;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::PoisonError;

/// See [`super::Ground::apart`].
type Make<'a> = &'a dyn Fn(i32, Option<BorrowedFd<'_>>) -> Result<Vec<OwnedFd>, i32>;

/// The namespace, once it is needed.
#[derive(Default)]
pub(super) struct Apart {
    /// A socket by which it is found again.
    anchor: Option<OwnedFd>,
    /// More of them, of IPv4 and of IPv6.
    unused: [Vec<OwnedFd>; 2],
}

impl Lending {
    /// Two connected TCP sockets, the first bound to `own` and connected to `other`. May wait.
    ///
    /// # Errors
    /// errno.
    pub fn pair(&self, own: SocketAddr, other: SocketAddr) -> Result<(OwnedFd, OwnedFd), i32> {
        // One at a time: each listens for the other end at an address that the next may want, too.
        let mut apart = self.apart.lock().unwrap_or_else(PoisonError::into_inner);
        apart.pair(&|family, beside| self.ground.apart(family, beside), own, other)
    }
}

impl Apart {
    fn pair(
        &mut self,
        make: Make<'_>,
        own: SocketAddr,
        other: SocketAddr,
    ) -> Result<(OwnedFd, OwnedFd), i32> {
        match self.connect(make, own, other) {
            // There is such a connection, or its other side: both ends were passed to here.
            Err(libc::EADDRINUSE | libc::EADDRNOTAVAIL) => {
                *self = Apart::default();
                self.connect(make, own, other)
            }
            made => made,
        }
    }

    fn socket(&mut self, make: Make<'_>, like: SocketAddr) -> Result<OwnedFd, i32> {
        let unused = &mut self.unused[usize::from(like.is_ipv6())];
        if unused.is_empty() {
            let beside = self.anchor.as_ref().map(AsFd::as_fd);
            *unused = make(inet::family_of(like.ip()), beside)?;
            self.anchor = self.anchor.take().or_else(|| unused.pop());
        }
        unused.pop().ok_or(libc::EPROTO)
    }

    fn connect(
        &mut self,
        make: Make<'_>,
        own: SocketAddr,
        other: SocketAddr,
    ) -> Result<(OwnedFd, OwnedFd), i32> {
        let (listener, end) = (self.socket(make, own)?, self.socket(make, own)?);
        inet::listen_at(&listener, own).map_err(errno)?;
        inet::connect_as(&end, other, own, CONNECT_LIMIT).map_err(errno)?;
        // Somebody else may have found the listener, or the port may have been taken.
        let program = inet::accept(&listener).map_err(errno)?;
        if inet::peer_address(&program).map_err(errno)? != other {
            return Err(libc::EADDRINUSE);
        }
        Ok((program, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_sys::namespace;
    use dvs_sys::netlink::{Netlink, route};
    use std::io::{Read, Write};
    use std::net::TcpStream;

    /// As the launcher does it, by a thread.
    fn make(family: i32, beside: Option<BorrowedFd<'_>>) -> Result<Vec<OwnedFd>, i32> {
        let inside = || {
            if let Some(beside) = beside {
                namespace::enter(
                    dvs_sys::listener::namespace_of(&beside)?.as_fd(),
                    libc::CLONE_NEWNET,
                )?;
            } else {
                namespace::unshare(libc::CLONE_NEWNET)?;
                namespace::loopback_up()?;
                for ipv6 in [false, true] {
                    route::add_all_local(
                        &Netlink::open(libc::NETLINK_ROUTE)?,
                        libc::RT_TABLE_LOCAL.into(),
                        ipv6,
                    )?;
                }
            }
            (0..3).map(|_| inet::new_socket(family, libc::SOCK_STREAM)).collect::<Result<_, _>>()
        };
        std::thread::scope(|scope| scope.spawn(inside).join().unwrap()).map_err(errno)
    }

    #[test]
    fn connections_have_any_addresses_and_none_is_in_the_way_of_another() {
        if dvs_sys::process::effective_ids().0 != 0 {
            eprintln!("SKIPPED: a network namespace needs root");
            return;
        }
        let mut apart = Apart::default();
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
            let (program, end) = apart.pair(&make, address(own), address(other)).unwrap();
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
