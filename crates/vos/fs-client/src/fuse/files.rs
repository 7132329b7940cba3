//! Operations on files: attributes, opening, reading and closing.

use super::attached;
use super::bypass::{Paged, part};
use super::convert;
use super::nodes::{Node, Place};
use super::serve::{Answer, Served, Session, is_special};
use super::tail::MAX_READS;
use crate::cache::Until;
use crate::deferred::{is_deferred, only_reads};
use crate::growth::Growth;
use crate::mapped::Fill;
use dvs_fs::messages::{
    AttributeChanges, Handle, InodeId, Lease, LockOwner, MAX_IO, MAX_NAME, Operation as Ask,
    Outcome,
};
use dvs_sys::fuse::abi::{flag, open};
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::request::{ReadArguments, SetAttr};
use dvs_sys::fuse::{Device, Header};
use std::sync::Arc;
use std::time::Duration;

/// Most bytes of one `copy_file_range`, so that its answer comes in a bounded time.
const MAX_COPY: u64 = 64 << 20;

impl Session {
    pub(super) fn get_attr(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        handle: Option<u64>,
        body: &mut Body,
    ) -> Served {
        let (inode, attached, writers) =
            self.node(h.node, |node| (node.inode, node.attached, node.writers))?;
        // The kernel names a handle when it needs the size for a read or a seek.
        let is_written_back =
            handle.is_none() && inode.is_some_and(|it| self.write_back_for_stat(it));
        let (Some(inode), false) = (inode, attached) else {
            if self.room(h.node).is_some() {
                return self.look_at_room(h.node, body);
            }
            let attributes = self.attached_attributes(h)?;
            body.attr_out(Duration::ZERO, &convert::attr(&attributes));
            return Ok(Answer::Body);
        };
        let mark = self.client.mark();
        let (attributes, until) = self.client.attributes(convert::credentials(h), inode)?;
        if let Some(opening) = self.fifo_opened(h, &attributes, writers) {
            return self.before_fifo_opens(device, h, opening, attributes);
        }
        if attributes.mode & libc::S_IFMT == libc::S_IFSOCK
            && self.is_unmet(h.node)
            && let Ok(later) = self.meet_socket(device, h, attributes)
        {
            return Ok(later);
        }
        let (valid, attr) = self.attr_shown(h.node, &attributes, (until, mark));
        if is_written_back {
            self.notify_size(h.node, Growth { inode, size: attr.size, known: mark });
        }
        body.attr_out(valid, &attr);
        Ok(Answer::Body)
    }

    /// Answers attributes that are kept here. `None`: they are not, or it is no ordinary object.
    pub(super) fn get_attr_at_once(&self, h: &Header, body: &mut Body) -> Option<Answer> {
        let ordinary = |node: &mut Node| node.inode.filter(|_| !node.attached && !node.writers);
        let inode = self.node(h.node, ordinary).ok()?.filter(|it| !self.may_be_dirty(*it))?;
        let mark = self.client.mark();
        let (attributes, until) = self.client.kept_attributes(inode)?;
        if is_special(attributes.mode) {
            return None;
        }
        let (valid, attr) = self.attr_shown(h.node, &attributes, (until, mark));
        body.attr_out(valid, &attr);
        Some(Answer::Body)
    }

    pub(super) fn set_attr(
        &self,
        device: &Device,
        h: &Header,
        given: &SetAttr,
        body: &mut Body,
    ) -> Served {
        let handle = (given.valid & dvs_sys::fuse::abi::setattr::FH != 0).then_some(given.handle);
        let attached = handle.and_then(|handle| self.attached.get(handle));
        let Some(inode) = self.node(h.node, |node| node.inode)? else {
            let file = attached.ok_or(libc::EPERM)?;
            if let Some(size) = convert::changes(given).size {
                file.description.set_size(size)?;
            }
            body.attr_out(Duration::ZERO, &convert::attr(&file.description.attributes()?));
            return Ok(Answer::Body);
        };
        let handle = match (handle, &attached) {
            (Some(_), Some(file)) => Some(self.side_handle(h, inode, file)?),
            (Some(handle), None) => Some(Handle(handle)),
            (None, _) => None,
        };
        if handle.is_none() && convert::changes(given).size.is_some() {
            self.refuse_running(h, inode)?;
            self.detach_from_image(device, (h.node, inode))?;
        }
        self.before_attributes_change(h);
        let _access = convert::changes(given).size.map(|_| self.bypass_pages(h.node, inode));
        let operation = Ask::SetAttributes { inode, handle, changes: convert::changes(given) };
        let answer = self.client.perform(convert::credentials(h), operation)?;
        let Outcome::Attributes(attributes, _) = answer.outcome else { return Err(libc::EIO) };
        // The kernel of the description's node sets the offset of an append by the size that it saw last.
        if let Some(file) = attached.filter(|_| convert::changes(given).size.is_some()) {
            file.description.learn_size();
        }
        let valid = self.changed_attr_valid(h.node, &attributes, answer.attributes);
        body.attr_out(valid, &convert::attr(&attributes));
        Ok(Answer::Body)
    }

