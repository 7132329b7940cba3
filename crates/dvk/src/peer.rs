//! One other node: the link's state machine, its connections, and who writes.
//!
//! Whoever has something to send writes it itself if nobody writes at the moment; otherwise the one
//! who does takes it along, so that frames coalesce into one call under load. Writes never block: a
//! full socket is left to the lane's flusher thread, so that readers and handlers are never held up
//! by the other side's slowness. Most links never fill up, so that thread begins when it is first needed.
//!
//! Locks, in this order: a lane's delivery, the peer's state, the exchange.

use crate::attach;
use crate::batch;
use crate::core::exchange::{Command, Met};
use crate::core::frame::{Frame, Kind};
use crate::core::hello::Hello;
use crate::core::hello::PACKS;
use crate::core::lane::Packet;
use crate::core::link::{DownReason, LaneStatistics, Link, LinkError, Output, Received};
use crate::core::packed::{self, Pace};
use crate::core::passed;
use crate::deliver::{self, Task, Waiter};
use crate::dial::{self, LinkAddress};
use crate::ids::{Lane, NodeId, Place};
use crate::lead::Turn;
use crate::node::{NodeEvent, Shared};
use crate::region::pull::Distance;
use crate::stream::{Stream, WOULD_BLOCK};
use dvs_sys::socket;
use std::io::IoSlice;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

/// The flusher looks this often whether its connection still matters, ms.
const FLUSH_WAIT: u32 = 200;

pub(crate) struct Peer {
    id: NodeId,
    own: Weak<Peer>,
    state: Mutex<State>,
    changed: Condvar,
    lanes: [LaneIo; Lane::ALL.len()],
    pub(crate) distance: Distance,
}

struct State {
    link: Link,
    streams: [Option<(u64, Arc<Stream>)>; Lane::ALL.len()],
    /// Somebody writes on the lane, or its flusher will.
    writing: [bool; Lane::ALL.len()],
    /// The lane has a thread that makes its connections.
    dialing: [bool; Lane::ALL.len()],
    /// Where to dial when a suspended session resumes.
    address: Option<LinkAddress>,
    leaving: bool,
}

#[derive(Default)]
struct LaneIo {
    /// Held from the link's acceptance of a frame until the exchange has it: when a connection was
    /// replaced, the readers of the old and the new one must not overtake each other.
    delivery: Mutex<()>,
    writer: Mutex<Writer>,
    /// The connection's reading, while callers may have it.
    turn: Mutex<Option<Turn>>,
    /// Both sides pack blocks.
    packs: AtomicBool,
    /// Until then the network counts as slow.
    slow_until: AtomicU64,
    flush: Mutex<Flush>,
    flush_wanted: Condvar,
}

#[derive(Default)]
struct Flush {
    /// The lane's writing is the flusher's.
    wanted: bool,
    has_thread: bool,
}

/// A batch that is being written; its place is where `offset` bytes are gone already.
#[derive(Default)]
struct Writer {
    stream: Option<(u64, Arc<Stream>)>,
    batch: Vec<Arc<Packet>>,
    offset: usize,
    /// The stream may hold back a part of what it took over.
    unflushed: bool,
    pace: Pace,
}

enum Wrote {
    All,
    Part,
    Failed,
}

