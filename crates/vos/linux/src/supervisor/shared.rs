//! Calls by which programs begin to share something or leave the baseline without a trace.

use super::Personality;
use crate::core::sharing::{Found, MAX_NAME, Thing, keeps_to_itself};
use crate::messages::{Answer, Note, Request};
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::fsids::set_thread_file_ids;
use dvs_sys::pipe::capacity;
use dvs_sys::process::{pidfd_open, pidfd_send_signal};
use dvs_sys::seccomp::Notification;
use dvs_sys::stat::fstat;
use dvs_sys::task::{TaskMemory, TaskStat, TaskStatus, duplicate_descriptor, is_stream_socket};
use std::collections::HashMap;
use std::io::Write;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a node may take to say whether memory is in use.
const PATIENCE: Duration = Duration::from_secs(10);
/// Longest socket address that is read.
const MAX_ADDRESS: u64 = 128;
/// Longest NUMA node mask that the kernel accepts, in bytes.
const MAX_NODE_MASK: u64 = 4096;
/// Most pinned processes that are told apart; with more, everything stays.
const MAX_PINNED: usize = 65_536;
/// Most generations looked through.
const MAX_GENERATIONS: usize = 1024;

/// Processes that must stay, and so must what they start.
#[derive(Debug, Default)]
pub(crate) struct Pinned {
    /// The cause, by pid outside and start time.
    processes: HashMap<(u32, u64), &'static str>,
    everything: bool,
    /// Somebody has used Landlock, or changed its root.
    landlock: bool,
    chroot: bool,
}

/// How long a line to a file of the tree may take.
const FILE_PATIENCE: Duration = Duration::from_secs(2);

/// What an address means for placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    /// A name that others can find begins.
    Serve,
    /// A name of others is looked for.
    Seek,
}

/// Whether a thread is of a program that [keeps to itself](keeps_to_itself).
pub(crate) fn is_among_its_own(thread: u32) -> bool {
    dvs_sys::task::text(thread, "comm").is_ok_and(|name| keeps_to_itself(name.trim_ascii_end()))
}

impl Personality {
    /// Lets the call go on at once if nobody else can be concerned.
    pub(crate) fn shared_at_once(self: &Arc<Self>, call: &Notification) -> bool {
        let alone =
            self.connections.is_none() && self.placement.lock().unwrap().nodes().nth(1).is_none();
        if let Some(network) = self.network.as_deref().filter(|_| !alone) {
            match i64::from(call.number) {
                libc::SYS_connect => return self.connect_at_once(network, call),
                libc::SYS_bind | libc::SYS_listen => return false,
                _ => {}
            }
        }
        let quiet = match i64::from(call.number) {
            libc::SYS_connect => self.admit_connect(call),
            // The host's programs change files, too.
            libc::SYS_inotify_add_watch => return false,
            _ => false,
        };
        if alone || quiet {
            let _ = self.listener.proceed(call.id);
        }
        alone || quiet
    }

    /// Whether the kernel alone can answer a `connect` to a name. The caller must then let it go on.
    pub(crate) fn admit_connect(&self, call: &Notification) -> bool {
        let delays = &self.migrations.connect_delays;
        !self.is_named_elsewhere() && delays.permit(call).inspect(|_| delays.admit(call)).is_some()
    }

    /// Whether another node has a name, of a socket or anything else, that a program here could look for.
    pub(crate) fn is_named_elsewhere(&self) -> bool {
        self.sharing.lock().unwrap().is_elsewhere() || self.offers.lock().unwrap().is_elsewhere()
    }