    pub(super) fn open(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        (flags, open_flags): (u32, u32),
        body: &mut Body,
    ) -> Served {
        if let Some(handle) = self.attached.open(h.node, h.pid) {
            return self.opened_attached(handle, body);
        }
        let (inode, place, locked) =
            self.node(h.node, |node| (node.inode, node.place, node.locked))?;
        let Some(inode) = inode else {
            if let Some(stream) = self.loans.found(h) {
                return self.open_borrowed(device, h, stream, flags);
            }
            return self.opened_attached(self.attached.open_again(h.node, flags)?, body);
        };
        if writes(flags) || has(flags, libc::O_TRUNC) {
            self.refuse_running(h, inode)?;
            self.detach_from_image(device, (h.node, inode))?;
        }
        let credentials = convert::credentials(h);
        if !writes(flags) && has(flags, libc::O_TRUNC) {
            // Linux empties such a file, too; and looks whether its own programs run from it only afterwards.
            if self.is_executable(h, inode)? && self.hooks.runs_here(inode) {
                return Err(libc::ETXTBSY);
            }
            let changes = AttributeChanges { size: Some(0), ..AttributeChanges::default() };
            self.client
                .perform(credentials, Ask::SetAttributes { inode, handle: None, changes })?;
        }
        let plain = self.client.has_no_privileges(inode);
        if only_reads(flags) {
            self.fetch_ahead(h, (h.node, inode));
        }
        let access = has(flags, libc::O_TRUNC).then(|| self.bypass_pages(h.node, inode));
        let (handle, content) = if self.lasting.is_none() {
            self.client.open_to_park(credentials, inode, flags)?
        } else {
            self.client.open(credentials, inode, flags)?
        };
        drop(access);
        if open_flags & open::KILL_SUIDGID != 0 && has(flags, libc::O_TRUNC) && !plain {
            let changes = AttributeChanges { kill_privileges: true, ..AttributeChanges::default() };
            let operation = Ask::SetAttributes { inode, handle: Some(handle), changes };
            self.client.perform(credentials, operation)?;
        }
        if has(flags, libc::O_TRUNC) {
            self.node(h.node, |node| {
                node.paged = Paged::default();
                node.tail.resized(0);
            })?;
        }
        self.note_shared_memory(h, (inode, place), false);
        let lasts = content.milliseconds == Lease::FOREVER.milliseconds;
        // Not where this process may be killed at any time: one that waits for a page of the kernel's does
        // not end before another thread has answered for that page, and there would be none.
        let primes = lasts && self.lasting.is_none();
        if primes && only_reads(flags) && !is_deferred(handle) {
            self.prime(device, (h.node, inode), credentials, handle);
        }
        self.note_open(handle.0, inode, flags);
        let quiet = self.flush_mode(flags, is_deferred(handle) && !locked);
        let doubts = self.node(h.node, |node| std::mem::take(&mut node.doubts))?;
        let content = if doubts == 0 { content } else { Lease::NONE };
        let opened =
            self.answer_open(device, (h.node, inode), (handle, flags), (content, quiet), body);
        if writes(flags) {
            self.expect_stores(inode);
        }
        if writes(flags) && self.passes_writes() {
            // From now on, and without a word.
            self.may_have_lost_set_id(h.node, inode);
        }
        opened
    }

    /// Gives the kernel an open file of the server. `quiet`: see [`Session::flush_mode`].
    fn answer_open(
        &self,
        device: &Device,
        (node, inode): (u64, InodeId),
        (handle, flags): (Handle, u32),
        (content, quiet): (Lease, u32),
        body: &mut Body,
    ) -> Served {
        let number = check(handle)?;
        self.synchronous.opened(handle, flags);
        match self.pass_through(device, (node, inode), (handle, flags)) {
            Some((backing, way)) => {
                // Nothing is held back that a closing would have to write.
                let quiet = if self.forwards_locks() { quiet } else { open::NOFLUSH };
                body.open_backed(number, way | quiet, backing)
            }
            None => {
                self.note_mappable(inode, handle, flags);
                body.open(number, self.cache_mode(flags, content) | quiet)
            }
        };
        Ok(Answer::Body)
    }

