//! Moving an endpoint to another node of its container.
//!
//! Whoever can run a service says so by [`Dc::welcome`]; [`Endpoint::move_to`] does the rest. The
//! endpoint's address and name stay the same, what waits at it goes with it, and those who send to it
//! notice nothing but a delay. The decisions are in `core::exchange::moving`, `core::registry` and
//! `core::mover`.

use crate::core::exchange::{Key, SERVICE};
use crate::core::inbox::{MessageKind, ReplyToken};
use crate::core::life::is_process;
use crate::core::mover::{Next, Offered, after_keep, after_offer};
use crate::core::registry::{MAX_NAME, RegistryReply, RegistryRequest};
use crate::core::rights::Permissions;
use crate::dc::{Dc, DcShared};
use crate::deliver::{Handler, in_handler};
use crate::endpoint::{Endpoint, call};
use crate::error::{CallError, MoveError, NameError};
use crate::here::Here;
use crate::hosted::{self, guest::Hosted};
use crate::ids::{Address, Lane, NodeId, Place};
use crate::message::{Message, ReplyTo};
use crate::node::Shared;
use crate::port::{Port, after};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

/// Most bytes of the state that goes with an endpoint.
pub const MAX_STATE: usize = 64 << 20;
/// Most states that a container takes on one node at a time.
const MAX_STATES: usize = 16;
/// Most offers that a container weighs on one node at a time: each has a thread, also when its sender has given up.
const MAX_OFFERS: usize = 64;
const TOO_MANY: &str = "too many endpoints move to this node at a time";
/// State goes in parts of so many bytes.
const PART: usize = 1 << 20;
/// The registry is asked again after this time.
const AGAIN: Duration = Duration::from_millis(20);
/// Whether an endpoint that is on its way here still exists is looked at this often.
const LOOK: Duration = Duration::from_millis(20);
/// The registry may take so long for one answer.
const DECIDE: Duration = Duration::from_secs(5);

pub(crate) type Start = Box<dyn FnOnce(Endpoint) + Send>;
pub(crate) type Welcome = dyn Fn(Vec<u8>) -> Result<Start, String> + Send + Sync;

/// What a container on a node knows of endpoints that may come to it.
#[derive(Default)]
pub(crate) struct Welcomes {
    kinds: Mutex<BTreeMap<String, Arc<Welcome>>>,
    /// Parts of states that have come so far, by their sender and endpoint.
    states: Mutex<BTreeMap<(Place, Address), Vec<u8>>>,
    /// Services that an attached process has made, and whose endpoints its daemon will bring.
    starts: Mutex<BTreeMap<u64, Start>>,
    /// Each offer that is not answered yet holds a clone.
    offers: Arc<()>,
}

/// A welcome that holds, also when this is dropped.
pub struct Welcomed {
    dc: Dc,
    kind: String,
    take: Weak<Welcome>,
}

impl std::fmt::Debug for Welcomed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Welcomed({:?})", self.kind)
    }
}

impl Welcomed {
    /// Ends it, unless a later one has taken its place: endpoints go to whoever else on the node takes the kind.
    pub fn withdraw(&self) {
        let mut kinds = self.dc.dc.welcomes.kinds.lock().unwrap();
        let holds = kinds.get(&self.kind).is_some_and(|it| Arc::downgrade(it).ptr_eq(&self.take));
        let ended = holds.then(|| kinds.remove(&self.kind));
        drop(kinds);
        if ended.is_some() && self.dc.shared.hub.is_some() {
            hosted::guest::withdraw(&self.dc, self.kind.clone());
        }
    }
}

/// Endpoints that have become still, or have arrived, and whose movers do not know yet.
#[derive(Default)]
pub(crate) struct Events {
    still: Mutex<Vec<Key>>,
    arrived: Mutex<Vec<Address>>,
    changed: Condvar,
    changed_too: Condvar,
}

impl Events {
    pub(crate) fn still(&self, key: Key) {
        self.still.lock().unwrap().push(key);
        self.changed.notify_all();
    }

    pub(crate) fn arrived(&self, endpoint: Address) {
        self.arrived.lock().unwrap().push(endpoint);
        self.changed_too.notify_all();
    }
}

/// Waits until something is in a list, and takes it out. False when the time is over, or `stop`.
fn wait_for<T: PartialEq>(
    list: &Mutex<Vec<T>>,
    changed: &Condvar,
    wanted: &T,
    until: Instant,
    stop: impl Fn() -> bool,
) -> bool {
    let mut have = list.lock().unwrap();
    loop {
        if let Some(at) = have.iter().position(|one| one == wanted) {
            have.swap_remove(at);
            return true;
        }
        let rest = until.saturating_duration_since(Instant::now());
        if rest.is_zero() || stop() {
            return false;
        }
        have = changed.wait_timeout(have, rest.min(LOOK)).unwrap().0;
    }
}

