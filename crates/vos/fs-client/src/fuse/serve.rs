//! One request of the kernel: which operation it is and who does it.

use super::attached::{self, AttachedTable};
use super::bypass::Writes;
use super::convert;
use super::fifos::Loans;
use super::interrupts::Interrupts;
use super::lasting::Lasting;
use super::nodes::{Node, Nodes};
use super::owners::Owners;
use super::passthrough::Passthrough;
use super::priming::Priming;
use super::quota::Quota;
use super::releases::Releases;
use super::reused_owners::ReusedOwners;
use super::second_root;
use super::synchronous::Synchronous;
use super::timestamps::Scans;
use crate::cache::{Mark, Until};
use crate::client::Client;
use crate::hooks::Hooks;
use crate::listings::Listing;
use crate::notices::Invalidator;
use dvs_fs::acl::is_acl;
use dvs_fs::messages::{Attributes, Handle, InodeId, Operation as Ask, Outcome};
use dvs_pool::Pool;
use dvs_sys::fuse::abi::init;
use dvs_sys::fuse::reply::{Attr, Body, StatFs};
use dvs_sys::fuse::{Device, Header, Operation, Request};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// Most descriptors of a process that are looked at when it closes one.
const MAX_DESCRIPTORS: usize = 64;

/// How a request is answered.
pub(super) enum Answer {
    /// Not at all: it wants no answer.
    Nothing,
    /// By another thread.
    Later,
    /// With the body, which may be empty.
    Body,
    /// With these bytes.
    Data(Vec<u8>),
}

/// Result of a request: an answer or an errno.
pub(super) type Served = Result<Answer, i32>;

/// A request that counts for [`Client::is_changing`].
struct Changing<'a>(&'a Client);

impl Changing<'_> {
    fn begin(client: &Client) -> Changing<'_> {
        client.changing.fetch_add(1, Ordering::Relaxed);
        Changing(client)
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.changing.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A mount and everything it keeps.
pub(super) struct Session {
    pub(super) client: Arc<Client>,
    pub(super) hooks: Arc<dyn Hooks>,
    pub(super) nodes: Mutex<Nodes>,
    pub(super) interrupts: Interrupts,
    pub(super) waiters: Pool,
    pub(super) waiting: Quota<{ crate::MAX_WAITING }>,
    pub(super) waiting_locks: Quota<{ crate::MAX_WAITING_LOCKS }>,
    /// Lock requests that a journaled mount serves in their seats.
    pub(super) seated_locks: Quota<{ super::MAX_SEATS / 4 }>,
    pub(super) attached: AttachedTable,
    pub(super) loans: Loans,
    pub(super) releases: Releases,
    pub(super) priming: Priming,
    pub(super) passthrough: Passthrough,
    pub(super) owners: Owners,
    pub(super) reused_owners: ReusedOwners,
    pub(super) synchronous: Synchronous,
    pub(super) writes: Arc<Writes>,
    /// The open directories whose whole listing is here.
    pub(super) listed: Mutex<HashMap<u64, Listing>>,
    /// See [`super::MountOptions`].
    pub(super) alone: bool,
    /// The open files that can be mapped for writing.
    pub(super) mappable: Mutex<FxHashMap<InodeId, FxHashSet<Handle>>>,
    /// Those of these files that the server knows as mapped, in a mount without tokens.
    pub(super) declared_mapped: Mutex<FxHashSet<InodeId>>,
    pub(super) scans: Mutex<Scans>,
    /// It outlives this process.
    pub(super) lasting: Option<Lasting>,
    /// The node of the folder with hidden names of sockets; 0: nobody has looked for it.
    pub(super) socket_folder: AtomicU64,
    agreed: OnceLock<u64>,
    /// Its number among those who keep things.
    pub(super) keeps: OnceLock<u64>,
}

