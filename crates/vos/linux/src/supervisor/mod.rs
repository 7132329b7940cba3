//! The edge of the personality: threads that receive trapped calls, convert callers, start and end
//! programs, and carry out what the pure cores decide.
//!
//! One thread at a time waits for trapped calls (the kernel would wake all that wait). It answers at
//! once what can be answered at once; when a call needs more, it hands the waiting on to another
//! thread and carries that call through itself, because ptrace wants one thread from seizing to
//! detaching. The number of threads is bounded; when all are busy, calls wait in the kernel.

pub(crate) mod abstract_names;
pub(crate) mod background;
pub(crate) mod binaries;
pub(crate) mod bodies;
pub(crate) mod convert;
pub(crate) mod cpus;
pub(crate) mod delivery;
pub(crate) mod exec;
pub(crate) mod family;
pub(crate) mod folder_locks;
mod futexes;
pub(crate) mod ghosts;
pub(crate) mod groups;
pub(crate) mod identity;
mod init;
pub(crate) mod interruption;
pub(crate) mod lasting;
pub(crate) mod loss;
pub(crate) mod objects;
pub(crate) mod openings;
mod own_signals;
mod passed_files;
pub(crate) mod peers;
pub(crate) mod pids;
pub(crate) mod programs;
pub(crate) mod ranks;
pub(crate) mod reception;
pub(crate) mod renames;
mod retry;
pub(crate) mod seeks;
pub(crate) mod settings;
pub(crate) mod shared;
mod shared_sockets;
pub(crate) mod signals;
pub(crate) mod sockets;
mod standpoint;
pub(crate) mod stopwatch;
mod syncing;
mod terminals;
pub(crate) mod unix;
pub(crate) mod usage;
pub(crate) mod watchers;
pub(crate) mod write_calls;

use crate::core::Placement;
use crate::core::away::{Away, Key};
use crate::core::holds::Holds;
use crate::core::home::{Command, Event, Home};
use crate::core::sharing::Sharing;
use crate::core::usage::Accounts;
use crate::files::Files;
use crate::image::Baseline;
use crate::messages::{Note, encode};
use crate::ports::{Carry, Connections, Launch, Peers};
use crate::statistics::{Counters, Statistics};
use dvs_carry::ProgramKey;
use dvs_pm::messages::Load;
use dvs_pm::placement::Policy;
use dvs_pool::{Limits, Pool};
use dvs_sys::error::SysError;
use dvs_sys::pid_namespace::PidNamespace;
use dvs_sys::poll::Epoll;
use dvs_sys::seccomp::Listener;
use lasting::LastingCalls;
use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// Most threads that serve requests of other nodes and deliver signals.
const MAX_SERVERS: usize = 32;
/// Most requests of other nodes that wait.
const MAX_REQUESTS: usize = 4096;
/// How long another node may take for an answer that no guess can replace: longer than it can be silent without
/// being given up.
pub(crate) const DEADLINE: Duration = Duration::from_secs(40);
/// How often unanswered messages are repeated, while there are any.
const TICK: Duration = Duration::from_millis(500);
/// Epoll key that ends the watcher.
const STOP_KEY: u64 = u64::MAX;
/// Epoll key of the first trapped call.
const CALLS_KEY: u64 = u64::MAX - 1;

/// Settings of one node's part of one DC.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub node: u16,
    /// Above every placement number that an earlier life of this node gave.
    pub first_placement: u64,
    /// Where programs go.
    pub policy: Policy,
    /// The container's cookie in the upper half of `execveat`'s flags.
    pub exec_cookie: u32,
    /// Programs make trapped calls all the time. Else nobody waits for these before the first.
    pub traps: bool,
}