/// What the service of a node is asked for when an endpoint is to move there.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum MoveRequest {
    /// A part of the endpoint's state, `at` so many bytes from its beginning.
    Part { endpoint: Address, at: u64, bytes: Vec<u8> },
    /// Take the endpoint. `state` is the last part.
    Offer(Offer),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Offer {
    endpoint: Address,
    epoch: u64,
    kind: String,
    name: Option<String>,
    permissions: Permissions,
    /// Bytes of the parts before.
    at: u64,
    state: Vec<u8>,
}

/// The right to answer a call that was received, as plain data: it can go with an endpoint's state,
/// and be used where the endpoint is then. Lost, it lets the caller wait until its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket(pub(crate) ReplyToken);

/// An endpoint that is about to move: it receives and sends nothing, messages for it wait. Dropped,
/// it goes on where it is.
#[must_use = "the endpoint goes on where it is when this is dropped"]
pub struct Moving<'a> {
    endpoint: &'a Endpoint,
    at: At<'a>,
    decided: bool,
}

/// Where an endpoint is that moves.
enum At<'a> {
    /// Here. Its handler does not run meanwhile; should the endpoint come back while this ends, it has
    /// another one.
    Here(&'a Here, Option<Arc<Handler>>),
    /// At the daemon that this process is attached to, which does all this for it.
    Daemon(&'a Hosted),
}

impl std::fmt::Debug for Moving<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Moving({:?})", self.endpoint)
    }
}

#[doc(hidden)]
impl Dc {
    /// Says how endpoints of a kind are received on this node. `take` gets the state that was sent
    /// along and makes the service of it, or refuses with a reason, which leaves the endpoint where
    /// it was. What it returns is then called with the endpoint, to serve it; it may block.
    ///
    /// ```
    /// # use dvs_dvk::{Dc, Endpoint};
    /// # fn serve(endpoint: Endpoint, count: u64) {}
    /// # fn example(dc: &Dc) -> Result<(), dvs_dvk::CallError> {
    /// dc.welcome("counter", |state| {
    ///     let count = state.try_into().map_err(|_| "the state of a counter has 8 bytes")?;
    ///     let count = u64::from_le_bytes(count);
    ///     Ok(move |endpoint| serve(endpoint, count))
    /// })?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// In an attached process only: it takes 64 kinds already, the kind is longer than a name may be, or the daemon
    /// is gone.
    pub fn welcome<S: FnOnce(Endpoint) + Send + 'static>(
        &self,
        kind: &str,
        take: impl Fn(Vec<u8>) -> Result<S, String> + Send + Sync + 'static,
    ) -> Result<Welcomed, CallError> {
        let take: Arc<Welcome> =
            Arc::new(move |state| take(state).map(|start| Box::new(start) as Start));
        let welcomed =
            Welcomed { dc: self.clone(), kind: kind.into(), take: Arc::downgrade(&take) };
        self.dc.welcomes.kinds.lock().unwrap().insert(kind.into(), take);
        if self.shared.hub.is_some() {
            hosted::guest::welcome(self, kind).inspect_err(|_| welcomed.withdraw())?;
        }
        Ok(welcomed)
    }
}

#[doc(hidden)]
impl Endpoint {
    /// Moves the endpoint to another node, which must [welcome](Dc::welcome) its `kind`. `state` is
    /// called when the endpoint's handler has ended and will not run here again. After that this
    /// handle is closed; addresses that others hold stay good.
    ///
    /// # Errors
    /// The endpoint goes on here, unless the error says that it is gone.
    pub fn move_to(
        &self,
        to: impl Into<NodeId>,
        kind: &str,
        timeout: Duration,
        state: impl FnOnce() -> Vec<u8>,
    ) -> Result<(), MoveError> {
        let until = after(timeout);
        let moving = self.start_move(timeout)?;
        let state = state();
        moving.commit(to, kind, state, until.saturating_duration_since(Instant::now()))
    }

