//! The life of a shim: spare, serving, without a daemon, taken over, ended.
//!
//! A spare shim keeps containers prepared ([`Warm`]). After a short container it is spare again, so commands that follow
//! each other start no process. One whose container lasts *retires*: it drops what it has prepared, and will exit
//! with that container. So does one that has lost its daemon, since the next one may have another binary.

use super::channel::{Line, Pending};
use super::job::{self, Job};
use super::messages::{Birth, Order, Report, Role, VERSION};
use crate::listener::Place;
use crate::machine::Machine;
use crate::{lifecycle, state};
use dvs_api::protocol::{EndedHow, Failure};
use dvs_api::sync::lock;
use dvs_api::wire::{self, WireError};
use dvs_container::KeeperProgram;
use dvs_runtime::prewarm::Warm;
use dvs_runtime::takeover;
use dvs_store::config::DaemonConfig;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::poll::EventFd;
use dvs_sys::signals::SignalFd;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A shim retires when its container has run for so long, and says so when it has had none for so long. Figures of
/// links are told this often.
const TICK: Duration = Duration::from_secs(1);
/// How long the end of a container waits until the daemon has freed its name.
const END_PATIENCE: Duration = Duration::from_secs(10);
/// How long a shim that has nothing to serve waits for the clean-up of its last containers.
const CLEAN_PATIENCE: Duration = Duration::from_secs(60);

/// See the module.
pub(super) struct Shim {
    pub(super) config: DaemonConfig,
    pub(super) node_folder: PathBuf,
    pub(super) machine: Machine,
    pub(super) warm: Arc<Warm>,
    pub(super) incarnation: u64,
    state: Mutex<State>,
    /// A daemon has come, or some work is done.
    changed: Condvar,
    /// The main thread is to look whether anything is left to serve.
    wake: EventFd,
}

#[derive(Default)]
struct State {
    line: Option<Arc<Line>>,
    job: Option<Arc<Job>>,
    retired: bool,
    /// How many [`Busy`] there are.
    busy: usize,
}

/// Keeps the process from exiting.
pub(super) struct Busy(Arc<Shim>);

impl Drop for Busy {
    fn drop(&mut self) {
        lock(&self.0.state).busy -= 1;
        self.0.changed.notify_all();
    }
}

/// Runs a shim, whose standard input leads to its daemon.
///
/// # Errors
/// When it was not started by a daemon, or cannot set its process up.
pub fn main() -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(format!("a shim is started by its daemon alone: {error}"))
    };
    let line = take_input().map_err(|error| failed(&error))?;
    let (birth, descriptors, _) = line.receive().map_err(|error| failed(&error))?;
    let Birth { config, node_folder, guess } = birth;
    let [held, listener, keeper] =
        <[OwnedFd; 3]>::try_from(descriptors).map_err(|_| failed(&"descriptors are missing"))?;
    let place = Place::take(&config, held, listener);
    KeeperProgram::adopt(keeper);
    dvs_sys::process::new_session().map_err(|error| failed(&error))?;
    // It has its daemon's clocks by birth.
    let signals = lifecycle::set_process_up(&config.name, "dvs-shim", 0)?;
    // The C library would make eight for each CPU, which are a third of an idle shim.
    dvs_sys::process::limit_heaps(std::thread::available_parallelism().map_or(1, usize::from));
    place.sign(&config)?;
    let incarnation = state::new_incarnation();
    let shim = Arc::new(Shim {
        warm: Warm::of(&config, incarnation, guess),
        config,
        node_folder,
        machine: Machine::look(),
        incarnation,
        state: Mutex::new(State { line: Some(Arc::new(line)), ..State::default() }),
        changed: Condvar::new(),
        wake: EventFd::new().map_err(|error| failed(&error))?,
    });
    shim.open_log();
    shim.warm.fill();
    shim.serve(&place.listener, &signals);
    shim.end(place.listener);
    drop(place.folder);
    Ok(())
}

