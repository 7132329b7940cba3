//! What cannot move is refused with its reason, and runs on.

use super::Guest;
use crate::world::cluster::Cluster;

#[test]
fn unsupported_state_is_refused_with_a_reason_that_ps_shows() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let cases = [
        ("children", "add --tree"),
        ("pidfd", "pidfd"),
        ("process_file", "/status"),
        ("netlink", "not Unix, TCP or UDP"),
        ("shared_memory", "shares memory"),
        ("shared_socket", "another process shares"),
        ("seccomp", "seccomp filter"),
        ("locked_directory", "locked with flock"),
        ("only_bound", "only bound"),
        ("semaphores", "semaphores"),
        ("numa_node", "memory policy"),
    ];
    for (case, reason) in cases {
        let mut guest = Guest::start(&cluster, &[], &format!("python3 refused.py {case}; exit"));
        guest.migrate("n2", &[]).complains(125, &["cannot move to n2", reason]);
        let row = guest.row();
        assert!(row["node"] == "n1" && row["why"].as_str().unwrap().contains(reason), "{row}");
        guest.await_progress();
        assert_eq!(guest.finish().good(), "ok\n");
    }
    cluster.end();
}

#[test]
fn a_memory_policy_that_is_only_a_hint_is_not_refused() {
    needs_python!();
    super::survives_moves(&[], "python3 refused.py numa_local; exit", &[]);
}

#[test]
fn a_destination_without_memory_is_refused() {
    needs_cgroups!();
    let cluster = Cluster::new("3");
    let script = "PID=early python3 refused.py large >/dev/null & until [ -s early ]; do sleep .02; done; python3 refused.py large; wait";
    let mut guest = Guest::start(&cluster, &["-m", "300m"], script);
    let first = std::fs::read_to_string(cluster.0.work().join("early")).unwrap();
    cluster.good(&["migrate", "it", first.trim(), "--to", "n2"]);
    cluster.good(&["update", "-m", "170m", "it"]);
    guest.migrate("n2", &[]).complains(125, &["cannot move to n2", "MiB free"]);
    guest.await_progress();
    assert_eq!(guest.finish().good(), "ok\n");
    cluster.end();
}

#[test]
fn a_cpu_that_lacks_a_feature_is_listed_and_refused_unless_it_is_ignored() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let mut start = cluster.0.dvs(&["node", "start"]);
    start.env("DVS_WITHOUT", "sse2");
    crate::world::finish(start).good();
    let lacks = "the destination's CPU lacks sse2";
    let listed = cluster.0.output(&["node", "ls"]);
    assert!(
        listed.err.contains(&format!("processes cannot move from n1 to n2: {lacks}")),
        "{listed:?}"
    );
    let nodes = cluster.0.output(&["node", "ls", "--json"]).json();
    assert!(nodes[0]["cannot_migrate_to"]["n2"].as_str().unwrap().starts_with(lacks), "{nodes}");
    assert_eq!(nodes[1]["cannot_migrate_to"], serde_json::json!({}));

    let mut run =
        cluster.0.dvs(&["run", "-d", "--name=it", "--nodes=2", "-w=/tmp", "--", "sleep", "1000"]);
    run.current_dir("/");
    crate::world::finish(run).good();
    let pid = cluster.0.output(&["ps", "it", "--json"]).json()[0]["pid"].to_string();
    for subject in [&["migrate", "it", &pid][..], &["migrate", "it"]] {
        let started = cluster.inspect("it")["started"].clone();
        cluster.complains(&[subject, &["--to", "n2"]].concat(), &[lacks, "--ignore-cpu"]);
        assert_eq!(cluster.inspect("it")["started"], started);
        cluster.good(&[subject, &["--to", "n2", "--ignore-cpu"]].concat());
        assert_eq!(cluster.0.output(&["ps", "it", "--json"]).json()[0]["node"], "n2");
        cluster.good(&[subject, &["--to", "n1"]].concat());
    }
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

#[test]
fn unknown_processes_and_nodes_are_named() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let guest = Guest::start(&cluster, &[], "python3 refused.py plain; exit");
    cluster.complains(&["migrate", "it", "999", "--to", "n2"], &["no process 999", "dvs ps it"]);
    cluster.complains(&["migrate", "it", "600000", "--to", "n1"], &["no process 600000"]);
    cluster.complains(&["migrate", "it", "1", "--to", "n2"], &["pid 1"]);
    guest.migrate("n7", &[]).complains(125, &["no node n7", "n1, n2, n3"]);
    cluster.good(&["pause", "it"]);
    guest.migrate("n2", &[]).complains(125, &["paused", "dvs unpause it"]);
    cluster.good(&["unpause", "it"]);
    assert_eq!(guest.finish().good(), "ok\n");
    cluster.good(&["run", "-d", "--name", "one", "--nodes", "1", "--", "sleep", "1000"]);
    cluster.complains(&["migrate", "one", "2", "--to", "n2"], &["has one node", "--nodes"]);
    cluster.good(&["rm", "-f", "one"]);
    cluster.end();
}
