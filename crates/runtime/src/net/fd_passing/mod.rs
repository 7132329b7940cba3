//! Descriptors that a program passes to one of another node (`SCM_RIGHTS`).
//!
//! They become what those of a placed program become there: the carrier sees to pipes, terminals and files.
//! The connection of a socket is carried as bytes, like the one by which it is passed; a socket that listens gets
//! a stand-in, one of UDP a twin (`dvs_net::lending`). What cannot go there is refused with a reason.

mod again;
mod holders;
mod offsets;
mod stand_ins;

use self::again::{Earlier, Received};
pub(crate) use self::holders::ConnectionHolders;
use self::offsets::{ADDED_FLAGS, OffsetCheck, is_shared_memory};
use self::stand_ins::StandIns;
use super::socket_proxy::{other, seen};
use crate::messages;
use dvs_api::error::reason;
use dvs_carry::{
    Carried, CarriedDescriptor, Carrier, Counts, IdMap, InheritedDescriptor, Local,
    LocalDescriptor, ProgramKey, Refusal, inode_number, needs_no_path,
};
use dvs_container::Launcher;
use dvs_fs::messages::InodeId;
use dvs_fs_client::Client;
use dvs_fs_client::attach::UNSEEKABLE;
use dvs_net::Member;
use dvs_net::lending::{Lending, Passed, PassedUdp, Unused};
use dvs_net::streams::Streams;
use dvs_net::streams::messages::{Other, StreamId};
use dvs_sys::descriptor::{set_nonblocking, set_status_flags, status_flags};
use dvs_sys::error::SysError;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::{listener, pipe, stat, task};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// Most bytes in which the descriptors of one message are described: paths can be long.
const MAX_CONTENT: usize = 512 << 10;
/// Most files, pipes and terminals of this node that are kept open for programs of others before no more are
/// passed: a program can pass one as often as it likes.
const MAX_KEPT: usize = 16_384;
/// Tells the numbers of messages from those of placed programs, for the carrier.
const MESSAGE: u64 = 1 << 63;

/// The descriptors of one message on their way, each with the number of its place in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Packed {
    /// The message, as the carrier knows it.
    number: u64,
    carried: Vec<CarriedDescriptor>,
    /// What the path of some has to lead to.
    objects: Vec<(i32, Object)>,
    sockets: Vec<(i32, Socket)>,
}

/// The number of an object of the container's tree, the same on all nodes and never given again.
type Object = u64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Socket {
    Lent {
        stream: StreamId,
        /// Tells that it was passed before.
        cookie: u64,
        nonblocking: bool,
        looks: Looks,
    },
    Listening(Passed),
    Udp(PassedUdp),
    Unused(Unused),
    /// The same as another one of the message, which stands before it.
    DuplicateOf(i32),
}

/// What a program sees of its socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Looks {
    Unix {
        kind: i32,
        /// What it is bound to.
        #[serde(with = "serde_bytes")]
        own: Vec<u8>,
        other: Other,
    },
    Tcp {
        own: SocketAddr,
        other: SocketAddr,
    },
}

/// Passes the descriptors of one node's part.
pub(crate) struct Passing {
    node: u16,
    launcher: Launcher,
    member: Option<Weak<Member>>,
    /// Of users, and of groups.
    ids: (IdMap, IdMap),
    /// Both come later than the first connection could.
    parts: OnceLock<(Weak<Carrier>, Weak<Streams>)>,
    /// With them, where the container has a network over its nodes.
    lending: OnceLock<Arc<Lending>>,
    files: OnceLock<Weak<Client>>,
    /// And the launcher's pid.
    ancestor: OnceLock<u32>,
    init: OnceLock<u32>,
    received: Received,
    next: AtomicU64,
}

impl Passing {
    pub(crate) fn new(
        node: u16,
        launcher: Launcher,
        member: Option<Weak<Member>>,
        ids: (IdMap, IdMap),
    ) -> Passing {
        let next = AtomicU64::new(MESSAGE | dvs_store::folders::fresh_number(11) >> 1);
        let (parts, lending, files, ancestor, init, received) = Default::default();
        Passing {
            node,
            launcher,
            member,
            ids,
            parts,
            lending,
            files,
            ancestor,
            init,
            received,
            next,
        }
    }

