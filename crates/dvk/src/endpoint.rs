//! Endpoints: the primitives.

use crate::batch;
use crate::cancel;
use crate::core::exchange::{EndpointStatistics, Manage};
use crate::core::inbox::{From, MessageKind, Taken};
use crate::core::rights::{Permit, Rights};
use crate::deliver::{Slot, Waiter, in_handler};
use crate::error::{CallError, ReceiveError};
use crate::ids::{Address, Lane};
use crate::message::Message;
use crate::pending::{AGAIN, Pending, PendingMessage, with_room};
use crate::port::{Answers, Handoff, Outgoing, Port, begins, deadline};
use std::sync::Arc;
use std::time::Duration;

/// Asking another node to manage an endpoint there takes at most so long.
const MANAGE: Duration = Duration::from_secs(10);
/// A handoff looks at no clock, so a wait that may take less than this does without.
const LEAST_FOR_HANDOFF: Duration = Duration::from_millis(1);

/// An endpoint of this process. Cheap to clone; it ends with its last clone, or by
/// [`Endpoint::close`], and its name with it.
#[derive(Clone)]
pub struct Endpoint {
    inner: Arc<Inner>,
}

struct Inner {
    port: Box<dyn Port>,
    answers: Arc<dyn Answers>,
    name: Option<String>,
    /// Whether the endpoint ends with this.
    owned: bool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.owned {
            self.port.end();
        }
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Endpoint({}, {:?})", self.address(), self.inner.name)
    }
}

impl Endpoint {
    pub(crate) fn new(
        port: Box<dyn Port>,
        answers: Arc<dyn Answers>,
        name: Option<String>,
        owned: bool,
    ) -> Self {
        Endpoint { inner: Arc::new(Inner { port, answers, name, owned }) }
    }

    pub(crate) fn port(&self) -> &dyn Port {
        &*self.inner.port
    }

    pub(crate) fn answers(&self) -> Arc<dyn Answers> {
        Arc::clone(&self.inner.answers)
    }

    /// Where it is, for others to send to.
    #[must_use]
    #[doc(hidden)]
    pub fn address(&self) -> Address {
        self.port().address()
    }

    /// Its name, if it has one.
    #[must_use]
    #[doc(hidden)]
    pub fn name(&self) -> Option<&str> {
        self.inner.name.as_deref()
    }

    /// Sends a message that nobody waits for, on the small lane. If the destination is in this
    /// process and has a handler, that usually runs before this returns: hold no lock that it takes.
    ///
    /// # Errors
    /// Nothing was sent: [`CallError::Busy`] when too many wait, others as they say. A process that
    /// is attached to its node ([`crate::attach`]) hears of the end of a destination with a later
    /// message to it.
    #[doc(hidden)]
    pub fn post(&self, to: &Address, body: Vec<u8>) -> Result<(), CallError> {
        self.post_on(Lane::Small, to, body)
    }

    /// [`Endpoint::post`] on a lane.
    ///
    /// # Errors
    /// As [`Endpoint::post`].
    #[doc(hidden)]
    pub fn post_on(&self, lane: Lane, to: &Address, body: Vec<u8>) -> Result<(), CallError> {
        let outgoing = Outgoing { to: *to, kind: MessageKind::Post, lane, body, deadline: 0 };
        self.port().begin(outgoing, None).map_err(|refused| refused.error).map(|_| ())
    }

    /// [`Endpoint::post_on`] that gives the message back when it was not sent.
    ///
    /// # Errors
    /// As [`Endpoint::post`], with the message.
    #[doc(hidden)]
    pub fn try_post_on(
        &self,
        lane: Lane,
        to: &Address,
        body: Vec<u8>,
    ) -> Result<(), (CallError, Vec<u8>)> {
        let outgoing = Outgoing { to: *to, kind: MessageKind::Post, lane, body, deadline: 0 };
        let sent = self.port().begin(outgoing, None).map(|_| ());
        sent.map_err(|refused| (refused.error, refused.outgoing.body))
    }

