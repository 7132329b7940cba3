//! Rules for an end of a TCP connection that has moved to another node.
//!
//! They name the connection by its addresses and come before the marks, so the other end follows without
//! anybody touching its socket: that may belong to any process, or still wait to be accepted.

use super::{ipv6, table_from};
use dvs_sys::netlink::route::{BLACKHOLE, Rule, bits};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// One end of a TCP connection, with the addresses that its packets carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct End {
    /// Its address.
    pub own: SocketAddr,
    /// The other end's.
    pub peer: SocketAddr,
}

impl End {
    /// From the names of a socket, which may be IPv4 addresses written as IPv6.
    #[must_use]
    pub fn new(own: SocketAddr, peer: SocketAddr) -> End {
        let plain = |name: SocketAddr| SocketAddr::new(name.ip().to_canonical(), name.port());
        End { own: plain(own), peer: plain(peer) }
    }

    /// The other end of its connection.
    #[must_use]
    pub fn other(self) -> End {
        End { own: self.peer, peer: self.own }
    }

    /// The rule that leads packets for it from the node `here` to its own.
    #[must_use]
    pub fn way(self, here: u16, node: u16) -> Rule {
        self.addressed(Rule::new(4, table_from(here, node)))
    }

    /// The rule that drops what is sent in its name: by the socket that it has left, and by a kernel that
    /// answers a late packet with a reset.
    #[must_use]
    pub fn silence(self) -> Rule {
        self.other().addressed(Rule::new(3, BLACKHOLE))
    }

    fn addressed(self, rule: Rule) -> Rule {
        let rule = Rule {
            protocol: Some(libc::IPPROTO_TCP as u8),
            from_port: Some(self.peer.port()),
            ports: Some((self.own.port(), self.own.port())),
            ipv6: self.own.is_ipv6(),
            from: Some(self.peer.ip()),
            to: Some((self.own.ip(), bits(self.own.ip()))),
            ..rule
        };
        let localhost = self.own.ip().is_loopback() || self.peer.ip().is_loopback();
        if rule.ipv6 && localhost { ipv6::rule(rule) } else { rule }
    }
}
