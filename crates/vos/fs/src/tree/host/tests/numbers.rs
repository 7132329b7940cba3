//! Inode numbers in a copy of the tree.

use super::*;
use crate::config::LayoutOptions;
use crate::tree::host::numbers::CopyScope;
use std::process::Command;

fn persistent(folder: &Folder) -> TreeConfig {
    let image = Image::Directory(folder.folder("image"));
    TreeConfig { kept: true, ..configuration(folder, image, Vec::new(), own_ids()) }
}

/// Looks a file up, and forgets it as a kernel does.
fn number(tree: &HostTree, name: &str) -> u64 {
    let inode = at(tree, name).expect("a file").attributes.inode;
    tree.forget(inode, 1);
    inode.number
}

/// Moves `folder` to `aside`, and opens a copy in its place with the numbers of `original`.
fn restore(original: HostTree, folder: &Folder, aside: &Folder) -> HostTree {
    assert!(original.complete_numbers(CopyScope::default()));
    let options = LayoutOptions { inode_numbers: original.inode_numbers(), ..Default::default() };
    drop(original);
    std::fs::rename(&folder.0, &aside.0).expect("renamed");
    let status = Command::new("cp").arg("-aT").args([&aside.0, &folder.0]).status();
    assert!(status.expect("cp runs").success());
    HostTree::open_with(&persistent(folder), &options, None).expect("the copy")
}

fn link(tree: &HostTree, inode: InodeId, name: &str) {
    tree.link(&CALLER, inode, ROOT, name.as_bytes()).expect("a link");
    tree.forget(inode, 1);
}

#[test]
fn special_files_and_remaining_links_keep_their_numbers() {
    let (folder, aside) = (Folder::new("numbers"), Folder::new("aside"));
    let tree = HostTree::open(&persistent(&folder)).expect("a tree");
    let node = |mode| Make::Node(mode, 0);
    let (symlink, fifo) = (Make::Link(b"file"), node(libc::S_IFIFO | 0o600));
    for (name, what) in [("symlink", symlink), ("fifo", fifo), ("file", node(libc::S_IFREG))] {
        let inode = tree.make(&CALLER, ROOT, name.as_bytes(), what).expect("made").attributes.inode;
        link(&tree, inode, &format!("{name}2"));
        tree.forget(inode, 1);
    }
    let before = ["symlink", "fifo", "file"].map(|name| number(&tree, name));
    unlink(&tree, "file").expect("removed");
    let restored = restore(tree, &folder, &aside);
    assert_eq!(["symlink2", "fifo2", "file2"].map(|name| number(&restored, name)), before);
}

#[test]
fn a_copy_with_shares_finds_their_remaining_links_after_one_without() {
    let folder = Folder::new("numbers");
    let file = folder.file("volume/first", "");
    std::fs::hard_link(file, folder.at("volume/second")).expect("a link");
    folder.folder("image/srv/deep");
    let volume = share(&folder.at("volume"), "/srv/deep/volume", ShareMode::ReadWrite);
    let tree = open(&folder, vec![volume]);
    let number = number(&tree, "srv/deep/volume/first");
    unlink(&tree, "srv/deep/volume/first").expect("removed");
    assert!(tree.complete_numbers(CopyScope::default()));
    assert!(tree.complete_numbers(CopyScope { shares: true, image: false }));
    assert!(tree.inode_numbers().contains(&("/srv/deep/volume/second".into(), number)));
}

#[test]
fn twenty_thousand_forgotten_files_keep_their_numbers() {
    let (folder, aside) = (Folder::new("numbers"), Folder::new("aside"));
    let names = Vec::from_iter((0..20_000).map(|it| it.to_string()));
    for name in &names {
        folder.file(&format!("image/{name}"), "");
    }
    let tree = HostTree::open(&persistent(&folder)).expect("a tree");
    let before = Vec::from_iter(names.iter().map(|name| number(&tree, name)));
    let restored = restore(tree, &folder, &aside);
    assert!(names.iter().map(|name| number(&restored, name)).eq(before));
}
