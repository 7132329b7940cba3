//! Making the connections to a peer, and making them again when they are cut.

use crate::core::hello::HelloError;
use crate::core::link::LinkError;
use crate::error::ConnectError;
use crate::ids::{Lane, NodeId};
use crate::listen::{HANDSHAKE, Reader, foreign_user, prepare, read};
use crate::node::{Range, Shared};
use crate::peer::Peer;
use crate::route::announce;
use crate::stream::Stream;
use crate::tls::TlsStream;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Time between two attempts inside a machine,
const AGAIN: Duration = Duration::from_millis(10);
/// and between hosts.
const AGAIN_HOST: Duration = Duration::from_millis(200);
/// A host that does not answer a connection for so long is tried anew.
const CONNECT: Duration = Duration::from_secs(3);
/// A dialer whose lane the peer's own connection serves looks this often whether it still does.
const LOOK: Duration = Duration::from_millis(500);

/// Makes connections that neither a path nor an address leads to (a forwarded channel): every call
/// gives a new one. Whoever gives it vouches that only the wanted node can be at its other end.
pub type Connector = Arc<dyn Fn() -> std::io::Result<UnixStream> + Send + Sync>;

/// Where another node takes connections.
#[derive(Clone)]
pub enum LinkAddress {
    /// A unix socket of this machine.
    Unix(PathBuf),
    /// TLS over TCP.
    Tcp(SocketAddr),
    /// Somebody makes the connections.
    Through(Connector),
}

impl From<&Path> for LinkAddress {
    fn from(path: &Path) -> Self {
        LinkAddress::Unix(path.to_owned())
    }
}

impl From<&str> for LinkAddress {
    fn from(path: &str) -> Self {
        LinkAddress::Unix(path.into())
    }
}

impl From<&PathBuf> for LinkAddress {
    fn from(path: &PathBuf) -> Self {
        LinkAddress::Unix(path.clone())
    }
}

impl From<PathBuf> for LinkAddress {
    fn from(path: PathBuf) -> Self {
        LinkAddress::Unix(path)
    }
}

impl From<SocketAddr> for LinkAddress {
    fn from(address: SocketAddr) -> Self {
        LinkAddress::Tcp(address)
    }
}

impl std::fmt::Display for LinkAddress {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LinkAddress::Unix(path) => path.display().fmt(out),
            LinkAddress::Tcp(address) => address.fmt(out),
            LinkAddress::Through(_) => out.write_str("a forwarded connection"),
        }
    }
}

impl LinkAddress {
    fn range(&self) -> Range {
        match self {
            // A forwarded connection ends with the program that forwards it: there is no other.
            LinkAddress::Unix(_) | LinkAddress::Through(_) => Range::Machine,
            LinkAddress::Tcp(_) => Range::Network,
        }
    }

    fn again(&self) -> Duration {
        match self {
            LinkAddress::Unix(_) | LinkAddress::Through(_) => AGAIN,
            LinkAddress::Tcp(_) => AGAIN_HOST,
        }
    }

    /// One connection to a node, on which nothing of the link was said yet.
    fn open(&self, shared: &Shared, peer: NodeId) -> Result<Stream, ConnectError> {
        let failed = |error| ConnectError::Socket { path: self.to_string(), error };
        match self {
            LinkAddress::Unix(path) => {
                let stream = UnixStream::connect(path).map_err(failed)?;
                if let Some(uid) = foreign_user(&stream) {
                    return Err(ConnectError::WrongUser { path: self.to_string(), uid });
                }
                announce(&stream, shared.config.route).map_err(failed)?;
                Ok(Stream::Unix(stream))
            }
            LinkAddress::Through(connector) => connector().map(Stream::Unix).map_err(failed),
            LinkAddress::Tcp(address) => {
                let tls = shared.tls().ok_or(ConnectError::NoCredentials)?;
                let socket = TcpStream::connect_timeout(address, CONNECT).map_err(failed)?;
                prepare(&socket).map_err(failed)?;
                announce(&socket, shared.config.route).map_err(failed)?;
                let stream = TlsStream::connect(&tls, peer, socket).map_err(|error| {
                    if error.kind() == std::io::ErrorKind::InvalidData {
                        return ConnectError::Tls { address: self.to_string(), error };
                    }
                    failed(error)
                })?;
                if stream.peer().is_none_or(|shown| shared.revoked.has(&shown)) {
                    let error = HelloError::Revoked { node: peer };
                    return Err(ConnectError::Handshake { node: peer, error });
                }
                Ok(Stream::Tls(Box::new(stream)))
            }
        }
    }
}

