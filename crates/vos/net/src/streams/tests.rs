//! Two nodes in one process, with an ordered channel for each direction.

use super::flow::WINDOW;
use super::*;
use crate::streams::flow::MAX_DESCRIPTORS;
use dvs_sys::descriptor::{self, DONT_WAIT};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Sender, channel};

/// Both nodes' engines, by node less one.
pub(super) type Nodes = Arc<Mutex<Vec<Arc<Streams>>>>;

struct Channel {
    from: u16,
    nodes: Nodes,
    posts: Mutex<Sender<(u16, Vec<u8>)>>,
}

impl StreamTransport for Channel {
    fn ask(&self, node: u16, request: Vec<u8>) -> Result<Vec<u8>, Unreachable> {
        let peer = Arc::clone(&self.nodes.lock().unwrap()[usize::from(node) - 1]);
        let (sender, receiver) = channel();
        peer.asked(self.from, &request, move |answer| sender.send(answer).unwrap());
        receiver.recv().map_err(|_| Unreachable)
    }

    fn post(&self, node: u16, message: Vec<u8>) -> Result<(), Unreachable> {
        self.posts.lock().unwrap().send((node, message)).map_err(|_| Unreachable)
    }
}

/// Gives out one end of a pair each time; the test has the other.
#[derive(Default)]
pub(super) struct Pairs {
    ends: Mutex<Vec<OwnedFd>>,
    /// Descriptors on their way, each message's at its number.
    packed: Mutex<Vec<Vec<OwnedFd>>>,
    /// Why none can leave, or arrive.
    refusal: Mutex<Option<&'static str>>,
    lost: AtomicBool,
    returned: Mutex<Vec<u8>>,
    refused: Mutex<Vec<(u32, String)>>,
}

impl Doors for Pairs {
    fn connect(&self, _: u16, _: &Target) -> Result<Connected, i32> {
        let socket = self.ends.lock().unwrap().pop().ok_or(libc::ECONNREFUSED)?;
        let other = Other { name: b"/there".to_vec(), ..Other::default() };
        Ok(Connected { socket, other, program: 7 })
    }

    fn pack(&self, _: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        if let Some(reason) = *self.refusal.lock().unwrap() {
            return Err(reason.into());
        }
        let mut packed = self.packed.lock().unwrap();
        packed.push(descriptors);
        Ok((packed.len() as u32 - 1).to_le_bytes().to_vec())
    }

    fn unpack(&self, _: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        if self.lost.load(Ordering::SeqCst) {
            return Err(libc::EMFILE);
        }
        let number = u32::from_le_bytes(content.try_into().unwrap()) as usize;
        Ok(std::mem::take(&mut self.packed.lock().unwrap()[number]))
    }

    fn returned(&self, _: u16, content: &[u8]) {
        self.returned.lock().unwrap().extend(content);
    }

    fn descriptors_refused(&self, program: u32, why: &str) {
        self.refused.lock().unwrap().push((program, why.to_owned()));
    }
}

pub(super) fn two_nodes() -> (Nodes, Arc<Pairs>) {
    let (nodes, pairs) = (Nodes::default(), Arc::new(Pairs::default()));
    for node in 1..=2 {
        let (sender, receiver) = channel::<(u16, Vec<u8>)>();
        let transport = Channel { from: node, nodes: Arc::clone(&nodes), posts: sender.into() };
        let doors = Arc::clone(&pairs) as Arc<dyn Doors>;
        let streams = Streams::start(node, 1, Arc::new(transport), doors).unwrap();
        nodes.lock().unwrap().push(streams);
        let all = Arc::clone(&nodes);
        std::thread::spawn(move || {
            for (to, message) in receiver {
                let peer = Arc::clone(&all.lock().unwrap()[usize::from(to) - 1]);
                peer.deliver(node, &message);
            }
        });
    }
    (nodes, pairs)
}

fn target() -> Target {
    let client = messages::Owner::default();
    Target::Unix {
        kind: libc::SOCK_STREAM,
        name: b"/x".to_vec(),
        standpoint: dvs_container::launch::Standpoint::default(),
        client,
    }
}

/// A client on node 1 and a server on node 2.
fn connected(nodes: &Nodes, pairs: &Pairs) -> (UnixStream, UnixStream) {
    let (client, here) = UnixStream::pair().unwrap();
    let (server, there) = UnixStream::pair().unwrap();
    pairs.ends.lock().unwrap().push(there.into());
    let first = Arc::clone(&nodes.lock().unwrap()[0]);
    let opening = first.open(2, target()).unwrap();
    assert_eq!(opening.other.name, b"/there");
    opening.attach(here.into(), 9).unwrap();
    (client, server)
}

