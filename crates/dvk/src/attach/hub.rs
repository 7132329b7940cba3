//! The carrier of an attached process: its ring to the daemon, and rings to other processes.
//!
//! Whoever waits reads the rings itself, so that an answer wakes the thread that wants it and no
//! other: one thread at a time *drives*, the others that wait sleep until it has brought what they
//! want, or leaves and names one of them. A thread of our own drives while nobody else does.

pub(super) mod handoff;

use super::channel::{Channel, Input, Party};
use super::protocol::Control;
use super::role::Role;
use super::watch::{self, Sleeper, Watched};
use crate::core::Map;
use crate::core::ends::{self, Ends};
use crate::core::frame::{Frame, Header, Kind, Status};
use crate::core::life::is_process;
use crate::deliver::{self, Slot};
use crate::ids::{Address, Lane, NodeId, Place};
use crate::node::Shared;
use crate::port::Completion;
use crate::region::RegionAddress;
use crate::region::mapped::Mapped;
use dvs_sys::close_on_fork::CloseOnFork;
use dvs_sys::memory::SharedMemory;
use dvs_sys::ring::Patience;
use std::collections::{HashMap, VecDeque};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::task::Waker;
use std::time::{Duration, Instant};

/// Most bytes that may wait for room in a ring before senders wait, too.
const MOST_WAITING: usize = 4 << 20;
/// Bytes that may wait for a process that does not read; of one with more nothing is heard any more, nor
/// does it hear from us.
const MOST_UNREAD: usize = 64 << 20;
/// Of those, the last are kept for frames without a body.
const FOR_HEADERS: usize = 1 << 20;
/// So many ended processes are remembered whose rings may still come.
const MOST_ENDED: usize = 1024;
/// Frames that are taken from one ring before the others are looked at.
const BURST: usize = 64;
/// So many frames of a process that is gone are still taken: more than a ring holds.
const LAST_WORDS: usize = 8192;
/// When no thread has waited for so long, our own one drives. Without handlers and callbacks, and while
/// threads come again and again, it looks less often,
const SOON: Duration = Duration::from_micros(200);
/// but at least so often.
const QUIET: Duration = Duration::from_millis(2);
/// How long a process that detaches waits until what it has sent is in the rings.
pub(crate) const LINGER: Duration = Duration::from_secs(2);

/// How frames get to another process of this node.
enum Route {
    /// The daemon was asked for a ring; this is what waits for its answer.
    Asked(Vec<(Lane, Frame)>),
    Ring(Arc<Channel>),
    /// There is no ring; the daemon passes on what we send.
    Daemon,
}

/// What the driver has for itself.
#[derive(Default)]
struct Driver {
    /// The daemon first.
    watched: Vec<Watched>,
    /// Processes that ended without a ring to us, the last ones. The daemon gives us rings by another
    /// way than it tells of ends, so one may come later than the end of its process.
    ended: VecDeque<u64>,
    ends: Ends,
    patience: Patience,
    handoff: handoff::State,
}

impl Driver {
    /// Takes the ring to a process that has ended away.
    fn remove(&mut self, life: u64) -> Option<Watched> {
        let at = self.watched.iter().position(|watched| watched.party.1 == life);
        if at.is_none() && !self.ended.contains(&life) {
            if self.ended.len() >= MOST_ENDED {
                self.ended.pop_front();
            }
            self.ended.push_back(life);
        }
        at.map(|at| self.watched.remove(at))
    }
}

pub(crate) struct Hub {
    /// The node, and the life of it that the daemon is.
    daemon: Party,
    uplink: Arc<Channel>,
    routes: RwLock<Map<u64, Route>>,
    role: Role<Driver>,
    /// Rings that the driver does not know yet.
    fresh: Mutex<Vec<Watched>>,
    has_fresh: AtomicBool,
    /// There are handlers or callbacks.
    attentive: AtomicBool,
    /// The life to which something was sent last.
    addressed: AtomicU64,
    /// Much waits for room in the ring to another process, or did.
    crowded: AtomicBool,
    pub(super) control: CloseOnFork,
    /// Regions that the daemon was told of and has not answered for.
    shares: Mutex<HashMap<u64, Arc<Slot<bool>>>>,
    /// Who wants to map a region waits here, one at a time.
    mapping: Mutex<()>,
    map: Mutex<Option<Arc<Slot<Option<SharedMemory>>>>>,
    pub(crate) mapped: Mapped,
    /// Movable endpoints with messages that the daemon does not have yet.
    pub(crate) owing: AtomicU64,
    /// Their calls that wait for answers.
    pub(crate) awaiting: AtomicU64,
}

