//! Containers that span nodes or that a command follows: they outlive daemons, and end with their shims.

use crate::world::cluster::Cluster;
use crate::world::{REBUILD, eventually, kill_for_good, read_until, serving_shims, shims, wait};
use dvs_sys::process;
use serde_json::Value;
use std::fs;
use std::io::Write;
use std::process::Child;

impl Cluster {
    /// Runs a script in a followed container, its programs spread; returns when it has printed a line.
    fn follow(&self, name: &str, script: &str) -> Child {
        let mut child = self
            .begin(&["run", "-i", "--name", name, "--place", "spread", "--", "sh", "-c", script]);
        read_until(child.stdout.as_mut().unwrap(), "\n");
        child
    }

    fn list(&self, words: &[&str]) -> Vec<Value> {
        serde_json::from_str(&self.good(&[words, &["--json"]].concat())).unwrap()
    }

    fn sleeps_on_n2(&self, name: &str) {
        let is = |it: &Value| it["command"] == "sleep 1000" && it["node"] == "n2";
        eventually("it sleeps on n2", || self.list(&["ps", name]).iter().any(is));
    }

    /// The only shim of a node that serves a container.
    fn shim(&self, node: &str) -> i32 {
        let all = || serving_shims(&self.0.run_folder(), node);
        eventually("one shim serves", || all().len() == 1);
        all()[0]
    }
}

#[test]
fn a_build_goes_on_while_daemons_crash_and_are_restarted() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let build = cluster.begin(&["run", "--place", "spread", "--", "sh", "-c", REBUILD, "sh", "4"]);
    cluster.0.builds_on();
    for node in ["n1", "n2", "n3"] {
        cluster.0.kill_daemon_of(node);
    }
    cluster.0.builds_on();
    for node in ["n1", "n2", "n3", "--all"] {
        cluster.good(&["node", "restart", node]);
    }
    cluster.0.finish_builds(build);
    cluster.good(&["run", "--nodes", "3", "--", "true"]);
    cluster.good(&["node", "stop", "--all"]);
    cluster.0.nothing_left();
}

#[test]
fn the_next_daemon_manages_a_followed_container() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let run =
        cluster.follow("old", "trap 'exit 4' TERM; echo up; sleep 1000 & while :; do wait; done");
    cluster.sleeps_on_n2("old");
    let mut copies =
        cluster.begin(&["exec", "-i", "old", "--", "sh", "-c", "echo up; cat; exit 5"]);
    read_until(copies.stdout.as_mut().unwrap(), "up\n");
    cluster.good(&["rename", "old", "new"]);
    cluster.good(&["pause", "new"]);
    cluster.good(&["node", "restart", "--all"]);
    assert_eq!(cluster.inspect("new")["state"], "paused");
    cluster.0.output(&["exec", "new", "--", "true"]).complains(125, &["new", "paused"]);
    cluster.good(&["unpause", "new"]);
    cluster.sleeps_on_n2("new");
    assert!(cluster.good(&["stats", "--no-stream"]).contains("new"));
    cluster.0.run(&["--name", "new", "--", "true"]).complains(125, &["new", "already"]);
    cluster
        .0
        .output(&["node", "stop", "n2"])
        .complains(125, &["containers of other nodes (1)", "--force"]);
    copies.stdin.take().unwrap().write_all(b"through\n").unwrap();
    let copied = wait(copies);
    assert_eq!((copied.code, copied.out.as_str()), (5, "through\n"));
    // What the shims' links carry is the nodes' traffic.
    cluster.good(&["exec", "new", "--", "sh", "-c", "head -c 20000000 /dev/urandom >/tmp/big; :"]);
    let sent = || cluster.list(&["node", "ls"])[1]["link_statistics"][0]["sent_bytes"].as_u64();
    eventually("it is counted", || sent() > Some(20_000_000));
    cluster.good(&["stop", "new"]);
    assert_eq!(wait(run).code, 4);
    cluster.end();
}

#[test]
fn a_followed_container_runs_and_ends_without_a_daemon() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let mut run = cluster.follow("alone", "echo up; read word; echo $word >file; cat file");
    kill_for_good(cluster.0.daemon().unwrap());
    run.stdin.take().unwrap().write_all(b"still\n").unwrap();
    assert_eq!(wait(run).good(), "still\n");
    cluster.end();
}

#[test]
fn output_and_status_of_a_detached_container_wait_for_the_next_daemon() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let script = "head -n 1; until [ -e stop ]; do sleep 0.02; done; /bin/echo last; exit 7";
    let run = ["run", "-di", "--name", "wide", "--place", "spread", "--health-cmd", "true"];
    cluster.good(&[&run[..], &["--health-interval", "100ms", "--", "sh", "-c", script]].concat());
    cluster.0.kill_daemon();
    eventually("it is healthy", || cluster.inspect("wide")["health"] == "healthy");
    let mut attached = cluster.begin(&["attach", "wide"]);
    let mut input = attached.stdin.take().unwrap();
    input.write_all(b"first\n").unwrap();
    read_until(attached.stdout.as_mut().unwrap(), "first\n");
    kill_for_good(cluster.0.daemon().unwrap());
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    eventually("it has ended", || serving_shims(&cluster.0.run_folder(), "n2").is_empty());
    cluster.good(&["node", "start"]);
    let ran = wait(attached);
    assert_eq!((ran.code, ran.out.as_str()), (7, "last\n"), "{ran:?}");
    assert_eq!(cluster.good(&["logs", "wide"]), "first\nlast\n");
    cluster.good(&["start", "wide"]);
    cluster.good(&["rm", "-f", "wide"]);
    cluster.end();
}

