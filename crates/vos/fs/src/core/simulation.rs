//! Seeded simulation of the core with several clients that cache under leases, over a network that
//! delays, reorders, repeats, loses and cuts, and a tree whose work takes any time.
//!
//! The clients are models of a kernel with its client: they keep names and attributes for as long as
//! their leases say, and pages of files as long as nobody recalls them. Every change writes a value of
//! its own, so that whatever a client reads can be placed in the order in which the tree was changed.
//! Writes to a file that is delegated to a client are held back there, and count as acknowledged at once.
//! In some worlds clients also lease directories ([`leases`]) or map a file ([`mappings`]).
//!
//! Invariants, each with its test or check:
//! - *Coherence*: what a client reads from its cache is never older than an acknowledged change.
//! - *Once*: no request is done twice at the tree.
//! - *Liveness*: when the network is whole, every request of a living client is answered, also if one client hangs
//!   for ever.
//! - *Nothing left*: when all clients are gone, nothing is held, at the core or at the tree.
//!
//! `DVS_SEED=n` begins with the world of that seed, `DVS_SEEDS=k` runs `k` in each test, and `DVS_TRACE=1` prints what
//! happens in them.

mod client;
mod leases;
mod mappings;

use super::{Command, Core, Done, Event, Load, Running};
use crate::messages::{
    ClientId, Credentials, InodeId, Notice, Operation, PROTOCOL, ROOT, Reply, Request, Time,
};
use crate::server::execute;
use crate::test_random::Random;
use crate::tree::memory::MemoryTree;
use crate::tree::{Caller, FileToken, Life, Make, Tree};
use client::{Asked, Client};
use std::collections::{BTreeSet, HashMap};
use std::sync::LazyLock;

const CLIENTS: u16 = 4;
const NAMES: [&[u8]; 3] = [b"a", b"b", b"c"];
const STEPS: usize = 6000;
const WORLDS: usize = 10;
/// Most events until a world comes to rest.
const MAX_ROUNDS: usize = 100_000;
const CREDENTIALS: Credentials = Credentials { uid: 0, gid: 0, pid: 1, umask: 0 };

/// What is cached and changed: the existence of a name, the mtime of a file, its first eight bytes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Thing {
    Name(InodeId, Vec<u8>),
    Mtime(InodeId),
    Content(InodeId),
}

#[derive(Debug)]
enum Message {
    Request(Request),
    Reply(ClientId, Reply),
    Notice(ClientId, Notice),
}

impl Message {
    fn client(&self) -> ClientId {
        match self {
            Message::Request(request) => request.client,
            Message::Reply(client, _) | Message::Notice(client, _) => *client,
        }
    }
}

struct Work {
    ticket: u64,
    client: ClientId,
    sequence: u64,
    credentials: Credentials,
    operation: Operation,
    files: [Option<FileToken>; 2],
    number: Option<u64>,
    /// Of a commit.
    is_step: bool,
}

/// How often something has happened, so that a test does not pass because nothing did.
#[derive(Debug, Default)]
struct Counts {
    fenced: usize,
    cached_reads: usize,
    written_back: usize,
    /// Files that were delegated because a client asked.
    asked_for: usize,
    /// Names that were changed under leases, and leases that were recalled.
    steps: usize,
    recalled: usize,
    /// Of the mapped file, written back.
    pages: usize,
    /// Of the mapped file, without its token.
    clean_reads: usize,
}

struct World {
    random: Random,
    now: u64,
    core: Core,
    tree: MemoryTree,
    clients: Vec<Client>,
    next_incarnation: u64,
    network: Vec<Message>,
    work: Vec<Work>,
    finished: Vec<Event>,
    closing: Vec<FileToken>,
    executed: BTreeSet<(ClientId, u64)>,
    /// Order of each value that the tree has had, by thing.
    orders: HashMap<Thing, HashMap<u64, u64>>,
    last_order: u64,
    acknowledged: HashMap<Thing, u64>,
    value: u64,
    counts: Counts,
    /// Whether clients make and lease directories.
    leases: bool,
    /// Those that were made, with where.
    directories: Vec<(InodeId, InodeId, Vec<u8>)>,
    /// The file that all map, and what the tree has in it.
    mapped: Option<InodeId>,
    count: u64,
    /// Kernels that need the directory's lock to forget a name.
    locking_kernels: bool,
}

