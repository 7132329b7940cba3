//! Connections that look like those of another node, for programs that were passed a socket.
//!
//! Addresses and ports must be the true ones. In the container's own network they may be taken: by the
//! program at the other end, if that is of this node, or by a server of the same port. So the two sockets are
//! made in a network namespace apart, where every address is local and nobody else is.

use super::{CONNECT_LIMIT, Ground, Lending, errno};
use dvs_sys::inet;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::PoisonError;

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
        match apart.pair(&*self.ground, own, other) {
            // There is such a connection, or its other side: both ends were passed to here.
            Err(libc::EADDRINUSE | libc::EADDRNOTAVAIL) => {
                *apart = Apart::default();
                apart.pair(&*self.ground, own, other)
            }
            made => made,
        }
    }
}

impl Apart {
    fn socket(&mut self, ground: &dyn Ground, like: SocketAddr) -> Result<OwnedFd, i32> {
        let unused = &mut self.unused[usize::from(like.is_ipv6())];
        if unused.is_empty() {
            let beside = self.anchor.as_ref().map(AsFd::as_fd);
            *unused = ground.apart(inet::family_of(like.ip()), beside)?;
            self.anchor = self.anchor.take().or_else(|| unused.pop());
        }
        unused.pop().ok_or(libc::EPROTO)
    }

    fn pair(
        &mut self,
        ground: &dyn Ground,
        own: SocketAddr,
        other: SocketAddr,
    ) -> Result<(OwnedFd, OwnedFd), i32> {
        let (listener, end) = (self.socket(ground, own)?, self.socket(ground, own)?);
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
