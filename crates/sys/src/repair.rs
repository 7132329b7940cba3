//! An established TCP connection, taken out of one socket and put into another without a word to its peer
//! (`TCP_REPAIR`; the order of the steps is that of CRIU's libsoccr).
//!
//! Both need `CAP_NET_ADMIN` over the socket's namespace. The caller sees to it that no packet of the old
//! socket leaves once it is dumped, and that none arrives for the new one before it is restored. Options that
//! a program has set are not part of the connection.

use crate::error::{Result, SysError, check};
use crate::inet::{self, Plain, get, set};
use libc::{IPPROTO_TCP, SOL_SOCKET};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};

const NO_QUEUE: i32 = 0;
const RECEIVE_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
/// In [`closed_halves`]: reading has ended, by a shutdown or by [`FIN`].
pub const READING: u8 = 1;
/// In [`closed_halves`]: writing was shut down.
pub const WRITING: u8 = 2;
/// In [`closed_halves`]: the peer has sent its FIN.
pub const FIN: u8 = 4;
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const FIN_WAIT2: u8 = 5;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const CLOSING: u8 = 11;
/// The states in which the own FIN counts as one byte of the send queue.
const FIN_QUEUED: [u8; 3] = [FIN_WAIT1, LAST_ACK, CLOSING];
const SO_BUF_LOCK: i32 = 72;
/// The kind of that option in a TCP header.
const SEGMENT_SIZE: u32 = 2;
/// The most that `TCP_MAXSEG` takes.
const MAX_SEGMENT: u32 = 32_767;
/// How often a dump begins again because a late packet has changed the socket.
const MAX_ATTEMPTS: usize = 16;
/// Bytes put into a queue at once: the kernel makes one buffer of them.
const PIECE: usize = 32 << 10;

/// The state of one end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Its address.
    pub own: SocketAddr,
    /// The other end's.
    pub peer: SocketAddr,
    /// Bytes that have arrived and were not read.
    pub received: Vec<u8>,
    /// Bytes that were written and are not acknowledged.
    pub written: Vec<u8>,
    /// How many of them, at their end, were never sent.
    pub unsent: usize,
    /// The sequence numbers after `received` and after `written`.
    pub next: [u32; 2],
    /// Sizes of the receive and the send buffer.
    pub buffers: [u32; 2],
    /// `struct tcp_repair_window`.
    pub window: [u32; 5],
    /// What the handshake has agreed on, as `struct tcp_repair_opt`.
    pub options: Vec<[u32; 2]>,
    /// The clock of its timestamps.
    pub timestamp: u32,
}

/// Reads a connection out of its socket, which can then be closed in silence, or [`resume`]d.
///
/// # Errors
/// `EPERM`; `ENOTCONN` if it is not established, or half closed; `EBUSY` if packets keep arriving.
pub fn dump(socket: &impl AsFd) -> Result<Image> {
    match dump_with_halves(socket)? {
        (image, 0) => Ok(image),
        _ => Err(SysError::new("TCP_REPAIR", libc::ENOTCONN)),
    }
}

/// Like [`dump`], also for a half-closed connection. Restore it as an open one, deliver the peer's [`FIN`] to it, and then
/// call [`close_halves`].
///
/// # Errors
/// See there.
pub fn dump_with_halves(socket: &impl AsFd) -> Result<(Image, u8)> {
    set_tcp(socket, libc::TCP_REPAIR, 1_i32)?;
    for _ in 0..MAX_ATTEMPTS {
        let before = (state(socket)?, lengths(socket)?);
        let halves = closed_halves(socket).ok_or(SysError::new("TCP_REPAIR", libc::ENOTCONN))?;
        let ([received, written, unsent], fin) = (before.1, FIN_QUEUED.contains(&before.0).into());
        let image =
            read(socket, [received, written.saturating_sub(fin), unsent.saturating_sub(fin)]);
        if (state(socket)?, lengths(socket)?) == before {
            let mut image = image?;
            // The restored socket sends its FIN again, with the same sequence number.
            image.next[1] = image.next[1].wrapping_sub((halves & WRITING != 0).into());
            // It also receives the peer's FIN again.
            if halves & FIN != 0 {
                image.next[0] = image.next[0].wrapping_sub(1);
                let (next, [.., window, announced]) = (image.next[0], &mut image.window);
                (*window, *announced) = (
                    window
                        .saturating_sub(
                            next.wrapping_sub(*announced).cast_signed().max(0).cast_unsigned(),
                        )
                        .max(1),
                    next,
                );
                image.window[0] = next;
            }
            return Ok((image, halves));
        }
    }
    Err(SysError::new("TCP_REPAIR", libc::EBUSY))
}

