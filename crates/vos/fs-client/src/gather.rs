//! Writes and attributes that are held back for a moment.
//!
//! A file that this client has just made, or has asked for, is delegated to it (`dvs_fs::core`): nobody else sees it before
//! the server has asked here. So small writes, and the owner, mode and times that programs like `tar` and
//! `cp` set afterwards, are answered at once, gathered, and written back together:
//!
//! - when a descriptor of the file is closed, whose `close` then [tells of errors](crate::losses), as `fsync` does;
//! - before anything else is asked about the file, here or (by a recall) anywhere;
//! - when there is as much as [`MAX_GATHERED`], or after [`LONGEST`] (for a large file, [`LARGE_FILE_DELAY`]); in the
//!   latter case the program writes on meanwhile.
//!
//! A compiler's driver makes an empty file and closes it, for the next pass to open and fill. So the server's
//! open file of one that is closed while it is new and empty is kept for a moment, and whoever opens it for
//! writing here gets that, without a message.
//!
//! What could fail by itself is never held back: other owners, special modes, lengths. Where room is
//! short the server delegates nothing, so that a full disk is told to who writes.
//!
//! An assembler or linker also reads what it has written, between one piece and the next. As long as the file
//! is small and new, its content is known here and such a read is answered from that.

use crate::cache::{Mark, Until};
use crate::client::{Answer, Client};
use crate::held::Held;
use crate::losses::Writers;
use crate::predict::{apply, is_plain, is_predictable};
use dvs_fs::messages::{
    AttributeChanges, Attributes, Credentials, Entry, Handle, InodeId, Lease, Operation, Outcome,
};
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

/// Most bytes that are held back of one file.
const MAX_GATHERED: usize = 256 << 10;
/// Longest file whose content is known here.
const MAX_KNOWN: usize = 256 << 10;
/// Longest write that is held back; larger ones gain nothing.
pub(crate) const MAX_PIECE: usize = 64 << 10;
/// Last offset of one. Some file systems have no longer files, and only they know it.
const MAX_OFFSET: u64 = 1 << 30;
/// Most places of one file to which something held back belongs.
const MAX_RANGES: usize = 64;
/// How long something is held back.
const LONGEST: Duration = Duration::from_millis(10);
/// How long writes are held back once a file has [`LARGE_FILE`] bytes, as a compiler's output soon has.
const LARGE_FILE_DELAY: Duration = Duration::from_millis(100);
const LARGE_FILE: u64 = 32 << 10;
/// Most empty files that are kept open.
const MAX_KEPT: usize = 16;
/// How often it is looked for files that nobody opened again.
const LOOK_FOR_KEPT: Duration = Duration::from_millis(250);
/// The thread's stack.
const STACK: usize = 256 << 10;

/// What is held back of one file.
#[derive(Debug)]
struct State {
    credentials: Credentials,
    /// As programs here see them.
    attributes: Attributes,
    data: Vec<u8>,
    /// Offset and length of each piece of `data`.
    ranges: Vec<(u64, u32)>,
    /// The whole content, held back or not; `None`: it has become too long.
    known: Option<Vec<u8>>,
    made: Instant,
    changes: AttributeChanges,
    /// How much of it is in the journal.
    kept: u32,
    /// When the first of it came, and the last write.
    since: Option<Instant>,
    wrote: Option<Instant>,
    /// No program has it open, and only the server does.
    closed: bool,
    writers: Writers,
    /// A closing has told of an error.
    is_told: bool,
    /// Given back: everything goes to the server.
    over: bool,
}

/// A delegated file.
#[derive(Debug)]
struct File {
    inode: InodeId,
    handle: Handle,
    /// `O_ACCMODE` bits of that.
    access: u32,
    /// It was created with `O_APPEND`, which the server delegates only where the host cannot append too.
    appends: bool,
    /// The directory and name under which it was made; of one that was asked for they are not known.
    place: Option<(InodeId, Vec<u8>)>,
    state: Mutex<State>,
    /// Locked, after `state`, while a write-back is under way that nobody waits for; then its result, until it is taken.
    behind: Mutex<Option<Result<Answer, i32>>>,
}

