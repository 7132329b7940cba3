//! The host's root as the image, shared folders, ids.

use super::*;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

#[test]
fn the_host_shows_its_programs_and_not_its_secrets() {
    let folder = Folder::new("host");
    let tree = open_with(&folder, Image::Host, Vec::new(), own_ids());
    for place in ["home", "root", "tmp", "var/tmp", "mnt", "media", "boot", "proc", "sys"] {
        assert_eq!(list(&tree, place), Ok(vec![]), "{place}");
    }
    assert_eq!(list(&tree, "run"), Ok(vec!["lock".into()]));
    assert_eq!(list(&tree, "dev"), Ok(vec!["shm".into()]));
    assert_eq!(at(&tree, "tmp").expect("there").attributes.mode & 0o7777, 0o1777);
    assert_eq!(at(&tree, "dev/shm").expect("there").attributes.mode & 0o7777, 0o1777);
    assert_eq!(at(&tree, "lost+found").unwrap_err(), libc::ENOENT);
    assert_eq!(read(&tree, "etc/hostname"), Ok("box\n".into()));
    let passwd = std::fs::read_to_string("/etc/passwd").expect("read");
    assert_eq!(read(&tree, "etc/passwd"), Ok(passwd));
    // Everything below /etc that others may not read.
    let mut checked = 0;
    for entry in std::fs::read_dir("/etc").expect("listed") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().into_string().expect("text");
        let Ok(meta) = entry.path().symlink_metadata() else { continue };
        if name == "sudoers" {
            assert_eq!(
                read(&tree, "etc/sudoers"),
                Ok("root ALL=(ALL:ALL) ALL\n#includedir /etc/sudoers.d\n".into())
            );
        } else if meta.is_file() && meta.permissions().mode() & 0o004 == 0 && name != "shadow" {
            checked += 1;
            assert_eq!(at(&tree, &format!("etc/{name}")).unwrap_err(), libc::ENOENT, "{name}");
            assert!(!list(&tree, "etc").expect("listed").contains(&name));
        } else if meta.is_dir() && meta.permissions().mode() & 0o005 != 0o005 {
            checked += 1;
            assert_eq!(list(&tree, &format!("etc/{name}")), Ok(vec![]), "{name}");
        }
    }
    if checked == 0 {
        println!("SKIPPED: this host's /etc holds nothing that others may not read");
    }
    let users = std::fs::read_to_string("/etc/passwd").expect("read");
    let entries =
        users.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned() + ":*:::::::\n"));
    assert_eq!(read(&tree, "etc/shadow"), Ok(entries.collect()), "one of the tree's own");
}

#[test]
fn secrets_are_those_that_others_may_not_read() {
    // The rule itself, on a folder that stands for the host's root.
    let folder = Folder::new("secrets");
    folder.file("image/etc/shadow", "secret");
    folder.file("image/private/key", "secret");
    let mode = |name: &str, mode| {
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(folder.at(name), permissions).expect("set");
    };
    mode("image/etc/shadow", 0o640);
    mode("image/private", 0o700);
    let mut tree = open(&folder, Vec::new());
    assert_eq!(read(&tree, "etc/shadow"), Ok("secret".into()), "an image is shown as it is");
    tree.regions.get_mut(0).expect("a root").lower.as_mut().expect("an image").host_root = true;
    assert_eq!(at(&tree, "etc/shadow").unwrap_err(), libc::ENOENT);
    assert!(!list(&tree, "etc").expect("listed").contains(&"shadow".into()));
    assert_eq!(list(&tree, "private"), Ok(vec![]));
    assert_eq!(at(&tree, "private/key").unwrap_err(), libc::ENOENT);
    assert_eq!(rename(&tree, "etc/shadow", "etc/x", 0), Err(libc::ENOENT));
    // The DC can have its own by the same name.
    write(&tree, "etc/shadow", "own").expect("written");
    write(&tree, "private/key", "own").expect("written");
    rename(&tree, "private", "public", 0).expect("renamed");
    assert_eq!(list(&tree, "public"), Ok(vec!["key".into()]));
    assert_eq!(read(&tree, "public/key"), Ok("own".into()));
    unlink(&tree, "etc/shadow").expect("removed");
    assert_eq!(at(&tree, "etc/shadow").unwrap_err(), libc::ENOENT);
}