/// Everything that a personality works with.
pub struct Parts {
    /// The container's listener.
    pub listener: Listener,
    /// Pid 1 of the container, outside.
    pub init: u32,
    /// Starts programs in the container.
    pub launcher: Arc<dyn Launch>,
    /// Carries descriptors.
    pub carry: Arc<dyn Carry>,
    /// The other nodes.
    pub peers: Arc<dyn Peers>,
    /// The file tree.
    pub files: Arc<dyn Files>,
    /// The network over the DC's nodes, if it has one.
    pub network: Option<Arc<dyn dvs_net::Sockets>>,
    /// Unix sockets of other nodes, if there are any.
    pub connections: Option<Arc<dyn Connections>>,
}

/// The linux personality of one (node, DC).
pub struct Personality {
    pub(crate) config: Config,
    pub(crate) listener: Listener,
    pub(crate) launcher: Arc<dyn Launch>,
    pub(crate) carry: Arc<dyn Carry>,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) files: Arc<dyn Files>,
    pub(crate) network: Option<Arc<dyn dvs_net::Sockets>>,
    pub(crate) connections: Option<Arc<dyn Connections>>,
    pub(crate) offers: Mutex<unix::Offers>,
    /// Whether all other nodes know that names of sockets are on this one.
    sockets_told: Mutex<bool>,
    claims: abstract_names::Claims,
    last_caller: sockets::LastCaller,
    marks: sockets::Marks,
    pages_taken: futexes::PagesTaken,
    /// The container's pid namespace. An ordinary user's daemon may not look at pid 1, so it is learnt
    /// from the first program.
    namespace: OnceLock<PidNamespace>,
    pub(crate) init: u32,
    shared_init: OnceLock<init::Init>,
    /// The ghost's binary.
    pub(crate) ghost: OwnedFd,
    baseline: OnceLock<Baseline>,
    pub(crate) home: Mutex<Home>,
    pub(crate) away: Mutex<Away>,
    pub(crate) holds: Mutex<Holds>,
    pub(crate) awaited: delivery::Awaited,
    returning: own_signals::Returning,
    pub(crate) accounts: Mutex<Accounts>,
    pub(crate) line: Mutex<Option<usage::Line>>,
    /// The `time` programs that are traced, by their pids outside.
    pub(crate) stopwatches: Mutex<HashSet<u32>>,
    pub(crate) ghosts: Mutex<ghosts::Ghosts>,
    pub(crate) bodies: Mutex<bodies::Bodies>,
    /// Locked after `ghosts` and `bodies`.
    pub(crate) branches: Mutex<groups::Branches>,
    pub(crate) programs: Mutex<programs::Programs>,
    pub(crate) placement: Mutex<dvs_pm::placement::Placement>,
    ranks: OnceLock<ranks::Ranks>,
    retries: OnceLock<retry::Retries>,
    /// Set if no program is placed, because the container has a writable tmpfs.
    has_tmpfs: OnceLock<()>,
    make_unseekable: OnceLock<passed_files::MakeUnseekable>,
    pub(crate) blocks: Mutex<dvs_pm::blocks::PidBlocks>,
    /// With `blocks`: a block is leased, or the personality stops.
    blocks_changed: Condvar,
    pub(crate) sharing: Mutex<Sharing>,
    /// A program of this node has used a file in `/dev/shm`.
    uses_dev_shm: AtomicBool,
    pub(crate) objects: Mutex<objects::Objects>,
    pub(crate) pinned: Mutex<shared::Pinned>,
    pub(crate) watchers: watchers::Watchers,
    pub(crate) view: crate::view::View,
    pub(crate) counters: Counters,
    pub(crate) migrations: crate::migration::Migrations,
    pub(crate) balancing: crate::balancer::Balancing,
    pub(crate) watcher: Epoll,
    wake: dvs_sys::poll::EventFd,
    pub(crate) reception: reception::Reception,
    /// What makes trapped calls outlive this process, if they are to.
    lasting: Option<Mutex<LastingCalls>>,
    pub(crate) pool: Pool,
    /// One thread: signals of one sender arrive in their order.
    pub(crate) deliveries: Pool,
    /// One thread: ends of placed programs that others must be told something before.
    pub(crate) endings: Pool,
    /// One thread, which looks at directories that others have renamed.
    renames: Pool,
    /// Threads that take the locks of directories, and how many of them wait.
    lockers: Pool,
    waiting_for_folders: AtomicUsize,
    /// Threads that wait for room in the queues of unix sockets of other nodes.
    queuers: Pool,
    /// See [`crate::ports::Connecting::joining`].
    pub(crate) joining: Mutex<()>,
    ticking: Mutex<bool>,
    tick_wanted: Condvar,
    stopped: AtomicBool,
    started: Instant,
}

