//! Two nodes in one process, with an ordered channel for each direction and a folder of names for each.

use super::*;
use crate::member::Unreachable;
use crate::streams::messages::Target;
use crate::streams::{Connected, Doors, StreamTransport};
use dvs_sys::datagram;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender as Posts, channel};

type Nodes = Arc<Mutex<Vec<Arc<Datagrams>>>>;

/// `None`: the test is over.
fn find(nodes: &Nodes, node: u16) -> Option<Arc<Datagrams>> {
    nodes.lock().unwrap().get(usize::from(node) - 1).cloned()
}

struct Channel {
    from: u16,
    nodes: Nodes,
    posts: Mutex<Posts<(u16, Vec<u8>)>>,
}

impl StreamTransport for Channel {
    fn ask(&self, node: u16, request: Vec<u8>) -> Result<Vec<u8>, Unreachable> {
        let peer = find(&self.nodes, node).ok_or(Unreachable)?;
        let (sender, receiver) = channel();
        peer.asked(self.from, &request, move |answer| sender.send(answer).unwrap());
        receiver.recv().map_err(|_| Unreachable)
    }

    fn post(&self, node: u16, message: Vec<u8>) -> Result<(), Unreachable> {
        self.posts.lock().unwrap().send((node, message)).map_err(|_| Unreachable)
    }
}

/// So many descriptors in one message cannot be unpacked.
const TOO_MANY: usize = 3;

/// Descriptors on their way, each message's at its number, and the reports of dropped ones.
#[derive(Default)]
struct Packed(Mutex<Vec<Vec<OwnedFd>>>, Mutex<Vec<(u64, i32)>>);

impl Doors for Packed {
    fn connect(&self, _: u16, _: &Target) -> Result<Connected, i32> {
        Err(libc::ECONNREFUSED)
    }

    fn pack(&self, _: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        let mut packed = self.0.lock().unwrap();
        packed.push(descriptors);
        Ok((packed.len() as u32 - 1).to_le_bytes().to_vec())
    }

    fn unpack(&self, _: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        let number = u32::from_le_bytes(content.try_into().unwrap()) as usize;
        let descriptors = std::mem::take(&mut self.0.lock().unwrap()[number]);
        if descriptors.len() == TOO_MANY { Err(libc::EMFILE) } else { Ok(descriptors) }
    }

    fn returned(&self, _: u16, _: &[u8]) {}

    fn descriptors_refused(&self, _: u32, _: &str) {}

    fn descriptors_dropped(&self, socket: u64, errno: i32) {
        self.1.lock().unwrap().push((socket, errno));
    }
}

/// Names of one node: a socket that another one has at a path is found at the path of the same file name here.
struct Folder {
    node: u16,
    folder: PathBuf,
    said: Mutex<Vec<Who>>,
    /// Names of senders that lead nowhere here.
    gone: Mutex<Vec<u8>>,
    /// Who has this holds up all that tell of a name in the tree.
    gate: Mutex<()>,
}

impl Folder {
    fn here(&self, written: &[u8]) -> PathBuf {
        let name = Path::new(std::ffi::OsStr::from_bytes(written)).file_name().unwrap();
        self.folder.join(self.node.to_string()).join(name)
    }
}

impl Ground for Folder {
    fn others(&self) -> Vec<u16> {
        vec![3 - self.node]
    }

    fn stand_in(&self, name: &Name) -> Result<Made, i32> {
        let path = self.here(&name.written);
        let socket = UnixDatagram::bind(path).map_err(|error| error.raw_os_error().unwrap())?;
        datagram::want_senders(&socket).unwrap();
        Ok(Made { socket: socket.into(), hidden: Vec::new() })
    }

    fn left(&self, _: &[u8]) {}

    fn door(&self, _: File) -> Result<Vec<u8>, i32> {
        drop(self.gate.lock());
        Ok(b"door".to_vec())
    }

    fn who(&self, sender: Sender, _: BorrowedFd<'_>) -> Who {
        Who { pid: sender.pid, uid: sender.uid, gid: sender.gid }
    }