    /// A file is about to be written. The kernel knows only of its own programs that run from it; one elsewhere would crash.
    fn refuse_running(&self, h: &Header, inode: InodeId) -> Result<(), i32> {
        let runs = self.hooks.is_spread()
            && self.is_executable(h, inode)?
            && self.hooks.runs_elsewhere(inode);
        if runs { Err(libc::ETXTBSY) } else { Ok(()) }
    }

    fn is_executable(&self, h: &Header, inode: InodeId) -> Result<bool, i32> {
        Ok(self.client.attributes(convert::credentials(h), inode)?.0.mode & 0o111 != 0)
    }

    /// Opens a file of an image whose content is granted for ever, or a parked one. It waits for nothing, so nobody else
    /// has to read the device meanwhile. `None`: it is no such file.
    pub(super) fn open_at_once(
        &self,
        device: &Device,
        h: &Header,
        flags: u32,
        body: &mut Body,
    ) -> Option<Answer> {
        let plain = |node: &mut Node| {
            let plain = !node.attached && !node.writers && node.place != Place::SharedMemory;
            (node.inode.filter(|_| plain), node.locked)
        };
        let (inode, locked) = self.node(h.node, plain).ok()?;
        let inode = inode.filter(|_| only_reads(flags))?;
        let backing = self.open_from_image(h.node);
        (backing.is_some() || self.open_unpassed(h.node)).then_some(())?;
        if backing.is_none()
            && let Some(handle) = self.client.open_parked(inode, flags)
        {
            body.open(handle.0, open::KEEP_CACHE | self.flush_mode(flags, false));
            return Some(Answer::Body);
        }
        let Some(handle) = self.client.open_here(convert::credentials(h), inode, flags) else {
            self.count_released(device, h.node);
            return None;
        };
        self.note_open(handle.0, inode, flags);
        let quiet = self.flush_mode(flags, !locked);
        match backing {
            Some(backing) => body.open_backed(handle.0, quiet, backing),
            None => body.open(handle.0, open::KEEP_CACHE | quiet),
        };
        Some(Answer::Body)
    }

    pub(super) fn create(
        &self,
        device: &Device,
        h: &Header,
        name: &[u8],
        (flags, mode, open_flags): (u32, u32, u32),
        body: &mut Body,
    ) -> Served {
        if name.len() > MAX_NAME {
            return Err(libc::ENAMETOOLONG);
        }
        let (parent, place) = self.node(h.node, |node| (node.inode, node.place))?;
        let parent = parent.ok_or(libc::ENOTDIR)?;
        let credentials = convert::credentials(h);
        let operation = Ask::Create { parent, name: name.to_vec(), mode, flags };
        let answer = self.client.perform(credentials, operation)?;
        let Outcome::Created { entry, handle, content, new, .. } = answer.outcome else {
            return Err(libc::EIO);
        };
        let mut until = answer.attributes;
        let kept = (answer.name, answer.in_kernel, answer.mark);
        let name_valid = self.made_name_valid(h.node, (parent, name), &entry, kept);
        let attributes = entry.attributes.ok_or(libc::EIO)?;
        if open_flags & open::KILL_SUIDGID != 0 && has(flags, libc::O_TRUNC) && !new {
            let changes = AttributeChanges { kill_privileges: true, ..AttributeChanges::default() };
            let inode = attributes.inode;
            let operation = Ask::SetAttributes { inode, handle: Some(handle), changes };
            self.client.perform(credentials, operation)?;
            until = Until::Never;
        }
        self.opened(
            device,
            h,
            (&entry, name_valid, until),
            place.below(name),
            (handle, content, flags),
            body,
        )
    }

