//! Reads and writes of connected sockets that never block, and how their connections end.

use crate::descriptor::{Poll, poll};
use crate::error::{Result, SysError, check};
use crate::inet::{get, set};
use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// Most pieces that one call may write (`IOV_MAX`).
pub const MAX_PIECES: usize = 1024;

/// Writes as much as the socket takes at once, never blocks and raises no SIGPIPE. At most
/// [`MAX_PIECES`] pieces are looked at. See sendmsg(2).
///
/// # Errors
/// `EAGAIN` when it takes nothing; `EPIPE`, `ECONNRESET` when the other end is gone.
pub fn send_now(socket: impl AsFd, pieces: &[IoSlice<'_>]) -> Result<usize> {
    // SAFETY: an all-zero `msghdr` is a valid empty one (null pointers with zero lengths).
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    // `IoSlice` is guaranteed to have the layout of `iovec`; the kernel only reads through it.
    message.msg_iov = pieces.as_ptr().cast_mut().cast();
    message.msg_iovlen = pieces.len().min(MAX_PIECES);
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the message describes `pieces`, which live until the call returns.
    let sent = unsafe { libc::sendmsg(socket.as_fd().as_raw_fd(), &raw const message, flags) };
    let sent = check("sendmsg", sent as i64)?;
    Ok(usize::try_from(sent).unwrap_or(0))
}

/// Waits until a write would not block (there is room, or the other end is gone), at most
/// `milliseconds`; `false` when the time is over or a signal came.
///
/// # Errors
/// As [`poll`].
pub fn wait_writable(socket: impl AsFd, milliseconds: u32) -> Result<bool> {
    let mut entry = [Poll { fd: socket.as_fd(), wanted: libc::POLLOUT, ready: 0 }];
    poll(&mut entry, Some(milliseconds))?;
    Ok(entry[0].ready != 0)
}

/// What [`receive_now`] got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heard {
    /// Bytes written to the buffer; 0 at the end of a stream.
    pub length: usize,
    /// The record was longer than the buffer; the rest is lost.
    pub cut: bool,
    /// Descriptors or the like came with it; they are closed.
    pub descriptors: bool,
}

/// Receives the next bytes, or one record, if there are any. See recvmsg(2).
///
/// # Errors
/// `EAGAIN` when there are none; `ECONNRESET`.
pub fn receive_now(socket: impl AsFd, buffer: &mut [u8]) -> Result<Heard> {
    receive(socket, buffer, false, libc::MSG_DONTWAIT)
}

/// As [`receive_now`], but leaves the bytes in the socket.
///
/// # Errors
/// `EAGAIN` when there are none; `ECONNRESET`.
pub fn peek_now(socket: impl AsFd, buffer: &mut [u8]) -> Result<Heard> {
    receive(socket, buffer, false, libc::MSG_DONTWAIT | libc::MSG_PEEK)
}

/// The bytes that have arrived in a TCP socket since it was connected (`tcpi_bytes_received`). A FIN counts as one.
///
/// # Errors
/// It is not a TCP socket.
pub fn bytes_received(socket: &impl AsFd) -> Result<u64> {
    Ok(get::<[u64; 27]>(socket, libc::IPPROTO_TCP, libc::TCP_INFO)?[16])
}

/// The bytes that were written to a TCP socket since it was connected. A FIN that is not sent yet counts as one.
///
/// # Errors
/// It is not a TCP socket.
pub fn bytes_written(socket: &impl AsFd) -> Result<u64> {
    let info = get::<[u64; 27]>(socket, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    let (not_sent, sent, retransmitted) = (info[18] & u64::from(u32::MAX), info[25], info[26]);
    Ok(sent.saturating_sub(retransmitted) + not_sent)
}

/// What a unix socket has to read next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ahead {
    /// So many bytes that no descriptors came with, at most as many as were asked for (of records: a
    /// record); 0 at the end.
    Plain(usize),
    /// A message that brings descriptors.
    Descriptors,
}