    /// From now on there is something to pass them with. `init` and `launcher` are pids outside.
    pub(crate) fn begin(
        &self,
        (carrier, files): (&Arc<Carrier>, &Arc<Client>),
        streams: &Arc<Streams>,
        (init, launcher): (u32, u32),
    ) {
        if let Some(member) = self.member.as_ref().and_then(Weak::upgrade) {
            let ground = Box::new(StandIns {
                launcher: self.launcher.clone(),
                ancestor: launcher,
                ids: self.ids.clone(),
            });
            let _ = self.lending.set(Lending::new(&member, streams, ground));
        }
        let _ = self.files.set(Arc::downgrade(files));
        let _ = (self.ancestor.set(launcher), self.init.set(init));
        let _ = self.parts.set((Arc::downgrade(carrier), Arc::downgrade(streams)));
    }

    pub(crate) fn lending(&self) -> Result<&Arc<Lending>, i32> {
        self.lending.get().ok_or(libc::EOPNOTSUPP)
    }

    fn parts(&self) -> Option<(Arc<Carrier>, Arc<Streams>)> {
        let (carrier, streams) = self.parts.get()?;
        Some((carrier.upgrade()?, streams.upgrade()?))
    }

    /// See `Doors::pack`, and `Doors::pack_peeked` for `is_queued`.
    pub(crate) fn pack(
        &self,
        to: u16,
        descriptors: Vec<OwnedFd>,
        is_queued: bool,
    ) -> Result<Vec<u8>, String> {
        let other = |socket: &OwnedFd| Ok(other(socket, (&self.ids.0, &self.ids.1))?.0);
        let (carrier, streams) = self.parts().ok_or("the container ends")?;
        if !has_room(carrier.counts(), descriptors.len()) {
            return Err("too many are open for programs of other nodes".into());
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let program = ProgramKey { home: self.node, number };
        let (mut inherited, mut sockets, mut places) = (Vec::new(), Vec::new(), Vec::new());
        for (place, fd) in (0..).zip(descriptors) {
            match SocketInfo::of(&fd) {
                Ok(info)
                    if self.lending().is_ok()
                        && (Lending::takes(&info, &fd) || Lending::takes_udp(&info, &fd)) =>
                {
                    sockets.push((place, None, fd));
                }
                Ok(info) => {
                    let unused =
                        self.lending.get().and_then(|_| Unused::of(&info, &fd)).map(Socket::Unused);
                    let socket = unused.map_or_else(|| described(&info, &fd, other), Ok)?;
                    sockets.push((place, Some(socket), fd));
                }
                Err(_) => {
                    let one = inherit(place, fd)?;
                    if !needs_no_path(&one.fd, one.flags) {
                        places.push((place, Place::of(&one.fd).map_err(text)?));
                    }
                    inherited.push(one);
                }
            }
        }
        let added = self.offset_flags(&inherited);
        let carried = carrier.exporter().with_shared_memory().export(to, program, inherited);
        let mut carried = carried.map_err(|refusal| why(&refusal))?;
        for (one, added) in carried.iter_mut().zip(added) {
            if let Carried::Description { flags, .. } = &mut one.what {
                *flags |= added;
            }
        }
        // The other node says when it has them; nothing here waits for that.
        carrier.exporter().drain(program, |_| ());
        let mut packed = Packed { number, carried, objects: Vec::new(), sockets: Vec::new() };
        match objects(&packed.carried, &places, || self.tree()) {
            Ok(objects) => packed.objects = objects,
            Err(why) => {
                self.undo(to, &packed);
                return Err(why);
            }
        }
        let mut lent: Vec<(i32, OwnedFd)> = Vec::new();
        for (place, connection, fd) in sockets {
            let same = |it: &&(i32, OwnedFd)| pipe::same_description(&it.1, &fd).unwrap_or(false);
            let socket = match lent.iter().find(same) {
                Some((first, _)) => Ok(Socket::DuplicateOf(*first)),
                None => self.lend(&streams, (to, is_queued), connection, &fd),
            };
            match socket {
                Ok(socket) => packed.sockets.push((place, socket)),
                Err(errno) => {
                    self.undo(to, &packed);
                    return Err(format!("it is a socket: {}", text(errno)));
                }
            }
            lent.push((place, fd));
        }
        let content = messages::encode(&packed);
        if content.len() > MAX_CONTENT {
            self.undo(to, &packed);
            return Err("the names of such files are too long".into());
        }
        Ok(content)
    }

    /// Passes a seekable proxy file to this node itself, which makes it unseekable. `None` for any other file.
    pub(crate) fn make_unseekable(&self, fd: OwnedFd) -> Result<Option<OwnedFd>, i32> {
        let client = self.files.get().and_then(Weak::upgrade).ok_or(libc::ESHUTDOWN)?;
        let file = std::fs::File::from(fd);
        let pass = || {
            self.take_file_ids();
            if client.is_unseekable(&task::target(&file).map_err(|error| error.errno)?)
                || client.seek_shared(&file, 0, libc::SEEK_CUR).is_none()
            {
                return Ok(None);
            }
            // Replacing the sender's descriptor would release its record locks.
            if inode_number(&file).is_ok_and(|number| client.has_record_locks(number)) {
                return Err(libc::EOPNOTSUPP);
            }
            let content =
                self.pack(self.node, vec![file.into()], false).map_err(|_| libc::ETOOMANYREFS)?;
            let unpacked = self
                .unpack(self.node, &content)
                .inspect_err(|_| self.returned(self.node, &content));
            Ok(unpacked?.pop())
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, pass);
            thread.map_err(|_| libc::ENOBUFS)?.join().unwrap_or(Err(libc::EIO))
        })
    }

    /// Gives the calling thread the ids of any user of the container, because its tree serves nobody else.
    /// A rootless daemon cannot change its ids, and is such a user already.
    pub(crate) fn take_file_ids(&self) {
        if let (Some(uid), Some(gid)) = (self.ids.0.any(), self.ids.1.any()) {
            let _ = dvs_sys::fsids::set_thread_file_ids(uid, gid);
        }
    }

    /// [`OffsetCheck::flags`] of each descriptor that is a regular file. Older receivers ignore these flags.
    fn offset_flags(&self, files: &[InheritedDescriptor]) -> Vec<u32> {
        let client = self.files.get().and_then(Weak::upgrade);
        let (Some(client), Some(init), Some(launcher)) =
            (client, self.init.get(), self.ancestor.get())
        else {
            return Vec::new();
        };
        let check = OffsetCheck::new(files, [*init, *launcher]);
        let flags = |file| if dvs_carry::has_offset(file) { check.flags(file, &client) } else { 0 };
        files.iter().map(flags).collect()
    }

    /// Lends a socket with this connection, or one that listens, or is of UDP.
    fn lend(
        &self,
        streams: &Arc<Streams>,
        (to, is_queued): (u16, bool),
        connection: Option<Socket>,
        fd: &OwnedFd,
    ) -> Result<Socket, i32> {
        let copy = fd.try_clone().map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))?;
        match connection {
            Some(Socket::Lent { cookie, nonblocking, looks, .. }) => {
                let stream = streams.lend_shared(to, copy, is_queued)?;
                Ok(Socket::Lent { stream, cookie, nonblocking, looks })
            }
            Some(unused) => Ok(unused),
            None if SocketInfo::of(fd).is_ok_and(|info| Lending::takes_udp(&info, fd)) => {
                self.lending()?.pass_udp(to, copy).map(Socket::Udp)
            }
            None => self.lending()?.pass(to, copy).map(Socket::Listening),
        }
    }

    /// See `Doors::returned`.
    pub(crate) fn returned(&self, by: u16, content: &[u8]) {
        match messages::decode(content) {
            Ok(packed) => self.undo(by, &packed),
            Err(error) => log::error!("node {by}: descriptors that it could not take: {error}"),
        }
    }

    fn undo(&self, by: u16, packed: &Packed) {
        let Some((carrier, streams)) = self.parts() else { return };
        carrier.exporter().abort(ProgramKey { home: self.node, number: packed.number });
        for (_, socket) in &packed.sockets {
            if let Socket::Lent { stream, .. }
            | Socket::Listening(Passed { stream, .. })
            | Socket::Udp(PassedUdp { stream, .. }) = socket
            {
                streams.returned(by, *stream);
            }
        }
    }

    /// See `Doors::is_ready`.
    pub(crate) fn is_ready(&self, from: u16, content: &[u8]) -> bool {
        let (Some((_, streams)), Ok(Packed { sockets, .. })) =
            (self.parts(), messages::decode(content))
        else {
            return true;
        };
        sockets.iter().all(|(_, socket)| match socket {
            Socket::Lent { cookie, .. } => {
                !matches!(self.earlier(&streams, from, *cookie), Earlier::OnItsWay)
            }
            Socket::Udp(passed) => self.lending.get().is_none_or(|it| it.is_ready_for(passed)),
            Socket::Listening(_) | Socket::Unused(_) | Socket::DuplicateOf(_) => true,
        })
    }

    fn earlier(&self, streams: &Streams, from: u16, cookie: u64) -> Earlier {
        let find = |launcher: &u32| self.received.find(streams, (from, cookie), *launcher);
        self.ancestor.get().map_or(Earlier::None, find)
    }

    /// See `Doors::unpack`.
    pub(crate) fn unpack(&self, from: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        let (carrier, streams) = self.parts().ok_or(libc::ESHUTDOWN)?;
        let packed: Packed = messages::decode(content).map_err(|error| {
            log::error!("node {from}: passed descriptors: {error}");
            libc::EPROTO
        })?;
        let program = ProgramKey { home: from, number: packed.number };
        // While the origin keeps them open for the carrier.
        let memory = packed
            .carried
            .iter()
            .filter_map(|it| Some((it.number, self.open_shared_memory(&it.what)?)));
        let mut memory = Vec::from_iter(memory);
        let importer = carrier.importer();
        let locals = importer.import(from, program, packed.carried).map_err(|error| {
            log::debug!("passed descriptors: {error}");
            error.errno()
        })?;
        let mut made = Places::default();
        let all = locals
            .into_iter()
            .try_for_each(|local| {
                self.open(local, &packed.objects, &mut made)?;
                made.replace_last(&mut memory)
            })
            .and_then(|()| {
                let mut sockets = packed.sockets.into_iter();
                sockets.try_for_each(|it| self.take(&streams, from, it, &mut made))
            })
            .and_then(|()| made.in_order());
        match all {
            Ok(descriptors) => {
                // From here on they live as long as somebody has them.
                importer.body_ended(program, || ());
                Ok(descriptors)
            }
            Err(errno) => {
                importer.abort(program);
                Err(errno)
            }
        }
    }

    /// Opens a file of `/dev/shm` that its sender has closed, by its inode. `None` for anything else.
    fn open_shared_memory(&self, what: &Carried) -> Option<Result<OwnedFd, i32>> {
        let Carried::Description { inode: Some(number), path, flags, position, .. } = what else {
            return None;
        };
        (flags & UNSEEKABLE == 0 && is_shared_memory(path)).then(|| {
            let files = self.files.get().and_then(Weak::upgrade).ok_or(libc::ESHUTDOWN)?;
            let (file, flags) = (InodeId { number: *number, generation: 0 }, flags.cast_signed());
            let fd = files.open_shared_memory(file, |path| {
                self.launcher.open(path, flags & libc::O_ACCMODE)
            })?;
            let adjusted = set_status_flags(fd.as_fd(), flags)
                .and_then(|()| pipe::seek(&fd, *position, libc::SEEK_SET));
            adjusted.map(|_| fd).map_err(|error| error.errno)
        })
    }

    /// The device of the container's tree on this node.
    fn tree(&self) -> Option<u64> {
        stat::device(&self.launcher.open(b"/", libc::O_PATH).ok()?).ok()
    }

    /// Opens what another node's program had open by this path. The launcher may open everything, and the path
    /// may lead elsewhere than it did there: so it has to be the same object. Until that is known nothing is
    /// opened that would notice it.
    fn open_again(&self, path: &[u8], flags: i32, object: Object) -> Result<OwnedFd, i32> {
        let harmless = if flags & libc::O_PATH == 0 { libc::O_DIRECTORY } else { libc::O_PATH };
        let fd = self.launcher.open(path, flags | harmless | libc::O_NOFOLLOW)?;
        let found = Place::of(&fd)?;
        let same = found.number == object && self.tree() == Some(found.device);
        if same { Ok(fd) } else { Err(libc::ESTALE) }
    }

    fn open(
        &self,
        local: LocalDescriptor,
        objects: &[(i32, Object)],
        made: &mut Places,
    ) -> Result<(), i32> {
        let fd = match local.what {
            Local::Fd(fd) => fd,
            Local::DuplicateOf(other) => made.duplicate(other)?,
            Local::Open { path, flags, offset } => {
                let offset = offset.filter(|_| flags & UNSEEKABLE == 0);
                // Otherwise `splice` reads cached pages at the kernel's offset, without a request.
                let direct = if flags & UNSEEKABLE == 0 { 0 } else { libc::O_DIRECT };
                let flags = (flags & !ADDED_FLAGS).cast_signed() | direct;
                let object = objects.iter().find(|(place, _)| *place == local.number);
                let fd = match object {
                    Some((_, object)) => self.open_again(&path, flags, *object)?,
                    None => self.launcher.open(&path, flags)?,
                };
                if flags & libc::O_PATH == 0 {
                    // It was opened so that nobody waits.
                    set_status_flags(fd.as_fd(), flags).map_err(|error| error.errno)?;
                }
                if let Some(offset) = offset {
                    pipe::seek(&fd, offset, libc::SEEK_SET).map_err(|error| error.errno)?;
                }
                fd
            }
        };
        made.0.push((local.number, fd));
        Ok(())
    }

    fn take(
        &self,
        streams: &Arc<Streams>,
        from: u16,
        (place, socket): (i32, Socket),
        made: &mut Places,
    ) -> Result<(), i32> {
        let fd = match socket {
            Socket::DuplicateOf(first) => made.duplicate(first)?,
            Socket::Listening(passed) => self.lending()?.take(from, &passed)?,
            Socket::Unused(unused) => self.lending()?.make_unused(&unused)?,
            Socket::Udp(passed) => self.lending()?.take_udp(from, &passed)?,
            Socket::Lent { stream, cookie, nonblocking, looks } => {
                let borrowed = streams.borrowed(from, stream);
                if let Earlier::Held(same) = self.earlier(streams, from, cookie) {
                    borrowed.decline();
                    made.0.push((place, same));
                    return Ok(());
                }
                let (program, end) = match looks {
                    Looks::Unix { kind, own, other: Other { name, owner } } => {
                        self.launcher.socket_pair(kind, (own, name), seen(&owner))?
                    }
                    Looks::Tcp { own, other } => self.lending()?.pair(own, other)?,
                };
                set_nonblocking(program.as_fd(), nonblocking).map_err(|error| error.errno)?;
                let inode = stat::fstat(&program).map_err(|error| error.errno)?.inode;
                borrowed.attach_stand_in(end, &program)?;
                self.received.note(streams, (from, cookie), stream, inode);
                program
            }
        };
        made.0.push((place, fd));
        Ok(())
    }
}

