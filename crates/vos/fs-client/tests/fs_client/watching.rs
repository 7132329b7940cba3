//! Two nodes on one server: who watches on one is told what is done on the other.

use crate::common::real::Real;
use crate::common::{Node, in_child, mount, until};
use dvs_container::launch::{Repetition, RepetitionFolder};
use dvs_container::launcher::repeat::repeat;
use dvs_fs_client::{Folder, Step, Watchers};
use dvs_sys::hostfile;
use dvs_sys::inotify::{Change, Inotify};
use std::collections::HashSet;
use std::fs;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};

type Order = (Step, Sender<Result<(), i32>>);

/// A thread in place of a container's launcher.
struct Repeater {
    root: PathBuf,
    thread: u32,
    orders: Mutex<Sender<Order>>,
    watched: Mutex<HashSet<u64>>,
}

impl Repeater {
    fn new(node: &Node) -> Arc<Repeater> {
        let (orders, work) = channel::<Order>();
        let (tell, told) = channel();
        let root = node.path.clone();
        let place = root.clone();
        std::thread::spawn(move || {
            let link = fs::read_link("/proc/thread-self").unwrap();
            tell.send(link.file_name().unwrap().to_str().unwrap().parse().unwrap()).unwrap();
            for (step, done) in work {
                done.send(repeat(&repetition(&place, step))).unwrap();
            }
        });
        let thread = told.recv().unwrap();
        let orders = Mutex::new(orders);
        let repeater = Arc::new(Repeater { root, thread, orders, watched: Mutex::default() });
        node.client.watch_for(Arc::clone(&repeater) as _);
        repeater
    }

    /// Watches as a program would, whose call is seen before it is done.
    fn watch(&self, node: &Node, name: &str) -> Watch {
        let path = self.root.join(name);
        self.watched.lock().unwrap().insert(fs::metadata(&path).unwrap().ino());
        node.client.watch().unwrap();
        let inotify = Inotify::new().unwrap();
        let fd = hostfile::open_folder(c"/").unwrap();
        let relative = path.strip_prefix("/").unwrap().as_os_str().as_bytes();
        let relative = std::ffi::CString::new(relative).unwrap();
        let fd = hostfile::path_beneath(fd.as_fd(), &relative).unwrap();
        inotify.watch(fd.as_fd(), ALL).unwrap();
        Watch { inotify, told: Vec::new() }
    }
}

fn repetition(root: &Path, step: Step) -> Repetition {
    let folder = |folder: Folder| {
        let path = [root.as_os_str().as_bytes(), &folder.path].concat();
        let path = path.strip_suffix(b"/").map(<[u8]>::to_vec).unwrap_or(path);
        RepetitionFolder { path: path.into(), number: folder.number }
    };
    match step {
        Step::Make(at, name, directory) => Repetition::Make(folder(at), name.into(), directory),
        Step::Remove(at, name, directory) => Repetition::Remove(folder(at), name.into(), directory),
        Step::Move(at, name, to, new, exchange) => {
            Repetition::Move(folder(at), name.into(), folder(to), new.into(), exchange)
        }
        Step::Content(at, name) => Repetition::Content(folder(at), name.into()),
        Step::Attributes(at, name) => Repetition::Attributes(folder(at), name.into()),
        Step::Close(at, name) => Repetition::Close(folder(at), name.into()),
    }
}

impl Watchers for Repeater {
    fn watched(&self) -> Arc<HashSet<u64>> {
        Arc::new(self.watched.lock().unwrap().clone())
    }

    fn repeater(&self) -> u32 {
        self.thread
    }

    fn repeat(&self, step: Step) -> Result<(), i32> {
        let (done, wait) = channel();
        self.orders.lock().unwrap().send((step, done)).unwrap();
        wait.recv().unwrap()
    }
}

const ALL: u32 = libc::IN_CREATE
    | libc::IN_DELETE
    | libc::IN_MOVE
    | libc::IN_MODIFY
    | libc::IN_ATTRIB
    | libc::IN_CLOSE_WRITE
    | libc::IN_DELETE_SELF
    | libc::IN_MOVE_SELF;

struct Watch {
    inotify: Inotify,
    told: Vec<String>,
}