/// Standard input as a line that no child inherits.
fn take_input() -> std::io::Result<Line> {
    let socket = std::io::stdin().as_fd().try_clone_to_owned()?;
    descriptor::replace_standard(0, std::fs::File::open("/dev/null")?.as_fd())?;
    Line::new(socket.into())
}

impl Shim {
    fn open_log(&self) {
        let name = format!("{}/{}", self.config.name, std::process::id());
        crate::logging::start(&name, &self.node_folder);
    }

    /// Obeys one daemon after the other, until there is nothing to serve.
    fn serve(self: &Arc<Self>, door: &UnixListener, signals: &SignalFd) {
        // With a daemon: the next tick. Without: the end.
        let mut due = Some(Instant::now() + TICK);
        loop {
            let line = match &*lock(&self.state) {
                State { retired: true, job: None, .. } => return,
                state => state.line.clone(),
            };
            let source = line.as_ref().map_or(door.as_fd(), |line| line.as_fd());
            let mut waits = [source, signals.as_fd(), self.wake.as_fd()].map(Poll::readable);
            let rest = due.map(|due| due.saturating_duration_since(Instant::now()).as_millis() + 1);
            if let Err(error) = descriptor::poll(&mut waits, rest.and_then(|it| it.try_into().ok()))
            {
                return log::error!("waiting for events: {error}");
            }
            let [readable, signalled, _] = waits.map(|wait| wait.ready != 0);
            let is_due = due.is_some_and(|due| Instant::now() >= due);
            match line {
                _ if signalled => return log::info!("stopping on a signal"),
                Some(line) if is_due => due = self.tick(&line).then(|| Instant::now() + TICK),
                Some(line) if readable => match line.receive() {
                    Ok((Order::Serve(order), descriptors, reply)) => {
                        due = Some(Instant::now() + TICK);
                        if let Err(failure) = job::begin(self, *order, descriptors, reply) {
                            return log::error!("{failure}");
                        }
                    }
                    Ok((Order::About(id, action), descriptors, reply)) => {
                        if let Some(job) = self.job().filter(|job| job.id == id) {
                            job.obey(self, action, descriptors, reply);
                        }
                    }
                    Ok((Order::Exit, ..)) => return,
                    Err(error) => {
                        log::info!("the daemon is gone: {error}");
                        lock(&self.state).line = None;
                        if !self.job().is_some_and(|job| job.outlives_daemon()) {
                            return;
                        }
                        self.retire();
                        due = Some(Instant::now() + takeover::PATIENCE);
                    }
                },
                None if readable => match door.accept().map(|(stream, _)| self.greet(stream)) {
                    Ok(Ok(())) => due = Some(Instant::now()),
                    failed => log::info!("a daemon has not taken over: {failed:?}"),
                },
                None if is_due => return log::warn!("no daemon has come"),
                _ => {}
            }
        }
    }

    /// What is done by the clock; whether there will be more.
    fn tick(self: &Arc<Self>, line: &Line) -> bool {
        let Some(job) = self.job() else {
            line.offer(&Report::Idle, &[]);
            return false;
        };
        self.retire();
        job.tell_traffic(line)
    }

    /// Makes the present container its last one.
    pub(super) fn retire(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        // Without one the daemon counts it as spare.
        if state.job.is_none() || std::mem::replace(&mut state.retired, true) {
            return;
        }
        if let Some(line) = &state.line {
            line.offer(&Report::Retired(self.warm.guess()), &[]);
        }
        drop(state);
        let busy = self.busy();
        super::spawn("retire", move || {
            busy.0.warm.end();
            drop(busy);
            // The threads that served what was prepared end by themselves, after its mounts.
            std::thread::sleep(TICK / 2);
            dvs_sys::process::release_free_memory();
        });
    }

    /// Tells a new daemon what it serves.
    fn greet(&self, stream: UnixStream) -> Result<(), WireError> {
        let peer = descriptor::peer_credentials(stream.as_fd()).map_err(std::io::Error::from)?;
        if !crate::control::may_command(dvs_store::folders::own_uid(), peer.uid) {
            return Err(WireError::Io(std::io::ErrorKind::PermissionDenied.into()));
        }
        // Held, so that the container's end is either in the greeting or reported after it.
        let mut state = lock(&self.state);
        let job = state.job.as_ref().ok_or(WireError::Closed)?;
        wire::send(&stream, &VERSION, &[])?;
        job.greet(&stream)?;
        state.line = Some(Arc::new(Line::new(stream)?));
        drop(state);
        self.changed.notify_all();
        self.open_log();
        Ok(())
    }