thread_local! {
    static SLEEPER: (Arc<Sleeper>, Waker) = {
        let sleeper = Arc::new(Sleeper::default());
        (Arc::clone(&sleeper), Waker::from(sleeper))
    };
}

impl Hub {
    pub(super) fn new(daemon: Party, channel: (Channel, Input), control: CloseOnFork) -> Self {
        let (uplink, input) = (Arc::new(channel.0), channel.1);
        let first = Watched::new(daemon, Arc::clone(&uplink), input);
        let driver = Driver { watched: vec![first], ..Driver::default() };
        Hub {
            daemon,
            uplink,
            routes: RwLock::default(),
            role: Role::new(driver),
            fresh: Mutex::default(),
            has_fresh: AtomicBool::new(false),
            attentive: AtomicBool::new(false),
            addressed: AtomicU64::new(daemon.1),
            crowded: AtomicBool::new(false),
            control,
            shares: Mutex::default(),
            mapping: Mutex::default(),
            map: Mutex::default(),
            mapped: Mapped::default(),
            owing: AtomicU64::new(0),
            awaiting: AtomicU64::new(0),
        }
    }

    /// The daemon's node and life.
    pub(crate) fn daemon(&self) -> Party {
        self.daemon
    }

    /// Whether more may be sent to a life.
    pub(crate) fn has_room(&self, life: u64) -> bool {
        self.uplink.waiting() < MOST_WAITING
            && (!self.crowded.load(Ordering::Relaxed) || self.ring_has_room(life))
    }

    fn ring_has_room(&self, life: u64) -> bool {
        let is_full =
            |route: &Route| matches!(route, Route::Ring(ring) if ring.waiting() >= MOST_WAITING);
        let routes = self.routes.read().unwrap();
        // Whoever makes one full meanwhile says so with its next message.
        self.crowded.store(routes.values().any(is_full), Ordering::Relaxed);
        !routes.get(&life).is_some_and(is_full)
    }

    /// Sends a frame; never waits for its receiver.
    pub(crate) fn send(&self, (node, life): Party, lane: Lane, frame: Frame) {
        self.addressed.store(life, Ordering::Relaxed);
        if node != self.daemon.0 || !is_process(life) {
            return self.send_by(&self.uplink, (node, life), lane, frame);
        }
        if let Some(Route::Ring(ring)) = self.routes.read().unwrap().get(&life) {
            return self.send_near(ring, (node, life), lane, frame);
        }
        let mut routes = self.routes.write().unwrap();
        let ask = !routes.contains_key(&life);
        let is_unawaited = matches!(frame.header.kind, Kind::Post | Kind::Notify);
        match routes.entry(life).or_insert_with(|| Route::Asked(Vec::new())) {
            Route::Asked(waiting) => waiting.push((lane, frame)),
            Route::Ring(ring) => self.send_near(ring, (node, life), lane, frame),
            Route::Daemon => self.send_by(&self.uplink, (node, life), lane, frame),
        }
        drop(routes);
        if ask && (Control::Introduce { life }).send(&self.control, None).is_err() {
            self.no_ring(life);
        }
        if ask && is_unawaited {
            self.await_route(life);
        }
    }

    /// Until there is a ring a frame is in this process alone, which may exit at once.
    fn await_route(&self, life: u64) {
        let until = Instant::now() + LINGER;
        let is_asked = || matches!(self.routes.read().unwrap().get(&life), Some(Route::Asked(_)));
        while is_asked() && Instant::now() < until {
            std::thread::sleep(SOON);
        }
    }

    fn send_by(&self, channel: &Channel, party: Party, lane: Lane, frame: Frame) {
        // Of a broken ring the daemon tells when the process behind it is gone.
        if let Ok(true) = channel.send(party, lane, frame) {
            self.role.wake();
        }
    }

    /// Sends by the ring to another process, which may not read it.
    fn send_near(&self, ring: &Channel, party: Party, lane: Lane, frame: Frame) {
        self.send_by(ring, party, lane, within_bounds(frame, ring.waiting()));
        let waiting = ring.waiting();
        if waiting >= MOST_WAITING {
            self.crowded.store(true, Ordering::Relaxed);
        }
        // Answers and the like are sent whether there is room or not.
        if waiting > MOST_UNREAD {
            ring.give_up();
        }
    }

