//! The daemon's side: endpoints of ours that a process attached to us serves.
//!
//! A process reaches its own endpoints only, and only by what is here. When it ends they end, and
//! callers whose requests it had taken hear so.

use super::sending::Calls;
use super::{Body, GuestRequest, HostRequest, MAX_PROCESS_STATE, encode};
use crate::core::exchange::{Key, SERVICE};
use crate::core::frame::Status;
use crate::core::inbox::{From, ReplyToken, Taken};
use crate::core::life::is_process;
use crate::core::registry::MAX_NAME;
use crate::dc::{Dc, DcShared};
use crate::deliver::{Slot, Waiter};
use crate::endpoint::Endpoint;
use crate::error::{CallError, MoveError, NameError, ReceiveError};
use crate::ids::{Address, DcId, Lane, NodeId};
use crate::message::ReplyTo;
use crate::moving::{Moving, Start, Welcome};
use crate::node::Shared;
use crate::port::{Answers, Completion};
use crate::service::ServiceRequest;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};

/// Most endpoints of one process at its daemon.
pub(crate) const MAX_HOSTED: usize = 256;
/// Most endpoints of the processes of one container that are about to move: each has a thread of ours.
const MAX_MOVING: usize = 32;
/// Most kinds of endpoints that one process takes.
const MAX_KINDS: usize = 64;
/// So many calls that an endpoint has received and not answered are known, so that their callers hear
/// of its process's end. Callers beyond them hear by their deadlines.
const MAX_UNANSWERED: usize = 4096;
/// A process has so long to make a service of a state.
const TAKE: Duration = Duration::from_secs(30);
/// The longest wait that a process may ask for in a move.
const LONGEST: Duration = Duration::from_secs(24 * 3600);
/// Whether a message is still on its way to the process is looked at this often.
const LOOK: Duration = Duration::from_micros(50);
/// Most messages that come together, and their bytes.
const MAX_TOGETHER: usize = 64;
/// See [`MAX_TOGETHER`].
const TOGETHER: usize = 64 << 10;

/// An endpoint that a process serves.
struct Entry {
    life: u64,
    endpoint: Endpoint,
    /// Waits for messages whose answer is not sent yet, and their numbers at the exchange.
    waits: Mutex<HashMap<u64, Option<u64>>>,
    unanswered: Mutex<BTreeMap<(Address, u64), ReplyToken>>,
    calls: Arc<Calls>,
    mover: Mutex<Option<Sender<Step>>>,
    /// Another process serves it now.
    left: AtomicBool,
}

/// What follows the start of a move.
enum Step {
    Thaw(ReplyTo),
    Depart { to: NodeId, kind: String, state: Vec<u8>, wait: Duration, reply: ReplyTo },
}

/// A process that takes endpoints.
struct Taker {
    dc: DcId,
    kind: String,
    life: u64,
}

/// What processes have at this daemon.
#[derive(Default)]
pub(crate) struct Hosts {
    table: Mutex<HashMap<Address, Arc<Entry>>>,
    takers: Mutex<Vec<Taker>>,
    next: AtomicU64,
}

impl Hosts {
    fn get(&self, endpoint: &Address, life: u64) -> Option<Arc<Entry>> {
        let table = self.table.lock().unwrap();
        table.get(endpoint).filter(|entry| entry.life == life).cloned()
    }

    fn remove(&self, endpoint: &Address, life: u64) -> Option<Arc<Entry>> {
        let mut table = self.table.lock().unwrap();
        let is_its = table.get(endpoint).is_some_and(|entry| entry.life == life);
        is_its.then(|| table.remove(endpoint)).flatten()
    }

    /// An endpoint is elsewhere. It may have come back meanwhile.
    fn forget(&self, entry: &Arc<Entry>) {
        let mut table = self.table.lock().unwrap();
        let address = entry.endpoint.address();
        if table.get(&address).is_some_and(|other| Arc::ptr_eq(other, entry)) {
            table.remove(&address);
        }
    }

