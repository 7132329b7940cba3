//! The edge: threads, the clock and the tree around the pure [core](crate::core).
//!
//! A request runs on its caller's thread, where it is a matter of microseconds; what can take long
//! (syncing, copying) goes to a small pool, so that a link's reading thread is never held up. The core's
//! lock is held only for its decisions, never while the tree works.

mod changes;
pub(crate) mod execute;
mod locking;
mod promises;
#[cfg(test)]
mod tests;

use crate::config::{ConfigError, LayoutOptions, TreeConfig};
use crate::core::{CIRCLE_PATIENCE, Command, Core, Event, Load};
use crate::messages::{ClientId, Handle, InodeId, Notice, Operation, Reply, Request, Time};
use crate::tree::host::checksums::Checksums;
use crate::tree::host::{HostTree, Succession};
use crate::tree::{Caller, HostFile, Outside, Tree};
use dvs_journal::Journal;
use dvs_pool::{Limits, Pool};
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// Threads for what may take long; further jobs run on their callers' threads.
const WORKERS: Limits = Limits::new("fs-worker", 8, 1024);

/// Takes one reply.
pub type ReplySink = Box<dyn FnOnce(Reply) + Send>;

/// Where notices to clients go. Called without any lock of the server's; must not block for long.
pub trait Notifier: Send + Sync {
    /// Passes a notice on. A client that cannot be reached is reported by
    /// [`FileServer::client_gone`] when that is certain.
    fn notify(&self, client: ClientId, notice: Notice);
    /// The client did not give up what it must in time, and its session has ended: its programs could
    /// still read stale pages and must be ended.
    fn fenced(&self, _client: ClientId) {}
}

/// The server's time.
pub trait Clock: Send + Sync {
    /// Milliseconds that never go back.
    fn monotonic(&self) -> u64;
    /// Time of day, for the times of files.
    fn real(&self) -> Time;
}

/// The clock of this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn monotonic(&self) -> u64 {
        (dvs_sys::clock::monotonic() / 1_000_000) as u64
    }

    fn real(&self) -> Time {
        let now = dvs_sys::clock::real();
        Time {
            seconds: now.div_euclid(1_000_000_000),
            nanoseconds: now.rem_euclid(1_000_000_000) as u32,
        }
    }
}

/// What the threads share.
struct Shared {
    core: Mutex<Core>,
    sinks: Mutex<HashMap<(ClientId, u64), ReplySink>>,
    tree: Arc<dyn Tree>,
    clock: Arc<dyn Clock>,
    notifier: Arc<dyn Notifier>,
    timer: Mutex<Timer>,
    timer_changed: Condvar,
    /// A thread takes the tree's outside changes.
    watching: AtomicBool,
    /// Held from taking outside changes until the core has them, so that none is in transit when a lock is granted.
    outside_changes: Mutex<()>,
    /// Where a server that can be taken over saves its locks.
    journal: OnceLock<Arc<Journal>>,
    /// A client is told of changes.
    watched: AtomicBool,
    promises: promises::Promises,
}

#[derive(Default)]
struct Timer {
    due: Option<u64>,
    ended: bool,
}

/// The file-system server of one DC.
pub struct FileServer {
    shared: Arc<Shared>,
    /// The tree, where it is one of the host.
    host: Option<Arc<HostTree>>,
    /// The tree, if a journal follows it.
    journaled: Option<Arc<HostTree>>,
    /// Of a kept tree.
    checksums: Option<Arc<Checksums>>,
    pool: Pool,
    timer: Option<std::thread::JoinHandle<()>>,
}

impl FileServer {
    /// Serves the tree that a configuration describes.
    ///
    /// # Errors
    /// A folder of the configuration cannot be used.
    pub fn new(
        config: &TreeConfig,
        clock: Arc<dyn Clock>,
        notifier: Arc<dyn Notifier>,
    ) -> Result<Self, ConfigError> {
        Self::with_options(config, &LayoutOptions::default(), clock, notifier, None)
    }

