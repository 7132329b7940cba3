//! Operations on names: lookup, making, renaming, listing.

use super::convert;
use super::fifos::is_fifo;
use super::nodes::{Node, Place};
use super::serve::{Answer, Served, Session, is_special};
use crate::ahead::PAGE;
use crate::cache::{Mark, Until};
use crate::client::{Answer as ClientAnswer, Found};
use crate::listings::LONGEST;
use dvs_fs::messages::{
    DirectoryEntry, Entry as TreeEntry, Handle, InodeId, MAX_NAME, Operation as Ask, Outcome,
};
use dvs_sys::fuse::Header;
use dvs_sys::fuse::abi::ROOT_ID;
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::request::ReadArguments;
use std::sync::Arc;
use std::time::Duration;

/// Bytes of a READDIRPLUS record beside the name; used to ask the server for about what fits.
const PLUS_RECORD: u32 = 152 + 16;
/// Bytes of a READDIR record that has a short name.
const PLAIN_RECORD: u32 = 24 + 16;
/// With so many kept names a directory is first listed without attributes, since its kernel may have them all: `git
/// status` looks up each file before it lists.
const LOOKED_UP: usize = 8;
/// One in so many lookups of names that the kernel may not cache goes to the server, which allows that again once the
/// directory is no longer contended.
const ASK_AGAIN_EVERY: u32 = 64;
/// Only lookups count whose lease has less than this left, because a new lease would get the same answer.
const ASK_AGAIN_BELOW: Duration = Duration::from_millis(dvs_fs::core::PRIVATE_LEASE as u64 - 1000);

impl Session {
    pub(super) fn lookup(&self, h: &Header, name: &[u8], body: &mut Body) -> Served {
        if name.len() > MAX_NAME {
            return Err(libc::ENAMETOOLONG);
        }
        if h.node == ROOT_ID && name.starts_with(crate::attach::NAME_PREFIX.as_bytes()) {
            return self.lookup_attached(h, name, body);
        }
        if h.node == ROOT_ID && name.starts_with(crate::fifo::FIFO_PREFIX.as_bytes()) {
            return self.lookup_fifo(h, name, body);
        }
        if h.node == ROOT_ID && name.starts_with(crate::fifo::MEMORY_PREFIX.as_bytes()) {
            return self.lookup_by_number(h, name, Place::SharedMemory, body);
        }
        if h.node == ROOT_ID && name.starts_with(crate::fifo::DELETED_PREFIX.as_bytes()) {
            return self.lookup_by_number(h, name, Place::Elsewhere, body);
        }
        if h.node == ROOT_ID && name.starts_with(crate::sockets::FOLDER_PREFIX.as_bytes()) {
            return self.lookup_socket_folder(name, body);
        }
        if let Some(room) = self.room(h.node) {
            return self.lookup_in_room(room, name, body);
        }
        let (parent, place) = self.directory(h.node)?;
        if place == Place::Usr
            && self.client.list_image_directory(convert::credentials(h), parent).is_some()
            && let Some(served) = self.lookup_at_once(h, name, body)
        {
            return served;
        }
        let found = self.client.look_ahead(convert::credentials(h), parent, name)?;
        let entry = self.entry(h, place.below(name), found).ok_or(libc::EIO)?;
        self.looked_up(h, (parent, name), found, entry, body)
    }

    /// Looks up a name from [`crate::Client::open_shared_memory`] or [`crate::Client::open_deleted`].
    fn lookup_by_number(&self, h: &Header, name: &[u8], place: Place, body: &mut Body) -> Served {
        let (file, _) = self.client.take_fifo(name).ok_or(libc::ENOENT)?;
        let attributes = self.client.attributes(convert::credentials(h), file)?.0;
        let node = self.nodes.lock().unwrap().enter_unnamed(file, place).ok_or(libc::ENOENT)?;
        self.spend_fifo_name(name);
        body.entry(&Entry { node, attr: convert::attr(&attributes), ..Entry::default() });
        Ok(Answer::Body)
    }

