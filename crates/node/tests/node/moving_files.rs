//! The file-system server moves between two nodes while clients on both use it.

use dvs_dvk::{Dc, DcId, MoveError, Node, NodeConfig};
use dvs_fs::messages::{
    AttributeChanges, ClientId, Credentials, Handle, InodeId, LockFamily, LockKind, LockOwner,
    LockRange, MAX_IO, Operation, Outcome, ROOT, Time, TimeChange,
};
use dvs_fs::tree::memory::MemoryTree;
use dvs_fs::{FileServer, IdMap, Image, SystemClock, TreeConfig};
use dvs_fs_client::Client;
use dvs_node::{FilesMoveError, FilesWelcome, MovableFiles, connect_files};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

const MOVES: u16 = 200;
/// Bound of every wait. Shorter than a lease, whose end would make up for a lost recall.
const LONG: Duration = Duration::from_secs(25);
const WHO: Credentials = Credentials { uid: 0, gid: 0, pid: 1, umask: 0 };
/// Threads of each node that append, and that lock.
const EACH: u64 = 2;

struct Seat {
    tree: Option<TreeConfig>,
    arrived: Sender<MovableFiles>,
    fenced: AtomicBool,
}

impl FilesWelcome for Seat {
    fn tree(&self) -> Option<&TreeConfig> {
        self.tree.as_ref()
    }

    fn arrived(&self, files: MovableFiles) {
        self.arrived.send(files).unwrap();
    }

    fn fenced(&self, _: u16) {
        self.fenced.store(true, SeqCst);
    }
}

/// What programs of one node do.
struct User {
    client: Arc<Client>,
    /// Microseconds of the slowest operation.
    longest: AtomicU64,
}

type File = (InodeId, Handle);

impl User {
    fn ask(&self, operation: Operation) -> Outcome {
        let (start, what) = (Instant::now(), std::mem::discriminant(&operation));
        let answer = self.client.perform(WHO, operation);
        self.longest.fetch_max(start.elapsed().as_micros() as u64, SeqCst);
        answer.unwrap_or_else(|errno| panic!("{what:?}: errno {errno}")).outcome
    }

    /// Fails if it is done twice.
    fn create(&self, name: &str) -> File {
        let (name, flags) = (name.into(), (libc::O_RDWR | libc::O_EXCL) as u32);
        match self.ask(Operation::Create { parent: ROOT, name, mode: 0o644, flags }) {
            Outcome::Created { entry, handle, .. } => (entry.attributes.unwrap().inode, handle),
            other => panic!("{other:?}"),
        }
    }

    /// From the cache, if it is there.
    fn find(&self, name: &str) -> Option<InodeId> {
        self.client.lookup(WHO, ROOT, name.as_bytes()).unwrap().attributes.map(|it| it.inode)
    }

    fn open(&self, name: &str) -> File {
        let inode = self.find(name).unwrap_or_else(|| panic!("{name} is not seen"));
        (inode, self.client.open(WHO, inode, libc::O_RDWR as u32).unwrap().0)
    }

    /// The size afterwards.
    fn write(&self, (inode, handle): File, at: Option<u64>, numbers: &[u64]) -> u64 {
        let data: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        let (offset, append, data) = (at.unwrap_or(0), at.is_none(), data.into());
        let kill_privileges = false;
        match self.ask(Operation::Write { inode, handle, offset, append, kill_privileges, data }) {
            Outcome::Written { size, .. } => size,
            other => panic!("{other:?}"),
        }
    }

    fn read(&self, (inode, handle): File) -> Vec<u64> {
        let mut all = Vec::new();
        loop {
            let (offset, length) = (all.len() as u64, MAX_IO as u32);
            let Outcome::Data(data) = self.ask(Operation::Read { inode, handle, offset, length })
            else {
                panic!("no data")
            };
            all.extend(&data);
            if data.len() < MAX_IO {
                return all
                    .chunks(8)
                    .map(|it| u64::from_le_bytes(it.try_into().unwrap()))
                    .collect();
            }
        }
    }

    fn lock(&self, file: File, owner: u64, kind: LockKind) {
        self.ask(locking(file, owner, kind));
    }

    fn unlink(&self, name: &str) {
        self.ask(Operation::Unlink { parent: ROOT, name: name.into() });
    }

    fn close(&self, (inode, handle): File) {
        self.ask(Operation::Release { inode, handle, owner: None });
        self.client.forget(&[(inode, u64::MAX)]);
    }
}

fn locking((inode, handle): File, owner: u64, kind: LockKind) -> Operation {
    let (owner, lock) = (LockOwner(owner), LockRange { start: 0, end: u64::MAX, kind, pid: 1 });
    Operation::SetLock { inode, handle, owner, family: LockFamily::Record, lock, wait: true }
}

