//! Power cuts under a kept tree: a seeded [`load`] runs on a [`disk`] that forgets what was not synced, and the real
//! recovery is given what cuts between any two system calls leave. Then:
//!
//! - The check is clean, and no checksum looks like damage.
//! - Names, sizes, modes, owners and extended attributes are those that programs saw after *one* of their steps, and
//!   not after an earlier one than a sync has acknowledged.
//! - Each sector of a file has what it had at its last sync, or at some time since.
//!
//! `DVS_SEED=n` replays one seed, `DVS_SEEDS=k` runs `k` of them. Odd seeds keep owners and modes in marks, as an
//! ordinary user's daemon does.

mod disk;
mod history;
mod load;

use super::*;
use crate::test_random::Random;
use disk::Disk;
use history::{Object, SECTOR, State, sector};
use load::{Load, paths, view};
use std::collections::BTreeMap;

/// Seeds of an ordinary run, and power cuts for each.
const SEEDS: u64 = 12;
const CUTS: usize = 30;

/// All but the bytes of files, by path: the object, its size, and its first name.
fn shape(top: u64, state: &State) -> BTreeMap<String, (Object, usize, String)> {
    let paths = paths(top, state);
    let describe = |number: &u64| {
        let mut object = Object { entries: BTreeMap::new(), ..state[number].clone() };
        let size = object.content.len();
        if object.kind() == libc::S_IFREG {
            object.content.clear();
        }
        (object, size, paths.iter().find(|(_, it)| *it == number).unwrap().0.clone())
    };
    paths.iter().map(|(path, number)| (path.clone(), describe(number))).collect()
}

/// Whether programs may find this after a cut that came when `done` steps were over.
fn judge(load: &Load, done: usize, (top, found): &(u64, State)) -> Result<(), String> {
    let (first, last) = (load.seen.committed(done), load.steps.len().min(done + 1));
    let (found_shape, found_paths) = (shape(*top, found), paths(*top, found));
    let mut wrong = None;
    for state in &load.seen.states[first..=last] {
        if shape(load.top, state) != found_shape {
            continue;
        }
        wrong = paths(load.top, state).into_iter().find_map(|(path, number)| {
            let content = &found[&found_paths[&path]].content;
            let versions = load.seen.versions(number, done, last);
            let at = content.chunks(SECTOR).enumerate().position(|(at, bytes)| {
                !versions.iter().any(|version| sector(version, at).starts_with(bytes))
            })?;
            Some(format!("sector {at} of {path} is older than its last sync, or was never so"))
        });
        if wrong.is_none() {
            return Ok(());
        }
    }
    Err(wrong.unwrap_or_else(|| {
        format!("no state after {first} to {last} steps was like this: {found_shape:?}")
    }))
}

/// What the next server shows.
fn recover(config: &TreeConfig) -> Result<(u64, State), String> {
    let tree = HostTree::open(config).map_err(|error| error.to_string())?;
    let checked = HostTree::check(config).map_err(|error| error.to_string())?;
    match checked.findings.first() {
        Some(finding) => Err(finding.to_string()),
        None => Ok(view(&tree)),
    }
}

/// How many cuts have lost something; `None` if calls cannot be trapped.
fn run(seed: u64) -> Option<usize> {
    let (folder, mut random) = (Folder::new("power"), Random::new(seed));
    let model = load::furnish(&folder);
    let single = IdMap::Single { host_uid: 0, host_gid: 0, uid: 0, gid: 0 };
    let ids = [IdMap::Identity, single][seed as usize % 2];
    let image = Image::Directory(folder.at("image"));
    let config = TreeConfig { kept: true, ..configuration(&folder, image, Vec::new(), ids) };
    let (disk, load) =
        Disk::record(&config.upper, |done| load::run(&config, &model, &mut random, done))?;
    let mut lossy = 0;
    for _ in 0..CUTS {
        let config = TreeConfig { upper: folder.folder("cut"), ..config.clone() };
        let moment = random.below(disk.steps_done.len() as u64) as usize;
        let (done, journal) =
            (disk.steps_done[moment], disk.cut(moment, &mut random, &config.upper));
        let found = recover(&config).and_then(|found| judge(&load, done, &found).map(|()| found));
        let (top, found) = found.unwrap_or_else(|wrong| {
            for (number, step) in load.steps.iter().enumerate().take(done + 1) {
                println!("{number}: {step:?}");
            }
            let since = disk.steps_done[journal];
            panic!(
                "DVS_SEED={seed}: a cut in step {done}, the journal ends in step {since}: {wrong}"
            )
        });
        let mut whole = load.seen.states.iter().skip(done).take(2);
        lossy += usize::from(whole.all(|state| shape(load.top, state) != shape(top, &found)));
        std::fs::remove_dir_all(&config.upper).unwrap();
    }
    Some(lossy)
}

#[test]
fn a_power_cut_loses_nothing_that_was_synced_and_does_nothing_by_halves() {
    if own_ids() != IdMap::Identity {
        return println!("SKIPPED: only root can trap the calls of a thread");
    }
    let given = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = given("DVS_SEED").map_or(0..given("DVS_SEEDS").unwrap_or(SEEDS), |it| it..it + 1);
    let count = seeds.end - seeds.start;
    let Some(lossy) = seeds.map(run).sum::<Option<usize>>() else {
        return println!("SKIPPED: the calls of a thread cannot be trapped here");
    };
    println!("{count} seeds with {CUTS} cuts each; {lossy} have taken names or attributes back");
    assert!(count < SEEDS || lossy > CUTS, "the disk hardly forgets anything");
}
