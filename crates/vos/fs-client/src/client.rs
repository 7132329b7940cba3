//! The client: requests with identity, leases, recalls.

mod durability;
mod hidden;
mod parking;
pub(crate) mod requests;

use crate::ahead::Ahead;
use crate::attach::WaitingTable;
use crate::cache::{CAPABILITY, Cache, KeptName, Mark, Until};
use crate::deferred::{self, DeferredTable};
use crate::fifo::FifoNames;
use crate::folder_locks::FolderLocks;
use crate::gather::Gathering;
use crate::growth::Growth;
use crate::leasing::Leasing;
use crate::lending::Lending;
use crate::losses::Losses;
use crate::mapped::Mapped;
use crate::notices::{self, Invalidator, Queue};
use crate::numbering::Numbering;
use crate::parked::Parked;
use crate::sockets::SocketNames;
use crate::transport::{FsTransport, TransportError};
use crate::watching::{Told, Watching};
use crate::write_call::Announced;
use dvs_fs::messages::{
    Attributes, ClientId, Credentials, Entry, Handle, InodeId, Lease, Notice, Operation, Outcome,
    PROTOCOL, Stale,
};
use dvs_journal::Journal;
use dvs_pool::Pool;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, Weak};
use std::time::{Duration, Instant};

/// Credentials of the client itself.
pub(crate) const OWN: Credentials = Credentials { uid: 0, gid: 0, pid: 0, umask: 0 };

/// Bounds of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientOptions {
    /// How often a request is sent before it is answered with `EIO`.
    pub attempts: u32,
    /// Pause before the second attempt; doubled with each further one.
    pub first_pause: Duration,
    /// How long a file that was made here counts as new: only its maker's, as long as nobody asks for it.
    /// (The host's programs may write to it, too, which is seen after this time.)
    pub new_for: Duration,
    /// Whether it asks for leases of directories. These save round trips, and also on the server's node let programs go on
    /// while another core makes their files. One that is not used for `new_for` is given back.
    pub leases: bool,
    /// How long names and files that were fetched before anybody asked wait for that. Zero: none are, and all requests go
    /// one by one, as is best without a network.
    pub ahead_for: Duration,
}

impl ClientOptions {
    /// For a server on another node.
    #[must_use]
    pub fn remote() -> Self {
        ClientOptions {
            leases: true,
            ahead_for: Duration::from_secs(2),
            ..ClientOptions::default()
        }
    }
}

impl Default for ClientOptions {
    /// Eight attempts within about 1.3 s, on top of what the transport itself waits.
    fn default() -> Self {
        ClientOptions {
            attempts: 8,
            first_pause: Duration::from_millis(10),
            new_for: Duration::from_secs(1),
            leases: false,
            ahead_for: Duration::ZERO,
        }
    }
}

/// Why a client could not be made.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The server did not answer.
    #[error("cannot reach the container's file server: {0}")]
    Unreachable(TransportError),
    /// The server refused.
    #[error("the file-system server refused this node (protocol {PROTOCOL}): {}; use one version of dvs on all nodes", std::io::Error::from_raw_os_error(*.0))]
    Refused(i32),
    /// The server answered something else than a welcome.
    #[error(
        "the file-system server did not answer the greeting; use one version of dvs on all nodes"
    )]
    Nonsense,
    /// A thread could not be started.
    #[error("cannot start a thread for the file-system client: {0}; raise the limit of threads")]
    Thread(#[from] std::io::Error),
}

/// An answer and how long its parts may be kept.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The server's outcome.
    pub outcome: Outcome,
    /// For the name, where the outcome has an entry.
    pub name: Until,
    /// Whether the kernel may keep the name as long.
    pub in_kernel: bool,
    /// For the attributes, where the outcome has some.
    pub attributes: Until,
    /// When this was so: see [`Client::name_changed`].
    pub mark: Mark,
}

