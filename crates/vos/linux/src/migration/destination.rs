//! The destination's side of one leg. A thread per transfer owns the processes under construction.

use super::Migrations;
use super::imports::{self, Imports};
use super::messages::{Departure, FinalState, Opening, Step};
use super::sandbox::Container;
use super::shared_files::SharedFile;
use crate::Personality;
use crate::core::away::{self, Key};
use crate::core::migration::{Destination, Event, Verdict};
use crate::core::{MOVED, Placement, home};
use crate::messages::Answer;
use crate::ports::Launched;
use dvs_checkpoint::image::{MAX_OBJECT_BYTES, PendingSignal};
use dvs_checkpoint::{Error, Image, Orphan, Pages, Record, Restorer, Result, Tracee};
use dvs_container::launch::{LaunchId, LaunchSpec, SessionSpec};
use dvs_sys::ghost::DOORBELL;
use dvs_sys::process;
use dvs_sys::task::{self, TaskStat};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Most transfers that arrive at one node at a time.
const MAX_TRANSFERS: usize = 32;
/// How long the source may send nothing before an incomplete copy is discarded.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a waiting transfer checks that its process and container still exist.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Most bytes of the final state: memory objects, and as much again for socket queues and the rest.
const MAX_STATE_BYTES: u64 = 2 * MAX_OBJECT_BYTES;

/// Receives the outcome of a step.
pub(crate) type Answered = Box<dyn FnOnce(Result<u64>) + Send>;

enum Input {
    Step(Step, Answered),
    Event(Event),
    /// Pages were written by another thread.
    Progress,
}

/// The handle of an incoming transfer.
pub(super) struct Transfer {
    inputs: Sender<Input>,
    pages: Pages,
    /// The pid of the root.
    pid: u32,
    /// The pid of the ghost that the process returns to.
    ghost: Option<u32>,
    /// The placement of a process that has left its origin, once it is known.
    key: Option<Key>,
}

impl Migrations {
    fn notify(&self, matches: impl Fn(&(u16, u64), &Transfer) -> bool, event: Event) -> bool {
        let arriving = self.arriving.lock().unwrap();
        let found = arriving.iter().filter(|(name, transfer)| matches(name, transfer));
        found.filter(|(_, transfer)| transfer.inputs.send(Input::Event(event)).is_ok()).count() > 0
    }

    /// Whether a pid belongs to a copy that is still being built.
    pub(crate) fn is_arriving(&self, pid: u32) -> bool {
        self.arriving.lock().unwrap().values().any(|it| it.pid == pid && it.ghost.is_none())
    }

    pub(crate) fn abort_transfer(&self, from: u16, number: u64) {
        self.notify(|name, _| *name == (from, number), Event::Abort);
        self.adopted_ports.abort((from, number));
    }

    pub(super) fn abort_transfers_from(&self, node: u16) {
        self.notify(|name, _| name.0 == node, Event::Abort);
    }

    /// Passes the origin's decision to the transfer that holds this placement. False if there is none.
    pub(crate) fn decide(&self, key: Key, commit: bool) -> bool {
        self.notify(
            |_, transfer| transfer.key == Some(key),
            if commit { Event::Commit } else { Event::Abort },
        )
    }

    /// A ghost's program has ended. True if it has moved into the ghost, which must not end then.
    pub(crate) fn body_ended(&self, pid: u32, status: i32) -> bool {
        let event = if status == MOVED { Event::Commit } else { Event::Abort };
        self.notify(|_, transfer| transfer.ghost == Some(pid), event) && status == MOVED
    }
}