    /// Like [`FileServer::new`], or [`FileServer::lasting`] if there is a `succession`, with layout options.
    ///
    /// # Errors
    /// A folder of the configuration cannot be used.
    pub fn with_options(
        config: &TreeConfig,
        options: &LayoutOptions,
        clock: Arc<dyn Clock>,
        notifier: Arc<dyn Notifier>,
        succession: Option<Succession>,
    ) -> Result<Self, ConfigError> {
        let journal = succession.as_ref().map(|it| Arc::clone(&it.journal));
        let tree = Arc::new(HostTree::open_with(config, options, succession)?);
        let mut server = Self::with_host_tree(&tree, clock, notifier);
        *if journal.is_some() { &mut server.journaled } else { &mut server.host } = Some(tree);
        if let Some(journal) = journal {
            lock(&server.shared.core).journal_locks();
            let _ = server.shared.journal.set(journal);
        }
        Ok(server)
    }

    fn with_host_tree(
        tree: &Arc<HostTree>,
        clock: Arc<dyn Clock>,
        notifier: Arc<dyn Notifier>,
    ) -> Self {
        let mut server = Self::with_tree(Arc::clone(tree) as _, clock, notifier);
        server.checksums = tree.checksums().cloned().inspect(Checksums::start_scanning);
        server
    }

    /// See [`Tree::inode_numbers`].
    #[must_use]
    pub fn inode_numbers(&self) -> Vec<(std::path::PathBuf, u64)> {
        self.shared.tree.inode_numbers()
    }

    /// Serves clients below level 5, which keep their clean pages while another client holds a file's token.
    pub fn serve_old_clients(&self) {
        lock(&self.shared.core).has_old_clients = true;
    }

    /// Bounds the wait of acknowledged writes for free descriptors, so that a killed container can end.
    pub fn begin_shutdown(&self) {
        self.shared.promises.begin_shutdown(std::time::Instant::now());
    }

    /// Ends what it does to its folder of its own accord, so that another server can have that.
    pub fn retire(&self) {
        self.begin_shutdown();
        if let Some(checksums) = &self.checksums {
            checksums.stop_scanning();
        }
    }

    /// The tree that it was made with by [`FileServer::new`], which can be completed.
    #[must_use]
    pub fn host_tree(&self) -> Option<&HostTree> {
        self.host.as_deref()
    }

    /// Like [`FileServer::host_tree`], but also a journaled one. A successor must [adopt](FileServer::adopt) its client
    /// before it looks into that.
    #[must_use]
    pub fn any_host_tree(&self) -> Option<&HostTree> {
        self.host_tree().or(self.journaled.as_deref())
    }

    /// Serves any tree.
    ///
    /// # Panics
    /// When no thread can be started.
    #[must_use]
    pub fn with_tree(
        tree: Arc<dyn Tree>,
        clock: Arc<dyn Clock>,
        notifier: Arc<dyn Notifier>,
    ) -> Self {
        let now = clock.real();
        let incarnation = (now.seconds as u64) << 30 ^ u64::from(now.nanoseconds);
        let core = Core::new(incarnation, Some(CIRCLE_PATIENCE));
        let shared = Arc::new(Shared {
            core: Mutex::new(core),
            sinks: Mutex::default(),
            tree,
            clock,
            notifier,
            timer: Mutex::default(),
            timer_changed: Condvar::new(),
            watching: AtomicBool::new(false),
            outside_changes: Mutex::default(),
            journal: OnceLock::new(),
            watched: AtomicBool::new(false),
            promises: promises::Promises::default(),
        });
        let pool = Pool::new(WORKERS);
        let timer = {
            let (shared, pool) = (Arc::clone(&shared), pool.clone());
            std::thread::Builder::new()
                .name("fs-timer".into())
                .spawn(move || keep_time(&shared, &pool))
                .expect("a thread can be started")
        };
        FileServer {
            shared,
            host: None,
            journaled: None,
            checksums: None,
            pool,
            timer: Some(timer),
        }
    }

