//! Real folders: a file server's tree takes random operations while its backup is attached, lost and compared.

mod prechecks;
mod savepoints;
mod snapshots;

use crate::backup::{Receiver, receive_folder};
use crate::change::{CHUNK, Change, Object, Target, encode};
use crate::check::{Differences, Pace, Suspicion};
use crate::folder::{Folder, join};
use crate::queue::{MAX_LAG, Queues};
use crate::stream::Stream;
use crate::tracker::Tracker;
use crate::tracking::Tracking;
use dvs_fs::messages::{AttributeChanges, ClientId, Credentials, InodeId, Notice, ROOT, Time};
use dvs_fs::tree::host::mirror::Mirror;
use dvs_fs::tree::{Caller, FileToken, Make, Tree};
use dvs_fs::{FileServer, IdMap, Image, LayoutOptions, Share, ShareMode, SystemClock, TreeConfig};
use dvs_sim::seeds;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::collections::HashMap;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

const CALLER: Caller = Caller {
    credentials: Credentials { uid: 0, gid: 0, pid: 0, umask: 0 },
    now: Time { seconds: 0, nanoseconds: 0 },
    number: None,
};
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const WRITABLE: u32 = libc::O_RDWR.cast_unsigned();

struct Nobody;

impl dvs_fs::server::Notifier for Nobody {
    fn notify(&self, _: ClientId, _: Notice) {}
}

/// A tree whose writable layer or volume is mirrored.
pub(super) struct Home {
    server: FileServer,
    pub(super) stream: Arc<Stream>,
    /// Whether it may have files with several names.
    pub(super) has_links: bool,
    root: PathBuf,
    top: InodeId,
    open: Vec<(FileToken, InodeId)>,
}

impl Home {
    fn new(folder: &Path, is_volume: bool) -> Home {
        Home::tracked(folder, is_volume, true, None)
    }

    /// The mirrored folder is `files/root`.
    pub(super) fn tracked(
        folder: &Path,
        is_volume: bool,
        has_links: bool,
        tracker: Option<Tracker>,
    ) -> Home {
        let (upper, volume) = if is_volume { ("upper", "files/root") } else { ("files", "volume") };
        ["image/a/a", "image/b", &format!("{upper}/root"), volume]
            .iter()
            .for_each(|it| fs::create_dir_all(folder.join(it)).unwrap());
        fs::write(folder.join("image/c"), vec![7; 2 * CHUNK as usize]).unwrap();
        fs::write(folder.join("image/a/a/b"), "deep").unwrap();
        if has_links {
            fs::hard_link(folder.join("image/c"), folder.join("image/a/c")).unwrap();
        }
        let (uid, gid) = dvs_sys::process::effective_ids();
        let config = TreeConfig {
            image: Image::Directory(folder.join("image")),
            layers: Vec::new(),
            upper: folder.join(upper),
            kept: true,
            shares: vec![Share {
                host: folder.join(volume),
                path: "/volume".into(),
                mode: ShareMode::ReadWrite,
            }],
            ids: IdMap::for_daemon(uid, gid),
            hidden: Vec::new(),
            hostname: "test".into(),
            name_server: None,
        };
        dvs_fs::tree::host::snapshot::adopt(&config).unwrap();
        let (root, mut layout) = (folder.join("files/root"), LayoutOptions::default());
        let mut stream = Stream::new(&root, Queues::new(1, None, [].into())).unwrap();
        stream.tracking = tracker.map(Tracking::new);
        let stream = Arc::new(stream);
        layout.mirrors.0.push((root.clone(), stream.clone()));
        layout.stored_owners = true;
        let server = FileServer::with_options(
            &config,
            &layout,
            Arc::new(SystemClock),
            Arc::new(Nobody),
            None,
        )
        .unwrap();
        let volume = server
            .host_tree()
            .unwrap()
            .lookup(ROOT, b"volume")
            .unwrap()
            .found
            .unwrap()
            .attributes
            .inode;
        Home {
            server,
            stream,
            has_links,
            root,
            top: if is_volume { volume } else { ROOT },
            open: Vec::new(),
        }
    }

    /// A directory, a name in it, and what that means.
    fn place(&self, random: &mut SmallRng) -> (InodeId, &'static [u8], Option<InodeId>) {
        let mut parent = self.top;
        loop {
            let name = NAMES.choose(random).unwrap().as_bytes();
            match self
                .server
                .host_tree()
                .unwrap()
                .lookup(parent, name)
                .unwrap()
                .found
                .map(|it| it.attributes)
            {
                Some(it) if it.mode & libc::S_IFMT == libc::S_IFDIR && random.random_bool(0.7) => {
                    parent = it.inode;
                }
                found => return (parent, name, found.map(|it| it.inode)),
            }
        }
    }

