//! Whatever a doubtful recovery or a disputed resynchronisation changes in a copy leaves a trace.

use super::{
    assert_holds, flush, open, operate, rebooted, recover, set_aside, tracker, with_backup,
};
use crate::backup::Receiver;
use crate::change::{Change, Object, encode};
use crate::tests::folders::{Home, listing, scratch};
use crate::tracker::Tracker;
use dvs_sim::seeds;
use dvs_store::replicas::{self, LocalCopy, Position, Trust};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

type Listing = [(String, Object, String, Vec<u8>)];

/// The lines of all lists, by path.
fn listed(state: &Path) -> BTreeMap<String, String> {
    let lists = replicas::set_aside(state).into_iter().map(|(_, it)| it.join("paths.txt"));
    let text = String::from_iter(lists.map(|it| fs::read_to_string(it).unwrap()));
    let lines = text.lines().filter_map(|line| line.strip_prefix('/')?.split_once('\t'));
    lines.map(|(path, state)| (path.into(), state.into())).collect()
}

fn set_time(path: &Path, seconds: u64) {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    File::open(path).unwrap().set_modified(time).unwrap();
}

/// Three rebooted copies agree on `orders`, except that the last has a change. Returns its line and saved content.
fn overrule(change: impl FnOnce(&Path)) -> (Option<String>, Vec<String>) {
    let state = scratch();
    let mut copies = rebooted(state.path(), [Some("paid"); 3]);
    let files = copies.each_ref().map(|it| it.root().join("orders"));
    for file in &files {
        fs::set_permissions(file, Permissions::from_mode(0o644)).unwrap();
        set_time(file, 1);
    }
    change(&files[2]);
    copies.iter().for_each(|it| set_time(&it.root(), 1));
    let [own, left, right] = &mut copies;
    let expected = listing(&own.root());
    recover(own, &mut [left, right], |_| {});
    assert_holds(right, &expected, "recovery");
    let mut lines = listed(state.path());
    let line = lines.remove("orders");
    assert_eq!(lines, BTreeMap::new());
    assert_eq!(replicas::set_aside(state.path()).len(), usize::from(line.is_some()));
    (line, set_aside(state.path()))
}

#[test]
fn overruled_changes_without_lost_content_are_listed() {
    let check = |change: fn(&Path), expected: &str| {
        let (line, saved) = overrule(change);
        assert!(line.as_ref().is_some_and(|it| it.contains(expected)), "{line:?}: {expected}");
        assert_eq!(saved, [""; 0]);
    };
    check(|it| fs::remove_file(it).unwrap(), "nothing");
    check(|it| fs::set_permissions(it, Permissions::from_mode(0o600)).unwrap(), "mode 600");
    check(|it| fs::write(it, "pa").unwrap(), "file of 2 bytes");
    check(|it| set_time(it, 7), "modified @7.000000000");
    assert_eq!(overrule(|_| {}), (None, Vec::new()));
}

#[test]
fn overruled_zeros_are_set_aside() {
    let zero = |file: &Path| {
        fs::write(file, "p\0\0d").unwrap();
        set_time(file, 1);
    };
    assert_eq!(overrule(zero).1, ["p\0\0d"]);
}

#[test]
fn a_name_stays_on_its_line() {
    let state = scratch();
    let [mut own, mut backup] = rebooted(state.path(), [None; 2]);
    fs::write(backup.root().join("grün\n\tfile"), "").unwrap();
    recover(&mut own, &mut [&mut backup], |_| {});
    let lines = listed(state.path());
    assert_eq!(lines[r"grün\n\tfile"], "nothing");
}

