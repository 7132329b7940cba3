//! The source side: checks, pre-copy rounds and the frozen process tree.

mod clients;
mod directories;
mod files;
mod locks;
mod memory;
mod objects;
mod process;
mod sockets;
mod survey;
mod terminals;

pub use clients::{Clients, listeners};
pub use sockets::StreamEnd;

use crate::error::{Error, Result, busy, unsupported};
use crate::extension::Instruction;
use crate::file_ids::{CallSites, FileIds, Search, is_past_announcement};
use crate::image::{Image, MAX_PROCESSES, PendingSignal, Record, Timer};
use crate::page_log::{LastRound, LoggedPages, PageLog};
use crate::proc::{self, Mounts};
use crate::protection_keys::ProtectionKeys;
use crate::segments::{self, Attachment, Segment};
use crate::supplement::Supplement;
use crate::tracee::{Tracee, syscall};
use crate::{Archive, Sandbox, restore, vdso};
use dvs_sys::pagemap::{self, WriteTracker};
use dvs_sys::ptrace::{self, Shared};
use dvs_sys::task::{self, TaskStatus};
use memory::{AddressSpace, Transfer};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use survey::{Class, Open, Outsiders};

/// A process with less private memory is copied while frozen, without write tracking.
const TRACKING_THRESHOLD: u64 = 1 << 20;
/// Most descriptors that [`Frozen::sharers`] lists for one file.
const MAX_SHARERS: usize = 16;

/// Receives the records of a dump. Several threads send pages at once.
pub trait Sink: Sync {
    /// Returns when the destination has applied the record.
    ///
    /// # Errors
    /// The destination failed or is unreachable.
    fn send(&self, record: Record) -> Result<()>;
}

/// An open file that leads outside the dumped processes.
#[derive(Debug)]
pub struct External {
    /// Its number in the first process that has it.
    pub number: i32,
    /// A duplicate.
    pub fd: OwnedFd,
    /// Access mode and status flags.
    pub flags: i32,
    /// The file offset.
    pub position: u64,
    /// Its link text in `/proc`.
    pub path: Vec<u8>,
    /// Other processes use this end of the pipe, or accept from this listener, too.
    pub is_shared: bool,
}

/// The sockets whose waiting connections and datagrams the caller transfers. Each variant includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queues {
    /// None.
    Empty,
    /// TCP listeners and UDP sockets.
    Internet,
    /// Unix listeners too.
    All,
}

/// A listener or UDP socket that only the tree holds.
#[derive(Debug)]
pub struct Queue {
    /// A process that has it, by its pid inside the sandbox.
    pub pid: u32,
    /// Its number there.
    pub number: i32,
    /// A duplicate.
    pub fd: OwnedFd,
}

/// A process of the tree.
struct Member {
    status: TaskStatus,
    /// The parent's pid inside the sandbox; `None` for the root.
    parent: Option<u32>,
    zombies: Vec<(u32, i32)>,
}

impl Member {
    /// Ignores a failure to read a running descendant, which may be executing a program or ending.
    fn unless_in_flux<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(Error::Busy(_) | Error::Failed(_))
                if self.parent.is_some() && self.status.tracer == 0 =>
            {
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn process(&self) -> u32 {
        self.status.process
    }

    fn pid(&self) -> u32 {
        self.status.inner_process()
    }
}

/// The processes that a freeze has stopped so far, and those that it may take over.
type Freezing<'a> = (&'a mut Vec<Tracee>, &'a mut Clients);

/// What a [`Dumper`] has sent and found so far.
#[derive(Default)]
pub struct Progress {
    /// By pid inside the sandbox.
    transfers: HashMap<u32, Transfer>,
    /// The last [`Instruction::Terminals`].
    terminals: Vec<(u32, u32)>,
    call_sites: Search,
}

/// Dumps a process, and optionally its descendants.
pub struct Dumper<'a> {
    sandbox: &'a dyn Sandbox,
    root: u32,
    with_descendants: bool,
    mounts: Mounts,
    progress: Progress,
    archive: Archive,
}

impl<'a> Dumper<'a> {
    /// Prepares to dump `root`, a pid in the caller's namespace. Does not touch the process.
    ///
    /// # Errors
    /// The process is gone.
    pub fn new(sandbox: &'a dyn Sandbox, root: u32, with_descendants: bool) -> Result<Self> {
        let mounts = Mounts::read(root)?;
        let (progress, archive) = Default::default();
        Ok(Dumper { sandbox, root, with_descendants, mounts, progress, archive })
    }