    /// Serves a tree that can outlive this server, or goes on with that of one that has died.
    ///
    /// # Errors
    /// A folder of the configuration cannot be used.
    pub fn lasting(
        config: &TreeConfig,
        clock: Arc<dyn Clock>,
        notifier: Arc<dyn Notifier>,
        succession: Succession,
    ) -> Result<Self, ConfigError> {
        Self::with_options(config, &LayoutOptions::default(), clock, notifier, Some(succession))
    }

    /// A client that has just greeted holds objects that an earlier server has answered, by their
    /// numbers; its next open file gets a handle above `last_handle`. Answers which are known.
    #[must_use]
    pub fn adopt(&self, client: ClientId, objects: &[u64], last_handle: u64) -> Vec<u64> {
        let tree = &self.shared.tree;
        let inode = |number: &u64| InodeId { number: *number, generation: 0 };
        let known: Vec<u64> =
            objects.iter().filter(|number| tree.hold(inode(number)).is_ok()).copied().collect();
        tree.sweep();
        lock(&self.shared.core).adopt(client, known.iter().map(inode), last_handle);
        self.adopt_locks(client);
        known
    }

    /// There will be one client only: its kernel may keep more. See [`Core::one_client`].
    pub fn one_client(&self) {
        lock(&self.shared.core).one_client();
    }

    /// Takes a request; `reply` is called exactly once, soon or late, on any thread, unless the
    /// client's session ends before.
    pub fn handle(&self, request: Request, reply: ReplySink) {
        let key = (request.client, request.sequence);
        lock(&self.shared.sinks).insert(key, reply);
        step(&self.shared, &self.pool, Event::Request(request));
    }

    /// An open file of a client in this process, if its kernel may use that past the server.
    #[must_use]
    pub fn host_file(&self, client: ClientId, handle: Handle) -> Option<HostFile> {
        let file = lock(&self.shared.core).open_file(client, handle)?;
        self.shared.tree.host_file(file)
    }

    /// See [`Tree::image_binary`].
    #[must_use]
    pub fn image_binary(
        &self,
        client: ClientId,
        handle: Handle,
    ) -> Option<Arc<std::os::fd::OwnedFd>> {
        let file = lock(&self.shared.core).open_file(client, handle)?;
        self.shared.tree.image_binary(file)
    }

    /// The client will not be heard of again: its open files, locks and leases end.
    pub fn client_gone(&self, client: ClientId) {
        step(&self.shared, &self.pool, Event::ClientGone(client));
        lock(&self.shared.sinks).retain(|(owner, _), _| *owner != client);
    }

    /// How much the server holds.
    #[must_use]
    pub fn load(&self) -> Load {
        lock(&self.shared.core).load()
    }
}

impl std::fmt::Debug for FileServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileServer").field("load", &self.load()).finish_non_exhaustive()
    }
}