    /// The daemon has made a ring to another process.
    pub(super) fn add_ring(&self, life: u64, channel: (Channel, Input)) {
        let (channel, input) = (Arc::new(channel.0), channel.1);
        let party = (self.daemon.0, life);
        let watched = Watched::new(party, Arc::clone(&channel), input);
        let mut routes = self.routes.write().unwrap();
        let route = routes.entry(life).or_insert_with(|| Route::Asked(Vec::new()));
        // What was sent by the daemon must not be overtaken: that stays the way there.
        if let Route::Asked(waiting) = route {
            for (lane, frame) in std::mem::take(waiting) {
                self.send_near(&channel, party, lane, frame);
            }
            *route = Route::Ring(channel);
        }
        drop(routes);
        self.fresh.lock().unwrap().push(watched);
        self.has_fresh.store(true, Ordering::SeqCst);
        self.role.wake();
    }

    /// There will be none.
    pub(super) fn no_ring(&self, life: u64) {
        if let Some(route) = self.routes.write().unwrap().get_mut(&life) {
            self.go_by_daemon(life, route);
        }
    }

    /// What waits for a ring goes by the daemon instead, and so does all that follows.
    fn go_by_daemon(&self, life: u64, route: &mut Route) {
        if let Route::Asked(waiting) = route {
            for (lane, frame) in std::mem::take(waiting) {
                self.send_by(&self.uplink, (self.daemon.0, life), lane, frame);
            }
            *route = Route::Daemon;
        }
    }

    /// Tells the daemon of a region. False: it does not take it.
    pub(crate) fn share(
        &self,
        shared: &Arc<Shared>,
        place: &RegionAddress,
        length: usize,
        memory: BorrowedFd<'_>,
    ) -> bool {
        let slot = Slot::new();
        let region = place.region;
        self.shares.lock().unwrap().insert(region, Arc::clone(&slot));
        let endpoint = place.endpoint.number;
        let told = Control::Share { endpoint, region, length: length as u64 };
        if told.send(&self.control, Some(memory)).is_err() || shared.is_closed() {
            self.shared(region, false);
        }
        self.block(shared, &*slot, &mut || {});
        slot.take()
    }

    /// The daemon's answer.
    pub(super) fn shared(&self, region: u64, taken: bool) {
        let slot = self.shares.lock().unwrap().remove(&region);
        if let Some(slot) = slot {
            slot.fill(taken);
        }
    }

    /// Asks for the memory of a region that an endpoint, by its number, may map.
    pub(crate) fn map(&self, shared: &Arc<Shared>, place: &RegionAddress, user: u64) {
        let _one = self.mapping.lock().unwrap();
        let slot = Slot::new();
        *self.map.lock().unwrap() = Some(Arc::clone(&slot));
        let Address { incarnation: life, number: endpoint, .. } = place.endpoint;
        let ask = Control::Map { life, endpoint, region: place.region, user };
        if ask.send(&self.control, None).is_err() || shared.is_closed() {
            self.got_memory(None);
        }
        self.block(shared, &*slot, &mut || {});
        if let Some(memory) = slot.take() {
            self.mapped.insert(place, user, Arc::new(memory));
        }
    }

    /// The daemon's answer.
    pub(super) fn got_memory(&self, memory: Option<SharedMemory>) {
        if let Some(slot) = self.map.lock().unwrap().take() {
            slot.fill(memory);
        }
    }

    /// From now on there are handlers or callbacks, for which no thread waits.
    pub(crate) fn attend(&self) {
        if !self.attentive.load(Ordering::SeqCst) && !self.attentive.swap(true, Ordering::SeqCst) {
            self.role.background.ring();
        }
    }