/// What was made, with its place in the message.
#[derive(Default)]
struct Places(Vec<(i32, OwnedFd)>);

impl Places {
    fn duplicate(&self, place: i32) -> Result<OwnedFd, i32> {
        let found = self.0.iter().find(|(number, _)| *number == place);
        let (_, fd) = found.ok_or(libc::EPROTO)?;
        fd.try_clone().map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
    }

    /// Exchanges what was made last for the entry of `better` with the same place, if there is one.
    fn replace_last(&mut self, better: &mut Vec<(i32, Result<OwnedFd, i32>)>) -> Result<(), i32> {
        if let Some((place, fd)) = self.0.last_mut()
            && let Some(at) = better.iter().position(|it| it.0 == *place)
        {
            *fd = better.swap_remove(at).1?;
        }
        Ok(())
    }

    fn in_order(self) -> Result<Vec<OwnedFd>, i32> {
        let mut made = self.0;
        made.sort_by_key(|(place, _)| *place);
        let whole = (0..).zip(&made).all(|(wanted, (place, _))| wanted == *place);
        if whole { Ok(made.into_iter().map(|(_, fd)| fd).collect()) } else { Err(libc::EPROTO) }
    }
}

/// Where an object is, as the kernel tells it without asking its file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    device: u64,
    number: u64,
}

