//! Checkpoints of detached containers.

use super::copy_guests;
use crate::world::cluster::Cluster;
use crate::world::eventually;
use std::fs;

fn start(cluster: &Cluster, options: &[&str], script: &str) {
    copy_guests(&cluster.0);
    cluster
        .good(&[&["run", "-d", "--name", "it"], options, &["--", "bash", "-c", script]].concat());
    await_progress(cluster);
}

fn await_progress(cluster: &Cluster) {
    let size = || fs::metadata(cluster.0.work().join("progress")).map_or(0, |it| it.len());
    let before = size();
    eventually("the guest makes progress", || size() > before + 1 || panic_if_ended(cluster));
}

fn panic_if_ended(cluster: &Cluster) -> bool {
    assert_eq!(
        cluster.inspect("it")["state"],
        "running",
        "{:?}",
        cluster.0.output(&["logs", "it"])
    );
    false
}

/// Lets the guest finish. It must have printed `ok` once.
fn finish(cluster: Cluster, checkpoints: &[&str]) {
    await_progress(&cluster);
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    let status = cluster.good(&["wait", "it"]);
    assert_eq!((cluster.0.output(&["logs", "it"]).good(), &*status), ("ok\n", "0\n"));
    cluster.good(&["rm", "it"]);
    if !checkpoints.is_empty() {
        cluster.good(&[&["checkpoint", "rm"], checkpoints].concat());
    }
    cluster.end();
}

#[test]
fn processes_of_all_nodes_resume_after_a_restart_of_all_nodes() {
    needs_containers!();
    let cluster = Cluster::new("3");
    start(&cluster, &["--nodes", "3", "--place", "spread"], "bash jobs.sh; exit");
    assert!(cluster.good(&["ps", "it"]).contains(" n2 "));
    cluster.good(&["checkpoint", "create", "it", "all"]);
    cluster.good(&["node", "stop", "--all"]);
    // As after a reboot, the checkpoint's clocks are ahead of the host's.
    let description = cluster.0.state_folder().join("checkpoints/all/checkpoint.json");
    let mut saved: serde_json::Value =
        serde_json::from_slice(&fs::read(&description).unwrap()).unwrap();
    let later = saved["clocks"][1].as_i64().unwrap() + 86_400_000_000_000;
    saved["clocks"] = serde_json::json!([later, later]);
    fs::write(description, saved.to_string()).unwrap();
    cluster.good(&["node", "start", "--count", "3"]);
    cluster.good(&["start", "--checkpoint", "all", "it"]);
    let clock = cluster.good(&[
        "exec",
        "it",
        "sh",
        "-c",
        "python3 -c 'import time; print(time.monotonic_ns())'; exit",
    ]);
    assert!(clock.trim().parse::<i64>().unwrap() >= later, "{clock} is before {later}");
    finish(cluster, &["all"]);
}

