//! Unix sockets between programs of different nodes.
//!
//! A connection within a node is the kernel's own. The kernel looks for a name on its own node only, so
//! a connect that may be meant for another one is tried there; when a program there takes it, the
//! caller's own socket is connected here to an end that is carried to that program, and to the caller
//! everything looks as if it had been there: name, owner, halves, errors.
//!
//! Each node tells the others once that names of sockets begin to be on it, before the first one is.
//! Until then nobody asks it. Sockets of datagrams are found in another way: see `dvs_net::datagrams`.

use super::Personality;
use super::shared::tell;
use crate::messages::Request;
use crate::ports::{Connecting, Connections};
use dvs_pool::Limits;
use dvs_sys::descriptor::status_flags;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskMemory, TaskStatus};
use std::hash::{BuildHasher, RandomState};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a node may take to hear that there are sockets on another one.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a program waits for a server whose queue of clients is full.
const QUEUE_LIMIT: Duration = Duration::from_secs(30);
/// The first and the longest pause between two looks at such a queue.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(160));
/// Who waits for it, so that the calls of other programs are still received.
pub(super) const QUEUERS: Limits = Limits { queue: 4096, ..Limits::waiters("linux-connect", 64) };

/// Which other nodes have names of sockets.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    elsewhere: std::collections::BTreeSet<u16>,
}

impl Offers {
    pub(crate) fn begins(&mut self, node: u16) {
        self.elsewhere.insert(node);
    }

    pub(crate) fn nodes(&self) -> Vec<u16> {
        self.elsewhere.iter().copied().collect()
    }

    pub(crate) fn is_elsewhere(&self) -> bool {
        !self.elsewhere.is_empty()
    }

    pub(crate) fn node_lost(&mut self, node: u16) {
        self.elsewhere.remove(&node);
    }
}

impl Personality {
    /// Answers a bind, listen or connect of a unix socket, if it reaches over nodes.
    pub(crate) fn unix_call(
        self: &Arc<Self>,
        call: &Notification,
        (socket, info, status): (OwnedFd, SocketInfo, TaskStatus),
    ) -> bool {
        let Some(connections) = self.connections.as_deref() else { return false };
        let outcome = match i64::from(call.number) {
            libc::SYS_bind if info.kind == libc::SOCK_DGRAM => {
                match self.bind_datagrams(connections, call, &socket, &status) {
                    Some(outcome) => outcome,
                    None => return false,
                }
            }
            _ if info.kind == libc::SOCK_DGRAM => return false,
            libc::SYS_bind => {
                self.offer(&connections.others());
                match self.abstract_name(call, &socket) {
                    Some(name) => Outcome::Done(self.bind_abstract(&socket, info.kind, &name)),
                    None => Outcome::Proceed,
                }
            }
            libc::SYS_connect => {
                self.connect_unix(*call, (socket, info, status), Instant::now());
                return true;
            }
            _ => Outcome::Proceed,
        };
        self.conclude(call, socket, &outcome);
        true
    }

    /// Answers a connect when the server has room in its queue, and no listener is moving.
    fn connect_unix(
        self: &Arc<Self>,
        call: Notification,
        (socket, info, status): (OwnedFd, SocketInfo, TaskStatus),
        since: Instant,
    ) {
        let delays = &self.migrations.connect_delays;
        if let (Some(connections), Some(_permit)) =
            (self.connections.as_deref(), delays.permit(&call))
        {
            let blocks =
                || status_flags(socket.as_fd()).is_ok_and(|flags| flags & libc::O_NONBLOCK == 0);
            match self.connect_elsewhere(connections, &call, &socket, &info, &status) {
                // Behind the others, whose servers may have room.
                Some(Err(libc::EAGAIN)) if blocks() && since.elapsed() < QUEUE_LIMIT => {}
                Some(result) => {
                    return self.conclude(&call, socket, &Outcome::Done(result.err().unwrap_or(0)));
                }
                None => {
                    delays.admit(&call);
                    return self.conclude(&call, socket, &Outcome::Proceed);
                }
            }
        }
        let personality = Arc::clone(self);
        let job = move || {
            std::thread::sleep((since.elapsed() / 4).clamp(PAUSES.0, PAUSES.1));
            personality.connect_unix(call, (socket, info, status), since);
        };
        if self.queuers.run(job).is_err() {
            let _ = self.listener.fail(call.id, libc::EAGAIN);
        }
    }