impl World {
    fn new(random: Random, life: Life, locking_kernels: bool) -> Self {
        let mut world = World {
            random,
            now: 1_000,
            core: Core::new(1, locking_kernels.then_some(super::CIRCLE_PATIENCE)),
            tree: MemoryTree::new(life),
            clients: Vec::new(),
            next_incarnation: 0,
            network: Vec::new(),
            work: Vec::new(),
            finished: Vec::new(),
            closing: Vec::new(),
            executed: BTreeSet::new(),
            orders: HashMap::new(),
            last_order: 0,
            acknowledged: HashMap::new(),
            value: 0,
            counts: Counts::default(),
            leases: false,
            directories: Vec::new(),
            mapped: None,
            count: 0,
            locking_kernels,
        };
        for node in 0..CLIENTS {
            world.clients.push(Client::new(ClientId { node, incarnation: 0 }));
            world.restart(usize::from(node));
        }
        world
    }

    fn restart(&mut self, index: usize) {
        self.next_incarnation += 1;
        let node = index as u16;
        // What was held back goes with it.
        for (inode, delegated) in self.clients[index].delegated.drain() {
            if let Some(before) = delegated.before {
                self.acknowledged.insert(Thing::Content(inode), before);
            }
        }
        self.acknowledged.extend(self.clients[index].leasing.undone());
        self.clients[index] = Client::new(ClientId { node, incarnation: self.next_incarnation });
        self.ask(index, Operation::Hello { protocol: PROTOCOL });
    }

    fn some_name(&mut self) -> Vec<u8> {
        NAMES[self.random.below(NAMES.len() as u64) as usize].to_vec()
    }

    /// Asks the server, when it knows all that was done under leases; or takes the operation as a step.
    fn ask(&mut self, index: usize, operation: Operation) {
        let leasing = &mut self.clients[index].leasing;
        if let Operation::WriteBack { inode, .. } | Operation::Release { inode, .. } = operation
            && leasing.subtree_of(inode).is_some()
            && leasing.behind.is_empty()
        {
            return leasing.take(None, operation, Vec::new());
        }
        if client::changes_names(&operation) {
            operation.objects().into_iter().flatten().for_each(|it| leasing.give_back_around(it));
        }
        if leasing.is_committed() {
            return self.send(index, operation);
        }
        leasing.behind.push(operation);
        self.commit(index);
    }

    fn send(&mut self, index: usize, operation: Operation) {
        let client = &mut self.clients[index];
        client.sequence += 1;
        let answered = client.asked.keys().next().map_or(client.sequence - 1, |first| first - 1);
        let request = Request {
            client: client.id,
            sequence: client.sequence,
            answered,
            credentials: CREDENTIALS,
            operation,
        };
        let mark = client.stale.len() as u64;
        let (sent, changed) = (self.now, Vec::new());
        let asked = Asked { request: request.clone(), sent, mark, changed, then: None };
        client.asked.insert(client.sequence, asked);
        self.network.push(Message::Request(request));
    }

    fn step_core(&mut self, event: Event) {
        trace(self.now, &event);
        let commands = self.core.step(self.now, event);
        for command in commands {
            trace(self.now, &command);
            match command {
                Command::Reply(client, reply) => self.network.push(Message::Reply(client, reply)),
                Command::Notify(client, notice) => {
                    self.network.push(Message::Notice(client, notice));
                }
                Command::Execute { ticket, credentials, operation, files, number, .. } => {
                    let Running { client, sequence, .. } = self.core.running[&ticket];
                    let is_step = self.core.commits.contains_key(&(client, sequence));
                    let work = Work {
                        ticket,
                        client,
                        sequence,
                        credentials,
                        operation,
                        files,
                        number,
                        is_step,
                    };
                    self.work.push(work);
                }
                Command::Watch(_) => {}
                Command::LockHost { .. } => unreachable!("no client locks a shared file"),
                Command::Close(file) => self.close(file),
                Command::Forget(inode, count) => self.tree.forget(inode, count),
                Command::Fenced(client) => {
                    self.counts.fenced += 1;
                    if let Some(index) = self.index(client) {
                        // Whoever runs the client ends its programs: it reads no more.
                        self.restart(index);
                    }
                }
            }
        }
    }

