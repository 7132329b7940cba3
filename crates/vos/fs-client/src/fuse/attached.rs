//! Attached descriptions in the mount: from the name to the open file, reading and writing.

use super::appends::Target;
use super::borrowing::Borrowing;
use super::convert;
use super::files::has;
use super::nodes::Place;
use super::serve::{Answer, Served, Session};
use super::synchronous::missing_sync;
use crate::attach::{
    CallId, LocalOffset, NAME_LIFE, Position, RemoteDescription, SHARED_PAGES, UNSEEKABLE, Waiting,
};
use crate::seeking::{NOT_SHARED, SharedSeek};
use dvs_fs::messages::{
    Attributes, Credentials, Handle, InodeId, LockKind, Operation as Ask, Outcome, Stale,
};
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::{Device, Header};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The bit that tells handles of attached descriptions from the server's.
const ATTACHED: u64 = 1 << 63;
/// Most descriptions whose name was looked up and that wait for the OPEN that follows.
pub(super) const MAX_LOOKED_UP: usize = 4096;
/// After so many descriptions the kernel is told to drop the names of the closed ones. It would keep them, and with them
/// their nodes, until memory is short.
const NAMES_AT_ONCE: usize = 64;

/// Whether a handle is one of an attached description.
pub(super) fn is_attached(handle: u64) -> bool {
    handle & ATTACHED != 0
}

/// An attached description that is open here.
pub(super) struct AttachedFile {
    pub(super) description: Arc<dyn RemoteDescription>,
    /// Shared by all that came from one attachment: the last of them closes it.
    attachment: Arc<()>,
    pub(super) flags: u32,
    /// Whether it had `O_APPEND` at the last write.
    appends: Mutex<bool>,
    node: u64,
    offset: Mutex<Offset>,
    pub(super) borrowing: Mutex<Borrowing>,
    /// The server's handle for what the description itself cannot do (record locks, holes).
    side: Mutex<Option<Handle>>,
}

impl AttachedFile {
    /// Its [handle at the server](Session::side_handle), if it has one.
    pub(super) fn side(&self) -> Option<Handle> {
        *self.side.lock().unwrap()
    }

    pub(super) fn is_unseekable(&self) -> bool {
        self.flags & UNSEEKABLE != 0
    }

    /// Whether it has the node of its file. A write at its origin could then wait for the lock that this write holds.
    pub(super) fn shares_pages(&self) -> bool {
        self.flags & SHARED_PAGES != 0
    }

    /// Before Linux 6.6 a file cannot be mapped if it bypasses the page cache, which cannot follow a shared offset.
    /// A file in `/dev/shm` then supports `mmap`, and refuses `read` and `write`.
    pub(super) fn is_for_mapping_only(&self) -> bool {
        self.shares_pages() && !dvs_sys::features::direct_mmap()
    }

    /// Advances the shared offset for a write on this node, and returns where that begins. `None`: at the file's end.
    pub(super) fn reserve(&self, length: usize, flags: u32) -> Result<Option<u64>, i32> {
        self.follow_append(has(flags, libc::O_APPEND))?;
        self.description.reserve(length as u32)
    }

    /// What a request at the kernel's `offset` means. `is_apart` looks at the caller, because FUSE does not tell a
    /// `pread` from a `read` at the same offset.
    fn position(&self, offset: u64, is_apart: impl FnOnce() -> bool) -> Position {
        let position = match self.offset.lock().unwrap().position(offset) {
            Position::At(_) if self.is_unseekable() => Position::Sequential,
            position => position,
        };
        if matches!(position, Position::Apart(_)) || is_apart() {
            Position::Apart(offset)
        } else {
            position
        }
    }

    /// The kernel will advance its offset by `count` bytes from `offset`, unless the call had one of its own.
    fn advance(&self, position: Position, offset: u64, count: u64) {
        if !matches!(position, Position::Apart(_))
            && let Offset::Shared(local) = &mut *self.offset.lock().unwrap()
        {
            self.description.local_offset(local.advance(offset, count));
        }
    }

    fn read_at_home(&self, position: Position, length: u32) -> Result<Vec<u8>, i32> {
        let mut moved = self.description.read(position, length)?;
        moved.what.truncate(length as usize);
        self.borrowing.lock().unwrap().moved_at_home(position, moved.what.len(), moved.position);
        Ok(moved.what)
    }

