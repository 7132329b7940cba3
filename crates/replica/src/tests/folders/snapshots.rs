//! Snapshots of a volume that two file servers change.

use super::*;
use crate::snapshot::{self, Coverage, Places, VolumeTap};
use dvs_fs::tree::host::mirror::{Mutation, Tap};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A server with an image of its own, and the volume of `top`.
fn server(top: &Path, name: &str) -> Home {
    let (volume, own) = (top.join("volume"), top.join(name));
    [&volume, &own.join("image"), &own.join("upper")]
        .iter()
        .for_each(|it| fs::create_dir_all(it).unwrap());
    let (uid, gid) = dvs_sys::process::effective_ids();
    let config = TreeConfig {
        image: Image::Directory(own.join("image")),
        layers: Vec::new(),
        upper: own.join("upper"),
        kept: false,
        shares: vec![Share {
            host: volume.clone(),
            path: "/volume".into(),
            mode: ShareMode::ReadWrite,
        }],
        ids: IdMap::for_daemon(uid, gid),
        hidden: Vec::new(),
        hostname: name.into(),
        name_server: None,
    };
    let mut layout = LayoutOptions::default();
    layout
        .taps
        .0
        .push((volume.clone(), Arc::new(VolumeTap::new(&volume, top.join("socket"), false))));
    layout.stored_owners = true;
    let server =
        FileServer::with_options(&config, &layout, Arc::new(SystemClock), Arc::new(Nobody), None)
            .unwrap();
    let found = server.host_tree().unwrap().lookup(ROOT, b"volume").unwrap().found.unwrap();
    let stream = Arc::new(Stream::new(&volume, Queues::new(0, None, [].into())).unwrap());
    Home {
        server,
        stream,
        has_links: true,
        root: volume,
        top: found.attributes.inode,
        open: Vec::new(),
    }
}

fn take(top: &Path) -> std::io::Result<Coverage> {
    let [source, socket, target, staging] =
        ["volume", "socket", "copy", "staging"].map(|it| top.join(it));
    snapshot::take(
        Places {
            source: &source,
            socket: &socket,
            target: &target,
            staging: &staging,
            lookback: std::time::Duration::from_secs(60),
            unchanged: None,
        },
        |_| Ok(()),
    )
}

/// One random operation of either server.
fn operate(servers: &mut [Home; 2], random: &mut SmallRng) {
    let server = &mut servers[usize::from(random.random::<bool>())];
    // A server may hold names that the other has changed, and then fails like any other operation.
    let _ = server.operate(random);
}

#[test]
fn a_snapshot_is_the_state_between_two_changes() {
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: the random modes need root");
    }
    seeds::run("snapshots", 20, |seed| {
        let (top, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
        let (top, has_ended) = (top.path(), AtomicBool::new(false));
        let mut servers = ["one", "two"].map(|name| server(top, name));
        (0..300).for_each(|_| operate(&mut servers, &mut random));
        let (socket, volume) = (top.join("socket"), top.join("volume"));
        let states = std::thread::scope(|scope| {
            let taking = scope.spawn(|| (take(top), has_ended.store(true, SeqCst)).0);
            let (mut states, mut has_begun) = (vec![listing(&volume)], false);
            while !has_ended.load(SeqCst) {
                operate(&mut servers, &mut random);
                states.push(listing(&volume));
                // While the socket exists, the cut is yet to come.
                let is_listening = socket.exists();
                if is_listening {
                    states.drain(..states.len() - 1);
                } else if has_begun {
                    break;
                }
                has_begun |= is_listening;
            }
            assert_eq!(taking.join().unwrap().unwrap(), Coverage::default(), "seed {seed}");
            states
        });
        assert!(states.contains(&listing(&top.join("copy"))), "seed {seed}");
    });
}

#[test]
fn passthrough_is_announced() {
    let top = scratch();
    fs::create_dir(top.path().join("volume")).unwrap();
    let tap = VolumeTap::new(&top.path().join("volume"), top.path().join("socket"), true);
    assert_eq!(take(top.path()).unwrap(), Coverage::default());
    assert!(tap.allow_passthrough());
    assert_eq!(take(top.path()).unwrap(), Coverage { has_passthrough: true, unreported: None });
}

