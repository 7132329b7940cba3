//! Clients with leases at the real server, without a kernel.

use super::table::{FULL_STEPS, MAX_OPEN};
use crate::client::{Client, ClientOptions, OWN};
use crate::transport::{FsTransport, TransportError};
use dvs_fs::batch::{self, MAX_LEASES, MAX_LISTED, Step};
use dvs_fs::messages::{
    Attributes, ClientId, Handle, InodeId, Notice, Operation, Outcome, ROOT, Reply, Request,
};
use dvs_fs::tree::Life;
use dvs_fs::tree::memory::MemoryTree;
use dvs_fs::{FileServer, Notifier, SystemClock};
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

#[derive(Default)]
struct Clients(Mutex<BTreeMap<ClientId, Weak<Client>>>);

impl Notifier for Clients {
    fn notify(&self, client: ClientId, notice: Notice) {
        let client = self.0.lock().unwrap().get(&client).and_then(Weak::upgrade);
        client.into_iter().for_each(|client| client.deliver(notice.clone()));
    }
}

struct World {
    server: FileServer,
    clients: Arc<Clients>,
    /// All that was asked.
    asked: Mutex<Vec<Operation>>,
    /// The answer to every other commit is lost.
    lossy: AtomicBool,
    lost: AtomicBool,
    /// What steps write lies beyond every limit.
    refuses_content: AtomicBool,
}

impl FsTransport for World {
    fn call(&self, mut request: Request) -> Result<Reply, TransportError> {
        if let Operation::Commit { steps } = &mut request.operation
            && self.refuses_content.load(SeqCst)
        {
            let mut all = batch::decode(steps).unwrap();
            for step in &mut all {
                if let Operation::WriteBack { ranges, .. } = &mut step.operation {
                    ranges.iter_mut().for_each(|range| range.0 = u64::MAX / 2);
                }
            }
            *steps = batch::encode(&all);
        }
        let commits = matches!(request.operation, Operation::Commit { .. });
        self.asked.lock().unwrap().push(request.operation.clone());
        let (sender, receiver) = std::sync::mpsc::channel();
        self.server.handle(request, Box::new(move |reply| drop(sender.send(reply))));
        let reply = receiver.recv_timeout(Duration::from_secs(20)).expect("an answer");
        let lost = commits && self.lossy.load(SeqCst) && !self.lost.fetch_xor(true, SeqCst);
        if lost { Err(TransportError::Lost) } else { Ok(reply) }
    }

    fn post(&self, request: Request) {
        self.server.handle(request, Box::new(drop));
    }
}

impl World {
    fn new(life: Life) -> Arc<World> {
        let (tree, clients) = (Arc::new(MemoryTree::new(life)), Arc::<Clients>::default());
        let server = FileServer::with_tree(tree, Arc::new(SystemClock), Arc::clone(&clients) as _);
        let (asked, lossy, lost) = Default::default();
        Arc::new(World {
            server,
            clients,
            asked,
            lossy,
            lost,
            refuses_content: AtomicBool::default(),
        })
    }

    fn join(self: &Arc<Self>, node: u16) -> Arc<Client> {
        let (first_pause, new_for) = (Duration::ZERO, Duration::from_secs(3600));
        let options =
            ClientOptions { attempts: 64, first_pause, new_for, ..ClientOptions::remote() };
        let id = ClientId { node, incarnation: 1 };
        let client = Client::connect(Arc::clone(self) as _, id, options).unwrap();
        self.clients.0.lock().unwrap().insert(id, Arc::downgrade(&client));
        client
    }

    /// What was asked since the last call, but for commits.
    fn questions(&self) -> Vec<Operation> {
        let mut asked = std::mem::take(&mut *self.asked.lock().unwrap());
        asked.retain(|it| !matches!(it, Operation::Commit { .. }));
        asked
    }
}

type Tried<T> = Result<T, i32>;

/// As a kernel would ask.
impl Client {
    fn find(&self, parent: InodeId, name: &str) -> Option<Attributes> {
        self.lookup(OWN, parent, name.as_bytes()).unwrap().attributes
    }

