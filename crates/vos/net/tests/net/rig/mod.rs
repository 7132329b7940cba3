//! Three nodes of a DC's network without containers: real namespaces, members and server, joined by queues.

#![allow(dead_code, unreachable_pub, reason = "each file of tests uses a part")]

use dvs_container::network::{self, DcNetwork};
use dvs_net::core::{Command, Event, Server};
use dvs_net::messages::{Answer, Ask, Binding, Notice, Protocol};
use dvs_net::{Member, MemberConfig, SendError, Sockets, Transport, Unreachable};
use dvs_sys::{inet, namespace};
use std::collections::HashMap;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Longest wait for anything.
pub const LIMIT: Duration = Duration::from_secs(60);
pub const NODES: [u16; 3] = [1, 2, 3];

/// See the module.
pub struct Rig {
    hub: Arc<Hub>,
    nodes: Vec<(Arc<Member>, Arc<File>)>,
}

impl Rig {
    /// `None`, and a line that says why, where there can be none. Node 3 has a pair of devices, not a TAP.
    pub fn new() -> Option<Rig> {
        let may = std::thread::spawn(|| namespace::unshare(libc::CLONE_NEWNET)).join().unwrap();
        if may.is_err() || File::open("/dev/net/tun").is_err() {
            println!("SKIPPED: needs root for network namespaces, and /dev/net/tun");
            return None;
        }
        let hub = Arc::new(Hub { server: Mutex::new(Server::new(NODES)), ..Hub::default() });
        let nodes: Vec<_> = NODES.iter().map(|node| start(*node, &hub)).collect();
        let cables = nodes.iter().map(|(member, _)| {
            let (cable, frames) = channel::<(u16, Vec<u8>)>();
            let receiver = Arc::downgrade(member);
            std::thread::spawn(move || {
                while let (Ok((from, mut message)), Some(member)) =
                    (frames.recv(), receiver.upgrade())
                {
                    member.deliver(from, &mut message);
                }
            });
            Plug { member: Arc::downgrade(member), cable }
        });
        assert!(hub.plugs.set(cables.collect()).is_ok());
        Some(Rig { hub, nodes })
    }

    pub fn member(&self, node: u16) -> &Arc<Member> {
        &self.nodes[usize::from(node) - 1].0
    }

    /// Waits until a node has dealt with all that it was told so far.
    pub fn wait_for_notices(&self, node: u16) {
        let (done, wait) = channel();
        let nothing = Notice::Verify { socket: 0, protocol: Protocol::Tcp };
        self.member(node).notice(nothing, move |_| done.send(()).unwrap());
        wait.recv_timeout(LIMIT).unwrap();
    }

    /// Asks the server for a block of ports in the name of a node.
    pub fn grants_block(&self, node: u16, block: u8) -> bool {
        Link { node, hub: Arc::clone(&self.hub) }.ask(&Ask::Lease(block)) == Ok(Answer::Done)
    }

    /// Has all links take no frames, or take them again.
    pub fn clog(&self, clogged: bool) {
        self.hub.clogged.store(clogged, Ordering::SeqCst);
    }

    /// How many sockets the server knows.
    pub fn claims(&self) -> usize {
        self.hub.server.lock().unwrap().sockets()
    }

    /// A listener of localhost on a node, if the port is granted.
    pub fn listen(&self, node: u16, port: u16, reuse_port: bool) -> Result<TcpListener, i32> {
        let (socket, address) =
            (self.on(node, || tcp_socket(false)), ([127, 0, 0, 1], port).into());
        let cookie = inet::SocketInfo::of(&socket).unwrap().cookie;
        let binding = Binding { reuse_port, ..binding(Protocol::Tcp, address) };
        self.member(node).claim(cookie, binding, true)?;
        inet::bind(&socket, &inet::encode(address)).unwrap();
        inet::listen(&socket, 8).unwrap();
        self.member(node).settled(cookie, true);
        Ok(socket.into())
    }

    /// Does something in the namespace of a node.
    pub fn on<T: Send>(&self, node: u16, body: impl FnOnce() -> T + Send) -> T {
        within(&self.nodes[usize::from(node) - 1].1, body)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.nodes.iter().for_each(|(member, _)| member.stop());
    }
}

