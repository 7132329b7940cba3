//! What is known of leased directories, and which operations that answers. Pure: time is given, in microseconds.

use crate::client::OWN;
use crate::predict::{apply, is_plain, is_predictable};
use dvs_fs::batch::{LEASE_NUMBERS, Leased, MAX_LEASES, MAX_STEPS, Step, handle_of, is_chosen};
use dvs_fs::core::PRIVATE_LEASE;
use dvs_fs::messages::{
    Attributes, Credentials, Entry, InodeId, Lease, Operation, Outcome, Reply, Time,
};
use dvs_fs::tree::check_name;
use std::collections::{BTreeMap, HashMap};

/// So many steps, or bytes of them, are committed before another one is taken.
pub(super) const FULL_STEPS: usize = MAX_STEPS / 2;
pub(super) const FULL_BYTES: usize = 512 << 10;
/// Bytes of a step without its data, at most.
const STEP_BYTES: usize = 600;
/// Most files that were made under leases and are open.
pub(super) const MAX_OPEN: usize = 256;
/// Longest file that is written by steps, so that little is held back where a disk becomes full.
const MAX_SIZE: u64 = 1 << 20;
/// Most names in leased directories.
pub(super) const MAX_NAMES: usize = 65_536;

/// For what is made here: the server holds the name for as long from a later moment on, and attributes of directories
/// are dropped when they are committed.
const KEPT: Lease = Lease { milliseconds: PRIVATE_LEASE, epoch: 0 };

/// A directory of the server's, with all that is made below it.
#[derive(Debug)]
struct Subtree {
    /// The numbers that are left.
    numbers: std::ops::Range<u64>,
    used: u64,
}

#[derive(Debug)]
struct Directory {
    /// The directory that was leased.
    subtree: InodeId,
    attributes: Attributes,
    /// All names that may exist; each with its file, if that was made here and has no other name.
    names: HashMap<Vec<u8>, Option<InodeId>>,
}

/// A file that was made here and is open.
#[derive(Debug)]
struct File {
    subtree: InodeId,
    attributes: Attributes,
    /// It is as it was made.
    untouched: bool,
}

/// What becomes of an operation.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// It was answered here.
    Here(Box<Reply>),
    /// Commit, and ask again.
    Full,
    /// The server is asked, when all is committed.
    Behind,
    /// The server is asked.
    Free,
}

/// The leased directories of a client.
#[derive(Debug, Default)]
pub(super) struct Table {
    subtrees: BTreeMap<InodeId, Subtree>,
    directories: HashMap<InodeId, Directory>,
    files: HashMap<InodeId, File>,
    names: usize,
    queue: Vec<Step>,
    /// When the steps of the queue have modified objects; the server would take the time of the commit.
    stamps: BTreeMap<InodeId, Time>,
    /// A time of the server's, and when it was asked for.
    clock: (Time, u64),
    /// The last time that was given.
    last: Time,
    bytes: usize,
    /// Steps that were taken, sent, and done by the server; also those that were left out.
    taken: u64,
    sent: u64,
    committed: u64,
    /// Objects of which the server does not know everything yet, each with the last step that changes it.
    pending: HashMap<InodeId, u64>,
}

impl Table {
    pub(super) fn is_leased(&self, directory: InodeId) -> bool {
        self.directories.contains_key(&directory)
    }

    pub(super) fn has_leases(&self) -> bool {
        !self.subtrees.is_empty()
    }

    /// Whether the server has done all steps.
    pub(super) fn is_committed(&self) -> bool {
        self.committed == self.taken
    }

    /// Before another directory is asked for: the least used one is returned, if there may be no more.
    pub(super) fn make_room(&mut self) {
        let least = self.subtrees.iter().min_by_key(|(_, it)| it.used).map(|(it, _)| *it);
        if let Some(directory) = least.filter(|_| self.subtrees.len() >= MAX_LEASES) {
            self.give_back(directory);
        }
    }

