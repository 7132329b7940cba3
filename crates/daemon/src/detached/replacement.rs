//! Replaces a container, so that either it or its successor runs in the end.
//!
//! The successor is created with its copies before anything stops, and runs under a temporary name until it has passed
//! its probation. Removing the predecessor is the commit. Until then the cluster's records of both stay as they were,
//! so a fail-over starts the predecessor. After any interruption, a successor is removed if its predecessor exists,
//! and otherwise takes its name.

use super::{Entry, Phase, Start};
use crate::control::handlers::does_not_end;
use crate::replication::Copies;
use crate::state::Host;
use dvs_api::deploy::Successor;
use dvs_api::manage::{DetachedOptions, Health, RestartPolicy};
use dvs_api::protocol::{ContainerOptions, ProgramOptions};
use dvs_api::{Error, ErrorKind, Failure};
use dvs_net::publish::Reserved;
use dvs_store::logs::{Batch, Range};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// A successor without a health check must run for this long.
const PROBATION: Duration = Duration::from_secs(1);
/// How often its health is read.
const INTERVAL: Duration = Duration::from_millis(20);
/// How many lines of a failed successor's output the error quotes.
const QUOTED_LINES: u64 = 3;
const QUOTED_BYTES: usize = 4096;

/// While it lives, a container takes part in a replacement.
struct Participant(Arc<Entry>);

impl Drop for Participant {
    fn drop(&mut self) {
        self.0.lock().is_in_replacement = false;
        self.0.changed.notify_all();
    }
}

/// While it lives, replacements of a container wait.
pub(crate) struct MoveGuard(Arc<Entry>);

impl Drop for MoveGuard {
    fn drop(&mut self) {
        self.0.lock().is_moving = false;
        self.0.changed.notify_all();
        self.0.await_redirections();
    }
}

impl Entry {
    /// `None` during a replacement, whose two containers share their volumes and must stay on one home.
    pub(crate) fn begin_move(self: &Arc<Self>) -> Option<MoveGuard> {
        let mut state = self.lock();
        let is_free = !state.is_in_replacement && Successor::of(&state.record.options).is_none();
        state.is_moving = is_free;
        is_free.then(|| MoveGuard(Arc::clone(self)))
    }

    pub(crate) fn is_in_replacement(&self) -> bool {
        self.lock().is_in_replacement
    }

    pub(crate) fn successor_mark(&self) -> Option<Successor> {
        Successor::of(&self.lock().record.options)
    }

    /// Waits until no move or other replacement involves it.
    fn join_replacement(self: &Arc<Self>) -> Participant {
        let waited = self
            .changed
            .wait_while(self.lock(), |state| state.is_in_replacement || state.is_moving);
        waited.unwrap_or_else(PoisonError::into_inner).is_in_replacement = true;
        Participant(Arc::clone(self))
    }

    /// Waits until its first run is healthy, or has lasted for the probation. Returns why it has failed.
    fn await_probation(&self) -> Result<(), String> {
        let (began, DetachedOptions { health, restart, .. }) = (Instant::now(), self.options().1);
        let is_job =
            health.is_none() && matches!(restart, RestartPolicy::No | RestartPolicy::OnFailure(_));
        let limit = health.map(|it| {
            let checks =
                it.interval.saturating_add(it.timeout).saturating_mul(u64::from(it.retries) + 2);
            Duration::from_millis(checks.saturating_add(it.start_period))
        });
        loop {
            match (self.wait_exit(1, INTERVAL), self.health(), limit) {
                (Some(Ok(0)), ..) if is_job => return Ok(()),
                (Some(Ok(code)), ..) => return Err(format!("exited with status {code}")),
                (Some(Err(_)), ..) => return Err("ended".into()),
                (_, Health::Healthy, _) => return Ok(()),
                (_, Health::Unhealthy, _) => return Err("is unhealthy".into()),
                (_, _, Some(limit)) if began.elapsed() > limit => {
                    return Err("did not get healthy".into());
                }
                (_, _, None) if began.elapsed() > PROBATION => return Ok(()),
                _ => {}
            }
        }
    }

    /// The same, with an error for users, who know the container as `name`.
    pub(crate) fn confirm(&self, name: &str) -> Result<(), Failure> {
        self.await_probation()
            .map_err(|why| Failure::new(format!("the new {name} {why}{}", self.last_output())))
    }

