//! The thread that carries the FIFO protocol through: it opens ends, starts streams and looks at
//! threads that are opening. It starts with the first FIFO that is opened.

use std::collections::{HashMap, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, Once, Weak};
use std::time::{Duration, Instant};

use super::core::{Core, Loan, World};
use super::{FifoEnd, FifoHost, FifoId, FifoMessage, FifoRefusal, Opened, Opener};
use crate::engine::{Engine, is_written};
use crate::messages::{CarryMessage, DescriptionId, FileAttributes, StreamId};

/// Most events that wait. Openings beyond it are refused; a message of a peer beyond it is lost.
const MAX_EVENTS: usize = 65_536;
/// How soon threads that are opening are looked at again after something has happened.
const SOON: Duration = Duration::from_millis(1);
/// How soon at the latest.
const LATE: Duration = Duration::from_millis(64);
/// How long an opening waits for the protocol, before the kernel lets it wait for its other end.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long writers do not notice that their reader has gone.
const LINGER: Duration = Duration::from_millis(30);

const READ: i32 = libc::O_RDONLY | libc::O_NONBLOCK;
const WRITE: i32 = libc::O_WRONLY | libc::O_NONBLOCK;
const BOTH: i32 = libc::O_RDWR | libc::O_NONBLOCK;

enum Event {
    Opens(FifoId, FifoEnd, Opener, u64),
    Message(u16, FifoId, FifoMessage),
    Over(FifoId, u16, StreamId),
    Unread(FifoId),
    Gone(u16),
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<Event>,
    running: bool,
    stopped: bool,
    last_ask: u64,
    /// Who waits, and what its FIFO looks like.
    asks: HashMap<u64, (SyncSender<Opened>, FileAttributes)>,
}

/// The FIFOs of one (node, DC).
pub(crate) struct Bridge {
    registrar: u16,
    host: Arc<dyn FifoHost>,
    engine: Weak<Engine>,
    inbox: Mutex<Inbox>,
    wake: Condvar,
    overflow: Once,
}

impl Bridge {
    pub(crate) fn new(
        registrar: u16,
        host: Arc<dyn FifoHost>,
        engine: Weak<Engine>,
    ) -> Arc<Bridge> {
        let (inbox, wake) = (Mutex::default(), Condvar::new());
        Arc::new(Bridge { registrar, host, engine, inbox, wake, overflow: Once::new() })
    }

    /// Opens an end of a FIFO in the container.
    pub(crate) fn open(&self, fifo: FifoId, end: FifoEnd, flags: i32) -> Result<OwnedFd, i32> {
        self.host.open(fifo, end, flags)
    }

    pub(crate) fn report_overflow(&self, limit: usize) {
        self.overflow.call_once(|| self.host.overflowed(limit));
    }

    /// A thread is about to open; returns when it may go on.
    pub(crate) fn opening(
        self: &Arc<Self>,
        fifo: FifoId,
        end: FifoEnd,
        opener: Opener,
        attributes: FileAttributes,
    ) -> Opened {
        let (sender, receiver) = sync_channel(1);
        let ask = {
            let mut inbox = self.inbox.lock().unwrap();
            if inbox.stopped || inbox.asks.len() >= MAX_EVENTS {
                return Err(FifoRefusal);
            }
            inbox.last_ask += 1;
            let ask = inbox.last_ask;
            inbox.asks.insert(ask, (sender, attributes));
            ask
        };
        self.push(Event::Opens(fifo, end, opener, ask));
        let answer = receiver.recv_timeout(PATIENCE).unwrap_or(Err(FifoRefusal));
        self.inbox.lock().unwrap().asks.remove(&ask);
        answer
    }

    pub(crate) fn message(self: &Arc<Self>, from: u16, fifo: FifoId, what: FifoMessage) {
        self.push(Event::Message(from, fifo, what));
    }

