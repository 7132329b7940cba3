//! An unverified home changes its files while a backup is in sync.

use super::{CALLER, Home, WRITABLE, listing, scratch};
use crate::backup::receive_folder;
use crate::check::Differences;
use crate::precheck::Precheck;
use crate::tracker::Tracker;
use dvs_fs::tree::Tree;
use dvs_sim::seeds;
use dvs_store::replicas::LocalCopy;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

fn home(folder: &Path, is_volume: bool) -> Home {
    let copy = LocalCopy::open(folder, 1).unwrap();
    Home::tracked(&copy.folder, is_volume, true, Some(Tracker::open(&copy).unwrap()))
}

/// Runs `change` with a backup in `copy`. If a precheck finds differences, the stream is closed and they are returned.
fn run_unverified(
    home: &mut Home,
    copy: &Path,
    change: impl FnOnce(&mut Home) + Send,
) -> Option<Differences> {
    let (stream, (ours, theirs)) = (home.stream.clone(), UnixStream::pair().unwrap());
    stream.update(|state| state.queues.attach(1, None));
    stream.begin_resync(1);
    let (resynced, has_resynced) = std::sync::mpsc::channel();
    let done = move || resynced.send(()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| receive_folder(&theirs, copy, &copy.with_file_name("staging")).unwrap());
        scope.spawn(|| stream.send_with_resync(1, &ours, &AtomicU64::new(0), done).unwrap());
        has_resynced.recv().unwrap();
        assert_eq!(stream.state().queues.in_sync().len(), 1);
        stream.state().precheck = Some(Precheck::default());
        let writer = scope.spawn(|| change(home));
        let found = || stream.state().precheck.as_ref().and_then(|it| it.found.clone());
        while !writer.is_finished() && found().is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let ticket = stream.state().queues.ticket();
        stream.wait_until(|it| it.queues.is_safe(ticket)).unwrap();
        stream.update(|state| {
            state.is_closed = true;
            state.queues.detach(1);
        });
        found()
    })
}

#[test]
fn intact_copies_pass_every_precheck() {
    let count = if std::env::var_os("DVS_TEST_FULL").is_some() { 300 } else { 10 };
    seeds::run("intact_copies_pass", count, |seed| {
        let (folder, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
        let mut home = home(folder.path(), seed % 2 == 1);
        let found = run_unverified(&mut home, &folder.path().join("copy"), |home| {
            for _ in 0..150 {
                let _ = home.operate(&mut random);
                home.stream
                    .state()
                    .precheck
                    .iter_mut()
                    .for_each(|it| it.equal = Default::default());
            }
        });
        assert_eq!(found, None);
    });
}

#[test]
fn a_file_that_the_home_has_lost_is_not_replaced_on_its_backup() {
    let folder = scratch();
    let (mut home, copy) = (home(folder.path(), true), folder.path().join("copy"));
    fs::write(home.root.join("orders"), "paid").unwrap();
    let found = run_unverified(&mut home, &copy, |home| {
        fs::remove_file(home.root.join("orders")).unwrap();
        let tree = home.server.host_tree().unwrap();
        assert!(tree.create(&CALLER, home.top, b"other", 0o600, WRITABLE).is_ok());
        let created = tree.create(&CALLER, home.top, b"orders", 0o600, WRITABLE);
        assert_eq!(created.map(drop), Err(libc::EIO));
    });
    assert_eq!(found.unwrap().conflicts, [b"orders".to_vec()].into());
    let content = Vec::from_iter(listing(&copy).into_iter().skip(1).map(|it| (it.0, it.3)));
    assert_eq!(content, [("other".into(), Vec::new()), ("orders".into(), b"paid".to_vec())]);
}
