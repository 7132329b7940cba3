//! A clone is the tree as it was, and depends on neither that tree nor the snapshot.

use super::checksums::{scan, spoil};
use super::keeping::furnished;
use super::*;
use crate::messages::AttributeChanges;
use crate::tree::host::{snapshot, walk::MAX_DEPTH};

pub(super) fn cloned(folder: &Folder, config: &TreeConfig) -> HostTree {
    let taken = folder.folder("snapshot");
    snapshot::take(&config.upper, &taken).and_then(|_| snapshot::finish(&taken)).unwrap();
    let config = TreeConfig { upper: folder.folder("clone"), ..config.clone() };
    assert!(snapshot::is_new(&config).unwrap());
    snapshot::clone(&taken, &config, true).unwrap();
    assert!(!snapshot::is_new(&config).unwrap());
    std::fs::remove_dir_all(taken).unwrap();
    HostTree::open(&config).unwrap()
}

#[test]
fn a_clone_has_names_links_owners_and_times() {
    let (host_uid, host_gid) = dvs_sys::process::effective_ids();
    for ids in [own_ids(), IdMap::Single { host_uid, host_gid, uid: 0, gid: 0 }] {
        let (folder, config) = furnished("clone");
        let config = TreeConfig { ids, ..config };
        let tree = HostTree::open(&config).unwrap();
        rename(&tree, "dir", "moved", 0).unwrap();
        unlink(&tree, "moved/b").unwrap();
        write(&tree, "new", "new").unwrap();
        let inode = at(&tree, "new").unwrap().attributes.inode;
        let owner = AttributeChanges { uid: Some(33), mode: Some(0o4511), ..Default::default() };
        tree.set_attributes(&CALLER, inode, None, &owner).unwrap();
        tree.set_xattr(inode, b"user.colour", b"red", 0).unwrap();
        tree.link(&CALLER, inode, ROOT, b"same").unwrap();
        tree.make(&CALLER, ROOT, b"link", Make::Link(b"/etc/shadow")).unwrap();
        tree.make(&CALLER, ROOT, b"fifo", Make::Node(libc::S_IFIFO | 0o640, 0)).unwrap();

        let clone = cloned(&folder, &config);
        for path in ["", "moved", "moved/sub/c", "new", "link", "fifo", "dir", "moved/b"] {
            let [one, two] = [&tree, &clone].map(|tree| {
                at(tree, path)
                    .map(|Found { attributes: it, .. }| (it.mode, it.uid, it.links, it.modified))
            });
            assert_eq!(one, two, "{path}");
        }
        let inode = at(&clone, "new").unwrap().attributes.inode;
        assert_eq!(clone.get_xattr(inode, b"user.colour"), Ok(b"red".to_vec()));
        append(&clone, "new", "er").unwrap();
        assert_eq!([&tree, &clone].map(|tree| read(tree, "same").unwrap()), ["new", "newer"]);
    }
}

#[test]
fn damage_before_and_after_a_snapshot_is_known_in_its_clone() {
    let (folder, config) = furnished("damaged-clone");
    let tree = HostTree::open(&config).unwrap();
    write(&tree, "before", "content").unwrap();
    scan(&tree);
    spoil(&folder.at("upper/root/before"), 0);
    write(&tree, "after", "content").unwrap();
    let clone = cloned(&folder, &config);
    spoil(&folder.at("clone/root/after"), 0);
    assert_eq!(["before", "after"].map(|path| read(&clone, path).err()), [Some(libc::EIO); 2]);
}

#[test]
fn a_tree_that_is_too_deep_is_refused() {
    let folder = Folder::new("deep");
    folder.folder(&format!("upper/root{}", "/d".repeat(MAX_DEPTH)));
    let error = snapshot::take(&folder.at("upper"), &folder.folder("snapshot")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ELOOP));
}
