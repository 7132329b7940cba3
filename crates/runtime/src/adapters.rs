//! Small adapters between crates that do not know each other.

use crate::net::fd_passing::ConnectionHolders;
use crate::output_barrier::OutputBarrier;
use dvs_carry::{
    AttachRequest, Attacher, Carrier, FifoEnd, FifoHost, FifoId, FileAttributes, Opener,
    SharedDescription, TerminalHost,
};
use dvs_container::Launcher;
use dvs_container::launch::{LAUNCHER_NAME, Repetition, RepetitionFolder};
use dvs_fs::messages::{Attributes, InodeId, Time};
use dvs_fs_client::attach::{CallId, Moved, Position, RemoteDescription, Wake};
use dvs_fs_client::{Attached, Client, Folder, Hooks, Opening, SocketFile, Step, Watchers};
use dvs_linux::{OpenCall, Personality};
use dvs_net::datagrams::Datagrams;
use dvs_net::datagrams::messages::File;
use dvs_net::streams::SharingHost;
use dvs_sys::task::TaskStatus;
use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

/// Makes shared descriptions openable in the tree.
pub(crate) struct AttachPort(pub(crate) Arc<Client>);

impl Attacher for AttachPort {
    fn attach(&self, request: AttachRequest) -> Result<Vec<u8>, i32> {
        let inode = request.inode.map(|number| InodeId { number, generation: 0 });
        let like = Attached { inode, flags: request.flags, position: request.position };
        let foreign = inode.is_none();
        let known = Mutex::new(foreign.then_some(request.attributes));
        let description = Arc::new(Description { shared: request.description, foreign, known });
        Ok(self.0.attach(description, like)?.path().into_bytes())
    }

    fn lend_offset(&self, file: &std::fs::File, lend: dvs_fs_client::Lend) {
        if let Ok(number) = dvs_carry::inode_number(file) {
            self.0.lend_offset(file, number, lend);
        }
    }

    fn seek_shared(
        &self,
        file: &std::fs::File,
        offset: i64,
        whence: i32,
    ) -> Option<Result<u64, i32>> {
        self.0.seek_shared(file, offset, whence)
    }

    fn has_record_locks(&self, object: u64) -> bool {
        self.0.has_record_locks(object)
    }

    fn settle(&self) {
        self.0.settle_releases();
    }
}

/// A description kept by a carrier, as the file-system client wants it.
struct Description {
    shared: Arc<SharedDescription>,
    foreign: bool,
    /// What came with it, for who looks its name up at once; later home is asked.
    known: Mutex<Option<FileAttributes>>,
}

fn position(position: Position) -> dvs_carry::Position {
    match position {
        Position::Sequential => dvs_carry::Position::Sequential,
        Position::At(offset) => dvs_carry::Position::At(offset),
        Position::Apart(offset) => dvs_carry::Position::Apart(offset),
    }
}

impl RemoteDescription for Description {
    fn read(&self, at: Position, length: u32) -> Result<Moved<Vec<u8>>, i32> {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let (what, position) = self.shared.read(position(at), length)?;
        Ok(Moved { what, position })
    }

    fn write(&self, at: Position, data: &[u8]) -> Result<Moved<u32>, i32> {
        let (written, position) = self.shared.write(position(at), data)?;
        Ok(Moved { what: u32::try_from(written).unwrap_or(u32::MAX), position })
    }

    fn write_aside(&self, offset: Option<u64>, data: &[u8]) -> Result<u32, i32> {
        Ok(u32::try_from(self.shared.write_aside(offset, data)?).unwrap_or(u32::MAX))
    }

    fn set_append(&self, append: bool) -> Result<(), i32> {
        self.shared.set_append(append)
    }

    fn borrow_offset(&self) -> Result<u64, i32> {
        self.shared.borrow_offset()
    }

    fn return_offset(&self, offset: u64) -> Result<(), i32> {
        self.shared.return_offset(offset)
    }

    fn learn_size(&self) {
        // Without the home nobody needs it.
        let _ = self.shared.learn_size();
    }

    fn local_offset(&self, offset: u64) {
        self.shared.set_local_offset(offset);
    }