impl Personality {
    /// Handles a step of a transfer from another node. Does not wait.
    pub(crate) fn restore_step(
        self: &Arc<Self>,
        from: u16,
        number: u64,
        step: Step,
        answered: Answered,
    ) {
        let mut arriving = self.migrations.arriving.lock().unwrap();
        let traps_seeks = matches!(step, Step::OpenTrappingSeeks(_));
        match (step, arriving.get(&(from, number))) {
            (Step::Open(opening) | Step::OpenTrappingSeeks(opening), None) => {
                let ghost = opening.returning.map(|_| opening.pid);
                if arriving.len() >= MAX_TRANSFERS
                    || ghost.is_some() && arriving.values().any(|it| it.ghost == ghost)
                {
                    return answered(Err(Error::Busy(
                        "the destination is busy with other migrations".into(),
                    )));
                }
                let ((inputs, received), pages) = (channel(), Pages::default());
                let transfer =
                    Transfer { inputs, pages: pages.clone(), pid: opening.pid, ghost, key: None };
                let personality = Arc::clone(self);
                let work = move || {
                    personality.receive(
                        (from, number),
                        (&opening, traps_seeks),
                        pages,
                        &received,
                        answered,
                    );
                };
                // Without a thread the call is dropped, and the source gives up.
                if std::thread::Builder::new().name("restore".into()).spawn(work).is_ok() {
                    arriving.insert((from, number), transfer);
                }
            }
            (Step::Record(Record::Pages { pid, runs, bytes }), Some(transfer)) => {
                let _ = transfer.inputs.send(Input::Progress);
                let pages = transfer.pages.clone();
                let _ =
                    self.pool.run(move || answered(pages.write(pid, &runs, &bytes).map(|()| 0)));
            }
            (step, Some(transfer)) => drop(transfer.inputs.send(Input::Step(step, answered))),
            (_, None) => {
                answered(Err(Error::Failed("the destination has discarded its copy".into())));
            }
        }
    }

    fn receive(
        self: &Arc<Self>,
        name: (u16, u64),
        (opening, traps_seeks): (&Opening, bool),
        pages: Pages,
        inputs: &Receiver<Input>,
        answered: Answered,
    ) {
        self.migrations.fifos.has_moved.store(true, std::sync::atomic::Ordering::SeqCst);
        let mut last_answer = Some(answered);
        let result =
            self.open_transfer(name.0, opening, traps_seeks).and_then(|(holder, placeholder)| {
                let container = Container::new(self)?.with_user(opening.ids);
                let arrival = Arrival {
                    personality: self,
                    name,
                    pid: opening.pid,
                    holder,
                    imports: Imports::new(self, name, opening.pid),
                    restorer: Restorer::new(&container, placeholder, pages),
                    state: Vec::new(),
                    signals: Vec::new(),
                    descendants: Vec::new(),
                    history: Vec::new(),
                    segment_keys: Vec::new(),
                    orphan: None,
                    restore_began: Instant::now(),
                };
                last_answer.take().into_iter().for_each(|answered| answered(Ok(0)));
                arrival.run(inputs, &mut last_answer)
            });
        // After a commit, the source's last question may still be on its way.
        while result.is_ok() && last_answer.is_none() {
            match inputs.recv_timeout(IDLE_TIMEOUT) {
                Ok(Input::Step(_, answered)) => last_answer = Some(answered),
                Ok(Input::Progress) => {}
                Ok(Input::Event(_)) | Err(_) => break,
            }
        }
        self.migrations.arriving.lock().unwrap().remove(&name);
        let waiting = inputs
            .try_iter()
            .filter_map(|it| if let Input::Step(_, answered) = it { Some(answered) } else { None });
        last_answer.into_iter().chain(waiting).for_each(|answered| answered(result.clone()));
        self.expire_ports(name);
    }

