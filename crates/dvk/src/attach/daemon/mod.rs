//! The daemon's side of attached processes: letting them in, and passing frames on between them, our
//! own exchange and other nodes.

pub(crate) mod relief;

use super::channel::{Channel, Input, MEMORY, Party, Side};
use super::detours::Detours;
use super::protocol::Control;
use super::watch::{self, Sleeper, Watched};
use crate::batch;
use crate::core::ends::{self, Ends};
use crate::core::exchange::{Command, SERVICE, is_passed_answer, is_watch};
use crate::core::frame::{Frame, Header, Kind, MAX_MESSAGE, Status};
use crate::core::life::{belongs, is_process, of_process};
use crate::core::relay::Relayed;
use crate::deliver::Waiter;
use crate::error::ConnectError;
use crate::ids::{Address, DcId, Lane, NodeId, Place};
use crate::node::Shared;
use crate::region::RegionAddress;
use crate::region::table::{Ended, MAX_SHARED};
use dvs_sys::descriptor::DONT_WAIT;
use dvs_sys::memory::SharedMemory;
use dvs_sys::poll::{Epoll, EventFd};
use dvs_sys::ring::{Bell, Patience};
use dvs_sys::socket::wait_writable;
use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::Duration;

/// Most processes attached to one container on one node.
pub(crate) const MAX_PROCESSES: usize = 256;
/// Most other processes that one has a ring to; with more it speaks through the daemon. All rings of
/// a process must fit into one wait of the kernel.
const MAX_DIRECT: usize = 48;
/// Bytes that may wait for a process that does not read; one with more is cut off.
const MOST_WAITING: usize = 64 << 20;
/// Frames that are taken from a process at a time.
const BURST: usize = 64;
/// Bits of epoll.
const READABLE: u32 = 1;

/// One attached process.
struct Process {
    life: u64,
    dc: DcId,
    channel: Arc<Channel>,
    sleeper: Arc<Sleeper>,
    control: UnixStream,
    /// The connection has ended, or the process was cut off.
    leaving: AtomicBool,
    /// Processes that it has a ring to.
    direct: Mutex<Vec<u64>>,
    /// Its thread has this, unless it sleeps.
    intake: Mutex<Intake>,
    /// The reader of a link would like to have it, see [`relief`].
    is_relieved: AtomicBool,
}

/// What comes from a process.
struct Intake {
    watched: [Watched; 1],
    detours: Detours,
}

/// All processes attached to this node, and the sockets where more may come.
#[derive(Default)]
pub(crate) struct Processes {
    table: RwLock<HashMap<u64, Arc<Process>>>,
    count: AtomicU32,
    /// Of those of other nodes.
    ends: Mutex<Ends>,
    gate: Mutex<Option<Arc<Gate>>>,
}

/// What one thread watches: listening sockets, and the connections of processes.
struct Gate {
    epoll: Epoll,
    stop: EventFd,
    listeners: Mutex<HashMap<u64, Arc<Listener>>>,
    next: AtomicU64,
}

struct Listener {
    socket: UnixListener,
    path: Option<PathBuf>,
    dc: DcId,
    home: NodeId,
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Key of the event that ends the gate's thread; listeners follow, lives have their first bit set.
const STOP: u64 = 0;

/// Of two processes that get a ring the one with the lower life has the first side.
pub(super) fn ring_side(other: u64, own: u64, memory: BorrowedFd<'_>) -> Option<(Channel, Input)> {
    let side = if own < other { Side::First } else { Side::Second };
    Channel::open(SharedMemory::map(memory, MEMORY).ok()?, side)
}

impl Processes {
    fn get(&self, life: u64) -> Option<Arc<Process>> {
        self.table.read().unwrap().get(&life).cloned()
    }

    pub(crate) fn is_attached(&self, life: u64) -> bool {
        self.table.read().unwrap().contains_key(&life)
    }

    fn all(&self) -> Vec<Arc<Process>> {
        self.table.read().unwrap().values().cloned().collect()
    }