/// Room that [`look_ahead`] needs: more than the kernel keeps of one message in one piece.
pub const LOOK_ROOM: usize = 128 << 10;

/// Looks at what waits in a connected unix socket, without taking it. One read of a stream gives the end
/// of a message together with the next one and its descriptors, so to whom it matters which bytes they came
/// with reads only as far as this says. `buffer` is written to.
///
/// # Errors
/// `EAGAIN` when there is nothing; `ECONNRESET`; `EINVAL` for a buffer below [`LOOK_ROOM`].
pub fn look_ahead(socket: impl AsFd, buffer: &mut [u8], records: bool) -> Result<Ahead> {
    const LOOK: i32 = libc::MSG_DONTWAIT | libc::MSG_PEEK;
    let socket = socket.as_fd();
    if records {
        // Only whether something comes with it is of interest, so nothing is copied.
        let heard = receive(socket, &mut [], false, LOOK)?;
        return Ok(if heard.descriptors { Ahead::Descriptors } else { Ahead::Plain(usize::MAX) });
    }
    if buffer.len() < LOOK_ROOM {
        return Err(SysError::new("recvmsg", libc::EINVAL));
    }
    let heard = receive(socket, buffer, false, LOOK)?;
    if !heard.descriptors {
        return Ok(Ahead::Plain(heard.length));
    }
    // Looking ends behind the message that brings them. Again, with a last byte that cannot be written: the
    // kernel gives only what it can copy whole, which is all before that message.
    let space = buffer.get_mut(..heard.length.saturating_sub(1)).unwrap_or_default();
    match receive(socket, space, true, LOOK) {
        Ok(before) => Ok(Ahead::Plain(before.length)),
        Err(SysError { errno: libc::EFAULT, .. }) => Ok(Ahead::Descriptors),
        Err(error) => Err(error),
    }
}

/// Looks at as many whole writes as fit into `buffer`, of those that wait in a unix socket; where the first does not
/// fit, at as much of it. Returns their length.
///
/// # Errors
/// `EAGAIN` when there is nothing; `ECONNRESET`.
pub fn look_at_whole(socket: impl AsFd, buffer: &mut [u8]) -> Result<usize> {
    // As in `look_ahead`.
    match receive(socket, buffer, true, libc::MSG_DONTWAIT | libc::MSG_PEEK) {
        Err(SysError { errno: libc::EFAULT, .. }) => Ok(buffer.len()),
        heard => heard.map(|heard| heard.length),
    }
}

/// Whether nothing that was written to a unix socket waits at its other end (`SIOCOUTQ`).
pub fn is_all_read(socket: impl AsFd) -> bool {
    // While the kernel wakes those who wait for room it still counts one byte; a message takes hundreds.
    unsent(socket).is_some_and(|memory| memory <= 1)
}

/// Bytes that were written to a TCP socket and are not acknowledged yet (`SIOCOUTQ`); `None` for what has no such queue.
pub fn unsent(socket: impl AsFd) -> Option<u32> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the request writes one int into `bytes`.
    let done = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    (done == 0).then_some(bytes.cast_unsigned())
}

/// Has a TCP socket probe its peer after a minute of silence, and fail after five more; others are not changed.
pub fn keep_alive(socket: &impl AsFd) {
    let set = |option, value: i32| crate::inet::set(socket, option, value, "setsockopt");
    let _ = [(libc::TCP_KEEPIDLE, 60), (libc::TCP_KEEPINTVL, 30), (libc::TCP_KEEPCNT, 10)]
        .into_iter()
        .try_for_each(|(option, value)| set((libc::IPPROTO_TCP, option), value))
        .and_then(|()| set((libc::SOL_SOCKET, libc::SO_KEEPALIVE), 1));
}

const BUFFERS: [i32; 2] = [libc::SO_SNDBUF, libc::SO_RCVBUF];

/// `SO_SNDBUF` and `SO_RCVBUF`.
///
/// # Errors
/// `ENOTSOCK`.
pub fn buffers(socket: &impl AsFd) -> Result<[i32; 2]> {
    let [send, receive] = BUFFERS.map(|option| get(socket, libc::SOL_SOCKET, option));
    Ok([send?, receive?])
}

