//! How the parts of a container reach each other: every server's own transport, over DVK endpoints.

use crate::send_queue::Poster;
use dvs_carry::{CarryMessage, CarryTransport, NodeGone};
use dvs_dvk::{Address, CallError, Endpoint, Lane, Message, MessageKind};
use dvs_fs::decode::decode_request;
use dvs_fs::messages::{ClientId, Notice, Operation, Reply, Request};
use dvs_fs::{FileServer, Notifier, ReplySink};
use dvs_fs_client::{Client, ClientError, ClientOptions, FsTransport, TransportError};
use dvs_linux::ports::{PeerError, Peers};
use dvs_net::streams::Streams;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

/// How long a file operation may take: locks and full pipes are waited for as long as a program
/// wants; the end of the server's node ends the wait at once.
const FILE_PATIENCE: Duration = Duration::from_secs(365 * 24 * 3600);

const _: () =
    assert!(2 * dvs_fs_client::MAX_WAITING_LOCKS <= dvs_dvk::core::inbox::WINDOW_MESSAGES);

/// Addresses of one service on the other nodes; known once all parts are there.
#[derive(Debug, Default)]
pub(crate) struct Directory(RwLock<BTreeMap<u16, Address>>);

impl Directory {
    /// Adds addresses, or replaces those of earlier incarnations.
    pub(crate) fn learn(&self, addresses: BTreeMap<u16, Address>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).extend(addresses);
    }

    /// Forgets all nodes but these.
    pub(crate) fn keep(&self, nodes: &[u16]) {
        self.0
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|node, _| nodes.contains(node));
    }

    /// All of them.
    pub(crate) fn nodes(&self) -> Vec<u16> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }

    pub(crate) fn of(&self, node: u16) -> Option<Address> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&node).copied()
    }
}

/// To the file-system server on another node.
struct RemoteFiles {
    endpoint: Endpoint,
    server: Address,
    poster: Arc<Poster>,
}

/// A client of the file-system server at an address, wherever that is or moves to. It asks, and hears notices, by
/// `endpoint`, whose node must be that of `id`.
///
/// # Errors
/// The server does not answer, or refuses.
pub(crate) fn connect_files(
    endpoint: &Endpoint,
    server: Address,
    id: ClientId,
) -> Result<Arc<Client>, ClientError> {
    let poster = Poster::new(endpoint.clone(), Lane::Small);
    let transport = Arc::new(RemoteFiles { endpoint: endpoint.clone(), server, poster });
    let client = Client::connect(transport, id, ClientOptions::remote())?;
    let weak = Arc::downgrade(&client);
    endpoint.set_handler(move |message| {
        let Some(client) = weak.upgrade().filter(|_| message.kind == MessageKind::Post) else {
            return;
        };
        match crate::messages::decode::<Notice>(&message.body) {
            Ok(notice) => client.deliver(notice),
            Err(error) => log::error!("a notice of the file-system server: {error}"),
        }
    });
    Ok(client)
}

/// The file-system protocol carries its own version.
fn encode(request: &Request) -> Vec<u8> {
    // Plain data into memory: it cannot fail; and an empty message is refused by the other side.
    postcard::to_stdvec(request).unwrap_or_default()
}

/// Contents take the lane for blocks, so that a lookup need not queue behind them.
fn lane_of(operation: &Operation) -> Lane {
    match operation {
        Operation::Read { .. }
        | Operation::Write { .. }
        | Operation::WriteBack { .. }
        | Operation::Commit { .. }
        | Operation::ImageDigests { .. }
        | Operation::ReadDirectory { .. } => Lane::Bulk,
        _ => Lane::Small,
    }
}

impl FsTransport for RemoteFiles {
    fn call(&self, request: Request) -> Result<Reply, TransportError> {
        let lane = lane_of(&request.operation);
        reply_of(self.endpoint.call_on(lane, &self.server, encode(&request), FILE_PATIENCE))
    }

