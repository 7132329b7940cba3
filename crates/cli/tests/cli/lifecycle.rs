//! Commands that meet a container in the middle of something: paused, restarting, or without its daemon.

use crate::world::cluster::Cluster;
use crate::world::{eventually, kill_for_good, read_until, wait};
use dvs_sys::process;
use dvs_sys::task::TaskStat;
use std::fs;

impl Cluster {
    /// Runs a shell script in the detached container `it`.
    fn keep_it(&self, words: &[&str], script: &str) {
        let script = format!("up() {{ echo up; }}; {script}");
        self.good(&[&["run", "-d", "--name", "it"], words, &["--", "sh", "-c", &script]].concat());
        eventually("it is up", || self.good(&["logs", "it"]).starts_with("up\n"));
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.work().join(file)).unwrap_or_default()
    }

    fn end_removing_it(self) {
        self.good(&["rm", "-f", "it"]);
        self.end();
    }
}

const FOREVER: &str = "up; exec sleep 1000";

/// `without`: for `DVS_WITHOUT`.
fn stays_paused(without: &str) {
    let cluster = Cluster(crate::world::World::new());
    let mut start = cluster.0.dvs(&["node", "start", "--count", "2"]);
    start.env("DVS_WITHOUT", without);
    crate::world::finish(start).good();
    for nodes in ["1", "2"] {
        let words = ["--nodes", nodes, "-p", "80"];
        cluster.keep_it(&words, "up; while :; do echo >>count; sleep 0.01; done");
        let mut reads = cluster.begin(&["exec", "-i", "it", "sh", "-c", "echo up; cat; exit 5"]);
        read_until(reads.stdout.as_mut().unwrap(), "up");
        cluster.good(&["pause", "it"]);
        cluster.good(&["node", "restart", "--all"]);
        let count = cluster.read("count");
        cluster.0.kill_daemon();
        assert_eq!(cluster.inspect("it")["state"], "paused", "on {nodes} nodes");
        assert_eq!(cluster.read("count"), count);
        cluster.good(&["unpause", "it"]);
        eventually("it goes on", || cluster.read("count") != count);
        drop(reads.stdin.take());
        assert_eq!(wait(reads).code, 5);
        cluster.good(&["exec", "it", "true"]);
        cluster.0.kill_daemon();
        assert_eq!(cluster.inspect("it")["state"], "running");
        cluster.good(&["pause", "it"]);
        cluster.0.kill_daemon();
        cluster.good(&["stop", "it"]);
        assert_eq!(cluster.inspect("it")["exit_code"], 143);
        cluster.good(&["rm", "it"]);
    }
    cluster.end();
}

#[test]
fn a_pause_by_the_freezer_outlives_the_daemon() {
    needs_cgroups!();
    stays_paused("");
}

#[test]
fn a_pause_by_signals_outlives_the_daemon() {
    needs_containers!();
    stays_paused("cgroups");
}

#[test]
fn nothing_stays_frozen_of_a_container_that_cannot_be_taken_over() {
    needs_cgroups!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&["-m", "100m"], FOREVER);
    cluster.good(&["pause", "it"]);
    kill_for_good(cluster.0.daemon().unwrap());
    let kept = fs::read_dir(cluster.0.state_folder().join("kept/n1")).unwrap().next();
    let files = kept.unwrap().unwrap().path().join("files");
    fs::remove_dir_all(&files).and_then(|()| fs::write(&files, "")).unwrap();
    cluster.good(&["node", "start"]);
    assert_eq!(cluster.inspect("it")["exit_code"], 137);
    cluster.end_removing_it();
}

#[test]
fn the_last_wish_counts_during_a_restart() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&[], "trap 'echo >>asked' TERM; up; until rm go 2>&-; do sleep 0.02; done");
    // Both commands wait for the end that `go` brings.
    let during_restart = |verb: &str| {
        let commands = ["restart", verb].map(|verb| {
            let asked = cluster.read("asked");
            let command = cluster.begin(&[verb, "--time", "50", "it"]);
            eventually("it is asked to end", || cluster.read("asked") != asked);
            command
        });
        fs::write(cluster.0.work().join("go"), "").unwrap();
        commands.map(wait)
    };
    for ran in during_restart("restart") {
        ran.good();
    }
    eventually("it runs again", || cluster.good(&["logs", "it"]) == "up\nup\n");
    let [restart, stop] = during_restart("stop");
    stop.good();
    restart.complains(125, &["stopped by another command"]);
    assert_eq!(cluster.inspect("it")["state"], "exited");

    cluster.good(&["start", "it"]);
    eventually("it runs again", || cluster.good(&["logs", "it"]) == "up\nup\nup\n");
    let asked = cluster.read("asked");
    let restart = cluster.begin(&["restart", "--time", "50", "it"]);
    eventually("it is asked to end", || cluster.read("asked") != asked);
    cluster.good(&["rm", "-f", "it"]);
    assert_eq!(wait(restart).code, 125);
    cluster.end();
}

