//! What the host refuses is an error of the program's, and never a success that has done something else.
//!
//! One test, since it uses up the descriptors of its process and changes its user.

use dvs_fs::messages::{AttributeChanges, Credentials, InodeId, ROOT, Stale, Time};
use dvs_fs::tree::host::HostTree;
use dvs_fs::tree::{Caller, Tree};
use dvs_fs::{IdMap, Image, Share, ShareMode, TreeConfig};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const CALLER: Caller = Caller {
    credentials: Credentials { uid: 0, gid: 0, pid: 1, umask: 0 },
    now: Time { seconds: 1_000, nanoseconds: 0 },
    number: None,
};
const LIMIT: u64 = 128;
const NOBODY: u32 = 65_534;

/// The image has `a`; `share` has `in/b`.
fn tree(folder: &Path, kept: bool) -> HostTree {
    for below in ["image", "upper", "share/in"] {
        fs::create_dir_all(folder.join(below)).unwrap();
    }
    for file in ["image/a", "share/in/b"] {
        fs::write(folder.join(file), "old").unwrap();
    }
    let (uid, gid) = dvs_sys::process::effective_ids();
    let (host, mode) = (folder.join("share"), ShareMode::ReadWrite);
    let config = TreeConfig {
        image: Image::Directory(folder.join("image")),
        layers: Vec::new(),
        upper: folder.join("upper"),
        kept,
        shares: vec![Share { host, path: "/share".into(), mode }],
        ids: IdMap::for_daemon(uid, gid),
        hidden: Vec::new(),
        hostname: "box".into(),
        name_server: None,
    };
    HostTree::open(&config).unwrap()
}

fn find(tree: &HostTree, parent: InodeId, name: &str) -> Option<InodeId> {
    tree.lookup(parent, name.as_bytes()).unwrap().found.map(|it| it.attributes.inode)
}

fn names(tree: &HostTree, directory: InodeId) -> Vec<Vec<u8>> {
    let file = tree.open(&CALLER, directory, 0).unwrap().file;
    let entries = tree.read_directory(file, 0, 4096).unwrap();
    tree.close(file);
    entries.into_iter().map(|entry| entry.name).collect()
}

/// Runs something while so many descriptors are free.
fn with_free<T>(free: usize, work: impl FnOnce() -> T) -> T {
    let mut all: Vec<File> = std::iter::from_fn(|| File::open("/").ok()).collect();
    all.truncate(all.len() - free);
    work()
}

fn a_name_of_the_image_is_gone_or_its_removal_fails() {
    let mut outcomes = [0; 2];
    for case in 0..64 {
        let (kept, is_changed, moves, free) =
            (case & 1 != 0, case & 2 != 0, case & 4 != 0, case >> 3);
        let folder = tempfile::tempdir().unwrap();
        let tree = tree(folder.path(), kept);
        let a = find(&tree, ROOT, "a").unwrap();
        if is_changed {
            let changes = AttributeChanges { mode: Some(0o600), ..AttributeChanges::default() };
            tree.set_attributes(&CALLER, a, None, &changes).unwrap();
        }
        let done = with_free(free, || match moves {
            true => tree.rename(&CALLER, ROOT, b"a", ROOT, b"moved", 0).is_ok(),
            false => tree.unlink(&CALLER, ROOT, b"a").is_ok(),
        });
        assert_eq!(find(&tree, ROOT, "a"), (!done).then_some(a), "case {case}");
        outcomes[usize::from(done)] += 1;
    }
    assert!(!outcomes.contains(&0), "{outcomes:?}");
}

fn a_change_of_the_host_is_told_without_a_free_descriptor() {
    let folder = tempfile::tempdir().unwrap();
    let tree = tree(folder.path(), false);
    let share = find(&tree, ROOT, "share").unwrap();
    let inner = find(&tree, share, "in").unwrap();
    names(&tree, inner);
    let b = find(&tree, inner, "b").unwrap();
    // So many others that the tree gives up the folder's descriptor.
    for name in (0..LIMIT).map(|number| number.to_string()) {
        fs::write(folder.path().join("image").join(&name), "").unwrap();
        find(&tree, ROOT, &name).unwrap();
    }
    fs::write(folder.path().join("share/in/b"), "new").unwrap();
    let outside = with_free(0, || tree.outside_changes()).unwrap();
    assert!(outside.stale.contains(&Stale::Content(b)), "{outside:?}");
}

fn what_cannot_be_looked_at_is_listed() {
    let folder = tempfile::tempdir().unwrap();
    let tree = tree(folder.path(), false);
    let inner = find(&tree, find(&tree, ROOT, "share").unwrap(), "in").unwrap();
    let set_mode = |mode| {
        fs::set_permissions(folder.path().join("share/in"), fs::Permissions::from_mode(mode))
    };
    set_mode(0o444).unwrap();
    let listed = names(&tree, inner);
    set_mode(0o755).unwrap();
    assert_eq!(listed, [&b"."[..], b"..", b"b"]);
}

#[test]
fn what_the_host_refuses_is_never_a_silent_success() {
    let (_, hard) = dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, None).unwrap();
    dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, Some((LIMIT, hard))).unwrap();
    a_name_of_the_image_is_gone_or_its_removal_fails();
    a_change_of_the_host_is_told_without_a_free_descriptor();
    // Root may look at everything.
    if dvs_sys::process::effective_ids().0 == 0 {
        dvs_sys::process::set_user_ids(NOBODY, NOBODY, 0).unwrap();
    }
    what_cannot_be_looked_at_is_listed();
}
