//! What a tree is made of changes under it, by the host or by the guest.

use super::*;

#[test]
fn a_link_in_the_place_of_a_share_an_image_or_a_layer_is_not_followed() {
    for swapped in ["a", "a/data", "image", "layer"] {
        let folder = Folder::new("swapped");
        let shares = vec![share(&folder.folder("a/data"), "/data", ShareMode::ReadWrite)];
        let mut config =
            configuration(&folder, Image::Directory(folder.folder("image")), shares, own_ids());
        config.layers.push(folder.folder("layer"));
        std::fs::rename(folder.at(swapped), folder.at("other")).unwrap();
        std::os::unix::fs::symlink(folder.at("other"), folder.at(swapped)).unwrap();
        let error = HostTree::open(&config).map(drop).unwrap_err().to_string();
        assert!(error.contains("symbolic link") && error.contains(swapped), "{error}");
    }
}

#[test]
fn what_is_hidden_or_read_only_is_not_moved_from_under_its_path() {
    let folder = Folder::new("pinned");
    let shares = vec![
        share(&folder.folder("w"), "/w", ShareMode::ReadWrite),
        share(&folder.folder("w/a/conf"), "/w/a/conf", ShareMode::ReadOnly),
    ];
    let mut config =
        configuration(&folder, Image::Directory(folder.folder("image")), shares, own_ids());
    folder.folder("w/local/state/dvs");
    std::os::unix::fs::symlink("local/state", folder.at("w/link")).unwrap();
    config.hidden.push(folder.at("w/link/dvs"));
    config.shares.push(share(&folder.folder("w/free/conf"), "/conf", ShareMode::ReadOnly));
    let tree = HostTree::open(&config).unwrap();
    assert_eq!(unlink(&tree, "/w/link"), Err(libc::EBUSY));
    for path in ["/w/link", "/w/a", "/w/local", "/w/local/state"] {
        assert_eq!(rename(&tree, path, "/w/new", 0), Err(libc::EBUSY));
        assert_eq!(rename(&tree, "/w/free", path, libc::RENAME_EXCHANGE), Err(libc::EBUSY));
    }
    assert_eq!(rename(&tree, "/w/free", "/w/a/free", 0), Ok(()));
}

fn isolated(folder: &Folder) -> HostTree {
    open(folder, vec![share(&folder.at("w"), "/w", ShareMode::CopyOnWrite)])
}

#[test]
fn an_original_that_the_host_renames_is_another_object_than_its_copy() {
    for forgotten in [false, true] {
        let folder = Folder::new("backup");
        folder.file("w/f", "old");
        folder.folder("w/d");
        let tree = isolated(&folder);
        append(&tree, "/w/f", " and new").unwrap();
        write(&tree, "/w/d/new", "mine").unwrap();
        for path in ["/w/f", "/w/d/new", "/w/d"].into_iter().filter(|_| forgotten) {
            tree.forget(at(&tree, path).unwrap().attributes.inode, u64::MAX);
        }
        std::fs::rename(folder.at("w/f"), folder.at("w/f~")).unwrap();
        std::fs::rename(folder.at("w/d"), folder.at("w/d~")).unwrap();
        for _ in 0..2 {
            assert_eq!(read(&tree, "/w/f~").unwrap(), "old");
            assert_eq!(read(&tree, "/w/f").unwrap(), "old and new");
            assert!(list(&tree, "/w/d~").unwrap().is_empty());
            assert_eq!(list(&tree, "/w/d").unwrap(), ["new"]);
        }
        write(&tree, "/w/f~", "other").unwrap();
        remove_directory(&tree, "/w/d~").unwrap();
        assert_eq!(read(&tree, "/w/f").unwrap(), "old and new");
        assert_eq!(read(&tree, "/w/d/new").unwrap(), "mine");
    }
}

#[test]
fn own_files_outlast_the_hosts_folder() {
    let folder = Folder::new("gone");
    folder.file("w/d/old", "");
    let tree = isolated(&folder);
    write(&tree, "/w/d/new", "mine").unwrap();
    std::fs::rename(folder.at("w/d"), folder.at("w/away")).unwrap();
    assert_eq!(list(&tree, "/w/away").unwrap(), ["old"]);
    std::fs::rename(folder.at("w/away"), folder.at("w/d")).unwrap();
    assert_eq!(list(&tree, "/w/d").unwrap(), ["new", "old"]);
    std::fs::remove_dir_all(folder.at("w/d")).unwrap();
    assert_eq!(list(&tree, "/w/d").unwrap(), ["new"]);
    let number = at(&tree, "/w/d").unwrap().attributes.inode.number;
    tree.table().uncache(number);
    rename(&tree, "/w/d/new", "/w/d/newer", 0).unwrap();
    assert_eq!(list(&tree, "/w/d").unwrap(), ["newer"]);
    unlink(&tree, "/w/d/newer").unwrap();
    remove_directory(&tree, "/w/d").unwrap();
}

#[test]
fn a_removal_is_of_one_share() {
    let folder = Folder::new("masks");
    folder.file("w/f", "");
    let shares = [("/x", ShareMode::CopyOnWrite), ("/y", ShareMode::ReadOnly)];
    let tree = open(&folder, shares.map(|(path, mode)| share(&folder.at("w"), path, mode)).into());
    unlink(&tree, "/x/f").unwrap();
    assert_eq!(list(&tree, "/y").unwrap(), ["f"]);
    assert!(at(&tree, "/y/f").is_ok() && at(&tree, "/x/f").is_err());
}
