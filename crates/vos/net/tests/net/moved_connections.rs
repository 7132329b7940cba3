//! Ends of TCP connections move between nodes while both speak: no reset, no lost or doubled byte.
//! With `--nocapture` each test prints the longest gap beside that of as many rounds without a move.

use crate::rig::{LIMIT, Rig, tcp_socket};
use dvs_net::messages::{Binding, Protocol};
use dvs_net::publish::{Publish, Publisher, Reserved};
use dvs_net::switch::flows::FlowError;
use dvs_net::{MoveError, Sockets};
use dvs_sys::inet::SocketInfo;
use dvs_sys::repair;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// From every node to every other one.
const TOUR: [u16; 6] = [2, 1, 3, 2, 3, 1];
/// The bytes of a stream repeat after so many, a prime.
const PERIOD: usize = 1_000_003;
static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| (0..PERIOD).map(|_| rand::random()).collect());

/// How both ends speak.
#[derive(Clone, Copy)]
struct Talk {
    /// Bytes that an end reads between two moves.
    round: usize,
    /// How far each of the two writes ahead of what it has read.
    ahead: [usize; 2],
}

/// More is written than buffers and windows take, so that every queue is in use at a move.
const STREAM: Talk = Talk { round: 100_000, ahead: [1 << 20; 2] };
const PING_PONG: Talk = Talk { round: 3 * 64, ahead: [64, 0] };

/// One end, with what it has read and written.
struct Speaker<'a> {
    rig: &'a Rig,
    node: u16,
    socket: TcpStream,
    read: usize,
    written: usize,
}

impl<'a> Speaker<'a> {
    fn new(rig: &'a Rig, socket: TcpStream) -> Self {
        Speaker { rig, node: 1, socket, read: 0, written: 0 }
    }

    fn move_to(&mut self, to: u16) {
        let (old, new) = (self.rig.member(self.node), self.rig.member(to));
        let ipv6 = self.socket.local_addr().unwrap().is_ipv6();
        let next = self.rig.on(to, || tcp_socket(ipv6));
        let step = old.begin_move(&self.socket, to).unwrap();
        new.hold(&step, &next).unwrap();
        old.redirect(&step, &self.socket).unwrap();
        let image = repair::dump(&self.socket).unwrap();
        (self.socket, self.node) = (next.into(), to);
        repair::restore(&self.socket, &image).unwrap();
        new.release(&step, &self.socket).unwrap();
    }

    /// Speaks until so much is read, and written; `heard` is called whenever bytes have come.
    fn speak(&mut self, until: usize, (ahead, all): (usize, usize), mut heard: impl FnMut()) {
        self.socket.set_nonblocking(true).unwrap();
        self.socket.set_nodelay(true).unwrap();
        let mut buffer = vec![0; until - self.read];
        let span =
            |from: usize, to: usize| &BYTES[from % PERIOD..(from % PERIOD + to - from).min(PERIOD)];
        loop {
            let (wanted, due) =
                (span(self.read, until), span(self.written, all.min(self.read + ahead)));
            if !due.is_empty() {
                self.written += unless_blocked(self.socket.write(due));
            }
            if wanted.is_empty() && self.written >= until {
                return;
            }
            let writes = self.written < all.min(self.read + ahead);
            let events = if wanted.is_empty() { 0 } else { libc::POLLIN }
                | if writes { libc::POLLOUT } else { 0 };
            let ready = dvs_sys::poll::one(&self.socket, events, Some(LIMIT)).unwrap();
            assert_ne!(ready, 0, "stuck after {} bytes on node {}", self.read, self.node);
            if ready & libc::POLLIN != 0 {
                let got = self.socket.read(&mut buffer[..wanted.len()]).unwrap();
                assert!(got > 0 && buffer[..got] == wanted[..got], "wrong bytes at {}", self.read);
                self.read += got;
                heard();
            }
        }
    }

