//! Connections between programs of different nodes that are carried as bytes, over DVK endpoints
//! `streams@N`, one for every node of a container of several: unix sockets, and clients of published
//! ports.

use super::datagrams::DatagramPart;
use super::fd_passing::Passing;
use crate::message_gate::MessageGate;
use crate::output_barrier::OutputBarrier;
use crate::send_queue::Poster;
use crate::transport::Directory;
use dvs_carry::IdMap;
use dvs_container::Launcher;
use dvs_container::launch::{Bytes, SocketOwner, SocketRequest};
use dvs_dvk::{Address, Endpoint, MessageKind};
use dvs_linux::Personality;
use dvs_linux::ports::{Connecting, Connections};
use dvs_net::datagrams::Datagrams;
use dvs_net::publish::{Carried, Flow, Heading, Publisher};
use dvs_net::streams::messages::{MAX_GROUPS, Opened, Other, Owner, Target};
use dvs_net::streams::{Connected, Doors, StreamTransport, Streams};
use dvs_net::{Inbound, Member, Unreachable};
use dvs_store::folders::fresh_number;
use dvs_sys::descriptor::peer_credentials;
use dvs_sys::inet;
use dvs_sys::task::TaskStatus;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// How long a node may take to connect to a program of its.
const PATIENCE: Duration = Duration::from_secs(40);

/// The ways to the other nodes' parts.
pub(super) struct Links {
    pub(super) poster: Arc<Poster>,
    pub(super) directory: Arc<Directory>,
}

impl StreamTransport for Links {
    fn ask(&self, node: u16, request: Vec<u8>) -> Result<Vec<u8>, Unreachable> {
        let address = self.directory.of(node).ok_or(Unreachable)?;
        self.poster.pass_gate();
        self.poster.endpoint().call(&address, request, PATIENCE).map_err(|error| {
            log::debug!("asking node {node} for a connection: {error}");
            Unreachable
        })
    }

    fn post(&self, node: u16, message: Vec<u8>) -> Result<(), Unreachable> {
        let address = self.directory.of(node).ok_or(Unreachable)?;
        self.poster.post(&address, message).map_err(|error| {
            log::debug!("a carried connection to node {node}: {error}");
            Unreachable
        })
    }
}

/// Connects to programs of this node for those of others.
pub(crate) struct PartDoors {
    pub(crate) gate: Arc<MessageGate>,
    pub(crate) launcher: Launcher,
    pub(crate) member: Option<Weak<Member>>,
    pub(crate) uids: IdMap,
    pub(crate) gids: IdMap,
    /// Comes later than the first connection could.
    pub(crate) personality: Arc<OnceLock<Weak<Personality>>>,
    pub(crate) passing: Arc<Passing>,
}

impl Doors for PartDoors {
    fn begin_passing(&self) {
        self.passing.take_file_ids();
    }

    fn pack(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        self.passing.pack(to, descriptors, false)
    }

    fn pack_peeked(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        self.passing.pack(to, descriptors, true)
    }

    fn is_ready(&self, from: u16, content: &[u8]) -> bool {
        self.passing.is_ready(from, content)
    }

    fn unpack(&self, from: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        self.passing.unpack(from, content)
    }

    fn returned(&self, by: u16, content: &[u8]) {
        self.passing.returned(by, content);
    }

    fn descriptors_refused(&self, program: u32, why: &str) {
        if let Some(personality) = self.personality.get().and_then(Weak::upgrade) {
            personality.descriptors_refused(program, why);
        }
    }

    fn descriptors_dropped(&self, socket: u64, errno: i32) {
        if let Some(personality) = self.personality.get().and_then(Weak::upgrade) {
            personality.descriptors_dropped(socket, errno);
        }
    }

    fn connect(&self, from: u16, target: &Target) -> Result<Connected, i32> {
        match target {
            Target::Port { port, client } => {
                let member = self.member.as_ref().and_then(Weak::upgrade);
                let socket = member.ok_or(libc::ECONNREFUSED)?.connect_inside(*port, *client)?;
                Ok(Connected { socket, other: Other::default(), program: 0 })
            }
            Target::Resident { .. } | Target::Divert(..) | Target::Parked(_) => Err(libc::EPROTO),
            Target::Listener(cookie) => {
                let socket = self.passing.lending()?.join(from, *cookie)?;
                Ok(Connected { socket, other: Other::default(), program: 0 })
            }
            Target::Neighbour(dial) => {
                let member = self.member.as_ref().and_then(Weak::upgrade);
                let socket = member.ok_or(libc::EHOSTUNREACH)?.connect_neighbour(*dial)?;
                Ok(Connected { socket, other: Other::default(), program: 0 })
            }
            Target::Unix { kind, name, standpoint, client } => {
                let request = SocketRequest::Connected {
                    kind: *kind,
                    name: Bytes::from(name.clone()),
                    standpoint: standpoint.clone(),
                    client: seen(client),
                };
                let socket = self.launcher.socket(request, None)?;
                let (other, program) = other(&socket, (&self.uids, &self.gids))?;
                Ok(Connected { socket, other, program })
            }
        }
    }
}