    fn is_full(&self, life: u64) -> bool {
        let table = self.table.lock().unwrap();
        table.values().filter(|entry| entry.life == life).count() >= MAX_HOSTED
    }

    /// False: the process has as many as it may.
    fn insert(&self, shared: &Arc<Shared>, entry: Entry) -> bool {
        let (address, life) = (entry.endpoint.address(), entry.life);
        let mut table = self.table.lock().unwrap();
        let full = table.values().filter(|other| other.life == life).count() >= MAX_HOSTED;
        if !full {
            table.insert(address, Arc::new(entry));
        }
        drop(table);
        // It may have ended just before.
        if !full && !shared.processes.is_attached(life) {
            self.life_gone(shared, life);
        }
        !full
    }

    /// The process that takes endpoints of a kind; the newest if there are several.
    fn taker(&self, dc: DcId, kind: &str, but: u64) -> Option<u64> {
        let takers = self.takers.lock().unwrap();
        let is_one = |taker: &&Taker| taker.dc == dc && taker.kind == kind && taker.life != but;
        takers.iter().rev().find(is_one).map(|taker| taker.life)
    }

    /// A process is gone, and its endpoints with it.
    pub(crate) fn life_gone(&self, shared: &Arc<Shared>, life: u64) {
        self.takers.lock().unwrap().retain(|taker| taker.life != life);
        let mut gone = Vec::new();
        self.table.lock().unwrap().retain(|_, entry| {
            let stays = entry.life != life;
            if !stays {
                gone.push(Arc::clone(entry));
            }
            stays
        });
        for entry in gone {
            entry.end(shared);
        }
    }
}

impl Entry {
    fn new(life: u64, endpoint: Endpoint) -> Entry {
        Entry {
            life,
            endpoint,
            waits: Mutex::default(),
            unanswered: Mutex::default(),
            calls: Arc::default(),
            mover: Mutex::default(),
            left: AtomicBool::new(false),
        }
    }

    fn end(&self, shared: &Arc<Shared>) {
        // A move that was only begun is taken back by this; its thread closes the endpoint unless that gets away.
        if self.mover.lock().unwrap().take().is_none() {
            self.endpoint.close();
        }
        self.drop_unanswered(shared);
    }

    fn drop_unanswered(&self, shared: &Arc<Shared>) {
        for token in std::mem::take(&mut *self.unanswered.lock().unwrap()).into_values() {
            Arc::clone(shared).answer(token, Err(Status::Dropped));
        }
    }

    /// The process receives nothing more: what it waits for ends. The endpoint is frozen.
    fn leave(&self) {
        let mut waits = self.waits.lock().unwrap();
        self.left.store(true, Ordering::Release);
        while !waits.is_empty() {
            let open: Vec<u64> = waits.values().filter_map(|id| *id).collect();
            drop(waits);
            for id in open {
                self.endpoint.port().cancel(id);
            }
            std::thread::sleep(LOOK);
            waits = self.waits.lock().unwrap();
        }
    }

    fn receive(
        self: &Arc<Self>,
        number: u64,
        from: Option<Address>,
        wait: u64,
        (shared, more, reply): (Arc<Shared>, bool, ReplyTo),
    ) {
        let mut waits = self.waits.lock().unwrap();
        if self.left.load(Ordering::Acquire) {
            return reply.reply(encode(&Err::<Vec<Taken>, _>(ReceiveError::Closed)));
        }
        if waits.contains_key(&number) {
            return;
        }
        waits.insert(number, None);
        drop(waits);
        let slot = Slot::new();
        let port = self.endpoint.port();
        let waiter = Waiter::Receiver(Arc::clone(&slot));
        let id = port.receive(
            from.map_or(From::Any, From::One),
            port.now().saturating_add(wait),
            waiter,
        );
        if let Some(place) = self.waits.lock().unwrap().get_mut(&number) {
            *place = id;
        }
        let (entry, reply) = (Arc::clone(self), Mutex::new(Some(reply)));
        let delivery = Delivery { entry, number, slot: Arc::clone(&slot), shared, more, reply };
        slot.tell(&Waker::from(Arc::new(delivery)));
    }