    /// Starts a move: waits until the endpoint's handler has ended and all that it has sent has
    /// arrived. What waits at the endpoint, and what comes, stays for where it will be.
    ///
    /// # Errors
    /// The endpoint goes on.
    pub fn start_move(&self, timeout: Duration) -> Result<Moving<'_>, MoveError> {
        if in_handler() {
            return Err(MoveError::InHandler);
        }
        if let Some(hosted) = self.port().hosted() {
            hosted.freeze(timeout)?;
            return Ok(Moving { endpoint: self, at: At::Daemon(hosted), decided: false });
        }
        let port = self.port().here().ok_or(MoveError::NotMovable)?;
        let (shared, key) = (&port.shared, port.key);
        let mut commands = Vec::new();
        let frozen = shared.exchange.lock().unwrap().freeze(key, &mut commands);
        shared.run(commands);
        frozen.map_err(|error| match error {
            CallError::Busy { .. } => MoveError::NotMovable,
            _ => MoveError::Closed,
        })?;
        let mut moving = Moving { endpoint: self, at: At::Here(port, None), decided: false };
        let events = &shared.moving;
        let until = after(timeout);
        if !wait_for(&events.still, &events.changed, &key, until, || shared.is_closed()) {
            return Err(MoveError::NotStill);
        }
        moving.at = At::Here(port, shared.handlers.write().unwrap().remove(&key));
        Ok(moving)
    }

    /// Makes the right to answer of a ticket that came with this endpoint's state. `None`: it is not
    /// of this endpoint.
    #[must_use]
    pub fn redeem(&self, ticket: Ticket) -> Option<ReplyTo> {
        (ticket.0.server == self.address()).then(|| ReplyTo::new(self.answers(), ticket.0))
    }
}

impl Moving<'_> {
    /// The endpoint goes on where it is.
    pub fn rollback(self) {}

    /// Moves it; see [`Endpoint::move_to`].
    ///
    /// # Errors
    /// The endpoint goes on here, unless the error says that it is gone.
    pub fn commit(
        mut self,
        to: impl Into<NodeId>,
        kind: &str,
        state: Vec<u8>,
        timeout: Duration,
    ) -> Result<(), MoveError> {
        let node = to.into();
        if kind.len() > MAX_NAME {
            let reason = format!("a kind has at most {MAX_NAME} bytes");
            return Err(MoveError::Refused { node, reason });
        }
        let port = match self.at {
            At::Here(port, _) => port,
            At::Daemon(hosted) => {
                self.decided = true;
                return hosted.depart(node, kind, state, timeout);
            }
        };
        if state.len() > MAX_STATE {
            return Err(MoveError::TooLarge { size: state.len(), most: MAX_STATE });
        }
        let (shared, endpoint) = (&port.shared, port.address());
        let key = port.key;
        let exchange = shared.exchange.lock().unwrap();
        let epoch = exchange.epoch(&endpoint).saturating_add(1);
        let permissions = exchange.permissions(key).cloned().unwrap_or_default();
        drop(exchange);
        let name = self.endpoint.name().map(Into::into);
        let offer = Offer { endpoint, epoch, kind: kind.into(), name, permissions, at: 0, state };
        let answer = self.offer(port, node, offer, timeout);
        let mut next = after_offer(&answer);
        if next == Next::Keep {
            let to = exchange_place(shared);
            let request = RegistryRequest::Move { endpoint, epoch, to };
            next = after_keep(&decide(&port.dc(), &request));
        }
        match next {
            Next::Moved => {
                self.decided = true;
                port.gone_elsewhere();
                Ok(())
            }
            Next::End => {
                self.decided = true;
                let mut commands = Vec::new();
                shared.exchange.lock().unwrap().abandon(key, &mut commands);
                shared.run(commands);
                Err(MoveError::Gone)
            }
            Next::Stay | Next::Keep => Err(match answer {
                Ok(Err(reason)) => MoveError::Refused { node, reason },
                Err(error) => MoveError::Unreachable { node, error },
                Ok(Ok(())) => MoveError::Gone,
            }),
        }
    }

    fn offer(
        &self,
        port: &Here,
        node: NodeId,
        mut offer: Offer,
        timeout: Duration,
    ) -> Result<Offered, CallError> {
        let until = after(timeout);
        let dc = port.dc();
        let client = dc.client()?;
        let own = exchange_place(&dc.shared);
        let incarnation = if node == own.node {
            own.incarnation
        } else {
            let peer = dc.shared.peer(node).and_then(|peer| peer.incarnation());
            peer.ok_or(CallError::NotConnected { node })?
        };
        let service = Address { dc: dc.id(), node, incarnation, number: SERVICE };
        let lane = if offer.state.len() > PART / 16 { Lane::Bulk } else { Lane::Small };
        let ask = |request: MoveRequest| -> Result<Offered, CallError> {
            let request = crate::service::ServiceRequest::Move(request);
            let body = postcard::to_stdvec(&request).map_err(|_| CallError::Malformed)?;
            let rest = until.saturating_duration_since(Instant::now());
            let reply = call(&client, MessageKind::Call, lane, &service, body, rest)?;
            postcard::from_bytes(&reply).map_err(|_| CallError::Malformed)
        };
        let last = offer.state.len().saturating_sub(1) / PART * PART;
        let state = std::mem::take(&mut offer.state);
        for part in state.get(..last).unwrap_or_default().chunks(PART) {
            let (endpoint, at, bytes) = (offer.endpoint, offer.at, part.to_vec());
            match ask(MoveRequest::Part { endpoint, at, bytes }) {
                Ok(Ok(())) => {}
                Ok(Err(reason)) => return Ok(Err(reason)),
                // The endpoint itself was not offered yet.
                Err(error) => return Ok(Err(error.to_string())),
            }
            offer.at += part.len() as u64;
        }
        offer.state = state.get(last..).unwrap_or_default().to_vec();
        ask(MoveRequest::Offer(offer))
    }
}

