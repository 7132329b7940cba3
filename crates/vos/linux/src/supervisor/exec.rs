//! Placement of one program, from its trapped execve to its ghost, on one thread.

use super::Personality;
use super::convert::{Caller, Conversion};
use super::family::Family;
use super::folder_locks::locks_for_caller;
use super::ghosts::GhostToBe;
use super::terminals::{Controlling, has_terminal, prompts};
use crate::both_ends::{self, BothEnds};
use crate::core::Placement;
use crate::core::home::{Call, Command, Event};
use crate::image::{self, ExecArguments, Image};
use crate::messages::{Answer, Prepare, Request, decode, encode};
use crate::observers::{looks_at_processes, starts_daemons, tuned};
use crate::output_sync::shares_output_lock;
use crate::ports::PeerError;
use crate::quirks::Quirk;
use crate::reason::Reason;
use crate::shared_memory::{self, Shared};
use dvs_carry::{CarriedDescriptor, InheritedDescriptor, Refusal};
use dvs_container::launch::SessionSpec;
use dvs_pm::placement::{Cause, Policy};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskStat, TaskStatus};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How long another node may take to hold a program ready; then it runs at home.
const PREPARE_DEADLINE: Duration = Duration::from_secs(20);
/// How long a program that looks at processes waits for those that are just being placed, at most; and the
/// pause between two looks.
const SETTLE_WAIT: Duration = Duration::from_millis(100);
const SETTLE_PAUSE: Duration = Duration::from_micros(200);

/// Where a program goes, under which number, and its process group and session.
struct Chosen {
    node: u16,
    placement: Placement,
    lowest_open: Placement,
    group: u32,
    session: u32,
    shared: Shared,
}

/// Whether a thread is being killed or gone.
pub(crate) fn is_dying(thread: u32) -> bool {
    let killed = |status: TaskStatus| status.pending & 1 << (libc::SIGKILL - 1) != 0;
    TaskStat::read(thread).map_or(true, |stat| stat.exiting)
        || TaskStatus::read(thread).map_or(true, killed)
}

impl Personality {
    /// Places no program from now on. On another node it would see another, empty tmpfs.
    pub fn keep_programs_with_tmpfs(&self) {
        self.has_tmpfs.get_or_init(|| ());
    }

    /// Decides what can be decided without reading anything of the caller.
    pub(crate) fn exec_at_once(self: &Arc<Self>, call: &Notification) -> bool {
        if self.bodies.lock().unwrap().is_body(call.pid) {
            self.counters.stayed(call.pid, Reason::Placed);
            let _ = self.listener.proceed(call.id);
            return true;
        }
        if self.has_tmpfs.get().is_some() {
            self.counters.stayed(call.pid, Reason::Tmpfs);
            let _ = self.listener.proceed(call.id);
            return true;
        }
        if self.is_being_migrated(call.pid) {
            self.counters.stayed(call.pid, Reason::Busy);
            let _ = self.listener.proceed(call.id);
            return true;
        }
        let now = self.now();
        let together = self.sharing.lock().unwrap().together();
        let node = if let Some(node) = self.node_of_rank(call) {
            self.placement.lock().unwrap().count(node, call.pid, now, Cause::Bound);
            node
        } else if let Some(node) = together
            && self.config.policy != Policy::Home
        {
            if node == self.config.node {
                self.counters.stayed(call.pid, Reason::Sharing);
                let _ = self.listener.proceed(call.id);
                return true;
            }
            self.placement.lock().unwrap().count(node, call.pid, now, Cause::Bound);
            node
        } else {
            let mut placement = self.placement.lock().unwrap();
            if placement.nodes().nth(1).is_none() {
                self.config.node
            } else {
                placement.choose(now, call.pid, &Family)
            }
        };
        if node == self.config.node {
            self.counters.stayed(call.pid, Reason::Policy);
            let _ = self.listener.proceed(call.id);
            return true;
        }
        self.reception.choose(call.id, node);
        false
    }