    /// Lets the dump refer to the files of an archive that is restored before it.
    pub fn refer_to(&mut self, archive: Archive) {
        self.archive = archive;
    }

    /// Exchanges its progress, so that another dumper of the tree can go on with the same [`PageLog`].
    pub fn swap_progress(&mut self, other: &mut Progress) {
        std::mem::swap(&mut self.progress, other);
    }

    /// The System V segments that the tree has attached.
    ///
    /// # Errors
    /// The tree cannot be read, or another process has one of them attached too.
    pub fn segments(&self) -> Result<Vec<Segment>> {
        self.segments_in(&self.spaces(&self.members(None)?)?)
    }

    fn segments_in(&self, spaces: &[AddressSpace]) -> Result<Vec<Segment>> {
        let areas = Vec::from_iter(spaces.iter().flat_map(|space| &space.segments));
        // A stored dump has all segments in its archive.
        segments::of_areas(self.sandbox, &areas, self.sandbox.keeps_inodes())
    }

    /// Looks for state that cannot move, without stopping anything.
    ///
    /// Returns the bytes of memory that it uses at least, and the external files.
    ///
    /// # Errors
    /// The reason why the tree cannot be dumped.
    pub fn check(&self) -> Result<(u64, Vec<External>)> {
        let members = self.members(None)?;
        let outsiders = Outsiders::read(self.sandbox, self.root);
        let spaces = self.spaces(&members)?;
        let opens = survey::survey(self, &members, &outsiders)?;
        objects::check(&opens, &spaces, &outsiders)?;
        // The dump reuses the results, and repeats a search that has failed.
        let mut calls = spaces.iter().map(|space| self.call_sites(space));
        // A descendant that is executing a program has no C library yet.
        if let Some(Err(refusal @ Error::Unsupported(_))) = calls.next() {
            return Err(refusal);
        }
        calls.for_each(drop);
        let shared = |it: &AddressSpace| {
            it.shared.iter().chain(&it.segments).map(|area| area.resident_bytes).sum::<u64>()
        };
        let bytes = spaces.iter().map(AddressSpace::private_bytes).sum::<u64>()
            + spaces.iter().map(shared).max().unwrap_or(0);
        Ok((bytes, opens.iter().filter_map(Open::external).collect::<Result<_>>()?))
    }

    /// Sends the layout, and all pages that changed since the last round. Returns their bytes.
    ///
    /// A round may stop each large process briefly. A kernel without write tracking sends only the layout.
    ///
    /// # Errors
    /// The process cannot be read, or the sink failed.
    pub fn copy_round(&mut self, sink: &dyn Sink) -> Result<u64> {
        let members = self.members(None)?;
        let spaces = self.spaces(&members)?;
        self.send_layout(&spaces, sink)?;
        let mut bytes = 0;
        for space in &spaces {
            let transfer = self.progress.transfers.entry(space.pid()).or_default();
            if transfer.tracker.is_none()
                && pagemap::PageMap::open(space.process).is_ok_and(|map| map.can_track_writes())
                && space.private_bytes() >= TRACKING_THRESHOLD
            {
                transfer.tracker = match start_tracking(space.process, self.sandbox.cookie()) {
                    Err(Error::Busy(_)) => None,
                    tracker => tracker?,
                };
            }
            bytes += match transfer.send_written(space, self.sandbox.cookie(), sink) {
                Err(Error::Busy(_)) if space.process != self.root => 0,
                sent => sent?,
            };
        }
        Ok(bytes)
    }

    /// Stops all processes of the tree. They resume when the result is dropped.
    ///
    /// # Errors
    /// The tree has state that cannot move, or cannot be stopped. It runs on.
    pub fn freeze(&self) -> Result<Frozen> {
        self.freeze_with(&mut Clients::default(), Queues::Empty)
    }

