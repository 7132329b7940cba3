//! Members in real namespaces: bad frames, lost nodes, and ports that run short.

mod rig;

use dvs_container::network::ports::{block_of, share_of};
use dvs_container::network::{mac_of, mark_of};
use dvs_net::Sockets;
use dvs_net::messages::{Binding, Protocol};
use dvs_net::switch::batch::Batch;
use dvs_sys::inet;
use rig::{LIMIT, NODES, Rig, tcp_socket};
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, Instant};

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
        let (protocol, address) = (Protocol::Tcp, ([127, 0, 0, 1], port).into());
        let binding = Binding {
            protocol,
            address,
            only_v6: false,
            reuse_address: false,
            reuse_port: false,
            user: 0,
        };
        member.expect_port(true);
        member.claim(port.into(), binding, false).unwrap();
    }
    assert_eq!(block_of(chosen()), Some(0));
    assert!(!rig.grants_block(3, 0));
    (first..=last).for_each(|port| member.settled(port.into(), false));
    let start = Instant::now();
    while !rig.grants_block(3, 0) {
        assert!(start.elapsed() < LIMIT, "the block is never returned");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!((first..=last).contains(&chosen()));
}
