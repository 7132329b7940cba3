//! A connection between the other node's side and this one's.

use super::Streams;
use super::flow::{Flow, WINDOW};
use super::messages::{Note, Other, StreamId, encode};
use crate::messages::Protocol;
use dvs_sys::descriptor::{SocketKind, socket_pair};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A connection that another node has made and that waits for its end here. Dropped, it is given up.
pub struct Opening {
    pub(super) streams: Arc<Streams>,
    pub(super) id: StreamId,
    pub(super) peer: u16,
    /// Who is at the other end.
    pub other: Other,
    pub(super) taken: bool,
}

impl Opening {
    /// Gives the connection its end here; `program`: whose it is, by its pid outside, or 0.
    ///
    /// # Errors
    /// errno.
    pub fn attach(mut self, socket: OwnedFd, program: u32) -> Result<(), i32> {
        let mut flow = Flow::default();
        // The other end has its socket, and room for a window.
        let _ = flow.granted(WINDOW);
        let end = self.streams.enter(self.id, self.peer, (socket, program), flow)?;
        self.taken = true;
        let room = u32::try_from(WINDOW).unwrap_or(u32::MAX);
        self.streams.post(self.peer, encode(self.id, Note::Room(room)));
        self.streams.pump(&end, end.state());
        Ok(())
    }
}

impl Opening {
    /// Gives back what was lent, as a closing does: the socket is not reset.
    pub fn decline(mut self) {
        self.taken = true;
        self.streams.post(self.peer, encode(self.id, Note::Over(false)));
    }

    /// The connection as a socket of this process; for UDP one of records.
    ///
    /// # Errors
    /// errno.
    pub fn as_stream(self, protocol: Protocol) -> Result<TcpStream, i32> {
        let kind = match protocol {
            Protocol::Tcp => SocketKind::Stream,
            Protocol::Udp => SocketKind::Sequenced,
        };
        let (ours, theirs) = socket_pair(kind).map_err(|error| error.errno)?;
        self.attach(theirs, 0)?;
        // What is done with it works with every kind of stream.
        Ok(ours.into())
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if !self.taken {
            self.streams.post(self.peer, encode(self.id, Note::Over(true)));
        }
    }
}

impl std::fmt::Debug for Opening {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Opening").field("id", &self.id).finish_non_exhaustive()
    }
}
