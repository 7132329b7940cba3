//! Threads that copy between the caller's terminal or socket and what a program has in its place.

use crate::failure::Failure;
use dvs_sys::pipe;
use dvs_sys::poll::{EventFd, one as poll};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Bytes moved at a time.
const CHUNK: usize = 16 << 10;

/// Tells that the output of a terminal cannot be written.
#[derive(Debug)]
pub(crate) struct Broken {
    pub(super) event: EventFd,
    pub(super) error: OnceLock<std::io::Error>,
}

/// One such thread. It goes on when this is dropped.
#[derive(Debug)]
pub(crate) struct Copier {
    /// It has copied all that there is so far.
    waits: Arc<AtomicBool>,
    ended: Receiver<()>,
}

impl Copier {
    /// Copies until the end of input, or until nobody reads any more.
    pub(crate) fn start(from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> Result<Copier, Failure> {
        Copier::spawn(from, to, copy)
    }

    /// The same from a program's terminal, which has no EPIPE for it: after an error the rest is dropped, so that it
    /// can end.
    pub(crate) fn show(
        from: BorrowedFd<'_>,
        to: BorrowedFd<'_>,
        broken: Arc<Broken>,
    ) -> Result<Copier, Failure> {
        Copier::spawn(from, to, move |from, to, waits| {
            let to = File::from(to);
            each_piece(&File::from(from), waits, |piece| {
                if broken.error.get().is_none()
                    && let Err(error) = write_all(&to, piece)
                {
                    broken.error.get_or_init(|| error);
                    broken.event.signal()?;
                }
                Ok(true)
            })
        })
    }

    /// As [`Copier::start`], from a socket into a pipe. What is not read from the pipe stays in the socket, for the caller's
    /// next command.
    pub(crate) fn offer(from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> Result<Copier, Failure> {
        Copier::spawn(from, to, offer)
    }

    fn spawn(
        from: BorrowedFd<'_>,
        to: BorrowedFd<'_>,
        work: impl FnOnce(OwnedFd, OwnedFd, &AtomicBool) -> std::io::Result<()> + Send + 'static,
    ) -> Result<Copier, Failure> {
        let start = || {
            let (from, to) = (from.try_clone_to_owned()?, to.try_clone_to_owned()?);
            let (waits, (running, ended)) = (Arc::<AtomicBool>::default(), channel());
            let its = Arc::clone(&waits);
            std::thread::Builder::new().name("copier".into()).spawn(move || {
                // A terminal whose last program is gone says EIO.
                let _ = work(from, to, &its);
                drop(running);
            })?;
            std::io::Result::Ok(Copier { waits, ended })
        };
        start().map_err(|error| Failure::new(format!("copying input and output: {error}")))
    }

    /// Whether it has ended within this time.
    pub(crate) fn ends_within(&self, time: Duration) -> bool {
        self.ended.recv_timeout(time) != Err(RecvTimeoutError::Timeout)
    }

    /// Whether it has copied all that there is so far.
    pub(crate) fn waits_for_more(&self) -> bool {
        self.waits.load(SeqCst)
    }
}

/// The caller's descriptors may be non-blocking.
fn is_early(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn wait_for_more(from: &impl AsFd, waits: &AtomicBool) -> std::io::Result<()> {
    if poll(from, libc::POLLIN, Some(Duration::ZERO))? == 0 {
        waits.store(true, SeqCst);
        poll(from, libc::POLLIN, None)?;
        waits.store(false, SeqCst);
    }
    Ok(())
}

fn offer(from: OwnedFd, to: OwnedFd, waits: &AtomicBool) -> std::io::Result<()> {
    // With room for one page, a pipe can be written to only when it is empty.
    pipe::set_capacity(&to, pipe::PAGE)?;
    // Whatever kind of socket it is: this type can peek.
    let (mut from, mut to) = (std::net::TcpStream::from(from), File::from(to));
    let mut buffer = [0; pipe::PAGE];
    loop {
        wait_for_more(&from, waits)?;
        let offered = match from.peek(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => buffer.get_mut(..count).unwrap_or_default(),
            Err(error) if is_early(&error) => continue,
            Err(error) => return Err(error),
        };
        to.write_all(offered)?;
        while poll(&to, libc::POLLOUT, None)? == 0 {}
        let taken = offered.len().saturating_sub(pipe::available(&to)?);
        from.read_exact(offered.get_mut(..taken).unwrap_or_default())?;
    }
}

fn copy(from: OwnedFd, to: OwnedFd, waits: &AtomicBool) -> std::io::Result<()> {
    let to = File::from(to);
    each_piece(&File::from(from), waits, |piece| write_all(&to, piece).map(|()| true))
}

/// Hands on what is read, until the end of input or until `take` says false. `waits`: set while there is nothing.
pub(super) fn each_piece(
    mut from: &File,
    waits: &AtomicBool,
    mut take: impl FnMut(&[u8]) -> std::io::Result<bool>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; CHUNK];
    loop {
        wait_for_more(&from, waits)?;
        match from.read(&mut buffer) {
            Ok(count) if count > 0 && take(buffer.get(..count).unwrap_or_default())? => {}
            Ok(_) => return Ok(()),
            Err(error) if is_early(&error) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Writes all, also where the descriptor does not block.
pub(crate) fn write_all(mut to: &File, mut rest: &[u8]) -> std::io::Result<()> {
    while !rest.is_empty() {
        match to.write(rest) {
            Ok(count) => rest = rest.get(count..).unwrap_or_default(),
            Err(error) if is_early(&error) => drop(poll(to, libc::POLLOUT, None)?),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn all_is_copied_to_a_socket_that_does_not_block() {
        const MUCH: usize = 4 << 20;
        let (reader, mut writer) = std::io::pipe().unwrap();
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let copier = Copier::start(reader.as_fd(), ours.as_fd()).unwrap();
        drop((reader, ours));
        assert!(!copier.ends_within(Duration::ZERO));
        let mut copied = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(move || writer.write_all(&vec![7; MUCH]).unwrap());
            theirs.read_to_end(&mut copied).unwrap();
        });
        assert!(copied.len() == MUCH && copier.ends_within(Duration::from_secs(60)));
    }
}