    pub(crate) fn node_gone(self: &Arc<Self>, node: u16) {
        // Nothing to be told of a node if no FIFO was ever used.
        if self.inbox.lock().unwrap().running {
            self.push(Event::Gone(node));
        }
    }

    pub(crate) fn stop(&self) {
        let mut inbox = self.inbox.lock().unwrap();
        inbox.stopped = true;
        inbox.events.clear();
        inbox.asks.clear();
        self.wake.notify_all();
    }

    fn push(self: &Arc<Self>, event: Event) {
        let mut inbox = self.inbox.lock().unwrap();
        // The end of a stream is never lost: their number is bounded elsewhere.
        let bounded = !matches!(event, Event::Over(..) | Event::Unread(..));
        if inbox.stopped || (bounded && inbox.events.len() >= MAX_EVENTS) {
            return;
        }
        inbox.events.push_back(event);
        if inbox.running {
            self.wake.notify_one();
            return;
        }
        let bridge = Arc::clone(self);
        let started = std::thread::Builder::new().name("carry-fifos".into()).spawn(move || {
            bridge.run();
        });
        // Without it openings wait for their time, and the next event tries again.
        inbox.running = started.is_ok();
    }

    fn run(self: &Arc<Self>) {
        if let Some(engine) = self.engine.upgrade() {
            engine.config.enter();
        }
        let mut core = Core::new(self.registrar);
        let mut doing = Doing {
            bridge: self,
            guards: HashMap::new(),
            held: HashMap::new(),
            spares: HashMap::new(),
            retained: HashMap::new(),
        };
        let mut interval = SOON;
        let (mut ticking, mut ticked) = (false, Instant::now());
        while let Some(event) = self.next(ticking.then_some(interval)) {
            // Events of one FIFO must not keep the threads of another from being looked at.
            let is_due = event.is_none() || ticked.elapsed() > LATE;
            interval = (2 * interval).min(LATE);
            if let Some(event) = event {
                doing.step(&mut core, event);
                (interval, ticking) = (SOON, true);
            }
            if is_due {
                (ticking, ticked) = (core.tick(&mut doing), Instant::now());
            }
        }
    }

    /// The next event, or nothing when the time is over; `None`: stopped.
    fn next(&self, patience: Option<Duration>) -> Option<Option<Event>> {
        let mut inbox = self.inbox.lock().unwrap();
        loop {
            if inbox.stopped {
                return None;
            }
            if let Some(event) = inbox.events.pop_front() {
                return Some(Some(event));
            }
            let Some(patience) = patience else {
                inbox = self.wake.wait(inbox).unwrap();
                continue;
            };
            let (again, result) = self.wake.wait_timeout(inbox, patience).unwrap();
            inbox = again;
            if result.timed_out() && inbox.events.is_empty() && !inbox.stopped {
                return Some(None);
            }
        }
    }
}

/// The surroundings of the core.
struct Doing<'a> {
    bridge: &'a Arc<Bridge>,
    /// Writers' ends held open so that their stream does not end.
    guards: HashMap<FifoId, OwnedFd>,
    /// Pipes held open for threads on their way into them.
    held: HashMap<(FifoId, FifoEnd), OwnedFd>,
    /// Copies of the reading ends of streams, and since when these are over.
    spares: HashMap<FifoId, (OwnedFd, Option<Instant>)>,
    /// Write descriptors of writers' ends without a stream, which keep their data after the last program closes.
    retained: HashMap<FifoId, OwnedFd>,
}

