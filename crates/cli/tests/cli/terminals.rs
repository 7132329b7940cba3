//! Commands on a terminal: job control inside, and a terminal that goes away.

use crate::world::cluster::Cluster;
use crate::world::{World, read_until, wait};
use dvs_sys::terminal;
use std::fs::File;
use std::io::Write;
use std::process::Child;

/// Starts a command whose program is a shell, and waits until that answers.
fn on_a_terminal(world: &World, words: &[&str]) -> (Child, File) {
    let (ours, theirs) = terminal::open_pair(terminal::PTMX.as_ref()).unwrap();
    let copy = || theirs.try_clone().unwrap();
    let child = world.dvs(words).stdin(copy()).stdout(copy()).stderr(copy()).spawn().unwrap();
    let mut ours = File::from(ours);
    ours.write_all(b"echo $((6 * 7))x\n").unwrap();
    read_until(&mut ours, "42x");
    (child, ours)
}

#[test]
fn a_program_ends_with_the_terminal_of_its_command() {
    needs_containers!();
    let world = World::new();
    for (script, signal) in [("exec sh", libc::SIGHUP), ("trap '' HUP; exec sh", libc::SIGKILL)] {
        let (child, terminal) = on_a_terminal(&world, &["run", "-it", "--", "sh", "-c", script]);
        drop(terminal);
        assert_eq!(wait(child).code, 128 + signal);
        world.nothing_left();
    }
}

#[test]
fn a_detached_container_outlives_the_terminals_of_attach_and_exec() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.good(&["run", "-dit", "--name", "box", "--", "sh"]);
    for (words, code) in [(&["attach", "box"][..], 0), (&["exec", "-it", "box", "sh"], 129)] {
        let (child, terminal) = on_a_terminal(&cluster.0, words);
        drop(terminal);
        assert_eq!(wait(child).code, code);
        assert_eq!(cluster.inspect("box")["state"], "running");
    }
    cluster.good(&["rm", "-f", "box"]);
    cluster.good(&["node", "stop", "--all"]);
    cluster.0.nothing_left();
}

#[test]
fn control_z_stops_the_job_inside() {
    needs_containers!();
    let world = World::new();
    let (child, mut terminal) = on_a_terminal(&world, &["run", "-it", "--", "sh"]);
    terminal.write_all(b"sh -c 'echo $((6 * 7))y; exec sleep 1000'\n").unwrap();
    read_until(&mut terminal, "42y");
    terminal.write_all(b"\x1a").unwrap();
    read_until(&mut terminal, "Stopped");
    terminal.write_all(b"exec sh -c 'exit 7'\n").unwrap();
    assert_eq!(wait(child).code, 7);
    world.nothing_left();
}
