//! Moves and checkpoints at the guest's request, which must not change what it sees.

use super::copy_guests;
use crate::world::cluster::Cluster;
use crate::world::{Ran, eventually};
use std::fs;

/// How many moves succeeded, and the refusals.
#[derive(Debug, Default)]
struct Tally {
    moved: usize,
    refusals: Vec<String>,
}

/// Runs a script in the detached container `it`, and answers its requests with `perform`. Returns its output.
fn serve(
    cluster: &Cluster,
    options: &[&str],
    script: &str,
    perform: impl Fn(&str, &str) -> Ran,
) -> (String, Tally) {
    copy_guests(&cluster.0);
    let (work, mut tally) = (cluster.0.work(), Tally::default());
    let _ = fs::remove_file(work.join("status"));
    let script = format!(
        "{script} >/tmp/out 2>/tmp/err; code=$?; cp /tmp/out /tmp/err .; ln -s $code status; sleep 1000"
    );
    let run =
        ["run", "-d", "--name", "it", "--nodes", "3", "--place", "home", "--stop-timeout", "0"];
    cluster.good(&[&run, options, &["--", "bash", "-c", &script]].concat());
    let link = |name| fs::read_link(work.join(name)).ok().map(|it| it.display().to_string());
    loop {
        eventually("the guest asks for a move, or ends", || {
            link("request").or(link("status")).is_some()
        });
        let Some(request) = link("request") else { break };
        let (pid, to) = request.split_once(' ').unwrap();
        let ran = perform(pid, to);
        let refusal = if ran.code == 0 { String::new() } else { ran.err };
        fs::write(work.join("answer"), &refusal).unwrap();
        fs::remove_file(work.join("request")).unwrap();
        if refusal.is_empty() { tally.moved += 1 } else { tally.refusals.push(refusal) }
    }
    let [out, err] = ["out", "err"].map(|name| fs::read_to_string(work.join(name)).unwrap());
    assert_eq!(link("status").unwrap(), "0", "{err}{tally:?}");
    cluster.good(&["rm", "-f", "it"]);
    (out, tally)
}

/// The destination `checkpoint` saves and restores the container. Options can follow a node's name.
fn migrate(cluster: &Cluster, pid: &str, to: &str) -> Ran {
    if to != "checkpoint" {
        return cluster.0.output(&Vec::from_iter(
            ["migrate", "it", pid, "--to"].into_iter().chain(to.split(' ')),
        ));
    }
    let saved = cluster.0.output(&["checkpoint", "create", "it", "now"]);
    if saved.code == 0 {
        cluster.good(&["start", "--checkpoint", "now", "it"]);
        cluster.good(&["checkpoint", "rm", "now"]);
    }
    saved
}

fn check_trees(route: &str) {
    needs_python!();
    let cluster = Cluster::new("3");
    let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
    assert_eq!(
        serve(
            &cluster,
            &["--tmpfs", "/scratch:exec"],
            &format!("python3 whole.py {route}"),
            perform
        )
        .0,
        "ok\n"
    );
    cluster.end();
}

#[test]
fn a_tree_moves_with_what_it_shares() {
    check_trees("'n2 --tree' 'n1 --tree'");
}

#[test]
fn a_checkpoint_holds_what_a_tree_shares() {
    check_trees("checkpoint");
}

#[test]
fn state_moves_exactly_or_the_move_is_refused() {
    needs_python!();
    let cluster = Cluster::new("3");
    let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
    assert_eq!(serve(&cluster, &["--tmpfs", "/scratch"], "python3 exact.py", perform).0, "ok\n");
    cluster.end();
}

/// Compares the output of each seed with and without moves along `route`.
fn compare(seeds: std::ops::Range<usize>, route: &str) {
    const BATCH: usize = 20;
    let cluster = Cluster::new("3");
    let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
    for first in seeds.clone().step_by(BATCH) {
        let count = BATCH.min(seeds.end - first);
        let script = format!("python3 differential.py {first} {count}");
        let (plain, _) = serve(&cluster, &[], &script, perform);
        let (moved, tally) = serve(&cluster, &[], &format!("{script} {route}"), perform);
        println!("seeds from {first}: {tally:?}");
        assert_eq!(plain.lines().zip(moved.lines()).find(|(plain, moved)| plain != moved), None);
        assert_eq!([plain.lines().count(), moved.lines().count()], [120 * count; 2]);
        assert!(tally.moved > tally.refusals.len(), "{tally:?}");
    }
    cluster.end();
}

#[test]
fn random_programs_print_the_same_after_moves_and_checkpoints() {
    needs_python!();
    compare(0..5, "n2 n3 checkpoint");
}

/// Half of the seeds end their route at the origin, and half in a checkpoint.
#[test]
fn a_thousand_random_programs_with_returns() {
    needs_python!();
    compare(0..500, "n2 n1");
}

#[test]
fn a_thousand_random_programs_with_checkpoints() {
    needs_python!();
    compare(500..1000, "n2 checkpoint");
}