/// See [`crate::Node::reaches`].
pub(crate) fn reaches(
    shared: &Shared,
    peer: NodeId,
    address: SocketAddr,
    timeout: Duration,
) -> bool {
    let Some(tls) = shared.tls() else { return false };
    TcpStream::connect_timeout(&address, timeout)
        .and_then(|socket| prepare(&socket).and_then(|()| TlsStream::connect(&tls, peer, socket)))
        .is_ok()
}

/// The threads, one for each lane, that make a peer's connections.
struct Dialer {
    peer: Arc<Peer>,
    address: LinkAddress,
    until: Instant,
    /// Why there will be no session.
    failure: Mutex<Option<ConnectError>>,
    /// There was a session. All lanes stop with it: one that went on alone would open half of the next.
    had_session: AtomicBool,
    /// Threads that have not ended.
    running: Mutex<usize>,
}

pub(crate) fn connect(
    shared: &Arc<Shared>,
    id: NodeId,
    address: &LinkAddress,
    timeout: Duration,
) -> Result<(), ConnectError> {
    let until = Instant::now() + timeout;
    if id == shared.config.id {
        return Err(ConnectError::Handshake { node: id, error: HelloError::Ourselves(id) });
    }
    let peer = shared.peer_or_new(id, address.range())?;
    // A session can end before all its lanes are open, as one with an earlier incarnation of the peer does.
    while !dial_session(shared, &peer, address, until)? {
        if Instant::now() >= until {
            return Err(ConnectError::TimedOut { node: id });
        }
    }
    Ok(())
}

/// Dials until all lanes are open. False if the session has ended first.
fn dial_session(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    address: &LinkAddress,
    until: Instant,
) -> Result<bool, ConnectError> {
    let id = peer.id();
    peer.resume(shared);
    let dialer = Dialer::new(Arc::clone(peer), address.clone(), until, Lane::ALL.len());
    // While an earlier session's threads wind up, its end is waited for.
    while !peer.start_dialing(address) {
        let open = peer.wait_open(Instant::now() + AGAIN, || false);
        if open {
            return Ok(true);
        }
        if Instant::now() >= until || shared.is_closed() {
            return Err(ConnectError::TimedOut { node: id });
        }
    }
    for lane in Lane::ALL {
        dialer.start(shared, lane);
    }
    let stop = || dialer.failure.lock().unwrap().is_some() || *dialer.running.lock().unwrap() == 0;
    if peer.wait_open(until, stop) {
        return Ok(true);
    }
    if shared.is_closed() {
        return Err(ConnectError::Closed);
    }
    let failure = dialer.failure.lock().unwrap().take();
    if failure.is_none() && dialer.had_session.load(Ordering::SeqCst) {
        return Ok(false);
    }
    Err(failure.unwrap_or(ConnectError::TimedOut { node: id }))
}

/// Makes the connections of one lane of a resumed session, until that ends or is suspended again.
pub(crate) fn resume(shared: &Arc<Shared>, peer: Arc<Peer>, address: LinkAddress, lane: Lane) {
    Dialer::new(peer, address, Instant::now(), 1).start(shared, lane);
}

impl Dialer {
    fn new(peer: Arc<Peer>, address: LinkAddress, until: Instant, lanes: usize) -> Arc<Dialer> {
        let (failure, had_session) = Default::default();
        Arc::new(Dialer { peer, address, until, failure, had_session, running: Mutex::new(lanes) })
    }

