//! Handoff: a call and its answer pass from one process to another without their exchanges, and a post without that of
//! its receiver.
//!
//! Between two cores a message takes less time than it takes to note who waits for it. But while a thread drives,
//! nobody else can take a frame; so a caller or receiver that drives notes nothing, and looks at the rings itself. If
//! what comes is not what it waits for, or takes long, it tells the exchange after all and waits as everybody does.
//! (The idea is that of Bershad et al., *User-Level Interprocess Communication for Shared Memory Multiprocessors*.)
//!
//! What is allowed is still decided by the exchange. Its answers are kept as [`Permit`]s, which hold until anybody
//! takes its lock.

use super::{Driver, Hub, Route};
use crate::attach::channel::{Channel, Short};
use crate::attach::role::Driving;
use crate::attach::watch::Watched;
use crate::core::exchange::{Key, answer_header};
use crate::core::frame::{Header, Kind, Status};
use crate::core::inbox::{Consumed, From, MessageKind, ReplyToken};
use crate::core::life::is_process;
use crate::deliver::{self, Slot, Waiter};
use crate::ids::{Address, Lane, Place};
use crate::message::{Message, ReplyTo};
use crate::node::Shared;
use crate::port::{Answers, Handoff};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Most bytes of a request. Its buffer takes the answer, which should not keep a large one.
const MOST_BYTES: usize = 4096;
/// Bytes of the buffer that a receiver gets ready while it waits.
const SPARE: usize = 128;
/// Numbers of these calls begin here; the exchange's own never get so far.
const FIRST_REQUEST: u64 = 1 << 63;

/// That one of our endpoints may do something with an endpoint at the other end of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::attach) struct Permit {
    own: Key,
    other: u64,
    /// Of the exchange.
    version: u64,
}

/// What the driver keeps from one handoff to the next.
#[derive(Default)]
pub(super) struct State {
    calls: u64,
    /// An endpoint at which nothing and nobody waited, and the exchange's version then.
    idle: Option<(Key, u64)>,
    spare: Vec<u8>,
    /// The wait that comes next has had its spinning.
    pub(super) has_spun: bool,
}

impl Hub {
    /// Sends a call or send to another process of the node, and takes an answer that comes at once.
    #[inline(always)]
    pub(crate) fn call_directly(
        &self,
        shared: &Arc<Shared>,
        (own, to): (Key, &Address),
        (kind, lane): (MessageKind, Lane),
        body: &mut Vec<u8>,
        sent: &AtomicU64,
    ) -> Handoff {
        let is_near = to.node == self.daemon.0 && is_process(to.incarnation) && to.dc == own.dc;
        if !is_near || body.len() > MOST_BYTES {
            return Handoff::Declined;
        }
        let Some(mut driver) = Driving::new(&self.role) else { return Handoff::Declined };
        let call = self.send_directly(shared, &mut driver, (own, to), (kind, lane), body);
        match call.inspect(|_| count(sent)) {
            None => Handoff::Declined,
            Some((ring, call)) if self.take_answer(&mut driver, ring, &call, body) => {
                driver.has_driven = true;
                Handoff::Answered
            }
            Some((_, call)) => {
                // Before anybody else drives, and finds an answer that nobody waits for.
                let (slot, mut commands) = (Slot::new(), deliver::commands());
                let waiter = Waiter::Caller(Arc::clone(&slot));
                let mut exchange = shared.exchange.lock().unwrap();
                exchange.adopt_call(call.request, own, to, body.len(), waiter, &mut commands);
                drop(exchange);
                shared.run(commands);
                Handoff::Waits(call.request, slot)
            }
        }
    }