    fn attributes(&self) -> Result<Attributes, i32> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner).take();
        let mut found = attributes(&known.map_or_else(|| self.shared.attributes(), Ok)?);
        if self.foreign {
            found.inode.number |= dvs_carry::FOREIGN_INODE;
        }
        Ok(found)
    }

    fn set_size(&self, size: u64) -> Result<(), i32> {
        self.shared.truncate(size)
    }

    fn seek(&self, offset: u64, whence: u32) -> Result<u64, i32> {
        self.shared.seek(offset, whence)
    }

    fn seek_shared(&self, offset: i64, whence: i32) -> Result<u64, i32> {
        self.shared.seek_shared(offset, whence)
    }

    fn reserve(&self, length: u32) -> Result<Option<u64>, i32> {
        self.shared.reserve(length)
    }

    fn synchronize(&self, data_only: bool) -> Result<(), i32> {
        self.shared.sync(data_only)
    }

    fn flock(&self, call: CallId, operation: i32) -> Result<(), i32> {
        self.shared.lock(call.0, operation)
    }

    fn is_stream(&self) -> bool {
        self.shared.is_pipe()
    }

    fn receive(&self, call: CallId, length: u32, wait: bool) -> Result<Vec<u8>, i32> {
        self.shared.receive(call.0, usize::try_from(length).unwrap_or(usize::MAX), wait)
    }

    fn send(&self, call: CallId, data: &[u8], wait: bool) -> Result<u32, i32> {
        Ok(u32::try_from(self.shared.send(call.0, data, wait)?).unwrap_or(u32::MAX))
    }

    fn has_met_writer(&self) -> Result<bool, i32> {
        self.shared.has_met_writer()
    }

    fn poll(&self, events: u32, wake: Option<Wake>) -> Result<u32, i32> {
        let wake = wake.map(|Wake { number, wake }| dvs_carry::Wake { number, wake });
        self.shared.poll(events, wake)
    }

    fn interrupt(&self, call: CallId) {
        self.shared.interrupt(call.0);
    }

    fn closed(&self) {
        // The carrier sees the last handle go.
    }
}

fn attributes(found: &FileAttributes) -> Attributes {
    let time = |(seconds, nanoseconds): (i64, u32)| Time { seconds, nanoseconds };
    let [accessed, modified, changed] = found.times;
    Attributes {
        inode: InodeId { number: found.inode, generation: 0 },
        mode: found.mode,
        links: u32::try_from(found.links).unwrap_or(u32::MAX),
        uid: found.uid,
        gid: found.gid,
        rdev: u32::try_from(found.rdev).unwrap_or(u32::MAX),
        size: found.size,
        blocks: found.blocks,
        accessed: time(accessed),
        modified: time(modified),
        changed: time(changed),
        acls: 0,
    }
}

/// Opens ends of FIFOs in the container, and looks at who opens them.
pub(crate) struct FifoPort {
    pub(crate) client: Arc<Client>,
    pub(crate) launcher: Launcher,
    pub(crate) tracks_peers: bool,
    pub(crate) holders: ConnectionHolders,
}

impl FifoHost for FifoPort {
    fn tracks_peers(&self) -> bool {
        self.tracks_peers
    }

    fn overflowed(&self, limit: usize) {
        let cause = format!("FIFOs without a reader hold over {} MiB on one node", limit >> 20);
        log::error!("{cause}; its programs are terminated");
        let Some(personality) = self.holders.personality.get().and_then(Weak::upgrade) else {
            return;
        };
        let processes = self.holders.processes();
        processes.first().inspect(|first| personality.report_failure(**first, Some(&cause), false));
        processes.into_iter().for_each(|process| personality.report_failure(process, None, true));
    }

    fn open(&self, fifo: FifoId, end: FifoEnd, flags: i32) -> Result<OwnedFd, i32> {
        let inode = InodeId { number: fifo.number, generation: fifo.generation };
        let open = |path: &[u8]| self.launcher.open(path, flags);
        let opened = self.client.open_fifo(inode, end == FifoEnd::Writers, open)?;
        // The launcher's copy counts as an end, too. It is closed when the next request is answered.
        let _ = open(b"");
        Ok(opened)
    }

    fn is_opening(&self, opener: &Opener) -> bool {
        OpenCall::is_going_on(opener.thread, &opener.call)
            && !OpenCall::has_gone_on(opener.thread, opener.used)
    }
}

/// Who watches files in the container, and the launcher, which repeats for them what others have done.
pub(crate) struct WatchPort {
    pub(crate) personality: Weak<Personality>,
    pub(crate) launcher: Launcher,
    pub(crate) launcher_pid: u32,
}

impl Watchers for WatchPort {
    fn watched(&self) -> Arc<HashSet<u64>> {
        self.personality.upgrade().map(|personality| personality.watched()).unwrap_or_default()
    }

    fn repeater(&self) -> u32 {
        self.launcher_pid
    }