/// Does its work again and again, with the number of the round.
type Work<'a> = Box<dyn FnMut(u64) + Send + 'a>;

/// What the work of both nodes is checked by.
#[derive(Default)]
struct Truth {
    /// Somebody has the lock.
    locked: AtomicBool,
    /// The last time that each node has set of its file, and was answered.
    stamps: [AtomicU64; 2],
    /// Reads of these by the other node that its cache answered.
    cached: AtomicU64,
}

/// Appenders first, then lockers, then the rest.
fn work<'a>(users: &'a [User; 2], truth: &'a Truth) -> Vec<Work<'a>> {
    let mut all: Vec<Work<'a>> = Vec::new();
    for who in 0..2 * EACH {
        let user = &users[who as usize % 2];
        let log = user.open("log");
        all.push(Box::new(move |round| assert_eq!(user.write(log, None, &[who, round]) % 16, 0)));
    }
    for who in 0..2 * EACH {
        let user = &users[who as usize % 2];
        let counter = user.open("counter");
        all.push(Box::new(move |_| {
            user.lock(counter, who, LockKind::Write);
            assert!(!truth.locked.swap(true, SeqCst), "two have the lock");
            user.write(counter, Some(0), &[user.read(counter)[0] + 1]);
            truth.locked.store(false, SeqCst);
            user.lock(counter, who, LockKind::Unlock);
        }));
    }
    for (node, user) in users.iter().enumerate() {
        let other = &users[1 - node];
        let nameless = user.create("nameless");
        user.unlink("nameless");
        user.write(nameless, Some(0), &[0]);
        all.push(Box::new(move |round| {
            assert_eq!(user.read(nameless), [round]);
            user.write(nameless, Some(0), &[round + 1]);
        }));
        // An absent name that is cached, a delegation, and a file that loses its name while both have it open.
        all.push(Box::new(move |round| {
            let name = format!("made-{node}");
            assert_eq!(other.find(&name), None);
            let made = user.create(&name);
            user.write(made, Some(0), &[round]);
            let opened = other.open(&name);
            user.unlink(&name);
            assert_eq!(other.read(opened), [round]);
            user.close(made);
            other.close(opened);
        }));
        let name = format!("stamp-{node}");
        let (inode, _) = user.create(&name);
        let (stamp, seen) = (&truth.stamps[node], other.find(&name).unwrap());
        all.push(Box::new(move |round| {
            // Later than the file was made.
            let seconds = (1 << 32) + round;
            let time = TimeChange::To(Time { seconds: seconds as i64, nanoseconds: 0 });
            let changes = AttributeChanges { modified: Some(time), ..AttributeChanges::default() };
            user.ask(Operation::SetAttributes { inode, handle: None, changes });
            stamp.store(seconds, SeqCst);
            // Time for the reader to get a lease.
            thread::sleep(Duration::from_millis(2));
        }));
        all.push(Box::new(move |_| {
            let least = stamp.load(SeqCst);
            let kept = other.client.kept_attributes(seen);
            truth.cached.fetch_add(kept.is_some().into(), SeqCst);
            let (attributes, _) =
                kept.unwrap_or_else(|| other.client.attributes(WHO, seen).unwrap());
            assert!(attributes.modified.seconds as u64 >= least, "a stale read");
            thread::sleep(Duration::from_micros(200));
        }));
    }
    all
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < LONG, "never happened: {what}");
        thread::sleep(Duration::from_micros(200));
    }
}

/// Ends all waiting when the test fails.
struct CloseOnPanic<'a>(&'a [Node; 2]);

impl Drop for CloseOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.iter().for_each(Node::close);
        }
    }
}

