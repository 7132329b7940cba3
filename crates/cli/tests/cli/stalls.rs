//! Daemons and commands that stand still and then go on, and what the host does meanwhile.

use crate::world::{World, eventually};
use dvs_sys::process::kill;
use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

/// Longer than a node of the same machine may be silent.
const STALL: Duration = Duration::from_secs(22);

/// Starts a script that says "up", and goes on at the end of its input.
fn start(world: &World, options: &[&str], script: &str) -> Child {
    let mut command = world.dvs(&[&["run", "-i"], options, &["--", "bash", "-c", script]].concat());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    crate::world::read_until(child.stdout.as_mut().unwrap(), "up\n");
    child
}

/// The daemons' pids, each with the number of its links.
fn daemons(world: &World) -> Vec<(i32, usize)> {
    let folders =
        dvs_store::folders::Folders { run: world.run_folder(), state: world.state_folder() };
    let (reached, _) = dvs_daemon::spawn::connect_folders(&folders.live_nodes());
    reached.iter().map(|(_, info)| (info.pid.cast_signed(), info.linked.len())).collect()
}

fn stall(pids: &[i32]) {
    pids.iter().for_each(|pid| kill(*pid, libc::SIGSTOP).unwrap());
    std::thread::sleep(STALL);
    pids.iter().for_each(|pid| kill(*pid, libc::SIGCONT).unwrap());
}

fn with_two_nodes(test: impl FnOnce(&World)) {
    let world = World::with_file_server();
    world.output(&["node", "start", "--count", "2"]).good();
    test(&world);
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn a_node_that_was_given_up_is_linked_again() {
    needs_containers!();
    with_two_nodes(|world| {
        stall(&[daemons(world)[1].0]);
        eventually("both are linked", || daemons(world).iter().map(|it| it.1).eq([1, 1]));
    });
}

#[test]
fn nodes_that_stand_still_together_keep_each_other() {
    needs_containers!();
    with_two_nodes(|world| {
        let running = start(world, &["--place", "spread"], "sh -c 'echo up; cat'; echo $?");
        let shims = ["n1", "n2"].map(|node| crate::world::serving_shims(&world.run_folder(), node));
        stall(&shims.concat());
        assert_eq!(crate::world::wait(running).good(), "0\n");
    });
}

#[test]
fn a_stopped_command_gets_its_programs_status() {
    needs_containers!();
    with_two_nodes(|world| {
        let running = start(world, &[], "echo up; until sleep 1; test -e go; do :; done; exit 4");
        kill(running.id().cast_signed(), libc::SIGSTOP).unwrap();
        fs::write(world.work().join("go"), "").unwrap();
        eventually("its shim is gone", || {
            crate::world::serving_shims(&world.run_folder(), "n1").is_empty()
        });
        kill(running.id().cast_signed(), libc::SIGCONT).unwrap();
        assert_eq!(crate::world::wait(running).code, 4);
    });
}

#[test]
fn programs_stay_in_a_directory_that_the_host_has_replaced() {
    needs_containers!();
    let world = World::with_file_server();
    let folder = world.work().join("above/d");
    let make = |text| fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join("f"), text));
    make("old").unwrap();
    let script = "cd above/d; : <f; echo up; read; cat f; :";
    let running = start(&world, &["--nodes", "2", "--place", "spread"], script);
    fs::rename(&folder, folder.with_file_name("e")).unwrap();
    make("new").unwrap();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(crate::world::wait(running).good(), "old");
    world.nothing_left();
}

#[test]
fn a_mapping_shows_what_the_host_writes() {
    needs_containers!();
    let world = World::with_file_server();
    fs::create_dir(world.work().join("d")).unwrap();
    fs::write(world.work().join("d/f"), "old").unwrap();
    let script = r#"python3 -uc 'import mmap, os, time
pages = mmap.mmap(os.open("d/f", os.O_RDWR), 3); pages[0]; print("up")
while pages[:] != b"new": time.sleep(0.01)'"#;
    let running = start(&world, &[], script);
    let mut file = fs::File::options().write(true).open(world.work().join("d/f")).unwrap();
    std::io::Write::write_all(&mut file, b"new").unwrap();
    crate::world::wait(running).good();
    world.nothing_left();
}