impl Personality {
    /// Takes over a container: its trapped calls are answered from now on.
    ///
    /// # Errors
    /// What the kernel says when it has no descriptors or threads left, or the container is gone.
    pub fn start(config: Config, parts: Parts) -> Result<Arc<Personality>, SysError> {
        Self::start_with(config, parts, None)
    }

    /// The same for a container of one node that is to outlive this process; the calls that a predecessor
    /// has left go on.
    ///
    /// # Errors
    /// As [`Personality::start`].
    pub fn start_lasting(
        config: Config,
        parts: Parts,
        mut calls: LastingCalls,
    ) -> Result<Arc<Personality>, SysError> {
        calls.proceed_with_left(&parts.listener, &*parts.files);
        Self::start_with(config, parts, Some(Mutex::new(calls)))
    }

    fn start_with(
        config: Config,
        parts: Parts,
        lasting: Option<Mutex<LastingCalls>>,
    ) -> Result<Arc<Personality>, SysError> {
        // Without it (before Linux 6.6) everything works, ten times slower.
        let _ = parts.listener.set_sync_wake_up();
        let watcher = Epoll::new()?;
        let wake = dvs_sys::poll::EventFd::new()?;
        watcher.add(&wake, libc::EPOLLIN as u32, STOP_KEY)?;
        let placement = dvs_pm::placement::Placement::new(config.node, config.policy);
        let personality = Arc::new(Personality {
            namespace: OnceLock::new(),
            ghost: dvs_sys::ghost::sealed()?,
            home: Mutex::new(Home::new(config.first_placement)),
            sharing: Mutex::new(Sharing::new(config.node)),
            config,
            listener: parts.listener,
            launcher: parts.launcher,
            carry: parts.carry,
            peers: parts.peers,
            files: parts.files,
            network: parts.network,
            connections: parts.connections,
            offers: Mutex::default(),
            sockets_told: Mutex::default(),
            claims: abstract_names::Claims::default(),
            last_caller: sockets::LastCaller::default(),
            marks: sockets::Marks::default(),
            pages_taken: futexes::PagesTaken::default(),
            init: parts.init,
            shared_init: OnceLock::new(),
            baseline: OnceLock::new(),
            away: Mutex::default(),
            holds: Mutex::default(),
            awaited: delivery::Awaited::default(),
            returning: own_signals::Returning::default(),
            accounts: Mutex::default(),
            line: Mutex::default(),
            stopwatches: Mutex::default(),
            ghosts: Mutex::default(),
            bodies: Mutex::default(),
            branches: Mutex::default(),
            programs: Mutex::default(),
            placement: Mutex::new(placement),
            blocks: Mutex::default(),
            blocks_changed: Condvar::new(),
            ranks: OnceLock::new(),
            retries: OnceLock::new(),
            has_tmpfs: OnceLock::new(),
            make_unseekable: OnceLock::new(),
            uses_dev_shm: AtomicBool::new(false),
            objects: Mutex::default(),
            pinned: Mutex::default(),
            watchers: watchers::Watchers::default(),
            view: crate::view::View::default(),
            counters: Counters::default(),
            migrations: crate::migration::Migrations::default(),
            balancing: crate::balancer::Balancing::default(),
            watcher,
            wake,
            reception: reception::Reception::default(),
            lasting,
            pool: Pool::new(Limits::new("linux-server", MAX_SERVERS, MAX_REQUESTS)),
            deliveries: Pool::new(Limits::new("linux-signals", 1, MAX_REQUESTS)),
            endings: Pool::new(Limits::new("linux-endings", 1, MAX_REQUESTS)),
            renames: Pool::new(Limits::new("linux-renames", 1, MAX_REQUESTS)),
            lockers: Pool::new(folder_locks::LOCKERS),
            waiting_for_folders: AtomicUsize::new(0),
            queuers: Pool::new(unix::QUEUERS),
            joining: Mutex::default(),
            ticking: Mutex::new(false),
            tick_wanted: Condvar::new(),
            stopped: AtomicBool::new(false),
            started: Instant::now(),
        });
        personality.thread("linux-watcher", Personality::watch)?;
        // Only placed programs have messages repeated.
        if personality.config.traps {
            personality.thread("linux-ticker", Personality::tick)?;
            personality.thread("linux-pids", Personality::keep_pids)?;
            personality.begin_reception()?;
        } else {
            let once = (libc::EPOLLIN | libc::EPOLLONESHOT) as u32;
            personality.watcher.add(&personality.listener, once, CALLS_KEY)?;
        }
        Ok(personality)
    }

