//! One node's part of a DC's network: its sockets' claims, its routes for datagrams, its device.
//!
//! Threads: one reads the device ([`wire`]), one hears of sockets that go and of the outside, one does
//! what may take a moment (routes, looking for sockets), from the first such thing on; a slow peer gets
//! one while something waits for it.

mod asking;
mod ends;
mod growth;
mod inside;
pub mod migration;
mod moving;
mod ports;
mod twins;
mod wire;

use crate::core::claims::fits;
use crate::core::{Holdings, Listeners, Routes};
use crate::lending::Lending;
use crate::messages::{Answer, Ask, Binding, Confirmation, Notice, Protocol};
use crate::outside::neighbours::Neighbours;
use crate::outside::tcp::Connections;
use crate::outside::udp::Datagrams;
use dvs_container::network::{DcNetwork, Handles, ipv6, mark_of, vxlan};
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::error::SysError;
use dvs_sys::inet::network_of;
use dvs_sys::netlink::Netlink;
use dvs_sys::poll::EventFd;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use ends::MAX_UNWATCHED;
pub use inside::{Inbound, MakeSocket};
pub use moving::{Move, MoveError};
pub use wire::Traffic;

/// Most jobs that wait for the worker.
const MAX_JOBS: usize = 4096;
/// How often a node of several looks for what it no longer needs, milliseconds.
const TIDY_EVERY: u32 = 5000;

/// The other nodes or the server cannot be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the net server cannot be reached")]
pub struct Unreachable;

/// Frames could not be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendError {
    /// No room; the frames are given back.
    Full(Vec<u8>),
    /// The node is gone, or not yet known.
    Gone,
}

/// How a member reaches the others.
pub trait Transport: Send + Sync {
    /// Asks the server and waits for its answer.
    ///
    /// # Errors
    /// [`Unreachable`].
    fn ask(&self, ask: &Ask) -> Result<Answer, Unreachable>;
    /// The answer to an [`Ask::Find`], if the server is in this process and knows it.
    fn find(&self, protocol: Protocol, target: SocketAddr) -> Option<Option<u16>> {
        let _ = (protocol, target);
        None
    }
    /// Tells the server, after all that was asked and told before; does not wait.
    fn tell(&self, ask: &Ask);
    /// Tells another node's member, in order; does not wait.
    fn notify(&self, node: u16, notice: &Notice);
    /// Sends frames to a node's member, without waiting.
    ///
    /// # Errors
    /// See [`SendError`].
    fn send(&self, node: u16, frames: Vec<u8>) -> Result<(), SendError>;
    /// The same, waiting for room.
    ///
    /// # Errors
    /// `Gone`, also when there was no room in time.
    fn send_within(&self, node: u16, frames: Vec<u8>, limit: Duration) -> Result<(), SendError>;
}

/// Where the other end of a connection will be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// On this node, or nowhere: the kernel knows best.
    Here,
    /// On another node.
    There {
        /// Which.
        node: u16,
        /// The mark by which packets get there.
        mark: u32,
    },
}

/// What the personality needs of a network when a program binds, listens or connects.
pub trait Sockets: Send + Sync {
    /// Claims a port for a socket (named by its `SO_COOKIE`) that is about to be bound, or, with
    /// `listens`, to listen. May wait. Once granted, [`Sockets::settled`] must be called.
    ///
    /// # Errors
    /// errno: `EADDRINUSE`, `ENOBUFS`; nothing is claimed then.
    fn claim(&self, socket: u64, binding: Binding, listens: bool) -> Result<(), i32>;
    /// The kernel has done what was claimed, or not: then the claim is given back.
    fn settled(&self, socket: u64, done: bool);
    /// A socket is about to listen. If it stands in for one of another node, that one listens now, or says an errno,
    /// and nothing has to be claimed. `None`: it does not. May wait.
    fn listen_elsewhere(&self, socket: u64, backlog: i32) -> Option<Result<(), i32>>;
    /// Whether a socket of this node takes the connections to this address.
    fn listens_here(&self, target: SocketAddr) -> bool;
    /// Who takes what is sent to this address, if that is known without asking another node.
    fn known(&self, protocol: Protocol, target: SocketAddr) -> Option<Way>;
    /// Who takes what is sent to this address? May wait.
    fn find(&self, protocol: Protocol, target: SocketAddr) -> Way;
    /// Whether a socket is of this network, not of one that a program has made for itself.
    fn has(&self, socket: &OwnedFd) -> bool;
    /// Whether an address is the DC's own.
    fn is_own(&self, address: IpAddr) -> bool;
    /// Whether this node's kernel lets `::1` pass to other nodes.
    fn carries_ipv6(&self) -> bool;
    /// A call is about to take an ephemeral port: sees to it that there is one. False if that needs
    /// waiting, which is not allowed.
    fn expect_port(&self, may_wait: bool) -> bool;
    /// The member that moves the sockets of migrating processes; `None` if they cannot move.
    fn member(&self) -> Option<&Member> {
        None
    }
}