    pub(super) fn create_unnamed(
        &self,
        device: &Device,
        h: &Header,
        (flags, mode): (u32, u32),
        body: &mut Body,
    ) -> Served {
        let (parent, place) = self.node(h.node, |node| (node.inode, node.place))?;
        let parent = parent.ok_or(libc::ENOTDIR)?;
        let reused = self.client.reused_tmpfiles.lock().unwrap().remove(&h.pid);
        if let Some(inode) = reused {
            return self.reopen_unnamed(device, h, (inode, place.below(b"unnamed")), flags, body);
        }
        let operation = Ask::CreateUnnamed { parent, mode, flags };
        let answer = self.client.perform(convert::credentials(h), operation)?;
        let Outcome::Created { entry, handle, content, .. } = answer.outcome else {
            return Err(libc::EIO);
        };
        let entry = (&entry, Duration::ZERO, answer.attributes);
        self.opened(device, h, entry, place.below(b"unnamed"), (handle, content, flags), body)
    }

    /// Answers TMPFILE with the file of [`crate::Client::reuse_tmpfile`].
    fn reopen_unnamed(
        &self,
        device: &Device,
        h: &Header,
        (inode, place): (InodeId, Place),
        flags: u32,
        body: &mut Body,
    ) -> Served {
        let (credentials, flags) =
            (convert::credentials(h), flags & !libc::O_TMPFILE.cast_unsigned());
        let attributes = self.client.attributes(credentials, inode)?.0;
        let (handle, content) = self.client.open(credentials, inode, flags)?;
        let node = self.nodes.lock().unwrap().enter_unnamed(inode, place).ok_or(libc::EIO)?;
        self.note_open(handle.0, inode, flags);
        body.entry(&dvs_sys::fuse::reply::Entry {
            node,
            attr: convert::attr(&attributes),
            ..Default::default()
        });
        self.answer_open(device, (node, inode), (handle, flags), (content, 0), body)
    }

    /// The answer to CREATE and TMPFILE: an entry and an open file.
    fn opened(
        &self,
        device: &Device,
        h: &Header,
        (entry, name_valid, until): (&dvs_fs::messages::Entry, Duration, Until),
        place: Place,
        (handle, content, flags): (Handle, Lease, u32),
        body: &mut Body,
    ) -> Served {
        let mut made = self.made(entry, place, until)?;
        made.name_valid = name_valid;
        let inode = entry.attributes.ok_or(libc::EIO)?.inode;
        // `O_TMPFILE` includes `O_DIRECTORY`, with which a successor could not open the file.
        self.note_open(handle.0, inode, flags & !libc::O_DIRECTORY.cast_unsigned());
        if made.attr.mode & (libc::S_ISUID | libc::S_ISGID) != 0 {
            // A write that is passed through takes these away without a word.
            made.attr_valid = Duration::ZERO;
        }
        body.entry(&made);
        self.note_shared_memory(h, (inode, place), true);
        self.answer_open(device, (made.node, inode), (handle, flags), (content, 0), body)
    }

    /// A file is used by the name that the kernel has got last.
    pub(super) fn note_shared_memory(
        &self,
        h: &Header,
        (inode, place): (InodeId, Place),
        is_new: bool,
    ) {
        if place == Place::SharedMemory {
            let name = self.nodes.lock().unwrap().dentries.names(inode).last().cloned();
            self.hooks.shared_memory_seen(
                h.pid,
                name.as_ref().map_or(&[], |(_, name)| name),
                is_new,
            );
        }
    }

    /// Whether the kernel may close a descriptor without a word. That word ends record locks, unless the kernel keeps
    /// them itself or nobody takes any (`lockless`), and has what was written reach the server.
    fn flush_mode(&self, flags: u32, lockless: bool) -> u32 {
        if (self.alone && !self.forwards_locks() || lockless) && !writes(flags) {
            open::NOFLUSH
        } else {
            0
        }
    }

    /// How the kernel caches a file that is being opened. For writing: not at all, since a buffered
    /// write keeps its page locked until it is answered, and two nodes that write one file would
    /// wait for each other's page. For reading: pages of earlier opens are kept if the server says
    /// that they are still right. (If it recalls them meanwhile, they are dropped before or after
    /// this, and read anew.)
    fn cache_mode(&self, flags: u32, content: Lease) -> u32 {
        let through_pages = self.writes_through_pages(flags);
        if through_pages && self.has_tokens() {
            0
        } else if writes(flags) && !through_pages {
            open::DIRECT_IO
        } else if content.milliseconds > 0 {
            open::KEEP_CACHE
        } else {
            0
        }
    }

