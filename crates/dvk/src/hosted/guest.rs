//! The process's side: an endpoint whose every message is asked for at the daemon.

use super::outbox::Outbox;
use super::{Body, GuestRequest, HostRequest, MAX_PROCESS_STATE, encode};
use crate::core::exchange::{EndpointStatistics, Manage, SERVICE};
use crate::core::frame::{MAX_MESSAGE, Status};
use crate::core::inbox::{From, MessageKind, ReplyToken, Taken};
use crate::dc::{Dc, DcShared};
use crate::deliver::{Callback, Handler, Slot, Task, Waiter, in_handler};
use crate::endpoint::{Endpoint, call};
use crate::error::{CallError, MoveError, NameError, ReceiveError};
use crate::here::Here;
use crate::ids::{Address, Lane, NodeId};
use crate::message::{Message, ReplyTo};
use crate::node::Shared;
use crate::pending::look;
use crate::port::{Answers, Completion, Outgoing, Port, Refused};
use crate::region::{Access, RegionAddress};
use crate::service::ServiceRequest;
use dvs_sys::memory::SharedMemory;
use serde::de::DeserializeOwned;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The daemon has so long for what it can do at once, and for a name.
const ASK: Duration = Duration::from_secs(15);
/// Whether questions still wait for room is looked at this often.
const LOOK: Duration = Duration::from_millis(1);

/// The way to the daemon.
pub(super) struct Daemon {
    pub(super) dc: Dc,
    pub(super) client: Here,
    /// Questions that wait for room.
    late: AtomicUsize,
}

impl Daemon {
    fn of(dc: &Dc) -> Result<Arc<Daemon>, CallError> {
        Ok(Arc::new(Daemon { dc: dc.clone(), client: dc.client()?, late: AtomicUsize::new(0) }))
    }

    /// Asks, and waits for the answer.
    pub(super) fn ask<T: DeserializeOwned>(
        &self,
        request: HostRequest,
        timeout: Duration,
    ) -> Result<T, CallError> {
        let (to, body) = (self.client.service(), encode(&ServiceRequest::Host(request)));
        let answer = call(&self.client, MessageKind::Call, Lane::Small, &to, body, timeout)?;
        postcard::from_bytes(&answer).map_err(|_| CallError::Malformed)
    }

    /// Asks without waiting. What has no room now is sent later, and nothing that is told overtakes it.
    pub(super) fn tell(self: &Arc<Self>, request: HostRequest, deadline: u64, then: Callback) {
        let (to, body) = (self.client.service(), encode(&ServiceRequest::Host(request)));
        let (kind, lane) = (MessageKind::Call, Lane::Small);
        let outgoing = Outgoing { to, kind, lane, body, deadline };
        self.client.attend();
        let waiter = Some(Waiter::Callback(then));
        let begun = if self.late.load(Ordering::Acquire) == 0 {
            self.client.begin(outgoing, waiter)
        } else {
            Err(Refused { error: CallError::Busy { address: to }, outgoing, waiter })
        };
        if let Err(refused) = begun {
            let late = Late::new(self, refused);
            if matches!(&late.refused, Some(Refused { error: CallError::Busy { .. }, .. })) {
                self.dc.shared.later(Task::Run(Box::new(move || late.send())));
            }
        }
    }

    fn endpoint(self: &Arc<Self>, address: Address, name: Option<String>) -> Endpoint {
        let (gone, handled) = (AtomicBool::new(false), AtomicBool::new(false));
        let outbox = Outbox::new(Arc::clone(self), address);
        let port = Hosted { daemon: Arc::clone(self), address, gone, handled, outbox };
        let answers = GuestAnswers { daemon: Arc::clone(self) };
        Endpoint::new(Box::new(port), Arc::new(answers), name, true)
    }
}

/// A question that had no room. Whoever waits for its answer hears of its end in any case.
struct Late {
    daemon: Arc<Daemon>,
    refused: Option<Refused>,
}

impl Late {
    fn new(daemon: &Arc<Daemon>, refused: Refused) -> Late {
        daemon.late.fetch_add(1, Ordering::AcqRel);
        if let Some(hub) = &daemon.dc.shared.hub {
            hub.owing.fetch_add(1, Ordering::AcqRel);
        }
        Late { daemon: Arc::clone(daemon), refused: Some(refused) }
    }

    fn send(mut self) {
        while let Some(Refused { error, outgoing, waiter }) = self.refused.take() {
            if !matches!(error, CallError::Busy { .. }) {
                self.refused = Some(Refused { error, outgoing, waiter });
                return;
            }
            self.daemon.client.wait_for_room(u64::MAX);
            self.refused = self.daemon.client.begin(outgoing, waiter).err();
        }
    }
}

