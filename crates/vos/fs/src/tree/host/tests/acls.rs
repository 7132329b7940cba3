//! Access control lists: inherited, copied up, kept, and with their ids mapped.

use super::keeping::furnished;
use super::snapshots::cloned;
use super::*;
use crate::acl::{ACCESS, DEFAULT, written};
use crate::messages::AttributeChanges;
use dvs_sys::hostfile;
use std::ffi::CString;
use std::os::fd::AsFd;

/// Both kinds of daemon, each with the host's id of the DC's user 7.
fn daemons() -> [(IdMap, u32); 2] {
    let (host_uid, host_gid) = dvs_sys::process::effective_ids();
    [(IdMap::Identity, 7), (IdMap::Single { host_uid, host_gid, uid: 7, gid: 7 }, host_uid)]
}

fn set_on_host(path: &Path, name: &[u8], text: &str) {
    let (file, name) = (std::fs::File::open(path).unwrap(), CString::new(name).unwrap());
    hostfile::set_xattr(file.as_fd(), &name, &written(text), 0).unwrap();
}

fn get(tree: &HostTree, path: &str, name: &[u8]) -> Result<Vec<u8>, i32> {
    tree.get_xattr(at(tree, path)?.attributes.inode, name)
}

fn set(tree: &HostTree, path: &str, name: &[u8], text: &str) {
    tree.set_xattr(at(tree, path).unwrap().attributes.inode, name, &written(text), 0).unwrap();
}

fn mode(tree: &HostTree, path: &str) -> u32 {
    at(tree, path).unwrap().attributes.mode & 0o7777
}

#[test]
fn a_default_list_takes_the_place_of_the_umask() {
    for ((ids, _), kept) in daemons().into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (_folder, config) = furnished("inherit");
        let tree = HostTree::open(&TreeConfig { ids, kept, ..config }).unwrap();
        let default = "u::5,u:7:7,g::1,m::7,o::0";
        set(&tree, "dir", DEFAULT, default);
        let mut caller = CALLER;
        caller.credentials.umask = 0o077;
        let dir = at(&tree, "dir").unwrap().attributes.inode;
        tree.make(&caller, dir, b"file", Make::Node(0o666, 0)).unwrap();
        tree.make(&caller, dir, b"fifo", Make::Node(libc::S_IFIFO | 0o666, 0)).unwrap();
        tree.make(&caller, dir, b"folder", Make::Directory(0o777)).unwrap();
        tree.make(&caller, dir, b"link", Make::Link(b"file")).unwrap();
        tree.make(&caller, ROOT, b"plain", Make::Node(0o666, 0)).unwrap();
        for path in ["dir/file", "dir/fifo"] {
            assert_eq!(get(&tree, path, ACCESS), Ok(written("u::4,u:7:7,g::1,m::6,o::0")));
            assert_eq!(mode(&tree, path), 0o460);
        }
        for name in [ACCESS, DEFAULT] {
            assert_eq!(get(&tree, "dir/folder", name), Ok(written(default)));
        }
        assert_eq!((mode(&tree, "plain"), at(&tree, "plain").unwrap().attributes.acls), (0o600, 0));
    }
}

#[test]
fn a_copy_has_the_lists_of_its_original() {
    for (ids, user) in daemons() {
        let (folder, config) = furnished("copied");
        folder.file("shared/f", "f");
        for path in ["image/dir", "image/dir/b", "shared"] {
            set_on_host(&folder.at(path), ACCESS, &format!("u::7,u:{user}:0,g::5,m::5,o::5"));
        }
        let shares = vec![share(&folder.at("shared"), "/s", ShareMode::CopyOnWrite)];
        let tree = HostTree::open(&TreeConfig { ids, shares, ..config }).unwrap();
        for _ in ["before", "after"] {
            for path in ["dir", "dir/b", "s"] {
                assert_eq!(get(&tree, path, ACCESS), Ok(written("u::7,u:7:0,g::5,m::5,o::5")));
            }
            append(&tree, "dir/b", "!").unwrap();
        }
    }
}

#[test]
fn lists_follow_the_mode_and_are_kept_and_cloned() {
    for (ids, _) in daemons() {
        let (folder, config) = furnished("kept-lists");
        let config = TreeConfig { ids, ..config };
        let tree = HostTree::open(&config).unwrap();
        let before = at(&tree, "a").unwrap().attributes;
        set(&tree, "a", ACCESS, "u::4,u:7:6,g::0,m::6,o::0");
        let after = at(&tree, "a").unwrap().attributes;
        assert!(before.acls == 0 && after.acls != 0 && after.mode & 0o777 == 0o460);
        let changes = AttributeChanges { mode: Some(0o141), ..Default::default() };
        tree.set_attributes(&CALLER, after.inode, None, &changes).unwrap();
        let clone = cloned(&folder, &config);
        drop(tree);
        for tree in [clone, HostTree::open(&config).unwrap()] {
            assert_eq!(get(&tree, "a", ACCESS), Ok(written("u::1,u:7:6,g::0,m::4,o::1")));
            let inode = at(&tree, "a").unwrap().attributes.inode;
            assert_eq!(tree.list_xattrs(inode), Ok([ACCESS, b"\0"].concat()));
            tree.remove_xattr(inode, ACCESS).unwrap();
            assert_eq!((get(&tree, "a", ACCESS), mode(&tree, "a")), (Err(libc::ENODATA), 0o141));
        }
    }
}

#[test]
fn entries_for_strangers_are_not_shown_and_not_lost() {
    for (ids, user) in daemons() {
        let folder = Folder::new("strangers");
        let file = folder.file("shared/f", "f");
        let on_host = |rights| format!("u::6,u:{user}:{rights},u:4000000000:0,g::4,m::6,o::4");
        set_on_host(&file, ACCESS, &on_host(4));
        let shares = vec![share(&folder.at("shared"), "/s", ShareMode::ReadWrite)];
        let tree = open_with(&folder, Image::Directory(folder.folder("image")), shares, ids);
        assert_eq!(get(&tree, "s/f", ACCESS), Ok(written("u::6,u:7:4,g::4,m::6,o::4")));
        set(&tree, "s/f", ACCESS, "u::6,u:7:6,g::4,m::6,o::4");
        let file = std::fs::File::open(file).unwrap();
        let now = hostfile::get_xattr(file.as_fd(), c"system.posix_acl_access", 4096).unwrap();
        assert_eq!(now, written(&on_host(6)));
    }
}

#[test]
fn nothing_is_inherited_from_the_state_folder() {
    let (_folder, config) = furnished("state-lists");
    set_on_host(&config.upper, DEFAULT, "u::7,u:7:7,g::7,m::7,o::7");
    let tree = HostTree::open(&config).unwrap();
    write(&tree, "new", "new").unwrap();
    for path in ["", "new"] {
        assert_eq!(get(&tree, path, ACCESS), Err(libc::ENODATA));
    }
}
