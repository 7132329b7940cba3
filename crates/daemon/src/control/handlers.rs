//! What users do to containers that are there: stop, kill, remove, rename, pause, ...
//!
//! Each works on detached containers, and, as far as that makes sense, on those that a command
//! follows.

use crate::detached::{Entry, Phase, Start};
use crate::replication::Copies;
use crate::state::{Host, Served};
use dvs_api::manage::{
    ContainerDetails, ContainerState, DetachedOptions, FilesReport, Health, MAX_STOP_SECONDS,
    NewLimits, RestartPolicy, STOP_SECONDS, Usage,
};
use dvs_api::migration::{Migration, MigrationRequest};
use dvs_api::network::NetworkChange;
use dvs_api::protocol::{ContainerOptions, Failure, ProgramOptions, Response};
use dvs_api::{Error, ErrorKind};
use dvs_runtime::home::Facts;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an end by force may take: a part's own bounds are shorter.
const FORCE_PATIENCE: Duration = Duration::from_secs(60);
/// How often `rm -f` ends a container that others start again before it is removed.
const REMOVE_TRIES: u32 = 4;

/// A container by its name.
enum Found {
    /// Kept by this daemon; with its home while it runs.
    Detached(Arc<Entry>),
    /// Followed by a command.
    Followed(Served),
}

impl Found {
    /// See [`Entry::update`]. A foreground container has no record.
    fn update<T, E: From<Failure>>(
        &self,
        change: impl FnOnce(&mut ContainerOptions, &mut DetachedOptions) -> Result<(), Failure>,
        apply: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        match self {
            Found::Detached(entry) => entry.update(change, apply),
            Found::Followed(_) => apply(),
        }
    }
}

impl Host {
    fn find(&self, name: &str) -> Result<Found, Error> {
        match self.detached().get(name) {
            Some(entry) => Ok(Found::Detached(entry)),
            None => self.home(name).map(Found::Followed),
        }
    }

    /// Records an event of the container that has this name now.
    pub(crate) fn record_event(&self, action: &str, name: &str, attributes: Vec<(String, String)>) {
        let id = self.detached().get(name).map(|entry| entry.id());
        self.events().tell_of(id, action, name, attributes);
    }

    /// The name of the container that has this id, unless one has it for its name.
    pub(crate) fn name_by_id(&self, id: &str) -> Option<String> {
        if id.is_empty() || self.find(id).is_ok() {
            return None;
        }
        let found = self.details(true).into_iter().find(|details| details.has_id(id));
        found.map(|details| details.info.name)
    }

    fn find_detached(&self, name: &str, what: &str) -> Result<Arc<Entry>, Error> {
        match self.find(name)? {
            Found::Detached(entry) => Ok(entry),
            Found::Followed(_) => Err(ErrorKind::Conflict.error(format!(
                "container {name} runs in the foreground of the command that started it, {what}; this needs a detached container (dvs run -d)"
            ))),
        }
    }

    /// The detached one of a name, for its output.
    pub(crate) fn detached_output(&self, name: &str) -> Result<Arc<Entry>, Error> {
        self.find_detached(name, "where its output goes")
    }

    /// The detached one of a name, for its files.
    pub(crate) fn detached_files(&self, name: &str) -> Result<Arc<Entry>, Error> {
        self.find_detached(name, "and its files are removed when it exits")
    }

    /// Looks at what is kept of a detached container's files.
    pub(crate) fn check_files(&self, name: &str) -> Result<FilesReport, Error> {
        Ok(self.detached_files(name)?.check_files()?)
    }

    /// Creates and starts a detached container.
    pub(crate) fn run_detached(
        self: &Arc<Self>,
        options: ContainerOptions,
        program: ProgramOptions,
        detached: DetachedOptions,
    ) -> Result<Response, Error> {
        self.start_new(&self.create_detached(
            (options, program, detached),
            Start::Now,
            Copies::All,
        )?)
    }

