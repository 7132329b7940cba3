//! The load balancer, and worker pools whose semaphores, pipes and listeners span nodes.

use super::{Guest, ROUTE};
use crate::world::cluster::Cluster;
use crate::world::{Ran, World, eventually, wait};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;

/// The limit makes three nodes of one machine count as separate CPUs.
const BALANCED: [&str; 5] = ["--place", "load", "--cpus", "0.4", "--stats=json"];

/// The migrations so far, as `dvs events` tells them.
fn migrations(cluster: &Cluster) -> Vec<Value> {
    let lines = cluster.good(&["events", "--since", "1h", "--until", "0s", "--json"]);
    let events = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events.filter(|it| it["action"] == "migrate").map(|it| it["attributes"].clone()).collect()
}

/// Waits without taking the CPU that the guests need.
fn patiently(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        holds()
    });
}

/// Runs a script until the balancer has moved work to another node; in `./test full`, to both. It must print `ok`.
fn spreads(script: &str) {
    let cluster = Cluster::new("3");
    let mut guest = Guest::start(&cluster, &BALANCED, script);
    let nodes = if std::env::var_os("DVS_TEST_FULL").is_some() { 2 } else { 1 };
    patiently("workers have moved to other nodes", || {
        let targets: BTreeSet<_> =
            migrations(&cluster).iter().map(|it| it["to"].to_string()).collect();
        targets.len() >= nodes || guest.command.try_wait().unwrap().is_some()
    });
    guest.await_progress();
    let top = cluster.0.output(&["top", "--json"]).json();
    let ran = guest.finish();
    assert_eq!((ran.code, ran.out.as_str()), (0, "ok\n"), "{ran:?}");
    let statistics: Value = serde_json::from_str(ran.err.lines().last().unwrap()).unwrap();
    assert_eq!(statistics["process_migrations"][0]["reason"], "overload", "{statistics}");
    assert_eq!(top["migrations"][0]["container"], "it", "{top}");
    cluster.end();
}

/// Runs a pool of this kind until the balancer is refused. Nothing may move, and the statistics must name `cause`.
fn stays(options: &[&str], kind: &str, cause: &str) {
    let cluster = Cluster::new("3");
    let options = [&BALANCED[..], options].concat();
    let guest = Guest::start(&cluster, &options, &format!("python3 pools.py {kind} 0.1"));
    patiently("the balancer is refused", || {
        cluster.good(&["events", "--since", "1h", "--until", "0s"]).contains("migrate_refused")
    });
    let ran = guest.finish();
    assert_eq!((ran.code, ran.out.as_str()), (0, "ok\n"), "{ran:?}");
    let statistics: Value = serde_json::from_str(ran.err.lines().last().unwrap()).unwrap();
    assert_eq!(statistics["process_migrations"], serde_json::json!([]));
    let reason = statistics["refused_migrations"][0]["reason"].as_str().unwrap();
    assert!(reason.contains(cause), "{reason}");
    cluster.end();
}

#[test]
fn a_container_with_a_tmpfs_is_not_balanced_and_its_statistics_say_why() {
    needs_python!();
    stays(&["--tmpfs", "/scratch"], "fork", "tmpfs /scratch");
}

#[test]
fn a_process_that_walks_a_tree_is_not_balanced() {
    needs_python!();
    stays(&[], "walker", "a directory open");
}

/// Compiles `balanced.c` to `/tmp/balanced`, and runs a script.
fn run_balanced(compiler: &str, script: &str) -> Ran {
    let cluster = Cluster::new("3");
    let script = format!(
        "{compiler} -o /tmp/balanced balanced.c && cc -DLIBRARY -shared -o /tmp/library.so balanced.c || exit; \
         echo $$ >pid; {script}; touch stop"
    );
    let ran = wait(Guest::start(&cluster, &BALANCED[..4], &script).command);
    cluster.end();
    ran
}

#[test]
fn new_programs_and_libraries_of_a_balanced_process_see_its_device_numbers() {
    needs_containers!();
    let ran = run_balanced("cc", "/tmp/balanced vfork spawn exec library");
    assert_eq!(ran.good(), "vfork 0\nspawn 0\nexec 0\nlibrary 0\n");
}