    /// Answers a lookup from what is kept here. `None`: that is not enough.
    pub(super) fn lookup_at_once(
        &self,
        h: &Header,
        name: &[u8],
        body: &mut Body,
    ) -> Option<Served> {
        let (parent, place) = self.directory(h.node).ok()?;
        let mut found = self.client.kept_name(parent, name)?;
        let count = |node: &mut Node| {
            node.uncached_lookups = (node.uncached_lookups + 1) % ASK_AGAIN_EVERY;
            node.uncached_lookups
        };
        let is_old = || self.client.remaining(found.name) < ASK_AGAIN_BELOW;
        if !found.in_kernel && is_old() && self.node(h.node, count) == Ok(0) {
            return None;
        }
        found.counted = found.attributes.is_some_and(|it| self.client.take_spare(it.inode));
        // The kernel may have forgotten the object meanwhile.
        let entry = self.entry(h, place.below(name), found)?;
        Some(self.looked_up(h, (parent, name), found, entry, body))
    }

    fn looked_up(
        &self,
        h: &Header,
        (parent, name): (InodeId, &[u8]),
        found: Found,
        mut entry: Entry,
        body: &mut Body,
    ) -> Served {
        self.note_name(parent, name, self.inode(entry.node).ok());
        if !entry.name_valid.is_zero() {
            self.note_kept_names(h.node, found.name);
        }
        // The node is entered and the name noted: later recalls reach the kernel.
        if self.client.name_changed(found.mark, parent, name) || self.is_proc(h.node, name) {
            entry.name_valid = Duration::ZERO;
        }
        if entry.node != 0 && self.client.is_pinned(parent, name) {
            entry.name_valid = self.client.remaining(Until::Always);
        }
        if entry.node == 0 && entry.name_valid.is_zero() {
            return Err(libc::ENOENT);
        }
        let _ = self.node(entry.node, |node| node.directory = Some(parent));
        body.entry(&entry);
        Ok(Answer::Body)
    }

    /// A directory and where it is.
    fn directory(&self, node: u64) -> Result<(InodeId, Place), i32> {
        let (inode, place) = self.node(node, |node| (node.inode, node.place))?;
        Ok((inode.ok_or(libc::ENOTDIR)?, place))
    }

    /// The entry for a lookup's answer; the kernel gets a reference. `None`: the object is not known
    /// here any more, and the server has counted no reference.
    fn entry(&self, h: &Header, place: Place, found: Found) -> Option<Entry> {
        let Some(attributes) = found.attributes else {
            let name_valid = self.name_valid(found.name, found.in_kernel);
            return Some(Entry { name_valid, ..Entry::default() });
        };
        if is_fifo(attributes.mode)
            && let Some(entry) = self.borrowed_entry(h, attributes.inode)
        {
            if found.counted {
                self.client.forget(&[(attributes.inode, 1)]);
            }
            return Some(entry);
        }
        let writers = self.wants_writers_end(h, &attributes);
        let node = if writers {
            self.nodes.lock().unwrap().enter_writers(attributes.inode, found.counted)?
        } else {
            self.nodes.lock().unwrap().enter(attributes.inode, place, found.counted)?
        };
        let special = is_special(attributes.mode);
        match attributes.mode & libc::S_IFMT {
            libc::S_IFIFO => self.hooks.fifo_seen(h.pid),
            libc::S_IFSOCK => self.hooks.socket_seen(h.pid),
            _ => {}
        }
        let name_valid =
            if special { Duration::ZERO } else { self.name_valid(found.name, found.in_kernel) };
        let (attr_valid, attr) =
            self.attr_shown(node, &attributes, (found.attributes_until, found.mark));
        Some(Entry { node, generation: 0, name_valid, attr_valid, attr })
    }

    /// How long the kernel may keep a name.
    fn name_valid(&self, until: Until, in_kernel: bool) -> Duration {
        if in_kernel { self.client.remaining(until) } else { Duration::ZERO }
    }

    /// The kernel is about to be told that it may keep a name of the directory.
    fn note_kept_names(&self, directory: u64, until: Until) {
        let _ = self.node(directory, |node| node.keeps_names = node.keeps_names.max(until));
    }

