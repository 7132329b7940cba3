//! Servers that die while programs use the tree: what the next one knows.

use super::*;
use crate::tree::host::{KeepFiles, Succession};
use dvs_journal::Journal;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};

/// Keeps files without names, as a container's keeper does.
#[derive(Default)]
struct Kept(Mutex<BTreeMap<u64, OwnedFd>>);

impl KeepFiles for Kept {
    fn keep(&self, number: u64, file: BorrowedFd<'_>) {
        let file = file.try_clone_to_owned().expect("a descriptor");
        self.0.lock().expect("whole").insert(number, file);
    }

    fn release(&self, number: u64) {
        self.0.lock().expect("whole").remove(&number);
    }
}

/// Servers of one tree, one after the other. Each must be dropped before the next.
pub(super) struct Line {
    journal: OwnedFd,
    files: Arc<Kept>,
    begun: Mutex<bool>,
}

impl Line {
    pub(super) fn new() -> Line {
        let journal = Journal::new().expect("a journal");
        let journal = journal.as_fd().try_clone_to_owned().expect("a descriptor");
        Line { journal, files: Arc::default(), begun: Mutex::new(false) }
    }

    pub(super) fn next(&self, config: &TreeConfig) -> HostTree {
        let journal = Journal::open(self.journal.try_clone().expect("a descriptor"));
        let again = std::mem::replace(&mut *self.begun.lock().expect("whole"), true);
        let predecessor = again.then(|| {
            let files = self.files.0.lock().expect("whole");
            let copy = |file: &OwnedFd| file.try_clone().expect("a descriptor");
            files.iter().map(|(number, file)| (*number, copy(file))).collect()
        });
        let succession = Succession {
            journal: Arc::new(journal.expect("a journal")),
            files: Arc::clone(&self.files) as Arc<dyn KeepFiles>,
            predecessor,
        };
        HostTree::open_lasting(config, succession).expect("a tree")
    }
}

#[test]
fn places_are_what_they_were() {
    let folder = Folder::new("lasting-places");
    let project = folder.folder("project");
    let shares = vec![share(&project, "/srv/way/project", ShareMode::ReadWrite)];
    let config = configuration(&folder, Image::Host, shares, own_ids());
    let line = Line::new();
    let look = |tree: &HostTree| {
        let paths = ["home", "etc/hosts", "moved", "srv/way", "run/lock"];
        let found = paths.map(|path| at(tree, path).expect("there").attributes);
        (found.map(|it| (it.inode, it.mode, it.modified)), list(tree, "").expect("listed"))
    };
    let before = {
        let tree = line.next(&config);
        write(&tree, "home/file", "x").expect("written");
        append(&tree, "etc/hosts", "127.0.0.9 more\n").expect("written");
        unlink(&tree, "etc/hostname").expect("removed");
        remove_directory(&tree, "opt")
            .or_else(|_| remove_directory(&tree, "boot"))
            .expect("removed");
        rename(&tree, "media", "moved", 0).expect("renamed");
        let before = look(&tree);
        tree.write_down();
        before
    };
    // What the host has now does not matter: /etc/resolv.conf may be another one.
    for _ in 0..2 {
        let tree = line.next(&config);
        assert_eq!(look(&tree), before);
        assert_eq!(list(&tree, "home"), Ok(vec!["file".into()]));
        assert_eq!(list(&tree, "srv/way"), Ok(vec!["project".into()]));
        assert_eq!(list(&tree, "moved"), Ok(vec![]));
        assert!(read(&tree, "etc/hosts").expect("read").ends_with("more\n"));
        for gone in ["etc/hostname", "media"] {
            assert_eq!(at(&tree, gone).unwrap_err(), libc::ENOENT, "{gone}");
        }
        tree.write_down();
    }
}

#[test]
fn what_may_change_while_there_is_no_server_is_not_watched() {
    let folder = Folder::new("lasting-watch");
    folder.file("project/file", "x");
    let shares = vec![share(&folder.at("project"), "/w", ShareMode::ReadWrite)];
    let image = Image::Directory(folder.folder("image"));
    let tree = Line::new().next(&configuration(&folder, image, shares, own_ids()));
    for _ in 0..5 {
        list(&tree, "w").expect("listed");
        let looked = tree.lookup(at(&tree, "w").expect("there").attributes.inode, b"file");
        assert_eq!(looked.expect("looked").name_life, crate::tree::Life::Shared);
    }
    assert!(!tree.watches());
}