#[test]
fn a_balanced_process_returns_before_it_forks() {
    needs_containers!();
    assert_eq!(run_balanced("cc", "/tmp/balanced fork").good(), "fork 0\n");
}

#[test]
fn a_balanced_program_with_musl_returns_to_the_node_where_it_was_placed() {
    needs_containers!();
    if !std::path::Path::new("/usr/bin/musl-gcc").exists() {
        println!("SKIPPED: musl-gcc is not installed");
        return;
    }
    assert_eq!(run_balanced("musl-gcc -static", "/tmp/balanced placed").good(), "spawn 0\n");
}

#[test]
fn a_balanced_process_that_cannot_return_for_a_new_program_says_so() {
    needs_containers!();
    let ran = run_balanced("cc", "/tmp/balanced stranded");
    assert_eq!((ran.code, ran.out.as_str()), (0, "stranded 1\n"), "{ran:?}");
    assert_eq!(ran.err.matches("cannot return to the node where it started").count(), 1, "{ran:?}");
}

fn has_module(name: &str) -> bool {
    let found = Command::new("/usr/bin/python3").args(["-c", &format!("import {name}")]).output();
    let is_there = found.is_ok_and(|it| it.status.success());
    if !is_there {
        println!("SKIPPED: Python's {name} is not installed");
    }
    is_there
}

/// Runs a pool whose workers are new programs, until `check` returns. It must print `ok`.
fn with_spawned_pool(cluster: Cluster, options: &[&str], pool: &str, check: impl FnOnce(&Cluster)) {
    let options = [&BALANCED[..], options].concat();
    let mut guest = Guest::start(&cluster, &options, &format!("python3 pools.py {pool}"));
    check(&cluster);
    guest.await_progress();
    let ran = guest.finish();
    assert_eq!((ran.code, ran.out.as_str()), (0, "ok\n"), "{ran:?}");
    cluster.end();
}

/// The nodes of the processes whose command line contains `word`.
fn nodes_of(cluster: &Cluster, word: &str) -> BTreeSet<String> {
    let rows = cluster.0.output(&["ps", "it", "--json"]).json();
    let rows = rows.as_array().unwrap().iter().filter(|it| it.to_string().contains(word));
    rows.map(|it| it["node"].to_string()).collect()
}

#[test]
fn spawned_workers_stay_with_their_parent_without_a_balancer() {
    needs_python!();
    with_spawned_pool(
        Cluster::new("3"),
        &["--no-balance"],
        "spawn-executor 0",
        workers_have_stayed,
    );
}

#[test]
fn a_container_whose_nodes_could_miss_stores_is_not_balanced() {
    needs_python!();
    let cluster = Cluster::with_variable("DVS_TEST_LEVEL", "4", World::new());
    with_spawned_pool(cluster, &[], "spawn-executor 0.1", workers_have_stayed);
}

fn workers_have_stayed(cluster: &Cluster) {
    let nodes = nodes_of(cluster, "spawn_main");
    assert_eq!((nodes.len(), nodes), (1, nodes_of(cluster, "pools.py")));
}

#[test]
fn a_pool_worker_keeps_its_semaphores_queues_and_shared_values_over_moves() {
    needs_python!();
    let cluster = Cluster::new("3");
    for (kind, route) in [("fork", &ROUTE[..4]), ("spawn", &ROUTE[..2])] {
        let guest = Guest::start(&cluster, &[], &format!("python3 pools.py {kind} 0"));
        assert_eq!(guest.travel(route, &[]).0.good(), "ok\n", "{kind}");
    }
    cluster.end();
}

#[test]
fn a_semaphore_orders_the_standard_output_of_a_moved_worker() {
    needs_python!();
    let cluster = Cluster::new("3");
    let mut guest = Guest::start(&cluster, &[], "python3 turns.py");
    guest.migrate("n2", &[]).good();
    for _ in 0..20 {
        guest.await_progress();
    }
    assert_eq!(guest.finish().good(), "ok\n");
    cluster.end();
}

