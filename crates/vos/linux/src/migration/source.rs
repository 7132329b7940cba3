//! The source's side of one leg: pre-copy, freeze, and the commit.

use super::exports::Exports;
use super::history::StartTimes;
use super::jobs::Job;
use super::messages::{Departure, FinalState, Opening, Step};
use super::queues::Forwarding;
use super::sandbox::Container;
use super::shared_files::{Relay, SharedFile};
use crate::Personality;
use crate::core::Placement;
use crate::core::away::Key;
use crate::core::home::{Call, Command, Event};
use crate::core::migration::wants_another_round;
use crate::messages::{Answer, Note, Request, decode, encode};
use crate::ports::PeerError;
use crate::quirks::Quirk;
use crate::supervisor::DEADLINE;
use crate::supervisor::background::is_in_background;
use crate::supervisor::ghosts::GhostToBe;
use crate::supervisor::groups::Group;
use dvs_checkpoint::image::{MAX_PAGE_BYTES, PendingSignal};
use dvs_checkpoint::{
    Clients, Dumper, Error, External, Frozen, Orphan, Queue, Queues, Record, Result, Sink,
};
use dvs_sys::process::pidfd_open;
use dvs_sys::task::{self, TaskStat, TaskStatus};
use dvs_sys::{cpu_features, pipe, stat};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How long a process is frozen again and again to find an instant at which it can move.
const FREEZE_WINDOW: Duration = Duration::from_millis(500);
/// For so long a server may empty its queues itself. Forwarded connections depend on the source, and show another port.
const DRAIN_WINDOW: Duration = Duration::from_millis(100);
/// Time for connections that were already on their way to reach the old listener.
pub(super) const PORT_SETTLING: Duration = Duration::from_millis(2);
/// Begins the text of an error after which the process no longer runs on the source.
pub(super) const AFTER_COMMIT: &str = "after the commit";

/// How a leg changes the place of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// It leaves a ghost on its origin.
    Depart,
    /// It is a placed program that returns to its ghost.
    Return(Key),
    /// It has no parent to wait for it, and leaves nothing behind.
    Orphan,
}

/// The way to the destination for one transfer.
pub(super) struct Link<'a> {
    personality: &'a Personality,
    job: &'a Job,
    pub(super) to: u16,
    pub(super) number: u64,
}

impl Link<'_> {
    pub(super) fn step(&self, step: Step) -> Result<u64> {
        let length = match &step {
            Step::Record(Record::Pages { bytes, .. })
            | Step::State(bytes)
            | Step::Restore(bytes) => bytes.len(),
            Step::Record(Record::Extension(extension)) => extension.content_bytes(),
            _ => 0,
        };
        let peers = &self.personality.peers;
        let message = encode(&Request::Restore(self.number, Box::new(step)))
            .map_err(|error| Error::Failed(error.to_string()))?;
        let answer = if length > 0 {
            peers.call_bulk(self.to, message, DEADLINE)
        } else {
            peers.call(self.to, message, DEADLINE)
        };
        self.job.update(|status| status.bytes += length as u64);
        match answer.map(|bytes| decode(&bytes)) {
            Ok(Ok(Answer::Restore(result))) => result,
            Ok(Err(_)) => Err(Error::Unsupported(
                "it has state that the destination's dvs does not know; upgrade that".into(),
            )),
            Err(PeerError::Gone(_)) => Err(Error::Failed("the destination is lost".into())),
            _ => Err(Error::Failed("the destination did not answer".into())),
        }
    }
}

impl Sink for Link<'_> {
    fn send(&self, record: Record) -> Result<()> {
        if matches!(record, Record::Extension(_)) && self.job.is_balancing.load(Relaxed) {
            return Err(Error::Unsupported(
                "it would be frozen while its large or System V shared memory is copied".into(),
            ));
        }
        self.step(Step::Record(record)).map(drop)
    }
}

/// One attempt to move a process to one node.
struct Leg<'a> {
    personality: &'a Arc<Personality>,
    link: &'a Link<'a>,
    status: TaskStatus,
    route: Route,
    exports: Exports<'a>,
    forwarding: Forwarding<'a>,
    /// The queues that can be forwarded.
    queues: Queues,
    start_times: StartTimes,
    /// The new placement of a process that leaves its origin, until the commit.
    placement: Option<Placement>,
}

/// What the destination holds, and the source needs after the commit.
struct Prepared {
    signals: Vec<PendingSignal>,
    descendants: Vec<u32>,
    queues: Vec<Queue>,
    has_segments: bool,
    /// Relayed regular files, which the ghost keeps open under their numbers.
    kept_files: Vec<(i32, OwnedFd)>,
    shared_files: Vec<SharedFile>,
    /// Time from the freeze until the last step was sent.
    frozen_for: Duration,
}