    /// Like [`Dumper::freeze`], for a tree of which some processes may be stopped already.
    ///
    /// # Errors
    /// See there.
    pub fn freeze_with(&self, clients: &mut Clients, queues: Queues) -> Result<Frozen> {
        // Other processes can come to share a file only by a fork, which the frozen tree shows.
        let outsiders = Outsiders::read(self.sandbox, self.root);
        let mut frozen = Frozen {
            since: Instant::now(),
            tracees: Vec::new(),
            members: Vec::new(),
            spaces: Vec::new(),
            opens: Vec::new(),
            disarmed: Vec::new(),
            segments: Vec::new(),
            sharers: Vec::new(),
            helper: None,
            queues,
        };
        frozen.members = self.members(Some(&mut (&mut frozen.tracees, clients)))?;
        frozen.tracees.iter_mut().try_for_each(Tracee::leave_vdso)?;
        frozen.tracees.iter_mut().try_for_each(crate::partial::complete_connects)?;
        frozen.opens = survey::survey(self, &frozen.members, &outsiders)?;
        directories::settle(self, &frozen.tracees, &mut frozen.opens)?;
        sockets::resolve(&frozen.tracees[0], &mut frozen.opens)?;
        let sharers = |open: &Open| {
            outsiders
                .sharers(frozen.tracees[open.holders[0].0].pid, open)
                .take(MAX_SHARERS)
                .collect()
        };
        let externals = frozen.opens.iter().filter(|open| open.class == Class::External);
        frozen.sharers = externals.map(sharers).collect();
        frozen.spaces = self.spaces(&frozen.members)?;
        frozen.segments = self.segments_in(&frozen.spaces)?;
        objects::check(&frozen.opens, &frozen.spaces, &outsiders)?;
        survey::check_pidfds(&frozen.members, &frozen.opens, &outsiders)?;
        terminals::check(&frozen.members, &frozen.opens)?;
        frozen.check_quiet()?;
        Ok(frozen)
    }

    /// Lists the tree, parents first. With `frozen`, each process is stopped before it is examined.
    fn members(&self, mut frozen: Option<&mut Freezing<'_>>) -> Result<Vec<Member>> {
        let mut members = vec![self.member(self.root, None, frozen.as_deref_mut())?];
        let mut next = 0;
        while let Some(parent) = members.get(next) {
            let children = proc::children(parent.process());
            if !children.is_empty() && !self.with_descendants {
                return unsupported(
                    "it has child processes; add --tree to dvs migrate to move them too",
                );
            }
            for child in children {
                if members.len() == MAX_PROCESSES {
                    return unsupported(format!(
                        "its tree has more than {MAX_PROCESSES} processes"
                    ));
                }
                let Ok(before) = TaskStatus::read(child) else { continue };
                let member = if is_zombie(&before) {
                    busy("it has ended")
                } else {
                    self.member(child, Some(&members[next]), frozen.as_deref_mut())
                };
                match (member, TaskStatus::read(child)) {
                    (Ok(member), _) => members.push(member),
                    (Err(_), Err(_)) => {}
                    (Err(_), Ok(status)) if is_zombie(&status) => {
                        members[next]
                            .zombies
                            .push((status.inner_process(), proc::stat(child)?[52] as i32));
                    }
                    (Err(Error::Unsupported(text)), _) => {
                        return unsupported(format!(
                            "its descendant {}: {text}",
                            before.inner_process()
                        ));
                    }
                    (Err(error), _) if frozen.is_some() => return Err(error),
                    // A running descendant that is starting or ending is left for the freeze.
                    (Err(_), _) => {}
                }
            }
            next += 1;
        }
        check_groups(&members)?;
        Ok(members)
    }

    fn member(
        &self,
        process: u32,
        parent: Option<&Member>,
        mut frozen: Option<&mut Freezing<'_>>,
    ) -> Result<Member> {
        let tracee =
            frozen.as_mut().map(|it| it.1.seize(process, self.sandbox.cookie())).transpose()?;
        let status = TaskStatus::read(process)?;
        match status.state {
            b'T' => return unsupported("it is stopped; send it SIGCONT first"),
            b'Z' => return busy("its main thread has exited"),
            _ => {}
        }
        let credentials = self.sandbox.credentials(&status);
        for thread in task::threads(process) {
            let Ok(own) = TaskStatus::read(thread) else { continue };
            if own.tracer != 0 && own.tracer != dvs_sys::process::thread_id() {
                if is_debugged(thread, own.tracer) {
                    return unsupported("it is traced by a debugger");
                }
                return busy("it is being traced");
            }
            self.sandbox.admit(thread, &own)?;
            if self.sandbox.credentials(&own) != credentials {
                return busy("its threads have different credentials");
            }
            let has_own =
                |what| thread != process && ptrace::share(process, thread, what) == Ok(false);
            if has_own(Shared::Descriptors) || has_own(Shared::Directories) {
                return busy("a thread has its own descriptor table or working directory");
            }
        }
        let shares = |what| ptrace::share(process, status.parent, what) == Ok(true);
        if [Shared::Memory, Shared::Descriptors, Shared::Directories].into_iter().any(shares) {
            return busy("it shares its memory, descriptor table or directory with its parent");
        }
        if parent.is_some_and(|parent| {
            ![process, parent.status.ns_session[0]].contains(&status.ns_session[0])
        }) {
            return unsupported("it is in another session than its parent");
        }
        frozen.into_iter().zip(tracee).for_each(|(frozen, tracee)| frozen.0.push(tracee));
        Ok(Member { status, parent: parent.map(Member::pid), zombies: Vec::new() })
    }