    fn gate(&self, shared: &Arc<Shared>) -> std::io::Result<Arc<Gate>> {
        let mut gate = self.gate.lock().unwrap();
        if let Some(gate) = &*gate {
            return Ok(Arc::clone(gate));
        }
        let new = Arc::new(Gate {
            epoll: Epoll::new()?,
            stop: EventFd::new()?,
            listeners: Mutex::default(),
            next: AtomicU64::new(STOP + 1),
        });
        new.epoll.add(&new.stop, READABLE, STOP)?;
        *gate = Some(Arc::clone(&new));
        let watched = Arc::clone(&new);
        shared.spawn("dvk-gate", move |shared| watched.run(shared));
        Ok(new)
    }

    /// A life of a node, or of a process, is over: all attached processes hear so.
    pub(crate) fn tell_ended(&self, shared: &Arc<Shared>, node: NodeId, life: u64) {
        if !is_process(life) {
            self.ends.lock().unwrap().node_gone(node);
        }
        for process in self.all() {
            let rings =
                process.direct.lock().unwrap().extract_if(.., |other| *other == life).count();
            // A ring comes by another way than this word.
            process.tell_end(shared, (node, life), rings == 0);
        }
    }

    /// An endpoint that had moved is gone. Processes know only where it was made, and hear nothing from there.
    pub(crate) fn tell_gone(&self, shared: &Shared, of: &Address, lost_with: Option<NodeId>) {
        for process in self.all().iter().filter(|process| process.dc == of.dc) {
            let word = shared.exchange.lock().unwrap().word_of_end(of, lost_with);
            for (lane, frame) in word {
                process.send(shared, (of.node, of.incarnation), lane, frame);
            }
        }
    }

    /// Whether a process of this life of the node was attached, and is no more.
    fn has_ended(&self, node_life: u64, life: u64) -> bool {
        let next = of_process(node_life, self.count.load(Ordering::SeqCst));
        (of_process(node_life, 0)..next).contains(&life) && !self.is_attached(life)
    }

    /// A region is shared no more: who has mapped it hears so.
    pub(crate) fn region_ended(&self, ended: Option<Ended>) {
        let Some((Address { incarnation, number, .. }, region, users)) = ended else { return };
        for process in users.into_iter().filter_map(|life| self.get(life)) {
            process.tell(Control::Unmap { life: incarnation, endpoint: number, region }, None);
        }
    }

    /// A container is closed here: its processes are cut off, nobody can come any more.
    pub(crate) fn close_dc(&self, dc: DcId) {
        if let Some(gate) = &*self.gate.lock().unwrap() {
            gate.listeners.lock().unwrap().retain(|_, listener| listener.dc != dc);
        }
        for process in self.all().iter().filter(|process| process.dc == dc) {
            process.cut();
        }
    }

