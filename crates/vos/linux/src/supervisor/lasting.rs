//! Trapped calls of a container that outlives this process.
//!
//! From the moment at which the kernel gives a call out until it is answered, the call stands somewhere that
//! outlives this process: in a seat, where the kernel writes it, or, while another thread carries it
//! through, in the journal. The successor lets all of them go on. That is right wherever they were: such a
//! container has one node, so what a call asks for is done by the host's kernel. The exception is a sync; since
//! any of them may be one, the tree is synced first. Likewise any of them may announce append flags.

use crate::files::Files;
use dvs_journal::Journal;
use dvs_journal::seat::{Left, Seat};
use dvs_journal::store::Key;
use dvs_sys::error::Result;
use dvs_sys::seccomp::{Listener, Reception};
use std::sync::Arc;

/// Kind of calls in the journal.
const CALL: u32 = 24;
/// Kind of the `flock` calls on directories that the file server decides.
const FOLDER_LOCK: u32 = 25;

/// See the module.
#[derive(Debug)]
pub struct LastingCalls {
    seat: Seat,
    journal: Arc<Journal>,
}

impl LastingCalls {
    /// Calls are received in this seat; both are kept by somebody else, too.
    #[must_use]
    pub fn new(seat: Seat, journal: Arc<Journal>) -> LastingCalls {
        LastingCalls { seat, journal }
    }

    /// Lets the calls go on that a predecessor had taken.
    pub(super) fn proceed_with_left(&mut self, listener: &Listener, files: &dyn Files) {
        // The kernel would grant these, whoever holds the lock.
        for (key, ()) in self.journal.take::<()>(FOLDER_LOCK) {
            let _ = listener.fail(key.first, libc::EINTR);
            self.journal.remove(key);
        }
        let mut calls: Vec<u64> =
            self.journal.take::<()>(CALL).into_iter().map(|(key, ())| key.first).collect();
        if self.seat.left() != Left::Nothing {
            let request = self.seat.request();
            calls.extend(request.first_chunk().map(|id| u64::from_ne_bytes(*id)));
        }
        let synced = if calls.is_empty() { Ok(()) } else { files.flush().and(files.sync()) };
        if !calls.is_empty() {
            files.expect_append_flags(None);
        }
        for call in calls {
            // An error: it was told so already, or its program is gone.
            let _ = match synced {
                Ok(()) => listener.proceed(call),
                Err(errno) => listener.fail(call, errno),
            };
            self.answered(call);
        }
        self.seat.leave();
    }

    /// The next call.
    ///
    /// # Errors
    /// As [`Listener::receive`].
    pub(super) fn receive(&mut self, listener: &Listener) -> Result<Reception> {
        listener.receive_at(self.seat.buffer())
    }

    /// The call in the seat is answered, or another thread carries it through: the seat is free.
    pub(super) fn leave_seat(&mut self, call: u64, answered: bool) {
        if !answered {
            self.journal.put(Key::new(CALL, call), &());
        }
        self.seat.leave();
    }

    /// A `flock` on a directory begins or ends.
    pub(super) fn note_folder_lock(&self, call: u64, is_running: bool) {
        let key = Key::new(FOLDER_LOCK, call);
        if is_running { self.journal.put(key, &()) } else { self.journal.remove(key) }
    }

    /// A call that was carried through is answered.
    pub(super) fn answered(&self, call: u64) {
        self.journal.remove(Key::new(CALL, call));
    }
}
