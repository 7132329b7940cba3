//! A container at its home: its programs, and its end on all nodes.

mod balance;
mod builder;
mod built_in;
mod checkpoints;
mod create;
mod drain;
mod handover;
mod init;
mod launch;
mod linger;
mod loss;
mod members;
mod migration;
mod oom;
mod pool;
mod pre_copy;
mod running;
mod size;
mod update;

use crate::context::NodeContext;
use crate::fs::server::{FileService, fit_standard};
use crate::guest::{Context, DiskLocks};
use crate::handle::Started;
use crate::hints::Hints;
use crate::messages::{Answer, Call, Description, PartStatistics};
use crate::net::endpoints::NetService;
use crate::net::neighbours::Resident;
use crate::part::Part;
use crate::preflight::check_user;
use crate::prewarm::tree::PlannedFolder;
use crate::process_manager::ManagerService;
use crate::program::{self, Defaults};
use crate::takeover::exec::{self, Command, Waiting};
use crate::takeover::{KeptStreams, Lasting, STREAM, Saved};
use crate::transport::Clients;
use crate::users;
use dvs_api::manage::Usage;
use dvs_api::network::NetworkChange;
use dvs_api::protocol::{
    ContainerInfo, ContainerOptions, EndedHow, Failure, ImageOption, NodeStatistics, ProcessInfo,
    ProgramOptions, Statistics,
};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_dvk::{DcId, NodeId};
use dvs_linux::ProgramRef;
use dvs_net::publish::Reserved;
use dvs_store::folders::OwnedFolder;
pub(crate) use running::Running;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How long a node may take to build its part.
const JOIN_PATIENCE: Duration = Duration::from_secs(30);
/// How long a node may take to say what its part uses.
const USAGE_PATIENCE: Duration = Duration::from_secs(5);
/// How long a node may take to end its part.
const LEAVE_PATIENCE: Duration = Duration::from_secs(30);

/// Tells the user something.
pub type Notify = Box<dyn Fn(String) + Send + Sync>;

/// What a container is made from.
pub struct Plan {
    /// Its number.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// What the user wants.
    pub options: ContainerOptions,
    /// Its nodes, this one first.
    pub members: Vec<(u16, String)>,
    /// Its folder.
    pub folder: PlannedFolder,
    /// First program, for lists.
    pub command: String,
    /// What later programs inherit from the first one.
    pub defaults: Defaults,
    /// Tells the user.
    pub notify: Notify,
    /// It is to outlive this daemon, or has outlived another one.
    pub lasting: Option<Lasting>,
    /// Where what its programs write is to stay when it ends.
    pub kept: Option<PathBuf>,
}

/// What lists and commands need to know of a running container.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Facts {
    /// The entry for container lists.
    pub info: ContainerInfo,
    /// What it was made with.
    pub options: ContainerOptions,
    /// Of its first program, once that runs.
    pub pid: Option<u32>,
    /// The container is paused.
    pub frozen: bool,
}

/// See the module.
pub struct Home {
    host: Arc<dyn NodeContext>,
    description: Arc<Description>,
    part: Part,
    files: Arc<FileService>,
    clients: Arc<Clients>,
    manager: Arc<ManagerService>,
    net_server: Option<Arc<NetService>>,
    /// Other nodes whose part is there.
    others: Mutex<BTreeSet<u16>>,
    roster: members::Roster,
    sizer: size::Sizer,
    increments: Mutex<pre_copy::Increments>,
    folder: Mutex<Option<OwnedFolder>>,
    disk_locks: Mutex<Option<DiskLocks>>,
    image: ImageOption,
    info: Mutex<ContainerInfo>,
    options: Mutex<ContainerOptions>,
    /// The program whose end is the container's.
    first: OnceLock<ProgramRef>,
    frozen: AtomicBool,
    defaults: Defaults,
    notify: Notify,
    lasting: Option<Arc<Lasting>>,
    warnings: Vec<String>,
    started: Instant,
    ended: Mutex<Option<Statistics>>,
    /// What its end leaves in this process is gone, too.
    clean: Mutex<bool>,
    /// It is ended by force: nothing is waited for.
    forced: AtomicBool,
    oom: oom::Monitor,
    pool: pool::Pool,
    /// Set with the first program, on the host image.
    hints: OnceLock<Option<Hints>>,
}