    pub(crate) fn close(&self) {
        if let Some(gate) = self.gate.lock().unwrap().take() {
            gate.listeners.lock().unwrap().clear();
            let _ = gate.stop.signal();
        }
        for process in self.all() {
            process.cut();
        }
    }
}

/// Takes processes at a socket; `mode` are its permissions.
pub(crate) fn listen(
    shared: &Arc<Shared>,
    (dc, home): (DcId, NodeId),
    path: &Path,
    mode: u32,
) -> Result<(), ConnectError> {
    let failed = |error| ConnectError::Socket { path: path.display().to_string(), error };
    let socket = crate::listen::bind(path).map_err(failed)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(failed)?;
    serve(shared, (dc, home), socket, Some(path.to_owned()))
}

/// Takes processes at a socket that listens; `path` is removed with it.
pub(crate) fn serve(
    shared: &Arc<Shared>,
    (dc, home): (DcId, NodeId),
    socket: UnixListener,
    path: Option<PathBuf>,
) -> Result<(), ConnectError> {
    let shown = path.as_ref().map_or_else(|| "a socket".into(), |path| path.display().to_string());
    let failed = |error| ConnectError::Socket { path: shown.clone(), error };
    socket.set_nonblocking(true).map_err(failed)?;
    if shared.is_closed() {
        return Err(ConnectError::Closed);
    }
    let gate = shared.processes.gate(shared).map_err(failed)?;
    let key = gate.next.fetch_add(1, Ordering::Relaxed);
    let listener = Arc::new(Listener { socket, path, dc, home });
    gate.listeners.lock().unwrap().insert(key, Arc::clone(&listener));
    gate.epoll.add(&listener.socket, READABLE, key).map_err(|error| failed(error.into()))
}

impl Gate {
    fn run(&self, shared: &Arc<Shared>) {
        let mut events = Vec::new();
        while !shared.is_closed() {
            events.clear();
            if self.epoll.wait(&mut events, None).is_err() {
                return;
            }
            for event in &events {
                if is_process(event.key) {
                    if let Some(process) = shared.processes.get(event.key) {
                        process.hear(shared);
                    }
                    continue;
                }
                let listener = self.listeners.lock().unwrap().get(&event.key).cloned();
                let Some(listener) = listener else { continue };
                match listener.socket.accept() {
                    Ok((socket, _)) => admit(shared, (listener.dc, listener.home), socket),
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                    Err(error) => {
                        // No descriptors left, most likely: who waits stays in the queue meanwhile.
                        shared.refuse_connection(format!("accept: {error}"));
                        std::thread::sleep(Duration::from_millis(100));
                    }
                }
            }
        }
    }
}

/// Attaches the process at the other end of a connection.
pub(crate) fn admit(shared: &Arc<Shared>, dc: (DcId, NodeId), socket: UnixStream) {
    if let Err(error) = try_admit(shared, dc, socket) {
        shared.refuse_connection(format!("process for container {}: {error}", dc.0));
    }
}

fn try_admit(
    shared: &Arc<Shared>,
    (dc, home): (DcId, NodeId),
    control: UnixStream,
) -> std::io::Result<()> {
    let processes = &shared.processes;
    if processes.all().iter().filter(|process| process.dc == dc).count() >= MAX_PROCESSES {
        return Control::Full.send(&control, None);
    }
    let gate = processes.gate(shared)?;
    let node_life = shared.config.incarnation;
    let (memory, fd) = SharedMemory::create(c"dvk", MEMORY)?;
    let ring = Channel::open(memory, Side::First).ok_or(std::io::ErrorKind::InvalidInput)?;
    // In one step, or it would count as ended in between.
    let mut table = processes.table.write().unwrap();
    let life = of_process(node_life, processes.count.fetch_add(1, Ordering::SeqCst));
    let node = shared.config.id;
    let process = Arc::new(Process::new((node, life), dc, ring, control));
    table.insert(life, Arc::clone(&process));
    drop(table);
    let welcome = Control::Welcome { node, home, node_life, life, dc };
    let begun = welcome
        .send(&process.control, Some(fd.as_fd()))
        .and_then(|()| Ok(gate.epoll.add(&process.control, READABLE, life)?));
    if begun.is_err() || shared.is_closed() {
        process.cut();
    }
    shared.spawn("dvk-process", move |shared| process.run(shared));
    begun
}

impl Process {
    fn new(
        party: Party,
        dc: DcId,
        (channel, input): (Channel, Input),
        control: UnixStream,
    ) -> Self {
        let channel = Arc::new(channel);
        let watched = [Watched::new(party, Arc::clone(&channel), input)];
        Process {
            life: party.1,
            dc,
            channel,
            sleeper: Arc::default(),
            control,
            leaving: AtomicBool::new(false),
            direct: Mutex::default(),
            intake: Mutex::new(Intake { watched, detours: Detours::default() }),
            is_relieved: AtomicBool::new(false),
        }
    }