impl Writer {
    fn write(&mut self) -> Wrote {
        let Some((_, stream)) = &self.stream else { return Wrote::Failed };
        while !self.batch.is_empty() {
            let mut pieces = Vec::with_capacity(self.batch.len() * 2);
            let mut skip = self.offset;
            for packet in &self.batch {
                for piece in [&packet.header[..], &packet.body[..]] {
                    let gone = skip.min(piece.len());
                    skip -= gone;
                    if gone < piece.len() {
                        pieces.push(IoSlice::new(&piece[gone..]));
                    }
                }
            }
            self.unflushed = true;
            match stream.send_now(&pieces) {
                Ok(sent) => {
                    self.offset += sent;
                    self.pace.wrote(sent);
                }
                Err(error) if error.errno == WOULD_BLOCK => return Wrote::Part,
                Err(_) => return Wrote::Failed,
            }
            let mut whole = 0;
            for packet in &self.batch {
                if self.offset < packet.wire_len() {
                    break;
                }
                self.offset -= packet.wire_len();
                whole += 1;
            }
            self.batch.drain(..whole);
        }
        match stream.flush_now() {
            Ok(()) => {
                self.unflushed = false;
                Wrote::All
            }
            Err(error) if error.errno == WOULD_BLOCK => Wrote::Part,
            Err(_) => Wrote::Failed,
        }
    }
}

/// What is left to do when the peer's lock is released.
#[must_use]
#[derive(Default)]
struct After {
    writes: Vec<Lane>,
    closes: Vec<Arc<Stream>>,
    commands: Vec<Command<Waiter>>,
    gone: Vec<u64>,
}