    /// Checks the resources, and stops the process that will become the copy.
    fn open_transfer(
        &self,
        from: u16,
        opening: &Opening,
        traps_seeks: bool,
    ) -> Result<(Holder, Tracee)> {
        self.check_resources(&opening.cpu_features, opening.bytes)?;
        let Some(placement) = opening.returning else {
            return self.launch_placeholder(opening, traps_seeks);
        };
        let is_placed = self.home.lock().unwrap().ghost(opening.pid) == Some((from, placement));
        let ghost = self.ghosts.lock().unwrap().of(placement).map(|ghost| ghost.process);
        let process =
            ghost.filter(|_| is_placed).ok_or_else(|| Error::Busy("its ghost has ended".into()))?;
        let tracee = Tracee::seize(process, self.injection_cookie())
            .map_err(|error| Error::Busy(error.to_string()))?;
        // Anywhere else, the ghost may have taken a signal that it has not reported yet.
        // After a pause, the kernel continues its `poll` as `restart_syscall`.
        if ![libc::SYS_poll, libc::SYS_restart_syscall].contains(&tracee.interrupted_call()) {
            return Err(Error::Busy("it keeps receiving signals".into()));
        }
        let is_file = |number: &i32| {
            task::link(process, &format!("fd/{number}")).is_ok_and(|link| link.starts_with(b"/"))
        };
        let numbers = task::descriptors(process)?.0.into_iter().map(|it| it.number).filter(is_file);
        let files =
            numbers.map(|number| Ok((number, tracee.duplicate(number)?))).collect::<Result<_>>()?;
        Ok((
            Holder::Ghost { placement, process, arguments: task::text(process, "cmdline")?, files },
            tracee,
        ))
    }

    fn launch_placeholder(&self, opening: &Opening, traps_seeks: bool) -> Result<(Holder, Tracee)> {
        let spec = LaunchSpec {
            session: if opening.leads_session {
                SessionSpec::New { terminal: None }
            } else {
                SessionSpec::OwnGroup
            },
            oom_score_adjust: opening.oom_score_adjust,
            ..self.placeholder_spec(opening.pid, opening.ids, &opening.limits)?
        };
        let (id, launched) = self.launch_idle_with(spec, traps_seeks)?;
        Ok((Holder::Placeholder { id, launched }, self.seize_idle(launched)?))
    }
}

/// The process that becomes the root of the copy.
enum Holder {
    /// A new child of the launcher.
    Placeholder { id: LaunchId, launched: Launched },
    /// The process's own ghost, with what it needs to become a ghost again.
    Ghost { placement: Placement, process: u32, arguments: Vec<u8>, files: Vec<(i32, OwnedFd)> },
}

impl Holder {
    fn process(&self) -> u32 {
        match self {
            Holder::Placeholder { launched, .. } => launched.host_pid,
            Holder::Ghost { process, .. } => *process,
        }
    }
}

struct Arrival<'a> {
    personality: &'a Arc<Personality>,
    name: (u16, u64),
    pid: u32,
    holder: Holder,
    imports: Imports<'a>,
    restorer: Restorer<'a>,
    /// The pieces of the final state so far.
    state: Vec<u8>,
    signals: Vec<PendingSignal>,
    descendants: Vec<u32>,
    /// The image's annotation.
    history: Vec<u8>,
    segment_keys: Vec<i32>,
    /// The ids of a root that has no ghost.
    orphan: Option<Orphan>,
    restore_began: Instant,
}