/// What a member is made from.
pub struct MemberConfig {
    /// This node and the others.
    pub network: DcNetwork,
    /// The container's network.
    pub handles: Handles,
    /// Makes TCP sockets in the container.
    pub sockets: MakeSocket,
    /// Name of the DC's host.
    pub host_name: String,
}

struct Claim {
    binding: Binding,
    listens: bool,
    /// Claims whose outcome the kernel has not told yet; until then the socket may look unbound.
    settling: u32,
    /// The kernel has bound it to this port.
    bound: bool,
}

#[derive(Default)]
struct Claims {
    by_socket: HashMap<u64, Claim>,
    by_port: HashMap<(Protocol, u16), HashSet<u64>>,
    holdings: Holdings,
}

impl Claims {
    fn port_of(binding: &Binding) -> (Protocol, u16) {
        (binding.protocol, binding.address.port())
    }

    /// The claim of a socket, which is for this from now on.
    fn set(&mut self, socket: u64, binding: Binding) -> &mut Claim {
        if let Some(old) = self.by_socket.get(&socket) {
            let port = Claims::port_of(&old.binding);
            if port != Claims::port_of(&binding) {
                self.unlist(socket, port);
            }
        }
        self.by_port.entry(Claims::port_of(&binding)).or_default().insert(socket);
        let claim = Claim { binding, listens: false, settling: 0, bound: false };
        let claim = self.by_socket.entry(socket).or_insert(claim);
        claim.bound &= Claims::port_of(&claim.binding) == Claims::port_of(&binding);
        claim.binding = binding;
        claim
    }

    fn remove(&mut self, socket: u64) -> bool {
        let Some(claim) = self.by_socket.remove(&socket) else { return false };
        self.holdings.release(socket);
        self.unlist(socket, Claims::port_of(&claim.binding));
        true
    }

    fn unlist(&mut self, socket: u64, port: (Protocol, u16)) {
        if let Some(sockets) = self.by_port.get_mut(&port) {
            sockets.remove(&socket);
            if sockets.is_empty() {
                self.by_port.remove(&port);
            }
        }
    }

    /// Whether a socket here takes what is sent to this address.
    fn has(&self, protocol: Protocol, target: SocketAddr) -> bool {
        let sockets = self.by_port.get(&(protocol, target.port())).into_iter().flatten();
        let mut claims = sockets.filter_map(|socket| self.by_socket.get(socket));
        claims.any(|claim| {
            (claim.listens || protocol == Protocol::Udp)
                && fits(&claim.binding, protocol, target).is_some()
        })
    }
}

type Job = Box<dyn FnOnce(&Member) + Send>;

#[derive(Default)]
enum Jobs {
    /// There was none yet.
    #[default]
    None,
    Taken(SyncSender<Job>),
    Ended,
}

/// See the module.
pub struct Member {
    /// This node, and the nodes that the container was created on.
    network: DcNetwork,
    /// The container has other nodes, or may get some.
    spans: bool,
    transport: Arc<dyn Transport>,
    device: OwnedFd,
    routing: Mutex<Netlink>,
    sockets: Mutex<Netlink>,
    /// Hears of sockets that have gone.
    ends: Netlink,
    /// For each protocol.
    listens_for_ends: [Once; 2],
    filter: Netlink,
    filters: Once,
    claims: Mutex<Claims>,
    routes: Mutex<Routes>,
    listeners: Mutex<Listeners>,
    ports: ports::Ports,
    moved: Mutex<moving::Moved>,
    /// `::1` passes to other nodes.
    ipv6: bool,
    wire: wire::Wire,
    pub(crate) connections: Connections,
    pub(crate) datagrams: Datagrams,
    inside: inside::Inside,
    pub(crate) host_name: String,
    pub(crate) neighbours: OnceLock<Arc<dyn Neighbours>>,
    /// How many questions about them are open.
    pub(crate) questions: AtomicUsize,
    pub(crate) lending: OnceLock<Weak<Lending>>,
    jobs: Mutex<Jobs>,
    own: Weak<Member>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    stopped: AtomicBool,
    stop: EventFd,
}

