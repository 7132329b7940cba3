//! A backup returns to a savepoint, whatever its home has done since.

use super::*;
use crate::undo::obstacle;
use dvs_store::replicas::{LocalCopy, Trust};

/// Applies what the home has queued.
fn catch_up(home: &Home, receiver: &mut Receiver<'_>) {
    let (mut frame, last) = {
        let state = home.stream.state();
        let entries = &state.queues.backups()[&1].entries;
        let bytes = entries.iter().flat_map(|it| it.item.0.iter().copied());
        (Vec::from_iter(bytes), entries.back().map(|it| it.ticket))
    };
    frame.extend(encode(&Change::Reached(Default::default())));
    receiver.apply(&frame).unwrap();
    last.inspect(|ticket| home.stream.state().queues.acknowledge(1, *ticket));
}

fn setup(folder: &Path, is_volume: bool, has_links: bool) -> (Home, LocalCopy) {
    let (home, mut copy) = (
        Home::tracked(folder, is_volume, has_links, None),
        LocalCopy::open(&folder.join("state"), 1).unwrap(),
    );
    let (ours, theirs) = UnixStream::pair().unwrap();
    let (root, staging) = (copy.root(), copy.staging());
    std::thread::scope(|scope| {
        scope.spawn(|| receive_folder(&theirs, &root, &staging).unwrap());
        crate::send_folder(&ours, &home.root).unwrap();
    });
    copy.update(|it| it.is_complete = true).and_then(|()| copy.set_trust(Trust::Verified)).unwrap();
    home.stream.state().queues = Queues::new(1, None, [1].into());
    home.stream.state().queues.attach(1, Some(Default::default()));
    (home, copy)
}

#[test]
fn a_backup_returns_to_each_savepoint_or_says_why_not() {
    let count = if std::env::var_os("DVS_TEST_FULL").is_some() { 2000 } else { 60 };
    seeds::run("a_backup_returns", count, |seed| {
        let (folder, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
        let has_links = seed % 5 == 0;
        let (mut home, mut copy) = setup(folder.path(), seed % 2 == 1, has_links);
        let (root, mut states) = (copy.root(), Vec::new());
        for savepoint in 0..4 {
            // A stream may end and begin again at any time.
            for _ in 0..2 {
                let mut receiver = Receiver::open(&mut copy).unwrap();
                (0..random.random_range(0..50)).for_each(|_| _ = home.operate(&mut random));
                catch_up(&home, &mut receiver);
            }
            home.stream.push(None, &Change::Savepoint(savepoint, savepoint.saturating_sub(2)));
            catch_up(&home, &mut Receiver::open(&mut copy).unwrap());
            states.push(listing(&root));
        }
        assert!(obstacle(&copy.folder, 0, true).is_some(), "the oldest one is dropped");
        let savepoint = random.random_range(1..4);
        if let Some(why) = obstacle(&copy.folder, savepoint, false) {
            return assert!(has_links && why.contains("hard links"), "{why}");
        }
        Receiver::open(&mut copy).unwrap().roll_back(savepoint).unwrap();
        let (found, wanted) = (listing(&root), &states[savepoint as usize]);
        for (found, wanted) in found.iter().zip(wanted) {
            assert_eq!((&found.0, &found.1, found.3 == wanted.3), (&wanted.0, &wanted.1, true));
        }
        assert_eq!(found.len(), wanted.len());
    });
}

#[test]
fn a_directory_that_a_patch_has_set_aside_returns() {
    let folder = scratch();
    let (home, mut copy) = setup(folder.path(), true, false);
    let job = copy.root().join("jobs/1");
    fs::create_dir(copy.root().join("jobs")).and_then(|()| fs::write(&job, "open")).unwrap();
    home.stream.push(None, &Change::Savepoint(1, 0));
    catch_up(&home, &mut Receiver::open(&mut copy).unwrap());
    let patch = [Change::SetAside(true), Change::Remove(b"jobs".as_slice().into())];
    let patch = patch.map(|it| encode(&it)).concat();
    home.stream.push(None, &Change::Spool(patch.as_slice().into()));
    home.stream.push(None, &Change::Commit);
    catch_up(&home, &mut Receiver::open(&mut copy).unwrap());
    assert!(!job.exists());
    Receiver::open(&mut copy).unwrap().roll_back(1).unwrap();
    assert_eq!(fs::read_to_string(job).unwrap(), "open");
}

#[test]
fn a_sync_a_crash_and_another_run_each_prevent_the_return() {
    let folder = scratch();
    let (home, mut copy) = setup(folder.path(), true, false);
    let (tree, path) = (home.server.host_tree().unwrap(), copy.folder.clone());
    let send = |copy: &mut LocalCopy, change: Change<'_>| {
        home.stream.push(None, &change);
        catch_up(&home, &mut Receiver::open(copy).unwrap());
    };
    let says =
        |savepoint, undoes_syncs| obstacle(&path, savepoint, undoes_syncs).unwrap_or_default();
    send(&mut copy, Change::Savepoint(1, 0));
    send(&mut copy, Change::SyncAll);
    send(&mut copy, Change::Savepoint(2, 1));
    assert!(
        says(1, false).contains("--rollback")
            && says(1, true).is_empty()
            && says(2, false).is_empty()
    );

    copy.update(|it| it.epoch += 1).unwrap();
    send(&mut copy, Change::SyncAll);
    assert_eq!(says(2, false), "");
    tree.create(&CALLER, home.top, b"file", 0o600, WRITABLE).unwrap();
    send(&mut copy, Change::SyncAll);
    assert!(says(2, true).contains("another run"));

    send(&mut copy, Change::Savepoint(3, 0));
    copy.set_position(None).unwrap();
    send(&mut copy, Change::SyncAll);
    assert!(says(3, true).contains("restarted"));
}