    fn last_output(&self) -> String {
        let (end, mut bytes) = (self.output.end(), Vec::new());
        let mut reader = self.output.reader(Range { since: None, tail: Some(QUOTED_LINES) }, end);
        while bytes.len() < QUOTED_BYTES
            && let Some(Ok(Some(batch))) = reader.as_mut().ok().map(|it| it.read(end))
        {
            if let Batch::Pieces(pieces) = batch {
                bytes.extend(pieces.into_iter().flat_map(|it| it.bytes));
            }
        }
        let text = String::from_utf8_lossy(&bytes);
        let text = Vec::from_iter(text.lines().map(str::trim)).join(" | ");
        if text.is_empty() { text } else { format!(" (its last output: {text:.400})") }
    }
}

impl Host {
    /// Replaces a container, and returns the warnings of the start. After an error, `old` runs as it did before.
    pub(crate) fn replace(
        self: &Arc<Self>,
        old: &Arc<Entry>,
        (mut options, program, detached): (ContainerOptions, ProgramOptions, DetachedOptions),
        stop_seconds: Option<u32>,
    ) -> Result<Vec<String>, Error> {
        let _old = old.join_replacement();
        let (old_name, name) = (old.name(), options.name.clone().unwrap_or_else(|| old.name()));
        if old.phase() == Phase::Removed {
            return Err(ErrorKind::Conflict.error(format!(
                "container {old_name} was replaced, moved or removed meanwhile; try again"
            )));
        }
        let successor =
            Successor { predecessor: old.id(), was_running: old.phase() != Phase::Exited, name };
        let unchanged =
            |error: Error| error.kind.error(format!("{error}; {old_name} is unchanged"));
        self.check_successor(old, &successor.name, &options).map_err(unchanged)?;
        let original = options.clone();
        disguise(&mut options, &successor);
        let new = self
            .create_detached((options, program, detached), Start::Later, Copies::DEGRADED)
            .map_err(unchanged)?;
        let _new = new.join_replacement();
        match self.switch(old, &new, &successor, stop_seconds) {
            Ok(warnings) => {
                new.change(|options, _| {
                    (options.hostname, options.aliases) = (original.hostname, original.aliases);
                    Ok(())
                })?;
                self.promote(&new, &successor).map(|()| warnings)
            }
            Err(failure) => {
                let outcome = match self.roll_back(&new, &successor) {
                    Ok(()) if old.phase() == Phase::Removed => {
                        format!("the previous {old_name} was removed meanwhile")
                    }
                    Ok(()) if successor.was_running => {
                        format!("the previous {old_name} runs again")
                    }
                    Ok(()) => format!("{old_name} is unchanged"),
                    Err(error) => {
                        format!("the previous {old_name} did not start again either: {error}")
                    }
                };
                Err(Failure { message: format!("{failure}; {outcome}"), ..failure }.into())
            }
        }
    }

    /// Waits until no container of this node is being replaced.
    pub(crate) fn await_replacements(&self) {
        while let Some(entry) = self.detached().all().into_iter().find(|it| it.is_in_replacement())
        {
            drop(entry.changed.wait_while(entry.lock(), |state| state.is_in_replacement));
        }
    }

    /// Refuses a command on a container whose successor is on probation.
    pub(crate) fn check_not_being_replaced(&self, name: &str) -> Result<(), Error> {
        let id = self.detached().get(name).map(|it| it.id());
        let all = self.detached().all();
        let is_successor = |it: &&Arc<Entry>| {
            it.is_in_replacement()
                && it.successor_mark().is_some_and(|it| Some(it.predecessor) == id)
        };
        all.iter().find(is_successor).map_or(Ok(()), |new| {
            Err(ErrorKind::Conflict.error(format!(
                "container {name} is being replaced; wait for that, or cancel it: dvs kill {}",
                new.name()
            )))
        })
    }

    /// Checks that the name and the ports that the predecessor does not hold are free.
    fn check_successor(
        &self,
        old: &Entry,
        name: &str,
        options: &ContainerOptions,
    ) -> Result<(), Error> {
        if name != old.name() {
            self.check_name_is_free(name).and_then(|()| self.check_not_replicated(name))?;
        }
        let held = self
            .home(&old.name())
            .ok()
            .and_then(|it| it.facts())
            .map(|it| it.info.ports)
            .unwrap_or_default();
        let mut others = options.ports.clone();
        others.retain(|wanted| {
            held.iter().all(|it| !(wanted.host.0..=wanted.host.1).contains(&it.host))
        });
        Reserved::take(&others)
            .map(drop)
            .map_err(|error| ErrorKind::Conflict.error(error.to_string()))
    }