impl std::fmt::Debug for Member {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Member").field("network", &self.network).finish_non_exhaustive()
    }
}

impl Member {
    /// Takes over a container's network.
    ///
    /// # Errors
    /// What the kernel says when it has no descriptors or threads left.
    pub fn start(
        config: MemberConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Member>, SysError> {
        let spans = config.network.members.len() > 1;
        Member::start_with(config, spans, transport)
    }

    fn start_with(
        config: MemberConfig,
        spans: bool,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Member>, SysError> {
        let Handles { device, routes, sockets, ends, outside, filter, ports } = config.handles;
        let ipv6 = spans
            && ipv6::meet(&routes, &filter, &config.network)
                .inspect_err(|error| log::warn!("::1 does not leave this node: {error}"))
                .is_ok();
        let outside = outside.map(TcpListener::from);
        let (datagrams, stop) = (Datagrams::new()?, EventFd::new()?);
        let member = Arc::new_cyclic(|own| Member {
            own: Weak::clone(own),
            wire: wire::Wire::new(&config.network),
            ports: ports::Ports::new(&config.network, spans, ports),
            spans,
            ipv6,
            network: config.network,
            transport,
            device,
            routing: Mutex::new(routes),
            sockets: Mutex::new(sockets),
            ends,
            listens_for_ends: [Once::new(), Once::new()],
            filter,
            filters: Once::new(),
            claims: Mutex::default(),
            routes: Mutex::default(),
            listeners: Mutex::default(),
            moved: Mutex::default(),
            connections: Connections::default(),
            datagrams,
            inside: inside::Inside::new(config.sockets),
            host_name: config.host_name,
            neighbours: OnceLock::new(),
            questions: AtomicUsize::new(0),
            lending: OnceLock::new(),
            jobs: Mutex::default(),
            threads: Mutex::default(),
            stopped: AtomicBool::new(false),
            stop,
        });
        let started = member
            .thread("net-device", Member::read_device)
            .and_then(|()| member.thread("net-events", move |member| member.hear(&outside)));
        if let Err(error) = started {
            member.stop();
            return Err(error);
        }
        Ok(member)
    }

    /// Ends all threads; packets are carried no more.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = self.stop.signal();
        self.wire.wake();
        self.connections.end();
        self.datagrams.end();
        *self.jobs.lock().unwrap_or_else(PoisonError::into_inner) = Jobs::Ended;
        let threads = std::mem::take(&mut *self.threads.lock().unwrap());
        for thread in threads {
            // A worker's job may be what ends the member.
            if thread.thread().id() != std::thread::current().id() {
                let _ = thread.join();
            }
        }
    }

    /// Counts of frames so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.wire.traffic()
    }

    /// The server or another member tells something; `confirm` is called when it is done, by another thread, or dropped.
    pub fn notice(&self, notice: Notice, confirm: impl FnOnce(Confirmation) + Send + 'static) {
        if let Notice::Forget(port) = notice {
            // Not by the worker, which may be late or full: the answer would be used for ever.
            self.listeners.lock().unwrap().forget(port);
        }
        self.run(move |member| {
            let confirmation = match notice {
                Notice::Route { version, key, node } => {
                    member.change_route(version, key, node);
                    Confirmation::Yes
                }
                Notice::Register(incarnation) => match member.register(incarnation) {
                    Ok(()) => Confirmation::Yes,
                    // Unconfirmed, it comes again.
                    Err(Unreachable) => return,
                },
                Notice::Forget(_) => Confirmation::Yes,
                Notice::Verify { socket, protocol } => member.verify(socket, protocol),
                Notice::Moved(end, at) => {
                    if let Err(error) = member.relocate(end, at) {
                        log::debug!("news of {end:?}: {error}");
                    }
                    Confirmation::Yes
                }
                Notice::Closed(end, version) => {
                    member.close_flow(end, version);
                    Confirmation::Yes
                }
            };
            confirm(confirmation);
        });
    }