    fn cancel(&self, number: u64) {
        let id = self.waits.lock().unwrap().get(&number).copied().flatten();
        if let Some(id) = id.or_else(|| self.calls.remove(number)) {
            self.endpoint.port().cancel(id);
        }
    }

    /// Waits until the process has every message that it was to get. The endpoint is frozen, so no
    /// more are given out.
    fn is_settled(&self, shared: &Shared, until: Instant) -> bool {
        let mut open: Vec<u64> = self.waits.lock().unwrap().keys().copied().collect();
        loop {
            let waits = self.waits.lock().unwrap();
            let exchange = shared.exchange.lock().unwrap();
            open.retain(|number| match waits.get(number) {
                None => false,
                Some(id) => id.is_none_or(|id| !exchange.is_receiving(id)),
            });
            drop((exchange, waits));
            if open.is_empty() || Instant::now() >= until {
                return open.is_empty();
            }
            std::thread::sleep(LOOK);
        }
    }

    /// A move, from its start to its end.
    fn run_move(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        dc: &Arc<DcShared>,
        steps: &Receiver<Step>,
        (wait, reply): (Duration, ReplyTo),
    ) {
        let until = Instant::now() + wait;
        // First of all the next move is possible, then this one's end is told.
        let conclude = |has_left: bool| {
            if self.mover.lock().unwrap().take().is_none() && !has_left {
                self.endpoint.close();
            }
        };
        let finish = |reply: ReplyTo, moved: Result<(), MoveError>| {
            conclude(moved.is_ok());
            reply.reply(encode(&moved));
        };
        let moving = match self.endpoint.start_move(wait) {
            Ok(moving) => moving,
            Err(error) => return finish(reply, Err(error)),
        };
        if !self.is_settled(shared, until) {
            drop(moving);
            return finish(reply, Err(MoveError::NotStill));
        }
        reply.reply(encode(&Ok::<(), MoveError>(())));
        match steps.recv() {
            // The process is gone.
            Err(_) => {
                drop(moving);
                conclude(false);
            }
            Ok(Step::Thaw(reply)) => {
                drop(moving);
                conclude(false);
                reply.reply(encode(&Ok::<(), MoveError>(())));
            }
            Ok(Step::Depart { to, kind, state, wait, reply }) if to == shared.config.id => {
                finish(reply, self.hand_over(shared, dc, moving, &kind, state, wait));
            }
            Ok(Step::Depart { to, kind, state, wait, reply }) => {
                let moved = moving.commit(to, &kind, state, wait);
                if matches!(moved, Ok(()) | Err(MoveError::Gone)) {
                    shared.hosted.forget(self);
                }
                finish(reply, moved);
            }
        }
    }

    /// Gives the endpoint to another process of this node.
    fn hand_over(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        dc: &Arc<DcShared>,
        moving: Moving<'_>,
        kind: &str,
        state: Vec<u8>,
        wait: Duration,
    ) -> Result<(), MoveError> {
        let node = shared.config.id;
        let refused = |reason| MoveError::Refused { node, reason };
        let life = shared.hosted.taker(dc.id(), kind, self.life).ok_or_else(|| {
            refused(format!("it is there already, and no other process takes a {kind:?}"))
        })?;
        let offer = Accepted::offer(shared, dc, life, kind, state, wait).map_err(refused)?;
        self.leave();
        shared.hosted.forget(self);
        // Thawed first, since its new process may move it on at once. Messages wait until that asks for them.
        drop(moving);
        offer.start(self.endpoint.clone());
        Ok(())
    }
}

/// Brings what a wait ends with to the process.
struct Delivery {
    entry: Arc<Entry>,
    number: u64,
    slot: Arc<Slot<Result<Taken, ReceiveError>>>,
    shared: Arc<Shared>,
    /// Messages that wait behind it come along.
    more: bool,
    reply: Mutex<Option<ReplyTo>>,
}

