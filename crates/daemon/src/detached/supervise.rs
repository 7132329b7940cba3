//! The thread of one detached container: starts its first program, waits for its end, and starts it
//! again where its policy says so.

use super::pump::{self, Source};
use super::restart::{Next, Run};
use super::{Entry, Exit, Phase, State, seconds};
use crate::state::Host;
use dvs_api::manage::{Event, Health};
use dvs_api::protocol::{EXIT_DVS, EXIT_KILLED, EndedHow, Failure};
use dvs_runtime::handle::Started;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long the last output may take once the container is gone; all its writers are dead.
const OUTPUT_PATIENCE: Duration = Duration::from_secs(5);
/// Longest wait for a start: a container's parts have shorter ones of their own.
const START_PATIENCE: Duration = Duration::from_secs(120);
/// A replicated container is passed on to another host after so many failed starts in a row.
const STARTS_PER_HOST: u32 = 3;

/// Number of the standard input or terminal among the streams that are kept.
const INPUT: u64 = 0;

/// What the first start gave: pid inside and warnings.
pub(crate) type Began = Result<(u32, Vec<String>), Failure>;

impl Entry {
    /// Starts it, unless that is done or being done; returns when its first program runs or could not be started.
    /// `restart`: this follows an end that was asked for to that purpose.
    ///
    /// # Errors
    /// Why not.
    pub(crate) fn begin(self: &Arc<Self>, host: &Arc<Host>, restart: bool) -> Began {
        host.settle_departure(self)?;
        let mut state = self.unvisited()?;
        let refused =
            |why: &str| Err(Failure::new(format!("container {} {why}", state.record.name)));
        match state.phase {
            Phase::Removed => return refused("has been removed"),
            _ if restart && state.record.stopped => {
                return refused(
                    "was stopped by another command meanwhile, and is not started again",
                );
            }
            Phase::Starting | Phase::Running | Phase::Waiting => return self.join(state),
            Phase::Exited => {}
        }
        state.phase = Phase::Starting;
        state.begun += 1;
        state.logs_warnings = state.record.is_created();
        (state.asked, state.node_stops) = (false, false);
        state.record.stopped = false;
        state.restarts = super::Restarts::default();
        state.record.restarts = 0;
        drop(state);
        let (sender, first) = channel();
        self.spawn(host, Some(sender))?;
        first.recv_timeout(START_PATIENCE).unwrap_or_else(|_| Err(is_late(&self.name())))
    }

    /// How the start that somebody else has begun comes out.
    fn join(&self, state: MutexGuard<'_, State>) -> Began {
        let starts = |state: &mut State| state.phase == Phase::Starting;
        let waited = self.changed.wait_timeout_while(state, START_PATIENCE, starts);
        let state = waited.unwrap_or_else(PoisonError::into_inner).0;
        match (state.phase, &state.record.exit) {
            (Phase::Starting, _) => Err(is_late(&state.record.name)),
            (Phase::Exited | Phase::Removed, Some(Exit { code, error: Some(error), .. })) => {
                Err(Failure { exit: *code, message: error.clone() })
            }
            _ => Ok((state.pid.unwrap_or(0), Vec::new())),
        }
    }

    /// Starts it because its daemon has started: nobody waits, and a start that fails (its other nodes
    /// may not be there yet) is tried again as its policy says.
    ///
    /// # Errors
    /// When there is no thread.
    pub(crate) fn revive(self: &Arc<Self>, host: &Arc<Host>) -> Result<(), Failure> {
        {
            let mut state = self.lock();
            if state.phase != Phase::Exited {
                return Ok(());
            }
            state.phase = Phase::Starting;
            state.record.stopped = false;
            state.record.restarts = state.record.restarts.saturating_add(1);
        }
        self.spawn(host, None)
    }

    fn spawn(
        self: &Arc<Self>,
        host: &Arc<Host>,
        first: Option<Sender<Began>>,
    ) -> Result<(), Failure> {
        let (entry, host) = (Arc::clone(self), Arc::clone(host));
        let spawned = std::thread::Builder::new()
            .name("detached".into())
            .spawn(move || entry.run(&host, first, None));
        spawned.map(|_| ()).map_err(|error| {
            self.lock().phase = Phase::Exited;
            self.changed.notify_all();
            Failure::new(format!("no thread for a container: {error}"))
        })
    }