    pub(super) fn read(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        arguments: ReadArguments,
    ) -> Served {
        let length = arguments.size.min(u32::try_from(MAX_IO).unwrap_or(u32::MAX));
        if !arguments.direct {
            self.refuse_splice(h, arguments.handle)?;
        }
        if let Some(file) = self.description_for(h, arguments.handle, !arguments.direct) {
            if file.description.is_stream() {
                return self.receive_attached(device, h, file, length, arguments.flags);
            }
            if file.is_for_mapping_only() {
                return Err(libc::EINVAL);
            }
            return self.read_attached(
                device,
                h,
                file,
                (arguments.offset, !arguments.direct),
                length,
            );
        }
        let inode = self.inode(h.node)?;
        let handle = self.tree_handle(h, inode, arguments.handle)?;
        let offset = arguments.offset;
        let operation = Ask::Read { inode, handle, offset, length };
        if arguments.direct {
            let _access = self.bypass_pages(h.node, inode);
            return self.data(h, operation, length as usize);
        }
        // Else the pages are a mapping's.
        let by_read = !writes(arguments.flags) || self.writes_through_pages(arguments.flags);
        let read = || {
            if writes(arguments.flags) {
                self.declare_mapped(inode)?;
            }
            self.read_pages(h, &operation, (offset, length as usize), by_read)
        };
        let pages =
            self.fill_pages((h.node, inode), (part(offset, length as usize), Fill::Read), read);
        if !self.writes_through_pages(libc::O_RDWR.cast_unsigned()) {
            self.expect_stores(inode);
        }
        if matches!(pages, Err(libc::EBUSY)) {
            self.hooks.mapping_refused(h.pid);
        }
        pages
    }

    /// Reads for the page cache: see [`super::bypass`] and [`super::tail`].
    fn read_pages(
        &self,
        h: &Header,
        read: &Ask,
        (offset, length): (u64, usize),
        by_read: bool,
    ) -> Served {
        let mut left = MAX_READS;
        loop {
            let began = self.node(h.node, |node| {
                node.paged.add(part(offset, length));
                node.refills.note_read(h.unique, part(offset, length));
                node.tail.begin()
            })?;
            let pages = self.data(h, read.clone(), length)?;
            let end = match &pages {
                Answer::Data(data) if data.len() < length => part(offset, data.len()).end,
                _ => return Ok(pages),
            };
            left -= 1;
            if by_read {
                self.node(h.node, |node| node.tail.read_by_call(began, end))?;
            }
            if self.node(h.node, |node| node.tail.read_short(began, end))? || left == 0 {
                return Ok(pages);
            }
        }
    }

    pub(super) fn flush(&self, h: &Header, handle: u64, owner: u64) -> Served {
        let (inode, locked) = self.node(h.node, |node| (node.inode, node.locked))?;
        let Some(inode) = inode else { return Ok(Answer::Body) };
        let attached = self.attached.get(handle);
        let at_server = attached.as_ref().map_or(Some(Handle(handle)), |file| file.side());
        let closed = self.client.close_gathered(inode, at_server);
        attached.inspect(|file| file.end_borrowing());
        // Record locks end also with a closing that fails.
        if locked {
            if self.owners.any_of(inode.number) {
                self.hooks.unlocking(h.pid, handle);
            }
            self.owners.flushed(handle, LockOwner(owner));
            self.reused_owners.flushed(inode.number, handle, LockOwner(owner));
            let at_server = self.tree_handle(h, inode, handle)?;
            self.done(h, Ask::Flush { inode, handle: at_server, owner: LockOwner(owner) })?;
            self.note_lock_owners(handle, Some(h.node));
        }
        closed.map(|()| Answer::Body)
    }

    pub(super) fn release(
        &self,
        h: &Header,
        handle: u64,
        release_flags: u32,
        owner: u64,
    ) -> Served {
        self.hooks.releasing(handle);
        for owner in self.owners.take(handle) {
            // The file is released whatever becomes of this.
            let _ = self.flush(h, handle, owner.0);
        }
        self.note_lock_owners(handle, None);
        if attached::is_attached(handle) {
            self.release_attached(h, handle);
            return Ok(Answer::Body);
        }
        let inode = self.inode(h.node)?;
        self.node(h.node, |node| node.tail.forget())?;
        self.note_unmapped(inode, Handle(handle));
        self.synchronous.released(Handle(handle));
        let owner = (release_flags & flag::RELEASE_FLOCK_UNLOCK != 0).then_some(LockOwner(owner));
        let locked = owner.is_some() || self.node(h.node, |node| node.locked)?;
        if self.client.park(Handle(handle), locked) {
            return Ok(Answer::Body);
        }
        self.close_at_server(h, (inode, Handle(handle)), owner, locked)
    }

