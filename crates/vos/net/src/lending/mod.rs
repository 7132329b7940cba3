//! Listening sockets that are passed to programs of other nodes, and those of TCP that are only bound so far.
//!
//! Natively all who have such a socket share its queue, and a connection waits there for whichever of them accepts.
//! `accept` is not seen, so nobody knows who will. The real socket stays on its node, with the port and the queue
//! ([`lender`]); the receiver gets a *stand-in* that listens at the same address in a network namespace of its own
//! ([`stand_in`]). A connection that waits is *offered* to one stand-in after the other ([`turns`]): it is put into its
//! queue in the client's name, and taken out again if nobody accepts it. Only once it is accepted are its bytes
//! carried.
//!
//! Each stand-in has a [`line`] to the lender, which ends when it is closed, or with either node.
//!
//! Sockets of UDP go another way: [`udp`]. Connections get [`pairs`].

mod backlog;
mod joining;
mod lender;
mod line;
mod pairs;
mod settings;
mod stand_in;
mod turns;
mod udp;

pub use self::backlog::Unaccepted;
use self::lender::Lent;
pub use self::line::Caller;
use self::line::Line;
use self::settings::Settings;
pub use self::settings::Unused;
pub use self::udp::PassedUdp;
use crate::Member;
use crate::streams::Streams;
use crate::streams::messages::{StreamId, Target};
use dvs_sys::descriptor::{self, DONT_WAIT, SocketKind, socket_pair};
use dvs_sys::error::SysError;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::inotify::Inotify;
use dvs_sys::{listener, socket};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

/// Most stand-ins on a node, and most that others have for its sockets: each is a thread on both.
pub const MAX_STAND_INS: usize = 256;
/// How long a connection within a node may take.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// After so long a queue is looked at for the first time, and then after twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_micros(100);
/// The longest of these pauses.
const LAST_PAUSE: Duration = Duration::from_millis(4);

/// Gives a copy of one socket if a program of this node has it open.
pub type Finder = Box<dyn FnMut() -> Option<OwnedFd> + Send>;

/// What the container does for stand-ins.
pub trait Ground: Send + Sync {
    /// Some unused TCP sockets of a family (`AF_*`), where every address is local: in the network namespace of
    /// `beside`, or in a new one. May wait.
    ///
    /// # Errors
    /// errno.
    fn apart(&self, family: i32, beside: Option<BorrowedFd<'_>>) -> Result<Vec<OwnedFd>, i32>;
    /// An unused socket of UDP of a family, in the container's network. May wait.
    ///
    /// # Errors
    /// errno.
    fn udp(&self, family: i32) -> Result<OwnedFd, i32>;
    /// A unix socket of a kind (`SOCK_*`) that listens, and shows a name by which no program finds it. May wait.
    ///
    /// # Errors
    /// errno.
    fn listening(&self, kind: i32, name: &[u8]) -> Result<OwnedFd, i32>;
    /// Who has made a unix connection that was accepted.
    ///
    /// # Errors
    /// errno.
    fn caller(&self, connection: &OwnedFd) -> Result<Caller, i32>;
    /// Our end of a new connection in a unix listener's queue, in the name of `caller`; and the pid by which this
    /// process knows it when it accepts it (`SO_PEERCRED`). May wait.
    ///
    /// # Errors
    /// errno.
    fn enqueue(&self, listener: &OwnedFd, caller: Caller) -> Result<(OwnedFd, i32), i32>;
    /// For the socket with this inode number.
    fn finder(&self, inode: u64) -> Finder;
}

/// A real socket: its node, and its `SO_COOKIE` there.
type Origin = (u16, u64);

/// What a socket is bound to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Address {
    Tcp(SocketAddr),
    Unix {
        /// `SOCK_*`.
        kind: i32,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
}

impl Address {
    fn of(socket: &OwnedFd) -> Result<Address, SysError> {
        match SocketInfo::of(socket)? {
            SocketInfo { family: libc::AF_UNIX, kind, .. } => {
                Ok(Address::Unix { kind, name: inet::unix_own(socket)? })
            }
            _ => inet::local_address(socket).map(Address::Tcp),
        }
    }
}

/// A socket on its way to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Passed {
    origin: Origin,
    /// From the real socket's node: the line. From another one: keeps the sender's line until the receiver has one.
    pub stream: StreamId,
    address: Address,
    listens: bool,
    settings: Settings,
}