    /// Goes on with it after its daemon has died, if its keeper or shim still waits.
    ///
    /// # Errors
    /// Why not.
    pub(crate) fn adopt(self: &Arc<Self>, host: &Arc<Host>) -> Result<(), Failure> {
        let (name, number) = {
            let state = self.lock();
            (state.record.name.clone(), state.record.number.clone())
        };
        let (started, streams) = host.adopt(&name, &number)?;
        let home = host.home(&name)?;
        let lasting = home.lasting().ok_or_else(|| Failure::new("it does not last"))?;
        let (mut input, mut sources) = (None, Vec::new());
        for (number, mut descriptors) in streams {
            if number == INPUT {
                input = descriptors.pop();
            } else {
                sources.push((number, descriptors));
            }
        }
        let sources = pump::find(sources, &self.output, lasting);
        let pumped = self.follow_output(host, &started, input, sources)?;
        let (entry, host) = (Arc::clone(self), Arc::clone(host));
        let spawned = std::thread::Builder::new()
            .name("detached".into())
            .spawn(move || entry.run(&host, None, Some((started, pumped))));
        spawned
            .map(|_| ())
            .map_err(|error| Failure::new(format!("no thread for a container: {error}")))
    }

    /// Its daemon has died, and it has not outlived that.
    pub(crate) fn lose(&self) {
        let mut state = self.lock();
        let killed = || {
            let error = Some("its node's daemon ended".to_owned());
            Exit { code: 137, error, at: seconds() }
        };
        state.record.exit = Some(state.record.ending.take().unwrap_or_else(killed));
        self.save(&state);
    }

    fn run(
        self: &Arc<Self>,
        host: &Arc<Host>,
        mut first: Option<Sender<Began>>,
        mut adopted: Option<(Started, Receiver<()>)>,
    ) {
        let mut failed_starts = 0;
        loop {
            if first.is_none() && adopted.is_none() {
                self.await_lease(host);
            }
            let began = adopted.take().map_or_else(|| self.start(host), Ok);
            let exit = match began {
                Ok((started, output)) => {
                    failed_starts = 0;
                    if let Some(first) = first.take() {
                        // The asking one may have given up.
                        let _ = first.send(Ok((started.pid, started.warnings.clone())));
                    }
                    self.follow(host, &started, &output)
                }
                Err(failure) => {
                    if let Some(first) = first.take() {
                        self.finish(host, Phase::Exited, &failed(&failure));
                        let _ = first.send(Err(failure));
                        return;
                    }
                    // Another host may have the port, the memory or the disk space that this one lacks.
                    failed_starts += 1;
                    if failed_starts >= STARTS_PER_HOST
                        && failure.exit == EXIT_DVS
                        && self.is_replicated()
                    {
                        host.pass_on(self.id(), &failure);
                    }
                    failed(&failure)
                }
            };
            let next = {
                let mut state = self.lock();
                let run = Run {
                    succeeded: exit.code == 0,
                    restarts: state.record.restarts,
                    lasted: state.began.elapsed(),
                    // The wish may have been told to an earlier daemon.
                    asked: state.asked
                        || state.record.stopped
                        || state.node_stops
                        || host.is_stopping(),
                };
                let policy = state.record.detached.restart;
                state.restarts.ended(policy, run)
            };
            match next {
                Next::Stay => return self.stay(host, &exit),
                Next::Start(pause) => {
                    self.finish(host, Phase::Waiting, &exit);
                    if !self.pause(host, pause) {
                        return self.stay(host, &exit);
                    }
                }
            }
        }
    }

    /// Waits for the next start; false: somebody wants it ended meanwhile.
    fn pause(&self, host: &Host, pause: Duration) -> bool {
        let waits = |state: &mut State| !state.asked && !state.node_stops && !host.is_stopping();
        let waited = self.changed.wait_timeout_while(self.lock(), pause, waits);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        if !waits(&mut state) {
            return false;
        }
        state.phase = Phase::Starting;
        state.record.restarts = state.record.restarts.saturating_add(1);
        true
    }