    fn say(
        &self,
        message: BorrowedFd<'_>,
        from: Origin<'_>,
        (to, _): (&[u8], bool),
        who: Who,
    ) -> Result<(), i32> {
        let mut bytes = vec![0; datagram::MAX_LENGTH];
        let message = datagram::receive(message, &mut bytes, false).unwrap();
        let nameless = UnixDatagram::unbound().unwrap();
        let from = match from {
            Origin::Socket(socket) => socket,
            Origin::Name(name) => {
                self.gone.lock().unwrap().extend_from_slice(name);
                nameless.as_fd()
            }
        };
        let with: Vec<_> = message.descriptors.iter().map(AsFd::as_fd).collect();
        let address = dvs_sys::inet::unix_address(to);
        datagram::send(from, Some(&address), &bytes[..message.length], &with, None)
            .map_err(|error| error.errno)?;
        self.said.lock().unwrap().push(who);
        Ok(())
    }

    fn reach(&self, (to, _): (&[u8], bool)) -> Result<OwnedFd, i32> {
        let socket = UnixDatagram::unbound().unwrap();
        let connected = socket.connect(std::ffi::OsStr::from_bytes(to));
        connected.map(|()| socket.into()).map_err(|error| error.raw_os_error().unwrap())
    }
}

struct World {
    nodes: Nodes,
    grounds: Vec<Arc<Folder>>,
    packed: Arc<Packed>,
    folder: tempfile::TempDir,
}

impl World {
    fn new() -> World {
        let (nodes, folder) = (Nodes::default(), tempfile::tempdir().unwrap());
        let packed = Arc::new(Packed::default());
        let mut grounds = Vec::new();
        for node in 1..=2 {
            std::fs::create_dir(folder.path().join(node.to_string())).unwrap();
            let (sender, receiver) = channel::<(u16, Vec<u8>)>();
            let transport = Channel { from: node, nodes: Arc::clone(&nodes), posts: sender.into() };
            let doors = Arc::clone(&packed) as Arc<dyn Doors>;
            let ground = Folder {
                node,
                folder: folder.path().into(),
                said: Mutex::default(),
                gone: Mutex::default(),
                gate: Mutex::default(),
            };
            let ground = Arc::new(ground);
            grounds.push(Arc::clone(&ground));
            let datagrams = Datagrams::start(node, 1, Arc::new(transport), doors, ground).unwrap();
            nodes.lock().unwrap().push(datagrams);
            let all = Arc::clone(&nodes);
            std::thread::spawn(move || {
                for (to, message) in receiver {
                    find(&all, to).inspect(|peer| peer.deliver(node, &message));
                }
            });
        }
        World { nodes, grounds, packed, folder }
    }

    fn node(&self, node: usize) -> Arc<Datagrams> {
        Arc::clone(&self.nodes.lock().unwrap()[node - 1])
    }

    fn path(&self, node: usize, name: &str) -> PathBuf {
        self.folder.path().join(node.to_string()).join(name)
    }

    /// A program's socket on a node.
    fn bind(&self, node: usize, name: &str) -> UnixDatagram {
        let socket = UnixDatagram::unbound().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let path = self.path(node, name);
        let address = dvs_sys::inet::unix_address(path.as_os_str().as_bytes());
        let bind = || dvs_sys::inet::bind(&socket, &address).map_err(|error| error.errno);
        self.node(node).bind_own(socket.as_fd(), path.as_os_str().as_bytes(), bind).unwrap();
        socket
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.nodes.lock().unwrap().drain(..).for_each(|node| node.stop());
    }
}

fn refused(result: std::io::Result<usize>) -> bool {
    result.is_err_and(|error| error.raw_os_error() == Some(libc::ECONNREFUSED))
}

#[test]
fn messages_reach_other_nodes_and_answers_come_back() {
    let world = World::new();
    let (server, client) = (world.bind(1, "server"), world.bind(2, "client"));
    client.connect(world.path(2, "server")).unwrap();
    server.connect(world.path(1, "client")).unwrap();
    let mut buffer = vec![0; datagram::MAX_LENGTH];
    for length in [0, 1, 1000, 150_000] {
        client.send(&vec![7; length]).unwrap();
        let (got, from) = server.recv_from(&mut buffer).unwrap();
        assert_eq!((got, from.as_pathname()), (length, Some(&*world.path(1, "client"))));
        server.send(&buffer[..got]).unwrap();
        assert_eq!(client.recv(&mut buffer).unwrap(), length);
    }
    let (uid, gid) = dvs_sys::process::effective_ids();
    let said = world.grounds[0].said.lock().unwrap();
    assert_eq!(said[0], Who { pid: std::process::id(), uid, gid });
}

