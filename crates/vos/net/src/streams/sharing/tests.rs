//! Both nodes run in this process, so a test's own descriptors count as holders.

use super::{Sharing, SharingHost};
use crate::streams::tests::{Nodes, nothing_is_left, two_nodes};
use crate::streams::{Streams, tcp_pair};
use dvs_sys::descriptor::{SocketKind, socket_pair};
use dvs_sys::socket;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

struct NoProcesses;

impl SharingHost for NoProcesses {
    fn processes(&self) -> Vec<u32> {
        Vec::new()
    }

    fn report_double_read(&self, _: u32, _: bool) {}
}

/// A connection that node 1 has passed to node 2.
struct Passed {
    nodes: Nodes,
    client: File,
    sender: File,
    receiver: File,
}

fn pass(pair: impl Fn() -> (OwnedFd, OwnedFd)) -> Passed {
    let (nodes, _) = two_nodes();
    let [first, second] = <[_; 2]>::try_from(nodes.lock().unwrap().clone()).unwrap();
    for node in [&first, &second] {
        node.share_connections(Arc::new(NoProcesses));
    }
    let ((client, sender), (receiver, end)) = (pair(), pair());
    [&client, &sender, &receiver, &end].into_iter().for_each(socket::finish_at_close);
    let id = first.lend_shared(2, sender.try_clone().unwrap(), false).unwrap();
    second.borrowed(1, id).attach_stand_in(end, &receiver).unwrap();
    Passed { nodes, client: client.into(), sender: sender.into(), receiver: receiver.into() }
}

fn unix_pair() -> (OwnedFd, OwnedFd) {
    socket_pair(SocketKind::Stream).unwrap()
}

fn until(what: &str, is_true: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn waiting(socket: &File) -> usize {
    dvs_sys::pipe::available(socket).unwrap()
}

fn peek(socket: &File) -> Vec<u8> {
    let mut bytes = vec![0; waiting(socket)];
    let length = socket::peek_now(socket, &mut bytes).map_or(0, |heard| heard.length);
    bytes.truncate(length);
    bytes
}

fn read(mut socket: &File, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    socket.read_exact(&mut bytes).unwrap();
    bytes
}

fn is_exclusive(node: &Arc<Streams>) -> bool {
    let ends = Vec::from_iter(node.table().by_id.values().cloned());
    ends.iter().all(|end| matches!(end.state().sharing, Sharing::Exclusive))
}

#[test]
fn holders_that_take_turns_read_each_byte_once() {
    let replayed = std::env::var("DVS_SEED").ok().and_then(|seed| seed.parse().ok());
    for seed in replayed.map_or(0..12, |seed: u64| seed..seed + 1) {
        let mut random = StdRng::seed_from_u64(seed);
        let Passed { nodes, mut client, sender, receiver } =
            if seed % 2 == 0 { pass(unix_pair) } else { pass(|| tcp_pair().unwrap()) };
        let mut unread = Vec::new();
        for _ in 0..20 {
            let bytes = Vec::from_iter((0..random.random_range(1..3000)).map(|_| random.random()));
            client.write_all(&bytes).unwrap();
            unread.extend::<Vec<u8>>(bytes);
            let reader = if random.random() { &sender } else { &receiver };
            let count = random.random_range(1..=unread.len());
            assert_eq!(read(reader, count), Vec::from_iter(unread.drain(..count)), "seed {seed}");
            until("both nodes agree", || {
                [&sender, &receiver].into_iter().all(|it| peek(it) == unread)
            });
        }
        let (closed, mut last) =
            if random.random() { (sender, receiver) } else { (receiver, sender) };
        drop(closed);
        socket::end_writing(&client);
        let mut rest = Vec::new();
        last.read_to_end(&mut rest).unwrap();
        assert_eq!(rest, unread, "seed {seed}");
        drop((last, client));
        nothing_is_left(&nodes);
    }
}

#[test]
fn a_connection_becomes_exclusive_when_its_sender_closes_it() {
    let Passed { nodes, mut client, sender, receiver } = pass(unix_pair);
    client.write_all(b"abc").unwrap();
    assert_eq!(read(&receiver, 1), b"a");
    assert!(!nodes.lock().unwrap().iter().any(is_exclusive));
    drop(sender);
    until("it is exclusive", || nodes.lock().unwrap().iter().all(is_exclusive));
    client.write_all(b"d").unwrap();
    assert_eq!(read(&receiver, 3), b"bcd");
}

#[test]
fn a_double_read_ends_the_connection() {
    let Passed { nodes, mut client, sender, receiver } = pass(unix_pair);
    client.write_all(b"ab").unwrap();
    until("the copy has arrived", || waiting(&receiver) == 2);
    let second = Arc::clone(&nodes.lock().unwrap()[1]);
    let end = second.table().by_id.values().next().cloned().unwrap();
    // The lock delays the recall.
    let state = end.state();
    assert_eq!([read(&sender, 1), read(&receiver, 1)], [b"a"; 2]);
    drop(state);
    nothing_is_left(&nodes);
    assert!(socket::is_hung_up(&client));
}

#[test]
fn the_sender_keeps_reading_after_a_receiver_with_pending_output_has_closed() {
    let Passed { nodes, mut client, sender, mut receiver } = pass(unix_pair);
    receiver.write_all(&vec![7; 600_000]).unwrap();
    drop(receiver);
    until("the receiver's node has closed", || nodes.lock().unwrap()[1].count() == 0);
    client.write_all(b"a").unwrap();
    read(&client, 600_000);
    nothing_is_left(&nodes);
    client.write_all(b"b").unwrap();
    assert_eq!(read(&sender, 2), b"ab");
}

#[test]
fn a_flush_outlives_the_receiver_and_ends_when_the_output_is_written() {
    let Passed { nodes, client, sender: _sender, mut receiver } = pass(unix_pair);
    let second = Arc::clone(&nodes.lock().unwrap()[1]);
    let inode = second.borrowed_sockets()[0];
    receiver.write_all(&vec![7; 600_000]).unwrap();
    drop(receiver);
    until("the receiver's node has closed", || second.count() == 0);
    let (waiter, done) = std::sync::mpsc::channel();
    second.flush_output(inode, &waiter);
    drop(waiter);
    assert_eq!(done.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty));
    read(&client, 600_000);
    assert!(done.recv().is_err());
    until("the flush is forgotten", || second.borrowed_sockets().is_empty());
}

#[test]
fn a_shutdown_follows_the_output_of_the_receiver() {
    let Passed { nodes, mut client, sender, mut receiver } = pass(unix_pair);
    receiver.write_all(&vec![7; 600_000]).unwrap();
    let first = Arc::clone(&nodes.lock().unwrap()[0]);
    let done = first.shut_down_after_output(&sender.try_clone().unwrap().into()).unwrap();
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), 600_000);
    assert!(done.recv().is_err());
    assert_eq!(receiver.write(b"late").unwrap_err().raw_os_error(), Some(libc::EPIPE));
}