    /// Work that is under way keeps its file, as a thread does that is in the middle of a write.
    fn close(&mut self, file: FileToken) {
        if self.work.iter().any(|work| work.files.contains(&Some(file))) {
            self.closing.push(file);
        } else {
            self.tree.close(file);
        }
    }

    fn index(&self, client: ClientId) -> Option<usize> {
        self.clients.iter().position(|other| other.id == client)
    }

    /// The tree does one piece of work, at some moment after it was asked and before it is told.
    fn do_work(&mut self, index: usize) {
        let work = self.work.swap_remove(index);
        trace(self.now, &("done", work.ticket, &work.operation));
        let now = Time { seconds: self.now as i64, nanoseconds: 0 };
        let caller = Caller { credentials: work.credentials, now, number: work.number };
        let result = execute::run(&self.tree, caller, &work.operation, work.files);
        std::mem::take(&mut self.closing).into_iter().for_each(|file| self.close(file));
        self.check_leases((self.index(work.client), work.is_step), &work.operation, &result);
        self.check_mapping(&work.operation);
        let only_looks =
            matches!(work.operation, Operation::Read { .. } | Operation::GetAttributes { .. });
        if !only_looks && !work.is_step {
            let first = self.executed.insert((work.client, work.sequence));
            assert!(first, "{:?} ran twice", work.operation);
        }
        let mut changed = Vec::new();
        match (&work.operation, &result) {
            // These have had their order since the client did them.
            (operation, _) if work.is_step && client::changes_names(operation) => {}
            (Operation::MakeDirectory { parent, name, .. }, Ok(Done::Found(found))) => {
                let inode = found.attributes.inode;
                self.directories.push((inode, *parent, name.clone()));
                changed.push((Thing::Name(*parent, name.clone()), inode.number));
            }
            (Operation::Create { parent, name, .. }, Ok(Done::Opened(opened))) => {
                let inode = opened.found.attributes.inode;
                changed.push((Thing::Name(*parent, name.clone()), inode.number));
            }
            (
                Operation::Unlink { parent, name } | Operation::RemoveDirectory { parent, name },
                Ok(_),
            ) => {
                changed.push((Thing::Name(*parent, name.clone()), 0));
            }
            (
                Operation::Rename { parent, name, new_parent, new_name, .. },
                Ok(Done::Renamed(renamed)),
            ) => {
                let moved = renamed.moved.map_or(0, |inode| inode.number);
                if name != new_name && renamed.other != renamed.moved {
                    changed.push((Thing::Name(*parent, name.clone()), 0));
                    changed.push((Thing::Name(*new_parent, new_name.clone()), moved));
                }
            }
            (Operation::SetAttributes { inode, .. }, Ok(Done::Found(found))) => {
                let value = found.attributes.modified.seconds as u64;
                changed.push((Thing::Mtime(*inode), value));
            }
            (Operation::Write { inode, data, .. }, Ok(Done::Wrote(_))) => {
                changed.push((Thing::Content(*inode), value_of(data)));
                // A write sets the mtime as well, to the time of day.
                changed.push((Thing::Mtime(*inode), self.now));
            }
            (Operation::WriteBack { inode, data, .. }, Ok(_)) => {
                self.counts.written_back += 1;
                changed.push((Thing::Content(*inode), value_of(data)));
                changed.push((Thing::Mtime(*inode), self.now));
            }
            _ => {}
        }
        let directories = match &result {
            Ok(_) => execute::directories(&self.tree, &work.operation),
            Err(_) => Vec::new(),
        };
        for directory in &directories {
            let attributes = &directory.attributes;
            let value = attributes.modified.seconds as u64;
            changed.push((Thing::Mtime(attributes.inode), value));
        }
        let mut orders = Vec::new();
        for (thing, value) in changed {
            self.last_order += 1;
            self.orders.entry(thing.clone()).or_default().insert(value, self.last_order);
            orders.push((thing, self.last_order));
        }
        if let Some(client) = self.index(work.client)
            && let Some(asked) = self.clients[client].asked.get_mut(&work.sequence)
        {
            asked.changed.extend(orders);
        }
        self.finished.push(Event::Executed {
            ticket: work.ticket,
            orphan: result.as_ref().ok().and_then(|done| execute::orphan(&self.tree, done)),
            result,
            directories,
            changes: Vec::new(),
        });
    }

