//! Waiting until a borrower's output has reached the real socket.

use super::{Borrower, Sharing};
use crate::streams::flow::Flow;
use crate::streams::messages::{Note, SharingNote, StreamId};
use crate::streams::{End, State, Streams};
use dvs_sys::socket;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

/// A borrower's totals of output.
#[derive(Default)]
pub(super) struct Flushes {
    requested: u64,
    completed: u64,
    waiters: Vec<(u64, Sender<()>)>,
}

impl Flushes {
    pub(super) fn complete(&mut self, total: u64) {
        self.completed = self.completed.max(total);
        self.waiters.retain(|(other, _)| *other > total);
    }
}

/// The last flush of a stand-in that its programs have closed.
struct ClosedFlush {
    id: StreamId,
    peer: u16,
    inode: u64,
    total: u64,
    waiters: Vec<Sender<()>>,
}

/// Flushes that outlive their ends, so that a later exit or unlock can still wait for them.
#[derive(Default)]
pub(in crate::streams) struct ClosedFlushes(Mutex<Vec<ClosedFlush>>);

impl ClosedFlushes {
    /// Completes a flush if the lender's note has made it needless.
    pub(in crate::streams) fn observe(&self, from: u16, id: StreamId, note: &Note<'_>) {
        let written = match *note {
            Note::Sharing(SharingNote::Flushed(total)) => total,
            Note::Sharing(SharingNote::Exclusive) | Note::Over(_) => u64::MAX,
            _ => return,
        };
        self.0.lock().unwrap().retain(|it| (it.peer, it.id) != (from, id) || it.total > written);
    }

    pub(in crate::streams) fn node_lost(&self, node: u16) {
        self.0.lock().unwrap().retain(|it| it.peer != node);
    }
}

fn waiting(end: &End) -> usize {
    dvs_sys::pipe::available(&end.socket).unwrap_or(0)
}

impl Streams {
    /// The inodes of the stand-ins whose connections may have holders on other nodes.
    #[must_use]
    pub fn borrowed_sockets(&self) -> Vec<u64> {
        let mut inodes = self.monitor.borrowed_inodes();
        inodes.extend(self.closed_flushes.0.lock().unwrap().iter().map(|it| it.inode));
        inodes
    }

    /// Whether the last known holder of a stand-in still has it.
    #[must_use]
    pub fn is_held(&self, inode: u64) -> bool {
        let holder = |end: &Arc<End>| end.state().sharing.schedule()?.holder;
        self.monitor.borrowers_of(inode).iter().filter_map(holder).any(|it| it.has(inode))
    }

    /// Holds a clone of `waiter` until all that was written to the stand-in with this inode has reached the real socket.
    pub fn flush_output(&self, inode: u64, waiter: &Sender<()>) {
        for end in self.monitor.borrowers_of(inode) {
            let state = &mut *end.state();
            if let Sharing::Borrower(borrower) = &mut state.sharing
                && let Some(total) = self.request_flush(&end, borrower, &state.flow)
            {
                borrower.flushes.waiters.push((total, waiter.clone()));
            }
        }
        for closed in
            self.closed_flushes.0.lock().unwrap().iter_mut().filter(|it| it.inode == inode)
        {
            closed.waiters.push(waiter.clone());
        }
    }

    /// Starts the last flush of a stand-in that is about to close.
    pub(super) fn retain_flush(&self, end: &End, borrower: &mut Borrower, flow: &Flow) {
        let Some(total) = self.request_flush(end, borrower, flow) else { return };
        let waiters = borrower.flushes.waiters.drain(..).map(|(_, waiter)| waiter).collect();
        let (id, peer, inode) = (end.id, end.peer, borrower.schedule.inode);
        self.closed_flushes.0.lock().unwrap().push(ClosedFlush { id, peer, inode, total, waiters });
    }

    /// Requests a flush of the output so far, and returns its total. `None` if it is flushed already.
    fn request_flush(&self, end: &End, borrower: &mut Borrower, flow: &Flow) -> Option<u64> {
        let tcp = borrower.duplicate.as_ref().filter(|_| !end.passes);
        let total = match tcp {
            Some(duplicate) => socket::bytes_written(duplicate).ok()?,
            None => flow.total_sent() + waiting(end) as u64,
        };
        if total > borrower.flushes.requested {
            borrower.flushes.requested = total;
            self.post_sharing(end, SharingNote::Flush(total));
        }
        (total > borrower.flushes.completed).then_some(total)
    }

    /// Answers the requests whose output a lender has written.
    pub(in crate::streams) fn answer_flushes(&self, end: &End, state: &mut State) {
        let Sharing::Lender(lender) = &mut state.sharing else { return };
        let is_complete = state.flow.has_passed_end() || lender.is_only_holder;
        let written = if is_complete { u64::MAX } else { state.flow.total_taken() };
        if let Some(total) = lender.flushes.extract_if(.., |total| *total <= written).max() {
            self.post_sharing(end, SharingNote::Flushed(total));
        }
    }

    /// Sends the output that waits in a stand-in, as far as the lender has room.
    pub(super) fn send_output(self: &Arc<Self>, end: &Arc<End>) {
        let mut state = end.state();
        while !state.over && state.passing.may_read() && state.flow.room() > 0 && waiting(end) > 0 {
            let sent = self.receive(end, &mut state).and_then(|received| {
                self.report_reads(end, &mut state);
                received.map_or(Ok(false), |received| self.forward(end, &mut state, received))
            });
            match sent {
                Ok(true) => {}
                Ok(false) => return,
                Err(errno) => return self.fail(end, state, errno),
            }
        }
    }
}
