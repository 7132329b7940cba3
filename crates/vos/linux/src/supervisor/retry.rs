//! Starts a placed program again after the loss of its node: its ghost repeats the `execve`, which is placed anew.
//!
//! While a program could start again, its descendants stay on its node. So the whole attempt is lost with that node.

use super::Personality;
use crate::both_ends::BothEnds;
use crate::core::Placement;
use crate::core::home::{Command, Event};
use crate::image::Image;
use crate::messages::{Answer, Request, encode};
use dvs_carry::{CarriedDescriptor, InheritedDescriptor, Streams};
use dvs_checkpoint::{ExecCall, Tracee};
use dvs_container::launch::LaunchSpec;
use dvs_sys::ghost::DOORBELL;
use dvs_sys::task::{self, TaskStat};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const MAX_GENERATIONS: usize = 1024;
/// How long an `execve` waits for the origin of its ancestor. Then the program stays.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a ghost may take to become idle.
const GHOST_TIMEOUT: Duration = Duration::from_secs(5);
const GHOST_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The calls of the programs that this node has placed. Exists only in containers with `--retry-lost`.
pub(super) type Retries = Mutex<HashMap<Placement, ExecCall>>;

/// Whether a descriptor is a regular file, or a pipe that is not at its end.
fn has_input(descriptor: &InheritedDescriptor) -> bool {
    let is_pipe = dvs_sys::stat::fstat(&descriptor.fd)
        .is_ok_and(|it| it.mode & libc::S_IFMT == libc::S_IFIFO);
    let events = || dvs_sys::poll::one(&descriptor.fd, libc::POLLIN, Some(Duration::ZERO));
    is_pipe && events() != Ok(libc::POLLHUP) || dvs_carry::has_offset(descriptor)
}

impl Personality {
    /// Starts each program that is placed from now on up to `limit` more times if its node is lost.
    pub fn retry_lost(&self, limit: std::num::NonZeroU8) {
        self.retries.get_or_init(Retries::default);
        self.home.lock().unwrap().set_retry_limit(limit.get());
    }

    /// Whether a program stays: it is the command itself, it will read input, or it is part of a program that could
    /// start again.
    pub(super) fn stays_for_retry(&self, image: &Image, both_ends: BothEnds) -> bool {
        let stat_of = |id| Some((id, TaskStat::read(id).ok()?));
        let line = std::iter::successors(stat_of(image.process), |(_, it)| stat_of(it.parent))
            .take(MAX_GENERATIONS)
            .take_while(|(id, _)| *id != self.launcher.process());
        let line = Vec::from_iter(line);
        // Many programs inherit the command's own input and never read it.
        let input_of = |process| task::link(process, "fd/0").ok();
        let is_redirected =
            || line.last().is_some_and(|it| input_of(it.0) != input_of(image.process));
        let input = image.descriptors.iter().find(|it| it.number == libc::STDIN_FILENO);
        let is_first_program = line.len() == 1;
        if is_first_program
            || both_ends == BothEnds::Jobserver
            || input.is_some_and(has_input) && is_redirected()
        {
            return true;
        }
        // An orphan is still in its ancestor's process group.
        let mut ids = line.iter().flat_map(|(id, stat)| [*id, stat.group]);
        let ancestor = ids.find_map(|id| Some(self.bodies.lock().unwrap().by_process(id)?.key));
        ancestor.is_some_and(|key| {
            let request = encode(&Request::MayPlaceDescendants(key.placement)).unwrap_or_default();
            self.ask(key.home, request, ORIGIN_TIMEOUT) != Ok(Answer::Done(0))
        })
    }

    /// Whether a program that this node has placed could start again. Once false, it stays so.
    pub(super) fn can_retry(&self, placement: Placement) -> bool {
        let has_retry_left = self.home.lock().unwrap().has_retry_left(placement);
        has_retry_left
            && self.carry.carrier().is_some_and(|it| it.is_unused(self.key_of(placement)))
    }

    /// Duplicates what another attempt would need of a program's descriptors.
    pub(super) fn streams_for_retry(&self, descriptors: &[InheritedDescriptor]) -> Option<Streams> {
        self.retries.get().and_then(|_| dvs_carry::duplicate_streams(descriptors))
    }

