//! Keeps a container's TCP connections to the outside open while its home moves.
//!
//! The outer socket of such a connection has its host's address and cannot move. It is *parked* at that host's daemon.
//! Whatever relays it gets one end of a socket pair in its place, and both directions are then shut down, so that all
//! bytes in transit reach the frozen program's socket or the daemon. At the new home the program gets a new socket with
//! the same addresses, which is relayed to the parked one.

mod parking;
mod program;

pub use parking::Parking;
pub use program::drain;

use crate::lending::plain;
use dvs_sys::descriptor::{self, SocketKind};
use dvs_sys::{inet, socket};
use serde::{Deserialize, Serialize};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};

/// Names one connection during one move.
pub type Token = u64;

/// Identifies a connected TCP socket on its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketKey {
    /// The cookie of its network namespace.
    network: u64,
    own: SocketAddr,
    peer: SocketAddr,
}

impl SocketKey {
    /// `None` unless it is a connected Internet socket.
    pub fn of(socket: &impl AsFd) -> Option<SocketKey> {
        let (own, peer) = (inet::local_address(socket).ok()?, inet::peer_address(socket).ok()?);
        Some(SocketKey {
            network: inet::network_of(socket).ok()?,
            own: plain(own),
            peer: plain(peer),
        })
    }

    /// Whether these are the ends of one connection. Each node of a container has a network namespace of its own.
    pub(crate) fn faces(&self, other: &SocketKey, in_any_namespace: bool) -> bool {
        (self.own, self.peer) == (other.peer, other.own)
            && (in_any_namespace || self.network == other.network)
    }
}

/// What has become of a connection's outer socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Nothing here relays the connection.
    Unknown,
    /// It could not be parked.
    Lost,
    /// It is parked at this node.
    Parked(u16),
}

impl Outcome {
    /// Tries `other` if the connection is unknown.
    #[must_use]
    pub fn or_else(self, other: impl FnOnce() -> Outcome) -> Outcome {
        if self == Outcome::Unknown { other() } else { self }
    }
}

/// A node's daemon.
pub trait Daemon: Send + Sync {
    /// Parks an outer socket. `rest` delivers the bytes that it has yet to send.
    fn park(&self, token: Token, outer: OwnedFd, rest: Option<OwnedFd>) -> Outcome;
    /// Has the connection of this socket parked at another daemon, if this one relays it there.
    fn divert(&self, token: Token, socket: SocketKey) -> Outcome;
    /// A connection to the socket that is parked at a node.
    ///
    /// # Errors
    /// The node is lost, or no longer has the socket.
    fn resume(&self, node: u16, token: Token) -> std::io::Result<TcpStream>;
}

/// Gives a relay's descriptor one end of a new pair, which reads end of file. Returns its former socket, and the other
/// end.
pub(crate) fn exchange(relayed: &impl AsFd) -> std::io::Result<(OwnedFd, OwnedFd)> {
    let outer = relayed.as_fd().try_clone_to_owned()?;
    let (replacement, rest) = descriptor::socket_pair(SocketKind::Stream)?;
    socket::end_writing(&rest);
    socket::reset_at_close(&outer);
    descriptor::replace(relayed.as_fd(), replacement.as_fd())?;
    Ok((outer, rest))
}

#[cfg(test)]
mod tests;
