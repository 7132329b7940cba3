//! The connection between a daemon and one of its shims.
//!
//! Either side posts or calls. A call brings a socket for its reply, so calls need no numbers and do not wait for
//! each other, and a caller sees the death of the other side as the end of that socket.

use dvs_api::sync::lock;
use dvs_api::wire::{self, WireError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::time::Duration;

/// How long the other side may leave a full connection unread.
const SEND_PATIENCE: Duration = Duration::from_secs(10);
/// How long a message waits for free descriptors; then the connection ends, so that nobody waits for ever.
const SHORTAGE_PATIENCE: Duration = Duration::from_secs(60);

/// See the module.
pub(super) struct Line {
    stream: UnixStream,
    sending: Mutex<()>,
}

/// The way back to a caller; a post has none.
pub(super) struct Reply(Option<UnixStream>);

/// A call that was sent.
pub(super) struct Pending(UnixStream);

impl Line {
    pub(super) fn new(stream: UnixStream) -> std::io::Result<Line> {
        stream.set_read_timeout(None)?;
        stream.set_write_timeout(Some(SEND_PATIENCE))?;
        Ok(Line { stream, sending: Mutex::new(()) })
    }

    /// Sends what needs no reply.
    pub(super) fn post(
        &self,
        message: &impl Serialize,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), WireError> {
        self.send(&(false, message), descriptors)
    }

    /// The same for what may be lost: false, and nothing is sent, if the other side is behind.
    pub(super) fn offer(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> bool {
        matches!(dvs_sys::socket::wait_writable(&self.stream, 0), Ok(true))
            && self.post(message, descriptors).is_ok()
    }

    /// Sends a call.
    pub(super) fn call(
        &self,
        message: &impl Serialize,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<Pending, WireError> {
        let (ours, theirs) = UnixStream::pair()?;
        self.send(&(true, message), &[descriptors, &[theirs.as_fd()]].concat())?;
        Ok(Pending(ours))
    }

    fn send(
        &self,
        frame: &impl Serialize,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), WireError> {
        let _turn = lock(&self.sending);
        let sent = wire::send(&self.stream, frame, descriptors);
        if matches!(&sent, Err(WireError::Io(error)) if error.kind() == std::io::ErrorKind::WouldBlock)
        {
            // Half a frame may have gone.
            let _ = self.stream.shutdown(Shutdown::Both);
        }
        sent
    }

    /// The next post or call; for one thread.
    pub(super) fn receive<T: DeserializeOwned>(
        &self,
    ) -> Result<(T, Vec<OwnedFd>, Reply), WireError> {
        let ((is_call, message), mut descriptors) =
            wire::receive_patiently::<(bool, T)>(&self.stream, SHORTAGE_PATIENCE)?;
        let reply = descriptors.pop_if(|_| is_call).map(UnixStream::from);
        Ok((message, descriptors, Reply(reply)))
    }
}

impl AsFd for Line {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Reply {
    pub(super) fn send(self, answer: &impl Serialize, descriptor: Option<BorrowedFd<'_>>) {
        if let Some(stream) = self.0
            && let Err(error) = wire::send(&stream, answer, descriptor.as_slice())
        {
            log::debug!("nobody waits for a reply any more: {error}");
        }
    }

    /// Replies with a connection, or an errno; see [`Pending::connection`].
    pub(super) fn connection(self, made: &std::io::Result<impl AsFd>) {
        let errno =
            made.as_ref().err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
        self.send(&errno, made.as_ref().ok().map(AsFd::as_fd));
    }
}

impl Pending {
    /// The reply. [`WireError::Closed`]: the other side has died, or has dropped the call.
    pub(super) fn wait<T: DeserializeOwned>(
        self,
        patience: Duration,
    ) -> Result<(T, Option<OwnedFd>), WireError> {
        self.0.set_read_timeout(Some(patience))?;
        wire::receive(&self.0).map(|(answer, mut descriptors)| (answer, descriptors.pop()))
    }

    /// The reply of [`Reply::connection`].
    pub(super) fn connection(
        self,
        patience: Duration,
    ) -> Result<std::io::Result<OwnedFd>, WireError> {
        let (errno, socket) = self.wait(patience)?;
        Ok(socket.ok_or_else(|| std::io::Error::from_raw_os_error(errno)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn pair() -> (Line, Line) {
        let (left, right) = UnixStream::pair().unwrap();
        (Line::new(left).unwrap(), Line::new(right).unwrap())
    }

    #[test]
    fn calls_are_answered_in_any_order_and_end_with_the_other_side() {
        let (left, right) = pair();
        let [dropped, answered, unread] = [1, 2, 3].map(|it: u8| left.call(&it, &[]).unwrap());
        let first = right.receive::<u8>().unwrap();
        let (number, descriptors, reply) = right.receive::<u8>().unwrap();
        assert!(descriptors.is_empty());
        reply.send(&(number * 10), None);
        assert_eq!(answered.wait::<u8>(LONG).unwrap().0, 20);
        drop((first, right));
        assert!(matches!(dropped.wait::<u8>(LONG), Err(WireError::Closed)));
        assert!(matches!(unread.wait::<u8>(LONG), Err(WireError::Closed)));
    }

    #[test]
    fn offers_leave_room_for_what_must_arrive() {
        let (left, right) = pair();
        let offered = (0..).take_while(|_| left.offer(&0_u8, &[])).count();
        left.post(&1_u8, &[]).unwrap();
        assert_eq!((0..).take_while(|_| right.receive::<u8>().unwrap().0 == 0).count(), offered);
    }
}