    /// [`Endpoint::post_on`] that waits while too many messages wait.
    ///
    /// # Errors
    /// As [`Endpoint::post`]; `Busy` only after the time; [`CallError::InHandler`] in a handler.
    #[doc(hidden)]
    pub fn post_within(
        &self,
        lane: Lane,
        to: &Address,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let (deadline, later) = begins(self.port(), timeout);
        let outgoing = Outgoing { to: *to, kind: MessageKind::Post, lane, body, deadline };
        begin_waiting(self.port(), outgoing, None, later).map(|_| ())
    }

    /// Rendezvous: sends a message on the small lane and waits until it was received.
    ///
    /// # Errors
    /// Not received, or (node gone, time over) not known to be.
    #[doc(hidden)]
    pub fn send(&self, to: &Address, body: Vec<u8>, timeout: Duration) -> Result<(), CallError> {
        call(self.port(), MessageKind::Send, Lane::Small, to, body, timeout).map(|_| ())
    }

    /// Sends a request on the small lane and waits for the answer.
    ///
    /// # Errors
    /// No answer. [`CallError::InHandler`] in a handler or callback.
    pub fn call(
        &self,
        to: &Address,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.call_on(Lane::Small, to, body, timeout)
    }

    /// [`Endpoint::call`] on a lane; the answer takes the same one.
    ///
    /// # Errors
    /// As [`Endpoint::call`].
    #[doc(hidden)]
    pub fn call_on(
        &self,
        lane: Lane,
        to: &Address,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        call(self.port(), MessageKind::Call, lane, to, body, timeout)
    }

    /// Sends a request and calls back with the answer. The callback runs once, on the thread that
    /// delivers the answer, and must not block. It also runs (possibly before this returns, on this
    /// thread) when nothing could be sent; it never waits for room.
    #[doc(hidden)]
    pub fn call_with(
        &self,
        lane: Lane,
        to: &Address,
        body: Vec<u8>,
        timeout: Duration,
        callback: impl FnOnce(Result<Vec<u8>, CallError>) + Send + 'static,
    ) {
        let deadline = deadline(self.port().now(), timeout);
        let outgoing = Outgoing { to: *to, kind: MessageKind::Call, lane, body, deadline };
        let waiter = Waiter::Callback(Box::new(callback));
        self.port().attend();
        if let Err(refused) = self.port().begin(outgoing, Some(waiter))
            && let Some(waiter) = refused.waiter
        {
            waiter.finish(Err(refused.error));
        }
    }