    /// Saves what another attempt needs, until the placement is over.
    pub(super) fn save_for_retry(
        &self,
        placement: Placement,
        spec: &LaunchSpec,
        exported: &[CarriedDescriptor],
        streams: Streams,
    ) {
        let (Some(retries), Some(carrier)) = (self.retries.get(), self.carry.carrier()) else {
            return;
        };
        let call = ExecCall {
            path: spec.path.0.clone(),
            arguments: spec.arguments.clone(),
            environment: spec.environment.clone(),
            blocked_signals: spec.blocked_signals,
        };
        retries.lock().unwrap().insert(placement, call);
        carrier.retain(self.key_of(placement), exported, streams);
        // The placement may have ended meanwhile, and nobody would close the streams.
        if self.home.lock().unwrap().pid(placement).is_none() {
            self.take_saved_exec(placement);
            drop(carrier.take_unused(self.key_of(placement)));
        }
    }

    pub(super) fn take_saved_exec(&self, placement: Placement) -> Option<ExecCall> {
        self.retries.get()?.lock().unwrap().remove(&placement)
    }

    /// A placed program is about to get a signal.
    pub(super) fn note_signal_for_retry(&self, pid: u32, signal: i32) {
        // A new attempt reads the terminal's size when it starts.
        if self.retries.get().is_some() && signal != libc::SIGWINCH {
            self.home.lock().unwrap().step(Event::Unrepeatable { pid });
        }
    }

    /// See [`Command::Retry`]. Does not wait.
    pub(super) fn retry(self: &Arc<Self>, placement: Placement) {
        let personality = Arc::clone(self);
        if self.pool.run(move || personality.repeat_exec(placement)).is_err() {
            self.home_event(Event::RetryReady(placement, false));
        }
    }

    fn repeat_exec(self: &Arc<Self>, placement: Placement) {
        let Some(pid) = self.home.lock().unwrap().pid(placement) else { return };
        let attempt = self.prepare_retry(placement);
        let commands =
            self.home.lock().unwrap().step(Event::RetryReady(placement, attempt.is_ok()));
        let is_allowed = commands.contains(&Command::Forget(placement));
        commands.into_iter().for_each(|command| self.home_command(command));
        let result = attempt.and_then(|(ghost, call, streams)| {
            if !is_allowed {
                return Err("it has got a signal".into());
            }
            // A pending doorbell would kill the program.
            while ghost.take_signal(DOORBELL as u64) == Ok(true) {}
            ghost.resume_in(&call, &streams).map_err(|error| error.to_string())
        });
        match result {
            Ok(()) => log::info!("process {pid} starts again"),
            Err(reason) => log::warn!("process {pid} does not start again: {reason}"),
        }
    }

    /// Stops the ghost. Dropping the tracee kills it.
    fn prepare_retry(&self, placement: Placement) -> Result<(Tracee, ExecCall, Streams), String> {
        if !self.home.lock().unwrap().has_retry_left(placement) {
            return Err("it has no retry left, has got a signal or has called setsid".into());
        }
        let call = self
            .take_saved_exec(placement)
            .ok_or("it has inherited a FIFO or has been migrated")?;
        let streams = self.carry.carrier().and_then(|it| it.take_unused(self.key_of(placement)));
        let streams = streams.ok_or("it has used an inherited descriptor")?;
        let process = self.ghosts.lock().unwrap().of(placement).map(|ghost| ghost.process);
        let (process, began) = (process.ok_or("it has ended")?, Instant::now());
        while began.elapsed() < GHOST_TIMEOUT {
            let ghost = Tracee::seize(process, self.injection_cookie());
            let mut ghost = ghost.map_err(|error| error.to_string())?;
            // Anywhere else, it is still starting, or has taken a signal that it has not reported yet.
            if [libc::SYS_poll, libc::SYS_restart_syscall].contains(&ghost.interrupted_call()) {
                ghost.condemn();
                return Ok((ghost, call, streams));
            }
            drop(ghost);
            std::thread::sleep(GHOST_POLL_INTERVAL);
        }
        Err("it keeps receiving signals".into())
    }
}