    fn stay(self: &Arc<Self>, host: &Arc<Host>, exit: &Exit) {
        let state = self.lock();
        let restarts = state.asked && !state.record.stopped;
        let goes = state.record.detached.remove_at_end && !restarts;
        drop(state);
        self.finish(host, Phase::Exited, exit);
        // When the daemon ends it may be the last that is heard of it; a removal is a user's wish.
        if goes && let Ok(Some(_reserved)) = self.reserve() {
            host.remove_detached(self).unwrap_or_else(|failure| log::warn!("{failure}"));
        }
    }

    /// Notes an end. It is told first: who sees the end and acts on it is told of after it.
    fn finish(&self, host: &Host, phase: Phase, exit: &Exit) {
        let mut more = vec![("exitCode".to_owned(), exit.code.to_string())];
        more.extend(exit.error.iter().map(|error| ("error".to_owned(), error.clone())));
        // Under the lock, so that a request which follows the event finds the new state.
        let mut state = self.lock();
        more.extend(state.is_moving.then(|| (Event::MOVING_ATTRIBUTE.into(), "true".into())));
        host.events().tell_of(Some(self.id()), "die", &state.record.name, more);
        (state.ends, state.last_code) = (state.ends + 1, (!state.is_moving).then_some(exit.code));
        state.phase = phase;
        state.program = None;
        state.pid = None;
        state.input = None;
        state.health = Health::None;
        state.record.exit = Some(exit.clone());
        state.record.ending = None;
        self.save(&state);
        drop(state);
        self.changed.notify_all();
        self.output.wake();
    }

    /// Makes the container and starts its first program.
    fn start(self: &Arc<Self>, host: &Arc<Host>) -> Result<(Started, Receiver<()>), Failure> {
        self.set_oom_killed(false);
        let (options, program, open_input, has_single_writer) = {
            let mut state = self.lock();
            state.life += 1;
            (state.began, state.start_time) = (Instant::now(), Some(dvs_sys::clock::real()));
            let record = &state.record;
            let (options, program) = (record.options.clone(), record.program.clone());
            (options, program, record.detached.open_input, super::attach::has_single_writer(record))
        };
        let io = |error: std::io::Error| {
            Failure::new(format!("its streams: {}", dvs_api::error::reason(&error)))
        };
        let mut sources: Vec<(u8, OwnedFd)> = Vec::new();
        let mut input: Option<OwnedFd> = None;
        let mut descriptors: Vec<OwnedFd> = Vec::new();
        let is_terminal = program.terminal.is_some();
        if !is_terminal {
            if open_input {
                let (reader, writer) = self.lock().open_input().map_err(io)?;
                descriptors.push(reader.into());
                input = Some(writer.into());
            } else {
                descriptors.push(File::open("/dev/null").map_err(io)?.into());
            }
            for stream in [1, 2] {
                let (reader, writer) = std::io::pipe().map_err(io)?;
                sources.push((stream, reader.into()));
                descriptors.push(writer.into());
            }
        }
        let notices = Arc::downgrade(self);
        let notify = Box::new(move |text: String| {
            if let Some(entry) = notices.upgrade() {
                log::warn!("container {}: {text}", entry.name());
            }
        });
        let run = || host.run(options, program, descriptors, notify, Some(self.files()));
        let mut started = self.with_checkpoint(run)?;
        if std::mem::take(&mut self.lock().logs_warnings) {
            for warning in &started.warnings {
                self.output.append(
                    2,
                    dvs_sys::clock::real(),
                    format!("dvs: {warning}\n").as_bytes(),
                );
            }
        }
        if let Some(master) = started.terminal.take() {
            input = Some(master.try_clone().map_err(io)?);
            sources.push((1, master));
        }
        let home = host.home(&started.container).ok();
        let lasting = home.as_ref().and_then(|home| home.lasting());
        let is_pipe = !is_terminal;
        let sources = sources.into_iter().map(|(stream, from)| match lasting {
            Some(_) => Source::lasting(stream, from, is_pipe),
            None => Ok(Source::new(stream, from)),
        });
        let sources = sources.collect::<Result<Vec<_>, _>>().map_err(io)?;
        // A copy at the keeper would hold the pipe open.
        let kept_input = input
            .iter()
            .filter(|_| !has_single_writer)
            .map(|input| Ok((INPUT, vec![input.try_clone()?])));
        let kept = sources.iter().map(Source::to_keep).chain(kept_input);
        let kept = kept.collect::<Result<_, _>>().map_err(io)?;
        let pumped = self.follow_output(host, &started, input, sources)?;
        if let Some(home) = home {
            home.seal(&kept);
        }
        Ok((started, pumped))
    }