    /// Notes what begins, ends a program that reaches for what is elsewhere, lets all others go on.
    pub(crate) fn shared(self: &Arc<Self>, call: &Notification) {
        let key = call.arguments[0] as u32 as i32;
        if matches!(i64::from(call.number), libc::SYS_bind | libc::SYS_listen | libc::SYS_connect)
            && self.socket_call(call)
        {
            return;
        }
        let ipc_calls = [
            libc::SYS_shmget,
            libc::SYS_shmat,
            libc::SYS_semget,
            libc::SYS_msgget,
            libc::SYS_mq_open,
        ];
        if ipc_calls.contains(&call.number.into())
            && !is_among_its_own(call.pid)
            && self.recall_for_ipc(call)
        {
            return;
        }
        match i64::from(call.number) {
            libc::SYS_landlock_restrict_self => {
                self.pinned.lock().unwrap().landlock = true;
                self.pin(call.pid, "is confined by Landlock");
            }
            libc::SYS_chroot => {
                self.pinned.lock().unwrap().chroot = true;
                self.pin(call.pid, "has changed its root directory");
            }
            libc::SYS_set_mempolicy | libc::SYS_mbind if binds_to_numa_nodes(call) => {
                self.pin(call.pid, "is bound to NUMA nodes by a memory policy");
            }
            // This value asks and changes nothing.
            libc::SYS_personality if call.arguments[0] as u32 != u32::MAX => {
                self.pin(call.pid, "has changed its personality");
            }
            libc::SYS_inotify_add_watch => self.begin_watch(call),
            libc::SYS_shmget if key != libc::IPC_PRIVATE && is_among_its_own(call.pid) => {
                self.own_memory(call, key);
            }
            libc::SYS_shmget => self.keyed(call, key, Thing::Memory),
            libc::SYS_semget => self.keyed(call, key, Thing::Semaphores),
            libc::SYS_msgget => self.keyed(call, key, Thing::Messages),
            libc::SYS_mq_open => {
                if let Ok(name) = TaskMemory::new(call.pid).string(call.arguments[0], MAX_NAME) {
                    self.begin_or_end(call, &Thing::Queue(name));
                }
            }
            libc::SYS_bind => {
                if let Some(thing) = self.address(call, Side::Serve) {
                    self.begin(&thing, Some(call));
                }
            }
            libc::SYS_listen => {
                if let Some(thing) = listening(call) {
                    self.begin(&thing, Some(call));
                }
            }
            libc::SYS_connect => {
                if let Some(thing) = self.address(call, Side::Seek) {
                    self.end_if_elsewhere(call, &thing);
                }
            }
            _ => {}
        }
        let _ = self.listener.proceed(call.id);
    }

    /// A file-system hook: a thread here has made (`is_new`), opened or linked a file below `/dev/shm`.
    pub fn shares_memory(&self, _thread: u32, _name: &[u8], _is_new: bool) {
        self.uses_dev_shm.store(true, Ordering::Relaxed);
    }

    /// A program here has a socket that does not reach over nodes.
    pub fn shares_socket(&self) {
        self.begin(&Thing::Socket, None);
    }

    /// Another node tells that something is shared there.
    pub(crate) fn shared_elsewhere(&self, node: u16, thing: Thing) {
        self.sharing.lock().unwrap().begins(node, thing);
    }

    /// `call` is about to make the thing; without one it exists.
    fn begin(&self, thing: &Thing, call: Option<&Notification>) {
        let mut sharing = self.sharing.lock().unwrap();
        if thing.can_end() {
            self.objects.lock().unwrap().used(call.map(|call| call.pid), self.now());
            self.want_ticks();
        }
        if sharing.begins(self.config.node, thing.clone()) {
            self.post_to_all(&Note::Shares(thing.clone()));
        }
    }

    /// Tells all other nodes. Called under the lock of `sharing`, so that they hear of changes in their order.
    pub(crate) fn post_to_all(&self, note: &Note) {
        for node in self.other_nodes() {
            self.post(node, note);
        }
    }

    fn keyed(&self, call: &Notification, key: i32, thing: fn(i32) -> Thing) {
        if key == libc::IPC_PRIVATE {
            self.begin(&Thing::Unnamed, Some(call));
        } else {
            self.begin_or_end(call, &thing(key));
        }
    }

    /// A program that keeps to itself wants memory. It may have a key that its like has left on another node.
    fn own_memory(&self, call: &Notification, key: i32) {
        let others = self.sharing.lock().unwrap().others_with_own(key);
        let mut answers = self.ask_each(&others, &Request::IsAttached(key), PATIENCE).into_iter();
        let thing = Thing::OwnMemory(key);
        if let Some((node, _)) = answers.find(|(_, answer)| !matches!(answer, Ok(Answer::Done(0))))
        {
            self.end_for_reaching(call, &thing, node);
        } else if !others.is_empty() || !self.end_if_elsewhere(call, &Thing::Memory(key)) {
            self.begin(&thing, Some(call));
        }
    }