impl Session {
    pub(super) fn new(
        client: Arc<Client>,
        hooks: Arc<dyn Hooks>,
        alone: bool,
        lasting: Option<Lasting>,
        nodes: Nodes,
    ) -> Session {
        Session {
            client,
            hooks,
            nodes: Mutex::new(nodes),
            interrupts: Interrupts::default(),
            waiters: Pool::new(crate::WAITERS),
            waiting: Quota::default(),
            waiting_locks: Quota::default(),
            seated_locks: Quota::default(),
            attached: AttachedTable::default(),
            loans: Loans::default(),
            releases: Releases::default(),
            priming: Priming::default(),
            passthrough: Passthrough::default(),
            owners: Owners::default(),
            reused_owners: ReusedOwners::default(),
            synchronous: Synchronous::default(),
            writes: Arc::default(),
            listed: Mutex::default(),
            alone,
            mappable: Mutex::default(),
            declared_mapped: Mutex::default(),
            scans: Mutex::default(),
            lasting,
            socket_folder: AtomicU64::new(0),
            agreed: OnceLock::new(),
            keeps: OnceLock::new(),
        }
    }

    /// The mount can be used.
    pub(super) fn begin(&self, kernel: Arc<dyn Invalidator>) {
        let _ = self.keeps.set(self.client.add_invalidator(kernel));
    }

    /// The flags that INIT agreed on.
    pub(super) fn agree(&self, flags: u64) {
        self.note_agreed(flags);
        let _ = self.agreed.set(flags);
        self.client.forward_locks(self.forwards_locks());
    }

    /// Whether the kernel passes locks on, rather than keeping them itself.
    pub(super) fn forwards_locks(&self) -> bool {
        self.has(init::POSIX_LOCKS)
    }

    pub(super) fn has(&self, flag: u64) -> bool {
        self.agreed.get().is_some_and(|flags| flags & flag != 0)
    }

    pub(super) fn setxattr_extended(&self) -> bool {
        self.has(init::SETXATTR_EXT)
    }

    /// Whether a file that is open so writes through the page cache. Without `DIRECT_IO_ALLOW_MMAP` (before Linux 6.6)
    /// one that can be mapped has to. And all do in a mount that outlives this process, which must never wait for a
    /// page, as [`super::bypass`] does.
    pub(super) fn writes_through_pages(&self, flags: u32) -> bool {
        let can_be_mapped = flags.cast_signed() & libc::O_ACCMODE == libc::O_RDWR;
        self.lasting.is_some() || can_be_mapped && !self.has(init::DIRECT_IO_ALLOW_MMAP)
    }

    /// Whether pages of mapped files are here under their token: see [`crate::mapped`].
    pub(super) fn has_tokens(&self) -> bool {
        !self.alone
    }

    /// The mount is over.
    pub(super) fn end(&self) {
        if let Some(number) = self.keeps.get() {
            self.client.remove_invalidator(*number);
        }
        self.interrupts.interrupt_all();
        self.attached.close_all();
        self.waiters.close();
    }

    /// The object of a node id.
    pub(super) fn inode(&self, node: u64) -> Result<InodeId, i32> {
        self.node(node, |node| node.inode)?.ok_or(libc::EOPNOTSUPP)
    }

    /// What `look` takes from a node.
    pub(super) fn node<T>(&self, id: u64, look: impl FnOnce(&mut Node) -> T) -> Result<T, i32> {
        self.nodes.lock().unwrap().get(id).map(look).ok_or(libc::ESTALE)
    }

    /// Attributes of a node as the kernel is about to be answered them, and how long it may keep them. `mark`: of when
    /// they were true.
    pub(super) fn attr_shown(
        &self,
        id: u64,
        attributes: &Attributes,
        (until, mark): (Until, Mark),
    ) -> (Duration, Attr) {
        let valid =
            if is_special(attributes.mode) { Duration::ZERO } else { self.client.remaining(until) };
        let (now, mut attr) = (self.client.now(), convert::attr(attributes));
        // There is no lease while a recall is outstanding, nor for what is written past this mount.
        let is_passed = valid.is_zero() && self.passes_writes() && self.is_passed(id);
        let is_awaited = || valid.is_zero() && !is_passed || self.writes.is_writing(id);
        let is_ours = attributes.mode & libc::S_IFMT == libc::S_IFDIR
            && self.client.has_leased(attributes.inode);
        let keeps = self.node(id, |node| {
            node.had_set_id |= attributes.mode & (libc::S_ISUID | libc::S_ISGID) != 0;
            attr.size = node.tail.show(attributes.size, is_awaited);
            let is_true = attr.size == attributes.size;
            let lease = if is_true { valid.as_millis() as u64 } else { 0 };
            let shown = Attributes { size: attr.size, ..*attributes };
            let is_settled = self.alone || node.shown.answer_state(&shown, now, (lease, is_ours));
            node.shown.answer(attributes, now, lease > 0 && is_settled) && !node.always_revalidates
        });
        // Now a recall is told to the kernel; one that came before this was not.
        if self.client.attributes_changed(mark, attributes.inode) {
            let _ = self.node(id, |node| node.shown.lose_lease());
            return (Duration::ZERO, attr);
        }
        let valid = if keeps == Ok(true) { valid } else { Duration::ZERO };
        (self.limit_attribute_timeout(attributes.inode, valid), attr)
    }