    /// [`Endpoint::call_on`] for async code, on any executor. The request is sent at once; a future
    /// that is dropped takes it back.
    #[doc(hidden)]
    pub fn call_async(
        &self,
        lane: Lane,
        to: &Address,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Pending<Vec<u8>> {
        self.pending(MessageKind::Call, lane, to, body, timeout)
    }

    /// [`Endpoint::send`] for async code. The answer is empty.
    #[doc(hidden)]
    pub fn send_async(&self, to: &Address, body: Vec<u8>, timeout: Duration) -> Pending<Vec<u8>> {
        self.pending(MessageKind::Send, Lane::Small, to, body, timeout)
    }

    /// [`Endpoint::post_within`] for async code. A future that is dropped has sent nothing.
    ///
    /// # Errors
    /// As [`Endpoint::post`]; `Busy` only after the time.
    #[doc(hidden)]
    pub async fn post_async(
        &self,
        lane: Lane,
        to: &Address,
        mut body: Vec<u8>,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let shared = self.port().shared();
        let post = || {
            self.try_post_on(lane, to, std::mem::take(&mut body)).map_err(|(error, back)| {
                body = back;
                error
            })
        };
        with_room(shared, shared.deadline(timeout), post).await
    }

    /// Posts now, or as soon as there is room, without waiting: for short words that may be overtaken,
    /// and that matter only while both endpoints live.
    pub(crate) fn post_soon(&self, lane: Lane, to: Address, body: Vec<u8>) {
        if let Err((CallError::Busy { .. }, body)) = self.try_post_on(lane, &to, body) {
            let (shared, this) = (self.port().shared(), self.clone());
            shared.timer.set(shared.deadline(AGAIN), move || this.post_soon(lane, to, body));
        }
    }

    /// [`Endpoint::call_with`] that never says `Busy`: it calls as soon as there is room, and `timeout` counts from
    /// then. Later messages may overtake it. `then` also gets this endpoint, if somebody still holds it.
    #[doc(hidden)]
    pub fn call_soon(
        &self,
        lane: Lane,
        to: Address,
        body: Vec<u8>,
        timeout: Duration,
        then: impl FnOnce(Result<Vec<u8>, CallError>, Option<Endpoint>) + Send + 'static,
    ) {
        // A call that is never answered must not keep an endpoint from ending; a borrowed one has no other holder.
        let (this, borrowed) =
            (Arc::downgrade(&self.inner), (!self.inner.owned).then(|| self.clone()));
        self.call_with(lane, &to, body.clone(), timeout, move |answer| {
            let (Err(CallError::Busy { .. }), Some(inner)) = (&answer, this.upgrade()) else {
                drop(borrowed);
                return then(answer, this.upgrade().map(|inner| Endpoint { inner }));
            };
            let this = Endpoint { inner };
            let shared = Arc::clone(this.port().shared());
            shared
                .timer
                .set(shared.deadline(AGAIN), move || this.call_soon(lane, to, body, timeout, then));
        });
    }

    /// Sends a request of async code as soon as there is room, as a thread does; `body` is asked at each
    /// try. What comes back waits for the answer.
    pub(crate) async fn begin_call(
        &self,
        lane: Lane,
        to: &Address,
        timeout: Duration,
        mut body: impl FnMut() -> Result<Vec<u8>, CallError>,
    ) -> Result<Pending<Vec<u8>>, CallError> {
        let shared = self.port().shared();
        let deadline = shared.deadline(timeout);
        let begin = || {
            let (slot, kind) = (Slot::new(), MessageKind::Call);
            let outgoing = Outgoing { to: *to, kind, lane, body: body()?, deadline };
            self.port().attend();
            let begun = self.port().begin(outgoing, Some(Waiter::Caller(Arc::clone(&slot))));
            Ok(Pending::new(self.clone(), slot, Some(begun.map_err(|refused| refused.error)?)))
        };
        with_room(shared, deadline, begin).await
    }

    /// [`Endpoint::receive`] for async code. A message that came before the future was dropped is
    /// lost with it; a call's sender hears that it was dropped.
    #[doc(hidden)]
    pub fn receive_async(&self, timeout: Duration) -> PendingMessage {
        self.pending_message(From::Any, timeout)
    }

    /// [`Endpoint::receive_from`] for async code, see [`Endpoint::receive_async`].
    #[doc(hidden)]
    pub fn receive_from_async(&self, source: &Address, timeout: Duration) -> PendingMessage {
        self.pending_message(From::One(*source), timeout)
    }

    fn pending(
        &self,
        kind: MessageKind,
        lane: Lane,
        to: &Address,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Pending<Vec<u8>> {
        let slot = Slot::new();
        let deadline = deadline(self.port().now(), timeout);
        let outgoing = Outgoing { to: *to, kind, lane, body, deadline };
        let waiter = Waiter::Caller(Arc::clone(&slot));
        self.port().attend();
        let id = match self.port().begin(outgoing, Some(waiter)) {
            Ok(id) => Some(id),
            Err(refused) => {
                slot.fill(Err(refused.error));
                None
            }
        };
        Pending::new(self.clone(), slot, id)
    }

    fn pending_message(&self, from: From, timeout: Duration) -> PendingMessage {
        let slot = Slot::new();
        let deadline = deadline(self.port().now(), timeout);
        let waiter = Waiter::Receiver(Arc::clone(&slot));
        self.port().attend();
        let id = self.port().receive(from, deadline, waiter);
        PendingMessage::new(self.clone(), slot, id)
    }

    pub(crate) fn cancel(&self, id: u64) {
        self.port().cancel(id);
    }

    pub(crate) fn message(&self, taken: Taken) -> Message {
        Message::new(Arc::clone(&self.inner.answers), taken)
    }

    /// Sets bits at the destination, which receives them together with all that were set before it
    /// looked. Never waits for it.
    ///
    /// # Errors
    /// When the destination cannot be reached; whether it exists on another node is not asked.
    #[doc(hidden)]
    pub fn notify(&self, to: &Address, bits: u64) -> Result<(), CallError> {
        self.port().notify(to, bits)
    }

    /// Waits for the next message or notification from anybody.
    ///
    /// # Errors
    /// None came.
    #[doc(hidden)]
    pub fn receive(&self, timeout: Duration) -> Result<Message, ReceiveError> {
        self.receive_matching(From::Any, timeout)
    }

    /// Waits for the next message or notification of one endpoint; others' stay where they are.
    ///
    /// # Errors
    /// None came, or none can come any more.
    #[doc(hidden)]
    pub fn receive_from(
        &self,
        source: &Address,
        timeout: Duration,
    ) -> Result<Message, ReceiveError> {
        self.receive_matching(From::One(*source), timeout)
    }

    /// From now on a handler takes what comes, what waits already included. It runs on the thread
    /// that delivers, one message at a time, and **must not block**: while it runs, its link reads
    /// nothing. Answers may be given later, by any thread. A handler that owns a clone of its own
    /// endpoint keeps it alive until it is closed.
    pub fn set_handler(&self, handler: impl Fn(Message) + Send + Sync + 'static) {
        self.port().set_handler(Box::new(handler));
    }

    /// Says what endpoints may do with this one that are not named by [`Endpoint::grant`]. At first
    /// everybody in the container may call it, and nothing else.
    ///
    /// # Errors
    /// When the endpoint is closed.
    #[doc(hidden)]
    pub fn permit_everybody(&self, rights: Rights) -> Result<(), CallError> {
        self.manage(&self.address(), Manage::Permit(Permit::Everybody(rights)))
    }

    /// Says what one endpoint may do with this one, instead of what everybody may.
    ///
    /// # Errors
    /// [`CallError::Busy`] when too many are named; when the endpoint is closed.
    #[doc(hidden)]
    pub fn grant(&self, to: &Address, rights: Rights) -> Result<(), CallError> {
        self.manage(&self.address(), Manage::Permit(Permit::One(*to, rights)))
    }

    /// Changes the permissions of an endpoint that this one may manage, or ends it; wherever it is.
    ///
    /// # Errors
    /// [`CallError::Denied`] without [`Rights::MANAGE`]; when it cannot be reached.
    #[doc(hidden)]
    pub fn manage(&self, of: &Address, what: Manage) -> Result<(), CallError> {
        self.port().manage(of, what, MANAGE)
    }

    /// Ends the endpoint now, for all clones: whoever waits at it or for it hears so.
    #[doc(hidden)]
    pub fn close(&self) {
        self.port().end();
    }

    /// Figures; `None` after its end.
    #[must_use]
    #[doc(hidden)]
    pub fn statistics(&self) -> Option<EndpointStatistics> {
        self.port().statistics()
    }

    fn receive_matching(&self, from: From, timeout: Duration) -> Result<Message, ReceiveError> {
        if in_handler() {
            return Err(ReceiveError::InHandler);
        }
        if may_hand_off(timeout)
            && let Some(message) = self.port().receive_directly(&from)
        {
            return Ok(message);
        }
        let slot = Slot::new();
        let (deadline, later) = begins(self.port(), timeout);
        let waiter = Waiter::Receiver(Arc::clone(&slot));
        let id = self.port().receive(from, deadline, waiter);
        cancel::wait(self.port(), &slot, id, later, || Err(ReceiveError::Cancelled))
            .map(|taken| self.message(taken))
    }
}

#[inline]
fn may_hand_off(timeout: Duration) -> bool {
    timeout >= LEAST_FOR_HANDOFF && !in_handler() && !cancel::requested()
}

/// Sends a call or send, and waits for its end.
pub(crate) fn call(
    port: &dyn Port,
    kind: MessageKind,
    lane: Lane,
    to: &Address,
    mut body: Vec<u8>,
    timeout: Duration,
) -> Result<Vec<u8>, CallError> {
    if may_hand_off(timeout) {
        match port.call_directly(kind, lane, to, &mut body) {
            Handoff::Answered => return Ok(body),
            Handoff::Waits(id, slot) => {
                let cancelled = || Err(CallError::Cancelled { address: *to });
                return cancel::wait(port, &slot, Some(id), Some(timeout), cancelled);
            }
            Handoff::Declined => {}
        }
    }
    call_noted(port, kind, lane, to, body, timeout, drop)
}

/// [`call`] that tells its number when it was sent.
pub(crate) fn call_noted(
    port: &dyn Port,
    kind: MessageKind,
    lane: Lane,
    to: &Address,
    body: Vec<u8>,
    timeout: Duration,
    sent: impl FnOnce(u64),
) -> Result<Vec<u8>, CallError> {
    // The request is written when this thread is ready to read the answer, see `lead`.
    let _batch = (to.node != port.address().node).then(batch::Open::new);
    let slot = Slot::new();
    let (deadline, later) = begins(port, timeout);
    let outgoing = Outgoing { to: *to, kind, lane, body, deadline };
    let waiter = Waiter::Caller(Arc::clone(&slot));
    let (id, later) = begin_waiting(port, outgoing, Some(waiter), later)?;
    sent(id);
    cancel::wait(port, &slot, Some(id), later, || Err(CallError::Cancelled { address: *to }))
}

/// Sends, and waits for room to send if there is none. `later`: see [`begins`]; what of it is still to
/// be set comes back.
fn begin_waiting(
    port: &dyn Port,
    mut outgoing: Outgoing,
    mut waiter: Option<Waiter>,
    mut later: Option<Duration>,
) -> Result<(u64, Option<Duration>), CallError> {
    if in_handler() {
        return Err(CallError::InHandler);
    }
    loop {
        let mut refused = match port.begin(outgoing, waiter) {
            Ok(id) => return Ok((id, later)),
            Err(refused) => refused,
        };
        if let Some(timeout) = later.take() {
            refused.outgoing.deadline = deadline(port.now(), timeout);
        }
        let deadline = refused.outgoing.deadline;
        if !matches!(refused.error, CallError::Busy { .. }) || port.now() >= deadline {
            return Err(refused.error);
        }
        if cancel::requested() {
            return Err(CallError::Cancelled { address: refused.outgoing.to });
        }
        (outgoing, waiter) = (refused.outgoing, refused.waiter);
        port.wait_for_room(deadline);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DcId;
    use crate::{Node, NodeConfig};

    #[test]
    fn a_call_that_finds_no_room_is_made_when_there_is_some() {
        const LONG: Duration = Duration::from_secs(30);
        let node = Node::new(NodeConfig::new(1, [7; 16], 1));
        let dc = node.dc(DcId(4), 1);
        let (server, client) = (dc.endpoint().unwrap(), dc.endpoint().unwrap());
        let to = server.address();
        let posted = (0..).take_while(|_| client.post(&to, Vec::new()).is_ok()).count();
        let (over, heard) = std::sync::mpsc::channel();
        client.call_soon(Lane::Small, to, vec![7], LONG, move |_, _| over.send(()).unwrap());
        assert!(heard.try_recv().is_err());
        (0..posted).for_each(|_| drop(server.receive(LONG).unwrap()));
        assert_eq!(server.receive(LONG).unwrap().body, [7]);
        heard.recv_timeout(LONG).unwrap();
    }
}