impl Passed {
    /// The node of the real socket, and its cookie there.
    #[must_use]
    pub fn origin(&self) -> (u16, u64) {
        self.origin
    }
}

/// What other threads know of a stand-in.
struct Borrowed {
    origin: Origin,
    line: Arc<Line>,
    /// Tells of its closing.
    watch: i32,
}

#[derive(Default)]
struct Tables {
    /// By cookie; each lives as long as it has a line.
    lent: HashMap<u64, Weak<Lent>>,
    /// The lines of those, by their numbers, with the port of TCP.
    lines: HashMap<u64, (Option<u16>, Arc<Line>)>,
    next: u64,
    /// By cookie.
    borrowed: HashMap<u64, Borrowed>,
    /// Sockets of UDP that other nodes have, too; some may be closed by now.
    twins: HashMap<Origin, Arc<udp::Twin>>,
    /// The ports of those that are kept open until their twin is made.
    kept: Vec<u16>,
}

/// One node's sockets that have stand-ins elsewhere, and its stand-ins for those of others.
pub struct Lending {
    node: u16,
    member: Weak<Member>,
    streams: Weak<Streams>,
    ground: Box<dyn Ground>,
    /// Each user may have few of these, so it comes with the first stand-in.
    closings: OnceLock<Inotify>,
    tables: Mutex<Tables>,
    joined: joining::Joined,
    apart: Mutex<pairs::Apart>,
}

impl Member {
    /// The lending of this node's listeners, if the container has other nodes.
    #[must_use]
    pub fn lending(&self) -> Option<Arc<Lending>> {
        self.lending.get()?.upgrade()
    }
}

impl std::fmt::Debug for Lending {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Lending").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Lending {
    /// Begins without any. Its threads end with their lines, so with the streams.
    #[must_use]
    pub fn new(member: &Arc<Member>, streams: &Arc<Streams>, ground: Box<dyn Ground>) -> Arc<Self> {
        let lending = Arc::new(Lending {
            node: member.here(),
            member: Arc::downgrade(member),
            streams: Arc::downgrade(streams),
            ground,
            closings: OnceLock::new(),
            apart: Mutex::default(),
            tables: Mutex::default(),
            joined: joining::Joined::default(),
        });
        let _ = member.lending.set(Arc::downgrade(&lending));
        lending
    }

    /// Whether a socket listens, or is one of TCP that could: it has a port, and has had no connection.
    #[must_use]
    pub fn takes(info: &SocketInfo, socket: &OwnedFd) -> bool {
        if info.family == libc::AF_UNIX {
            return listener::listens(socket);
        }
        info.protocol == libc::IPPROTO_TCP
            && inet::local_address(socket).is_ok_and(|own| own.port() != 0)
            && listener::last_peer(socket).is_err()
    }

    /// Writes down what such a socket becomes on the node `to`. If it is not taken there, its stream has to be
    /// given back ([`Streams::returned`]).
    ///
    /// # Errors
    /// errno.
    pub fn pass(self: &Arc<Self>, to: u16, socket: OwnedFd) -> Result<Passed, i32> {
        let cookie = SocketInfo::of(&socket).map_err(errno)?.cookie;
        let address = Address::of(&socket).map_err(errno)?;
        let (listens, settings) =
            (listener::listens(&socket), Settings::of(&socket).map_err(errno)?);
        let stands_for = self.tables().borrowed.get(&cookie).map(|it| it.origin);
        let (origin, end) = match stands_for {
            Some(origin) => (origin, keep(&socket).map_err(errno)?),
            None => ((self.node, cookie), self.line_for(to, self.lend(cookie, socket)?)?),
        };
        let stream = self.streams()?.lend(to, end, 0)?;
        Ok(Passed { origin, stream, address, listens, settings })
    }

    /// Takes back a socket that was passed to `to` and not taken there.
    pub fn take_back(&self, to: u16, passed: &Passed) {
        if let Ok(streams) = self.streams() {
            streams.returned(to, passed.stream);
        }
    }

    /// Whether a socket is the stand-in for a listener of another node.
    #[must_use]
    pub fn is_stand_in(&self, socket: &OwnedFd) -> bool {
        SocketInfo::of(socket).is_ok_and(|info| self.tables().borrowed.contains_key(&info.cookie))
    }

