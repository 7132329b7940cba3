//! Mutually authenticated TLS connections between daemons, through the port of their DVK links.
//!
//! A DVK link takes seconds to return after a partition, and with an older release it needs a restart. Consensus must
//! resume at once, so these connections carry no session and are simply made again.

use crate::multiplex::{self, Call, MAX_PENDING, Reply, Stream};
use dvs_api::sync::lock;
use dvs_dvk::{Node, NodeId};
use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use socket2::{SockRef, TcpKeepalive};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The DVK route number of the consensus connections. It is below all container numbers.
pub const ROUTE: u64 = 1;
const VERSION: u8 = 1;
/// Shorter than TCP's second retransmission of a SYN, so that a healed network is noticed within a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1900);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection for calls is replaced when its data is unacknowledged for this long.
const CALL_SILENCE: Duration = Duration::from_secs(2);
/// A tunnel cannot be resumed, so it waits as long as a container's links do.
const TUNNEL_SILENCE: Duration = Duration::from_secs(20);
/// The delay before the next attempt to connect.
const REDIAL: Duration = Duration::from_millis(50);
/// The longest delay after failed handshakes, each of which an older release logs.
const MAX_REDIAL: Duration = Duration::from_secs(5);

/// What a connection carries. Each has its own, so that bulk data does not delay heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    /// Votes, heartbeats and entries.
    Raft,
    /// Snapshots.
    Snapshot,
    /// The application's requests.
    Requests,
    /// The application's requests that must not wait behind others.
    Urgent,
    /// A plain byte stream.
    Tunnel,
}

const CHANNELS: [Channel; 5] =
    [Channel::Raft, Channel::Snapshot, Channel::Requests, Channel::Urgent, Channel::Tunnel];

/// An authenticated connection.
pub struct Connection {
    /// The node at the other end.
    pub node: u16,
    /// What it carries.
    pub channel: Channel,
    /// The decrypted bytes.
    pub stream: Box<dyn Stream>,
    certificate: CertificateDer<'static>,
}

#[derive(Default)]
struct Peer {
    queues: BTreeMap<Channel, mpsc::Sender<Call>>,
    next_attempt: Option<Instant>,
    /// Doubles with each failed handshake.
    backoff: Duration,
}

/// One daemon's connections to the others.
pub struct Transport {
    route: u64,
    dvk: Node,
    address_of: Box<dyn Fn(u16) -> Option<SocketAddr> + Send + Sync>,
    peers: Mutex<BTreeMap<u16, Peer>>,
}

impl Transport {
    /// Uses the DVK node's current certificate and revocation list.
    pub fn new(
        route: u64,
        dvk: Node,
        address_of: impl Fn(u16) -> Option<SocketAddr> + Send + Sync + 'static,
    ) -> Arc<Transport> {
        Arc::new(Transport {
            route,
            dvk,
            address_of: Box::new(address_of),
            peers: Mutex::default(),
        })
    }

    /// Sends a request and waits for its reply. The caller sets the timeout.
    pub async fn call(
        self: &Arc<Self>,
        node: u16,
        channel: Channel,
        request: Vec<u8>,
    ) -> io::Result<Vec<u8>> {
        let (caller, reply) = oneshot::channel();
        let unreachable = || io::Error::from(io::ErrorKind::NotConnected);
        self.queue(node, channel)
            .ok_or_else(unreachable)?
            .try_send((request, caller))
            .map_err(|_| unreachable())?;
        reply.await.map_err(|_| unreachable())
    }