    /// Ends all threads. To be called when the container has ended: until then trapped calls wait
    /// for somebody who answers.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.pool.stop();
        self.deliveries.stop();
        self.endings.stop();
        self.renames.stop();
        self.lockers.stop();
        self.queuers.stop();
        self.view.wake();
        self.balancing.wake();
        let _ = self.wake.signal();
        *self.ticking.lock().unwrap() = true;
        self.tick_wanted.notify_all();
        drop(self.blocks.lock().unwrap());
        self.blocks_changed.notify_all();
        self.end_reception();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    pub(crate) fn thread(
        self: &Arc<Self>,
        name: &str,
        body: fn(&Arc<Self>),
    ) -> Result<(), SysError> {
        let personality = Arc::clone(self);
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || body(&personality))
            .map(|_| ())
            .map_err(|error| SysError::new("clone", error.raw_os_error().unwrap_or(libc::EAGAIN)))
    }

    /// Counts so far.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.counters.now()
    }

    /// Milliseconds on a steady clock of this personality.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// What every program of the container has; `None` until the first one was started.
    pub(crate) fn baseline(&self) -> Option<&Baseline> {
        self.baseline.get()
    }

    /// Learns the baseline from a program that is held before its first instruction.
    pub(crate) fn learn_baseline(&self, untouched: u32) {
        if self.namespace.get().is_none()
            && let Ok(namespace) = PidNamespace::of(untouched)
        {
            let _ = self.namespace.set(namespace);
        }
        if self.baseline.get().is_none()
            && let Ok(baseline) = Baseline::read(self.init, untouched)
        {
            let _ = self.baseline.set(baseline);
        }
    }

    /// The pid outside of a process of the container; `ESRCH` before the first program was started.
    pub(crate) fn process_of(&self, pid: u32) -> Result<u32, SysError> {
        let process = self.holder_of(pid)?;
        if self.is_placeholder(pid, process) {
            return Err(SysError::new("ioctl", libc::ESRCH));
        }
        Ok(process)
    }

    /// The same, also of a placeholder.
    pub(crate) fn holder_of(&self, pid: u32) -> Result<u32, SysError> {
        self.namespace.get().ok_or(SysError::new("ioctl", libc::ESRCH))?.process(pid)
    }

    /// Names the container's home, whose servers need some of its CPU.
    pub fn set_server_node(&self, node: u16) {
        self.placement.lock().unwrap().set_server(node);
    }

    /// A node takes part, or reports its load.
    pub fn node_load(&self, node: u16, load: Load) {
        let now = self.now();
        self.placement.lock().unwrap().report(node, load, now, &family::Family);
        self.balancing.wake();
    }

    /// Has the home side decide, and does what it wants.
    pub(crate) fn home_event(self: &Arc<Self>, event: Event) {
        let commands = self.home.lock().unwrap().step(event);
        for command in commands {
            self.home_command(command);
        }
    }

    pub(crate) fn home_command(self: &Arc<Self>, command: Command) {
        match command {
            // These two belong to the thread that carries the placement through (see `exec`).
            Command::Prepare { .. } | Command::Convert(_) => {}
            Command::Release { node, placement } => self.post(node, &Note::Release(placement)),
            Command::Abort { node, placement } => {
                self.post(node, &Note::Abort(placement));
                self.want_ticks();
            }
            Command::Continue(call) => {
                let _ = self.listener.proceed(call.0);
            }
            Command::Fail(call, errno) => {
                let _ = self.listener.fail(call.0, errno);
            }
            Command::Drain(placement) => {
                let personality = Arc::clone(self);
                let done = move |is_complete| {
                    let event = if is_complete { Event::Drained } else { Event::Truncated };
                    personality.home_event(event(placement));
                };
                self.carry.drain_checked(self.key_of(placement), Box::new(done));
                if self.home.lock().unwrap().waits_for(placement) {
                    self.want_ticks();
                }
            }
            Command::Finish { pid, status } => self.finish_ghost(pid, status),
            Command::Acknowledge { node, placement } => {
                self.post(node, &Note::Acknowledge(placement));
            }
            Command::Clear(node) => self.clear(node),
            Command::Forget(placement) => self.forget_placement(placement),
            Command::Retry(placement) => self.retry(placement),
        }
    }

    pub(crate) fn key_of(&self, placement: Placement) -> ProgramKey {
        ProgramKey { home: self.config.node, number: placement.0 }
    }

    /// Tells another node something. One that cannot be reached is about to be reported as lost.
    pub(crate) fn post(&self, node: u16, note: &Note) {
        if let Ok(bytes) = encode(note) {
            let _ = self.peers.post(node, bytes);
        }
    }

    fn watch(self: &Arc<Self>) {
        let mut events = Vec::new();
        while !self.is_stopped() {
            if self.watcher.wait(&mut events, None).is_err() {
                return;
            }
            for event in &events {
                match event.key {
                    STOP_KEY => {}
                    CALLS_KEY if event.events & libc::EPOLLIN as u32 == 0 => {}
                    CALLS_KEY => {
                        if let Err(error) = self.begin_reception() {
                            log::error!("cannot answer intercepted system calls: {error}");
                        }
                    }
                    key => self.process_gone(Placement(key)),
                }
            }
        }
    }

    /// Something waits for an answer from now on, so messages may have to be repeated.
    pub(crate) fn want_ticks(&self) {
        let mut ticking = self.ticking.lock().unwrap();
        if !*ticking {
            *ticking = true;
            self.tick_wanted.notify_one();
        }
    }

    fn tick(self: &Arc<Self>) {
        loop {
            {
                let mut ticking = self.ticking.lock().unwrap();
                while !*ticking {
                    ticking = self.tick_wanted.wait(ticking).unwrap();
                }
            }
            if self.is_stopped() {
                return;
            }
            std::thread::sleep(TICK);
            self.home_event(Event::Tick);
            self.away_event(crate::core::away::Event::Tick);
            let now = self.now();
            self.release_streams(|holds| holds.expire(now));
            self.look_for_objects();
            self.watch_background();
            self.poll_shared_flags();
            let has_relocated = self.forget_ended_relocations();
            let waits = || {
                has_relocated
                    || self.has_shared_flags()
                    || self.objects.lock().unwrap().may_exist()
                    || self.away.lock().unwrap().waits()
                    || self.home.lock().unwrap().waits()
                    || self.ghosts.lock().unwrap().in_background().next().is_some()
                    || !self.holds.lock().unwrap().is_empty()
            };
            if !waits() && !self.is_stopped() {
                *self.ticking.lock().unwrap() = false;
                // What began to wait between the question and the answer asks for itself.
                if waits() {
                    self.want_ticks();
                }
            }
        }
    }

    /// A placed program's name in the away core.
    pub(crate) fn away_key(key: Key) -> ProgramKey {
        ProgramKey { home: key.home, number: key.placement.0 }
    }
}
