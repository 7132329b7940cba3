//! The server's decisions, without any I/O, clock or thread: `step(now, event) -> commands`.
//!
//! The core admits requests (each runs once), lets the tree do them ([`Command::Execute`]), and decides
//! from what the tree reports ([`Event::Executed`]) who must give up what before the answer may go
//! out. The rule that everything here serves:
//!
//! > When a change is acknowledged, no client can still read the older state from a cache.
//!
//! - A change is done at the tree, then recalled from every *other* client that may hold the old state;
//!   the answer waits until each has confirmed, or its lease is over.
//! - What is granted was true all the time: an answer grants a lease only if nothing that it speaks of
//!   has changed between the admission of its request and its own departure, and no recall of it is
//!   outstanding. Else it carries [`Lease::NONE`].
//! - A client that holds pages of an open file, or the image for ever, and does not give them up within
//!   [`FENCE_AFTER`] is fenced: its session ends, and whoever runs it must end its programs.
//! - Kernels hold a directory's lock while they change it, and need it to give up its names. Two clients
//!   that change one directory at the same moment could so wait for each other. Therefore kernels keep no
//!   names of a directory in which several clients change names (see [`contention`]; their daemons do,
//!   which need no lock), except those of images, which do not change in an ordinary run. What is left are
//!   the first moments of such a directory, and pages of files that two kernels write through their caches.
//!   Such a circle is found and broken after [`CIRCLE_PATIENCE`] by answering its youngest change early;
//!   until the client that this sets free has done what it was asked, the rule above does not hold for
//!   that one name or file. One that the server cannot see whole is broken after [`SUSPICION`].
//!   Where clients can give up anything at any time (without the lock) this is not needed and can be
//!   turned off.
//!
//! The record of leases is from Gray and Cheriton, "Leases" (SOSP 1989), with recalls as in NFSv4
//! delegations (RFC 8881, 10.2).

mod circles;
mod commits;
pub mod contention;
mod delegations;
mod directories;
mod grants;
mod growth;
mod host_locks;
pub mod interest;
pub mod locks;
mod orphans;
mod outside;
mod requests;
mod revalidation;
pub mod session;
#[cfg(test)]
mod simulation;
pub mod subject;
mod telling;
#[cfg(test)]
mod tests;
mod tokens;
pub mod watching;

use crate::coverage::Coverage;
use crate::messages::{
    Change, ClientId, Credentials, DirectoryEntry, Handle, InodeId, LockFamily, LockRange, Notice,
    Operation, Reply, Request, Stale, Watched,
};
use crate::tree::{Capacity, FileToken, Found, Looked, Opened, Outside, Renamed, Wrote};
use commits::Commit;
use contention::Contention;
use delegations::{Delegations, Held};
use directories::Directories;
use growth::Readers;
use host_locks::HostLocks;
use interest::{Instant, Interests};
use locks::Locks;
use orphans::Orphans;
use revalidation::ShortLeases;
use rustc_hash::FxHashMap;
use session::Session;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use subject::Subject;
use tokens::Tokens;
use watching::Watching;

/// Lease of what only the server changes, milliseconds.
pub const PRIVATE_LEASE: u32 = 30_000;
/// Lease of what the host can change as well, milliseconds: so long can a change of the host stay
/// unseen.
pub const SHARED_LEASE: u32 = 1_000;
/// How long a client that must answer a recall has time for it, milliseconds.
pub const FENCE_AFTER: Instant = 30_000;
/// How long two changes may wait for each other, milliseconds.
pub const CIRCLE_PATIENCE: Instant = 5;
/// After so many milliseconds a kernel that does not give up a name is taken to wait for any change of its own.
pub const SUSPICION: Instant = 1_000;
/// How often what is over is swept out, milliseconds.
pub const SWEEP_EVERY: Instant = 30_000;
/// Most ended clients that are remembered.
pub const MAX_ENDED: usize = 1024;
/// Most clients at a time; more are refused with `EUSERS`.
pub const MAX_CLIENTS: usize = 1024;