    fn mkdir(&self, parent: InodeId, name: &str) -> Tried<InodeId> {
        let make = Operation::MakeDirectory { parent, name: name.into(), mode: 0o755 };
        let Outcome::Entry(entry) = self.perform(OWN, make)?.outcome else { panic!() };
        Ok(entry.attributes.unwrap().inode)
    }

    fn create(&self, parent: InodeId, name: &str, text: &str) -> Tried<(InodeId, Handle)> {
        let flags = (libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL).cast_unsigned();
        let create = Operation::Create { parent, name: name.into(), mode: 0o644, flags };
        let Outcome::Created { entry, handle, .. } = self.perform(OWN, create)?.outcome else {
            panic!()
        };
        let (inode, data) = (entry.attributes.unwrap().inode, text.as_bytes().to_vec().into());
        let (offset, append, kill_privileges) = (0, false, false);
        self.perform(
            OWN,
            Operation::Write { inode, handle, offset, append, kill_privileges, data },
        )?;
        Ok((inode, handle))
    }

    fn close(&self, (inode, handle): (InodeId, Handle)) {
        self.close_gathered(inode, Some(handle)).unwrap();
        self.perform(OWN, Operation::Release { inode, handle, owner: None }).unwrap();
    }

    fn put(&self, parent: InodeId, name: &str, text: &str) -> Tried<InodeId> {
        self.create(parent, name, text).inspect(|file| self.close(*file)).map(|file| file.0)
    }

    fn text(&self, inode: InodeId) -> String {
        let (handle, _) = self.open(OWN, inode, 0).unwrap();
        let read = Operation::Read { inode, handle, offset: 0, length: 100 };
        let Outcome::Data(data) = self.perform(OWN, read).unwrap().outcome else { panic!() };
        self.close((inode, handle));
        String::from_utf8(data).unwrap()
    }

    fn unlink(&self, parent: InodeId, name: &str) -> Tried<()> {
        self.perform(OWN, Operation::Unlink { parent, name: name.into() }).map(drop)
    }

    fn rename(&self, from: (InodeId, &str), to: (InodeId, &str)) -> Tried<()> {
        let (name, new_name) = (from.1.into(), to.1.into());
        let rename =
            Operation::Rename { parent: from.0, name, new_parent: to.0, new_name, flags: 0 };
        self.perform(OWN, rename).map(drop)
    }

    /// Makes names in a new directory until that is asked for.
    fn warm(&self, name: &str) -> InodeId {
        let directory = self.mkdir(ROOT, name).unwrap();
        (0..super::MAKES).for_each(|it| _ = self.put(directory, &format!("w{it}"), "w").unwrap());
        directory
    }

    fn leases(&self, directory: InodeId) -> bool {
        self.leasing.table().is_leased(directory)
    }
}

#[test]
fn nothing_is_asked_in_a_leased_directory_and_others_see_all_of_it() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.warm("top");
    a.unlink(top, "w0").unwrap();
    world.questions();
    a.put(top, "w0", "a name from before the lease").unwrap();
    let below = a.mkdir(top, "below").unwrap();
    let mut made = Vec::new();
    for number in 0..FULL_STEPS {
        let name = number.to_string();
        assert_eq!(a.find(below, &name), None);
        made.push(a.put(below, "new", &name).unwrap());
        a.rename((below, "new"), (below, &name)).unwrap();
    }
    a.unlink(below, "0").unwrap();
    let open = a.create(below, "open", "held back").unwrap();
    assert_eq!(world.questions(), []);

    // By its number alone, as a descriptor that was handed on.
    assert_eq!(b.text(open.0), "held back");
    assert!(!a.leases(top));
    assert_eq!(b.find(top, "below").map(|it| it.inode), Some(below));
    assert_eq!((b.find(below, "0"), b.find(below, "new")), (None, None));
    for (number, inode) in made.iter().enumerate().skip(1) {
        assert_eq!(b.find(below, &number.to_string()).map(|it| it.inode), Some(*inode));
        assert_eq!(b.text(*inode), number.to_string());
    }
}