fn state(socket: &impl AsFd) -> Result<u8> {
    Ok(get::<[u8; 8]>(socket, IPPROTO_TCP, libc::TCP_INFO)?[0])
}

/// [`READING`], [`WRITING`] and [`FIN`] of a TCP connection. `None` if there is none yet, or none any more.
pub fn closed_halves(socket: &impl AsFd) -> Option<u8> {
    let halves = match state(socket).ok()? {
        ESTABLISHED => 0,
        CLOSE_WAIT => FIN,
        FIN_WAIT1 | FIN_WAIT2 => WRITING,
        LAST_ACK | CLOSING => WRITING | FIN,
        _ => return None,
    };
    let events = crate::poll::one(socket, libc::POLLRDHUP, Some(std::time::Duration::ZERO)).ok()?;
    Some(if events & libc::POLLRDHUP == 0 { halves } else { halves | READING })
}

/// Closes the halves of a restored connection.
pub fn close_halves(socket: &impl AsFd, halves: u8) {
    if halves & READING != 0 {
        crate::socket::end_reading(socket);
    }
    if halves & WRITING != 0 {
        crate::socket::end_writing(socket);
    }
}

/// Makes closing a socket send nothing to its peer.
///
/// # Errors
/// `EPERM`.
pub fn silence(socket: &impl AsFd) -> Result<()> {
    set_tcp(socket, libc::TCP_REPAIR, 1_i32)
}

/// Lets a socket go on that was dumped, or failed to be.
///
/// # Errors
/// `EPERM`.
pub fn resume(socket: &impl AsFd) -> Result<()> {
    set_tcp(socket, libc::TCP_REPAIR, 0_i32)?;
    // Leaving the repair mode clears it, and a server could not bind its port again.
    set(socket, (SOL_SOCKET, libc::SO_REUSEADDR), 1_i32, "setsockopt(SO_REUSEADDR)")
}

/// Puts a connection into an unused socket of the same family. If that fails it can be closed in silence.
///
/// # Errors
/// `EPERM`; `EADDRNOTAVAIL` where the connection exists; `EAGAIN`, `ENOMEM` if its queues are longer than
/// `net.core.wmem_max` or `rmem_max` and the caller is not the host's root.
pub fn restore(socket: &impl AsFd, image: &Image) -> Result<()> {
    restore_silently(socket, image)?;
    finish_restore(socket, image)
}

/// The first half of [`restore`], after which the socket exists but sends nothing.
///
/// # Errors
/// See there.
pub fn restore_silently(socket: &impl AsFd, image: &Image) -> Result<()> {
    set_tcp(socket, libc::TCP_REPAIR, 1_i32)?;
    for (queue, next, bytes) in [
        (RECEIVE_QUEUE, image.next[0], &image.received),
        (SEND_QUEUE, image.next[1], &image.written),
    ] {
        set_tcp(socket, libc::TCP_REPAIR_QUEUE, queue)?;
        set_tcp(socket, libc::TCP_QUEUE_SEQ, next.wrapping_sub(bytes.len() as u32))?;
    }
    // A queue may have been a little over its limit, and is packed differently now.
    set_buffers(socket, image.buffers.map(|size| size.saturating_mul(2).saturating_add(1 << 17)))?;
    inet::bind(socket, &inet::encode(image.own))?;
    // The size of segments is fixed by `connect`, before the options can be set: else it is 536.
    let agreed = image.options.iter().find(|[kind, _]| *kind == SEGMENT_SIZE);
    set_tcp(socket, libc::TCP_MAXSEG, agreed.map_or(0, |[_, size]| (*size).min(MAX_SEGMENT)))?;
    inet::begin_connect(socket, &inet::encode(image.peer))?;
    set_tcp(socket, libc::TCP_MAXSEG, 0_i32)?;
    for option in &image.options {
        set_tcp(socket, libc::TCP_REPAIR_OPTIONS, *option)?;
    }
    // The lowest bit is a flag. One tick backwards is tolerated (RFC 7323 as Linux has it).
    set_tcp(socket, libc::TCP_TIMESTAMP, image.timestamp & !1)?;
    let sent = &image.written[..image.written.len().saturating_sub(image.unsent)];
    for (queue, bytes) in [(RECEIVE_QUEUE, &image.received[..]), (SEND_QUEUE, sent)] {
        set_tcp(socket, libc::TCP_REPAIR_QUEUE, queue)?;
        fill(socket, bytes)?;
    }
    set_tcp(socket, libc::TCP_REPAIR_WINDOW, image.window)
}