#[test]
fn a_start_is_joined_by_another_and_not_overlooked_by_rm() {
    needs_containers!();
    let cluster = Cluster::new("2");
    cluster.keep_it(&["--nodes", "2"], FOREVER);
    cluster.good(&["kill", "it"]);
    for start in [(); 4].map(|()| cluster.begin(&["start", "it"])) {
        wait(start).good();
    }
    cluster.good(&["kill", "it"]);
    let (start, removal) = (cluster.begin(&["start", "it"]), cluster.begin(&["rm", "it"]));
    let (start, removal) = (wait(start), wait(removal));
    assert!((start.code == 0) != (removal.code == 0), "{start:?} {removal:?}");
    cluster.0.output(&["rm", "-f", "it"]);
    cluster.end();
}

#[test]
fn a_crash_loop_counts_as_started_and_is_ended_by_kill() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&["--restart", "always"], "up; false");
    eventually("its pauses are long", || {
        let all = cluster.inspect("it");
        all["restarts"].as_u64() > Some(3) && all["state"] == "restarting"
    });
    cluster.good(&["start", "it"]);
    cluster.good(&["kill", "it"]);
    assert_eq!(cluster.inspect("it")["state"], "exited");
    cluster.end_removing_it();
}

#[test]
fn a_restart_is_no_end_that_removes_a_container() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&["--rm"], FOREVER);
    cluster.good(&["restart", "it"]);
    assert_eq!(cluster.inspect("it")["state"], "running");
    cluster.end_removing_it();
}

#[test]
fn an_update_is_shown_or_fails_as_a_whole() {
    needs_cgroups!();
    let cluster = Cluster::new("2");
    let limits = || {
        let lines = cluster.good(&["stats", "--no-stream", "--json"]);
        let all =
            lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        all.map(|it| it["memory_limit_bytes"].as_u64().unwrap() >> 20).collect::<Vec<_>>()
    };
    // With swap or cgroup v2 the kernel takes any limit.
    let refuses = fs::exists("/sys/fs/cgroup/memory/memory.limit_in_bytes").unwrap()
        && fs::read_to_string("/proc/swaps").unwrap_or_default().lines().count() < 2;
    for nodes in [1, 2] {
        let words = ["--nodes", &nodes.to_string(), "-m", "200m", "--rm"];
        cluster.keep_it(&words, "x=$(printf %20000000s x); up; sleep 1000; echo $x");
        cluster.good(&["update", "-m", "150m", "it"]);
        assert_eq!(limits(), vec![150; nodes]);
        cluster.0.kill_daemon();
        if refuses {
            cluster.complains(&["update", "-m", "10m", "it"], &["--memory", "uses more"]);
        }
        cluster.complains(&["update", "-m", "1g", "--restart", "always", "it"], &["--rm"]);
        assert_eq!(limits(), vec![150; nodes]);
        assert_eq!(cluster.inspect("it")["limits"]["memory_bytes"], 150 << 20);
        cluster.good(&["rm", "-f", "it"]);
    }
    cluster.end();
}

#[test]
fn a_limit_can_be_added_and_taken_away() {
    needs_cgroups!();
    let cluster = Cluster::new("2");
    let many = "for i in $(seq 60); do sleep 0.5 & done; wait";
    let forks = || cluster.0.output(&["exec", "it", "sh", "-c", many]).code == 0;
    for nodes in ["1", "2"] {
        cluster.keep_it(&["--nodes", nodes, "--place", "home"], FOREVER);
        assert!(cluster.good(&["stats", "--no-stream", "--json"]).contains("limit_bytes\":null"));
        let ran = cluster.0.output(&["update", "--pids", "30", "--cpus", "1", "-m", "1g", "it"]);
        assert_eq!((ran.code, ran.err.as_str()), (0, ""));
        assert!(!forks());
        cluster.good(&["update", "--pids", "-1", "--cpus", "-1", "-m", "-1", "it"]);
        assert!(forks());
        assert!(cluster.inspect("it")["limits"]["memory_bytes"].is_null());
        cluster.good(&["rm", "-f", "it"]);
    }
    cluster.complains(&["update", "--pids", "0", "it"], &["--pids 0"]);
    let mut followed = cluster.begin(&["run", "-i", "--name", "it", "sh", "-c", "echo up; cat"]);
    read_until(followed.stdout.as_mut().unwrap(), "up");
    cluster.complains(&["update", "--pids", "30", "it"], &["no cgroups", "-d"]);
    drop(followed.stdin.take());
    assert_eq!(wait(followed).code, 0);
    let words = ["run", "-i", "--pids", "99", "--name", "other", "sh", "-c", "echo up; cat"];
    let mut followed = cluster.begin(&words);
    read_until(followed.stdout.as_mut().unwrap(), "up");
    cluster.good(&["update", "--pids", "-1", "other"]);
    cluster.good(&["update", "--pids", "30", "other"]);
    drop(followed.stdin.take());
    assert_eq!(wait(followed).code, 0);
    cluster.end();
}