#[test]
fn a_directory_with_names_that_are_held_back_is_not_empty() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.mkdir(ROOT, "top").unwrap();
    for _ in 0..super::MAKES {
        a.put(top, "f", "x").unwrap();
        a.unlink(top, "f").unwrap();
    }
    // The other one has not seen it: the name meant another directory when that looked.
    assert!(a.leases(top));
    let held = a.leasing.committing.lock().unwrap();
    a.put(top, "f", "x").unwrap();
    let remove = Operation::RemoveDirectory { parent: ROOT, name: "top".into() };
    std::thread::scope(|scope| {
        let removal = scope.spawn(|| b.perform(OWN, remove).map(drop));
        while world.server.load().operations.1 == 0 && !removal.is_finished() {
            std::thread::yield_now();
        }
        drop(held);
        assert_eq!(removal.join().unwrap(), Err(libc::ENOTEMPTY));
    });
}

#[test]
fn who_renames_a_directory_loses_its_lease() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.warm("top");
    let file = a.put(top, "f", "x").unwrap();
    assert!(a.leases(top));
    a.rename((ROOT, "top"), (ROOT, "moved")).unwrap();
    assert!(!a.leases(top));
    assert_eq!(b.find(top, "f").map(|it| it.inode), Some(file));
}

#[test]
fn files_have_the_times_of_their_changes_not_of_the_commit() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let begun = std::time::Instant::now();
    let top = a.warm("top");
    let round_trip = begun.elapsed();
    let held = a.leasing.committing.lock().unwrap();
    a.put(top, "first", "x").unwrap();
    let flags = libc::O_WRONLY.cast_unsigned();
    a.perform(OWN, Operation::Create { parent: top, name: "empty".into(), mode: 0o644, flags })
        .unwrap();
    a.put(top, "last", "x").unwrap();
    // By so much the client's idea of the server's time can be ahead.
    std::thread::sleep(round_trip);
    let later = b.mkdir(ROOT, "later").unwrap();
    drop(held);
    let [first, empty, last] = ["first", "empty", "last"].map(|it| b.find(top, it).unwrap().inode);
    let times =
        [first, empty, top, last, later].map(|it| b.attributes(OWN, it).unwrap().0.modified);
    assert!(times.is_sorted(), "{times:?}");
}

#[test]
fn of_a_file_that_comes_and_goes_only_the_time_of_its_directory_is_left() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.warm("top");
    a.commit();
    let before = a.attributes(OWN, top).unwrap().0.modified;
    let held = a.leasing.committing.lock().unwrap();
    for _ in 0..2 * FULL_STEPS {
        let file = a.put(top, "lock", "x").unwrap();
        a.unlink(top, "lock").unwrap();
        assert!(a.leave_out((file, 1)));
    }
    let shown = a.attributes(OWN, top).unwrap().0.modified;
    world.questions();
    drop(held);
    let after = b.attributes(OWN, top).unwrap().0.modified;
    assert!(before < after && after <= shown, "{before:?}, {after:?}, {shown:?}");
    let asked = world.asked.lock().unwrap();
    let steps = asked.iter().flat_map(|it| match it {
        Operation::Commit { steps } => batch::decode(steps).unwrap(),
        _ => Vec::new(),
    });
    let objects: Vec<_> = steps.map(|it| (it.operation.objects()[0], it.number)).collect();
    assert_eq!(objects, [(Some(top), None); 2]);
}

#[test]
fn a_file_is_left_out_only_with_its_whole_life() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.warm("top");
    let known = a.put(top, "known", "x").unwrap();
    a.commit();
    let held = a.leasing.committing.lock().unwrap();
    a.unlink(top, "known").unwrap();
    let named = a.put(top, "named", "x").unwrap();
    let open = a.create(top, "open", "x").unwrap().0;
    a.unlink(top, "open").unwrap();
    let moved = a.put(top, "first", "stays").unwrap();
    a.rename((top, "first"), (top, "second")).unwrap();
    a.put(top, "first", "goes").unwrap();
    a.unlink(top, "first").unwrap();
    for file in [known, named, open, moved] {
        assert!(!a.leave_out((file, 1)));
    }
    drop(held);
    assert_eq!(b.text(b.find(top, "second").unwrap().inode), "stays");
}