    fn start(self: &Arc<Self>, shared: &Arc<Shared>, lane: Lane) {
        let dialer = Arc::clone(self);
        let run = move |shared: &Arc<Shared>| {
            let was_suspended = dialer.run(shared, lane);
            dialer.stop(lane);
            // A resume since then has counted on this dialer.
            if was_suspended {
                dialer.peer.redial(shared);
            }
        };
        if let Err(error) = shared.try_spawn("dvk-dial", run) {
            shared.refuse_connection(format!("thread dvk-dial: {error}"));
            self.stop(lane);
        }
    }

    fn stop(&self, lane: Lane) {
        *self.running.lock().unwrap() -= 1;
        self.peer.stop_dialing(lane);
    }

    /// Returns whether a suspension has ended it.
    fn run(&self, shared: &Arc<Shared>, lane: Lane) -> bool {
        loop {
            // In this order: a session that begins in between has not ended.
            let had_session = self.had_session.load(Ordering::SeqCst);
            let has_session = self.note_session();
            if had_session && !has_session || self.peer.is_suspended() {
                return has_session;
            }
            let over = !has_session && Instant::now() >= self.until;
            if over || shared.is_closed() || self.failure.lock().unwrap().is_some() {
                return false;
            }
            // The peer's own connection serves as well as ours.
            if self.peer.is_open(lane) {
                self.peer.wait_not_open(lane, LOOK);
                continue;
            }
            if let Err(error) = self.once(shared, lane) {
                let mut failure = self.failure.lock().unwrap();
                // A socket that is not there yet, or not any more, may come (again); and what was
                // said in the dark while a session was there is no reason to end it.
                let passing = matches!(error, ConnectError::Socket { .. })
                    || (has_session && matches!(error, ConnectError::Tls { .. }));
                if !passing || (!has_session && Instant::now() >= self.until) {
                    failure.get_or_insert(error);
                    return false;
                }
            }
            self.peer.wait_before_redial(shared, self.address.again());
        }
    }

    /// Whether there is a session now.
    fn note_session(&self) -> bool {
        let has_session = self.peer.incarnation().is_some();
        self.had_session.fetch_or(has_session, Ordering::SeqCst);
        has_session
    }

    /// One connection from its beginning to its end.
    fn once(&self, shared: &Arc<Shared>, lane: Lane) -> Result<(), ConnectError> {
        let failed = |error| ConnectError::Socket { path: self.address.to_string(), error };
        let stream = self.address.open(shared, self.peer.id())?;
        stream.set_read_timeout(Some(HANDSHAKE)).map_err(failed)?;
        let stream = Arc::new(stream);
        let connection = shared.connection_number();
        self.peer.connected(shared, lane, connection, &stream);
        let mut reader = Reader::new(Arc::clone(&stream));
        let greeted = match reader.next() {
            Ok(Some(frame)) => self.peer.received(shared, lane, connection, frame),
            Ok(None) => match reader.failure.take() {
                // What it thinks of our certificate comes after the handshake (RFC 8446, 4.4.2.4).
                Some(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    let address = self.address.to_string();
                    stream.shutdown();
                    self.peer.closed(shared, lane, connection);
                    return Err(ConnectError::Tls { address, error });
                }
                _ => Err(LinkError::Superseded),
            },
            Err(_) => Err(LinkError::Hello(HelloError::NotALink)),
        };
        match greeted {
            Ok(()) => _ = self.note_session(),
            Err(error) => {
                if let Some(frame) = error.goodbye() {
                    stream.last_word(&frame.encode());
                }
                stream.shutdown();
                self.peer.closed(shared, lane, connection);
                return match error {
                    // The peer raises its epoch now.
                    LinkError::Hello(HelloError::SessionEnded { .. }) => Ok(()),
                    LinkError::Hello(error) => {
                        Err(ConnectError::Handshake { node: self.peer.id(), error })
                    }
                    // The other side closed without a word: its own connection came first, or it
                    // ends. Another attempt will tell.
                    LinkError::Superseded | LinkError::Lane(_) => Ok(()),
                };
            }
        }
        stream.set_read_timeout(None).map_err(failed)?;
        if let Err(reason) = read(shared, &self.peer, connection, lane, reader) {
            shared.refuse_connection(reason);
        }
        Ok(())
    }
}
