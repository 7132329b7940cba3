//! The network of a container over DVK endpoints.
//!
//! | endpoint | at | speaks |
//! |---|---|---|
//! | `net` | home | the net server (calls, and posts of what is gone) |
//! | `net@N` | every node | its member: notices of the server and of other members (calls), frames (posts) |
//!
//! A server that panics may have left its tables half changed. It is replaced by a new one, with which the members
//! register.

use crate::message_gate::MessageGate;
use crate::messages::Description;
use crate::send_queue::Poster;
use crate::transport::Directory;
use dvs_api::protocol::NetworkOption;
use dvs_container::launch::SocketRequest;
use dvs_container::network::vxlan::{self, Tunnel};
use dvs_container::{Container, DcNetwork, Launcher, NetworkHandles};
use dvs_dvk::{Address, CallError, Endpoint, Lane, Message, MessageKind, ReplyTo};
use dvs_net::core::{Command, Event, Server};
use dvs_net::messages::{Answer, Ask, Confirmation, Notice, Protocol, decode, encode};
use dvs_net::{MakeSocket, Member, MemberConfig, SendError, Transport, Unreachable};
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// How long the server may take to answer: it may wait for every node in turn.
const PATIENCE: Duration = Duration::from_secs(90);
/// How long a member may take to confirm a notice: longer than a node can be silent without being given up.
const NOTICE_PATIENCE: Duration = Duration::from_secs(40);

/// The server, and what its successor would need.
struct Core {
    server: Server,
    incarnation: u16,
    /// The nodes that the container was created on.
    parts: Vec<u16>,
    members: BTreeSet<u16>,
}

/// The net server of one container.
pub(crate) struct NetService {
    core: Mutex<Core>,
    replies: Mutex<HashMap<u64, ReplyTo>>,
    next: AtomicU64,
    endpoint: Endpoint,
    /// Set once all parts are there.
    members: Directory,
}

impl NetService {
    /// Serves the endpoint.
    pub(crate) fn start(endpoint: Endpoint, members: &[u16]) -> Arc<Self> {
        let service = Arc::new(NetService {
            core: Mutex::new(Core {
                server: Server::new(members.iter().copied()),
                incarnation: 0,
                parts: members.to_vec(),
                members: members.iter().copied().collect(),
            }),
            replies: Mutex::default(),
            next: AtomicU64::new(1),
            endpoint: endpoint.clone(),
            members: Directory::default(),
        });
        let weak = Arc::downgrade(&service);
        endpoint.set_handler(move |message| {
            if let Some(service) = weak.upgrade() {
                service.hear(message);
            }
        });
        service
    }

    /// Where the server is.
    pub(crate) fn address(&self) -> Address {
        self.endpoint.address()
    }

    /// All parts are there.
    pub(crate) fn begin(&self, members: Vec<(u16, Address)>) {
        self.members.learn(members.into_iter().collect());
    }

    /// A node joins the running container.
    pub(crate) fn node_joined(self: &Arc<Self>, node: u16, address: Address) {
        self.begin(vec![(node, address)]);
        self.core.lock().unwrap_or_else(PoisonError::into_inner).members.insert(node);
        self.step(Event::NodeJoined(node));
    }

    /// Who takes what a program of this node sends to an address, if the server knows.
    fn find(&self, protocol: Protocol, target: SocketAddr) -> Option<Option<u16>> {
        let server = &mut self.core.lock().unwrap_or_else(PoisonError::into_inner).server;
        (!server.is_restarting()).then(|| server.find(self.address().node.0, protocol, target))
    }

    /// A node was given up.
    pub(crate) fn node_lost(self: &Arc<Self>, node: u16) {
        self.core.lock().unwrap_or_else(PoisonError::into_inner).members.remove(&node);
        self.step(Event::NodeLost(node));
    }

    fn hear(self: &Arc<Self>, mut message: Message) {
        let from = message.source.node.0;
        // The server ignores other nodes. Dropping the message fails the call, which would otherwise time out.
        if !self.core.lock().unwrap_or_else(PoisonError::into_inner).members.contains(&from) {
            return;
        }
        let ask = match decode::<Ask>(&message.body) {
            Ok(ask) => ask,
            Err(error) => {
                log::error!("node {from}: {error}");
                return;
            }
        };
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        if let Some(reply) = message.take_reply() {
            self.replies.lock().unwrap_or_else(PoisonError::into_inner).insert(number, reply);
        }
        self.step(Event::Ask { from, number, ask });
    }

    fn step(self: &Arc<Self>, event: Event) {
        self.guarded(|server| server.step(event));
    }