    fn begin_or_end(&self, call: &Notification, thing: &Thing) {
        if !self.end_if_elsewhere(call, thing) {
            self.begin(thing, Some(call));
        }
    }

    fn end_if_elsewhere(&self, call: &Notification, thing: &Thing) -> bool {
        let found = self.sharing.lock().unwrap().find(thing);
        let Found::Elsewhere(node) = found else { return false };
        self.end_for_reaching(call, thing, node);
        true
    }

    /// Ends a program that reaches for something of another node, with one line on its stderr.
    fn end_for_reaching(&self, call: &Notification, thing: &Thing, node: u16) {
        let Ok(status) = TaskStatus::read(call.pid) else { return };
        let Ok(process) = pidfd_open(status.process) else { return };
        if self.listener.is_valid(call.id) {
            let line = format!(
                "dvs: {}: {thing} is on node {node}, this program runs on node {}; \
                 run with --place home\n",
                String::from_utf8_lossy(&status.name),
                self.config.node
            );
            tell(&status, line);
            let _ = pidfd_send_signal(process.as_fd(), libc::SIGKILL);
        }
    }

    /// Ends a placed program that has read the same bytes of a pipe or socket as a process of this node.
    pub fn end_for_double_read(&self, program: dvs_carry::ProgramKey) {
        let placement = crate::core::Placement(program.number);
        if self.home.lock().unwrap().is_rejected(placement) {
            return;
        }
        let ghost = self.ghosts.lock().unwrap().of(placement).map(|it| (it.process, it.handle()));
        let Some((status, handle)) =
            ghost.and_then(|(process, handle)| Some((TaskStatus::read(process).ok()?, handle)))
        else {
            return;
        };
        let line = format!(
            "dvs: process {} and one on another node have read the same bytes of a pipe or socket; run with --place home\n",
            status.inner_process()
        );
        // A ghost has closed its standard error.
        if let Ok(parent) = TaskStatus::read(status.parent) {
            tell(&parent, line);
        }
        // A ghost that died first would show the end while the program still runs.
        let Some(node) = self.home.lock().unwrap().reject(placement) else {
            let _ = pidfd_send_signal(handle.as_fd(), libc::SIGKILL);
            return;
        };
        self.post(node, &crate::messages::Note::Abort(placement));
        self.want_ticks();
    }

    fn address(&self, call: &Notification, side: Side) -> Option<Thing> {
        let [descriptor, address, length, ..] = call.arguments;
        let mut memory = TaskMemory::new(call.pid);
        let length = usize::try_from(length.min(MAX_ADDRESS)).ok()?;
        let bytes = memory.bytes(address, length).ok()?;
        let thing = parse_address(&bytes)?;
        let Thing::Tcp(port) = thing else { return Some(thing) };
        // Which kind of socket it is, the address does not say.
        let status = TaskStatus::read(call.pid).ok()?;
        let process = pidfd_open(status.process).ok()?;
        let socket = duplicate_descriptor(&process, i32::try_from(descriptor).ok()?).ok()?;
        let stream = is_stream_socket(&socket);
        let thing = if stream { Thing::Tcp(port) } else { Thing::Udp(port) };
        // A stream socket can be found only once it listens.
        (side == Side::Seek || !stream).then_some(thing)
    }

    /// `cause` completes "it or an ancestor ...".
    pub(crate) fn pin(&self, thread: u32, cause: &'static str) {
        let mut pinned = self.pinned.lock().unwrap();
        let identity = TaskStatus::read(thread)
            .and_then(|status| Ok((status.process, TaskStat::read(status.process)?.started)));
        // One is added below, so that orphans go on counting as pinned.
        if identity.is_ok() && pinned.processes.len() >= MAX_PINNED && !pinned.everything {
            let lives = |&(process, started): &(u32, u64)| match TaskStat::read(process) {
                Ok(stat) => stat.started == started,
                Err(error) => !matches!(error.errno, libc::ENOENT | libc::ESRCH),
            };
            pinned.processes.retain(|identity, _| lives(identity));
        }
        match identity {
            Ok(identity) if pinned.processes.len() < MAX_PINNED => {
                pinned.processes.insert(identity, cause);
            }
            Ok(_) => pinned.everything = true,
            Err(_) => {}
        }
    }

