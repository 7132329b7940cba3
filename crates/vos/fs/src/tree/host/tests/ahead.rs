//! Trees that are opened before it is known for whom.

use super::{Folder, at, configuration, own_ids, share};
use crate::config::{Image, ShareMode};
use crate::tree::host::HostTree;
use dvs_sys::clock;
use std::time::Duration;

/// More than a tick of the clock that the times of files are taken from.
const TICK: Duration = Duration::from_millis(25);

#[test]
fn a_tree_shows_what_is_added_later_and_says_which_names_that_changes() {
    let folder = Folder::new("ahead");
    folder.file("image/usr/bin/tool", "of the image");
    folder.file("shared/tool", "shared");
    let image = Image::Directory(folder.at("image"));
    let mut config = configuration(&folder, image, Vec::new(), own_ids());
    let tree = HostTree::open(&config).expect("a tree");
    let usr = at(&tree, "/usr").expect("there").attributes.inode;
    let size = |path: &str| at(&tree, path).map(|found| found.attributes.size);
    assert_eq!(size("/usr/bin/tool"), Ok(12));
    assert_eq!(size("/usr/new/place"), Err(libc::ENOENT));
    assert_eq!(size("/etc/hostname"), Ok(4));

    config.hostname = "another".into();
    for place in ["/usr/bin", "/usr/new/place"] {
        config.shares.push(share(&folder.at("shared"), place, ShareMode::ReadOnly));
    }
    let changed = tree.complete(&config).expect("completed");
    // Below what is new nobody knows any name.
    assert_eq!(changed, [(usr, b"bin".to_vec()), (usr, b"new".to_vec())]);
    assert_eq!((size("/usr/bin/tool"), size("/usr/new/place/tool")), (Ok(6), Ok(6)));
    assert_eq!(size("/etc/hostname"), Ok(8));
}

#[test]
fn a_change_of_what_is_known_of_the_image_is_seen() {
    type Change = fn(&Folder);
    let changes: [(&str, Change); 5] = [
        ("content", |folder| drop(folder.file("image/lib/known", "two"))),
        ("another file", |folder| {
            folder.file("image/new", "x");
            std::fs::rename(folder.at("image/new"), folder.at("image/lib/known")).expect("renamed");
        }),
        ("a new name", |folder| drop(folder.file("image/lib/absent", "now"))),
        ("another cache of the loader", |folder| {
            folder.file("image/etc/new", "x");
            std::fs::rename(folder.at("image/etc/new"), folder.at("image/etc/ld.so.cache"))
                .expect("renamed");
        }),
        ("no file", |folder| std::fs::remove_file(folder.at("image/lib/known")).expect("removed")),
    ];
    for (what, change) in changes {
        let folder = Folder::new("known");
        folder.file("image/lib/known", "one");
        folder.file("image/other/unknown", "one");
        folder.file("image/etc/ld.so.cache", "one");
        folder.folder("image/usr/lib");
        std::thread::sleep(TICK);
        let time = clock::real();
        let image = Image::Directory(folder.at("image"));
        let config = configuration(&folder, image, Vec::new(), own_ids());
        let tree = HostTree::open(&config).expect("a tree");
        at(&tree, "/lib/known").expect("there");
        at(&tree, "/etc/ld.so.cache").expect("there");
        assert_eq!(at(&tree, "/lib/absent"), Err(libc::ENOENT));
        std::thread::sleep(TICK);
        folder.file("image/other/unknown", "two");
        assert!(tree.is_unchanged_since(time), "{what}");
        change(&folder);
        assert!(!tree.is_unchanged_since(time), "{what}");
    }
}
