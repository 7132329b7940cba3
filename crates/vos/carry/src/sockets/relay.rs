//! The thread of the inherited sockets, and what its two sides have in common.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use dvs_sys::descriptor::{self, DONT_WAIT};
use dvs_sys::error::SysError;
use dvs_sys::poll::{Epoll, EventFd};
use dvs_sys::socket::{self, LOOK_ROOM};

use super::{Job, MAX_SOCKET_DATA, Makers, Parcel, Real, SocketHost, SocketNote, StandIn, Then};
use crate::core::Backlog;
use crate::engine::Engine;
use crate::messages::{CarryMessage, ProgramKey, StreamId};

/// Epoll key of the descriptor that wakes the thread; a socket's is its stream's number.
pub(super) const WAKE: u64 = 0;
/// Output that may be on its way before a running program has to wait.
pub(super) const WINDOW: u64 = 64 << 10;
/// Most output that is sent beyond that, when its program has ended: more than a socket holds.
pub(super) const MAX_REST: usize = 16 << 20;
/// After so long without news a socket is looked at, and then after twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// The longest of these pauses.
const LAST_PAUSE: Duration = Duration::from_millis(250);
/// Most jobs that are done before the sockets have their turn.
const MAX_JOBS: usize = 256;

/// A socket of ours that is watched.
pub(super) struct End {
    pub(super) fd: OwnedFd,
    /// The other node.
    pub(super) peer: u16,
    pub(super) program: ProgramKey,
    pub(super) stream: StreamId,
    /// Of the socket that programs of this node have.
    pub(super) inode: u64,
    /// When it is looked at though nothing has happened.
    due: Option<Instant>,
    pause: Duration,
    epoll: Arc<Epoll>,
    _counted: Arc<()>,
}

impl End {
    pub(super) fn new(
        fd: OwnedFd,
        (peer, program, stream): (u16, ProgramKey, StreamId),
        inode: u64,
        (epoll, count): (Arc<Epoll>, &Arc<()>),
    ) -> Result<End, SysError> {
        let events = libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLRDHUP | libc::EPOLLET;
        epoll.add(&fd, events.cast_unsigned(), stream.0)?;
        let (due, pause, _counted) = (None, FIRST_PAUSE, Arc::clone(count));
        Ok(End { fd, peer, program, stream, inode, due, pause, epoll, _counted })
    }

    /// Something has happened: the pauses begin anew. A look that is nearer is not put off, however much happens.
    pub(super) fn look_soon(&mut self, next: &mut Option<Instant>) {
        self.due = self.due.map(|due| due.min(Instant::now() + FIRST_PAUSE));
        self.pause = FIRST_PAUSE;
        self.look_later(next);
    }

    /// The next look is not needed; those after it have the shortest pause.
    pub(super) fn put_off(&mut self) {
        (self.due, self.pause) = (None, FIRST_PAUSE);
    }

    /// Has it looked at after its pause, unless it will be anyway. `next`: the first look of all.
    pub(super) fn look_later(&mut self, next: &mut Option<Instant>) {
        let due = *self.due.get_or_insert_with(|| Instant::now() + self.pause);
        *next = Some(next.map_or(due, |next| next.min(due)));
    }

    /// Whether its time has come, or nearly: those of one program wake the thread once.
    fn is_due(&mut self, now: Instant, next: &mut Option<Instant>) -> bool {
        let Some(due) = self.due else { return false };
        if due > now + self.pause / 4 {
            self.look_later(next);
            return false;
        }
        (self.due, self.pause) = (None, (self.pause * 2).min(LAST_PAUSE));
        true
    }

    /// Writes what waits, as far as there is room.
    pub(super) fn write(&self, backlog: &mut Backlog<OwnedFd>) -> Result<(), i32> {
        while let Some((bytes, passed)) = backlog.front() {
            let passed: Vec<_> = passed.iter().map(AsFd::as_fd).collect();
            match descriptor::send(self.fd.as_fd(), bytes, &passed, DONT_WAIT) {
                Ok(length) => backlog.wrote(length),
                Err(error) if error.errno == libc::EAGAIN => break,
                Err(error) if error.errno == libc::ECONNRESET => return Err(libc::EPIPE),
                Err(error) => return Err(error.errno),
            }
        }
        Ok(())
    }
}

impl Drop for End {
    fn drop(&mut self) {
        // Closing does not do it while programs have the socket.
        let _ = self.epoll.remove(&self.fd);
    }
}

/// `POLL*` of a socket, with `POLLRDHUP` and `POLLPRI`.
pub(super) fn events(fd: &OwnedFd) -> i16 {
    dvs_sys::poll::one(fd, libc::POLLRDHUP | libc::POLLPRI, Some(Duration::ZERO)).unwrap_or(0)
}

/// Fails, with the reason, where a byte waits out of band: reading would drop it without a word.
pub(super) fn in_band(fd: &OwnedFd) -> Result<(), String> {
    if events(fd) & libc::POLLPRI == 0 {
        Ok(())
    } else {
        Err("in this case a byte out of band".into())
    }
}