    /// Carries a placement through.
    pub(crate) fn exec(self: &Arc<Self>, call: &Notification) {
        let node = self.reception.chosen(call.id).unwrap_or(self.config.node);
        let (image, (group, session)) = match self.read_image(call) {
            Ok(read) => read,
            Err(reason) => {
                self.counted_here(call.pid, reason);
                // A caller that was killed meanwhile has not stayed for any reason.
                let dying = is_dying(call.pid);
                if self.listener.proceed(call.id).is_ok() && !dying {
                    self.counters.stayed(call.pid, reason);
                }
                return;
            }
        };
        let shared = self.shared_with_caller(call.pid, &image);
        let node =
            if shared == Shared::Semaphores { self.node_for_worker(call, node) } else { node };
        if node == self.config.node {
            self.counters.stayed(call.pid, Reason::Policy);
            let _ = self.listener.proceed(call.id);
            return;
        }
        let event = Event::Exec { pid: image.pid, thread: call.pid, call: Call(call.id), node };
        let commands = self.home.lock().unwrap().step(event);
        let mut prepare = None;
        for command in commands {
            match command {
                Command::Prepare { placement, lowest_open, .. } => {
                    prepare = Some((placement, lowest_open));
                }
                other => self.home_command(other),
            }
        }
        // None: another thread of the caller was first, and this one waits for its fate.
        if let Some((placement, lowest_open)) = prepare {
            let chosen = Chosen { node, placement, lowest_open, group, session, shared };
            self.place(call, image, chosen);
        }
    }

    /// A program has to stay. (Where it was not found, it is looked for further.)
    pub(crate) fn counted_here(&self, process: u32, reason: Reason) {
        if reason != Reason::NotFound {
            self.placement.lock().unwrap().count(
                self.config.node,
                process,
                self.now(),
                Cause::Bound,
            );
        }
    }

    /// The image, and the caller's process group and session.
    fn read_image(&self, call: &Notification) -> Result<(Image, (u32, u32)), Reason> {
        let baseline = self.baseline().ok_or(Reason::Failed)?;
        let status = TaskStatus::read(call.pid).map_err(|_| Reason::Failed)?;
        if self.bodies.lock().unwrap().is_body(status.process) {
            return Err(Reason::Placed);
        }
        if status.process == self.init {
            return Err(Reason::First);
        }
        if self.is_pinned(status.process) || self.may_be_confined(call.pid, &status) {
            return Err(Reason::Pinned);
        }
        if starts_daemons(&status.name) {
            return Err(Reason::Observer);
        }
        let image = image::read(call, &status, baseline, &*self.files)?;
        Ok((image, self.standing_of(&status)))
    }

