//! Hosts are network namespaces here; the third is outside the containers.

use super::{spawn, with_scripts};
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish, read_until, wait};
use std::process::Command;

const TWO: [&str; 5] = ["run", "--nodes", "2", "--place", "spread"];

fn with_hosts() -> Option<World> {
    let world = with_scripts()?;
    net::missing().inspect(|why| println!("SKIPPED: {why}")).is_none().then_some(world)
}

/// A cluster of hosts that have the addresses 192.0.2.N and 2001:db8::N, too, and the scripts in their working folders.
fn cluster(world: &World, count: u16) -> Net<'_> {
    let net = Net::new(world, count);
    for host in 1..=count {
        let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/network_limits");
        let text = format!(
            "ip address add 192.0.2.{host}/24 dev eth0 && ip address add 2001:db8::{host}/64 dev eth0 nodad && \
             cp '{scripts}'/*.py ."
        );
        finish(shell(world, &net, host, &text)).good();
    }
    net.cluster();
    net
}

/// A shell in a host's working folder, where `$dvs` is the command.
fn shell(world: &World, net: &Net<'_>, host: u16, text: &str) -> Command {
    let mut command = net.on(host, "sh");
    command.args(["-c", &format!("cd \"$0\"; {text}")]).arg(world.work());
    command.env("dvs", env!("CARGO_BIN_EXE_dvs"));
    command
}

#[test]
fn every_host_is_a_gateway_and_the_others_go_on_when_one_dies() {
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 3);
    let web = [
        "--name",
        "web",
        "-p",
        "81:80",
        "-p",
        "81:80/udp",
        "--publish-everywhere",
        "--",
        "python3",
        "greeter.py",
        "web",
    ];
    let mut server = spawn(net.dvs(1, &[&TWO[..], &web].concat()));
    read_until(server.stdout.as_mut().unwrap(), "ready");
    let ask =
        |host: u16| finish(shell(&world, &net, 3, &format!("python3 ask.py 192.0.2.{host}:81")));
    let greeted = "web 192.0.2.3\n".repeat(2);
    assert_eq!([ask(1).good(), ask(2).good()], [&greeted; 2]);
    let stay = "python3 -uc \"from apart import *; s = socket.create_connection(('192.0.2.2', 81))\n\
                print(s.recv(99)); print(outcome(s.recv, 1))\"";
    let mut client = spawn(shell(&world, &net, 3, stay));
    read_until(client.stdout.as_mut().unwrap(), "\n");
    net.kill_all(2);
    assert_eq!(wait(client).good(), "ECONNRESET\n");
    assert_eq!(ask(1).good(), greeted);
    net.output(1, &["kill", "web"]).good();
    wait(server);
    net.output(2, &["node", "start"]).good();
    net.end();
}

#[test]
fn a_port_that_another_host_lacks_is_said() {
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 2);
    let mut rival = spawn(shell(&world, &net, 2, "exec python3 greeter.py rival"));
    read_until(rival.stdout.as_mut().unwrap(), "ready");
    let ran =
        net.output(1, &[&TWO[..], &["-p", "80:80", "--publish-everywhere", "--", "true"]].concat());
    ran.complains(125, &["node 2", "port 80/tcp", "taken"]);
    rival.kill().unwrap();
    wait(rival);
    net.end();
}

#[test]
fn tcp_takes_vxlan_in_a_trusted_network_and_nowhere_else() {
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 2);
    if finish(shell(&world, &net, 1, "ip link add probe type vxlan id 1 dstport 9")).code != 0 {
        println!("SKIPPED: this kernel has no VXLAN");
        return net.end();
    }
    let run = |subnet| {
        net.output(
            1,
            &[&TWO[..], &["--trusted-network", subnet, "--", "python3", "tunnel.py", "192.0.2.2"]]
                .concat(),
        )
    };
    assert_eq!(run("192.0.2.0/24").good(), "vxlan0:\n");
    let ran = run("198.51.100.0/24");
    assert!(ran.out == "eth0:\n" && ran.err.contains("no address in 198.51.100.0/24"), "{ran:?}");
    assert_eq!(run("127.0.0.0/8").good(), "eth0:\n", "nodes with one address are of one host");
    run("192.0.2.0").complains(125, &["--trusted-network", "192.168.1.0/24"]);
    net.end();
}

#[test]
fn apt_updates_from_a_server_outside_and_what_has_no_route_is_refused() {
    if !std::path::Path::new("/usr/bin/apt-get").exists() {
        return println!("SKIPPED: needs apt-get");
    }
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 3);
    let serve = r"seq 5000 | sed 's/.*/Package: p&\nVersion: 1\nArchitecture: all\n/' >Packages
        exec python3 -uc 'import http.server as h, socketserver as s
server = s.TCPServer((str(), 80), h.SimpleHTTPRequestHandler); print(1); server.serve_forever()'";
    let mut server = spawn(shell(&world, &net, 3, serve));
    read_until(server.stdout.as_mut().unwrap(), "1");
    let update = r#"mkdir -p /tmp/apt/lists/partial /tmp/apt/apt.conf.d /tmp/apt/sources.list.d /tmp/apt/preferences.d
        echo 'deb [trusted=yes] http://192.0.2.3/ ./' >/tmp/apt/sources.list
        echo 'Dir { Etc "/tmp/apt"; State "/tmp/apt"; Cache "/tmp/apt"; State::status "/dev/null"; };' >/tmp/apt/conf
        export APT_CONFIG=/tmp/apt/conf; unset http_proxy
        apt-get -qq update && apt-cache pkgnames | wc -l
        python3 -c 'from apart import *; print(outcome(socket.create_connection, ("198.51.100.1", 80)))'
        python3 ask.py 192.0.2.3:81"#;
    let ran = net.output(1, &[&TWO[..], &["--", "sh", "-c", update]].concat());
    assert_eq!(ran.good(), "5000\nENETUNREACH\nECONNREFUSED\nECONNREFUSED\n");
    server.kill().unwrap();
    wait(server);
    net.end();
}

