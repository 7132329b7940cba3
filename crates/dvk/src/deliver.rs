//! Waking whoever waits, and running handlers and callbacks.
//!
//! A handler runs on the thread that delivers: the link's reader, or the local sender. One endpoint's
//! handler runs on one thread at a time, so that its messages stay in order. What a handler sends to
//! other handlers of this process runs after it, on the same thread, not inside it.

use crate::core::exchange::{Command, Key, Met};
use crate::core::frame::Status;
use crate::core::inbox::Taken;
use crate::error::{CallError, ReceiveError};
use crate::ids::{Lane, NodeId};
use crate::message::Message;
use crate::node::{NodeEvent, Shared};
use crate::port::{Answers, Completion};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::task::Waker;

/// After so many messages of one endpoint its handler goes on in the task thread, so that a sender
/// is not kept working for others.
const DRAIN: usize = 64;

pub(crate) type Handler = dyn Fn(Message) + Send + Sync;
pub(crate) type Callback = Box<dyn FnOnce(Result<Vec<u8>, CallError>) + Send>;

/// A place for one value that another thread waits for. The first value counts.
#[derive(Debug)]
pub(crate) struct Slot<T> {
    state: Mutex<SlotState<T>>,
    filled: Condvar,
    /// Filled or interrupted: what a thread that spins looks at. Written under the lock.
    complete: AtomicBool,
    /// The link that the answer comes by.
    by: OnceLock<(NodeId, Lane)>,
}

#[derive(Debug)]
struct SlotState<T> {
    value: Option<T>,
    filled: bool,
    /// The wait is to end without a value.
    interrupted: bool,
    /// Nobody will look for a value.
    abandoned: bool,
    /// A thread is blocked: waking nobody costs a system call, too.
    blocked: bool,
    waker: Option<Waker>,
}

impl<T> Slot<T> {
    pub(crate) fn new() -> Arc<Self> {
        let state = SlotState {
            value: None,
            filled: false,
            interrupted: false,
            abandoned: false,
            blocked: false,
            waker: None,
        };
        Arc::new(Slot {
            state: Mutex::new(state),
            filled: Condvar::new(),
            complete: AtomicBool::new(false),
            by: OnceLock::new(),
        })
    }

    /// Says by which link it will be filled.
    pub(crate) fn expect(&self, node: NodeId, lane: Lane) {
        let _ = self.by.set((node, lane));
    }

    pub(crate) fn fill(&self, value: T) {
        drop(self.offer(value));
    }

    /// Fills it. The value comes back if nobody will look for it.
    fn offer(&self, value: T) -> Option<T> {
        let mut state = self.state.lock().unwrap();
        if state.abandoned {
            return Some(value);
        }
        if !state.filled {
            state.value = Some(value);
            state.filled = true;
            self.wake(state);
        }
        None
    }

    /// Nobody waits any more: the value, if it came already.
    pub(crate) fn abandon(&self) -> Option<T> {
        let mut state = self.state.lock().unwrap();
        state.abandoned = true;
        state.value.take()
    }

    /// Ends the wait without a value.
    pub(crate) fn interrupt(&self) {
        let mut state = self.state.lock().unwrap();
        state.interrupted = true;
        self.wake(state);
    }

    /// It may be waited for again.
    pub(crate) fn resume(&self) {
        let mut state = self.state.lock().unwrap();
        state.interrupted = false;
        self.complete.store(state.filled, Ordering::Release);
    }