impl Drop for Late {
    fn drop(&mut self) {
        self.daemon.late.fetch_sub(1, Ordering::AcqRel);
        if let Some(hub) = &self.daemon.dc.shared.hub {
            hub.owing.fetch_sub(1, Ordering::AcqRel);
        }
        if let Some(Refused { error, waiter: Some(waiter), .. }) = self.refused.take() {
            waiter.finish(Err(error));
        }
    }
}

/// Makes an endpoint at the daemon.
pub(crate) fn open(dc: &Dc, name: Option<&str>) -> Result<Endpoint, NameError> {
    let daemon = Daemon::of(dc)?;
    let name: Option<String> = name.map(Into::into);
    let address: Result<Address, NameError> =
        daemon.ask(HostRequest::Open { name: name.clone() }, ASK)?;
    Ok(daemon.endpoint(address?, name))
}

/// [`open`] for async code. An endpoint that nobody waits for any more ends with its slot.
pub(crate) async fn open_async(dc: &Dc, name: Option<&str>) -> Result<Endpoint, NameError> {
    let (daemon, slot) = (Daemon::of(dc)?, Slot::new());
    let name: Option<String> = name.map(Into::into);
    let request = HostRequest::Open { name: name.clone() };
    let (of, made) = (Arc::clone(&daemon), Arc::clone(&slot));
    let endpoint = move |answer: Result<Vec<u8>, CallError>| {
        let address: Result<Address, NameError> =
            postcard::from_bytes(&answer?).map_err(|_| CallError::Malformed)?;
        Ok(of.endpoint(address?, name))
    };
    let then = Box::new(move |answer| made.fill(endpoint(answer)));
    daemon.tell(request, dc.shared.deadline(ASK), then);
    std::future::poll_fn(|context| look(&slot, context)).await
}

/// Tells the daemon that this process takes endpoints of a kind.
pub(crate) fn welcome(dc: &Dc, kind: &str) -> Result<(), CallError> {
    Daemon::of(dc)?.ask(HostRequest::Welcome { kind: kind.into() }, ASK)?
}

/// And that it takes them no more. If the daemon does not hear it, whoever moves one here is refused.
pub(crate) fn withdraw(dc: &Dc, kind: String) {
    let _ = Daemon::of(dc).and_then(|daemon| daemon.ask::<()>(HostRequest::Withdraw { kind }, ASK));
}

/// An endpoint that lives at the daemon.
pub(crate) struct Hosted {
    daemon: Arc<Daemon>,
    address: Address,
    /// It was closed, or has moved.
    gone: AtomicBool,
    /// It has a handler.
    handled: AtomicBool,
    outbox: Arc<Outbox>,
}

fn received(answer: Result<Vec<u8>, CallError>) -> Result<Vec<Taken>, ReceiveError> {
    match answer {
        Ok(answer) => postcard::from_bytes(&answer).unwrap_or(Err(ReceiveError::Closed)),
        Err(CallError::TimedOut { .. }) => Err(ReceiveError::TimedOut),
        Err(CallError::Busy { .. }) => Err(ReceiveError::TooMany),
        Err(_) => Err(ReceiveError::Closed),
    }
}

impl Hosted {
    fn not_for_movable(&self) -> CallError {
        CallError::NotForMovable { address: self.address }
    }

    /// What can be said of a message without the daemon.
    fn check(&self, to: &Address, size: usize) -> Result<(), CallError> {
        if self.gone.load(Ordering::Acquire) {
            Err(CallError::Closed)
        } else if to.dc != self.address.dc {
            Err(CallError::OtherDc { from: self.address.dc, to: to.dc })
        } else if to.number == SERVICE {
            Err(self.not_for_movable())
        } else if size > MAX_MESSAGE {
            Err(CallError::TooLarge { size })
        } else {
            Ok(())
        }
    }

    fn ask_move(&self, request: HostRequest) -> Result<(), MoveError> {
        // Answers that were given before would find the endpoint gone.
        while self.daemon.late.load(Ordering::Acquire) > 0
            && !in_handler()
            && !self.daemon.dc.shared.is_closed()
        {
            std::thread::sleep(LOOK);
        }
        // The daemon keeps to the time that it is told.
        match self.daemon.ask(request, Duration::MAX) {
            Ok(result) => result,
            Err(CallError::InHandler) => Err(MoveError::InHandler),
            Err(_) => Err(MoveError::Closed),
        }
    }

