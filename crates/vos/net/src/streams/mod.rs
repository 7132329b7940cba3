//! Connections carried between nodes as bytes: for what the kernel joins within one machine alone (unix
//! sockets), and for clients outside whose server runs on another node.
//!
//! On either node the daemon has one end of a connection to a program; what it reads there is posted to
//! the other node, as far as that has granted room ([`flow`]), and written to its end. Ends, halves,
//! errors and the bounds of records are kept. One thread waits for all sockets; messages are written to
//! their socket by the thread that brings them.

mod diverting;
pub mod flow;
pub mod messages;
mod opening;
mod passing;
mod sharing;

use self::flow::{Flow, MAX_RECORD, PIECE};
use self::messages::{Note, Open, Opened, Other, StreamId, Target, decode, encode};
pub use self::opening::Opening;
pub(crate) use self::opening::tcp_pair;
use self::passing::{Passing, Worker};
pub use self::sharing::SharingHost;
use self::sharing::{COPY_WINDOW, ClosedFlushes, Monitor, Sharing};
use crate::handover::{Daemon, SocketKey};
use crate::linger::Unsent;
use crate::member::Unreachable;
use crate::messages::Protocol;
use dvs_sys::error::SysError;
use dvs_sys::inet::SocketInfo;
use dvs_sys::poll::{Epoll, EventFd};
use dvs_sys::socket::{self, Ahead, Heard, LOOK_ROOM};
use std::cell::RefCell;
use std::collections::HashMap;
use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Most connections of one node's part.
pub const MAX_STREAMS: usize = 4096;
/// Most connections that are being made for other nodes.
pub const MAX_OPENING: usize = 512;
/// How long a connection that was made waits for the one who asked.
const TAKE_LIMIT: Duration = Duration::from_secs(60);
/// Epoll key that ends the thread.
const STOP: u64 = u64::MAX;
/// All that can happen to a socket, told once for each time.
const EVENTS: i32 = libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLRDHUP | libc::EPOLLET;

