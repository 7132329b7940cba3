//! Programs that speak by the DVK: in a container, on two of its nodes, and on its host.

use crate::world::{World, eventually, finish};
use std::process::{Command, Stdio};

/// `cargo test` of the workspace builds the example of `dvs-dvk`; a copy of it is seen in containers.
fn counter(world: &World) -> bool {
    let own = std::env::current_exe().unwrap();
    let built = own.parent().unwrap().with_file_name("examples").join("counter");
    if !built.exists() {
        println!("SKIPPED: cargo build -p dvs-dvk --examples makes {}", built.display());
        return false;
    }
    std::fs::copy(built, world.work().join("counter")).unwrap();
    true
}

#[test]
fn programs_attach_again_when_their_daemon_was_killed() {
    needs_containers!();
    let world = World::new();
    if !counter(&world) {
        return;
    }
    world.output(&["node", "start"]).good();
    world.output(&["run", "-d", "--name", "counter", "--", "sleep", "1000"]).good();
    let script = format!(
        "cd {} && rm -f up; ./counter /dev/dvk serve >up & until [ -s up ]; do sleep 0.02; done
         ./counter /dev/dvk add 5; kill $!",
        world.work().display()
    );
    let count = || world.output(&["exec", "counter", "sh", "-c", &script]).good().to_owned();
    for _ in 0..3 {
        assert_eq!(count(), "5\n");
        world.kill_daemon();
    }
    assert_eq!(count(), "5\n");
    world.output(&["rm", "-f", "counter"]).good();
    world.output(&["node", "stop", "--all", "--force"]).good();
    world.nothing_left();
}

mod smoke {
    use super::*;

    #[test]
    fn programs_on_two_nodes_and_on_the_host_share_a_counter() {
        needs_containers!();
        let world = World::new();
        if !counter(&world) {
            return;
        }
        world.output(&["node", "start", "--count", "2"]).good();
        let serve = ["run", "-d", "--name", "counter", "--nodes", "2", "--place", "spread", "--"];
        let script = "./counter /dev/dvk serve & exec sleep 1000";
        world.output(&[&serve[..], &["sh", "-c", script]].concat()).good();
        eventually("the server is up", || world.output(&["logs", "counter"]).out.contains("ready"));
        // Each program of the shell is placed on the next node.
        let program = world.work().join("counter").display().to_string();
        let clients = format!("for i in 1 2 3 4; do {program} /dev/dvk add 50; done | tail -n 1");
        assert_eq!(world.output(&["exec", "counter", "sh", "-c", &clients]).good(), "200\n");
        let nodes = std::fs::read_dir(world.run_folder().join("nodes")).unwrap();
        let sockets = nodes.flatten().flat_map(|node| std::fs::read_dir(node.path())).flatten();
        let sockets: Vec<_> = sockets
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| {
                path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("dvk-"))
            })
            .collect();
        assert_eq!(sockets.len(), 2, "one of each node: {sockets:?}");
        for (socket, wanted) in sockets.iter().zip(["201\n", "202\n"]) {
            let mut client = Command::new(world.work().join("counter"));
            client.arg(socket).args(["add", "1"]).stdin(Stdio::null());
            assert_eq!(finish(client).good(), wanted);
        }
        world.output(&["rm", "-f", "counter"]).good();
        world.output(&["node", "stop", "--all", "--force"]).good();
        world.nothing_left();
    }
}