    /// The socket for a program here that the node `from` has passed. May wait.
    ///
    /// # Errors
    /// errno.
    pub fn take(self: &Arc<Self>, from: u16, passed: &Passed) -> Result<OwnedFd, i32> {
        let (streams, (node, cookie)) = (self.streams()?, passed.origin);
        let sent = streams.borrowed(from, passed.stream);
        if node == self.node {
            return descriptor::duplicate(self.lent(cookie)?.socket.as_fd(), 0).map_err(errno);
        }
        let line =
            if node == from { sent } else { streams.open(node, Target::Listener(cookie))? };
        self.stand_in(passed, line)
    }

    /// A duplicate of a listener of this node, by its [`Passed::origin`], while another node has a stand-in for it.
    #[must_use]
    pub fn duplicate(&self, (node, cookie): (u16, u64)) -> Option<OwnedFd> {
        let lent = self.lent(cookie).ok().filter(|_| node == self.node)?;
        descriptor::duplicate(lent.socket.as_fd(), 0).ok()
    }

    /// Answers a [`Target::Listener`] of the node `from`: its end of a new line.
    ///
    /// # Errors
    /// errno.
    pub fn join(self: &Arc<Self>, from: u16, cookie: u64) -> Result<OwnedFd, i32> {
        self.line_for(from, self.lent(cookie)?)
    }

    /// A program lets a socket listen: if that is a stand-in, the real one has to first. `None`: it is none.
    pub(crate) fn listen(&self, cookie: u64, backlog: i32) -> Option<Result<(), i32>> {
        let line = Arc::clone(&self.tables().borrowed.get(&cookie)?.line);
        Some(line.ask(line::Question::Listen(backlog), line::LISTEN_LIMIT))
    }

    /// Returns when the sockets of a port that nobody has any more are closed here, too: natively it is free at once.
    pub(crate) fn settle(&self, port: u16) {
        let lines: Vec<Arc<Line>> = {
            let tables = self.tables();
            let its = tables.lines.values().filter(|(its, _)| *its == Some(port));
            its.map(|(_, line)| Arc::clone(line)).collect()
        };
        for line in lines {
            let _ = line.ask(line::Question::IsOpen, line::LOOK_LIMIT);
        }
    }

    fn lent(&self, cookie: u64) -> Result<Arc<Lent>, i32> {
        self.tables().lent.get(&cookie).and_then(Weak::upgrade).ok_or(libc::ESTALE)
    }

    fn streams(&self) -> Result<Arc<Streams>, i32> {
        self.streams.upgrade().ok_or(libc::ESHUTDOWN)
    }

    fn member(&self) -> Result<Arc<Member>, i32> {
        self.member.upgrade().ok_or(libc::ESHUTDOWN)
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn errno(error: SysError) -> i32 {
    error.errno
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), i32> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(body);
    spawned.map(drop).map_err(|error| error.raw_os_error().unwrap_or(libc::EAGAIN))
}

/// A socket in which another one waits to be received: that is open until this one is closed.
fn keep(socket: &OwnedFd) -> Result<OwnedFd, SysError> {
    let (keeper, other) = socket_pair(SocketKind::Sequenced)?;
    descriptor::send(other.as_fd(), &[0], &[socket.as_fd()], DONT_WAIT)?;
    Ok(keeper)
}

fn has(socket: &OwnedFd, events: i16) -> bool {
    dvs_sys::poll::one(socket, events, Some(Duration::ZERO)).is_ok_and(|ready| ready & events != 0)
}

/// Whether a listener's queue is empty within `limit`. The kernel tells nobody when it becomes so.
fn is_emptied(listener: &OwnedFd, limit: Duration) -> bool {
    let (mut waited, mut pause) = (Duration::ZERO, FIRST_PAUSE);
    while waited < limit {
        std::thread::sleep(pause);
        if !has(listener, libc::POLLIN) {
            return true;
        }
        (waited, pause) = (waited + pause, (pause * 2).min(LAST_PAUSE));
    }
    false
}

/// Closes a connection so that its other end is reset, and nothing of it remains.
fn reset(connection: OwnedFd) {
    socket::reset_at_close(connection);
}

/// A server for both kinds of addresses shows its IPv4 clients by mapped ones.
pub(crate) fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// What is carried has been gathered by whoever wrote it.
fn without_delay(connection: OwnedFd) -> OwnedFd {
    let connection = std::net::TcpStream::from(connection);
    // A unix socket has none.
    let _ = connection.set_nodelay(true);
    connection.into()
}