#[test]
fn unreported_changes_are_found() {
    type Change = fn(&Path) -> std::io::Result<()>;
    let changes: [(&str, Change); 5] = [
        ("d/file", |it| fs::write(it.join("d/file"), "other")),
        ("d/file", |it| fs::write(it.join("d/file"), "")),
        ("d", |it| fs::write(it.join("d/new"), "")),
        ("d", |it| fs::remove_file(it.join("d/file"))),
        ("d", |it| fs::rename(it.join("d/file"), it.join("d/renamed"))),
    ];
    for (path, change) in changes {
        let top = scratch();
        let (volume, copy) = (top.path().join("volume"), top.path().join("copy"));
        fs::create_dir_all(volume.join("d")).unwrap();
        fs::write(volume.join("d/file"), "first").unwrap();
        let stream = Stream::new(&volume, Queues::new(0, None, [].into())).unwrap();
        stream.update(|state| state.queues.attach(0, None));
        stream.begin_resync(0);
        let (ours, theirs) = UnixStream::pair().unwrap();
        let find = || snapshot::verify::find_unreported(&stream, (0, 0));
        let mut found = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                crate::backup::receive_folder(&theirs, &copy, &top.path().join("staging")).unwrap();
            });
            let check = || {
                found.push(find()?);
                change(&volume)?;
                find().map(|it| found.push(it))
            };
            let done = || stream.update(|state| state.queues.detach(0));
            stream.send_with_checked_resync(0, &ours, &AtomicU64::new(0), check, done).unwrap();
        });
        assert_eq!(found, [None, Some(path.into())]);
    }
}

#[test]
fn a_second_snapshot_skips_only_unchanged_files() {
    use std::os::unix::fs::FileExt;
    let top = tempfile::tempdir().unwrap();
    let [source, socket, target, staging] =
        ["volume", "socket", "copy", "staging"].map(|it| top.path().join(it));
    // All files have the same size and modification time.
    let overwrite = |path: std::path::PathBuf, text: &str| {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = fs::File::options().create(true).write(true).truncate(false).open(path).unwrap();
        file.write_all_at(text.as_bytes(), 0).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    };
    for (name, text) in
        [("a/file", "a"), ("b/file", "b"), ("edited", "1"), ("linked", "2"), ("same", "3")]
    {
        overwrite(source.join(name), text);
    }
    let large = fs::File::create(source.join("large")).unwrap();
    [1, 5, 9].iter().for_each(|megabyte| large.write_all_at(b"old", megabyte << 20).unwrap());
    // Longer than a tick of the file system's clock.
    std::thread::sleep(std::time::Duration::from_millis(50));
    let (unchanged, lookback) = (Arc::default(), std::time::Duration::ZERO);
    let places = Places {
        source: &source,
        socket: &socket,
        target: &target,
        staging: &staging,
        lookback,
        unchanged: Some(&unchanged),
    };
    assert_eq!(snapshot::take(places, |_| Ok(())).unwrap(), Coverage::default());
    if !unchanged.contains(&crate::folder::Folder::open(&source).unwrap(), b"same") {
        let kind = dvs_sys::hostfile::file_system(std::os::fd::AsFd::as_fd(
            &fs::File::open(&source).unwrap(),
        ))
        .unwrap();
        assert_ne!(kind.magic.cast_signed(), libc::EXT4_SUPER_MAGIC);
        return println!("SKIPPED: the temporary folder is not on ext4, XFS or btrfs");
    }
    overwrite(source.join("edited"), "!");
    // Data turns into a hole, and a hole into data.
    large.set_len(2 << 20).unwrap();
    [1, 7, 11].iter().for_each(|megabyte| large.write_all_at(b"new", megabyte << 20).unwrap());
    fs::hard_link(source.join("linked"), source.join("second")).unwrap();
    for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
        fs::rename(source.join(from), source.join(to)).unwrap();
    }
    overwrite(target.join("same"), "?");
    assert_eq!(snapshot::take(places, |_| Ok(())).unwrap(), Coverage::default());
    assert_eq!(fs::read(target.join("same")).unwrap(), b"?");
    overwrite(target.join("same"), "3");
    assert_eq!(listing(&target), listing(&source));
}

#[test]
fn a_missed_change_fails_the_snapshot() {
    let faults: [fn(&VolumeTap, &Path); 2] = [
        |_, socket| fs::remove_file(socket).unwrap(),
        |tap, _| {
            tap.begin();
            tap.record(Mutation::Unknown(libc::EMFILE), &[]);
            tap.end();
        },
    ];
    for fault in faults {
        let top = scratch();
        let (volume, socket) = (top.path().join("volume"), top.path().join("socket"));
        fs::create_dir(&volume).unwrap();
        let [slow, tap] = [(); 2].map(|()| VolumeTap::new(&volume, socket.clone(), false));
        // The snapshot waits for this earlier change.
        slow.begin();
        std::thread::scope(|scope| {
            let taking = scope.spawn(|| take(top.path()));
            while !socket.exists() && !taking.is_finished() {
                std::thread::yield_now();
            }
            fault(&tap, &socket);
            slow.end();
            taking.join().unwrap().unwrap_err();
        });
    }
}