/// The program that a unix socket is connected to, in the container's numbers; its pid outside.
pub(super) fn other(socket: &OwnedFd, (uids, gids): (&IdMap, &IdMap)) -> Result<(Other, u32), i32> {
    let name = inet::unix_peer(socket).map_err(|error| error.errno)?;
    let owner = peer_credentials(socket.as_fd()).map_err(|error| error.errno)?;
    let program = u32::try_from(owner.pid).unwrap_or(0);
    let pid = TaskStatus::read(program).map_or(0, |status| status.inner_process());
    let (uid, gid) = (uids.inside(owner.uid), gids.inside(owner.gid));
    Ok((Other { name, owner: Owner { pid, uid, gid, groups: Vec::new() } }, program))
}

/// Whom a socket shows, as the launcher wants it.
pub(crate) fn seen(owner: &Owner) -> SocketOwner {
    let Owner { pid, uid, gid, groups } = owner.clone();
    SocketOwner { pid, uid, gid, groups }
}

/// Connects unix sockets of this node's programs to those of others.
pub(crate) struct Outward {
    pub(crate) gate: Arc<MessageGate>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) launcher: Launcher,
    pub(crate) uids: IdMap,
    pub(crate) gids: IdMap,
    pub(crate) datagrams: Arc<Datagrams>,
    /// The network namespace is not the container's own, nor are the names in it.
    pub(crate) shares_network: bool,
}

impl Outward {
    /// `None` if some node cannot flush.
    fn barrier(&self) -> Option<&Arc<OutputBarrier>> {
        self.gate.barrier.get()
    }
}

impl Connections for Outward {
    fn others(&self) -> Vec<u16> {
        self.directory.nodes()
    }

    fn connect(&self, node: u16, connecting: &Connecting<'_>) -> Result<(), i32> {
        let Connecting { socket, kind, name, standpoint, program, joining } = *connecting;
        let groups = program.groups.iter().take(MAX_GROUPS);
        let client = Owner {
            pid: program.inner_process(),
            uid: self.uids.inside(program.uids[1]),
            gid: self.gids.inside(program.gids[1]),
            groups: groups.map(|group| self.gids.inside(*group)).collect(),
        };
        let (name, standpoint) = (name.to_vec(), standpoint.clone());
        let opening = self.streams.open(node, Target::Unix { kind, name, standpoint, client })?;
        let request = SocketRequest::Joined {
            name: Bytes::from(opening.other.name.clone()),
            server: seen(&opening.other.owner),
        };
        let joining = joining.lock();
        let end = self.launcher.socket(request, Some(socket.as_fd()))?;
        drop(joining);
        opening.attach(end, program.process)
    }

    fn leads_here(&self, path: &[u8]) -> bool {
        // A socket of datagrams is turned away for its kind where the kernel has found one by the file, and the
        // listener notices nothing.
        let request = SocketRequest::Reaching { to: Bytes::from(path.to_vec()), hidden: false };
        self.launcher.socket(request, None).is_err_and(|errno| errno == libc::EPROTOTYPE)
    }

    fn find(&self, thread: u32, path: &[u8]) -> Option<OwnedFd> {
        let root = std::ffi::CString::new(format!("/proc/{thread}/root")).ok()?;
        let root = dvs_sys::hostfile::open_path(&root).ok()?;
        self.launcher.socket(SocketRequest::Found(path.to_vec().into()), Some(root.as_fd())).ok()
    }

    fn binds(&self, thread: u32, socket: &OwnedFd, name: &[u8]) -> Result<(), i32> {
        self.datagrams.binds(thread, socket.as_fd(), name)
    }

    fn bind_everywhere(
        &self,
        socket: &OwnedFd,
        name: &[u8],
        bind: &dyn Fn() -> Result<(), i32>,
    ) -> Result<(), i32> {
        if self.shares_network && name.first() == Some(&0) {
            return Err(libc::EOPNOTSUPP);
        }
        self.datagrams.bind_own(socket.as_fd(), name, bind)
    }

    fn tell_ends(&self) {
        self.datagrams.tell_ends();
    }

    fn is_unsettled(&self) -> bool {
        self.streams.synchronize();
        self.datagrams.is_unsettled()
            || !self.streams.borrowed_sockets().is_empty()
            || self.gate.has_delayed_messages()
    }

    fn settle(&self) {
        self.datagrams.settle();
        self.gate.before_exit();
        self.barrier().inspect(|it| it.before_exit());
    }

    fn flush_output(&self, thread: u32) {
        if let Some(barrier) = self.barrier() {
            barrier.flush_process(thread, None);
        }
    }

    fn has_unflushed_output(&self) -> bool {
        self.barrier().is_some_and(|it| !it.unflushed().is_empty())
    }

    fn flush_before_signal(&self, thread: u32) {
        self.barrier().inspect(|it| it.before_signal(thread));
    }

    fn flush_before_placement(&self, thread: u32) {
        self.barrier().inspect(|it| it.before_change(thread));
    }

    fn is_shared(&self, inode: u64) -> bool {
        self.streams.is_shared(inode)
    }