impl Home {
    /// Restores the creation time after a takeover.
    pub(crate) fn set_created(&self, created: u64) {
        lock(&self.info).created = created;
    }

    /// Restores the first program after a takeover.
    pub(crate) fn set_first(&self, program: ProgramRef) {
        let _ = self.first.set(program);
    }

    /// Its number.
    pub fn id(&self) -> u64 {
        self.description.id
    }

    /// Whether it has a part on a node.
    pub fn has_member(&self, node: u16) -> bool {
        node == self.host.node() || self.others().contains(&node)
    }

    /// Its programs find its neighbours from now on, and these find them.
    fn meet_neighbours(self: &Arc<Self>) -> Result<(), String> {
        let resident = Resident::of(&self.host.config().state, &self.name(), &lock(&self.options))
            .unwrap_or_default();
        self.part.publish(Reserved::default())?;
        self.part.meet(match self.host.delegated_neighbours() {
            Some(neighbours) => neighbours,
            None => self.host.neighbourhood().join(self.id(), resident, self)?,
        })
    }

    /// It joins or leaves a named network.
    ///
    /// # Errors
    /// A sentence.
    pub fn change_networks(self: &Arc<Self>, change: &NetworkChange) -> Result<(), Failure> {
        change.apply(&mut lock(&self.options));
        self.meet_neighbours().map_err(Failure::new)?;
        self.save();
        let others: Vec<u16> = self.others().iter().copied().collect();
        let asked =
            self.host.ask_all(&others, JOIN_PATIENCE, || Call::HasNeighbours { dc: self.id() });
        let failed = asked.into_arrivals().find(|(_, answer)| !matches!(answer, Ok(Answer::Done)));
        failed.map_or(Ok(()), |(node, answer)| Err(self.host.failure(node, &answer)))
    }

    /// This node's part.
    pub fn part(&self) -> &Part {
        &self.part
    }