/// Bytes that wait in a socket. Asked before each read: one that finds nothing takes the socket's error away.
pub(super) fn waiting(fd: &OwnedFd) -> usize {
    dvs_sys::pipe::available(fd).unwrap_or(0)
}

/// Whether writing to a socket fails, which no `poll` tells.
pub(super) fn is_broken(fd: &OwnedFd) -> bool {
    socket::send_now(fd, &[]).is_err_and(|error| error.errno == libc::EPIPE)
}

/// The way to the other nodes, for notes and for descriptors.
pub(super) struct Way {
    engine: Weak<Engine>,
    pub(super) host: Arc<dyn SocketHost>,
}

impl Way {
    pub(super) fn post(&self, end: &End, note: SocketNote) {
        self.post_to(end.peer, end.stream, note);
    }

    /// Posts the note when the result is dropped.
    pub(super) fn post_later(&self, end: &End, note: SocketNote) -> Then {
        let (engine, to, stream) = (self.engine.clone(), end.peer, end.stream);
        Then::new(move || {
            engine
                .upgrade()
                .inspect(|engine| engine.post(to, CarryMessage::Socket { stream, note }));
        })
    }

    pub(super) fn double_read(&self, program: ProgramKey) {
        if let Some(engine) = self.engine.upgrade() {
            engine.locked(|state, effects| state.home_double_read(program, effects));
        }
    }

    /// Sends a program's output to pipes and terminals, so that its next message on a socket does not overtake that.
    pub(super) fn send_outputs(&self, program: ProgramKey) {
        if let Some(engine) = self.engine.upgrade() {
            engine.locked(|state, effects| state.away_pump_outputs(program, effects));
        }
    }

    fn post_to(&self, to: u16, stream: StreamId, note: SocketNote) {
        if let Some(engine) = self.engine.upgrade() {
            engine.post(to, CarryMessage::Socket { stream, note });
        }
    }

    /// Does something as a user of the container, to whom alone its tree answers. This thread cannot be one: it could
    /// not look at the processes of the others.
    fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let engine = self.engine.upgrade()?;
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("carry-passing".into());
            let work = || {
                engine.config.enter();
                work()
            };
            thread.spawn_scoped(scope, work).ok()?.join().ok()
        })
    }

    /// Reads the message that brings descriptors, with `MSG_*` flags: its length and its note; or why it cannot go.
    pub(super) fn pack(
        &self,
        end: &End,
        flags: i32,
    ) -> Result<Option<(usize, SocketNote)>, String> {
        let mut bytes = vec![0; MAX_SOCKET_DATA];
        let most = descriptor::MAX_DESCRIPTORS;
        let got = match descriptor::receive(end.fd.as_fd(), &mut bytes, most, flags | DONT_WAIT) {
            Ok(got) if got.truncated => return Err("there are too many".into()),
            Ok(got) if got.length > 0 => got,
            // Somebody else has read it.
            _ => return Ok(None),
        };
        bytes.truncate(got.length);
        let parcel = if got.descriptors.is_empty() {
            None
        } else {
            let packed = self.inside(|| match flags & libc::MSG_PEEK {
                0 => self.host.pack(end.peer, got.descriptors),
                _ => self.host.pack_peeked(end.peer, got.descriptors),
            });
            Some(Parcel(packed.ok_or("there is no thread for it")??))
        };
        Ok(Some((bytes.len(), SocketNote::Data { bytes, parcel })))
    }

    /// Puts what has come into a backlog, which may reach `limit`. False: the connection has to end.
    pub(super) fn unpack(
        &self,
        end: &End,
        (bytes, parcel): (Vec<u8>, Option<Parcel>),
        (backlog, limit): (&mut Backlog<OwnedFd>, u64),
    ) -> bool {
        let mut passed = Vec::new();
        if let Some(parcel) = parcel {
            let Some(Ok(made)) = self.inside(|| self.host.unpack(end.peer, &parcel.0)) else {
                self.post(end, SocketNote::Returned { parcel, failed: true });
                return false;
            };
            passed = made;
        }
        backlog.push(bytes, passed, limit).is_ok()
    }
}

/// What there is of one socket that programs of this node have.
#[derive(Default)]
pub(super) struct Shared {
    /// One for each placed program that has inherited it, in the order in which they are given input.
    pub(super) reals: VecDeque<StreamId>,
    /// Where it is a stand-in itself.
    pub(super) stand_in: Option<StreamId>,
    /// A pending shutdown, with the calls that wait for it.
    pub(super) shutdown: Option<Vec<Then>>,
}

/// All that the thread has.
pub(crate) struct Relay {
    pub(super) way: Way,
    pub(super) makers: Makers,
    pub(super) reals: HashMap<StreamId, Real>,
    pub(super) stand_ins: HashMap<StreamId, StandIn>,
    /// By inode number.
    pub(super) shared: HashMap<u64, Shared>,
    /// Those of them of which one part has done what others may have waited for.
    pub(super) changed: BTreeSet<u64>,
    pub(super) buffer: Vec<u8>,
    /// No socket is due before.
    pub(super) next_look: Option<Instant>,
}