#[derive(Debug, Default)]
struct Work {
    recalls: VecDeque<(u64, Vec<InodeId>)>,
    /// There is a thread.
    started: bool,
    /// It looks by itself; else it must be woken.
    looks: bool,
    ended: bool,
}

/// The delegated files of a client.
#[derive(Debug, Default)]
pub(crate) struct Gathering {
    files: Mutex<HashMap<InodeId, Arc<File>>>,
    /// How many, to be asked without the lock.
    count: AtomicUsize,
    /// How many that no program has open.
    kept: AtomicUsize,
    work: Mutex<Work>,
    changed: Condvar,
}

impl Gathering {
    fn all(&self) -> MutexGuard<'_, HashMap<InodeId, Arc<File>>> {
        self.files.lock().unwrap()
    }

    fn get(&self, inode: InodeId) -> Option<Arc<File>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        self.all().get(&inode).cloned()
    }

    fn those(&self, wanted: impl Fn(&File) -> bool) -> Vec<Arc<File>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        self.all().values().filter(|file| wanted(file)).cloned().collect()
    }

    fn remove(&self, inode: InodeId) {
        let mut files = self.all();
        files.remove(&inode);
        self.count.store(files.len(), Ordering::Relaxed);
    }

    /// The client is gone: the thread ends.
    pub(crate) fn end(&self) {
        self.work.lock().unwrap().ended = true;
        self.changed.notify_all();
    }
}

/// What becomes of an operation on a delegated file.
enum Way {
    /// It was answered here.
    Here(Box<Answer>),
    /// The server is asked, which now has all there was.
    On,
}

impl Client {
    /// Takes the file that an answer delegates to this client, if it does. `mark`: when that was asked for.
    pub(crate) fn gather(
        &self,
        credentials: Credentials,
        operation: &Operation,
        outcome: &Outcome,
        mark: Mark,
    ) {
        let (place, flags, &handle, &attributes) = match (operation, outcome) {
            (
                Operation::Create { parent, name, flags, .. },
                Outcome::Created {
                    entry: Entry { attributes: Some(new), .. },
                    handle,
                    delegated: true,
                    ..
                },
            ) => (Some((*parent, name.clone())), flags, handle, new),
            (Operation::Delegate { handle, .. }, Outcome::Attributes(attributes, _)) => {
                (None, &libc::O_WRONLY.cast_unsigned(), handle, attributes)
            }
            _ => return,
        };
        if !self.start_gathering() {
            return;
        }
        let state = Mutex::new(State {
            credentials,
            attributes,
            data: Vec::new(),
            ranges: Vec::new(),
            known: place.is_some().then(Vec::new),
            made: Instant::now(),
            changes: AttributeChanges::default(),
            kept: 0,
            since: None,
            wrote: None,
            closed: false,
            writers: Writers::One(handle),
            is_told: false,
            over: false,
        });
        let (inode, access) = (attributes.inode, flags & libc::O_ACCMODE.cast_unsigned());
        let (appends, behind) = (flags & libc::O_APPEND.cast_unsigned() != 0, Mutex::default());
        let file = Arc::new(File { inode, handle, access, appends, place, state, behind });
        let mut files = self.gathering.all();
        // A recall that comes after this look finds it.
        let cache = self.cache();
        if !cache.delegation_is_over(mark, inode) {
            files.insert(inode, file);
            self.gathering.count.store(files.len(), Ordering::Relaxed);
        }
    }

    /// Asks for a file that is written in many small pieces, which are at this offset now. The caller sees to it that
    /// nothing else is done through this open file meanwhile.
    pub(crate) fn ask_to_gather(
        &self,
        credentials: Credentials,
        (inode, handle): (InodeId, Handle),
        offset: u64,
    ) {
        // An earlier delegation is replaced, so it must have nothing left to tell.
        let is_over = |file: Arc<File>| file.handle == handle && file.state.lock().unwrap().over;
        if self.is_remote()
            && offset < MAX_OFFSET
            && self.gathering.get(inode).is_none_or(is_over)
            && self.losses().at_close(inode).is_ok()
        {
            // If it is refused, the pieces go on one by one.
            let _ = self.perform(credentials, Operation::Delegate { inode, handle });
        }
    }