    fn wake(&self, mut state: MutexGuard<'_, SlotState<T>>) {
        self.complete.store(true, Ordering::Release);
        let (waker, blocked) = (state.waker.take(), state.blocked);
        drop(state);
        if blocked {
            self.filled.notify_one();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// The value of a slot that is complete.
    ///
    /// # Panics
    /// When it is not, or was taken already.
    pub(crate) fn take(&self) -> T {
        self.state.lock().unwrap().value.take().expect("a slot is taken once, when it is filled")
    }

    pub(crate) fn try_take(&self) -> Option<T> {
        self.state.lock().unwrap().value.take()
    }
}

impl<T: Send> Completion for Slot<T> {
    fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    fn block(&self) {
        let mut state = self.state.lock().unwrap();
        state.blocked = true;
        while !state.filled && !state.interrupted {
            state = self.filled.wait(state).unwrap();
        }
        state.blocked = false;
    }

    fn comes_by(&self) -> Option<(NodeId, Lane)> {
        self.by.get().copied()
    }

    fn tell(&self, waker: &Waker) {
        let mut state = self.state.lock().unwrap();
        if state.filled || state.interrupted {
            drop(state);
            waker.wake_by_ref();
        } else {
            state.waker = Some(waker.clone());
        }
    }
}

/// Who waits for a call, a send or a message.
pub(crate) enum Waiter {
    Caller(Arc<Slot<Result<Vec<u8>, CallError>>>),
    Callback(Callback),
    Receiver(Arc<Slot<Result<Taken, ReceiveError>>>),
}

impl std::fmt::Debug for Waiter {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Waiter::Caller(_) => "Caller",
            Waiter::Callback(_) => "Callback",
            Waiter::Receiver(_) => "Receiver",
        })
    }
}

impl Waiter {
    pub(crate) fn finish(self, result: Result<Vec<u8>, CallError>) {
        match self {
            Waiter::Caller(slot) => {
                ANSWERED.set(ANSWERED.get().wrapping_add(1));
                slot.fill(result);
            }
            Waiter::Callback(callback) => perform(Work::Callback(callback, result)),
            Waiter::Receiver(slot) => slot.fill(Err(ReceiveError::Closed)),
        }
    }

    /// `answers`: the way for the answer to what is received.
    pub(crate) fn received<A: Answers + 'static>(
        self,
        result: Result<Taken, ReceiveError>,
        answers: &Arc<A>,
    ) {
        if let Waiter::Receiver(slot) = self
            && let Some(Ok(taken)) = slot.offer(result)
        {
            // Whoever waited has given up: the message was dropped, and its sender hears so.
            drop(Message::new(Arc::clone(answers) as _, taken));
        }
    }
}

/// Gives somebody what has come.
pub(crate) fn hand(shared: &Arc<Shared>, met: Met<Waiter>) {
    match met {
        Met::Answer { waiter, body } => waiter.finish(Ok(body)),
        Met::Message { waiter, taken } => waiter.received(Ok(taken), shared),
        Met::Handle(key, taken) => perform(Work::Drain(Arc::clone(shared), key, Some(taken))),
    }
}

/// Something that runs code of the node's user.
pub(crate) enum Work {
    /// With the first message, if that was taken already.
    Drain(Arc<Shared>, Key, Option<Taken>),
    Callback(Callback, Result<Vec<u8>, CallError>),
}

/// Work for the task thread.
pub(crate) enum Task {
    Drain(Key),
    /// Something that may wait a little for room.
    Run(Box<dyn FnOnce() + Send>),
    Event(NodeEvent),
}

/// A list of commands that was used before is kept by its thread if it has room for at most so many.
const KEPT: usize = 64;

thread_local! {
    static COMMANDS: Cell<Vec<Command<Waiter>>> = const { Cell::new(Vec::new()) };
    static ANSWERED: Cell<u32> = const { Cell::new(0) };
    static ACTIVE: Cell<bool> = const { Cell::new(false) };
    static QUEUE: RefCell<VecDeque<Work>> = const { RefCell::new(VecDeque::new()) };
}

/// An empty list for commands, which [`Shared::run`] takes back: most messages need one.
pub(crate) fn commands() -> Vec<Command<Waiter>> {
    // Endpoints may end with their thread, after what is the thread's own has.
    COMMANDS.try_with(Cell::take).unwrap_or_default()
}