/// Has [`buffers`] say these, as far as the host allows.
///
/// # Errors
/// `ENOTSOCK`.
pub fn set_buffers(socket: &impl AsFd, sizes: [i32; 2]) -> Result<()> {
    for ((option, size), now) in BUFFERS.into_iter().zip(sizes).zip(buffers(socket)?) {
        if size != now {
            // The kernel doubles it.
            set(socket, (libc::SOL_SOCKET, option), size / 2, "setsockopt")?;
        }
    }
    Ok(())
}

/// Whether the options that change how a unix socket is read and written are those of a new one.
pub fn has_plain_options(socket: &impl AsFd) -> bool {
    const SO_PASSPIDFD: i32 = 76;
    const SO_PASSRIGHTS: i32 = 83;
    let numbers = [
        (libc::SO_PASSCRED, 0),
        (libc::SO_PASSSEC, 0),
        (SO_PASSPIDFD, 0),
        (SO_PASSRIGHTS, 1),
        (libc::SO_RCVLOWAT, 1),
        (libc::SO_PEEK_OFF, -1),
    ];
    // One that the kernel does not know has not been set.
    let is_new = |(option, new)| get(socket, libc::SOL_SOCKET, option).unwrap_or(new) == new;
    let is_endless =
        |option| get(socket, libc::SOL_SOCKET, option).is_ok_and(|time: [u32; 5]| time == [0; 5]);
    numbers.into_iter().all(is_new)
        && [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO].into_iter().all(is_endless)
}

/// The value of `SO_RCVTIMEO` or `SO_SNDTIMEO`. `None` if it is not set, or the file is no socket.
pub fn timeout(socket: &impl AsFd, option: i32) -> Option<Duration> {
    let [low, high, microseconds, ..]: [u32; 5] = get(socket, libc::SOL_SOCKET, option).ok()?;
    let seconds = Duration::from_secs(u64::from(high) << 32 | u64::from(low));
    Some(seconds + Duration::from_micros(microseconds.into())).filter(|it| !it.is_zero())
}

/// `beyond`: there is one more byte of room, which nobody can write to.
fn receive(socket: impl AsFd, buffer: &mut [u8], beyond: bool, flags: i32) -> Result<Heard> {
    let nowhere = std::ptr::without_provenance_mut(1);
    let mut parts = [
        libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() },
        libc::iovec { iov_base: nowhere, iov_len: usize::from(beyond) },
    ];
    // SAFETY: an all-zero `msghdr` is a valid empty one (null pointers with zero lengths).
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = parts.as_mut_ptr();
    message.msg_iovlen = parts.len();
    let socket = socket.as_fd().as_raw_fd();
    // SAFETY: the message describes the exclusively borrowed buffer, and a byte of the first page, where no
    // process has memory, so that the kernel fails there; without room for control data it installs no
    // descriptors.
    let got = unsafe { libc::recvmsg(socket, &raw mut message, flags) };
    let got = check("recvmsg", got as i64)?;
    let told = |flag: i32| message.msg_flags & flag != 0;
    Ok(Heard {
        length: usize::try_from(got).unwrap_or(0),
        cut: told(libc::MSG_TRUNC),
        descriptors: told(libc::MSG_CTRUNC),
    })
}

/// Has [`look_ahead`] begin at what is read next, whatever somebody has set before (`SO_PEEK_OFF`).
pub fn forget_looks(socket: impl AsFd) {
    let none: i32 = -1;
    // SAFETY: the option's value lives across the call. A socket that does not know it has nothing to forget.
    unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEEK_OFF,
            (&raw const none).cast(),
            size_of::<i32>() as libc::socklen_t,
        )
    };
}

/// Tells the other end that nothing more is written. A connection that is over already stays so.
pub fn end_writing(socket: impl AsFd) {
    shutdown(socket, libc::SHUT_WR);
}