    /// A value that comes from a cache must be at least as new as every acknowledged change.
    fn check(&mut self, client: ClientId, thing: &Thing, value: u64) {
        self.counts.cached_reads += 1;
        let acknowledged = self.acknowledged.get(thing).copied().unwrap_or(0);
        let order = self.orders.get(thing).and_then(|orders| orders.get(&value)).copied();
        let order = order.unwrap_or(0);
        assert!(
            order >= acknowledged,
            "{client:?} reads {value} of {thing:?} from its cache: order {order}, \
             but {acknowledged} has been acknowledged (at {})",
            self.now
        );
    }

    /// Reads everything that every client may still have in its cache.
    fn check_all(&mut self) {
        if self.locking_kernels {
            // Changes may have been answered early.
            return;
        }
        let mut reads = Vec::new();
        for client in &self.clients {
            for ((parent, name), (inode, until)) in &client.names {
                if self.now < *until {
                    let value = inode.map_or(0, |inode| inode.number);
                    reads.push((client.id, Thing::Name(*parent, name.clone()), value));
                }
            }
            for (inode, (mtime, until)) in &client.mtimes {
                if self.now < *until {
                    reads.push((client.id, Thing::Mtime(*inode), mtime.seconds as u64));
                }
            }
            for (inode, value) in &client.pages {
                if client.open.iter().any(|(_, open)| open == inode) {
                    reads.push((client.id, Thing::Content(*inode), *value));
                }
            }
        }
        for (client, thing, value) in reads {
            self.check(client, &thing, value);
        }
    }

    fn deliver(&mut self, index: usize) {
        let message = self.network.swap_remove(index);
        let Some(at) = self.index(message.client()) else {
            // Of an earlier life: requests can still arrive.
            if let Message::Request(request) = message {
                self.step_core(Event::Request(request));
            }
            return;
        };
        if self.clients[at].cut {
            self.network.push(message);
            return;
        }
        trace(self.now, &("delivered", &message));
        match message {
            // Lost: the client asks again.
            Message::Request(Request { sequence, .. })
            | Message::Reply(_, Reply { sequence, .. })
                if self.random.percent(3) =>
            {
                let asked = self.clients[at].asked.get(&sequence);
                self.network.extend(asked.map(|asked| Message::Request(asked.request.clone())));
            }
            Message::Request(request) => {
                if self.random.percent(10) {
                    self.network.push(Message::Request(request.clone()));
                }
                self.step_core(Event::Request(request));
            }
            Message::Reply(_, reply) => self.take_reply(at, reply),
            Message::Notice(_, Notice::Recall { number, stale, .. }) => {
                let client = &mut self.clients[at];
                client.stale.extend(stale.iter().cloned());
                client.recalls.push((number, stale));
                self.do_recalls(at);
            }
            Message::Notice(_, Notice::TokenWanted(inode)) => self.give_token_up(at, inode),
            Message::Notice(..) => {}
        }
    }

    fn tick(&mut self) {
        if self.core.next_deadline().is_some_and(|due| due <= self.now) {
            self.step_core(Event::Tick);
        }
        if self.random.percent(2) {
            self.step_core(Event::Tick);
        }
    }

    fn step(&mut self, faults: bool) {
        let at = self.random.below(u64::from(CLIENTS)) as usize;
        match self.random.below(100) {
            0..=29 => self.act(at),
            30..=69 if !self.network.is_empty() => {
                let index = self.random.below(self.network.len() as u64) as usize;
                // A removal is often overtaken by so much that its name means something else.
                let is_slow = matches!(&self.network[index], Message::Request(it)
                    if matches!(it.operation, Operation::RemoveDirectory { .. }));
                if !is_slow || self.random.percent(2) {
                    self.deliver(index);
                }
            }
            70..=81 if !self.work.is_empty() => {
                let index = self.random.below(self.work.len() as u64) as usize;
                // What a dead client has left is often overtaken, too.
                let is_slow =
                    self.mapped.is_some() && self.index(self.work[index].client).is_none();
                if !is_slow || self.random.percent(2) {
                    self.do_work(index);
                }
            }
            82..=93 if !self.finished.is_empty() => {
                let index = self.random.below(self.finished.len() as u64) as usize;
                let event = self.finished.swap_remove(index);
                self.step_core(event);
            }
            94..=97 => self.now += self.random.below(20),
            98 if faults => match self.random.below(6) {
                0 => self.clients[at].cut = true,
                1..=3 => self.clients[at].cut = false,
                4 => {
                    // The node has died, and that is certain: its programs are gone.
                    let maps = self.work.iter().find(|it| self.is_mapped(&it.operation));
                    let at = maps.and_then(|it| self.index(it.client)).unwrap_or(at);
                    let id = self.clients[at].id;
                    self.restart(at);
                    self.step_core(Event::ClientGone(id));
                }
                // Long enough for leases to end, in steps that a timer would take.
                _ => {
                    let end = self.now + self.random.below(40_000);
                    while let Some(due) = self.core.next_deadline().filter(|due| *due <= end) {
                        self.now = self.now.max(due);
                        self.step_core(Event::Tick);
                        self.check_all();
                    }
                    self.now = end;
                }
            },
            _ => {}
        }
        self.tick();
        if self.random.percent(10) {
            self.check_all();
        }
    }