    fn conclude(&self, call: &Notification, socket: OwnedFd, outcome: &Outcome) {
        // Before the program goes on: when it closes its socket, the name is free.
        drop(socket);
        let _ = match *outcome {
            Outcome::Proceed => self.listener.proceed(call.id),
            Outcome::Done(0) => self.listener.answer(call.id, 0),
            Outcome::Done(errno) => self.listener.fail(call.id, errno),
        };
    }

    /// The abstract name that a call binds a socket to, in a network that spans nodes.
    fn abstract_name(&self, call: &Notification, socket: &OwnedFd) -> Option<Vec<u8>> {
        let name = inet::unix_name(&super::sockets::address_bytes(call)?)?;
        let is_one = name.first() == Some(&0) && !is_named(socket) && self.shares_network(call.pid);
        (is_one && self.listener.is_valid(call.id)).then_some(name)
    }

    /// What becomes of the bind of a socket of datagrams; `None`: programs of other nodes will not find it.
    fn bind_datagrams(
        &self,
        connections: &dyn Connections,
        call: &Notification,
        socket: &OwnedFd,
        status: &TaskStatus,
    ) -> Option<Outcome> {
        let address = super::sockets::address_bytes(call)?;
        if !self.listener.is_valid(call.id) {
            return None;
        }
        if address == inet::unix_address(b"").get(..2)? {
            return Some(bind_to_any(connections, socket));
        }
        let name = inet::unix_name(&address).filter(|name| !name.is_empty())?;
        let (bound, outcome) = match place(&name)? {
            Place::Tree => {
                if name.first() != Some(&b'/') {
                    let directory = task::link(call.pid, "cwd").ok()?;
                    let directory = directory.strip_suffix(b"/").unwrap_or(&directory);
                    if place(&[directory, b"/", &name].concat())? != Place::Tree {
                        return None;
                    }
                }
                (connections.binds(call.pid, socket, &name), Outcome::Proceed)
            }
            Place::Devices => {
                if !may_make(connections, status, &name) {
                    // The kernel says why.
                    return Some(Outcome::Proceed);
                }
                (connections.bind_everywhere(socket, &name, &|| Ok(())), Outcome::Proceed)
            }
            Place::Abstract => {
                let bind = || inet::bind(socket, &address).map_err(|error| error.errno);
                (connections.bind_everywhere(socket, &name, &bind), Outcome::Done(0))
            }
        };
        match bound {
            Ok(()) => Some(outcome),
            // It has its name here, but not on all other nodes.
            Err(errno)
                if errno != libc::EINVAL
                    && matches!(outcome, Outcome::Done(_))
                    && is_named(socket) =>
            {
                log::debug!("a socket of datagrams that some nodes do not find: errno {errno}");
                self.shares_socket();
                Some(Outcome::Done(0))
            }
            Err(errno @ (libc::EADDRINUSE | libc::EINVAL)) => Some(Outcome::Done(errno)),
            Err(errno) => {
                log::debug!("a socket of datagrams that other nodes do not find: errno {errno}");
                None
            }
        }
    }

    /// A name of a socket is about to be on this node: the others must know before anybody can have
    /// heard of it.
    fn offer(&self, others: &[u16]) {
        // Held until all know: who comes second must not be first. Not the lock of what the others offer,
        // or two nodes that begin at the same time would wait for each other.
        let mut told = self.sockets_told.lock().unwrap();
        if *told {
            return;
        }
        for (node, answer) in self.ask_each(others, &Request::OffersSockets, PATIENCE) {
            if answer.is_err() {
                log::warn!("cannot announce this node's Unix sockets to node {node}");
            }
        }
        *told = true;
    }

    /// A program passed a descriptor to one of another node that cannot go there: it hears why its
    /// connection ends or its datagram is lost, and later programs are kept together, where it works.
    pub fn descriptors_refused(&self, program: u32, why: &str) {
        if let Ok(status) = TaskStatus::read(program) {
            let line = format!(
                "dvs: {}: it passed a descriptor to a program on another node, where that cannot be ({why}); the connection or the datagram is lost; run with --place home\n",
                String::from_utf8_lossy(&status.name)
            );
            tell(&status, line);
        }
        self.shares_socket();
    }

