//! Several processes behind one listening address, each with links of its own.
//!
//! A node with a [`NodeConfig::route`](crate::NodeConfig::route) begins each connection that it makes with that
//! number. The node that listens at the other end reads nothing more and gives the socket to its router, which passes
//! it to the process that has the same number. From then on the listener has no part in the connection.
//!
//! The number grants nothing: who takes the socket checks credentials and handshake as if it had accepted it.

use dvs_sys::descriptor;
use std::io::{Read, Result, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// What such a connection begins with: neither a record of TLS nor a frame does.
const MARK: [u8; 4] = *b"DVSR";

/// Passes a connection on by its number; false: nobody has that number.
pub(crate) type Router = Box<dyn Fn(u64, Accepted) -> bool + Send + Sync>;

/// A connection of which nothing is known yet.
#[derive(Debug)]
pub enum Accepted {
    /// From this machine.
    Unix(UnixStream),
    /// From another host.
    Tcp(TcpStream),
}

impl Accepted {
    /// Takes the number that it begins with; nothing is taken from one that has none.
    pub(crate) fn route(&mut self, patience: Duration) -> Result<Option<u64>> {
        match self {
            Accepted::Unix(stream) => {
                stream.set_read_timeout(Some(patience)).and_then(|()| take(stream))
            }
            Accepted::Tcp(stream) => {
                stream.set_read_timeout(Some(patience)).and_then(|()| take(stream))
            }
        }
    }
}

impl AsFd for Accepted {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Accepted::Unix(stream) => stream.as_fd(),
            Accepted::Tcp(stream) => stream.as_fd(),
        }
    }
}

fn take(stream: &mut (impl Read + AsFd)) -> Result<Option<u64>> {
    let (mut mark, mut number) = ([0; MARK.len()], [0; 8]);
    descriptor::receive(stream.as_fd(), &mut mark, 0, descriptor::PEEK_WHOLE)?;
    if mark != MARK {
        return Ok(None);
    }
    stream.read_exact(&mut mark)?;
    stream.read_exact(&mut number)?;
    Ok(Some(u64::from_le_bytes(number)))
}

/// Begins a connection with a number, if there is one.
pub(crate) fn announce(mut stream: impl Write, route: Option<u64>) -> Result<()> {
    route.map_or(Ok(()), |number| stream.write_all(&route_preface(number)))
}

/// The first bytes of a connection that is meant for the listener's router.
#[must_use]
pub fn route_preface(number: u64) -> Vec<u8> {
    [&MARK[..], &number.to_le_bytes()].concat()
}
