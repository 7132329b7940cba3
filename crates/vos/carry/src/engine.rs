//! What drives the streams of one node: their descriptors, one epoll thread, and the order of posts.
//!
//! Whoever brings an event (the epoll thread, the thread that delivers a message, a caller) takes the
//! lock and does the work itself, so a message does not pay for a change of threads. All work under
//! the lock is non-blocking. What it causes (messages, callbacks, operations that may block) is
//! collected in [`Effects`] and done after the lock is released; messages go through one queue that a
//! single thread empties at a time, which keeps their order.

mod away;
mod fifos;
mod files;
mod flush;
mod foreign;
mod home;
mod loans;
mod locks;
mod offsets;
mod paused;
mod readers;
mod terminals;
mod unread;

use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use dvs_pool::{Job, Limits, Pool};
use dvs_sys::error::SysError;
use dvs_sys::pipe::{self, PAGE, PipeFlags};
use dvs_sys::poll::{Epoll, Event, EventFd};

use crate::CarrierConfig;
use crate::description::MAX_WORKERS;
use crate::messages::{
    CarryMessage, DescriptionId, DescriptionOperation, DescriptionOutcome, StreamId,
};
use crate::retained::Retained;
use crate::sockets::Sockets;
use crate::transport::{Attacher, CarryTransport};

pub use home::DrainOutcome;
pub(crate) use offsets::OpenFile;
pub use readers::MAX_READS;
pub use terminals::TerminalHost;
pub(crate) use terminals::{StandIn, carried, shown, terminal_size, window_size};

/// Most streams of one node, both directions.
pub const MAX_STREAMS: usize = 65_536;
/// Most shared descriptions kept at home.
pub const MAX_DESCRIPTIONS: usize = 65_536;
/// Most operations on shared descriptions that wait for their reply.
pub const MAX_REQUESTS: usize = 65_536;
/// Threads that close files; the number of open descriptions bounds what waits for them.
const CLOSERS: Limits = Limits::new("carry-close", 16, usize::MAX);
/// Size of the pipe that input is copied through; holds what one tee(2) gives.
const SCRATCH: usize = 1 << 20;
/// How long the end of a program's output waits for the program's own end, which mostly follows at once:
/// then both go together, and wake the other side once.
const COMPANY: Duration = Duration::from_millis(1);
/// Key of the descriptor that wakes the epoll thread.
const WAKE: u64 = 0;

const IN: u32 = libc::EPOLLIN as u32;
const OUT: u32 = libc::EPOLLOUT as u32;
const ONCE: u32 = libc::EPOLLONESHOT as u32;

/// A message to another node.
struct Post {
    to: u16,
    message: CarryMessage,
    patient: bool,
}

/// What is left to do after the lock.
#[derive(Default)]
pub(crate) struct Effects {
    posts: Vec<Post>,
    callbacks: Vec<Box<dyn FnOnce() + Send>>,
    jobs: Vec<Job>,
    closing: Vec<Job>,
}

impl Effects {
    /// An output stream begins here with `credit`. More that came before it has found nobody.
    pub(crate) fn ask_for_credit(&mut self, home: u16, stream: StreamId, credit: u64) {
        if crate::core::OutputSender::may_have_missed(credit) {
            self.post(home, CarryMessage::StreamReady { stream });
        }
    }

    fn post(&mut self, to: u16, message: CarryMessage) {
        self.posts.push(Post { to, message, patient: false });
    }

    /// Posts what may wait for the next message, for [`COMPANY`] at most.
    fn post_in_company(&mut self, to: u16, message: CarryMessage) {
        self.posts.push(Post { to, message, patient: true });
    }

    /// Drops something with regular files in it, by a worker: closing a file of the DC's tree waits
    /// for its server, whose answer may need the very thread that we are in.
    pub(crate) fn close<T: Send + 'static>(&mut self, files: T) {
        self.closing.push(Box::new(move || drop(files)));
    }
}

/// Which stream a watched descriptor belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Watched {
    Home(StreamId),
    Away(u16, StreamId),
    Reader(DescriptionId),
    Keyboard(StreamId),
}