    /// The queue of the connection to a node, which is made if necessary. `None` during the delay between attempts.
    fn queue(self: &Arc<Self>, node: u16, channel: Channel) -> Option<mpsc::Sender<Call>> {
        let mut peers = lock(&self.peers);
        let peer = peers.entry(node).or_default();
        if let Some(queue) = peer.queues.get(&channel).filter(|queue| !queue.is_closed()) {
            return Some(queue.clone());
        }
        if peer.next_attempt.is_some_and(|time| time > Instant::now()) {
            return None;
        }
        let (queue, mut calls) = mpsc::channel(MAX_PENDING);
        peer.queues.insert(channel, queue.clone());
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let ended = async {
                let Connection { stream, certificate, .. } = this.connect(node, channel).await?;
                multiplex::drive(stream, &mut calls, &|| this.check(&certificate)).await
            };
            let ended = ended.await;
            log::trace!("{channel:?} connection to node {node}: {ended:?}");
            this.with_peer(node, |peer| {
                peer.next_attempt = Some(Instant::now() + peer.backoff.max(REDIAL));
            });
        });
        Some(queue)
    }

    fn with_peer(&self, node: u16, change: impl FnOnce(&mut Peer)) {
        change(lock(&self.peers).entry(node).or_default());
    }

    /// Whether a node is a member of the cluster with a known address.
    pub fn knows(&self, node: u16) -> bool {
        (self.address_of)(node).is_some()
    }

    /// Makes a new connection.
    pub async fn connect(&self, node: u16, channel: Channel) -> io::Result<Connection> {
        let address =
            (self.address_of)(node).ok_or_else(|| io::Error::other("its address is unknown"))?;
        let (config, name) = self.dvk.tls_client(NodeId(node)).ok_or_else(denied)?;
        let mut socket = within(CONNECT_TIMEOUT, TcpStream::connect(address)).await?;
        configure(&socket)?;
        let is_bulk = matches!(channel, Channel::Tunnel | Channel::Snapshot);
        SockRef::from(&socket).set_tcp_user_timeout(Some(if is_bulk {
            TUNNEL_SILENCE
        } else {
            CALL_SILENCE
        }))?;
        let handshake = async {
            socket.write_all(&dvs_dvk::route_preface(self.route)).await?;
            let mut stream = TlsConnector::from(config).connect(name, buffered(socket)).await?;
            let certificate = self.authenticate(stream.get_ref().1, node)?;
            let [low, high] = self.dvk.id().0.to_le_bytes();
            stream.write_all(&[VERSION, channel as u8, low, high]).await?;
            stream.flush().await?;
            stream.read_u8().await?;
            Ok(Connection { node, channel, stream: Box::new(stream), certificate })
        };
        let result = within(HANDSHAKE_TIMEOUT, handshake).await;
        let is_refused =
            result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::TimedOut);
        self.with_peer(node, |peer| {
            peer.backoff = if is_refused {
                (peer.backoff * 2).clamp(REDIAL, MAX_REDIAL)
            } else {
                Duration::ZERO
            };
        });
        if is_refused {
            return Err(io::Error::other(
                "it runs an older dvs, or refuses this host's certificate",
            ));
        }
        result
    }

    /// Authenticates a connection that arrived for this transport's route.
    pub async fn accept(&self, socket: std::net::TcpStream) -> io::Result<Connection> {
        socket.set_nonblocking(true)?;
        let socket = TcpStream::from_std(socket)?;
        configure(&socket)?;
        let acceptor = TlsAcceptor::from(self.dvk.tls_server().ok_or_else(denied)?);
        let handshake = async {
            let mut stream = acceptor.accept(buffered(socket)).await?;
            let mut hello = [0; 4];
            stream.read_exact(&mut hello).await?;
            let [VERSION, channel, low, high] = hello else {
                return Err(io::ErrorKind::Unsupported.into());
            };
            let channel = *CHANNELS.get(usize::from(channel)).ok_or(io::ErrorKind::Unsupported)?;
            let node = u16::from_le_bytes([low, high]);
            let certificate = self.authenticate(stream.get_ref().1, node)?;
            stream.write_u8(VERSION).await?;
            stream.flush().await?;
            self.with_peer(node, |peer| peer.next_attempt = None);
            Ok(Connection { node, channel, stream: Box::new(stream), certificate })
        };
        within(HANDSHAKE_TIMEOUT, handshake).await
    }

    /// Answers the calls on a connection until it ends or its certificate is revoked.
    pub async fn serve(
        &self,
        connection: Connection,
        answer: &(dyn Fn(Vec<u8>) -> Reply + Sync),
    ) -> io::Result<()> {
        let Connection { stream, certificate, .. } = connection;
        multiplex::serve(stream, &|request| self.check(&certificate).map(|()| answer(request)))
            .await
    }

    fn authenticate(&self, tls: &CommonState, node: u16) -> io::Result<CertificateDer<'static>> {
        let shown = tls.peer_certificates().and_then(|chain| chain.first());
        let certificate = shown
            .filter(|shown| self.dvk.is_certificate_of(shown, NodeId(node)))
            .ok_or_else(denied)?;
        self.check(certificate).map(|()| certificate.clone())
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> io::Result<()> {
        if self.dvk.is_revoked(certificate) { Err(denied()) } else { Ok(()) }
    }
}

/// Runs an I/O operation with a timeout.
pub async fn within<T>(
    limit: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, operation).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// rustls reads 4 KiB at a time, which would take four system calls for one full record.
fn buffered(socket: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(64 << 10, socket)
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    let interval = TUNNEL_SILENCE / 4;
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_keepalive(
        &TcpKeepalive::new().with_time(interval).with_interval(interval).with_retries(4),
    )
}

fn denied() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "the certificate is missing, revoked or another node's",
    )
}