impl Relay {
    /// The stream behind a program's stand-in socket with this inode number.
    pub(crate) fn stand_in_of(&self, program: ProgramKey, inode: u64) -> Option<StreamId> {
        let mut ends = self.stand_ins.values().map(|stand_in| &stand_in.end);
        ends.find(|end| (end.program, end.inode) == (program, inode)).map(|end| end.stream)
    }

    /// A duplicate of a real socket.
    pub(crate) fn real_of(&self, stream: StreamId) -> Option<OwnedFd> {
        self.reals.get(&stream)?.end.fd.try_clone().ok()
    }

    pub(super) fn new(engine: Weak<Engine>, host: Arc<dyn SocketHost>, makers: Makers) -> Relay {
        Relay {
            way: Way { engine, host },
            makers,
            reals: HashMap::new(),
            stand_ins: HashMap::new(),
            shared: HashMap::new(),
            changed: BTreeSet::new(),
            buffer: vec![0; LOOK_ROOM],
            next_look: None,
        }
    }

    pub(super) fn run(mut self, epoll: &Epoll, wake: &EventFd, jobs: &Receiver<Job>) {
        let mut events = Vec::new();
        loop {
            events.clear();
            let limit = self.next_look.map(|next| next.saturating_duration_since(Instant::now()));
            if epoll.wait(&mut events, limit).is_err() {
                return;
            }
            for event in &events {
                if event.key != WAKE {
                    self.pump_real(StreamId(event.key));
                    self.stand_in_happened(StreamId(event.key));
                    self.pump_changed();
                } else if !self.work(wake, jobs) {
                    return;
                }
            }
            if self.next_look.is_some_and(|next| next <= Instant::now()) {
                self.look();
            }
        }
    }

    /// False: the carrier has ended.
    fn work(&mut self, wake: &EventFd, jobs: &Receiver<Job>) -> bool {
        let _ = wake.clear();
        for _ in 0..MAX_JOBS {
            match jobs.try_recv() {
                Ok(job) => job(self),
                Err(error) => return error == TryRecvError::Empty,
            }
            self.pump_changed();
        }
        wake.signal().is_ok()
    }

    fn look(&mut self) {
        let (now, mut next) = (Instant::now(), None);
        let reals = self.reals.values_mut().map(|real| &mut real.end);
        let ends = reals.chain(self.stand_ins.values_mut().map(|stand_in| &mut stand_in.end));
        let due: Vec<StreamId> =
            ends.filter_map(|end| end.is_due(now, &mut next).then_some(end.stream)).collect();
        self.next_look = next;
        for stream in due {
            self.look_at_real(stream);
            self.look_at_stand_in(stream);
        }
        self.pump_changed();
    }

    /// A note of another node.
    pub(crate) fn hear(&mut self, from: u16, stream: StreamId, note: SocketNote) {
        let is_real = self.reals.get(&stream).is_some_and(|real| real.end.peer == from);
        let stands_in = self.stand_ins.get(&stream).is_some_and(|it| it.end.peer == from);
        match note {
            SocketNote::Returned { parcel, failed } => {
                self.way.host.returned(from, &parcel.0);
                if failed {
                    self.explain(stream, "it cannot be made there");
                }
            }
            note if is_real => self.real_hears(stream, note),
            note if stands_in => self.stand_in_hears(stream, note),
            SocketNote::Data { parcel: Some(parcel), .. } => {
                self.way.post_to(from, stream, SocketNote::Returned { parcel, failed: false });
            }
            _ => {}
        }
    }

    /// Tells the program here that has passed something why its connection ends.
    pub(super) fn explain(&self, stream: StreamId, why: &str) {
        let maker = |real: &Real| descriptor::peer_credentials(real.end.fd.as_fd()).ok();
        let program = match self.reals.get(&stream) {
            Some(real) => maker(real).map(|maker| maker.pid.cast_unsigned()),
            None => self.stand_ins.get(&stream).and_then(StandIn::holder),
        };
        self.way.host.refused(program.unwrap_or(0), why);
    }

    /// Moves what can be moved for all parts of the sockets that have changed. One changes again only if a part goes.
    fn pump_changed(&mut self) {
        while let Some(inode) = self.changed.pop_first() {
            let Some(shared) = self.shared.get(&inode) else { continue };
            let (reals, stand_in) = (shared.reals.clone(), shared.stand_in);
            if reals.is_empty() && stand_in.is_none() {
                self.shared.remove(&inode);
            }
            stand_in.into_iter().for_each(|stream| self.pump_stand_in(stream));
            reals.into_iter().for_each(|stream| self.pump_real(stream));
        }
    }

    /// Another node is gone: what has come from there is still written.
    pub(crate) fn node_gone(&mut self, node: u16) {
        let reals = self.reals.values().map(|real| &real.end);
        let ends = reals.chain(self.stand_ins.values().map(|stand_in| &stand_in.end));
        let gone: Vec<_> = ends.filter(|end| end.peer == node).map(|end| end.stream).collect();
        for stream in gone {
            self.hear(node, stream, SocketNote::Closed);
        }
    }
}