/// A claim without options.
pub fn binding(protocol: Protocol, address: SocketAddr) -> Binding {
    Binding { protocol, address, only_v6: false, reuse_address: false, reuse_port: false, user: 0 }
}

/// Waits until something is so.
pub fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < LIMIT, "never happened: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// An unused TCP socket of the own namespace.
pub fn tcp_socket(ipv6: bool) -> OwnedFd {
    inet::new_socket(if ipv6 { libc::AF_INET6 } else { libc::AF_INET }, libc::SOCK_STREAM).unwrap()
}

fn within<T: Send>(space: &File, body: impl FnOnce() -> T + Send) -> T {
    let enter = || {
        namespace::enter(space.as_fd(), libc::CLONE_NEWNET).unwrap();
        body()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
}

fn start(node: u16, hub: &Arc<Hub>) -> (Arc<Member>, Arc<File>) {
    let network = DcNetwork { node, members: NODES.to_vec() };
    let build = || {
        let handles = network::enter_new(&network, node != 3).unwrap();
        (handles, Arc::new(File::open("/proc/thread-self/ns/net").unwrap()))
    };
    let (handles, space) = std::thread::scope(|scope| scope.spawn(build).join().unwrap());
    let own = Arc::clone(&space);
    let sockets = Box::new(move |family| Ok(within(&own, || tcp_socket(family == libc::AF_INET6))));
    let config = MemberConfig { network, handles, sockets, host_name: "rig".into() };
    (Member::start(config, Arc::new(Link { node, hub: Arc::clone(hub) })).unwrap(), space)
}

struct Plug {
    member: Weak<Member>,
    cable: Sender<(u16, Vec<u8>)>,
}

#[derive(Default)]
struct Hub {
    server: Mutex<Server>,
    plugs: OnceLock<Vec<Plug>>,
    askers: Mutex<HashMap<u64, Sender<Answer>>>,
    next: AtomicU64,
    clogged: AtomicBool,
}

impl Hub {
    fn plug(&self, node: u16) -> &Plug {
        &self.plugs.wait()[usize::from(node) - 1]
    }

    fn step(self: &Arc<Self>, event: Event) {
        let commands = self.server.lock().unwrap().step(event);
        for command in commands {
            match command {
                Command::Answer { number, answer } => {
                    let _ = self.askers.lock().unwrap().remove(&number).unwrap().send(answer);
                }
                Command::Tell { node, ticket, notice } => {
                    let Some(member) = self.plug(node).member.upgrade() else { continue };
                    let hub = Arc::clone(self);
                    member.notice(notice, move |said| {
                        hub.step(Event::Confirmed { ticket, confirmation: Some(said) });
                    });
                }
            }
        }
    }
}

struct Link {
    node: u16,
    hub: Arc<Hub>,
}

impl Transport for Link {
    fn ask(&self, ask: &Ask) -> Result<Answer, Unreachable> {
        let (number, (asker, answer)) = (self.hub.next.fetch_add(1, Ordering::Relaxed), channel());
        self.hub.askers.lock().unwrap().insert(number, asker);
        self.hub.step(Event::Ask { from: self.node, number, ask: *ask });
        answer.recv_timeout(LIMIT).map_err(|_| Unreachable)
    }

    fn tell(&self, ask: &Ask) {
        self.hub.step(Event::Ask { from: self.node, number: u64::MAX, ask: *ask });
    }

    fn notify(&self, node: u16, notice: &Notice) {
        if let Some(member) = self.hub.plug(node).member.upgrade() {
            member.notice(*notice, |_| {});
        }
    }

    fn send(&self, node: u16, frames: Vec<u8>) -> Result<(), SendError> {
        if self.hub.clogged.load(Ordering::SeqCst) {
            return Err(SendError::Full(frames));
        }
        self.hub.plug(node).cable.send((self.node, frames)).map_err(|_| SendError::Gone)
    }

    fn send_within(&self, node: u16, frames: Vec<u8>, _: Duration) -> Result<(), SendError> {
        eventually("the link takes frames", || !self.hub.clogged.load(Ordering::SeqCst));
        self.send(node, frames)
    }
}