    /// The ring that it has gone by, and its header. `None`: nothing was sent.
    #[inline(always)]
    fn send_directly(
        &self,
        shared: &Shared,
        Driver { watched, handoff, .. }: &mut Driver,
        (own, to): (Key, &Address),
        (kind, lane): (MessageKind, Lane),
        body: &[u8],
    ) -> Option<(usize, Header)> {
        let ring = watched.iter().position(|watched| watched.party.1 == to.incarnation)?;
        let Watched { party, channel, may_call, .. } = &mut watched[ring];
        let permit = |version| Permit { own, other: to.number, version };
        if *may_call != Some(permit(shared.exchange.version())) {
            // What was sent by the daemon must not be overtaken.
            if !self.has_ring(party.1) {
                return None;
            }
            *may_call = Some(permit(shared.exchange.holds(|it| it.may_call(own, to))?));
        }
        let header = Header {
            kind: if kind == MessageKind::Send { Kind::Send } else { Kind::Call },
            status: 0,
            sequence: 0,
            dc: own.dc,
            source: own.number,
            destination: to.number,
            request: FIRST_REQUEST + handoff.calls,
        };
        if !channel.send_now(*party, lane, &header, body) {
            return None;
        }
        handoff.calls += 1;
        self.addressed.store(party.1, Ordering::Relaxed);
        Some((ring, header))
    }

    #[inline(always)]
    fn take_answer(
        &self,
        driver: &mut Driver,
        ring: usize,
        call: &Header,
        body: &mut Vec<u8>,
    ) -> bool {
        if self.spin(driver, ring, || false) != Some(ring) {
            return false;
        }
        let input = &mut driver.watched[ring].input;
        let is_answer = input.peek().is_some_and(|Short { header, .. }| {
            (header.kind, header.status) == (Kind::Reply, Status::Done as u8)
                && (header.request, header.source, header.dc)
                    == (call.request, call.destination, call.dc)
        });
        if is_answer {
            body.clear();
            input.take(body);
        }
        is_answer
    }

    /// Takes a message of another process of the node that comes at once, if nothing waits before it.
    #[inline(always)]
    pub(crate) fn receive_directly(
        &self,
        shared: &Arc<Shared>,
        own: Key,
        from: &From,
        received: &AtomicU64,
    ) -> Option<Message> {
        let mut driver = Driving::new(&self.role)?;
        let exchange = &shared.exchange;
        let mut version = exchange.version();
        if driver.handoff.idle != Some((own, version)) {
            version = exchange.holds(|it| it.is_idle(own))?;
            driver.handoff.idle = Some((own, version));
        }
        // What is done before the wait costs no time.
        let last = self.addressed(&driver.watched).unwrap_or(0);
        driver.handoff.spare.reserve(SPARE);
        let mut expected = driver.watched.get(last)?.way_back.clone();
        let ring = self.spin(&mut driver, last, || exchange.version() != version)?;
        if ring != last {
            expected.clone_from(&driver.watched[ring].way_back);
            self.addressed.store(driver.watched[ring].party.1, Ordering::Relaxed);
        }
        let Driver { watched, handoff, .. } = &mut *driver;
        let way_back = expected.or_else(|| self.find_way_back(shared, &mut watched[ring]))?;
        let Watched { party: (node, incarnation), input, may_take, .. } = &mut watched[ring];
        let Short { lane, header, length, .. } = input.peek()?;
        let kind = match header.kind {
            Kind::Call => MessageKind::Call,
            Kind::Send => MessageKind::Send,
            Kind::Post => MessageKind::Post,
            _ => return None,
        };
        let (dc, node) = (own.dc, *node);
        let source = || Address { dc, node, incarnation: *incarnation, number: header.source };
        if (header.dc, header.destination) != (dc, own.number) || !from.matches(&source()) {
            return None;
        }
        // The version after the frame: a right that was taken away before that was sent is seen to be gone.
        let permit = |version| Permit { own, other: header.source, version };
        if *may_take != Some(permit(exchange.version())) {
            let source = source();
            *may_take = Some(permit(exchange.holds(|it| it.may_take(own, &source))?));
        }
        let fits = (1..=SPARE).contains(&length);
        let mut body = if fits { std::mem::take(&mut handoff.spare) } else { Vec::new() };
        input.take(&mut body);
        count(received);
        if kind == MessageKind::Post {
            let message = Message::handed(source(), kind, body, None);
            count_post(shared, &mut watched[ring], own, length);
            // Behind a long row of posts something may wait that is for others.
            driver.has_driven = !driver.watched[ring].ready();
            return Some(message);
        }
        let server =
            Address { incarnation: shared.config.incarnation, number: own.number, ..source() };
        let at = source().birthplace();
        let token = ReplyToken { caller: source(), at, server, request: header.request, lane };
        let reply = if kind == MessageKind::Call {
            Some(ReplyTo::new(way_back, token))
        } else {
            way_back.send(&token, Ok(Vec::new()));
            None
        };
        let message = Message::handed(source(), kind, body, reply);
        driver.has_driven = true;
        Some(message)
    }

