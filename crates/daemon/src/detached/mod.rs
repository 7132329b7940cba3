//! Containers that live without a command that follows them (`dvs run -d`): started, kept, started
//! again, removed.
//!
//! Each has a folder `STATE/kept/NODE/ID` with its [`record`] and its [`Output`], which stays until it
//! is removed, also over an end of the daemon. While it runs it is an ordinary container of the host;
//! a thread ([`supervise`]) stands where the connection of a command would.

pub(crate) mod attach;
mod checkpoints;
pub(crate) mod health;
mod helper;
mod input;
pub mod portable;
mod pump;
mod relocation;
mod replacement;
mod restart;
mod snapshot;
mod supervise;

use dvs_api::error::reason;
use dvs_api::manage::{
    ContainerDetails, ContainerState, DetachedOptions, FilesReport, Health, RestartPolicy,
};
use dvs_api::protocol::{ContainerOptions, Failure, ProgramOptions};
use dvs_api::settings::Settings;
use dvs_fs::tree::host::{HostTree, check_support};
use dvs_runtime::handle::Program;
use dvs_store::config::DaemonConfig;
use dvs_store::folders::{fresh_number, private_folder, remove_tree};
use dvs_store::logs::{self, Budget, Output};
use dvs_store::record::{self, Exit, Record};
use dvs_sys::clock;
use restart::Restarts;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Most detached containers of one node, ended ones counted.
pub(crate) const MAX_DETACHED: usize = 1000;
/// An empty file in a container's folder: its current or last run had an out-of-memory kill.
const OOM_MARKER: &str = "oom-killed";

/// Where a container is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Being started.
    Starting,
    /// Its first program runs.
    Running,
    /// Waits for its next start.
    Waiting,
    /// Ended.
    Exited,
    /// Removed: nobody finds it any more.
    Removed,
}

/// When a new container is started. A fail-over must know that from its first record on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Now,
    /// Until then its state is `created`.
    Later,
}

/// A moment in a container's life. Who waits for an end needs one: it may be started again before they look.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mark(u64);

/// One detached container.
pub(crate) struct Entry {
    folder: PathBuf,
    /// This host's copy, if its files are replicated.
    replicated_files: Option<PathBuf>,
    output: Arc<Output>,
    state: Mutex<State>,
    changed: Condvar,
    /// Held during [`Entry::update`].
    updating: Mutex<()>,
}

struct State {
    /// The checkpoint that the next start restores.
    checkpoint: Option<dvs_store::checkpoints::Opened>,
    record: Record,
    phase: Phase,
    /// Counts the starts.
    life: u64,
    /// Counts the times that it was started after it had stayed ended.
    begun: u64,
    /// The warnings of the next start go to its output, because the request that created it could not get them.
    logs_warnings: bool,
    /// Counts the ends of its runs and its failed starts.
    ends: u64,
    /// The exit code of the last of those, unless a move of its home has ended it.
    last_code: Option<u8>,
    program: Option<Arc<dyn Program>>,
    pid: Option<u32>,
    /// Its standard input or terminal, for `attach`.
    input: Option<OwnedFd>,
    /// What that pipe held at the end of the last run.
    unread_input: input::UnreadInput,
    /// A user asked for its end.
    asked: bool,
    /// See [`Entry::wind_down`].
    node_stops: bool,
    /// See [`visit`].
    visited: bool,
    /// See [`replacement`].
    is_in_replacement: bool,
    /// Its home is being moved, which excludes a replacement.
    is_moving: bool,
    /// The last run that a move has suspended.
    suspended: Option<u64>,
    /// The node that it has moved to.
    moved_to: Option<String>,
    /// The number of streams that follow its output.
    followers: usize,
    health: Health,
    restarts: Restarts,
    began: Instant,
    /// When this daemon has last started it, in nanoseconds since 1970. All output of that run is later.
    start_time: Option<i64>,
}

impl State {
    fn awaits_first_run(&self) -> bool {
        self.phase != Phase::Removed && self.record.started.is_none() && self.record.exit.is_none()
    }
}