    /// `rounds` rounds without moves, then as many with or without; the longest gap of either half.
    fn run(&mut self, talk: Talk, side: usize, rounds: usize, moves: bool) -> [Duration; 2] {
        let (mut gaps, mut last) = ([Duration::ZERO; 2], Instant::now());
        for round in 0..2 * rounds {
            if moves && round >= rounds {
                self.move_to(TOUR[(round - rounds) % TOUR.len()]);
            }
            let gap = &mut gaps[round / rounds];
            self.speak(
                (round + 1) * talk.round,
                (talk.ahead[side], 2 * rounds * talk.round),
                || {
                    *gap = std::mem::replace(&mut last, Instant::now()).elapsed().max(*gap);
                },
            );
        }
        gaps
    }

    /// The next byte, or none at the end.
    fn next_byte(&mut self) -> std::io::Result<Option<u8>> {
        self.socket.set_nonblocking(false)?;
        self.socket.set_read_timeout(Some(LIMIT))?;
        let mut byte = [0];
        Ok((self.socket.read(&mut byte)? == 1).then_some(byte[0]))
    }
}

fn unless_blocked(result: std::io::Result<usize>) -> usize {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
        result => result.unwrap(),
    }
}

/// The server's and the client's end of a connection over the loopback device of node 1.
fn local<'a>(rig: &'a Rig, host: &str) -> [Speaker<'a>; 2] {
    let ends = rig.on(1, || {
        let listener = TcpListener::bind((host, 0)).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        [listener.accept().unwrap().0, client]
    });
    ends.map(|socket| Speaker::new(rig, socket))
}