    /// Reports on the receiver's standard error that a datagram lacks its descriptors. Only the kernel could set
    /// `MSG_CTRUNC`.
    pub fn descriptors_dropped(&self, socket: u64, errno: i32) {
        let link = format!("socket:[{socket}]");
        let has_socket = |process: &u32| {
            let entries = std::fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten();
            entries
                .flatten()
                .any(|it| std::fs::read_link(it.path()).is_ok_and(|it| it.as_os_str() == &*link))
        };
        let receiver = task::descendants(Vec::from_iter(self.process_of(1))).find(has_socket);
        if let Some(status) = receiver.and_then(|it| TaskStatus::read(it).ok()) {
            let line = format!(
                "dvs: {}: a datagram from another node arrives without its descriptors: {}; run with --place home\n",
                String::from_utf8_lossy(&status.name),
                std::io::Error::from_raw_os_error(errno)
            );
            tell(&status, line);
        }
        self.shares_socket();
    }

    /// Connects to a program of another node; `None`: there is none, the kernel knows best.
    fn connect_elsewhere(
        &self,
        connections: &dyn Connections,
        call: &Notification,
        socket: &OwnedFd,
        info: &SocketInfo,
        status: &TaskStatus,
    ) -> Option<Result<(), i32>> {
        let nodes = self.offers.lock().unwrap().nodes();
        if nodes.is_empty() {
            return None;
        }
        let [_, address, length, ..] = call.arguments;
        let length = usize::try_from(length).ok().filter(|length| *length <= inet::MAX_ADDRESS)?;
        let name = inet::unix_name(&TaskMemory::new(call.pid).bytes(address, length).ok()?)?;
        if let Ok(other) = inet::unix_peer(socket) {
            // Connected already: the kernel would look for the name first.
            return (other == name).then_some(Err(libc::EISCONN));
        }
        // A listener keeps its name when its file is removed, and the path may be another one's by now.
        let leads_here = || {
            if name.first() != Some(&0) {
                return connections.leads_here(&name);
            }
            let _nobody_joins = self.joining.lock();
            listens_here(call.pid, &name)
        };
        if name.is_empty() || (listens_here(call.pid, &name) && leads_here()) {
            return None;
        }
        let standpoint = &self.standpoint(call.pid, status, &name)?;
        let (kind, joining) = (info.kind, &self.joining);
        let connecting =
            Connecting { socket, kind, name: &name, standpoint, joining, program: status };
        let mut full = false;
        for node in nodes {
            if !self.listener.is_valid(call.id) {
                return None;
            }
            match connections.connect(node, &connecting) {
                Ok(()) => return Some(Ok(())),
                Err(libc::EAGAIN) => full = true,
                Err(errno @ libc::EPROTOTYPE) => return Some(Err(errno)),
                Err(errno) => log::debug!("a unix socket on node {node}: errno {errno}"),
            }
        }
        full.then_some(Err(libc::EAGAIN))
    }
}

/// Gives a socket a name that no other one has, of the kind that the kernel would choose: only here it is known which
/// ones other nodes have.
fn bind_to_any(connections: &dyn Connections, socket: &OwnedFd) -> Outcome {
    /// Five hexadecimal digits.
    const NAMES: u64 = 1 << 20;
    const MAX_CHOICES: usize = 32;
    if is_named(socket) {
        return Outcome::Done(0);
    }
    for _ in 0..MAX_CHOICES {
        let number = RandomState::new().hash_one(()) % NAMES;
        let name = format!("\0{number:05x}").into_bytes();
        let bind = || inet::bind(socket, &inet::unix_address(&name)).map_err(|error| error.errno);
        match connections.bind_everywhere(socket, &name, &bind) {
            Ok(()) => return Outcome::Done(0),
            Err(libc::EADDRINUSE) => {}
            Err(_) => break,
        }
    }
    // The kernel chooses; who is on another node cannot answer then.
    Outcome::Proceed
}

fn is_named(socket: &OwnedFd) -> bool {
    inet::unix_own(socket).is_ok_and(|own| !own.is_empty())
}