#[test]
fn damaged_and_foreign_checkpoints_are_refused_and_the_files_stay() {
    needs_containers!();
    let cluster = Cluster::new("1");
    fs::copy("/usr/bin/sleep", cluster.0.work().join("nap")).unwrap();
    start(&cluster, &[], "./nap 1000 & python3 refused.py plain");
    cluster.good(&["checkpoint", "create", "--leave-running", "it", "good"]);
    cluster.complains(&["checkpoint", "create", "it", "good"], &["exists"]);
    cluster.complains(&["start", "--checkpoint", "good", "it"], &["runs", "dvs stop it"]);
    cluster.good(&["exec", "it", "touch", "/tmp/later"]);
    cluster.good(&["checkpoint", "create", "it", "other"]);
    let image =
        |name: &str| cluster.0.state_folder().join("checkpoints").join(name).join("processes");
    let whole = fs::read(image("good")).unwrap();
    let mut altered = whole.clone();
    altered[whole.len() / 2] ^= 1;
    let progress = fs::read(cluster.0.work().join("progress")).unwrap();
    for (bytes, reason) in [
        (whole[..whole.len() - 1].to_vec(), "truncated"),
        (altered, "altered"),
        (b"#!/bin/sh\n".to_vec(), "not a process image"),
        (fs::read(image("other")).unwrap(), "another checkpoint"),
    ] {
        fs::write(image("good"), bytes).unwrap();
        cluster.complains(
            &["start", "--checkpoint", "good", "it"],
            &["checkpoint good cannot be restored", reason],
        );
    }
    fs::write(image("good"), whole).unwrap();
    fs::copy("/usr/bin/sleep", cluster.0.work().join("nap")).unwrap();
    cluster.complains(&["start", "--checkpoint", "good", "it"], &["nap has changed"]);
    assert_eq!(fs::read(cluster.0.work().join("progress")).unwrap(), progress);
    cluster.good(&["run", "-d", "--name", "else", "--", "true"]);
    cluster.complains(&["start", "--checkpoint", "good", "else"], &["another image or command"]);
    cluster.complains(&["start", "--checkpoint", "none", "it"], &["no checkpoint is called none"]);
    cluster.good(&["rm", "-f", "else"]);
    cluster.good(&["start", "it"]);
    cluster.good(&["exec", "it", "test", "-e", "/tmp/later"]);
    finish(cluster, &["good", "other"]);
}

#[test]
fn a_container_that_cannot_be_saved_runs_on() {
    needs_containers!();
    let cluster = Cluster::new("1");
    start(&cluster, &[], "(sleep 1000 &); python3 refused.py semaphores");
    cluster.complains(&["checkpoint", "create", "it", "none"], &["System V semaphores"]);
    assert_eq!(cluster.0.output(&["checkpoint", "ls", "--json"]).json(), serde_json::json!([]));
    finish(cluster, &[]);
}

/// A guest that runs `setup` in Perl, and then makes progress until it is told to stop.
fn perl(setup: &str) -> String {
    format!(
        "exec perl -e '{setup}; until (-e q(stop)) {{ open F, q(>>progress); print F 1; close F; select undef, undef, undef, .02 }} print qq(ok\\n)'"
    )
}

/// Starts the container `it` without a shared working directory, which would keep its home in place.
fn start_movable(cluster: &Cluster, option: &str, script: &str) {
    let mut run =
        cluster.0.dvs(&["run", "-d", "--name=it", "-w=/tmp", option, "--", "bash", "-c", script]);
    run.current_dir("/");
    crate::world::finish(run).good();
}

#[test]
fn usage_and_start_time_in_a_container_of_one_node_outlast_a_restore_and_the_daemon() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let setup = "sub started { open my $it, qq(/proc/$$/stat); (split q( ), <$it>)[21] } $first = started; \
                 $n++ until (times)[0] > .3; END { $? = (times)[0] < .3 || started() != $first }";
    start(&cluster, &[], &perl(setup));
    cluster.good(&["checkpoint", "create", "it", "one"]);
    cluster.good(&["start", "--checkpoint", "one", "it"]);
    cluster.good(&["node", "restart", "--all"]);
    finish(cluster, &["one"]);
}

#[test]
fn a_restore_must_fit_the_total_memory() {
    needs_cgroups!();
    let cluster = Cluster::new("2");
    let options = ["--nodes=2", "--place=home", "--total-memory=110m"];
    start(&cluster, &options, &perl("$x = q(x); $x x= 20 << 20; fork or sleep 1000 for 1..6"));
    cluster.complains(&["checkpoint", "create", "it", "none"], &["a restore needs", "110 MiB"]);
    finish(cluster, &[]);
}