impl Peer {
    pub(crate) fn new(link: Link, id: NodeId) -> Arc<Self> {
        let state = State {
            link,
            streams: Default::default(),
            writing: Default::default(),
            dialing: Default::default(),
            address: None,
            leaving: false,
        };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        Arc::new_cyclic(|own| Peer {
            id,
            own: own.clone(),
            state,
            changed,
            lanes: Default::default(),
            distance: Distance::default(),
        })
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn turn(&self, lane: Lane) -> &Mutex<Option<Turn>> {
        &self.lanes[lane.index()].turn
    }

    pub(crate) fn incarnation(&self) -> Option<u64> {
        self.lock().link.incarnation()
    }

    pub(crate) fn has_room(&self, lane: Lane) -> bool {
        self.lock().link.has_room(lane)
    }

    pub(crate) fn statistics(&self, lane: Lane) -> LaneStatistics {
        self.lock().link.statistics(lane)
    }

    pub(crate) fn is_open(&self, lane: Lane) -> bool {
        self.lock().link.is_open(lane)
    }

    /// Claims the dialling of all lanes, unless one is claimed already. `stop_dialing` releases each.
    pub(crate) fn start_dialing(&self, address: &LinkAddress) -> bool {
        let mut state = self.lock();
        state.address = Some(address.clone());
        let is_free = !state.dialing.contains(&true);
        if is_free {
            state.dialing.fill(true);
        }
        is_free
    }

    pub(crate) fn stop_dialing(&self, lane: Lane) {
        self.lock().dialing[lane.index()] = false;
        self.changed.notify_all();
    }

    pub(crate) fn may_suspend(&self) -> bool {
        self.lock().link.may_suspend()
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.lock().link.is_suspended()
    }

    pub(crate) fn suspend(&self, shared: &Arc<Shared>, address: LinkAddress) {
        let mut state = self.lock();
        let mut after = After::default();
        state.address = Some(address);
        let outputs = state.link.suspend();
        self.apply(shared, &mut state, outputs, &mut after);
        drop(state);
        self.changed.notify_all();
        self.finish(shared, after);
    }

    pub(crate) fn resume(&self, shared: &Arc<Shared>) {
        self.lock().link.resume(shared.now());
        self.redial(shared);
    }

    /// Starts a dialer for each lane of a resumed session that needs one.
    pub(crate) fn redial(&self, shared: &Arc<Shared>) {
        for lane in Lane::ALL {
            let mut state = self.lock();
            if state.link.must_dial(lane)
                && !state.dialing[lane.index()]
                && !state.leaving
                && let Some((own, address)) = self.own.upgrade().zip(state.address.clone())
            {
                state.dialing[lane.index()] = true;
                drop(state);
                dial::resume(shared, own, address, lane);
            }
        }
    }

    /// Waits until all lanes are open, `stop` says so when a dialer ends, or the time is over. True if they are.
    pub(crate) fn wait_open(&self, until: Instant, mut stop: impl FnMut() -> bool) -> bool {
        let mut state = self.lock();
        loop {
            if Lane::ALL.iter().all(|lane| state.link.is_open(*lane)) {
                return true;
            }
            let rest = until.saturating_duration_since(Instant::now());
            if rest.is_zero() || state.leaving || stop() {
                return false;
            }
            state = self.changed.wait_timeout(state, rest).unwrap().0;
        }
    }

    /// Waits until a lane is not open, or the time is over.
    pub(crate) fn wait_not_open(&self, lane: Lane, time: Duration) {
        let state = self.lock();
        if state.link.is_open(lane) && !state.leaving {
            drop(self.changed.wait_timeout(state, time).unwrap());
        }
    }

    /// Sleeps for `time`, or until the node closes or the session is suspended.
    pub(crate) fn wait_before_redial(&self, shared: &Shared, time: Duration) {
        let is_active = |state: &mut State| !shared.is_closed() && !state.link.is_suspended();
        drop(self.changed.wait_timeout_while(self.lock(), time, is_active).unwrap());
    }

    /// Gives the peer up if it has proved to be itself by a certificate that is revoked now.
    pub(crate) fn check_revoked(&self, shared: &Arc<Shared>) {
        let state = self.lock();
        let mut shown = state.streams.iter().flatten().filter_map(|(_, stream)| stream.tls());
        let revoked = shown.any(|tls| tls.peer().is_none_or(|shown| shared.revoked.has(&shown)));
        drop(state);
        if revoked {
            self.give_up(shared, DownReason::Revoked);
        }
    }

    /// A connection that we made.
    pub(crate) fn connected(
        &self,
        shared: &Arc<Shared>,
        lane: Lane,
        connection: u64,
        stream: &Arc<Stream>,
    ) {
        let mut state = self.lock();
        if state.leaving {
            stream.shutdown();
            return;
        }
        let mut after = After::default();
        let outputs = state.link.connected(lane, connection, shared.now());
        self.apply(shared, &mut state, outputs, &mut after);
        state.streams[lane.index()] = Some((connection, Arc::clone(stream)));
        drop(state);
        self.finish(shared, after);
    }

    /// A connection that the peer made.
    pub(crate) fn accepted(
        &self,
        shared: &Arc<Shared>,
        connection: u64,
        hello: &Hello,
        stream: &Arc<Stream>,
    ) -> Result<(), LinkError> {
        let mut state = self.lock();
        if state.leaving {
            return Err(LinkError::Superseded);
        }
        let mut after = After::default();
        let result = state.link.accepted(connection, hello, shared.now());
        let result = result.map(|outputs| {
            self.agree(&state.link);
            self.apply(shared, &mut state, outputs, &mut after);
            state.streams[hello.lane.index()] = Some((connection, Arc::clone(stream)));
        });
        drop(state);
        self.changed.notify_all();
        self.finish(shared, after);
        result
    }

    /// A frame that came by a connection.
    pub(crate) fn received(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        lane: Lane,
        connection: u64,
        frame: Frame,
    ) -> Result<(), LinkError> {
        let changes = matches!(frame.header.kind, Kind::Hello | Kind::Goodbye);
        let delivery = self.lanes[lane.index()].delivery.lock().unwrap();
        let mut state = self.lock();
        let Received { frame, outputs } =
            state.link.received(lane, connection, frame, shared.now())?;
        let incarnation = state.link.incarnation();
        if changes {
            self.agree(&state.link);
        }
        // An acknowledgement goes with the answers to what else was read.
        let waits =
            outputs == [Output::Write(lane)] && !changes && batch::postpone(shared, self, lane);
        let after = (!outputs.is_empty() && !waits).then(|| {
            let mut after = After::default();
            self.apply(shared, &mut state, outputs, &mut after);
            after
        });
        drop(state);
        let mut commands = Vec::new();
        let (mut met, mut ended) = (None, None);
        match (frame.map(packed::unpack), incarnation) {
            (Some(None), _) => commands.push(Command::Malformed(self.id)),
            (Some(Some(frame)), Some(life))
                if matches!(frame.header.kind, Kind::Relay | Kind::Ended) =>
            {
                let from = (self.id, life);
                ended = attach::daemon::from_node(shared, from, lane, frame, &mut commands);
            }
            (Some(Some(frame)), Some(life)) => {
                met = self.deliver(shared, life, lane, frame, &mut commands);
            }
            (None, _) | (_, None) => {}
        }
        drop(delivery);
        if changes {
            self.changed.notify_all();
        }
        if let Some(after) = after {
            self.finish(shared, after);
        }
        shared.run(commands);
        if let Some(met) = met {
            deliver::hand(shared, met);
        }
        if let Some(life) = ended {
            shared.node_gone(self.id, life);
        }
        Ok(())
    }

    /// Gives a frame of the peer's life to the exchange. What comes back is to be handed over after the commands.
    #[inline]
    fn deliver(
        &self,
        shared: &Arc<Shared>,
        life: u64,
        lane: Lane,
        frame: Frame,
        commands: &mut Vec<Command<Waiter>>,
    ) -> Option<Met<Waiter>> {
        let mut exchange = shared.exchange.lock().unwrap();
        let frame = match exchange.meet(self.id, life, lane, frame, commands) {
            Ok(met) => return Some(met),
            Err(frame) => frame,
        };
        let passes = passed::destination(&frame);
        exchange.remote_at_length(self.id, life, lane, frame, commands);
        shared.forward_routed(exchange, passes, commands);
        None
    }

    /// A connection ended.
    pub(crate) fn closed(&self, shared: &Arc<Shared>, lane: Lane, connection: u64) {
        let mut state = self.lock();
        state.link.closed(lane, connection, shared.now());
        if let Some((current, stream)) = &state.streams[lane.index()]
            && *current == connection
        {
            stream.shutdown();
            state.streams[lane.index()] = None;
        }
        drop(state);
        self.changed.notify_all();
        shared.timer.due(shared.deadline(shared.config.reconnect));
    }

    /// Sends a data frame in the session with a life; nothing happens if it is over.
    pub(crate) fn send(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        incarnation: u64,
        lane: Lane,
        frame: Frame,
    ) {
        self.send_if(shared, incarnation, lane, frame, || true);
    }

    /// Like [`Peer::send`], but returns the frame unless `condition` holds under the lock that orders the link's frames.
    pub(crate) fn send_if(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        incarnation: u64,
        lane: Lane,
        mut frame: Frame,
        condition: impl FnOnce() -> bool,
    ) -> Option<Frame> {
        let io = &self.lanes[lane.index()];
        if lane == Lane::Bulk && io.packs.load(Ordering::Relaxed) {
            let slow = shared.now() < io.slow_until.load(Ordering::Relaxed);
            frame = packed::pack(frame, slow);
        }
        let mut state = self.lock();
        if !condition() {
            drop(state);
            return packed::unpack(frame);
        }
        if state.link.incarnation() != Some(incarnation) {
            drop(state);
            shared.unlinked(Place { node: self.id, incarnation }, lane, frame);
            return None;
        }
        let write = state.link.send(lane, frame).unwrap_or(false);
        if !write && state.link.is_suspended() {
            drop(state);
            self.resume(shared);
        } else if write && !state.writing[lane.index()] && !batch::postpone(shared, self, lane) {
            state.writing[lane.index()] = true;
            drop(state);
            self.write(shared, lane, false);
        }
        None
    }

    fn agree(&self, link: &Link) {
        let packs = link.features() & PACKS != 0;
        self.lanes[Lane::Bulk.index()].packs.store(packs, Ordering::Relaxed);
    }

    /// Writes what is there, if nobody does at the moment.
    pub(crate) fn flush(&self, shared: &Arc<Shared>, lane: Lane) {
        let write = !std::mem::replace(&mut self.lock().writing[lane.index()], true);
        if write {
            self.write(shared, lane, false);
        }
    }

    /// `late`: by how long it comes after its time.
    pub(crate) fn tick(&self, shared: &Arc<Shared>, now: u64, late: u64) {
        let mut state = self.lock();
        state.link.stood_still(late, now);
        let mut after = After::default();
        let outputs = state.link.tick(now);
        self.apply(shared, &mut state, outputs, &mut after);
        drop(state);
        self.finish(shared, after);
        self.redial(shared);
        for lane in Lane::ALL {
            let mut flush = self.lanes[lane.index()].flush.lock().unwrap();
            if !flush.has_thread && std::mem::take(&mut flush.wanted) && !shared.is_closed() {
                drop(flush);
                self.write(shared, lane, false);
            }
        }
    }

    pub(crate) fn give_up(&self, shared: &Arc<Shared>, reason: DownReason) {
        let mut state = self.lock();
        let mut after = After::default();
        let outputs = state.link.give_up(reason, shared.now());
        self.apply(shared, &mut state, outputs, &mut after);
        drop(state);
        self.changed.notify_all();
        self.finish(shared, after);
    }

    /// The peer broke the rules on its current connection: its life is given up.
    pub(crate) fn protocol_error(&self, shared: &Arc<Shared>, lane: Lane, connection: u64) {
        let state = self.lock();
        let current = state.streams[lane.index()].as_ref().map(|(current, _)| *current);
        drop(state);
        if current == Some(connection) {
            self.give_up(shared, DownReason::Protocol);
        }
    }

    /// The own node ends.
    pub(crate) fn leave(&self, shared: &Arc<Shared>) {
        let mut state = self.lock();
        let mut after = After::default();
        state.leaving = true;
        let outputs = state.link.leave();
        self.apply(shared, &mut state, outputs, &mut after);
        drop(state);
        self.finish(shared, after);
        // Another thread may be about to write the goodbye. A flusher could hold the writer for ever.
        for lane in Lane::ALL {
            if !self.lanes[lane.index()].flush.lock().unwrap().has_thread {
                self.write(shared, lane, false);
            }
        }
        self.give_up(shared, DownReason::Closed);
        let mut state = self.lock();
        for (_, stream) in state.streams.iter_mut().filter_map(Option::take) {
            stream.shutdown();
        }
        drop(state);
        for lane in &self.lanes {
            lane.flush.lock().unwrap().wanted = true;
            lane.flush_wanted.notify_all();
        }
        self.changed.notify_all();
    }

    pub(crate) fn cut(&self) {
        for (_, stream) in self.lock().streams.iter().flatten() {
            stream.shutdown();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Begins to carry the link's outputs out. Comings and goings reach the exchange before anybody
    /// else can use the link.
    fn apply(
        &self,
        shared: &Arc<Shared>,
        state: &mut State,
        outputs: Vec<Output>,
        after: &mut After,
    ) {
        for output in outputs {
            match output {
                Output::Up { incarnation } => {
                    let mut exchange = shared.exchange.lock().unwrap();
                    exchange.peer_up(self.id, incarnation);
                    exchange.introduce(self.id, incarnation, &mut after.commands);
                    drop(exchange);
                    shared.emit(NodeEvent::NodeUp { node: self.id, incarnation });
                }
                Output::Down { incarnation, reason } => {
                    let mut exchange = shared.exchange.lock().unwrap();
                    exchange.peer_down(self.id, incarnation, &mut after.commands);
                    drop(exchange);
                    after.gone.push(incarnation);
                    shared.emit(NodeEvent::NodeDown { node: self.id, incarnation, reason });
                    self.renew_after_observers(shared, incarnation);
                }
                Output::Write(lane) => {
                    if !std::mem::replace(&mut state.writing[lane.index()], true) {
                        after.writes.push(lane);
                    }
                }
                Output::Close { lane, connection } => {
                    if let Some((current, stream)) = &state.streams[lane.index()]
                        && *current == connection
                    {
                        after.closes.push(Arc::clone(stream));
                    }
                }
            }
        }
    }

    /// The observers run on the task thread, so no frame of a new session overtakes their cleanup.
    fn renew_after_observers(&self, shared: &Arc<Shared>, incarnation: u64) {
        let (own, node) = (Weak::clone(&self.own), Arc::downgrade(shared));
        shared.later(Task::Run(Box::new(move || {
            if let Some((own, shared)) = own.upgrade().zip(node.upgrade()) {
                own.lock().link.renew(incarnation, shared.now());
            }
        })));
    }

    fn finish(&self, shared: &Arc<Shared>, after: After) {
        for lane in after.writes {
            self.write(shared, lane, false);
        }
        for stream in after.closes {
            // Its reader sees the end and says so.
            stream.shutdown();
        }
        for incarnation in after.gone {
            shared.node_gone(self.id, incarnation);
        }
        shared.run(after.commands);
    }

    /// Writes what the lane has. The caller has set the lane's `writing`, which this gives back or
    /// hands to the flusher.
    fn write(&self, shared: &Arc<Shared>, lane: Lane, may_wait: bool) {
        let io = &self.lanes[lane.index()];
        let mut writer = io.writer.lock().unwrap();
        loop {
            if writer.batch.is_empty() && !writer.unflushed {
                let mut state = self.lock();
                let Some((connection, batch)) = state.link.take_batch(lane, shared.now()) else {
                    state.writing[lane.index()] = false;
                    return;
                };
                let stream = state.streams[lane.index()].clone();
                drop(state);
                writer.stream = stream.filter(|(current, _)| *current == connection);
                writer.batch = batch;
                writer.offset = 0;
            }
            let wrote = writer.write();
            let full = matches!(wrote, Wrote::Part);
            if let Some(until) = writer.pace.look(shared.now(), full) {
                io.slow_until.store(until, Ordering::Relaxed);
            }
            match wrote {
                Wrote::All => {}
                Wrote::Part if !may_wait => {
                    io.flush.lock().unwrap().wanted = true;
                    io.flush_wanted.notify_one();
                    drop(writer);
                    return self.start_flusher(shared, lane);
                }
                Wrote::Part => {
                    if let Some((_, stream)) = &writer.stream {
                        let _ = socket::wait_writable(&**stream, FLUSH_WAIT);
                    }
                }
                Wrote::Failed => {
                    writer.batch.clear();
                    writer.unflushed = false;
                    if let Some((connection, _)) = writer.stream.take() {
                        self.closed(shared, lane, connection);
                    }
                }
            }
        }
    }

    /// Sees to it that there is a flusher if one is wanted. While no thread can be made, each tick writes what fits.
    fn start_flusher(&self, shared: &Arc<Shared>, lane: Lane) {
        let mut flush = self.lanes[lane.index()].flush.lock().unwrap();
        if flush.wanted
            && !flush.has_thread
            && !shared.is_closed()
            && let Some(own) = self.own.upgrade()
        {
            let flusher = move |shared: &Arc<Shared>| own.run_flusher(shared, lane);
            flush.has_thread = shared.try_spawn("dvk-flush", flusher).is_ok();
        }
    }

    /// The thread that waits for a full socket.
    fn run_flusher(&self, shared: &Arc<Shared>, lane: Lane) {
        let io = &self.lanes[lane.index()];
        loop {
            let mut flush = io.flush.lock().unwrap();
            while !flush.wanted && !shared.is_closed() {
                flush = io.flush_wanted.wait(flush).unwrap();
            }
            if shared.is_closed() {
                return;
            }
            flush.wanted = false;
            drop(flush);
            self.write(shared, lane, true);
        }
    }
}