#[test]
fn the_log_outlives_its_daemon_and_tells_of_containers_and_nodes() {
    needs_containers!();
    let cluster = Cluster(crate::world::World::new());
    let mut start = cluster.0.dvs(&["node", "start", "--count", "2"]);
    start.env("DVS_LOG", "info").env("DVS_LOG_FORMAT", "json");
    crate::world::finish(start).good();
    cluster.good(&["node", "restart", "--all"]);
    cluster.0.kill_daemon();
    kill_for_good(cluster.0.daemon().unwrap());
    cluster.good(&["node", "start"]);
    cluster.keep_it(&[], "up; exit 3");
    assert_eq!(cluster.0.run(&["--name", "followed", "false"]).code, 1);
    cluster.good(&["rm", "-f", "it"]);
    cluster.good(&["node", "stop", "n2"]);
    let log = || fs::read_to_string(cluster.0.run_folder().join("nodes/n1/log")).unwrap();
    for told in [
        "container it: start",
        "container it: die exitCode=",
        "container followed runs on n1",
        "container followed is gone, with status 1",
        "node 2 is linked",
        "node 2 is gone",
    ] {
        eventually(told, || log().contains(told));
    }
    assert_eq!(log().matches("serves at").count(), 4);
    assert!(log().lines().all(|line| line.starts_with('{')), "{}", log());
    cluster.end();
}

#[test]
fn health_is_not_judged_during_a_pause() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let checked = |command| ["--health-cmd", command, "--health-interval", "200ms"];
    cluster.keep_it(&[&checked("true")[..], &["--health-retries", "1"]].concat(), FOREVER);
    eventually("it is healthy", || cluster.inspect("it")["health"] == "healthy");
    cluster.good(&["pause", "it"]);
    // The checks of another one tell the time.
    let clock = checked("echo >>checks");
    cluster.good(&[&["run", "-d", "--name", "clock"], &clock[..], &["sleep", "1000"]].concat());
    eventually("checks were due", || cluster.read("checks").len() > 3);
    assert_eq!(cluster.inspect("it")["health"], "healthy");
    cluster.good(&["rm", "-f", "clock"]);
    cluster.end_removing_it();
}

#[test]
fn a_container_is_found_by_its_id_and_told_of_without_its_node() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&["--ulimit", "nofile=99:100"], FOREVER);
    let all = cluster.inspect("it");
    assert_eq!(all["ulimits"]["nofile"], serde_json::json!({ "soft": 99, "hard": 100 }));
    let id = all["id"].as_str().unwrap();
    assert_eq!(cluster.inspect(id), all);
    cluster.good(&["exec", id, "true"]);
    cluster.good(&["stats", "--no-stream", id]);
    for verb in ["logs", "ps", "pause", "unpause", "stop", "wait"] {
        cluster.good(&[verb, id]);
    }
    cluster.good(&["node", "stop", "--all"]);
    cluster.0.output(&["ps", "-a"]).complains(0, &["it, stored", "dvs node start --name n1"]);
    cluster.complains(&["rm", "it"], &["it is stored", "dvs node start --name n1"]);
    cluster.good(&["node", "start", "--name", "n1"]);
    cluster.good(&["rm", id]);
    cluster.end();
}

#[test]
fn a_snapshot_says_that_its_container_was_removed() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&[], "up; cd /srv; seq 2000 | xargs mkdir");
    cluster.good(&["wait", "it"]);
    let mut taking = cluster.begin(&["snapshot", "create", "it", "then"]);
    let folder = cluster.0.state_folder().join("snapshots/then");
    eventually("it copies", || folder.exists() || taking.try_wait().unwrap().is_some());
    cluster.good(&["rm", "it"]);
    let taken = wait(taking);
    if taken.code == 0 {
        assert_eq!(fs::read_dir(folder.join("root/srv")).unwrap().count(), 2000);
        cluster.good(&["snapshot", "rm", "then"]);
    } else {
        taken.complains(125, &["it was removed"]);
    }
    cluster.end();
}