impl Drop for Moving<'_> {
    fn drop(&mut self) {
        if self.decided {
            return;
        }
        let (port, handler) = match &mut self.at {
            At::Here(port, handler) => (port, handler),
            At::Daemon(hosted) => return hosted.thaw(),
        };
        let shared = &port.shared;
        let key = port.key;
        if let Some(handler) = handler.take() {
            shared.handlers.write().unwrap().insert(key, handler);
        }
        let mut commands = Vec::new();
        shared.exchange.lock().unwrap().thaw(key, &mut commands);
        shared.run(commands);
        shared.moving.still.lock().unwrap().retain(|still| *still != key);
    }
}

/// What takes an endpoint is the user's.
fn made(welcome: &Welcome, state: Vec<u8>) -> Result<Start, String> {
    catch_unwind(AssertUnwindSafe(|| welcome(state)))
        .unwrap_or_else(|_| Err("what was to take it panicked".into()))
}

fn exchange_place(shared: &Shared) -> Place {
    Place { node: shared.config.id, incarnation: shared.config.incarnation }
}

/// Asks the registry until it has decided, or is gone itself.
fn decide(dc: &Dc, request: &RegistryRequest) -> RegistryReply {
    loop {
        let answer = dc.ask(request.clone(), DECIDE);
        let unclear = |error: &CallError| {
            matches!(
                error,
                CallError::TimedOut { .. } | CallError::Busy { .. } | CallError::Dropped { .. }
            )
        };
        if !matches!(&answer, Err(NameError::Registry(error)) if unclear(error)) {
            return answer;
        }
        std::thread::sleep(AGAIN);
    }
}

/// What another node sends here.
pub(crate) fn answer(
    shared: &Arc<Shared>,
    dc: &Arc<DcShared>,
    message: &Message,
    reply: ReplyTo,
    request: MoveRequest,
) {
    let respond = |reply: ReplyTo, answer: Offered| {
        reply.reply(postcard::to_stdvec(&answer).unwrap_or_default());
    };
    let from = message.source.birthplace();
    let (MoveRequest::Part { endpoint, .. } | MoveRequest::Offer(Offer { endpoint, .. })) = request;
    if is_process(from.incarnation) || endpoint.dc != dc.id() {
        return respond(reply, Err("only nodes move endpoints, and within their container".into()));
    }
    match request {
        MoveRequest::Part { endpoint, at, bytes } => {
            respond(reply, dc.welcomes.part((from, endpoint), at, &bytes));
        }
        MoveRequest::Offer(_) if Arc::strong_count(&dc.welcomes.offers) > MAX_OFFERS => {
            dc.welcomes.states.lock().unwrap().remove(&(from, endpoint));
            respond(reply, Err(TOO_MANY.into()));
        }
        MoveRequest::Offer(offer) => {
            let (counted, dc) = (Arc::clone(&dc.welcomes.offers), Dc::of(shared, dc));
            // On a thread of its own, because what takes the endpoint is the user's, and may block.
            shared.spawn("dvk-arrive", move |_| match dc.receive(from, offer) {
                Ok((endpoint, start)) => {
                    drop(counted);
                    respond(reply, Ok(()));
                    let _ = catch_unwind(AssertUnwindSafe(|| start(endpoint)));
                }
                Err(reason) => respond(reply, Err(reason)),
            });
        }
    }
}