#[test]
fn a_container_of_one_node_keeps_its_inode_numbers_and_change_times() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let script = "exec 3>open; : >closed; exec sleep 1000";
    start_movable(&cluster, "--nodes=1", script);
    let numbers =
        || cluster.0.output(&["exec", "it", "--", "stat", "-c%i %z", "/tmp/open", "/tmp/closed"]);
    eventually("the guest has made its files", || numbers().code == 0);
    let before = numbers().out;
    cluster.good(&["checkpoint", "create", "it", "one"]);
    cluster.good(&["start", "--checkpoint", "one", "it"]);
    assert_eq!(numbers().out, before);
    cluster.good(&["migrate", "it", "--to", "n2"]);
    assert_eq!(numbers().out, before);
    cluster.good(&["exec", "it", "--", "chmod", "600", "/tmp/closed"]);
    assert_ne!(numbers().out, before);
    cluster.good(&["rm", "-f", "it"]);
    cluster.good(&["checkpoint", "rm", "one"]);
    cluster.end();
}

#[test]
fn unused_files_keep_their_numbers_over_a_restart_of_the_daemon_and_a_restore() {
    needs_containers!();
    let cluster = Cluster::new("1");
    start_movable(&cluster, "--nodes=1", "exec sleep 1000");
    let exec = |line: &str| cluster.0.output(&["exec", "it", "--", "sh", "-c", line]);
    exec("mkdir -p a/b; touch a/b/file; ln -s file a/b/link; mkfifo a/fifo").good();
    let numbers = || exec("find a -printf '%p %i\\n' | sort").good().to_owned();
    // The restore leaves them in the table as forgotten files.
    let restore = |name| {
        cluster.good(&["checkpoint", "create", "it", name]);
        cluster.good(&["start", "--checkpoint", name, "it"]);
        cluster.good(&["checkpoint", "rm", name]);
    };
    let before = numbers();
    restore("one");
    cluster.good(&["node", "restart", "--all"]);
    restore("two");
    assert_eq!(numbers(), before);
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

#[test]
fn many_files_keep_their_numbers_while_they_are_unused_between_restores() {
    needs_containers!();
    let cluster = Cluster::new("2");
    start_movable(&cluster, "--nodes=1", "exec sleep 1000");
    let exec = |line: &str| cluster.0.output(&["exec", "it", "--", "sh", "-c", line]);
    for batch in 0..if std::env::var_os("DVS_TEST_FULL").is_some() { 40 } else { 1 } {
        exec(&format!("mkdir -p /tmp/a/b/{batch}; cd /tmp/a/b/{batch}; seq 500 | xargs touch"))
            .good();
    }
    let numbers =
        |top| exec(&format!("cd /tmp/{top}; find b -printf '%p %i %C@\\n' | sort | cksum"));
    let before = numbers("a").good().to_owned();
    cluster.good(&["checkpoint", "create", "it", "one"]);
    cluster.good(&["start", "--checkpoint", "one", "it"]);
    exec("mv /tmp/a /tmp/renamed").good();
    cluster.good(&["migrate", "it", "--to", "n2"]);
    assert_eq!(numbers("renamed").good(), before);
    cluster.good(&["rm", "-f", "it"]);
    cluster.good(&["checkpoint", "rm", "one"]);
    cluster.end();
}

#[test]
fn orphans_keep_their_parent_group_and_session() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let setup = "use POSIX; sub orphan { my ($parent, $own) = @_; \
                   fork or do { &$parent; fork or do { &$own; sleep 1000 } for 1, 2; _exit 0 }; wait } \
                 sub none {} sub group { setpgid 0, 0 } sub session { setsid } \
                 orphan @$_ for [\\&none, \\&none], [\\&group, \\&none], [\\&session, \\&none], \
                   [\\&session, \\&group], [\\&none, \\&session]; sleep 1";
    start(&cluster, &[], &perl(setup));
    let ids = || cluster.good(&["exec", "it", "--", "ps", "-Cperl", "-opid=,ppid=,pgid=,sid="]);
    let before = ids();
    assert_eq!(before.lines().count(), 11, "{before}");
    cluster.good(&["checkpoint", "create", "it", "one"]);
    cluster.good(&["start", "--checkpoint", "one", "it"]);
    assert_eq!(ids(), before);
    finish(cluster, &["one"]);
}