impl Doing<'_> {
    fn step(&mut self, core: &mut Core, event: Event) {
        match event {
            Event::Opens(fifo, end, opener, ask) => core.opens(self, (fifo, end), opener, ask),
            Event::Message(from, fifo, what) => core.message(self, from, fifo, what),
            Event::Over(fifo, reader, stream) => core.stream_over(self, fifo, reader, stream),
            Event::Unread(fifo) => core.advance(self, fifo),
            Event::Gone(node) => core.node_gone(self, node),
        }
    }

    fn open(&self, fifo: FifoId, end: FifoEnd, flags: i32) -> Option<OwnedFd> {
        let opened = self.bridge.host.open(fifo, end, flags);
        if let Err(errno) = opened
            && errno != libc::ENXIO
            && errno != libc::ENOENT
        {
            log::warn!("FIFO {}: {end:?} cannot be opened: errno {errno}", fifo.number);
        }
        opened.ok()
    }

    /// Keeps the data of a writers' end, if it has any, after `reader` is closed.
    fn retain(&mut self, fifo: FifoId, reader: &OwnedFd) {
        if dvs_sys::pipe::available(reader).is_ok_and(|bytes| bytes > 0) {
            self.retained.extend(self.open(fifo, FifoEnd::Writers, WRITE).map(|it| (fifo, it)));
        }
    }
}

fn is_hung_up(reader: &OwnedFd) -> bool {
    dvs_sys::poll::one(reader, 0, Some(Duration::ZERO)) != Ok(0)
}