    /// One client hangs for ever: all that the others have asked is answered.
    fn outlast(&mut self, hung: usize) {
        for (at, client) in self.clients.iter_mut().enumerate() {
            client.cut = at == hung;
        }
        let hung = self.clients[hung].id;
        for _ in 0..MAX_ROUNDS {
            let cut = self.index(hung).map(|_| hung);
            if let Some(index) = self.network.iter().position(|it| Some(it.client()) != cut) {
                self.deliver(index);
            } else if !self.work.is_empty() {
                self.do_work(0);
            } else if let Some(event) = self.finished.pop() {
                self.step_core(event);
            } else if let Some(waits) =
                self.clients.iter().find(|it| !it.cut && !it.asked.is_empty())
            {
                let due = self.core.next_deadline();
                let due = due.unwrap_or_else(|| panic!("unanswered for ever: {:?}", waits.asked));
                self.now = self.now.max(due);
                self.step_core(Event::Tick);
                self.check_all();
            } else {
                return;
            }
        }
        panic!("the others do not come to rest");
    }

    /// The network is whole: everything that was asked is answered.
    fn settle(&mut self) {
        for at in 0..self.clients.len() {
            self.clients[at].cut = false;
            self.commit(at);
        }
        let mut rounds = 0;
        while !self.network.is_empty() || !self.work.is_empty() || !self.finished.is_empty() {
            rounds += 1;
            assert!(rounds < MAX_ROUNDS, "the network does not come to rest");
            if !self.network.is_empty() {
                let index = self.random.below(self.network.len() as u64) as usize;
                self.deliver(index);
            }
            if !self.work.is_empty() {
                self.do_work(0);
            }
            if !self.finished.is_empty() {
                let event = self.finished.swap_remove(0);
                self.step_core(event);
            }
            if self.network.is_empty() && self.work.is_empty() && self.finished.is_empty() {
                // Only circles are left, and they are broken in time.
                let fenced = self.counts.fenced;
                self.now += super::CIRCLE_PATIENCE;
                self.step_core(Event::Tick);
                assert_eq!(self.counts.fenced, fenced, "a client that answers is not fenced");
            }
        }
        self.check_all();
        for client in &self.clients {
            assert!(client.asked.is_empty(), "unanswered: {:?}", client.asked);
            assert!(client.recalls.is_empty(), "recalls are left");
        }
        let load = self.core.load();
        assert_eq!(load.operations, (0, 0));
    }

    /// All clients go; nothing is left of them.
    fn end(mut self) -> Counts {
        let ids: Vec<ClientId> = self.clients.iter().map(|client| client.id).collect();
        for id in ids {
            self.step_core(Event::ClientGone(id));
        }
        assert_eq!(self.core.load(), Load::default());
        assert_eq!(self.core.delegations.len(), 0);
        assert!(self.core.directories.is_empty() && self.core.commits.is_empty());
        assert!(self.core.pending.is_empty() && self.core.recalls.is_empty());
        assert!(self.core.writers.is_empty() && self.core.next_deadline().is_none());
        assert_eq!(self.tree.held(), (0, 0), "references and open files are left at the tree");
        self.counts
    }
}