    /// `None`: it is the daemon's ring, or what goes there goes by the daemon and must not be overtaken.
    #[cold]
    fn find_way_back(&self, shared: &Arc<Shared>, ring: &mut Watched) -> Option<Arc<WayBack>> {
        let way = || WayBack { channel: Arc::clone(&ring.channel), shared: Arc::downgrade(shared) };
        ring.way_back = self.has_ring(ring.party.1).then(way).map(Arc::new);
        ring.way_back.clone()
    }

    fn has_ring(&self, life: u64) -> bool {
        matches!(self.routes.read().unwrap().get(&life), Some(Route::Ring(_)))
    }

    /// Waits a moment for a frame: its ring, if the driver has nothing else to do. `last`: the ring by which it is
    /// likely to come.
    #[inline(always)]
    fn spin(&self, driver: &mut Driver, last: usize, done: impl FnMut() -> bool) -> Option<usize> {
        let Driver { watched, patience, handoff, .. } = driver;
        crate::batch::flush();
        let has_work =
            |(ring, it): (usize, &Watched)| it.channel.waiting() > 0 || ring != last && it.ready();
        if self.has_fresh.load(Ordering::Relaxed) {
            return None;
        }
        if !watched.iter().enumerate().any(has_work) && watched[last].comes_at_once(patience) {
            return Some(last);
        }
        if watched.iter().any(|it| it.channel.waiting() > 0) {
            return None;
        }
        let ended_early = self.wait_awake(patience, watched, done, &mut || {});
        let mut ready = (0..watched.len()).filter(|ring| watched[*ring].ready());
        let first = ready.next();
        handoff.has_spun = !ended_early && first.is_none();
        first.filter(|_| ready.next().is_none())
    }
}

/// The ring by which calls of one process are answered.
#[derive(Debug)]
pub(in crate::attach) struct WayBack {
    channel: Arc<Channel>,
    shared: Weak<Shared>,
}

impl WayBack {
    #[inline(always)]
    fn send(&self, token: &ReplyToken, answer: Result<Vec<u8>, Status>) {
        let (to, header) =
            ((token.at.node, token.at.incarnation), answer_header(token, Status::Done));
        if let Ok(body) = &answer
            && self.channel.send_now(to, token.lane, &header, body)
        {
            return;
        }
        if let Some(shared) = self.shared.upgrade() {
            shared.answer(*token, answer);
        }
    }
}

impl Answers for WayBack {
    fn answer(self: Arc<Self>, token: ReplyToken, answer: Result<Vec<u8>, Status>) {
        self.send(&token, answer);
    }
}

/// Tells the exchange of posts as seldom as it gives credit for them.
fn count_post(shared: &Arc<Shared>, ring: &mut Watched, own: Key, bytes: usize) {
    let sender = Place { node: ring.party.0, incarnation: ring.party.1 };
    let tell = |key, posts| {
        let mut commands = Vec::new();
        shared.exchange.lock().unwrap().took_posts(key, sender, posts, &mut commands);
        shared.run(commands);
    };
    if let Some((other, posts)) = ring.taken.take_if(|(key, _)| *key != own) {
        tell(other, posts);
    }
    let (_, taken) = ring.taken.get_or_insert((own, Consumed::default()));
    if let Some(posts) = taken.add(Consumed { posts: 1, bytes }) {
        tell(own, posts);
    }
}

/// Only the driver counts, so this need not be one step.
#[inline]
fn count(messages: &AtomicU64) {
    messages.store(messages.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests;