    fn repeat(&self, step: Step) -> Result<(), i32> {
        let folder = |Folder { path, number }| RepetitionFolder { path: path.into(), number };
        self.launcher.repeat(match step {
            Step::Make(at, name, directory) => Repetition::Make(folder(at), name.into(), directory),
            Step::Remove(at, name, directory) => {
                Repetition::Remove(folder(at), name.into(), directory)
            }
            Step::Move(at, name, to, new_name, exchange) => {
                Repetition::Move(folder(at), name.into(), folder(to), new_name.into(), exchange)
            }
            Step::Content(at, name) => Repetition::Content(folder(at), name.into()),
            Step::Attributes(at, name) => Repetition::Attributes(folder(at), name.into()),
            Step::Close(at, name) => Repetition::Close(folder(at), name.into()),
        })
    }
}

/// Sees which programs wait for their terminal.
pub(crate) struct TerminalPort(pub(crate) Weak<Personality>);

impl TerminalHost for TerminalPort {
    fn wanted(&self, device: u64) -> u32 {
        self.0.upgrade().map_or(0, |personality| personality.terminal_wanted(device))
    }
}

/// What the file tree sees, for the personality and the carrier, which come later than the tree.
#[derive(Default)]
pub(crate) struct TreeHooks {
    pub(crate) personality: OnceLock<Weak<Personality>>,
    pub(crate) carrier: OnceLock<Weak<Carrier>>,
    pub(crate) datagrams: OnceLock<Weak<Datagrams>>,
    pub(crate) barrier: OnceLock<Arc<OutputBarrier>>,
    user: OnceLock<Option<(u32, u32)>>,
    /// The container starts from a checkpoint, and is not served from a journal.
    pub(crate) corrects_proc: AtomicBool,
    /// Pid 1 and the launcher. After a takeover, requests arrive before there is a personality.
    roots: OnceLock<[u32; 2]>,
}

impl TreeHooks {
    /// The tree is that of this container.
    pub(super) fn serve(&self, spec: &dvs_container::ContainerSpec) {
        let any = |ranges| crate::sandbox::id_map(ranges).any();
        let _ = self.user.set(any(&spec.users).zip(any(&spec.groups)));
    }

    /// The programs of this container use the tree.
    pub(super) fn set_container(&self, container: &dvs_container::Container) {
        let _ = self.roots.set([container.init, container.launcher_pid]);
    }

    fn mappings(&self) -> impl Iterator<Item = dvs_sys::task::MappedFile> {
        let roots = self.roots.get().map(Vec::from).unwrap_or_default();
        dvs_sys::task::descendants(roots).flat_map(dvs_sys::task::mapped_files)
    }

    fn personality(&self) -> Option<Arc<Personality>> {
        self.personality.get()?.upgrade()
    }
}

impl Hooks for TreeHooks {
    fn any_user(&self) -> Option<(u32, u32)> {
        *self.user.get()?
    }

    fn changing(&self, thread: u32) {
        self.barrier.get().inspect(|barrier| barrier.before_change(thread));
    }

    fn locking(&self, thread: u32, handle: u64) {
        self.barrier.get().inspect(|barrier| barrier.note_locker(thread, handle));
    }

    fn unlocking(&self, thread: u32, handle: u64) {
        self.barrier.get().inspect(|barrier| barrier.before_unlock(thread, handle));
    }

    fn releasing(&self, handle: u64) {
        self.barrier.get().inspect(|barrier| barrier.before_release(handle));
    }

    fn bridges_fifos(&self) -> bool {
        self.personality().is_some_and(|personality| personality.bridges_fifos())
    }

    fn opening(&self, pid: u32) -> Option<Opening> {
        let OpenCall { thread, line, flags } = self.personality()?.opening(pid)?;
        Some(Opening { thread, call: line, flags })
    }

    fn names_offset(&self, pid: u32, writes: bool) -> bool {
        dvs_linux::names_offset(pid, writes)
    }

    fn write_call(&self, pid: u32) -> Option<dvs_fs_client::WriteCall> {
        dvs_linux::write_call(pid)
    }

    fn is_going_on(&self, opening: &Opening) -> bool {
        OpenCall::is_going_on(opening.thread, &opening.call)
    }

    fn fifo_opening(
        &self,
        fifo: &Attributes,
        opening: &Opening,
    ) -> Result<Option<Arc<dyn RemoteDescription>>, i32> {
        let carrier = self.carrier.get().and_then(Weak::upgrade).ok_or(libc::EIO)?;
        let Attributes { inode: InodeId { number, generation }, mode, uid, gid, .. } = *fifo;
        let shown = FileAttributes { mode, uid, gid, links: 1, ..FileAttributes::default() };
        let end = if opening.only_writes() { FifoEnd::Writers } else { FifoEnd::Real };
        let Opening { thread, call, flags } = opening.clone();
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let opener = Opener {
            thread,
            call,
            used: OpenCall::used_by(thread),
            writes,
            waits: flags & libc::O_NONBLOCK == 0,
        };
        match carrier.fifo_opening(FifoId { number, generation }, end, opener, shown) {
            Ok(loan) => Ok(loan.map(|shared| {
                Arc::new(Description { shared, foreign: true, known: Mutex::default() }) as _
            })),
            Err(refusal) => {
                if let Some(personality) = self.personality() {
                    personality.fifo_refused(thread, &refusal.to_string());
                }
                Err(libc::ENFILE)
            }
        }
    }