#[test]
fn who_has_no_name_can_send_and_descriptors_come_along() {
    let world = World::new();
    let server = world.bind(1, "server");
    let client = UnixDatagram::unbound().unwrap();
    let address = world.path(2, "server");
    let address = dvs_sys::inet::unix_address(address.as_os_str().as_bytes());
    let with = [client.as_fd(), client.as_fd()];
    datagram::send(&client, Some(&address), b"with", &with, None).unwrap();
    let mut wait = [dvs_sys::descriptor::Poll::readable(server.as_fd())];
    assert_eq!(dvs_sys::descriptor::poll(&mut wait, Some(60_000)).unwrap(), 1);
    let message = datagram::receive(&server, &mut [0; 9], false).unwrap();
    assert_eq!((message.length, message.name, message.descriptors.len()), (4, Vec::new(), 2));
}

#[test]
fn descriptors_that_cannot_be_created_are_reported_and_the_bytes_arrive() {
    let world = World::new();
    let (server, client) = (world.bind(1, "server"), UnixDatagram::unbound().unwrap());
    client.connect(world.path(2, "server")).unwrap();
    datagram::send(&client, None, b"with", &[client.as_fd(); TOO_MANY], None).unwrap();
    assert!(dvs_sys::descriptor::wait_readable(server.as_fd(), Some(60_000)).unwrap());
    let message = datagram::receive(&server, &mut [0; 9], false).unwrap();
    assert_eq!((message.length, message.descriptors.len()), (4, 0));
    let inode = dvs_sys::stat::fstat(&server).unwrap().inode;
    assert_eq!(*world.packed.1.lock().unwrap(), [(inode, libc::EMFILE)]);
}

#[test]
fn order_is_kept_and_a_full_queue_holds_senders_up() {
    const COUNT: u32 = 3000;
    let world = World::new();
    let server = world.bind(1, "server");
    let client = UnixDatagram::unbound().unwrap();
    client.connect(world.path(2, "server")).unwrap();
    client.set_nonblocking(true).unwrap();
    let mut sent = 0;
    // Nobody reads: so much is taken, and no more. The end of a program does not wait for it.
    loop {
        match client.send(&u32::to_ne_bytes(sent)) {
            Ok(_) => sent += 1,
            Err(error) => {
                assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
                let before = sent;
                world.node(2).settle();
                while client.send(&u32::to_ne_bytes(sent)).is_ok() {
                    sent += 1;
                }
                if sent == before {
                    break;
                }
            }
        }
        assert!(sent < COUNT, "everything is taken");
    }
    client.set_nonblocking(false).unwrap();
    let sender = std::thread::spawn(move || {
        (sent..COUNT).for_each(|number| _ = client.send(&number.to_ne_bytes()).unwrap());
    });
    let mut bytes = [0; 4];
    for number in 0..COUNT {
        assert_eq!(server.recv(&mut bytes).unwrap(), 4);
        assert_eq!(u32::from_ne_bytes(bytes), number);
    }
    sender.join().unwrap();
}

#[test]
fn what_a_program_has_sent_is_there_when_its_end_is_told() {
    let world = World::new();
    let server = world.bind(1, "server");
    server.set_nonblocking(true).unwrap();
    for number in 0..200_u8 {
        let client = UnixDatagram::unbound().unwrap();
        client.send_to(&[number], world.path(2, "server")).unwrap();
        drop(client);
        world.node(2).settle();
        let mut byte = [0];
        assert_eq!(server.recv(&mut byte).unwrap(), 1);
        assert_eq!(byte, [number]);
    }
}

#[test]
fn a_message_bears_the_name_of_a_socket_that_is_gone() {
    let world = World::new();
    let (server, client) = (world.bind(1, "server"), world.bind(2, "client"));
    client.send_to(b"x", world.path(2, "server")).unwrap();
    drop(client);
    world.node(2).settle();
    assert_eq!(server.recv(&mut [0]).unwrap(), 1);
    let name = world.grounds[0].gone.lock().unwrap().clone();
    // Which is first matters to nobody.
    assert!(name.is_empty() || name == world.path(2, "client").as_os_str().as_bytes());
}