    /// Where it may have locks, they are gone when this returns.
    pub(super) fn close_at_server(
        &self,
        h: &Header,
        (inode, handle): (InodeId, Handle),
        owner: Option<LockOwner>,
        locked: bool,
    ) -> Served {
        let done = if locked {
            self.done(h, Ask::Release { inode, handle, owner })
        } else {
            self.client
                .close_unlocked(convert::credentials(h), inode, handle)
                .map(|()| Answer::Body)
        };
        self.note_closed(handle.0);
        done
    }

    pub(super) fn fsync(&self, h: &Header, handle: u64, flags: u32) -> Served {
        let data_only = flags & flag::FSYNC_FDATASYNC != 0;
        if let Some(file) = self.attached.get(handle) {
            return self.sync_attached(h, &file, data_only).map(|()| Answer::Body);
        }
        let inode = self.inode(h.node)?;
        let _access = self.bypass_pages(h.node, inode);
        self.done(h, Ask::Fsync { inode, handle: Handle(handle), data_only })
    }

    pub(super) fn allocate(
        &self,
        h: &Header,
        handle: u64,
        (offset, length): (u64, u64),
        mode: u32,
    ) -> Served {
        let inode = self.inode(h.node)?;
        let handle = self.tree_handle(h, inode, handle)?;
        let _access = self.bypass_pages(h.node, inode);
        let done = self.done(h, Ask::Allocate { inode, handle, offset, length, mode });
        self.may_have_lost_set_id(h.node, inode);
        let extends = done.is_ok() && !has(mode, libc::FALLOC_FL_KEEP_SIZE);
        self.node(h.node, |node| {
            node.tail.forget();
            if extends {
                node.tail.extended(offset.saturating_add(length));
            }
        })?;
        done
    }

    pub(super) fn seek(
        &self,
        h: &Header,
        handle: u64,
        offset: u64,
        whence: u32,
        body: &mut Body,
    ) -> Served {
        if let (Err(_), Some(outside)) = (self.inode(h.node), self.attached.get(handle)) {
            body.u64(outside.description.seek(offset, whence)?);
            return Ok(Answer::Body);
        }
        let inode = self.inode(h.node)?;
        let handle = self.tree_handle(h, inode, handle)?;
        self.flush_stores(inode);
        let operation = Ask::Seek { inode, handle, offset, whence };
        match self.client.perform(convert::credentials(h), operation)?.outcome {
            Outcome::Offset(offset) => {
                body.u64(offset);
                Ok(Answer::Body)
            }
            _ => Err(libc::EIO),
        }
    }

    pub(super) fn copy_range(
        &self,
        h: &Header,
        (from, from_offset): (u64, u64),
        to_node: u64,
        (to, to_offset): (u64, u64),
        length: u64,
        body: &mut Body,
    ) -> Served {
        if self.attached.get(from).is_some_and(|file| file.is_unseekable()) {
            return Err(libc::EINVAL);
        }
        if attached::is_attached(from) || attached::is_attached(to) {
            // The kernel copies by itself then.
            return Err(libc::EXDEV);
        }
        self.refuse_lent(h.node, (from, from_offset))?;
        self.refuse_lent(to_node, (to, to_offset))?;
        let (from_inode, to_inode) = (self.inode(h.node)?, self.inode(to_node)?);
        let _access = [self.bypass_pages(h.node, from_inode), self.bypass_pages(to_node, to_inode)];
        let operation = Ask::CopyRange {
            from: (from_inode, Handle(from), from_offset),
            to: (to_inode, Handle(to), to_offset),
            length: length.min(MAX_COPY),
        };
        match self.client.perform(convert::credentials(h), operation)?.outcome {
            Outcome::Written { length, .. } => {
                self.may_have_lost_set_id(to_node, to_inode);
                self.node(to_node, |node| node.tail.forget())?;
                body.size(length);
                Ok(Answer::Body)
            }
            _ => Err(libc::EIO),
        }
    }
}

/// The server's handle as the kernel gets it: its highest bit tells attached descriptions.
fn check(handle: Handle) -> Result<u64, i32> {
    if attached::is_attached(handle.0) { Err(libc::EOVERFLOW) } else { Ok(handle.0) }
}

pub(super) fn has(flags: u32, flag: i32) -> bool {
    flags & flag.cast_unsigned() != 0
}

/// Whether a file is opened for writing.
fn writes(flags: u32) -> bool {
    flags & libc::O_ACCMODE.cast_unsigned() != libc::O_RDONLY.cast_unsigned()
}