#[test]
fn shared_folders_are_shown_where_they_belong() {
    let folder = Folder::new("shares");
    folder.file("rw/file", "host");
    folder.file("ro/file", "host");
    folder.file("cow/dir/file", "host");
    let tree = open(
        &folder,
        vec![
            share(&folder.at("cow"), "/home/u/rw/inner", ShareMode::CopyOnWrite),
            share(&folder.at("rw"), "/home/u/rw", ShareMode::ReadWrite),
            share(&folder.at("ro"), "/ro", ShareMode::ReadOnly),
        ],
    );
    // For writing: the host sees it, and what the host does is seen.
    append(&tree, "home/u/rw/file", "+dc").expect("written");
    assert_eq!(std::fs::read_to_string(folder.at("rw/file")).expect("read"), "host+dc");
    std::fs::write(folder.at("rw/late"), "late").expect("written");
    assert_eq!(read(&tree, "home/u/rw/late"), Ok("late".into()));
    std::fs::rename(folder.at("rw/late"), folder.at("rw/later")).expect("renamed");
    assert_eq!(at(&tree, "home/u/rw/late").unwrap_err(), libc::ENOENT);
    assert_eq!(read(&tree, "home/u/rw/later"), Ok("late".into()));
    // Read-only: nothing can be changed.
    assert_eq!(read(&tree, "ro/file"), Ok("host".into()));
    assert_eq!(write(&tree, "ro/new", "x"), Err(libc::EROFS));
    assert_eq!(append(&tree, "ro/file", "x"), Err(libc::EROFS));
    assert_eq!(unlink(&tree, "ro/file"), Err(libc::EROFS));
    assert_eq!(rename(&tree, "ro/file", "ro/x", 0), Err(libc::EROFS));
    let inode = at(&tree, "ro/file").expect("there").attributes.inode;
    let changes = crate::messages::AttributeChanges { mode: Some(0o777), ..Default::default() };
    assert_eq!(tree.set_attributes(&CALLER, inode, None, &changes), Err(libc::EROFS));
    assert_eq!(tree.set_xattr(inode, b"user.x", b"", 0), Err(libc::EROFS));
    // Copied on write: the DC sees its changes, the host does not.
    append(&tree, "home/u/rw/inner/dir/file", "+dc").expect("written");
    unlink(&tree, "home/u/rw/inner/dir/file").expect("removed");
    write(&tree, "home/u/rw/inner/dir/new", "new").expect("written");
    assert_eq!(list(&tree, "home/u/rw/inner/dir"), Ok(vec!["new".into()]));
    assert_eq!(std::fs::read_to_string(folder.at("cow/dir/file")).expect("read"), "host");
    assert!(!folder.at("cow/dir/new").exists());
    // Places of shares cannot go away, and nothing crosses their borders.
    assert_eq!(remove_directory(&tree, "ro"), Err(libc::EBUSY));
    assert_eq!(rename(&tree, "ro", "x", 0), Err(libc::EBUSY));
    assert_eq!(rename(&tree, "home/u/rw/file", "x", 0), Err(libc::EXDEV));
    assert!(list(&tree, "home/u/rw").expect("listed").contains(&"inner".into()));
}