impl Arrival<'_> {
    /// Serves the transfer until its verdict. A step that must be answered after that goes to `last_answer`.
    fn run(mut self, inputs: &Receiver<Input>, last_answer: &mut Option<Answered>) -> Result<u64> {
        let (mut core, mut heard) = (Destination::default(), Instant::now());
        let mut failure = Error::Failed("the destination has discarded its copy".into());
        loop {
            let input = inputs.recv_timeout(CHECK_INTERVAL).inspect(|_| heard = Instant::now());
            let event = match input {
                Ok(Input::Progress) => continue,
                Ok(Input::Event(event)) => event,
                Ok(Input::Step(Step::Confirm, answered)) => {
                    *last_answer = Some(answered);
                    continue;
                }
                Ok(Input::Step(Step::Commit, answered)) => {
                    *last_answer = Some(answered);
                    if self.orphan.is_some() { Event::Commit } else { Event::Abort }
                }
                Ok(Input::Step(step, answered)) => {
                    let completes = matches!(step, Step::Restore(_));
                    if let Err(error) = self.step(step) {
                        (failure, *last_answer) = (error, Some(answered));
                        Event::Abort
                    } else {
                        if completes {
                            core.step(Event::Restored);
                        }
                        answered(Ok(0));
                        continue;
                    }
                }
                Err(_) if self.personality.is_stopped() || self.has_died() => Event::Abort,
                Err(_) if heard.elapsed() > IDLE_TIMEOUT => Event::Timeout,
                Err(_) => continue,
            };
            match core.step(event) {
                Some(Verdict::Run) => return self.resume(),
                Some(Verdict::Discard) => {
                    self.discard();
                    return Err(failure);
                }
                None => {}
            }
        }
    }

    fn has_died(&self) -> bool {
        !TaskStat::read(self.holder.process()).is_ok_and(|stat| stat.state != b'Z')
    }

    fn step(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Record(record) => self.restorer.apply(record),
            Step::Ports(ports) => self.imports.adopt_ports(&ports),
            Step::Hold(connections) => self.imports.hold_connections(&connections),
            Step::State(_) if self.state.len() as u64 > MAX_STATE_BYTES => {
                Err(Error::Unsupported(format!(
                    "its state apart from private memory exceeds {} MiB",
                    MAX_STATE_BYTES >> 20
                )))
            }
            Step::State(piece) => {
                self.state.extend_from_slice(&piece);
                Ok(())
            }
            Step::Restore(piece) => {
                self.restore_began = Instant::now();
                self.state.extend_from_slice(&piece);
                let bytes = std::mem::take(&mut self.state);
                let (state, supplements) = postcard::take_from_bytes(&bytes)
                    .map_err(|_| Error::Failed("the process image is damaged".into()))?;
                self.restore(state, supplements)
            }
            Step::Signals(signals) => {
                self.signals = signals;
                Ok(())
            }
            Step::Open(_) | Step::OpenTrappingSeeks(_) | Step::Commit | Step::Confirm => {
                Err(Error::Failed("a step came out of order".into()))
            }
        }
    }

    fn restore(&mut self, mut state: FinalState, supplements: &[u8]) -> Result<()> {
        let image = Image::decode(&state.image)?.with_supplements(supplements)?;
        self.descendants = image.pids().skip(1).collect();
        self.history = image.annotation().unwrap_or_default().to_vec();
        self.segment_keys = image.segment_keys().collect();
        self.signals = std::mem::take(&mut state.signals);
        match (state.departure.take(), &self.holder) {
            (Some(departure), Holder::Placeholder { .. }) => {
                self.restore_placed(image, &state, departure)
            }
            (None, Holder::Ghost { placement, .. }) => {
                self.personality.home_event(home::Event::Returning(*placement, true));
                let supplied = self.imports.supply((&image, &state.files), Vec::new())?;
                self.restorer.restore(image, supplied)
            }
            (None, Holder::Placeholder { .. }) => {
                // Earlier releases send no ids.
                let pid = self.pid;
                self.orphan = image.orphan().or(Some(Orphan { pid, group: pid, session: 0 }));
                let supplied = self.imports.supply((&image, &state.files), Vec::new())?;
                self.restorer.restore(image, supplied)
            }
            _ => Err(Error::Failed("the transfer changed its direction".into())),
        }
    }

    /// Restores the process as a placed program, which its origin then releases or aborts.
    fn restore_placed(
        &mut self,
        image: Image,
        state: &FinalState,
        departure: Departure,
    ) -> Result<()> {
        let (personality, aborted) =
            (self.personality, || Error::Failed("the origin has given the placement up".into()));
        let key = Key { home: self.name.0, placement: departure.placement };
        let commands = personality
            .away
            .lock()
            .unwrap()
            .step(away::Event::Prepare { key, lowest_open: departure.lowest_open });
        let is_wanted = commands.contains(&away::Command::Launch(key));
        commands.into_iter().for_each(|command| personality.away_command(command));
        if !is_wanted {
            return Err(aborted());
        }
        let (program, process) = (Personality::away_key(key), self.holder.process());
        let restore = || {
            let local = personality.carry.import(key.home, program, departure.carried);
            let local = local
                .map_err(|errno| dvs_sys::error::SysError::new("relaying a descriptor", errno))?;
            let supplied = self.imports.supply((&image, &state.files), local)?;
            self.restorer.restore(image, supplied)?;
            departure
                .terminal
                .into_iter()
                .try_for_each(|number| self.restorer.control_terminal(number))?;
            let duplicate = |number| {
                let (holder, number) =
                    self.restorer.external(imports::index_of(&state.files, number)?)?;
                holder.duplicate(number).ok()
            };
            if personality.carry.body_ready(program, process, &duplicate) {
                Ok(())
            } else {
                Err(aborted())
            }
        };
        restore().inspect_err(|_| drop(personality.not_prepared(key, None)))?;
        let Holder::Placeholder { id, launched } = &self.holder else { return Err(aborted()) };
        if let Some(transfer) = personality.migrations.arriving.lock().unwrap().get_mut(&self.name)
        {
            transfer.key = Some(key);
        }
        if personality.hold_restored(key, *id, *launched, departure.standing) == Answer::Prepared {
            Ok(())
        } else {
            Err(aborted())
        }
    }

    fn resume(mut self) -> Result<u64> {
        let (personality, process) = (self.personality, self.holder.process());
        let is_placed = self.orphan.is_none() && matches!(self.holder, Holder::Placeholder { .. });
        if let Some(ids) = self.orphan {
            self.descendants.push(self.pid);
            personality.adopt(process, ids);
        }
        personality.announce_relocation(self.descendants, false);
        personality.migrations.note_result(process, Ok(self.name.0));
        if let Holder::Ghost { placement, .. } = self.holder {
            // The placement is over, and the pid is an ordinary process of this node again.
            drop(self.holder);
            personality.process_gone(placement);
            personality.counted_here(process, crate::Reason::Policy);
            while self.restorer.root().take_signal(DOORBELL as u64)? {}
        }
        personality.restore_history(process, &self.history);
        if is_placed {
            let shared = self.restorer.shared_descriptors().into_iter();
            let files = shared.filter_map(|holder| SharedFile::of(vec![holder])).collect();
            personality.watch_shared_flags(self.pid, self.name.0, files);
        }
        personality.announce_segments(self.name.0, process, &self.segment_keys);
        self.imports.release();
        self.restorer.resume(&self.signals)?;
        Ok(self.restore_began.elapsed().as_micros() as u64)
    }

    fn discard(self) {
        let Arrival { personality, pid, holder, imports, restorer, .. } = self;
        drop(imports);
        match holder {
            // The launcher reports the death of a held copy, as for any placed program.
            Holder::Placeholder { .. } => drop(restorer),
            Holder::Ghost { placement, arguments, files, .. } => {
                let handle =
                    personality.ghosts.lock().unwrap().get(pid).map(|ghost| ghost.handle());
                if let Err(error) = restorer
                    .abandon()
                    .and_then(|root| personality.become_ghost(pid, root, &arguments, &files))
                {
                    log::warn!(
                        "the ghost of process {pid} did not survive a failed migration: {error}"
                    );
                }
                personality.home_event(home::Event::Returning(placement, false));
                // Makes the ghost fetch orders that were given meanwhile.
                let _ = handle.map(|handle| process::pidfd_send_signal(handle.as_fd(), DOORBELL));
            }
        }
    }
}
