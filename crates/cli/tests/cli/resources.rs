//! `--view dc` and limits that span nodes.

use crate::world::cluster::Cluster;
use crate::world::{Ran, World, eventually};

/// Runs a function of the guest.
const GUEST: &str = "/usr/bin/python3 -S guest.py";

fn write_guest(world: &World) {
    std::fs::write(world.work().join("guest.py"), include_str!("resources/guest.py")).unwrap();
}

/// Runs a script on three nodes. Every program that it starts is placed on another node.
fn spread(world: &World, flags: &[&str], script: &str) -> Ran {
    write_guest(world);
    let script = format!("{}; exit $?", script.replace("GUEST", GUEST));
    world.run(&[&["--nodes=3", "--place=spread"], flags, &["sh", "-c", &script]].concat())
}

#[test]
fn the_dc_view_adds_up_the_nodes_within_the_limits_and_the_default_does_not() {
    needs_python!();
    needs_cgroups!();
    let world = World::new();
    let limits = ["--cpus=1", "--memory=256m"];
    let everywhere = "GUEST machine; GUEST machine; read -r _ kib _ </proc/meminfo; echo $kib";
    let all = spread(&world, &[&limits[..], &["--view=dc"]].concat(), everywhere);
    assert_eq!(all.good(), "3 768\n3 768\n786432\n");
    let totals = ["--view=dc", "--cpus=1", "--total-cpus=1.5", "--total-memory=300m"];
    assert_eq!(spread(&world, &totals, "GUEST machine").good(), "2 300\n");
    let mut native = std::process::Command::new("sh");
    native.args(["-c", &format!("{GUEST} machine")]).current_dir(world.work());
    let native = crate::world::finish(native);
    assert_eq!(spread(&world, &limits, "GUEST machine").good(), native.good());
    world.nothing_left();
}

#[test]
fn the_dc_view_needs_no_cgroups_and_follows_the_loss_of_a_node() {
    needs_python!();
    let cluster = Cluster::new("3");
    write_guest(&cluster.0);
    cluster.good(&["run", "-d", "--name=wide", "--view=dc", "--place=home", "sleep", "600"]);
    let cpus = |start: &[&str]| {
        let said = cluster.good(&[start, &["sh", "-c", &format!("{GUEST} machine")]].concat());
        let [cpus, _] = said.split(' ').collect::<Vec<_>>()[..] else { panic!("{said}") };
        cpus.parse::<u32>().unwrap()
    };
    let three = cpus(&["exec", "wide"]);
    assert_eq!(cpus(&["run", "--nodes=2", "--view=dc"]) * 3, three * 2);
    cluster.good(&["node", "stop", "--force", "n3"]);
    let online = || cluster.good(&["exec", "wide", "getconf", "_NPROCESSORS_ONLN"]);
    eventually("two nodes are shown", || online() == format!("{}\n", three / 3 * 2));
    cluster.good(&["rm", "-f", "wide"]);
    cluster.end();
}

#[test]
fn one_node_may_use_most_of_the_total_memory_but_two_may_not() {
    needs_python!();
    needs_cgroups!();
    let world = World::new();
    let ran =
        spread(&world, &["--total-memory=128m"], "GUEST hold memory 90; GUEST hold memory 90");
    assert_eq!(ran.good(), "holds 90\nholds 90\n");
    let ran = spread(&world, &["--total-memory=128m"], "GUEST hold memory 70 hold memory 70");
    assert_eq!(ran.out, "holds 70\nnext -9\n", "{ran:?}");
    assert!(ran.err.contains("give more with --total-memory"), "{ran:?}");
    let ran = spread(&world, &["--total-memory=256m", "--memory=64m"], "GUEST hold memory 90");
    assert_eq!((ran.code, ran.out.as_str()), (137, ""), "{ran:?}");
    world.nothing_left();
}

#[test]
fn an_idle_node_gets_room_for_a_process_that_migrates_there() {
    needs_python!();
    needs_cgroups!();
    let cluster = Cluster::new("4");
    write_guest(&cluster.0);
    let script = format!("{GUEST} wait_with_memory 60; exit");
    let flags = ["run", "-d", "--name=it", "--place=home", "--total-memory=200m", "--view=dc"];
    cluster.good(&[&flags[..], &["sh", "-c", &script]].concat());
    eventually("it has its memory", || cluster.good(&["logs", "it"]).ends_with('\n'));
    let pid = cluster.good(&["logs", "it"]);
    cluster.good(&["migrate", "it", pid.trim(), "--to=n2"]);
    cluster.good(&["exec", "it", "sh", "-c", &format!("kill -USR1 {pid}")]);
    assert_eq!(cluster.good(&["wait", "it"]), "0\n");
    assert_eq!(cluster.good(&["logs", "it"]), format!("{pid}60 MemTotal:\n"));
    cluster.good(&["rm", "it"]);
    cluster.end();
}

