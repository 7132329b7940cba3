//! The way in for programs of other containers: to them every port is a published one.

use super::{Back, Flow, Publisher, WayIn};
use crate::messages::Protocol;
use crate::outside::neighbours::{Dial, ipv6_of, record};
use crate::outside::packet::MAX_DATAGRAM;
use dvs_sys::descriptor::{SocketKind, shut_down, socket_pair};
use std::collections::HashMap;
use std::io::IoSlice;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// This end of a neighbour's flow of datagrams. The flow ends when the table of clients forgets it.
pub(super) struct Records(Arc<OwnedFd>);

impl Records {
    pub(super) fn send(&self, data: &[u8]) {
        // Datagrams may be lost.
        let _ = dvs_sys::socket::send_now(&self.0, &[IoSlice::new(&record(data))]);
    }
}

impl Drop for Records {
    fn drop(&mut self) {
        shut_down(self.0.as_fd());
    }
}

impl Publisher {
    /// Connects to a program in the name of a neighbour's, which it sees at `client`, or at the address of IPv6 that
    /// belongs to that. As at a published port, who comes by IPv6 is taken by a program of IPv4 if there is no other.
    ///
    /// # Errors
    /// errno; `ECONNREFUSED`: nobody listens.
    pub fn connect_for(self: &Arc<Self>, dial: Dial, client: Ipv4Addr) -> Result<TcpStream, i32> {
        let by_ipv6 = ipv6_of(client).filter(|_| dial.ipv6);
        match by_ipv6.map(|client| self.connect_as(dial, client.into())) {
            Some(Ok(connected)) => Ok(connected),
            _ => self.connect_as(dial, client.into()),
        }
    }

    fn connect_as(self: &Arc<Self>, dial: Dial, client: IpAddr) -> Result<TcpStream, i32> {
        let (port, client) = (dial.to.port(), (client, dial.from));
        if dial.protocol == Protocol::Tcp {
            return match self.way_in(port, client)? {
                WayIn::Here(program) => Ok(program.into()),
                WayIn::There(opening) => opening.as_stream(Protocol::Tcp),
            };
        }
        self.member.taker(Protocol::Udp, port, client.0).ok_or(libc::ECONNREFUSED)?;
        let (ours, theirs) = socket_pair(SocketKind::Sequenced).map_err(|error| error.errno)?;
        let publisher = Arc::clone(self);
        let thread = std::thread::Builder::new().name("net-neighbour".into());
        thread
            .spawn(move || publisher.take_records((port, client), &Arc::new(ours)))
            .map_err(|_| libc::EAGAIN)?;
        Ok(theirs.into())
    }

    fn take_records(&self, flow: Flow, socket: &Arc<OwnedFd>) {
        let first = Arc::new(Records(Arc::clone(socket)));
        let (listed, mut first) = (Arc::downgrade(&first), Some(first));
        let (mut buffer, mut takers) = (vec![0; MAX_DATAGRAM + 1], HashMap::new());
        while let Ok(length @ 1..) = dvs_sys::pipe::read(socket, &mut buffer)
            && let Some(records) = first.take().or_else(|| listed.upgrade())
            && !self.is_stopped()
        {
            self.datagram(flow, Back::Neighbour(records), &buffer[1..length], &mut takers);
        }
        shut_down(socket.as_fd());
    }
}