    fn place(
        self: &Arc<Self>,
        call: &Notification,
        image: Image,
        Chosen { node, placement, lowest_open, group, session, shared }: Chosen,
    ) {
        let stays = |reason: Reason, event: Event| {
            self.counters.stayed(call.pid, reason);
            self.counted_here(call.pid, reason);
            self.home_event(event);
        };
        self.files.settle();
        if let Some(connections) = &self.connections {
            connections.tell_ends();
            connections.flush_before_placement(call.pid);
        }
        let Some(exec) = ExecArguments::of(call) else { return };
        let (pid, empty_string) = (image.pid, image.empty_string);
        let caller = Caller { pid, thread: call.pid, call: call.id, exec, empty_string };
        // Most programs have neither, and are spared the look.
        let cares = has_terminal(&image.descriptors) || prompts(&image);
        let controlling = if cares { Controlling::of(&image) } else { Controlling::None };
        if self.is_shell_with_terminal(&image)
            || controlling == Controlling::Closed && prompts(&image)
        {
            stays(Reason::Terminal, Event::Withdrawn(placement));
            return;
        }
        let (path, arguments) = (&image.spec.path.0, &image.spec.arguments);
        let runs_here =
            |pid| self.process_of(pid).is_ok() && self.ghosts.lock().unwrap().get(pid).is_none();
        if looks_at_processes(path, arguments) || tuned(path, arguments).any(runs_here) {
            self.let_settle(placement);
            stays(Reason::Observer, Event::Withdrawn(placement));
            return;
        }
        if shared == Shared::Memory
            || shared == Shared::Semaphores && !self.begin_trial(image.process, pid)
        {
            stays(Reason::Sharing, Event::Withdrawn(placement));
            return;
        }
        if locks_for_caller(path, &image.descriptors)
            || shares_output_lock(image.process, &image.spec.environment)
        {
            stays(Reason::Descriptors, Event::Withdrawn(placement));
            return;
        }
        let both_ends = both_ends::look(path, &image.descriptors, &image.spec.environment);
        if self.retries.get().is_some()
            && !self.is_bound(call)
            && self.stays_for_retry(&image, both_ends)
        {
            stays(Reason::Retry, Event::Withdrawn(placement));
            return;
        }
        let (mut spec, mut inherited) = (image.spec, image.descriptors);
        let streams = self.streams_for_retry(&inherited);
        let jobserver = match both_ends {
            BothEnds::Carried | BothEnds::Jobserver => None,
            // The workers of a pool get both ends of its queues.
            BothEnds::Stay if shared == Shared::Semaphores => None,
            BothEnds::OwnJobserver(ends) => {
                inherited.retain(|descriptor| !ends.contains(&descriptor.number));
                Some(ends)
            }
            BothEnds::Stay => {
                stays(Reason::Descriptors, Event::Withdrawn(placement));
                return;
            }
        };
        let exported = self.export(node, (placement, image.process), inherited, shared);
        let descriptors = match exported {
            Ok(descriptors) => descriptors,
            Err(refusal) => {
                log::debug!("{} stays: {refusal}", image.pid);
                stays(Reason::from(&refusal), Event::Withdrawn(placement));
                return;
            }
        };
        if let Some(streams) = streams {
            self.save_for_retry(placement, &spec, &descriptors, streams);
        }
        if let Controlling::Open { number, .. } = controlling {
            spec.session = SessionSpec::New { terminal: Some(number) };
        }
        let future = GhostToBe {
            placement,
            node,
            pid: image.pid,
            process: image.process,
            parent: image.parent,
            handle: image.handle,
            path: spec.path.0.clone(),
            group: image.group,
            in_background: matches!(controlling, Controlling::Open { in_background: true, .. }),
            descriptors_end: image.descriptors_end,
        };
        let prepare =
            Prepare { placement, lowest_open, spec, group, session, descriptors, jobserver };
        let Ok(bytes) = encode(&Request::Prepare(Box::new(prepare))) else {
            stays(Reason::TooLarge, Event::Withdrawn(placement));
            return;
        };
        match self.ask(node, bytes, PREPARE_DEADLINE) {
            Ok(Answer::Prepared) => self.make_ghost(&caller, placement, future),
            Ok(Answer::Impossible(errno)) => {
                stays(Reason::NotFound, Event::Impossible(placement, errno));
            }
            Ok(_) | Err(PeerError::TimedOut(_)) => {
                stays(Reason::Refused, Event::NotPrepared(placement));
            }
            Err(PeerError::Gone(_)) => {
                self.placement.lock().unwrap().remove(node);
                stays(Reason::NodeLost, Event::NotPrepared(placement));
            }
        }
    }

    fn shared_with_caller(&self, thread: u32, image: &Image) -> Shared {
        if image.spec.arguments.iter().any(|word| Quirk::ForkServer.applies_to(word)) {
            Shared::Memory
        } else if self.uses_dev_shm.load(Relaxed) {
            shared_memory::shared_with(thread, &image.descriptors)
        } else {
            Shared::Nothing
        }
    }