impl Entry {
    /// Sets or clears the [`OOM_MARKER`].
    pub(crate) fn set_oom_killed(&self, killed: bool) {
        let changed = if killed {
            dvs_store::durable::replace(&self.folder, OOM_MARKER, &[])
        } else {
            dvs_store::durable::remove(&self.folder, OOM_MARKER)
        };
        if let Err(error) = changed {
            log::warn!("{}/{OOM_MARKER}: {error}", self.folder.display());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Its output.
    pub(crate) fn output(&self) -> &Arc<Output> {
        &self.output
    }

    /// Where it is in its life.
    pub(crate) fn phase(&self) -> Phase {
        self.lock().phase
    }

    /// The verdict of its health check.
    pub(crate) fn health(&self) -> Health {
        self.lock().health
    }

    /// The running first program.
    pub(crate) fn program(&self) -> Option<Arc<dyn Program>> {
        self.lock().program.clone()
    }

    /// Name, as it is now.
    pub(crate) fn name(&self) -> String {
        self.lock().record.name.clone()
    }

    /// A copy of the way to its input, and whether that is a terminal.
    pub(crate) fn input(&self) -> (Option<OwnedFd>, bool) {
        let state = self.lock();
        let copy = state.input.as_ref().and_then(|input| input.try_clone().ok());
        (copy, state.record.program.terminal.is_some())
    }

    /// The number of its current or last run, or of its first one if that is still to come.
    pub(crate) fn life(&self) -> u64 {
        let state = self.lock();
        state.life.max(state.awaits_first_run().into())
    }

    /// Whether it was created without being started, and has not been started since.
    pub(crate) fn is_created(&self) -> bool {
        self.lock().record.is_created()
    }

    /// Waits until its first program has started, or has failed to. Returns false if the time has passed.
    pub(crate) fn wait_start(&self, timeout: Duration) -> bool {
        let waited =
            self.changed.wait_timeout_while(self.lock(), timeout, |it| it.awaits_first_run());
        !waited.unwrap_or_else(PoisonError::into_inner).0.awaits_first_run()
    }

    /// The last exit code, once the run of this number is over; waits up to `patience` for it.
    pub(crate) fn wait_exit(&self, life: u64, patience: Duration) -> Option<Result<u8, Failure>> {
        let runs = |state: &mut State| {
            state.awaits_first_run()
                || state.is_in_transit(life)
                || state.life == life && matches!(state.phase, Phase::Starting | Phase::Running)
        };
        let waited = self.changed.wait_timeout_while(self.lock(), patience, runs);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        if runs(&mut state) {
            return None;
        }
        if let Some(moved) = state.redirection(life) {
            return Some(Err(moved));
        }
        let exit = state.record.exit.as_ref().map(|exit| exit.code);
        let name = &state.record.name;
        Some(exit.ok_or_else(|| Failure::new(format!("container {name} has no exit status"))))
    }

    /// Waits until it neither runs nor is going to by itself, or has been like that since [`Entry::ask_to_end`] or
    /// [`Entry::stir`] gave the mark; false: not in this time.
    pub(crate) fn wait_ended(&self, since: Mark, patience: Duration) -> bool {
        let alive = |state: &mut State| {
            state.begun == since.0 && !matches!(state.phase, Phase::Exited | Phase::Removed)
        };
        let waited = self.changed.wait_timeout_while(self.lock(), patience, alive);
        !alive(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }

    /// From now on its end is what a user wanted: no policy starts it again. `to_restart`: that user will. Of
    /// several such wishes the last counts.
    pub(crate) fn ask_to_end(&self, to_restart: bool) -> Mark {
        let mut state = self.lock();
        state.asked = true;
        state.record.stopped = !to_restart;
        self.save(&state);
        self.changed.notify_all();
        Mark(state.begun)
    }

    /// This run is the last one of this daemon.
    pub(crate) fn wind_down(&self) -> Mark {
        self.lock().node_stops = true;
        self.stir()
    }

    /// Lets its thread look again at what it waits for.
    pub(crate) fn stir(&self) -> Mark {
        let state = self.lock();
        self.changed.notify_all();
        Mark(state.begun)
    }

    /// Records what has happened already, and cannot be refused.
    fn save(&self, state: &State) {
        if state.phase != Phase::Removed
            && let Err(failure) = state.record.save(&self.folder)
        {
            log::error!("{failure}");
        }
    }

    /// Changes the record on the disk and in memory, or in neither.
    fn commit(
        &self,
        state: &mut State,
        change: impl FnOnce(&mut Record) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut record = state.record.clone();
        change(&mut record)?;
        if state.phase != Phase::Removed {
            record.save(&self.folder)?;
        }
        state.record = record;
        Ok(())
    }

    /// Makes sure that the disk has the current record.
    ///
    /// # Errors
    /// The disk refuses it.
    pub(crate) fn store(&self) -> Result<(), Failure> {
        self.commit(&mut self.lock(), |_| Ok(()))
    }

    /// Whether the next daemon would start it, unless the record says that a user has stopped it.
    fn depends_on_stop(&self, record: &Record) -> bool {
        let policy = record.detached.restart;
        policy == RestartPolicy::UnlessStopped
            || self.is_replicated() && policy != RestartPolicy::No
    }

    /// Records that a user stops it, if the next daemon must know that.
    ///
    /// # Errors
    /// The disk refuses the record.
    pub(crate) fn commit_stop(&self) -> Result<(), Failure> {
        let mut state = self.lock();
        if !self.depends_on_stop(&state.record) {
            return Ok(());
        }
        self.commit(&mut state, |record| {
            record.stopped = true;
            Ok(())
        })
    }

    /// The signal and time that its end takes.
    pub(crate) fn options(&self) -> (ContainerOptions, DetachedOptions) {
        let state = self.lock();
        (state.record.options.clone(), state.record.detached.clone())
    }

    /// Changes what the next start is made with.
    ///
    /// # Errors
    /// That of `change`, or the disk refuses the record. Nothing has changed then.
    pub(crate) fn change(
        &self,
        change: impl FnOnce(&mut ContainerOptions, &mut DetachedOptions) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.commit(&mut self.lock(), |record| change(&mut record.options, &mut record.detached))
    }

    /// Stores a change, and then applies it to the running container. It is taken back if that fails.
    ///
    /// # Errors
    /// That of [`Entry::change`] or of `apply`.
    pub(crate) fn update<T, E: From<Failure>>(
        &self,
        change: impl FnOnce(&mut ContainerOptions, &mut DetachedOptions) -> Result<(), Failure>,
        apply: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let _one_at_a_time = dvs_api::sync::lock(&self.updating);
        let before = self.options();
        self.change(change)?;
        apply().inspect_err(|_| {
            let mut state = self.lock();
            (state.record.options, state.record.detached) = before;
            // It may have been renamed meanwhile.
            state.record.options.name = Some(state.record.name.clone());
            self.save(&state);
        })
    }

    /// For lists. `frozen`: it is paused.
    pub(crate) fn details(&self, frozen: bool) -> ContainerDetails {
        let state = self.lock();
        let shown = match state.phase {
            Phase::Starting if state.life <= 1 => ContainerState::Created,
            Phase::Exited if state.record.is_created() => ContainerState::Created,
            Phase::Starting | Phase::Waiting => ContainerState::Restarting,
            Phase::Running if frozen => ContainerState::Paused,
            Phase::Running => ContainerState::Running,
            Phase::Exited | Phase::Removed => ContainerState::Exited,
        };
        let oom = || {
            self.folder.join(OOM_MARKER).exists().then(|| dvs_api::manage::OUT_OF_MEMORY.to_owned())
        };
        let mut details = state.record.details(self.id(), shown);
        let start_time = state.start_time.filter(|_| details.started.is_some());
        details
            .options
            .labels
            .extend(start_time.map(|it| (ContainerDetails::START_LABEL.into(), it.to_string())));
        details.pid = state.pid.filter(|_| state.phase == Phase::Running);
        (details.error, details.health) = (details.error.or_else(oom), state.health);
        details
    }
}

/// All detached containers whose home is one node.
#[derive(Default)]
pub(crate) struct Registry {
    folder: PathBuf,
    state: PathBuf,
    log_budget: Arc<Budget>,
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
}

impl Registry {
    /// Reads what is kept of a node's containers. A node that lives for one command has none.
    pub(crate) fn load(config: &DaemonConfig) -> Registry {
        let folder = record::folder_of_node(&config.state, &config.name);
        let (state, log_budget) = (config.state.clone(), Budget::new(&config.state));
        let registry = Registry { folder, state, log_budget, entries: Mutex::default() };
        if config.session.is_none() {
            let found = std::fs::read_dir(&registry.folder).into_iter().flatten().flatten();
            for path in found.map(|entry| entry.path()).take(MAX_DETACHED) {
                match registry.load_entry(&path) {
                    Ok(entry) => {
                        registry.lock().insert(entry.name(), Arc::new(entry));
                    }
                    // Left for somebody to look at.
                    Err(error) => log::error!("{}: {error}", path.display()),
                }
            }
        }
        registry
    }

    fn load_entry(&self, folder: &Path) -> Result<Entry, String> {
        let record = Record::load(folder)?;
        let output = self.open_log(folder, &record).map_err(|error| reason(&error))?;
        Ok(Entry::new(&self.state, folder.to_owned(), record, output))
    }

    fn open_log(&self, folder: &Path, record: &Record) -> std::io::Result<Arc<Output>> {
        let limit = Settings::of(&record.options).ok().and_then(|it| it.log_limit);
        Output::open(folder, limit.unwrap_or(logs::DEFAULT_LIMIT), Arc::clone(&self.log_budget))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Entry>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The one of a name.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<Entry>> {
        self.lock().get(name).cloned()
    }

    /// All of them, by name.
    pub(crate) fn all(&self) -> Vec<Arc<Entry>> {
        self.lock().values().cloned().collect()
    }

    /// Keeps a new one. Its name is free, as the caller has seen to.
    ///
    /// # Errors
    /// When there are too many, or its folder cannot be made.
    pub(crate) fn add(
        &self,
        name: &str,
        options: ContainerOptions,
        program: ProgramOptions,
        detached: DetachedOptions,
        start: Start,
    ) -> Result<Arc<Entry>, Failure> {
        let mut entries = self.lock();
        if entries.len() >= MAX_DETACHED {
            return Err(Failure::new(format!(
                "this node has {MAX_DETACHED} detached containers, which is the limit; remove some: dvs container prune"
            )));
        }
        let folder = self.folder.join(format!("{:016x}", fresh_number(0x6b65_7074)));
        private_folder(&folder)?;
        let record = Record {
            name: name.to_owned(),
            created: seconds(),
            options: ContainerOptions { name: Some(name.to_owned()), ..options },
            program,
            detached,
            started: None,
            exit: None,
            number: String::new(),
            nodes: Vec::new(),
            restarts: 0,
            stopped: start == Start::Later,
            ending: None,
        };
        let made = check_file_system(&folder, &record)
            .and_then(|()| record.save(&folder))
            .and_then(|()| {
                self.open_log(&folder, &record).map_err(|error| {
                    Failure::new(format!("{}: {}", folder.display(), reason(&error)))
                })
            });
        match made {
            Ok(output) => {
                let entry = Arc::new(Entry::new(&self.state, folder, record, output));
                entries.insert(name.to_owned(), Arc::clone(&entry));
                Ok(entry)
            }
            Err(failure) => {
                self.remove_folder(&folder);
                Err(failure)
            }
        }
    }

    /// Forgets one that has ended, with its files.
    ///
    /// # Errors
    /// Its record cannot be removed, so it would return with the next daemon.
    pub(crate) fn remove(&self, entry: &Arc<Entry>) -> Result<(), Failure> {
        let mut entries = self.lock();
        let mut state = entry.lock();
        if state.phase == Phase::Removed {
            return Ok(());
        }
        dvs_store::durable::remove(&entry.folder, "record").map_err(|error| {
            let (name, folder) = (&state.record.name, entry.folder.display());
            Failure::new(format!(
                "container {name} cannot be removed from {folder}: {}",
                reason(&error)
            ))
        })?;
        entry.output.retain_for_readers();
        state.phase = Phase::Removed;
        entries.remove(&state.record.name);
        drop(state);
        self.remove_folder(&entry.folder);
        entry.changed.notify_all();
        entry.output.wake();
        Ok(())
    }

    fn remove_folder(&self, folder: &Path) {
        if let Err(error) = dvs_store::durable::remove(folder, "record").and(remove_tree(folder)) {
            log::warn!("cannot remove {}: {error}", folder.display());
        }
        // Not empty: others are kept.
        let removed = std::fs::remove_dir(&self.folder)
            .and_then(|()| std::fs::remove_dir(self.folder.parent().unwrap_or(&self.folder)));
        log::trace!("removing {}: {removed:?}", self.folder.display());
    }

    /// Gives one another name, which is free.
    ///
    /// # Errors
    /// The name cannot be stored. The container keeps its old one.
    pub(crate) fn rename(&self, entry: &Arc<Entry>, to: &str) -> Result<(), Failure> {
        let mut entries = self.lock();
        let mut state = entry.lock();
        let old = state.record.name.clone();
        entry.commit(&mut state, |record| {
            (record.name, record.options.name) = (to.to_owned(), Some(to.to_owned()));
            Ok(())
        })?;
        if let Some(found) = entries.remove(&old) {
            entries.insert(to.to_owned(), found);
        }
        Ok(())
    }
}

impl Entry {
    fn new(state: &Path, folder: PathBuf, record: Record, output: Arc<Output>) -> Entry {
        let has_copies = Settings::of(&record.options).is_ok_and(|it| it.copies.is_some());
        Entry {
            replicated_files: record::id_of(&folder)
                .filter(|_| has_copies)
                .map(|id| dvs_store::replicas::files(state, id)),
            folder,
            output,
            state: Mutex::new(State {
                checkpoint: None,
                record,
                phase: Phase::Exited,
                life: 0,
                begun: 0,
                logs_warnings: false,
                ends: 0,
                last_code: None,
                program: None,
                pid: None,
                input: None,
                unread_input: input::UnreadInput::default(),
                asked: false,
                node_stops: false,
                visited: false,
                is_in_replacement: false,
                is_moving: false,
                suspended: None,
                moved_to: None,
                followers: 0,
                health: Health::None,
                restarts: Restarts::default(),
                began: Instant::now(),
                start_time: None,
            }),
            changed: Condvar::new(),
            updating: Mutex::default(),
        }
    }

    /// Where what its programs write stays until it is removed.
    pub(crate) fn files(&self) -> PathBuf {
        self.replicated_files.clone().unwrap_or_else(|| record::files(&self.folder))
    }

    /// What is kept of its files, and what is wrong with it.
    ///
    /// # Errors
    /// When nothing is kept.
    pub(crate) fn check_files(&self) -> Result<FilesReport, Failure> {
        let record = self.lock().record.clone();
        let found = HostTree::check(&portable::tree(&record, self.files())).map_err(|error| {
            Failure::new(format!(
                "container {} has no files that could be looked at: {error}",
                record.name
            ))
        })?;
        Ok(FilesReport {
            objects: found.objects,
            removed: found.whiteouts,
            wrong: found.wrong,
            findings: found.findings.iter().map(ToString::to_string).collect(),
        })
    }

    /// Whether it ran when its daemon died.
    pub(crate) fn is_orphaned(&self) -> bool {
        let record = &self.lock().record;
        record.exit.is_none() && record.started.is_some()
    }

    /// Whether it is started when its daemon starts.
    pub(crate) fn starts_with_daemon(&self) -> bool {
        let state = self.lock();
        let policy: RestartPolicy = state.record.detached.restart;
        if state.record.is_created() {
            return false;
        }
        if self.is_replicated() {
            return relocation::restarts_after_loss(&state.record);
        }
        restart::starts_with_daemon(policy, state.record.stopped) && self.destination().is_none()
    }
}

fn seconds() -> u64 {
    u64::try_from(clock::real() / 1_000_000_000).unwrap_or(0)
}

/// Refuses a container whose files would be lost at its first stop, as on NFS.
fn check_file_system(folder: &Path, record: &Record) -> Result<(), Failure> {
    let runs_once = record.detached.remove_at_end || record.options.service_replica().is_some();
    if runs_once || Settings::of(&record.options)?.read_only {
        return Ok(());
    }
    check_support(folder).map_err(|error| Failure::new(error.to_string()))
}