#[test]
fn who_sends_to_a_socket_that_is_gone_is_refused() {
    let world = World::new();
    let client = UnixDatagram::unbound().unwrap();
    for _ in 0..20 {
        let server = world.bind(1, "server");
        let copy = server.try_clone().unwrap();
        client.send_to(b"x", world.path(2, "server")).unwrap();
        drop(server);
        world.node(1).settle();
        client.send_to(b"y", world.path(2, "server")).unwrap();
        drop(copy);
        world.node(1).settle();
        assert!(refused(client.send_to(b"z", world.path(2, "server"))));
        assert_eq!((world.node(1).count(), world.node(2).count()), ((0, 0), (0, 0)));
        for node in 1..=2 {
            std::fs::remove_file(world.path(node, "server")).unwrap();
        }
    }
}

#[test]
fn nothing_waits_for_a_lost_node() {
    let world = World::new();
    let _server = world.bind(1, "server");
    let client = UnixDatagram::unbound().unwrap();
    client.connect(world.path(2, "server")).unwrap();
    client.set_nonblocking(true).unwrap();
    while client.send(b"x").is_ok() {}
    client.set_nonblocking(false).unwrap();
    let sender = std::thread::spawn(move || {
        loop {
            if let Err(error) = client.send(b"x") {
                return error.raw_os_error();
            }
        }
    });
    world.node(2).node_lost(1);
    assert_eq!(sender.join().unwrap(), Some(libc::ECONNREFUSED));
    world.node(2).settle();
}

#[test]
fn one_of_two_nodes_gets_a_name_that_both_want() {
    for _ in 0..50 {
        let world = World::new();
        let bind = |node: usize| {
            let socket = UnixDatagram::unbound().unwrap();
            let path = world.path(node, "name");
            let address = dvs_sys::inet::unix_address(path.as_os_str().as_bytes());
            let bind = || dvs_sys::inet::bind(&socket, &address).map_err(|error| error.errno);
            let bound =
                world.node(node).bind_own(socket.as_fd(), path.as_os_str().as_bytes(), bind);
            (socket, bound)
        };
        let (one, two) = std::thread::scope(|scope| {
            let (one, two) = (scope.spawn(|| bind(1)), scope.spawn(|| bind(2)));
            (one.join().unwrap(), two.join().unwrap())
        });
        let both = [one.1, two.1];
        assert_eq!(both.iter().filter(|bound| bound.is_ok()).count(), 1, "{both:?}");
        assert!(both.contains(&Err(libc::EADDRINUSE)));
    }
}

#[test]
fn who_finds_the_file_of_a_socket_waits_until_that_leads_to_it() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let socket = UnixDatagram::unbound().unwrap();
    two.meet();
    assert!(!one.makes(7));
    one.binds(7, socket.as_fd(), b"name").unwrap();
    assert!(one.makes(7));
    let made = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            two.meet();
            assert!(made.load(Ordering::SeqCst));
        });
        while one.asked.load(Ordering::Relaxed) == 0 {
            std::thread::yield_now();
        }
        made.store(true, Ordering::SeqCst);
        let (failed, errno) = channel();
        one.made(7, Err(libc::EEXIST), move |errno| failed.send(errno).unwrap());
        assert_eq!(errno.recv(), Ok(libc::EEXIST));
    });
    assert!(!one.makes(7));
}

/// A bind has the lock of its folder, for which the other nodes may be waiting.
#[test]
fn no_bind_waits_for_the_other_nodes_however_many_there_are() {
    const COUNT: u32 = MAX_MAKING as u32 + 4;
    let world = World::new();
    let (one, (done, heard)) = (world.node(1), channel());
    let file = File { object: (1, 1), mode: 0o777, owner: (0, 0) };
    let sockets: Vec<_> = (0..=COUNT).map(|_| UnixDatagram::unbound().unwrap()).collect();
    for (thread, socket) in (0..).zip(&sockets) {
        one.binds(thread, socket.as_fd(), format!("name{thread}").as_bytes()).unwrap();
        assert!(one.makes(thread));
    }
    let gate = world.grounds[0].gate.lock().unwrap();
    for thread in 0..COUNT {
        let (one, done) = (Arc::clone(&one), done.clone());
        std::thread::spawn(move || {
            one.made(thread, Ok(file), |errno| panic!("errno {errno}"));
            done.send(0).unwrap();
        });
    }
    let next = || heard.recv_timeout(Duration::from_secs(60)).expect("a bind goes on");
    assert!((0..COUNT).all(|_| next() == 0));
    assert_eq!(one.state().offering, MAX_MAKING);
    one.state().offers.extend((0..2 * MAX_SOCKETS).map(|_| Box::new(|| ()) as Box<_>));
    one.made(COUNT, Ok(file), move |errno| done.send(errno).unwrap());
    assert_eq!(next(), libc::ENOBUFS);
    drop(gate);
    let waits = |state: &mut State| !state.making.is_empty();
    drop(one.made.wait_timeout_while(one.state(), Duration::from_secs(60), waits));
    assert_eq!(world.node(2).count(), (0, COUNT as usize));
}

