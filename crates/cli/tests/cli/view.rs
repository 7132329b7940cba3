//! What programs see of other nodes: their processes in `/proc`, and their CPUs. The cases in `tests/cases/processes`
//! compare with one machine; here is what one machine does not have.

use crate::world::{World, read_until, wait};
use std::io::Write;
use std::process::Stdio;

/// Leaves a daemon on another node, whose pid is `$daemon`.
const DAEMON: &str = "daemon=$(sh -c '(read x <wait) >/dev/null 2>&1 & echo $!')";

fn has_view() -> bool {
    let has = dvs_sys::features::whole_view();
    if !has {
        println!("SKIPPED: /proc shows other nodes since Linux 6.6");
    }
    has
}

#[test]
fn placeholders_are_no_processes_and_go_when_nobody_looks() {
    needs_containers!();
    if !has_view() {
        return;
    }
    let world = World::new();
    let script = format!(
        "mkfifo wait; {DAEMON}
         # By the shell itself: another program would see another node's mounts.
         covered() {{ while read _ at _; do [ $at = /proc/$daemon ] && return; done </proc/mounts; false; }}
         echo $daemon $(ps -o comm= -p $daemon) shown; read x
         [ -d /proc/$daemon ] && covered && echo covered
         while covered; do sleep 0.2; done; [ -d /proc/$daemon ] && echo again"
    );
    let mut command =
        world.dvs(&["run", "-i", "--name=box", "--pids=99", "--nodes=2", "--place=spread"]);
    command.args(["sh", "-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let line = read_until(child.stdout.as_mut().unwrap(), "sh shown\n");
    let daemon: u64 = line.split(' ').next().unwrap().parse().unwrap();
    let listed = world.output(&["ps", "box", "--json"]).json();
    let same: Vec<_> = listed.as_array().unwrap().iter().filter(|it| it["pid"] == daemon).collect();
    assert!(same.len() == 1 && same[0]["node"] == "n2", "{listed}");
    // The shell and the daemon.
    let statistics = world.output(&["stats", "--no-stream", "--json"]).out;
    assert_eq!(statistics.matches(r#""processes":1,"#).count(), 2, "{statistics}");
    child.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert_eq!(wait(child).out, "covered\nagain\n");
    world.nothing_left();
}

#[test]
fn the_processes_of_a_lost_node_are_gone_from_proc() {
    needs_containers!();
    if !has_view() {
        return;
    }
    let world = World::new();
    let script = format!(
        "mkfifo wait; {DAEMON}; [ -d /proc/$daemon ] && echo there; read x
         while [ -d /proc/$daemon ]; do :; done; ps -e -o pid= | grep -cw $daemon; ps -o comm= -p $$"
    );
    let mut command = world.dvs(&["run", "-i", "--nodes=2", "--place=spread", "sh", "-c", &script]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    read_until(child.stdout.as_mut().unwrap(), "there\n");
    world.kill_node("n2");
    child.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert_eq!(wait(child).out, "0\nsh\n");
    world.nothing_left();
}

#[test]
fn an_old_kernel_shows_its_own_node() {
    needs_containers!();
    let world = World::new();
    let script =
        format!("mkfifo wait; {DAEMON}; kill -0 $daemon && ps -p $daemon -o pid=; echo $?");
    let mut command = world.dvs(&["run", "--nodes=2", "--place=spread", "sh", "-c", &script]);
    command.env("DVS_WITHOUT", "whole-view");
    assert_eq!(crate::world::finish(command).good(), "1\n");
    world.nothing_left();
}

#[test]
fn build_tools_count_the_cpus_of_all_nodes_and_others_their_own() {
    needs_python!();
    let world = World::new();
    let own = std::thread::available_parallelism().unwrap().get();
    let script = "nproc; taskset -c $(taskset -pc $$ | sed 's/.*: //; s/[-,].*//') nproc
                  /usr/bin/python3 -c 'import os; print(len(os.sched_getaffinity(0)))'";
    let counted = |place| {
        let ran = world.run(&["--nodes=3", place, "sh", "-c", script]);
        ran.good().lines().map(|line| line.parse().unwrap()).collect::<Vec<usize>>()
    };
    let here = counted("--place=home");
    assert_eq!(here[1..], [1, here[0]]);
    for place in ["--place=load", "--place=spread"] {
        assert_eq!(counted(place), [here[0].max(3 * own), 1, here[0]]);
    }
    world.nothing_left();
}

#[test]
fn a_placeholder_gives_nothing_of_the_launcher_whose_memory_it_shares() {
    needs_python!();
    if !has_view() {
        return;
    }
    let world = World::new();
    std::fs::write(world.work().join("attack.py"), include_str!("placeholder_attack.py")).unwrap();
    let script = format!(
        "mkfifo wait; {DAEMON}; ps -p $daemon >/dev/null; exec 9<>/dev/udp/127.0.0.1/9
        /usr/bin/python3 attack.py $daemon"
    );
    let ran = world.run(&["--nodes=2", "--place=spread", "bash", "-c", &script]);
    assert_eq!(ran.good(), "held\n");
    world.nothing_left();
}

#[test]
fn nothing_is_left_of_a_home_that_dies_while_its_view_is_read_and_held_open() {
    needs_containers!();
    if !has_view() {
        return;
    }
    let world = World::new();
    let script = format!(
        "mkfifo wait; {DAEMON}; head -c 1 </proc/$daemon/comm
         sh -c 'echo >held; exec sleep 600' </proc/$daemon/stat &
         until [ -s held ]; do :; done; echo ' held'; while :; do ps -ef >/dev/null; done"
    );
    let mut command = world.dvs(&["run", "--nodes=2", "--place=spread", "sh", "-c", &script]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    read_until(child.stdout.as_mut().unwrap(), "s held\n");
    world.kill_node("n1");
    assert!([125, 137].contains(&wait(child).code));
    world.nothing_left();
}