#[test]
fn what_others_could_see_or_change_is_not_leased() {
    let shared = World::new(Life::Shared).join(1);
    assert!(!shared.leases(shared.warm("of the host")));

    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.mkdir(ROOT, "top").unwrap();
    assert_eq!(b.find(top, "absent"), None);
    let lease = |inode| a.perform(OWN, Operation::LeaseDirectory { inode }).map(drop);
    assert_eq!(lease(top), Err(libc::EAGAIN), "the other keeps a name");
    let large = b.mkdir(ROOT, "large").unwrap();
    let link = |name: usize| {
        let (name, target) = (name.to_string().into(), "x".into());
        a.perform(OWN, Operation::MakeSymbolicLink { parent: large, name, target }).unwrap();
    };
    (0..=MAX_LISTED).for_each(link);
    assert_eq!(lease(large), Err(libc::E2BIG));
}

#[test]
fn leases_and_open_files_are_bounded() {
    let world = World::new(Life::Private);
    let a = world.join(1);
    // Or the root would be leased, and with it all of these.
    let b = world.join(2);
    b.find(ROOT, "kept");
    let all: Vec<_> = (0..=MAX_LEASES).map(|it| a.warm(&it.to_string())).collect();
    assert_eq!(all.iter().filter(|it| a.leases(**it)).count(), MAX_LEASES);
    let last = all[MAX_LEASES];
    world.questions();
    (0..=MAX_OPEN).for_each(|it| _ = a.create(last, &it.to_string(), "x").unwrap());
    let creates = |it: &&Operation| matches!(it, Operation::Create { .. });
    assert_eq!(world.questions().iter().filter(creates).count(), 1);
}

#[test]
fn steps_outside_a_lease_are_refused() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.warm("top");
    let made = a.put(top, "made", "x").unwrap().number;
    a.commit();
    let mkdir = |parent, number| {
        let operation = Operation::MakeDirectory { parent, name: "d".into(), mode: 0o755 };
        Step { credentials: OWN, number, operation }
    };
    let other = |operation| Step { credentials: OWN, number: None, operation };
    let tried = |client: &Client, steps: &[Step]| {
        let commit = Operation::Commit { steps: batch::encode(steps) };
        let reply = client.exchange(client.open_number(), OWN, &commit).unwrap();
        let Ok(Outcome::Committed { failed, .. }) = reply.result else { panic!("{reply:?}") };
        assert_eq!(failed, (0..).zip(vec![libc::EPERM; steps.len()]).collect::<Vec<_>>());
    };
    tried(
        &b,
        &[
            mkdir(top, Some(made + 1)),
            other(Operation::Unlink { parent: top, name: "made".into() }),
        ],
    );
    tried(
        &a,
        &[
            mkdir(ROOT, Some(made + 1)),
            mkdir(top, Some(made)),
            mkdir(top, Some(ROOT.number)),
            mkdir(top, Some(made + batch::LEASE_NUMBERS)),
            mkdir(top, None),
            other(Operation::Commit { steps: vec![0] }),
            other(Operation::Goodbye),
        ],
    );
    assert_eq!(b.find(top, "d"), None);
}

#[test]
fn a_step_that_fails_is_told_by_fsync_and_ends_the_lease() {
    let world = World::new(Life::Private);
    let a = world.join(1);
    let top = a.warm("top");
    // Past the table, so that it takes the name for free.
    let (name, target) = (b"taken".to_vec(), b"x".to_vec());
    let link = Operation::MakeSymbolicLink { parent: top, name, target };
    a.exchange(a.open_number(), OWN, &link).unwrap();
    match a.create(top, "taken", "") {
        Ok((inode, handle)) => {
            let sync = a.perform(OWN, Operation::Fsync { inode, handle, data_only: false });
            assert!(sync.is_err() && !a.leases(top));
        }
        // Under load, the server can see the conflict before `create` returns.
        Err(errno) => assert_eq!(errno, libc::EEXIST),
    }
    assert_eq!(a.find(top, "taken").unwrap().mode & libc::S_IFMT, libc::S_IFLNK);
}

#[test]
fn a_file_whose_content_is_refused_replaces_no_other() {
    let world = World::new(Life::Private);
    let a = world.join(1);
    let top = a.warm("top");
    let good = a.put(top, "good", "old").unwrap();
    a.commit();
    world.refuses_content.store(true, SeqCst);
    let renamed = a.put(top, "new", "new").and_then(|_| a.rename((top, "new"), (top, "good")));
    assert_eq!(renamed, Err(libc::EFBIG));
    assert_eq!(a.find(top, "good").map(|it| it.inode), Some(good));
    assert_eq!(a.text(good), "old");
}