#[test]
fn a_node_that_stops_gives_its_containers_their_signal_and_starts_them_again() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let words = ["--nodes", "2", "--place", "spread", "--restart", "unless-stopped"];
    cluster.keep_it(&words, "trap '/bin/echo saved >>notes; exit' TERM; up; sleep 1000 & wait");
    cluster.good(&["node", "stop", "--all", "--force"]);
    assert_eq!(cluster.read("notes"), "saved\n");
    cluster.good(&["node", "start", "--count", "2"]);
    eventually("it runs again", || cluster.inspect("it")["state"] == "running");
    cluster.end_removing_it();
}

#[test]
fn a_wish_to_stop_outlasts_the_daemon_and_a_paused_container_refuses_it() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(
        &["--restart", "unless-stopped"],
        "trap : TERM; up; until [ -e go ]; do sleep .02; done; rm go",
    );
    cluster.good(&["pause", "it"]);
    cluster.complains(&["kill", "-s", "TERM", "it"], &["dvs unpause it"]);
    cluster.good(&["unpause", "it"]);
    cluster.good(&["kill", "-s", "TERM", "it"]);
    cluster.good(&["node", "restart", "--all"]);
    fs::write(cluster.0.work().join("go"), "").unwrap();
    eventually("it stays ended", || cluster.inspect("it")["state"] == "exited");
    cluster.end_removing_it();
}

#[test]
fn logs_follow_their_container_when_another_has_taken_its_name() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.keep_it(&[], "up; until [ -e go ]; do sleep .02; done; echo first");
    let mut logs = cluster.begin(&["logs", "-f", "it"]);
    read_until(logs.stdout.as_mut().unwrap(), "up\n");
    cluster.good(&["rename", "it", "old"]);
    cluster.keep_it(&[], "up");
    cluster.good(&["node", "restart", "--all"]);
    fs::write(cluster.0.work().join("go"), "").unwrap();
    assert_eq!(wait(logs).good(), "first\n");
    cluster.good(&["rm", "-f", "old"]);
    cluster.end_removing_it();
}

#[test]
fn containers_are_listed_that_do_not_fit_one_message_together() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let (long, names) = ("x".repeat(100_000), ["a", "b", "c", "d", "e"]);
    for name in names {
        cluster.good(
            &[&["run", "-d", "--name", name, "--", "true"][..], &[long.as_str(); 10]].concat(),
        );
    }
    cluster.good(&[&["rm", "-f"][..], &names].concat());
    cluster.end();
}

#[test]
fn a_container_that_opens_all_it_can_leaves_descriptors_to_the_others() {
    needs_containers!();
    let cluster = Cluster::with_descriptor_limit("1", 2048);
    let hog = "mkfifo /tmp/never; exec 3<>/tmp/never; while exec {fd}>/tmp/f$((n++)); do :; done 2>&-; echo up; read <&3";
    cluster.good(&["run", "-d", "--name", "other", "--", "sleep", "1000"]);
    cluster.keep_it(&[], &format!("exec bash -c '{hog}'"));
    let modest = "for n in {1..50}; do exec {fd}>/tmp/f$n || exit; done";
    cluster.good(&["exec", "other", "bash", "-c", modest]);
    cluster.good(&["rm", "-f", "other"]);
    cluster.end_removing_it();
}

/// This leaves a dead keeper's cgroups for 20 s, which other tests would report as their own leak.
mod alone {
    use super::*;

    #[test]
    fn nothing_stays_frozen_of_a_container_whose_keeper_was_killed() {
        needs_cgroups!();
        let cluster = Cluster::new("1");
        let seconds = process::id().to_string();
        cluster.keep_it(&["-m", "100m"], &format!("up; exec sleep {seconds}"));
        let mut program = None;
        eventually("it sleeps", || {
            program = crate::world::process_with(&seconds);
            program.is_some()
        });
        cluster.good(&["pause", "it"]);
        let parent = |pid| TaskStat::read(pid).unwrap().parent;
        let keeper = parent(parent(program.unwrap().cast_unsigned()));
        process::kill(keeper.cast_signed(), libc::SIGKILL).unwrap();
        cluster.end_removing_it();
    }
}