    /// Waits for something that another thread or a frame completes, and drives meanwhile. `long`: see
    /// [`crate::port::Port::block`].
    pub(crate) fn block(&self, shared: &Arc<Shared>, on: &dyn Completion, long: &mut dyn FnMut()) {
        if on.is_complete() {
            return;
        }
        SLEEPER.with(|(sleeper, waker)| {
            let drive = |mut driver: MutexGuard<'_, Driver>, long: &mut dyn FnMut()| {
                self.drive(shared, &mut driver, on, (sleeper, waker), long);
                self.role.leave(driver);
            };
            if let Some(driver) = self.role.take() {
                return drive(driver, long);
            }
            long();
            while !on.is_complete() {
                sleeper.reset();
                if let Some(driver) = self.role.take_or_queue(sleeper) {
                    return drive(driver, long);
                }
                // Rings at once if it is complete already.
                on.tell(waker);
                sleeper.sleep(None);
            }
            self.role.withdraw(sleeper);
        });
    }

    fn drive(
        &self,
        shared: &Arc<Shared>,
        driver: &mut Driver,
        on: &dyn Completion,
        (own, waker): (&Arc<Sleeper>, &Waker),
        long: &mut dyn FnMut(),
    ) {
        let mut has_spun = std::mem::take(&mut driver.handoff.has_spun);
        while !on.is_complete() {
            if self.poll(shared, driver) {
                if !on.is_complete() {
                    // It was for others, and so may be all that comes for a long time.
                    long();
                }
                continue;
            }
            let Driver { watched, patience, .. } = driver;
            if !std::mem::take(&mut has_spun)
                && self.wait_awake(patience, watched, || on.is_complete(), long)
            {
                continue;
            }
            long();
            own.reset();
            self.role.sleeps(Some(own));
            on.tell(waker);
            if !self.has_fresh.load(Ordering::SeqCst) {
                watch::sleep(watched, own);
            }
            self.role.sleeps(None);
        }
    }

    /// The ring to whom something was sent last. `None`: that went by way of the daemon.
    fn addressed(&self, watched: &[Watched]) -> Option<usize> {
        let life = self.addressed.load(Ordering::Relaxed);
        watched.iter().position(|watched| watched.party.1 == life)
    }

    /// As [`watch::spin`], for the answer to what was sent last.
    fn wait_awake(
        &self,
        patience: &mut Patience,
        watched: &[Watched],
        mut done: impl FnMut() -> bool,
        long: &mut dyn FnMut(),
    ) -> bool {
        match self.addressed(watched) {
            Some(ring) => watch::spin(patience, watched, ring, done, long),
            None => patience.give_way_to_all(|| watched.iter().any(Watched::ready) || done()),
        }
    }

    /// Takes what has come, and sends what waits. True if there was something.
    fn poll(&self, shared: &Arc<Shared>, driver: &mut Driver) -> bool {
        let mut busy = false;
        let (mut ended, mut words) = (Vec::new(), Vec::new());
        if self.has_fresh.load(Ordering::Relaxed) && self.has_fresh.swap(false, Ordering::SeqCst) {
            let mut fresh = std::mem::take(&mut *self.fresh.lock().unwrap());
            let parties = fresh.iter().map(|watched| watched.party);
            ended.extend(
                parties.filter(|(_, life)| driver.ended.contains(life)).map(|party| (party, true)),
            );
            driver.watched.append(&mut fresh);
        }
        for (index, watched) in driver.watched.iter_mut().enumerate() {
            busy |= watched.flush();
            busy |= take(shared, watched, index == 0, BURST, &mut words);
        }
        for (node, lane, word) in words {
            if driver.ends.hear(node, lane, &word) {
                ended.push(((node, word.request), ends::is_final(&word)));
            }
        }
        for ((node, life), mut is_final) in ended {
            if node == self.daemon.0 && is_process(life) {
                // What a process said before its end still counts.
                if let Some(mut last) = driver.remove(life) {
                    take(shared, &mut last, false, LAST_WORDS, &mut Vec::new());
                    is_final = true;
                }
                self.routes.write().unwrap().remove(&life);
            }
            if is_final {
                shared.exchange.lock().unwrap().process_exited(Place { node, incarnation: life });
            }
            shared.life_gone(node, life);
        }
        busy
    }

    /// Our own thread: drives while nobody who waits does.
    pub(super) fn run_background(&self, shared: &Arc<Shared>) {
        let Role { background, .. } = &self.role;
        let waker = Waker::from(Arc::clone(background));
        let mut pause = SOON;
        while !shared.is_closed() {
            background.reset();
            let turns = self.role.turns();
            let attentive = self.attentive.load(Ordering::SeqCst);
            background.sleep(Some(if attentive { pause } else { QUIET }));
            background.reset();
            // As long as threads wait again and again, they bring everything. To ring us would cost
            // each of them more than its message, so only one that has waited for long does.
            if turns != self.role.turns() || pause < QUIET && !self.role.is_idle() {
                pause = QUIET.min(2 * pause);
                continue;
            }
            pause = SOON;
            let Some(mut driver) = self.role.take_for_background() else {
                if !shared.is_closed() {
                    background.sleep(None);
                }
                continue;
            };
            let wanted = Wanted { hub: self, shared };
            self.drive(shared, &mut driver, &wanted, (background, &waker), &mut || {});
            self.role.leave_from_background(driver);
        }
    }

    /// Waits until nothing that was sent is in this process alone, as `SO_LINGER` has it.
    pub(super) fn linger(&self, shared: &Shared) {
        let is_drained = |ring: &Channel| ring.flush().is_err() || ring.waiting() == 0;
        let is_done = |route: &Route| match route {
            Route::Asked(waiting) => waiting.is_empty(),
            Route::Ring(ring) => is_drained(ring),
            Route::Daemon => true,
        };
        let until = Instant::now() + LINGER;
        while !shared.is_closed() && Instant::now() < until {
            if self.owing.load(Ordering::Acquire) == 0
                && self.routes.read().unwrap().values().all(is_done)
                && is_drained(&self.uplink)
            {
                return;
            }
            std::thread::sleep(SOON);
        }
    }

    /// The process detaches: the daemon sees the end of the connection, and still takes what was sent
    /// before.
    pub(crate) fn close(&self) {
        for (life, route) in self.routes.write().unwrap().iter_mut() {
            self.go_by_daemon(*life, route);
        }
        let _ = self.control.shutdown(std::net::Shutdown::Both);
        self.role.background.ring();
        let shares = std::mem::take(&mut *self.shares.lock().unwrap());
        for slot in shares.values() {
            slot.fill(false);
        }
        self.got_memory(None);
    }
}