    /// Has the server decide, and restarts it if it panics.
    fn guarded(self: &Arc<Self>, decide: impl FnOnce(&mut Server) -> Vec<Command>) {
        let mut core = self.core.lock().unwrap_or_else(PoisonError::into_inner);
        let decided = catch_unwind(AssertUnwindSafe(|| decide(&mut core.server)));
        let commands = decided.unwrap_or_else(|_| self.restart(&mut core));
        drop(core);
        for command in commands {
            self.carry_out(command);
        }
    }

    fn restart(&self, core: &mut Core) -> Vec<Command> {
        let Some(incarnation) = core.incarnation.checked_add(1) else {
            log::error!("the net server has failed too often; no port is granted any more");
            core.server = Server::default();
            return Vec::new();
        };
        log::error!("the net server has failed, and is restarted");
        let lost = core.parts.iter().copied().filter(|it| !core.members.contains(it)).collect();
        let (mut server, mut commands) = Server::restarted(core.parts.clone(), &lost, incarnation);
        for late in core.members.iter().filter(|it| !core.parts.contains(it)) {
            commands.extend(server.step(Event::NodeJoined(*late)));
        }
        (core.server, core.incarnation) = (server, incarnation);
        let replies = self.replies.lock().unwrap_or_else(PoisonError::into_inner);
        let again = |number: &u64| Command::Answer { number: *number, answer: Answer::Again };
        commands.extend(replies.keys().map(again));
        commands
    }

    fn carry_out(self: &Arc<Self>, command: Command) {
        match command {
            Command::Answer { number, answer } => {
                let mut replies = self.replies.lock().unwrap_or_else(PoisonError::into_inner);
                let reply = replies.remove(&number);
                drop(replies);
                if let Some(reply) = reply {
                    reply.reply(encode(&answer));
                }
            }
            Command::Tell { node, ticket, notice } => {
                let Some(address) = self.members.of(node) else {
                    self.step(Event::Confirmed { ticket, confirmation: None });
                    return;
                };
                let service = Arc::downgrade(self);
                // The home's frames may have taken all room there.
                self.endpoint.call_soon(
                    Lane::Small,
                    address,
                    encode(&notice),
                    NOTICE_PATIENCE,
                    move |answer, _| confirmed(&service, ticket, answer),
                );
            }
        }
    }
}

fn confirmed(service: &Weak<NetService>, ticket: u64, answer: Result<Vec<u8>, CallError>) {
    let Some(service) = service.upgrade() else { return };
    let confirmation = match answer {
        Ok(body) => decode::<Confirmation>(&body).ok(),
        Err(error) => {
            log::debug!("a notice of the net server: {error}");
            None
        }
    };
    service.step(Event::Confirmed { ticket, confirmation });
}

/// A member's ways to the others.
struct Links {
    /// At home.
    service: Option<Arc<NetService>>,
    endpoint: Endpoint,
    /// Keeps what is told in order with what is asked.
    poster: Arc<Poster>,
    /// Frames that wait for the node's output.
    delayed: Arc<Poster>,
    server: Address,
    directory: Arc<Directory>,
}

impl Transport for Links {
    fn ask(&self, ask: &Ask) -> Result<Answer, Unreachable> {
        let answer = self.endpoint.call(&self.server, encode(ask), PATIENCE).map_err(|error| {
            log::debug!("asking the net server: {error}");
            Unreachable
        })?;
        decode(&answer).map_err(|error| {
            log::error!("the net server's answer: {error}");
            Unreachable
        })
    }

    fn find(&self, protocol: Protocol, target: SocketAddr) -> Option<Option<u16>> {
        self.service.as_ref()?.find(protocol, target)
    }

    fn tell(&self, ask: &Ask) {
        if let Err(error) = self.poster.post(&self.server, encode(ask)) {
            log::debug!("telling the net server: {error}");
        }
    }

    fn notify(&self, node: u16, notice: &Notice) {
        let Some(address) = self.directory.of(node) else { return };
        self.endpoint.call_soon(
            Lane::Small,
            address,
            encode(notice),
            NOTICE_PATIENCE,
            move |answer, _| {
                if let Err(error) = answer {
                    log::debug!("a notice for node {node}: {error}");
                }
            },
        );
    }

    fn send(&self, node: u16, frames: Vec<u8>) -> Result<(), SendError> {
        let address = self.directory.of(node).ok_or(SendError::Gone)?;
        if !self.delayed.can_bypass(&address) {
            return self.delayed.offer(&address, frames).map_err(|_| SendError::Gone);
        }
        self.endpoint.try_post_on(Lane::Bulk, &address, frames).map_err(|(error, frames)| {
            match error {
                CallError::Busy { .. } => SendError::Full(frames),
                _ => SendError::Gone,
            }
        })
    }