/// Keeps an empty list for the next one.
pub(crate) fn keep(commands: Vec<Command<Waiter>>) {
    debug_assert!(commands.is_empty());
    if commands.capacity() <= KEPT {
        let _ = COMMANDS.try_with(|kept| kept.set(commands));
    }
}

/// How many waiting callers this thread has given their answers.
pub(crate) fn answered() -> u32 {
    ANSWERED.get()
}

/// Whether this thread runs a handler or callback.
pub(crate) fn in_handler() -> bool {
    ACTIVE.get()
}

/// Runs work now, or after the handler that runs on this thread. The queue is bounded: an endpoint
/// is in it once, a callback once per call.
pub(crate) fn perform(work: Work) {
    if ACTIVE.get() {
        QUEUE.with_borrow_mut(|queue| queue.push_back(work));
        return;
    }
    ACTIVE.set(true);
    run_work(work);
    while let Some(work) = QUEUE.with_borrow_mut(VecDeque::pop_front) {
        run_work(work);
    }
    ACTIVE.set(false);
}

fn run_work(work: Work) {
    match work {
        // A panic is printed by its hook; it is its author's, and ends nothing else.
        Work::Callback(callback, result) => {
            let _ = catch_unwind(AssertUnwindSafe(|| callback(result)));
        }
        Work::Drain(shared, key, first) => drain(&shared, key, first),
    }
}

fn drain(shared: &Arc<Shared>, key: Key, first: Option<Taken>) {
    let handler = shared.handlers.read().unwrap().get(&key).cloned();
    let Some(handler) = handler else {
        // The endpoint has ended, as if the message had still waited.
        if let Some(token) = first.and_then(|taken| taken.reply) {
            Arc::clone(shared).answer(token, Err(Status::NoEndpoint));
        }
        return;
    };
    let handle = |taken| guarded(shared, || handler(Message::new(Arc::clone(shared) as _, taken)));
    if let Some(taken) = first {
        handle(taken);
    }
    for _ in 0..DRAIN {
        let mut commands = Vec::new();
        let taken = shared.exchange.lock().unwrap().next_for_handler(key, &mut commands);
        shared.run(commands);
        let Some(taken) = taken else { return };
        handle(taken);
    }
    shared.later(Task::Drain(key));
}

/// A handler that panics loses its message (whose sender hears that it was dropped), not the link.
fn guarded(shared: &Shared, body: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(body)).is_err() {
        shared.emit(NodeEvent::Refused { reason: "a message handler panicked".into() });
    }
}

pub(crate) fn run_tasks(shared: &Arc<Shared>, tasks: &Receiver<Task>) {
    while let Ok(task) = tasks.recv() {
        match task {
            Task::Drain(key) => perform(Work::Drain(Arc::clone(shared), key, None)),
            Task::Run(run) => run(),
            Task::Event(event) => shared.observe(&event),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DcId;
    use crate::{Node, NodeConfig};
    use std::time::Duration;

    #[test]
    fn a_call_for_a_handler_that_has_just_ended_has_found_no_endpoint() {
        const LONG: Duration = Duration::from_secs(30);
        let node = Node::new(NodeConfig::new(1, [7; 16], 1));
        let (dc, shared) = (node.dc(DcId(4), 1), node.shared());
        let (server, client) = (dc.endpoint().unwrap(), dc.endpoint().unwrap());
        let address = server.address();
        let key = Key { dc: address.dc, number: address.number };
        let (over, heard) = std::sync::mpsc::channel();
        client.call_with(Lane::Small, &address, vec![], LONG, move |it| over.send(it).unwrap());
        let from = crate::core::inbox::From::Any;
        let taken = shared.exchange.lock().unwrap().take_waiting(key, from, &mut Vec::new());
        server.set_handler(|_| panic!("it has ended"));
        server.close();
        hand(shared, Met::Handle(key, taken.unwrap()));
        assert_eq!(heard.recv_timeout(LONG), Ok(Err(CallError::NoEndpoint { address })));
    }
}