/// An answer that would bring what is `waiting` to its bound fails its call, rather than the ring.
fn within_bounds(frame: Frame, waiting: usize) -> Frame {
    if frame.header.kind != Kind::Reply
        || frame.body.is_empty()
        || waiting + frame.body.len() <= MOST_UNREAD - FOR_HEADERS
    {
        return frame;
    }
    Frame { header: Header { status: Status::Dropped as u8, ..frame.header }, body: Vec::new() }
}

/// Gives frames of one ring to the exchange, at most so many. Only the daemon tells of ends, and speaks
/// on behalf of others.
fn take(
    shared: &Arc<Shared>,
    watched: &mut Watched,
    is_daemon: bool,
    most: usize,
    ended: &mut Vec<(NodeId, Lane, Header)>,
) -> bool {
    if watched.channel.is_broken() || !watched.input.consumer.ready() {
        return false;
    }
    let mut commands = deliver::commands();
    let mut exchange = None;
    let mut taken = 0;
    while taken < most && watched.input.consumer.ready() {
        let (party, lane, frame) = match watched.input.next() {
            Ok(Some(next)) if is_daemon || !next.2.header.kind.is_of_nodes() => next,
            Ok(None) => break,
            _ => {
                refuse(shared, watched);
                break;
            }
        };
        taken += 1;
        let (node, life) = if is_daemon { party } else { watched.party };
        if frame.header.kind == Kind::Ended {
            ended.push((node, lane, frame.header));
            continue;
        }
        let state = exchange.get_or_insert_with(|| shared.exchange.lock().unwrap());
        if taken > 1 || watched.input.consumer.ready() {
            state.remote(node, life, lane, frame, &mut commands);
            continue;
        }
        // Mostly there is one, and somebody waits for it.
        match state.meet(node, life, lane, frame, &mut commands) {
            Ok(met) => {
                drop(exchange);
                shared.run(commands);
                deliver::hand(shared, met);
                return true;
            }
            Err(frame) => state.remote_at_length(node, life, lane, frame, &mut commands),
        }
    }
    drop(exchange);
    shared.run(commands);
    taken > 0
}

/// Hears no more of one who has broken the rules of a ring.
#[cold]
fn refuse(shared: &Shared, watched: &Watched) {
    watched.channel.give_up();
    let reason = format!("process {} broke the rules of its ring", watched.party.1);
    // A program has no observer of its node's events, as a daemon has.
    log::warn!("{reason}");
    shared.refuse_connection(reason);
}

/// That our own thread is to drive no longer.
struct Wanted<'a> {
    hub: &'a Hub,
    shared: &'a Shared,
}

impl Completion for Wanted<'_> {
    fn is_complete(&self) -> bool {
        self.shared.is_closed() || self.hub.role.is_wanted()
    }

    fn block(&self) {}

    /// Nothing to do: whoever comes, and the end, ring our own thread.
    fn tell(&self, _: &Waker) {
        if self.is_complete() {
            self.hub.role.background.ring();
        }
    }
}

#[cfg(test)]
#[path = "hub_tests.rs"]
mod tests;
