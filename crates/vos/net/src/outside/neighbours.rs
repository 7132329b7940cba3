//! Other containers that share a named network with this one. Each is seen at an address of its own, and found by
//! its names; to its programs this one's are clients from outside.
//!
//! Its address of IPv6 is that of IPv4 behind the prefix for local translation (RFC 8215). Beside a unique local address
//! glibc would prefer IPv6, and programs would meet clients from addresses that their settings do not name.
//!
//! A flow of datagrams is a connection, too, on its way between the two: of records (`SOCK_SEQPACKET`), each a
//! datagram after one byte, since an empty record would look like the end.

use crate::member::Member;
use crate::messages::Protocol;
use dvs_sys::descriptor::{SocketKind, socket_pair};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Most questions about neighbours that wait for their answers; what would need another one is lost.
const MAX_QUESTIONS: usize = 128;
/// 64:ff9b:1::/96.
const PREFIX: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 1, 0, 0, 0, 0, 0);

/// What a program wants of a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dial {
    /// A connection, or a flow of datagrams.
    pub protocol: Protocol,
    /// The neighbour's address and port.
    pub to: SocketAddrV4,
    /// The program's own port.
    pub from: u16,
    /// The program speaks IPv6.
    pub ipv6: bool,
}

impl Dial {
    /// For what a port sends to an address, if that is a neighbour's.
    fn of(protocol: Protocol, (from, to): (u16, SocketAddr)) -> Option<Dial> {
        let address = match to.ip() {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) => {
                let last = Ipv4Addr::from_bits(address.to_bits() as u32);
                (ipv6_of(last) == Some(address)).then_some(last)?
            }
        };
        let ipv6 = to.is_ipv6();
        number_of(address).map(|_| Dial {
            protocol,
            to: SocketAddrV4::new(address, to.port()),
            from,
            ipv6,
        })
    }
}

/// A datagram as a record.
pub(crate) fn record(data: &[u8]) -> Vec<u8> {
    [&[0], data].concat()
}

/// The containers that one container may speak with.
pub trait Neighbours: Send + Sync {
    /// Where the container of this name is seen.
    fn find(&self, name: &str) -> Option<Ipv4Addr>;
    /// Connects to a program of one.
    ///
    /// # Errors
    /// `ECONNREFUSED`: nobody listens there; `EHOSTUNREACH`: there is no such neighbour.
    fn connect(&self, dial: Dial) -> std::io::Result<TcpStream>;
}

/// The address of a neighbour, of which there are as many as numbers.
#[must_use]
pub fn address_of(number: u16) -> Ipv4Addr {
    let [high, low] = number.to_be_bytes();
    Ipv4Addr::new(10, 78, high, low)
}

/// The other address of the neighbour that has this one.
#[must_use]
pub fn ipv6_of(address: Ipv4Addr) -> Option<Ipv6Addr> {
    number_of(address)
        .map(|_| Ipv6Addr::from_bits(PREFIX.to_bits() | u128::from(address.to_bits())))
}

/// The number of the neighbour that has an address.
#[must_use]
pub fn number_of(address: Ipv4Addr) -> Option<u16> {
    match address.octets() {
        [10, 78, high, low] => Some(u16::from_be_bytes([high, low])),
        _ => None,
    }
}

impl Member {
    /// The container shares networks with others from now on.
    pub fn meet(&self, neighbours: Arc<dyn Neighbours>) {
        let _ = self.neighbours.set(neighbours);
    }

    /// Where the neighbour of this name is seen.
    #[must_use]
    pub fn find_neighbour(&self, name: &str) -> Option<Ipv4Addr> {
        self.neighbours.get()?.find(name)
    }

    /// Connects to a program of a neighbour, for one of another node.
    ///
    /// # Errors
    /// errno.
    pub fn connect_neighbour(&self, dial: Dial) -> Result<OwnedFd, i32> {
        let connected = self.neighbours.get().ok_or(libc::EHOSTUNREACH)?.connect(dial);
        connected.map(OwnedFd::from).map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
    }

    /// Begins a flow of datagrams: its records can be written at once. It ends if there is no such neighbour.
    pub(super) fn flow_to_neighbour(self: &Arc<Self>, dial: Dial) -> std::io::Result<OwnedFd> {
        let (ours, theirs) = socket_pair(SocketKind::Sequenced)?;
        self.ask_aside(move |member| {
            let far = member.connect_neighbour(dial);
            let joined = far
                .map_err(std::io::Error::from_raw_os_error)
                .and_then(|far| member.join(theirs.into(), far.into()));
            if let Err(error) = joined {
                log::debug!("datagrams to {}: {error}", dial.to);
            }
        })?;
        Ok(ours)
    }

    /// Asks about neighbours on a thread of its own: the switch must not wait for other nodes.
    pub(super) fn ask_aside(
        self: &Arc<Self>,
        ask: impl FnOnce(&Arc<Member>) + Send + 'static,
    ) -> std::io::Result<()> {
        let done = |member: &Member| member.questions.fetch_sub(1, Ordering::Relaxed);
        let member = Arc::clone(self);
        let spawned = if self.questions.fetch_add(1, Ordering::Relaxed) < MAX_QUESTIONS {
            std::thread::Builder::new().name("net-neighbour".into()).spawn(move || {
                ask(&member);
                done(&member);
            })
        } else {
            Err(std::io::Error::from_raw_os_error(libc::ENOBUFS))
        };
        spawned.map(drop).inspect_err(|_| {
            done(self);
        })
    }

    /// The neighbours and what a port wants of them, if the address is one of theirs. Without a named network it is any
    /// host's.
    pub(crate) fn neighbours_at(
        &self,
        protocol: Protocol,
        flow: (u16, SocketAddr),
    ) -> Option<(&Arc<dyn Neighbours>, Dial)> {
        self.neighbours.get().zip(Dial::of(protocol, flow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_numbers_are_the_same() {
        for number in [0, 1, 255, 256, u16::MAX] {
            assert_eq!(number_of(address_of(number)), Some(number));
        }
        assert_eq!(number_of(Ipv4Addr::new(10, 77, 0, 1)), None);
    }

    #[test]
    fn a_neighbour_is_dialled_by_both_of_its_addresses_and_no_other() {
        let dial = |to: &str| Dial::of(Protocol::Tcp, (5, to.parse().unwrap()));
        let four = dial("10.78.1.2:80").unwrap();
        assert!(!four.ipv6);
        assert_eq!(dial("[64:ff9b:1::a4e:102]:80"), Some(Dial { ipv6: true, ..four }));
        for other in ["10.79.1.2:80", "[64:ff9b:1::a4f:102]:80", "[64:ff9b::a4e:102]:80"] {
            assert_eq!(dial(other), None, "{other}");
        }
    }
}
