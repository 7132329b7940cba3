//! `--network dc`: one localhost over several nodes, separate from everybody else's.

use crate::world::cluster::Cluster;
use crate::world::{World, eventually, wait};
use std::fs;
use std::net::TcpListener;
use std::process::Stdio;

/// A server that tells its port in a file and answers every connection with a word.
const SERVER: &str = r"
import os, socket, sys
s = socket.create_server(('127.0.0.1', int(sys.argv[1])))
open('port.new', 'w').write(str(s.getsockname()[1])); os.rename('port.new', 'port')
while True:
    c, _ = s.accept(); c.sendall(sys.argv[2].encode()); c.close()
";

/// Asks it; prints what it says.
const CLIENT: &str = r"
import socket, sys
try: print(socket.create_connection(('127.0.0.1', int(sys.argv[1])), 20).recv(100).decode())
except OSError as e: print(e.strerror)
";

fn scripts(world: &World) {
    fs::write(world.work().join("server.py"), SERVER).unwrap();
    fs::write(world.work().join("client.py"), CLIENT).unwrap();
}

const SPREAD: [&str; 6] = ["--nodes", "3", "--place", "spread", "--network", "dc"];

#[test]
fn two_containers_do_not_see_each_other_nor_the_host() {
    needs_python!();
    let world = World::new();
    scripts(&world);
    let script = "python3 server.py 8000 $1 & until [ -e port ]; do sleep 0.02; done\n\
                  mv port ready-$1; until [ -e go-$1 ]; do sleep 0.02; done\n\
                  python3 client.py 8000; python3 client.py $2; kill %1; wait";
    // Something of the host's own that they must not reach.
    let host = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = host.local_addr().unwrap().port().to_string();
    let start = |name: &str| {
        let words = [&["run"][..], &SPREAD, &["--", "bash", "-c", script, "x", name, &port]];
        let mut command = world.dvs(&words.concat());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        eventually("the server is there", || world.work().join(format!("ready-{name}")).exists());
        child
    };
    let children = [("one", start("one")), ("two", start("two"))];
    for (name, _) in &children {
        fs::write(world.work().join(format!("go-{name}")), "").unwrap();
    }
    for (name, child) in children {
        let ran = wait(child);
        assert_eq!((ran.code, ran.out), (0, format!("{name}\nConnection refused\n")));
    }
    world.nothing_left();
}

#[test]
fn wrong_networks_are_refused_with_the_word() {
    let world = World::new();
    world.run(&["--network", "a/b", "--", "true"]).complains(125, &["--network", "'a/b'"]);
    let both = ["--network", "shop", "--network", "host", "--", "true"];
    world.run(&both).complains(125, &["--network", "host"]);
    let alias = ["--network-alias", "store", "--", "true"];
    world.run(&alias).complains(125, &["--network-alias", "--network NAME"]);
    world.nothing_left();
}