    /// The connection has something: a question, or its end.
    fn hear(&self, shared: &Arc<Shared>) {
        match Control::receive(&self.control, DONT_WAIT) {
            Ok(Some((Control::Introduce { life }, _))) => self.introduce(shared, life),
            Ok(Some((Control::Share { endpoint, region, length }, Some(memory)))) => {
                let node = shared.config.id;
                let incarnation = self.life;
                let endpoint = Address { dc: self.dc, node, incarnation, number: endpoint };
                let place = RegionAddress { endpoint, region, offset: 0 };
                let mapped = usize::try_from(length)
                    .ok()
                    .filter(|length| *length <= MAX_SHARED)
                    .and_then(|length| SharedMemory::map(memory.as_fd(), length).ok());
                let taken = mapped
                    .is_some_and(|mapped| shared.regions.insert(&place, Arc::new(mapped), memory));
                self.tell(Control::Shared { region, taken }, None);
            }
            Ok(Some((Control::Map { life, endpoint, region, user }, _))) => {
                let of = |incarnation, number| Address {
                    dc: self.dc,
                    node: shared.config.id,
                    incarnation,
                    number,
                };
                let place = RegionAddress { endpoint: of(life, endpoint), region, offset: 0 };
                let file = shared.regions.map(&place, of(self.life, user));
                let length = file.as_ref().map_or(0, |(_, length)| *length as u64);
                self.tell(Control::Mapped { length }, file.as_ref().map(|(file, _)| file.as_fd()));
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            _ => self.cut(),
        }
    }

    /// Makes a ring to another process of the container. Both get it; who has asked first is all
    /// the same.
    fn introduce(&self, shared: &Arc<Shared>, life: u64) {
        let other = shared.processes.get(life).filter(|other| other.dc == self.dc);
        let Some(other) = other.filter(|_| life != self.life) else {
            return self.tell(Control::NoRing { life }, None);
        };
        // One thread makes all rings, so these two do not change in between.
        if self.direct.lock().unwrap().contains(&life) {
            return;
        }
        // One that is stopped must not be cut off for rings that others have wanted.
        let full = |process: &Process| {
            process.direct.lock().unwrap().len() >= MAX_DIRECT
                || !matches!(wait_writable(&process.control, 0), Ok(true))
        };
        let memory = SharedMemory::create(c"dvk", MEMORY);
        let Some((_, memory)) = memory.ok().filter(|_| !full(self) && !full(&other)) else {
            return self.tell(Control::NoRing { life }, None);
        };
        self.direct.lock().unwrap().push(life);
        other.direct.lock().unwrap().push(self.life);
        other.tell(Control::Ring { life: self.life }, Some(memory.as_fd()));
        self.tell(Control::Ring { life }, Some(memory.as_fd()));
    }

    /// One that does not read what it is told is cut off.
    fn tell(&self, message: Control, memory: Option<BorrowedFd<'_>>) {
        if message.send(&self.control, memory).is_err() {
            self.cut();
        }
    }

    /// Ends the process's attachment; its thread does the rest.
    fn cut(&self) {
        self.leaving.store(true, Ordering::SeqCst);
        let _ = self.control.shutdown(std::net::Shutdown::Both);
        self.sleeper.ring();
    }

    /// Sends it a frame; never waits for it.
    fn send(&self, shared: &Shared, from: Party, lane: Lane, frame: Frame) {
        match self.channel.send(from, lane, frame) {
            Ok(false) => {}
            Ok(true) => self.sleeper.ring(),
            Err(_) => self.cut(),
        }
        if self.channel.waiting() > MOST_WAITING && !self.leaving.load(Ordering::Relaxed) {
            self.cut();
            let reason = "an attached process does not read its messages, and was cut off";
            shared.refuse_connection(reason.into());
        }
    }

    fn tell_end(&self, shared: &Shared, (node, life): Party, is_final: bool) {
        for (lane, frame) in ends::word(life, is_final) {
            self.send(shared, (node, 0), lane, frame);
        }
    }

    fn run(&self, shared: &Arc<Shared>) {
        let mut patience = Patience::default();
        let mut intake = self.intake.lock().unwrap();
        loop {
            let Intake { watched, detours } = &mut *intake;
            // Before the last look: what it has said before its end counts.
            let leaves = self.leaving.load(Ordering::SeqCst);
            let busy = watched[0].flush() | self.take(shared, &mut watched[0], detours);
            if self.channel.is_broken() {
                shared.refuse_connection("an attached process broke the rules".into());
                self.cut();
                break;
            }
            if busy {
                continue;
            }
            if leaves {
                break;
            }
            let is_relieved = self.is_relieved.load(Ordering::Relaxed)
                && self.is_relieved.swap(false, Ordering::Relaxed);
            if is_relieved || !watch::spin(&mut patience, watched, 0, || false, &mut || {}) {
                intake = self.sleep(intake);
            }
        }
        intake.detours.settle(shared);
        drop(intake);
        shared.processes.table.write().unwrap().remove(&self.life);
        for ended in shared.regions.life_gone(shared.config.id, self.life) {
            shared.processes.region_ended(Some(ended));
        }
        shared.hosted.life_gone(shared, self.life);
        if shared.is_closed() {
            return;
        }
        shared.life_gone(shared.config.id, self.life);
        for peer in shared.all_peers() {
            if let Some(incarnation) = peer.incarnation() {
                for (lane, frame) in ends::word(self.life, true) {
                    peer.send(shared, incarnation, lane, frame);
                }
            }
        }
    }

    fn sleep<'a>(&'a self, mut intake: MutexGuard<'a, Intake>) -> MutexGuard<'a, Intake> {
        self.sleeper.reset();
        if !self.leaving.load(Ordering::SeqCst)
            && let Some(bells) = watch::lie_down(&intake.watched)
        {
            let bells: Vec<Bell> = bells.into_iter().cloned().collect();
            drop(intake);
            self.sleeper.sleep_on(&bells);
            intake = self.intake.lock().unwrap();
        }
        watch::get_up(&intake.watched, &self.sleeper);
        intake
    }

    /// Passes on what it has sent; what goes to other nodes is written together.
    fn take(&self, shared: &Arc<Shared>, watched: &mut Watched, detours: &mut Detours) -> bool {
        let _batch = batch::Open::new();
        for taken in 0..BURST {
            let (to, lane, frame) = match watched.input.next() {
                Ok(Some(next)) => next,
                Ok(None) => return taken > 0,
                Err(_) => {
                    self.channel.give_up();
                    return false;
                }
            };
            // Only to our own DVK endpoint a process gives whole messages in an envelope.
            let enveloped = frame.header.kind == Kind::Call
                && frame.header.destination == SERVICE
                && to == shared.life();
            // A frame of another container, or one that only nodes send.
            if frame.header.dc != self.dc
                || frame.body.len() > MAX_MESSAGE && !enveloped
                || frame.header.kind.is_of_nodes()
            {
                self.channel.give_up();
                return false;
            }
            // It alone waits when there is no room on its way; what it sends to us needs none.
            let place = Place { node: to.0, incarnation: to.1 };
            while to.0 != shared.config.id
                && !shared.has_room(place, lane)
                && !self.leaving.load(Ordering::Relaxed)
            {
                shared.wait_for_room(u64::MAX);
            }
            detours.before(shared, place, &frame.header);
            forward(shared, watched.party, to, lane, frame);
        }
        true
    }
}

/// Passes a process's frame to this node's exchange, which forwards it if its destination has moved.
fn deliver_here(
    shared: &Arc<Shared>,
    (node, life): Party,
    lane: Lane,
    frame: Frame,
    commands: &mut Vec<Command<Waiter>>,
) {
    let destination = crate::core::passed::destination(&frame);
    let mut exchange = shared.exchange.lock().unwrap();
    exchange.remote(node, life, lane, frame, commands);
    shared.forward_routed(exchange, destination, commands);
}

/// A frame on its way between two lives, of which one at least is that of a process.
pub(crate) fn forward(shared: &Arc<Shared>, from: Party, to: Party, lane: Lane, frame: Frame) {
    let own = (shared.config.id, shared.config.incarnation);
    if to == own {
        let mut commands = Vec::new();
        deliver_here(shared, from, lane, frame, &mut commands);
        return shared.run(commands);
    }
    if to.0 == own.0 {
        let dc = frame.header.dc;
        let process = shared.processes.get(to.1).filter(|process| process.dc == dc);
        let admitted = || shared.exchange.lock().unwrap().admits(dc, from.0);
        return match process {
            Some(process) if admitted() => process.send(shared, from, lane, frame),
            _ => follow(shared, from, to, lane, frame),
        };
    }
    let session = shared.peer(to.0).and_then(|peer| Some((peer.incarnation()?, peer)));
    match session {
        Some((life, peer)) if life == to.1 || belongs(to.1, life) => {
            let relayed = Relayed { source: from.1, destination: to.1, frame };
            peer.send(shared, life, lane, relayed.wrap());
        }
        _ if from == own && is_passed_answer(&frame) => {
            shared.unlinked(Place { node: to.0, incarnation: to.1 }, lane, frame);
        }
        _ => follow(shared, from, to, lane, frame),
    }
}

/// A frame for where its endpoint was made, and where nobody is any more. The endpoint may have moved
/// before; that nodes know, and attached processes do not.
fn follow(shared: &Arc<Shared>, from: Party, to: Party, lane: Lane, frame: Frame) {
    let Header { kind, dc, destination: number, .. } = frame.header;
    let addressed =
        matches!(kind, Kind::Post | Kind::Call | Kind::Send | Kind::Notify | Kind::Cancel);
    let endpoint = Address { dc, node: to.0, incarnation: to.1, number };
    let place = shared.exchange.lock().unwrap().place_of(&endpoint);
    if addressed && place != endpoint.birthplace() {
        forward(shared, from, (place.node, place.incarnation), lane, frame);
    } else {
        absent(shared, from, to, lane, &frame);
    }
}

/// A frame for somebody who is gone: its sender hears so, if it may wait for something or keeps something
/// for whoever is gone.
fn absent(shared: &Arc<Shared>, from: Party, to: Party, lane: Lane, frame: &Frame) {
    let own = (shared.config.id, shared.config.incarnation);
    let waits = matches!(frame.header.kind, Kind::Post | Kind::Call | Kind::Send | Kind::Notify)
        || is_watch(&frame.header);
    // A process of this node also remembers how to reach the other one.
    let is_near = from != own && from.0 == own.0 && to.0 == own.0;
    if !waits && !is_near {
        return;
    }
    let has_ended = to.0 == own.0 && shared.processes.has_ended(own.1, to.1);
    if to.0 == own.0 && !has_ended && !is_process(from.1) {
        // It is of another container, or yet to come; and a node would tell everybody of its end.
        refuse(shared, from, to, lane, &frame.header);
    } else if from == own {
        shared.life_gone(to.0, to.1);
    } else if from.0 == own.0 {
        if let Some(process) = shared.processes.get(from.1) {
            process.tell_end(shared, to, has_ended);
        }
    } else if let Some(peer) = shared.peer(from.0)
        && let Some(life) = peer.incarnation()
    {
        for (lane, frame) in ends::word(to.1, has_ended) {
            let relayed = Relayed { source: own.1, destination: from.1, frame };
            peer.send(shared, life, lane, relayed.wrap());
        }
    }
}

/// Answers for a process that it has no such endpoint.
fn refuse(shared: &Arc<Shared>, from: Party, to: Party, lane: Lane, asked: &Header) {
    let kind = if matches!(asked.kind, Kind::Call | Kind::Send) { Kind::Reply } else { Kind::Gone };
    let (source, destination) = (asked.destination, asked.source);
    let header = Header { kind, status: Status::NoEndpoint as u8, source, destination, ..*asked };
    forward(shared, to, from, lane, Frame { header, body: Vec::new() });
}

/// A frame of another node's life that concerns attached processes. The life that is over, if that
/// is what it says; the exchange knows already.
pub(crate) fn from_node(
    shared: &Arc<Shared>,
    (node, life): Party,
    lane: Lane,
    frame: Frame,
    commands: &mut Vec<Command<Waiter>>,
) -> Option<u64> {
    let own = (shared.config.id, shared.config.incarnation);
    let mut over = |word: &Header| {
        let gone = word.request;
        let known =
            belongs(gone, life) && shared.processes.ends.lock().unwrap().hear(node, lane, word);
        if known {
            shared.exchange.lock().unwrap().peer_down(node, gone, commands);
        }
        known.then_some(gone)
    };
    if frame.header.kind == Kind::Ended {
        return over(&frame.header);
    }
    let Relayed { source, destination, frame } = Relayed::unwrap(frame)?;
    if frame.header.kind == Kind::Ended {
        // Of the node itself, about one of its processes, to somebody here who sent to that.
        if source != life {
            return None;
        }
        if destination == own.1 {
            return over(&frame.header);
        }
        if let Some(process) = shared.processes.get(destination) {
            process.send(shared, (node, 0), lane, frame);
        }
        return None;
    }
    if source == life || belongs(source, life) {
        if destination == own.1 {
            deliver_here(shared, (node, source), lane, frame, commands);
        } else {
            relief::note(destination, frame.header.kind);
            forward(shared, (node, source), (own.0, destination), lane, frame);
        }
    }
    None
}