fn value_of(data: &[u8]) -> u64 {
    data.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// The chance of each world; the seed that is printed last is that of the one that failed.
fn worlds(name: &str) -> impl Iterator<Item = Random> {
    let count =
        std::env::var("DVS_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(WORLDS);
    Random::series(name).take(count)
}

fn trace(now: u64, what: &dyn std::fmt::Debug) {
    static WANTED: LazyLock<bool> = LazyLock::new(|| std::env::var_os("DVS_TRACE").is_some());
    if *WANTED {
        println!("{now} {what:?}");
    }
}

/// Runs worlds, each after `prepare`.
fn run_with(name: &str, life: Life, faults: bool, prepare: impl Fn(&mut World)) -> Counts {
    let mut counts = Counts::default();
    for random in worlds(name) {
        let mut world = World { counts, ..World::new(random, life, false) };
        prepare(&mut world);
        // Much must come together for a lease, or for a token to move.
        let has_more = world.leases || world.mapped.is_some();
        for _ in 0..if has_more { 2 * STEPS } else { STEPS } {
            world.step(faults);
        }
        if faults {
            world.outlast(0);
        }
        world.settle();
        counts = world.end();
    }
    println!("{counts:?}");
    assert!(counts.written_back > 20, "hardly anything was held back");
    assert!(counts.asked_for > 0, "no old file was delegated");
    assert!(counts.cached_reads > 1000, "the clients did not cache");
    assert!(!faults || life == Life::Shared || counts.fenced > 0, "no client was ever fenced");
    counts
}

fn run(name: &str, life: Life, faults: bool) {
    run_with(name, life, faults, |_| {});
}

fn run_with_leases(name: &str, faults: bool) {
    let counts = run_with(name, Life::Private, faults, |world| world.leases = true);
    assert!(counts.steps > 50 && counts.recalled > 5, "hardly anything was leased");
}

fn run_with_mapping(name: &str, faults: bool) {
    let counts = run_with(name, Life::Private, faults, |world| {
        let caller = Caller { credentials: CREDENTIALS, now: Time::default(), number: None };
        let made = world.tree.make(&caller, ROOT, b"mapped", Make::Node(libc::S_IFREG | 0o644, 0));
        let inode = made.unwrap().attributes.inode;
        world.tree.forget(inode, 1);
        world.mapped = Some(inode);
    });
    assert!(counts.pages > 20, "the token hardly moved");
    assert!(counts.clean_reads > 0, "nobody read without the token");
}

#[test]
fn no_cache_is_older_than_an_acknowledged_change() {
    run("coherence", Life::Private, false);
}

#[test]
fn no_cache_is_older_when_links_are_cut_and_nodes_die() {
    run("coherence with faults", Life::Private, true);
}

#[test]
fn no_cache_is_older_under_short_leases() {
    run("short leases", Life::Shared, true);
}

fn replay_with_short_leases(seed: u64) {
    let mut world = World::new(Random::new(seed), Life::Shared, false);
    (0..STEPS).for_each(|_| world.step(true));
    world.settle();
    assert!(world.end().cached_reads > 0);
}

/// In this world, an opening overtakes one that drops the pages of an expired lease.
#[test]
fn no_cache_is_older_when_two_openings_race() {
    replay_with_short_leases(1_798_859_728_249_564_011);
}

/// In this world, a client reads a file, and another writes it, before the reply to its creation arrives.
#[test]
fn no_cache_is_older_after_a_late_reply_to_create() {
    replay_with_short_leases(1_799_174_476_002_535_203);
}

#[test]
fn no_cache_is_older_under_endless_leases() {
    run("endless leases", Life::Image, true);
}

#[test]
fn what_is_done_under_a_lease_is_committed_before_anybody_sees_it() {
    run_with_leases("leased directories", false);
}

#[test]
fn leased_directories_outlast_holders_that_die_or_hang() {
    run_with_leases("leased directories with faults", true);
}

#[test]
fn a_mapped_file_has_one_copy() {
    run_with_mapping("mappings", false);
}

#[test]
fn a_mapped_file_outlasts_holders_that_die_or_hang() {
    run_with_mapping("mappings with faults", true);
}

/// Kernels that need a directory's lock to forget one of its names (an image's) come to wait for each other; nobody is
/// fenced for it and everything is answered. (Coherence has the gap that [`super`] names, so this world
/// only checks that it comes to rest.)
#[test]
fn kernels_that_wait_for_each_other_come_free() {
    for random in worlds("circles") {
        let mut world = World::new(random, Life::Image, true);
        for _ in 0..STEPS / 4 {
            world.step(false);
        }
        world.settle();
        assert_eq!(world.counts.fenced, 0);
        world.end();
    }
}