    /// As [`Session::attr_shown`], for answers to changes, as CREATE and SETATTR. The kernel takes these without a
    /// look at what was invalidated meanwhile.
    pub(super) fn changed_attr_valid(
        &self,
        node: u64,
        attributes: &Attributes,
        until: Until,
    ) -> Duration {
        let valid = if is_special(attributes.mode) || !self.alone {
            Duration::ZERO
        } else {
            self.client.remaining(until)
        };
        let keeps = !valid.is_zero();
        let _ = self.node(node, |node| {
            node.tail.forget();
            node.tail.show(attributes.size, || false);
            node.tail.resized(attributes.size);
            node.had_set_id |= attributes.mode & (libc::S_ISUID | libc::S_ISGID) != 0;
            node.shown.answer_change(attributes, keeps);
        });
        self.limit_attribute_timeout(attributes.inode, valid)
    }

    /// Whether a request is answered without waiting for anything.
    pub(super) fn is_quick(&self, request: &Request<'_>) -> bool {
        use Operation::{BatchForget, Forget, Interrupt};
        matches!(request.operation, Some(Forget { .. } | BatchForget { .. } | Interrupt { .. }))
    }

    /// Does what comes most often and what this node knows by itself, without waiting for anything: opening
    /// and closing the files of an image, names and attributes that are kept. `None`: it is something else.
    fn serve_at_once(
        &self,
        device: &Device,
        request: &Request<'_>,
        body: &mut Body,
    ) -> Option<Served> {
        let h = &request.header;
        if let Some(Operation::ReleaseDir { handle }) = request.operation {
            self.listed.lock().unwrap().remove(&handle);
        }
        match request.operation.as_ref()? {
            Operation::ReadDir(arguments) => self.read_kept_dir(h, *arguments, false, body).map(Ok),
            Operation::ReadDirPlus(arguments) => {
                self.read_kept_dir(h, *arguments, true, body).map(Ok)
            }
            Operation::Open { flags, .. } => self.open_at_once(device, h, *flags, body).map(Ok),
            Operation::Release { handle, .. } | Operation::ReleaseDir { handle }
                if self.client.close_here(Handle(*handle)) =>
            {
                // Without an open file at the server there are no locks.
                self.owners.take(*handle);
                self.note_lock_owners(*handle, None);
                self.note_closed(*handle);
                Some(Ok(Answer::Body))
            }
            Operation::Lookup { name } => self.lookup_at_once(h, name, body),
            Operation::GetAttr { handle: Some(handle) } if self.refuses_reads(*handle) => {
                Some(Err(libc::EINVAL))
            }
            Operation::GetAttr { .. } => self.get_attr_at_once(h, body).map(Ok),
            Operation::GetXattr { name, .. } if is_acl(name) && self.has_no_acl(h) => {
                Some(Err(libc::ENODATA))
            }
            _ => None,
        }
    }