    fn call_sites(&self, space: &AddressSpace) -> Result<CallSites> {
        CallSites::read((self.sandbox, &self.progress.call_sites), space.process, &space.space)
    }

    fn spaces(&self, members: &[Member]) -> Result<Vec<AddressSpace>> {
        let mut spaces: Vec<AddressSpace> = Vec::new();
        for member in members {
            if member.parent.is_none_or(|parent| spaces.iter().any(|space| space.pid() == parent)) {
                spaces.extend(member.unless_in_flux(AddressSpace::read(self, member))?);
            }
        }
        Ok(spaces)
    }

    fn send_layout(&mut self, spaces: &[AddressSpace], sink: &dyn Sink) -> Result<()> {
        let mut old = std::mem::take(&mut self.progress.transfers);
        let terminals =
            Vec::from_iter(spaces.iter().filter_map(|it| Some((it.pid(), it.terminal?))));
        if terminals != self.progress.terminals {
            old.retain(|pid, _| spaces.first().is_some_and(|root| root.pid() == *pid));
            self.progress.terminals.clone_from(&terminals);
            Instruction::Terminals(terminals).send(sink)?;
        }
        for space in spaces {
            // The destination recreates the children of a process that it recreates.
            let parent = space.space.identity.parent;
            let has_parent =
                parent.is_none_or(|parent| self.progress.transfers[&parent].is_continued());
            let transfer = old.remove(&space.pid()).filter(|_| has_parent).unwrap_or_default();
            self.progress.transfers.insert(space.pid(), transfer.updated(&space.space));
        }
        sink.send(Record::Layout(spaces.iter().map(|space| space.space.clone()).collect()))
    }
}

/// Whether a thread's tracer is a debugger, rather than the caller, which stops threads briefly for other purposes.
fn is_debugged(thread: u32, tracer: u32) -> bool {
    /// While a tracer attaches or detaches, `/proc` names the parent in its place.
    const ATTACH_TIME: Duration = Duration::from_millis(50);
    if !TaskStatus::read(tracer).is_ok_and(|it| it.process != std::process::id()) {
        return false;
    }
    std::thread::sleep(ATTACH_TIME);
    TaskStatus::read(thread).is_ok_and(|it| it.tracer == tracer)
}

fn is_zombie(status: &TaskStatus) -> bool {
    status.state == b'Z' && status.threads == 1
}

/// Every process must be in the root's group or in one whose leader is in the tree.
fn check_groups(members: &[Member]) -> Result<()> {
    let group = |member: &Member| member.status.ns_group[0];
    let is_led = |id| members.iter().any(|it| it.process() == id && group(it) == id);
    match members.iter().find(|it| group(it) != group(&members[0]) && !is_led(group(it))) {
        Some(member) => unsupported(format!(
            "the group leader of its descendant {} is not in the tree",
            member.pid()
        )),
        None => Ok(()),
    }
}

/// Creates a userfaultfd in the process. `None` if its sandbox does not allow that.
fn start_tracking(process: u32, cookie: u64) -> Result<Option<WriteTracker>> {
    let tracee = Tracee::seize(process, cookie)?;
    let Ok(number) = syscall!(tracee, SYS_userfaultfd, pagemap::TRACKER_FLAGS) else {
        return Ok(None);
    };
    Ok(WriteTracker::new(tracee.take(number)?).ok())
}

/// A stopped process tree. Dropping it resumes the tree.
pub struct Frozen {
    since: Instant,
    /// In the order of `members`.
    tracees: Vec<Tracee>,
    members: Vec<Member>,
    spaces: Vec<AddressSpace>,
    opens: Vec<Open>,
    /// Timers that the dump stopped, with the index of their process.
    disarmed: Vec<(usize, Timer)>,
    segments: Vec<Segment>,
    sharers: Vec<Vec<(u32, i32)>>,
    /// Has read the segments, and removes them after the commit.
    helper: Option<Tracee>,
    queues: Queues,
}