    /// A directory that was asked for at `now`.
    pub(super) fn add(&mut self, now: u64, leased: Leased) {
        let Leased { attributes, names, first_number, now: time } = leased;
        let numbers = first_number..first_number.saturating_add(LEASE_NUMBERS);
        let subtree = attributes.inode;
        self.subtrees.insert(subtree, Subtree { numbers, used: now });
        self.clock = (time, now);
        let names: HashMap<_, _> = names.into_iter().map(|name| (name, None)).collect();
        self.names += names.len();
        self.directories.insert(subtree, Directory { subtree, attributes, names });
    }

    /// Nothing more is answered below a directory.
    pub(super) fn end(&mut self, subtree: InodeId) -> bool {
        let was = self.subtrees.remove(&subtree).is_some();
        if was {
            self.directories.retain(|_, directory| directory.subtree != subtree);
            self.files.retain(|_, file| file.subtree != subtree);
            self.names = self.directories.values().map(|it| it.names.len()).sum();
        }
        was
    }

    /// As [`Table::end`], where the server has not asked for it.
    pub(super) fn give_back(&mut self, subtree: InodeId) {
        if self.end(subtree) {
            self.take_stamps();
            self.take(OWN, None, Operation::ReturnDirectory { inode: subtree });
        }
    }

    /// Gives back what was not used since then.
    pub(super) fn give_back_unused(&mut self, since: u64) {
        let unused = self.subtrees.iter().filter(|(_, it)| it.used <= since).map(|(it, _)| *it);
        for subtree in unused.collect::<Vec<_>>() {
            self.give_back(subtree);
        }
    }

    /// The kernel has forgotten a file. Whether the server will never hear of it: see [`super::transient`].
    pub(super) fn leave_out(&mut self, file: InodeId) -> bool {
        let is_left_out =
            self.pending.contains_key(&file) && super::transient::leave_out(&mut self.queue, file);
        if is_left_out {
            self.pending.remove(&file);
            self.stamps.remove(&file);
            self.bytes = self.queue.iter().map(|step| bytes_of(&step.operation)).sum();
        }
        is_left_out
    }

    /// The steps that are to be sent now; [`Table::done`] follows.
    pub(super) fn steps(&mut self) -> Vec<Step> {
        self.take_stamps();
        (self.bytes, self.sent) = (0, self.taken);
        std::mem::take(&mut self.queue)
    }

    /// Before the queue goes, or the right to change its objects ends.
    fn take_stamps(&mut self) {
        for (inode, time) in std::mem::take(&mut self.stamps) {
            self.take(OWN, None, Operation::Backdate { inode, time });
        }
    }

    /// The server's time, at most a round trip ahead; another one for each change, by which programs tell that there was one.
    fn time(&mut self, now: u64) -> Time {
        let since = now.saturating_sub(self.clock.1).saturating_mul(1000);
        self.last = later(self.clock.0, since).max(later(self.last, 1));
        self.last
    }

    pub(super) fn done(&mut self) {
        self.committed = self.sent;
        self.pending.retain(|_, step| *step > self.committed);
    }

    fn take(&mut self, credentials: Credentials, number: Option<u64>, operation: Operation) {
        self.bytes += bytes_of(&operation);
        self.taken += 1;
        let made = number.map(|number| InodeId { number, generation: 0 });
        for inode in operation.objects().into_iter().chain([made]).flatten() {
            self.pending.insert(inode, self.taken);
        }
        self.queue.push(Step { credentials, number, operation });
    }

    /// Answers an operation, or says how it goes to the server.
    pub(super) fn way(&mut self, now: u64, credentials: Credentials, operation: &Operation) -> Way {
        if let Some(outcome) = self.look(operation) {
            return Way::Here(Box::new(Reply::new(0, Ok(outcome))));
        }
        if self.queue.len() + self.stamps.len() >= FULL_STEPS || self.bytes >= FULL_BYTES {
            return Way::Full;
        }
        if self.replaces_by_uncommitted(operation) {
            return Way::Full;
        }
        if let Some(reply) = self.change(now, credentials, operation) {
            return Way::Here(Box::new(reply));
        }
        self.leave_to_server(now, operation);
        if self.is_committed() || self.is_apart(operation) { Way::Free } else { Way::Behind }
    }

