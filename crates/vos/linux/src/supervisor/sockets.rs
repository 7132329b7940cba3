//! Binding, listening and connecting in a DC with a network over its nodes.
//!
//! The address is read once. A bind or listen is carried out here, on the program's own socket, after
//! the net server has granted it, so that what was granted is what happens. A connect only needs its
//! socket to be marked with the other end's node; then the program's own call goes on, and waits, is
//! interrupted and fails as it would anywhere. Where the address itself has to be another one (0.0.0.0
//! cannot leave a node), the connection is begun here and the program's call waits for it.

use super::Personality;
use super::shared::tell;
use crate::ids::OVERFLOW;
use dvs_net::messages::{Binding, Protocol};
use dvs_net::{Sockets, Way};
use dvs_sys::descriptor::status_flags;
use dvs_sys::inet::{self, MAX_ADDRESS, SocketInfo};
use dvs_sys::process::{pidfd_open, pidfd_open_thread, pidfd_send_signal};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskStatus, duplicate_descriptor, read_memory};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// How often a port is chosen before the caller is told that there is none. A kernel prefers a quarter of its share,
/// which is small where there are many nodes, and others may have bound most of that.
const MAX_CHOICES: usize = 256;

/// A call on a socket of the Internet's protocols.
struct SocketCall<'a> {
    call: &'a Notification,
    status: TaskStatus,
    socket: OwnedFd,
    info: SocketInfo,
    protocol: Protocol,
    /// The caller's effective user id in the container; hosts give it different ones.
    user: u32,
}

/// The thread that has connected last: mostly it is the next one, too, and to name one takes as long as all
/// the rest.
#[derive(Debug, Default)]
pub(crate) struct LastCaller(Mutex<Option<(u32, OwnedFd)>>);

impl LastCaller {
    /// A duplicate of a descriptor of a thread's process.
    pub(super) fn duplicate(&self, thread: u32, number: i32) -> Option<OwnedFd> {
        let mut last = self.0.lock().unwrap();
        if let Some((known, process)) = &*last
            && *known == thread
        {
            match duplicate_descriptor(process, number) {
                // It is gone, and another one has its pid.
                Err(error) if error.errno == libc::ESRCH => {}
                duplicate => return duplicate.ok(),
            }
        }
        if let Ok(process) = pidfd_open_thread(thread).or_else(|_| pidfd_open(thread)) {
            let duplicate = duplicate_descriptor(&process, number).ok();
            *last = Some((thread, process));
            return duplicate;
        }
        // Before Linux 6.9 only its first thread names a process, and keeps its number as long as that lives.
        let process = pidfd_open(TaskStatus::read(thread).ok()?.process).ok()?;
        duplicate_descriptor(&process, number).ok()
    }
}

/// Whether a socket that can be connected may have a mark on this node: one that was marked here, and failed to
/// connect, or one that has dissolved its connection. Until then a connect that stays needs no look at its socket.
#[derive(Debug, Default)]
pub(crate) struct Marks(AtomicBool);

