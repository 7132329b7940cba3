//! Programs flood a node that takes nothing for a while: what must arrive does.

mod world;

use std::io::Write;
use std::time::Duration;
use world::cluster::Cluster;
use world::{read_until, serving_shims, wait};

/// How long the node is stopped; after 10 s it would be given up.
const STALL: Duration = Duration::from_secs(3);

/// Runs a function of `floods.py` at home, and stops the other node when that has said "up".
fn flood(function: &str) {
    let cluster = Cluster::new("2");
    std::fs::write(cluster.0.work().join("floods.py"), include_str!("floods.py")).unwrap();
    let run = [
        "run",
        "-i",
        "--nodes=2",
        "--place=spread",
        "/usr/bin/python3",
        "-u",
        "floods.py",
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
    flood("send_records");
}

#[test]
fn a_port_that_is_bound_meanwhile_is_reached() {
    needs_containers!();
    flood("bind_behind_datagrams");
}

#[test]
fn signals_go_on_when_there_is_room_again() {
    needs_containers!();
    flood("send_signals");
}