/// Who changes things behind the server's back.
const OUTSIDE: ClientId = ClientId { node: u16::MAX, incarnation: u64::MAX };

/// An operation at the tree.
pub type Ticket = u64;

/// What happens to the core.
#[derive(Debug)]
pub enum Event {
    /// A client's request came.
    Request(Request),
    /// The tree has done an operation, or failed with an errno.
    Executed {
        /// Of [`Command::Execute`].
        ticket: Ticket,
        /// What came of it.
        result: Result<Done, i32>,
        /// The directories whose names it has changed, as they were after it.
        directories: Vec<Found>,
        /// What it has changed, where [`Core::is_watched`].
        changes: Vec<Change>,
        /// The object whose last name it has taken.
        orphan: Option<InodeId>,
    },
    /// The client will not be heard of again.
    ClientGone(ClientId),
    /// Something has changed behind the server's back.
    Outside(Outside),
    /// Time has passed.
    Tick,
    /// The tree has run [`Command::LockHost`].
    HostLocked {
        /// The file.
        inode: InodeId,
        /// Which of its locks.
        family: LockFamily,
        /// What has changed outside, if something was acquired; or an errno, `EAGAIN` for a conflict.
        result: Result<Outside, i32>,
    },
}

/// What the tree has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Done {
    /// Something that has no result.
    Nothing,
    /// The root or an object's attributes.
    Found(Found),
    /// A name was looked up.
    Looked(Looked),
    /// An object was opened.
    Opened(Opened),
    /// Bytes.
    Data(Vec<u8>),
    /// Content was changed.
    Wrote(Wrote),
    /// Names of a directory, each with what a lookup said where that was asked for.
    Directory(Vec<(DirectoryEntry, Option<Looked>)>),
    /// A position.
    Offset(u64),
    /// The file system's size.
    Capacity(Capacity),
    /// A name of this object was removed.
    Removed(Option<InodeId>),
    /// A name moved.
    Renamed(Renamed),
    /// A directory that can be leased; without numbers yet. And the directory and name by which it is found.
    Listed(Box<crate::batch::Leased>, Option<(InodeId, Vec<u8>)>),
    /// The digests of a span.
    Digests(crate::digests::Digests),
    /// Small files of an image, and their digests.
    ImageDigests(Vec<(Found, crate::digests::Digests)>),
    /// An outsider's lock that conflicts with a request.
    Lock(Option<LockRange>),
}

/// What the core wants done.
#[derive(Debug, PartialEq, Eq)]
pub enum Command {
    /// Answer a request.
    Reply(ClientId, Reply),
    /// Tell a client.
    Notify(ClientId, Notice),
    /// Let the tree do an operation; report [`Event::Executed`].
    Execute {
        /// To report.
        ticket: Ticket,
        /// On whose behalf.
        credentials: Credentials,
        /// What.
        operation: Operation,
        /// The open files it names.
        files: [Option<FileToken>; 2],
        /// The number of what it makes, where the client has chosen that.
        number: Option<u64>,
        /// It is a step of a commit: a program has been told that it is done.
        promised: bool,
    },
    /// Have the tree tell what others than this server change of these objects.
    Watch(Watched),
    /// Close a file at the tree.
    Close(FileToken),
    /// References that the tree gave have ended.
    Forget(InodeId, u64),
    /// The client did not answer: its session has ended, its programs must end.
    Fenced(ClientId),
    /// Run [`crate::tree::Tree::lock_host`], and report [`Event::HostLocked`]. If it acquires something, revalidate the
    /// leases of [`Core::begin_revalidation`] first.
    LockHost {
        /// The file.
        inode: InodeId,
        /// Which of its locks.
        family: LockFamily,
        /// What stays locked in any case.
        keep: Coverage,
        /// What is locked after a success.
        wanted: Coverage,
    },
}

/// An operation that the tree is doing.
#[derive(Debug)]
struct Running {
    client: ClientId,
    sequence: u64,
    subject: Subject,
    /// Number of the last change when it was admitted.
    stamp: u64,
}