    fn write_at_home(&self, position: Position, data: &[u8]) -> Result<u32, i32> {
        let moved = self.description.write(position, data)?;
        self.borrowing.lock().unwrap().moved_at_home(position, moved.what as usize, moved.position);
        Ok(moved.what)
    }

    /// The kernel tells of `F_SETFL` only by the flags of the next write.
    fn follow_append(&self, appends: bool) -> Result<(), i32> {
        let mut known = self.appends.lock().unwrap();
        if *known != appends {
            self.end_borrowing();
            self.description.set_append(appends)?;
            *known = appends;
        }
        Ok(())
    }
}

/// How requests are placed.
enum Offset {
    /// At the shared offset, unless the program has sought.
    Shared(LocalOffset),
    /// An offset of its own, which the kernel keeps: the file was opened again through
    /// `/proc/self/fd`, as `/dev/stdout` is.
    Own,
}

impl Offset {
    fn position(&self, offset: u64) -> Position {
        match self {
            Offset::Shared(local) => local.position(offset),
            Offset::Own => Position::Apart(offset),
        }
    }
}

#[derive(Default)]
struct Table {
    /// Looked up, by node and thread; the next OPEN of these opens it. With what was said of it then: the
    /// kernel asks once more before it opens it.
    looked_up: HashMap<(u64, u32), (Waiting, Attributes)>,
    open: HashMap<u64, Arc<AttachedFile>>,
    /// By node.
    names: HashMap<u64, Vec<u8>>,
    /// The one-time names of FIFOs that were looked up.
    fifo_names: Vec<Vec<u8>>,
    last: u64,
}

impl Table {
    fn add(
        &mut self,
        (description, attachment): (Arc<dyn RemoteDescription>, Arc<()>),
        flags: u32,
        node: u64,
        offset: Offset,
    ) -> u64 {
        self.last += 1;
        let handle = ATTACHED | self.last;
        let (offset, side) = (Mutex::new(offset), Mutex::default());
        let file = AttachedFile {
            description,
            attachment,
            flags,
            appends: Mutex::new(flags & libc::O_APPEND.cast_unsigned() != 0),
            node,
            offset,
            borrowing: Mutex::default(),
            side,
        };
        self.open.insert(handle, Arc::new(file));
        handle
    }

    /// Takes an open file out; whether it was the last of its attachment.
    fn remove(&mut self, handle: u64) -> Option<(Arc<AttachedFile>, bool)> {
        let file = self.open.remove(&handle)?;
        let same = |other: &Arc<AttachedFile>| Arc::ptr_eq(&other.attachment, &file.attachment);
        let last = !self.open.values().any(same);
        Some((file, last))
    }
}

/// The attached descriptions of a mount.
#[derive(Default)]
pub(super) struct AttachedTable {
    table: Mutex<Table>,
    calls: AtomicU64,
}

impl AttachedTable {
    pub(super) fn get(&self, handle: u64) -> Option<Arc<AttachedFile>> {
        if !is_attached(handle) {
            return None;
        }
        self.table.lock().unwrap().open.get(&handle).cloned()
    }

    /// Opens what this thread has looked up.
    pub(super) fn open(&self, node: u64, pid: u32) -> Option<u64> {
        let mut table = self.table.lock().unwrap();
        if table.looked_up.is_empty() {
            return None;
        }
        let (waiting, _) = table.looked_up.remove(&(node, pid))?;
        let Waiting { description, like, .. } = waiting;
        let offset = Offset::Shared(LocalOffset::new(like.position));
        Some(table.add((description, Arc::default()), like.flags, node, offset))
    }

    /// Opens a stream that has no name.
    pub(super) fn add_stream(
        &self,
        stream: Arc<dyn RemoteDescription>,
        flags: u32,
        node: u64,
    ) -> u64 {
        self.table.lock().unwrap().add((stream, Arc::default()), flags, node, Offset::Own)
    }