impl Marks {
    fn expect(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    fn set(&self, socket: &OwnedFd, mark: u32) -> dvs_sys::error::Result<()> {
        self.expect();
        inet::set_mark(socket, mark)
    }

    fn are_expected(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// What becomes of the call.
enum Outcome {
    /// The kernel carries it out.
    Proceed,
    /// It has been carried out here; errno, or 0.
    Done(i32),
    /// Its program has been ended.
    Ended,
}

impl Personality {
    /// Lets a connect go on at once if no other node has to be asked: to the outside, to what listens where this
    /// node knows it, by datagrams, and by a name while no other node has any. False if one has to be.
    pub(crate) fn connect_at_once(&self, network: &dyn Sockets, call: &Notification) -> bool {
        let bytes = address_bytes(call);
        let dissolves = (libc::AF_UNSPEC as u16).to_ne_bytes();
        if bytes.as_ref().is_some_and(|bytes| bytes.starts_with(&dissolves)) {
            self.marks.expect();
        }
        let leads = match bytes.map(|bytes| inet::parse(&bytes)) {
            // The kernel says what is wrong.
            None => true,
            Some(None) => self.admit_connect(call),
            Some(Some(address)) => self.leads(network, call, address) && network.expect_port(false),
        };
        if leads {
            let _ = self.listener.proceed(call.id);
        }
        leads
    }

    /// Lets a connect to this address find its way, if that is known without asking another node.
    fn leads(&self, network: &dyn Sockets, call: &Notification, address: SocketAddr) -> bool {
        let travels = travels(address.ip(), network.carries_ipv6());
        // Then it does not matter which protocol the socket has: the routes know where datagrams go.
        let stays = !network.is_own(address.ip()) || travels && network.listens_here(address);
        if stays && !self.marks.are_expected() {
            return true;
        }
        let number = call.arguments[0] as u32 as i32;
        let Some(socket) = self.last_caller.duplicate(call.pid, number) else { return false };
        if stays && inet::mark(&socket) == Ok(0) {
            return true;
        }
        // Only TCP has that state.
        let protocol = if inet::is_unconnected(&socket) {
            Protocol::Tcp
        } else {
            match inet::protocol(&socket).ok().and_then(protocol_of) {
                Some(Protocol::Udp) if !stays && !travels => Protocol::Udp,
                // A connection that exists keeps its way.
                known => return known.is_some(),
            }
        };
        match if stays { Some(Way::Here) } else { network.known(protocol, address) } {
            Some(Way::Here) => {
                stay_here(&socket);
                true
            }
            Some(Way::There { mark, .. }) => travels && self.marks.set(&socket, mark).is_ok(),
            None => false,
        }
    }

    /// Answers a bind, listen or connect if it is about a socket that reaches over nodes; false if not.
    pub(crate) fn socket_call(self: &std::sync::Arc<Self>, call: &Notification) -> bool {
        let Some(socket) = open(call) else { return false };
        if socket.1.family == libc::AF_UNIX {
            return self.unix_call(call, socket);
        }
        let Some(network) = self.network.as_deref() else { return false };
        let Some(protocol) = protocol_of((socket.1.family, socket.1.protocol)) else {
            // Other kinds of Internet sockets (ping, raw) are of one node, and share nothing.
            let internet = matches!(socket.1.family, libc::AF_INET | libc::AF_INET6);
            drop(socket);
            if internet {
                let _ = self.listener.proceed(call.id);
            }
            return internet;
        };
        let (socket, info, status) = socket;
        let user = self.baseline().map_or(OVERFLOW, |baseline| baseline.user(status.uids[1]));
        let socket = SocketCall { call, status, socket, info, protocol, user };
        let outcome = match i64::from(call.number) {
            libc::SYS_listen => self.listen(network, &socket),
            _ if !network.has(&socket.socket) => Outcome::Proceed,
            libc::SYS_bind => self.bind(network, &socket),
            _ => self.connect(network, &socket),
        };
        // Before the program goes on: when it closes its socket, nobody else may hold it open.
        drop(socket);
        let _ = match outcome {
            Outcome::Proceed => self.listener.proceed(call.id),
            Outcome::Done(0) => self.listener.answer(call.id, 0),
            Outcome::Done(errno) => self.listener.fail(call.id, errno),
            Outcome::Ended => self.listener.fail(call.id, libc::EINTR),
        };
        true
    }

    fn bind(&self, network: &dyn Sockets, socket: &SocketCall<'_>) -> Outcome {
        let Some((bytes, address)) = self.address_of(socket) else { return Outcome::Proceed };
        let bound = inet::local_address(&socket.socket).is_ok_and(|own| own.port() != 0);
        if bound || !network.is_own(address.ip()) {
            return Outcome::Proceed;
        }
        if address.port() == 0 {
            network.expect_port(true);
            return choose_port(network, socket, false, || inet::bind(&socket.socket, &bytes));
        }
        let cookie = socket.info.cookie;
        if let Err(errno) = network.claim(cookie, binding(socket, address), false) {
            return Outcome::Done(errno);
        }
        let done = inet::bind(&socket.socket, &bytes);
        network.settled(cookie, done.is_ok());
        Outcome::Done(done.err().map_or(0, |error| error.errno))
    }

    fn listen(&self, network: &dyn Sockets, socket: &SocketCall<'_>) -> Outcome {
        let Ok(address) = inet::local_address(&socket.socket) else { return Outcome::Proceed };
        if socket.protocol != Protocol::Tcp || !self.listener.is_valid(socket.call.id) {
            return Outcome::Proceed;
        }
        let backlog = socket.call.arguments[1] as u32 as i32;
        let listen = || inet::listen(&socket.socket, backlog);
        if let Some(real) = network.listen_elsewhere(socket.info.cookie, backlog) {
            let both = real.and_then(|()| listen().map_err(|error| error.errno));
            return Outcome::Done(both.err().unwrap_or(0));
        }
        if !network.has(&socket.socket) {
            return Outcome::Proceed;
        }
        if address.port() == 0 {
            // The kernel chooses a port now; it is this node's own.
            network.expect_port(true);
            return choose_port(network, socket, true, listen);
        }
        if let Err(errno) = network.claim(socket.info.cookie, binding(socket, address), true) {
            return Outcome::Done(errno);
        }
        let done = listen();
        network.settled(socket.info.cookie, done.is_ok());
        Outcome::Done(done.err().map_or(0, |error| error.errno))
    }

    fn connect(&self, network: &dyn Sockets, socket: &SocketCall<'_>) -> Outcome {
        let Some((_, address)) = self.address_of(socket) else { return Outcome::Proceed };
        network.expect_port(true);
        let way = match socket.protocol {
            // A connection that exists keeps its way.
            Protocol::Tcp if !inet::is_unconnected(&socket.socket) => return Outcome::Proceed,
            _ if !network.is_own(address.ip()) => Way::Here,
            // The routes of this node know where datagrams go.
            Protocol::Udp if travels(address.ip(), network.carries_ipv6()) => {
                return Outcome::Proceed;
            }
            protocol => network.find(protocol, address),
        };
        match way {
            Way::Here => {
                stay_here(&socket.socket);
                Outcome::Proceed
            }
            Way::There { node, mark } => {
                if address.ip().to_canonical().is_ipv6() && !network.carries_ipv6() {
                    self.end_for(socket, address, node);
                    return Outcome::Ended;
                }
                if socket.protocol == Protocol::Tcp
                    && let Err(error) = self.marks.set(&socket.socket, mark)
                {
                    return Outcome::Done(error.errno);
                }
                if travels(address.ip(), network.carries_ipv6()) {
                    return Outcome::Proceed;
                }
                begin(socket, address.port())
            }
        }
    }

    /// The address that the call names: its bytes, and what they mean. `None`: not an Internet
    /// address, or the caller is gone.
    fn address_of(&self, socket: &SocketCall<'_>) -> Option<(Vec<u8>, SocketAddr)> {
        let bytes = address_bytes(socket.call)?;
        let parsed = inet::parse(&bytes)?;
        self.listener.is_valid(socket.call.id).then_some((bytes, parsed))
    }

    /// Ends a program that cannot reach what it would reach on one machine, with one line that says so.
    fn end_for(&self, socket: &SocketCall<'_>, address: SocketAddr, node: u16) {
        let line = format!(
            "dvs: {}: {address} is on node {node}, and this kernel cannot send ::1 there; load the \
             module nft_fwd_netdev, connect to 127.0.0.1, or run with --place home\n",
            String::from_utf8_lossy(&socket.status.name),
        );
        let Ok(process) = pidfd_open(socket.status.process) else { return };
        tell(&socket.status, line);
        let _ = pidfd_send_signal(process.as_fd(), libc::SIGKILL);
    }
}

/// The address that a call names; `None` if there is none or the caller is gone.
pub(super) fn address_bytes(call: &Notification) -> Option<Vec<u8>> {
    let [_, address, length, ..] = call.arguments;
    let length = usize::try_from(length as u32).ok().filter(|length| *length <= MAX_ADDRESS)?;
    let mut bytes = vec![0; length];
    read_memory(call.pid, address, &mut bytes).ok().map(|()| bytes)
}

/// An earlier attempt may have left the mark of another node.
fn stay_here(socket: &OwnedFd) {
    if inet::mark(socket).is_ok_and(|mark| mark != 0) {
        let _ = inet::set_mark(socket, 0);
    }
}

/// Has the kernel choose a port of this node's own part, by a bind, or a listen if the socket `listens`. One that a
/// program of another node has taken as its own choice is left to it.
fn choose_port(
    network: &dyn Sockets,
    socket: &SocketCall<'_>,
    listens: bool,
    choose: impl Fn() -> dvs_sys::error::Result<()>,
) -> Outcome {
    for _ in 0..MAX_CHOICES {
        if let Err(error) = choose() {
            return Outcome::Done(error.errno);
        }
        let Ok(address) = inet::local_address(&socket.socket) else { return Outcome::Done(0) };
        // With `IP_BIND_ADDRESS_NO_PORT` the port is chosen by `connect` (ip(7)), and there is none to claim.
        if address.port() == 0 {
            return Outcome::Done(0);
        }
        let Err(refusal) = network.claim(socket.info.cookie, binding(socket, address), listens)
        else {
            network.settled(socket.info.cookie, true);
            return Outcome::Done(0);
        };
        // TCP gives a port back only when a socket becomes closed, which one that is merely bound still is.
        let opened =
            if socket.protocol == Protocol::Tcp { inet::listen(&socket.socket, 0) } else { Ok(()) };
        if let Err(error) = opened.and_then(|()| inet::dissolve(&socket.socket)) {
            return Outcome::Done(error.errno);
        }
        if refusal != libc::EADDRINUSE {
            return Outcome::Done(refusal);
        }
    }
    Outcome::Done(libc::EADDRINUSE)
}

/// The caller's socket, what it is, and its caller; `None` if it is no socket or the caller is gone.
fn open(call: &Notification) -> Option<(OwnedFd, SocketInfo, TaskStatus)> {
    let status = TaskStatus::read(call.pid).ok()?;
    // The first thread may have ended, and has no descriptors then.
    let process = pidfd_open_thread(call.pid).or_else(|_| pidfd_open(status.process)).ok()?;
    let number = i32::try_from(call.arguments[0] as u32).ok()?;
    let socket = duplicate_descriptor(&process, number).ok()?;
    let info = SocketInfo::of(&socket).ok()?;
    Some((socket, info, status))
}

/// Of a family and a protocol's number.
fn protocol_of(of: (i32, i32)) -> Option<Protocol> {
    match of {
        (libc::AF_INET | libc::AF_INET6, libc::IPPROTO_TCP) => Some(Protocol::Tcp),
        (libc::AF_INET | libc::AF_INET6, libc::IPPROTO_UDP) => Some(Protocol::Udp),
        _ => None,
    }
}

fn binding(socket: &SocketCall<'_>, address: SocketAddr) -> Binding {
    Binding {
        protocol: socket.protocol,
        address,
        only_v6: socket.info.only_v6,
        reuse_address: socket.info.reuse_address,
        reuse_port: socket.info.reuse_port,
        user: socket.user,
    }
}

/// Whether packets to an address of the DC can leave this node.
fn travels(address: IpAddr, carries_ipv6: bool) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => !address.is_unspecified(),
        IpAddr::V6(_) => carries_ipv6,
    }
}

/// Begins a connection to localhost by IPv4 on a socket that may be one of IPv6.
fn begin(socket: &SocketCall<'_>, port: u16) -> Outcome {
    let localhost = match socket.info.family {
        libc::AF_INET6 => IpAddr::V6(Ipv4Addr::LOCALHOST.to_ipv6_mapped()),
        _ => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };
    let address = inet::encode(SocketAddr::new(localhost, port));
    match inet::begin_connect(&socket.socket, &address) {
        Ok(true) => Outcome::Done(0),
        Ok(false) => {
            let waits = status_flags(socket.socket.as_fd())
                .is_ok_and(|flags| flags & libc::O_NONBLOCK == 0);
            if waits { Outcome::Proceed } else { Outcome::Done(libc::EINPROGRESS) }
        }
        Err(error) => Outcome::Done(error.errno),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_those_of_whoever_has_the_pid_now() {
        use std::process::{Command, Stdio};
        let callers = LastCaller::default();
        let start = || Command::new("sleep").arg("60").stdin(Stdio::piped()).spawn().unwrap();
        let (mut one, mut two) = (start(), start());
        for _ in 0..2 {
            for child in [&one, &two] {
                assert!(callers.duplicate(child.id(), 0).is_some());
                assert!(callers.duplicate(child.id(), 99).is_none(), "it has no such descriptor");
            }
        }
        for child in [&mut two, &mut one] {
            child.kill().unwrap();
            child.wait().unwrap();
            assert!(callers.duplicate(child.id(), 0).is_none(), "it is gone");
        }
        // A thread that is not its process's first.
        let thread = std::thread::spawn(|| {
            let own = std::fs::read_link("/proc/thread-self").unwrap();
            let own: u32 = own.file_name().unwrap().to_str().unwrap().parse().unwrap();
            assert_ne!(own, std::process::id());
            LastCaller::default().duplicate(own, 0).is_some()
        });
        assert!(thread.join().unwrap());
    }

    #[test]
    fn an_address_of_ipv4_travels_and_ipv6_where_the_kernel_carries_it() {
        for (text, expected) in [
            ("127.0.0.1", [true, true]),
            ("10.77.0.1", [true, true]),
            ("0.0.0.0", [false, false]),
            ("::1", [false, true]),
            ("::", [false, true]),
            ("::ffff:127.0.0.1", [true, true]),
            ("::ffff:0.0.0.0", [false, false]),
        ] {
            let found = [false, true].map(|ipv6| travels(text.parse().unwrap(), ipv6));
            assert_eq!(found, expected, "{text}");
        }
    }
}