    /// Whether a thread may be in a sandbox, whoever its parents are: `CLONE_PARENT` makes a sibling.
    pub(crate) fn may_be_confined(&self, thread: u32, status: &TaskStatus) -> bool {
        let Pinned { landlock, chroot, .. } = *self.pinned.lock().unwrap();
        landlock && status.no_new_privileges
            || chroot && !dvs_sys::task::link(thread, "root").is_ok_and(|root| root == b"/")
    }

    /// Why a process or its nearest pinned ancestor is pinned. `None` also if that cannot be told.
    pub(crate) fn cause_of_pin(&self, process: u32) -> Option<&'static str> {
        let pinned = self.pinned.lock().unwrap();
        let with_stat = |process| Some((process, TaskStat::read(process).ok()?));
        let mut line =
            std::iter::successors(with_stat(process), |(_, stat)| with_stat(stat.parent))
                .take(MAX_GENERATIONS);
        line.find_map(|(process, stat)| pinned.processes.get(&(process, stat.started)).copied())
    }

    /// Whether a process is pinned or descends from one that is, or may do so.
    pub(crate) fn is_pinned(&self, process: u32) -> bool {
        let pinned = self.pinned.lock().unwrap();
        if pinned.everything {
            return true;
        }
        if pinned.processes.is_empty() {
            return false;
        }
        let mut process = process;
        for _ in 0..MAX_GENERATIONS {
            let Ok(stat) = TaskStat::read(process) else { return true };
            if pinned.processes.contains_key(&(process, stat.started)) {
                return true;
            }
            // An orphan's parents are not known any more.
            if process == self.init {
                return true;
            }
            if self.launcher.process() == stat.parent {
                return false;
            }
            process = stat.parent;
        }
        true
    }
}

/// Whether a `set_mempolicy` or `mbind` call restricts memory to NUMA nodes of this host. Other policies are hints, and
/// naming a host's only node restricts nothing.
fn binds_to_numa_nodes(call: &Notification) -> bool {
    /// Without the flags.
    const MODE: u64 = 0xff;
    let [mode, mask, max_node] = match (i64::from(call.number), call.arguments) {
        (libc::SYS_mbind, [_, _, mode, mask, max_node, _]) | (_, [mode, mask, max_node, ..]) => {
            [mode, mask, max_node]
        }
    };
    let length = max_node.saturating_sub(1).div_ceil(8).min(MAX_NODE_MASK) as usize;
    if mode & MODE != libc::MPOL_BIND as u64 || mask == 0 || length == 0 {
        return false;
    }
    let has_one_node =
        || std::fs::read("/sys/devices/system/node/online").map_or(true, |it| it == b"0\n");
    let bytes = TaskMemory::new(call.pid).bytes(mask, length);
    !bytes.is_ok_and(|bytes| bytes.first().is_some_and(|first| first & 1 == 1) && has_one_node())
}

/// The thing that a socket begins to serve with `listen`.
fn listening(call: &Notification) -> Option<Thing> {
    let status = TaskStatus::read(call.pid).ok()?;
    let process = pidfd_open(status.process).ok()?;
    let socket = duplicate_descriptor(&process, i32::try_from(call.arguments[0]).ok()?).ok()?;
    let again = socket.try_clone().ok()?;
    if let Ok(address) = TcpListener::from(socket).local_addr() {
        return Some(Thing::Tcp(address.port()));
    }
    let address = UnixListener::from(again).local_addr().ok()?;
    if let Some(path) = address.as_pathname() {
        return Some(Thing::Unix(path.as_os_str().as_bytes().to_vec()));
    }
    let name = address.as_abstract_name()?;
    Some(Thing::Unix([b"\0", name].concat()))
}