    /// Does one request. `before` is called first, if it may have to wait for something. `whole`: the buffer
    /// that it is in, if that may be held for longer.
    pub(super) fn serve(
        self: &Arc<Self>,
        device: &Arc<Device>,
        (mut request, whole): (Request<'_>, Option<&Arc<Vec<u8>>>),
        body: &mut Body,
        before: impl FnOnce(&Request<'_>),
    ) -> Served {
        if second_root::is_wanted(&request) {
            before(&request);
            return self.lookup_second_root(&request.header, body);
        }
        second_root::translate(&mut request);
        if let Some(Operation::Lookup { name }) = request.operation
            && self.is_proc(request.header.node, name)
        {
            before(&request);
            return self.lookup_proc(device, &request.header, body);
        }
        if let Some(Operation::Release { handle, .. }) = request.operation
            && handle != super::repeating::REPEATED
        {
            self.count_released(device, request.header.node);
        }
        let served = self.repeated(&request, body);
        if let Some(served) = served.or_else(|| self.serve_at_once(device, &request, body)) {
            return served;
        }
        before(&request);
        let header = request.header;
        let h = &header;
        let Some(operation) = request.operation else { return Err(libc::EIO) };
        let watched = self.client.watching.elsewhere.load(Ordering::Relaxed);
        let changing = super::repeating::changes(&operation).then(|| {
            self.hooks.changing(h.pid);
            Changing::begin(&self.client)
        });
        if watched && changing.is_some() {
            self.client.watching.closings.settle();
        }
        if watched && matches!(operation, Operation::Write { .. } | Operation::Flush { .. }) {
            self.client.watching.unsettled.store(true, Ordering::Relaxed);
        }
        match operation {
            Operation::Init { .. } => Err(libc::EIO),
            Operation::Destroy => Ok(Answer::Body),
            Operation::Forget { lookups } => Ok(self.forget(device, &[(h.node, lookups)])),
            Operation::BatchForget { nodes } => Ok(self.forget(device, &nodes)),
            Operation::Interrupt { unique } => {
                self.interrupts.interrupt(unique);
                Ok(Answer::Nothing)
            }
            Operation::Lookup { name } => self.lookup(h, name, body),
            Operation::GetAttr { handle: Some(handle) } if self.refuses_reads(handle) => {
                Err(libc::EINVAL)
            }
            Operation::GetAttr { handle } => self.get_attr(device, h, handle, body),
            Operation::SetAttr(changes) => self.set_attr(device, h, &changes, body),
            Operation::ReadLink => {
                self.data(h, Ask::ReadLink { inode: self.inode(h.node)? }, usize::MAX)
            }
            Operation::Symlink { name, target } => self.make(h, name, body, |parent, name| {
                Ask::MakeSymbolicLink { parent, name, target: target.to_vec() }
            }),
            Operation::MkNod { name, mode, .. }
                if mode & libc::S_IFMT == libc::S_IFSOCK
                    && name.len() <= dvs_fs::messages::MAX_NAME
                    && self.hooks.socket_making(h.pid) =>
            {
                self.make_socket(device, h, name, mode)
            }
            Operation::MkNod { name, mode, rdev } => {
                if let Some(room) = self.room(h.node) {
                    return self.make_in_room(room, mode, body);
                }
                self.make(h, name, body, |parent, name| Ask::MakeNode { parent, name, mode, rdev })
            }
            Operation::MkDir { name, mode } => {
                self.make(h, name, body, |parent, name| Ask::MakeDirectory { parent, name, mode })
            }
            Operation::Link { node, name } => {
                let inode = self.inode(node)?;
                let made =
                    self.make(h, name, body, |parent, name| Ask::Link { inode, parent, name })?;
                self.note_shared_memory(
                    h,
                    (inode, self.node(h.node, |folder| folder.place)?),
                    false,
                );
                Ok(made)
            }
            Operation::Unlink { name } => {
                let parent = self.inode(h.node)?;
                self.done(h, Ask::Unlink { parent, name: name.to_vec() })
            }
            Operation::RmDir { name } => {
                let parent = self.inode(h.node)?;
                self.done(h, Ask::RemoveDirectory { parent, name: name.to_vec() })
            }
            Operation::Rename { name, new_parent, new_name, flags } => {
                self.rename(h, name, new_parent, new_name, flags)
            }
            Operation::Open { flags, open_flags } => {
                self.open(device, h, (flags, open_flags), body)
            }
            Operation::Create { name, flags, mode, open_flags } => {
                self.create(device, h, name, (flags, mode, open_flags), body)
            }
            Operation::TmpFile { flags, mode } => {
                self.create_unnamed(device, h, (flags, mode), body)
            }
            Operation::Read(arguments) => self.read(device, h, arguments),
            Operation::Write { handle, offset, write_flags, flags, data } => {
                let data = (data, whole);
                self.write(device, h, (handle, offset), (write_flags, flags), data, body)
            }
            Operation::Flush { handle, owner } => {
                if watched && !attached::is_attached(handle) && !self.has_another(h) {
                    self.client.watching.closings.announce(handle);
                }
                self.flush(h, handle, owner)
            }
            Operation::Release { handle, release_flags, owner } => {
                let object = self.inode(h.node).map_or(0, |inode| inode.number);
                let release = || self.release(h, handle, release_flags, owner);
                let done = self.reused_owners.release(object, handle, release);
                self.client.watching.closings.closed(handle);
                done
            }
            Operation::Fsync { handle, flags } => self.fsync(h, handle, flags),
            Operation::OpenDir { flags } => self.open_dir(h, flags, body),
            Operation::ReadDir(arguments) => self.read_dir(h, arguments, false, body),
            Operation::ReadDirPlus(arguments) => self.read_dir(h, arguments, true, body),
            Operation::ReleaseDir { handle } => {
                let inode = self.inode(h.node)?;
                let owner = self.client.folder_locks.released(Handle(handle));
                owner.inspect(|_| self.hooks.unlocking(0, handle));
                self.close_at_server(h, (inode, Handle(handle)), owner, owner.is_some())
            }
            Operation::FsyncDir { handle, flags } => {
                if self.client.folder_locks.is_asked(h.pid, self.inode(h.node)?, Handle(handle)) {
                    // A `flock` call follows, which may be an unlock.
                    self.hooks.unlocking(0, handle);
                    return Ok(Answer::Body);
                }
                self.fsync(h, handle, flags)
            }
            Operation::StatFs => self.statfs(h, body),
            Operation::GetXattr { name, size } if is_acl(name) => {
                sized(self.acl(h, name)?, size, body)
            }
            Operation::SetXattr { name, value, kill_set_gid, .. } if is_acl(name) => {
                self.set_acl(h, name, Some(value), kill_set_gid)
            }
            Operation::RemoveXattr { name } if is_acl(name) => self.set_acl(h, name, None, false),
            Operation::GetXattr { name, size } => {
                let inode = self.inode(h.node).map_err(|_| libc::ENODATA)?;
                let mut value = self.client.xattr(convert::credentials(h), inode, name)?;
                if name == crate::cache::CAPABILITY {
                    value = super::capabilities::for_request(value, size);
                }
                sized(value, size, body)
            }
            Operation::ListXattr { size } => {
                let operation = Ask::ListXattr { inode: self.inode(h.node)? };
                match self.client.perform(convert::credentials(h), operation)?.outcome {
                    Outcome::Data(names) => sized(names, size, body),
                    _ => Err(libc::EIO),
                }
            }
            Operation::SetXattr { name, value, flags, .. } => {
                let inode = self.inode(h.node)?;
                let (name, value) = (name.to_vec(), value.to_vec());
                self.done(h, Ask::SetXattr { inode, name, value, flags })
            }
            Operation::RemoveXattr { name } => {
                let inode = self.inode(h.node)?;
                self.done(h, Ask::RemoveXattr { inode, name: name.to_vec() })
            }
            Operation::Allocate { handle, offset, length, mode } => {
                self.allocate(h, handle, (offset, length), mode)
            }
            Operation::Seek { handle, offset, whence } => {
                if let Some(seek) = self.client.seeking.take(offset) {
                    return self.seek_attached(device, h, handle, seek);
                }
                let inode = self.inode(h.node).ok();
                match inode.and_then(|inode| self.client.lending.take(inode.number, offset)) {
                    Some(seek) => self.lend(device, h, handle, seek),
                    None => self.seek(h, handle, offset, whence, body),
                }
            }
            Operation::CopyRange { from, to_node, to, length } => {
                self.copy_range(h, from, to_node, to, length, body)
            }
            Operation::GetLock(arguments) => self.test_lock(h, &arguments, body),
            Operation::SetLock(arguments) => self.set_lock(device, h, &arguments, false),
            Operation::SetLockWait(arguments) => self.set_lock(device, h, &arguments, true),
            Operation::Poll(arguments) => self.poll(device, h, arguments, body),
            // The kernel checks permissions itself (`default_permissions`).
            Operation::Access { .. } | Operation::Unknown => Err(libc::ENOSYS),
            Operation::Ioctl => Err(libc::ENOTTY),
        }
    }

    /// Whether the process that closes a descriptor of a file has another one of the same file, as a shell that has
    /// redirected its output.
    fn has_another(&self, h: &Header) -> bool {
        let Ok(inode) = self.inode(h.node) else { return false };
        let Ok(all) = std::fs::read_dir(format!("/proc/{}/fdinfo", h.pid)) else { return false };
        let line = format!("ino:\t{}", inode.number);
        let is_same = |path: &std::path::Path| {
            std::fs::read_to_string(path).is_ok_and(|text| text.lines().any(|it| it == line))
        };
        all.take(MAX_DESCRIPTORS).filter_map(Result::ok).any(|entry| is_same(&entry.path()))
    }

    fn forget(&self, device: &Device, nodes: &[(u64, u64)]) -> Answer {
        let gone: Vec<_> = {
            let mut table = self.nodes.lock().unwrap();
            let gone = nodes.iter().filter_map(|(id, count)| table.forget(*id, *count)).collect();
            for (id, _) in nodes.iter().filter(|(id, _)| table.get(*id).is_none()) {
                self.forget_passed(device, *id);
            }
            gone
        };
        for (id, _) in nodes {
            self.attached.forget(*id);
            self.priming.forget(*id);
        }
        gone.iter().for_each(|(inode, _)| self.client.losses().forget(*inode));
        self.client.forget(&gone);
        Answer::Nothing
    }

    /// An operation that answers nothing but that it was done.
    pub(super) fn done(&self, h: &Header, operation: Ask) -> Served {
        self.client.perform(convert::credentials(h), operation).map(|_| Answer::Body)
    }

    /// An operation that answers bytes, of which at most `limit` are passed on.
    pub(super) fn data(&self, h: &Header, operation: Ask, limit: usize) -> Served {
        match self.client.perform(convert::credentials(h), operation)?.outcome {
            Outcome::Data(mut data) => {
                data.truncate(limit);
                Ok(Answer::Data(data))
            }
            _ => Err(libc::EIO),
        }
    }

    fn statfs(&self, h: &Header, body: &mut Body) -> Served {
        // Also for an object outside the tree: the numbers of the tree.
        let inode = self.inode(h.node).unwrap_or(dvs_fs::messages::ROOT);
        let operation = Ask::StatFileSystem { inode };
        match self.client.perform(convert::credentials(h), operation)?.outcome {
            Outcome::FileSystem { block_size, blocks, free, available, files, files_free } => {
                body.statfs(&StatFs {
                    blocks,
                    free,
                    available,
                    files,
                    files_free,
                    block_size,
                    name_length: u32::try_from(dvs_fs::messages::MAX_NAME).unwrap_or(255),
                });
                Ok(Answer::Body)
            }
            _ => Err(libc::EIO),
        }
    }
}

/// The answer to a question for bytes by a caller with room for `size`, 0: only their number.
fn sized(data: Vec<u8>, size: u32, body: &mut Body) -> Served {
    let length = u32::try_from(data.len()).map_err(|_| libc::E2BIG)?;
    if size == 0 {
        body.size(length);
        Ok(Answer::Body)
    } else if length > size {
        Err(libc::ERANGE)
    } else {
        Ok(Answer::Data(data))
    }
}

/// Whether a mode is a FIFO's or a socket's: these work within one node only, so every lookup of
/// their names must be seen.
pub(super) fn is_special(mode: u32) -> bool {
    matches!(mode & libc::S_IFMT, libc::S_IFIFO | libc::S_IFSOCK)
}