struct Request {
    home: u16,
    reply: Reply,
}

/// Who gets the reply to a request.
enum Reply {
    /// A program here.
    Caller(SyncSender<Result<DescriptionOutcome, i32>>),
    /// A third node, whose request it answers.
    PassedOn { to: u16, request: u64 },
}

/// Everything under the lock.
pub(crate) struct State {
    epoll: Arc<Epoll>,
    /// Has the epoll thread look when it has to do something next.
    wake: Arc<EventFd>,
    watched: HashMap<u64, Watched>,
    next_key: u64,
    buffer: Vec<u8>,
    scratch: (OwnedFd, OwnedFd),
    /// Like `scratch`, with room for one buffer.
    single: (OwnedFd, OwnedFd),
    home: home::Home,
    away: away::Away,
    flushes: flush::Flushes,
    engine: Weak<Engine>,
    requests: HashMap<u64, Request>,
    stopped: bool,
}

impl State {
    /// Watches a descriptor for a stream.
    fn watch(&mut self, fd: impl AsFd, events: u32, what: Watched) -> Result<u64, SysError> {
        let key = self.next_key;
        self.epoll.add(fd, events, key)?;
        self.next_key += 1;
        self.watched.insert(key, what);
        Ok(key)
    }

    fn streams(&self) -> usize {
        self.home.streams.len() + self.home.cuts.len() + self.away.streams.len()
    }
}

#[derive(Default)]
struct Outbox {
    queue: VecDeque<Post>,
    busy: bool,
}

impl Outbox {
    /// Whether something waits, and nothing that may not.
    fn is_patient(&self) -> bool {
        !self.queue.is_empty() && self.queue.iter().all(|post| post.patient)
    }
}

/// The engine of one (node, DC).
pub(crate) struct Engine {
    pub(crate) config: CarrierConfig,
    state: Mutex<State>,
    outbox: Mutex<Outbox>,
    retained: Mutex<Retained>,
    transport: Arc<dyn CarryTransport>,
    pub(crate) attacher: Arc<dyn Attacher>,
    workers: Pool,
    closers: Pool,
    epoll: Arc<Epoll>,
    wake: Arc<EventFd>,
    next_request: AtomicU64,
    fifos: fifos::Fifos,
    terminals: terminals::Terminals,
    pub(crate) sockets: Sockets,
    this: Weak<Engine>,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Engine").field("node", &self.config.node).finish_non_exhaustive()
    }
}

impl Engine {
    /// Makes it and starts its thread.
    pub(crate) fn start(
        config: CarrierConfig,
        transport: Arc<dyn CarryTransport>,
        attacher: Arc<dyn Attacher>,
    ) -> Result<Arc<Engine>, SysError> {
        let epoll = Arc::new(Epoll::new()?);
        let wake = Arc::new(EventFd::new()?);
        epoll.add(&*wake, IN, WAKE)?;
        let scratch = pipe::pair(PipeFlags { nonblocking: true, packet: false })?;
        // A smaller one works too, in smaller steps.
        let _ = pipe::set_capacity(&scratch.1, SCRATCH);
        let single = pipe::pair(PipeFlags { nonblocking: true, packet: false })?;
        pipe::set_capacity(&single.1, PAGE)?;
        let pool = |limits| {
            let config = config.clone();
            Pool::beginning_with(limits, move || config.enter())
        };
        let (workers, closers) = (pool(Limits::waiters("carry-files", MAX_WORKERS)), pool(CLOSERS));
        let engine = Arc::new_cyclic(|this| Engine {
            state: Mutex::new(State {
                epoll: Arc::clone(&epoll),
                wake: Arc::clone(&wake),
                watched: HashMap::new(),
                next_key: WAKE + 1,
                buffer: vec![0; SCRATCH],
                scratch,
                single,
                home: home::Home::new(config.node),
                away: away::Away::default(),
                flushes: flush::Flushes::default(),
                engine: this.clone(),
                requests: HashMap::new(),
                stopped: false,
            }),
            outbox: Mutex::default(),
            retained: Mutex::default(),
            transport,
            attacher,
            workers,
            closers,
            epoll,
            wake,
            next_request: AtomicU64::new(1),
            fifos: fifos::Fifos::default(),
            terminals: terminals::Terminals::default(),
            sockets: Sockets::default(),
            this: this.clone(),
            config,
        });
        let runner = Arc::clone(&engine);
        std::thread::Builder::new().name("carry".into()).spawn(move || runner.run()).map_err(
            |error| SysError::new("clone", error.raw_os_error().unwrap_or(libc::EAGAIN)),
        )?;
        Ok(engine)
    }