#[test]
fn a_connection_to_a_node_that_dies_ends() {
    needs_python!();
    let world = World::new();
    let server = "import socket, time\n\
                  s = socket.create_server(('127.0.0.1', 8000)); open('port', 'w').close()\n\
                  c, _ = s.accept(); time.sleep(1000)";
    fs::write(world.work().join("server.py"), server).unwrap();
    // With two nodes the server goes to n2; the shell itself is the client, on n1.
    let script = "python3 server.py & until [ -e port ]; do :; done\n\
                  exec 3<>/dev/tcp/127.0.0.1/8000; : >connected\n\
                  read -r -u 3 word || echo ended\n\
                  ( : <>/dev/tcp/127.0.0.1/8000 ) 2>/dev/null || echo refused\n\
                  wait; exit 3";
    let words = ["run", "--nodes", "2", "--place", "spread", "--network", "dc"];
    let mut command = world.dvs(&[&words[..], &["--", "bash", "-c", script]].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    eventually("they are connected", || world.work().join("connected").exists());
    world.kill_node("n2");
    let ran = wait(child);
    assert_eq!((ran.code, ran.out.as_str()), (3, "ended\nrefused\n"), "{ran:?}");
    world.nothing_left();
}

#[test]
fn the_outside_is_reached_by_connections_and_datagrams() {
    use std::io::{Read, Write};
    needs_python!();
    let Some(ip) = crate::world::host_address() else {
        println!("SKIPPED: this machine has no address but its loopback's");
        return;
    };
    let world = World::new();
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let closed = TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap().port();
    let datagrams = std::net::UdpSocket::bind((ip, 0)).unwrap();
    datagrams.set_read_timeout(Some(crate::world::LIMIT)).unwrap();
    let ports = (listener.local_addr().unwrap().port(), datagrams.local_addr().unwrap().port());
    let client = "import socket, sys, errno\n\
        host, tcp, udp, closed = sys.argv[1], *map(int, sys.argv[2:])\n\
        s = socket.create_connection((host, tcp), 30)\n\
        print(s.getpeername() == (host, tcp), s.getsockname()[0])\n\
        data = bytes(i % 251 for i in range(1000)) * 2000\n\
        s.sendall(data); s.shutdown(socket.SHUT_WR); back = b''\n\
        while (more := s.recv(65536)): back += more\n\
        print(back == data[::-1])\n\
        n = socket.socket(); n.setblocking(False)\n\
        print(errno.errorcode[n.connect_ex((host, closed))])\n\
        try: socket.create_connection((host, closed), 30)\n\
        except OSError as e: print(e.strerror)\n\
        u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.settimeout(30)\n\
        for size in (0, 5, 1400, 9000): u.sendto(b'x' * size, (host, udp)); d, a = u.recvfrom(65536); print(len(d), a == (host, udp))\n\
        c = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); c.settimeout(30); c.connect((host, closed))\n\
        try: c.send(b'x'); c.recv(1)\n\
        except OSError as e: print(e.strerror)\n";
    fs::write(world.work().join("client.py"), client).unwrap();
    let server = std::thread::spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        let mut heard = Vec::new();
        stream.read_to_end(&mut heard).unwrap();
        heard.reverse();
        stream.write_all(&heard).unwrap();
        drop(stream);
        let mut buffer = [0; 65_536];
        for _ in 0..4 {
            let (length, from) = datagrams.recv_from(&mut buffer).unwrap();
            datagrams.send_to(&buffer[..length], from).unwrap();
        }
    });
    let (host, numbers) = (ip.to_string(), [ports.0, ports.1, closed].map(|p| p.to_string()));
    let program = ["--", "bash", "-c", "python3 client.py $@; exit $?", "x", &host];
    let arguments = numbers.each_ref().map(String::as_str);
    let ran = world.run(&[&SPREAD[..], &program, &arguments].concat());
    let expected = "True 10.77.0.1\nTrue\nEINPROGRESS\nConnection refused\n0 True\n5 True\n\
                    1400 True\n9000 True\nConnection refused\n";
    assert_eq!((ran.code, ran.out.as_str()), (0, expected), "{ran:?}");
    server.join().unwrap();
    world.nothing_left();
}

/// A server that prints who connects and answers with a word; prints its word when it listens.
const GREETER: &str = r"
import socket, sys
s = socket.socket(); s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
s.bind(('0.0.0.0', 80)); s.listen(); open('ready-' + sys.argv[1], 'w').close()
while True:
    c, a = s.accept(); question = c.recv(100)
    if question == b'quit': break
    c.sendall(f'{sys.argv[1]} {a[0]} {a[1]} {question.decode()}'.encode()); c.close()
";