    /// MKNOD, MKDIR, SYMLINK, LINK.
    pub(super) fn make(
        &self,
        h: &Header,
        name: &[u8],
        body: &mut Body,
        operation: impl FnOnce(InodeId, Vec<u8>) -> Ask,
    ) -> Served {
        if name.len() > MAX_NAME {
            return Err(libc::ENAMETOOLONG);
        }
        let (parent, place) = self.directory(h.node)?;
        let operation = operation(parent, name.to_vec());
        let answer = self.client.perform(convert::credentials(h), operation)?;
        let Outcome::Entry(entry) = answer.outcome else { return Err(libc::EIO) };
        let mut made = self.made(&entry, place.below(name), answer.attributes)?;
        let kept = (answer.name, answer.in_kernel, answer.mark);
        made.name_valid = self.made_name_valid(h.node, (parent, name), &entry, kept);
        body.entry(&made);
        Ok(Answer::Body)
    }

    /// How long the kernel may keep the name of something just made in a directory. (It holds the
    /// directory's lock until it has taken the answer, so no recall can come in between.)
    pub(super) fn made_name_valid(
        &self,
        directory: u64,
        (parent, name): (InodeId, &[u8]),
        entry: &TreeEntry,
        (until, in_kernel, mark): (Until, bool, Mark),
    ) -> Duration {
        self.note_name(parent, name, entry.attributes.map(|it| it.inode));
        let special = entry.attributes.is_none_or(|attributes| is_special(attributes.mode));
        if special || !in_kernel || until == Until::Never {
            return Duration::ZERO;
        }
        self.note_kept_names(directory, until);
        if self.client.name_changed(mark, parent, name) {
            Duration::ZERO
        } else {
            self.client.remaining(until)
        }
    }

    /// The entry of something just made.
    pub(super) fn made(&self, entry: &TreeEntry, place: Place, until: Until) -> Result<Entry, i32> {
        let attributes = entry.attributes.ok_or(libc::EIO)?;
        let node =
            self.nodes.lock().unwrap().enter(attributes.inode, place, true).ok_or(libc::EIO)?;
        let attr_valid = self.changed_attr_valid(node, &attributes, until);
        Ok(Entry { node, attr_valid, attr: convert::attr(&attributes), ..Entry::default() })
    }