#[test]
fn locks_on_memfds_and_deleted_files_survive_checkpoints_and_moves() {
    needs_containers!();
    let checkpoint: [&[&str]; 3] = [
        &["checkpoint", "create", "it", "one"],
        &["start", "--checkpoint", "one", "it"],
        &["checkpoint", "rm", "one"],
    ];
    let moves: [&[&str]; 2] =
        [&["migrate", "it", "8192", "--tree", "--to", "n2"], &["migrate", "it", "--to", "n2"]];
    for (nodes, commands) in
        [("1", checkpoint.repeat(2)), ("2", [&moves[..], &checkpoint].concat())]
    {
        let cluster = Cluster::new(nodes);
        let options = ["run", "-d", "--name=it", "--place=home", "-w=/tmp", "--", "python3", "-c"];
        let mut run = cluster.0.dvs(&[&options[..], &[include_str!("guests/locks.py")]].concat());
        // A shared working directory would keep the home in place.
        run.current_dir("/");
        crate::world::finish(run).good();
        let count_locked = || {
            let script = "touch ask; while [ -e ask ]; do sleep .02; done";
            cluster.good(&["exec", "it", "--", "sh", "-c", script]);
        };
        let mut asked = 1;
        count_locked();
        for command in commands {
            cluster.good(command);
            if command[0] != "checkpoint" {
                count_locked();
                asked += 1;
            }
        }
        eventually("all answers are logged", || {
            cluster.good(&["logs", "it"]).lines().count() == asked
        });
        assert_eq!(cluster.good(&["logs", "it"]), "3\n".repeat(asked), "with {nodes} nodes");
        cluster.good(&["rm", "-f", "it"]);
        cluster.end();
    }
}

#[test]
fn a_restored_daemon_has_its_socket_before_any_process_resumes() {
    needs_containers!();
    let cluster = Cluster::new("1");
    // Binding many names takes longer than the first program needs to get going. Its probe has the wrong type, so it
    // never connects, and fails with ECONNREFUSED instead while the name is not bound.
    let script = "import errno, os, socket, time
if os.fork() == 0:
    os.fork() and os._exit(0)
    servers = [socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(200)]
    for number, server in enumerate(servers): server.bind(f'name{number}')
    open('ready', 'w').close(); time.sleep(1000)
os.wait()
while not os.path.exists('ready'): time.sleep(.01)
while not os.path.exists('stop'):
    with socket.socket(socket.AF_UNIX) as probe: assert probe.connect_ex('name199') == errno.EPROTOTYPE
    time.sleep(.01)";
    start_movable(&cluster, "--nodes=1", &format!("exec python3 -c \"{script}\""));
    eventually("it runs", || cluster.0.output(&["exec", "it", "test", "-e", "ready"]).code == 0);
    cluster.good(&["checkpoint", "create", "it", "one"]);
    cluster.good(&["start", "--checkpoint", "one", "it"]);
    cluster.good(&["checkpoint", "rm", "one"]);
    // The container can end before this command does.
    cluster.0.output(&["exec", "it", "touch", "stop"]);
    assert_eq!(cluster.good(&["wait", "it"]), "0\n", "{:?}", cluster.0.output(&["logs", "it"]));
    cluster.good(&["rm", "it"]);
    cluster.end();
}

#[test]
fn daemons_of_other_nodes_are_saved_and_their_pids_are_not_reused() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let script = "for i in 1 2 3; do setsid -f sleep 1000; perl -e 'fork or sleep 1000 for 1, 2'; done >/dev/null 2>&1 </dev/null; \
                  : >ready; exec sleep 1000";
    start_movable(&cluster, "--place=spread", script);
    let exec = |script: &str| cluster.0.output(&["exec", "it", "--", "bash", "-c", script]);
    eventually("the daemons run", || exec("test -e ready").code == 0);
    let ids = || exec("ps -Csleep,perl -opid=,ppid=,pgid=,sid= | sort").good().to_owned();
    eventually("setsid has executed its programs", || ids().lines().count() == 10);
    let before = ids();
    cluster.good(&["checkpoint", "create", "it", "one"]);
    cluster.good(&["start", "--checkpoint", "one", "it"]);
    assert_eq!(ids(), before);
    let new = exec("for i in 1 2 3 4 5 6; do perl -le 'fork or print($$), exit for 1..9'; done")
        .good()
        .to_owned();
    assert!(
        new.lines().all(|pid| before.split_whitespace().all(|old| old != pid)),
        "{before}{new}"
    );
    cluster.good(&["rm", "-f", "it"]);
    cluster.good(&["checkpoint", "rm", "one"]);
    cluster.end();
}