/// Nothing more is read: who writes to it hears so. What is written to it still arrives.
pub fn end_reading(socket: impl AsFd) {
    shutdown(socket, libc::SHUT_RD);
}

/// `shutdown` without a trap. Its only error is that the socket is not connected.
pub(crate) fn shutdown(socket: impl AsFd, how: i32) {
    let (socket, cookie) = (socket.as_fd().as_raw_fd(), crate::untrapped::carried());
    // SAFETY: integers only.
    unsafe { libc::syscall(libc::SYS_shutdown, socket, how, 0_u64, 0_u64, 0_u64, cookie) };
}

/// Whether the connection is over in both directions.
pub fn is_hung_up(socket: impl AsFd) -> bool {
    let mut entry = [Poll { fd: socket.as_fd(), wanted: 0, ready: 0 }];
    poll(&mut entry, Some(0)).is_ok() && entry[0].ready & libc::POLLHUP != 0
}

/// Whether no byte is left to be read, and none can come. An empty record is read like that end, too.
pub fn is_at_end(socket: impl AsFd) -> bool {
    let is_open = crate::poll::one(&socket, libc::POLLRDHUP, Some(Duration::ZERO)) == Ok(0);
    !is_open && !crate::pipe::available(&socket).is_ok_and(|bytes| bytes > 0)
}

/// Closing the socket will reset its TCP connection (`SO_LINGER` with no time); others are not changed.
pub fn reset_at_close(socket: impl AsFd) {
    set_reset(socket, true);
}

/// Undoes [`reset_at_close`]: what was written is still sent after the closing.
pub fn finish_at_close(socket: impl AsFd) {
    set_reset(socket, false);
}