#[test]
fn a_moved_writer_of_a_shared_pipe_gets_sigpipe() {
    needs_python!();
    let cluster = Cluster::new("3");
    let script = "exec 3> >(until [ -e stop ]; do sleep .02; done); \
                  (echo $BASHPID >pid; until [ -e stop ]; do :; done; while echo >&3; do :; done); echo $?";
    let guest = Guest::start(&cluster, &[], script);
    guest.migrate("n2", &[]).good();
    assert_eq!(guest.finish().good(), format!("{}\n", 128 + libc::SIGPIPE));
    cluster.end();
}

#[test]
fn pinned_processes_stay_and_no_balance_moves_nothing() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let spin = "fork; fork; sub busy { $n++ for 1..1e6 } busy until -e q(stop)";
    let forks = "fork; 1 while 1";
    cluster.good(&["run", "-d", "--name=off", "--no-balance", "--cpus=0.4", "perl", "-e", forks]);
    let script = format!("echo $$ >pid; exec taskset 1 perl -e '{spin}; 1 while wait > 0'");
    let guest = Guest::start(&cluster, &BALANCED, &script);
    patiently("the balancer has tried a pinned process", || {
        cluster.good(&["ps", "it", "--why"]).contains("cannot migrate: has a scheduling policy")
    });
    assert_eq!(migrations(&cluster), [] as [Value; 0]);
    assert_eq!(guest.finish().code, 0);
    cluster.good(&["rm", "-f", "off"]);
    cluster.end();
}

#[test]
fn a_node_that_is_short_of_memory_gives_a_process_away() {
    needs_cgroups!();
    let cluster = Cluster::new("3");
    let fill = "fork; $x = q(x); $x x= 47 << 20; open F, qq(>pid); print F qq($$\\n); close F; \
                select undef, undef, undef, .05 and $x or do { $n++ for 1..1e5 } until -e q(stop); wait";
    let guest = Guest::start(
        &cluster,
        &["--place", "load", "-m", "102m"],
        &format!("exec perl -e '{fill}'"),
    );
    patiently("a process has moved", || !migrations(&cluster).is_empty());
    assert_eq!(migrations(&cluster)[0]["reason"], "memory shortage");
    assert_eq!(guest.finish().code, 0);
    cluster.end();
}

mod claims {
    use super::*;

    #[test]
    fn a_multiprocessing_pool_spreads() {
        needs_python!();
        spreads("python3 pools.py fork 0.1");
    }
}

/// These keep the nodes busy until the balancer has moved workers.
mod alone {
    use super::*;

    #[test]
    fn a_process_pool_executor_spreads() {
        needs_python!();
        spreads("python3 pools.py executor 0.1");
    }

    #[test]
    fn joblib_spreads() {
        needs_python!();
        if has_module("joblib") {
            with_spawned_pool(Cluster::new("3"), &[], "joblib 0.1", |cluster| {
                patiently("workers run on two nodes", || {
                    nodes_of(cluster, "LokyProcess").len() > 1
                });
            });
        }
    }

    #[test]
    fn a_spawned_pool_spreads_and_returns_if_its_tasks_are_short() {
        needs_python!();
        with_spawned_pool(Cluster::new("3"), &[], "spawn-executor 0", |cluster| {
            patiently("a worker has moved", || !migrations(cluster).is_empty());
            assert_eq!(migrations(cluster)[0]["reason"], "slower after its last move");
        });
    }

    #[test]
    fn a_numpy_pool_spreads() {
        needs_python!();
        if has_module("numpy") {
            spreads("python3 pools.py numpy 0.1");
        }
    }

    #[test]
    fn gunicorn_spreads() {
        needs_python!();
        if has_module("gunicorn") {
            // The clients are pinned, so that only workers move.
            spreads(
                "exec python3 -m gunicorn -w3 --log-level warning prefork & \
             taskset 1 python3 prefork.py 8000 $! && wait",
            );
        }
    }

    #[test]
    fn the_balancing_example_runs() {
        needs_python!();
        let world = World::new();
        let ran = crate::world::run_example("balancing");
        assert!(ran.code == 0 && ran.err.contains("migrated from"), "{ran:?}");
        world.nothing_left();
    }
}