#[test]
fn a_name_that_is_taken_on_another_node_alone_is_tried_again() {
    let world = World::new();
    let _other = UnixDatagram::bind(world.path(2, "name")).unwrap();
    let socket = UnixDatagram::unbound().unwrap();
    let path = world.path(1, "name").into_os_string().into_encoded_bytes();
    let address = dvs_sys::inet::unix_address(&path);
    let bind = || dvs_sys::inet::bind(&socket, &address).map_err(|error| error.errno);
    let bound = world.node(1).bind_own(socket.as_fd(), &path, bind);
    assert_eq!(bound, Err(libc::EADDRINUSE), "and not that the socket has a name");
}

#[test]
fn sockets_stand_ins_and_requests_are_bounded() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let name = |name: &str| {
        let written = world.path(1, name).into_os_string().into_encoded_bytes();
        Name { written, place: Place::Own }
    };
    let ask = |ask: Ask| {
        let (sender, receiver) = channel();
        one.asked(2, &encode(&ask), move |answer| sender.send(answer).unwrap());
        decode::<i32>(&receiver.recv().unwrap()).unwrap()
    };
    one.asked.fetch_add(MAX_ASKED, Ordering::Relaxed);
    assert_eq!(ask(Ask::Bound(1, name("a"))), libc::EAGAIN);
    assert_eq!(ask(Ask::Gone(vec![1])), 0);
    one.asked.fetch_sub(MAX_ASKED, Ordering::Relaxed);
    assert_eq!(ask(Ask::Bound(1, name("b"))), 0);
    let like = Arc::clone(&one.state().stand_ins[&SocketId { node: 2, number: 1 }]);
    let others = (2..=MAX_SOCKETS as u64).map(|number| SocketId { node: 2, number });
    one.state().stand_ins.extend(others.map(|id| (id, Arc::clone(&like))));
    assert_eq!(ask(Ask::Bound(0, name("c"))), libc::ENOBUFS);
    let others = (0..MAX_SOCKETS as u64).map(|number| {
        let own = Own {
            inode: 0,
            watch: -1,
            written: Vec::new(),
            door: Vec::new(),
            hidden: false,
            place: Place::Own,
            reached: false,
            since: Instant::now(),
            incoming: Incoming::default(),
            again: None,
            reach: None,
        };
        (number, own)
    });
    two.state().own.extend(others);
    let socket = UnixDatagram::unbound().unwrap();
    assert_eq!(two.binds(7, socket.as_fd(), b"name"), Err(libc::ENOBUFS));
}

#[test]
fn hostile_messages_change_nothing() {
    let world = World::new();
    let server = world.bind(1, "server");
    let number = *world.node(1).state().own.keys().next().unwrap();
    let one = world.node(1);
    one.deliver(2, b"");
    one.deliver(2, &encode(&Note::Taken(number)));
    one.deliver(2, &encode(&Note::Full(u64::MAX)));
    let letter = messages::Letter {
        name: b"/nobody".to_vec(),
        who: Who { pid: 1, uid: 2, gid: 3 },
        descriptors: None,
        bytes: b"x".to_vec(),
    };
    // More than fit into the window: what is too much is dropped.
    for _ in 0..flow::WINDOW * 100 {
        one.deliver(2, &encode(&Note::Letter(number, letter.clone())));
        one.deliver(2, &encode(&Note::Letter(99, letter.clone())));
    }
    let (length, from) = server.recv_from(&mut [0; 9]).unwrap();
    assert_eq!((length, from.is_unnamed()), (1, true));
    for written in [Vec::new(), vec![b'x'; messages::MAX_NAME + 1]] {
        let name = Name { written, place: Place::Own };
        let id = SocketId { node: 2, number: 1 };
        assert_eq!(one.stand_in(id, &name), Err(libc::EINVAL));
    }
}
