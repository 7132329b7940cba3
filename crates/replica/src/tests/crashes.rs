//! Real copies with their dirty logs: the home loses power while its backup lags, and only dirty regions are compared.

use super::folders::{Home, listing, scratch};
use crate::backup::Receiver;
use crate::change::{Change, Object, encode};
use crate::dirty::regions::Regions;
use crate::recovery::copies::Copies;
use crate::recovery::equalise;
use crate::stream::Stream;
use crate::tracker::{Proof, Tracker};
use dvs_api::coordination::write_frame;
use dvs_sim::seeds;
use dvs_store::replicas::{self, LocalCopy, Position, Trust};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::Cell;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::AtomicU64;

fn open(state: &Path, id: u64) -> LocalCopy {
    let mut copy = LocalCopy::open(state, id).unwrap();
    copy.update(|it| (it.is_complete, it.epoch) = (true, it.epoch + 1)).unwrap();
    copy
}

fn assert_holds(copy: &LocalCopy, expected: &[(String, Object, String, Vec<u8>)], after: &str) {
    let found = listing(&copy.root());
    for (found, expected) in found.iter().zip(expected) {
        let has_content = found.3 == expected.3;
        assert_eq!(
            (&found.0, &found.1, &found.2, has_content),
            (&expected.0, &expected.1, &expected.2, true),
            "{after}"
        );
    }
    assert_eq!(found.len(), expected.len(), "{after}");
}

fn tracker(stream: &Stream) -> &Tracker {
    &stream.tracking.as_ref().unwrap().tracker
}

/// Resynchronises the backup while the home changes, and streams to it while `work` runs. Returns what was compared.
fn with_backup(
    home: &mut Home,
    backup: &mut LocalCopy,
    random: &mut SmallRng,
    work: impl FnOnce(&mut Home, &mut SmallRng),
) -> Regions {
    let (stream, (ours, theirs)) = (home.stream.clone(), UnixStream::pair().unwrap());
    let receiver = Receiver::open(backup).unwrap();
    let proof = receiver.prove(&encode(&tracker(&stream).runs())).unwrap();
    let regions = tracker(&stream).differences([&proof]);
    stream.update(|state| state.queues.attach(1, None));
    stream.begin_resync_of(1, &regions);
    std::thread::scope(|scope| {
        // Its end of the connection closes with it, so that a failure does not block the test.
        scope.spawn(move || receiver.serve(&{ theirs }).unwrap());
        scope.spawn(|| {
            let sent = stream.send_with_resync(1, &ours, &AtomicU64::new(0), || {});
            sent.inspect_err(|_| stream.update(|it| it.queues.detach(1))).unwrap();
        });
        for _ in 0..random.random_range(0..10) {
            let _ = home.operate(random);
            std::thread::yield_now();
        }
        stream.wait_until(|it| it.queues.in_sync().len() == it.queues.backups().len()).unwrap();
        work(home, random);
        let ticket = stream.state().queues.ticket();
        stream.flush();
        stream.wait_until(|it| it.queues.is_safe(ticket)).unwrap();
        stream.update(|state| state.queues.detach(1));
    });
    regions
}

fn operate(home: &mut Home, random: &mut SmallRng, most: u32) {
    for _ in 0..random.random_range(1..most) {
        let _ = home.operate(random);
    }
}

fn flush(home: &Home) {
    home.stream.checkpoint().and_then(|()| home.stream.sync_all()).unwrap();
    home.stream.await_synchronous_checkpoint();
}

/// Runs a recovery, and returns whether it compared everything. `adjust` may change the proofs.
fn recover(
    own: &mut LocalCopy,
    backups: &mut [&mut LocalCopy],
    adjust: impl FnOnce(&mut [Proof]),
) -> bool {
    let mut own = Receiver::open(own).unwrap();
    let checkpoints = encode(&own.tracker.as_ref().unwrap().runs());
    let mut proofs = vec![own.prove(&checkpoints).unwrap()];
    std::thread::scope(|scope| {
        let mut sockets = Vec::new();
        for (node, backup) in (1..).zip(backups) {
            let (receiver, (ours, theirs)) =
                (Receiver::open(backup).unwrap(), UnixStream::pair().unwrap());
            proofs.push(receiver.prove(&checkpoints).unwrap());
            scope.spawn(move || receiver.serve(&theirs).unwrap());
            sockets.push((node, ours));
        }
        adjust(&mut proofs);
        let is_whole = own.tracker.as_ref().unwrap().differences(&proofs[1..]).is_everything();
        let mut copies = Copies { own: &mut own, backups: sockets, is_live: &mut |_| true };
        equalise(&mut copies, &proofs, 9, |_| Ok(())).unwrap();
        for (_, socket) in &copies.backups {
            write_frame(socket, 0, &[])
                .and_then(|()| dvs_api::coordination::read_frame(socket))
                .unwrap();
        }
        is_whole
    })
}