    /// Stops the predecessor, starts the successor, and removes the predecessor if the successor passes.
    fn switch(
        self: &Arc<Self>,
        old: &Arc<Entry>,
        new: &Arc<Entry>,
        successor: &Successor,
        seconds: Option<u32>,
    ) -> Result<Vec<String>, Failure> {
        let name = old.name();
        if successor.was_running {
            // As for a restart, so that it does not count as stopped by its user.
            let (asked, home) = (old.ask_to_end(true), self.home(&name).ok());
            if !self.end_in_order(home.as_ref(), &old.options().0, None, seconds, |it| {
                old.wait_ended(asked, it)
            }) {
                return Err(does_not_end(&name).into());
            }
            self.events().tell("stop", &name, Vec::new());
        }
        let (_, warnings) = new.begin(self, false)?;
        if successor.was_running {
            new.confirm(&successor.name)?;
        }
        if old.phase() != Phase::Removed {
            if let Err(error) = new.output.inherit(&old.output) {
                log::warn!("container {name} loses its earlier output: {error}");
            }
            self.remove(&name, true)?;
        }
        Ok(warnings)
    }

    /// Gives a successor its final name.
    fn promote(self: &Arc<Self>, new: &Arc<Entry>, successor: &Successor) -> Result<(), Error> {
        if new.name() != successor.name {
            self.rename(&new.name(), &successor.name)?;
        }
        new.change(|options, _| {
            options.labels.retain(|(name, _)| name != Successor::LABEL);
            Ok(())
        })?;
        Ok(self.publish(new, None)?)
    }

    /// Removes a successor, and starts its predecessor if that ran and has its home here.
    fn roll_back(self: &Arc<Self>, new: &Arc<Entry>, successor: &Successor) -> Result<(), Error> {
        // Removing a replicated one needs the cluster, so it is ended first and may stay behind.
        self.end_by_force(&new.name(), new)?;
        let old = self.detached().by_id(successor.predecessor).filter(|_| successor.was_running);
        let restarted =
            old.filter(|_| !self.is_stopping()).map_or(Ok(()), |it| it.begin(self, true).map(drop));
        // A stopping node leaves it, so that its next daemon starts the predecessor.
        if new.phase() != Phase::Removed && !self.is_stopping() {
            self.remove(&new.name(), true).unwrap_or_else(|error| log::warn!("{error}"));
        }
        Ok(restarted?)
    }

    /// Waits for the end of a successor's replacement, and completes one that was interrupted.
    pub(crate) fn settle_replacement(self: &Arc<Self>, new: &Arc<Entry>) -> Result<(), Error> {
        let Some(successor) = new.successor_mark() else { return Ok(()) };
        let old = self.detached().by_id(successor.predecessor);
        let (_old, _new) = (old.as_ref().map(Entry::join_replacement), new.join_replacement());
        if new.phase() == Phase::Removed || new.successor_mark().is_none() {
            return Ok(());
        }
        let is_replicated =
            new.is_replicated() || old.as_ref().is_some_and(|it| it.is_replicated());
        if is_replicated {
            new.await_lease(self);
        }
        let has_predecessor = old.is_some_and(|it| it.phase() != Phase::Removed)
            || is_replicated && self.fresh_catalog()?.get(successor.predecessor).is_ok();
        if has_predecessor {
            return self.roll_back(new, &successor);
        }
        self.promote(new, &successor)?;
        Ok(new.begin(self, false).map(drop)?)
    }

    /// Completes in the background a replacement that the end of a daemon has interrupted.
    pub(crate) fn recover_replacement(self: &Arc<Self>, new: &Arc<Entry>) {
        let new = Arc::clone(new);
        self.in_background("replacement", move |host| {
            host.settle_replacement(&new)
                .unwrap_or_else(|error| log::warn!("container {}: {error}", new.name()));
        });
    }
}

/// Marks a successor and gives it a temporary name. Its programs and neighbours see the final one.
fn disguise(options: &mut ContainerOptions, successor: &Successor) {
    let (name, number) = (&successor.name, dvs_store::folders::fresh_number(0) as u32);
    options.name = Some(format!("{name:.48}-next-{number:08x}"));
    options.hostname.get_or_insert_with(|| name.clone());
    options.aliases.extend((!options.networks.is_empty()).then(|| name.clone()));
    options.labels.push((Successor::LABEL.into(), serde_json::json!(successor).to_string()));
}