fn set_reset(socket: impl AsFd, reset: bool) {
    let linger = libc::linger { l_onoff: reset.into(), l_linger: 0 };
    // SAFETY: the option's value lives across the call. A socket that does not take it stays as it is.
    unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_LINGER,
            (&raw const linger).cast(),
            size_of::<libc::linger>() as libc::socklen_t,
        )
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    /// Closes one end and waits until the other knows: a child of another test of this process may have a copy between
    /// its fork and its exec.
    fn close(end: UnixStream, other: &UnixStream) {
        drop(end);
        crate::poll::one(other, 0, None).unwrap();
    }

    #[test]
    fn a_full_socket_says_so_and_a_closed_one_raises_no_signal() {
        let (one, mut two) = UnixStream::pair().unwrap();
        let block = [7u8; 4096];
        let pieces = [IoSlice::new(&block), IoSlice::new(&block)];
        let mut sent = 0;
        let error = loop {
            match send_now(&one, &pieces) {
                Ok(bytes) => sent += bytes,
                Err(error) => break error,
            }
            assert!(sent < 1 << 30, "the socket takes everything");
        };
        assert_eq!(error.errno, libc::EAGAIN);
        assert!(!wait_writable(&one, 0).unwrap());
        let mut buffer = vec![0; sent];
        two.read_exact(&mut buffer).unwrap();
        assert!(buffer.iter().all(|byte| *byte == 7));
        assert!(wait_writable(&one, 5000).unwrap());
        close(two, &one);
        assert_eq!(send_now(&one, &pieces).unwrap_err().errno, libc::EPIPE);
    }

    #[test]
    fn what_is_received_says_what_came_with_it() {
        let (one, two) = UnixStream::pair().unwrap();
        let mut buffer = [0; 8];
        assert_eq!(receive_now(&one, &mut buffer).unwrap_err().errno, libc::EAGAIN);
        crate::descriptor::send(two.as_fd(), b"abc", &[one.as_fd()], 0).unwrap();
        let heard = receive_now(&one, &mut buffer).unwrap();
        assert_eq!(heard, Heard { length: 3, cut: false, descriptors: true });
        end_writing(&two);
        assert_eq!(receive_now(&one, &mut buffer).unwrap().length, 0);
        assert!(!is_hung_up(&one));
        close(two, &one);
        assert!(is_hung_up(&one));
    }

    #[test]
    fn descriptors_are_told_from_the_bytes_before_them() {
        let (one, two) = UnixStream::pair().unwrap();
        let mut buffer = vec![0; LOOK_ROOM];
        let look = |buffer: &mut [u8]| look_ahead(&one, buffer, false);
        assert_eq!(look(&mut buffer).unwrap_err().errno, libc::EAGAIN);
        let send = |bytes: &[u8], with: &[std::os::fd::BorrowedFd<'_>]| {
            crate::descriptor::send(two.as_fd(), bytes, with, 0).unwrap();
        };
        for before in [&b"a"[..], b"ab", b"abcdefg"] {
            send(before, &[]);
            send(b"with", &[one.as_fd()]);
            send(b"after", &[]);
            assert_eq!(look(&mut buffer).unwrap(), Ahead::Plain(before.len()));
            assert_eq!(
                receive_now(&one, &mut buffer[..before.len()]).unwrap().length,
                before.len()
            );
            assert_eq!(look(&mut buffer).unwrap(), Ahead::Descriptors);
            let heard = receive_now(&one, &mut buffer).unwrap();
            assert_eq!((heard.length, heard.descriptors), (4, true), "no read goes on behind them");
            assert_eq!(look(&mut buffer).unwrap(), Ahead::Plain(5));
            assert_eq!(receive_now(&one, &mut buffer).unwrap().length, 5);
        }
        // More than is looked at, and long messages.
        for length in [LOOK_ROOM / 2, 1] {
            send(&vec![7; length], &[]);
            send(&vec![7; LOOK_ROOM / 3], &[one.as_fd()]);
            let mut plain = 0;
            while let Ahead::Plain(more) = look(&mut buffer).unwrap() {
                assert!(more > 0, "no end");
                plain += receive_now(&one, &mut buffer[..more]).unwrap().length;
            }
            assert_eq!(plain, length);
            let mut rest = 0;
            while let Ok(heard) = receive_now(&one, &mut buffer) {
                assert_eq!(heard.descriptors, rest == 0);
                rest += heard.length;
            }
            assert_eq!(rest, LOOK_ROOM / 3);
        }
        close(two, &one);
        assert_eq!(look(&mut buffer).unwrap(), Ahead::Plain(0));
    }

    #[test]
    fn looking_at_whole_writes_cuts_none_that_fits() {
        let (one, two) = UnixStream::pair().unwrap();
        assert!(is_all_read(&two));
        for write in [&b"abc"[..], b"de", b"fghi"] {
            send_now(&two, &[IoSlice::new(write)]).unwrap();
        }
        let seen =
            [2, 3, 4, 5, 8, 9, 20].map(|room| look_at_whole(&one, &mut vec![0; room]).unwrap());
        assert_eq!(seen, [2, 3, 3, 5, 5, 9, 9]);
        receive_now(&one, &mut [0; 8]).unwrap();
        assert!(!is_all_read(&two));
        receive_now(&one, &mut [0]).unwrap();
        assert!(is_all_read(&two));
    }

    #[test]
    fn records_with_descriptors_are_told_from_others() {
        let (one, two) =
            crate::descriptor::socket_pair(crate::descriptor::SocketKind::Sequenced).unwrap();
        let mut buffer = [0; 64];
        assert_eq!(look_ahead(&one, &mut buffer, true).unwrap_err().errno, libc::EAGAIN);
        send_now(&two, &[IoSlice::new(b"plain")]).unwrap();
        crate::descriptor::send(two.as_fd(), b"with", &[one.as_fd()], 0).unwrap();
        assert_eq!(look_ahead(&one, &mut buffer, true).unwrap(), Ahead::Plain(usize::MAX));
        assert_eq!(receive_now(&one, &mut buffer).unwrap().length, 5);
        assert_eq!(look_ahead(&one, &mut buffer, true).unwrap(), Ahead::Descriptors);
        assert_eq!(receive_now(&one, &mut buffer).unwrap().length, 4);
    }
}
