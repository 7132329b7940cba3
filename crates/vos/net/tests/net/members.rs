//! Members in real namespaces: bad frames, floods, lost nodes, and ports that run short.

use crate::rig::{LIMIT, NODES, Rig, binding, eventually, tcp_socket};
use dvs_container::network::ports::{block_of, share_of};
use dvs_container::network::{mac_of, mark_of};
use dvs_net::member::MAX_UNWATCHED;
use dvs_net::messages::Protocol;
use dvs_net::switch::batch::Batch;
use dvs_net::{Sockets, Way};
use dvs_sys::inet;
use std::net::{TcpStream, UdpSocket};

#[test]
fn malformed_and_forged_frames_are_dropped_and_counted() {
    let Some(rig) = Rig::new() else { return };
    let packet =
        |source: u8| [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0, source, 0, 0, 1, 127, 0, 0, 1];
    let frame =
        |from, source| [&[0; 10][..], &mac_of(1), &mac_of(from), &[8, 0], &packet(source)].concat();
    let (right, mut batch) = (frame(2, 127), Batch::default());
    (0..=right.len()).for_each(|length| batch.push(&right[..length]));
    batch.push(&frame(3, 127));
    batch.push(&frame(2, 8));
    rig.member(1).deliver(2, &mut batch.take());
    let traffic = rig.member(1).traffic();
    assert_eq!((traffic.received, traffic.refused), (1, right.len() as u64 + 2));
}

#[test]
fn a_flood_that_no_link_takes_is_limited_dropped_and_counted() {
    const SIZE: usize = 30_000;
    let Some(rig) = Rig::new() else { return };
    let receiver = rig.on(2, || UdpSocket::bind("127.0.0.1:0").unwrap());
    let sender = rig.on(1, || UdpSocket::bind("127.0.0.1:0").unwrap());
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    [&sender, &receiver].into_iter().for_each(|it| it.set_nonblocking(true).unwrap());
    rig.clog(true);
    eventually("frames are dropped", || {
        (0..20).for_each(|_| _ = sender.send(&[0; SIZE]));
        rig.member(1).traffic().dropped > 0
    });
    let kept = rig.member(1).traffic().sent as usize * SIZE;
    assert!((1..5 << 20).contains(&kept), "{kept} bytes wait");
    rig.clog(false);
    eventually("datagrams arrive again", || {
        let _ = sender.send(b"x");
        std::iter::from_fn(|| receiver.recv(&mut [0; 2]).ok()).any(|length| length == 1)
    });
}

#[test]
fn a_connection_that_was_marked_just_before_its_node_was_lost_is_refused() {
    let Some(rig) = Rig::new() else { return };
    let socket = TcpStream::from(rig.on(1, || tcp_socket(false)));
    inet::set_mark(&socket, mark_of(2)).unwrap();
    rig.member(2).stop();
    rig.member(1).node_lost(2);
    rig.wait_for_notices(1);
    let begun = inet::begin_connect(&socket, &inet::encode(([127, 0, 0, 1], 80).into()));
    dvs_sys::poll::one(&socket, libc::POLLOUT, Some(LIMIT)).unwrap();
    let error = begun.err().map(std::io::Error::from).or(socket.take_error().unwrap());
    assert_eq!(error.and_then(|error| error.raw_os_error()), Some(libc::ECONNREFUSED));
}

#[test]
fn a_block_is_leased_when_ports_run_short_and_returned_when_it_is_empty() {
    let Some(rig) = Rig::new() else { return };
    let (member, (first, last)) = (rig.member(2), share_of(&NODES, 2));
    let chosen =
        || rig.on(2, || UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port());
    for port in first..=last {
        let binding = binding(Protocol::Tcp, ([127, 0, 0, 1], port).into());
        member.expect_port(true);
        member.claim(port.into(), binding, false).unwrap();
    }
    // Seven are leased together, and the kernel chooses among all their ports.
    assert!(matches!(block_of(chosen()), Some(0..7)));
    assert!((0..7).all(|block| !rig.grants_block(3, block)));
    (first..=last).for_each(|port| member.settled(port.into(), false));
    (0..7).for_each(|block| eventually("the block is returned", || rig.grants_block(3, block)));
    assert!((first..=last).contains(&chosen()));
}

#[test]
fn only_the_first_connect_asks_and_a_listener_on_another_node_is_found_at_once() {
    let Some(rig) = Rig::new() else { return };
    let (client, target) = (rig.member(3), ([127, 0, 0, 1], 80).into());
    for node in [1, 2, 1] {
        let _listener = rig.listen(node, 80, false).unwrap();
        let there = Way::There { node, mark: mark_of(node) };
        assert_eq!(client.known(Protocol::Tcp, target), None);
        assert_eq!(client.find(Protocol::Tcp, target), there);
        assert_eq!(client.known(Protocol::Tcp, target), Some(there));
        assert_eq!(rig.listen(3, 80, false).err(), Some(libc::EADDRINUSE));
    }
}

#[test]
fn the_ends_of_connections_are_heard_of_only_where_a_port_is_shared_or_many_are_claimed() {
    let Some(rig) = Rig::new() else { return };
    if !rig.member(1).carries_ipv6() {
        return println!("SKIPPED: needs nft_fwd_netdev");
    }
    let hears = |node| {
        let table = rig.on(node, || std::fs::read_to_string("/proc/thread-self/net/netlink"));
        table.unwrap().lines().any(|line| {
            // Address, protocol, port, groups.
            let words: Vec<&str> = line.split_whitespace().collect();
            words[1] == libc::NETLINK_SOCK_DIAG.to_string() && words[3] != "00000000"
        })
    };
    let _kept = rig.listen(1, 1, false).unwrap();
    (2..=MAX_UNWATCHED as u16).for_each(|port| drop(rig.listen(1, port, false).unwrap()));
    assert!(!hears(1));
    drop(rig.listen(1, 1000, false).unwrap());
    drop(rig.listen(2, 1001, true).unwrap());
    assert!(hears(1) && hears(2));
    eventually("the closed ones are released", || rig.claims() == 1);
    assert_eq!(rig.listen(3, 1, false).err(), Some(libc::EADDRINUSE));
}