#[test]
fn single_files_are_shared() {
    let folder = Folder::new("files");
    folder.file("image/etc/old", "image");
    folder.file("rw/other", "");
    let host = folder.file("settings", "host");
    let shares = vec![
        share(&host, "/etc/new/settings", ShareMode::ReadWrite),
        share(&host, "/etc/old", ShareMode::ReadOnly),
        share(&folder.at("rw"), "/rw", ShareMode::ReadWrite),
        share(&host, "/rw/inner", ShareMode::ReadWrite),
    ];
    let tree = open(&folder, shares);
    assert_eq!(list(&tree, "etc/new"), Ok(vec!["settings".into()]));
    assert_eq!(list(&tree, "rw"), Ok(vec!["inner".into(), "other".into()]));
    append(&tree, "etc/new/settings", "+dc").expect("written");
    append(&tree, "rw/inner", "+dc").expect("written");
    assert_eq!(std::fs::read_to_string(&host).expect("read"), "host+dc+dc");
    assert_eq!(read(&tree, "etc/old"), Ok("host+dc+dc".into()));
    // What the host changes is seen, also where the folder around it is watched.
    for _ in 0..super::super::watch::USES {
        list(&tree, "rw").expect("listed");
    }
    assert_ne!(at(&tree, "rw/inner").expect("there").life, crate::tree::Life::Watched);
    assert_eq!(append(&tree, "etc/old", "x"), Err(libc::EROFS));
    assert_eq!(unlink(&tree, "etc/old"), Err(libc::EBUSY));
    assert_eq!(rename(&tree, "etc/new/settings", "x", 0), Err(libc::EBUSY));
    let (parent, name) = above(&tree, "etc/link").expect("there");
    let inode = at(&tree, "rw/inner").expect("there").attributes.inode;
    assert_eq!(tree.link(&CALLER, inode, parent, name), Err(libc::EXDEV));
}

#[test]
fn what_cannot_be_shared_is_refused() {
    let folder = Folder::new("refused");
    folder.file("image/dir/file", "");
    let host = folder.file("file", "");
    std::os::unix::net::UnixListener::bind(folder.at("socket")).expect("bound");
    let configure = |host: &Path, path: &str, mode| {
        let image = Image::Directory(folder.at("image"));
        let tree = configuration(&folder, image, vec![share(host, path, mode)], own_ids());
        let refused = HostTree::open(&tree).expect_err("refused").to_string();
        std::fs::remove_dir_all(folder.at("upper")).expect("removed");
        refused
    };
    let refused = configure(&host, "/dir", ShareMode::ReadWrite);
    assert!(refused.contains("Is a directory"), "{refused}");
    let refused = configure(&folder.at("image/dir"), "/dir/file", ShareMode::ReadWrite);
    assert!(refused.contains("Not a directory"), "{refused}");
    for (host, mode) in
        [(&host, ShareMode::CopyOnWrite), (&folder.at("socket"), ShareMode::ReadOnly)]
    {
        let refused = configure(host, "/x", mode);
        assert!(refused.contains("Not a directory"), "{refused}");
    }
}

#[test]
fn names_of_the_layout_last() {
    use crate::tree::Life;
    let folder = Folder::new("lasting");
    let project = folder.folder("project");
    let shares = vec![share(&project, "/home/u/project", ShareMode::ReadWrite)];
    let tree = open_with(&folder, Image::Host, shares, own_ids());
    let life = |path: &str| {
        let (parent, name) = above(&tree, path).expect("there");
        tree.lookup(parent, name).expect("looked up").name_life
    };
    let lasting = ["dev", "tmp", "home", "home/u", "home/u/project", "usr"];
    assert_eq!(lasting.map(life), [Life::Image; 6]);
    // Copied up, with names of the DC's own in them.
    write(&tree, "tmp/file", "x").expect("written");
    write(&tree, "home/u/file", "x").expect("written");
    assert_eq!(lasting.map(life), [Life::Image; 6]);
    assert_eq!(["tmp/file", "home/u/file", "tmp/none"].map(life), [Life::Private; 3]);
    assert_ne!(life("home/u/project/none"), Life::Image);
    // One that is gone or moved is the layout's no longer, nor is what takes its name.
    rename(&tree, "home", "moved", 0).expect("renamed");
    assert_eq!(["home", "moved"].map(life), [Life::Private; 2]);
    let (parent, name) = above(&tree, "home").expect("there");
    tree.make(&CALLER, parent, name, Make::Directory(0o755)).expect("made");
    assert_eq!(life("home"), Life::Private);
}

