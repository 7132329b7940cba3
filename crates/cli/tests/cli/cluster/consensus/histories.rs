//! Checks client histories for linearizability, while daemons are killed, paused and partitioned.

use crate::cluster::hosts::{daemon, needs_hosts};
use crate::world::net::{self, Net};
use crate::world::{World, finish};
use dvs_dvk::coordination::{Client, Error, PutOptions};
use dvs_sys::{clock, process};
use porcupine_rs::{Model, Operation, check_operations};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::Duration;

/// Clients move to a new key after so many faults, which bounds the length of each history.
const FAULTS_PER_KEY: usize = 5;
/// The return time of a write whose outcome is unknown.
const NEVER: i64 = i64::MAX;

/// One key. Every write has a unique value, and 0 stands for the absent key.
#[derive(Debug, Clone)]
struct Register;

#[derive(Debug, Clone, Copy)]
enum Op {
    Read(u64),
    Write {
        expected: Option<u64>,
        value: u64,
    },
    /// A compare-and-swap failed, and found this revision.
    Conflict(u64),
}

impl Model for Register {
    type State = u64;
    type Op = Op;
    /// The revision that was read or written.
    type Metadata = u64;

    fn init() -> u64 {
        0
    }

    fn step(state: &u64, op: &Op) -> (bool, u64) {
        match *op {
            Op::Read(value) => (value == *state, *state),
            Op::Write { expected, value } => {
                (expected.is_none_or(|expected| expected == *state), value)
            }
            Op::Conflict(_) => (true, *state),
        }
    }
}

fn finished(call_time: i64, op: Op, metadata: Option<u64>) -> Operation<Register> {
    Operation { client_id: None, call_time, return_time: clock::monotonic(), op, metadata }
}

fn read(client: &Client, key: usize) -> Option<Operation<Register>> {
    let start = clock::monotonic();
    let entry = client.get(&key.to_string()).ok()?;
    let (value, revision) =
        entry.map_or((0, 0), |it| (u64::from_le_bytes(it.value.try_into().unwrap()), it.revision));
    Some(finished(start, Op::Read(value), Some(revision)))
}

/// Writes a value, if the key still has the value and revision in `seen`.
fn write(client: &Client, key: usize, value: u64, seen: Option<(u64, u64)>) -> Operation<Register> {
    let (start, (expected, if_revision)) = (clock::monotonic(), seen.unzip());
    let op = Op::Write { expected, value };
    match client.put_with(
        &key.to_string(),
        value.to_le_bytes(),
        PutOptions { if_revision, lease: None },
    ) {
        Ok(revision) => finished(start, op, Some(revision)),
        Err(Error::Conflict(revision)) if Some(revision) != if_revision => {
            finished(start, Op::Conflict(revision), None)
        }
        Err(Error::Unavailable(_) | Error::Disconnected(_)) => {
            Operation { return_time: NEVER, ..finished(start, op, None) }
        }
        Err(other) => panic!("{other}"),
    }
}

/// Works on the current key for as long as there is one. Readers never wait for a write, so they can see stale state.
fn work(
    client: &Client,
    seed: u64,
    writes: bool,
    current: &Weak<AtomicUsize>,
) -> Vec<(usize, Operation<Register>)> {
    let (mut random, mut history) = (StdRng::seed_from_u64(seed), Vec::new());
    while let Some(key) = current.upgrade().map(|key| key.load(Ordering::SeqCst)) {
        let found = (!writes || random.random()).then(|| read(client, key)).flatten();
        let seen = found.as_ref().and_then(value_and_revision);
        let written = writes.then(|| write(client, key, random.random(), seen));
        history.extend(found.into_iter().chain(written).map(|operation| (key, operation)));
        sleep(Duration::from_millis(random.random_range(0..30)));
    }
    history
}

fn value_and_revision(operation: &Operation<Register>) -> Option<(u64, u64)> {
    match operation.op {
        Op::Read(value) | Op::Write { value, .. } => Some((value, operation.metadata?)),
        Op::Conflict(_) => None,
    }
}