impl Place {
    fn of(fd: &OwnedFd) -> Result<Place, i32> {
        let device = stat::device(fd).map_err(|error| error.errno)?;
        Ok(Place { device, number: inode_number(fd).map_err(|error| error.errno)? })
    }
}

/// The objects that the other node opens by their paths; those that have a place must be in the tree.
fn objects(
    carried: &[CarriedDescriptor],
    places: &[(i32, Place)],
    tree: impl FnOnce() -> Option<u64>,
) -> Result<Vec<(i32, Object)>, String> {
    let by_path = |number: i32| {
        let mut all = carried.iter().filter(|one| matches!(one.what, Carried::Path { .. }));
        all.any(|one| one.number == number)
    };
    let opened: Vec<_> = places.iter().filter(|(number, _)| by_path(*number)).collect();
    if opened.is_empty() {
        return Ok(Vec::new());
    }
    let tree = tree();
    if opened.iter().any(|(_, place)| tree != Some(place.device)) {
        return Err("it is a folder, or open as a path alone, outside the shared tree".into());
    }
    Ok(opened.iter().map(|(number, place)| (*number, place.number)).collect())
}

fn has_room(kept: Counts, more: usize) -> bool {
    kept.exported + kept.descriptions + more <= MAX_KEPT
}

/// A socket that can be lent, without its connection's number.
fn described(
    info: &SocketInfo,
    fd: &OwnedFd,
    other: impl Fn(&OwnedFd) -> Result<Other, i32>,
) -> Result<Socket, String> {
    let failed = |error: SysError| text(error.errno);
    let alone = "it is a socket without a connection";
    let looks = match (info.family, info.kind, info.protocol) {
        (libc::AF_UNIX, kind @ (libc::SOCK_STREAM | libc::SOCK_SEQPACKET), _) => {
            let other = other(fd).map_err(|_| alone)?;
            Looks::Unix { kind, own: inet::unix_own(fd).map_err(failed)?, other }
        }
        (libc::AF_INET | libc::AF_INET6, _, libc::IPPROTO_TCP) => {
            // A client may have reset its connection by now, and whoever gets it is to hear of that.
            let peer = if inet::is_unconnected(fd) {
                listener::last_peer(fd)
            } else {
                inet::peer_address(fd)
            };
            let other = peer.map_err(|_| alone)?;
            let own = inet::local_address(fd).map_err(failed)?;
            Looks::Tcp { own, other }
        }
        _ => return Err("it is a socket of datagrams, or of another kind".into()),
    };
    let nonblocking = status_flags(fd.as_fd()).map_err(failed)? & libc::O_NONBLOCK != 0;
    Ok(Socket::Lent {
        stream: StreamId { opener: 0, number: 0 },
        cookie: info.cookie,
        nonblocking,
        looks,
    })
}