impl Welcomes {
    fn part(&self, of: (Place, Address), at: u64, bytes: &[u8]) -> Offered {
        let mut states = self.states.lock().unwrap();
        if at == 0 {
            states.remove(&of);
            if states.len() >= MAX_STATES {
                return Err(TOO_MANY.into());
            }
        }
        let state = states.entry(of).or_default();
        if state.len() as u64 != at || state.len() + bytes.len() > MAX_STATE {
            states.remove(&of);
            return Err("a part of the state is missing, or it is too long".into());
        }
        state.extend_from_slice(bytes);
        Ok(())
    }

    /// A service whose endpoint has come, or does not come.
    pub(crate) fn started(&self, number: u64) -> Option<Start> {
        self.starts.lock().unwrap().remove(&number)
    }

    /// The life of a node is over, and what it had not sent to its end.
    pub(crate) fn senders_gone(&self, is_gone: impl Fn(Place) -> bool) {
        self.states.lock().unwrap().retain(|(sender, _), _| !is_gone(*sender));
    }
}

#[doc(hidden)]
impl Dc {
    /// In an attached process: makes a service of a state that its daemon brings.
    pub(crate) fn take(&self, number: u64, kind: &str, state: Vec<u8>) -> Offered {
        let welcome = self.dc.welcomes.kinds.lock().unwrap().get(kind).cloned();
        let welcome = welcome.ok_or_else(|| format!("no program on that node takes a {kind:?}"))?;
        let start = made(&*welcome, state)?;
        self.dc.welcomes.starts.lock().unwrap().insert(number, start);
        Ok(())
    }

    /// Takes an endpoint that is offered, if somebody welcomes it.
    fn receive(&self, from: Place, offer: Offer) -> Result<(Endpoint, Start), String> {
        let Offer { endpoint, epoch, kind, name, permissions, at, state: last } = offer;
        let before = self.dc.welcomes.states.lock().unwrap().remove(&(from, endpoint));
        // Parts can be left of a move that was given up.
        let mut state = before.filter(|_| at > 0).unwrap_or_default();
        if state.len() as u64 != at {
            return Err("a part of the state is missing".into());
        }
        state.extend_from_slice(&last);
        let node = self.shared.config.id;
        if from == exchange_place(&self.shared) {
            return Err(format!("it is there already, on node {node}"));
        }
        let welcome = self.dc.welcomes.kinds.lock().unwrap().get(&kind).cloned();
        let welcome = welcome.or_else(|| hosted::host::welcome(&self.shared, &self.dc, &kind));
        let welcome =
            welcome.ok_or_else(|| format!("no program on node {node} takes a {kind:?}"))?;
        let start = made(&*welcome, state)?;
        let expected =
            self.shared.exchange.lock().unwrap().expect(endpoint, from, epoch, permissions);
        expected.map_err(|_| format!("node {node} has no room for it"))?;
        let to = exchange_place(&self.shared);
        let answer = decide(self, &RegistryRequest::Move { endpoint, epoch, to });
        if let Err(error) = answer {
            let mut commands = Vec::new();
            self.shared.exchange.lock().unwrap().expect_no_more(&endpoint, &mut commands);
            self.shared.run(commands);
            return Err(format!("the registry did not agree: {error}"));
        }
        // The registry has told everybody before it answered: the endpoint is here.
        let arrived = self.dc.adopt(&self.shared, endpoint, name);
        let events = &self.shared.moving;
        let until = Instant::now() + Duration::from_secs(3600);
        let lost = || !self.shared.exchange.lock().unwrap().is_present(&endpoint);
        if !wait_for(&events.arrived, &events.changed_too, &endpoint, until, lost) {
            return Err("its old node died before all was here".into());
        }
        Ok((arrived, start))
    }
}

#[doc(hidden)]
impl Message {
    /// Takes the right to answer out as plain data, to be sent along with the endpoint's state.
    pub fn take_ticket(&mut self) -> Option<Ticket> {
        self.take_reply().map(ReplyTo::into_ticket)
    }
}

impl ReplyTo {
    /// Its ticket, for a state that is sent while it is not known whether the endpoint moves. If it does, this is
    /// ended by [`ReplyTo::into_ticket`]: dropped, it would tell the caller that there is no answer.
    #[must_use]
    pub fn ticket(&self) -> Option<Ticket> {
        self.token().map(Ticket)
    }

    /// As plain data, to be sent along with the endpoint's state; see [`Endpoint::redeem`].
    ///
    /// # Panics
    /// Never: a right to answer that exists was not used.
    #[must_use]
    pub fn into_ticket(mut self) -> Ticket {
        Ticket(self.take_token().expect("a right to answer is used once"))
    }
}