fn show(change: &Change) -> String {
    let names = [
        (libc::IN_CREATE, "create"),
        (libc::IN_DELETE, "delete"),
        (libc::IN_MOVED_FROM, "from"),
        (libc::IN_MOVED_TO, "to"),
        (libc::IN_MODIFY, "modify"),
        (libc::IN_ATTRIB, "attrib"),
        (libc::IN_CLOSE_WRITE, "close"),
        (libc::IN_DELETE_SELF, "delete-self"),
        (libc::IN_MOVE_SELF, "move-self"),
        (libc::IN_IGNORED, "ignored"),
        (libc::IN_ISDIR, "folder"),
    ];
    let words = names.iter().filter(|(bit, _)| change.mask & bit != 0).map(|(_, name)| *name);
    let name = String::from_utf8_lossy(&change.name).into_owned();
    words.map(str::to_owned).chain((!name.is_empty()).then_some(name)).collect::<Vec<_>>().join(" ")
}

impl Watch {
    /// What is told up to the change that is expected last.
    fn up_to(&mut self, last: &str) -> Vec<String> {
        until(last, || {
            self.told.extend(self.inotify.read().unwrap().iter().map(show));
            if self.told.iter().any(|told| told == last) {
                return true;
            }
            false
        });
        std::mem::take(&mut self.told)
    }
}

fn nodes() -> (Arc<Real>, Node, Node) {
    for folder in ["/mnt/image", "/mnt/upper"] {
        fs::create_dir(folder).unwrap();
    }
    // The numbers of its files are like no others of this host.
    let real = Real::host(&dvs_fs::TreeConfig {
        kept: false,
        image: dvs_fs::Image::Directory("/mnt/image".into()),
        layers: Vec::new(),
        upper: "/mnt/upper".into(),
        shares: Vec::new(),
        ids: dvs_fs::IdMap::Identity,
        hidden: Vec::new(),
        hostname: "dc".into(),
        name_server: None,
    });
    let (a, b) = (mount(&real, 1), mount(&real, 2));
    (real, a, b)
}

#[test]
fn a_folders_watcher_is_told_all_in_order() {
    in_child("a_folders_watcher_is_told_all_in_order", || {
        let (_server, a, b) = nodes();
        fs::create_dir(a.at("d")).unwrap();
        let repeater = Repeater::new(&a);
        let mut watch = repeater.watch(&a, "d");
        for _ in 0..20 {
            fs::write(b.at("d/f"), "text").unwrap();
            fs::set_permissions(b.at("d/f"), fs::Permissions::from_mode(0o600)).unwrap();
            fs::rename(b.at("d/f"), b.at("d/g")).unwrap();
            fs::OpenOptions::new().append(true).open(b.at("d/g")).unwrap().write_all(b"+").unwrap();
            fs::create_dir(b.at("d/sub")).unwrap();
            fs::rename(b.at("d/sub"), b.at("d/bus")).unwrap();
            fs::remove_dir(b.at("d/bus")).unwrap();
            fs::remove_file(b.at("d/g")).unwrap();
            let told = watch.up_to("delete g");
            let wanted = [
                "create f",
                "modify f",
                "close f",
                "attrib f",
                "from f",
                "to g",
                "modify g",
                "close g",
                "create folder sub",
                "from folder sub",
                "to folder bus",
                "delete folder bus",
                "delete g",
            ];
            assert_eq!(told, wanted);
            assert_eq!(fs::read_dir(a.at("d")).unwrap().count(), 0, "nothing was done twice");
        }
    });
}

#[test]
fn who_watches_a_file_itself_hears_of_its_end() {
    in_child("who_watches_a_file_itself_hears_of_its_end", || {
        let (_server, a, b) = nodes();
        let repeater = Repeater::new(&a);
        for round in 0..20 {
            fs::write(a.at("log"), "one\n").unwrap();
            let mut watch = repeater.watch(&a, "log");
            let open = fs::File::open(a.at("log")).unwrap();
            fs::OpenOptions::new().append(true).open(b.at("log")).unwrap().write_all(b"2").unwrap();
            assert_eq!(watch.up_to("close"), ["modify", "close"]);
            assert_eq!(open.metadata().unwrap().size(), 5);
            if round % 2 == 0 {
                fs::write(b.at("new"), "new").unwrap();
                fs::rename(b.at("new"), b.at("log")).unwrap();
            } else {
                fs::remove_file(b.at("log")).unwrap();
            }
            // The number of its names.
            assert_eq!(watch.up_to("attrib"), ["attrib"]);
            assert_eq!(open.metadata().unwrap().nlink(), 0);
            drop(open);
            assert_eq!(watch.up_to("ignored"), ["delete-self", "ignored"]);
        }
    });
}