    /// This node and another one both have a tunnel.
    pub fn use_tunnel(&self, node: u16, tunnel: vxlan::Tunnel) {
        if let Err(error) = vxlan::meet(&self.routing.lock().unwrap(), node, tunnel) {
            log::warn!("no VXLAN to node {node}: {error}");
        }
    }

    /// A node is gone: connections to it end.
    pub fn node_lost(&self, node: u16) {
        self.wire.lost(node);
        self.run(move |member| {
            // The switch answers for it, if it has had a tunnel or not.
            let _ = vxlan::part(&member.routing.lock().unwrap(), node);
            member.end_connections(node);
            // Now, since the node may come back before the next tidying.
            member.expire_flows();
        });
    }

    fn thread(
        self: &Arc<Self>,
        name: &str,
        body: impl FnOnce(&Arc<Member>) + Send + 'static,
    ) -> Result<(), SysError> {
        let member = Arc::clone(self);
        let spawned =
            std::thread::Builder::new().name(name.to_owned()).spawn(move || body(&member));
        let thread = spawned.map_err(|error| {
            SysError::new("clone", error.raw_os_error().unwrap_or(libc::EAGAIN))
        })?;
        self.threads.lock().unwrap().push(thread);
        Ok(())
    }

    /// Has the worker do something; it begins with the first job.
    fn run(&self, job: impl FnOnce(&Member) + Send + 'static) {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*jobs, Jobs::None)
            && let Some(member) = self.own.upgrade()
        {
            let (sender, receiver) = sync_channel(MAX_JOBS);
            match member.thread("net-worker", move |member| member.work(&receiver)) {
                Ok(()) => *jobs = Jobs::Taken(sender),
                Err(error) => log::warn!("no worker for the network: {error}"),
            }
        }
        let taken = match &*jobs {
            Jobs::Taken(sender) => sender.try_send(Box::new(job)).is_ok(),
            Jobs::None | Jobs::Ended => false,
        };
        if !taken {
            log::debug!("the network's worker takes no more jobs");
        }
    }

    fn work(&self, jobs: &Receiver<Job>) {
        while let Ok(job) = jobs.recv() {
            job(self);
        }
    }

    pub(crate) fn here(&self) -> u16 {
        self.network.node
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Waits until something is to be read, or the member is stopped: false.
    pub(crate) fn wait(&self, fd: &impl AsFd) -> bool {
        let mut waits = [Poll::readable(fd.as_fd()), Poll::readable(self.stop.as_fd())];
        let _ = poll(&mut waits, None);
        !self.is_stopped()
    }

    /// Takes news until the member ends: sockets that have gone, connections that were made outside,
    /// answers from there.
    fn hear(self: &Arc<Self>, outside: &[TcpListener; 2]) {
        let timeout = self.spans.then_some(TIDY_EVERY);
        let mut tidied = Instant::now();
        while !self.is_stopped() {
            let answers = self.datagrams.ready();
            let mut waits = [
                self.ends.as_fd(),
                answers,
                self.stop.as_fd(),
                outside[0].as_fd(),
                outside[1].as_fd(),
            ]
            .map(Poll::readable);
            if poll(&mut waits, timeout).is_err() {
                return;
            }
            if timeout.is_some_and(|every| tidied.elapsed().as_millis() >= every.into()) {
                tidied = Instant::now();
                self.run(Member::return_blocks);
                self.run(Member::expire_flows);
                self.run(Member::look_for_shut_down);
            }
            let [ended, answered, _, connected @ ..] = waits.map(|wait| wait.ready != 0);
            if ended {
                self.hear_ends();
            }
            for (listener, _) in outside.iter().zip(connected).filter(|(_, ready)| *ready) {
                self.accept_for_outside(listener);
            }
            if answered {
                self.receive_from_outside();
            }
        }
    }

    /// Sees to it that no socket has this port for stand-ins alone that are closed.
    fn settle_lent(&self, binding: &Binding) {
        let Some(lending) = self.lending.get().and_then(Weak::upgrade) else { return };
        match binding.protocol {
            Protocol::Tcp => lending.settle(binding.address.port()),
            Protocol::Udp => lending.settle_udp(binding.address.port()),
        }
    }

    /// Lets a bound socket of this node listen, for a program that has a stand-in of it.
    pub(crate) fn listen_for_other(
        &self,
        socket: &OwnedFd,
        cookie: u64,
        backlog: i32,
    ) -> Result<(), i32> {
        self.claim(cookie, self.binding_of(cookie).ok_or(libc::EINVAL)?, true)?;
        let done = dvs_sys::inet::listen(socket, backlog);
        self.settled(cookie, done.is_ok());
        done.map_err(|error| error.errno)
    }

    fn way_to(&self, place: Option<u16>) -> Way {
        match place {
            Some(node) if node != self.network.node => Way::There { node, mark: mark_of(node) },
            _ => Way::Here,
        }
    }
}

impl Sockets for Member {
    fn member(&self) -> Option<&Member> {
        Some(self)
    }

