//! The server and three members as daemons join them: by endpoints and links, in real network namespaces.

use super::*;
use dvs_container::network::ports::{BLOCK, share_of};
use dvs_container::network::{enter_new, mark_of};
use dvs_dvk::{DcId, Node, NodeConfig};
use dvs_net::messages::Binding;
use dvs_net::{Sockets, Way};
use dvs_sys::{inet, namespace, repair};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};

const NODES: [u16; 3] = [1, 2, 3];
/// Longest wait for anything.
const LIMIT: Duration = Duration::from_secs(60);

struct Linked {
    service: Arc<NetService>,
    parts: Vec<(NetPart, File)>,
    _nodes: Vec<Node>,
    _folder: tempfile::TempDir,
}

impl Linked {
    fn new() -> Option<Linked> {
        if std::thread::spawn(|| namespace::unshare(libc::CLONE_NEWNET)).join().unwrap().is_err() {
            println!("SKIPPED: needs root for network namespaces");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        let path = |id: u16| folder.path().join(id.to_string());
        let nodes: Vec<Node> = NODES.map(|id| Node::new(NodeConfig::new(id, [7; 16], 1))).into();
        let dcs: Vec<_> = nodes.iter().map(|node| node.dc(DcId(42), 1)).collect();
        for (id, node) in NODES.into_iter().zip(&nodes) {
            node.listen(path(id)).unwrap();
            (1..id).for_each(|other| node.connect(other, path(other), LIMIT).unwrap());
        }
        let service = NetService::start(dcs[0].bind("net").unwrap(), &NODES);
        let start = |(node, dc): (u16, &dvs_dvk::Dc)| {
            let network = DcNetwork { node, members: NODES.to_vec() };
            let build = || (enter_new(&network, false), File::open("/proc/thread-self/ns/net"));
            let (handles, space) = std::thread::scope(|scope| scope.spawn(build).join().unwrap());
            let server = (service.address(), (node == 1).then(|| Arc::clone(&service)));
            let (endpoint, sockets) = (dc.endpoint().unwrap(), Box::new(|_| Err(libc::ENOSYS)));
            let part = NetPart::start(
                (network, None),
                handles.unwrap(),
                (endpoint, &MessageGate::new()),
                server,
                sockets,
                "test".into(),
            );
            (part.unwrap(), space.unwrap())
        };
        let parts: Vec<_> = NODES.into_iter().zip(&dcs).map(start).collect();
        let addresses = || NODES.into_iter().zip(parts.iter().map(|(part, _)| part.address()));
        service.begin(addresses().collect());
        parts.iter().for_each(|(part, _)| part.begin(addresses()));
        Some(Linked { service, parts, _nodes: nodes, _folder: folder })
    }

    fn member(&self, node: u16) -> &Member {
        &self.parts[usize::from(node) - 1].0.member
    }

    fn socket(&self, node: u16, kind: i32) -> OwnedFd {
        let make = || {
            let space = &self.parts[usize::from(node) - 1].1;
            namespace::enter(space.as_fd(), libc::CLONE_NEWNET).unwrap();
            inet::new_socket(libc::AF_INET, kind).unwrap()
        };
        std::thread::scope(|scope| scope.spawn(make).join().unwrap())
    }

    /// A socket that takes what is sent to a port of localhost, if that is granted.
    fn take(&self, node: u16, protocol: Protocol, port: u16) -> Result<OwnedFd, i32> {
        let listens = protocol == Protocol::Tcp;
        let socket = self.socket(node, if listens { libc::SOCK_STREAM } else { libc::SOCK_DGRAM });
        let cookie = inet::SocketInfo::of(&socket).unwrap().cookie;
        self.member(node).claim(cookie, binding(protocol, port), listens)?;
        inet::bind(&socket, &inet::encode(local(port))).unwrap();
        if listens {
            inet::listen(&socket, 8).unwrap();
        }
        self.member(node).settled(cookie, true);
        Ok(socket)
    }

    /// The client's and the server's end of a connection from a node to a listener of another.
    fn connect(&self, node: u16, listener: &TcpListener) -> [TcpStream; 2] {
        let target = listener.local_addr().unwrap();
        let way = self.member(node).find(Protocol::Tcp, target);
        let Way::There { mark, .. } = way else { panic!("node {node} does not find {target}") };
        let client = self.socket(node, libc::SOCK_STREAM);
        inet::set_mark(&client, mark).unwrap();
        inet::begin_connect(&client, &inet::encode(target)).unwrap();
        assert_ne!(dvs_sys::poll::one(listener, libc::POLLIN, Some(LIMIT)).unwrap(), 0);
        [client.into(), listener.accept().unwrap().0]
    }

    fn crash(&self) {
        self.service.guarded(|_| std::panic::resume_unwind(Box::new("a mistake in the server")));
    }
}

impl Drop for Linked {
    fn drop(&mut self) {
        self.parts.iter().for_each(|(part, _)| part.end());
    }
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn binding(protocol: Protocol, port: u16) -> Binding {
    let address = local(port);
    Binding { protocol, address, only_v6: false, reuse_address: false, reuse_port: false, user: 0 }
}

fn passes(mut from: &TcpStream, mut to: &TcpStream, number: usize) {
    from.write_all(&number.to_le_bytes()).unwrap();
    to.set_read_timeout(Some(LIMIT)).unwrap();
    let mut bytes = usize::MAX.to_le_bytes();
    to.read_exact(&mut bytes).unwrap();
    assert_eq!(usize::from_le_bytes(bytes), number);
}

#[test]
fn ports_listeners_and_routes_survive_restarts_of_the_server() {
    let Some(net) = Linked::new() else { return };
    let listener = TcpListener::from(net.take(2, Protocol::Tcp, 80).unwrap());
    let datagrams = UdpSocket::from(net.take(2, Protocol::Udp, 53).unwrap());
    datagrams.set_read_timeout(Some(LIMIT)).unwrap();
    let [client, server] = net.connect(3, &listener);
    for round in 0..10 {
        (0..=round % 2).for_each(|_| net.crash());
        for node in [1, 3] {
            net.connect(node, &listener);
            assert_eq!(net.take(node, Protocol::Tcp, 80).err(), Some(libc::EADDRINUSE));
            assert_eq!(net.take(node, Protocol::Udp, 53).err(), Some(libc::EADDRINUSE));
            UdpSocket::from(net.socket(node, libc::SOCK_DGRAM)).send_to(b"x", local(53)).unwrap();
            assert_eq!(datagrams.recv(&mut [0; 2]).unwrap(), 1);
        }
        passes(&client, &server, round);
    }
    // The new server does not know that node 3 has kept where this port was.
    net.crash();
    drop((listener, client, server));
    let _listener = net.take(1, Protocol::Tcp, 80).unwrap();
    let there = Way::There { node: 1, mark: mark_of(1) };
    assert_eq!(net.member(3).find(Protocol::Tcp, local(80)), there);
}

#[test]
fn a_port_that_all_nodes_ask_for_during_a_restart_is_granted_once() {
    let Some(net) = Linked::new() else { return };
    let net = &net;
    for port in 1..=40 {
        let protocol = [Protocol::Tcp, Protocol::Udp][usize::from(port % 2)];
        let taken = std::thread::scope(|scope| {
            let rivals = NODES.map(|node| scope.spawn(move || net.take(node, protocol, port)));
            net.crash();
            rivals.map(|rival| rival.join().unwrap())
        });
        let refusals: Vec<_> = taken.iter().filter_map(|socket| socket.as_ref().err()).collect();
        assert_eq!(refusals, [&libc::EADDRINUSE; 2], "port {port}");
    }
}

#[test]
fn a_leased_block_survives_a_restart_of_the_server() {
    let Some(net) = Linked::new() else { return };
    let (member, (first, last)) = (net.member(2), share_of(&NODES, 2));
    // A port of the block, so that it is not returned.
    let used = dvs_container::network::ports::ports_of(0).0 + BLOCK / 2;
    for port in (first..=last).chain([used]) {
        member.claim(port.into(), binding(Protocol::Tcp, port), false).unwrap();
    }
    (first..=last).for_each(|_| assert!(member.expect_port(true)));
    net.crash();
    let rival = &net.parts[2].0.endpoint;
    let answer = rival.call(&net.service.address(), encode(&Ask::Lease(0)), LIMIT).unwrap();
    assert_eq!(decode(&answer), Ok(Answer::InUse));
}

#[test]
fn a_connection_moves_over_links_also_while_the_server_is_restarted() {
    let Some(net) = Linked::new() else { return };
    let listener = TcpListener::from(net.take(2, Protocol::Tcp, 80).unwrap());
    let ([mut client, server], mut at) = (net.connect(3, &listener), 3);
    for (round, to) in [2, 1, 3, 1, 2, 3].into_iter().cycle().take(60).enumerate() {
        let (old, new, next) = (net.member(at), net.member(to), net.socket(to, libc::SOCK_STREAM));
        let step = old.begin_move(&client, to).unwrap();
        new.hold(&step, &next).unwrap();
        old.redirect(&step, &client).unwrap();
        // On its way while the end is nowhere.
        (&server).write_all(b"x").unwrap();
        if round % 10 == 0 {
            net.crash();
        }
        let image = repair::dump(&client).unwrap();
        (client, at) = (next.into(), to);
        repair::restore(&client, &image).unwrap();
        new.release(&step, &client).unwrap();
        client.set_read_timeout(Some(LIMIT)).unwrap();
        client.read_exact(&mut [0]).unwrap();
        passes(&server, &client, round);
        passes(&client, &server, round);
    }
}

#[test]
fn a_request_of_an_unknown_node_fails_without_a_timeout() {
    let Some(net) = Linked::new() else { return };
    net.service.node_lost(3);
    let ask = Ask::Spread { protocol: Protocol::Tcp, target: local(80) };
    let answer = net.parts[2].0.endpoint.call(&net.service.address(), encode(&ask), LIMIT);
    assert!(matches!(answer, Err(CallError::Dropped { .. })), "{answer:?}");
}