    /// Opens a description outside the tree again, by its node. Where it is written or read is then
    /// the kernel's affair, and the shared offset stays.
    pub(super) fn open_again(&self, node: u64, flags: u32) -> Result<u64, i32> {
        let file = self.of_node(node).ok_or(libc::ESTALE)?;
        if flags & libc::O_TRUNC.cast_unsigned() != 0 && !file.description.is_stream() {
            file.description.set_size(0)?;
        }
        let shared = (Arc::clone(&file.description), Arc::clone(&file.attachment));
        Ok(self.table.lock().unwrap().add(shared, flags, node, Offset::Own))
    }

    /// Notes what a thread has looked up; the answer: descriptions that were never opened, whose
    /// time is over, to be closed.
    fn look_up(&self, key: (u64, u32), waiting: Waiting, attributes: Attributes) -> Vec<Waiting> {
        let mut table = self.table.lock().unwrap();
        let now = Instant::now();
        let old = |waiting: &Waiting| waiting.age(now) >= NAME_LIFE;
        let keys: Vec<_> =
            table.looked_up.iter().filter(|(_, it)| old(&it.0)).map(|(key, _)| *key).collect();
        let mut over: Vec<_> =
            keys.iter().filter_map(|key| Some(table.looked_up.remove(key)?.0)).collect();
        if table.looked_up.len() >= MAX_LOOKED_UP {
            over.push(waiting);
        } else {
            over.extend(table.looked_up.insert(key, (waiting, attributes)).map(|(old, _)| old));
        }
        over
    }

    /// The attributes of what this thread has looked up and not yet opened.
    pub(super) fn looked_up(&self, node: u64, pid: u32) -> Option<Attributes> {
        let table = self.table.lock().unwrap();
        if table.looked_up.is_empty() { None } else { Some(table.looked_up.get(&(node, pid))?.1) }
    }

    /// An open description of a node.
    fn of_node(&self, node: u64) -> Option<Arc<AttachedFile>> {
        self.table.lock().unwrap().open.values().find(|file| file.node == node).cloned()
    }

    /// The kernel forgot a node: nothing that was looked up under it will be opened.
    pub(super) fn forget(&self, node: u64) {
        let mut gone = Vec::new();
        {
            let mut table = self.table.lock().unwrap();
            if !table.looked_up.is_empty() {
                let keys: Vec<_> =
                    table.looked_up.keys().filter(|(at, _)| *at == node).copied().collect();
                gone.extend(keys.iter().filter_map(|key| table.looked_up.remove(key)));
            }
        }
        for (waiting, _) in gone {
            waiting.description.closed();
        }
    }

    /// The mount is over.
    pub(super) fn close_all(&self) {
        let mut table = std::mem::take(&mut *self.table.lock().unwrap());
        for (waiting, _) in table.looked_up.values() {
            waiting.description.closed();
        }
        let handles: Vec<u64> = table.open.keys().copied().collect();
        for (file, last) in handles.into_iter().filter_map(|handle| table.remove(handle)) {
            if last {
                file.description.closed();
            }
        }
    }

    /// The names of what is neither open nor about to be; each once.
    pub(super) fn spent_names(&self) -> Vec<Vec<u8>> {
        let mut table = self.table.lock().unwrap();
        let open = table.open.values().map(|file| file.node);
        let used: std::collections::HashSet<u64> =
            open.chain(table.looked_up.keys().map(|(node, _)| *node)).collect();
        let mut spent = std::mem::take(&mut table.fifo_names);
        spent.extend(table.names.extract_if(|node, _| !used.contains(node)).map(|(_, name)| name));
        spent
    }