    /// Whether a program must run on the node of its rank or of the container's IPC objects.
    fn is_bound(&self, call: &Notification) -> bool {
        self.node_of_rank(call).is_some() || self.sharing.lock().unwrap().together().is_some()
    }

    /// Replaces the load policy's choice for a worker of a pool, unless that is bound to `chosen`.
    fn node_for_worker(&self, call: &Notification, chosen: u16) -> u16 {
        if self.is_bound(call) || self.config.policy != Policy::Load {
            return chosen;
        }
        self.placement.lock().unwrap().choose_for_worker(self.now(), call.pid, &Family)
    }

    /// Exports a program's descriptors. Pipes that semaphores may guard become proxy files, which buffer nothing.
    fn export(
        &self,
        node: u16,
        (placement, process): (Placement, u32),
        descriptors: Vec<InheritedDescriptor>,
        shared: Shared,
    ) -> Result<Vec<CarriedDescriptor>, Refusal> {
        let key = self.key_of(placement);
        let Some(carrier) = self.carry.carrier().filter(|_| shared == Shared::Semaphores) else {
            return self.carry.export(node, key, process, descriptors);
        };
        let numbers = descriptors.iter().map(|it| it.number).filter(|it| *it != libc::STDIN_FILENO);
        let exporter = carrier.exporter().with_shared_pipes(numbers.collect());
        exporter.export_of(node, key, process, descriptors)
    }

    /// Waits until what was placed before looks like the programs that it stands for.
    pub(crate) fn let_settle(&self, placement: Placement) {
        let end = Instant::now() + SETTLE_WAIT;
        let settled = || {
            let undecided = self.home.lock().unwrap().is_undecided_before(placement);
            !undecided && self.all_look_so_before(placement)
        };
        while !settled() && Instant::now() < end {
            std::thread::sleep(SETTLE_PAUSE);
        }
    }

    fn make_ghost(self: &Arc<Self>, caller: &Caller, placement: Placement, future: GhostToBe) {
        let commands = self.home.lock().unwrap().step(Event::Prepared(placement));
        if !commands.contains(&Command::Convert(placement)) {
            for command in commands {
                self.home_command(command);
            }
            return;
        }
        let (pid, parent) = (future.pid, future.parent);
        if self.watch_ghost(future).is_err() {
            self.counters.stayed(caller.thread, Reason::Failed);
            self.home_event(Event::NotConverted(placement));
            return;
        }
        match self.convert(caller) {
            // By now the program may run already.
            Conversion::Ghost => {
                self.note_group(pid);
                self.note_ancestors(pid, placement, parent);
            }
            Conversion::Own => {
                if !is_dying(caller.thread) {
                    self.counters.stayed(caller.thread, Reason::Failed);
                }
                self.home_event(Event::NotConverted(placement));
            }
            // Its thread may have been killed by another one's exec, with the process alive.
            Conversion::Gone => self.home_event(Event::NotConverted(placement)),
        }
    }

    /// A question to another node.
    pub(crate) fn ask(
        &self,
        node: u16,
        bytes: Vec<u8>,
        deadline: Duration,
    ) -> Result<Answer, PeerError> {
        let answer = self.peers.call(node, bytes, deadline)?;
        decode(&answer).map_err(|_| PeerError::TimedOut(node))
    }

    /// Nothing of a placement is needed any more.
    pub(crate) fn forget_placement(self: &Arc<Self>, placement: Placement) {
        let pid = self.ghosts.lock().unwrap().pid(placement);
        let watched = pid.and_then(|pid| self.unwatch_ghost(pid, placement)).is_some();
        let key = self.key_of(placement);
        self.take_saved_exec(placement);
        self.release_streams(|holds| holds.over(placement));
        if watched {
            self.carry.finished(key);
        } else {
            self.carry.withdraw(key);
        }
    }
}