/// The second half of [`restore`].
///
/// # Errors
/// See there.
pub fn finish_restore(socket: &impl AsFd, image: &Image) -> Result<()> {
    let unsent = &image.written[image.written.len().saturating_sub(image.unsent)..];
    resume(socket)?;
    fill(socket, unsent).and_then(|()| set_buffers(socket, image.buffers)).inspect_err(|_| {
        let _ = set_tcp(socket, libc::TCP_REPAIR, 1_i32);
    })
}

fn read(socket: &impl AsFd, [received, written, unsent]: [usize; 3]) -> Result<Image> {
    let (received, after_received) = peek(socket, RECEIVE_QUEUE, received)?;
    let (written, after_written) = peek(socket, SEND_QUEUE, written)?;
    let window = get(socket, IPPROTO_TCP, libc::TCP_REPAIR_WINDOW)?;
    let [_, _, _, _, _, agreed, scales, _] = get::<[u8; 8]>(socket, IPPROTO_TCP, libc::TCP_INFO)?;
    // By their kinds in a TCP header: segment size, timestamps, selective acknowledgements, window scale.
    let mut options = vec![[SEGMENT_SIZE, get(socket, IPPROTO_TCP, libc::TCP_MAXSEG)?]];
    let scales = u32::from(scales & 15) | u32::from(scales >> 4) << 16;
    for (bit, option) in [(1, [8, 0]), (2, [4, 0]), (4, [3, scales])] {
        options.extend((agreed & bit != 0).then_some(option));
    }
    Ok(Image {
        own: inet::local_address(socket)?,
        peer: inet::peer_address(socket)?,
        received,
        written,
        unsent,
        next: [after_received, after_written],
        buffers: [
            get(socket, SOL_SOCKET, libc::SO_RCVBUF)?,
            get(socket, SOL_SOCKET, libc::SO_SNDBUF)?,
        ],
        window,
        options,
        timestamp: get(socket, IPPROTO_TCP, libc::TCP_TIMESTAMP)?,
    })
}

/// Bytes received, written, and of those unsent.
fn lengths(socket: &impl AsFd) -> Result<[usize; 3]> {
    const SIOCOUTQNSD: libc::c_ulong = 0x894b;
    let ask = |request| {
        let mut length: libc::c_int = 0;
        // SAFETY: each of the three requests writes one int, which lives through the call.
        let done = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), request, &raw mut length) };
        check("ioctl(SIOCINQ, SIOCOUTQ)", i64::from(done)).map(|_| length as usize)
    };
    Ok([ask(libc::FIONREAD)?, ask(libc::TIOCOUTQ)?, ask(SIOCOUTQNSD)?])
}

/// The last `length` bytes of a queue, and the sequence number after them.
fn peek(socket: &impl AsFd, queue: i32, length: usize) -> Result<(Vec<u8>, u32)> {
    // The first buffer of the send queue is given whole, also if a part is acknowledged.
    let mut bytes = vec![0_u8; length + (64 << 10)];
    set_tcp(socket, libc::TCP_REPAIR_QUEUE, queue)?;
    let next = get(socket, IPPROTO_TCP, libc::TCP_QUEUE_SEQ)?;
    let (number, flags) = (socket.as_fd().as_raw_fd(), libc::MSG_PEEK | libc::MSG_DONTWAIT);
    // SAFETY: pointer and length describe the live buffer.
    let got = unsafe { libc::recv(number, bytes.as_mut_ptr().cast(), bytes.len(), flags) };
    set_tcp(socket, libc::TCP_REPAIR_QUEUE, NO_QUEUE)?;
    // An empty queue answers with an error.
    bytes.truncate(usize::try_from(got).unwrap_or(0));
    let extra =
        bytes.len().checked_sub(length).ok_or(SysError::new("recv(MSG_PEEK)", libc::EBUSY))?;
    Ok((bytes.split_off(extra), next))
}

fn set_buffers(socket: &impl AsFd, sizes: [u32; 2]) -> Result<()> {
    let set =
        |option, value: u32| set(socket, (SOL_SOCKET, option), value, "setsockopt(buffer sizes)");
    let options =
        [(libc::SO_RCVBUFFORCE, libc::SO_RCVBUF), (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF)];
    for ((forced, limited), size) in options.into_iter().zip(sizes) {
        // The kernel doubles what it is told.
        set(forced, size / 2).or_else(|_| set(limited, size / 2))?;
    }
    // It goes on tuning them.
    set(SO_BUF_LOCK, 0)
}

fn fill(socket: &impl AsFd, mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() {
        let piece = &bytes[..bytes.len().min(PIECE)];
        bytes = &bytes[crate::socket::send_now(socket, &[IoSlice::new(piece)])?..];
    }
    Ok(())
}

fn set_tcp(socket: &impl AsFd, option: i32, value: impl Plain) -> Result<()> {
    set(socket, (IPPROTO_TCP, option), value, "setsockopt(TCP_REPAIR)")
}