    fn call(&self) -> CallId {
        CallId(self.calls.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

impl Session {
    /// LOOKUP of an attached description's name. It is good once.
    pub(super) fn lookup_attached(&self, h: &Header, name: &[u8], body: &mut Body) -> Served {
        let waiting = self.client.take_attached(name).ok_or(libc::ENOENT)?;
        let attributes = match self.attributes_of(h, &waiting) {
            Ok(attributes) => attributes,
            Err(errno) => {
                waiting.description.closed();
                return Err(errno);
            }
        };
        let mut nodes = self.nodes.lock().unwrap();
        let memory = waiting.like.inode.filter(|_| waiting.like.flags & SHARED_PAGES != 0);
        let shared = memory.and_then(|inode| nodes.enter_unnamed(inode, Place::SharedMemory));
        let node = shared.unwrap_or_else(|| nodes.enter_attached(waiting.like.inode));
        if let Some(node) = shared.and_then(|node| nodes.get(node)) {
            node.always_revalidates = !dvs_sys::features::direct_mmap();
        }
        drop(nodes);
        for over in self.attached.look_up((node, h.pid), waiting, attributes) {
            over.description.closed();
        }
        if shared.is_some() {
            self.spend_fifo_name(name);
        } else {
            let mut table = self.attached.table.lock().unwrap();
            table.names.insert(node, name.to_vec());
            if table.names.len().is_multiple_of(NAMES_AT_ONCE) {
                drop(table);
                self.drop_spent_names();
            }
        }
        body.entry(&Entry { node, attr: convert::attr(&attributes), ..Entry::default() });
        Ok(Answer::Body)
    }

    /// The kernel gets a one-time name of a FIFO, by which it would keep that for ever.
    pub(super) fn spend_fifo_name(&self, name: &[u8]) {
        let mut table = self.attached.table.lock().unwrap();
        table.fifo_names.push(name.to_vec());
        if table.fifo_names.len().is_multiple_of(NAMES_AT_ONCE) {
            drop(table);
            self.drop_spent_names();
        }
    }

    /// On another thread: the kernel has the directory locked for a lookup.
    fn drop_spent_names(&self) {
        let kernels = self.client.invalidators();
        let _ = self.waiters.run(move || kernels.iter().for_each(|it| it.spent_names()));
    }

    /// What a description looks like until it is open: who has its name may open it, whoever may
    /// open the file.
    fn attributes_of(&self, h: &Header, waiting: &Waiting) -> Result<Attributes, i32> {
        let attributes = match waiting.like.inode {
            Some(inode) => self.client.attributes(convert::credentials(h), inode)?.0,
            None => waiting.description.attributes()?,
        };
        // Other users of the file's own node must not gain rights.
        let rights = if waiting.like.flags & SHARED_PAGES == 0 { 0o666 } else { 0 };
        Ok(Attributes { mode: attributes.mode | rights, ..attributes })
    }

    /// Attributes of an attached description's node.
    pub(super) fn attached_attributes(&self, h: &Header) -> Result<Attributes, i32> {
        if let Some(attributes) = self.attached.looked_up(h.node, h.pid) {
            return Ok(attributes);
        }
        if let Some(stream) = self.loans.found(h) {
            return stream.attributes();
        }
        match self.node(h.node, |node| node.inode)? {
            Some(inode) => Ok(self.client.attributes(convert::credentials(h), inode)?.0),
            None => self.attached.of_node(h.node).ok_or(libc::ESTALE)?.description.attributes(),
        }
    }

    pub(super) fn opened_attached(&self, handle: u64, body: &mut Body) -> Served {
        let file = self.attached.get(handle).ok_or(libc::EIO)?;
        if let Ok(inode) = self.inode(file.node)
            && !file.description.is_stream()
        {
            self.note_mappable(inode, Handle(handle), file.flags);
        }
        body.open(handle, file.open_flags());
        Ok(Answer::Body)
    }

    pub(super) fn read_attached(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        file: Arc<AttachedFile>,
        (offset, for_pages): (u64, bool),
        length: u32,
    ) -> Served {
        let (session, header, pid) = (Arc::clone(self), *h, h.pid);
        self.on_description(device, h, file, false, move |file, _, _| {
            let position =
                file.position(offset, || for_pages || session.hooks.names_offset(pid, false));
            let data = match session.read_borrowed(&header, file, position, length as usize) {
                Some(data) => data,
                None => file.read_at_home(position, length)?,
            };
            file.advance(position, offset, data.len() as u64);
            Ok(data)
        })
    }

    /// `flags`: those of the write; `None`: pages are written back.
    pub(super) fn write_attached(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        file: Arc<AttachedFile>,
        (offset, flags): (u64, Option<u32>),
        (data, kill_privileges): (&[u8], bool),
    ) -> Served {
        let data = data.to_vec();
        let (session, header) = (Arc::clone(self), *h);
        self.on_description(device, h, file, false, move |file, _, _| {
            let h = &header;
            let target = flags.map(|flags| session.target(h, flags, (offset, data.len())));
            let target = target.transpose()?.unwrap_or(Target::Offset);
            let shared = matches!(*file.offset.lock().unwrap(), Offset::Shared(_));
            let (position, result) = match (flags.filter(|_| shared), target) {
                (None, _) | (_, Target::EndOnce { .. }) => {
                    file.end_borrowing();
                    let place = (target == Target::Offset).then_some(offset);
                    (Position::Apart(offset), file.description.write_aside(place, &data))
                }
                // `pwrite` appends too, but leaves the offset alone.
                (_, Target::End) if session.hooks.names_offset(h.pid, true) => {
                    file.end_borrowing();
                    (Position::Apart(offset), file.description.write_aside(None, &data))
                }
                (_, Target::End) => {
                    file.follow_append(true)?;
                    (Position::Sequential, file.write_at_home(Position::Sequential, &data))
                }
                // `RWF_NOAPPEND`: clearing the flag at home would affect all who share the description.
                (Some(flags), _) if has(flags, libc::O_APPEND) => return Err(libc::EOPNOTSUPP),
                _ => {
                    file.follow_append(false)?;
                    let position =
                        file.position(offset, || session.hooks.names_offset(h.pid, true));
                    let borrowed =
                        session.write_borrowed(h, file, position, (&data, kill_privileges));
                    (position, borrowed.unwrap_or_else(|| file.write_at_home(position, &data)))
                }
            };
            if let Ok(inode) = session.inode(h.node) {
                session.client.note_stale(Stale::Attributes(inode));
            }
            let written = result?;
            if written as usize > data.len() {
                return Err(libc::EIO);
            }
            let open_flags = if shared { file.flags } else { 0 };
            if let Some(data_only) = missing_sync(flags.unwrap_or(0), open_flags) {
                session.sync_attached(h, file, data_only)?;
            }
            if shared && target == (Target::EndOnce { has_offset: false }) {
                file.write_at_home(Position::At(session.attached_attributes(h)?.size), &[])?;
                file.advance(Position::Sequential, offset, u64::from(written));
            } else {
                file.advance(position, offset, u64::from(written));
            }
            let mut body = Body::new();
            body.size(written);
            Ok(body.bytes().to_vec())
        })
    }

    /// Answers the request that stands for a program's `lseek`.
    pub(super) fn seek_attached(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        handle: u64,
        SharedSeek { mut offset, mut whence, descriptor }: SharedSeek,
    ) -> Served {
        let file = self.attached.get(handle).ok_or(NOT_SHARED)?;
        let Offset::Shared(local) = *file.offset.lock().unwrap() else { return Err(NOT_SHARED) };
        if whence == libc::SEEK_CUR {
            let (kernels, _) = crate::lending::descriptor_state(descriptor).ok_or(libc::EIO)?;
            // `sendfile` moves the kernel's offset without a request.
            if let Position::At(moved) = local.position(kernels) {
                offset = moved.cast_signed().checked_add(offset).ok_or(libc::EINVAL)?;
                whence = libc::SEEK_SET;
            }
        }
        self.on_description(device, h, file, false, move |file, _, _| {
            let position = file.seek_shared(offset, whence)?;
            file.advance(Position::Sequential, position, 0);
            let mut body = Body::new();
            body.u64(position);
            Ok(body.bytes().to_vec())
        })
    }

    /// `fsync` of an attached description, with what was written under a borrowed offset.
    pub(super) fn sync_attached(
        &self,
        h: &Header,
        file: &AttachedFile,
        data_only: bool,
    ) -> Result<(), i32> {
        self.inode(h.node).map_or(Ok(()), |inode| self.client.sync_gathered(inode, file.side()))?;
        file.end_borrowing();
        file.description.synchronize(data_only)
    }

    /// `flock` of an attached description.
    pub(super) fn flock_attached(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        file: Arc<AttachedFile>,
        kind: LockKind,
        wait: bool,
    ) -> Served {
        let operation = match kind {
            LockKind::Read => libc::LOCK_SH,
            LockKind::Write => libc::LOCK_EX,
            LockKind::Unlock => libc::LOCK_UN,
        };
        self.on_description(device, h, file, wait, move |file, call, wait| {
            let operation = operation | if wait { 0 } else { libc::LOCK_NB };
            file.description.flock(call, operation).map(|()| Vec::new())
        })
    }

    /// A call on a description, on a thread of its own. A signal ends only one that `waits` for another program, and
    /// only if it cannot be done at once (signal(7)): a write to a file that failed so would be lost. `work` is told
    /// whether it may wait; if not, it says `EAGAIN`.
    pub(super) fn on_description(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        file: Arc<AttachedFile>,
        waits: bool,
        work: impl FnOnce(&Arc<AttachedFile>, CallId, bool) -> Result<Vec<u8>, i32> + Send + 'static,
    ) -> Served {
        let session = Arc::clone(self);
        let (unique, thread, call) = (h.unique, h.pid, self.attached.call());
        self.later(device, h, libc::EAGAIN, move || {
            let description = Arc::clone(&file.description);
            let cancel = Arc::new(move || description.interrupt(call));
            let interrupted = waits && !session.interrupts.wait(unique, cancel);
            let result = match work(&file, call, waits && !interrupted) {
                Err(libc::EAGAIN) if interrupted => Err(libc::EINTR),
                done => done,
            };
            if result == Err(libc::EINTR) {
                session.hooks.interrupting(thread);
            }
            result
        })
    }

    pub(super) fn release_attached(&self, h: &Header, handle: u64) {
        let removed = self.attached.table.lock().unwrap().remove(handle);
        let Some((file, last)) = removed else { return };
        file.end_borrowing();
        let side = file.side.lock().unwrap().take();
        if let Ok(inode) = self.inode(h.node) {
            self.note_unmapped(inode, Handle(handle));
            if let Some(handle) = side {
                let _ = self.done(h, Ask::Release { inode, handle, owner: None });
            }
        }
        if last {
            file.description.closed();
        }
    }

    /// Whether a handle is that of a file that can only be mapped.
    pub(super) fn refuses_reads(&self, handle: u64) -> bool {
        self.attached.get(handle).is_some_and(|file| file.is_for_mapping_only())
    }

    /// Refuses `sendfile` and `splice` from an unseekable file, which would read pages at the kernel's offset.
    pub(super) fn refuse_splice(&self, h: &Header, handle: u64) -> Result<(), i32> {
        let is_unseekable = self.attached.get(handle).is_some_and(|file| file.is_unseekable());
        if is_unseekable && self.hooks.write_call(h.pid) == Some(crate::WriteCall::Splice) {
            return Err(libc::EINVAL);
        }
        Ok(())
    }

    /// The description that does a read or write. Not for `pages` of a mapping, where the file is the tree's: these
    /// must leave the shared offset alone, and the server must know who has them.
    pub(super) fn description_for(
        &self,
        h: &Header,
        handle: u64,
        pages: bool,
    ) -> Option<Arc<AttachedFile>> {
        self.attached.get(handle).filter(|_| !pages || self.inode(h.node).is_err())
    }

    /// The server's handle of an open file, attached or not.
    pub(super) fn tree_handle(
        &self,
        h: &Header,
        inode: InodeId,
        handle: u64,
    ) -> Result<Handle, i32> {
        match self.attached.get(handle) {
            Some(file) => self.side_handle(h, inode, &file),
            None => Ok(Handle(handle)),
        }
    }

    /// A handle at the server beside an attached description, opened when first needed.
    pub(super) fn side_handle(
        &self,
        h: &Header,
        inode: InodeId,
        file: &AttachedFile,
    ) -> Result<Handle, i32> {
        let mut side = file.side.lock().unwrap();
        if let Some(handle) = *side {
            return Ok(handle);
        }
        let flags = file.flags & (libc::O_ACCMODE | libc::O_APPEND | libc::O_SYNC).cast_unsigned();
        let credentials = Credentials { umask: 0, ..convert::credentials(h) };
        match self.client.perform(credentials, Ask::Open { inode, flags })?.outcome {
            Outcome::Opened { handle, .. } => {
                *side = Some(handle);
                Ok(handle)
            }
            _ => Err(libc::EIO),
        }
    }
}
