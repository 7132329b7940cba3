//! Passed connections that may still have other holders on the sending node.
//!
//! Any holder may read, so the [`lender`] only peeks at the input and consumes what the [`borrower`] reports as read.
//! A shutdown waits for the output of all borrowers. Once the [`monitor`] finds no other holder, the connection becomes
//! exclusive and is relayed like any other.

mod borrower;
mod flush;
mod lender;
mod monitor;
mod scan;

pub(super) use self::borrower::Borrower;
pub(super) use self::flush::ClosedFlushes;
pub(super) use self::lender::{COPY_WINDOW, Lender};
pub(super) use self::monitor::Monitor;
use self::monitor::{LastHolder, Schedule};
use super::messages::{Note, SharingNote, encode};
use super::{End, State, Streams};
use dvs_sys::socket;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

/// The container's processes on this node.
pub trait SharingHost: Send + Sync {
    /// Their pids on the host, without pid 1 unless it is a program.
    fn processes(&self) -> Vec<u32>;
    /// Reports on a process's standard error that two nodes have read the same bytes, and kills it if `is_holder`.
    fn report_double_read(&self, process: u32, is_holder: bool);
    /// Starts the shutdown of a socket that placed programs have inherited, which continues with
    /// [`Streams::shut_down_after_output`]. False for any other socket.
    fn shut_down_inherited(&self, _socket: &OwnedFd) -> bool {
        false
    }
}

/// The role of one end.
#[derive(Default)]
pub(super) enum Sharing {
    #[default]
    Exclusive,
    Lender(Lender),
    Borrower(Borrower),
}

impl Sharing {
    pub(super) fn is_lender(&self) -> bool {
        matches!(self, Sharing::Lender(_))
    }

    /// Whether input may be written to the end's socket now.
    pub(super) fn prepare_write(&self, end: &End) -> bool {
        let Sharing::Borrower(borrower) = self else { return true };
        // The program can read the input and tell another holder before the write returns.
        end.has_copies.store(true, Ordering::SeqCst);
        borrower.accepts_input()
    }

    /// Whether a program has called `shutdown` on the stand-in, which a close alone does not imply.
    pub(super) fn was_shut_down(&self) -> bool {
        matches!(self, Sharing::Borrower(borrower) if borrower.was_shut_down)
    }

    /// Whether input exists on both nodes.
    fn has_copies(&self) -> bool {
        match self {
            Sharing::Exclusive => false,
            Sharing::Lender(lender) => lender.has_copies(),
            Sharing::Borrower(borrower) => borrower.has_copies(),
        }
    }

    fn schedule(&mut self) -> Option<&mut Schedule> {
        match self {
            Sharing::Exclusive => None,
            Sharing::Lender(lender) => Some(&mut lender.schedule),
            Sharing::Borrower(borrower) => Some(&mut borrower.schedule),
        }
    }
}

impl Streams {
    fn post_sharing(&self, end: &End, note: SharingNote) {
        self.post(end.peer, encode(end.id, Note::Sharing(note)));
    }

    /// Whether a connection may have holders both here and on another node.
    #[must_use]
    pub fn has_shared_connections(&self) -> bool {
        !self.monitor.is_empty()
    }

    /// Sends the reads and the output of shared connections, so that a message sent next does not overtake them.
    pub fn synchronize(self: &Arc<Self>) {
        self.monitor.borrowers().iter().for_each(|end| self.send_output(end));
        for end in self.monitor.ends_with_copies() {
            let state = &mut *end.state();
            self.report_reads(&end, state);
            if let Sharing::Lender(lender) = &mut state.sharing {
                self.recall_if_stale(&end, lender);
            }
        }
    }

    /// Synchronizes before a message that was received from an end's socket is sent. May release the lock meanwhile.
    pub(super) fn synchronize_before_sending<'a>(
        self: &Arc<Self>,
        end: &'a Arc<End>,
        mut state: MutexGuard<'a, State>,
    ) -> MutexGuard<'a, State> {
        let mut shared =
            self.monitor.ends_with_copies().into_iter().chain(self.monitor.borrowers());
        if shared.all(|other| Arc::ptr_eq(&other, end)) {
            self.report_reads(end, &mut state);
            return state;
        }
        state.passing.taking = true;
        drop(state);
        self.synchronize();
        let mut state = end.state();
        state.passing.taking = false;
        state
    }

    pub(super) fn hear_sharing<'a>(
        self: &Arc<Self>,
        end: &'a Arc<End>,
        mut state: MutexGuard<'a, State>,
        note: SharingNote,
    ) {
        match (&mut state.sharing, note) {
            (Sharing::Lender(lender), SharingNote::Read(count)) => {
                if !lender.consume(end, count as usize) {
                    let holder = lender.schedule.last_holder();
                    drop(state);
                    return self.end_for_double_read(end, holder);
                }
                self.monitor.wake();
            }
            (Sharing::Lender(lender), SharingNote::Flush(total)) => lender.flushes.push(total),
            (Sharing::Borrower(borrower), SharingNote::Flushed(total)) => {
                borrower.flushes.complete(total);
            }
            (Sharing::Lender(lender), SharingNote::Recall) => self.recall(end, lender),
            (Sharing::Lender(lender), SharingNote::Recalled) => lender.recalled(),
            (Sharing::Borrower(borrower), SharingNote::Recall) => borrower.is_recalled = true,
            (Sharing::Borrower(borrower), SharingNote::Shutdown) => borrower.must_shut_down = true,
            (Sharing::Borrower(_), SharingNote::Exclusive) => state.sharing = Sharing::Exclusive,
            (Sharing::Borrower(borrower), SharingNote::DoubleRead) => {
                let holder = borrower.schedule.last_holder();
                drop(state);
                return self.monitor.report_double_read(holder, true);
            }
            // The borrower sent it before it learned that the connection is exclusive.
            _ => {}
        }
        self.pump(end, state);
    }

    /// Ends the connection for all of its holders.
    fn end_for_double_read(&self, end: &End, holder: LastHolder) {
        self.post_sharing(end, SharingNote::DoubleRead);
        self.monitor.report_double_read(holder, false);
        socket::end_reading(&end.socket);
        socket::end_writing(&end.socket);
        self.fail(end, end.state(), libc::ECONNRESET);
    }
}

#[cfg(test)]
mod tests;