/// Where a container's port is published.
fn published(world: &World, container: &str, port: &str) -> std::net::SocketAddr {
    let ran = world.output(&["port", container, port]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let mut address: std::net::SocketAddr = ran.out.trim().parse().unwrap();
    if address.ip().is_unspecified() {
        address.set_ip([127, 0, 0, 1].into());
    }
    address
}

/// Asks a server; its answer, and the port that the question came from.
fn asked(address: std::net::SocketAddr, question: &str) -> (String, u16) {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(crate::world::LIMIT)).unwrap();
    // Where nobody answers, the reset may come before the question is written.
    let _ = stream.write_all(question.as_bytes());
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    (answer, stream.local_addr().unwrap().port())
}

#[test]
fn published_ports_lead_to_servers_on_every_node_and_show_their_clients() {
    needs_python!();
    let Some(ip) = crate::world::host_address() else {
        println!("SKIPPED: this machine has no address but its loopback's");
        return;
    };
    let world = World::new();
    fs::write(world.work().join("server.py"), GREETER).unwrap();
    let script = "for i in 1 2; do python3 server.py $i & done; wait";
    let (host, free) = (format!("{ip}::80"), "0:80");
    let words = [&["run", "--name", "web", "-p", &host, "-p", free], &SPREAD[..4]].concat();
    let mut command = world.dvs(&[&words[..], &["--", "bash", "-c", script]].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    eventually("both servers listen", || {
        (1..=2).all(|number| world.work().join(format!("ready-{number}")).exists())
    });
    let ports = world.output(&["port", "web", "--json"]).json();
    assert_eq!(ports.as_array().map(Vec::len), Some(2), "{ports}");
    let listed = world.output(&["ls"]).out;
    assert!(listed.contains("->80/tcp"), "{listed}");
    let address = std::net::SocketAddr::new(ip, ports[0]["host_port"].as_u64().unwrap() as u16);
    let mut answered = std::collections::BTreeSet::new();
    for _ in 0..4 {
        let (answer, port) = asked(address, "hello");
        let words: Vec<&str> = answer.split(' ').collect();
        assert_eq!(words[1..], [&ip.to_string(), &port.to_string(), "hello"], "{answer}");
        answered.insert(words[0].to_owned());
    }
    assert_eq!(answered.len(), 2, "each node gets its turn: {answered:?}");
    // A client on this host's loopback is no localhost of the container.
    let local = (std::net::Ipv4Addr::LOCALHOST, ports[1]["host_port"].as_u64().unwrap() as u16);
    let (answer, _) = asked(local.into(), "hello");
    assert!(answer.contains(" 10.77.0.254 "), "{answer}");
    for _ in 0..2 {
        asked(address, "quit");
    }
    let ran = wait(child);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(std::net::TcpStream::connect(address).is_err(), "the port is free again");
    world.nothing_left();
}

#[test]
fn published_ports_outlive_a_node() {
    needs_python!();
    let world = World::new();
    fs::write(world.work().join("server.py"), GREETER).unwrap();
    let script = "for i in 1 2 3 4; do python3 server.py $i & done; wait";
    let words =
        ["run", "--name", "web", "-p", "127.0.0.1::80", "--nodes", "3", "--place", "spread"];
    let mut command = world.dvs(&[&words[..], &["--", "bash", "-c", script]].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    eventually("all servers listen", || {
        (1..=4).all(|number| world.work().join(format!("ready-{number}")).exists())
    });
    let address = published(&world, "web", "80");
    let placed = world.output(&["ps", "web"]).out;
    assert!(placed.contains(" n2 ") && placed.contains(" n3 "), "{placed}");
    let nodes = world.output(&["node", "ls", "--json"]).json();
    let daemon = nodes.as_array().unwrap().iter().find(|node| node["node"] == "n2");
    let pid = daemon.and_then(|node| node["pid"].as_i64()).expect("the daemon's pid");
    assert!(asked(address, "hello").0.ends_with(" hello"));
    dvs_sys::process::kill(pid.try_into().unwrap(), libc::SIGKILL).unwrap();
    // Also who comes while nobody knows of it yet.
    for _ in 0..6 {
        assert!(asked(address, "hello").0.ends_with(" hello"));
    }
    world.output(&["rm", "-f", "web"]);
    wait(child);
    world.nothing_left();
}

#[test]
fn published_ports_outlive_their_daemon() {
    needs_python!();
    let world = World::new();
    fs::write(world.work().join("server.py"), GREETER).unwrap();
    world.output(&["node", "start"]).good();
    let words = ["run", "-d", "--name", "web", "--network", "dc", "-p", "127.0.0.1::80"];
    world.output(&[&words[..], &["--", "python3", "server.py", "1"]].concat()).good();
    eventually("the server listens", || world.work().join("ready-1").exists());
    let address = published(&world, "web", "80");
    for _ in 0..3 {
        assert!(asked(address, "hello").0.ends_with(" hello"));
        // Who comes while there is no daemon waits for the next one.
        let old = world.daemon().unwrap();
        dvs_sys::process::kill(old, libc::SIGKILL).unwrap();
        assert!(asked(address, "between").0.ends_with(" between"));
        eventually("another daemon serves", || world.daemon().is_some_and(|pid| pid != old));
        assert_eq!(published(&world, "web", "80"), address);
    }
    asked(address, "quit");
    assert_eq!(world.output(&["wait", "web"]).good(), "0\n");
    world.output(&["rm", "web"]).good();
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn published_datagrams_come_back_to_who_asked() {
    needs_python!();
    let world = World::new();
    let server = "import socket\n\
                  s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('0.0.0.0', 53))\n\
                  open('ready', 'w').close()\n\
                  while True:\n\
                  \x20   d, a = s.recvfrom(65536)\n\
                  \x20   if d == b'quit': break\n\
                  \x20   s.sendto(d[::-1], a)";
    fs::write(world.work().join("server.py"), server).unwrap();
    // On the home's own node, and on another.
    for place in ["home", "spread"] {
        let script = "python3 server.py & wait";
        let words = ["run", "--name", "dns", "-p", "127.0.0.1::53/udp", "--nodes", "2"];
        let words = [&words[..], &["--place", place, "--", "bash", "-c", script]].concat();
        let mut command = world.dvs(&words);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        eventually("the server is there", || world.work().join("ready").exists());
        let address = published(&world, "dns", "53/udp");
        let clients: Vec<std::net::UdpSocket> =
            (0..2).map(|_| std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let mut buffer = [0; 65_536];
        for (client, question) in clients.iter().zip([&b"abc"[..], &[7; 9000]]) {
            client.set_read_timeout(Some(crate::world::LIMIT)).unwrap();
            client.send_to(question, address).unwrap();
            let (length, from) = client.recv_from(&mut buffer).unwrap();
            let back: Vec<u8> = buffer[..length].iter().rev().copied().collect();
            assert!(back == question && from == address, "{place}: {length} bytes from {from}");
        }
        clients[0].send_to(b"quit", address).unwrap();
        let ran = wait(child);
        assert_eq!(ran.code, 0, "{ran:?}");
        fs::remove_file(world.work().join("ready")).unwrap();
    }
    world.nothing_left();
}

#[test]
fn published_datagrams_find_the_node_that_reads_a_passed_socket() {
    needs_python!();
    let world = World::new();
    let server = r"
import os, socket, subprocess, sys
if sys.argv[1:]:
    line = socket.socket(fileno=0)
    it = socket.socket(fileno=socket.recv_fds(line, 1, 1)[1][0])
    while line.send(b'.') and line.recv(1):
        it.sendto(os.readlink('/proc/self/ns/pid').encode(), it.recvfrom(9)[1])
    sys.exit()
it = socket.socket(type=socket.SOCK_DGRAM); it.bind(('0.0.0.0', 53))
pairs = [socket.socketpair() for _ in range(3)]
for ours, theirs in pairs:
    subprocess.Popen([sys.executable, 'server.py', 'worker'], stdin=theirs)
    socket.send_fds(ours, [b'.'], [it.fileno()]); ours.recv(1)
open('ready', 'w').close()
for ours, _ in pairs * 3:
    ours.send(b'.'); ours.recv(1)
it.recv(9)
";
    fs::write(world.work().join("server.py"), server).unwrap();
    let words = ["run", "--name", "dns", "-p", "127.0.0.1::53/udp"];
    let mut command = world.dvs(&[&words[..], &SPREAD, &["--", "python3", "server.py"]].concat());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the server is there", || world.work().join("ready").exists());
    let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(published(&world, "dns", "53/udp")).unwrap();
    client.set_read_timeout(Some(crate::world::LIMIT)).unwrap();
    let answer = |_| {
        let mut buffer = [0; 99];
        client.send(b"who").unwrap();
        let length = client.recv(&mut buffer).unwrap();
        buffer[..length].to_vec()
    };
    let nodes: std::collections::BTreeSet<_> = (0..9).map(answer).collect();
    assert!(nodes.len() > 1, "all readers are on one node");
    client.send(b"quit").unwrap();
    let ran = wait(child);
    assert_eq!(ran.code, 0, "{ran:?}");
    world.nothing_left();
}

#[test]
fn a_taken_port_is_said_and_nobody_behind_one_is_a_reset() {
    needs_containers!();
    let world = World::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let publish = format!("127.0.0.1:{port}:80");
    let ran = world.run(&["-p", &publish, "--", "true"]);
    assert_eq!(ran.code, 125, "{ran:?}");
    let expected = format!("port {port}/tcp of 127.0.0.1 of this host is taken");
    assert!(ran.err.contains(&expected), "{ran:?}");
    let ran = world.run(&["--network", "none", "-p", "80", "--", "true"]);
    assert!(ran.code == 125 && ran.err.contains("--network none"), "{ran:?}");
    let script = ": >ready; until [ -e go ]; do sleep 0.02; done";
    let words = ["run", "--name", "web", "-p", "127.0.0.1::80", "--", "bash", "-c", script];
    let child = world.dvs(&words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("it runs", || world.work().join("ready").exists());
    assert_eq!(asked(published(&world, "web", "80"), "hello").0, "");
    fs::write(world.work().join("go"), "").unwrap();
    assert_eq!(wait(child).code, 0);
    world.nothing_left();
}

/// Answers questions for addresses with one, and all others with nothing, until it is told to stop.
fn resolver(socket: &std::net::UdpSocket) {
    let mut buffer = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut buffer) {
        let question = &buffer[..length];
        if question == b"stop" {
            return;
        }
        // Header, name, type and class; what follows is an option of the asker.
        let name = question[12..].iter().position(|byte| *byte == 0).unwrap();
        let mut answer = question[..12 + name + 5].to_vec();
        let wanted = answer[answer.len() - 3] == 1;
        answer[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, u8::from(wanted), 0, 0, 0, 0]);
        if wanted {
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 5]);
        }
        socket.send_to(&answer, from).unwrap();
    }
}

#[test]
fn names_are_resolved_by_a_server_on_the_hosts_loopback() {
    needs_containers!();
    if dvs_sys::process::effective_ids().0 != 0 {
        println!("SKIPPED: needs root for a port below 1024 and another resolv.conf");
        return;
    }
    let world = World::new();
    let socket = std::net::UdpSocket::bind("127.77.0.53:0").unwrap();
    let Ok(server) = std::net::UdpSocket::bind("127.77.0.53:53") else {
        println!("SKIPPED: the port of name servers is taken");
        return;
    };
    let address = server.local_addr().unwrap();
    let thread = std::thread::spawn(move || resolver(&server));
    fs::write(world.work().join("resolv"), "nameserver 127.77.0.53\n").unwrap();
    // Before anything of ours begins: the daemon must see the other file, too.
    let mut command = std::process::Command::new("unshare");
    let ours = world.dvs(&[&["run", "--hostname", "box"], &SPREAD[..], &["--"]].concat());
    let mount = "mount --bind resolv /etc/resolv.conf; exec \"$@\"";
    command.args(["-m", "sh", "-c", mount, "x"]).arg(ours.get_program()).args(ours.get_args());
    let script = "grep -c nameserver /etc/resolv.conf; getent ahostsv4 there.example | head -1; \
                  getent ahostsv4 there.example. >/dev/null; echo $?";
    command.args(["bash", "-c", script]).current_dir(world.work());
    command.envs(ours.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let ran = crate::world::finish(command);
    socket.send_to(b"stop", address).unwrap();
    thread.join().unwrap();
    let words: Vec<&str> = ran.out.split_whitespace().collect();
    assert_eq!(words, ["1", "192.0.2.5", "STREAM", "there.example", "0"], "{ran:?}");
    world.nothing_left();
}

#[test]
fn an_echo_request_reaches_the_outside() {
    needs_python!();
    let (Some(ip), root) = (crate::world::host_address(), dvs_sys::process::effective_ids().0 == 0)
    else {
        println!("SKIPPED: this machine has no address but its loopback's");
        return;
    };
    if !root {
        println!("SKIPPED: where an ordinary user may ask is for the host to say");
        return;
    }
    let world = World::new();
    let ping = "import socket, sys\n\
                s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP); s.settimeout(30)\n\
                s.connect((sys.argv[1], 0)); s.send(b'\\x08\\0\\0\\0\\0\\0\\0\\x07' + b'hello' * 20)\n\
                r = s.recv(200); print(r[0], r[6:8] == b'\\0\\x07', r[8:] == b'hello' * 20)";
    fs::write(world.work().join("ping.py"), ping).unwrap();
    let ran = world.run(&[&SPREAD[..], &["--", "python3", "ping.py", &ip.to_string()]].concat());
    assert_eq!(ran.good(), "0 True True\n");
    world.nothing_left();
}

/// Runs a command as on a kernel without nf_tables: nobody can open NETLINK_NETFILTER.
const WITHOUT_FILTERS: &str = r"
import ctypes, os, struct, sys
steps = [(0x20, 0, 0, 0), (0x15, 0, 5, 41), (0x20, 0, 0, 16), (0x15, 0, 3, 16), (0x20, 0, 0, 32),
         (0x15, 0, 1, 12), (0x06, 0, 0, 0x50000 | 93), (0x06, 0, 0, 0x7fff0000)]
code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *step) for step in steps))
program = struct.pack('HxxxxxxQ', len(steps), ctypes.addressof(code))
libc = ctypes.CDLL(None, use_errno=True)
assert libc.prctl(38, 1, 0, 0, 0) == 0 and libc.prctl(22, 2, program) == 0
os.execvp(sys.argv[1], sys.argv[1:])
";