    fn shut_down_after_output(&self, socket: &OwnedFd) -> Option<Receiver<()>> {
        self.streams.shut_down_after_output(socket)
    }
}

/// The carried connections of one node's part, with their endpoint.
pub(crate) struct StreamPart {
    /// What is sent without connections.
    pub(crate) datagrams: DatagramPart,
    pub(crate) streams: Arc<Streams>,
    endpoint: Endpoint,
    pub(crate) directory: Arc<Directory>,
    links: Arc<Links>,
    /// At home: who has the clients of published ports.
    publisher: Arc<OnceLock<Weak<Publisher>>>,
}

impl StreamPart {
    /// Serves the endpoint.
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn start(
        node: u16,
        endpoint: Endpoint,
        doors: &Arc<PartDoors>,
        datagrams: DatagramPart,
    ) -> Result<StreamPart, String> {
        let directory = Arc::new(Directory::default());
        let links = Arc::new(Links {
            poster: doors.gate.poster(endpoint.clone()),
            directory: Arc::clone(&directory),
        });
        let member = doors.member.clone();
        let transport = Arc::clone(&links) as Arc<dyn StreamTransport>;
        let doors = Arc::clone(doors) as Arc<dyn Doors>;
        let streams = Streams::start(node, fresh_number(5) >> 1, transport, doors)
            .map_err(|error| error.to_string())?;
        let publisher: Arc<OnceLock<Weak<Publisher>>> = Arc::default();
        let (weak, at_home) = (Arc::downgrade(&streams), Arc::clone(&publisher));
        let known = Arc::clone(&directory);
        endpoint.set_handler(move |mut message| {
            let Some(streams) = weak.upgrade() else { return };
            let from = message.source.node.0;
            if let Some(reply) = message.take_reply() {
                // A joining node accepts clients before it is introduced here, where their data would be dropped. Its
                // publisher repeats the request.
                if known.of(from).is_none_or(|it| it.incarnation != message.source.incarnation) {
                    return reply.reply(dvs_net::messages::encode(&Opened::No(libc::EHOSTUNREACH)));
                }
                streams.asked(from, &message.body, move |answer| reply.reply(answer));
            } else if message.kind != MessageKind::Post {
                log::error!("node {from}: unexpected socket message");
            } else if let Some(Carried { heading, flow, data }) = Carried::decode(&message.body) {
                match (heading, member.as_ref().and_then(Weak::upgrade)) {
                    (Heading::Client, _) => answer_client(&at_home, flow, data),
                    (Heading::Program(known), Some(member)) => {
                        member.take_inside(known, flow, data);
                    }
                    (Heading::Program(_), None) => {}
                }
            } else {
                streams.deliver(from, &message.body);
            }
        });
        Ok(StreamPart { datagrams, streams, endpoint, directory, links, publisher })
    }

    /// Where it is.
    pub(crate) fn address(&self) -> Address {
        self.endpoint.address()
    }

    /// The other nodes' parts.
    pub(crate) fn begin(&self, others: impl Iterator<Item = (u16, Address)>) {
        self.directory.learn(others.collect());
    }

    /// Ends it, after the container.
    pub(crate) fn end(&self) {
        self.endpoint.close();
        self.streams.stop();
        self.datagrams.end();
    }
}

fn answer_client(publisher: &OnceLock<Weak<Publisher>>, (port, client): Flow, data: &[u8]) {
    if let Some(publisher) = publisher.get().and_then(Weak::upgrade) {
        publisher.answer(port, client, data);
    }
}

/// Datagrams of clients outside: to other nodes over the streams' endpoint, to this one at once.
pub(crate) struct OutsideDatagrams {
    node: u16,
    links: Option<Arc<Links>>,
    publisher: Arc<OnceLock<Weak<Publisher>>>,
}

impl OutsideDatagrams {
    /// For a node's member; `streams` where there are other nodes.
    pub(crate) fn new(node: u16, streams: Option<&StreamPart>) -> OutsideDatagrams {
        OutsideDatagrams {
            node,
            links: streams.map(|streams| Arc::clone(&streams.links)),
            publisher: streams.map(|streams| Arc::clone(&streams.publisher)).unwrap_or_default(),
        }
    }

    /// Where the publisher is told of, at home.
    pub(crate) fn publisher(&self) -> Arc<OnceLock<Weak<Publisher>>> {
        Arc::clone(&self.publisher)
    }

    fn post(&self, node: u16, carried: &Carried<'_>) {
        if let Some(links) = &self.links
            && let Some(to) = links.directory.of(node)
        {
            // Datagrams may be lost.
            let _ = links.poster.offer(&to, carried.encode());
        }
    }
}

impl Inbound for OutsideDatagrams {
    fn to_program(&self, node: u16, known: Option<u16>, flow: Flow, data: &[u8]) {
        self.post(node, &Carried { heading: Heading::Program(known), flow, data });
    }

    fn to_client(&self, node: u16, flow: Flow, data: &[u8]) {
        if node == self.node {
            answer_client(&self.publisher, flow, data);
        } else {
            self.post(node, &Carried { heading: Heading::Client, flow, data });
        }
    }
}