impl Frozen {
    /// Like [`Frozen::dump`], after pre-copy rounds into `log`. The remaining pages go there too.
    ///
    /// # Errors
    /// See there.
    pub fn dump_logged(
        &mut self,
        dumper: &mut Dumper<'_>,
        log: &PageLog,
        sink: &dyn Sink,
    ) -> Result<Image> {
        // The log has dropped this record.
        if !dumper.progress.terminals.is_empty() {
            Instruction::Terminals(dumper.progress.terminals.clone()).send(sink)?;
        }
        let mut image = self.dump(dumper, &LastRound { log, image: sink })?;
        let present = dumper.progress.transfers.iter().map(|(pid, it)| (*pid, it.held())).collect();
        image
            .supplements
            .push(Supplement::LoggedPages(LoggedPages { log_length: log.length(), present }));
        Ok(image)
    }

    pub(crate) fn root(&self) -> &Tracee {
        &self.tracees[0]
    }

    pub(crate) fn mappings(&self) -> impl Iterator<Item = (&Tracee, &[crate::image::Mapping])> {
        self.tracees.iter().zip(self.spaces.iter().map(|space| &space.space.mappings[..]))
    }

    /// The pid of the root inside the sandbox.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.members[0].pid()
    }

    /// When the first thread was told to stop.
    #[must_use]
    pub fn since(&self) -> Instant {
        self.since
    }

    /// The external files, in the order in which [`crate::Restorer::restore`] expects their replacements.
    ///
    /// # Errors
    /// The caller has no descriptors left.
    pub fn externals(&self) -> Result<Vec<External>> {
        self.opens.iter().filter_map(Open::external).collect()
    }

    /// For each external file, descriptors of the same open file outside the tree. Each is a pid in the caller's
    /// namespace and a number.
    #[must_use]
    pub fn sharers(&self) -> &[Vec<(u32, i32)>] {
        &self.sharers
    }

    /// The number of a Unix connection whose unread input a process outside the tree could take too.
    #[must_use]
    pub fn contested_socket(&self) -> Option<i32> {
        self.opens.iter().find(|open| open.is_contested).map(Open::number)
    }

    /// Whether a thread may be about to run new code, too late for a return to its [start node](crate::start_node).
    #[must_use]
    pub fn is_starting_code(&self) -> bool {
        self.tracees.iter().any(|tracee| {
            tracee.threads.iter().any(|it| is_past_announcement(tracee.pid, &it.registers))
        })
    }

    /// Changes which sockets [`Frozen::check_quiet`] leaves to the caller.
    pub fn allow(&mut self, queues: Queues) {
        self.queues = queues;
    }

    /// The listeners and UDP sockets.
    ///
    /// # Errors
    /// The caller has no descriptors left.
    pub fn queues(&self) -> Result<Vec<Queue>> {
        let queue = |open: &Open| {
            let fd = open.fd.try_clone().map_err(|error| Error::Failed(format!("dup: {error}")))?;
            Ok(Queue { pid: self.members[open.holders[0].0].pid(), number: open.number(), fd })
        };
        self.opens.iter().filter(|open| open.queue.is_some()).map(queue).collect()
    }

    /// Sends the remaining memory and returns all other state.
    ///
    /// # Errors
    /// The tree has state that cannot move, or the sink failed.
    pub fn dump(&mut self, dumper: &mut Dumper<'_>, sink: &dyn Sink) -> Result<Image> {
        let layout = Supplement::RegisterLayout(dvs_sys::xsave::components().to_vec());
        let mut image = Image { supplements: vec![layout], ..Image::default() };
        for index in 0..self.members.len() {
            let process = process::dump(self, dumper.sandbox, index)?;
            let identity = &self.spaces[index].space.identity;
            let clocks = vdso::dump(&self.tracees[index], &identity.vdso, &process)?;
            image.supplements.push(Supplement::Clocks(index, clocks));
            let waits = self.tracees[index].threads.iter().zip(&process.threads);
            image.supplements.extend(waits.filter_map(|(stopped, thread)| {
                Some(Supplement::Waited(thread.id, stopped.since?.elapsed()))
            }));
            let keys = ProtectionKeys::dump(&self.tracees[index], &self.spaces[index].keyed);
            image.supplements.extend(keys.map(|it| Supplement::ProtectionKeys(index, it)));
            image
                .supplements
                .push(Supplement::CallSites(index, dumper.call_sites(&self.spaces[index])?));
            image.processes.push(process);
            for area in &self.spaces[index].segments {
                image
                    .supplements
                    .push(Supplement::Attachment(index, Attachment::of(area, &self.segments)?));
            }
        }
        dumper.send_layout(&self.spaces, sink)?;
        files::dump(self, dumper, sink, &mut image)?;
        let ids = FileIds::dump(&self.tracees, &image, (&dumper.mounts, &dumper.archive))?;
        image.supplements.push(Supplement::FileIds(ids));
        let shared = self.sharers.iter().enumerate().filter(|(_, all)| !all.is_empty());
        image.supplements.extend(shared.map(|(index, _)| Supplement::SharedExternal(index)));
        if dumper.sandbox.keeps_inodes() && !self.segments.is_empty() {
            let helper = self.helper.insert(dumper.sandbox.helper()?);
            self.segments.iter().try_for_each(|segment| segment.send(helper, sink))?;
        }
        for space in &self.spaces {
            dumper.progress.transfers.entry(space.pid()).or_default().send_rest(space, sink)?;
        }
        files::add_late_expiries(self, &mut image);
        Ok(image)
    }

    /// The signals that are queued now.
    ///
    /// # Errors
    /// A process was killed.
    pub fn pending_signals(&self) -> Result<Vec<PendingSignal>> {
        let mut all = Vec::new();
        for (tracee, member) in self.tracees.iter().zip(&self.members) {
            let signal = |thread| move |info| PendingSignal { pid: member.pid(), thread, info };
            all.extend(ptrace::queued_signals(tracee.pid, true)?.into_iter().map(signal(None)));
            for thread in &tracee.threads {
                let queued = ptrace::queued_signals(thread.id, false)?;
                if !queued.is_empty() {
                    let id = TaskStatus::read(thread.id)?.ns_thread.last().copied();
                    all.extend(queued.into_iter().map(signal(id)));
                }
            }
        }
        Ok(all)
    }

    /// Checks that nothing has arrived that an image cannot hold. Repeat it right before the commit.
    ///
    /// # Errors
    /// [`Error::Busy`] for a waiting connection, datagram or file event.
    pub fn check_quiet(&self) -> Result<()> {
        if self.tracees.iter().any(Tracee::was_told_to_stop) {
            return unsupported("it is stopped; send it SIGCONT first");
        }
        let is_readable = |fd| {
            dvs_sys::poll::one(fd, libc::POLLIN, Some(Duration::ZERO))
                .is_ok_and(|it| it & libc::POLLIN != 0)
        };
        let matters =
            |open: &&Open| open.must_be_empty && open.queue.is_none_or(|it| it > self.queues);
        match self.opens.iter().filter(matters).find(|open| is_readable(&open.fd)) {
            Some(open) => busy(format!(
                "descriptor {} has unread connections, datagrams or events",
                open.number()
            )),
            None => Ok(()),
        }
    }

    /// Ends the tree for good, after the commit. Closes all files and kills the descendants.
    ///
    /// `moved` are the signals that the destination has. Later ones stay pending in the returned
    /// root, which is killed when dropped unless its program is replaced.
    ///
    /// # Errors
    /// A process was killed. None of them will run again.
    pub fn retire(mut self, moved: &[PendingSignal]) -> Result<Tracee> {
        self.disarmed.clear();
        self.opens.clear();
        self.tracees.iter_mut().for_each(Tracee::condemn);
        if let Some(helper) = self.helper.take() {
            for error in self.segments.iter().filter_map(|segment| segment.remove(&helper).err()) {
                log::warn!("a System V segment that has moved remains here too: {error}");
            }
        }
        for tracee in &mut self.tracees {
            tracee.close_all()?;
        }
        let root = self.members[0].pid();
        for signal in
            moved.iter().filter(|it| it.pid == root && it.thread.is_none_or(|id| id == root))
        {
            self.tracees[0].take_signal(signal.number())?;
        }
        let mut had_children = false;
        while let Some(tracee) = self.tracees.pop() {
            // Its children are dead. Reaping them frees their pids.
            while syscall!(tracee, SYS_wait4, -1_i64, 0, libc::__WALL | libc::WNOHANG, 0)
                .is_ok_and(|pid| pid != 0)
            {
                had_children = true;
            }
            if self.tracees.is_empty() {
                if had_children {
                    tracee.take_signal(libc::SIGCHLD as u64)?;
                }
                return Ok(tracee);
            }
        }
        busy("the process has ended")
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for (index, timer) in &self.disarmed {
            // This fails only if the process has been killed.
            let _ = restore::arm_timer(&self.tracees[*index], timer);
        }
    }
}