/// What the carrier wants to know of a descriptor.
fn inherit(number: i32, fd: OwnedFd) -> Result<InheritedDescriptor, String> {
    let told = std::fs::read(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()));
    let told = told.map_err(|error| reason(&error))?;
    let (position, flags) =
        task::parse_fdinfo(&told).ok_or("the kernel does not say what it is")?;
    let path = task::target(&fd).map_err(|error| text(error.errno))?;
    Ok(InheritedDescriptor { number, fd, flags, position, path })
}

fn why(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Unsupported { kind, .. } => format!("it is {kind}"),
        other => other.to_string(),
    }
}

fn text(errno: i32) -> String {
    reason(&std::io::Error::from_raw_os_error(errno))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::unix::net::{UnixListener, UnixStream};

    fn look(fd: impl Into<OwnedFd>) -> Result<Socket, String> {
        let fd = fd.into();
        let other = |fd: &OwnedFd| {
            let name = inet::unix_peer(fd).map_err(|error| error.errno)?;
            Ok(Other { name, ..Other::default() })
        };
        described(&SocketInfo::of(&fd).unwrap(), &fd, other)
    }

    #[test]
    fn what_is_kept_for_others_is_bounded() {
        let kept = |exported, descriptions| Counts { exported, imported: 0, descriptions };
        assert!(has_room(kept(MAX_KEPT / 2, MAX_KEPT / 2 - 1), 1));
        assert!(!has_room(kept(MAX_KEPT / 2, MAX_KEPT / 2), 1));
    }

    #[test]
    fn connections_are_lent_and_other_sockets_refused() {
        let (one, _two) = UnixStream::pair().unwrap();
        one.set_nonblocking(true).unwrap();
        let Ok(Socket::Lent { nonblocking: true, looks: Looks::Unix { own, other, .. }, .. }) =
            look(one)
        else {
            panic!("a connection");
        };
        assert_eq!((own, other), (Vec::new(), Other::default()));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let own = client.local_addr().unwrap();
        let Ok(Socket::Lent { looks, .. }) = look(client) else { panic!("a connection") };
        assert_eq!(looks, Looks::Tcp { own, other: address });
        let listener = std::net::TcpListener::bind("[::]:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        let Ok(Socket::Lent { looks, .. }) = look(listener.accept().unwrap().0) else {
            panic!("a connection");
        };
        let mapped = |port| (std::net::Ipv4Addr::LOCALHOST.to_ipv6_mapped(), port).into();
        let [own, other] = [port, client.local_addr().unwrap().port()].map(mapped);
        assert_eq!(looks, Looks::Tcp { own, other }, "as its server sees it");
        let client = std::net::TcpStream::connect(("::1", port)).unwrap();
        let [own, other] = [client.local_addr().unwrap(), client.peer_addr().unwrap()];
        let Ok(Socket::Lent { looks, .. }) = look(client) else { panic!("a connection") };
        assert_eq!(looks, Looks::Tcp { own, other });
        let folder = tempfile::tempdir().unwrap();
        let refused = [
            look(listener),
            look(UnixListener::bind(folder.path().join("s")).unwrap()),
            look(std::os::unix::net::UnixDatagram::unbound().unwrap()),
            look(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()),
        ];
        let words = ["without", "without", "datagrams", "datagrams"];
        for (refused, word) in refused.iter().zip(words) {
            assert!(refused.as_ref().unwrap_err().contains(word), "{refused:?}");
        }
    }

    #[test]
    fn what_is_opened_by_its_path_is_in_the_tree_and_known_by_its_number() {
        let path = |number| {
            let what = Carried::Path { path: b"/home/other".to_vec(), flags: 0, offset: None };
            CarriedDescriptor { number, what }
        };
        let carried =
            [path(0), CarriedDescriptor { number: 1, what: Carried::DuplicateOf(0) }, path(2)];
        let place = |device| Place { device, number: 50 + device };
        let look = |places: &[_]| objects(&carried, places, || Some(7));
        assert_eq!(
            look(&[(0, place(7)), (1, place(1)), (2, Place { device: 7, number: 58 })]),
            Ok(vec![(0, 57), (2, 58)])
        );
        assert_eq!(look(&[(1, place(1))]), Ok(Vec::new()), "devices have no place");
        assert!(look(&[(0, place(7)), (2, place(1))]).unwrap_err().contains("outside"));
        let file = OwnedFd::from(File::open("/etc").unwrap());
        let seen = stat::fstat(&file).unwrap();
        assert_eq!(Place::of(&file), Ok(Place { device: seen.device, number: seen.inode }));
    }

    #[test]
    fn descriptors_come_back_in_the_order_of_the_message() {
        let file = || OwnedFd::from(File::open("/dev/null").unwrap());
        let made = Places(vec![(2, file()), (0, file()), (1, file())]);
        let numbers: Vec<i32> = [1, 2, 0].map(|place| made.0[place].1.as_raw_fd()).to_vec();
        let ordered = made.in_order().unwrap();
        assert!(ordered.iter().map(AsRawFd::as_raw_fd).eq(numbers));
        assert!(Places(vec![(1, file())]).in_order().is_err(), "one is missing");
        assert!(Places::default().duplicate(0).is_err());
    }
}
