//! Seeded faults during moves between hosts. `DVS_SEED=n` replays one choice of fault and timing.

use super::copy_guests;
use crate::cluster::hosts::{all_linked, daemon, kill, needs_hosts};
use crate::world::net::{self, Net};
use crate::world::{Ran, World, eventually, serving_shims, wait};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Where `counter.c` counts.
const COUNTER: u64 = 0x1000_0000_0000;
/// Source and destination. Host 1 is the origin.
const ROUTES: [(u16, u16); 3] = [(1, 2), (2, 1), (2, 3)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillDestination,
    KillSource,
    NoMemory,
    ShortCut,
    KillDaemon,
    /// Lasts until the container gives the host up.
    LongCut,
}

fn pids() -> impl Iterator<Item = u32> {
    fs::read_dir("/proc").unwrap().flatten().filter_map(|it| it.file_name().to_str()?.parse().ok())
}

/// The counter of a process with this name, unless it is traced. Ghosts have no counter.
fn count_of(pid: u32, name: &str) -> Option<[u8; 8]> {
    let is_free = || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.starts_with(&format!("Name:\t{name}\n")) && status.contains("TracerPid:\t0\n")
    };
    let mut count = [0; 8];
    let memory = is_free().then(|| fs::File::open(format!("/proc/{pid}/mem")))?.ok()?;
    memory.read_exact_at(&mut count, COUNTER).ok().filter(|()| is_free()).map(|()| count)
}

/// Watches all hosts from outside. Returns the processes that counted, in order of observation.
fn watch(name: &str, done: &AtomicBool) -> Vec<u32> {
    let (mut counts, mut runners) = (HashMap::new(), Vec::new());
    let is_named = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|it| it.trim_end() == name)
    };
    while !done.load(Relaxed) {
        let copies: Vec<u32> = pids().filter(is_named).collect();
        for pid in (0..10).flat_map(|_| &copies) {
            let count = count_of(*pid, name);
            let before = counts.insert(*pid, count).flatten();
            if before.is_some() && count.is_some() && before != count {
                runners.push(*pid);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        runners.dedup();
    }
    runners
}

/// The file that limits the memory of the container's part on a host.
fn memory_limit(net: &Net, host: u16) -> PathBuf {
    let shim = serving_shims(&net.run_folder(host), &format!("n{host}"))[0].cast_unsigned();
    let parent = |pid: &u32| Some(dvs_sys::task::TaskStat::read(*pid).ok()?.parent);
    let inside =
        pids().filter(|pid| std::iter::successors(parent(pid), parent).any(|it| it == shim));
    let lines: String =
        inside.filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()).collect();
    let files = lines.lines().filter(|line| line.contains("/dvs")).filter_map(|line| {
        match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "memory", path] => {
                Some(format!("/sys/fs/cgroup/memory{path}/memory.limit_in_bytes"))
            }
            [_, "", path] => Some(format!("/sys/fs/cgroup{path}/memory.max")),
            _ => None,
        }
    });
    files.map(PathBuf::from).find(|file| file.exists()).expect("the container has a memory cgroup")
}

