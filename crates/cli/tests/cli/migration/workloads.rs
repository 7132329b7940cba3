//! Real programs move in mid-work: as a tree, by a checkpoint and with their home. See `guests/workloads.sh`.

use crate::world::cluster::Cluster;
use crate::world::{eventually, finish};

/// `probe` is a shell command that succeeds if the workload's programs are installed.
fn moves(workload: &str, probe: &str) {
    needs_containers!();
    let mut search = std::process::Command::new("sh");
    if !search
        .args(["-c", probe])
        .envs(crate::world::without_toolchains())
        .output()
        .unwrap()
        .status
        .success()
    {
        return println!("SKIPPED: the workload {workload} needs: {probe}");
    }
    let (cluster, script) = (Cluster::new("3"), include_str!("guests/workloads.sh"));
    let options =
        ["run", "-d", "--name=it", "--nodes=3", "--place=home", "--no-balance", "-w=/tmp", "--"];
    let mut run =
        cluster.0.dvs(&[&options[..], &["bash", "-c", script, "workloads.sh", workload]].concat());
    // A shared working directory would keep the home in place.
    run.current_dir("/");
    finish(run).good();
    let logs = || cluster.0.output(&["logs", "it"]);
    let await_round = || {
        let before = logs().out.len();
        eventually("a round ends", || {
            assert_eq!(cluster.inspect("it")["state"], "running", "{:?}", logs());
            logs().out.len() > before
        });
    };
    await_round();
    let pid = cluster.good(&["exec", "it", "cat", "pid"]);
    let tree = |to| vec!["migrate", "it", pid.trim(), "--tree", "--to", to];
    let checkpoint = ["checkpoint", "create", "it", "now"].into();
    for command in [checkpoint, vec!["migrate", "it", "--to", "n2"], tree("n3"), tree("n1")] {
        let moved = cluster.0.output(&command);
        assert_eq!((moved.code, &*moved.err), (0, ""), "{command:?} failed; logs: {:?}", logs());
        println!("{}", moved.out);
        if command[0] == "checkpoint" {
            cluster.good(&["start", "--checkpoint", "now", "it"]);
            cluster.good(&["checkpoint", "rm", "now"]);
        }
        await_round();
    }
    // The container can end before this command does.
    cluster.0.output(&["exec", "it", "touch", "stop"]);
    assert_eq!(cluster.good(&["wait", "it"]), "0\n", "{:?}", logs());
    assert!(logs().good().ends_with("round\nok\n"));
    cluster.good(&["rm", "it"]);
    cluster.end();
}

#[test]
fn numpy_moves_in_mid_work() {
    moves("numpy", "python3 -c 'import numpy'");
}

#[test]
fn r_moves_in_mid_work() {
    moves("r", "command -v Rscript");
}

#[test]
fn ffmpeg_moves_in_mid_work() {
    moves("video", "command -v ffmpeg");
}

#[test]
fn php_fpm_moves_in_mid_work() {
    moves("php", "ls /usr/sbin/php-fpm* /usr/bin/cgi-fcgi");
}

#[test]
fn asyncio_moves_in_mid_work() {
    moves("asyncio", "command -v python3");
}

#[test]
fn tmux_moves_in_mid_work() {
    moves("terminal", "command -v tmux");
}

/// initdb needs many seconds of CPU time in the file server.
mod alone {
    use super::*;

    #[test]
    fn postgres_moves_under_pgbench() {
        moves("postgres", "[ $(id -u) = 0 ] && ls /usr/lib/postgresql/*/bin/pgbench");
    }
}