    fn send_within(&self, node: u16, frames: Vec<u8>, limit: Duration) -> Result<(), SendError> {
        let address = self.directory.of(node).ok_or(SendError::Gone)?;
        if !self.delayed.can_bypass(&address) {
            return self.delayed.offer(&address, frames).map_err(|_| SendError::Gone);
        }
        self.endpoint.post_within(Lane::Bulk, &address, frames, limit).map_err(|_| SendError::Gone)
    }
}

/// One node's member with its endpoint.
pub(crate) struct NetPart {
    pub(crate) member: Arc<Member>,
    endpoint: Endpoint,
    pub(crate) directory: Arc<Directory>,
}

impl NetPart {
    /// Takes over the container's network. For `founders`, see [`Description::founders_to_meet`].
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn start(
        (network, founders): (DcNetwork, Option<Vec<u16>>),
        handles: NetworkHandles,
        (endpoint, gate): (Endpoint, &Arc<MessageGate>),
        (server, service): (Address, Option<Arc<NetService>>),
        sockets: MakeSocket,
        host_name: String,
    ) -> Result<NetPart, String> {
        let directory = Arc::new(Directory::default());
        let links = Links {
            service,
            poster: Poster::new(endpoint.clone(), Lane::Small),
            delayed: gate.poster(endpoint.clone()),
            endpoint: endpoint.clone(),
            server,
            directory: Arc::clone(&directory),
        };
        let config = MemberConfig { network, handles, sockets, host_name };
        let member = match founders {
            Some(founders) => Member::start_growable(config, founders, Arc::new(links))?,
            None => Member::start(config, Arc::new(links)).map_err(|error| error.to_string())?,
        };
        let weak = Arc::downgrade(&member);
        endpoint.set_handler(move |mut message| {
            let Some(member) = weak.upgrade() else { return };
            match message.take_reply() {
                Some(reply) => match decode(&message.body) {
                    Ok(notice) => {
                        member.notice(notice, move |confirmation| {
                            reply.reply(encode(&confirmation));
                        });
                    }
                    Err(error) => log::error!("the net server: {error}"),
                },
                None if message.kind == MessageKind::Post => {
                    member.deliver(message.source.node.0, &mut message.body);
                }
                None => {}
            }
        });
        Ok(NetPart { member, endpoint, directory })
    }

    /// Where it is.
    pub(crate) fn address(&self) -> Address {
        self.endpoint.address()
    }

    /// The other nodes' members.
    pub(crate) fn begin(&self, members: impl Iterator<Item = (u16, Address)>) {
        self.directory.learn(members.collect());
    }

    /// Ends it, after the container.
    pub(crate) fn end(&self) {
        self.endpoint.close();
        self.member.stop();
    }
}

/// Has a container's launcher make the sockets of its member.
/// A replica fetches them in batches, which spares most of its clients a round trip to the launcher.
pub(crate) fn sockets_of(launcher: Launcher, is_replica: bool) -> MakeSocket {
    const BATCH: u8 = 16;
    let spare = Mutex::new(Vec::new());
    Box::new(move |family| {
        if !is_replica || family != libc::AF_INET {
            return launcher.socket(SocketRequest::Tcp(family), None);
        }
        let mut spare = dvs_api::sync::lock(&spare);
        if spare.is_empty() {
            *spare = launcher.sockets(SocketRequest::TcpBatch(BATCH), None)?;
        }
        spare.pop().ok_or(libc::EMFILE)
    })
}

/// The network of one node's container.
pub(crate) fn network_of(
    option: NetworkOption,
    node: u16,
    members: &[(u16, String)],
) -> dvs_container::Network {
    use dvs_container::Network;
    match option {
        NetworkOption::None => Network::Loopback,
        NetworkOption::Host => Network::Host,
        NetworkOption::Dc => {
            let mut members: Vec<u16> = members.iter().map(|(member, _)| *member).collect();
            members.sort_unstable();
            Network::Dc(DcNetwork { node, members })
        }
    }
}

/// This node's end of VXLAN, if one is wanted; a warning if it can have none.
pub(crate) fn open_tunnel(
    description: &Description,
    node: u16,
    container: &mut Container,
) -> Option<Tunnel> {
    // A node that joins later uses its links.
    let is_founder = description.members.len() > 1 && !description.is_late;
    let subnet = description.trusted_network.filter(|_| is_founder)?;
    let opened = vxlan::open(container.network.as_ref()?, node, container.init, subnet);
    let warning = |error| format!("--trusted-network: node {node} keeps using its links: {error}");
    opened.map_err(|error| container.warnings.push(warning(error))).ok()
}

#[cfg(test)]
mod tests;
