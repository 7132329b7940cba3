//! The member's part for sockets of UDP that several nodes have ([`crate::lending`]).

use super::{Member, Sockets};
use crate::messages::{Answer, Ask, Binding};
use crate::outside::packet::datagram_to;
use crate::switch::frame::is_own;
use dvs_container::network::address_for;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

impl Member {
    /// What a socket has claimed, as long as it is known to exist.
    pub(crate) fn binding_of(&self, socket: u64) -> Option<Binding> {
        self.claims.lock().unwrap().by_socket.get(&socket).map(|claim| claim.binding)
    }

    /// Claims the port of a bound socket beside whoever has it; datagrams come here from now on.
    pub(crate) fn share(&self, socket: u64, binding: Binding) -> Result<(), i32> {
        self.watch(&binding);
        self.claims.lock().unwrap().set(socket, binding).settling += 1;
        let granted = self.ask(&Ask::Share { socket, binding }) == Ok(Answer::Done);
        self.settled(socket, granted);
        if granted { Ok(()) } else { Err(libc::ENOBUFS) }
    }

    /// Lets a socket's datagrams go to the next node that takes them, if there is one.
    pub(crate) fn give_way(&self, socket: u64) -> Option<u16> {
        let Ok(Answer::At(node)) = self.ask(&Ask::GiveWay { socket }) else { return None };
        node.filter(|node| *node != self.here() && !self.wire.is_lost(*node))
    }

    /// Sends a datagram that a socket here has got to a node's twin of it, in its sender's name.
    pub(crate) fn send_again(&self, node: u16, (from, own): (SocketAddr, SocketAddr), data: &[u8]) {
        if !is_own(from.ip()) {
            return self.send_outsiders(node, (own.port(), (from.ip(), from.port())), data);
        }
        // Which address it was sent to is not known where the socket takes all.
        let to = match from.ip() {
            _ if !own.ip().is_unspecified() => own.ip(),
            IpAddr::V4(sender) if sender.is_loopback() => Ipv4Addr::LOCALHOST.into(),
            sender if sender.is_loopback() => sender,
            sender => address_for(sender),
        };
        let Some(mut frame) = datagram_to(node, from, SocketAddr::new(to, own.port()), data) else {
            return;
        };
        if node == self.here() {
            crate::switch::frame::address_for_device(&mut frame);
            self.give(&frame);
        } else {
            self.forward(node, &mut frame);
        }
    }
}