#[test]
fn programs_run_where_there_can_be_no_network() {
    needs_python!();
    let world = World::new();
    fs::write(world.work().join("without.py"), WITHOUT_FILTERS).unwrap();
    let run = |words: &[&str]| {
        let ours = world.dvs(words);
        let mut command = std::process::Command::new("python3");
        command.arg("without.py").arg(ours.get_program()).args(ours.get_args());
        command.current_dir(world.work()).stdin(Stdio::null());
        command.envs(ours.get_envs().filter_map(|(name, value)| Some((name, value?))));
        crate::world::finish(command)
    };
    let ran = run(&["run", "--", "grep", "-c", ":", "/proc/net/dev"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "1\n"), "the loopback alone: {ran:?}");
    assert!(
        ran.err.contains("has no outbound network access") && ran.err.contains("netfilter"),
        "{ran:?}"
    );
    assert_eq!(run(&["run", "--network", "none", "--", "echo", "x"]).good(), "x\n");
    let ran = run(&["run", "--network", "dc", "--", "true"]);
    assert!(ran.code == 125 && ran.err.contains("netfilter"), "{ran:?}");
    let line = run(&["doctor"]).out;
    let line = line.lines().find(|line| line.contains(" network ")).unwrap_or_default().to_owned();
    assert!(line.starts_with("--") && line.contains("modprobe"), "{line}");
    // A daemon that stays looks for it once.
    run(&["node", "start"]).good();
    for _ in 0..2 {
        let ran = run(&["run", "--", "echo", "x"]);
        assert!(ran.out == "x\n" && ran.err.contains("has no outbound network access"), "{ran:?}");
    }
    run(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn each_container_has_the_network_that_it_asks_for() {
    needs_python!();
    let Some(ip) = crate::world::host_address() else {
        println!("SKIPPED: this machine has no address but its loopback's");
        return;
    };
    let world = World::new();
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let client = "import socket, sys\n\
                  try: socket.create_connection((sys.argv[1], int(sys.argv[2])), 20); print('reached')\n\
                  except OSError as e: print(e.strerror)";
    // By prepared containers, too, whatever they were prepared for.
    world.output(&["node", "start"]).good();
    for network in [None, Some("none"), Some("none"), Some("dc"), None, Some("host"), None] {
        let chosen = network.map(|name| ["--network", name]);
        let program = ["--", "python3", "-c", client, &ip.to_string(), &port];
        let ran = world.run(&[chosen.as_ref().map_or(&[][..], |words| words), &program].concat());
        let expected =
            if network == Some("none") { "Network is unreachable\n" } else { "reached\n" };
        assert_eq!(ran.good(), expected, "{network:?}");
    }
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

mod smoke {
    use super::*;

    #[test]
    fn the_example_of_the_issue_works() {
        needs_python!();
        let world = World::new();
        scripts(&world);
        let script = "python3 server.py 8000 hello & until [ -e port ]; do sleep 0.02; done\n\
                  for i in 1 2 3; do python3 client.py 8000; done; kill %1; wait";
        let ran = world.run(&[&SPREAD[..], &["--", "bash", "-c", script]].concat());
        assert_eq!((ran.code, ran.out.as_str()), (0, "hello\nhello\nhello\n"), "{ran:?}");
        world.nothing_left();
    }

    #[test]
    fn containers_of_a_named_network_find_each_other_by_name() {
        needs_python!();
        let cluster = Cluster::new("2");
        let write =
            |name: &str, script: &str| fs::write(cluster.0.work().join(name), script).unwrap();
        write("server.py", &SERVER.replace("'127.0.0.1'", "''"));
        write("client.py", &CLIENT.replace("'127.0.0.1'", "sys.argv[2]"));
        let spread = ["--nodes", "2", "--place", "spread"];
        let serve = "python3 server.py 8000 hello; true";
        let db = ["run", "-d", "--name", "db", "--network", "shop", "--network-alias", "store"];
        cluster.good(&[&db[..], &spread, &["--", "sh", "-c", serve]].concat());
        eventually("the server is there", || cluster.0.work().join("port").exists());
        // The first program asks from the home, the second from another node.
        let ask = "for name in db Store; do python3 client.py 8000 $name; done\n\
               python3 client.py 8001 db; getent ahostsv4 db | head -1";
        let web = [&["run", "--network", "shop"], &spread[..], &["--", "sh", "-c", ask]].concat();
        let told = cluster.good(&web);
        let address = told.strip_prefix("hello\nhello\nConnection refused\n").expect(&told);
        let address = address.split(' ').next().unwrap();
        assert!(address.starts_with("10.78."), "{told}");
        // Who is in another one does not even reach the address.
        let other = ["run", "--network", "other", "--", "python3", "client.py", "8000", address];
        assert_eq!(cluster.good(&other), "No route to host\n");
        let listed = cluster.0.output(&["network", "ls", "--json"]).json();
        assert_eq!(listed, serde_json::json!([{ "network": "shop", "containers": ["db"] }]));
        cluster.good(&["rm", "-f", "db"]);
        cluster.good(&["node", "stop", "--all"]);
        cluster.0.nothing_left();
    }
}
