//! Unix sockets of datagrams that programs of several nodes use.
//!
//! A program may send to a name without connecting first, and the kernel looks for it on its own node alone; nobody
//! is asked. So when a program binds a name, each other node binds a *stand-in* there before the program goes on.
//! What is sent to a stand-in is carried to the socket's node and sent there once more: by the stand-in
//! that the sender's own name has on that node, so that answers find their way.
//!
//! That a socket is gone is heard from the kernel, which tells of its last closing (`inotify`); then the stand-ins
//! are closed, and who sends to them is refused as natively. One thread reads the stand-ins and delivers.

mod ending;
pub mod flow;
pub mod messages;
mod receiving;
mod sending;

use self::flow::{Incoming, Outgoing};
use self::messages::{Ask, File, Name, Note, Place, SocketId, Who, decode, encode};
use self::receiving::Waiting;
use crate::streams::{Doors, StreamTransport};
use dvs_sys::datagram::Sender;
use dvs_sys::error::SysError;
use dvs_sys::inotify::Inotify;
use dvs_sys::poll::{Epoll, EventFd};
use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Most sockets of one node that others have stand-ins for, and most stand-ins of a node.
pub const MAX_SOCKETS: usize = 4096;
/// Most requests of other nodes that are being answered.
pub const MAX_ASKED: usize = 64;
/// How long the end of a program waits for what it has sent.
const SETTLE_LIMIT: Duration = Duration::from_secs(5);
/// How long a bind keeps its folder locked for the other nodes. They may be waiting for that very lock, here and there
/// at once: to tell a watcher, or to connect to a socket in the folder.
const LOCK_LIMIT: Duration = Duration::from_millis(250);
/// Most names that are being told of at once, each by a thread; [`MAX_SOCKETS`] more wait for one.
const MAX_MAKING: usize = 16;
/// Epoll keys of the thread's own descriptors; sockets have rising numbers.
const WAKE: u64 = u64::MAX;
const CLOSINGS: u64 = u64::MAX - 1;

/// A stand-in, as a node's container makes it.
#[derive(Debug)]
pub struct Made {
    /// Where messages to the name arrive.
    pub socket: OwnedFd,
    /// For [`Ground::left`]; empty: there is none.
    pub hidden: Vec<u8>,
}