    fn job(&self) -> Option<Arc<Job>> {
        lock(&self.state).job.clone()
    }

    /// Whether it still serves this job. The same container may have come back as another one.
    pub(super) fn serves(&self, job: &Job) -> bool {
        self.job().is_some_and(|own| std::ptr::eq(&*own, job))
    }

    /// It serves this from now on.
    pub(super) fn take(&self, job: Arc<Job>) {
        lock(&self.state).job = Some(job);
    }

    pub(super) fn busy(self: &Arc<Self>) -> Busy {
        lock(&self.state).busy += 1;
        Busy(Arc::clone(self))
    }

    /// A container has ended here: returns when the daemon knows, if there is one. Only the first time counts.
    pub(super) fn ended(&self, id: u64, outcome: Option<EndedHow>) {
        self.job().filter(|job| job.id == id).inspect(|job| job.close_replicas());
        let mut state = lock(&self.state);
        let Some(job) = state.job.clone().filter(|job| job.id == id) else { return };
        match &outcome {
            // It stays until a daemon has recorded the outcome and the last output.
            Some(outcome) if job.role == Role::Detached => job.set_outcome(outcome.clone()),
            _ => {
                job.unmark();
                state.job = None;
            }
        }
        let (spare, last) =
            (state.job.is_none() && !state.retired, state.job.is_none() && state.retired);
        let told = state.line.as_ref().map(|line| {
            job.tell_traffic(line);
            line.call(&Report::Ended { outcome, spare }, &[])
        });
        drop(state);
        if let Some(Err(error)) = told.map(|told| told?.wait::<()>(END_PATIENCE)) {
            log::info!("cannot notify the daemon of the exit of container {id:x}: {error}");
        }
        if last && let Err(error) = self.wake.signal() {
            log::error!("waking the main thread: {error}");
        }
    }

    /// Asks the daemon what may be asked twice: if there is none, or it dies, the next one within `patience`.
    pub(super) fn ask<T>(
        &self,
        question: &Report,
        patience: Duration,
        wait: impl Fn(Pending, Duration) -> Result<T, WireError>,
    ) -> Option<T> {
        self.ask_with(question, &[], patience, wait)
    }

    /// Like [`Shim::ask`], with descriptors.
    pub(super) fn ask_with<T>(
        &self,
        question: &Report,
        descriptors: &[std::os::fd::BorrowedFd<'_>],
        patience: Duration,
        wait: impl Fn(Pending, Duration) -> Result<T, WireError>,
    ) -> Option<T> {
        let until = Instant::now() + patience;
        let rest = || until.checked_duration_since(Instant::now());
        let mut failed: Option<Arc<Line>> = None;
        loop {
            let is_new = |line: &Arc<Line>| failed.as_ref().is_none_or(|it| !Arc::ptr_eq(it, line));
            let none = |state: &mut State| !state.line.as_ref().is_some_and(is_new);
            let waited = self.changed.wait_timeout_while(lock(&self.state), rest()?, none);
            let line = waited.unwrap_or_else(PoisonError::into_inner).0.line.clone()?;
            let rest = rest()?;
            match line.call(question, descriptors).and_then(|pending| wait(pending, rest)) {
                Ok(answer) => return Some(answer),
                Err(_) => failed = Some(line),
            }
        }
    }

    /// Ends all that it has.
    fn end(&self, door: UnixListener) {
        lock(&self.state).retired = true;
        if let Some(job) = self.job() {
            job.end(self);
        }
        // Not before: the next daemon waits at it, and may then start the container again over the same files.
        drop(door);
        self.warm.end();
        drop(self.changed.wait_timeout_while(lock(&self.state), CLEAN_PATIENCE, |it| it.busy > 0));
    }
}