    /// Creates a detached container, with its copies, and does not start it.
    pub(crate) fn create_detached(
        self: &Arc<Self>,
        (options, program, detached): (ContainerOptions, ProgramOptions, DetachedOptions),
        start: Start,
        copies: Copies,
    ) -> Result<Arc<Entry>, Error> {
        if self.config().session.is_some() {
            return Err(ErrorKind::Conflict.error(
                "a temporary node cannot run detached containers; start a persistent node: dvs node start",
            ));
        }
        dvs_runtime::preflight::check_limits(&options)
            .map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        // Takes the name as a container does, and gives it over to the kept one.
        let name = self.free_name(options.name.as_deref())?;
        let entry = self.detached().add(&name, options, program, detached, start);
        self.forget(&name);
        let entry = entry?;
        let reserved = entry.reserve()?;
        self.register(&entry, copies).inspect_err(|_| {
            self.detached().remove(&entry).unwrap_or_else(|failure| log::warn!("{failure}"));
        })?;
        drop(reserved);
        self.record_event("create", &name, Vec::new());
        Ok(entry)
    }

    /// Starts a container that was just created, and removes it if that fails.
    pub(crate) fn start_new(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<Response, Error> {
        match self.start_durably(entry) {
            Ok((pid, warnings)) => Ok(Response::Started { container: entry.name(), pid, warnings }),
            Err(failure) => {
                // Nothing ran, so there is nothing to keep.
                self.remove_detached(entry).unwrap_or_else(|failure| log::warn!("{failure}"));
                Err(failure.into())
            }
        }
    }

    /// Starts a container, and ends it again if its record cannot be stored: the next daemon would not find its run.
    fn start_durably(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<(u32, Vec<String>), Failure> {
        let was_stopped = entry.phase() == Phase::Exited;
        let began = entry.begin(self, false)?;
        if was_stopped && let Err(failure) = entry.store() {
            self.end_by_force(&entry.name(), entry)?;
            return Err(failure);
        }
        Ok(began)
    }

    /// The daemon begins: it goes on with the containers of one that has died. Their programs wait.
    pub(crate) fn adopt_all(self: &Arc<Self>) {
        for entry in self.detached().all().iter().filter(|entry| entry.is_orphaned()) {
            if let Err(failure) = entry.adopt(self) {
                log::warn!("container {} has ended with its daemon: {failure}", entry.name());
                entry.lose();
            }
        }
    }

    /// The daemon serves: those that are to run, run again.
    pub(crate) fn revive(self: &Arc<Self>) {
        let (successors, others): (Vec<_>, Vec<_>) =
            self.detached().all().into_iter().partition(|it| it.successor_mark().is_some());
        let replaced = Vec::from_iter(
            successors.iter().filter_map(|it| it.successor_mark()).filter(|it| it.was_running),
        );
        successors.iter().for_each(|it| self.recover_replacement(it));
        for entry in others {
            if entry.starts_with_daemon()
                && replaced.iter().all(|it| it.predecessor != entry.id())
                && let Err(failure) = entry.revive(self)
            {
                log::warn!("{failure}");
            }
        }
    }

    /// The daemon ends: waits until what is kept of the containers is written.
    pub(crate) fn settle_detached(&self, patience: Duration) {
        let deadline = Instant::now() + patience;
        for entry in self.detached().all() {
            if !entry.wait_ended(entry.stir(), deadline.saturating_duration_since(Instant::now())) {
                log::error!("container {} has not ended", entry.name());
            }
            // The disk may have been full when it last changed.
            entry.store().unwrap_or_else(|failure| log::error!("{failure}"));
        }
    }

    /// Forgets a detached container that has ended.
    pub(crate) fn remove_detached(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<(), Failure> {
        let name = entry.name();
        let details = entry.details(false);
        if entry.is_replicated() {
            self.unregister(entry.id())?;
        }
        self.detached().remove(entry)?;
        if details.detached_options.remove_at_end {
            let state = &self.config().state;
            for volume in details.options.anonymous_volumes() {
                let catalog = self.replication.catalog();
                let removed = match catalog.named(dvs_api::replication::Kind::Volume, &volume) {
                    Some(replicated) => self.unregister(replicated.id).map_err(Error::from),
                    None => dvs_store::volumes::remove(state, &volume),
                };
                if let Err(error) = removed {
                    log::warn!("{error}");
                }
            }
        }
        self.events().tell_of(Some(entry.id()), "destroy", &name, Vec::new());
        Ok(())
    }

    /// Ends and forgets a container that has another home now.
    pub(crate) fn retire(&self, entry: &Arc<Entry>) -> Result<(), Failure> {
        entry.keep_at_end();
        self.end_by_force(&entry.name(), entry)?;
        self.strand_log(entry);
        self.detached().remove(entry)
    }

    /// Containers, by name.
    pub(crate) fn details(&self, all: bool) -> Vec<ContainerDetails> {
        let running: Vec<Facts> = self.running().iter().filter_map(Served::facts).collect();
        let mut list: Vec<ContainerDetails> = self
            .detached()
            .all()
            .iter()
            .filter(|entry| all || entry.phase() != Phase::Exited)
            .map(|entry| {
                let name = entry.name();
                let facts = running.iter().find(|facts| facts.info.name == name);
                let mut details = entry.details(facts.is_some_and(|facts| facts.frozen));
                if let Some(facts) = facts {
                    details.info.ports.clone_from(&facts.info.ports);
                    details.info.nodes.clone_from(&facts.info.nodes);
                }
                details
            })
            .filter(|details| all || details.state != ContainerState::Exited)
            .collect();
        for facts in running {
            if self.detached().get(&facts.info.name).is_none() {
                list.push(followed_details(facts));
            }
        }
        for ContainerDetails { info, options, .. } in &mut list {
            let run =
                u64::from_str_radix(&info.id, 16).ok().filter(|_| !options.networks.is_empty());
            let address = run.and_then(|id| self.neighbourhood().address(id));
            options
                .labels
                .extend(address.map(|it| (ContainerDetails::ADDRESS_LABEL.into(), it.to_string())));
        }
        list.sort_by(|left, right| left.info.name.cmp(&right.info.name));
        list
    }

    /// Starts one that has ended. As docker has it, any other one is started already.
    pub(crate) fn start_again(self: &Arc<Self>, name: &str) -> Result<(), Error> {
        match self.find(name)? {
            Found::Detached(entry) => Ok(self.start_durably(&entry).map(drop)?),
            Found::Followed(_) => Ok(()),
        }
    }

    /// Ends one in order; with `restart` it is started again.
    pub(crate) fn stop_container(
        self: &Arc<Self>,
        name: &str,
        signal: Option<i32>,
        seconds: Option<u32>,
        restart: bool,
    ) -> Result<(), Error> {
        match self.find(name)? {
            Found::Detached(entry) => {
                let (options, _) = entry.options();
                if !restart {
                    entry.commit_stop().map_err(|failure| {
                        Failure::new(format!("{failure}; free some space, or end it for now: dvs kill {name}"))
                    })?;
                }
                let asked = entry.ask_to_end(restart);
                let home = self.home(name).ok();
                if !self.end_in_order(home.as_ref(), &options, signal, seconds, |patience| {
                    entry.wait_ended(asked, patience)
                }) {
                    return Err(does_not_end(name));
                }
                self.events().tell_of(Some(entry.id()), "stop", name, Vec::new());
                if restart {
                    entry.begin(self, true)?;
                    entry.store()?;
                    self.record_event("restart", name, Vec::new());
                }
                Ok(())
            }
            Found::Followed(_) if restart => Err(ErrorKind::Conflict.error(format!(
                "container {name} runs in the foreground of the command that started it; only detached containers (dvs run -d) can be started again"
            ))),
            Found::Followed(home) => {
                let options = home.facts().map(|facts| facts.options).unwrap_or_default();
                if !self.end_in_order(Some(&home), &options, signal, seconds, |patience| {
                    self.wait_gone(&home, patience)
                }) {
                    return Err(does_not_end(name));
                }
                self.record_event("stop", name, Vec::new());
                Ok(())
            }
        }
    }

    /// Gives all detached containers their stop signal and their time, before the node ends.
    pub(crate) fn wind_down(self: &Arc<Self>) {
        self.services.wind_down();
        let ((running, ended), mut longest) = (std::sync::mpsc::channel::<()>(), 0);
        for entry in self.detached().all() {
            let Ok(home) = self.home(&entry.name()) else { continue };
            let (asked, (options, _)) = (entry.wind_down(), entry.options());
            longest = options.stop_seconds.unwrap_or(STOP_SECONDS).clamp(longest, MAX_STOP_SECONDS);
            let (host, running) = (Arc::clone(self), running.clone());
            // Without a thread it ends with the node.
            let _ = std::thread::Builder::new().spawn(move || {
                host.end_in_order(Some(&home), &options, None, None, |patience| {
                    entry.wait_ended(asked, patience)
                });
                drop(running);
            });
        }
        drop(running);
        // And so does one whose shim hangs.
        let _ = ended.recv_timeout(Duration::from_secs(longest.into()));
    }

    /// Signal, wait, end by force, wait; false: it is still there.
    pub(crate) fn end_in_order(
        &self,
        home: Option<&Served>,
        options: &ContainerOptions,
        signal: Option<i32>,
        seconds: Option<u32>,
        wait: impl Fn(Duration) -> bool,
    ) -> bool {
        let signal = signal.or(options.stop_signal).unwrap_or(libc::SIGTERM);
        let seconds = seconds.or(options.stop_seconds).unwrap_or(STOP_SECONDS);
        let Some(home) = home else { return wait(FORCE_PATIENCE) };
        if home.is_frozen()
            && let Err(failure) = home.freeze(false)
        {
            log::warn!("{failure}");
        }
        if signal != libc::SIGKILL {
            match home.signal_first(signal) {
                Ok(()) => {
                    let patience = Duration::from_secs(u64::from(seconds.min(MAX_STOP_SECONDS)));
                    if wait(patience) {
                        return true;
                    }
                }
                Err(failure) => log::debug!("{failure}"),
            }
        }
        home.end();
        wait(FORCE_PATIENCE)
    }

    /// Sends a signal to a container's first program; SIGKILL ends all of it.
    pub(crate) fn kill_container(&self, name: &str, signal: i32) -> Result<(), Error> {
        if !(1..=64).contains(&signal) {
            return Err(ErrorKind::InvalidInput
                .error(format!("{signal} is not a signal; give a number from 1 to 64")));
        }
        // Who would send it is frozen, too.
        if signal != libc::SIGKILL && self.home(name).is_ok_and(|home| home.is_frozen()) {
            return Err(ErrorKind::Conflict.error(format!(
                "container {name} is paused and cannot receive signals; first: dvs unpause {name}, or stop it: dvs stop {name}"
            )));
        }
        // A container with --rm is gone before the event is recorded.
        let id = self.detached().get(name).map(|entry| entry.id());
        match self.find(name)? {
            Found::Detached(entry) if entry.phase() == Phase::Exited => {
                return Err(ErrorKind::Conflict.error(format!(
                    "container {name} is not running; start it: dvs start {name}"
                )));
            }
            Found::Detached(entry) if signal == libc::SIGKILL => {
                // It may be what fills the disk, so it ends in any case.
                self.end_by_force(name, &entry)?;
                entry.commit_stop().map_err(|failure| {
                    Failure::new(format!("container {name} is killed, but its node's next start would start it again, because {failure}; free some space, then: dvs stop {name}"))
                })?;
            }
            Found::Detached(entry) => {
                let stops = signal == entry.options().0.stop_signal.unwrap_or(libc::SIGTERM);
                if stops {
                    entry.commit_stop()?;
                    entry.ask_to_end(false);
                }
                match self.home(name) {
                    Ok(home) => home.signal_first(signal)?,
                    // Between two runs: there is no next one.
                    Err(_) if stops => {}
                    Err(_) => {
                        return Err(ErrorKind::Conflict.error(format!(
                            "container {name} is between two runs; try again, or kill it: dvs kill {name}"
                        )));
                    }
                }
            }
            Found::Followed(home) if signal == libc::SIGKILL => {
                home.end();
                if !self.wait_gone(&home, FORCE_PATIENCE) {
                    return Err(does_not_end(name));
                }
            }
            Found::Followed(home) => home.signal_first(signal)?,
        }
        self.events().tell_of(id, "kill", name, vec![("signal".to_owned(), signal.to_string())]);
        Ok(())
    }

    /// Ends a detached one at once and for good, in whatever phase it is.
    pub(crate) fn end_by_force(&self, name: &str, entry: &Entry) -> Result<(), Error> {
        let asked = entry.ask_to_end(false);
        if let Ok(home) = self.home(name) {
            home.end();
        }
        if entry.wait_ended(asked, FORCE_PATIENCE) { Ok(()) } else { Err(does_not_end(name)) }
    }

    /// Removes a container. With `force` a running one is ended first.
    pub(crate) fn remove(self: &Arc<Self>, name: &str, force: bool) -> Result<(), Error> {
        match self.find(name)? {
            Found::Detached(entry) => {
                for _ in 0..REMOVE_TRIES {
                    match entry.reserve()? {
                        Some(_reserved) => self.remove_detached(&entry)?,
                        // One with --rm is gone already.
                        None if entry.phase() == Phase::Removed => {}
                        None if force => {
                            self.end_by_force(name, &entry)?;
                            continue;
                        }
                        None => break,
                    }
                    return Ok(());
                }
                Err(runs(name))
            }
            Found::Followed(_) if !force => Err(runs(name)),
            Found::Followed(home) => {
                home.end();
                // Not by its name, which another one may have by now.
                self.release(home.id());
                self.record_event("destroy", name, Vec::new());
                Ok(())
            }
        }
    }

    /// Gives a container another name.
    pub(crate) fn rename(self: &Arc<Self>, name: &str, to: &str) -> Result<(), Error> {
        let found = self.find(name)?;
        self.check_not_replicated(to)?;
        if let Found::Detached(entry) = &found
            && entry.is_replicated()
        {
            dvs_api::names::check("container", to)?;
            self.check_name_is_free(to)?;
            self.publish(entry, Some(to))?;
        }
        self.rename_home(name, to, || match &found {
            Found::Detached(entry) => self.detached().rename(entry, to),
            Found::Followed(_) => Ok(()),
        })
        .inspect_err(|_| {
            if let Found::Detached(entry) = &found {
                self.publish(entry, None).unwrap_or_else(|failure| log::warn!("{failure}"));
            }
        })?;
        let more = vec![("oldName".to_owned(), name.to_owned())];
        self.record_event("rename", to, more);
        Ok(())
    }

    /// How a container ended, once it has: waits up to `patience` for it. `since`: the run that is
    /// meant, from [`Host::run_of`].
    pub(crate) fn exit_of(
        &self,
        awaited: &Awaited,
        patience: Duration,
    ) -> Option<Result<u8, Failure>> {
        match awaited {
            Awaited::Detached(entry, life) => entry.wait_exit(*life, patience),
            Awaited::Followed(home) => self.wait_gone(home, patience).then(|| {
                let code = home.outcome().map(|how| how.exit_code());
                code.ok_or_else(|| {
                    Failure::new(format!("container {} has no exit status", home.name()))
                })
            }),
        }
    }

    /// What to wait for.
    pub(crate) fn await_exit(&self, name: &str) -> Result<Awaited, Error> {
        Ok(match self.find(name)? {
            Found::Detached(entry) => {
                let life = entry.life();
                Awaited::Detached(entry, life)
            }
            Found::Followed(home) => Awaited::Followed(home),
        })
    }

    /// Starts a migration, or reports its progress.
    pub(crate) fn migrate(
        &self,
        name: &str,
        request: &MigrationRequest,
    ) -> Result<Migration, Error> {
        self.find(name)?;
        let home = self.home(name).map_err(|_| {
            ErrorKind::Conflict
                .error(format!("container {name} is not running; start it: dvs start {name}"))
        })?;
        home.migrate(request)
    }

    /// Stops all programs of a container, or lets them go on.
    pub(crate) fn freeze(&self, name: &str, frozen: bool) -> Result<(), Error> {
        self.find(name)?;
        let home = self.home(name).map_err(|_| {
            ErrorKind::Conflict
                .error(format!("container {name} is not running; start it: dvs start {name}"))
        })?;
        if home.is_frozen() == frozen {
            let state = if frozen { "paused already" } else { "not paused" };
            return Err(ErrorKind::Conflict.error(format!("container {name} is {state}")));
        }
        home.freeze(frozen)?;
        self.record_event(if frozen { "pause" } else { "unpause" }, name, Vec::new());
        Ok(())
    }

    /// What containers use, on every node.
    pub(crate) fn usage(&self, of: Option<&str>) -> Result<Vec<Usage>, Error> {
        let homes = match of {
            Some(name) => {
                self.find(name)?;
                vec![self.home(name).map_err(|_| {
                    ErrorKind::Conflict.error(format!(
                        "container {name} is not running; start it: dvs start {name}"
                    ))
                })?]
            }
            None => self.running(),
        };
        Ok(homes.iter().flat_map(|home| home.usage()).collect())
    }

    /// Changes limits of a container; what could not be changed now.
    pub(crate) fn update(&self, name: &str, limits: &NewLimits) -> Result<Vec<String>, Error> {
        let found = self.find(name)?;
        match (&found, limits.restart) {
            (Found::Followed(_), Some(_)) => {
                return Err(ErrorKind::Conflict.error(format!(
                    "--restart: container {name} runs in the foreground; only a detached container has a restart policy"
                )));
            }
            (Found::Detached(entry), Some(policy))
                if policy != RestartPolicy::No && entry.options().1.remove_at_end =>
            {
                return Err(ErrorKind::Conflict.error(format!(
                    "--restart {policy}: container {name} was run with --rm, and is removed when it exits"
                )));
            }
            _ => {}
        }
        let apply = || self.home(name).map_or(Ok(Vec::new()), |home| home.limit(limits));
        let change = |options: &mut ContainerOptions, detached: &mut DetachedOptions| {
            limits.apply(options);
            detached.restart = limits.restart.unwrap_or(detached.restart);
            Ok(())
        };
        let warnings = found.update(change, apply)?;
        self.record_event("update", name, Vec::new());
        Ok(warnings)
    }

    /// Has a container join or leave a named network: now if it runs, and at its next starts.
    pub(crate) fn change_networks(&self, name: &str, change: &NetworkChange) -> Result<(), Error> {
        let (found, home) = (self.find(name)?, self.home(name).ok());
        match (home.as_ref().and_then(Served::facts), &found) {
            (Some(facts), _) => change.check(name, &facts.options)?,
            (None, Found::Detached(entry)) => change.check(name, &entry.details(false).options)?,
            (None, Found::Followed(_)) => {
                return Err(ErrorKind::Conflict
                    .error(format!("container {name} is not running yet; try again")));
            }
        }
        let store = |options: &mut ContainerOptions, _: &mut DetachedOptions| {
            change.apply(options);
            Ok(())
        };
        Ok(found
            .update(store, || home.map_or(Ok(()), |home| home.change_networks(self, change)))?)
    }
}

/// Whose end is awaited.
pub(crate) enum Awaited {
    /// The run of this number of a detached container.
    Detached(Arc<Entry>, u64),
    /// One that a command follows.
    Followed(Served),
}

fn runs(name: &str) -> Error {
    ErrorKind::Conflict.error(format!(
        "container {name} is running; stop it first (dvs stop {name}), or kill and remove it: dvs rm -f {name}"
    ))
}

pub(crate) fn does_not_end(name: &str) -> Error {
    ErrorKind::Other.error(format!(
        "container {name} has not exited within {} s; see: dvs node logs",
        FORCE_PATIENCE.as_secs()
    ))
}

fn followed_details(Facts { info, options, pid, frozen }: Facts) -> ContainerDetails {
    ContainerDetails {
        state: if frozen { ContainerState::Paused } else { ContainerState::Running },
        detached: false,
        pid,
        exit: None,
        error: None,
        started: Some(info.created),
        finished: None,
        restarts: 0,
        health: Health::None,
        options,
        detached_options: DetachedOptions { remove_at_end: true, ..DetachedOptions::default() },
        program: None,
        info,
    }
}
