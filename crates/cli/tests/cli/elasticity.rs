//! Running containers that grow and shrink.

use crate::cluster::hosts::{all_linked, needs_hosts};
use crate::world::cluster::Cluster;
use crate::world::net::{self, Net};
use crate::world::{REBUILD, World, eventually, finish, serving_shims, wait};
use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;

/// The programs that the tests run in containers.
const GUEST: &str = include_str!("elasticity.py");
/// Under `--place spread`: prints where another node's pids begin, and its ephemeral ports.
const PROBE: &str = "sh -c '(read pid rest < /proc/self/stat; read ports < /proc/sys/net/ipv4/ip_local_port_range; echo $((pid / 8192)) $ports); exit'; exit";

/// A cluster whose containers sample their load and their cluster often.
fn cluster(count: &str) -> Cluster {
    let cluster = Cluster(World::new());
    start_nodes(&cluster, &["--count", count]);
    cluster
}

fn start_nodes(cluster: &Cluster, options: &[&str]) {
    let mut command = cluster.0.dvs(&[&["node", "start"], options].concat());
    command.env("DVS_TEST_TICK_MS", "30");
    finish(command).good();
}

/// Starts the detached container `it`.
fn start(cluster: &Cluster, options: &[&str], script: &str) {
    cluster.good(&[&["run", "-d", "--name", "it"], options, &["sh", "-c", script]].concat());
}

fn nodes(cluster: &Cluster) -> String {
    let list = cluster.0.output(&["ls", "--json"]).json();
    let names = list[0]["nodes"].as_array().into_iter().flatten();
    names.filter_map(|name| name.as_str()).collect::<Vec<_>>().join(",")
}

fn await_nodes(cluster: &Cluster, wanted: &str) {
    eventually(&format!("the container is on {wanted}"), || nodes(cluster) == wanted);
}

fn resize(cluster: &Cluster, options: &[&str]) -> String {
    cluster.good(&[&["update"], options, &["it"]].concat());
    nodes(cluster)
}

fn shell(cluster: &Cluster, script: &str) -> String {
    cluster.good(&["exec", "it", "sh", "-c", script])
}

/// The nodes of the processes whose command contains a word.
fn nodes_of(cluster: &Cluster, word: &str) -> Vec<String> {
    let rows = cluster.0.output(&["ps", "it", "--json"]).json();
    let rows =
        rows.as_array().unwrap().iter().filter(|it| it["command"].to_string().contains(word));
    rows.map(|row| row["node"].as_str().unwrap().to_owned()).collect()
}

fn await_file(cluster: &Cluster, name: &str) {
    eventually(&format!("the file {name} exists"), || cluster.0.work().join(name).exists());
}

