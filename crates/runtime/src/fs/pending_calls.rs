//! The calls that a file-system server has yet to answer. They are kept here, and not in the server's sinks, so
//! that they can go along when it moves.

use dvs_dvk::{ReplyTo, Ticket};
use dvs_fs::ReplySink;
use dvs_fs::messages::{ClientId, Reply};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A request: its client and sequence number.
pub(super) type Asked = (ClientId, u64);

/// One entry for each sink, which the server bounds.
#[derive(Default)]
pub(crate) struct Askers(Mutex<State>);

#[derive(Default)]
struct State {
    last: u64,
    /// By a number of their own: a request that is repeated is another call.
    calls: BTreeMap<u64, (Asked, ReplyTo)>,
}

/// Dropped without an answer, it lets the caller hear so.
struct Entry(Option<Arc<Askers>>, u64);

impl Askers {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What answers a call.
    pub(crate) fn sink(self: &Arc<Self>, asked: Asked, reply: ReplyTo) -> ReplySink {
        let mut state = self.state();
        state.last += 1;
        let number = state.last;
        state.calls.insert(number, (asked, reply));
        let mut entry = Entry(Some(Arc::clone(self)), number);
        Box::new(move |answer: Reply| {
            if let Some(reply) = entry.take() {
                reply.reply(postcard::to_stdvec(&answer).unwrap_or_default());
            }
        })
    }

    /// All calls, as they are sent along.
    pub(super) fn tickets(&self) -> Vec<(Asked, Ticket)> {
        let state = self.state();
        state.calls.values().filter_map(|(asked, reply)| Some((*asked, reply.ticket()?))).collect()
    }

    /// They are answered elsewhere.
    pub(super) fn forget(&self) {
        for (_, reply) in std::mem::take(&mut self.state().calls).into_values() {
            let _ = reply.into_ticket();
        }
    }
}

impl Entry {
    fn take(&mut self) -> Option<ReplyTo> {
        self.0.take()?.state().calls.remove(&self.1).map(|(_, reply)| reply)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.take();
    }
}