    pub(crate) fn weak(&self) -> Weak<Engine> {
        self.this.clone()
    }

    fn run(&self) {
        let mut events: Vec<Event> = Vec::new();
        let mut waits = false;
        loop {
            events.clear();
            let (next, halves, poll) = {
                let state = self.lock();
                (state.home_next_look(), state.away_has_halves(), state.away_next_poll())
            };
            let company = (waits || halves).then_some(COMPANY);
            if self
                .epoll
                .wait(&mut events, next.into_iter().chain(company).chain(poll).min())
                .is_err()
            {
                // Only a broken epoll descriptor does this; without it nothing can move any more.
                self.stop();
                return;
            }
            for event in &events {
                if event.key == WAKE {
                    let _ = self.wake.clear();
                    if self.lock().stopped {
                        return;
                    }
                } else {
                    let ((), effects) =
                        self.under_lock(|state, effects| state.happened(*event, effects));
                    if !self.outbox.lock().unwrap().is_patient() {
                        self.send_queued();
                    }
                    self.perform(effects);
                }
            }
            waits = !events.is_empty() && self.outbox.lock().unwrap().is_patient();
            if events.is_empty() {
                // Nobody came.
                self.send_queued();
            }
            if halves {
                self.locked(State::away_give_up_halves);
            }
            if poll.is_some() {
                self.locked(State::away_poll_paused);
            }
            if next.is_some() {
                self.locked(State::home_look_again);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) fn retained(&self) -> MutexGuard<'_, Retained> {
        self.retained.lock().unwrap()
    }

    /// Does something under the lock, then what it caused.
    pub(crate) fn locked<T>(&self, work: impl FnOnce(&mut State, &mut Effects) -> T) -> T {
        let (result, effects) = self.under_lock(work);
        self.send_queued();
        self.perform(effects);
        result
    }

    /// Does something under the lock; what it posts is in the outbox then.
    fn under_lock<T>(&self, work: impl FnOnce(&mut State, &mut Effects) -> T) -> (T, Effects) {
        let mut effects = Effects::default();
        let mut state = self.lock();
        let result = work(&mut state, &mut effects);
        if !effects.posts.is_empty() {
            // Queued while the state is locked: so the queue has the order of the work.
            self.outbox.lock().unwrap().queue.extend(effects.posts.drain(..));
        }
        drop(state);
        (result, effects)
    }

    /// Does what work under the lock has left.
    fn perform(&self, effects: Effects) {
        for job in effects.jobs {
            // Dropping a job answers its request with EAGAIN.
            let _ = self.workers.run(job);
        }
        for job in effects.closing {
            if let Err(job) = self.closers.run(job) {
                job();
            }
        }
        for callback in effects.callbacks {
            callback();
        }
    }

    /// Empties the outbox unless another thread (or a caller further up) is doing it.
    fn send_queued(&self) {
        let mut gone = Vec::new();
        {
            let mut outbox = self.outbox.lock().unwrap();
            if outbox.busy {
                return;
            }
            outbox.busy = true;
            while let Some(Post { to, message, .. }) = outbox.queue.pop_front() {
                drop(outbox);
                if to == self.config.node {
                    // A FIFO that is written and read here.
                    self.deliver(to, message);
                } else if self.transport.post(to, message).is_err() && !gone.contains(&to) {
                    gone.push(to);
                }
                outbox = self.outbox.lock().unwrap();
            }
            outbox.busy = false;
        }
        for node in gone {
            self.node_gone(node);
        }
    }

    /// A message from another node.
    pub(crate) fn deliver(&self, from: u16, message: CarryMessage) {
        if message.check().is_err() {
            return;
        }
        self.retained().observe(&message);
        if let CarryMessage::Fifo { fifo, what } = message {
            if let Some(bridge) = self.fifos.get() {
                bridge.message(from, fifo, what);
            }
            return;
        }
        if let CarryMessage::Socket { stream, note } = message {
            return self.sockets.tell(move |relay| relay.hear(from, stream, note));
        }
        let this = self.weak();
        self.locked(|state, effects| match message {
            // See above.
            CarryMessage::Fifo { .. } | CarryMessage::Socket { .. } => {}
            CarryMessage::StreamReady { stream } => state.home_ready(from, stream, effects),
            CarryMessage::StreamData { stream, records, bytes } => {
                // Output streams are numbered by us, input streams by the sender.
                if state.home_knows_output(from, stream) {
                    state.home_data(from, stream, records, bytes, effects);
                } else if !state.cut_hears((from, stream), Some(&bytes), effects)
                    && !state.away_type(from, stream, Some(&bytes))
                {
                    state.away_data(from, stream, &bytes, effects);
                }
            }
            CarryMessage::StreamCredit { stream, total } => {
                state.away_credit(from, stream, total, effects);
            }
            CarryMessage::StreamEnd { stream } => {
                if state.home_knows_output(from, stream) {
                    state.home_end(from, stream, effects);
                } else if !state.cut_hears((from, stream), None, effects)
                    && !state.away_type(from, stream, None)
                {
                    state.away_end(from, stream, effects);
                }
            }
            CarryMessage::StreamBroken { stream, consumed } => {
                if state.home_knows_input(from, stream) {
                    state.home_broken(from, stream, consumed, effects);
                } else if !state.cut_is_acknowledged((from, stream)) {
                    state.away_broken(from, stream, effects);
                }
            }
            CarryMessage::Consumed { stream, total } => {
                state.home_consumed(from, stream, total, effects);
            }
            CarryMessage::Drained { program } => state.home_drained(from, program, effects),
            CarryMessage::TerminalChanged { stream, size, attributes } => {
                state.away_terminal_changed(from, stream, size, &attributes);
            }
            CarryMessage::TerminalSet { stream, attributes, flush } => {
                state.home_terminal_set(from, stream, attributes, flush, effects);
            }
            CarryMessage::TerminalTyped { stream, relayed } => {
                state.away_typed((from, stream), relayed, this, effects);
            }
            CarryMessage::TerminalWanted { stream, wanted, relayed: false } => {
                state.home_wanted(from, stream, wanted, effects);
            }
            CarryMessage::TerminalWanted { stream, wanted, relayed: true } => {
                state.home_wanted_further(from, stream, wanted, effects);
            }
            CarryMessage::DescriptionRequest { request, description, operation } => {
                state.home_describe(from, request, description, operation, this, effects);
            }
            CarryMessage::DescriptionCancel { request } => {
                state.home_describe_cancelled(from, request, effects);
            }
            CarryMessage::DescriptionReply { request, result } => {
                if state.requests.get(&request).is_some_and(|waiting| waiting.home == from)
                    && let Some(waiting) = state.requests.remove(&request)
                {
                    state.replied(waiting.reply, result, effects);
                }
            }
            CarryMessage::DescriptionReady { description } => {
                state.away_ready(from, description, effects);
            }
            CarryMessage::StreamRest { stream, total, capacity } => {
                state.home_rest(from, stream, (total, capacity as usize));
            }
            CarryMessage::TerminalOrder { stream, order } => {
                state.home_terminal_order(from, stream, order, effects);
            }
            CarryMessage::StreamFlush { stream, request } => {
                state.flush_requested((from, stream), request, effects);
            }
            CarryMessage::StreamFlushed { request } => state.flushed(from, request, effects),
            CarryMessage::StreamPaused { stream, is_paused } => {
                state.away_pause((from, stream), is_paused, effects);
            }
            CarryMessage::StreamRecall { stream } => state.away_recall(from, stream, effects),
            CarryMessage::StreamRecalled { stream, total } => {
                state.home_recalled(from, stream, total, effects);
            }
            CarryMessage::DescriptionMoved { program, description, position } => {
                state.home_description_moved(from, program, description, position, this, effects);
            }
            CarryMessage::DescriptionDropped { description } => {
                state.home_description_dropped(from, description, this, effects);
            }
        });
    }

    /// Another node is gone: nothing more comes from it.
    pub(crate) fn node_gone(&self, node: u16) {
        self.sockets.tell(move |relay| relay.node_gone(node));
        self.locked(|state, effects| {
            state.home_node_gone(node, effects);
            state.away_node_gone(node, effects);
            state.flushes_lose_node(node, effects);
            let gone = |waiting: &Request| waiting.home == node;
            let over = state.requests.extract_if(|_, waiting| gone(waiting));
            for reply in over.map(|(_, waiting)| waiting.reply).collect::<Vec<_>>() {
                state.replied(reply, Err(libc::EIO), effects);
            }
        });
        if let Some(bridge) = self.fifos.get() {
            bridge.node_gone(node);
        }
    }

    /// Posts a message, behind all that were caused before.
    pub(crate) fn post(&self, to: u16, message: CarryMessage) {
        self.locked(|_, effects| effects.post(to, message));
    }

    /// Posts a reply made by a worker.
    fn reply(&self, to: u16, request: u64, result: Result<DescriptionOutcome, i32>) {
        self.locked(|state, effects| {
            state.home.waiting_locks.remove(&(to, request));
            effects.post(to, CarryMessage::DescriptionReply { request, result });
        });
    }

    /// A number for one request.
    pub(crate) fn request_number(&self) -> u64 {
        self.next_request.fetch_add(1, Ordering::Relaxed)
    }

    /// A request that waits at home shall be answered now.
    pub(crate) fn cancel(&self, home: u16, request: u64) {
        self.locked(|_, effects| effects.post(home, CarryMessage::DescriptionCancel { request }));
    }

    /// Asks home for one operation; the reply comes through the channel.
    pub(crate) fn ask(
        &self,
        home: u16,
        request: u64,
        description: DescriptionId,
        operation: DescriptionOperation,
    ) -> Result<Receiver<Result<DescriptionOutcome, i32>>, i32> {
        let (sender, receiver) = sync_channel(1);
        self.locked(|state, effects| {
            if state.stopped {
                return Err(libc::EIO);
            }
            if state.requests.len() >= MAX_REQUESTS {
                return Err(libc::EAGAIN);
            }
            state.requests.insert(request, Request { home, reply: Reply::Caller(sender) });
            effects
                .post(home, CarryMessage::DescriptionRequest { request, description, operation });
            Ok(())
        })?;
        Ok(receiver)
    }

    pub(crate) fn description_dropped(&self, home: u16, description: DescriptionId) {
        self.locked(|state, effects| {
            state.away.pipes.remove(&(home, description));
            state.away.foreign.remove(&(home, description));
            if !state.stopped {
                effects.post(home, CarryMessage::DescriptionDropped { description });
            }
        });
    }

    /// Ends everything: descriptors are closed, waiters answered, the threads end.
    pub(crate) fn stop(&self) {
        self.locked(|state, effects| {
            if state.stopped {
                return;
            }
            state.stopped = true;
            state.home_stop(effects);
            state.away_stop(effects);
            state.stop_flushes(effects);
            state.watched.clear();
            state.requests.clear();
        });
        if let Some(bridge) = self.fifos.get() {
            bridge.stop();
        }
        *self.retained() = Retained::default();
        self.sockets.stop();
        self.workers.stop();
        self.closers.stop();
        let _ = self.wake.signal();
    }

    /// Streams and descriptions that are alive: (at home, away, descriptions).
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        let state = self.lock();
        let descriptions = state.home.descriptions.len() + state.home.readers.len();
        (state.home.streams.len(), state.away.streams.len(), descriptions)
    }
}