    /// Starts a move, see [`Endpoint::start_move`].
    pub(crate) fn freeze(&self, timeout: Duration) -> Result<(), MoveError> {
        if self.gone.load(Ordering::Acquire) {
            return Err(MoveError::Closed);
        }
        let start = Instant::now();
        self.outbox.freeze(timeout)?;
        let (endpoint, wait) = (self.address, nanoseconds(timeout.saturating_sub(start.elapsed())));
        self.ask_move(HostRequest::Freeze { endpoint, wait }).inspect_err(|_| self.outbox.thaw())
    }

    /// Takes a move back; the next one can begin when this returns, except in a handler, which must not wait.
    pub(crate) fn thaw(&self) {
        let request = || HostRequest::Thaw { endpoint: self.address };
        if self.ask_move(request()).is_err() {
            self.daemon.tell(request(), u64::MAX, Box::new(drop));
        }
        self.outbox.thaw();
    }

    pub(crate) fn depart(
        &self,
        to: NodeId,
        kind: &str,
        state: Vec<u8>,
        timeout: Duration,
    ) -> Result<(), MoveError> {
        if state.len() > MAX_PROCESS_STATE {
            self.thaw();
            return Err(MoveError::TooLarge { size: state.len(), most: MAX_PROCESS_STATE });
        }
        let (endpoint, wait) = (self.address, nanoseconds(timeout));
        let (kind, state) = (kind.into(), Body(state));
        let done = self.ask_move(HostRequest::Depart { endpoint, to, kind, state, wait });
        if matches!(done, Ok(()) | Err(MoveError::Gone | MoveError::Closed)) {
            self.gone.store(true, Ordering::Release);
        }
        self.outbox.thaw();
        done
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Port for Hosted {
    fn address(&self) -> Address {
        self.address
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.daemon.dc.shared
    }

    fn now(&self) -> u64 {
        self.daemon.client.now()
    }

    fn begin(&self, outgoing: Outgoing, waiter: Option<Waiter>) -> Result<u64, Refused> {
        match self.check(&outgoing.to, outgoing.body.len()) {
            Ok(()) => self.outbox.begin(outgoing, waiter),
            Err(error) => Err(Refused { error, outgoing, waiter }),
        }
    }

    fn wait_for_room(&self, deadline: u64) {
        self.daemon.client.wait_for_room(deadline);
    }

    fn notify(&self, to: &Address, bits: u64) -> Result<(), CallError> {
        self.check(to, 0)?;
        self.outbox.notify(to, bits)
    }

    fn receive(&self, from: From, deadline: u64, waiter: Waiter) -> Option<u64> {
        let refusal = if self.gone.load(Ordering::Acquire) {
            Some(ReceiveError::Closed)
        } else {
            self.handled.load(Ordering::Acquire).then_some(ReceiveError::InHandler)
        };
        let answers = Arc::new(GuestAnswers { daemon: Arc::clone(&self.daemon) });
        if let Some(error) = refusal {
            waiter.received(Err(error), &answers);
            return None;
        }
        let number = self.daemon.dc.shared.connection_number();
        let from = match from {
            From::Any => None,
            From::One(source) => Some(source),
        };
        let wait =
            if deadline == u64::MAX { deadline } else { deadline.saturating_sub(self.now()) };
        let request =
            HostRequest::Receive { endpoint: self.address, number, from, wait, more: false };
        let one = |mut taken: Vec<Taken>| taken.pop().ok_or(ReceiveError::Closed);
        let then =
            Box::new(move |answer| waiter.received(received(answer).and_then(one), &answers));
        // The daemon keeps the time: a deadline here would drop a message that is on its way.
        self.daemon.tell(request, u64::MAX, then);
        Some(number)
    }

    fn cancel(&self, number: u64) {
        if !self.outbox.cancel(number) {
            let request = HostRequest::Cancel { endpoint: self.address, number };
            self.daemon.tell(request, u64::MAX, Box::new(drop));
        }
    }

    fn block(&self, on: &dyn Completion, long: &mut dyn FnMut()) {
        self.daemon.client.block(on, long);
    }

    fn attend(&self) {
        self.daemon.client.attend();
    }

    fn set_handler(&self, handler: Box<Handler>) {
        self.handled.store(true, Ordering::Release);
        let answers = Arc::new(GuestAnswers { daemon: Arc::clone(&self.daemon) });
        let handled =
            Handled { daemon: Arc::clone(&self.daemon), address: self.address, answers, handler };
        Arc::new(handled).next();
    }

    fn manage(&self, of: &Address, what: Manage, timeout: Duration) -> Result<(), CallError> {
        if *of != self.address {
            return Err(self.not_for_movable());
        }
        self.daemon.ask(HostRequest::Manage { endpoint: *of, what }, timeout)?
    }

    fn service(&self) -> Address {
        self.daemon.client.service()
    }

    fn share(&self, _: usize) -> Result<(Arc<SharedMemory>, RegionAddress), CallError> {
        Err(self.not_for_movable())
    }

    fn grant(&self, _: &RegionAddress, _: &Address, _: Access) -> Result<(), CallError> {
        Err(self.not_for_movable())
    }

    fn unshare(&self, _: &RegionAddress) {}

    fn statistics(&self) -> Option<EndpointStatistics> {
        if self.gone.load(Ordering::Acquire) {
            return None;
        }
        self.daemon.ask(HostRequest::Statistics { endpoint: self.address }, ASK).ok()?
    }

    fn end(&self) {
        if !self.gone.swap(true, Ordering::AcqRel) {
            self.outbox.close();
        }
    }

    fn hosted(&self) -> Option<&Hosted> {
        Some(self)
    }
}

/// A handler and where its messages come from.
struct Handled {
    daemon: Arc<Daemon>,
    address: Address,
    answers: Arc<GuestAnswers>,
    handler: Box<Handler>,
}

impl Handled {
    /// Asks for the next messages. One question at a time: two answers might overtake each other on
    /// their way.
    fn next(self: Arc<Self>) {
        let number = self.daemon.dc.shared.connection_number();
        let endpoint = self.address;
        let (from, wait) = (None, u64::MAX);
        let request = HostRequest::Receive { endpoint, number, from, wait, more: true };
        let this = Arc::clone(&self);
        let then = move |answer| {
            // An error is the endpoint's end here, and the handler's.
            let Ok(taken) = received(answer) else { return };
            // Its answer is looked at after the handler has ended, by whoever runs that.
            Arc::clone(&this).next();
            for taken in taken {
                let message = Message::new(Arc::clone(&this.answers) as _, taken);
                // A panic is printed by its hook; its sender hears that the message was dropped.
                let _ = catch_unwind(AssertUnwindSafe(|| (this.handler)(message)));
            }
        };
        self.daemon.tell(request, u64::MAX, Box::new(then));
    }
}

/// Answers by way of the daemon.
struct GuestAnswers {
    daemon: Arc<Daemon>,
}

impl Answers for GuestAnswers {
    fn answer(self: Arc<Self>, token: ReplyToken, answer: Result<Vec<u8>, Status>) {
        let (status, body) = match answer {
            Ok(body) if body.len() > MAX_MESSAGE => (Status::TooLarge, Vec::new()),
            Ok(body) => (Status::Done, body),
            Err(status) => (status, Vec::new()),
        };
        let (endpoint, status, body) = (token.server, status as u8, Body(body));
        let request = HostRequest::Answer { endpoint, token, status, body };
        self.daemon.tell(request, u64::MAX, Box::new(drop));
    }
}

/// What the daemon asks this process for.
pub(crate) fn answer(
    shared: &Arc<Shared>,
    dc: &Arc<DcShared>,
    source: &Address,
    reply: ReplyTo,
    request: GuestRequest,
) {
    // Other processes could ask, too.
    let daemon = shared.hub.as_ref().map(crate::attach::hub::Hub::daemon);
    if daemon != Some((source.node, source.incarnation)) {
        return;
    }
    let dc = Dc::of(shared, dc);
    // On threads of their own, because what runs there is the user's, and may block.
    match request {
        GuestRequest::Take { number, kind, state } => {
            shared
                .spawn("dvk-take", move |_| reply.reply(encode(&dc.take(number, &kind, state.0))));
        }
        GuestRequest::Start { number, endpoint, name } => {
            reply.reply(Vec::new());
            let start = dc.dc.welcomes.started(number);
            if let (Some(start), Ok(daemon)) = (start, Daemon::of(&dc)) {
                let endpoint = daemon.endpoint(endpoint, name);
                shared.spawn("dvk-serve", move |_| {
                    // A panic is printed by its hook; it is its author's, and ends nothing else.
                    let _ = catch_unwind(AssertUnwindSafe(|| start(endpoint)));
                });
            }
        }
        GuestRequest::Forget { number } => {
            reply.reply(Vec::new());
            drop(dc.dc.welcomes.started(number));
        }
    }
}