/// A `sockaddr` of a loopback, wildcard or unix address; internet ones as TCP.
fn parse_address(bytes: &[u8]) -> Option<Thing> {
    let (family, rest) = bytes.split_first_chunk::<2>()?;
    match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_UNIX => {
            let name = match rest.first()? {
                0 => rest,
                _ => rest.split(|byte| *byte == 0).next()?,
            };
            (name.len() > 1).then(|| Thing::Unix(name.to_vec()))
        }
        libc::AF_INET => {
            let port = u16::from_be_bytes(*rest.first_chunk::<2>()?);
            let address: [u8; 4] = rest.get(2..6)?.try_into().ok()?;
            let local = address[0] == 127 || address == [0; 4];
            (local && port != 0).then_some(Thing::Tcp(port))
        }
        libc::AF_INET6 => {
            let port = u16::from_be_bytes(*rest.first_chunk::<2>()?);
            let address: [u8; 16] = rest.get(6..22)?.try_into().ok()?;
            let address = std::net::Ipv6Addr::from(address);
            let local = address.is_loopback()
                || address.is_unspecified()
                || address.to_ipv4_mapped().is_some_and(|v4| v4.is_loopback());
            (local && port != 0).then_some(Thing::Tcp(port))
        }
        _ => None,
    }
}

/// Writes a line to a program's standard error if that takes it now.
pub(crate) fn tell(status: &TaskStatus, line: String) {
    let process = pidfd_open(status.process);
    let Ok(stderr) = process.and_then(|process| duplicate_descriptor(&process, 2)) else { return };
    if dvs_carry::is_kernel_file(&stderr) {
        return;
    }
    let mut wait = [Poll { fd: stderr.as_fd(), wanted: libc::POLLOUT, ready: 0 }];
    if poll(&mut wait, Some(0)).is_ok() && wait[0].ready & libc::POLLOUT != 0 {
        let _ = std::fs::File::from(stderr).write(line.as_bytes());
        return;
    }
    if fstat(&stderr).is_ok() || capacity(&stderr).is_ok() {
        return;
    }
    // A file of the tree, which does not speak with us: only with users of the container.
    let (uid, gid) = (status.uids[1], status.gids[1]);
    let (sender, written) = std::sync::mpsc::channel();
    let writer = std::thread::Builder::new().name("tell".into()).spawn(move || {
        let _ = set_thread_file_ids(uid, gid);
        let _ = std::fs::File::from(stderr).write(line.as_bytes());
        let _ = sender.send(());
    });
    if writer.is_ok() {
        let _ = written.recv_timeout(FILE_PATIENCE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(family: i32, rest: &[u8]) -> Vec<u8> {
        [&(family as u16).to_ne_bytes(), rest].concat()
    }

    #[test]
    fn addresses_are_understood() {
        let v4 = |ip: [u8; 4], port: u16| {
            address(libc::AF_INET, &[&port.to_be_bytes()[..], &ip, &[0; 8]].concat())
        };
        assert_eq!(parse_address(&v4([127, 0, 0, 1], 80)), Some(Thing::Tcp(80)));
        assert_eq!(parse_address(&v4([0; 4], 80)), Some(Thing::Tcp(80)));
        assert_eq!(parse_address(&v4([10, 0, 0, 1], 80)), None);
        assert_eq!(parse_address(&v4([127, 0, 0, 1], 0)), None);
        let mut v6 = vec![0_u8; 26];
        v6[..2].copy_from_slice(&443_u16.to_be_bytes());
        v6[21] = 1;
        assert_eq!(parse_address(&address(libc::AF_INET6, &v6)), Some(Thing::Tcp(443)));
        assert_eq!(
            parse_address(&address(libc::AF_UNIX, b"/run/s\0junk")),
            Some(Thing::Unix(b"/run/s".to_vec()))
        );
        assert_eq!(
            parse_address(&address(libc::AF_UNIX, b"\0name")),
            Some(Thing::Unix(b"\0name".to_vec()))
        );
        for short in 0..8 {
            let _ = parse_address(&v4([127, 0, 0, 1], 80)[..short]);
            assert_eq!(parse_address(&address(libc::AF_UNIX, &[])), None);
        }
        assert_eq!(parse_address(&address(libc::AF_NETLINK, &[0; 10])), None);
    }
}
