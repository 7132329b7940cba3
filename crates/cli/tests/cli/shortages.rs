//! Descriptors and processes run out for a while: nothing is lost for it.

use crate::world::cluster::Cluster;
use crate::world::{eventually, read_until, serving_shims, wait};
use dvs_sys::process::prlimit;
use std::io::Write;
use std::net::TcpStream;
use std::process::Child;
use std::time::Duration;

/// Runs a Python script on the second of two nodes, until it has said "up".
fn start(cluster: &Cluster, options: &[&str], script: &str) -> Child {
    let run = ["run", "-i", "--name=it", "--nodes=2", "--place=spread"];
    let command = ["sh", "-c", r#"/usr/bin/python3 -uc "$0"; exit"#, script];
    let mut child = cluster.begin(&[&run, options, &command].concat());
    read_until(child.stdout.as_mut().unwrap(), "up\n");
    child
}

fn go_on(child: &mut Child) {
    child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
}

/// Does something while the home's shim may have so many descriptors.
fn with_limit<T>(cluster: &Cluster, limit: u64, work: impl FnOnce() -> T) -> T {
    let shim = serving_shims(&cluster.0.run_folder(), "n1")[0].cast_unsigned();
    let before = prlimit(shim, libc::RLIMIT_NOFILE, None).unwrap();
    prlimit(shim, libc::RLIMIT_NOFILE, Some((limit, before.1))).unwrap();
    let done = work();
    prlimit(shim, libc::RLIMIT_NOFILE, Some(before)).unwrap();
    done
}

/// All below it are in use, but `poll` takes no more entries than the limit.
const NONE_FREE: u64 = 8;
const A_WHILE: Duration = Duration::from_secs(1);

#[test]
fn a_command_waits_for_a_shim_that_has_no_descriptor() {
    needs_containers!();
    let cluster = Cluster::with_file_server("2");
    let mut running = start(&cluster, &[], "print('up'); input()");
    let exec = with_limit(&cluster, NONE_FREE, || {
        let exec = cluster.begin(&["exec", "it", "echo", "here"]);
        std::thread::sleep(A_WHILE);
        exec
    });
    assert_eq!(wait(exec).good(), "here\n");
    go_on(&mut running);
    wait(running).good();
    cluster.end();
}

#[test]
fn files_that_were_closed_are_there_afterwards() {
    needs_containers!();
    let cluster = Cluster::with_file_server("2");
    let script = "import contextlib, os, select
os.mkdir('/tmp/new'); os.chdir('/tmp/new'); made = 0
while not select.select([0], [], [], 0.001)[0]:
    with contextlib.suppress(OSError):
        with open(str(made), 'w') as file: file.write('x')
        made += 1
        if made == 100: print('up')
os.sync()
assert all(open(str(name)).read() == 'x' for name in range(made))";
    let mut running = start(&cluster, &[], script);
    // In `./test full` the shortage outlasts the server's timeout for recalls.
    let length =
        if std::env::var_os("DVS_TEST_FULL").is_some() { Duration::from_secs(35) } else { A_WHILE };
    with_limit(&cluster, NONE_FREE, || std::thread::sleep(length));
    go_on(&mut running);
    let ran = wait(running);
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
    cluster.end();
}

#[test]
fn idle_clients_of_a_published_port_leave_descriptors_for_commands() {
    needs_containers!();
    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/net/tun") {
        return println!("SKIPPED: /dev/net/tun: {error}");
    }
    // The file server caches descriptors up to half of its initial limit, so they fit into the lower one too.
    let cluster = Cluster::with_descriptor_limit("2", 800);
    let script = "import select, socket
server, clients = socket.create_server(('', 80), backlog=999), []
print('up')
while 0 not in select.select([0, server], [], [])[0]: clients.append(server.accept()[0]); clients[-1].send(b'.')";
    let mut running = start(&cluster, &["-p", "127.0.0.1::80"], script);
    let address = cluster.good(&["port", "it", "80"]);
    let is_served = |client: &TcpStream| client.peek(&mut [0]).is_ok_and(|length| length == 1);
    let clients = with_limit(&cluster, 600, || {
        let mut clients = Vec::new();
        while clients.last().is_none_or(is_served) {
            let client = TcpStream::connect(address.trim()).unwrap();
            client.set_read_timeout(Some(A_WHILE)).unwrap();
            clients.push(client);
        }
        cluster.good(&["exec", "it", "true"]);
        clients
    });
    eventually("who has waited is served", || clients.iter().all(is_served));
    go_on(&mut running);
    wait(running).good();
    cluster.end();
}

#[test]
fn a_group_is_killed_on_a_node_that_has_no_room_for_a_process() {
    needs_cgroups!();
    let cluster = Cluster::with_file_server("2");
    let script = r#"import os, subprocess, time
hog = '$| = 1; print $/; select $a, $a, $a, 0.001 while fork // 1; sleep 999'
for _ in range(2):
    group = subprocess.Popen(['/usr/bin/perl', '-e', hog], stdout=-1, preexec_fn=os.setpgrp)
    group.stdout.readline(); time.sleep(0.5); os.killpg(group.pid, 15); group.stdout.read(); group.wait()"#;
    // The sender stays at home: where it has a ghost, that sends for it.
    cluster.good(&["run", "--nodes=2", "--place=spread", "--pids=30", "python3", "-c", script]);
    cluster.end();
}

#[test]
fn a_unix_datagram_waits_for_a_descriptor() {
    needs_containers!();
    let cluster = Cluster::with_file_server("2");
    let script = r#"from socket import *; import subprocess, sys
it = socket(AF_UNIX, SOCK_DGRAM); it.bind('/tmp/it'); it.settimeout(30)
sender = "from socket import *; it = socket(AF_UNIX, SOCK_DGRAM); it.connect('/tmp/it'); print('up'); input(); it.send(b'x'); input()"
subprocess.Popen([sys.executable, '-uc', sender])
assert it.recv(1) == b'x'"#;
    let mut running = cluster.begin(&[
        "run",
        "-i",
        "--nodes=2",
        "--place=spread",
        "/usr/bin/python3",
        "-c",
        script,
    ]);
    read_until(running.stdout.as_mut().unwrap(), "up\n");
    with_limit(&cluster, NONE_FREE, || {
        go_on(&mut running);
        std::thread::sleep(A_WHILE);
    });
    go_on(&mut running);
    wait(running).good();
    cluster.end();
}