#[test]
fn the_lease_of_a_client_that_is_gone_ends() {
    let world = World::new(Life::Private);
    let (a, b) = (world.join(1), world.join(2));
    let top = a.warm("top");
    a.put(top, "settled", "x").unwrap();
    a.settle();
    world.clients.0.lock().unwrap().remove(&a.id());
    world.server.client_gone(a.id());
    assert!(b.find(top, "settled").is_some());
}

/// Three clients take turns, mostly one for long; every answer is compared with a model.
#[test]
fn random_changes_are_as_on_one_machine() {
    let number = |name| std::env::var(name).ok().and_then(|it| it.parse::<u64>().ok());
    let seeds = number("DVS_SEED").map_or(0..number("DVS_SEEDS").unwrap_or(60), |it| it..it + 1);
    let (mut commits, mut left_out) = (0, 0);
    for seed in seeds {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let world = World::new(Life::Private);
        world.lossy.store(seed % 2 == 0, SeqCst);
        let clients = [1, 2, 3].map(|node| world.join(node));
        let mut client = &clients[0];
        let mut directories = vec![client.warm("top")];
        let mut files: BTreeMap<(InodeId, String), (InodeId, String)> = BTreeMap::new();
        let mut open: Vec<(&Arc<Client>, (InodeId, Handle))> = Vec::new();
        for round in 0..400 {
            let here = format!("seed {seed}, round {round}");
            let mut place = || {
                let back = random.random_range(0..directories.len().min(3));
                let directory = directories[directories.len() - 1 - back];
                (directory, random.random_range(0..8).to_string())
            };
            let (one, other) = (place(), place());
            let (at, to) = ((one.0, one.1.as_str()), (other.0, other.1.as_str()));
            let exists = files.contains_key(&one);
            let absent = (!exists).then_some(libc::ENOENT);
            match random.random_range(0..100) {
                0..2 => client = &clients[random.random_range(0..3)],
                2..7 => directories.push(client.mkdir(at.0, &format!("d{round}")).expect(&here)),
                7..45 => {
                    let made = client.create(at.0, at.1, &here);
                    assert_eq!(made.err(), exists.then_some(libc::EEXIST), "{here}");
                    if let Ok(file) = made {
                        files.insert(one, (file.0, here));
                        if round % 8 == 0 { open.push((client, file)) } else { client.close(file) }
                    }
                }
                45..60 => {
                    assert_eq!(client.unlink(at.0, at.1).err(), absent, "{here}");
                    let is_closed = |file: &InodeId| open.iter().all(|(_, (it, _))| it != file);
                    let gone = files.remove(&one).map(|it| it.0).filter(is_closed);
                    left_out += usize::from(gone.is_some_and(|it| client.leave_out((it, 1))));
                }
                60..75 if exists => {
                    client.rename(at, to).expect(&here);
                    let moved = files.remove(&one).unwrap();
                    files.insert(other, moved);
                }
                75..80 => open.drain(..).for_each(|(client, file)| client.close(file)),
                _ => {
                    let found = client.find(at.0, at.1).map(|it| (it.inode, client.text(it.inode)));
                    assert_eq!(found.as_ref(), files.get(&one), "{here}");
                }
            }
        }
        for ((directory, name), (inode, text)) in &files {
            for client in &clients {
                assert_eq!(
                    client.find(*directory, name).map(|it| it.inode),
                    Some(*inode),
                    "seed {seed}"
                );
                assert_eq!(client.text(*inode), *text, "seed {seed}");
            }
        }
        assert!(clients.iter().all(|it| it.losses().at_sync_of_tree().is_ok()), "seed {seed}");
        let asked = world.asked.lock().unwrap();
        commits += asked.iter().filter(|it| matches!(it, Operation::Commit { .. })).count();
    }
    assert!(commits > 0, "nothing was done under a lease");
    assert!(left_out > 0 || number("DVS_SEED").is_some(), "no file came and went");
}
