//! `--instances`, with the Linux guest.

use super::{nodes_of, write};
use crate::world::cluster::Cluster;
use crate::world::{World, eventually, wait};
use std::io::Write;

#[test]
fn instances_take_the_nodes_in_turn_and_all_get_a_stop_signal() {
    needs_containers!();
    let cluster = Cluster::new("3");
    write(
        &cluster.0,
        "rank",
        r#"trap 'echo "$DVS_RANK of $DVS_INSTANCES"; exit' TERM; : >"up.$DVS_RANK"; sleep 600 & wait"#,
    );
    for (place, nodes) in
        [("load", "n1 n1 n2 n3"), ("spread", "n1 n2 n2 n3"), ("home", "n1 n1 n1 n1")]
    {
        cluster.good(&[
            "run",
            "-d",
            "--name",
            "it",
            "--instances",
            "4",
            "--place",
            place,
            "--",
            "sh",
            "rank",
        ]);
        for rank in 0..4 {
            eventually("it is up", || {
                std::fs::remove_file(cluster.0.work().join(format!("up.{rank}"))).is_ok()
            });
        }
        // A fork that is still on its way to `sleep` has the same command.
        eventually("all sleep", || nodes_of(&cluster, "it", "sleep").len() == 4);
        assert_eq!(nodes_of(&cluster, "it", "sh rank").join(" "), nodes);
        cluster.good(&["stop", "it"]);
        let logs = cluster.good(&["logs", "it"]);
        let mut lines: Vec<&str> = logs.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["0 of 4", "1 of 4", "2 of 4", "3 of 4"]);
        cluster.good(&["rm", "it"]);
    }
    cluster.end();
}

#[test]
fn rank_0_reads_the_input_and_one_failure_ends_all() {
    needs_containers!();
    let cluster = Cluster::new("2");
    let mut child =
        cluster.begin(&["run", "--instances", "3", "--", "sh", "-c", r#"sed "s/^/$DVS_RANK: /""#]);
    child.stdin.take().unwrap().write_all(b"line\n").unwrap();
    assert_eq!(wait(child).good(), "0: line\n");
    let ran = cluster.0.run(&[
        "--instances",
        "3",
        "--",
        "sh",
        "-c",
        "[ $DVS_RANK != 1 ] || exit 7; exec sleep 600",
    ]);
    ran.complains(7, &["instance 1", "status 7"]);
    cluster.0.run(&["--instances", "3", "--", "none"]).complains(127, &["none: command not found"]);
    cluster.end();
}

#[test]
fn instances_start_in_an_image_without_libraries() {
    needs_containers!();
    let world = World::new();
    write(
        &world,
        "rank.c",
        "#include <stdio.h>\n#include <stdlib.h>\nint main(void) { puts(getenv(\"DVS_INSTANCES\")); }",
    );
    world.run(&["--", "sh", "-c", "mkdir image && cc -static -o image/rank rank.c"]).good();
    assert_eq!(
        world.run(&["--image", "image", "--nodes", "2", "--instances", "2", "--", "/rank"]).good(),
        "2\n2\n"
    );
    world.nothing_left();
}