fn end(cluster: Cluster) {
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

/// Runs the client once on each node but the home, under `--place spread`. Returns their ranges of ephemeral ports.
fn run_clients(cluster: &Cluster, count: usize) -> BTreeSet<String> {
    let script = "python3 guest.py client; ".repeat(count) + "exit";
    shell(cluster, &script).lines().map(str::to_owned).collect()
}

fn start_servers(cluster: &Cluster, options: &[&str]) {
    fs::write(cluster.0.work().join("guest.py"), GUEST).unwrap();
    let run = ["run", "-d", "--name", "it", "--place", "spread"];
    cluster.good(&[&run, options, &["python3", "guest.py", "server"]].concat());
    await_file(cluster, "listening");
}

#[test]
fn a_container_on_all_nodes_takes_in_nodes_that_join_or_come_back() {
    needs_python!();
    let cluster = cluster("2");
    start_servers(&cluster, &[]);
    start_nodes(&cluster, &[]);
    await_nodes(&cluster, "n1,n2,n3");
    let ranges = run_clients(&cluster, 2);
    assert_eq!(ranges.len(), 2, "{ranges:?}");
    // One that it was created on, and one that joined.
    for (node, rest) in [("n2", "n1,n3"), ("n3", "n1,n2")] {
        cluster.good(&["node", "stop", "--force", node]);
        await_nodes(&cluster, rest);
        start_nodes(&cluster, &[]);
        await_nodes(&cluster, "n1,n2,n3");
        assert_eq!(run_clients(&cluster, 2), ranges);
    }
    end(cluster);
}

#[test]
fn shrinking_moves_processes_and_reports_no_loss() {
    needs_containers!();
    let cluster = cluster("3");
    let script = "for n in 1 2; do sh -c ': > ready$0; read word < /dev/null; while ! [ -e stop ]; do sleep 0.05; done; echo worker' $n & done; wait";
    let run = ["run", "--name", "it", "--place", "spread", "--stats=json", "sh", "-c", script];
    let command = cluster.begin(&run);
    ["ready1", "ready2"].into_iter().for_each(|name| await_file(&cluster, name));
    assert_eq!(resize(&cluster, &["--nodes", "1"]), "n1");
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    let ran = wait(command);
    assert_eq!((ran.code, ran.out.as_str()), (0, "worker\nworker\n"), "{ran:?}");
    // Standard error holds nothing but the statistics, which include the nodes that have left.
    let statistics: serde_json::Value = serde_json::from_str(&ran.err).expect(&ran.err);
    assert!(statistics["nodes"][2]["placed"].as_u64() > Some(0), "{statistics}");
    cluster.end();
}

#[test]
fn a_range_follows_the_load() {
    needs_containers!();
    let cluster = cluster("3");
    // More tasks than the high water mark of two nodes, none of which leaves the home.
    let tasks = 3 * std::thread::available_parallelism().unwrap().get();
    let work = "nice -n 19 sh -c 'while :; do :; done' & pids=\"$pids $!\"";
    // `kill` is an intercepted call, so the SIGCHLD of one task can fail the next one with EINTR; see docs/reference/differences.md.
    let kill = "for pid in $pids; do until kill $pid; do :; done; done";
    let script = format!(
        "for n in $(seq {tasks}); do {work}; done; until [ -e stop ]; do sleep 0.05; done; {kill}; sleep 600"
    );
    start(&cluster, &["--nodes", "1:2", "--place", "home"], &script);
    await_nodes(&cluster, "n1,n2");
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    await_nodes(&cluster, "n1");
    // The helper that copies from a stopped container has one node.
    cluster.good(&["stop", "-t", "0", "it"]);
    cluster.good(&["cp", "it:/etc/hostname", "copy"]);
    end(cluster);
}

#[test]
fn on_picks_the_nodes() {
    needs_containers!();
    let cluster = cluster("3");
    start(&cluster, &["--on", "n1,n3"], "sleep 600");
    assert_eq!(nodes(&cluster), "n1,n3");
    assert_eq!(resize(&cluster, &["--on", "n2,n1"]), "n1,n2");
    assert_eq!(cluster.inspect("it")["on"], serde_json::json!(["n2", "n1"]));
    cluster.complains(&["update", "--nodes", "3", "it"], &["2 are available", "--on"]);
    cluster.complains(&["update", "--on", "n2,n3", "it"], &["must include node n1"]);
    cluster.complains(&["run", "--on", "n1,n9", "true"], &["no node is called n9"]);
    assert_eq!(resize(&cluster, &["--on", ""]), "n1,n2,n3");
    end(cluster);
}

#[test]
fn what_cannot_grow_is_refused() {
    needs_containers!();
    let cluster = Cluster(World::new());
    cluster.complains(&["run", "--nodes", "1:2", "true"], &["persistent nodes", "dvs node start"]);
    let script = ": > ready; cat";
    let mut command = cluster.begin(&["run", "-i", "--name", "it", "-n", "2", "sh", "-c", script]);
    await_file(&cluster, "ready");
    cluster.complains(&["update", "--nodes", "1", "it"], &["temporary nodes"]);
    drop(command.stdin.take());
    wait(command).good();

    start_nodes(&cluster, &["--count", "2"]);
    start(&cluster, &["--nodes", "1"], "sleep 600");
    cluster.complains(&["update", "--nodes", "2", "it"], &["one-node mode", "--nodes 1:MAX"]);
    cluster.good(&["stop", "-t", "0", "it"]);
    cluster.good(&["update", "--nodes", "2", "it"]);
    cluster.good(&["start", "it"]);
    assert_eq!(nodes(&cluster), "n1,n2");
    cluster.complains(&["update", "--nodes", "3", "it"], &["2 are available", "dvs node start"]);
    cluster.good(&["pause", "it"]);
    cluster.complains(&["update", "--nodes", "1", "it"], &["paused", "dvs unpause it"]);
    end(cluster);
}

#[test]
fn a_drained_node_can_be_killed_and_is_taken_in_again() {
    needs_containers!();
    let cluster = cluster("2");
    let worker =
        "echo before > /tmp/log; : > ready; until [ -e stop ]; do :; done; echo after >> /tmp/log";
    let script = format!("nice -n 19 sh -c '{worker}'; cat /tmp/log");
    let command = cluster.begin(&["run", "--name", "it", "--place", "spread", "sh", "-c", &script]);
    await_file(&cluster, "ready");
    cluster.complains(&["node", "drain", "--migrate", "n1"], &["container it", "its home"]);
    cluster.good(&["node", "resume", "n1"]);
    cluster.good(&["node", "drain", "--migrate", "--wait", "n2"]);
    assert_eq!(nodes(&cluster), "n1");
    let mut places = nodes_of(&cluster, "until");
    places.dedup();
    assert_eq!(places, ["n1"]);
    cluster.0.kill_daemon_of("n2");
    cluster.good(&["node", "resume", "n2"]);
    await_nodes(&cluster, "n1,n2");
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    assert_eq!(wait(command).good(), "before\nafter\n");
    cluster.end();
}

#[test]
fn a_drain_names_what_cannot_move_and_leaves_it_running() {
    needs_python!();
    let cluster = cluster("2");
    fs::write(cluster.0.work().join("guest.py"), GUEST).unwrap();
    start(&cluster, &["--place", "spread"], "python3 guest.py pinned; sleep 600");
    await_file(&cluster, "ready");
    let told = ["container it cannot leave node n2", "(python3) cannot move"];
    cluster.complains(&["node", "drain", "--migrate", "--wait", "n2"], &told);
    cluster.good(&["node", "resume", "n2"]);
    cluster.complains(&["update", "--nodes", "1", "it"], &told);
    assert_eq!(nodes(&cluster), "n1,n2");
    assert!(nodes_of(&cluster, "pinned").contains(&"n2".to_owned()));
    end(cluster);
}

#[test]
fn a_pid_block_stays_reserved_while_a_process_of_it_lives() {
    needs_python!();
    let cluster = cluster("2");
    fs::write(cluster.0.work().join("guest.py"), GUEST).unwrap();
    start(&cluster, &["--place", "spread"], "python3 guest.py fork; sleep 600");
    await_file(&cluster, "ready");
    let first = shell(&cluster, PROBE);
    let rejoin = || {
        assert_eq!(resize(&cluster, &["--nodes", "1"]), "n1");
        assert_eq!(resize(&cluster, &["--nodes", "2"]), "n1,n2");
        shell(&cluster, PROBE)
    };
    assert_ne!(rejoin(), first);
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    await_file(&cluster, "reaped");
    assert_eq!(rejoin(), first);
    end(cluster);
}

#[test]
fn what_a_node_has_sent_stays_readable_after_it_leaves() {
    needs_python!();
    let cluster = cluster("2");
    fs::write(cluster.0.work().join("guest.py"), GUEST).unwrap();
    let run = ["run", "--name", "it", "--place", "spread", "python3", "guest.py", "receive"];
    let command = cluster.begin(&run);
    await_file(&cluster, "ready");
    assert_eq!(resize(&cluster, &["--nodes", "1"]), "n1");
    fs::write(cluster.0.work().join("stop"), "").unwrap();
    assert_eq!(wait(command).good(), "10000 10000\n");
    cluster.end();
}

#[test]
fn the_example_runs() {
    needs_python!();
    let world = World::new();
    let ran = crate::world::run_example("elasticity");
    assert!(ran.code == 0 && ran.out.ends_with("3 workers finished\n"), "{ran:?}");
    world.nothing_left();
}

/// Has a node join and leave. Each time it must get the same pids and ports, and its programs must run.
fn join_and_leave(rounds: usize) {
    let cluster = cluster("2");
    start(&cluster, &["--nodes", "1:2", "--place", "spread"], "exec sleep 600");
    let mut seen = BTreeSet::new();
    for _ in 0..rounds {
        assert_eq!(resize(&cluster, &["--nodes", "2"]), "n1,n2");
        seen.insert(shell(&cluster, PROBE));
        cluster.good(&["update", "--nodes", "1", "it"]);
    }
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert!(!seen.contains(&shell(&cluster, PROBE)), "the probe ran on the home: {seen:?}");
    end(cluster);
}

#[test]
fn a_node_that_leaves_gives_its_blocks_back() {
    needs_containers!();
    join_and_leave(2);
}

#[test]
fn a_hundred_rounds_of_joining_and_leaving_exhaust_nothing() {
    needs_containers!();
    join_and_leave(100);
}

mod claims {
    use super::*;

    #[test]
    fn builds_go_on_while_nodes_join_and_leave() {
        needs_containers!();
        let cluster = cluster("3");
        let run = ["run", "--name", "it", "--nodes", "2", "--place", "spread", "sh", "-c", REBUILD];
        let command = cluster.begin(&[&run[..], &["sh", "3"]].concat());
        for count in ["3", "1", "3"] {
            cluster.0.builds_on();
            cluster.good(&["update", "--nodes", count, "it"]);
        }
        cluster.0.finish_builds(command);
        cluster.end();
    }
}

mod cluster {
    use super::*;

    #[test]
    fn hosts_join_and_are_drained_from_any_host() {
        needs_hosts!();
        needs_python!();
        let world = World::new();
        let net = Net::new(&world, 3);
        let join = |host| {
            let token = net.output(1, &["node", "token"]).good().to_owned();
            net.output_of(host, &["node", "join", "--token-file", "-"], &token).good();
        };
        let await_nodes = |wanted: &[&str]| {
            let nodes = || net.output(1, &["ls", "--json"]).json()[0]["nodes"].clone();
            eventually("the container has its nodes", || nodes() == serde_json::json!(wanted));
        };
        net.output(1, &["node", "start", "--listen", &Net::address(1)]).good();
        fs::write(world.work().join("guest.py"), GUEST).unwrap();
        let script =
            ": > started; until [ -e go ]; do sleep 0.05; done; python3 guest.py fork; echo $?";
        let mut run = net
            .dvs(1, &["run", "--name", "it", "-n", "1:2", "--place", "spread", "sh", "-c", script]);
        let command = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        eventually("it runs", || world.work().join("started").exists());
        net.output(1, &["update", "--nodes", "all", "it"]).good();
        join(2);
        await_nodes(&["n1", "n2"]);
        // A program on the second host, which is then drained from the third.
        fs::write(world.work().join("go"), "").unwrap();
        eventually("the program runs", || world.work().join("ready").exists());
        join(3);
        await_nodes(&["n1", "n2", "n3"]);
        all_linked(&net, &[3], &["n1", "n2", "n3"]);
        net.output(3, &["node", "drain", "--migrate", "--wait", "n2"]).good();
        net.kill_all(2);
        net.output(2, &["node", "start"]).good();
        all_linked(&net, &[1, 2], &["n1", "n2", "n3"]);
        await_nodes(&["n1", "n3"]);
        net.output(2, &["node", "resume", "n2"]).good();
        await_nodes(&["n1", "n2", "n3"]);
        // A host that crashes and comes back. The program has returned to the home.
        net.kill_all(3);
        net.output(3, &["node", "start"]).good();
        eventually("it has a new part", || !serving_shims(&net.run_folder(3), "n3").is_empty());
        await_nodes(&["n1", "n2", "n3"]);
        fs::write(world.work().join("stop"), "").unwrap();
        let ran = wait(command);
        assert_eq!((ran.code, ran.out.as_str()), (0, "0\n"), "{ran:?}");
        assert!(ran.err.lines().count() == 1 && ran.err.contains("node n3 was lost"), "{ran:?}");
        net.end();
    }
}

mod smoke {
    use super::*;

    #[test]
    fn update_resizes_a_container_and_is_remembered() {
        needs_python!();
        let cluster = cluster("3");
        start_servers(&cluster, &["--nodes", "1:2"]);
        assert_eq!(nodes(&cluster), "n1");
        assert_eq!(resize(&cluster, &["--nodes", "3"]), "n1,n2,n3");
        assert_eq!(run_clients(&cluster, 2).len(), 2);
        shell(&cluster, "for n in 1 2; do sh -c \"echo $n > /tmp/$n\"; done");
        // The next daemons take the grown container over.
        ["n1", "n3"].into_iter().for_each(|node| cluster.0.kill_daemon_of(node));
        assert_eq!(resize(&cluster, &["--nodes", "1"]), "n1");
        assert_eq!(shell(&cluster, "cat /tmp/1 /tmp/2"), "1\n2\n");
        let serves = |node| !serving_shims(&cluster.0.run_folder(), node).is_empty();
        assert_eq!(["n1", "n2", "n3"].map(serves), [true, false, false]);
        assert_eq!(resize(&cluster, &["--nodes", "all", "--on", "n1,n3"]), "n1,n3");
        let events = cluster.good(&["events", "--since", "1h", "--until", "0s"]);
        assert_eq!([" grow ", " shrink "].map(|it| events.matches(it).count()), [1, 2], "{events}");
        cluster.good(&["restart", "-t", "0", "it"]);
        assert_eq!(nodes(&cluster), "n1,n3");
        end(cluster);
    }
}