/// An answer to a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// The object; `None`: there is no such name.
    pub attributes: Option<Attributes>,
    /// How long the name may be kept.
    pub name: Until,
    /// Whether the kernel may keep the name as long.
    pub in_kernel: bool,
    /// How long the attributes may be kept.
    pub attributes_until: Until,
    /// When this was so: see [`Client::name_changed`].
    pub mark: Mark,
    /// Whether the server counted a reference (it answered; not the cache).
    pub counted: bool,
}

impl TryFrom<Answer> for Found {
    type Error = i32;

    fn try_from(answer: Answer) -> Result<Found, i32> {
        let Outcome::Entry(entry) = answer.outcome else { return Err(libc::EIO) };
        Ok(Found {
            attributes: entry.attributes,
            name: answer.name,
            in_kernel: answer.in_kernel,
            attributes_until: answer.attributes,
            mark: answer.mark,
            counted: entry.attributes.is_some(),
        })
    }
}

/// A client of the file-system server of one DC. All methods may be called from any thread.
pub struct Client {
    itself: Weak<Client>,
    id: ClientId,
    transport: Arc<dyn FsTransport>,
    pub(crate) options: ClientOptions,
    numbering: Mutex<Numbering>,
    cache: Mutex<Cache>,
    attached: Mutex<WaitingTable>,
    deferred: Mutex<DeferredTable>,
    parked: Mutex<Parked>,
    pub(crate) ahead: Mutex<Ahead>,
    fifos: Mutex<FifoNames>,
    /// See [`Client::reuse_tmpfile`].
    pub(crate) reused_tmpfiles: Mutex<std::collections::HashMap<u32, InodeId>>,
    sockets: Mutex<SocketNames>,
    pub(crate) gathering: Arc<Gathering>,
    pub(crate) leasing: Leasing,
    losses: Mutex<Losses>,
    pub(crate) lending: Lending,
    pub(crate) content: OnceLock<Box<dyn crate::ContentSource>>,
    pub(crate) seeking: crate::seeking::Seeking,
    pub(crate) watching: Arc<Watching>,
    pub(crate) mapped: Mapped,
    pub(crate) folder_locks: FolderLocks,
    /// See [`Client::pin_names`].
    pinned: OnceLock<Vec<(InodeId, Vec<u8>)>>,
    pub(crate) announced: Announced,
    /// How many changes its kernel waits for.
    pub(crate) changing: AtomicUsize,
    invalidators: RwLock<Vec<(u64, Arc<dyn Invalidator>)>>,
    queue: Arc<Queue>,
    /// For recalls that may have to wait.
    waiters: Pool,
    gone: AtomicBool,
    start: Instant,
    root: Mutex<Option<Entry>>,
    server: AtomicU64,
    /// There are files that were open when an earlier process died.
    adopts: AtomicBool,
    forwards_locks: AtomicBool,
    /// Where what is held back outlives this process.
    pub(crate) journal: OnceLock<Arc<Journal>>,
}