impl State {
    fn happened(&mut self, event: Event, effects: &mut Effects) {
        match self.watched.get(&event.key) {
            Some(&Watched::Home(stream)) => self.home_happened(stream, event.events, effects),
            Some(&Watched::Away(home, stream)) => self.away_pump(home, stream, effects),
            Some(&Watched::Keyboard(stream)) => self.home_typed(stream, effects),
            Some(&Watched::Reader(number)) => self.home_reader_happened(number, effects),
            // Closed meanwhile.
            None => {}
        }
    }

    /// A request has been answered.
    fn replied(
        &mut self,
        reply: Reply,
        result: Result<DescriptionOutcome, i32>,
        effects: &mut Effects,
    ) {
        match reply {
            Reply::Caller(sender) => drop(sender.try_send(result)),
            Reply::PassedOn { to, request } => {
                if self.home.passed_on.remove(&(to, request)).is_some() {
                    effects.post(to, CarryMessage::DescriptionReply { request, result });
                }
            }
        }
    }
}

/// Reads a pipe without waiting.
fn read_now(fd: &OwnedFd, buffer: &mut [u8]) -> dvs_sys::error::Result<usize> {
    match pipe::read_now(fd, buffer) {
        Err(error) if error.errno == libc::EOPNOTSUPP => {
            without_waiting(fd, libc::O_RDONLY, |fd, _| pipe::read(fd, buffer))
        }
        result => result,
    }
}

