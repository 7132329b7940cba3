//! Keys that leave a program to itself.

use crate::failure::Failure;
use crate::streams::copier;
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_sys::poll::EventFd;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// A thread that copies our input until the keys come; readable then. The end of the input is not passed on: the
/// program's stays open for who attaches next.
pub(crate) struct Typing(Arc<EventFd>);

impl Typing {
    pub(crate) fn start(to: BorrowedFd<'_>, mut keys: DetachKeys) -> Result<Typing, Failure> {
        let start = || {
            let from = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
            let (to, typed) = (File::from(to.try_clone_to_owned()?), Arc::new(EventFd::new()?));
            let its = Arc::clone(&typed);
            std::thread::Builder::new().name("input".into()).spawn(move || {
                copier::each_piece(&from, &false.into(), |piece| {
                    let (passed, found) = keys.feed(piece);
                    copier::write_all(&to, &passed)?;
                    if found {
                        its.signal()?;
                    }
                    Ok(!found)
                })
            })?;
            std::io::Result::Ok(Typing(typed))
        };
        start().map_err(|error| Failure::new(format!("copying input: {error}")))
    }
}

impl AsFd for Typing {
    fn as_fd(&self) -> BorrowedFd<'_> {
        (*self.0).as_fd()
    }
}