/// What becomes of a call.
enum Outcome {
    /// The kernel carries it out.
    Proceed,
    /// It has been carried out here; errno, or 0.
    Done(i32),
}

/// Where a name is.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    /// In the tree that all nodes share.
    Tree,
    /// In `/dev`, which each node has for itself.
    Devices,
    /// Nowhere but in the kernel.
    Abstract,
}

/// `None`: below `/dev`, but not simply in it. There the other nodes may have something else.
fn place(name: &[u8]) -> Option<Place> {
    if name.first() == Some(&0) {
        return Some(Place::Abstract);
    }
    match name.strip_prefix(b"/dev/") {
        Some(below) if below.starts_with(b"shm/") => Some(Place::Tree),
        Some(b"" | b"." | b"..") => None,
        Some(below) => (!below.contains(&b'/')).then_some(Place::Devices),
        None => Some(Place::Tree),
    }
}

/// Whether a program can make something by this path of `/dev`, as far as one can tell without doing it.
fn may_make(connections: &dyn Connections, status: &TaskStatus, path: &[u8]) -> bool {
    let find = |path| connections.find(status.process, path);
    let folder = find(b"/dev").and_then(|folder| dvs_sys::hostfile::status(folder.as_fd()).ok());
    folder.is_some_and(|folder| folder.uid == status.uids[3]) && find(path).is_none()
}

/// Whether a listener of this node was bound by the name; relative ones are not looked for, as they may
/// mean several.
fn listens_here(thread: u32, name: &[u8]) -> bool {
    if !matches!(name.first(), Some(b'/' | 0)) {
        return false;
    }
    let Ok(table) = std::fs::read(format!("/proc/{thread}/net/unix")) else { return false };
    has_name(&table, name)
}

/// Looks for a name in the text of `/proc/net/unix`, which shows NUL as `@`.
fn has_name(table: &[u8], name: &[u8]) -> bool {
    const LISTENS: u32 = 0x1_0000;
    let shown: Vec<u8> = if name.first() == Some(&0) {
        name.iter().map(|byte| if *byte == 0 { b'@' } else { *byte }).collect()
    } else {
        name.to_vec()
    };
    table.split(|byte| *byte == b'\n').any(|line| {
        // Num RefCount Protocol Flags Type St Inode Path
        let mut words = line.splitn(8, |byte| *byte == b' ').filter(|word| !word.is_empty());
        let flags = words.nth(3).and_then(|word| std::str::from_utf8(word).ok());
        let listens = flags
            .and_then(|word| u32::from_str_radix(word, 16).ok())
            .is_some_and(|flags| flags & LISTENS != 0);
        listens && line.strip_suffix(shown.as_slice()).is_some_and(|rest| rest.ends_with(b" "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener};

    #[test]
    fn names_are_where_they_are_found() {
        assert_eq!(place(b"/dev/log"), Some(Place::Devices));
        assert_eq!(place(b"/dev/shm/x"), Some(Place::Tree));
        assert_eq!(place(b"/run/systemd/notify"), Some(Place::Tree));
        assert_eq!(place(b"dev/log"), Some(Place::Tree));
        assert_eq!(place(b"\0/dev/log"), Some(Place::Abstract));
        for name in ["/dev/", "/dev/..", "/dev/../etc/x", "/dev/./shm/x", "/dev//log", "/dev/a/b"] {
            assert_eq!(place(name.as_bytes()), None, "{name}");
        }
    }

    #[test]
    fn names_of_this_node_are_found() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a socket");
        let _path = UnixListener::bind(&path).unwrap();
        let name = format!("dvs-test\0{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let _abstract = UnixListener::bind_addr(&address).unwrap();
        let here = std::process::id();
        assert!(listens_here(here, path.as_os_str().as_encoded_bytes()));
        assert!(listens_here(here, format!("\0{name}").as_bytes()));
        assert!(!listens_here(here, b"/socket"), "a part of a name");
        assert!(!listens_here(here, format!("\0{name}x").as_bytes()));
        drop(_path);
        // A child of another test of this process may hold a copy between its fork and its exec.
        let end = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while listens_here(here, path.as_os_str().as_encoded_bytes()) {
            assert!(std::time::Instant::now() < end, "only the file is left");
            std::thread::yield_now();
        }
    }
}