/// A finished operation whose answer waits for recalls.
#[derive(Debug)]
struct Waiting {
    running: Running,
    result: Result<Done, i32>,
    directories: Vec<Found>,
    /// What changed under it before it was finished: not to be granted.
    dirty: Vec<Stale>,
    recalls: BTreeSet<u64>,
    since: Instant,
    /// How often it was looked for a circle that it is in.
    looks: u8,
}

/// A recall without its answer.
#[derive(Debug)]
struct Recall {
    client: ClientId,
    items: Vec<Stale>,
    /// For each item, whether the client's kernel needs a lock to give it up.
    needs_lock: Vec<bool>,
    due: Instant,
    /// At `due` the client is fenced; else what it holds has ended by itself.
    fence: bool,
    ticket: Ticket,
}

/// The state of one DC's file-system server.
#[derive(Debug)]
pub struct Core {
    incarnation: u64,
    /// How long changes may wait for each other; `None`: for ever.
    patience: Option<Instant>,
    /// There is, and will be, one client.
    one_client: bool,
    contention: Contention,
    sessions: BTreeMap<ClientId, Session>,
    /// The last clients that ended: their late requests find no session, and make none.
    ended: VecDeque<ClientId>,
    interests: Interests,
    locks: Locks,
    host_locks: HostLocks,
    short_leases: ShortLeases,
    /// The outstanding recalls for outside changes.
    outside_recalls: BTreeSet<u64>,
    tokens: Tokens,
    /// Some clients ignore [`Notice::TokenWanted`] unless they hold the token.
    pub(crate) has_old_clients: bool,
    next_ticket: Ticket,
    running: BTreeMap<Ticket, Running>,
    waiting: BTreeMap<Ticket, Waiting>,
    delegations: Delegations,
    directories: Directories,
    /// By client and sequence number.
    commits: BTreeMap<(ClientId, u64), Commit>,
    watching: Watching,
    orphans: Orphans,
    /// Operations that wait until a delegation is given back, before the tree does them.
    held: BTreeMap<Ticket, Held>,
    /// Requests that wait for a lock.
    blocked: BTreeMap<Ticket, ((ClientId, u64), locks::Key)>,
    next_recall: u64,
    recalls: BTreeMap<u64, Recall>,
    /// What outstanding recalls are about.
    pending: HashMap<Stale, u32>,
    changes: u64,
    /// Number of the last change of each thing, as far back as a running operation can need it.
    changed: HashMap<Stale, u64>,
    readers: Readers,
    /// See [`Core::note_size`]. Empty when the tree does nothing.
    resized_meanwhile: BTreeMap<Ticket, u64>,
    /// Clients that have a file open for writing.
    writers: HashMap<InodeId, BTreeMap<ClientId, u32>>,
    /// References that the tree has given for each object.
    tree_references: FxHashMap<InodeId, u64>,
    swept: Instant,
}

/// How much a core holds, for statistics and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    /// Clients.
    pub clients: usize,
    /// Open files.
    pub open: usize,
    /// Objects that clients refer to.
    pub objects: usize,
    /// Interests.
    pub interests: usize,
    /// Locks held and requests waiting for one.
    pub locks: (usize, usize),
    /// Operations at the tree, and those that wait for recalls.
    pub operations: (usize, usize),
}

