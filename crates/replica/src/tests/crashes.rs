//! Real copies with their dirty logs: the home loses power while its backup lags, and only dirty regions are compared.

mod overruled;

use super::folders::{Home, listing, scratch};
use crate::backup::Receiver;
use crate::change::{Change, Object, encode};
use crate::dirty::regions::{Region, Regions};
use crate::generation::Stamp;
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

/// Resynchronises the backup during at `most` so many changes, and streams to it while `work` runs. Returns what was
/// compared.
fn with_backup(
    home: &mut Home,
    backup: &mut LocalCopy,
    (random, most): (&mut SmallRng, u32),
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
        for _ in 0..random.random_range(0..=most) {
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
            let compared = with_backup(&mut home, &mut backup, (random, 9), |home, random| {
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

/// The contents of the files that were set aside.
fn set_aside(state: &Path) -> Vec<String> {
    let files =
        replicas::set_aside(state).into_iter().flat_map(|(_, folder)| folder.read_dir().unwrap());
    let saved = files.map(|it| it.unwrap().path()).filter(|it| !it.ends_with("paths.txt"));
    saved.map(|it| fs::read_to_string(it).unwrap()).collect()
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
        assert_eq!(set_aside(state.path()), Vec::from_iter(damaged));
    }
    let state = scratch();
    let [mut own, mut backup] = rebooted(state.path(), [Some("junk"), Some("paid")]);
    recover(&mut own, &mut [&mut backup], |_| {});
    assert_eq!((orders(&backup), set_aside(state.path())), ("junk".into(), vec!["paid".into()]));
}

#[test]
fn a_write_that_two_restored_copies_lack_is_set_aside() {
    for (intact, old) in (0..3).flat_map(|it| [(it, None), (it, Some("open"))]) {
        let (state, mut contents) = (scratch(), [old; 3]);
        contents[intact] = Some("paid");
        let [mut own, mut left, mut right] = rebooted(state.path(), contents);
        recover(&mut own, &mut [&mut left, &mut right], |_| {});
        assert_eq!(set_aside(state.path()), ["paid"], "copy {intact} against {old:?}");
    }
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

/// Rebooted copies with a common checkpoint, after which each has marked a region of the files `orders` and `log`.
fn marked(state: &Path, region: Region, files: &[[Option<Vec<u8>>; 2]; 3]) -> [LocalCopy; 3] {
    std::array::from_fn(|index| {
        let mut copy = open(state, index as u64);
        let changes = [
            Change::Checkpoint(Position { epoch: 1, sequence: 1 }, false),
            Change::SyncAll,
            Change::Mark(b"orders".as_slice().into(), region),
            Change::Mark(b"log".as_slice().into(), Region::Extent(0)),
        ];
        let mut receiver = Receiver::open(&mut copy).unwrap();
        changes.iter().for_each(|it| drop(receiver.apply(&encode(it)).unwrap()));
        drop(receiver);
        for (name, content) in ["orders", "log"].iter().zip(&files[index]) {
            content.iter().for_each(|it| fs::write(copy.root().join(name), it).unwrap());
        }
        copy.set_trust(Trust::Rebooted).unwrap();
        copy
    })
}

#[test]
fn damage_does_not_spread_when_every_copy_has_other_unsynced_writes() {
    const SECTOR: usize = 512;
    let count = if std::env::var_os("DVS_TEST_FULL").is_some() { 600 } else { 30 };
    seeds::run("damage_among_unsynced_writes", count, |seed| {
        let (state, mut random) = (scratch(), SmallRng::seed_from_u64(seed));
        let length = random.random_range(2 * SECTOR..[3000, 200_000, 1_500_000][seed as usize % 3]);
        let acknowledged = Vec::from_iter((0..length).map(|at| (at % 200) as u8 + 1));
        // Unsynced writes replace even sectors with 255, and append. Each copy has its own choice of them.
        let mut files = [(); 3].map(|()| {
            [0, 1].map(|_| {
                let mut content = acknowledged.clone();
                for sector in content.chunks_mut(SECTOR).step_by(2).take(200) {
                    if random.random_bool(0.3) {
                        sector.fill(255);
                    }
                }
                content.resize(length + 700 * random.random_range(0..3), 255);
                Some(content)
            })
        });
        let damaged = &mut files[random.random_range(0..3)][0];
        match (random.random_range(0..3), damaged.as_mut().unwrap()) {
            (0, content) => {
                let odd = (2 * random.random_range(0..length / SECTOR / 2) + 1) * SECTOR;
                content[odd + random.random_range(0..SECTOR)] = [0, 254][random.random_range(0..2)];
            }
            (1, content) => content.truncate(random.random_range(0..length)),
            _ => *damaged = None,
        }
        let [mut own, mut left, mut right] = marked(state.path(), Region::Extent(0), &files);
        assert!(!recover(&mut own, &mut [&mut left, &mut right], |_| {}));
        let orders = fs::read(own.root().join("orders")).unwrap();
        assert!(orders.len() >= length, "the file has been truncated");
        let sectors = orders[..length].chunks(SECTOR).zip(acknowledged.chunks(SECTOR));
        for (index, (found, old)) in sectors.enumerate() {
            let is_new = index % 2 == 0 && found.iter().all(|byte| *byte == 255);
            assert!(found == old || is_new, "sector {index} is damaged");
        }
        [left, right].iter().for_each(|it| assert_holds(it, &listing(&own.root()), "recovery"));
    });
}

/// Recovers copies with these versions of `orders`, and returns the result. Each backup lacks a part of `log`.
fn recovered_orders(
    region: Region,
    versions: [&str; 3],
    adjust: impl FnOnce(&mut [Proof]),
) -> String {
    let (state, logs) = (scratch(), [[1, 1], [1, 0], [0, 1]]);
    let files = std::array::from_fn(|index| {
        let log = logs[index].map(|byte| vec![byte; 64 << 10]).concat();
        [Some(versions[index].into()), Some(log)]
    });
    let [mut own, mut left, mut right] = marked(state.path(), region, &files);
    recover(&mut own, &mut [&mut left, &mut right], adjust);
    fs::read_to_string(left.root().join("orders")).unwrap()
}

#[test]
fn unsynced_writes_to_old_files_do_not_hide_damage_in_a_new_one() {
    assert_eq!(recovered_orders(Region::Tree, ["junk", "paid", "paid"], |_| {}), "paid");
}

#[test]
fn restored_copies_do_not_vote_in_a_repair() {
    let newer = Position { epoch: 1, sequence: 9 };
    let adjust = |proofs: &mut [Proof]| proofs[0].stamp = Stamp { synced: newer, settled: newer };
    assert_eq!(recovered_orders(Region::Extent(0), ["paid", "open", "open"], adjust), "paid");
}

#[test]
fn the_sectors_of_replaced_files_are_not_mixed() {
    let versions = [["a", "b", "x"], ["a", "y", "c"], ["z", "b", "c"]]
        .map(|sectors| sectors.map(|it| it.repeat(512)).concat());
    let found = recovered_orders(Region::Tree, versions.each_ref().map(String::as_str), |_| {});
    assert!(versions.contains(&found));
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