    /// Its first program runs: its output is kept from now on.
    fn follow_output(
        self: &Arc<Self>,
        host: &Arc<Host>,
        started: &Started,
        input: Option<OwnedFd>,
        sources: Vec<Source>,
    ) -> Result<Receiver<()>, Failure> {
        let home = host.home(&started.container).ok();
        let lasting = home.as_ref().and_then(|home| home.lasting().cloned());
        let pumped = pump::start(sources, Arc::clone(&self.output), lasting);
        let pumped = match pumped {
            Ok(end) => end,
            Err(error) => {
                started.program.end_now();
                return Err(Failure::new(format!("no thread for its output: {error}")));
            }
        };
        let mut state = self.lock();
        state.program = Some(Arc::clone(&started.program));
        state.pid = Some(started.pid);
        state.input = input;
        state.phase = Phase::Running;
        let has_health = state.record.detached.health.is_some();
        state.health = if has_health { Health::Starting } else { Health::None };
        let again = state.life == 0;
        state.life = state.life.max(1);
        if !again {
            state.record.started = Some(seconds());
        }
        state.record.exit = None;
        state.record.ending = None;
        if let Some(home) = home {
            state.record.number = format!("{:x}", home.id());
            state.record.nodes = home.node_names();
        }
        self.save(&state);
        let asked = state.asked;
        let name = state.record.name.clone();
        drop(state);
        host.events().tell_of(
            Some(self.id()),
            if again { "adopt" } else { "start" },
            &name,
            Vec::new(),
        );
        self.changed.notify_all();
        if asked {
            // It was to be ended before it was there.
            started.program.end_now();
        }
        Ok(pumped)
    }

    /// Waits for the end of the container and of its output.
    fn follow(
        self: &Arc<Self>,
        host: &Arc<Host>,
        started: &Started,
        output: &Receiver<()>,
    ) -> Exit {
        let (life, health) = {
            let state = self.lock();
            (state.life, state.record.detached.health.clone())
        };
        if let Some(options) = health {
            super::health::start(self, host, life, options);
        }
        crate::periodic::sending::start(self, host, life);
        // Written down before the container ends: should the daemon die meanwhile, its successor finds no
        // container that could tell.
        let exit = exit_of(started.program.outcome());
        {
            let mut state = self.lock();
            state.record.ending = Some(exit);
            self.save(&state);
        }
        let ended = started.program.wait();
        self.output.stop_throttling();
        // The way to the input keeps a terminal's other side open.
        self.lock().close_input();
        if output.recv_timeout(OUTPUT_PATIENCE).is_err() {
            log::warn!("container {}: its output is still open after its exit", self.name());
        }
        // A shim holds the outcome and the output until now.
        started.program.abandon();
        exit_of(ended.how)
    }

    /// Notes what the health check says of the run of this number; false: that is over.
    pub(crate) fn note_health(&self, host: &Host, life: u64, health: Health) -> bool {
        let mut state = self.lock();
        if state.life != life || state.phase != Phase::Running {
            return false;
        }
        if std::mem::replace(&mut state.health, health) != health {
            let name = state.record.name.clone();
            drop(state);
            let more = vec![("health".to_owned(), health.word().to_owned())];
            host.events().tell_of(Some(self.id()), "health_status", &name, more);
        }
        true
    }

    /// Waits, at most as long as the run of this number; false: that is over.
    pub(crate) fn pause_in_run(&self, life: u64, pause: Duration) -> bool {
        let runs = |state: &mut State| state.life == life && state.phase == Phase::Running;
        let waited = self.changed.wait_timeout_while(self.lock(), pause, runs);
        runs(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}

fn is_late(name: &str) -> Failure {
    Failure::new(format!("container {name} has not started within {} s", START_PATIENCE.as_secs()))
}

fn exit_of(how: EndedHow) -> Exit {
    match how {
        EndedHow::Lost(why) => Exit { code: EXIT_KILLED, error: Some(why), at: seconds() },
        how => Exit { code: how.exit_code(), error: None, at: seconds() },
    }
}

fn failed(failure: &Failure) -> Exit {
    Exit { code: failure.exit, error: Some(failure.message.clone()), at: seconds() }
}