/// Writes into a pipe or terminal without waiting; as [`read_now`].
fn write_now(fd: &OwnedFd, bytes: &[u8]) -> dvs_sys::error::Result<usize> {
    match pipe::write_now(fd, bytes) {
        Err(error) if error.errno == libc::EOPNOTSUPP => {
            without_waiting(fd, libc::O_WRONLY, |fd, most| {
                pipe::write(fd, bytes.get(..most).unwrap_or(bytes))
            })
        }
        result => result,
    }
}

/// For where that cannot be asked for with the call. Mostly the descriptor is one of our own then (see `exporter::own`), but
/// a program's loses the ability with its first splice(2). `call` is told how much it may write.
fn without_waiting(
    fd: &OwnedFd,
    access: i32,
    call: impl FnOnce(&OwnedFd, usize) -> dvs_sys::error::Result<usize>,
) -> dvs_sys::error::Result<usize> {
    if dvs_sys::descriptor::status_flags(fd.as_fd())? & libc::O_NONBLOCK != 0 {
        return call(fd, usize::MAX);
    }
    if let Ok(own) = pipe::reopen(fd, access | libc::O_NONBLOCK) {
        return call(&own, usize::MAX);
    }
    // Another user's.
    match dvs_sys::poll::one(fd, libc::POLLIN | libc::POLLOUT, Some(std::time::Duration::ZERO))? {
        0 => Err(SysError::new("poll", libc::EAGAIN)),
        _ => call(fd, PAGE),
    }
}