    /// Answers an operation from what is held back, or writes back what it must not miss.
    ///
    /// # Errors
    /// errno, positive, of what its caller wrote before.
    pub(crate) fn gathered(&self, operation: &Operation) -> Result<Option<Answer>, i32> {
        if let Operation::Fsync { inode, handle, .. } = operation {
            return self.sync_gathered(*inode, Some(*handle)).map(|()| None);
        }
        if self.gathering.count.load(Ordering::Relaxed) == 0 {
            return Ok(None);
        }
        match operation {
            Operation::Lookup { parent, name } => {
                for file in self.gathered_at(*parent, name) {
                    self.write_back_of(&file, false);
                }
            }
            Operation::ReadDirectory { inode, plus: true, .. } => {
                for file in
                    self.gathering.those(|it| it.place.as_ref().is_none_or(|it| it.0 == *inode))
                {
                    self.write_back_of(&file, false);
                }
            }
            // The place is not known then, and what was written must be there under the new name.
            Operation::Unlink { parent, name } => self.leave_place(*parent, name),
            Operation::Rename { parent, name, new_parent, new_name, .. } => {
                self.leave_place(*parent, name);
                self.leave_place(*new_parent, new_name);
            }
            Operation::WriteBack { .. } => {}
            operation => {
                for inode in operation.objects().into_iter().flatten() {
                    let Some(file) = self.gathering.get(inode) else { continue };
                    if let Way::Here(answer) = self.on_file(&file, operation)? {
                        return Ok(Some(*answer));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Somebody else may have moved a delegated file. If it is found at its new place, what is held back follows now, and
    /// makes the attributes of that answer stale.
    pub(crate) fn found(&self, outcome: &Outcome) {
        let write_back = |entry: &Entry| {
            if let Some(file) = entry.attributes.and_then(|it| self.gathering.get(it.inode)) {
                self.write_back_of(&file, false);
            }
        };
        match outcome {
            Outcome::Entry(entry) => write_back(entry),
            Outcome::Directory(all) => all.iter().flat_map(|it| &it.entry).for_each(write_back),
            _ => {}
        }
    }

    /// The attributes of a file that is delegated to this client, as programs here see them.
    pub(crate) fn delegated(&self, inode: InodeId) -> Option<Attributes> {
        let file = self.gathering.get(inode)?;
        let state = file.state.lock().unwrap();
        (!state.over).then_some(state.attributes)
    }

    /// Whether a file is delegated to this client, or was and is still open.
    pub(crate) fn is_gathered(&self, inode: InodeId) -> bool {
        self.gathering.get(inode).is_some()
    }

    /// The delegated files that a name may mean.
    fn gathered_at(&self, parent: InodeId, name: &[u8]) -> Vec<Arc<File>> {
        let known = self.cache().last_known(parent, name);
        self.gathering.those(|file| match &file.place {
            Some(place) => place.0 == parent && place.1 == name,
            None => known.is_none_or(|known| known == Some(file.inode)),
        })
    }

    fn leave_place(&self, parent: InodeId, name: &[u8]) {
        for file in self.gathered_at(parent, name) {
            self.write_back_of(&file, true);
        }
    }

    fn on_file(&self, file: &File, operation: &Operation) -> Result<Way, i32> {
        let mut state = file.state.lock().unwrap();
        if let Operation::Release { handle, owner, .. } = operation
            && *handle == file.handle
        {
            let new = state.made.elapsed() < self.options.new_for;
            // (One that has to outlive this process is opened by its successor as the programs have it. Of one that
            // others watch they want to hear that it was closed.)
            let few = self.gathering.kept.load(Ordering::Relaxed) < MAX_KEPT
                && self.journal.get().is_none()
                && !self.watching.elsewhere.load(Ordering::Relaxed);
            if owner.is_none() && new && few && state.is_empty() {
                state.closed = true;
                self.gathering.kept.fetch_add(1, Ordering::Relaxed);
                drop(state);
                self.watch_gathered();
                return Ok(Way::Here(Box::new(self.answer_here(Outcome::Done))));
            }
            if state.writers != Writers::Several && state.is_told {
                self.losses().forget(file.inode);
            }
            drop(state);
            self.write_back_of(file, true);
            self.gathering.remove(file.inode);
            return Ok(Way::On);
        }
        if let Operation::Write { handle, data, .. } = operation {
            // Times that were set must not hide that it was written to later.
            let timed = state.changes.modified.is_some() || state.changes.accessed.is_some();
            if timed || state.is_full(data.len()) {
                self.write_back(file, &mut state);
            }
            if state.writers.include(*handle) {
                self.losses().at_write(file.inode)?;
            }
        }
        if state.over {
            return Ok(Way::On);
        }
        match operation {
            // Without such bits there are no privileges to be taken away.
            Operation::Write { handle, offset, append, data, .. }
                if data.len() <= MAX_PIECE
                    && *offset <= MAX_OFFSET
                    && (!append || file.appends)
                    && is_plain(state.attributes.mode) =>
            {
                if !state.writers.include(*handle) {
                    state.writers = Writers::Several;
                }
                let offset = if *append { state.attributes.size } else { *offset };
                let end = offset.checked_add(data.len() as u64).ok_or(libc::EFBIG)?;
                if i64::try_from(end).is_err() {
                    return Err(libc::EFBIG);
                }
                self.begin(file, &mut state);
                let held = || Held::Write(offset, data.to_vec());
                self.keep_held(file.inode, &mut state.kept, held);
                state.add(offset, data);
                state.attributes.size = state.attributes.size.max(end);
                let length = u32::try_from(data.len()).unwrap_or(0);
                let outcome = Outcome::Written { length, size: state.attributes.size };
                Ok(Way::Here(Box::new(self.answer_here(outcome))))
            }
            Operation::Read { handle, offset, length, .. }
                if *handle == file.handle
                    && state.known.is_some()
                    && state.made.elapsed() < self.options.new_for =>
            {
                let data = state.read(*offset, *length);
                Ok(Way::Here(Box::new(self.answer_here(Outcome::Data(data)))))
            }
            Operation::SetAttributes { changes, .. }
                if file.place.is_some() && is_predictable(changes, &state.attributes) =>
            {
                self.begin(file, &mut state);
                self.keep_held(file.inode, &mut state.kept, || Held::Change(*changes));
                state.change(changes);
                let outcome = Outcome::Attributes(state.attributes, Lease::NONE);
                Ok(Way::Here(Box::new(self.answer_here(outcome))))
            }
            operation => {
                let changes = !matches!(
                    operation,
                    Operation::GetAttributes { .. }
                        | Operation::GetXattr { .. }
                        | Operation::ListXattr { .. }
                        | Operation::Read { .. }
                        | Operation::Seek { .. }
                        | Operation::Digests { .. }
                        | Operation::Flush { .. }
                        | Operation::Release { .. }
                );
                self.write_back(file, &mut state);
                // The server's state is no longer known here.
                state.over |= changes;
                self.close_kept(file, &mut state);
                Ok(Way::On)
            }
        }
    }

    /// Something is about to be held back: what is kept of the file is no longer true.
    fn begin(&self, file: &File, state: &mut State) {
        if state.since.is_none() {
            state.since = Some(Instant::now());
            self.cache().changed_here(file.inode);
            self.watch_gathered();
        }
    }

    pub(crate) fn answer_here(&self, outcome: Outcome) -> Answer {
        let mark = self.cache().mark();
        let (name, attributes) = (Until::Never, Until::Never);
        Answer { outcome, name, in_kernel: false, attributes, mark }
    }

    /// A descriptor of an open file is closed: writes back what is held back. `None`: it has no handle at the server.
    ///
    /// # Errors
    /// errno, positive, of what was written through it.
    pub fn close_gathered(&self, inode: InodeId, handle: Option<Handle>) -> Result<(), i32> {
        let Some(file) = self.gathering.get(inode) else { return Ok(()) };
        let mut state = file.state.lock().unwrap();
        self.write_back(&file, &mut state);
        if !handle.is_some_and(|handle| state.writers.include(handle)) {
            return Ok(());
        }
        self.losses().at_close(inode).inspect_err(|_| state.is_told = true)
    }

    /// The same before an `fsync`, which tells of what anybody on this node has lost of the object.
    pub(crate) fn sync_gathered(&self, inode: InodeId, handle: Option<Handle>) -> Result<(), i32> {
        let is_last = self.gathering.get(inode).is_none_or(|file| {
            self.write_back_of(&file, false);
            Some(file.state.lock().unwrap().writers) == handle.map(Writers::One)
        });
        self.commit();
        self.losses().at_sync(inode, is_last)
    }

    /// From now on every write to a file goes to the server at once.
    pub(crate) fn end_gathering_of(&self, inode: InodeId) {
        if let Some(file) = self.gathering.get(inode) {
            self.write_back_of(&file, true);
        }
    }

    fn write_back_of(&self, file: &File, over: bool) {
        let mut state = file.state.lock().unwrap();
        self.write_back(file, &mut state);
        state.over |= over;
        self.close_kept(file, &mut state);
    }

    /// Opens a file that was made here and closed while it was empty. `None`: it is no such file.
    pub(crate) fn open_kept(&self, inode: InodeId, flags: u32) -> Option<Handle> {
        let file = self.gathering.get(inode)?;
        let mut state = file.state.lock().unwrap();
        let has = |flag: i32| flags & flag.cast_unsigned() != 0;
        let access = flags & libc::O_ACCMODE.cast_unsigned();
        let fits = access != libc::O_RDONLY.cast_unsigned()
            && (access == file.access || file.access == libc::O_RDWR.cast_unsigned())
            && !has(libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT | libc::O_APPEND);
        if !fits || state.over || !state.closed {
            return None;
        }
        self.no_longer_kept(&mut state);
        if has(libc::O_TRUNC) {
            // Emptying an empty file modifies it, too (open(2)).
            self.begin(&file, &mut state);
            state.add(0, &[]);
        }
        Some(file.handle)
    }

    fn no_longer_kept(&self, state: &mut State) {
        state.closed = false;
        self.gathering.kept.fetch_sub(1, Ordering::Relaxed);
    }

    /// Closes a file at the server that no program has open and that is no longer delegated.
    fn close_kept(&self, file: &File, state: &mut State) {
        if state.over && state.closed {
            self.no_longer_kept(state);
            let (inode, handle) = (file.inode, file.handle);
            let release = Operation::Release { inode, handle, owner: None };
            let _ = self.perform_as(self.open_number(), state.credentials, release);
            self.gathering.remove(inode);
        }
    }

    /// Everything that is held back, now: before the client goes, or when nobody is left who writes.
    pub fn write_back_all(&self) {
        for file in self.gathering.those(|_| true) {
            self.write_back_of(&file, true);
        }
        self.commit();
    }

    /// Returns when the server has all that was answered here, or has refused it.
    fn write_back(&self, file: &File, state: &mut State) {
        if let Some(answer) = file.behind.lock().unwrap().take() {
            self.written(state, answer);
        }
        let Some(operation) = state.take_held(file) else { return };
        let answer = self.perform(state.credentials, operation);
        self.drop_held(file.inode, &mut state.kept);
        self.written(state, answer);
    }

    /// Takes the answer to a write-back.
    fn written(&self, state: &mut State, answer: Result<Answer, i32>) {
        match answer.map(|answer| answer.outcome) {
            // They know nothing of what was held back since.
            Ok(Outcome::Attributes(..)) if state.since.is_some() => {}
            Ok(Outcome::Attributes(attributes, _)) => state.attributes = attributes,
            other => {
                self.lose(state.attributes.inode, other.err().unwrap_or(libc::EIO));
                // Size and content are not what is known here.
                state.over = true;
            }
        }
    }

    /// Writes back without holding up the next writes, which a busy or distant server would do for a round trip.
    fn write_behind(&self, file: &File, mut state: MutexGuard<'_, State>) {
        // A journal drops all that it has of a file at once.
        if self.journal.get().is_some() {
            return self.write_back(file, &mut state);
        }
        let Some(operation) = state.take_held(file) else { return };
        let (credentials, mut behind) = (state.credentials, file.behind.lock().unwrap());
        *behind = Some(self.perform_unlocking(state, self.open_number(), credentials, operation));
        drop(behind);
        let mut state = file.state.lock().unwrap();
        if let Some(answer) = file.behind.lock().unwrap().take() {
            self.written(&mut state, answer);
        }
        // The next write goes to the server at once, and must not overtake the rest.
        if state.over {
            self.write_back(file, &mut state);
        }
    }

    /// Takes the recall of delegations. False: nothing was ever held back here, so nothing is to be done.
    pub(crate) fn recall_gathered(&self, number: u64, inodes: Vec<InodeId>) -> bool {
        let mut work = self.gathering.work.lock().unwrap();
        if work.started {
            work.recalls.push_back((number, inodes));
            self.gathering.changed.notify_all();
        }
        work.started
    }

    /// Whether there is a thread that obeys recalls.
    pub(crate) fn start_gathering(&self) -> bool {
        let mut work = self.gathering.work.lock().unwrap();
        work.started = work.started || start(self.itself(), Arc::clone(&self.gathering)).is_ok();
        work.started
    }

    /// Lets the thread look after what is held back.
    pub(crate) fn watch_gathered(&self) {
        let mut work = self.gathering.work.lock().unwrap();
        if !work.looks {
            work.looks = true;
            self.gathering.changed.notify_all();
        }
    }
}

impl State {
    /// Whether it is as it was made.
    fn is_empty(&self) -> bool {
        !self.over && self.since.is_none() && self.known.as_ref().is_some_and(Vec::is_empty)
    }

    /// Whether it is a new file that is being filled. A log that is appended to is not.
    fn is_large_and_new(&self, file: &File) -> bool {
        file.place.is_some() && !file.appends && self.attributes.size >= LARGE_FILE
    }

    /// What is held back, as the operation that writes it.
    fn take_held(&mut self, file: &File) -> Option<Operation> {
        self.since.take()?;
        let age = self.wrote.take().map_or(Duration::ZERO, |wrote| wrote.elapsed());
        Some(Operation::WriteBack {
            inode: file.inode,
            handle: file.handle,
            ranges: std::mem::take(&mut self.ranges),
            data: Arc::new(std::mem::take(&mut self.data)),
            age: u32::try_from(age.as_micros()).unwrap_or(u32::MAX),
            changes: std::mem::take(&mut self.changes),
        })
    }

    fn is_full(&self, more: usize) -> bool {
        self.data.len() + more > MAX_GATHERED || self.ranges.len() >= MAX_RANGES
    }

    fn add(&mut self, offset: u64, data: &[u8]) {
        let length = u32::try_from(data.len()).unwrap_or(0);
        match self.ranges.last_mut() {
            Some((start, before)) if *start + u64::from(*before) == offset => *before += length,
            _ => self.ranges.push((offset, length)),
        }
        self.data.extend_from_slice(data);
        self.wrote = Some(Instant::now());
        self.know(offset, data);
    }

    /// What is written belongs to the known content.
    fn know(&mut self, offset: u64, data: &[u8]) {
        let place =
            usize::try_from(offset).ok().and_then(|at| Some(at..at.checked_add(data.len())?));
        let place = place.filter(|place| place.end <= MAX_KNOWN);
        let (Some(known), Some(place)) = (&mut self.known, place) else {
            self.known = None;
            return;
        };
        if known.len() < place.end {
            known.resize(place.end, 0);
        }
        if let Some(there) = known.get_mut(place) {
            there.copy_from_slice(data);
        }
    }

    /// A part of the known content, shorter at its end.
    fn read(&self, offset: u64, length: u32) -> Vec<u8> {
        let known = self.known.as_deref().unwrap_or_default();
        let from = usize::try_from(offset).map_or(known.len(), |at| at.min(known.len()));
        let to = from.saturating_add(length as usize).min(known.len());
        known.get(from..to).unwrap_or_default().to_vec()
    }

    fn change(&mut self, changes: &AttributeChanges) {
        let held = &mut self.changes;
        // Owners are as they were: all that is left of that is the time of the change.
        held.mode = changes.mode.or(held.mode).or(Some(self.attributes.mode & 0o777));
        held.accessed = changes.accessed.or(held.accessed);
        held.modified = changes.modified.or(held.modified);
        apply(changes, &mut self.attributes);
    }
}

/// Starts the thread that obeys recalls of delegations and leased directories, and bounds how long something is held back. It
/// waits for the server alone, never for the kernel.
fn start(client: Weak<Client>, gathering: Arc<Gathering>) -> std::io::Result<()> {
    std::thread::Builder::new()
        .name("fs-gathered".into())
        .stack_size(STACK)
        .spawn(move || run(&client, &gathering))
        .map(drop)
}

fn run(client: &Weak<Client>, gathering: &Gathering) {
    let (mut keeps, mut next_due) = (false, None);
    loop {
        let recalls = {
            let calm = |work: &mut Work| !work.ended && work.recalls.is_empty() && !work.looks;
            let work = gathering.work.lock().unwrap();
            let mut work = if let Some(timeout) = next_due.take().or(keeps.then_some(LOOK_FOR_KEPT))
            {
                gathering.changed.wait_timeout_while(work, timeout, calm).unwrap().0
            } else {
                gathering.changed.wait_while(work, calm).unwrap()
            };
            if !work.ended && work.recalls.is_empty() && work.looks {
                work = gathering.changed.wait_timeout(work, LONGEST / 2).unwrap().0;
            }
            if work.ended {
                return;
            }
            std::mem::take(&mut work.recalls)
        };
        let Some(client) = client.upgrade() else { return };
        for (number, inodes) in recalls {
            for inode in inodes {
                if let Some(file) = gathering.get(inode) {
                    client.write_back_of(&file, true);
                }
                client.end_lease(inode);
            }
            client.tell(&Operation::RecallDone { notice: number });
        }
        // Said before the look: what comes after it wakes this thread again.
        gathering.work.lock().unwrap().looks = false;
        let mut found = false;
        keeps = false;
        for file in gathering.those(|_| true) {
            // Who holds the lock is writing back, or about to answer a program.
            let Ok(mut state) = file.state.try_lock() else {
                found = true;
                continue;
            };
            let rest = state.since.and_then(|since| LARGE_FILE_DELAY.checked_sub(since.elapsed()));
            if let Some(rest) = rest.filter(|_| state.is_large_and_new(&file)) {
                next_due = Some(next_due.map_or(rest, |other| rest.min(other)));
                continue;
            }
            found |= state.since.is_some();
            if state.since.is_some_and(|since| since.elapsed() >= LONGEST / 2) {
                client.write_behind(&file, state);
                continue;
            }
            state.over |= state.closed && state.made.elapsed() >= client.options.new_for;
            client.close_kept(&file, &mut state);
            keeps |= state.closed;
        }
        let (steps, leases) = client.look_after_leases();
        let fetched = client.give_back_unasked();
        (found, keeps) = (found || steps, keeps || leases || fetched);
        if found {
            gathering.work.lock().unwrap().looks = true;
        }
    }
}
