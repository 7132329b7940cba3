//! A connection between the other node's side and this one's.

use super::flow::WINDOW;
use super::messages::{Note, Other, StreamId, encode};
use super::sharing::Borrower;
use super::{Sharing, State, Streams};
use crate::messages::Protocol;
use dvs_sys::descriptor::{SocketKind, socket_pair};
use dvs_sys::error::SysError;
use dvs_sys::inet::SocketInfo;
use dvs_sys::poll::Epoll;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// How long a connection over the host's loopback may take.
const PAIR_LIMIT: Duration = Duration::from_secs(1);
/// Size of each buffer of such a pair. Autotuning would grow one to 32 MiB, all of which a moving home has to carry.
const PAIR_BUFFER: i32 = 1 << 20;

/// A connection that another node has made and that waits for its end here. Dropped, it is given up.
pub struct Opening {
    pub(super) streams: Arc<Streams>,
    pub(super) id: StreamId,
    pub(super) peer: u16,
    /// Who is at the other end.
    pub other: Other,
    /// Its end here leads out of the container.
    pub(super) outward: bool,
    pub(super) taken: bool,
}

impl Opening {
    /// Gives the connection its end here; `program`: whose it is, by its pid outside, or 0.
    ///
    /// # Errors
    /// errno.
    pub fn attach(self, socket: OwnedFd, program: u32) -> Result<(), i32> {
        self.begin(socket, program, State::default())
    }

    /// The same for a socket of TCP that was lent, of which a program gets `stand_in`.
    ///
    /// # Errors
    /// errno.
    pub fn attach_tcp(self, socket: OwnedFd, stand_in: &OwnedFd) -> Result<(), i32> {
        let borrower = watch_for_close(stand_in).map_err(|error| error.errno)?;
        self.begin(socket, 0, State { borrower, ..State::default() })
    }

    /// The same for any connection from [`Streams::lend_shared`].
    ///
    /// # Errors
    /// errno.
    pub fn attach_stand_in(self, socket: OwnedFd, stand_in: &OwnedFd) -> Result<(), i32> {
        let state = || -> Result<State, SysError> {
            let mut state = State { borrower: watch_for_close(stand_in)?, ..State::default() };
            if self.streams.monitor.is_enabled() {
                let inode = dvs_sys::stat::fstat(stand_in)?.inode;
                let duplicate = dvs_sys::descriptor::duplicate(stand_in.as_fd(), 0)?;
                state.sharing = Sharing::Borrower(Borrower::new(inode, duplicate));
            }
            Ok(state)
        };
        let state = state().map_err(|error| error.errno)?;
        self.begin(socket, 0, state)
    }

    fn begin(mut self, socket: OwnedFd, program: u32, mut state: State) -> Result<(), i32> {
        // The other end has its socket, and room for a window.
        let _ = state.flow.granted(WINDOW);
        let end = self.streams.enter(self.id, self.peer, (socket, program), state)?;
        self.taken = true;
        if self.outward {
            end.lead_outward();
        }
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
        let pair = match protocol {
            // A host without a loopback shows a reset as an end.
            Protocol::Tcp => tcp_pair().or_else(|_| socket_pair(SocketKind::Stream)),
            Protocol::Udp => socket_pair(SocketKind::Sequenced),
        };
        let (ours, theirs) = pair.map_err(|error| error.errno)?;
        self.attach(theirs, 0)?;
        // What is done with it works with every kind of stream.
        Ok(ours.into())
    }
}

/// Watches a TCP socket without keeping it open. A Unix socket needs no watch.
fn watch_for_close(stand_in: &OwnedFd) -> Result<Option<Epoll>, SysError> {
    if SocketInfo::of(stand_in)?.family == libc::AF_UNIX {
        return Ok(None);
    }
    let watch = Epoll::new()?;
    watch.add(stand_in, libc::EPOLLOUT as u32, 0)?;
    Ok(Some(watch))
}

/// Two connected sockets which, unlike those of unix, can be reset.
pub(crate) fn tcp_pair() -> std::io::Result<(OwnedFd, OwnedFd)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let one = TcpStream::connect_timeout(&listener.local_addr()?, PAIR_LIMIT)?;
    let (other, peer) = listener.accept()?;
    // Somebody else of the host was quicker.
    if peer != one.local_addr()? {
        return Err(std::io::ErrorKind::AddrInUse.into());
    }
    for end in [&one, &other] {
        end.set_nodelay(true)?;
        dvs_sys::socket::reset_at_close(end);
        dvs_sys::socket::set_buffers(end, [PAIR_BUFFER; 2])?;
    }
    Ok((one.into(), other.into()))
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
