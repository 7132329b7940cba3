//! Passed connections that may still have other holders on the sending node.
//!
//! Any holder may read, so the [`lender`] only peeks at the input and consumes what the [`borrower`] reports as read.
//! A shutdown waits for the output of all borrowers. Once the [`monitor`] finds no other holder, the connection becomes
//! exclusive and is relayed like any other.

mod borrower;
mod lender;
mod monitor;
mod scan;

pub(super) use self::borrower::Borrower;
pub(super) use self::lender::{COPY_WINDOW, Lender};
pub(super) use self::monitor::Monitor;
use self::monitor::Schedule;
use super::messages::{Note, SharingNote, encode};
use super::{End, State, Streams};
use dvs_sys::socket;
use std::sync::{Arc, MutexGuard};

/// The container's processes on this node.
pub trait SharingHost: Send + Sync {
    /// Their pids on the host.
    fn processes(&self) -> Vec<u32>;
    /// Reports on a holder's standard error that two nodes have read the same bytes, and kills it if `is_receiver`.
    fn report_double_read(&self, process: u32, is_receiver: bool);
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
    pub(super) fn may_write(&self) -> bool {
        !matches!(self, Sharing::Borrower(borrower) if !borrower.accepts_input())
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

    pub(super) fn hear_sharing(
        self: &Arc<Self>,
        end: &Arc<End>,
        mut state: MutexGuard<'_, State>,
        note: SharingNote,
    ) {
        match (&mut state.sharing, note) {
            (Sharing::Lender(lender), SharingNote::Read(count)) => {
                if !lender.consume(end, count as usize) {
                    let inode = lender.schedule.inode;
                    drop(state);
                    return self.end_for_double_read(end, inode);
                }
                self.monitor.wake();
            }
            (Sharing::Lender(lender), SharingNote::Recall) => self.recall(end, lender),
            (Sharing::Lender(lender), SharingNote::Recalled) => lender.recalled(),
            (Sharing::Borrower(borrower), SharingNote::Recall) => borrower.is_recalled = true,
            (Sharing::Borrower(borrower), SharingNote::Shutdown) => borrower.must_shut_down = true,
            (Sharing::Borrower(_), SharingNote::Exclusive) => state.sharing = Sharing::Exclusive,
            (Sharing::Borrower(borrower), SharingNote::DoubleRead) => {
                let inode = borrower.schedule.inode;
                drop(state);
                return self.monitor.report_double_read(inode, true);
            }
            // The borrower sent it before it learned that the connection is exclusive.
            _ => {}
        }
        self.pump(end, state);
    }

    /// Ends the connection for all of its holders.
    fn end_for_double_read(&self, end: &End, inode: u64) {
        self.post_sharing(end, SharingNote::DoubleRead);
        self.monitor.report_double_read(inode, false);
        socket::end_reading(&end.socket);
        socket::end_writing(&end.socket);
        self.fail(end, end.state(), libc::ECONNRESET);
    }
}

#[cfg(test)]
mod tests;