    fn claim(&self, socket: u64, binding: Binding, listens: bool) -> Result<(), i32> {
        if !listens {
            self.settle_lent(&binding);
        }
        self.watch(&binding);
        self.claims.lock().unwrap().set(socket, binding).settling += 1;
        let ask =
            if listens { Ask::Listen { socket, binding } } else { Ask::Bind { socket, binding } };
        let result = match self.ask(&ask) {
            Ok(Answer::Done) => Ok(()),
            Ok(Answer::InUse) => Err(libc::EADDRINUSE),
            Ok(_) | Err(Unreachable) => Err(libc::ENOBUFS),
        };
        if result.is_err() {
            self.settled(socket, false);
        } else if listens {
            self.claims.lock().unwrap().set(socket, binding).listens = true;
        }
        result
    }

    fn settled(&self, socket: u64, done: bool) {
        let mut claims = self.claims.lock().unwrap();
        let Some(claim) = claims.by_socket.get_mut(&socket) else { return };
        claim.settling = claim.settling.saturating_sub(1);
        claim.bound |= done;
        // A socket that is bound or listens already keeps what it has.
        if !claim.bound && claim.settling == 0 && !claim.listens {
            claims.remove(socket);
            drop(claims);
            self.transport.tell(&Ask::Release { socket });
        }
    }

    fn listen_elsewhere(&self, socket: u64, backlog: i32) -> Option<Result<(), i32>> {
        self.lending.get()?.upgrade()?.listen(socket, backlog)
    }

    fn listens_here(&self, target: SocketAddr) -> bool {
        self.claims.lock().unwrap().has(Protocol::Tcp, target)
    }

    fn known(&self, protocol: Protocol, target: SocketAddr) -> Option<Way> {
        let here = self.claims.lock().unwrap().has(protocol, target);
        if here || !self.spans {
            return Some(Way::Here);
        }
        if protocol == Protocol::Tcp
            && let Some(node) = self.listeners.lock().unwrap().get(target)
        {
            return Some(self.way_to(Some(node)));
        }
        self.transport.find(protocol, target).map(|place| self.way_to(place))
    }

    fn find(&self, protocol: Protocol, target: SocketAddr) -> Way {
        self.known(protocol, target).unwrap_or_else(|| {
            let asked = self.listeners.lock().unwrap().now();
            match self.ask(&Ask::Find { protocol, target }) {
                Ok(Answer::Stays(node)) => {
                    self.listeners.lock().unwrap().keep(asked, target, node);
                    self.way_to(Some(node))
                }
                Ok(Answer::At(place)) => self.way_to(place),
                _ => Way::Here,
            }
        })
    }

    fn has(&self, socket: &OwnedFd) -> bool {
        network_of(socket) == network_of(&self.ends)
    }

    fn carries_ipv6(&self) -> bool {
        self.ipv6
    }

    fn expect_port(&self, may_wait: bool) -> bool {
        if may_wait {
            self.provide_port();
        }
        may_wait || self.ports.spend()
    }

    fn is_own(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_unspecified() || crate::switch::frame::is_own(address)
    }
}
