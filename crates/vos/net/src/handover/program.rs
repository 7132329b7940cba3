//! The program's end of a connection, before and after the move.

use super::parking::MAX_TRANSIT;
use crate::lending::plain;
use crate::member::Member;
use crate::member::migration::SocketSettings;
use dvs_container::network::CLIENTS_MARK;
use dvs_container::network::moved::End;
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::error::{Result, SysError};
use dvs_sys::{inet, listener, repair, socket};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long all connections together may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Shuts the sockets of a frozen program down, whose outer sockets are parked, and reads each to its end. `None` for a
/// connection that has failed.
#[must_use]
pub fn drain(sockets: &[&OwnedFd]) -> Vec<Option<Vec<u8>>> {
    sockets.iter().for_each(socket::end_writing);
    let (mut unread, mut buffer) = (vec![Some(Vec::new()); sockets.len()], vec![0; 128 << 10]);
    let (mut open, mut progress) = (Vec::from_iter(0..sockets.len()), Instant::now());
    while !open.is_empty() && progress.elapsed() < STALL_TIMEOUT {
        open.retain(|index| {
            let Some(bytes) = &mut unread[*index] else { return false };
            match socket::receive_now(sockets[*index], &mut buffer) {
                // A relay that has failed would leave the program's last bytes undelivered.
                Ok(read) if read.length == 0 => socket::unsent(sockets[*index]) > Some(0),
                Ok(read) if bytes.len() < MAX_TRANSIT => {
                    bytes.extend_from_slice(&buffer[..read.length]);
                    progress = Instant::now();
                    true
                }
                Err(error) if error.errno == libc::EAGAIN => true,
                Ok(_) => reset(&mut unread[*index], &"over 64 MiB are in transit"),
                Err(error) => reset(&mut unread[*index], &error),
            }
        });
        // An acknowledgement wakes nobody, so this looks again after a millisecond.
        let awaited = open.iter().map(|index| sockets[*index].as_fd());
        let mut waits =
            Vec::from_iter(awaited.filter(|it| !socket::is_at_end(it)).map(Poll::readable));
        if !open.is_empty() {
            let _ = poll(&mut waits, Some(1));
        }
    }
    for index in open {
        reset(&mut unread[index], &"its bytes in transit timed out");
    }
    unread
}

/// Discards a connection's bytes and logs why. Returns false, as it is no longer open.
fn reset(unread: &mut Option<Vec<u8>>, cause: &dyn std::fmt::Display) -> bool {
    log::warn!("the move resets a connection: {cause}");
    *unread = None;
    false
}

/// One end of a connection on which nothing has been sent.
fn idle_end(own: SocketAddr, peer: SocketAddr, buffers: [u32; 2]) -> repair::Image {
    const WINDOW: u32 = 0xffff;
    const SCALE: u32 = 10;
    repair::Image {
        own,
        peer,
        received: Vec::new(),
        written: Vec::new(),
        unsent: 0,
        next: [1, 1],
        buffers,
        window: [1, WINDOW, WINDOW, WINDOW, 1],
        // The segment size, selective acknowledgements and the window scales.
        options: vec![[2, 32_767], [4, 0], [3, SCALE | SCALE << 16]],
        timestamp: 0,
    }
}

impl Member {
    /// Connects an unused socket as `[own, peer]`, to a new socket of this node. Returns that one.
    ///
    /// # Errors
    /// As [`repair::restore`].
    pub fn reconnect(
        &self,
        program: &OwnedFd,
        settings: &SocketSettings,
        [own, peer]: [SocketAddr; 2],
    ) -> Result<OwnedFd> {
        let inner = self.socket(inet::family_of(plain(peer).ip()));
        let inner = inner.map_err(|errno| SysError::new("socket", errno))?;
        settings.apply(program)?;
        inet::make_transparent(&inner)?;
        let restore = |socket: &OwnedFd, own, peer| -> Result<repair::Image> {
            let [send, receive] = socket::buffers(socket)?.map(i32::cast_unsigned);
            let image = idle_end(own, peer, [receive, send]);
            inet::set_mark(socket, CLIENTS_MARK)?;
            repair::restore_silently(socket, &image).map(|()| image)
        };
        let images = [restore(program, own, peer)?, restore(&inner, plain(peer), plain(own))?];
        repair::finish_restore(program, &images[0])?;
        repair::finish_restore(&inner, &images[1])?;
        // The socket has the peer's port, on which a program may want to listen. Leaving repair mode clears the option.
        inet::allow_address_reuse(&inner)?;
        socket::reset_at_close(&inner);
        Ok(inner)
    }

    /// Relays the result of [`Member::reconnect`] to a parked socket. The program first gets its `unread` bytes.
    ///
    /// # Errors
    /// There is no room for another connection.
    pub fn rejoin(&self, inner: OwnedFd, outer: TcpStream, unread: Vec<u8>) -> std::io::Result<()> {
        self.connections.relays.start_after(unread, [inner.into(), outer], true)
    }

    /// Whether a connection's packets pass only through the kernel, so that it outlives the container's switch.
    #[must_use]
    pub fn is_switchless(&self, socket: &OwnedFd) -> bool {
        let end = || {
            Some(End::new(
                plain(inet::local_address(socket).ok()?),
                plain(listener::last_peer(socket).ok()?),
            ))
        };
        inet::mark(socket) == Ok(CLIENTS_MARK)
            && end().is_some_and(|it| !self.moved().flows.concerns(it))
    }
}