#[test]
fn a_program_that_is_watched_can_be_executed_at_once() {
    in_child("a_program_that_is_watched_can_be_executed_at_once", || {
        let (_server, a, b) = nodes();
        fs::create_dir(a.at("d")).unwrap();
        let repeater = Repeater::new(&a);
        let mut watch = repeater.watch(&a, "d");
        fs::copy("/bin/true", b.at("d/0")).unwrap();
        let _itself = repeater.watch(&a, "d/0");
        for round in 0..100 {
            let name = format!("d/{}", round % 3);
            fs::write(b.at(&name), fs::read("/bin/true").unwrap()).unwrap();
            fs::set_permissions(b.at(&name), fs::Permissions::from_mode(0o755)).unwrap();
            let status = std::process::Command::new(a.at(&name)).status();
            assert!(status.unwrap().success());
            fs::set_permissions(b.at(&name), fs::Permissions::from_mode(0o644)).unwrap();
        }
        fs::write(b.at("d/last"), "").unwrap();
        let told = watch.up_to("create last");
        assert!(told.iter().any(|it| it == "close 1") && told.iter().any(|it| it == "modify 0"));
    });
}

#[test]
fn nobody_is_told_when_nobody_watches_any_more() {
    in_child("nobody_is_told_when_nobody_watches_any_more", || {
        let (_server, a, b) = nodes();
        fs::create_dir(a.at("d")).unwrap();
        let repeater = Repeater::new(&a);
        let mut watch = repeater.watch(&a, "d");
        fs::write(b.at("d/x"), "").unwrap();
        watch.up_to("close x");
        repeater.watched.lock().unwrap().clear();
        fs::write(b.at("d/y"), "").unwrap();
        // Seen by the server, which then holds back nothing for a watcher's sake.
        until("the end", || {
            fs::write(b.at("d/z"), "").unwrap();
            !a.client.is_watching()
        });
        let mut again = repeater.watch(&a, "d");
        fs::write(b.at("d/again"), "").unwrap();
        // Maybe after the last of what was done just before.
        let told = again.up_to("close again");
        assert!(told.ends_with(&["create again".into(), "close again".into()]), "{told:?}");
        assert!(!watch.up_to("close again").iter().any(|told| told.ends_with(" y")));
    });
}

#[test]
fn what_follows_on_the_watchers_node_is_told_later() {
    in_child("what_follows_on_the_watchers_node_is_told_later", || {
        let (_server, a, b) = nodes();
        fs::create_dir(a.at("d")).unwrap();
        let repeater = Repeater::new(&a);
        let mut watch = repeater.watch(&a, "d");
        for _ in 0..100 {
            fs::create_dir(b.at("d/sub")).unwrap();
            fs::rename(a.at("d/sub"), a.at("d/bus")).unwrap();
            fs::set_permissions(b.at("d/bus"), fs::Permissions::from_mode(0o700)).unwrap();
            fs::remove_dir(a.at("d/bus")).unwrap();
            fs::write(b.at("d/f"), "text").unwrap();
            // As before a program goes on elsewhere.
            b.client.settle();
            fs::remove_file(a.at("d/f")).unwrap();
            let wanted = [
                "create folder sub",
                "from folder sub",
                "to folder bus",
                "attrib folder bus",
                "delete folder bus",
                "create f",
                "modify f",
                "close f",
                "delete f",
            ];
            assert_eq!(watch.up_to("delete f"), wanted);
        }
    });
}

#[test]
fn two_that_watch_and_change_one_folder_do_not_wait_for_each_other() {
    in_child("two_that_watch_and_change_one_folder_do_not_wait_for_each_other", || {
        let (_server, a, b) = nodes();
        fs::create_dir(a.at("d")).unwrap();
        let (one, two) = (Repeater::new(&a), Repeater::new(&b));
        let mut watches = [one.watch(&a, "d"), two.watch(&b, "d")];
        let begin = std::time::Instant::now();
        std::thread::scope(|scope| {
            for node in [&a, &b] {
                scope.spawn(move || {
                    for round in 0..200 {
                        let name = node.at(&format!("d/{}-{round}", node.client.id().node));
                        fs::write(&name, "text").unwrap();
                        fs::rename(&name, name.with_extension("new")).unwrap();
                    }
                });
            }
        });
        println!("400 files in {:?}", begin.elapsed());
        for watch in &mut watches {
            let mut told = watch.up_to("to 1-199.new");
            if !told.iter().any(|it| it == "to 2-199.new") {
                told.extend(watch.up_to("to 2-199.new"));
            }
            for node in [1, 2] {
                let wanted: Vec<String> =
                    (0..200).map(|it| format!("to {node}-{it}.new")).collect();
                let begins = format!("to {node}-");
                told.iter().filter(|it| it.starts_with(&begins)).zip(&wanted).for_each(
                    |(it, wanted)| {
                        assert_eq!(it, wanted);
                    },
                );
                assert_eq!(told.iter().filter(|it| it.starts_with(&begins)).count(), 200);
            }
        }
    });
}