fn spawn(mut command: Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Runs `dvs migrate` and injects the fault after `delay`. Returns the hosts' verdict on the move,
/// and the host that was lost, if any.
fn move_with_fault(
    net: &Net,
    (pid, from, to): (&str, u16, u16),
    (fault, delay): (Fault, Duration),
    random: &mut StdRng,
) -> (Ran, Option<u16>) {
    let either = if random.random() { from } else { to };
    let victim = match fault {
        Fault::KillSource => from,
        Fault::KillDestination | Fault::NoMemory => to,
        Fault::LongCut if either == 1 => 2,
        _ => either,
    };
    let shims = serving_shims(&net.run_folder(victim), &format!("n{victim}"));
    let (daemon, limit) = (daemon(net, victim), memory_limit(net, victim));
    let migrate = spawn(net.dvs(1, &["migrate", "it", pid, "--to", &format!("n{to}")]));
    std::thread::sleep(delay);
    match fault {
        Fault::KillSource | Fault::KillDestination => shims.into_iter().for_each(kill),
        Fault::KillDaemon => kill(daemon),
        // Version 1 cgroups refuse a limit below what is in use.
        Fault::NoMemory => {
            (3..9)
                .map(|shift| 1 << (20 + shift))
                .find(|it| fs::write(&limit, it.to_string()).is_ok());
        }
        Fault::ShortCut | Fault::LongCut => {
            net.cable(victim, "down");
            let length =
                if fault == Fault::LongCut { 30_000 } else { random.random_range(50..700) };
            std::thread::sleep(Duration::from_millis(length));
            net.cable(victim, "up");
        }
    }
    let is_lost = matches!(fault, Fault::KillSource | Fault::KillDestination | Fault::LongCut);
    (wait(migrate), is_lost.then_some(victim))
}

/// Returns the fault and what became of the move.
fn run(world: &World, net: &Net, seed: u64) -> (Fault, &'static str) {
    use Fault::{KillDaemon, KillDestination, KillSource, LongCut, NoMemory, ShortCut};
    let mut random = StdRng::seed_from_u64(seed);
    let quick = [KillDestination, KillSource, NoMemory, ShortCut, KillDaemon];
    let fault = if seed % 32 == 31 { LongCut } else { quick[seed as usize % quick.len()] };
    // Memory is not taken from the origin, where the guest's parent runs.
    let (from, to) = ROUTES[if fault == NoMemory { seed % 2 * 2 } else { seed % 3 } as usize];
    let megabytes = if fault == NoMemory || random.random() { 24 } else { 1 };
    let (work, name) = (world.work(), format!("count{}", std::process::id()));
    let read = |file: &str| fs::read_to_string(work.join(file)).unwrap_or_default();
    ["pid", "stop", "status"].into_iter().for_each(|file| drop(fs::remove_file(work.join(file))));
    let script = format!("NAME={name} ./counter {megabytes}; echo $? >status");
    let options = ["run", "--name", "it", "--nodes", "3", "--place", "home", "-m", "256m", "--"];
    let mut guest = spawn(net.dvs(1, &[&options[..], &["sh", "-c", &script]].concat()));
    eventually("the guest is ready", || read("pid").ends_with('\n'));
    let pid = read("pid").trim().to_owned();
    let mut leg = Duration::ZERO;
    for host in [2, from] {
        let began = Instant::now();
        net.output(1, &["migrate", "it", &pid, "--to", &format!("n{host}")]).good();
        leg = leg.max(began.elapsed());
    }
    let legs = if from == 1 || to == 1 { 1.0 } else { 2.0 };
    let delay = leg.mul_f64(legs * random.random_range(0.1..1.0));
    let done = AtomicBool::new(false);
    let (runners, (moved, lost), survives) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| watch(&name, &done));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let outcome = move_with_fault(net, (&pid, from, to), (fault, delay), &mut random);
            let before = read("log").lines().count();
            let mut ended = false;
            eventually("the guest counts or has ended", || {
                ended = guest.try_wait().unwrap().is_some();
                ended || read("log").lines().count() > before + 10
            });
            (outcome, !ended)
        }));
        done.store(true, Relaxed);
        let (outcome, survives) = outcome.unwrap_or_else(|it| std::panic::resume_unwind(it));
        (watcher.join().unwrap(), outcome, survives)
    });
    fs::write(work.join("stop"), "").unwrap();
    let told = format!("{fault:?} from n{from} to n{to}: {moved:?}, {:?}", wait(guest));
    let repeats = runners.iter().enumerate().any(|(index, it)| runners[..index].contains(it));
    assert!(!repeats, "two copies ran, as {runners:?}; {told}");
    assert!(read("log").lines().zip(1..).all(|(line, count)| line == count.to_string()), "{told}");
    let committed = moved.code == 0 || moved.err.contains("after the commit");
    let may_end = match lost {
        Some(host) => host == 1 || host == from || committed,
        None => fault == NoMemory && committed,
    };
    assert!(survives || may_end, "the source was not resumed; {told}");
    if lost != Some(1) {
        assert_eq!(read("status"), if survives { "0\n" } else { "137\n" }, "{told}");
    }
    eventually("no copy is left", || pids().all(|pid| count_of(pid, &name).is_none()));
    all_linked(net, &[1, 2, 3], &["n1", "n2", "n3"]);
    eventually("the container is gone", || {
        (1..=3).all(|host| serving_shims(&net.run_folder(host), &format!("n{host}")).is_empty())
    });
    (
        fault,
        if !survives {
            "ended"
        } else if moved.code == 0 {
            "moved"
        } else {
            "resumed"
        },
    )
}

fn inject(seeds: std::ops::Range<u64>) {
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    copy_guests(&world);
    let mut compile = Command::new("cc");
    compile.args(["-o", "counter", "counter.c"]).current_dir(world.work());
    crate::world::finish(compile).good();
    let replayed = std::env::var("DVS_SEED").ok().map(|seed| seed.parse().unwrap());
    for seed in replayed.map_or(seeds, |seed| seed..seed + 1) {
        println!("DVS_SEED={seed}");
        println!("{:?}", run(&world, &net, seed));
    }
    net.end();
}

mod cluster {
    use super::*;

    #[test]
    fn a_sample_of_faults_never_doubles_a_process() {
        needs_hosts!();
        inject(0..5);
    }

    ten_parts!(two_hundred_faults_never_double_a_process, |part: u64| {
        needs_hosts!();
        inject(20 * part..20 * (part + 1));
    });
}