#[test]
fn private_places_take_no_file_until_they_are_changed() {
    let folder = Folder::new("virtual");
    let project = folder.folder("project");
    let shares = vec![share(&project, project.to_str().expect("text"), ShareMode::ReadWrite)];
    let config =
        TreeConfig { kept: true, ..configuration(&folder, Image::Host, shares, own_ids()) };
    let names = |path: &str| {
        let listed = std::fs::read_dir(folder.at("upper/root").join(path)).expect("listed");
        let mut names: Vec<_> = listed.map(|entry| entry.expect("an entry").file_name()).collect();
        names.retain(|name| name != "lost+found");
        names.sort();
        names
    };
    let temporary = std::env::temp_dir();
    let temporary = temporary.to_str().expect("text").trim_start_matches('/').to_owned();
    let way = format!("{temporary}/{}", folder.0.file_name().expect("a name").to_string_lossy());
    let numbers = |tree: &HostTree| {
        let number = |path| at(tree, path).expect("there").attributes.inode.number;
        ["home", "etc/hosts", &way].map(number)
    };
    let before = {
        let tree = HostTree::open(&config).expect("a tree");
        assert_eq!(names(""), Vec::<std::ffi::OsString>::new());
        // Only the way to the shared folder, not what the host has beside it.
        assert_eq!(list(&tree, &way), Ok(vec!["project".into()]));
        assert!(read(&tree, "etc/hosts").expect("read").contains("box"));
        let before = numbers(&tree);
        write(&tree, "home/file", "x").expect("written");
        write(&tree, &format!("{way}/file"), "x").expect("written");
        append(&tree, "etc/hosts", "127.0.0.9 more\n").expect("written");
        assert_eq!(numbers(&tree), before, "a copy is the same object");
        unlink(&tree, "etc/hostname").expect("removed");
        remove_directory(&tree, "srv").expect("removed");
        rename(&tree, "media", "moved", 0).expect("renamed");
        before
    };
    // The next server shows the same, and nothing of the host's below a place that has a copy now.
    let tree = HostTree::open(&config).expect("the tree again");
    assert_eq!(HostTree::check(&config).expect("looked at").wrong, 0);
    assert_eq!(numbers(&tree), before);
    assert_eq!(list(&tree, &way), Ok(vec!["file".into(), "project".into()]));
    assert_eq!(list(&tree, "home"), Ok(vec!["file".into()]));
    assert_eq!(list(&tree, "moved"), Ok(vec![]));
    assert!(read(&tree, "etc/hosts").expect("read").ends_with("more\n"));
    for gone in ["etc/hostname", "srv", "media"] {
        assert_eq!(at(&tree, gone).unwrap_err(), libc::ENOENT, "{gone}");
    }
}

#[test]
fn the_daemons_own_state_is_not_seen_through_a_share() {
    let folder = Folder::new("state");
    folder.file("project/file", "x");
    let upper = folder.folder("project/state");
    let config = TreeConfig {
        kept: false,
        image: Image::Directory(folder.folder("image")),
        upper,
        shares: vec![share(&folder.at("project"), "/work", ShareMode::ReadWrite)],
        layers: Vec::new(),
        ids: own_ids(),
        hidden: Vec::new(),
        hostname: "box".into(),
        name_server: None,
    };
    let tree = HostTree::open(&config).expect("a tree");
    assert_eq!(list(&tree, "work"), Ok(vec!["file".into()]));
    assert_eq!(at(&tree, "work/state").unwrap_err(), libc::ENOENT);
    assert_eq!(make_directory(&tree, "work/state").unwrap_err(), libc::EEXIST);
}

#[test]
fn wrong_configurations_are_refused_with_their_path() {
    let folder = Folder::new("config");
    let image = || Image::Directory(folder.folder("image"));
    let config = |image, shares| TreeConfig {
        kept: false,
        image,
        upper: Folder::new("upper").0.clone(),
        shares,
        layers: Vec::new(),
        ids: own_ids(),
        hidden: Vec::new(),
        hostname: "box".into(),
        name_server: None,
    };
    let missing = folder.at("missing");
    let error = |config: TreeConfig| {
        std::fs::create_dir_all(&config.upper).expect("made");
        let error = HostTree::open(&config).expect_err("refused").to_string();
        std::fs::remove_dir_all(&config.upper).expect("removed");
        error
    };
    assert!(error(config(Image::Directory(missing.clone()), Vec::new())).contains("missing"));
    let shares = vec![share(&missing, "/x", ShareMode::ReadOnly)];
    assert!(error(config(image(), shares)).contains("missing"));
    for path in ["relative", "/a/../b", "/"] {
        let shares = vec![share(&folder.folder("ok"), path, ShareMode::ReadOnly)];
        assert!(error(config(image(), shares)).contains(path), "{path}");
    }
}