pub(super) fn nothing_is_left(nodes: &Nodes) {
    let start = Instant::now();
    while nodes.lock().unwrap().iter().any(|node| node.count() > 0) {
        assert!(start.elapsed() < Duration::from_secs(60), "a connection is left");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn bytes_halves_and_ends_are_carried() {
    let (nodes, pairs) = two_nodes();
    let (mut client, mut server) = connected(&nodes, &pairs);
    let sent: Vec<u8> = (0..5 * WINDOW).map(|at| (at % 251) as u8).collect();
    let copy = sent.clone();
    let writer = std::thread::spawn(move || {
        client.write_all(&copy).unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        answer
    });
    let mut heard = Vec::new();
    server.read_to_end(&mut heard).unwrap();
    assert!(heard == sent);
    server.write_all(b"all of it").unwrap();
    drop(server);
    assert_eq!(writer.join().unwrap(), "all of it");
    nothing_is_left(&nodes);
}

#[test]
fn what_was_written_before_a_close_arrives_however_late_it_is_read() {
    let (nodes, pairs) = two_nodes();
    let (mut client, mut server) = connected(&nodes, &pairs);
    // All of it, and the end, may be sent before anything is read.
    let length = WINDOW - 128 * flow::OVERHEAD;
    server.write_all(&vec![7; length]).unwrap();
    drop(server);
    let second = Arc::clone(&nodes.lock().unwrap()[1]);
    let start = Instant::now();
    while second.count() > 0 {
        assert!(start.elapsed() < Duration::from_secs(60), "a closed end stays");
        std::thread::sleep(Duration::from_millis(1));
    }
    let mut heard = Vec::new();
    client.read_to_end(&mut heard).unwrap();
    assert_eq!(heard.len(), length);
    nothing_is_left(&nodes);
}

#[test]
fn who_writes_to_a_closed_end_hears_of_it_and_a_slow_reader_holds_up() {
    let (nodes, pairs) = two_nodes();
    let (client, server) = connected(&nodes, &pairs);
    client.set_nonblocking(true).unwrap();
    let mut written = 0;
    let start = Instant::now();
    let mut full = 0;
    while full < 20 {
        assert!(start.elapsed() < Duration::from_secs(60) && written < 64 << 20, "no end");
        match (&client).write(&[7; 65_536]) {
            Ok(bytes) => (written, full) = (written + bytes, 0),
            Err(error) => {
                assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
                full += 1;
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }
    drop(server);
    while socket::send_now(client.as_fd(), &[IoSlice::new(b"x")]).ok_or_errno(libc::EAGAIN) {
        assert!(start.elapsed() < Duration::from_secs(60), "the writer never hears of the end");
        std::thread::sleep(Duration::from_millis(1));
    }
    nothing_is_left(&nodes);
}

/// Whether a call worked or failed for this reason.
trait Tolerant {
    fn ok_or_errno(self, errno: i32) -> bool;
}

impl<T> Tolerant for Result<T, SysError> {
    fn ok_or_errno(self, errno: i32) -> bool {
        self.is_ok() || self.is_err_and(|error| error.errno == errno)
    }
}

#[test]
fn refusals_unused_connections_and_lost_nodes_leave_nothing() {
    let (nodes, pairs) = two_nodes();
    let first = Arc::clone(&nodes.lock().unwrap()[0]);
    assert_eq!(first.open(2, target()).unwrap_err(), libc::ECONNREFUSED);
    let (mut server, there) = UnixStream::pair().unwrap();
    pairs.ends.lock().unwrap().push(there.into());
    drop(first.open(2, target()).unwrap());
    assert_eq!(server.read(&mut [0]).unwrap(), 0, "given up");
    nothing_is_left(&nodes);
    let (mut client, _server) = connected(&nodes, &pairs);
    first.node_lost(2);
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    assert_eq!(first.count(), 0);
    // What is no message does no harm.
    for junk in [&b""[..], b"x", &[0; 11], &[9; 40]] {
        first.deliver(2, junk);
    }
}

/// Waits for one message, which brings as many descriptors as it may.
fn receive(socket: impl AsFd, most: usize) -> (Vec<u8>, Vec<OwnedFd>) {
    let socket = socket.as_fd();
    assert!(descriptor::wait_readable(socket, Some(60_000)).unwrap(), "nothing comes");
    let mut buffer = vec![0; most];
    let heard = descriptor::receive(socket, &mut buffer, MAX_DESCRIPTORS, DONT_WAIT).unwrap();
    assert!(!heard.truncated);
    buffer.truncate(heard.length);
    (buffer, heard.descriptors)
}

/// As [`connected`], for records.
fn connected_by_records(nodes: &Nodes, pairs: &Pairs) -> (OwnedFd, OwnedFd) {
    let pair = || descriptor::socket_pair(descriptor::SocketKind::Sequenced).unwrap();
    let ((client, here), (server, there)) = (pair(), pair());
    pairs.ends.lock().unwrap().push(there);
    let first = Arc::clone(&nodes.lock().unwrap()[0]);
    first.open(2, target()).unwrap().attach(here, 9).unwrap();
    (client, server)
}

#[test]
fn an_empty_record_is_not_the_end() {
    let (nodes, pairs) = two_nodes();
    let (client, server) = connected_by_records(&nodes, &pairs);
    let send = |bytes: &[u8]| socket::send_now(&client, &[IoSlice::new(bytes)]).unwrap();
    send(b"");
    assert_eq!(receive(&server, 100).0, b"");
    send(b"");
    send(b"more");
    drop(client);
    assert_eq!([(); 3].map(|()| receive(&server, 100).0), [&b""[..], b"more", b""]);
    nothing_is_left(&nodes);
}

#[test]
fn a_closing_after_a_shutdown_is_carried() {
    let (nodes, pairs) = two_nodes();
    let (client, mut server) = connected(&nodes, &pairs);
    client.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 0);
    assert!(!socket::is_hung_up(&server));
    drop(client);
    nothing_is_left(&nodes);
}

#[test]
fn records_keep_their_bounds_and_their_descriptors() {
    let (nodes, pairs) = two_nodes();
    let (client, server) = connected_by_records(&nodes, &pairs);
    let send = |bytes: &[u8]| socket::send_now(&client, &[IoSlice::new(bytes)]).unwrap();
    send(b"one");
    descriptor::send(client.as_fd(), b"two", &[client.as_fd(), server.as_fd()], 0).unwrap();
    send(b"third");
    let told = [(); 3].map(|()| receive(&server, 100));
    let short = told.each_ref().map(|(bytes, with)| (bytes.as_slice(), with.len()));
    assert_eq!(short, [(&b"one"[..], 0), (b"two", 2), (b"third", 0)]);
    drop(told);
    drop(client);
    assert_eq!(receive(&server, 100).0, b"", "the end");
    nothing_is_left(&nodes);
}

#[test]
fn descriptors_come_with_the_first_byte_of_their_message() {
    let (nodes, pairs) = two_nodes();
    let (client, server) = connected(&nodes, &pairs);
    let (reader, writer) = descriptor::pipe().unwrap();
    let send = |bytes: &[u8], with: &[std::os::fd::BorrowedFd<'_>]| {
        assert_eq!(descriptor::send(client.as_fd(), bytes, with, 0).unwrap(), bytes.len());
    };
    // All of it waits before the first byte is read.
    send(b"head", &[]);
    send(b"with", &[writer.as_fd()]);
    send(b"tail", &[]);
    let start = Instant::now();
    while socket::look_ahead(&server, &mut vec![0; LOOK_ROOM], false).is_err() {
        assert!(start.elapsed() < Duration::from_secs(60), "nothing comes");
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(receive(&server, 4).0, b"head");
    let (first, mut passed) = receive(&server, 1);
    assert_eq!((first.as_slice(), passed.len()), (&b"w"[..], 1));
    let (mut rest, mut server) = ([0; 7], server);
    server.read_exact(&mut rest).unwrap();
    assert_eq!(&rest, b"ithtail");
    // The only one that is left: the pipe ends with it.
    drop(writer);
    let mut writer = std::fs::File::from(passed.remove(0));
    writer.write_all(b"through").unwrap();
    drop(writer);
    let mut text = String::new();
    std::fs::File::from(reader).read_to_string(&mut text).unwrap();
    assert_eq!(text, "through");
}

#[test]
fn what_cannot_be_passed_ends_the_connection_with_a_reason() {
    let (nodes, pairs) = two_nodes();
    *pairs.refusal.lock().unwrap() = Some("no reason");
    let (client, server) = connected_by_records(&nodes, &pairs);
    descriptor::send(client.as_fd(), b"x", &[client.as_fd()], 0).unwrap();
    assert_eq!(receive(&server, 100).0, b"", "the end");
    assert_eq!(*pairs.refused.lock().unwrap(), [(9, "no reason".to_owned())], "who did it");
    nothing_is_left(&nodes);
    // The other side cannot make them: what was kept for them is given up.
    *pairs.refusal.lock().unwrap() = None;
    pairs.lost.store(true, Ordering::SeqCst);
    let (client, server) = connected_by_records(&nodes, &pairs);
    descriptor::send(client.as_fd(), b"x", &[client.as_fd()], 0).unwrap();
    assert_eq!(receive(&server, 100).0, b"", "the end");
    nothing_is_left(&nodes);
    assert_eq!(*pairs.returned.lock().unwrap(), [0; 4], "the first one");
}

#[test]
fn a_refusal_follows_the_earlier_messages() {
    let (nodes, pairs) = two_nodes();
    let (mut client, mut server) = connected(&nodes, &pairs);
    *pairs.refusal.lock().unwrap() = Some("no reason");
    client.write_all(&vec![7; WINDOW / 2]).unwrap();
    descriptor::send(client.as_fd(), b"x", &[client.as_fd()], 0).unwrap();
    assert_eq!(receive(&client, 100).0, b"", "the end");
    assert_eq!(server.read_to_end(&mut Vec::new()).unwrap(), WINDOW / 2);
    nothing_is_left(&nodes);
}

#[test]
fn a_program_that_takes_nothing_holds_up_what_is_passed() {
    // Long messages with few descriptors: an ordinary user may have only so many on their way.
    const BYTES: usize = 8192;
    const WITH: usize = 4;
    let (nodes, pairs) = two_nodes();
    let (client, server) = connected(&nodes, &pairs);
    let (mut sent, mut full) = (0, 0);
    while full < 50 {
        assert!(sent < 1000, "no end");
        match descriptor::send(client.as_fd(), &[7; BYTES], &[client.as_fd(); WITH], DONT_WAIT) {
            Ok(bytes) => {
                assert_eq!(bytes, BYTES);
                (sent, full) = (sent + 1, 0);
            }
            Err(error) => {
                assert_eq!(error.errno, libc::EAGAIN);
                full += 1;
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }
    let (mut bytes, mut with) = (0, 0);
    while bytes < sent * BYTES {
        let (heard, descriptors) = receive(&server, BYTES);
        assert!(!heard.is_empty(), "it has ended");
        (bytes, with) = (bytes + heard.len(), with + descriptors.len());
    }
    assert_eq!((bytes, with), (sent * BYTES, sent * WITH));
}

#[test]
fn a_connection_that_nobody_took_is_given_up_and_one_without_room_is_not() {
    let (nodes, pairs) = two_nodes();
    let second = Arc::clone(&nodes.lock().unwrap()[1]);
    let (mut client, mut server) = connected(&nodes, &pairs);
    let writer = std::thread::spawn(move || server.write_all(&vec![7; 3 * WINDOW]));
    let room = || second.table().by_id.values().map(|end| end.state().flow.room()).sum::<usize>();
    let start = Instant::now();
    // It has had room, and uses it up.
    while !second.table().by_id.values().all(|end| end.state().flow.has_begun()) || room() > 0 {
        assert!(start.elapsed() < Duration::from_secs(60), "a slow reader holds nothing up");
        std::thread::sleep(Duration::from_millis(1));
    }
    let (mut unwanted, lent) = UnixStream::pair().unwrap();
    second.lend(1, lent.into(), 0).unwrap();
    second.forget_unwanted(Duration::ZERO);
    assert_eq!(unwanted.read(&mut [0]).unwrap(), 0, "given up");
    let mut heard = Vec::new();
    client.read_to_end(&mut heard).unwrap();
    assert_eq!(heard.len(), 3 * WINDOW);
    writer.join().unwrap().unwrap();
}

#[test]
fn a_connection_is_lent_and_given_back() {
    let (nodes, _pairs) = two_nodes();
    let [first, second] = [0, 1].map(|node| Arc::clone(&nodes.lock().unwrap()[node]));
    let (mut far, lent) = UnixStream::pair().unwrap();
    let (mut program, end) = UnixStream::pair().unwrap();
    let id = first.lend(2, lent.into(), 0).unwrap();
    far.write_all(b"there").unwrap();
    second.borrowed(1, id).attach(end.into(), 0).unwrap();
    let mut heard = [0; 5];
    program.read_exact(&mut heard).unwrap();
    assert_eq!(&heard, b"there");
    program.write_all(b"back").unwrap();
    drop(program);
    let mut text = String::new();
    far.read_to_string(&mut text).unwrap();
    assert_eq!(text, "back");
    nothing_is_left(&nodes);
    let (mut far, lent) = UnixStream::pair().unwrap();
    let id = first.lend(2, lent.into(), 0).unwrap();
    first.returned(3, id);
    assert_eq!(first.count(), 1, "it was lent to another node");
    first.returned(2, id);
    assert_eq!(far.read(&mut heard).unwrap(), 0);
    assert_eq!(first.count(), 0);
}

#[test]
fn a_reset_after_the_end_frees_a_connection_that_its_client_keeps() {
    let (nodes, pairs) = two_nodes();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let there = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    pairs.ends.lock().unwrap().push(there.into());
    let (client, here) = UnixStream::pair().unwrap();
    let first = Arc::clone(&nodes.lock().unwrap()[0]);
    first.open(2, target()).unwrap().attach(here.into(), 9).unwrap();
    server.write_all(b"all").unwrap();
    server.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(&client).unwrap(), "all");
    socket::reset_at_close(&server);
    drop(server);
    nothing_is_left(&nodes);
}