    /// Tries one operation. Many fail, as they would for a program.
    pub(super) fn operate(&mut self, random: &mut SmallRng) -> Result<(), i32> {
        let (tree, (parent, name, inode), other) =
            (self.server.host_tree().unwrap(), self.place(random), self.place(random));
        let [file, source] = [(); 2].map(|()| self.open.choose(random).copied().ok_or(libc::EBADF));
        let (inode, offset) = (
            inode.ok_or(libc::ENOENT),
            random.random_range(0..3 * CHUNK) << [4, 6, 0][random.random_range(0..40_usize).min(2)],
        );
        let (unchanged, data) =
            (AttributeChanges::default(), vec![random.random(); random.random_range(1..9000)]);
        match random.random_range(0..24) {
            0..4 => {
                let flags = WRITABLE | *[0, 0, libc::O_TRUNC].choose(random).unwrap() as u32;
                let opened = if random.random_bool(0.9) {
                    tree.create(&CALLER, parent, name, 0o4755, flags)
                } else {
                    tree.create_unnamed(&CALLER, parent, 0o600, WRITABLE)
                }?;
                self.open.insert(0, (opened.file, opened.found.attributes.inode));
                self.open.drain(self.open.len().min(6)..).for_each(|(file, _)| tree.close(file));
                Ok(())
            }
            4..6 => tree.make(&CALLER, parent, name, Make::Directory(0o555)).map(drop),
            6 => tree
                .make(
                    &CALLER,
                    parent,
                    name,
                    *[Make::Link(b"../a"), Make::Node(libc::S_IFIFO, 0)].choose(random).unwrap(),
                )
                .map(drop),
            7..9 if self.has_links => tree
                .link(&CALLER, if random.random() { inode? } else { file?.1 }, other.0, other.1)
                .map(drop),
            9..12 => tree
                .unlink(&CALLER, parent, name)
                .or_else(|_| tree.remove_directory(&CALLER, parent, name))
                .map(drop),
            12..15 => tree
                .rename(
                    &CALLER,
                    parent,
                    name,
                    other.0,
                    other.1,
                    *[0, 0, libc::RENAME_EXCHANGE].choose(random).unwrap(),
                )
                .map(drop),
            15 => tree
                .set_attributes(
                    &CALLER,
                    file?.1,
                    None,
                    &AttributeChanges { size: Some(offset), ..unchanged },
                )
                .map(drop),
            16 => tree
                .set_attributes(
                    &CALLER,
                    inode?,
                    None,
                    &AttributeChanges {
                        mode: Some(random.random_range(0..0o7777)),
                        uid: Some(9),
                        ..unchanged
                    },
                )
                .map(drop),
            17 => tree
                .remove_xattr(inode?, b"user.note")
                .or_else(|_| tree.set_xattr(inode?, b"user.note", &data[..1], 0)),
            18 => tree.allocate(&CALLER, file?.0, offset, CHUNK, *[0, 3].choose(random).unwrap()),
            19 => tree.copy_range(&CALLER, (source?.0, 0), (file?.0, offset), 2 * CHUNK).map(drop),
            _ => tree
                .write(
                    &CALLER,
                    file?.0,
                    random.random_bool(0.8).then_some(offset),
                    random.random(),
                    &data,
                )
                .map(drop),
        }
    }
}

/// Every path with its attributes, its content, and the first path of its inode.
pub(super) fn listing(root: &Path) -> Vec<(String, Object, String, Vec<u8>)> {
    let (folder, mut pending, mut inodes, mut all) =
        (Folder::open(root).unwrap(), vec![Vec::new()], HashMap::new(), Vec::new());
    while let Some(path) = pending.pop() {
        let found = folder.inspect(&path, 0, false).unwrap();
        pending.extend(found.names.iter().map(|name| join(&path, name)));
        let (path, object) = (String::from_utf8(path).unwrap(), found.object.unwrap());
        let content =
            if object.size > 0 { fs::read(root.join(&path)).unwrap() } else { Vec::new() };
        let first = inodes.entry(object.id).or_insert(path.clone()).clone();
        all.push((
            path,
            Object { id: Default::default(), accessed: (0, 0), ..object },
            first,
            content,
        ));
    }
    all
}

/// In memory, because a resynchronisation ends with a sync of the whole file system.
pub(super) fn scratch() -> tempfile::TempDir {
    let has_marks = |it: &tempfile::TempDir| {
        dvs_fs::tree::host::stored::set_owner(
            std::os::fd::AsFd::as_fd(&fs::File::open(it).unwrap()),
            1,
            1,
            libc::S_IFDIR,
        )
        .is_ok()
    };
    tempfile::tempdir_in("/dev/shm")
        .ok()
        .filter(has_marks)
        .unwrap_or_else(|| tempfile::tempdir().unwrap())
}