#[test]
fn rootless_ids_and_modes_are_kept_beside() {
    // As root the map of an ordinary daemon can be tried too: what is wanted is what is shown.
    let folder = Folder::new("ids");
    let (host_uid, host_gid) = dvs_sys::process::effective_ids();
    let ids = IdMap::Single { host_uid, host_gid, uid: 0, gid: 0 };
    let image = Image::Directory(folder.folder("image"));
    let tree = open_with(&folder, image, Vec::new(), ids);
    // Those of /tmp and the like.
    let kept = super::super::read(&tree.overrides).len();
    write(&tree, "file", "x").expect("written");
    let inode = at(&tree, "file").expect("there").attributes.inode;
    let changes = crate::messages::AttributeChanges {
        uid: Some(1000),
        gid: Some(100),
        mode: Some(0o4000),
        ..Default::default()
    };
    let changed = tree.set_attributes(&CALLER, inode, None, &changes).expect("changed");
    let seen = (changed.attributes.uid, changed.attributes.gid, changed.attributes.mode & 0o7777);
    assert_eq!(seen, (1000, 100, 0o4000));
    let real = std::fs::metadata(folder.at("upper/root/file")).expect("stat");
    assert_eq!(real.uid(), host_uid);
    assert_eq!(real.mode() & 0o7777, 0o600, "set-uid does not act on the host");
    assert_eq!(read(&tree, "file"), Ok("x".into()), "mode 0 keeps the DC's root out of nothing");
    rename(&tree, "file", "other", 0).expect("renamed");
    assert_eq!(at(&tree, "other").expect("there").attributes.uid, 1000);
    unlink(&tree, "other").expect("removed");
    tree.forget(inode, 100);
    let now = super::super::read(&tree.overrides).len();
    assert_eq!(now, kept, "nothing is kept of what is gone");
}

#[test]
fn new_files_belong_to_who_made_them() {
    if dvs_sys::process::effective_ids().0 != 0 {
        println!("SKIPPED: only root can give files away");
        return;
    }
    let folder = Folder::new("owners");
    let tree = open(&folder, vec![share(&folder.folder("rw"), "/rw", ShareMode::ReadWrite)]);
    let mut caller = CALLER;
    caller.credentials.uid = 1000;
    caller.credentials.gid = 1001;
    caller.credentials.umask = 0o027;
    let rw = at(&tree, "rw").expect("there").attributes.inode;
    let found = tree.make(&caller, rw, b"dir", Make::Directory(0o2777)).expect("made");
    let seen = found.attributes;
    assert_eq!((seen.uid, seen.gid, seen.mode & 0o7777), (1000, 1001, 0o2750));
    caller.credentials.gid = 5;
    let inner = tree.make(&caller, seen.inode, b"sub", Make::Directory(0o777)).expect("made");
    assert_eq!((inner.attributes.gid, inner.attributes.mode & 0o7777), (1001, 0o2750));
    let real = std::fs::metadata(folder.at("rw/dir/sub")).expect("stat");
    assert_eq!((real.uid(), real.gid(), real.mode() & 0o7777), (1000, 1001, 0o2750));
    // A write by an ordinary user takes set-uid away.
    let flags = (libc::O_RDWR | libc::O_EXCL) as u32;
    let opened = tree.create(&caller, seen.inode, b"suid", 0o4755, flags).expect("made");
    tree.write(&caller, opened.file, Some(0), true, b"x").expect("written");
    let after = tree.attributes(opened.found.attributes.inode).expect("there").attributes;
    assert_eq!(after.mode & 0o7777, 0o750);
    // File capabilities would hold on the host.
    let set = tree.set_xattr(after.inode, b"security.capability", &[1; 20], 0);
    assert_eq!(set, Err(libc::EPERM));
    assert_eq!(tree.set_xattr(after.inode, b"trusted.x", b"", 0), Err(libc::EOPNOTSUPP));
}