impl Drop for FileServer {
    fn drop(&mut self) {
        self.retire();
        lock(&self.shared.timer).ended = true;
        self.shared.tree.end_watching();
        self.shared.timer_changed.notify_all();
        if let Some(timer) = self.timer.take() {
            let _ = timer.join();
        }
        self.pool.finish();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lets the core take an event and does what it wants, and what comes of that.
fn step(shared: &Arc<Shared>, pool: &Pool, event: Event) {
    run(shared, pool, decide(shared, event));
}

fn run(shared: &Arc<Shared>, pool: &Pool, commands: Vec<Command>) {
    let mut commands = VecDeque::from(commands);
    while let Some(command) = commands.pop_front() {
        match command {
            Command::Reply(client, reply) => {
                let sink = lock(&shared.sinks).remove(&(client, reply.sequence));
                if let Some(sink) = sink {
                    sink(reply);
                }
            }
            Command::Notify(client, notice) => shared.notifier.notify(client, notice),
            Command::Fenced(client) => {
                lock(&shared.sinks).retain(|(owner, _), _| *owner != client);
                shared.notifier.fenced(client);
            }
            Command::Watch(watched) => {
                shared.tree.watch_for(&watched);
                watch(shared, pool);
            }
            Command::LockHost { inode, family, keep, wanted } => {
                commands.extend(locking::lock_host(shared, (inode, family), &keep, &wanted));
                watch(shared, pool);
            }
            Command::Close(file) => {
                shared.tree.close(file);
                shared.tree.write_down();
            }
            Command::Forget(inode, references) => {
                shared.tree.forget(inode, references);
                shared.tree.write_down();
            }
            Command::Execute { ticket, credentials, operation, files, number, promised } => {
                let caller = Caller { credentials, now: shared.clock.real(), number };
                let slow = is_slow(&*shared.tree, &operation)
                    || waits_for_copies(&*shared.tree, &operation, files[0]);
                let work = move |shared: &Shared| {
                    let tree = &*shared.tree;
                    let result = execute::run(tree, caller, &operation, files);
                    let directories = match result {
                        Ok(_) => execute::directories(tree, &operation),
                        Err(_) => Vec::new(),
                    };
                    // Asked only now, so that nothing is missed that was done after a client had its answer.
                    let changes = match &result {
                        Ok(done) if shared.watched.load(SeqCst) => {
                            changes::of(tree, &operation, done)
                        }
                        _ => Vec::new(),
                    };
                    tree.write_down();
                    let orphan = result.as_ref().ok().and_then(|done| execute::orphan(tree, done));
                    Event::Executed { ticket, result, directories, changes, orphan }
                };
                let is_final = move |shared: &Shared, event: &Event| {
                    !promised || !shared.promises.must_wait(event)
                };
                if let Some(event) =
                    (!slow).then(|| work(shared)).filter(|event| is_final(shared, event))
                {
                    // Before anything that is watched is answered.
                    watch(shared, pool);
                    commands.extend(decide(shared, event));
                    continue;
                }
                let (shared, further) = (Arc::clone(shared), pool.clone());
                let served = Journal::served();
                let job = move || loop {
                    let event = Journal::serve(served, || work(&shared));
                    if is_final(&shared, &event) {
                        return step(&shared, &further, event);
                    }
                    std::thread::sleep(promises::AGAIN);
                };
                // A full pool slows its callers down instead of growing.
                if let Err(job) = pool.run(job) {
                    job();
                }
            }
        }
    }
}

fn is_slow(tree: &dyn Tree, operation: &Operation) -> bool {
    let writes = |flags: u32| flags & libc::O_ACCMODE as u32 != libc::O_RDONLY as u32;
    match operation {
        Operation::Fsync { .. }
        | Operation::SyncTree
        | Operation::Digests { .. }
        | Operation::ImageDigests { .. }
        | Operation::CopyRange { .. }
        | Operation::Allocate { .. } => true,
        Operation::Open { inode, flags } => writes(*flags) && tree.is_slow_to_change(*inode),
        Operation::SetAttributes { inode, .. } | Operation::Link { inode, .. } => {
            tree.is_slow_to_change(*inode)
        }
        _ => false,
    }
}

fn waits_for_copies(
    tree: &dyn Tree,
    operation: &Operation,
    file: Option<crate::tree::FileToken>,
) -> bool {
    match operation {
        Operation::Lookup { .. }
        | Operation::GetAttributes { .. }
        | Operation::Read { .. }
        | Operation::ReadDirectory { .. } => false,
        Operation::Write { .. } | Operation::WriteBack { .. } => tree.waits_for_copies(file),
        _ => tree.waits_for_copies(None),
    }
}

fn decide(shared: &Shared, event: Event) -> Vec<Command> {
    let mut core = lock(&shared.core);
    let commands = core.step(shared.clock.monotonic(), event);
    shared.journal.get().inspect(|journal| locking::save(&mut core, journal));
    let due = core.next_deadline();
    shared.watched.store(core.is_watched(), SeqCst);
    // Before others can decide: what is due must be that of the last decision.
    let mut timer = lock(&shared.timer);
    drop(core);
    if timer.due != due {
        let sooner = due.is_some_and(|due| timer.due.is_none_or(|old| due < old));
        timer.due = due;
        if sooner {
            shared.timer_changed.notify_all();
        }
    }
    commands
}

/// Starts the thread that takes what changes behind the server's back, once there can be something.
fn watch(shared: &Arc<Shared>, pool: &Pool) {
    if !shared.tree.watches() || shared.watching.swap(true, Relaxed) {
        return;
    }
    let (weak, tree, pool) = (Arc::downgrade(shared), Arc::clone(&shared.tree), pool.clone());
    let started = std::thread::Builder::new().name("fs-watch".into()).spawn(move || {
        while let Some(taken) = tree.await_outside_changes() {
            let Some(shared) = weak.upgrade() else { return };
            let order = lock(&shared.outside_changes);
            let all =
                [taken, tree.revalidate(&[])].into_iter().filter(|it| *it != Outside::default());
            let commands = all.flat_map(|it| decide(&shared, Event::Outside(it))).collect();
            drop(order);
            run(&shared, &pool, commands);
        }
    });
    if started.is_err() {
        // With the next operation.
        shared.watching.store(false, Relaxed);
    }
}

/// The milliseconds between two searches for the host's changes to the image.
const UPGRADES_EVERY: u64 = 1000;

/// Recalls what the host has changed in the image. Returns when to look again.
fn recall_upgrades(shared: &Arc<Shared>, pool: &Pool) -> u64 {
    let began = shared.clock.monotonic();
    let Some(outside) = shared.tree.image_changes() else { return u64::MAX };
    let cost = shared.clock.monotonic() - began;
    if outside != Outside::default() {
        step(shared, pool, Event::Outside(outside));
    }
    // With very many known directories, the search still takes only a hundredth of the time.
    began + UPGRADES_EVERY.max(100 * cost)
}

/// The timer's thread: gives the core its ticks when one is due.
fn keep_time(shared: &Arc<Shared>, pool: &Pool) {
    /// Every so many milliseconds what is over is swept out, and idle files are closed.
    const TIDY_EVERY: u64 = 15_000;
    let closer = Arc::new(Arc::clone(&shared.tree));
    let mut tidy = shared.clock.monotonic() + TIDY_EVERY;
    let upgrades = Arc::new(AtomicU64::new(shared.clock.monotonic() + UPGRADES_EVERY));
    let mut timer = lock(&shared.timer);
    while !timer.ended {
        let now = shared.clock.monotonic();
        let due = timer.due.map_or(tidy, |due| due.min(tidy)).min(upgrades.load(Relaxed));
        if due > now {
            let waited = shared.timer_changed.wait_timeout(timer, Duration::from_millis(due - now));
            timer = waited.unwrap_or_else(PoisonError::into_inner).0;
            continue;
        }
        drop(timer);
        step(shared, pool, Event::Tick);
        if upgrades.load(Relaxed) <= now {
            upgrades.store(now + UPGRADES_EVERY, Relaxed);
            if Arc::strong_count(&upgrades) == 1 {
                let (shared, own, next) = (Arc::clone(shared), pool.clone(), Arc::clone(&upgrades));
                let _ = pool.run(move || next.store(recall_upgrades(&shared, &own), Relaxed));
            }
        }
        if tidy <= now {
            tidy = now + TIDY_EVERY;
            // Not here, and one at a time: a file system of the host may hang.
            if Arc::strong_count(&closer) == 1 {
                let tree = Arc::clone(&closer);
                let _ = pool.run(move || tree.close_idle());
            }
        }
        timer = lock(&shared.timer);
    }
}
