//! Moves and checkpoints at the guest's request, which must not change what it sees.

use super::copy_guests;
use crate::world::World;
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

fn check_trees(options: &[&str], route: &str) {
    needs_python!();
    let cluster = Cluster::new("3");
    let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
    assert_eq!(serve(&cluster, options, &format!("python3 whole.py {route}"), perform).0, "ok\n");
    cluster.end();
}

#[test]
fn a_tree_moves_with_what_it_shares() {
    check_trees(&[], "'n2 --tree' 'n1 --tree'");
}

#[test]
fn a_checkpoint_holds_what_a_tree_shares() {
    check_trees(&["--tmpfs", "/scratch:exec"], "checkpoint");
}

#[test]
fn relative_timeouts_expire_under_repeated_moves_and_checkpoints() {
    needs_python!();
    let cluster = Cluster::new("3");
    let perform = |pid: &str, to: &str| {
        if to != "leave-running" {
            return migrate(&cluster, pid, to);
        }
        cluster.good(&["checkpoint", "create", "--leave-running", "it", "now"]);
        cluster.0.output(&["checkpoint", "rm", "now"])
    };
    for route in ["leave-running", "n2 n1", "checkpoint"] {
        let script = format!("python3 timeouts.py {route}");
        assert_eq!(serve(&cluster, &[], &script, perform).0, "ok\n");
    }
    cluster.end();
}

/// Moves a program that calls `stat` without a pause, so that the freezes find it at any instruction.
fn check_device_numbers(compiler: &str) {
    let cluster = Cluster::new("3");
    let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
    let script = format!(
        r#"{compiler} -pthread -o /tmp/devices devices.c && python3 -c "
import os, subprocess, common
for route in [['n2']] * 3 + [['n2', 'n1', 'n3', 'checkpoint', 'n2', 'n3']]:
    program = subprocess.Popen('/tmp/devices', stdout=subprocess.PIPE)
    program.stdout.readline()
    for node in route:
        common.move(node, program.pid)
    os.mkdir('stop')
    print(program.wait())
    os.rmdir('stop')""#
    );
    assert_eq!(serve(&cluster, &[], &script, perform).0, "0\n".repeat(4));
    cluster.end();
}

#[test]
fn the_device_number_stays_with_glibc() {
    needs_python!();
    check_device_numbers("cc -O2");
}

#[test]
fn the_device_number_stays_in_a_static_program_with_musl() {
    needs_python!();
    if !std::path::Path::new("/usr/bin/musl-gcc").exists() {
        println!("SKIPPED: musl-gcc is not installed");
        return;
    }
    check_device_numbers("musl-gcc -Os -static");
}

#[test]
fn passed_shared_memory_is_mapped_on_the_code_path_for_older_kernels() {
    needs_python!();
    let cluster = Cluster::without("direct-mmap", World::new());
    let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
    assert_eq!(serve(&cluster, &[], "python3 exact.py shared_memory", perform).0, "ok\n");
    cluster.end();
}

#[test]
fn a_published_udp_port_answers_right_after_a_move() {
    needs_python!();
    let cluster = Cluster::new("3");
    let script = "import os, socket\nport = socket.socket(2, 2)\nport.bind(('', 53))\nos.symlink(str(os.getpid()), 'pid')\n\
                  while True: port.sendto(*port.recvfrom(9))";
    let run = [
        "run",
        "-d",
        "--name",
        "it",
        "--nodes",
        "3",
        "--place",
        "home",
        "-p",
        "127.0.0.1:0:53/udp",
    ];
    cluster.good(&[&run[..], &["--", "python3", "-c", script]].concat());
    let link = cluster.0.work().join("pid");
    eventually("the guest has bound its port", || link.is_symlink());
    let (pid, client) =
        (fs::read_link(link).unwrap(), std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    client.connect(cluster.good(&["port", "it", "53/udp"]).trim()).unwrap();
    client.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    let echo = |data: &str| {
        let mut answer = [0; 2];
        client.send(data.as_bytes()).unwrap();
        client.recv(&mut answer).expect(data);
        assert_eq!(answer, data.as_bytes());
    };
    echo("go");
    for node in ["n2", "n3", "n1"] {
        migrate(&cluster, pid.to_str().unwrap(), node).good();
        echo(node);
    }
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

#[test]
fn a_process_stays_with_its_tmpfs_even_while_that_is_empty() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let run =
        ["run", "-d", "--name", "it", "--nodes", "3", "--place", "home", "--tmpfs", "/scratch"];
    let script = "echo $$ >pid; until [ -e stop ]; do sleep .02; done; cat /scratch/file";
    cluster.good(&[&run[..], &["--", "bash", "-c", script]].concat());
    let work = cluster.0.work();
    let pid = || fs::read_to_string(work.join("pid")).unwrap_or_default();
    eventually("the guest has started", || pid().ends_with('\n'));
    let refused = migrate(&cluster, pid().trim(), "n2 --tree");
    assert!(refused.code != 0 && refused.err.contains("tmpfs /scratch"), "{refused:?}");
    cluster.good(&["exec", "it", "--", "sh", "-c", "echo data >/scratch/file"]);
    fs::write(work.join("stop"), "").unwrap();
    assert_eq!([cluster.good(&["wait", "it"]), cluster.good(&["logs", "it"])], ["0\n", "data\n"]);
    cluster.good(&["rm", "it"]);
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

/// About one move in twenty stops the program inside `connect`.
#[test]
fn a_connect_in_progress_succeeds_after_a_move() {
    needs_python!();
    let cluster = Cluster::new("2");
    let script = "import socket
listener = socket.create_server(('127.0.0.1', 0)); print('up', flush=True)
while True:
    with socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
        client.send(b'x'); assert server.recv(1) == b'x'";
    cluster.good(&["run", "-d", "--name=it", "--place=home", "--", "python3", "-c", script]);
    eventually("it runs", || cluster.good(&["logs", "it"]) == "up\n");
    for to in ["n2", "n1"].repeat(40) {
        let moved = migrate(&cluster, "8192", to);
        assert_eq!(moved.code, 0, "{moved:?} {:?}", cluster.0.output(&["logs", "it"]));
    }
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

#[test]
fn random_programs_print_the_same_after_moves_and_checkpoints() {
    needs_python!();
    compare(0..5, "n2 n3 checkpoint");
    // This seed examines a deleted file after its checkpoint.
    compare(521..522, "n2 checkpoint");
}

mod long {
    use super::*;

    #[test]
    fn state_moves_exactly_or_the_move_is_refused() {
        needs_python!();
        let cluster = Cluster::new("3");
        let perform = |pid: &str, to: &str| migrate(&cluster, pid, to);
        assert_eq!(serve(&cluster, &[], "python3 exact.py", perform).0, "ok\n");
        cluster.end();
    }

    // Half of the seeds end their route at the origin, and half in a checkpoint.
    ten_parts!(a_thousand_random_programs_print_the_same, |part: usize| {
        needs_python!();
        compare(100 * part..100 * (part + 1), if part < 5 { "n2 n1" } else { "n2 checkpoint" });
    });
}