#[test]
fn a_silent_backup_bounds_memory_and_holds_fsync_until_it_is_voted_out() {
    let folder = scratch();
    let home = Home::new(folder.path(), true);
    let (stream, tree) = (&home.stream, home.server.host_tree().unwrap());
    stream.state().queues = Queues::new(1, None, [1].into());
    let file = tree.create(&CALLER, home.top, b"file", 0o600, WRITABLE).unwrap().file;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (0..100).for_each(|_| {
                assert!(tree.write(&CALLER, file, Some(0), false, &vec![1; 1 << 20]).is_ok());
            });
            tree.sync(file, true).map(|()| stream.state().queues.is_settled())
        });
        let pause = || std::thread::sleep(std::time::Duration::from_millis(200));
        while !stream.is_congested() && !writer.is_finished() {
            pause();
        }
        pause();
        let queued = stream.state().queues.backups()[&1].bytes;
        stream.update(|state| state.queues.detach(1));
        pause();
        stream.update(|state| {
            state.queues.propose().map(|(serial, _)| state.queues.committed(serial))
        });
        assert!((MAX_LAG..MAX_LAG + (4 << 20)).contains(&queued), "{queued}");
        assert_eq!(writer.join().unwrap(), Ok(true));
    });
}

#[test]
fn damaged_frames_change_nothing_outside_the_copy() {
    let folder = scratch();
    let [outside, root, staging] = ["x", "root", "staging"].map(|name| folder.path().join(name));
    [&outside, &root].iter().for_each(|it| fs::create_dir(it).unwrap());
    fs::write(outside.join("f"), "safe").unwrap();
    let before = listing(&outside);
    seeds::run("damaged_frames", 1000, |seed| {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut receiver = Receiver::of_folder(&root, &staging).unwrap();
        for _ in 0..30 {
            let [path, other] = [(); 2].map(|()| {
                ["a", "a/f", "..", "../x/f", "", "a/../../x"]
                    .choose(&mut random)
                    .unwrap()
                    .as_bytes()
                    .into()
            });
            let mode =
                *[libc::S_IFLNK, libc::S_IFREG, libc::S_IFDIR].choose(&mut random).unwrap() | 0o700;
            let object = Object {
                mode,
                target: ["../x", "../x/f"].choose(&mut random).unwrap().as_bytes().to_vec().into(),
                ..Object::default()
            };
            let target = Target { id: object.id, path: Some(path) };
            let changes = [
                Change::BeginResync,
                Change::Create(path, object.clone()),
                Change::Ensure(path, object.clone()),
                Change::SetAttributes(target, object),
                Change::Write(target, 0, other, (0, 0)),
                Change::WriteStaged(0, other),
                Change::Rename(path, other, 0),
                Change::Remove(path),
            ];
            let mut frame = encode(changes.choose(&mut random).unwrap());
            frame
                .get_mut(random.random_range(0..60))
                .into_iter()
                .for_each(|byte| *byte = random.random());
            let _ = receiver.apply(&frame);
        }
        assert_eq!(listing(&outside), before);
    });
}

mod long {
    use super::*;

    #[test]
    fn a_backup_converges_while_its_home_changes() {
        seeds::run(
            "a_backup_converges",
            if std::env::var_os("DVS_TEST_FULL").is_some() { 500 } else { 10 },
            |seed| {
                let (folder, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
                let (mut home, copy) =
                    (Home::new(folder.path(), seed % 2 == 1), folder.path().join("copy"));
                let (stream, root) = (Arc::clone(&home.stream), home.root.clone());
                let mut operate =
                    |count| (0..count).filter(|_| home.operate(&mut random).is_ok()).count();
                for round in 0..4 {
                    assert!(operate(40) > 0);
                    let ((ours, theirs), sent) = (UnixStream::pair().unwrap(), AtomicU64::new(0));
                    stream.update(|state| state.queues.attach(1, None));
                    stream.begin_resync(1);
                    let found = std::thread::scope(|scope| {
                        scope.spawn(|| {
                            receive_folder(&theirs, &copy, &folder.path().join("staging")).unwrap();
                        });
                        scope.spawn(|| {
                            stream
                                .send_with_resync(1, &ours, &sent, || {})
                                .inspect_err(|_| stream.update(|it| it.queues.detach(1)))
                                .unwrap();
                        });
                        for _ in 0..100 {
                            let is_resyncing = stream.state().worklists.contains_key(&1);
                            operate(usize::from(is_resyncing) * 2);
                            std::thread::sleep(std::time::Duration::from_micros(50));
                        }
                        stream
                            .wait_until(|it| it.queues.in_sync().len() == it.queues.backups().len())
                            .unwrap();
                        operate(round % 2 * 80);
                        let found = stream.compare(&[1].into(), Suspicion::Paths(&[]), Pace::Full);
                        stream.update(|state| state.queues.detach(1));
                        found
                    });
                    assert_eq!(found.unwrap(), Differences::default());
                    for (theirs, ours) in listing(&copy).iter().zip(&listing(&root)) {
                        assert_eq!(
                            (&theirs.0, &theirs.1, &theirs.2, theirs.3 == ours.3),
                            (&ours.0, &ours.1, &ours.2, true)
                        );
                    }
                }
            },
        );
    }
}