    fn fifo_unreachable(&self, opening: &Opening) {
        if let Some(personality) = self.personality() {
            let why = "a FIFO that is read on another node can be opened by its name only";
            personality.fifo_refused(opening.thread, why);
        }
    }

    fn mapping_refused(&self, thread: u32) {
        self.personality().inspect(|personality| personality.mapping_refused(thread));
    }

    fn is_spread(&self) -> bool {
        self.personality().is_some_and(|personality| personality.is_spread())
    }

    fn corrects_proc(&self) -> bool {
        self.corrects_proc.load(Ordering::Relaxed)
    }

    fn proc_entered(&self, pid: u32) -> Option<Box<dyn FnOnce() + Send>> {
        self.personality()?.proc_entered(pid)
    }

    fn pid_for_others(&self, process: u32) -> u32 {
        self.personality().and_then(|personality| personality.pid_inside(process)).unwrap_or(0)
    }

    fn transfers_locks(&self, thread: u32) -> bool {
        self.personality().is_some_and(|personality| personality.transfers_locks(thread))
    }

    fn pid_here(&self, pid: u32) -> u32 {
        self.personality().and_then(|personality| personality.pid_outside(pid)).unwrap_or(0)
    }

    fn runs_here(&self, inode: InodeId) -> bool {
        self.personality().is_some_and(|personality| personality.runs_here(inode.number))
    }

    fn mapped_for_writing(&self) -> std::collections::BTreeSet<u64> {
        self.mappings().filter(|it| it.is_shared && it.is_writable).map(|it| it.inode).collect()
    }

    fn has_mapping(&self, inode: InodeId) -> bool {
        self.mappings().any(|it| it.inode == inode.number)
    }

    fn pages_taken(&self) {
        if let Some(personality) = self.personality() {
            personality.pages_taken();
        }
    }

    fn runs_elsewhere(&self, inode: InodeId) -> bool {
        self.personality().is_some_and(|personality| personality.runs_elsewhere(inode.number))
    }

    fn look_up(&self, path: &[u8]) {
        if let Some(personality) = self.personality() {
            personality.look_up(path);
        }
    }

    fn directory_moved(&self, directory: InodeId, parent: InodeId, name: &[u8]) {
        if let Some(personality) = self.personality() {
            personality.directory_moved(directory, parent.number, name);
        }
    }

    fn socket_making(&self, pid: u32) -> bool {
        let datagrams = self.datagrams.get().and_then(Weak::upgrade);
        datagrams.is_some_and(|datagrams| datagrams.makes(pid))
    }

    fn sockets_elsewhere(&self) -> bool {
        self.datagrams.get().is_some()
    }

    fn socket_met(&self, pid: u32) -> bool {
        // Who makes a socket elsewhere waits for the launcher here.
        if TaskStatus::read(pid).is_ok_and(|status| status.name == LAUNCHER_NAME.to_bytes()) {
            return false;
        }
        if let Some(datagrams) = self.datagrams.get().and_then(Weak::upgrade) {
            datagrams.meet();
        }
        true
    }

    fn socket_made(&self, pid: u32, file: Result<SocketFile, i32>) {
        let Some(datagrams) = self.datagrams.get().and_then(Weak::upgrade) else { return };
        let exists = !matches!(file, Err(errno) if errno != libc::EXDEV);
        let file = file.map(|SocketFile { object, mode, owner }| File {
            object: (object.number, object.generation),
            mode,
            owner,
        });
        let personality = self.personality.get().cloned().unwrap_or_default();
        datagrams.made(pid, file, move |errno| {
            if exists {
                log::debug!("a socket that other nodes do not find: errno {errno}");
                personality.upgrade().inspect(|personality| personality.shares_socket());
            }
        });
    }

    fn broken_pipe(&self, thread: u32) {
        if let Ok(status) = dvs_sys::task::TaskStatus::read(thread) {
            // The thread may have been killed meanwhile.
            let _ = dvs_sys::process::tgkill(status.process, thread, libc::SIGPIPE);
        }
    }

    fn interrupting(&self, thread: u32) {
        dvs_linux::restart_after_signal(thread);
    }

    fn shared_memory_seen(&self, pid: u32, name: &[u8], is_new: bool) {
        if let Some(personality) = self.personality() {
            personality.shares_memory(pid, name, is_new);
        }
    }
}