thread_local! {
    /// What is read goes here first: most of it is much shorter than what could come.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// How the parts of a DC reach each other.
pub trait StreamTransport: Send + Sync {
    /// Asks a node and waits for its answer.
    ///
    /// # Errors
    /// [`Unreachable`].
    fn ask(&self, node: u16, request: Vec<u8>) -> Result<Vec<u8>, Unreachable>;
    /// Tells it something, after all that was told before; does not wait.
    ///
    /// # Errors
    /// [`Unreachable`].
    fn post(&self, node: u16, message: Vec<u8>) -> Result<(), Unreachable>;
}

/// Connects to what programs of this node offer.
pub trait Doors: Send + Sync {
    /// A connection to a program, for the node `from`; may wait.
    ///
    /// # Errors
    /// errno.
    fn connect(&self, from: u16, target: &Target) -> Result<Connected, i32>;
    /// The calling thread is the one that will pack, unpack and close descriptors.
    fn begin_passing(&self) {}
    /// Writes down what descriptors that a program here passes become on the node `to`; may wait.
    ///
    /// # Errors
    /// Why one of them cannot go there, for the program that passed it.
    fn pack(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String>;
    /// As [`Doors::pack`], for a message that stays queued on this node until its receiver has read it.
    ///
    /// # Errors
    /// As [`Doors::pack`].
    fn pack_peeked(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        self.pack(to, descriptors)
    }
    /// Whether what the node `from` has packed is best unpacked now, or when a program here has received what came
    /// before; may wait.
    fn is_ready(&self, _from: u16, _content: &[u8]) -> bool {
        true
    }
    /// Makes the descriptors that the node `from` has packed, in their order; may wait.
    ///
    /// # Errors
    /// errno.
    fn unpack(&self, from: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32>;
    /// What was packed is not unpacked by the node `by`.
    fn returned(&self, by: u16, content: &[u8]);
    /// A program (its pid outside) passed a descriptor that cannot leave its node: its connection is ended, or
    /// the datagram is lost.
    fn descriptors_refused(&self, program: u32, why: &str);
    /// A datagram is about to reach the socket with this inode without its descriptors, which `errno` has prevented.
    fn descriptors_dropped(&self, _socket: u64, _errno: i32) {}
}

/// A connection to a program.
#[derive(Debug)]
pub struct Connected {
    /// Our end.
    pub socket: OwnedFd,
    /// Who is at the other end.
    pub other: Other,
    /// The same, as its pid outside; 0 if that is of no interest.
    pub program: u32,
}

#[derive(Default)]
struct State {
    flow: Flow,
    /// The socket may have something.
    readable: bool,
    /// The program's end is closed.
    hung: bool,
    /// It reads no more, and the other end has been told.
    deaf: bool,
    /// A write has met a reset of TCP, which is passed on behind what can still be read.
    reset: bool,
    /// The other end is over: so is this one when what waits is written.
    closing: bool,
    over: bool,
    /// Its socket leads out of the container.
    outward: bool,
    /// Its socket has been parked, and a socket pair takes the remaining bytes.
    is_diverted: bool,
    /// Its socket was parked before.
    is_resumed: bool,
    /// Bytes that have come for it.
    heard: u64,
    passing: Passing,
    sharing: Sharing,
    /// Where its program was passed a socket of TCP: watches that without keeping it open.
    borrower: Option<Epoll>,
}

impl State {
    /// TCP does not tell a closing from a shutdown, which is for all who have the real socket. One that was only shut down
    /// is still there, and counts as writable.
    fn borrower_has_closed(&self) -> bool {
        let mut events = Vec::new();
        self.borrower.as_ref().is_some_and(|it| it.wait(&mut events, Some(Duration::ZERO)).is_ok())
            && events.is_empty()
    }
}

struct End {
    id: StreamId,
    peer: u16,
    slot: u64,
    socket: OwnedFd,
    /// Whose socket ours is connected to.
    program: u32,
    /// `SOCK_SEQPACKET`: each message is a record.
    records: bool,
    /// Descriptors can come with its messages.
    passes: bool,
    since: Instant,
    /// That of its socket, once it was needed.
    key: OnceLock<Option<SocketKey>>,
    /// Whether it is shared and its input may exist on both nodes.
    has_copies: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct Table {
    by_id: HashMap<StreamId, Arc<End>>,
    by_slot: HashMap<u64, StreamId>,
}

/// The carried connections of one node's part of a DC.
pub struct Streams {
    node: u16,
    transport: Arc<dyn StreamTransport>,
    doors: Arc<dyn Doors>,
    table: Mutex<Table>,
    next: AtomicU64,
    opening: AtomicUsize,
    epoll: Epoll,
    stop: EventFd,
    stopped: AtomicBool,
    watched: Mutex<bool>,
    worker: Worker,
    monitor: Monitor,
    closed_flushes: ClosedFlushes,
    daemon: OnceLock<Arc<dyn Daemon>>,
}

impl std::fmt::Debug for Streams {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Streams").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Streams {
    /// Begins without any; `first` is above all numbers that an earlier life of this part has given.
    ///
    /// # Errors
    /// What the kernel says when it has no descriptors or threads left.
    pub fn start(
        node: u16,
        first: u64,
        transport: Arc<dyn StreamTransport>,
        doors: Arc<dyn Doors>,
    ) -> Result<Arc<Streams>, SysError> {
        let streams = Arc::new(Streams {
            node,
            transport,
            doors,
            table: Mutex::default(),
            next: AtomicU64::new(first),
            opening: AtomicUsize::new(0),
            epoll: Epoll::new()?,
            stop: EventFd::new()?,
            stopped: AtomicBool::new(false),
            watched: Mutex::new(false),
            worker: Worker::default(),
            monitor: Monitor::default(),
            closed_flushes: ClosedFlushes::default(),
            daemon: OnceLock::new(),
        });
        streams.epoll.add(&streams.stop, libc::EPOLLIN as u32, STOP)?;
        Ok(streams)
    }

    /// The thread that waits for all sockets begins with the first.
    fn begin_watching(self: &Arc<Self>) -> Result<(), i32> {
        let mut watched = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        if !*watched {
            let streams = Arc::clone(self);
            std::thread::Builder::new()
                .name("net-streams".into())
                .spawn(move || streams.watch())
                .map_err(|error| error.raw_os_error().unwrap_or(libc::EAGAIN))?;
            *watched = true;
        }
        Ok(())
    }

    /// Ends all connections.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = self.stop.signal();
        let table = std::mem::take(&mut *self.table());
        table.by_id.values().for_each(|end| end.cut());
        self.worker.stop();
        self.monitor.wake();
    }

    /// What programs of other nodes have sent to the outside through this one, and its host does not have yet.
    #[must_use]
    pub fn unsent(&self) -> Unsent {
        let ends: Vec<Arc<End>> = self.table().by_id.values().cloned().collect();
        let unsent = |end: &Arc<End>| {
            let state = end.state();
            (state.outward && state.flow.has_begun() && !state.flow.has_passed_end())
                .then(|| Unsent::one(state.heard, socket::unsent(&end.socket)))
        };
        ends.iter().filter_map(unsent).sum()
    }

    /// The connections whose data from this node has not all been sent to the other one.
    #[must_use]
    pub fn unforwarded(&self) -> Unsent {
        let ends: Vec<Arc<End>> = self.table().by_id.values().cloned().collect();
        let open = ends.iter().filter(|end| !end.state().flow.has_ended());
        Unsent { connections: open.count() as u64, progress: 0 }
    }

    fn new_id(&self) -> StreamId {
        StreamId { opener: self.node, number: self.next.fetch_add(1, Ordering::Relaxed) }
    }

    /// Connects to something on another node; may wait.
    ///
    /// # Errors
    /// errno; `EHOSTUNREACH` when the node is gone.
    pub fn open(self: &Arc<Self>, node: u16, target: Target) -> Result<Opening, i32> {
        let (id, outward) = (self.new_id(), matches!(target, Target::Port { .. }));
        let request = crate::messages::encode(&Open { number: id.number, target });
        let answer = self.transport.ask(node, request).map_err(|_| libc::EHOSTUNREACH)?;
        match crate::messages::decode(&answer) {
            Ok(Opened::Yes(other)) => {
                let streams = Arc::clone(self);
                Ok(Opening { streams, id, peer: node, other, outward, taken: false })
            }
            Ok(Opened::No(errno)) if errno > 0 => Err(errno),
            _ => Err(libc::EPROTO),
        }
    }

    /// Another node's request; `reply` is called when it is answered, by another thread, or dropped
    /// when there is no room.
    pub fn asked(
        self: &Arc<Self>,
        from: u16,
        request: &[u8],
        reply: impl FnOnce(Vec<u8>) + Send + 'static,
    ) {
        let refuse = |errno| crate::messages::encode(&Opened::No(errno));
        let Ok(Open { number, target }) = crate::messages::decode(request) else {
            log::error!("node {from}: a request for a connection that cannot be understood");
            return reply(refuse(libc::EPROTO));
        };
        if self.opening.fetch_add(1, Ordering::Relaxed) >= MAX_OPENING {
            self.opening.fetch_sub(1, Ordering::Relaxed);
            return reply(refuse(libc::EAGAIN));
        }
        let streams = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("net-open".into()).spawn(move || {
            let id = StreamId { opener: from, number };
            let answer = streams.connect(from, id, &target);
            streams.opening.fetch_sub(1, Ordering::Relaxed);
            reply(crate::messages::encode(&answer));
        });
        if let Err(error) = spawned {
            log::warn!("no thread for a connection: {error}");
            self.opening.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn connect(self: &Arc<Self>, from: u16, id: StreamId, target: &Target) -> Opened {
        if let Target::Divert(stream, token) = *target {
            return self.park(from, stream, token);
        }
        self.forget_unwanted(TAKE_LIMIT);
        let connected = self.doors.connect(from, target);
        let Connected { socket, other, program } = match connected {
            Ok(connected) => connected,
            Err(errno) => return Opened::No(errno),
        };
        // It speaks when the one who asked has its own end, and says so by granting room.
        match self.enter(id, from, (socket, program), State::default()) {
            Ok(end) => {
                if matches!(target, Target::Neighbour(dial) if dial.protocol == Protocol::Tcp) {
                    end.lead_outward();
                } else if matches!(target, Target::Parked(_)) {
                    end.lead_outward();
                    end.state().is_resumed = true;
                } else if matches!(target, Target::Port { .. }) {
                    // Only a probe tells a server that has closed from one that has ended its direction.
                    socket::keep_alive(&end.socket);
                }
                Opened::Yes(other)
            }
            Err(errno) => Opened::No(errno),
        }
    }

    /// Gives up what was made longer ago for somebody who never took it.
    fn forget_unwanted(&self, limit: Duration) {
        let old: Vec<Arc<End>> = {
            let table = self.table();
            let old = table.by_id.values().filter(|end| end.since.elapsed() > limit);
            old.cloned().collect()
        };
        for end in old {
            let taken = end.state().flow.has_begun();
            if !taken {
                self.remove(&end);
            }
        }
    }

    fn enter(
        self: &Arc<Self>,
        id: StreamId,
        peer: u16,
        (socket, program): (OwnedFd, u32),
        state: State,
    ) -> Result<Arc<End>, i32> {
        self.begin_watching()?;
        let SocketInfo { kind, family, .. } =
            SocketInfo::of(&socket).map_err(|error| error.errno)?;
        let (records, passes) = (kind == libc::SOCK_SEQPACKET, family == libc::AF_UNIX);
        if records {
            // A program may have raised its own limit.
            dvs_sys::datagram::make_room(&socket).map_err(|error| error.errno)?;
        }
        let state = State { readable: true, ..state };
        let slot = self.next.fetch_add(1, Ordering::Relaxed);
        let since = Instant::now();
        let end = Arc::new(End {
            id,
            peer,
            slot,
            socket,
            program,
            records,
            passes,
            since,
            key: OnceLock::new(),
            has_copies: AtomicBool::new(false),
            state: Mutex::new(state),
        });
        {
            let mut table = self.table();
            if table.by_id.len() >= MAX_STREAMS || self.stopped.load(Ordering::SeqCst) {
                return Err(libc::ENOBUFS);
            }
            if table.by_id.contains_key(&id) {
                return Err(libc::EPROTO);
            }
            table.by_id.insert(id, Arc::clone(&end));
            table.by_slot.insert(slot, id);
        }
        let watched = self.epoll.add(&end.socket, EVENTS as u32, slot).map_err(|error| error.errno);
        watched.and_then(|()| self.monitor_end(&end)).inspect_err(|_| self.remove(&end))?;
        Ok(end)
    }

    /// A message of another node, in the order in which it was posted. Does not wait.
    pub fn deliver(self: &Arc<Self>, from: u16, message: &[u8]) {
        let Some((id, note)) = decode(message) else {
            log::error!("node {from}: a message of a connection that cannot be understood");
            return;
        };
        let end = self.table().by_id.get(&id).filter(|end| end.peer == from).cloned();
        if let Note::Returned(parcel) = note {
            self.doors.returned(from, parcel.content);
            // What somebody has closed without reading is lost anywhere.
            let end = end.filter(|end| !end.state().closing);
            return end.map_or((), |end| self.explain(&end, "it cannot be made there"));
        }
        let locked = end.as_ref().map(|end| (end, end.state()));
        self.closed_flushes.observe(from, id, &note);
        let Some((end, mut state)) = locked.filter(|(_, state)| !state.over) else {
            if let Note::Passing(parcel, _) = note {
                self.post(from, encode(id, Note::Returned(parcel)));
            }
            // It has ended here; the other end may not have heard of it.
            if !matches!(note, Note::Over(_)) {
                self.post(from, encode(id, Note::Over(true)));
            }
            return;
        };
        let kept = match note {
            Note::Data(data) => self.hear(end, &mut state, data),
            Note::Passing(parcel, data) => {
                self.hear_passing(end, &mut state, (parcel, data), message)
            }
            Note::Returned(_) => Ok(()),
            Note::Sharing(note) => return self.hear_sharing(end, state, note),
            Note::Room(room) => state.flow.granted(room as usize).map_err(|_| libc::EPROTO),
            Note::End => {
                state.flow.heard_end();
                if state.sharing.is_lender() {
                    self.monitor.shut_down(&end.socket);
                }
                Ok(())
            }
            Note::Deaf => {
                socket::end_reading(&end.socket);
                Ok(())
            }
            Note::Over(false) => {
                state.flow.heard_end();
                state.closing = true;
                Ok(())
            }
            // The borrower has closed, and answers a later message. Other holders may still read.
            Note::Over(true) if state.closing && state.sharing.is_lender() => Ok(()),
            Note::Over(true) if state.flow.has_rest() => {
                // It had sent everything before, and answers what came later. What waits here is still to be read.
                state.closing = true;
                state.flow.end();
                socket::end_reading(&end.socket);
                Ok(())
            }
            Note::Over(true) => {
                state.over = true;
                Ok(())
            }
        };
        match kept {
            Ok(()) if state.over => {
                drop(state);
                socket::reset_at_close(&end.socket);
                self.remove(end);
            }
            Ok(()) => self.pump(end, state),
            Err(errno) => self.fail(end, state, errno),
        }
    }

    /// Writes what came, as far as the socket takes it.
    fn hear(&self, end: &End, state: &mut State, data: &[u8]) -> Result<(), i32> {
        let mut taken = 0;
        state.heard += data.len() as u64;
        if state.flow.next().is_none() && state.sharing.prepare_write(end) {
            let written = socket::send_now(&end.socket, &[IoSlice::new(data)]);
            match self.or_dropped(end, state, written, data.len()) {
                Ok(bytes) => {
                    taken = bytes;
                    self.grant(end, state.flow.took_at_once(bytes, data.len()));
                    if taken >= data.len() {
                        return Ok(());
                    }
                }
                Err(error) if error.errno == libc::EAGAIN => {}
                Err(error) => return Err(error.errno),
            }
        }
        state.flow.heard(data.to_vec(), taken).map_err(|_| libc::EPROTO)
    }

    /// Counts so many bytes as written if the program reads no more. What it has written, or still
    /// writes, must arrive nevertheless.
    fn or_dropped(
        &self,
        end: &End,
        state: &mut State,
        written: Result<usize, SysError>,
        length: usize,
    ) -> Result<usize, SysError> {
        if let Ok(length) = written {
            self.note_written(end, state, length);
        }
        let refused =
            matches!(written, Err(SysError { errno: libc::EPIPE | libc::ECONNRESET, .. }));
        if !refused || state.flow.has_ended() {
            return written;
        }
        if !end.passes {
            (state.reset, state.readable) = (true, true);
            return Ok(length);
        }
        // A closing is told after its last bytes. It shuts nothing down: a socket that was lent can have other holders.
        // But without room that would never be, if the other program only writes.
        let is_told_later =
            state.flow.room() > 0 && !state.sharing.is_lender() && socket::is_hung_up(&end.socket);
        if !is_told_later && !std::mem::replace(&mut state.deaf, true) {
            self.post(end.peer, encode(end.id, Note::Deaf));
        }
        Ok(length)
    }

    fn grant(&self, end: &End, room: Option<usize>) {
        if let Some(room) = room {
            let room = u32::try_from(room).unwrap_or(u32::MAX);
            self.post(end.peer, encode(end.id, Note::Room(room)));
        }
    }

    fn post(&self, node: u16, message: Vec<u8>) {
        if self.transport.post(node, message).is_err() {
            // Everybody concerned hears of a lost node.
            log::debug!("a message of a connection to node {node} was not sent");
        }
    }

    /// Moves what can be moved, in both directions.
    fn pump<'a>(self: &Arc<Self>, end: &'a Arc<End>, mut state: MutexGuard<'a, State>) {
        if state.over {
            return;
        }
        self.pump_borrower(end, &mut state);
        while let Some(piece) = state.flow.next().filter(|_| state.sharing.prepare_write(end)) {
            let written = if state.flow.next_passes() == 0 {
                let (written, length) =
                    (socket::send_now(&end.socket, &[IoSlice::new(piece)]), piece.len());
                self.or_dropped(end, &mut state, written, length)
            } else {
                let Some(written) = self.write_passing(end, &mut state) else { break };
                written
            };
            match written {
                Ok(bytes) => {
                    let room = state.flow.took(bytes);
                    self.grant(end, room);
                }
                Err(error) if error.errno == libc::EAGAIN => break,
                Err(error) => return self.fail(end, state, error.errno),
            }
        }
        if state.flow.pass_end() {
            socket::finish_at_close(&end.socket);
            if state.sharing.is_lender() {
                self.monitor.wake();
            } else if !state.closing {
                socket::end_writing(&end.socket);
            }
        }
        self.answer_flushes(end, &mut state);
        if state.closing && !state.flow.has_rest() {
            state.over = true;
            drop(state);
            return self.remove(end);
        }
        let may_read = match self.copy_input(end, &mut state) {
            Ok(may_read) => may_read,
            Err(errno) => return self.fail(end, state, errno),
        };
        while may_read && state.readable && state.passing.may_read() && state.flow.room() > 0 {
            let received = match self.receive(end, &mut state) {
                Ok(Some(received)) => received,
                Ok(None) => break,
                Err(errno) => return self.fail(end, state, errno),
            };
            state = self.synchronize_before_sending(end, state);
            if state.over {
                return;
            }
            match self.forward(end, &mut state, received) {
                Ok(true) => {}
                Ok(false) => break,
                Err(errno) => return self.fail(end, state, errno),
            }
        }
        if state.reset && state.passing.may_read() {
            return self.fail(end, state, libc::ECONNRESET);
        }
        // It had ended its direction, so that reading does not tell of the closing.
        let has_closed = state.hung && state.flow.has_ended() && !state.closing;
        if has_closed && !state.flow.is_over() {
            self.post(end.peer, encode(end.id, Note::Over(false)));
        }
        if has_closed || state.flow.is_over() {
            state.over = true;
            drop(state);
            self.remove(end);
        }
    }

    /// Reads once, and returns the result with its message. `None`: there is nothing more for now.
    fn receive(
        self: &Arc<Self>,
        end: &Arc<End>,
        state: &mut State,
    ) -> Result<Option<(Heard, Vec<u8>)>, i32> {
        let most = if end.records { MAX_RECORD } else { state.flow.room().min(PIECE) };
        let read = BUFFER.with_borrow_mut(|buffer| {
            if buffer.len() < most.max(LOOK_ROOM) {
                buffer.resize(most.max(LOOK_ROOM), 0);
            }
            let length = match end.passes {
                true => match socket::look_ahead(&end.socket, buffer, end.records)? {
                    Ahead::Plain(length) => length.min(most),
                    Ahead::Descriptors => return Ok(None),
                },
                false => most,
            };
            let buffer = buffer.get_mut(..length).unwrap_or_default();
            let read = socket::receive_now(&end.socket, buffer)?;
            let data = buffer.get(..read.length).unwrap_or_default();
            Ok(Some((read, encode(end.id, Note::Data(data)))))
        });
        match read {
            Ok(Some(read)) => Ok(Some(read)),
            Ok(None) => self.take_later(end, state).map(|()| None),
            Err(SysError { errno: libc::EAGAIN, .. }) => {
                state.readable = false;
                Ok(None)
            }
            // It has closed without reading everything. That is told once, and before its last records.
            Err(SysError { errno: libc::ECONNRESET, .. }) if end.passes => self.receive(end, state),
            Err(error) => Err(error.errno),
        }
    }

    /// Sends what was received. False: there is nothing more for now.
    fn forward(
        self: &Arc<Self>,
        end: &Arc<End>,
        state: &mut State,
        (read, message): (Heard, Vec<u8>),
    ) -> Result<bool, i32> {
        if read.descriptors {
            self.explain(end, "another process reads from the same socket");
            return Err(libc::EOPNOTSUPP);
        }
        if read.cut {
            return Err(libc::EMSGSIZE);
        }
        if read.length == 0 && state.reset {
            return Ok(false);
        }
        if read.length == 0 && (!end.records || socket::is_at_end(&end.socket)) {
            state.flow.end();
            // With its end closed the program hears nothing any more either.
            let closed =
                state.hung || socket::is_hung_up(&end.socket) || state.borrower_has_closed();
            if !closed || state.sharing.was_shut_down() {
                self.post(end.peer, encode(end.id, Note::End));
            }
            if closed {
                self.post(end.peer, encode(end.id, Note::Over(false)));
                state.flow.heard_end();
                state.closing = true;
                state.over = true;
                self.remove(end);
            }
            return Ok(false);
        }
        state.flow.sent(read.length, 0);
        // Nothing may follow a gap.
        self.transport.post(end.peer, message).map_err(|_| libc::EHOSTUNREACH)?;
        Ok(true)
    }

    /// One end has failed: so does the other.
    fn fail(&self, end: &End, mut state: MutexGuard<'_, State>, errno: i32) {
        log::debug!("connection {:?}: {}", end.id, std::io::Error::from_raw_os_error(errno));
        state.over = true;
        drop(state);
        self.post(end.peer, encode(end.id, Note::Over(true)));
        socket::reset_at_close(&end.socket);
        self.remove(end);
    }

    fn remove(&self, end: &End) {
        let mut table = self.table();
        table.by_slot.remove(&end.slot);
        let gone = table.by_id.get(&end.id).is_some_and(|known| known.slot == end.slot);
        let gone = if gone { table.by_id.remove(&end.id) } else { None };
        drop(table);
        let _ = self.epoll.remove(&end.socket);
        drop(gone);
    }

    /// A node is gone: connections to it end.
    pub fn node_lost(&self, node: u16) {
        self.closed_flushes.node_lost(node);
        let ends: Vec<Arc<End>> =
            self.table().by_id.values().filter(|end| end.peer == node).cloned().collect();
        for end in ends {
            end.cut();
            self.remove(&end);
        }
    }

    fn watch(self: &Arc<Self>) {
        let mut events = Vec::new();
        while !self.stopped.load(Ordering::SeqCst) {
            events.clear();
            if self.epoll.wait(&mut events, None).is_err() {
                return;
            }
            for event in events.iter().filter(|event| event.key != STOP) {
                let end = {
                    let table = self.table();
                    let id = table.by_slot.get(&event.key);
                    id.and_then(|id| table.by_id.get(id)).cloned()
                };
                let Some(end) = end else { continue };
                let mut state = end.state();
                let happened = |bits: i32| event.events & bits as u32 != 0;
                state.hung |= happened(libc::EPOLLHUP);
                state.readable |=
                    happened(libc::EPOLLIN | libc::EPOLLRDHUP | libc::EPOLLHUP | libc::EPOLLERR);
                self.pump(&end, state);
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Number of connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.table().by_id.len()
    }
}

impl End {
    /// Nothing comes any more: unless its socket has all, that will be reset.
    fn cut(&self) {
        let mut state = self.state();
        state.over = true;
        if !state.flow.has_passed_end() {
            socket::reset_at_close(&self.socket);
        }
    }

    fn lead_outward(&self) {
        self.state().outward = true;
        socket::keep_alive(&self.socket);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