impl Core {
    /// A new server; `incarnation` tells its lives apart, `patience` is [`CIRCLE_PATIENCE`], or `None`
    /// where no client ever waits for a lock of its own before it answers a recall.
    #[must_use]
    pub fn new(incarnation: u64, patience: Option<Instant>) -> Self {
        Core {
            incarnation,
            patience,
            one_client: false,
            contention: Contention::default(),
            sessions: BTreeMap::new(),
            ended: VecDeque::new(),
            interests: Interests::default(),
            locks: Locks::default(),
            host_locks: HostLocks::default(),
            short_leases: ShortLeases::default(),
            outside_recalls: BTreeSet::new(),
            tokens: Tokens::default(),
            next_ticket: 0,
            running: BTreeMap::new(),
            waiting: BTreeMap::new(),
            delegations: Delegations::default(),
            directories: Directories::default(),
            commits: BTreeMap::new(),
            watching: Watching::default(),
            orphans: Orphans::default(),
            held: BTreeMap::new(),
            blocked: BTreeMap::new(),
            next_recall: 0,
            recalls: BTreeMap::new(),
            pending: HashMap::new(),
            changes: 0,
            changed: HashMap::new(),
            readers: Readers::default(),
            resized_meanwhile: BTreeMap::new(),
            has_old_clients: false,
            writers: HashMap::new(),
            tree_references: FxHashMap::default(),
            swept: 0,
        }
    }

    /// There will be no more than one client at a time: nobody else can make stale what its kernel
    /// keeps. A second one that greets ends this; what the first one's kernel was allowed to keep before
    /// ends with its leases.
    pub fn one_client(&mut self) {
        self.one_client = self.sessions.len() <= 1;
    }

    /// A client holds objects, one reference each, that an earlier server has answered.
    pub fn adopt(
        &mut self,
        client: ClientId,
        objects: impl Iterator<Item = InodeId>,
        last_handle: u64,
    ) {
        for inode in objects {
            self.refer(client, inode);
        }
        if let Some(session) = self.sessions.get_mut(&client) {
            session.count_handles_from(last_handle);
        }
    }

    /// What the tree calls an open file of a client.
    #[must_use]
    pub fn open_file(&self, client: ClientId, handle: Handle) -> Option<FileToken> {
        Some(self.sessions.get(&client)?.open.get(&handle)?.file)
    }

    /// Takes an event; `now` never goes back.
    pub fn step(&mut self, now: Instant, event: Event) -> Vec<Command> {
        let mut out = Vec::new();
        match event {
            Event::Request(request) => self.request(now, request, &mut out),
            Event::Executed { ticket, result, directories, changes, orphan } => {
                if let Some(inode) = orphan {
                    self.note_orphan(now, inode);
                }
                self.executed(now, ticket, (result, directories, changes), &mut out);
            }
            Event::ClientGone(client) => self.end_client(now, client, &mut out),
            Event::Outside(outside) => self.changed_outside(now, outside, &mut out),
            Event::Tick => self.tick(now, &mut out),
            Event::HostLocked { inode, family, result } => {
                self.host_locked(now, (inode, family), result, &mut out);
            }
        }
        self.go_on_committing(now, &mut out);
        self.advance_host_locks(now, &mut out);
        self.advance_tokens(now, &mut out);
        // Also when nobody watches any more: what still waits would be due for ever.
        let told = self.watching.take(now, |number| !self.recalls.contains_key(&number));
        out.extend(told.into_iter().map(|(client, notice)| Command::Notify(client, notice)));
        out
    }