impl Personality {
    /// Moves a process of this node. It runs on here unless this returns `Ok`, or it has died.
    pub(super) fn run_leg(
        self: &Arc<Self>,
        job: &Job,
        process: u32,
        route: Route,
        to: u16,
        tree: bool,
    ) -> Result<()> {
        let status = TaskStatus::read(process)?;
        let container = Container::new(self)?.with_user_of(&status);
        let link =
            Link { personality: self, job, to, number: self.migrations.next.fetch_add(1, Relaxed) };
        let exports = Exports::new(self, route, to, container.baseline.user(status.uids[1]));
        let mut leg = Leg {
            personality: self,
            link: &link,
            status,
            route,
            exports,
            forwarding: Forwarding::new(self, to, link.number),
            queues: Queues::Empty,
            start_times: StartTimes::new(),
            placement: None,
        };
        let result = leg.run(&container, Dumper::new(&container, process, tree)?);
        if result.is_err() {
            if leg.exports.reclaim_ports() {
                leg.forwarding.fetch_back(
                    task::descendants(vec![process]).flat_map(dvs_checkpoint::listeners).collect(),
                );
            }
            self.post(to, &Note::AbortTransfer(link.number));
            leg.placement
                .into_iter()
                .for_each(|placement| self.home_event(Event::NotPrepared(placement)));
        }
        result
    }

    /// Turns a stopped process into the ghost that is registered for `pid`.
    pub(super) fn become_ghost(
        &self,
        pid: u32,
        tracee: dvs_checkpoint::Tracee,
        arguments: &[u8],
        files: &[(i32, OwnedFd)],
    ) -> Result<()> {
        // The program may have ended already. Its exit status then waits as a signal.
        let registers = self.ghosts_registers(pid).unwrap_or(dvs_sys::ghost::first_registers(
            0,
            self.config.exec_cookie,
            &[0; 16],
        ));
        tracee.replace(self.ghost.as_fd(), arguments, files, registers)
    }
}

/// The descriptor of a process's controlling terminal among its external files.
fn terminal_of(process: u32, files: &[External]) -> Option<i32> {
    let device = TaskStat::read(process).ok()?.terminal;
    let is_it = |file: &&External| {
        let is_own = || {
            task::link(process, &format!("fd/{}", file.number)).is_ok_and(|link| link == file.path)
        };
        file.path.starts_with(b"/dev/pts/")
            && stat::fstat(&file.fd).is_ok_and(|it| it.rdev == u64::from(device))
            && is_own()
    };
    files.iter().find(is_it).map(|file| file.number)
}