#[test]
fn one_node_may_use_most_of_the_total_pids_and_the_others_get_the_rest() {
    needs_python!();
    needs_cgroups!();
    let world = World::new();
    let ran = spread(&world, &["--total-pids=120"], "GUEST hold threads 80 threads_until_refused");
    let ["holds 80", rest, "next 0"] = ran.good().lines().collect::<Vec<_>>()[..] else {
        panic!("{ran:?}")
    };
    assert!(rest.parse::<u32>().unwrap() < 40, "{ran:?}");
    world.nothing_left();
}

#[test]
fn the_total_cpus_follow_the_work_and_are_no_nodes_capacity() {
    needs_python!();
    needs_cgroups!();
    let world = World::new();
    let script = "GUEST spin_until_quota 22000; GUEST spin_until_quota 22000; GUEST weight; nproc";
    let ran = spread(&world, &["--total-cpus=0.3", "--cpu-shares=512"], script);
    let numbers: Vec<u32> = ran.good().lines().map(|line| line.parse().unwrap()).collect();
    let [first, second, weight, cpus] = numbers[..] else { panic!("{ran:?}") };
    assert!(first <= 30_000 && second <= 30_000 && [512, 50].contains(&weight), "{ran:?}");
    assert_eq!(spread(&world, &[], "nproc").good(), format!("{cpus}\n"));
    world.nothing_left();
}

#[test]
fn a_lost_nodes_share_is_reused_and_an_update_stays_within_the_total() {
    needs_cgroups!();
    let cluster = Cluster::new("2");
    cluster.good(&["run", "-d", "--name=it", "--place=home", "--total-pids=100", "sleep", "600"]);
    let limit = || {
        let script = "cd /sys/fs/cgroup; cd pids 2>/dev/null; read -r max <pids.max; echo $max";
        cluster.good(&["exec", "it", "sh", "-c", script]).trim().parse::<u32>().unwrap()
    };
    assert!(limit() < 100);
    cluster.good(&["update", "--pids=20", "it"]);
    assert!(limit() <= 20);
    cluster.good(&["update", "--pids=-1", "it"]);
    assert!(limit() < 100);
    cluster.good(&["node", "stop", "--force", "n2"]);
    eventually("the home has the whole total", || limit() > 90);
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

#[test]
fn a_node_that_joins_gets_a_share_and_the_view_if_the_total_has_room() {
    needs_cgroups!();
    let cluster = Cluster::new("2");
    let start = ["run", "-d", "--nodes=1:2", "--place=spread", "--view=dc", "--cpus=1"];
    cluster.good(&[&start[..], &["--name=it", "--total-pids=100", "sleep", "600"]].concat());
    cluster.good(&["update", "--nodes=2", "it"]);
    let placed =
        |script: &str| cluster.good(&["exec", "it", "sh", "-c", &format!("{script}; exit")]);
    let limit = placed("cd /sys/fs/cgroup; cd pids 2>/dev/null; cat pids.max");
    assert!(limit.trim().parse::<u32>().unwrap() < 100, "{limit}");
    eventually("two CPUs are shown", || placed("cat /sys/devices/system/cpu/online") == "0-1\n");
    cluster.good(&[&start[..], &["--name=full", "--total-pids=7", "sleep", "600"]].concat());
    cluster.complains(&["update", "--nodes=2", "full"], &["--total-pids leaves no room"]);
    cluster.good(&["rm", "-f", "it", "full"]);
    cluster.end();
}

#[test]
fn impossible_totals_are_refused() {
    let world = World::new();
    for flag in ["--total-cpus x", "--total-memory 1k", "--total-pids 5000000", "--cpu-shares 1"] {
        let words: Vec<&str> = flag.split(' ').chain(["true"]).collect();
        world.run(&words).complains(125, &[flag, "give"]);
    }
    needs_containers!();
    let ran = world.run(&["--nodes=3", "--total-pids=8", "true"]);
    ran.complains(125, &["--total-pids leaves no room for 3 nodes", "give more"]);
    world.nothing_left();
}