/// Checks that each path which differs is listed, and that each file which has lost bytes is saved.
fn assert_traced(state: &Path, before: &Listing, after: &Listing) {
    let lines = listed(state);
    let folders = replicas::set_aside(state).into_iter();
    let saved = Vec::from_iter(folders.flat_map(|(_, it)| listing(&it)).map(|it| it.3));
    let find = |all: &'_ Listing, path: &str| {
        let found = all.iter().find(|it| it.0 == path);
        found.map(|it| (Object { is_linked: false, ..it.1.clone() }, it.3.clone()))
    };
    for (path, _, inode, _) in before.iter().chain(after) {
        let (old, new) = (find(before, path), find(after, path));
        let mut names = before.iter().chain(after).filter(|it| it.2 == *inode).map(|it| &it.0);
        let is_listed = names.any(|name| {
            let mut ancestors = Path::new(name).ancestors().map(|it| it.to_str().unwrap());
            // A line of a directory covers its content only if it was replaced.
            ancestors.any(|it| {
                let kinds = [before, after].map(|all| find(all, it).map(|it| it.0.kind()));
                lines.contains_key(it) && (it == name || kinds[0] != kinds[1])
            })
        });
        assert!(old == new || is_listed, "/{path} is not in {lines:?}");
        let [old, new] = [old, new].map(|it| it.map(|it| it.1).unwrap_or_default());
        let is_kept = saved.iter().chain([&new]).any(|it| it.starts_with(&old));
        assert!(is_kept, "the content of /{path} is lost");
    }
}

#[test]
fn every_overruled_difference_leaves_a_trace() {
    let count = if std::env::var_os("DVS_TEST_FULL").is_some() { 600 } else { 24 };
    seeds::run("every_overruled_difference", count, |seed| {
        let (state, random) = (scratch(), &mut SmallRng::seed_from_u64(seed));
        let [mut own, mut backup] = [1, 2].map(|id| open(state.path(), id));
        let tracked = Some(Tracker::open(&own).unwrap());
        let mut home = Home::tracked(&own.folder, seed % 2 == 1, seed % 3 != 0, tracked);
        operate(&mut home, random, 120);
        with_backup(&mut home, &mut backup, (random, 9), |home, _| flush(home));
        operate(&mut home, random, 40);
        backup.update(|it| it.epoch += 1).unwrap();
        let before = [&own, &backup].map(|it| listing(&it.root()));
        let winner = usize::from(seed % 4 > 0 && random.random());
        if seed % 4 == 0 {
            backup.update(|it| it.is_disputed = true).unwrap();
            with_backup(&mut home, &mut backup, (random, 0), |_, _| {});
            backup.update(|it| it.epoch += 1).unwrap();
        } else {
            tracker(&home.stream).close();
            drop(home);
            recover(&mut own, &mut [&mut backup], |proofs| {
                proofs.iter_mut().for_each(|it| it.trust = Trust::Rebooted);
                let newer = Position { epoch: 8, sequence: 0 };
                (proofs[winner].stamp.synced, proofs[winner].stamp.settled) = (newer, newer);
            });
        }
        let after = listing(&own.root());
        assert_holds(&backup, &after, "the correction");
        assert!(before.contains(&after));
        before.iter().for_each(|it| assert_traced(state.path(), it, &after));
    });
}

#[test]
fn a_disputed_copy_catches_up_during_changes() {
    let count = if std::env::var_os("DVS_TEST_FULL").is_some() { 600 } else { 24 };
    seeds::run("a_disputed_copy_catches_up", count, |seed| {
        let (state, random) = (scratch(), &mut SmallRng::seed_from_u64(seed));
        let [own, mut backup] = [1, 2].map(|id| open(state.path(), id));
        let tracked = Some(Tracker::open(&own).unwrap());
        let mut home = Home::tracked(&own.folder, seed % 2 == 1, seed % 3 != 0, tracked);
        for round in 0..3 {
            operate(&mut home, random, 80);
            with_backup(&mut home, &mut backup, (random, 9), |home, _| flush(home));
            backup.update(|it| (it.epoch, it.is_disputed) = (it.epoch + 1, true)).unwrap();
            assert_holds(&backup, &listing(&own.root()), &format!("resynchronisation {round}"));
        }
    });
}

fn begin_doubtful_resync(copy: &mut LocalCopy) {
    let frame = [Change::BeginResync, Change::SetAside(true)].map(|it| encode(&it)).concat();
    Receiver::open(copy).unwrap().apply(&frame).unwrap();
}

#[test]
fn an_emptied_copy_is_disputed_and_a_new_one_is_not() {
    let state = scratch();
    let mut copy = open(state.path(), 1);
    begin_doubtful_resync(&mut copy);
    assert!(!copy.description().is_disputed);
    Tracker::open(&copy).unwrap().generation.reset(Position { epoch: 1, sequence: 1 }).unwrap();
    begin_doubtful_resync(&mut copy);
    assert!(copy.description().is_disputed);
    copy.discard().unwrap();
    assert_eq!(replicas::set_aside(state.path()).len(), 1);
}
