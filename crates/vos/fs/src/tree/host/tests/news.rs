//! What the host's programs change in shared folders that somebody watches.

use super::*;
use crate::messages::{Change, Named, Stale, Touch, Watched};
use std::collections::HashSet;

/// A program of the host's in a folder.
fn run(folder: &Path, script: &str) {
    let done = std::process::Command::new("sh").current_dir(folder).args(["-c", script]).status();
    assert!(done.expect("a shell").success(), "{script}");
}

/// All changes until the one that makes `end`.
fn changes_until(tree: &HostTree, end: &str) -> Vec<Change> {
    let mut all = Vec::new();
    loop {
        let outside = tree.outside_changes().expect("more");
        assert!(!outside.lost);
        all.extend(outside.changes);
        let last = all.iter().position(
            |it| matches!(it, Change::Made { place, .. } if place.name == end.as_bytes()),
        );
        if let Some(last) = last {
            all.truncate(last);
            return all;
        }
    }
}

#[test]
fn only_others_are_told_of_and_only_where_somebody_watches() {
    if let Err(error) = dvs_sys::fanotify::Fanotify::new() {
        return println!("SKIPPED: {error}");
    }
    let folder = Folder::new("news");
    folder.file("shared/sub/file", "");
    folder.file("shared/other/file", "");
    let host = folder.at("shared");
    let tree = open(&folder, vec![share(&host, "/work", ShareMode::ReadOnly)]);
    let number = |path: &str| at(&tree, path).expect("there").attributes.inode;
    let (work, sub) = (number("work"), number("work/sub"));
    let place = |parent, name: &str| Named { parent, name: name.into() };
    let made = |parent, name: &str| Change::Made { place: place(parent, name), directory: false };
    assert!(!tree.watches(), "nobody has asked yet");

    // As long as it is not known what is watched, everything may be, also what is looked up only now.
    tree.watch_for(&Watched::Everything);
    let other = number("work/other");
    run(&host, ": > other/a; : > sub/b; : > end");
    let closed = |parent, name: &str| {
        let inode = number(&format!("work/{}/{name}", if parent == sub { "sub" } else { "other" }));
        Change::Touched { inode, place: Some(place(parent, name)), how: Touch::Closed }
    };
    let all = changes_until(&tree, "end");
    let expected = [made(other, "a"), closed(other, "a"), made(sub, "b"), closed(sub, "b")];
    assert_eq!(all, expected);

    let file = number("work/sub/file");
    tree.watch_for(&Watched::These(HashSet::from([work.number, file.number])));
    std::fs::write(host.join("own"), "").expect("written");
    run(
        &host,
        "echo x >> sub/file; mv sub/file sub/moved; : > other/c; rm own; chmod 700 .; : > end2",
    );
    let moved = Change::Moved {
        from: place(sub, "file"),
        to: place(sub, "moved"),
        directory: false,
        inode: Some(file),
        other: None,
        exchanged: false,
    };
    let removed = Change::Removed { place: place(work, "own"), directory: false, inode: None };
    let all = changes_until(&tree, "end2");
    let touched = Change::Touched {
        inode: work,
        place: Some(place(crate::messages::ROOT, "work")),
        how: Touch::Attributes,
    };
    // (What was written by a name that is gone at once is not told.)
    assert_eq!(all, [moved, removed, touched]);
    tree.watch_for(&Watched::Nothing);
    run(&host, ": > more");
    tree.end_watching();
    assert_eq!(tree.outside_changes().map(|outside| outside.changes), None);
}

#[test]
fn what_is_told_is_given_up_first() {
    if let Err(error) = dvs_sys::fanotify::Fanotify::new() {
        return println!("SKIPPED: {error}");
    }
    let folder = Folder::new("news-stale");
    folder.folder("shared");
    let host = folder.at("shared");
    let tree = open(&folder, vec![share(&host, "/work", ShareMode::ReadWrite)]);
    let work = at(&tree, "work").expect("there").attributes.inode;
    tree.watch_for(&Watched::These(HashSet::from([work.number])));
    run(&host, "echo x > new");
    let outside = tree.outside_changes().expect("more");
    assert!(outside.stale.contains(&Stale::Name(work, b"new".to_vec())), "{outside:?}");
    let new = at(&tree, "work/new").expect("there").attributes;
    assert_eq!(outside.written.first(), Some(&(new.inode, (&new).into())));
    assert!(outside.touched.iter().any(|it| it.inode == work));
}

#[test]
fn what_the_host_has_removed_is_closed_when_it_is_idle_and_not_open() {
    let folder = Folder::new("idle");
    let paths = ["shared/idle", "shared/open", "shared/moved"].map(|name| folder.file(name, "x"));
    let tree = open(&folder, vec![share(&folder.at("shared"), "/work", ShareMode::ReadWrite)]);
    let files =
        ["work/idle", "work/open", "work/moved"].map(|it| at(&tree, it).unwrap().attributes.inode);
    assert_eq!(super::read(&tree, "work/idle").unwrap(), "x");
    tree.open(&super::CALLER, files[1], 0).unwrap();
    paths[..2].iter().for_each(|path| std::fs::remove_file(path).unwrap());
    std::fs::rename(&paths[2], folder.at("shared/elsewhere")).unwrap();
    tree.close_idle();
    assert_eq!(files.map(|it| tree.attributes(it).is_ok()), [false, true, true]);
}