impl Delivery {
    /// What waits behind a message and fits beside it.
    fn take_more(&self, taken: &mut Vec<Taken>) {
        let Address { dc, number, .. } = self.entry.endpoint.address();
        let mut room = TOGETHER.saturating_sub(taken.iter().map(|taken| taken.body.len()).sum());
        let mut commands = Vec::new();
        let mut exchange = self.shared.exchange.lock().unwrap();
        while taken.len() < MAX_TOGETHER
            && let Some(next) = exchange.take_short(Key { dc, number }, room, &mut commands)
        {
            room -= next.body.len();
            taken.push(next);
        }
        drop(exchange);
        self.shared.run(commands);
    }
}

impl Wake for Delivery {
    fn wake(self: Arc<Self>) {
        let Some(result) = self.slot.try_take() else { return };
        let Some(reply) = self.reply.lock().unwrap().take() else { return };
        let mut result = result.map(|taken| vec![taken]);
        if self.entry.left.load(Ordering::Acquire) {
            result = result.map_err(|_| ReceiveError::Closed);
        }
        if let (Ok(taken), true) = (&mut result, self.more) {
            self.take_more(taken);
        }
        let mut unanswered = self.entry.unanswered.lock().unwrap();
        for token in result.iter().flatten().filter_map(|taken| taken.reply) {
            if unanswered.len() < MAX_UNANSWERED {
                unanswered.insert((token.caller, token.request), token);
            }
        }
        drop(unanswered);
        reply.reply(encode(&result));
        self.entry.waits.lock().unwrap().remove(&self.number);
        // Its end may have come before these were noted.
        if !self.shared.processes.is_attached(self.entry.life) {
            self.entry.drop_unanswered(&self.shared);
        }
    }
}

