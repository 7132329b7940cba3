//! Container commands from another host than the home.

use super::signal;
use crate::cluster::hosts::{all_linked, needs_hosts};
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish, read_until, wait};
use dvs_sys::terminal::{self, WindowSize};
use std::fs::{self, File};
use std::io::Write;

#[test]
fn commands_reach_other_hosts_and_only_reading_ones_search() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    all_linked(&net, &[2], &["n1", "n2", "n3"]);
    net.ok(2, "network create back");
    net.ok(2, "run -d --name db -w /tmp --on n2,n3 --place home -p 8080:80 -- sh -c 'echo on n2; exec sleep 600'");
    for line in [
        "stop db",
        "kill db",
        "rm -f db",
        "restart db",
        "pause db",
        "rename db x",
        "cp /etc/hosts db:/x",
    ] {
        net.run(1, line).complains(125, &["NODE/db"]);
    }
    net.run(1, "logs n9/db").complains(125, &["n9", "dvs node ls"]);
    net.run(1, "rm -f n3/db").complains(125, &["db", "n3"]);
    net.run(1, "commit n2/db").complains(125, &["image"]);
    let migrate = format!("migrate n2/db {} --to n3", net.run(1, "ps --json db").json()[0]["pid"]);
    for (line, expected) in [
        ("logs db", "on n2"),
        ("inspect db", "running"),
        ("port db", "8080"),
        ("top db", "sleep 600"),
        ("ps --cluster", "n2/db"),
        ("stats --no-stream db", "n2/db"),
        ("pause n2/db", "n2/db"),
        ("ls --cluster", "paused"),
        ("unpause n2/db", "n2/db"),
        ("update --restart no n2/db", "n2/db"),
        ("network connect back n2/db", "db"),
        ("network disconnect back n2/db", "db"),
        ("checkpoint create --leave-running n2/db now", "now"),
        (&migrate, "to n3"),
        ("restart n2/db", "n2/db"),
        ("kill n2/db", "n2/db"),
        ("wait db", "137"),
        ("fs check db", "0 wrong"),
        ("snapshot create n2/db then", "then"),
        ("start n2/db", "n2/db"),
        ("events --cluster --since 1h --until 0s", "kill db (node=n2"),
    ] {
        let output = net.ok(1, line);
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(net.ok(1, "ls -aq"), "");

    net.ok(3, "run -d --name db -w /tmp --nodes 1 --hostname three -- sleep 600");
    net.run(1, "exec db true").complains(125, &["n2/db, n3/db"]);
    assert_eq!(
        ["db", "n3/db", "n2/db"].map(|name| net.ok(3, &format!("exec {name} hostname"))),
        ["three", "three", "db"]
    );
    let stats = net.ok(1, "stats --cluster --no-stream");
    assert!(stats.contains("n2/db") && stats.contains("n3/db"), "{stats}");
    let listed = net.run(3, "ls --cluster --json").json();
    assert_eq!(
        [&listed[0]["home"], &listed[0]["container"], &listed[1]["home"]],
        ["n2", "db", "n3"]
    );
    assert_eq!(
        net.run(3, "stop --json n2/db db").json()["stopped"],
        serde_json::json!(["n2/db", "db"])
    );
    net.ok(1, "rename n2/db old");
    net.ok(3, "node stop --all");
    let partial = net.run(1, "ls --cluster -aq");
    assert!(partial.out == "n2/old\n" && partial.err.contains("n3"), "{partial:?}");
    net.ok(1, "rm -v n2/old");
    assert_eq!(net.ok(2, "ls -aq"), "");
    net.end();
}

#[test]
fn streams_signals_and_terminals_cross_hosts() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.cluster();
    net.ok(2, "run -di --name db -w /tmp --nodes 1 -- cat");
    let data: Vec<u8> = (0..3_000_000).map(|index| (index % 251) as u8).collect();
    fs::write(world.work().join("data"), &data).unwrap();
    fs::write(world.work().join("variables"), "A=from a file\n").unwrap();
    net.ok(1, "cp data n2/db:/tmp/copy");
    net.ok(1, "cp db:/tmp/copy back");
    assert!(fs::read(world.work().join("back")).unwrap() == data);
    let with_data = |script| {
        let mut command = net.dvs(
            1,
            &["exec", "-i", "--env-file", "variables", "-e", "B", "db", "sh", "-c", script],
        );
        command.env("B", "x=y").stdin(File::open(world.work().join("data")).unwrap());
        command
    };
    finish(with_data("cmp - /tmp/copy")).good();
    let ran = finish(with_data("echo $A; echo $B >&2; exit 7"));
    assert_eq!((ran.code, &*ran.out, &*ran.err), (7, "from a file\n", "x=y\n"));
    for ending in [libc::SIGTERM, libc::SIGKILL] {
        let mut exec = with_data("echo up; exec sleep 600")
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        read_until(exec.stdout.as_mut().unwrap(), "up");
        signal(&exec, ending);
        assert_eq!(wait(exec).code, 128 + ending);
        eventually("the program ends with its command", || !net.ok(1, "ps db").contains("sleep"));
    }

    let (master, slave) = terminal::open_pair(terminal::PTMX.as_ref()).unwrap();
    let (mut master, before) = (File::from(master), terminal::attributes(&slave).unwrap());
    let resize = |rows| {
        terminal::set_window_size(&slave, WindowSize { rows, columns: 99, width: 0, height: 0 })
            .unwrap();
    };
    resize(31);
    let script = "stty size; until stty size | grep -q 45; do sleep 0.1; done; read a; echo got $a; exec cat";
    let mut exec = net.dvs(1, &["exec", "-it", "n2/db", "sh", "-c", script]);
    let exec =
        exec.stdin(slave.try_clone().unwrap()).stdout(slave.try_clone().unwrap()).spawn().unwrap();
    read_until(&mut master, "31 99");
    resize(45);
    signal(&exec, libc::SIGWINCH);
    master.write_all(b"typed\r").unwrap();
    read_until(&mut master, "got typed");
    master.write_all(b"\x03").unwrap();
    assert_eq!((wait(exec).code, terminal::attributes(&slave).unwrap()), (130, before));

    let mut logs = net.spawn(1, "logs -f db");
    let mut events = net.spawn(1, "events --cluster --since 1h");
    read_until(events.stdout.as_mut().unwrap(), "start db");
    for line in ["before\n", "after\n"] {
        let mut attach = net.dvs(1, &["attach", "n2/db"]);
        let mut attach = attach
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        attach.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        read_until(attach.stdout.as_mut().unwrap(), line);
        assert_eq!(read_until(logs.stdout.as_mut().unwrap(), line), line);
        signal(&attach, libc::SIGKILL);
        wait(attach);
        if line == "before\n" {
            net.ok(2, "node restart --all");
        }
    }
    net.ok(1, "stop n2/db");
    read_until(events.stdout.as_mut().unwrap(), "stop db");
    signal(&events, libc::SIGTERM);
    wait(events);
    wait(logs).good();
    net.end();
}
