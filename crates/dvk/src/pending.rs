//! Futures of calls, sends and receives. They need no executor of a certain kind: whoever completes
//! one wakes its task. Where a thread would sleep and try again, a future [pauses](pause).

use crate::core::inbox::Taken;
use crate::deliver::Slot;
use crate::endpoint::Endpoint;
use crate::error::{CallError, ReceiveError};
use crate::message::Message;
use crate::node::Shared;
use crate::port::Completion;
use crate::timer::Alarm;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

type Result<T, E> = std::result::Result<T, E>;

/// What found no room is tried again after this time.
pub(crate) const AGAIN: Duration = Duration::from_millis(2);

/// Ends after a time, or when the node is closed.
pub(crate) async fn pause(shared: &Shared, time: Duration) {
    struct Set<'a>(&'a Shared, Alarm);
    impl Drop for Set<'_> {
        fn drop(&mut self) {
            self.0.timer.unset(self.1);
        }
    }
    let slot = Slot::new();
    let rung = Arc::clone(&slot);
    let Some(alarm) = shared.timer.set(shared.deadline(time), move || rung.fill(())) else {
        return;
    };
    let _set = Set(shared, alarm);
    std::future::poll_fn(|context| look(&slot, context)).await;
}

/// The value of a slot; or its task is woken when there is one.
pub(crate) fn look<T: Send>(slot: &Slot<T>, context: &Context<'_>) -> Poll<T> {
    // The waker first: what is filled after it was looked at must wake it.
    if !slot.is_complete() {
        slot.tell(context.waker());
    }
    slot.try_take().map_or(Poll::Pending, Poll::Ready)
}

/// Tries to send until there is room, or the deadline has come.
pub(crate) async fn with_room<T>(
    shared: &Shared,
    deadline: u64,
    mut send: impl FnMut() -> Result<T, CallError>,
) -> Result<T, CallError> {
    loop {
        match send() {
            Err(CallError::Busy { .. }) if shared.now() < deadline => {}
            result => return result,
        }
        pause(shared, AGAIN).await;
    }
}

/// Something that an endpoint waits for; given up when dropped.
struct Wait<T: Send> {
    endpoint: Endpoint,
    slot: Arc<Slot<T>>,
    id: Option<u64>,
}

impl<T: Send> Wait<T> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<T> {
        let value = std::task::ready!(look(&self.slot, context));
        self.id = None;
        Poll::Ready(value)
    }
}

impl<T: Send> Drop for Wait<T> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.endpoint.cancel(id);
        }
    }
}

/// A call or send of async code.
#[must_use = "a future that is dropped takes its request back"]
pub struct Pending<T: Send>(Wait<Result<T, CallError>>);

impl<T: Send> Pending<T> {
    pub(crate) fn new(
        endpoint: Endpoint,
        slot: Arc<Slot<Result<T, CallError>>>,
        id: Option<u64>,
    ) -> Self {
        Pending(Wait { endpoint, slot, id })
    }

    /// The number of the call, until it has ended.
    pub(crate) fn id(&self) -> Option<u64> {
        self.0.id
    }
}

impl<T: Send> Future for Pending<T> {
    type Output = Result<T, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll(context)
    }
}

impl<T: Send> std::fmt::Debug for Pending<T> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Pending({:?})", self.0.endpoint)
    }
}

/// A receive of async code.
#[must_use = "nothing is received when the future is dropped"]
pub struct PendingMessage(Wait<Result<Taken, ReceiveError>>);

impl PendingMessage {
    pub(crate) fn new(
        endpoint: Endpoint,
        slot: Arc<Slot<Result<Taken, ReceiveError>>>,
        id: Option<u64>,
    ) -> Self {
        PendingMessage(Wait { endpoint, slot, id })
    }
}

impl Future for PendingMessage {
    type Output = Result<Message, ReceiveError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let taken = self.0.poll(context);
        taken.map(|taken| taken.map(|taken| self.0.endpoint.message(taken)))
    }
}

impl Drop for PendingMessage {
    fn drop(&mut self) {
        if let Some(id) = self.0.id.take() {
            self.0.endpoint.cancel(id);
        }
        // What came meanwhile is answered as dropped; what is on its way here, by whoever brings it.
        if let Some(Ok(taken)) = self.0.slot.abandon() {
            drop(self.0.endpoint.message(taken));
        }
    }
}

impl std::fmt::Debug for PendingMessage {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "PendingMessage({:?})", self.0.endpoint)
    }
}
