//! Real programs, each moved repeatedly while it works.

use super::survives_moves;
use std::process::Command;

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
    let outside = std::thread::spawn(|| crate::world::finish(client));
    assert_eq!(guest.travel(&super::ROUTE, &[]).0.good(), "ok\n");
    assert_eq!(outside.join().unwrap().good(), "ok\n");
    cluster.end();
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