#[test]
fn comparing_the_dirty_regions_makes_copies_equal() {
    let (partial, count) =
        (Cell::new(0), if std::env::var_os("DVS_TEST_FULL").is_some() { 600 } else { 24 });
    seeds::run("comparing_the_dirty_regions", count, |seed| {
        let (state, random) = (scratch(), &mut SmallRng::seed_from_u64(seed));
        let [mut own, mut backup] = [1, 2].map(|id| open(state.path(), id));
        let mut home = Home::tracked(
            &own.folder,
            seed % 2 == 1,
            seed % 3 == 0,
            Some(Tracker::open(&own).unwrap()),
        );
        operate(&mut home, random, 80);
        for round in 0..3 {
            let compared = with_backup(&mut home, &mut backup, random, |home, random| {
                operate(home, random, 40);
                flush(home);
                operate(home, random, 10);
            });
            partial.set(partial.get() + u32::from(!compared.is_everything()));
            // A new epoch drops the aliases, which count as links.
            backup.update(|it| it.epoch += 1).unwrap();
            assert_holds(&backup, &listing(&own.root()), &format!("resynchronisation {round}"));
            // The backup misses these changes, and perhaps a checkpoint among them.
            operate(&mut home, random, 10);
            if random.random() {
                flush(&home);
            }
            operate(&mut home, random, 10);
        }
        tracker(&home.stream).log.cut_power();
        tracker(&home.stream).close();
        drop(home);
        [&mut own, &mut backup].into_iter().for_each(|it| it.update(|it| it.epoch += 1).unwrap());
        let winner = usize::from(random.random_bool(0.5));
        let expected = listing(&[own.root(), backup.root()][winner]);
        let is_whole = recover(&mut own, &mut [&mut backup], |proofs| {
            proofs[winner].stamp.synced = Position { epoch: 8, sequence: 0 };
        });
        partial.set(partial.get() + u32::from(!is_whole));
        [&own, &backup]
            .iter()
            .for_each(|it| assert_holds(it, &expected, &format!("copy {winner} has won")));
    });
    assert!(partial.get() > 0);
}

/// Rebooted copies with these contents of one file.
fn rebooted<const N: usize>(state: &Path, contents: [Option<&str>; N]) -> [LocalCopy; N] {
    std::array::from_fn(|index| {
        let copy = open(state, index as u64);
        contents[index].inspect(|it| fs::write(copy.root().join("orders"), it).unwrap());
        copy.set_trust(Trust::Rebooted).unwrap();
        copy
    })
}

fn set_aside(state: &Path) -> Vec<String> {
    let files =
        replicas::set_aside(state).into_iter().flat_map(|(_, folder)| folder.read_dir().unwrap());
    files.map(|it| fs::read_to_string(it.unwrap().path()).unwrap()).collect()
}

#[test]
fn agreeing_backups_repair_the_home_and_a_tie_sets_the_loser_aside() {
    let orders = |copy: &LocalCopy| fs::read_to_string(copy.root().join("orders")).unwrap();
    for damaged in [None, Some("junk")] {
        let state = scratch();
        let [mut own, mut left, mut right] =
            rebooted(state.path(), [damaged, Some("paid"), Some("paid")]);
        recover(&mut own, &mut [&mut left, &mut right], |_| {});
        assert_eq!([&own, &left, &right].map(orders), ["paid"; 3]);
        assert_eq!(set_aside(state.path()), [""; 0]);
    }
    let state = scratch();
    let [mut own, mut backup] = rebooted(state.path(), [Some("junk"), Some("paid")]);
    recover(&mut own, &mut [&mut backup], |_| {});
    assert_eq!((orders(&backup), set_aside(state.path())), ("junk".into(), vec!["paid".into()]));
}