#[test]
fn the_death_of_a_shim_costs_its_own_container_that_node() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let mut run = cluster.follow("hit", "echo up; sleep 1000; echo status $?; read line");
    cluster.sleeps_on_n2("hit");
    let (home, part) = (cluster.shim("n1"), cluster.shim("n2"));
    cluster.good(&[
        "run",
        "-d",
        "--name",
        "other",
        "--place",
        "spread",
        "--",
        "sh",
        "-c",
        "sleep 1000; :",
    ]);
    cluster.sleeps_on_n2("other");
    process::kill(part, libc::SIGKILL).unwrap();
    read_until(run.stdout.as_mut().unwrap(), "status 137");
    read_until(run.stderr.as_mut().unwrap(), "node n2 was lost");
    process::kill(home, libc::SIGKILL).unwrap();
    let ran = wait(run);
    assert!(ran.code == 125 && ran.err.contains("ended unexpectedly"), "{ran:?}");
    eventually("it is gone", || cluster.list(&["ls"]).len() == 1);
    cluster.sleeps_on_n2("other");
    process::kill(cluster.shim("n1"), libc::SIGKILL).unwrap();
    assert_eq!(cluster.good(&["wait", "other"]), "137\n");
    assert!(cluster.inspect("other")["error"].as_str().unwrap().contains("shim"));
    cluster.good(&["rm", "other"]);
    // Nobody waits for a part whose home has died.
    eventually("n2 has ended its part", || {
        cluster.list(&["node", "ls"]).iter().all(|it| it["containers"] == 0)
    });
    cluster.good(&["node", "stop", "--all"]);
    cluster.0.nothing_left();
}

#[test]
fn an_upgrade_leaves_running_containers_their_binary() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let run = cluster.follow("old", "echo up; cat");
    let serving = cluster.shim("n1");
    let before = shims(&cluster.0.run_folder(), "n1");
    cluster.good(&["node", "restart", "n1"]);
    assert_eq!(cluster.shim("n1"), serving);
    wait(run).good();
    // No shim of the old daemon serves anything new.
    let run = cluster.follow("new", "echo up; cat");
    assert!(before.iter().all(|(pid, _)| *pid != cluster.shim("n1")));
    wait(run).good();
    cluster.end();
}

#[test]
fn one_spare_shim_is_kept_and_a_dead_one_is_replaced() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let runs: Vec<Child> = (0..4).map(|_| cluster.begin(&["run", "--", "true"])).collect();
    for run in runs {
        wait(run).good();
    }
    let all = || shims(&cluster.0.run_folder(), "n1");
    eventually("one is left", || all().len() == 1);
    for (spare, _) in all() {
        // It may have been on its way out, with the next one just beginning.
        let _ = process::kill(spare, libc::SIGKILL);
        eventually("it is buried", || !fs::exists(format!("/proc/{spare}")).unwrap());
    }
    cluster.good(&["run", "--", "true"]);
    // A start that fails leaves no part waiting.
    cluster.0.run(&["-u", "nobody-at-all", "--", "true"]).complains(125, &["nobody-at-all"]);
    cluster.good(&["node", "stop", "--all"]);
    cluster.0.nothing_left();
}

#[test]
fn neighbours_find_each_other_after_a_restart() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let server = "import socket\ns = socket.create_server(('', 7000)); print('up', flush=True)\n\
                  while True: c = s.accept()[0]; c.send(socket.gethostname().encode()); c.close()";
    // One in the daemon, two in shims.
    for (name, nodes) in [("a", "1"), ("b", "2"), ("c", "2")] {
        let run = ["run", "-d", "--name", name, "--nodes", nodes, "--network", "shared"];
        cluster.good(&[&run[..], &["--place", "spread", "--", "python3", "-c", server]].concat());
        eventually("it listens", || cluster.good(&["logs", name]) == "up\n");
    }
    let all_meet = || {
        for (from, to) in [("a", "b"), ("b", "a"), ("b", "c")] {
            let script = format!("bash -c 'read x </dev/tcp/{to}/7000; echo $x'; :");
            assert_eq!(cluster.good(&["exec", from, "--", "sh", "-c", &script]).trim(), to);
        }
    };
    all_meet();
    cluster.good(&["node", "restart", "--all"]);
    all_meet();
    cluster.good(&["rm", "-f", "a", "b", "c"]);
    cluster.end();
}

#[test]
fn programs_that_are_paused_while_they_are_placed_go_on() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let script = "while :; do /bin/echo >>count; done";
    cluster.good(&["run", "-d", "--name", "busy", "--place", "spread", "sh", "-c", script]);
    let count = || fs::metadata(cluster.0.work().join("count")).map_or(0, |file| file.len());
    for _ in 0..50 {
        cluster.good(&["pause", "busy"]);
        cluster.good(&["unpause", "busy"]);
        let before = count();
        eventually("it goes on", || count() > before + 2);
    }
    cluster.good(&["rm", "-f", "busy"]);
    cluster.end();
}