    /// Whether a file is to take another one's place before the server has its content, which it may yet refuse.
    fn replaces_by_uncommitted(&self, operation: &Operation) -> bool {
        let Operation::Rename { parent, name, new_parent, new_name, .. } = operation else {
            return false;
        };
        let means = |directory, name| self.directories.get(directory)?.names.get(name).copied();
        means(new_parent, new_name).is_some()
            && means(parent, name).flatten().is_some_and(|it| self.pending.contains_key(&it))
    }

    /// Answers what changes nothing.
    fn look(&self, operation: &Operation) -> Option<Outcome> {
        match operation {
            Operation::Lookup { parent, name } => {
                let absent = !self.directories.get(parent)?.names.contains_key(name);
                (absent && check_name(name).is_ok()).then(|| Outcome::Entry(entry(None)))
            }
            // The kernel asks for these by itself, to check permissions.
            Operation::GetAttributes { inode } if self.pending.contains_key(inode) => {
                if let Some(directory) = self.directories.get(inode) {
                    return Some(Outcome::Attributes(directory.attributes, KEPT));
                }
                let file = self.files.get(inode).filter(|file| file.untouched)?;
                Some(Outcome::Attributes(file.attributes, Lease::NONE))
            }
            _ => None,
        }
    }

    /// Whether an operation neither sees anything of the steps nor lets others conclude that they are done.
    fn is_apart(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Open { inode, flags } => {
                crate::deferred::only_reads(*flags) && !self.pending.contains_key(inode)
            }
            Operation::GetAttributes { inode }
            | Operation::Read { inode, .. }
            | Operation::ReadLink { inode }
            | Operation::Release { inode, owner: None, .. } => !self.pending.contains_key(inode),
            _ => false,
        }
    }

    /// Takes a change as a step, if it is sure to succeed.
    fn change(
        &mut self,
        now: u64,
        credentials: Credentials,
        operation: &Operation,
    ) -> Option<Reply> {
        let outcome = match operation {
            Operation::Create { parent, name, mode, flags } => {
                let flags = *flags as i32;
                let special = libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT;
                let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
                if !writes || flags & special != 0 || self.files.len() >= MAX_OPEN {
                    return None;
                }
                let mode = libc::S_IFREG | mode & 0o7777;
                let (attributes, subtree) = self.make(now, credentials, (*parent, name), mode)?;
                let flags = (flags | libc::O_EXCL).cast_unsigned();
                let create = Operation::Create { parent: *parent, name: name.clone(), mode, flags };
                let inode = attributes.inode;
                self.take(credentials, Some(inode.number), create);
                self.files.insert(inode, File { subtree, attributes, untouched: true });
                self.stamps.insert(inode, attributes.modified);
                let (entry, handle) = (entry(Some(attributes)), handle_of(inode.number));
                Outcome::Created { entry, handle, content: Lease::NONE, new: true, delegated: true }
            }
            Operation::MakeDirectory { parent, name, mode } => {
                let mode = libc::S_IFDIR | mode & 0o7777;
                let (attributes, subtree) = self.make(now, credentials, (*parent, name), mode)?;
                self.take(credentials, Some(attributes.inode.number), operation.clone());
                self.stamps.insert(attributes.inode, attributes.modified);
                let names = HashMap::new();
                self.directories.insert(attributes.inode, Directory { subtree, attributes, names });
                Outcome::Entry(Entry { attributes_lease: KEPT, ..entry(Some(attributes)) })
            }
            _ => {
                let outcome = self.change_known(now, operation)?;
                self.take(credentials, None, operation.clone());
                outcome
            }
        };
        let made = matches!(outcome, Outcome::Created { .. } | Outcome::Entry(_));
        let mut reply = Reply::new(0, Ok(outcome));
        if !matches!(operation, Operation::SetAttributes { .. }) {
            let changed = operation.objects().into_iter().flatten();
            // A new object is not older than its name.
            let time = if made { self.last } else { self.time(now) };
            for attributes in
                changed.filter_map(|it| self.touch((now, time), it)).collect::<Vec<_>>()
            {
                self.stamps.insert(attributes.inode, time);
                reply.directories.push((attributes, KEPT));
            }
        }
        Some(reply)
    }

    /// What comes of a change that makes no object.
    fn change_known(&mut self, now: u64, operation: &Operation) -> Option<Outcome> {
        match operation {
            Operation::WriteBack { inode, ranges, changes, age, .. } => {
                let ends = ranges.iter().map(|(offset, length)| offset + u64::from(*length));
                let size = ends.fold(self.files.get(inode)?.attributes.size, u64::max);
                (size <= MAX_SIZE).then_some(())?;
                let since = now.saturating_sub(self.clock.1).saturating_sub((*age).into());
                let written = later(self.clock.0, since.saturating_mul(1000));
                let file = self.files.get_mut(inode)?;
                (file.attributes.size, file.untouched) = (size, false);
                if !ranges.is_empty() {
                    self.stamps.insert(*inode, written.max(file.attributes.changed));
                }
                if changes.modified.is_some() {
                    self.stamps.remove(inode);
                }
                apply(changes, &mut file.attributes);
                return Some(Outcome::Attributes(file.attributes, Lease::NONE));
            }
            Operation::SetAttributes { inode, handle: None, changes } => {
                is_predictable(changes, &self.directories.get(inode)?.attributes).then_some(())?;
                if changes.modified.is_some() {
                    self.stamps.remove(inode);
                }
                let changed = self.time(now);
                let attributes = &mut self.directories.get_mut(inode)?.attributes;
                apply(changes, attributes);
                attributes.changed = changed;
                return Some(Outcome::Attributes(*attributes, KEPT));
            }
            Operation::Release { inode, handle, owner: None } if is_chosen(*handle, *inode) => {
                self.files.remove(inode)?;
            }
            Operation::Unlink { parent, name } => {
                let names = &mut self.directories.get_mut(parent)?.names;
                let inode = (*names.get(name)?)?;
                names.remove(name);
                self.names -= 1;
                self.lose_name(inode);
            }
            Operation::Rename { parent, name, new_parent, new_name, flags: 0 } => {
                let (from, to) = (self.directories.get(parent)?, self.directories.get(new_parent)?);
                let moved = (*from.names.get(name)?)?;
                let target = to.names.get(new_name).copied();
                let simple = target.is_none_or(|it| it.is_some_and(|it| it != moved));
                (simple && from.subtree == to.subtree && check_name(new_name).is_ok())
                    .then_some(())?;
                self.directories.get_mut(parent)?.names.remove(name);
                self.directories.get_mut(new_parent)?.names.insert(new_name.clone(), Some(moved));
                self.pending.insert(moved, self.taken + 1);
                if let Some(replaced) = target.flatten() {
                    self.names -= 1;
                    self.lose_name(replaced);
                }
            }
            // It must not overtake the step that makes its object.
            Operation::Forget { .. } if !self.is_committed() => self.take_stamps(),
            _ => return None,
        }
        Some(Outcome::Done)
    }

    /// By the next step.
    fn lose_name(&mut self, inode: InodeId) {
        self.pending.insert(inode, self.taken + 1);
        self.stamps.remove(&inode);
        if let Some(file) = self.files.get_mut(&inode) {
            file.attributes.links = 0;
        }
    }

    /// Enters a new name. The attributes of its object, and its subtree.
    fn make(
        &mut self,
        now: u64,
        credentials: Credentials,
        (parent, name): (InodeId, &[u8]),
        mode: u32,
    ) -> Option<(Attributes, InodeId)> {
        let time = self.time(now);
        let directory = self.directories.get_mut(&parent)?;
        if directory.names.contains_key(name) || check_name(name).is_err() || !is_plain(mode) {
            return None;
        }
        let id = directory.subtree;
        let subtree = self.subtrees.get_mut(&id)?;
        let Some(number) = subtree.numbers.next().filter(|_| self.names < MAX_NAMES) else {
            self.give_back(id);
            return None;
        };
        let inode = InodeId { number, generation: 0 };
        let is_directory = mode & libc::S_IFMT == libc::S_IFDIR;
        directory.names.insert(name.to_vec(), (!is_directory).then_some(inode));
        self.names += 1;
        // 1 says that subdirectories are not counted.
        directory.attributes.links += u32::from(is_directory && directory.attributes.links > 1);
        let attributes = Attributes {
            inode,
            mode: mode & !(credentials.umask & 0o777),
            links: 1 + u32::from(is_directory),
            uid: credentials.uid,
            gid: credentials.gid,
            rdev: 0,
            size: 0,
            blocks: 0,
            accessed: time,
            modified: time,
            changed: time,
            acls: 0,
        };
        Some((attributes, id))
    }

    /// Names of this are changed, if it is a leased directory.
    fn touch(&mut self, (now, time): (u64, Time), inode: InodeId) -> Option<Attributes> {
        let directory = self.directories.get_mut(&inode)?;
        self.subtrees.get_mut(&directory.subtree)?.used = now;
        (directory.attributes.modified, directory.attributes.changed) = (time, time);
        Some(directory.attributes)
    }

    /// The server does an operation: what it could make untrue is no longer relied on. Called before it is sent, and
    /// again after its answer, since a directory may have been leased meanwhile.
    pub(super) fn leave_to_server(&mut self, now: u64, operation: &Operation) {
        let objects = operation.objects().into_iter().flatten();
        match operation {
            Operation::Create { parent, name, .. }
            | Operation::MakeNode { parent, name, .. }
            | Operation::MakeSymbolicLink { parent, name, .. }
            | Operation::Unlink { parent, name }
                if self.names < MAX_NAMES =>
            {
                let time = self.time(now);
                self.touch((now, time), *parent);
                if let Some(directory) = self.directories.get_mut(parent) {
                    self.names += usize::from(directory.names.insert(name.clone(), None).is_none());
                }
            }
            Operation::Link { inode, parent, .. } => {
                let is_made =
                    |it: &Subtree| it.numbers.end.wrapping_sub(inode.number) <= LEASE_NUMBERS;
                let made = self.subtrees.iter().find(|(_, it)| is_made(it)).map(|(it, _)| *it);
                made.into_iter().for_each(|subtree| self.give_back(subtree));
                self.give_back_around(*parent);
            }
            Operation::Create { .. }
            | Operation::MakeNode { .. }
            | Operation::MakeSymbolicLink { .. }
            | Operation::MakeDirectory { .. }
            | Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::Rename { .. }
            | Operation::SetAttributes { .. }
            | Operation::SetXattr { .. } => {
                objects.clone().for_each(|inode| self.give_back_around(inode));
            }
            _ => {}
        }
        // Where only its attributes are asked for, these stay true.
        if !matches!(operation, Operation::GetAttributes { .. }) {
            objects.for_each(|inode| _ = self.files.remove(&inode));
        }
        if let Operation::SetLock { inode, .. } = operation {
            self.files.remove(inode);
        }
    }

    /// The server has removed a name.
    pub(super) fn removed(&mut self, parent: InodeId, name: &[u8]) {
        let names = self.directories.get_mut(&parent).map(|directory| &mut directory.names);
        self.names -= usize::from(names.is_some_and(|names| names.remove(name).is_some()));
    }

    fn give_back_around(&mut self, directory: InodeId) {
        if let Some(subtree) = self.directories.get(&directory).map(|it| it.subtree) {
            self.give_back(subtree);
        }
    }
}

/// Bytes of a step, at most.
fn bytes_of(operation: &Operation) -> usize {
    STEP_BYTES
        + match operation {
            Operation::WriteBack { data, ranges, .. } => data.len() + size_of_val(&ranges[..]),
            Operation::Forget { inodes } => size_of_val(&inodes[..]),
            _ => 0,
        }
}

fn later(time: Time, nanoseconds: u64) -> Time {
    const SECOND: u64 = 1_000_000_000;
    let sum = nanoseconds.saturating_add(time.nanoseconds.into());
    Time {
        seconds: time.seconds.saturating_add_unsigned(sum / SECOND),
        nanoseconds: u32::try_from(sum % SECOND).unwrap_or(0),
    }
}

/// The kernel does not keep an absent name: the server would not know of that.
fn entry(attributes: Option<Attributes>) -> Entry {
    let name_lease = if attributes.is_some() { KEPT } else { Lease::NONE };
    Entry { attributes, name_lease, in_kernel: true, attributes_lease: Lease::NONE }
}