    fn call_all(&self, requests: Vec<Request>) -> Vec<Result<Reply, TransportError>> {
        let Some((last, others)) = requests.split_last() else { return Vec::new() };
        // One lane keeps them in order.
        let is_bulk = requests.iter().any(|request| lane_of(&request.operation) == Lane::Bulk);
        let lane = if is_bulk { Lane::Bulk } else { Lane::Small };
        let (sender, answers) = std::sync::mpsc::sync_channel(others.len());
        let last = dvs_dvk::batched(move || {
            for (index, request) in others.iter().enumerate() {
                let sender = sender.clone();
                let answered = move |answer| drop(sender.send((index, answer)));
                self.endpoint.call_with(
                    lane,
                    &self.server,
                    encode(request),
                    FILE_PATIENCE,
                    answered,
                );
            }
            self.endpoint.call_on(lane, &self.server, encode(last), FILE_PATIENCE)
        });
        let mut replies = vec![Err(TransportError::Lost); others.len()];
        answers.iter().for_each(|(index, answer)| replies[index] = reply_of(answer));
        replies.push(reply_of(last));
        replies
    }

    fn post(&self, request: Request) {
        if let Err(error) = self.poster.post(&self.server, encode(&request)) {
            log::debug!("a message to the file-system server was not sent: {error}");
        }
    }
}

fn reply_of(answer: Result<Vec<u8>, CallError>) -> Result<Reply, TransportError> {
    let answer = answer.map_err(|error| transport_error(&error))?;
    dvs_fs::decode::decode_reply(&answer).map_err(|error| {
        log::error!("the file-system server's reply: {error}");
        TransportError::Gone
    })
}

fn transport_error(error: &CallError) -> TransportError {
    match error {
        CallError::Busy { .. } | CallError::TimedOut { .. } | CallError::Dropped { .. } => {
            TransportError::Lost
        }
        other => {
            log::debug!("the file-system server cannot be reached: {other}");
            TransportError::Gone
        }
    }
}

/// Where the file-system server's notices go: by client, learnt from where its requests come from.
#[derive(Default)]
pub(crate) struct Clients {
    remote: Mutex<BTreeMap<ClientId, Address>>,
    poster: OnceLock<Arc<Poster>>,
    local: OnceLock<(ClientId, LocalDelivery)>,
    fenced: OnceLock<Box<dyn Fn(u16) + Send + Sync>>,
}

type LocalDelivery = Box<dyn Fn(Notice) + Send + Sync>;

/// Most clients of a server that are remembered.
const MAX_CLIENTS: usize = dvs_pm::messages::MAX_MEMBERS;

impl Clients {
    /// Notices to clients elsewhere are posted from here.
    pub(crate) fn post_from(&self, endpoint: Endpoint) {
        self.poster.get_or_init(|| Poster::new(endpoint, Lane::Small));
    }

    /// Gives the server a request that came to its endpoint.
    pub(crate) fn answer(&self, server: &FileServer, mut message: Message) {
        let source = message.source;
        let request = match decode_request(&message.body) {
            Ok(request) => request,
            Err(error) => {
                log::error!("a file-system request of node {}: {error}", source.node);
                return;
            }
        };
        if !self.heard(request.client, source) {
            log::error!("node {} speaks for {:?}", source.node, request.client);
            return;
        }
        let sink: ReplySink = match message.take_reply() {
            Some(reply) => Box::new(move |answer: Reply| {
                reply.reply(postcard::to_stdvec(&answer).unwrap_or_default());
            }),
            None => Box::new(drop),
        };
        server.handle(request, sink);
    }

    /// The client on this node.
    pub(crate) fn local(&self, client: ClientId, deliver: LocalDelivery) {
        if self.local.set((client, deliver)).is_err() {
            log::error!("the file-system server has two clients here");
        }
    }

    /// Who ends the part of a node whose client did not obey.
    pub(crate) fn on_fenced(&self, end: Box<dyn Fn(u16) + Send + Sync>) {
        if self.fenced.set(end).is_err() {
            log::error!("the file-system server's fence was given twice");
        }
    }

    /// A client speaks from this address. False: it claims another node, or there are too many.
    fn heard(&self, client: ClientId, from: Address) -> bool {
        if client.node != from.node.0 {
            return false;
        }
        let mut remote = self.remote.lock().unwrap_or_else(PoisonError::into_inner);
        if !remote.contains_key(&client) && remote.len() >= MAX_CLIENTS {
            return false;
        }
        remote.insert(client, from);
        true
    }

    /// The clients of a node, which are forgotten.
    pub(crate) fn forget_node(&self, node: u16) -> Vec<ClientId> {
        let mut remote = self.remote.lock().unwrap_or_else(PoisonError::into_inner);
        let gone: Vec<ClientId> =
            remote.keys().copied().filter(|client| client.node == node).collect();
        gone.iter().for_each(|client| {
            remote.remove(client);
        });
        gone
    }
}