/// Moves the first end so many times, or both, while they speak; then both close in good order.
fn converse(
    name: &str,
    [mut one, mut other]: [Speaker<'_>; 2],
    talk: Talk,
    (moves, both): (usize, bool),
) {
    LazyLock::force(&BYTES);
    let [still, moving] = std::thread::scope(|scope| {
        scope.spawn(|| one.run(talk, 0, moves, true));
        other.run(talk, 1, moves, both)
    });
    println!("{name}: {moves} moves, longest gap {moving:.1?}; without moves {still:.1?}");
    one.socket.shutdown(Shutdown::Write).unwrap();
    assert_eq!(other.next_byte().unwrap(), None);
    drop(other);
    assert_eq!(one.next_byte().unwrap(), None);
}

#[test]
fn a_stream_moves_a_thousand_times() {
    let Some(rig) = Rig::new() else { return };
    converse("stream", local(&rig, "127.0.0.1"), STREAM, (1000, false));
}

#[test]
fn a_ping_pong_moves_a_thousand_times() {
    let Some(rig) = Rig::new() else { return };
    converse("ping-pong", local(&rig, "127.0.0.1"), PING_PONG, (1000, false));
}

/// Segments that the kernel of a node has sent again, and probes for lost ones.
fn repeated(rig: &Rig, node: u16) -> u64 {
    let read = |name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap();
    let text = rig.on(node, || read("snmp") + &read("netstat"));
    let lines: Vec<_> = text.lines().collect();
    let counts = lines.chunks(2).flat_map(|pair| pair[0].split(' ').zip(pair[1].split(' ')));
    let wanted = counts.filter(|(name, _)| ["RetransSegs", "TCPLossProbes"].contains(name));
    wanted.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
}

#[test]
fn a_peer_that_waits_for_an_acknowledgement_need_not_ask_for_it() {
    let Some(rig) = Rig::new() else { return };
    let [mut one, mut other] = local(&rig, "127.0.0.1");
    // An end that answers at once puts its acknowledgements off from then on.
    for _ in 0..20 {
        other.socket.write_all(b"?").unwrap();
        assert_eq!(one.next_byte().unwrap(), Some(b'?'));
        one.socket.write_all(b"!").unwrap();
        assert_eq!(other.next_byte().unwrap(), Some(b'!'));
    }
    other.socket.write_all(b"a").unwrap();
    assert_eq!(one.next_byte().unwrap(), Some(b'a'));
    one.move_to(2);
    let before = repeated(&rig, 1);
    // Held back until the first one is acknowledged.
    other.socket.write_all(b"b").unwrap();
    assert_eq!(one.next_byte().unwrap(), Some(b'b'));
    assert_eq!(repeated(&rig, 1), before);
}

#[test]
fn both_ends_move_at_once_with_every_address() {
    let Some(rig) = Rig::new() else { return };
    for host in ["10.77.0.1", "::1", "::ffff:127.0.0.1"] {
        if host.contains(':') && !rig.member(1).carries_ipv6() {
            println!("SKIPPED: {host} needs IPv6 and nft_fwd_netdev");
            continue;
        }
        converse(host, local(&rig, host), STREAM, (40, true));
    }
}

#[test]
fn a_client_outside_notices_nothing() {
    let Some(rig) = Rig::new() else { return };
    let (member, protocol) = (rig.member(1), Protocol::Tcp);
    let listener = rig.on(1, || TcpListener::bind("0.0.0.0:80").unwrap());
    let (address, cookie) =
        (listener.local_addr().unwrap(), SocketInfo::of(&listener).unwrap().cookie);
    let binding = Binding {
        protocol,
        address,
        only_v6: false,
        reuse_address: true,
        reuse_port: false,
        user: 0,
    };
    member.claim(cookie, binding, true).unwrap();
    member.settled(cookie, true);
    let wanted =
        Publish { address: Some(Ipv4Addr::LOCALHOST.into()), host: (0, 0), port: 80, protocol };
    let reserved = Reserved::take(&[wanted]).unwrap();
    let published = reserved.ports[0].at();
    let publisher = Publisher::start(reserved, Arc::clone(member), None).unwrap();
    for (name, talk) in [("outside, stream", STREAM), ("outside, ping-pong", PING_PONG)] {
        let client = TcpStream::connect(published).unwrap();
        let ends = [listener.accept().unwrap().0, client].map(|socket| Speaker::new(&rig, socket));
        converse(name, ends, talk, (100, false));
    }
    publisher.stop();
}

#[test]
fn connections_of_the_ipv6_address_move_too() {
    let Some(rig) = Rig::new() else { return };
    converse("fd77::1", local(&rig, "fd77::1"), PING_PONG, (30, true));
    let listener = rig.on(1, || TcpListener::bind("[::]:80").unwrap());
    let client = rig.member(1).connect_inside(80, ("2001:db8::7".parse().unwrap(), 4000)).unwrap();
    let ends =
        [listener.accept().unwrap().0, client.into()].map(|socket| Speaker::new(&rig, socket));
    converse("a client of IPv6", ends, STREAM, (30, false));
}

#[test]
fn a_move_that_is_cancelled_loses_nothing_and_cannot_go_on() {
    let Some(rig) = Rig::new() else { return };
    let [mut one, mut other] = local(&rig, "127.0.0.1");
    let (old, new, next) = (rig.member(1), rig.member(2), rig.on(2, || tcp_socket(false)));
    assert_eq!(old.begin_move(&one.socket, 9), Err(MoveError::NoNode(9)));
    let step = old.begin_move(&one.socket, 2).unwrap();
    new.hold(&step, &next).unwrap();
    old.redirect(&step, &one.socket).unwrap();
    repair::dump(&one.socket).unwrap();
    other.socket.write_all(b"x").unwrap();
    repair::resume(&one.socket).unwrap();
    old.cancel_move(&step, &one.socket).unwrap();
    assert_eq!(one.next_byte().unwrap(), Some(b'x'));
    assert_eq!(old.redirect(&step, &one.socket), Err(FlowError::Outdated.into()));
    converse("after a cancelled move", [one, other], PING_PONG, (6, false));
}

#[test]
fn a_moved_connection_ends_with_its_new_node_and_not_with_its_old_one() {
    let Some(rig) = Rig::new() else { return };
    let [mut one, mut other] = local(&rig, "127.0.0.1");
    // Its mark leads to node 1 for good.
    other.move_to(3);
    one.move_to(2);
    rig.wait_for_notices(3);
    rig.member(1).stop();
    rig.member(3).node_lost(1);
    rig.wait_for_notices(3);
    other.socket.write_all(b"x").unwrap();
    assert_eq!(one.next_byte().unwrap(), Some(b'x'));
    rig.member(3).node_lost(2);
    assert_eq!(other.next_byte().unwrap_err().kind(), ErrorKind::ConnectionAborted);
}