/// Serves a request of an attached process.
pub(crate) fn answer(
    shared: &Arc<Shared>,
    dc: &Arc<DcShared>,
    source: &Address,
    reply: ReplyTo,
    request: HostRequest,
) {
    let life = source.incarnation;
    if source.node != shared.config.id || !is_process(life) || shared.hub.is_some() {
        return;
    }
    let hosts = &shared.hosted;
    match request {
        HostRequest::Open { name } => open(shared, dc, life, name, reply),
        HostRequest::Receive { endpoint, number, from, wait, more } => {
            let with = (Arc::clone(shared), more, reply);
            match hosts.get(&endpoint, life) {
                Some(entry) => entry.receive(number, from, wait, with),
                None => with.2.reply(encode(&Err::<Vec<Taken>, _>(ReceiveError::Closed))),
            }
        }
        HostRequest::Cancel { endpoint, number } => {
            if let Some(entry) = hosts.get(&endpoint, life) {
                entry.cancel(number);
            }
            reply.reply(Vec::new());
        }
        HostRequest::Answer { endpoint, token, status, body } => {
            // Who answers in the name of an endpoint must serve it.
            if let Some(entry) = hosts.get(&endpoint, life).filter(|_| token.server == endpoint) {
                entry.unanswered.lock().unwrap().remove(&(token.caller, token.request));
                let answer = match Status::parse(status) {
                    Status::Done => Ok(body.0),
                    status => Err(status),
                };
                Arc::clone(shared).answer(token, answer);
            }
            reply.reply(Vec::new());
        }
        HostRequest::Await { endpoint, number } => match hosts.get(&endpoint, life) {
            Some(entry) => entry.calls.expect(endpoint, number, reply),
            None => reply.reply(encode(&Err::<Body, _>(CallError::Closed))),
        },
        HostRequest::Send { endpoint, to, what } => {
            let entry = hosts.get(&endpoint, life).ok_or(CallError::Closed);
            reply.reply(encode(&entry.and_then(|it| it.calls.send(&it.endpoint, to, what))));
        }
        HostRequest::Manage { endpoint, what } => {
            let entry = hosts.get(&endpoint, life).ok_or(CallError::Closed);
            let result = entry.and_then(|entry| entry.endpoint.manage(&endpoint, what));
            reply.reply(encode(&result));
        }
        HostRequest::Statistics { endpoint } => {
            let entry = hosts.get(&endpoint, life);
            reply.reply(encode(&entry.and_then(|entry| entry.endpoint.statistics())));
        }
        HostRequest::Close { endpoint } => {
            if let Some(entry) = hosts.remove(&endpoint, life) {
                entry.end(shared);
            }
            reply.reply(Vec::new());
        }
        HostRequest::Withdraw { kind } => {
            hosts.takers.lock().unwrap().retain(|taker| (taker.life, &taker.kind) != (life, &kind));
            reply.reply(Vec::new());
        }
        HostRequest::Welcome { kind } if kind.len() > MAX_NAME => {
            reply.reply(encode(&Err::<(), _>(CallError::TooLarge { size: kind.len() })));
        }
        HostRequest::Welcome { kind } => {
            let mut takers = hosts.takers.lock().unwrap();
            takers.retain(|taker| (taker.dc, taker.life, &taker.kind) != (dc.id(), life, &kind));
            let full = takers.iter().filter(|taker| taker.life == life).count() >= MAX_KINDS;
            if !full && shared.processes.is_attached(life) {
                takers.push(Taker { dc: dc.id(), kind, life });
            }
            drop(takers);
            let busy = CallError::Busy { address: *source };
            reply.reply(encode(&if full { Err(busy) } else { Ok(()) }));
        }
        HostRequest::Freeze { endpoint, wait } => {
            let entry = hosts.get(&endpoint, life);
            freeze(shared, dc, entry, Duration::from_nanos(wait).min(LONGEST), reply);
        }
        HostRequest::Thaw { endpoint } => {
            step(hosts.get(&endpoint, life), Step::Thaw(reply));
        }
        HostRequest::Depart { endpoint, to, kind, state: Body(state), wait } => {
            let wait = Duration::from_nanos(wait).min(LONGEST);
            step(hosts.get(&endpoint, life), Step::Depart { to, kind, state, wait, reply });
        }
    }
}

fn open(shared: &Arc<Shared>, dc: &Arc<DcShared>, life: u64, name: Option<String>, reply: ReplyTo) {
    let failed = |reply: ReplyTo, error| reply.reply(encode(&Err::<Address, NameError>(error)));
    let endpoint = match Dc::of(shared, dc).make(name.clone()) {
        Ok(endpoint) => endpoint,
        Err(error) => return failed(reply, error),
    };
    let address = endpoint.address();
    if !shared.hosted.insert(shared, Entry::new(life, endpoint)) {
        return failed(reply, NameError::Full);
    }
    let Some(name) = name else {
        return reply.reply(encode(&Ok::<_, NameError>(address)));
    };
    let of = Arc::clone(shared);
    dc.bind_with(shared, &name, address, move |result| {
        if result.is_err()
            && let Some(entry) = of.hosted.remove(&address, life)
        {
            entry.end(&of);
        }
        reply.reply(encode(&result.map(|_| address)));
    });
}

fn freeze(
    shared: &Arc<Shared>,
    dc: &Arc<DcShared>,
    entry: Option<Arc<Entry>>,
    wait: Duration,
    reply: ReplyTo,
) {
    let failed = |reply: ReplyTo, error| reply.reply(encode(&Err::<(), MoveError>(error)));
    let Some(entry) = entry else { return failed(reply, MoveError::Closed) };
    let moves = |other: &&Arc<Entry>| {
        other.endpoint.address().dc == dc.id() && other.mover.lock().unwrap().is_some()
    };
    let table = shared.hosted.table.lock().unwrap();
    let busy = table.values().filter(moves).count() >= MAX_MOVING;
    drop(table);
    let mut mover = entry.mover.lock().unwrap();
    if busy || mover.is_some() {
        return failed(reply, MoveError::NotMovable);
    }
    let (sender, steps) = channel();
    *mover = Some(sender);
    drop(mover);
    let dc = Arc::clone(dc);
    shared.spawn("dvk-move", move |shared| entry.run_move(shared, &dc, &steps, (wait, reply)));
}

