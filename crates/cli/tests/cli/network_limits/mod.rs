//! A container's network under load, attack and faults, and over several hosts. The programs are the
//! scripts beside this file.

mod cluster;
mod outside;

use crate::world::cluster::Cluster;
use crate::world::{World, eventually, wait};
use std::io::{ErrorKind, Read};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Child, Command, Stdio};

const SPREAD: [&str; 5] = ["run", "--nodes", "3", "--place", "spread"];

/// A world with the scripts in its working folder; `None`, and a line that says why, if they cannot run.
fn with_scripts() -> Option<World> {
    let no_python = !std::path::Path::new("/usr/bin/python3").exists();
    if let Some(why) = crate::world::missing().or(no_python.then(|| "needs python3".into())) {
        println!("SKIPPED: {why}");
        return None;
    }
    let world = World::new();
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/network_limits"))
        .unwrap()
        .flatten()
    {
        std::fs::copy(entry.path(), world.work().join(entry.file_name())).unwrap();
    }
    Some(world)
}

fn spawn(mut command: Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn script(world: &World, words: &[&str]) -> Child {
    spawn(world.dvs(&[&SPREAD[..], &["--", "python3"], words].concat()))
}

/// The cases of sockets and of foreign software keep their servers apart from their clients by this.
#[test]
fn a_program_that_inherits_a_socket_stays_and_all_others_leave() {
    let Some(world) = with_scripts() else { return };
    let text = "readlink /proc/self/ns/net 9<>/dev/udp/127.0.0.1/9 & wait; for i in 1 2 3 4; do readlink /proc/self/ns/net; done";
    let ran = world.output(&[&SPREAD[..], &["--", "bash", "-c", text]].concat());
    let nodes: Vec<&str> = ran.good().lines().collect();
    assert!(nodes.len() == 5 && !nodes[1..].contains(&nodes[0]), "{nodes:?}");
    world.nothing_left();
}

#[test]
fn one_node_holds_ten_thousand_connections_to_another() {
    let Some(world) = with_scripts() else { return };
    if !Command::new("sh").args(["-c", "ulimit -n 10100"]).status().unwrap().success() {
        return println!("SKIPPED: needs 10,100 descriptors for a process (ulimit -Hn)");
    }
    wait(script(&world, &["many.py"])).good();
    world.nothing_left();
}

#[test]
fn each_of_sixteen_nodes_gets_more_ports_than_its_share() {
    let Some(world) = with_scripts() else { return };
    if !Command::new("sh").args(["-c", "ulimit -n 1400"]).status().unwrap().success() {
        return println!("SKIPPED: needs 1,400 descriptors for a process (ulimit -Hn)");
    }
    world.output(&["run", "--nodes", "16", "--place", "spread", "--", "python3", "wide.py"]).good();
    world.nothing_left();
}

#[test]
fn ephemeral_ports_run_out_as_in_linux_and_come_back() {
    let Some(world) = with_scripts() else { return };
    if !Command::new("sh").args(["-c", "ulimit -n 19000"]).status().unwrap().success() {
        return println!("SKIPPED: needs 19,000 descriptors for a process (ulimit -Hn)");
    }
    wait(script(&world, &["exhausted.py"])).good();
    world.nothing_left();
}

#[test]
fn nobody_waits_for_a_lost_node_at_a_listener_that_was_passed() {
    let Some(world) = with_scripts() else { return };
    for (role, said) in [("owner-dies", "EINVAL ok\n"), ("receiver-dies", "[b'x', b'x', b'x']\n")] {
        let words =
            ["run", "--nodes=2", "--place=spread", "/usr/bin/python3", "listeners.py", role];
        let child = spawn(world.dvs(&words));
        eventually("both have it", || std::fs::remove_file(world.work().join("ready")).is_ok());
        world.kill_node("n2");
        let ran = wait(child);
        assert_eq!((ran.code, ran.out.as_str()), (0, said), "{ran:?}");
    }
    world.nothing_left();
}

#[test]
fn a_listener_is_passed_a_bounded_number_of_times() {
    let Some(world) = with_scripts() else { return };
    let ran =
        world.run(&["--nodes=2", "--place=spread", "/usr/bin/python3", "listeners.py", "many"]);
    assert!(ran.out == "256\n" && ran.err.contains("run with --place home"), "{ran:?}");
    world.nothing_left();
}

#[test]
fn fragments_broadcast_and_multicast_reach_other_nodes() {
    let Some(world) = with_scripts() else { return };
    wait(script(&world, &["datagrams.py"])).good();
    world.nothing_left();
}

#[test]
fn a_socket_that_has_led_to_another_node_finds_its_own_again() {
    let Some(world) = with_scripts() else { return };
    wait(script(&world, &["again.py"])).good();
    world.nothing_left();
}

#[test]
fn a_hostile_guest_gets_nowhere() {
    let Some(world) = with_scripts() else { return };
    let both = |address: SocketAddr| {
        let listener = TcpListener::bind(address).ok()?;
        Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
    };
    let ipv4 = (0..100).find_map(|_| both(([127, 0, 0, 1], 0).into())).expect("a free port");
    let port = ipv4.1.local_addr().unwrap().port();
    // Where the host has that address.
    let ipv6 = both((Ipv6Addr::LOCALHOST, port).into());
    wait(script(&world, &["hostile.py", &port.to_string()])).good();
    for (datagrams, listener) in ipv6.into_iter().chain([ipv4]) {
        listener.set_nonblocking(true).unwrap();
        datagrams.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        assert_eq!(datagrams.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    world.nothing_left();
}

#[test]
fn a_flood_in_one_container_neither_reaches_nor_starves_another_on_the_same_nodes() {
    let Some(cluster) = with_scripts().map(Cluster) else { return };
    cluster.good(&["node", "start", "--count", "3"]);
    let flood = script(&cluster.0, &["twins.py", "flood"]);
    eventually("it floods", || cluster.0.work().join("flooding").exists());
    wait(script(&cluster.0, &["twins.py", "calm"])).good();
    wait(flood).good();
    cluster.good(&["node", "stop", "--all"]);
    cluster.0.nothing_left();
}

#[test]
fn a_slow_client_of_a_published_port_gets_all_of_its_answer() {
    let Some(world) = with_scripts() else { return };
    let server = "import socket\n\
                  s = socket.create_server(('', 80)); open('ready', 'w').close()\n\
                  s.accept()[0].sendall(bytes(3000000)); s.accept()";
    for place in ["home", "spread"] {
        let options = [
            "run",
            "--name",
            "web",
            "-p",
            "127.0.0.1::80",
            "--publish-everywhere",
            "--nodes",
            "2",
            "--place",
            place,
        ];
        let child =
            spawn(world.dvs(
                &[&options[..], &["--", "sh", "-c", "python3 -c \"$0\"; exit", server]].concat(),
            ));
        eventually("it listens", || std::fs::remove_file(world.work().join("ready")).is_ok());
        let address = world.output(&["port", "web", "80"]).good().trim().to_owned();
        let mut client = match TcpStream::connect(&address) {
            Ok(client) => client,
            Err(error) => panic!("{place}, {address}: {error}: {:?}", wait(child)),
        };
        client.set_read_timeout(Some(crate::world::LIMIT)).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut total = 0;
        eventually("the answer ends", || {
            let got = client.read(&mut [0; 1 << 15]).unwrap();
            total += got;
            got == 0
        });
        assert_eq!(total, 3_000_000, "{place}");
        TcpStream::connect(&address).unwrap();
        wait(child).good();
    }
    world.nothing_left();
}

#[test]
fn running_containers_join_and_leave_networks_and_a_restart_of_the_daemon_forgets_nothing() {
    let Some(cluster) = with_scripts().map(Cluster) else { return };
    let dvs = |words: &str| cluster.0.output(&words.split(' ').collect::<Vec<_>>());
    let work = cluster.0.work().display().to_string();
    let inside = |name: &str, program: &str| {
        cluster.good(&["exec", "-w", &work, name, "sh", "-c", &format!("{program}; exit")])
    };
    dvs("node start --count 2").good();
    for (name, nodes) in [("one", "1"), ("two", "2")] {
        let serve = format!("python3 greeter.py {name}; exit");
        cluster.good(&[
            "run", "-d", "--name", name, "--nodes", nodes, "--place", "spread", "--", "sh", "-c",
            &serve,
        ]);
        eventually("it listens", || cluster.good(&["logs", name]) == "ready\n");
    }
    dvs("network connect shop one").complains(125, &["dvs network create shop"]);
    dvs("network create host").complains(125, &["'host'", "another name"]);
    dvs("network create shop").good();
    assert_eq!(
        dvs("network ls --json").json(),
        serde_json::json!([{ "network": "shop", "containers": [] }])
    );
    dvs("network connect shop one").good();
    dvs("network connect --alias store shop two").good();
    dvs("network connect shop two").complains(125, &["two", "already"]);
    dvs("network rm shop").complains(125, &["dvs network disconnect shop"]);
    let ask = || [inside("one", "python3 ask.py store:80"), inside("two", "python3 ask.py one:80")];
    let said = ask();
    assert!(
        said[0].matches("two 10.78.").count() == 2 && said[1].matches("one 10.78.").count() == 2,
        "{said:?}"
    );
    cluster.0.kill_daemon();
    assert_eq!(ask(), said);
    // The net server still knows who has which port: this program is at home, the server is not.
    assert_eq!(
        cluster.good(&["exec", "-w", &work, "two", "python3", "ask.py", "localhost:80"]),
        "two 127.0.0.1\n".repeat(2)
    );
    dvs("network disconnect shop two").good();
    let two = said[1].split_whitespace().nth(1).unwrap();
    assert_eq!(inside("one", &format!("python3 ask.py {two}:80")), "EHOSTUNREACH\nECONNREFUSED\n");
    dvs("rm -f one two").good();
    dvs("network rm shop").good();
    dvs("network rm shop").complains(125, &["no network is called shop"]);
    dvs("node stop --all").good();
    cluster.0.nothing_left();
}

/// This keeps a CPU busy for a third of its time limit.
mod alone {
    use super::*;

    #[test]
    fn nodes_with_few_descriptors_serve_files_and_let_no_connection_wait() {
        let Some(world) = with_scripts() else { return };
        let mut words = vec!["short.py".to_owned()];
        match crate::world::host_address() {
            Some(ip) => {
                let listener = TcpListener::bind((ip, 0)).unwrap();
                words.extend([ip.to_string(), listener.local_addr().unwrap().port().to_string()]);
                std::thread::spawn(move || {
                    for client in listener.incoming().flatten() {
                        std::thread::spawn(move || std::io::copy(&mut &client, &mut &client));
                    }
                });
            }
            None => {
                println!(
                    "SKIPPED: the outside, since this machine has no address but its loopback's"
                );
            }
        }
        let run = ["run", "--nodes=2", "--place=spread", "/usr/bin/python3"];
        let mut limited = world.dvs_with_descriptor_limit(300, &run);
        limited.args(words);
        wait(spawn(limited)).good();
        world.nothing_left();
    }
}