    /// When [`Event::Tick`] is due, if ever.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let recalls = self.recalls.values().map(|recall| recall.due);
        let circles = self.waiting.values().filter_map(|waiting| self.next_look(waiting));
        let told = self.watching.next_deadline(|number| !self.recalls.contains_key(&number));
        let others = [
            told,
            self.tokens.next_deadline(),
            self.orphans.next_deadline(),
            self.host_locks.next_deadline(),
        ];
        recalls.chain(circles).chain(others.into_iter().flatten()).min()
    }

    /// How much the core holds.
    #[must_use]
    pub fn load(&self) -> Load {
        Load {
            clients: self.sessions.len(),
            open: self.sessions.values().map(|session| session.open.len()).sum(),
            objects: self.tree_references.len(),
            interests: self.interests.load(),
            locks: self.locks.load(),
            operations: (
                self.running.len(),
                self.waiting.len() + self.held.len() + self.tokens.blocked_count(),
            ),
        }
    }

    /// The tree has done an operation: recall what it made stale, then answer.
    fn executed(
        &mut self,
        now: Instant,
        ticket: Ticket,
        (mut result, directories, changes): (Result<Done, i32>, Vec<Found>, Vec<Change>),
        out: &mut Vec<Command>,
    ) {
        let Some(mut running) = self.running.remove(&ticket) else { return };
        let mut stale = match &result {
            Ok(Done::Opened(opened)) => running.subject.stale(&opened.effects, None),
            Ok(Done::Renamed(renamed)) => running.subject.stale(&[], Some(renamed)),
            Ok(Done::Removed(Some(inode))) => {
                running.subject.stale(&[crate::tree::Effect::Attributes(*inode)], None)
            }
            Ok(_) => running.subject.stale(&[], None),
            // A failed write may have written a part.
            Err(_) => match &running.subject {
                Subject::Write(..) | Subject::Change(..) => running.subject.stale(&[], None),
                _ => Vec::new(),
            },
        };
        if result.is_ok() && !self.one_client {
            for directory in running.subject.changed_directories().into_iter().flatten() {
                self.contention.changed(now, directory, running.client);
            }
        }
        let mut dirty = Vec::new();
        if !stale.is_empty() {
            dirty.extend(
                self.changed
                    .iter()
                    .filter(|(_, number)| **number > running.stamp)
                    .map(|(key, _)| key.clone()),
            );
            self.note_changes(&stale);
            running.stamp = self.changes;
            self.prune_changes();
        }
        // Others keep nothing of a leased directory; a rename that waits for it only seems to.
        let is_step = self.commits.contains_key(&(running.client, running.sequence));
        stale.retain(|it| !is_step || !matches!(it, Stale::Name(..)));
        let size = self.note_size(ticket, &running.subject, &mut result);
        let mut recalls = self.recall(now, ticket, running.client, (&stale, size), out);
        if self.watching.any() {
            // What is written back is not waited for: it could be asked for by who is told. Its closing is.
            let waits = !is_step && !matches!(running.subject, Subject::Change(_, true, _));
            let numbers = self.tell(now, (ticket, waits), running.client, changes, &recalls);
            recalls.extend(numbers);
        }
        if let (Subject::Change(inode, _, true), Ok(_)) = (&running.subject, &result) {
            recalls.extend(self.announce_owner(now, ticket, (running.client, *inode), out));
        }
        let (since, looks) = (now, 0);
        let waiting = Waiting { running, result, directories, dirty, recalls, since, looks };
        if waiting.recalls.is_empty() {
            self.finish(now, waiting, out);
        } else {
            self.waiting.insert(ticket, waiting);
        }
    }

    /// What is being answered about these is no longer to be cached.
    fn note_changes(&mut self, stale: &[Stale]) {
        self.changes += 1;
        for key in stale {
            self.changed.insert(key.clone(), self.changes);
            if let Stale::Content(inode) = key {
                self.changed.insert(Stale::Attributes(*inode), self.changes);
            }
        }
    }

    /// Asks every other client that may hold something of this to give it up, and tells of a file's new `size`.
    fn recall(
        &mut self,
        now: Instant,
        ticket: Ticket,
        by: ClientId,
        (stale, size): (&[Stale], Option<(InodeId, u64)>),
        out: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let mut conflicts: BTreeMap<ClientId, (Vec<Stale>, Vec<bool>, Instant)> = BTreeMap::new();
        for key in stale {
            for conflict in self.interests.conflicts(key, by, now) {
                let (items, needs_lock, until) = conflicts.entry(conflict.client).or_default();
                items.push(conflict.stale);
                needs_lock.push(conflict.needs_lock);
                *until = conflict.until.max(*until);
            }
        }
        let behind = size.map_or_else(Vec::new, |size| self.readers.resize(by, size));
        for (client, (inode, _)) in behind.iter().filter_map(|client| Some((*client, size?))) {
            let (items, needs_lock, until) = conflicts.entry(client).or_default();
            let attributes = Stale::Attributes(inode);
            if !items.contains(&attributes) && !items.contains(&Stale::Content(inode)) {
                items.push(attributes);
                needs_lock.push(false);
            }
            *until = (now + Instant::from(PRIVATE_LEASE)).max(*until);
        }
        let mut numbers = BTreeSet::new();
        for (client, (items, needs_lock, until)) in conflicts {
            self.next_recall += 1;
            let number = self.next_recall;
            let grown = size.filter(|_| behind.contains(&client));
            grown.into_iter().for_each(|size| self.readers.tell(client, size, number));
            for item in &items {
                self.interests.recalled(client, item, number);
                *self.pending.entry(item.clone()).or_default() += 1;
            }
            let last = now + FENCE_AFTER;
            let notice =
                Notice::Recall { number, stale: items.clone(), locked: needs_lock.clone(), grown };
            let (due, fence) = (until.min(last), until > last);
            let recall = Recall { client, items, needs_lock, due, fence, ticket };
            self.recalls.insert(number, recall);
            numbers.insert(number);
            out.push(Command::Notify(client, notice));
        }
        numbers
    }

    /// A recall is over: answered, or what it was about has ended.
    fn settle(&mut self, now: Instant, number: u64, out: &mut Vec<Command>) {
        self.outside_recalls.remove(&number);
        let Some(recall) = self.recalls.remove(&number) else { return };
        for item in &recall.items {
            self.interests.given_up(recall.client, item, number);
            match item {
                Stale::Delegation(inode) => {
                    self.delegations.end(recall.client, *inode);
                    self.directories.end(recall.client, *inode);
                }
                Stale::Attributes(inode) | Stale::Content(inode) => {
                    self.readers.heard(recall.client, *inode, number);
                }
                Stale::Name(..) => {}
            }
            if let Some(count) = self.pending.get_mut(item) {
                *count -= 1;
                if *count == 0 {
                    self.pending.remove(item);
                }
            }
        }
        self.release_held(now, recall.ticket, number, out);
        let Some(waiting) = self.waiting.get_mut(&recall.ticket) else { return };
        waiting.recalls.remove(&number);
        if waiting.recalls.is_empty()
            && let Some(waiting) = self.waiting.remove(&recall.ticket)
        {
            self.finish(now, waiting, out);
        }
    }

    /// Forgets changes that no operation under way can meet.
    fn prune_changes(&mut self) {
        const ROOM: usize = 256;
        if self.running.is_empty() && self.waiting.is_empty() {
            self.changed.clear();
        }
        if self.changed.len() <= ROOM {
            return;
        }
        let running = self.running.values().map(|running| running.stamp);
        let waiting = self.waiting.values().map(|waiting| waiting.running.stamp);
        // The operation that has just been finished is in neither map and has the newest stamp.
        let oldest = running.chain(waiting).min().unwrap_or(self.changes);
        self.changed.retain(|_, number| *number > oldest);
    }

    fn tick(&mut self, now: Instant, out: &mut Vec<Command>) {
        let due: Vec<u64> = self
            .recalls
            .iter()
            .filter(|(_, recall)| recall.due <= now)
            .map(|(number, _)| *number)
            .collect();
        for number in due {
            match self.recalls.get(&number).map(|recall| (recall.client, recall.fence)) {
                // The server is the slow side: fencing would discard the client's acknowledged writes.
                Some((client, true)) if self.is_executing_commit(client) => {
                    self.recalls.entry(number).and_modify(|it| it.due = now + FENCE_AFTER);
                }
                Some((client, true)) => {
                    out.push(Command::Fenced(client));
                    self.end_client(now, client, out);
                    // A state that came from elsewhere may name a client that has no session.
                    self.settle(now, number, out);
                }
                Some((_, false)) => self.settle(now, number, out),
                None => {}
            }
        }
        self.fence_holders(now, out);
        self.break_circles(now, out);
        self.tell_of_orphans(now, out);
        if now >= self.swept + SWEEP_EVERY {
            self.swept = now;
            self.interests.expire(now);
            self.contention.expire(now);
            self.short_leases.prune(now);
            self.short_leases.prune_cached(now, &self.interests);
        }
    }

    /// Everything of a client ends: open files, locks, references, leases, recalls.
    fn end_client(&mut self, now: Instant, client: ClientId, out: &mut Vec<Command>) {
        // Also one that was never heard of: its greeting may still be on the way.
        if !self.ended.contains(&client) {
            self.ended.push_back(client);
        }
        if self.ended.len() > MAX_ENDED {
            self.ended.pop_front();
        }
        let Some(session) = self.sessions.remove(&client) else { return };
        self.watch(client, Watched::Nothing, out);
        self.watching.end(client);
        let mut open: Vec<(Handle, session::Open)> = session.open.into_iter().collect();
        open.sort_by_key(|(handle, _)| *handle);
        for (_, open) in open {
            self.close(client, &open, out);
        }
        self.interests.end_client(client);
        self.delegations.end_client(client);
        self.directories.end_client(client);
        self.commits.retain(|(owner, _), _| *owner != client);
        self.held.retain(|_, held| held.running.client != client);
        self.blocked.retain(|_, ((owner, _), _)| *owner != client);
        self.tokens.cancel_blocked(client);
        self.pass_on(now, client, out);
        let mut objects: Vec<InodeId> = session.references.into_keys().collect();
        objects.sort();
        for inode in objects {
            self.forget_if_unused(inode, out);
        }
        let recalls: Vec<u64> = self
            .recalls
            .iter()
            .filter(|(_, recall)| recall.client == client)
            .map(|(number, _)| *number)
            .collect();
        for number in recalls {
            self.settle(now, number, out);
        }
    }

    /// The operations that are at the tree, or wait for recalls.
    fn under_way(&self) -> impl Iterator<Item = &Running> {
        let waits = self.waiting.values().map(|it| &it.running);
        let held = self.held.values().map(|it| &it.running);
        self.running.values().chain(waits).chain(held)
    }

    /// Whether one of them is a client's.
    fn is_at_work(&self, client: ClientId) -> bool {
        self.under_way().any(|it| it.client == client)
    }

    /// Locks and tokens of a client that has ended go to others, but only after its last operation: a write of its
    /// would else land on what the next one has written.
    fn pass_on(&mut self, now: Instant, client: ClientId, out: &mut Vec<Command>) {
        if !self.is_at_work(client) {
            let granted = self.locks.release_client(client);
            self.grant_locks(granted, out);
            self.return_all_tokens(now, client, out);
        }
    }

    fn close(&mut self, client: ClientId, open: &session::Open, out: &mut Vec<Command>) {
        if open.reads {
            self.readers.close(client, open.inode);
        }
        if open.writes
            && let Some(writers) = self.writers.get_mut(&open.inode)
        {
            if let Some(count) = writers.get_mut(&client) {
                *count -= 1;
                if *count == 0 {
                    writers.remove(&client);
                }
            }
            if writers.is_empty() {
                self.writers.remove(&open.inode);
                self.watching.forget(open.inode);
                self.set_mapped(open.inode, false);
            }
        }
        out.push(Command::Close(open.file));
    }

    fn forget_if_unused(&mut self, inode: InodeId, out: &mut Vec<Command>) {
        if !self.sessions.values().any(|session| session.references.contains_key(&inode))
            && let Some(count) = self.tree_references.remove(&inode)
        {
            self.orphans.forget(inode);
            out.push(Command::Forget(inode, count));
        }
    }

    /// Answers requests whose locks have been granted.
    fn grant_locks(&mut self, tickets: Vec<Ticket>, out: &mut Vec<Command>) {
        for ticket in tickets {
            if let Some((request, key)) = self.blocked.remove(&ticket) {
                self.confirm_lock(key, request, out);
            }
        }
    }

    /// Fails a request that waits for a lock.
    fn refuse_lock(&mut self, ticket: Ticket, errno: i32, out: &mut Vec<Command>) {
        self.locks.cancel(ticket);
        if let Some(((client, sequence), _)) = self.blocked.remove(&ticket) {
            self.reply(client, sequence, Err(errno), true, out);
        }
    }
}
