//! Copies input to an attached program until the detach keys are typed, and follows a move of its home.

use crate::failure::{Failure, print_warning};
use crate::streams::copier;
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_sys::pipe;
use dvs_sys::poll::EventFd;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex};

/// Input is no longer read while so many bytes wait for a program that does not take any.
const MAX_UNSENT: usize = 1 << 20;

/// The program's input.
struct Target {
    /// `None` once the program has moved to another host.
    file: Option<File>,
    /// Nobody reads `file` any more, as during a move.
    is_broken: bool,
    unsent: Vec<u8>,
}

struct Shared {
    target: Mutex<Target>,
    redirected: Condvar,
    /// Signalled by the keys, and when input cannot be delivered.
    ended: EventFd,
    has_lost_input: AtomicBool,
    /// The bytes that the last flush has left. A blocked write holds `target`.
    undelivered: AtomicUsize,
}

impl Shared {
    /// Writes what is unsent, as far as the program can take it.
    fn flush(&self, target: &mut Target) -> io::Result<()> {
        while !target.unsent.is_empty() && !target.is_broken {
            let Some(file) = &target.file else {
                self.undelivered.store(target.unsent.len(), SeqCst);
                self.has_lost_input.store(true, SeqCst);
                return Ok(self.ended.signal()?);
            };
            // A pipe takes such a piece whole or not at all.
            let length = target.unsent.len().min(libc::PIPE_BUF);
            match copier::write_all(file, &target.unsent[..length]) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => target.is_broken = true,
                written => drop(written.map(|()| target.unsent.drain(..length))?),
            }
        }
        self.undelivered.store(target.unsent.len(), SeqCst);
        Ok(())
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        let is_full = |it: &mut Target| it.unsent.len() >= MAX_UNSENT;
        let mut target = self.redirected.wait_while(self.target.lock().unwrap(), is_full).unwrap();
        target.unsent.extend(bytes);
        self.flush(&mut target)
    }

    /// Continues with another pipe, first with what the former one got after the daemon had emptied it.
    fn redirect(&self, to: Option<File>) -> io::Result<()> {
        let mut target = self.target.lock().unwrap();
        if let Some(former) = std::mem::replace(&mut target.file, to) {
            target.unsent.splice(..0, pipe::drain(former)?);
        }
        target.is_broken = false;
        self.redirected.notify_all();
        self.flush(&mut target)
    }
}

/// A thread that copies our input until the keys come; readable then. The end of the input is not passed on: the
/// program's stays open for who attaches next.
pub(crate) struct Typing(Arc<Shared>);

impl Typing {
    pub(crate) fn start(to: BorrowedFd<'_>, mut keys: DetachKeys) -> Result<Typing, Failure> {
        let start = || {
            let from = File::from(io::stdin().as_fd().try_clone_to_owned()?);
            let file = Some(File::from(to.try_clone_to_owned()?));
            let shared = Arc::new(Shared {
                target: Mutex::new(Target { file, is_broken: false, unsent: Vec::new() }),
                redirected: Condvar::new(),
                ended: EventFd::new()?,
                has_lost_input: AtomicBool::new(false),
                undelivered: AtomicUsize::new(0),
            });
            let own = Arc::clone(&shared);
            std::thread::Builder::new().name("input".into()).spawn(move || {
                copier::each_piece(&from, &false.into(), |piece| {
                    let (passed, found) = keys.feed(piece);
                    own.send(&passed)?;
                    if found {
                        own.has_lost_input.fetch_or(own.undelivered.load(SeqCst) > 0, SeqCst);
                        own.ended.signal()?;
                    }
                    Ok(!found)
                })
            })?;
            io::Result::Ok(Typing(shared))
        };
        start().map_err(|error| Failure::new(format!("copying input: {error}")))
    }

    /// Follows a move of the container's home. Input does not reach another host.
    pub(crate) fn redirect(&self, to: Option<OwnedFd>) -> Result<(), Failure> {
        if to.is_none() {
            print_warning("the container has moved to another host; attach there to give it input");
        }
        let shared = Arc::clone(&self.0);
        // The new pipe can fill while its program waits for us to take its output.
        let redirect = move || {
            if shared.redirect(to.map(File::from)).is_err() {
                shared.has_lost_input.store(true, SeqCst);
                let _ = shared.ended.signal();
            }
        };
        let spawned = std::thread::Builder::new().name("input".into()).spawn(redirect);
        spawned.map(drop).map_err(|error| Failure::new(format!("copying input: {error}")))
    }

    /// Fails if input has not reached the program because of a move, or of a detach during one. Warns if the program
    /// was killed before, as by a checkpoint.
    pub(crate) fn check(&self, code: u8) -> Result<(), Failure> {
        let bytes = self.0.undelivered.load(SeqCst);
        let message = format!("{bytes} B of input has not reached the container");
        if self.0.has_lost_input.load(SeqCst) {
            return Err(Failure::new(format!(
                "{message}, which was moving or had closed its input; attach again on its home's host (see: dvs ls --cluster)"
            )));
        }
        if bytes > 0 && code == dvs_api::error::EXIT_KILLED {
            print_warning(&format!("{message}, which had stopped"));
        }
        Ok(())
    }
}

impl AsFd for Typing {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.ended.as_fd()
    }
}
