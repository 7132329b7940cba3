//! A daemon holds the outer sockets of moving containers, and carries them over its streams to the other daemons.

use super::Neighbourhood;
use dvs_net::handover::{Daemon, Outcome, SocketKey, Token};
use dvs_net::messages::Protocol;
use dvs_net::streams::messages::Target;
use std::net::TcpStream;
use std::os::fd::OwnedFd;

impl Neighbourhood {
    /// How many connections of containers that have moved away enter at this node.
    pub fn relayed_connections(&self) -> usize {
        self.parking.count() + self.homes.get().map_or(0, |homes| homes.streams.resumed())
    }
}

impl Daemon for Neighbourhood {
    fn park(&self, token: Token, outer: OwnedFd, rest: Option<OwnedFd>) -> Outcome {
        let homes = self.homes.get().filter(|_| self.parking.park(token, outer, rest));
        homes.map_or(Outcome::Lost, |homes| Outcome::Parked(homes.node))
    }

    fn divert(&self, token: Token, socket: SocketKey) -> Outcome {
        self.homes.get().map_or(Outcome::Unknown, |it| it.streams.divert(token, socket, false))
    }

    fn resume(&self, node: u16, token: Token) -> std::io::Result<TcpStream> {
        let resumed = match self.homes.get().filter(|homes| homes.node != node) {
            Some(homes) => homes
                .streams
                .open(node, Target::Parked(token))
                .and_then(|it| it.as_stream(Protocol::Tcp)),
            None => self.parking.take(token).map(TcpStream::from),
        };
        resumed.map_err(std::io::Error::from_raw_os_error)
    }
}