/// Bytes that a pipe can take now at least, 0 when it is full.
fn room(fd: impl AsFd) -> Option<usize> {
    let fd = fd.as_fd();
    let events = dvs_sys::poll::one(fd, libc::POLLOUT, Some(std::time::Duration::ZERO)).ok()?;
    if events & libc::POLLERR != 0 {
        return None;
    }
    if events & libc::POLLOUT == 0 {
        return Some(0);
    }
    let capacity = pipe::capacity(fd).unwrap_or(PAGE);
    let used = pipe::available(fd).unwrap_or(capacity);
    Some(capacity.saturating_sub(used).max(PAGE))
}

/// Whether a pipe has a writer, or something in it.
pub(crate) fn is_written(reader: &OwnedFd) -> bool {
    let Ok((_reader, writer)) = pipe::pair(PipeFlags { nonblocking: true, packet: false }) else {
        return true;
    };
    // Nothing and no writer: the end. Nothing yet: EAGAIN.
    !matches!(pipe::tee(reader, &writer, 1), Ok(0))
}

/// Whether the readers of a pipe's write end are gone.
pub(crate) fn no_reader(fd: impl AsFd) -> bool {
    dvs_sys::poll::one(fd, 0, Some(std::time::Duration::ZERO))
        .is_ok_and(|events| events & libc::POLLERR != 0)
}