/// Whom a receiver sees a message come from.
#[derive(Debug, Clone, Copy)]
pub enum Origin<'a> {
    /// This socket, which has the sender's name here.
    Socket(BorrowedFd<'a>),
    /// A name that leads to nobody any more; empty: none.
    Name(&'a [u8]),
}

/// The container of a node.
pub trait Ground: Send + Sync {
    /// The other nodes.
    fn others(&self) -> Vec<u16>;
    /// Has programs here find a socket of another node.
    ///
    /// # Errors
    /// errno.
    fn stand_in(&self, name: &Name) -> Result<Made, i32>;
    /// A hidden name is not needed any more: the stand-in is closed, or the socket that it leads to.
    fn left(&self, hidden: &[u8]);
    /// A hidden name by which a socket of this node is reached, whatever becomes of its own.
    ///
    /// # Errors
    /// errno.
    fn door(&self, file: File) -> Result<Vec<u8>, i32>;
    /// Who sends what waits next in a socket; `sender`: as this process sees it.
    fn who(&self, sender: Sender, socket: BorrowedFd<'_>) -> Who;
    /// Sends the message that waits in a socket to a program here; `to`: its name, and whether that is a hidden one.
    /// Else it is looked at whether `who` may use it.
    ///
    /// # Errors
    /// errno.
    fn say(
        &self,
        message: BorrowedFd<'_>,
        from: Origin<'_>,
        to: (&[u8], bool),
        who: Who,
    ) -> Result<(), i32>;
    /// A socket that can be written to when the one behind a name has room.
    ///
    /// # Errors
    /// errno; `EPERM`: that one takes messages of another one only.
    fn reach(&self, to: (&[u8], bool)) -> Result<OwnedFd, i32>;
}

/// A socket of a program here.
struct Own {
    /// What tells of its end.
    watch: i32,
    inode: u64,
    /// As the program wrote it.
    written: Vec<u8>,
    /// How it is reached; empty until it has its name.
    door: Vec<u8>,
    /// Whether that is a hidden name.
    hidden: bool,
    /// Where other nodes find its name, once it has a door.
    place: Place,
    /// Something has reached it, so it has its name by now.
    reached: bool,
    since: Instant,
    incoming: Incoming<Waiting>,
    /// When it is tried again.
    again: Option<Instant>,
    /// Says when it has room, under this key.
    reach: Option<(u64, OwnedFd)>,
}

/// A stand-in for a socket of another node.
struct StandIn {
    slot: u64,
    /// What senders and receivers see.
    written: Vec<u8>,
    hidden: Vec<u8>,
    /// `None`: closed.
    socket: Mutex<Option<OwnedFd>>,
    flow: Mutex<Flow>,
}

#[derive(Default)]
struct Flow {
    outgoing: Outgoing,
    /// The round of the thread in which the queue was empty.
    emptied: u64,
}

#[derive(Default)]
struct State {
    own: HashMap<u64, Own>,
    /// Threads in the call that binds one of them.
    binding: HashMap<u32, u64>,
    /// Those of them whose file is being made, each with a number for that.
    makers: HashMap<u32, u64>,
    /// These numbers, until the file leads to its socket everywhere.
    making: BTreeSet<u64>,
    /// Tell the others of such a file, and how many threads do that.
    offers: VecDeque<Box<dyn FnOnce() + Send>>,
    offering: usize,
    stand_ins: HashMap<SocketId, Arc<StandIn>>,
    slots: HashMap<u64, Slot>,
    /// Stand-ins that may have something.
    readable: BTreeSet<SocketId>,
    /// Sockets here for which something waits.
    waiting: BTreeSet<u64>,
    /// Who waits for what has ended until now.
    ended: Vec<SyncSender<()>>,
    /// Stand-ins of lost nodes.
    over: Vec<Arc<StandIn>>,
    /// The other nodes are to be told of sockets that are gone.
    telling: bool,
}

#[derive(Clone, Copy)]
enum Slot {
    StandIn(SocketId),
    Reach(u64),
}

/// The sockets of datagrams of one node's part of a DC.
pub struct Datagrams {
    node: u16,
    transport: Arc<dyn StreamTransport>,
    doors: Arc<dyn Doors>,
    ground: Arc<dyn Ground>,
    state: Mutex<State>,
    /// A thread has made its socket's file.
    made: Condvar,
    next: AtomicU64,
    asked: AtomicUsize,
    epoll: Epoll,
    /// Tells of sockets that are closed. Each user may have few of these, so it comes with the first socket.
    closings: OnceLock<Inotify>,
    wake: EventFd,
    running: Mutex<bool>,
    stopped: AtomicBool,
}

impl std::fmt::Debug for Datagrams {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Datagrams").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Datagrams {
    /// Begins without any; `first` is above all numbers that an earlier life of this part has given.
    ///
    /// # Errors
    /// What the kernel says when it has no descriptors left.
    pub fn start(
        node: u16,
        first: u64,
        transport: Arc<dyn StreamTransport>,
        doors: Arc<dyn Doors>,
        ground: Arc<dyn Ground>,
    ) -> Result<Arc<Datagrams>, SysError> {
        let datagrams = Arc::new(Datagrams {
            node,
            transport,
            doors,
            ground,
            state: Mutex::default(),
            made: Condvar::new(),
            next: AtomicU64::new(first),
            asked: AtomicUsize::new(0),
            epoll: Epoll::new()?,
            closings: OnceLock::new(),
            wake: EventFd::new()?,
            running: Mutex::new(false),
            stopped: AtomicBool::new(false),
        });
        datagrams.epoll.add(&datagrams.wake, libc::EPOLLIN as u32, WAKE)?;
        Ok(datagrams)
    }

    /// The thread begins with the first socket.
    fn run_from_now(self: &Arc<Self>) -> Result<(), i32> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if !*running {
            if self.closings.get().is_none() {
                let closings = Inotify::new().map_err(|error| error.errno)?;
                let added = self.epoll.add(&closings, libc::EPOLLIN as u32, CLOSINGS);
                added.map_err(|error| error.errno)?;
                let _ = self.closings.set(closings);
            }
            let datagrams = Arc::clone(self);
            std::thread::Builder::new()
                .name("net-datagrams".into())
                .spawn(move || datagrams.run())
                .map_err(|error| error.raw_os_error().unwrap_or(libc::EAGAIN))?;
            *running = true;
        }
        Ok(())
    }

    /// Ends all of it, after the container.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = self.wake.signal();
        *self.state() = State::default();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Number of sockets here that others have stand-ins for, and of stand-ins here.
    #[must_use]
    pub fn count(&self) -> (usize, usize) {
        let state = self.state();
        (state.own.len(), state.stand_ins.len())
    }

    /// A program's socket, which no other node knows yet, is about to be bound to a name.
    fn begin(self: &Arc<Self>, socket: BorrowedFd<'_>, written: &[u8]) -> Result<u64, i32> {
        self.run_from_now()?;
        let mut state = self.state();
        if state.own.len() >= MAX_SOCKETS || self.stopped.load(Ordering::SeqCst) {
            return Err(libc::ENOBUFS);
        }
        // Under the lock: its end may come at once.
        let last = libc::IN_CLOSE_WRITE | libc::IN_CLOSE_NOWRITE;
        let closings = self.closings.get().ok_or(libc::ENOBUFS)?;
        let watch = closings.watch(socket, last).map_err(|error| error.errno)?;
        // It has failed to get another name.
        let known = state.own.iter().find(|(_, own)| own.watch == watch);
        if let Some(number) = known.map(|(number, _)| *number) {
            return if state.own.get(&number).is_some_and(|own| own.door.is_empty()) {
                state.own.entry(number).and_modify(|own| own.written = written.to_vec());
                Ok(number)
            } else {
                Err(libc::EALREADY)
            };
        }
        let number = self.number();
        let own = Own {
            watch,
            inode: dvs_sys::stat::fstat(socket).map_or(0, |it| it.inode),
            written: written.to_vec(),
            door: Vec::new(),
            hidden: false,
            place: Place::Own,
            reached: false,
            since: Instant::now(),
            incoming: Incoming::default(),
            again: None,
            reach: None,
        };
        state.own.insert(number, own);
        Ok(number)
    }

    /// A thread is about to bind a socket to a name in the tree; [`Datagrams::made`] follows when that exists.
    ///
    /// # Errors
    /// errno: nobody elsewhere will find it.
    pub fn binds(
        self: &Arc<Self>,
        thread: u32,
        socket: BorrowedFd<'_>,
        written: &[u8],
    ) -> Result<(), i32> {
        match self.begin(socket, written) {
            Ok(number) => {
                let mut state = self.state();
                if state.binding.len() >= MAX_SOCKETS {
                    state.binding.clear();
                }
                state.binding.insert(thread, number);
                Ok(())
            }
            // The kernel will say that it has a name.
            Err(libc::EALREADY) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// A thread makes the file of a socket. False: of none that others are to find; else [`Datagrams::made`]
    /// follows.
    #[must_use]
    pub fn makes(&self, thread: u32) -> bool {
        let mut state = self.state();
        let binds = state.binding.contains_key(&thread);
        if binds {
            let making = *state.makers.entry(thread).or_insert_with(|| self.number());
            state.making.insert(making);
        }
        binds
    }

    /// The file of the socket that a thread binds exists, or errno: it does not, or others cannot be led to it.
    /// Returns when programs everywhere find it, or after a short time; who looks at the file elsewhere waits for the
    /// rest ([`Datagrams::meet`]). `failed` is called, perhaps later, with an errno if not everybody will.
    pub fn made(
        self: &Arc<Self>,
        thread: u32,
        file: Result<File, i32>,
        failed: impl Fn(i32) + Send + 'static,
    ) {
        let mut state = self.state();
        let number = state.binding.remove(&thread).ok_or(libc::ESRCH);
        let making = state.makers.remove(&thread);
        let has_room = state.offers.len() < MAX_SOCKETS;
        let number = number.and_then(|it| if has_room { Ok(it) } else { Err(libc::ENOBUFS) });
        let datagrams = Arc::clone(self);
        let offer = move || {
            let offer = |number| match datagrams.offer(number, Place::Tree(file?), || Ok(())) {
                // It has been closed meanwhile.
                Err(libc::ESRCH) => Ok(()),
                offered => offered,
            };
            number.and_then(offer).unwrap_or_else(&failed);
            datagrams.state().making.retain(|other| Some(*other) != making);
            datagrams.made.notify_all();
        };
        if !has_room {
            drop(state);
            return offer();
        }
        state.offers.push_back(Box::new(offer));
        let one_more = state.offering < MAX_MAKING;
        state.offering += usize::from(one_more);
        drop(state);
        let (apart, datagrams) = (std::thread::Builder::new(), Arc::clone(self));
        if one_more && apart.name("net-offer".into()).spawn(move || datagrams.offer_all()).is_err()
        {
            self.offer_all();
        }
        let goes_on = |state: &mut State| making.is_some_and(|it| state.making.contains(&it));
        drop(self.made.wait_timeout_while(self.state(), LOCK_LIMIT, goes_on));
    }

    /// Is one of the threads that tell of names, until none waits.
    fn offer_all(&self) {
        let mut state = self.state();
        while let Some(offer) = state.offers.pop_front() {
            drop(state);
            offer();
            state = self.state();
        }
        state.offering = state.offering.saturating_sub(1);
    }

    /// A program has found the file of a socket: returns when that leads to the socket, if it is one of datagrams of
    /// another node. Natively the file is there a moment before as well, but only for the program that binds it.
    pub fn meet(&self) {
        let _ = self.ask(&self.ground.others(), &Ask::Names);
    }

    /// Returns when the files of sockets that exist lead to them everywhere.
    fn wait_for_names(&self) {
        let state = self.state();
        let making = state.making.clone();
        let goes_on = |state: &mut State| !state.making.is_disjoint(&making);
        drop(self.made.wait_timeout_while(state, SETTLE_LIMIT, goes_on));
    }

    /// Binds a socket by `bind` to a name that each node has for itself; programs everywhere find it then.
    ///
    /// # Errors
    /// errno: for the program, if it is `EADDRINUSE`.
    pub fn bind_own(
        self: &Arc<Self>,
        socket: BorrowedFd<'_>,
        written: &[u8],
        bind: impl Fn() -> Result<(), i32>,
    ) -> Result<(), i32> {
        let number = match self.begin(socket, written) {
            Err(libc::EALREADY) => return bind(),
            begun => begun?,
        };
        // It may be tried again for the sake of another node.
        let named = Cell::new(false);
        let bind = || {
            if !named.get() {
                bind()?;
                named.set(true);
            }
            Ok(())
        };
        let bound = self.offer(number, Place::Own, bind);
        if bound != Err(libc::EADDRINUSE) {
            return bound;
        }
        // Who had it may just have closed it, and not everybody has heard of that.
        self.tell_ends();
        self.ask(&self.ground.others(), &Ask::Ends)?;
        self.offer(number, Place::Own, bind)
    }

    /// Tells all other nodes of a name; `own` is called when it is this one's turn.
    fn offer(
        self: &Arc<Self>,
        number: u64,
        place: Place,
        own: impl Fn() -> Result<(), i32>,
    ) -> Result<(), i32> {
        let written = self.state().own.get(&number).map(|own| own.written.clone());
        let name = Name { written: written.ok_or(libc::ESRCH)?, place };
        let door = match place {
            Place::Tree(file) => self.ground.door(file)?,
            Place::Own => name.written.clone(),
        };
        let mut nodes = {
            let mut state = self.state();
            let Some(known) = state.own.get_mut(&number) else {
                drop(state);
                if place != Place::Own {
                    self.ground.left(&door);
                }
                return Err(libc::ESRCH);
            };
            known.door = door;
            known.hidden = place != Place::Own;
            known.place = place;
            // Under the lock: a node that joins hears of the name once, here or in `node_joined`.
            self.ground.others()
        };
        nodes.sort_unstable();
        // Of two nodes that want the same name at once one comes second at the first of all, and goes no further.
        let first = usize::from(nodes.first().is_some_and(|node| *node < self.node));
        let (first, others) = nodes.split_at(first);
        let ask = Ask::Bound(number, name);
        let told = self.ask(first, &ask).and_then(|()| own());
        let told = told.and_then(|()| self.ask(others, &ask));
        // It may have ended meanwhile, when not everybody had heard of it.
        if told.is_err() || !self.state().own.contains_key(&number) {
            let _ = self.ask(&nodes, &Ask::Gone(vec![number]));
            self.state().own.entry(number).and_modify(|own| own.door.clear());
        }
        told
    }

    /// Asks nodes, all at the same time.
    ///
    /// # Errors
    /// The first errno of one that is there.
    fn ask(&self, nodes: &[u16], ask: &Ask) -> Result<(), i32> {
        let ask = |node: u16| match self.transport.ask(node, encode(ask)).map(|it| decode(&it)) {
            Ok(Some(0)) | Err(_) => Ok(()),
            Ok(errno) => Err(errno.unwrap_or(libc::EPROTO)),
        };
        dvs_pool::each(nodes, |node| ask(*node)).into_iter().collect()
    }

    /// Another node's [`Ask`]; `reply` is called when it is answered, by another thread, or dropped when there is
    /// no room.
    pub fn asked(
        self: &Arc<Self>,
        from: u16,
        request: &[u8],
        reply: impl FnOnce(Vec<u8>) + Send + 'static,
    ) {
        let Some(ask) = decode::<Ask>(request) else {
            log::error!("node {from}: a request about datagrams that cannot be understood");
            return reply(encode(&libc::EPROTO));
        };
        if ask == Ask::Names && self.state().making.is_empty() {
            return reply(encode(&0_i32));
        }
        let most = match ask {
            Ask::Bound(..) => MAX_ASKED,
            // They may wait for what others want to bind.
            Ask::Names => MAX_ASKED / 2,
            // What makes room is never refused; of these each node asks one at a time, and one for each name that
            // it does not get.
            Ask::Gone(_) | Ask::Ends => usize::MAX,
        };
        if self.asked.fetch_add(1, Ordering::Relaxed) >= most {
            self.asked.fetch_sub(1, Ordering::Relaxed);
            return reply(encode(&libc::EAGAIN));
        }
        let datagrams = Arc::clone(self);
        let job = Arc::new(Mutex::new(Some((ask, reply))));
        let taken = Arc::clone(&job);
        let spawned = std::thread::Builder::new().name("net-datagram".into()).spawn(move || {
            // Sockets may hold files.
            datagrams.doors.begin_passing();
            let job = taken.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some((ask, reply)) = job {
                reply(encode(&datagrams.answer(from, ask).err().unwrap_or(0)));
            }
            datagrams.asked.fetch_sub(1, Ordering::Relaxed);
        });
        let Err(error) = spawned else { return };
        log::warn!("no thread for sockets of datagrams: {error}");
        self.asked.fetch_sub(1, Ordering::Relaxed);
        let job = job.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((ask, reply)) = job else { return };
        if let Ask::Gone(numbers) = ask {
            // The thread that runs closes them.
            let mut state = self.state();
            let ids = numbers.into_iter().map(|number| SocketId { node: from, number });
            let gone: Vec<_> = ids.filter_map(|id| state.remove(id)).collect();
            state.over.extend(gone);
            drop(state);
            let _ = self.wake.signal();
        }
        reply(encode(&libc::EAGAIN));
    }

    fn answer(self: &Arc<Self>, from: u16, ask: Ask) -> Result<(), i32> {
        match ask {
            Ask::Bound(number, name) => self.stand_in(SocketId { node: from, number }, &name),
            Ask::Gone(numbers) => {
                let take = |number| {
                    let id = SocketId { node: from, number };
                    self.state().remove(id)
                };
                numbers.into_iter().filter_map(take).for_each(|gone| self.close(&gone));
                // Who waits for it has nothing to wait for.
                let _ = self.wake.signal();
                Ok(())
            }
            Ask::Ends => {
                self.tell_ends();
                Ok(())
            }
            Ask::Names => {
                self.wait_for_names();
                Ok(())
            }
        }
    }

    fn stand_in(self: &Arc<Self>, id: SocketId, name: &Name) -> Result<(), i32> {
        if name.written.is_empty() || name.written.len() > messages::MAX_NAME {
            return Err(libc::EINVAL);
        }
        self.run_from_now()?;
        if self.count().1 >= MAX_SOCKETS {
            return Err(libc::ENOBUFS);
        }
        let Made { socket, hidden } = self.ground.stand_in(name)?;
        let slot = self.number();
        let events = libc::EPOLLIN | libc::EPOLLET;
        let added = self.epoll.add(&socket, events as u32, slot);
        let written = name.written.clone();
        let stand_in = Arc::new(StandIn {
            slot,
            written,
            hidden,
            socket: Mutex::new(Some(socket)),
            flow: Mutex::default(),
        });
        {
            let mut state = self.state();
            state.slots.insert(slot, Slot::StandIn(id));
            state.stand_ins.insert(id, Arc::clone(&stand_in));
            // What came before it was known here.
            state.readable.insert(id);
        }
        if let Err(error) = added {
            self.state().remove(id);
            self.close(&stand_in);
            return Err(error.errno);
        }
        let _ = self.wake.signal();
        Ok(())
    }

    fn close(&self, stand_in: &StandIn) {
        let socket = stand_in.socket.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(socket) = socket {
            let _ = self.epoll.remove(&socket);
            drop(socket);
            if !stand_in.hidden.is_empty() {
                self.ground.left(&stand_in.hidden);
            }
        }
    }

    /// A message of another node, in the order in which it was posted. Does not wait.
    pub fn deliver(&self, from: u16, message: &[u8]) {
        let Some(note) = decode::<Note>(message) else {
            log::error!("node {from}: a message about datagrams that cannot be understood");
            return;
        };
        let flow = |number: u64, change: &dyn Fn(&mut Outgoing) -> Result<(), flow::Broken>| {
            let id = SocketId { node: from, number };
            let mut state = self.state();
            let Some(stand_in) = state.stand_ins.get(&id).cloned() else { return };
            state.readable.insert(id);
            drop(state);
            if change(&mut stand_in.flow().outgoing).is_err() {
                log::error!("node {from}: it acknowledged a datagram that was not sent");
            }
        };
        match note {
            Note::Letter(number, letter) => self.receive(from, number, letter),
            Note::Taken(number) => flow(number, &|outgoing| outgoing.taken()),
            Note::Full(number) => flow(number, &|outgoing| {
                outgoing.heard_full();
                Ok(())
            }),
            Note::Returned(parcel) => self.doors.returned(from, &parcel.0),
        }
        let _ = self.wake.signal();
    }

    fn post(&self, node: u16, note: &Note) {
        if self.transport.post(node, encode(note)).is_err() {
            // Everybody concerned hears of a lost node.
            log::debug!("a message about datagrams to node {node} was not sent");
        }
    }

    /// Tells a node that joins of the named sockets here. `add` must make it one of [`Ground::others`].
    ///
    /// # Errors
    /// The errno with which it refused a name.
    pub fn node_joined(&self, node: u16, add: impl FnOnce()) -> Result<(), i32> {
        let state = self.state();
        add();
        let named = state.own.iter().filter(|(_, own)| !own.door.is_empty());
        let name = |own: &Own| Name { written: own.written.clone(), place: own.place };
        let names: Vec<(u64, Name)> = named.map(|(number, own)| (*number, name(own))).collect();
        drop(state);
        for (number, name) in names {
            let told = self.ask(&[node], &Ask::Bound(number, name));
            // The news of its end may have overtaken that.
            if self.state().own.get(&number).is_none_or(|own| own.door.is_empty()) {
                self.ask(&[node], &Ask::Gone(vec![number]))?;
            } else if told != Err(libc::ENOENT) && told != Err(libc::ESTALE) {
                // These two mean that its file was removed.
                told?;
            }
        }
        Ok(())
    }

    /// A node is gone: who sends to its sockets is refused.
    pub fn node_lost(&self, node: u16) {
        let mut state = self.state();
        let lost: Vec<SocketId> =
            state.stand_ins.keys().filter(|id| id.node == node).copied().collect();
        let lost: Vec<_> = lost.into_iter().filter_map(|id| state.remove(id)).collect();
        state.over.extend(lost);
        drop(state);
        let _ = self.wake.signal();
    }

    fn run(self: &Arc<Self>) {
        self.doors.begin_passing();
        let (mut events, mut endings) = (Vec::new(), Vec::new());
        for round in 1.. {
            events.clear();
            let limit = self.next_try();
            if self.epoll.wait(&mut events, limit).is_err() || self.stopped.load(Ordering::SeqCst) {
                return;
            }
            // Before it is looked what there is to be done.
            let _ = self.wake.clear();
            {
                let mut state = self.state();
                for event in &events {
                    match state.slots.get(&event.key).copied() {
                        Some(Slot::StandIn(id)) => _ = state.readable.insert(id),
                        Some(Slot::Reach(number)) => state.try_again(number),
                        None => {}
                    }
                }
            }
            let over = std::mem::take(&mut self.state().over);
            over.iter().for_each(|stand_in| self.close(stand_in));
            endings.extend(self.next_ending());
            self.deliver_waiting();
            self.read_stand_ins(round);
            self.end(&mut endings, round);
        }
    }
}

impl State {
    fn remove(&mut self, id: SocketId) -> Option<Arc<StandIn>> {
        let stand_in = self.stand_ins.remove(&id)?;
        self.slots.remove(&stand_in.slot);
        self.readable.remove(&id);
        Some(stand_in)
    }
}

impl StandIn {
    fn flow(&self) -> MutexGuard<'_, Flow> {
        self.flow.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