impl Leg<'_> {
    fn run(&mut self, container: &Container<'_>, mut dumper: Dumper<'_>) -> Result<()> {
        let opening = self.check(container, &dumper)?;
        self.link.job.update(|status| status.total_bytes = status.bytes + opening.bytes);
        let open = if self.exports.shares_offset { Step::OpenTrappingSeeks } else { Step::Open };
        self.link.step(open(opening))?;
        self.queues = if self.forwarding.is_possible() { Queues::All } else { Queues::Empty };
        self.personality.read_start_times(self.status.process, &mut self.start_times);
        let mut rounds = Vec::new();
        while wants_another_round(&rounds) {
            let bytes = dumper.copy_round(self.link)?;
            self.link.job.update(|status| status.rounds += u32::from(bytes > 0));
            rounds.push(bytes);
        }
        let mut frozen = self.freeze(container, &dumper)?;
        let prepared = self.prepare(&mut frozen, &mut dumper);
        let prepared = prepared.inspect_err(|_| self.exports.keep_connections())?;
        let (processes, frozen_for) = (1 + prepared.descendants.len() as u32, prepared.frozen_for);
        self.commit(frozen, prepared)?;
        let rest = self
            .link
            .step(if self.route == Route::Orphan { Step::Commit } else { Step::Confirm })
            .map_err(|error| Error::Failed(format!("{AFTER_COMMIT}, {error}")))?;
        self.forwarding.deliver();
        self.link.job.update(|status| {
            status.processes = processes;
            status.freeze_microseconds += frozen_for.as_micros() as u64 + rest;
        });
        Ok(())
    }

    /// Refuses what cannot move, without stopping the process.
    fn check(&mut self, container: &Container<'_>, dumper: &Dumper<'_>) -> Result<Opening> {
        let (personality, process) = (self.personality, self.status.process);
        let (bytes, files) = dumper.check()?;
        personality.check_ipc(dumper)?;
        let has_terminal = terminal_of(process, &files).is_some();
        if has_terminal && self.route == Route::Depart && Quirk::Shell.applies_to(&self.status.name)
        {
            return Err(Error::Unsupported("it is a shell with a terminal".into()));
        }
        self.exports.check(self.link, files)?;
        let oom_score =
            String::from_utf8_lossy(&task::text(process, "oom_score_adj")?).trim().parse().ok();
        Ok(Opening {
            pid: self.status.inner_process(),
            returning: match self.route {
                Route::Return(key) => Some(key.placement),
                Route::Depart | Route::Orphan => None,
            },
            bytes,
            cpu_features: if self.link.job.ignores_cpu.load(Relaxed) {
                Vec::new()
            } else {
                cpu_features::needed()
            },
            ids: (
                container.baseline.user(self.status.uids[1]),
                container.baseline.group(self.status.gids[1]),
            ),
            leads_session: match self.route {
                Route::Orphan => self.status.ns_session[0] == process,
                Route::Depart | Route::Return(_) => has_terminal,
            },
            limits: task::limits(process)?,
            oom_score_adjust: oom_score.filter(|score| *score > 0),
        })
    }

    /// Moves the ports, then freezes the process at an instant at which all its state can move.
    fn freeze(&mut self, container: &Container<'_>, dumper: &Dumper<'_>) -> Result<Frozen> {
        let (began, mut pause, mut is_first) = (Instant::now(), Duration::from_millis(1), true);
        loop {
            let mut is_early = false;
            let mut attempt = || {
                if self.exports.move_ports(self.link, &dumper.check()?.1)? {
                    std::thread::sleep(PORT_SETTLING);
                }
                let mut clients = if is_first {
                    Clients::default()
                } else {
                    Clients::stop(container, &[self.status.process])
                };
                // Stopping the clients can outlast the drain window.
                is_early = began.elapsed() < DRAIN_WINDOW;
                let is_draining = is_early || self.link.job.is_balancing.load(Relaxed);
                let mut frozen = dumper.freeze_with(
                    &mut clients,
                    if is_draining { Queues::Empty } else { self.queues },
                )?;
                // A relay cannot give each byte to exactly one of them.
                if let Some(number) =
                    frozen.contested_socket().filter(|_| self.link.job.is_balancing.load(Relaxed))
                {
                    return Err(Error::Unsupported(format!(
                        "descriptor {number} is a socket from which another process may read too"
                    )));
                }
                if self.link.job.is_balancing.load(Relaxed) && frozen.is_starting_code() {
                    return Err(Error::Busy("it is starting a process or mapping memory".into()));
                }
                frozen.allow(self.queues);
                self.exports.check_frozen(&frozen.externals()?)?;
                Ok(frozen)
            };
            match attempt() {
                Err(Error::Busy(_)) if is_early || began.elapsed() < FREEZE_WINDOW => {
                    std::thread::sleep(pause);
                }
                result => return result,
            }
            (pause, is_first) = ((pause * 2).min(FREEZE_WINDOW / 16), false);
        }
    }

    /// Sends the final state. On success the destination holds a complete copy.
    fn prepare(&mut self, frozen: &mut Frozen, dumper: &mut Dumper<'_>) -> Result<Prepared> {
        let (personality, process, pid) =
            (self.personality, self.status.process, self.status.inner_process());
        self.status = TaskStatus::read(process)?;
        let mut image = frozen.dump(dumper, self.link)?;
        personality.save_history(process, std::mem::take(&mut self.start_times), &mut image);
        if let Some(node) = personality.next_start_node(self.link.job, process, self.link.to) {
            image.set_start_node(node);
        }
        let files = frozen.externals()?;
        let is_file = |file: &&External| {
            file.path.starts_with(b"/")
                && !file.path.starts_with(b"/dev/")
                && pipe::capacity(&file.fd).is_err()
        };
        let kept_files = files
            .iter()
            .filter(is_file)
            .filter_map(|file| Some((file.number, file.fd.try_clone().ok()?)))
            .collect();
        let terminal = terminal_of(process, &files);
        let sharers = files.iter().zip(frozen.sharers()).filter(|_| self.route == Route::Depart);
        let shared =
            Vec::from_iter(sharers.map(|(file, holders)| SharedFile::at_origin(file, holders)));
        let (program, departure) = match self.route {
            Route::Return(key) => (Personality::away_key(key), None),
            Route::Orphan => (personality.key_of(Placement(self.link.number)), None),
            Route::Depart => {
                // There is no trapped call. Answering notification 0 does nothing.
                let event = Event::Exec { pid, thread: process, call: Call(0), node: self.link.to };
                let commands = personality.home.lock().unwrap().step(event);
                let mut numbers = None;
                for command in commands {
                    match command {
                        Command::Prepare { placement, lowest_open, .. } => {
                            numbers = Some((placement, lowest_open));
                        }
                        other => personality.home_command(other),
                    }
                }
                let (placement, lowest_open) =
                    numbers.ok_or_else(|| Error::Busy("it is executing another program".into()))?;
                self.placement = Some(placement);
                (personality.key_of(placement), Some((placement, lowest_open)))
            }
        };
        let (files, carried) = self.exports.export(self.link, (program, process), files)?;
        let relayed = |(shared, file): (Option<SharedFile>, _)| {
            Some(shared?.relayed_by(personality, Relay::of(file, &carried)))
        };
        let shared_files = shared.into_iter().zip(&files).filter_map(relayed).collect();
        let standing = personality.standing_of(&self.status);
        if self.route == Route::Orphan {
            image.set_orphan(Orphan { pid, group: standing.0, session: standing.1 });
        }
        let departure = departure.map(|(placement, lowest_open)| Departure {
            placement,
            lowest_open,
            standing,
            carried,
            terminal,
        });
        let mut signals = frozen.pending_signals()?;
        let state =
            FinalState { image: image.encode().into(), signals: signals.clone(), files, departure };
        let mut state =
            postcard::to_stdvec(&state).map_err(|error| Error::Failed(error.to_string()))?;
        state.extend(image.encode_supplements());
        let (first, last) = state.split_at(state.len() - state.len() % MAX_PAGE_BYTES);
        for piece in first.chunks(MAX_PAGE_BYTES) {
            self.link.step(Step::State(piece.to_vec().into()))?;
        }
        let frozen_for = frozen.since().elapsed();
        self.link.step(Step::Restore(last.to_vec().into()))?;
        // Signals that arrive from now on go to the ghost. A flood of them must not prevent the commit.
        for _ in 0..3 {
            let now = frozen.pending_signals()?;
            if now == signals {
                break;
            }
            signals = now;
            self.link.step(Step::Signals(signals.clone()))?;
        }
        let queues = if self.queues == Queues::All { frozen.queues()? } else { Vec::new() };
        self.forwarding.prepare(&queues);
        frozen.check_quiet()?;
        self.exports.check_terminals(frozen)?;
        Ok(Prepared {
            signals,
            descendants: image.pids().skip(1).collect(),
            queues,
            has_segments: image.segment_keys().next().is_some(),
            kept_files,
            shared_files,
            frozen_for,
        })
    }

    /// Gives the process up. It stays frozen from here on, and dies if this thread or node does.
    fn commit(&mut self, frozen: Frozen, prepared: Prepared) -> Result<()> {
        let (personality, process, pid) =
            (self.personality, self.status.process, self.status.inner_process());
        let arguments = task::text(process, "cmdline").unwrap_or_default();
        if let Some(placement) = self.placement {
            self.register_ghost(placement).inspect_err(|_| self.exports.keep_connections())?;
        }
        self.exports.commit();
        self.forwarding.take(prepared.queues);
        personality.migrations.relocate(&prepared.descendants, self.link.to, false);
        if self.route == Route::Orphan {
            personality.migrations.relocate(&[pid], self.link.to, false);
        }
        personality.avoid_relocated_pids();
        let ended = |error: Error| Error::Failed(format!("{AFTER_COMMIT}, {error}"));
        if let Route::Return(key) = self.route {
            // The origin waits until the stand-ins are closed. Freeing the memory can come later.
            drop(prepared.kept_files);
            let root = frozen.retire(&prepared.signals).map_err(ended)?;
            personality.body_moved(key);
            drop(root);
        } else if let Some(placement) = self.placement.take() {
            personality.watch_shared_flags(pid, personality.config.node, prepared.shared_files);
            personality.commit(pid, || true);
            let root = frozen.retire(&prepared.signals).map_err(ended)?;
            personality.become_ghost(pid, root, &arguments, &prepared.kept_files).map_err(ended)?;
            personality.note_group(pid);
            personality.note_ancestors(pid, placement, self.status.parent);
        } else {
            drop(frozen.retire(&prepared.signals).map_err(ended)?);
        }
        if prepared.has_segments {
            // The next look finds that they have left.
            personality.objects.lock().unwrap().used(None, personality.now());
            personality.want_ticks();
        }
        Ok(())
    }

    fn register_ghost(&self, placement: Placement) -> Result<()> {
        let (personality, process) = (self.personality, self.status.process);
        let stat = TaskStat::read(process)?;
        personality.watch_ghost(GhostToBe {
            placement,
            node: self.link.to,
            pid: self.status.inner_process(),
            process,
            parent: self.status.parent,
            handle: pidfd_open(process)?,
            path: self.status.name.clone(),
            group: Group::of(&self.status),
            in_background: stat.terminal != 0 && is_in_background(&stat),
            descriptors_end: 0,
        })?;
        if personality
            .home
            .lock()
            .unwrap()
            .step(Event::Prepared(placement))
            .contains(&Command::Convert(placement))
        {
            return Ok(());
        }
        personality.unwatch_ghost(self.status.inner_process(), placement);
        Err(Error::Failed("the destination is lost".into()))
    }
}