/// Goes on with a move. Where none has begun the process hears that its request was dropped.
fn step(entry: Option<Arc<Entry>>, step: Step) {
    if let Some(entry) = entry
        && let Some(mover) = &*entry.mover.lock().unwrap()
    {
        // Fails only when the move has ended, and then nobody is to hear of it.
        let _ = mover.send(step);
    }
}

/// The welcome of a process of this node to endpoints of a kind that come from another one.
pub(crate) fn welcome(
    shared: &Arc<Shared>,
    dc: &Arc<DcShared>,
    kind: &str,
) -> Option<Arc<Welcome>> {
    let life = shared.hosted.taker(dc.id(), kind, 0)?;
    let (shared, dc, kind) = (Arc::clone(shared), Arc::clone(dc), kind.to_owned());
    Some(Arc::new(move |state| {
        let offer = Accepted::offer(&shared, &dc, life, &kind, state, TAKE)?;
        Ok(Box::new(move |endpoint| offer.start(endpoint)) as Start)
    }))
}

/// A service that a process has made of a state, and that waits for its endpoint.
struct Accepted {
    shared: Arc<Shared>,
    dc: Arc<DcShared>,
    life: u64,
    number: u64,
    started: bool,
}

impl Accepted {
    fn offer(
        shared: &Arc<Shared>,
        dc: &Arc<DcShared>,
        life: u64,
        kind: &str,
        state: Vec<u8>,
        wait: Duration,
    ) -> Result<Accepted, String> {
        if state.len() > MAX_PROCESS_STATE {
            let (size, most) = (state.len(), MAX_PROCESS_STATE);
            return Err(format!("an attached process takes {most} bytes of state, not {size}"));
        }
        if shared.hosted.is_full(life) {
            return Err("its process there has as many endpoints as it may".into());
        }
        let number = shared.hosted.next.fetch_add(1, Ordering::Relaxed);
        let (shared, dc) = (Arc::clone(shared), Arc::clone(dc));
        let offer = Accepted { shared, dc, life, number, started: false };
        let request = GuestRequest::Take { number, kind: kind.into(), state: Body(state) };
        let failed = |error: CallError| format!("its process there did not take it: {error}");
        let client = offer.dc.client(&offer.shared).map_err(failed)?;
        let body = encode(&ServiceRequest::Guest(request));
        let answer =
            client.call_on(Lane::Small, &offer.service(), body, wait.min(TAKE)).map_err(failed)?;
        let taken: Result<(), String> =
            postcard::from_bytes(&answer).map_err(|_| failed(CallError::Malformed))?;
        taken.map(|()| offer)
    }

    /// The process's own DVK endpoint.
    fn service(&self) -> Address {
        let (dc, node) = (self.dc.id(), self.shared.config.id);
        Address { dc, node, incarnation: self.life, number: SERVICE }
    }

    fn tell(&self, request: GuestRequest) {
        if let Ok(client) = self.dc.client(&self.shared) {
            let body = encode(&ServiceRequest::Guest(request));
            client.call_with(Lane::Small, &self.service(), body, TAKE, drop);
        }
    }

    fn start(mut self, endpoint: Endpoint) {
        self.started = true;
        let (address, name) = (endpoint.address(), endpoint.name().map(Into::into));
        // Without room the endpoint ends here, and with it whoever waits for it.
        if self.shared.hosted.insert(&self.shared, Entry::new(self.life, endpoint)) {
            let number = self.number;
            self.tell(GuestRequest::Start { number, endpoint: address, name });
        }
    }
}

impl Drop for Accepted {
    fn drop(&mut self) {
        if !self.started {
            self.tell(GuestRequest::Forget { number: self.number });
        }
    }
}