    /// For lists.
    pub fn info(&self) -> ContainerInfo {
        self.info.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Its name now.
    pub fn name(&self) -> String {
        self.info().name
    }

    /// Makes it known by another name; its host name stays.
    pub fn rename(&self, to: &str) {
        self.info.lock().unwrap_or_else(PoisonError::into_inner).name = to.to_owned();
    }

    /// As it is now.
    pub fn facts(&self) -> Facts {
        let pid = self.first.get().map(|first| first.pid);
        Facts {
            info: self.info(),
            options: lock(&self.options).clone(),
            pid,
            frozen: self.is_frozen(),
        }
    }

    /// How its first program has ended, if it has.
    pub fn outcome(&self) -> Option<EndedHow> {
        Some(EndedHow::of_status(self.first.get()?.ended()?.status))
    }

    /// Sends a signal to its first program, or to that one's group.
    ///
    /// # Errors
    /// When it does not run (any more).
    pub fn signal_first(&self, signal: i32, group: bool) -> Result<(), Failure> {
        let gone = || Failure::new(format!("container {} is not running", self.name()));
        let first = self.first.get().ok_or_else(gone)?;
        match self.part.personality.signal_program(first, signal, group) {
            Ok(()) => Ok(()),
            Err(libc::ESRCH | libc::ESHUTDOWN) => Err(gone()),
            Err(errno) => Err(Failure::new(format!(
                "signal {signal} to container {}: {}",
                self.name(),
                dvs_api::error::reason(&std::io::Error::from_raw_os_error(errno))
            ))),
        }
    }

    /// Whether it is paused.
    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::SeqCst)
    }

    /// Stops all its programs on all nodes, or lets them go on.
    ///
    /// # Errors
    /// The first node's that did not; then those that did go on again.
    pub fn freeze(&self, frozen: bool) -> Result<(), Failure> {
        let others: Vec<u16> = self.others().iter().copied().collect();
        let dc = self.description.id;
        let ask = |frozen: bool| {
            let mut result = self.part.freeze(frozen);
            for (node, answer) in
                self.host.ask_all(&others, LEAVE_PATIENCE, || Call::Freeze { dc, frozen }).wait()
            {
                if !matches!(answer, Ok(Answer::Done)) {
                    result = result.and(Err(self.host.failure(node, &answer)));
                }
            }
            result
        };
        // As long as anything may stand still, a successor of this daemon finds it noted.
        self.lasting.iter().for_each(|lasting| lasting.note_paused(true));
        let result = ask(frozen);
        match (&result, frozen) {
            (Ok(()), _) => self.frozen.store(frozen, Ordering::SeqCst),
            (Err(_), true) => {
                if let Err(failure) = ask(false) {
                    log::warn!("{failure}");
                }
            }
            (Err(_), false) => {}
        }
        self.lasting.iter().for_each(|lasting| lasting.note_paused(self.is_frozen()));
        result
    }

    /// How it reaches its shared folders, volumes and `/tmp`.
    pub fn mounts(&self) -> Vec<dvs_api::mounts::MountWay> {
        self.part.mounts.clone()
    }

    /// What it uses on each node that answers.
    pub fn usage(&self) -> Vec<Usage> {
        let name = self.name();
        let others: Vec<u16> = self.others().iter().copied().collect();
        let dc = self.description.id;
        let asked = self.host.ask_all(&others, USAGE_PATIENCE, || Call::Usage { dc });
        let mut all = vec![(self.host.node(), self.part.usage())];
        for (node, answer) in asked.wait() {
            match answer {
                Ok(Answer::Usage(usage)) => all.push((node, *usage)),
                other => log::warn!("{}", self.host.failure(node, &other)),
            }
        }
        let named = |(node, usage): (u16, Usage)| Usage {
            container: name.clone(),
            node: self.name_of(node),
            ..usage
        };
        all.into_iter().map(named).collect()
    }

    /// What makes it outlive this daemon, if it is to.
    pub fn lasting(&self) -> Option<&Arc<Lasting>> {
        self.lasting.as_ref()
    }

    /// Its first program runs, and these streams of it are to be kept: from now on it outlives this daemon, if it
    /// is to.
    pub fn seal(&self, streams: &KeptStreams) {
        let (Some(lasting), Some(saved)) = (&self.lasting, self.saved()) else { return };
        for (number, all) in streams {
            lasting.keeping.keep(STREAM, *number, &all.iter().map(AsFd::as_fd).collect::<Vec<_>>());
        }
        let folder = self.folder.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(folder) = folder.as_ref() else { return };
        if let Err(why) = lasting.seal(&saved, self.part.container(), &folder.path) {
            log::warn!("container {} ends with its daemon: {why}", self.name());
        }
    }

    /// Its options have changed: the next daemon is to know.
    fn save(&self) {
        if let Some((lasting, saved)) = self.lasting.as_ref().zip(self.saved()) {
            lasting.save(&saved);
        }
    }

    /// What the next daemon needs, once the first program runs.
    fn saved(&self) -> Option<Saved> {
        let first = self.first.get()?;
        let info = self.info();
        Some(Saved {
            options: ContainerOptions {
                hostname: Some(self.description.hostname.clone()),
                ..lock(&self.options).clone()
            },
            command: info.command,
            defaults: self.defaults.clone(),
            created: info.created,
            kept: self.files.kept().cloned(),
            first: (first.id.0, first.pid, first.host_pid),
        })
    }

    /// What the user should know although it works.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    /// Starts a program.
    ///
    /// # Errors
    /// Why it did not start.
    pub fn start(
        self: &Arc<Self>,
        options: &ProgramOptions,
        descriptors: Vec<OwnedFd>,
        follower: Follower,
    ) -> Result<(Arc<Running>, Option<OwnedFd>), Failure> {
        let first = matches!(follower, Follower::First);
        let written = std::slice::from_ref(self.files.upper());
        let identity = users::resolve(options.user.as_deref(), written, &self.image)?;
        let base = if first { &[][..] } else { &self.defaults.environment };
        let container = lock(&self.options).clone();
        let settings = &Settings::of(&container)?;
        let base = &program::with_hostname(
            base,
            settings.image.as_ref().map(|_| &self.description.hostname),
        );
        let single = check_user(&identity, settings)?;
        let nodes = self.description.members.len();
        let context =
            Context { options: &container, settings, nodes, is_first: first, single_id: single };
        let mut spec = program::launch_spec(options, base, &identity, &context)?;
        let noted = match (follower, &self.lasting) {
            (Follower::Command { ticket, pid }, Some(lasting)) => Some((ticket, pid, lasting)),
            _ => None,
        };
        spec.hold = noted.is_some();
        let ids = [(&self.part.ids, identity.uid), (&self.part.group_ids, identity.gid)];
        let owner = ids.map(|(map, id)| map.outside(id).unwrap_or(id)).into();
        let (descriptors, master) = match options.terminal {
            Some(size) => {
                let (master, slaves) =
                    crate::fs::server::open_terminal(&self.part.multiplexer(), size, owner)?;
                (slaves, Some(master))
            }
            None => (fit_standard(descriptors, owner)?, None),
        };
        let hints = || Hints::new(&lock(&self.options), options);
        let checkpoint = self
            .files
            .kept()
            .filter(|_| first)
            .and_then(|kept| dvs_store::checkpoints::being_restored(kept));
        if first {
            self.prepare_init(&mut spec, &descriptors)?;
        }
        let program = match checkpoint {
            Some(folder) => self.restore(&folder, &spec, &descriptors)?,
            None => self.launch(options, spec, descriptors, &context)?.map_err(|failure| {
                let failure = program::not_started(options, failure);
                hints().into_iter().fold(failure, |failure, it| it.explain(&self.files, failure))
            })?,
        };
        if first {
            self.connect_init(program.pid)?;
            self.hints.get_or_init(hints);
            // There is one only.
            let _ = self.first.set(program.clone());
        }
        if let Some((ticket, pid, lasting)) = noted {
            exec::note(lasting, (ticket, pid), &program, master.as_ref());
            self.part.personality.release_program(&program);
        }
        Ok((Arc::new(Running::new(self, program, follower, master.as_ref())), master))
    }

    /// Runs one more program.
    ///
    /// # Errors
    /// Why it did not start.
    pub fn exec(
        self: &Arc<Self>,
        program: &ProgramOptions,
        descriptors: Vec<OwnedFd>,
        follower: Follower,
    ) -> Result<Started, Failure> {
        let container = self.name();
        if self.is_frozen() {
            return Err(Failure::new(format!(
                "container {container} is paused; resume it first: dvs unpause {container}"
            )));
        }
        let (program, terminal) =
            self.start(&self.defaults.complete(program), descriptors, follower)?;
        Ok(Started { container, pid: program.pid(), warnings: Vec::new(), terminal, program })
    }

    /// A program that a daemon before has started for the command with this ticket, and its terminal.
    pub fn claim(self: &Arc<Self>, ticket: u64) -> Option<(Arc<Running>, Option<OwnedFd>)> {
        let waiting = self.lasting.as_ref()?.followed.lock().remove(&ticket)?;
        let Waiting { program, command: Command { pid, .. }, terminal } = waiting;
        let follower = Follower::Command { ticket, pid };
        Some((Arc::new(Running::new(self, program, follower, terminal.as_ref())), terminal))
    }

    /// All processes, from all nodes.
    pub fn processes(&self) -> Vec<ProcessInfo> {
        let mut all = self.part.processes(&|node| self.name_of(node));
        let others: Vec<u16> = self.others().iter().copied().collect();
        let dc = self.description.id;
        let asked = self.host.ask_all(&others, LEAVE_PATIENCE, || Call::Processes { dc });
        for (node, answer) in asked.wait() {
            match answer {
                Ok(Answer::Processes(list)) => all.extend(list),
                other => log::warn!("{}", self.host.failure(node, &other)),
            }
        }
        let name = self.name();
        all.iter_mut().for_each(|process| process.container.clone_from(&name));
        all
    }

    fn name_of(&self, node: u16) -> String {
        self.part.name_of(node)
    }

    fn others(&self) -> std::sync::MutexGuard<'_, BTreeSet<u16>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A node's programs could see stale files: its part is ended, and it counts as lost.
    fn cut_off(self: &Arc<Self>, node: u16) {
        let home = Arc::clone(self);
        // Called by the file-system server, which must not be held up.
        let spawned = std::thread::Builder::new().name("cut-off".into()).spawn(move || {
            if node == home.host.node() {
                home.end();
                return;
            }
            let dc = home.description.id;
            home.host.ask_all(&[node], LEAVE_PATIENCE, || Call::Leave { dc }).wait();
            home.node_lost(node);
        });
        if let Err(error) = spawned {
            log::error!("no thread to cut a node off: {error}");
        }
    }

    /// Ends the container everywhere; what it did. Bounded, and done once: later callers wait for the
    /// first.
    pub fn end(&self) -> Statistics {
        self.forced.store(true, Ordering::Relaxed);
        self.files.begin_shutdown();
        let statistics = self.end_programs();
        self.clean_up();
        statistics
    }

    /// The first half of [`Home::end`], all that anybody outside can see but for its folder.
    fn end_programs(&self) -> Statistics {
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(statistics) = ended.as_ref() {
            return statistics.clone();
        }
        let wall = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.linger();
        let others: Vec<u16> = self.others().iter().copied().collect();
        let dc = self.description.id;
        let leaving = self.host.ask_all(&others, LEAVE_PATIENCE, || Call::Leave { dc });
        let mut parts = BTreeMap::from([(self.host.node(), self.part.end_programs())]);
        for (node, answer) in leaving.wait() {
            match answer {
                Ok(Answer::Left(statistics)) => {
                    parts.insert(node, statistics);
                }
                other => log::warn!("{}", self.host.failure(node, &other)),
            }
        }
        lock(&self.disk_locks).take();
        self.report_oom_kills(&parts);
        self.roster.add_former(&mut parts);
        if let Some((hints, how)) = self.hints.get().and_then(Option::as_ref).zip(self.outcome()) {
            hints.after_exit(&self.files, how.exit_code()).into_iter().for_each(&self.notify);
        }
        for (node, errno) in parts.iter().filter_map(|(node, part)| Some((*node, part.lost?))) {
            let (node, error) = (self.name_of(node), std::io::Error::from_raw_os_error(errno));
            (self.notify)(format!(
                "node {node}: some writes of programs could not be stored: {error}"
            ));
        }
        let statistics = self.sum(&parts, wall);
        *ended = Some(statistics.clone());
        statistics
    }

    /// The second half: what is left in this process and in the kernel, and its folder.
    fn clean_up(&self) {
        let mut clean = self.clean.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *clean, true) {
            return;
        }
        self.part.end();
        self.files.stop();
        let dc = DcId(self.description.id);
        self.host.dvk().dc(dc, NodeId(self.host.node())).close();
        dvs_store::secrets::files::remove(self.description.id);
        self.folder.lock().unwrap_or_else(PoisonError::into_inner).take();
        let status = self.outcome().map(|how| format!(", with status {}", how.exit_code()));
        log::info!("container {} is gone{}", self.name(), status.unwrap_or_default());
    }

    fn sum(&self, parts: &BTreeMap<u16, PartStatistics>, wall_microseconds: u64) -> Statistics {
        let mut stayed: BTreeMap<String, u64> = BTreeMap::new();
        for (reason, count) in parts.values().flat_map(|part| &part.stayed) {
            *stayed.entry(reason.clone()).or_default() += count;
        }
        let mut stayed: Vec<(String, u64)> = stayed.into_iter().collect();
        stayed.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let mut names: Vec<(u16, String)> = self.part.names().into_iter().collect();
        names.sort_by_key(|(node, _)| *node != self.host.node());
        let nodes = names
            .iter()
            .map(|(id, name)| {
                let part = parts.get(id).cloned().unwrap_or_default();
                NodeStatistics {
                    id: *id,
                    name: name.clone(),
                    placed: part.received,
                    stayed: self
                        .description
                        .spans_nodes()
                        .then(|| part.stayed.iter().map(|(_, count)| count).sum()),
                }
            })
            .collect();
        Statistics { nodes, stayed, wall_microseconds }
    }
}

/// Who follows a program that a user started.
#[derive(Debug, Clone, Copy)]
pub enum Follower {
    /// Whoever made the container, which ends with it.
    First,
    /// The command with this ticket and pid.
    Command {
        /// Identifies the request after a takeover.
        ticket: u64,
        /// The process of the command.
        pid: u32,
    },
    /// This daemon.
    Daemon,
}