#[test]
fn an_orphan_in_the_process_group_of_a_child_is_refused() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let setup = "pipe R, W; fork or do { setpgrp; fork or do { fork or do { close W; sleep 1000 }; exit }; wait; close W; sleep 1000 }; \
                 close W; <R>";
    start(&cluster, &[], &perl(setup));
    cluster.complains(
        &["checkpoint", "create", "it", "none"],
        &["belongs to a process with a parent"],
    );
    finish(cluster, &[]);
}

#[test]
fn pages_that_forked_processes_share_stay_shared_and_must_fit_the_limit() {
    needs_cgroups!();
    let cluster = Cluster::new("1");
    start(&cluster, &["-m", "100m"], &perl("$x = q(x); $x x= 60 << 20; fork or sleep 1000"));
    let create = ["checkpoint", "create", "--leave-running", "it", "one"];
    cluster.complains(&create, &["a restore needs", "100 MiB"]);
    cluster.good(&["update", "-m", "300m", "it"]);
    cluster.good(&create);
    let script =
        "cat /proc/[0-9]*/smaps_rollup 2>/dev/null | awk '/^Shared_Dirty/ && $2 > 60000' | wc -l";
    assert_eq!(cluster.good(&["exec", "it", "--", "sh", "-c", script]), "2\n");
    finish(cluster, &["one"]);
}

#[test]
fn a_home_moves_with_programs_that_other_nodes_have_placed_on_it() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let script =
        "for i in 1 2 3; do bash -c 'for i in 1 2 3; do sleep 1000 & done; wait' & done; wait";
    start_movable(&cluster, "--place=spread", script);
    let sleepers = || {
        let rows = cluster.0.output(&["ps", "it", "--json"]).json();
        let rows = rows.as_array().unwrap().iter().filter(|row| row["command"] == "sleep 1000");
        rows.map(|row| row["pid"].to_string()).collect::<std::collections::BTreeSet<_>>()
    };
    eventually("all programs run", || sleepers().len() == 9);
    let before = sleepers();
    assert_eq!(
        cluster.0.output(&["migrate", "it", "--to", "n2", "--json"]).json()["processes"],
        13
    );
    assert_eq!(sleepers(), before);
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

mod smoke {
    use super::*;

    #[test]
    fn a_container_of_one_node_returns_to_an_earlier_state_with_its_files() {
        needs_containers!();
        let cluster = Cluster::new("1");
        start(&cluster, &["--restart", "on-failure"], "python3 state.py; exit");
        cluster.good(&["checkpoint", "create", "--leave-running", "it", "early"]);
        await_progress(&cluster);
        cluster.good(&["exec", "it", "touch", "/tmp/later"]);
        cluster.good(&["checkpoint", "create", "it", "late"]);
        assert_eq!(cluster.inspect("it")["state"], "exited");
        for (name, has_file) in [("late", true), ("early", false)] {
            // TERM would end the shell first, and the guest would rightly report a new parent.
            cluster.good(&["stop", "--signal", "KILL", "it"]);
            cluster.good(&["start", "--checkpoint", name, "it"]);
            await_progress(&cluster);
            assert_eq!(
                cluster.0.output(&["exec", "it", "test", "-e", "/tmp/later"]).code == 0,
                has_file
            );
        }
        finish(cluster, &["early", "late"]);
    }
}