impl Client {
    /// Greets the server and starts the thread that obeys recalls. Notices that arrive meanwhile may
    /// be given to [`Client::deliver`] as soon as this returns; the server sends none before it has
    /// granted a lease.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub fn connect(
        transport: Arc<dyn FsTransport>,
        id: ClientId,
        options: ClientOptions,
    ) -> Result<Arc<Client>, ClientError> {
        let client = Arc::new_cyclic(|itself| Client {
            itself: Weak::clone(itself),
            id,
            transport,
            options,
            numbering: Mutex::default(),
            cache: Mutex::default(),
            attached: Mutex::default(),
            deferred: Mutex::default(),
            parked: Mutex::default(),
            ahead: Mutex::default(),
            fifos: Mutex::default(),
            reused_tmpfiles: Mutex::default(),
            sockets: Mutex::new(SocketNames::new(rand::random())),
            gathering: Arc::default(),
            leasing: Leasing::default(),
            losses: Mutex::default(),
            lending: Lending::default(),
            content: OnceLock::new(),
            seeking: crate::seeking::Seeking::default(),
            pinned: OnceLock::new(),
            watching: Arc::default(),
            mapped: Mapped::default(),
            folder_locks: FolderLocks::default(),
            announced: Announced::default(),
            changing: AtomicUsize::new(0),
            invalidators: RwLock::default(),
            queue: Arc::default(),
            waiters: Pool::new(crate::WAITERS),
            gone: AtomicBool::new(false),
            start: Instant::now(),
            root: Mutex::default(),
            server: AtomicU64::new(0),
            adopts: AtomicBool::new(false),
            forwards_locks: AtomicBool::new(false),
            journal: OnceLock::new(),
        });
        notices::start(Arc::downgrade(&client), Arc::clone(&client.queue))?;
        let sequence = client.open_number();
        let hello = Operation::Hello { protocol: PROTOCOL };
        let welcome = client.exchange(sequence, OWN, &hello).map_err(ClientError::Unreachable)?;
        match welcome.result {
            Ok(Outcome::Welcome { root, server_incarnation }) => {
                *client.root.lock().unwrap() = Some(root);
                client.server.store(server_incarnation, Ordering::Relaxed);
                Ok(client)
            }
            Ok(_) => Err(ClientError::Nonsense),
            Err(errno) => Err(ClientError::Refused(errno)),
        }
    }

    /// Its identity.
    #[must_use]
    pub fn id(&self) -> ClientId {
        self.id
    }

    /// Life of the server that welcomed it.
    #[must_use]
    pub fn server_incarnation(&self) -> u64 {
        self.server.load(Ordering::Relaxed)
    }

    /// The root's attributes as the welcome had them.
    #[must_use]
    pub fn root(&self) -> Option<Attributes> {
        self.root.lock().unwrap().and_then(|entry| entry.attributes)
    }

    /// Whether the server is gone for good; every operation then answers `EIO`.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Somebody keeps things beyond this cache, a mount; the number is for
    /// [`Client::remove_invalidator`].
    pub fn add_invalidator(&self, invalidator: Arc<dyn Invalidator>) -> u64 {
        let mut all = self.invalidators.write().unwrap();
        let number = all.last().map_or(0, |(last, _)| last + 1);
        all.push((number, invalidator));
        number
    }

    /// It keeps nothing any more.
    pub fn remove_invalidator(&self, number: u64) {
        self.invalidators.write().unwrap().retain(|(other, _)| *other != number);
    }

    /// Whether a kernel that this client serves has an object in its memory.
    #[must_use]
    pub fn is_known(&self, inode: InodeId) -> bool {
        self.invalidators.read().unwrap().iter().any(|(_, it)| it.knows(inode))
    }

    /// Whether such a kernel waits for a change just now, and so may have directories locked.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.changing.load(Ordering::Relaxed) > 0
    }

    /// Who keeps things under this number.
    pub(crate) fn invalidator(&self, number: u64) -> Option<Arc<dyn Invalidator>> {
        let all = self.invalidators.read().unwrap();
        all.iter().find(|(other, _)| *other == number).map(|(_, it)| Arc::clone(it))
    }

    /// All invalidators, with their numbers.
    pub(crate) fn numbered_invalidators(&self) -> Vec<(u64, Arc<dyn Invalidator>)> {
        self.invalidators.read().unwrap().clone()
    }

    /// All who keep things.
    pub(crate) fn invalidators(&self) -> Vec<Arc<dyn Invalidator>> {
        let all = self.invalidators.read().unwrap();
        all.iter().map(|(_, invalidator)| Arc::clone(invalidator)).collect()
    }

    /// Takes a notice of the server. Never blocks for long: what is stale is dropped from the cache
    /// at once; the kernel is told, and the server answered, by another thread.
    pub fn deliver(&self, notice: Notice) {
        let Notice::Recall { number, stale, locked, grown } = &notice else {
            return self.hear(notice);
        };
        let delegations: Vec<InodeId> = stale
            .iter()
            .filter_map(|it| if let Stale::Delegation(inode) = it { Some(*inode) } else { None })
            .collect();
        {
            let mut cache = self.cache.lock().unwrap();
            for what in stale {
                cache.stale(what.clone());
            }
        }
        // These come alone.
        if !delegations.is_empty() && self.recall_gathered(*number, delegations) {
            return;
        }
        if locked.contains(&true) || grown.is_some() {
            let (notice, came) = (notice.clone(), self.mark());
            if self.in_background(move |client| client.obey(notice, came)) {
                return;
            }
        }
        // A full queue: see `MAX_NOTICES`.
        let _ = self.queue.notice(notice);
    }

    /// Does something that may wait, on a thread of its own. False: there is none.
    pub(crate) fn in_background(&self, work: impl FnOnce(&Client) + Send + 'static) -> bool {
        let client = self.itself.upgrade();
        client.is_some_and(|client| self.waiters.run(move || work(&client)).is_ok())
    }

    /// What is no recall.
    fn hear(&self, notice: Notice) {
        match notice {
            Notice::Changed { number, changes, lost, confirm } => {
                self.watching.deliver(number, Told { changes, lost, confirm });
            }
            Notice::Watched(elsewhere) => {
                self.watching.elsewhere.store(elsewhere, Ordering::Relaxed);
            }
            Notice::SettleLocks { number } => {
                // Without a thread the server goes on after its time.
                self.in_background(move |client| {
                    client.settle_releases();
                    client.tell(&Operation::RecallDone { notice: number });
                });
            }
            Notice::OwnerChanged { number, inode } => {
                self.cache().stale(Stale::Attributes(inode));
                // Without a thread the server goes on after its time.
                self.in_background(move |client| {
                    client.invalidators().iter().for_each(|kernel| kernel.refresh(inode));
                    client.tell(&Operation::RecallDone { notice: number });
                });
            }
            Notice::TokenWanted(inode) => self.release_token(inode),
            Notice::Orphans(orphans) => {
                // Without a thread they are told of again.
                self.in_background(move |client| {
                    for kernel in client.invalidators() {
                        kernel.orphans(&orphans);
                    }
                });
            }
            Notice::Recall { .. } => {}
        }
    }

    /// Waits, for a bounded time, until the files that programs of this node have closed are released.
    pub fn settle_releases(&self) {
        self.invalidators().iter().for_each(|kernel| kernel.settle_releases());
    }

    /// Whether programs of this node may hold `fcntl` locks of the object with this number.
    #[must_use]
    pub fn has_record_locks(&self, object: u64) -> bool {
        self.invalidators().iter().any(|kernel| kernel.has_record_locks(object))
    }

    /// Whether a program of this node has taken a lock of any kind on a file.
    #[must_use]
    pub fn was_locked(&self, inode: InodeId) -> bool {
        self.invalidators().iter().any(|kernel| kernel.was_locked(inode))
    }

    /// Lets the kernel drop what is recalled, and tells the server. `came`: when the notice did.
    pub(crate) fn obey(&self, notice: Notice, came: Mark) {
        let Notice::Recall { number, stale, locked, grown } = notice else { return };
        for what in &stale {
            if let Stale::Attributes(inode) | Stale::Content(inode) = what {
                self.watching.leave(*inode);
            }
        }
        let growth = grown.map(|(inode, size)| Growth { inode, size, known: came });
        let has_pages = self.mapped.begin_recall(number, &stale, growth);
        for invalidator in self.invalidators() {
            for (what, locked) in stale.iter().zip(&locked) {
                match what {
                    Stale::Content(inode) if has_pages => invalidator.content(*inode),
                    Stale::Attributes(inode) | Stale::Content(inode) => {
                        invalidator.attributes(*inode);
                    }
                    // Where the kernel keeps no such name its lock must not be waited for: another node
                    // may hold it that waits for this one.
                    Stale::Name(parent, name) if *locked => invalidator.name(*parent, name),
                    // Nothing was held back, see `recall_gathered`.
                    Stale::Name(..) | Stale::Delegation(_) => {}
                }
            }
        }
        // Not before the old last page is gone, whose rest the kernel has filled with zeros.
        if let Some(growth) = growth {
            self.unpark(growth.inode);
            self.lengthen(growth);
        }
        self.mapped.end_recall(number);
        self.tell(&Operation::RecallDone { notice: number });
    }

    /// These names, with their directories, mean something else now, although no request has changed them.
    /// Done when this returns.
    pub fn names_changed(&self, names: &[(InodeId, Vec<u8>)]) {
        for (parent, name) in names {
            self.cache.lock().unwrap().stale(Stale::Name(*parent, name.clone()));
            self.invalidators().iter().for_each(|it| it.name(*parent, name));
        }
    }

    /// Makes a mount of a one-node container pass locks to the server, for files that outsiders can lock too. Call it
    /// before the mount is served.
    pub fn forward_locks(&self, forwards: bool) {
        self.forwards_locks.store(forwards, Ordering::Relaxed);
    }

    /// Whether the server decides on locks.
    pub fn forwards_locks(&self) -> bool {
        self.forwards_locks.load(Ordering::Relaxed)
    }

    /// Lets the kernel keep these names for ever, because it unmounts what is below a name that it drops. Before
    /// Linux 6.6 it also does so if a program is killed while it revalidates one. Only the first call counts.
    pub fn pin_names(&self, names: Vec<(InodeId, Vec<u8>)>) {
        let _ = self.pinned.set(names);
    }

    pub(crate) fn is_pinned(&self, parent: InodeId, name: &[u8]) -> bool {
        self.pinned.get().into_iter().flatten().any(|it| it.0 == parent && it.1 == name)
    }

    /// Tells the server that this client's life is over: handles, locks and leases end.
    pub fn goodbye(&self) {
        self.write_back_all();
        self.tell(&Operation::Goodbye);
        self.gone.store(true, Ordering::Relaxed);
    }

    /// Whether round trips to the server are worth saving.
    pub(crate) fn is_remote(&self) -> bool {
        !self.options.ahead_for.is_zero()
    }

    pub(crate) fn host_file(&self, handle: Handle) -> Option<dvs_fs::tree::HostFile> {
        self.transport.host_file(self.id, handle)
    }

    pub(crate) fn image_binary(&self, handle: Handle) -> Option<Arc<std::os::fd::OwnedFd>> {
        self.transport.image_binary(self.id, handle)
    }

    pub(crate) fn itself(&self) -> Weak<Client> {
        Weak::clone(&self.itself)
    }

    pub(crate) fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap()
    }

    /// Opens a file. One of an image that was open before is opened at the server only when something
    /// is asked of its handle (see `deferred`).
    ///
    /// # Errors
    /// errno, positive.
    pub fn open(
        &self,
        credentials: Credentials,
        inode: InodeId,
        flags: u32,
    ) -> Result<(Handle, Lease), i32> {
        if let Some(handle) = self.open_here(credentials, inode, flags) {
            return Ok((handle, Lease::FOREVER));
        }
        if let Some(handle) = self.open_kept(inode, flags) {
            return Ok((handle, Lease::NONE));
        }
        let (mark, reads) = (self.mark(), deferred::only_reads(flags));
        let (handle, content) = match reads.then(|| self.opened_ahead(inode)).flatten() {
            Some(opened) => opened,
            None => match self.perform(credentials, Operation::Open { inode, flags })?.outcome {
                Outcome::Opened { handle, content, size } => {
                    // It may have grown since the kernel looked, before anybody was to be told.
                    if flags & libc::O_ACCMODE.cast_unsigned() != libc::O_WRONLY.cast_unsigned() {
                        self.lengthen(Growth { inode, size, known: mark });
                    }
                    (handle, content)
                }
                _ => return Err(libc::EIO),
            },
        };
        if deferred::is_deferred(handle) {
            // A server that gives such numbers cannot be told apart from this table.
            return Err(libc::EOVERFLOW);
        }
        if reads && content.milliseconds == u32::MAX {
            self.cache.lock().unwrap().learn_content(mark, inode);
        }
        Ok((handle, content))
    }

    /// Opens a file if that takes no message, and so no time.
    pub(crate) fn open_here(
        &self,
        credentials: Credentials,
        inode: InodeId,
        flags: u32,
    ) -> Option<Handle> {
        let granted = deferred::only_reads(flags) && self.cache.lock().unwrap().has_content(inode);
        if !granted || self.is_gone() {
            return None;
        }
        self.deferred.lock().unwrap().add(credentials, flags)
    }

    /// Opens a directory: at the server only when it is read.
    ///
    /// # Errors
    /// errno, positive.
    pub fn open_directory(
        &self,
        credentials: Credentials,
        inode: InodeId,
        flags: u32,
    ) -> Result<Handle, i32> {
        if let Some(handle) = self.deferred.lock().unwrap().add(credentials, flags) {
            return Ok(handle);
        }
        let answer = self.perform(credentials, Operation::Open { inode, flags })?;
        let Outcome::Opened { handle, .. } = answer.outcome else { return Err(libc::EIO) };
        Ok(handle)
    }

    /// Whether a file is known to have no set-id bits and no capabilities, which writing would take away.
    pub(crate) fn has_no_privileges(&self, inode: InodeId) -> bool {
        let (now, cache) = (self.now(), self.cache.lock().unwrap());
        let bits = libc::S_ISUID | libc::S_ISGID;
        cache.attributes(now, inode).is_some_and(|(it, _)| it.mode & bits == 0)
            && cache.absent_xattr(now, inode, CAPABILITY).is_some()
    }

    /// This moment, for [`Client::has_changed_since`].
    pub(crate) fn mark(&self) -> Mark {
        self.cache.lock().unwrap().mark()
    }

    /// Whether an object was changed here or recalled since then, or may have been.
    pub(crate) fn has_changed_since(&self, mark: Mark, inode: InodeId) -> bool {
        self.cache.lock().unwrap().attributes_are_stale(mark, inode)
    }

    /// Closes a file whose opening was put off and never needed at the server. False: it is none.
    pub(crate) fn close_here(&self, handle: Handle) -> bool {
        deferred::is_deferred(handle) && self.deferred.lock().unwrap().remove_unopened(handle)
    }

    /// Takes over files that were open when an earlier process died: the number that the kernel has for
    /// each, its object and flags. Those that the server had open are opened there again. If it has the locks, all
    /// are, because a lock ends only with a file that is open there.
    pub(crate) fn adopt_files(&self, files: impl Iterator<Item = (u64, InodeId, u32)>) {
        for (number, inode, flags) in files {
            let mut opened = None;
            if self.forwards_locks() || !deferred::is_deferred(Handle(number)) {
                match self.perform(OWN, Operation::Open { inode, flags }) {
                    Ok(Answer { outcome: Outcome::Opened { handle, .. }, .. }) => {
                        opened = Some(handle);
                    }
                    other => log::warn!("a file that was open is lost: {inode:?}: {other:?}"),
                }
            }
            let file = deferred::Deferred { credentials: OWN, flags, opened: Mutex::new(opened) };
            self.deferred.lock().unwrap().adopt(number, file);
            self.adopts.store(true, Ordering::Relaxed);
        }
    }

    /// Opens at the server what an operation needs of files whose opening was put off. False: it closes
    /// one that was never opened there, and nothing is left to do.
    fn open_deferred(&self, operation: &mut Operation) -> Result<bool, i32> {
        let closes = matches!(operation, Operation::Release { .. });
        for (inode, handle) in deferred::handles(operation).into_iter().flatten() {
            let own = deferred::is_deferred(*handle);
            if !own && !self.adopts.load(Ordering::Relaxed) {
                continue;
            }
            let file = {
                let mut table = self.deferred.lock().unwrap();
                if closes { table.remove(*handle) } else { table.get(*handle) }
            };
            let file = match file {
                Some(file) => file,
                None if own => return Err(libc::EBADF),
                // One that the server has opened.
                None => continue,
            };
            let mut opened = file.opened.lock().unwrap();
            *handle = match *opened {
                Some(handle) => handle,
                None if closes => return Ok(false),
                None => {
                    let open = Operation::Open { inode, flags: file.flags };
                    let answer = self.perform(file.credentials, open)?;
                    let Outcome::Opened { handle, .. } = answer.outcome else {
                        return Err(libc::EIO);
                    };
                    *opened = Some(handle);
                    handle
                }
            };
        }
        Ok(true)
    }

    /// Looks a name up, in the cache or at the server.
    ///
    /// # Errors
    /// errno, positive; an absent name is no error.
    pub fn lookup(
        &self,
        credentials: Credentials,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Found, i32> {
        match self.kept_name(parent, name) {
            Some(found) => Ok(found),
            None => self.lookup_at_server(credentials, parent, name),
        }
    }

    /// Where a path without links and dots leads. No message while their names are kept.
    ///
    /// # Errors
    /// errno, positive; an absent name is no error.
    pub fn object_at(&self, path: &[u8]) -> Result<Option<InodeId>, i32> {
        let (mut here, mut counted) = (Ok(Some(dvs_fs::messages::ROOT)), Vec::new());
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let Ok(Some(parent)) = here else { break };
            let kept = self.cache().name(self.now(), parent, name);
            here = match kept {
                Some(kept) => Ok(kept.inode),
                None => self.lookup_at_server(OWN, parent, name).map(|found| {
                    found.attributes.map(|it| it.inode).inspect(|it| counted.push(*it))
                }),
            };
        }
        self.give_back(counted);
        here
    }

    /// What a name means, if that is in the cache, with the attributes.
    #[must_use]
    pub fn kept_name(&self, parent: InodeId, name: &[u8]) -> Option<Found> {
        let now = self.now();
        let cache = self.cache.lock().unwrap();
        let KeptName { inode, until, in_kernel } = cache.name(now, parent, name)?;
        let (attributes, attributes_until) = match inode {
            Some(inode) => cache.attributes(now, inode).map(|(it, until)| (Some(it), until))?,
            None => (None, Until::Never),
        };
        let mark = cache.mark();
        Some(Found { attributes, name: until, in_kernel, attributes_until, mark, counted: false })
    }

    /// Whether a name was recalled or changed since an answer. What is passed on to the kernel, to be
    /// kept there, must first be noted as kept there (so that a later recall reaches the kernel) and
    /// then be looked at once more with this (for a recall that came before).
    #[must_use]
    pub fn name_changed(&self, since: Mark, parent: InodeId, name: &[u8]) -> bool {
        self.cache.lock().unwrap().name_is_stale(since, parent, name)
    }

    /// Whether attributes or content were recalled or changed since an answer; see
    /// [`Client::name_changed`].
    #[must_use]
    pub fn attributes_changed(&self, since: Mark, inode: InodeId) -> bool {
        self.cache.lock().unwrap().attributes_are_stale(since, inode)
    }

    /// Looks a name up at the server, which then counts a reference.
    ///
    /// # Errors
    /// errno, positive; an absent name is no error.
    pub fn lookup_at_server(
        &self,
        credentials: Credentials,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Found, i32> {
        let operation = Operation::Lookup { parent, name: name.to_vec() };
        self.perform(credentials, operation)?.try_into()
    }

    /// Attributes, from the cache or from the server.
    ///
    /// # Errors
    /// errno, positive.
    pub fn attributes(
        &self,
        credentials: Credentials,
        inode: InodeId,
    ) -> Result<(Attributes, Until), i32> {
        if let Some(kept) = self.kept_attributes(inode) {
            return Ok(kept);
        }
        let question = Operation::GetAttributes { inode };
        // What is held back has to go first, and the answer to that has them.
        self.gathered(&question)?;
        if let Some(kept) = self.kept_attributes(inode) {
            return Ok(kept);
        }
        let answer = self.perform(credentials, question)?;
        let Outcome::Attributes(attributes, _) = answer.outcome else { return Err(libc::EIO) };
        Ok((attributes, answer.attributes))
    }

    /// The value of an extended attribute; that a usual one is absent is kept with the attributes.
    ///
    /// # Errors
    /// errno, positive.
    pub fn xattr(
        &self,
        credentials: Credentials,
        inode: InodeId,
        name: &[u8],
    ) -> Result<Vec<u8>, i32> {
        let (mark, absent) = {
            let cache = self.cache.lock().unwrap();
            (cache.mark(), cache.absent_xattr(self.now(), inode, name))
        };
        if let Some(errno) = absent {
            return Err(errno);
        }
        if name == CAPABILITY && self.delegated(inode).is_some() {
            return Err(libc::ENODATA);
        }
        let operation = Operation::GetXattr { inode, name: name.to_vec() };
        match self.perform(credentials, operation) {
            Ok(Answer { outcome: Outcome::Data(value), .. }) => Ok(value),
            Ok(_) => Err(libc::EIO),
            Err(errno) => {
                if matches!(errno, libc::ENODATA | libc::EOPNOTSUPP) {
                    self.cache.lock().unwrap().learn_absent_xattr(mark, inode, name, errno);
                }
                Err(errno)
            }
        }
    }

    /// Attributes, if they are in the cache.
    #[must_use]
    pub fn kept_attributes(&self, inode: InodeId) -> Option<(Attributes, Until)> {
        self.cache.lock().unwrap().attributes(self.now(), inode)
    }

    /// How long something may still be kept.
    #[must_use]
    pub fn remaining(&self, until: Until) -> Duration {
        match until {
            Until::Never => Duration::ZERO,
            Until::Always => FOREVER,
            Until::At(time) => Duration::from_millis(time.saturating_sub(self.now())),
        }
    }

    /// The last references to objects are gone: how many each had at the server.
    pub fn forget(&self, inodes: &[(InodeId, u64)]) {
        {
            let mut cache = self.cache.lock().unwrap();
            for (inode, _) in inodes {
                cache.forget(*inode);
            }
        }
        inodes.iter().for_each(|(inode, _)| self.unpark(*inode));
        let known: Vec<_> = inodes.iter().copied().filter(|it| !self.leave_out(*it)).collect();
        if !known.is_empty() {
            self.queue.forget(&known);
        }
    }

    /// Closes a file at the server, soon and without waiting for it.
    pub(crate) fn close_later(&self, inode: InodeId, handle: Handle) {
        self.queue.close(inode, handle);
    }

    /// The waiting operation with this sequence number is to be answered with `EINTR` now. This may
    /// be lost, and may overtake the operation on its way: repeat it until that is answered.
    pub fn cancel(&self, sequence: u64) {
        self.post(Operation::Cancel { sequence });
    }

    /// A sequence number for [`Client::perform_as`].
    #[must_use]
    pub fn open_number(&self) -> u64 {
        self.numbering.lock().unwrap().open()
    }

    /// Closes a number of [`Client::open_number`] that was not used.
    pub fn close_number(&self, sequence: u64) {
        self.numbering.lock().unwrap().close(sequence);
    }

    /// Something was changed past this client, and must not be kept.
    pub fn note_stale(&self, what: Stale) {
        self.cache.lock().unwrap().stale(what);
    }

    /// Does an operation of the client's own whose answer says nothing.
    pub(crate) fn tell(&self, operation: &Operation) {
        let forgets = matches!(operation, Operation::Forget { .. });
        if !forgets || self.answer_leased(OWN, operation).is_none() {
            let _ = self.exchange(self.open_number(), OWN, operation);
        }
    }

    /// Milliseconds of this client's life.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The same in microseconds.
    pub(crate) fn microseconds(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// What "for ever" is as a time.
pub const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

impl Drop for Client {
    fn drop(&mut self) {
        self.queue.end();
        self.waiters.close();
        self.gathering.end();
        self.watching.end();
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("id", &self.id).finish_non_exhaustive()
    }
}