#[test]
fn agreeing_copies_overrule_a_slightly_newer_one_and_set_it_aside() {
    for newer in 0..3 {
        let (state, mut contents) = (scratch(), [Some("paid"); 3]);
        contents[newer] = Some("junk");
        let [mut own, mut left, mut right] = rebooted(state.path(), contents);
        recover(&mut own, &mut [&mut left, &mut right], |proofs| {
            proofs[newer].stamp.synced = Position { epoch: 1, sequence: 1 };
        });
        let orders = |copy: &LocalCopy| fs::read_to_string(copy.root().join("orders")).unwrap();
        assert_eq!([&own, &left, &right].map(orders), ["paid"; 3]);
        assert_eq!(set_aside(state.path()), ["junk"]);
    }
}

#[test]
fn unsynced_appends_do_not_hide_a_damaged_copy() {
    seeds::run("unsynced_appends_and_damage", 40, |seed| {
        let (state, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
        let longest = [100, 2000, 200_000][random.random_range(0..3)];
        let acknowledged = "paid".repeat(random.random_range(1..longest / 4));
        let mut contents =
            [(); 3].map(|()| acknowledged.clone() + &"open".repeat(random.random_range(0..3)));
        let (damaged, at) = (random.random_range(0..3), random.random_range(0..acknowledged.len()));
        contents[damaged].replace_range(at..=at, "?");
        let [mut own, mut left, mut right] =
            rebooted(state.path(), contents.each_ref().map(|it| Some(it.as_str())));
        recover(&mut own, &mut [&mut left, &mut right], |proofs| {
            for proof in proofs {
                proof.stamp.synced = Position { epoch: 1, sequence: random.random_range(0..3) };
            }
        });
        for copy in [own, left, right] {
            let orders = fs::read_to_string(copy.root().join("orders")).unwrap();
            assert!(orders.starts_with(&acknowledged), "the damage of copy {damaged} has spread");
        }
    });
}

#[test]
fn a_patch_is_applied_whole_or_not_at_all() {
    let state = scratch();
    let [mut copy] = rebooted(state.path(), [Some("paid")]);
    let (file, folder) = (copy.root().join("orders"), copy.folder.clone());
    let spool = encode(&Change::Spool(
        encode(&Change::Remove(b"orders".as_slice().into())).as_slice().into(),
    ));
    Receiver::open(&mut copy).unwrap().apply(&spool).unwrap();
    Receiver::open(&mut copy).unwrap().apply(&encode(&Change::Commit)).unwrap();
    assert!(file.exists(), "a patch without its commit is dropped");

    // The host loses power just after the commit.
    Receiver::open(&mut copy).unwrap().apply(&spool).unwrap();
    fs::rename(folder.join("redo.new"), folder.join("redo-1")).unwrap();
    drop(Receiver::open(&mut copy).unwrap());
    assert!(!file.exists() && !folder.join("redo-1").exists() && copy.description().is_complete);
}

#[test]
fn a_backup_that_lacks_a_file_is_compared_whole() {
    let state = scratch();
    let mut copy = open(state.path(), 1);
    let mut receiver = Receiver::open(&mut copy).unwrap();
    let checkpoint = Change::Checkpoint(Position { epoch: 1, sequence: 1 }, false);
    receiver.apply(&[encode(&checkpoint), encode(&Change::SyncAll)].concat()).unwrap();
    let checkpoints = encode(&receiver.tracker.as_ref().unwrap().runs());
    let changed = |it: &Receiver<'_>| it.prove(&checkpoints).unwrap().changed.unwrap().1;
    assert!(changed(&receiver).is_empty());
    receiver.apply(&encode(&Change::Remove(b"missing".as_slice().into()))).unwrap_err();
    assert!(changed(&receiver).is_everything());
}

#[test]
fn damaged_records_are_never_trusted() {
    seeds::run("damaged_records", 200, |seed| {
        let (state, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
        let (copy, position) = (open(state.path(), 1), Position { epoch: 3, sequence: 7 });
        let written = Tracker::open(&copy).unwrap();
        written
            .generation
            .reset(position)
            .and_then(|()| written.log.checkpoint(position, false))
            .unwrap();
        written.log.await_checkpoints();
        let runs = written.runs();
        drop(written);
        for name in ["dirty", "generation"] {
            let mut bytes = fs::read(copy.folder.join(name)).unwrap();
            let at = random.random_range(0..bytes.len().min(48));
            if random.random() {
                bytes.truncate(at);
            } else {
                bytes[at] = random.random();
            }
            fs::write(copy.folder.join(name), bytes).unwrap();
        }
        let read = Tracker::open(&copy).unwrap();
        assert!(read.runs().is_empty() || read.runs() == runs);
        assert!([Position::default(), position].contains(&read.generation.stamp().synced));
    });
}