impl Notifier for Clients {
    fn fenced(&self, client: ClientId) {
        log::error!("the file-system client of node {} is cut off", client.node);
        if let Some(end) = self.fenced.get() {
            end(client.node);
        }
    }

    fn notify(&self, client: ClientId, notice: Notice) {
        if let Some((local, deliver)) = self.local.get()
            && *local == client
        {
            deliver(notice);
            return;
        }
        let address =
            self.remote.lock().unwrap_or_else(PoisonError::into_inner).get(&client).copied();
        let (Some(address), Some(poster)) = (address, self.poster.get()) else {
            log::debug!("a notice for {client:?}, who is not known");
            return;
        };
        if let Err(error) = poster.post(&address, crate::messages::encode(&notice)) {
            log::debug!("a notice for {client:?} was not sent: {error}");
        }
    }
}

/// To the carriers on other nodes.
pub(crate) struct CarryLinks {
    poster: Arc<Poster>,
    directory: Arc<Directory>,
    streams: Weak<Streams>,
}

impl CarryLinks {
    pub(crate) fn new(
        endpoint: Endpoint,
        directory: Arc<Directory>,
        streams: Weak<Streams>,
    ) -> Self {
        CarryLinks { poster: Poster::new(endpoint, Lane::Bulk), directory, streams }
    }
}

impl CarryTransport for CarryLinks {
    fn post(&self, to: u16, message: CarryMessage) -> Result<(), NodeGone> {
        let address = self.directory.of(to).ok_or(NodeGone(to))?;
        // Output or an exit can tell another holder of a passed connection that it is its turn to read.
        self.streams.upgrade().inspect(|streams| streams.synchronize());
        self.poster.post(&address, message.encode()).map_err(|error| {
            log::debug!("carry to node {to}: {error}");
            NodeGone(to)
        })
    }
}

/// To the personalities on other nodes.
pub(crate) struct LinuxLinks {
    poster: Arc<Poster>,
    /// On the carriers' lane.
    with_output: Arc<Poster>,
    directory: Arc<Directory>,
}

impl LinuxLinks {
    pub(crate) fn new(endpoint: Endpoint, directory: Arc<Directory>) -> Self {
        let with_output = Poster::new(endpoint.clone(), Lane::Bulk);
        LinuxLinks { poster: Poster::new(endpoint, Lane::Small), with_output, directory }
    }

    fn post_by(&self, poster: &Arc<Poster>, to: u16, message: Vec<u8>) -> Result<(), PeerError> {
        let address = self.directory.of(to).ok_or(PeerError::Gone(to))?;
        poster.post(&address, message).map_err(|error| {
            log::debug!("telling node {to}: {error}");
            PeerError::Gone(to)
        })
    }
}

fn peer_error(to: u16, error: &CallError) -> PeerError {
    log::debug!("asking node {to}: {error}");
    match error {
        CallError::TimedOut { .. } | CallError::Busy { .. } => PeerError::TimedOut(to),
        _ => PeerError::Gone(to),
    }
}

impl Peers for LinuxLinks {
    fn call(&self, to: u16, message: Vec<u8>, deadline: Duration) -> Result<Vec<u8>, PeerError> {
        let address = self.directory.of(to).ok_or(PeerError::Gone(to))?;
        self.poster
            .endpoint()
            .call(&address, message, deadline)
            .map_err(|error| peer_error(to, &error))
    }

    fn call_bulk(
        &self,
        to: u16,
        message: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let address = self.directory.of(to).ok_or(PeerError::Gone(to))?;
        let answer = self.poster.endpoint().call_on(Lane::Bulk, &address, message, deadline);
        answer.map_err(|error| peer_error(to, &error))
    }

    fn post(&self, to: u16, message: Vec<u8>) -> Result<(), PeerError> {
        self.post_by(&self.poster, to, message)
    }

    fn when_sent(&self, to: u16, then: Box<dyn FnOnce() + Send>) {
        match self.directory.of(to) {
            Some(address) => self.poster.when_sent(&address, then),
            None => then(),
        }
    }

    fn post_with_output(&self, to: u16, message: Vec<u8>) -> Result<(), PeerError> {
        self.post_by(&self.with_output, to, message)
    }
}