    pub(super) fn rename(
        &self,
        h: &Header,
        name: &[u8],
        new_parent: u64,
        new_name: &[u8],
        flags: u32,
    ) -> Served {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return Err(libc::EINVAL);
        }
        if new_name.len() > MAX_NAME {
            return Err(libc::ENAMETOOLONG);
        }
        // The kernel moves what it keeps of a name.
        let [from, to] = [h.node, new_parent].map(|id| self.node(id, |node| node.keeps_names));
        let longest = from?.max(to?);
        self.note_kept_names(h.node, longest);
        self.note_kept_names(new_parent, longest);
        let (from, to) = (self.inode(h.node)?, self.inode(new_parent)?);
        let mut moved = Vec::new();
        if self.hooks.is_spread() {
            moved.extend(self.directory_named(h, from, name).map(|it| (it, to, new_name)));
            if flags & libc::RENAME_EXCHANGE != 0 {
                moved.extend(self.directory_named(h, to, new_name).map(|it| (it, from, name)));
            }
        }
        let operation = Ask::Rename {
            parent: from,
            name: name.to_vec(),
            new_parent: to,
            new_name: new_name.to_vec(),
            flags,
        };
        let done = self.done(h, operation)?;
        self.note_rename((from, name), (to, new_name), flags);
        for (directory, parent, name) in moved {
            self.hooks.directory_moved(directory, parent, name);
        }
        Ok(done)
    }

    /// The directory that has a name; the kernel has just looked it up, so it is mostly known here.
    fn directory_named(&self, h: &Header, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        let found = self.client.lookup(convert::credentials(h), parent, name).ok()?;
        let attributes = found.attributes?;
        if found.counted {
            self.client.forget(&[(attributes.inode, 1)]);
        }
        (attributes.mode & libc::S_IFMT == libc::S_IFDIR).then_some(attributes.inode)
    }

    pub(super) fn open_dir(&self, h: &Header, flags: u32, body: &mut Body) -> Served {
        let inode = self.inode(h.node)?;
        let handle = self.client.open_directory(convert::credentials(h), inode, flags)?;
        self.note_open(handle.0, inode, flags | libc::O_DIRECTORY.cast_unsigned());
        body.open(handle.0, 0);
        Ok(Answer::Body)
    }

    /// Answers from a listing that is kept here; `None`: there is none. Who has begun with one reads it to its end.
    pub(super) fn read_kept_dir(
        &self,
        h: &Header,
        arguments: ReadArguments,
        plus: bool,
        body: &mut Body,
    ) -> Option<Answer> {
        let listing = if arguments.offset == 0 {
            self.listed.lock().unwrap().remove(&arguments.handle);
            let inode = self.inode(h.node).ok().filter(|_| !self.client.is_gone())?;
            let listing = self.client.cache().listings.get(self.client.now(), inode)?;
            self.listed.lock().unwrap().insert(arguments.handle, Arc::clone(&listing));
            self.client.note_listed(inode, 0, &listing);
            listing
        } else {
            Arc::clone(self.listed.lock().unwrap().get(&arguments.handle)?)
        };
        let nothing = plus.then(Entry::default);
        let read = listing.partition_point(|entry| entry.cookie <= arguments.offset);
        for entry in listing.iter().skip(read) {
            let numbers = (entry.inode, entry.cookie, entry.kind);
            if !body.dirent(arguments.size as usize, nothing.as_ref(), numbers, &entry.name) {
                break;
            }
        }
        Some(Answer::Body)
    }

    pub(super) fn read_dir(
        &self,
        h: &Header,
        arguments: ReadArguments,
        plus: bool,
        body: &mut Body,
    ) -> Served {
        let (inode, place) = self.directory(h.node)?;
        if place == Place::Usr
            && arguments.offset == 0
            && self.client.list_image_directory(convert::credentials(h), inode).is_some()
            && let Some(answer) = self.read_kept_dir(h, arguments, plus, body)
        {
            return Ok(answer);
        }
        let limit = arguments.size as usize;
        // The kernel asks for attributes at the beginning of each listing, whether it has them or not.
        let begins = plus && arguments.offset == 0;
        let listed = if begins { self.node(h.node, |node| node.listed)? } else { Until::Never };
        let known = !self.client.remaining(listed).is_zero();
        // Not the first listing, so that a second one can still bring all attributes at once (`ls`, then `ls -l`); and
        // not where a successor of this process would have to go on in the middle of it.
        let is_kept = known && self.lasting.is_none();
        if arguments.offset == 0 {
            let (now, mut cache) = (self.client.now(), self.client.cache());
            // Names can have a shorter lease: where a folder of the host is copied on write, the attributes are the copy's.
            let longest = listed.min(Until::At(now + LONGEST));
            match cache.attributes(now, inode).filter(|_| is_kept) {
                Some((_, until)) => {
                    cache.listings.begin(inode, arguments.handle, until.min(longest));
                }
                None => cache.listings.end(inode),
            }
        }
        let record = if plus { PLUS_RECORD } else { PLAIN_RECORD };
        // Older kernels ask for two dozen names at a time.
        let least = if self.client.is_remote() && arguments.offset == 0 { PAGE } else { 0 };
        let ask = |plus| {
            let operation = Ask::ReadDirectory {
                inode,
                handle: Handle(arguments.handle),
                cookie: arguments.offset,
                bytes: least.max((arguments.size / record).max(1) * PLAIN_RECORD),
                plus,
            };
            match self.client.perform(convert::credentials(h), operation)? {
                ClientAnswer { outcome: Outcome::Directory(entries), mark, .. } => {
                    Ok((entries, mark))
                }
                _ => Err(libc::EIO),
            }
        };
        let sent = self.client.now();
        let may_have_all = begins && !known && self.client.cache().names_in(inode) >= LOOKED_UP;
        let (mut entries, mut mark) = ask(plus && !known && !may_have_all)?;
        let has_most = may_have_all.then(|| self.most_kept_until(inode, &entries)).flatten();
        if may_have_all && has_most.is_none() {
            (entries, mark) = ask(true)?;
        }
        self.client.cache().listings.add(inode, arguments.handle, arguments.offset, &entries);
        let entries = Arc::new(entries);
        self.client.note_listed(inode, arguments.offset, &entries);
        if arguments.offset == 0
            && self.lasting.is_none()
            && entries.last().is_some_and(|it| it.last)
        {
            self.listed.lock().unwrap().insert(arguments.handle, Arc::clone(&entries));
        }
        let kept = entries.iter().filter_map(|it| it.entry).filter(|it| it.in_kernel);
        let longest = kept.map(|it| Until::from_lease(it.name_lease, sent)).max();
        if let Some(longest) = longest {
            self.note_kept_names(h.node, longest);
        }
        if begins && !known {
            let names = entries.iter().filter_map(|it| it.entry);
            let least = names.map(|it| Until::from_lease(it.name_lease, sent)).min();
            self.node(h.node, |node| node.listed = has_most.or(least).unwrap_or(Until::Never))?;
        }
        for (index, entry) in entries.iter().enumerate() {
            if !body.has_room_for_dirent(limit, plus, &entry.name) {
                self.client.spare(entries[index..].iter().filter_map(|it| it.entry));
                break;
            }
            let mut what = plus.then(|| self.plus_entry((inode, place), entry, sent, mark));
            if let Some(what) = what.as_mut().filter(|_| self.is_proc(h.node, &entry.name)) {
                what.name_valid = Duration::ZERO;
            }
            let numbers = (entry.inode, entry.cookie, entry.kind);
            let _ = body.dirent(limit, what.as_ref(), numbers, &entry.name);
        }
        Ok(Answer::Body)
    }

    /// If most of these names are kept here, with their attributes: until when.
    fn most_kept_until(&self, directory: InodeId, entries: &[DirectoryEntry]) -> Option<Until> {
        let kept = entries.iter().filter_map(|it| self.client.kept_name(directory, &it.name));
        let kept: Vec<Until> = kept.map(|it| it.name).collect();
        (kept.len() * 2 > entries.len()).then(|| kept.into_iter().min())?
    }

    fn plus_entry(
        &self,
        (directory, place): (InodeId, Place),
        listed: &DirectoryEntry,
        sent: u64,
        mark: Mark,
    ) -> Entry {
        // The kernel makes nothing of an entry without a node, and `.` and `..` must have none.
        let Some((entry, attributes)) =
            listed.entry.and_then(|entry| Some((entry, entry.attributes?)))
        else {
            return Entry::default();
        };
        if matches!(listed.name.as_slice(), b"." | b"..") {
            self.client.forget(&[(attributes.inode, 1)]);
            return Entry::default();
        }
        let place = place.below(&listed.name);
        let Some(node) = self.nodes.lock().unwrap().enter(attributes.inode, place, true) else {
            return Entry::default();
        };
        let _ = self.node(node, |node| node.directory = Some(directory));
        self.note_name(directory, &listed.name, Some(attributes.inode));
        let until = Until::from_lease(entry.attributes_lease, sent);
        let (attr_valid, attr) = self.attr_shown(node, &attributes, (until, mark));
        // The kernel holds the directory's lock until it has taken the listing.
        let changed = self.client.name_changed(mark, directory, &listed.name)
            || self.client.attributes_changed(mark, attributes.inode);
        let name_valid = if self.client.is_pinned(directory, &listed.name) {
            self.client.remaining(Until::Always)
        } else if is_special(attributes.mode) || changed {
            Duration::ZERO
        } else {
            self.name_valid(Until::from_lease(entry.name_lease, sent), entry.in_kernel)
        };
        Entry { node, attr_valid, name_valid, attr, ..Entry::default() }
    }
}
