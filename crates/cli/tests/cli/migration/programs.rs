//! Real programs, each moved repeatedly while it works.

use super::{Guest, survives_moves};
use crate::world::cluster::Cluster;
use crate::world::{eventually, wait};
use dvs_sys::process::kill;
use dvs_sys::task;
use std::process::{Command, Stdio};

fn moves(program: &str, options: &[&str], script: &str, migrate: &[&str]) {
    needs_containers!();
    let mut search = Command::new("sh");
    search.args(["-c", &format!("command -v {program}")]).envs(crate::world::without_toolchains());
    if !search.output().unwrap().status.success() {
        println!("SKIPPED: {program} is not installed");
        return;
    }
    survives_moves(options, script, migrate);
}

#[test]
fn an_asyncio_server_keeps_its_connections_and_takes_new_ones() {
    moves(
        "python3",
        &[],
        "python3 clients.py asyncio_server & python3 clients.py lines 8000 $!",
        &[],
    );
}

#[test]
fn node_keeps_its_connections_and_takes_new_ones() {
    moves("node", &[], "node server.js & python3 clients.py lines 8000 $!", &[]);
}

#[test]
fn a_threaded_jvm_program_moves() {
    moves("javac", &[], "java -XX:TieredStopAtLevel=1 -Xmx64m Threads.java; exit", &[]);
}

#[test]
fn xz_moves_in_a_pipeline() {
    let xz = "sh -c 'echo $$ >pid; exec xz -0 -T2'";
    moves(
        "xz",
        &[],
        &format!("python3 clients.py produce | {xz} | xz -d | python3 clients.py consume"),
        &[],
    );
}

#[test]
fn an_sqlite_import_keeps_its_locks() {
    moves("python3", &[], "python3 clients.py sqlite_import; exit", &[]);
}

#[test]
fn nginx_moves_with_its_workers() {
    let script = "/usr/sbin/nginx -e stderr -c $PWD/nginx.conf & python3 clients.py http 8000 $!";
    moves("/usr/sbin/nginx", &[], script, &["--tree"]);
}

#[test]
fn a_script_moves_with_its_jobs_from_all_nodes() {
    moves("bash", &["--place", "spread"], "bash jobs.sh; exit", &["--tree"]);
}

/// Stops a launcher, as an overloaded host would, while it holds a new program with this argument. Returns its pid.
fn stall_launcher(argument: &str) -> i32 {
    let has = |pid: u32, file, text: &str| {
        task::text(pid, file).is_ok_and(|it| String::from_utf8_lossy(&it).contains(text))
    };
    let status = |pid| task::TaskStatus::read(pid).ok();
    let mut launcher = 0;
    eventually("a program is placed", || {
        let all = std::fs::read_dir("/proc").unwrap().flatten();
        let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let parents = pids.filter(|pid| has(*pid, "cmdline", argument)).filter_map(status);
        launcher = parents.map(|it| it.parent).find(|it| has(*it, "comm", "launcher")).unwrap_or(0);
        launcher != 0
    });
    eventually("the launcher stops while it holds a program", || {
        kill(launcher.cast_signed(), libc::SIGSTOP).unwrap();
        eventually("it stops", || status(launcher).unwrap().state == b'T');
        let is_held = |pid| {
            has(pid, "cmdline", argument) && status(pid).is_some_and(|it| it.tracer == launcher)
        };
        task::descendants(vec![launcher]).any(is_held) || {
            kill(launcher.cast_signed(), libc::SIGCONT).unwrap();
            false
        }
    });
    launcher.cast_signed()
}

#[test]
fn a_tree_moves_while_one_of_its_programs_is_being_launched() {
    needs_containers!();
    let cluster = Cluster::new("3");
    let word = format!("word-{}", std::process::id());
    // The word is split here, so that only the command lines of echo contain it.
    let script = format!(
        "(echo $BASHPID >pid; until [ -e stop ]; do /bin/echo {} >/dev/null; done); echo ok",
        word.replace('-', "''-")
    );
    let guest = Guest::start(&cluster, &["--place", "spread"], &script);
    let launcher = stall_launcher(&word);
    let migration = cluster.begin(&["migrate", "it", &guest.pid, "--to", "n2", "--tree"]);
    std::thread::sleep(std::time::Duration::from_secs(1));
    kill(launcher, libc::SIGCONT).unwrap();
    wait(migration).good();
    assert_eq!(guest.row()["node"], "n2");
    assert_eq!(guest.finish().good(), "ok\n");
    cluster.end();
}

mod claims {
    use super::*;

    #[test]
    fn redis_serves_a_client_inside_and_one_at_a_published_port() {
        needs_containers!();
        if !std::path::Path::new("/usr/bin/redis-server").exists() {
            println!("SKIPPED: redis-server is not installed");
            return;
        }
        let cluster = crate::world::cluster::Cluster::new("3");
        let script = "redis-server --save '' --protected-mode no >/dev/null & python3 clients.py redis 6379 inside $!";
        let guest = super::Guest::start(
            &cluster,
            &["-p", "127.0.0.1:0:6379"],
            &format!("{script}; until [ -e outside ]; do sleep .02; done"),
        );
        let published = cluster.good(&["port", "it"]);
        let mut client = Command::new("python3");
        client
            .args(["clients.py", "redis", published.trim().rsplit(':').next().unwrap(), "outside"])
            .current_dir(cluster.0.work());
        let outside = client.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        assert_eq!(guest.travel(&crate::migration::ROUTE, &[]).0.good(), "ok\n");
        assert_eq!(wait(outside).good(), "ok\n");
        cluster.end();
    }
}
