//! `dvs node drain --migrate` with processes that were born on the node.

use super::Guest;
use crate::world::cluster::Cluster;

#[test]
fn children_orphans_and_ghosts_leave_a_drained_node() {
    needs_python!();
    let cluster = Cluster::new("3");
    let mut guest =
        Guest::start(&cluster, &["--place", "spread"], "python3 stranded.py | cat; exit");
    let node = guest.row()["node"].as_str().unwrap().to_owned();
    assert_ne!(node, "n1");
    cluster.good(&["node", "drain", "--migrate", "--wait", &node]);
    cluster.0.kill_node(&node);
    guest.await_progress();
    let ran = guest.finish();
    let mut lines: Vec<&str> = ran.good().lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["ok", "orphan"]);
    cluster.good(&["node", "start"]);
    cluster.good(&["node", "resume", &node]);
    cluster.end();
}

#[test]
fn a_process_that_cannot_leave_is_named_and_runs_on() {
    needs_python!();
    let cluster = Cluster::new("3");
    let mut guest =
        Guest::start(&cluster, &["--place", "spread"], "python3 refused.py netlink; exit");
    let ran = cluster.0.output(&["node", "drain", "--migrate", "--wait", "n2"]);
    let named = format!("process {} (python3) cannot move", guest.pid);
    assert!(ran.code != 0 && ran.err.contains(&named) && ran.err.contains("not Unix"), "{ran:?}");
    guest.await_progress();
    assert_eq!(guest.finish().good(), "ok\n");
    cluster.good(&["node", "resume", "n2"]);
    cluster.end();
}