#[test]
fn neighbours_speak_tcp_and_udp_whatever_their_homes() {
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 2);
    let run = |host: u16, options: &str, program: &str| {
        // The program is placed away from its container's home.
        let text = format!("$dvs {} {options} -- sh -c 'python3 {program}; exit'", TWO.join(" "));
        finish(shell(&world, &net, host, &text)).good().to_owned()
    };
    for (host, name) in [(1, "one"), (2, "two")] {
        run(host, &format!("-d --name {name} --network shop"), &format!("greeter.py {name}"));
        eventually("it listens", || net.output(host, &["logs", name]).out == "ready\n");
    }
    for host in [1, 2] {
        let said = run(host, "--network shop", "ask.py one:80 two:80 two:81");
        let own =
            said.split_whitespace().nth(1).filter(|own| own.starts_with("10.78.")).expect(&said);
        assert_eq!(
            said,
            format!("one {own}\none {own}\ntwo {own}\ntwo {own}\nECONNREFUSED\nECONNREFUSED\n")
        );
    }
    let found = net.output(1, &["exec", "one", "getent", "ahostsv4", "two"]);
    let address = found.good().split(' ').next().unwrap();
    assert_eq!(
        run(1, "--network other", &format!("ask.py {address}:80")),
        "EHOSTUNREACH\nECONNREFUSED\n"
    );
    net.end();
}

#[test]
fn neighbours_speak_ipv6_if_they_ask_for_it() {
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 2);
    let run = |host: u16, options: &str, script: &str| {
        let text = format!("$dvs run --place spread {options} -- sh -c '{script}; exit'");
        finish(shell(&world, &net, host, &text)).good().to_owned()
    };
    for (host, name, nodes) in [(1, "six", 2), (2, "four", 1)] {
        let options = format!("-d --nodes {nodes} --name {name} --network shop");
        run(host, &options, &format!("python3 greeter.py {name}"));
        eventually("it listens", || net.output(host, &["logs", name]).out == "ready\n");
    }
    let ask = r#"of() { getent hosts $1 | cut -d" " -f1; }
        of six; getent ahosts six | head -1 | cut -d" " -f1
        python3 ask.py $(of six):80 $(of four):80 $(of six):81"#;
    let mut six = String::new();
    for (host, nodes) in [(1, 1), (2, 2)] {
        let said = run(host, &format!("--nodes {nodes} --network shop"), ask);
        let lines: Vec<&str> = said.lines().collect();
        let expected = ["64:ff9b:1::a4e:", "10.78."]
            .into_iter()
            .chain(["six 64:ff9b:1::a4e:"; 2])
            .chain(["four 10.78."; 2])
            .chain(["ECONNREFUSED"; 2]);
        let fit = lines.iter().zip(expected).filter(|(line, start)| line.starts_with(start));
        assert_eq!((fit.count(), lines.len()), (8, 8), "{said}");
        six = lines[0].to_owned();
    }
    let stranger = run(1, "--nodes 1 --network other", &format!("python3 ask.py {six}:80"));
    assert_eq!(stranger, "EHOSTUNREACH\nECONNREFUSED\n");
    net.end();
}

#[test]
fn ipv6_reaches_other_nodes_and_the_outside_and_shows_its_clients() {
    let Some(world) = with_hosts() else { return };
    let net = cluster(&world, 3);
    let said = |host, text: &str| finish(shell(&world, &net, host, text)).good().to_owned();
    let mut outside = spawn(shell(&world, &net, 3, "exec python3 greeter.py six"));
    read_until(outside.stdout.as_mut().unwrap(), "ready");
    for nodes in [1, 2] {
        for (name, port, seen) in [("six", 86, "2001:db8::3"), ("four", 84, "10.77.0.254")] {
            said(
                1,
                &format!(
                    "$dvs run -d --name {name} --nodes {nodes} --place spread -p {port}:80 -p {port}:80/udp \
                 sh -c 'python3 greeter.py {name}; exit'"
                ),
            );
            eventually("it listens", || net.output(1, &["logs", name]).out == "ready\n");
            assert_eq!(
                said(3, &format!("python3 ask.py 2001:db8::1:{port}")),
                format!("{name} {seen}\n").repeat(2)
            );
        }
        // Port 80 is bound in the container, too, which must not attract what is for the outside.
        for (target, expected) in [
            ("fd77::1:80", "six fd77::1\n"),
            ("fd77::1:81", "ECONNREFUSED\n"),
            ("2001:db8::3:80", "six 2001:db8::1\n"),
            ("2001:db8::3:81", "ECONNREFUSED\n"),
            ("2001:db8:1::3:80", "ENETUNREACH\n"),
        ] {
            assert_eq!(
                said(1, &format!("$dvs exec six python3 ask.py {target}")),
                expected.repeat(2),
                "{target}"
            );
        }
        assert_eq!(said(1, "$dvs exec six python3 ping.py 2001:db8::3"), "129 hello\n");
        said(1, "$dvs rm -f six four");
    }
    outside.kill().unwrap();
    wait(outside);
    net.end();
}