impl World for Doing<'_> {
    fn post(&mut self, to: u16, fifo: FifoId, what: FifoMessage) {
        log::trace!("FIFO {}: to node {to}: {what:?}", fifo.number);
        let is_known = !matches!(what, FifoMessage::Peers(_)) || self.bridge.host.tracks_peers();
        if let Some(engine) = self.bridge.engine.upgrade().filter(|_| is_known) {
            engine.send(to, CarryMessage::Fifo { fifo, what });
        }
    }

    fn answer(&mut self, ask: u64, answer: Result<Option<Loan>, FifoRefusal>) {
        let asker = self.bridge.inbox.lock().unwrap().asks.remove(&ask);
        let Some(engine) = self.bridge.engine.upgrade() else { return };
        let attributes = asker.as_ref().map(|(_, attributes)| *attributes).unwrap_or_default();
        // Where the asker has given up, dropping the stand-in returns the loan.
        let answer = answer.map(|loan| loan.map(|loan| engine.stand_in_for_pipe(loan, attributes)));
        if let Some((asker, _)) = asker {
            let _ = asker.try_send(answer);
        }
    }

    fn lend(&mut self, fifo: FifoId, borrower: u16, writes: bool) -> Option<DescriptionId> {
        let end = self.open(fifo, FifoEnd::Real, if writes { BOTH } else { READ })?;
        self.bridge.engine.upgrade()?.lend_fifo(borrower, fifo, end)
    }

    fn is_opening(&mut self, opener: &Opener) -> bool {
        // As one of the container's users this thread may not look at those of the others.
        let (uid, gid) = dvs_sys::process::effective_ids();
        let _ = dvs_sys::fsids::set_thread_file_ids(uid, gid);
        let is_opening = self.bridge.host.is_opening(opener);
        self.bridge.engine.upgrade().inspect(|engine| engine.config.enter());
        is_opening
    }

    fn has_reader(&mut self, fifo: FifoId) -> bool {
        // A borrower that waits for a writer would take the look for one.
        self.bridge.engine.upgrade().is_some_and(|engine| engine.has_lent_fifo(fifo))
            || self.open(fifo, FifoEnd::Real, WRITE).is_some()
    }

    fn has_writer(&mut self, fifo: FifoId) -> bool {
        // That keeps the bytes of writers that are gone.
        if let Some((spare, _)) = self.spares.get(&fifo) {
            return !is_hung_up(spare);
        }
        let Some(reader) = self.open(fifo, FifoEnd::Writers, READ) else { return false };
        if self.retained.remove(&fifo).is_none() {
            return is_written(&reader);
        }
        let has_writer = !is_hung_up(&reader);
        self.retain(fifo, &reader);
        has_writer
    }

    fn connect(&mut self, fifo: FifoId, writer: u16) -> Option<(StreamId, u64)> {
        let real = self.open(fifo, FifoEnd::Real, WRITE)?;
        let engine = self.bridge.engine.upgrade()?;
        let bridge = Arc::clone(self.bridge);
        engine.fifo_output(writer, real, Box::new(move || bridge.push(Event::Unread(fifo))))
    }

    fn resume(&mut self, stream: StreamId) {
        if let Some(engine) = self.bridge.engine.upgrade() {
            engine.resume_fifo(stream);
        }
    }

    fn cut(&mut self, fifo: FifoId, streams: &[StreamId]) {
        if let Some(engine) = self.bridge.engine.upgrade() {
            engine.cut_fifo(streams, self.open(fifo, FifoEnd::Real, READ));
        }
    }

    fn has_unread(&mut self, fifo: FifoId) -> bool {
        self.retained.contains_key(&fifo)
            || self.bridge.engine.upgrade().is_some_and(|engine| engine.has_unread_fifo(fifo))
    }

    fn forget(&mut self, fifo: FifoId) {
        self.retained.remove(&fifo);
        if let Some(engine) = self.bridge.engine.upgrade() {
            engine.forget_fifo(fifo);
        }
    }

    fn join(&mut self, fifo: FifoId, reader: u16, stream: StreamId, credit: u64) -> bool {
        let Some(engine) = self.bridge.engine.upgrade() else { return false };
        let Some(end) = self.open(fifo, FifoEnd::Writers, READ) else { return false };
        let bridge = Arc::clone(self.bridge);
        let over = Box::new(move || bridge.push(Event::Over(fifo, reader, stream)));
        let spare = end.try_clone().ok();
        self.retained.remove(&fifo);
        let joined = engine.fifo_input((reader, stream), (fifo, end), credit, over);
        self.spares.remove(&fifo);
        self.spares.extend(spare.filter(|_| joined).map(|spare| (fifo, (spare, None))));
        joined
    }

    fn lingers(&mut self, fifo: FifoId, may: bool) -> bool {
        let since = self.spares.get_mut(&fifo).map(|it| *it.1.get_or_insert_with(Instant::now));
        let lingers = may && since.is_some_and(|since| since.elapsed() < LINGER);
        if !lingers && let Some((spare, _)) = self.spares.remove(&fifo) {
            self.retain(fifo, &spare);
        }
        lingers
    }

    fn is_read(&mut self, stream: StreamId) -> Option<bool> {
        self.bridge.engine.upgrade()?.is_fifo_read(stream)
    }

    fn flows(&mut self, reader: u16, stream: StreamId) -> bool {
        self.bridge.engine.upgrade().is_some_and(|engine| engine.pump_fifo(reader, stream))
    }

    fn sever(&mut self, reader: u16, stream: StreamId) {
        self.bridge.engine.upgrade().inspect(|engine| engine.sever_fifo(reader, stream));
    }

    fn hold(&mut self, fifo: FifoId, end: FifoEnd) {
        if !self.held.contains_key(&(fifo, end)) {
            self.held.extend(self.open(fifo, end, BOTH).map(|open| ((fifo, end), open)));
        }
        if end == FifoEnd::Writers {
            self.bridge.engine.upgrade().inspect(|engine| engine.resume_placed_writers());
        }
    }

    fn release(&mut self, fifo: FifoId, end: FifoEnd) {
        self.held.remove(&(fifo, end));
    }

    fn guard(&mut self, fifo: FifoId) {
        if !self.guards.contains_key(&fifo) {
            self.guards.extend(self.open(fifo, FifoEnd::Writers, WRITE).map(|open| (fifo, open)));
        }
    }

    fn unguard(&mut self, fifo: FifoId) {
        self.guards.remove(&fifo);
    }

    fn decline(&mut self, reader: u16, stream: StreamId) {
        if let Some(engine) = self.bridge.engine.upgrade() {
            engine.send(reader, CarryMessage::StreamEnd { stream });
        }
    }
}