#[test]
fn a_kept_tree_that_was_read_back_lasts_too() {
    let folder = Folder::new("lasting-kept");
    for file in ["a", "dir/b", "dir/sub/c", "other/d"] {
        folder.file(&format!("image/{file}"), file);
    }
    let image = Image::Directory(folder.folder("image"));
    let config = TreeConfig { kept: true, ..configuration(&folder, image, Vec::new(), own_ids()) };
    {
        let tree = Line::new().next(&config);
        append(&tree, "a", "!").expect("written");
        unlink(&tree, "dir/b").expect("removed");
        rename(&tree, "dir", "moved", 0).expect("renamed");
    }
    // The next run of its container, whose daemon is then killed.
    let line = Line::new();
    let mut before = None;
    for _ in 0..3 {
        let tree = line.next(&config);
        let numbers = ["a", "moved", "moved/sub/c", "other"]
            .map(|path| at(&tree, path).expect("there").attributes.inode);
        assert_eq!(*before.get_or_insert(numbers), numbers);
        assert_eq!(read(&tree, "a"), Ok("a!".into()));
        assert_eq!(list(&tree, "moved"), Ok(vec!["sub".into()]));
        assert_eq!(at(&tree, "dir").unwrap_err(), libc::ENOENT);
        tree.write_down();
    }
    assert_eq!(HostTree::check(&config).expect("a look").wrong, 0);
}

#[test]
fn a_file_is_found_by_its_other_names() {
    // Whether the server dies in the middle of the change, and whether that is a rename over the name.
    for (dies, renames) in [(false, false), (true, false), (true, true)] {
        let folder = Folder::new("lasting-links");
        let image = Image::Directory(folder.folder("image"));
        let (config, line) = (configuration(&folder, image, Vec::new(), own_ids()), Line::new());
        let change = |tree: &HostTree| {
            let change =
                || if renames { rename(tree, "new", "two", 0) } else { unlink(tree, "two") };
            Journal::serve(7, change).expect("changed");
        };
        let tree = line.next(&config);
        write(&tree, "new", "").and(write(&tree, "one", "text")).expect("written");
        let inode = at(&tree, "one").expect("there").attributes.inode;
        tree.link(&CALLER, inode, ROOT, b"two").expect("linked");
        tree.write_down();
        if dies {
            change(&tree);
        }
        drop(tree);
        let tree = line.next(&config);
        tree.hold(inode).expect("known");
        change(&tree);
        tree.write_down();
        drop(tree);
        // This one has no descriptor of it.
        let found = line.next(&config).attributes(inode);
        assert_eq!(found.map(|it| it.attributes.links), Ok(1), "{dies} {renames}");
    }
}

#[test]
fn a_copy_gets_the_names_that_an_earlier_server_has_found() {
    let folder = Folder::new("lasting-image-links");
    std::fs::hard_link(folder.file("image/one", "old"), folder.at("image/two")).expect("linked");
    let image = Image::Directory(folder.at("image"));
    let (config, line) = (configuration(&folder, image, Vec::new(), own_ids()), Line::new());
    let tree = line.next(&config);
    let inode = at(&tree, "one").and(at(&tree, "two")).expect("there").attributes.inode;
    tree.write_down();
    drop(tree);
    let tree = line.next(&config);
    tree.hold(inode).expect("known");
    tree.close(tree.open(&CALLER, inode, libc::O_WRONLY as u32).expect("opened").file);
    assert_eq!(tree.attributes(inode).map(|it| it.attributes.links), Ok(2));
}

#[test]
fn an_append_that_is_done_again_overwrites_nothing() {
    // What is behind the old end when the next server comes, and afterwards.
    for (found, wanted) in
        [("", "guest"), ("gu", "guest"), ("guestHOST", "guestHOST"), ("HOST", "HOSTguest")]
    {
        let folder = Folder::new("lasting-append");
        let log = folder.file("project/log", "old");
        let shares = vec![share(&folder.at("project"), "/w", ShareMode::ReadWrite)];
        let image = Image::Directory(folder.folder("image"));
        let (config, line) = (configuration(&folder, image, shares, own_ids()), Line::new());
        let serve = || {
            let tree = line.next(&config);
            Journal::serve(7, || append(&tree, "w/log", "guest")).expect("written");
        };
        serve();
        std::fs::write(&log, format!("old{found}")).expect("written");
        serve();
        assert_eq!(std::fs::read_to_string(&log).expect("read"), format!("old{wanted}"));
    }
}

#[test]
fn a_listing_beyond_the_journal_continues_only_if_it_is_unchanged() {
    let folder = Folder::new("lasting-listing");
    let file = folder.file("image/first", "");
    let name = |number| format!("large/{number:0>250}");
    folder.folder("image/large");
    for number in 0..34_000 {
        std::fs::hard_link(&file, folder.at("image").join(name(number))).expect("a link");
    }
    let image = Image::Directory(folder.at("image"));
    let (config, line) = (configuration(&folder, image, Vec::new(), own_ids()), Line::new());
    let page = |tree: &HostTree, cookie| {
        let directory = at(tree, "large").expect("there").attributes.inode;
        let file = tree.open(&CALLER, directory, 0).expect("opened").file;
        tree.write_down();
        tree.read_directory(file, cookie, 4096)
    };
    let first = page(&line.next(&config), 0).expect("listed");
    let tree = line.next(&config);
    assert_eq!(page(&tree, first[3].cookie).expect("listed")[0].name, first[4].name);
    unlink(&tree, &name(7)).expect("removed");
    drop(tree);
    assert_eq!(page(&line.next(&config), first[3].cookie), Err(libc::ESTALE));
}
