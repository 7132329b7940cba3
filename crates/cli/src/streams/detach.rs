//! Keys that leave a program to itself.

use crate::failure::Failure;
use crate::streams::copier;
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_sys::poll::EventFd;
use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// A thread that copies our input until the keys come; readable then. The end of the input is not passed on: the
/// program's stays open for who attaches next.
pub(crate) struct Typing(Arc<EventFd>, Arc<File>);

impl Typing {
    pub(crate) fn start(to: BorrowedFd<'_>, mut keys: DetachKeys) -> Result<Typing, Failure> {
        let start = || {
            let from = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
            let (to, typed) =
                (Arc::new(File::from(to.try_clone_to_owned()?)), Arc::new(EventFd::new()?));
            let (its, target) = (Arc::clone(&typed), Arc::clone(&to));
            std::thread::Builder::new().name("input".into()).spawn(move || {
                copier::each_piece(&from, &false.into(), |piece| {
                    let (passed, found) = keys.feed(piece);
                    // A container that is moving has no input.
                    match copier::write_all(&to, &passed) {
                        Err(error)
                            if error.kind() == std::io::ErrorKind::BrokenPipe
                                && from.is_terminal() => {}
                        written => written?,
                    }
                    if found {
                        its.signal()?;
                    }
                    Ok(!found)
                })
            })?;
            std::io::Result::Ok(Typing(typed, target))
        };
        start().map_err(|error| Failure::new(format!("copying input: {error}")))
    }

    /// Follows a move of the container's home. Input does not reach another host.
    pub(crate) fn redirect(&self, to: Option<&std::os::fd::OwnedFd>) {
        let replace =
            |to: &std::os::fd::OwnedFd| dvs_sys::descriptor::replace(self.1.as_fd(), to.as_fd());
        crate::failure::print_warning(if to.is_some_and(|to| replace(to).is_ok()) {
            "the container's home has moved, and input that it had not read is lost"
        } else {
            "the container has moved to another host; attach there to give it input"
        });
    }
}

impl AsFd for Typing {
    fn as_fd(&self) -> BorrowedFd<'_> {
        (*self.0).as_fd()
    }
}