/// Turns conflicts into reads, and drops the writes that were neither acknowledged nor seen.
fn resolve(history: &mut Vec<Operation<Register>>) {
    let seen: BTreeSet<(u64, u64)> = history.iter().filter_map(value_and_revision).collect();
    let values: BTreeSet<u64> = seen.iter().map(|(value, _)| *value).collect();
    let by_revision: BTreeMap<u64, u64> =
        seen.iter().map(|&(value, revision)| (revision, value)).collect();
    assert_eq!(
        (values.len(), by_revision.len()),
        (seen.len(), seen.len()),
        "each write has one revision of its own"
    );
    history.retain(
        |operation| !matches!(operation.op, Op::Write { value, .. } if !values.contains(&value)),
    );
    for operation in history {
        if let Op::Conflict(revision) = operation.op
            && let Some(value) = by_revision.get(&revision)
        {
            operation.op = Op::Read(*value);
        }
    }
}

/// Makes the first read after two consecutive writes return the earlier one.
fn plant_stale_read(history: &mut [Operation<Register>]) {
    history.sort_by_key(|operation| operation.return_time);
    let write_after = |time| {
        history.iter().find(|it| it.call_time > time && matches!(it.op, Op::Write { .. })).unwrap()
    };
    let first = write_after(0);
    let (stale, overwritten) =
        (value_and_revision(first).unwrap().0, write_after(first.return_time).return_time);
    history
        .iter_mut()
        .find(|it| it.call_time > overwritten && matches!(it.op, Op::Read(_)))
        .unwrap()
        .op = Op::Read(stale);
}

fn inject(net: &Net, round: usize, random: &mut StdRng) {
    let leader = net.await_voters(&[1, 2, 3]);
    let host = if random.random_bool(0.7) { leader } else { random.random_range(1..=3) };
    let (other, duration) = (host % 3 + 1, Duration::from_millis(random.random_range(100..1500)));
    let route = |verb| {
        let mut command = net.on(host, "ip");
        command.args(["route", verb, "blackhole", &Net::address(other)]);
        finish(command).good();
    };
    println!("fault {round}: n{host} for {duration:?}");
    match round % 5 {
        0 => {
            let pid = daemon(net, host);
            process::kill(pid, libc::SIGSTOP).unwrap();
            sleep(duration);
            process::kill(pid, libc::SIGCONT).unwrap();
        }
        1 => {
            net.cable(host, "down");
            sleep(duration);
            net.cable(host, "up");
        }
        2 => {
            route("add");
            sleep(duration);
            route("del");
        }
        kind => {
            let victims = &[host, other, other % 3 + 1]
                [..if kind == 3 { 1 } else { random.random_range(2..=3) }];
            victims.iter().for_each(|host| net.crash(*host));
            sleep(duration);
            let starting: Vec<_> =
                victims.iter().map(|host| net.spawn(*host, "node start")).collect();
            for command in starting {
                crate::world::wait(command).good();
            }
        }
    }
}

fn check(faults: usize) {
    needs_hosts!();
    let seed = std::env::var("DVS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (world, mut random) = (World::new(), StdRng::seed_from_u64(seed));
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    let current = Arc::new(AtomicUsize::new(0));
    let workers = [0, 1, 2, 3, 4, 5].map(|number| {
        let (client, seed, current) =
            (net.keys(number % 3 + 1), random.random(), Arc::downgrade(&current));
        std::thread::spawn(move || work(&client, seed, number < 3, &current))
    });
    for round in 0..faults {
        current.store(round / FAULTS_PER_KEY, Ordering::SeqCst);
        inject(&net, round, &mut random);
    }
    net.await_voters(&[1, 2, 3]);
    drop(current);
    let mut histories: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (key, operation) in workers.into_iter().flat_map(|worker| worker.join().unwrap()) {
        histories.entry(key).or_default().push(operation);
    }
    for (key, history) in &mut histories {
        history.push(read(&net.keys(1), *key).unwrap());
        resolve(history);
        assert!(check_operations(history), "DVS_SEED={seed}, key {key}: {history:?}");
        plant_stale_read(history);
        assert!(!check_operations(history), "a stale read passes");
    }
    println!("{} operations are linearizable", histories.values().map(Vec::len).sum::<usize>());
    net.end();
}

#[test]
fn a_sample_of_histories_is_linearizable() {
    check(10);
}

mod long {
    use super::*;

    #[test]
    fn histories_under_two_hundred_faults_are_linearizable() {
        check(200);
    }
}
