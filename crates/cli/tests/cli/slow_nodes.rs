//! A node takes nothing for a while, but is not given up: nothing is lost, and nothing is guessed about it.

use crate::world::cluster::Cluster;
use crate::world::{read_until, serving_shims, wait};
use std::io::Write;
use std::time::Duration;

/// How long the node is stopped; after 15 s it would be given up.
const STALL: Duration = Duration::from_secs(6);

/// Runs a function of `slow_nodes.py` at home, and stops the other node when that has said "up".
fn stall(function: &str) {
    let cluster = Cluster::new("2");
    std::fs::write(cluster.0.work().join("slow_nodes.py"), include_str!("slow_nodes.py")).unwrap();
    let run = [
        "run",
        "-i",
        "--nodes=2",
        "--place=spread",
        "/usr/bin/python3",
        "-u",
        "slow_nodes.py",
        function,
    ];
    let mut running = cluster.begin(&run);
    read_until(running.stdout.as_mut().unwrap(), "up\n");
    let shim = serving_shims(&cluster.0.run_folder(), "n2")[0];
    dvs_sys::process::kill(shim, libc::SIGSTOP).unwrap();
    running.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    std::thread::sleep(STALL);
    dvs_sys::process::kill(shim, libc::SIGCONT).unwrap();
    wait(running).good();
    cluster.end();
}

#[test]
fn short_records_of_many_connections_all_arrive() {
    needs_containers!();
    stall("send_records");
}

#[test]
fn a_port_that_is_bound_meanwhile_is_reached() {
    needs_containers!();
    stall("bind_behind_datagrams");
}

#[test]
fn signals_go_on_when_there_is_room_again() {
    needs_containers!();
    stall("send_signals");
}

#[test]
fn a_killed_program_has_not_ended_while_it_runs() {
    needs_containers!();
    stall("kill_a_writer");
}

#[test]
fn its_running_programs_are_not_overwritten() {
    needs_containers!();
    stall("write_to_a_binary");
}

#[test]
fn who_floods_a_group_with_signals_is_held_up() {
    needs_containers!();
    stall("flood_a_group");
}