fn move_under_load(tree: Option<TreeConfig>) {
    let folder = tempfile::tempdir().unwrap();
    let nodes = [1, 2].map(|id| Node::new(NodeConfig::new(id, [7; 16], 1)));
    let dcs: [Dc; 2] = nodes.each_ref().map(|node| node.dc(DcId(1), 1));
    nodes[0].listen(folder.path().join("link")).unwrap();
    nodes[1].connect(1, folder.path().join("link"), LONG).unwrap();
    let (arrived, came) = channel();
    let seat = Arc::new(Seat { tree, arrived, fenced: AtomicBool::new(false) });
    dcs.iter().for_each(|dc| MovableFiles::welcome(dc, Arc::clone(&seat) as _));
    let (told, clock) = (Arc::clone(&seat), Arc::new(SystemClock));
    let make = |notifier| match &seat.tree {
        Some(config) => FileServer::new(config, clock, notifier),
        None => Ok(FileServer::with_tree(Arc::new(MemoryTree::default()), clock, notifier)),
    };
    let endpoint = dcs[0].bind("fs").unwrap();
    let mut files = MovableFiles::start(endpoint, move |node| told.fenced(node), make).unwrap();
    let users = [1_u16, 2].map(|node| {
        let dc = &dcs[usize::from(node) - 1];
        let (server, id) = (dc.resolve("fs", LONG).unwrap(), ClientId { node, incarnation: 1 });
        let client = connect_files(&dc.endpoint().unwrap(), server, id).unwrap();
        User { client, longest: AtomicU64::new(0) }
    });
    let [log, counter, gate] = ["log", "counter", "gate"].map(|name| users[0].create(name));
    users[0].write(counter, Some(0), &[0]);
    users[0].lock(gate, 1, LockKind::Write);

    let (truth, done) = (Truth::default(), AtomicBool::new(false));
    let work = work(&users, &truth);
    let rounds: Vec<AtomicU64> = work.iter().map(|_| AtomicU64::new(0)).collect();
    let passed_gate = Mutex::new(false);
    let mut rollbacks = 0;
    thread::scope(|scope| {
        let _close = CloseOnPanic(&nodes);
        // One call waits through all moves.
        scope.spawn(|| {
            let wish = locking(users[1].open("gate"), 1, LockKind::Write);
            users[1].client.perform(WHO, wish).unwrap();
            *passed_gate.lock().unwrap() = true;
        });
        eventually("the lock is waited for", || files.load().locks.1 == 1);
        for (mut work, rounds) in work.into_iter().zip(&rounds) {
            let (done, nodes) = (&done, &nodes);
            scope.spawn(move || {
                let _close = CloseOnPanic(nodes);
                while !done.load(SeqCst) {
                    work(rounds.load(SeqCst));
                    rounds.fetch_add(1, SeqCst);
                }
            });
        }
        let _done = SetAtEnd(&done);
        for turn in 0..MOVES {
            let (here, there) = (1 + turn % 2, 2 - turn % 2);
            let before: Vec<u64> = rounds.iter().map(|it| it.load(SeqCst)).collect();
            if turn % 10 == 3 {
                files.start_move().unwrap().rollback();
                rollbacks += 1;
            } else if turn % 10 == 8 {
                let error = files.start_move().unwrap().commit(here).unwrap_err();
                assert!(matches!(error, FilesMoveError::Endpoint(MoveError::Refused { .. })));
                rollbacks += 1;
            }
            let go_on = || rounds.iter().zip(&before).all(|(now, then)| now.load(SeqCst) > *then);
            eventually("all clients go on", go_on);
            files.start_move().unwrap().commit(there).unwrap();
            files = came.recv_timeout(LONG).unwrap();
        }
        assert!(!*passed_gate.lock().unwrap(), "a lock was lost");
        users[0].lock(gate, 1, LockKind::Unlock);
        eventually("the lock is given on", || *passed_gate.lock().unwrap());
    });

    let rounds: Vec<u64> = rounds.into_iter().map(AtomicU64::into_inner).collect();
    let (appended, rest) = rounds.split_at(2 * EACH as usize);
    let mut next = vec![0; appended.len()];
    for record in users[0].read(log).chunks(2) {
        assert_eq!(record[1], next[record[0] as usize], "lost, doubled or reordered");
        next[record[0] as usize] += 1;
    }
    assert_eq!(next, appended);
    assert_eq!(users[0].read(counter), [rest[..2 * EACH as usize].iter().sum::<u64>()]);
    assert!(truth.cached.load(SeqCst) > 0, "nothing was cached");
    assert!(!seat.fenced.load(SeqCst));
    files.node_lost(1);
    files.node_lost(2);
    assert_eq!(files.load(), dvs_fs::core::Load::default(), "something is left");
    let longest = users.iter().map(|user| user.longest.load(SeqCst)).max().unwrap();
    println!(
        "{MOVES} moves and {rollbacks} rollbacks under {} rounds of work; the longest stall: {longest} us",
        rounds.iter().sum::<u64>()
    );
}

struct SetAtEnd<'a>(&'a AtomicBool);

impl Drop for SetAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn a_server_moves_with_its_tree_in_memory() {
    move_under_load(None);
}

#[test]
fn a_server_moves_over_folders_that_both_nodes_reach() {
    let (image, upper) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (uid, gid) = dvs_sys::process::effective_ids();
    move_under_load(Some(TreeConfig {
        image: Image::Directory(image.path().into()),
        layers: Vec::new(),
        upper: upper.path().into(),
        kept: false,
        shares: Vec::new(),
        ids: IdMap::for_daemon(uid, gid),
        hidden: Vec::new(),
        hostname: "box".into(),
        name_server: None,
    }));
}
