//! Messages about containers that are there: detached ones, listing, stopping, output, ...
//!
//! They travel in [`crate::protocol::Request::Manage`] and [`crate::protocol::Response::Manage`].

use crate::protocol::{ContainerInfo, ContainerOptions, Failure, ProgramOptions, WindowSize};
use crate::settings::Settings;
use serde::{Deserialize, Serialize};

/// Most labels of one container.
pub const MAX_LABELS: usize = 128;
/// Seconds that a program gets to end after its stop signal when nobody says otherwise, as docker's.
pub const STOP_SECONDS: u32 = 10;
/// Most seconds that can be asked for.
pub const MAX_STOP_SECONDS: u32 = 24 * 3600;

/// When a detached container is started again by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum RestartPolicy {
    /// Never.
    #[default]
    No,
    /// When it ended with a status other than 0, at most so many times; 0 is no limit.
    OnFailure(Option<u32>),
    /// Always, also when its daemon starts.
    Always,
    /// As `Always`, but not when its daemon starts after it was stopped by hand.
    UnlessStopped,
}

impl std::fmt::Display for RestartPolicy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RestartPolicy::No => f.write_str("no"),
            RestartPolicy::OnFailure(None) => f.write_str("on-failure"),
            RestartPolicy::OnFailure(Some(most)) => write!(f, "on-failure:{most}"),
            RestartPolicy::Always => f.write_str("always"),
            RestartPolicy::UnlessStopped => f.write_str("unless-stopped"),
        }
    }
}

impl std::str::FromStr for RestartPolicy {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        match (word, word.strip_prefix("on-failure:")) {
            ("no", _) => Ok(RestartPolicy::No),
            ("always", _) => Ok(RestartPolicy::Always),
            ("unless-stopped", _) => Ok(RestartPolicy::UnlessStopped),
            ("on-failure", _) => Ok(RestartPolicy::OnFailure(None)),
            (_, Some(most)) => most
                .parse()
                .map(|most| RestartPolicy::OnFailure(Some(most)))
                .map_err(|_| format!("'{most}' is not a number of restarts")),
            _ => Err("use no, on-failure, on-failure:N, always or unless-stopped".to_owned()),
        }
    }
}

/// How it is found out whether a container is well.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthOptions {
    /// Given to `sh -c` inside; status 0: well.
    pub command: String,
    /// Between two looks, milliseconds.
    pub interval: u64,
    /// A look that takes longer counts as a failure, milliseconds.
    pub timeout: u64,
    /// So many failures in a row make it unhealthy.
    pub retries: u32,
    /// Failures in this time after the start do not count, milliseconds.
    pub start_period: u64,
}

/// Whether a container is well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Health {
    /// Nobody asked.
    #[default]
    None,
    /// Not known yet.
    Starting,
    /// Well.
    Healthy,
    /// Not.
    Unhealthy,
}

impl Health {
    /// As docker calls it.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Health::None => "none",
            Health::Starting => "starting",
            Health::Healthy => "healthy",
            Health::Unhealthy => "unhealthy",
        }
    }
}

/// What a container without a command that follows it needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DetachedOptions {
    /// When it is started again.
    pub restart: RestartPolicy,
    /// Nothing of it is kept after its end.
    pub remove_at_end: bool,
    /// Standard input is kept open, for `attach`.
    pub open_input: bool,
    /// Health checks.
    pub health: Option<HealthOptions>,
}

/// Whether a container runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    /// Its first program has never run, or is being started for the first time.
    Created,
    /// Runs.
    Running,
    /// Frozen.
    Paused,
    /// Ended, and will be started again.
    Restarting,
    /// Ended, and kept.
    Exited,
}

impl ContainerState {
    /// As docker calls it.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ContainerState::Created => "created",
            ContainerState::Running => "running",
            ContainerState::Paused => "paused",
            ContainerState::Restarting => "restarting",
            ContainerState::Exited => "exited",
        }
    }
}

/// The [`ContainerDetails::error`] of a container in whose current or last run a process was killed for lack of memory.
pub const OUT_OF_MEMORY: &str = "out of memory";

/// Everything about one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerDetails {
    /// What lists show. The number is that of the last start.
    pub info: ContainerInfo,
    /// Whether it runs.
    pub state: ContainerState,
    /// Kept by its daemon, not by a command.
    pub detached: bool,
    /// First program's pid inside, while it runs.
    pub pid: Option<u32>,
    /// How the last run ended: exit code as a shell's.
    pub exit: Option<u8>,
    /// Why it ended, where it was not by itself.
    pub error: Option<String>,
    /// When the last run began, seconds since 1970.
    pub started: Option<u64>,
    /// When it ended.
    pub finished: Option<u64>,
    /// How often it was started again by itself.
    pub restarts: u32,
    /// Whether it is well.
    pub health: Health,
    /// What it was made with.
    pub options: ContainerOptions,
    /// What a detached one was made with.
    pub detached_options: DetachedOptions,
    /// First program of a detached one.
    pub program: Option<ProgramOptions>,
}

impl ContainerDetails {
    /// The reserved label by which a daemon reports [`ContainerDetails::stable_id`], since this layout is frozen.
    pub const ID_LABEL: &str = "=id";

    /// The reserved label with a running container's address in its named networks.
    pub const ADDRESS_LABEL: &str = "=address";

    /// The reserved label with [`ContainerDetails::started`] in nanoseconds, if this daemon has seen that start.
    pub const START_LABEL: &str = "=started";

    /// The id that stays the same through restarts, renames, moves and fail-overs. A daemon of an earlier release
    /// reports none for a detached container.
    #[must_use]
    pub fn stable_id(&self) -> Option<&str> {
        if self.detached { self.options.label(Self::ID_LABEL) } else { Some(&self.info.id) }
    }

    /// Whether this is its stable id, or the id of its last run.
    #[must_use]
    pub fn has_id(&self, id: &str) -> bool {
        !id.is_empty() && (self.info.id == id || self.stable_id() == Some(id))
    }
}

/// A piece of a program's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputPiece {
    /// 1: standard output (and a terminal's), 2: standard error.
    pub stream: u8,
    /// When it came, nanoseconds since 1970; later than the piece before it.
    pub time: i64,
    /// The bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Output that is missing between two pieces, or before the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputGap {
    /// It was dropped before the request.
    Rotated,
    /// It was dropped while the client was reading.
    Missed,
}

impl OutputGap {
    /// The message for users.
    #[must_use]
    pub fn describe(self, container: &str) -> String {
        let why = match self {
            OutputGap::Rotated => "was rotated away",
            OutputGap::Missed => "is missing, because it was rotated away before it was read",
        };
        format!("earlier output of {container} {why}; --log-opt max-size=SIZE keeps more")
    }
}

/// Something that happened to a container or node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When, nanoseconds since 1970.
    pub time: i64,
    /// What, in docker's words where it has one: `create`, `start`, `die`, `stop`, `kill`, `destroy`, ...
    pub action: String,
    /// Name of the container.
    pub container: String,
    /// Name of the node that tells.
    pub node: String,
    /// More, such as (`exitCode`, `0`).
    pub attributes: Vec<(String, String)>,
}

impl Event {
    /// The reserved attribute with the [stable id](ContainerDetails::stable_id) of a detached container.
    pub const ID_ATTRIBUTE: &str = "=id";

    /// The attribute of a `die` event whose container goes on at another home.
    pub const MOVING_ATTRIBUTE: &str = "moving";

    /// The value of an attribute.
    #[must_use]
    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.iter().find(|it| it.0 == name).map(|it| it.1.as_str())
    }
}

/// New limits; none: as before.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NewLimits {
    /// CPUs on each node, thousandths.
    pub millicpus: Option<u32>,
    /// Memory on each node, bytes.
    pub memory: Option<u64>,
    /// Processes and threads on each node.
    pub pids: Option<u32>,
    /// When it is started again.
    pub restart: Option<RestartPolicy>,
}

impl NewLimits {
    /// In the place of a limit of CPU time: there is none any more.
    pub const NO_CPUS: u32 = u32::MAX;
    /// The same for memory.
    pub const NO_MEMORY: u64 = u64::MAX;
    /// The same for processes.
    pub const NO_PIDS: u32 = u32::MAX;

    /// Puts them in the place of those in a container's options.
    pub fn apply(&self, options: &mut ContainerOptions) {
        options.millicpus = self.millicpus.or(options.millicpus).filter(|it| *it != Self::NO_CPUS);
        options.memory = self.memory.or(options.memory).filter(|it| *it != Self::NO_MEMORY);
        options.pids = self.pids.or(options.pids).filter(|it| *it != Self::NO_PIDS);
    }
}

/// How many nodes a container has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeCount {
    /// All nodes of the cluster, also those that join later.
    All,
    /// From the first number to the second, by load.
    Between(u16, u16),
}

/// New nodes for a container; none: as before.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NewSize {
    /// How many.
    pub nodes: Option<NodeCount>,
    /// The names of the nodes that it may use; if empty, any.
    pub on: Option<Vec<String>>,
}

impl NewSize {
    /// Writes it into a container's options.
    ///
    /// # Errors
    /// The range is empty or starts at zero, or the container's settings cannot be read.
    pub fn apply(&self, options: &mut ContainerOptions) -> Result<(), Failure> {
        let (min, max) = match self.nodes {
            None => (options.nodes, Settings::of(options)?.max_nodes),
            Some(NodeCount::All) => (None, None),
            Some(NodeCount::Between(min, max)) if min == 0 || min > max => {
                return Err(Failure::new(format!("{min}:{max} nodes: give 1 <= MIN <= MAX")));
            }
            Some(NodeCount::Between(min, max)) => (Some(min), (max > min).then_some(max)),
        };
        options.nodes = min;
        Settings::update(options, |settings| {
            settings.max_nodes = max;
            self.on.iter().for_each(|on| settings.on.clone_from(on));
        })
    }
}

/// What a container uses on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Container's name.
    pub container: String,
    /// Node's name.
    pub node: String,
    /// CPU time so far, microseconds: of its processes and those they waited for.
    pub cpu_microseconds: u64,
    /// Resident memory, bytes; pages shared between processes count for each.
    pub memory: u64,
    /// Limit of memory, bytes.
    pub memory_limit: Option<u64>,
    /// Processes.
    pub processes: u32,
    /// Programs that other nodes have placed here so far.
    pub placed: u64,
    /// Read from disks by processes that run now, bytes.
    pub read: u64,
    /// Written to disks by processes that run now, bytes.
    pub written: u64,
}

/// Command line to daemon.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ManageRequest {
    /// Make a container that lives without a connection. Answer: `Started`.
    Run(Box<ContainerOptions>, Box<ProgramOptions>, Box<DetachedOptions>),
    /// Containers whose home this is; with `all` also those that have ended. Answer: `Details`.
    List {
        /// Ended ones, too.
        all: bool,
    },
    /// Start one that has ended. Answer: `Done`.
    Start(String),
    /// The node is about to stop: end the detached ones in order, without it counting as their user's wish. Answer: `Done`.
    /// It stops at the end of this connection at the latest.
    WindDown,
    /// End it in order: signal, wait, end by force. Answer: `Done`.
    Stop {
        /// Which.
        name: String,
        /// Signal; none: the container's.
        signal: Option<i32>,
        /// How long to wait; none: as long as the container says.
        seconds: Option<u32>,
        /// And start it again.
        restart: bool,
    },
    /// Send its first program a signal; SIGKILL ends all of it. Answer: `Done`.
    Kill {
        /// Which.
        name: String,
        /// Number.
        signal: i32,
    },
    /// Remove it with all that is kept of it. Answer: `Done`.
    Remove {
        /// Which.
        name: String,
        /// Also when it runs.
        force: bool,
    },
    /// Give it another name. Answer: `Done`.
    Rename {
        /// Which.
        name: String,
        /// The new one.
        to: String,
    },
    /// Have it join or leave a named network. Answer: `Done`.
    Network(String, crate::network::NetworkChange),
    /// Wait until it has ended. Answer: `Exit`.
    Wait(String),
    /// Its output so far. Answers: `Output`s, then `Done`.
    Output {
        /// Which.
        name: String,
        /// Go on until it ends.
        follow: bool,
        /// Nothing older, nanoseconds since 1970.
        since: Option<i64>,
        /// So many lines.
        tail: Option<u64>,
    },
    /// Follow its output from now on and give the way to its input. Answers: `Attached` (with the
    /// input's descriptor, if there is one), `Output`s, `Exit`.
    Attach {
        /// Which.
        name: String,
        /// Go on where a daemon that has died was: with output that is not older than this, nanoseconds since
        /// 1970, also if it has ended.
        since: Option<i64>,
    },
    /// Freeze it, or let it go on. Answer: `Done`.
    Freeze {
        /// Which.
        name: String,
        /// Freeze.
        frozen: bool,
    },
    /// What containers use on every node. Answer: `Usage`.
    Usage(Option<String>),
    /// Change limits. Answer: `Warnings`.
    Update {
        /// Which.
        name: String,
        /// To what.
        limits: NewLimits,
    },
    /// Look at what is kept of its files. Answer: `Files`.
    CheckFiles(String),
    /// What happened. Answers: `Events`, with `follow` again and again, else `Done`.
    Events {
        /// From when on, nanoseconds since 1970; none: only what happens from now on.
        since: Option<i64>,
        /// Go on.
        follow: bool,
    },
    /// Keeps a detached container's files under a name. Answer: `Done`.
    Snapshot {
        /// Which container.
        container: String,
        /// The snapshot's name.
        name: String,
    },
    /// Start a migration in a container, or wait briefly for its progress. Answer: `Migration`.
    Migrate(String, crate::migration::MigrationRequest),
    /// Save a detached container's processes and files. Answer: `Done`.
    Checkpoint {
        /// The container.
        container: String,
        /// The name of the checkpoint.
        name: String,
        /// Do not stop the container.
        leave_running: bool,
    },
    /// Start a stopped container from a checkpoint. Answer: `Done`.
    Restore {
        /// The container.
        container: String,
        /// The name of the checkpoint.
        name: String,
    },
    /// Change the nodes of a container. Answer: `Done`, when it has them.
    Resize(String, NewSize),
    /// Move all containers off this drained node of the cluster. Answer: `Warnings`, which name what stays.
    Evacuate(u16),
    /// How a running container reaches its mounts. Answer: `Mounts`.
    Mounts(String),
    /// Like `Run`, but it is not started. Answer: `Started`, with the pid 0.
    Create(Box<ContainerOptions>, Box<ProgramOptions>, Box<DetachedOptions>),
    /// Wait until it has been started for the first time. Answer: `Done`.
    WaitStart(String),
    /// Follow its current run, or the next one if it does not run. Answers: `Done` once nothing can be missed,
    /// `Attached` when it runs, `Output`s, `Exit`. A client that comes before the start slows the program down to
    /// its own pace; any other gets an error if it falls too far behind.
    AttachRun {
        /// Which.
        name: String,
        /// Begin with the stored output from this time on, in nanoseconds since 1970.
        since: Option<i64>,
        /// An earlier daemon has seen the start, so this is not about the next run.
        is_resumed: bool,
        /// The client wants the input's descriptor. See [`Settings::input_once`].
        with_input: bool,
    },
    /// Like `Restore`, although files around a lock of the checkpoint have changed.
    RestoreIgnoringChanges {
        /// The container.
        container: String,
        /// The name of the checkpoint.
        name: String,
    },
    /// The ended replicas of this service whose logs the node has. `Output` reads those. Answer: `Replicas`.
    EndedReplicas(String),
}

impl ManageRequest {
    /// The container that it is about, if that is there already.
    pub(crate) fn container_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Start(name)
            | Self::Stop { name, .. }
            | Self::Kill { name, .. }
            | Self::Remove { name, .. }
            | Self::Rename { name, .. }
            | Self::Network(name, _)
            | Self::Migrate(name, _)
            | Self::Resize(name, _)
            | Self::Wait(name)
            | Self::WaitStart(name)
            | Self::Output { name, .. }
            | Self::Attach { name, .. }
            | Self::AttachRun { name, .. }
            | Self::Freeze { name, .. }
            | Self::Update { name, .. }
            | Self::CheckFiles(name)
            | Self::Mounts(name)
            | Self::Checkpoint { container: name, .. }
            | Self::Restore { container: name, .. }
            | Self::RestoreIgnoringChanges { container: name, .. }
            | Self::Snapshot { container: name, .. } => Some(name),
            Self::Usage(name) => name.as_mut(),
            Self::Run(..)
            | Self::Create(..)
            | Self::List { .. }
            | Self::WindDown
            | Self::Events { .. }
            | Self::EndedReplicas(_)
            | Self::Evacuate(_) => None,
        }
    }
}

/// Daemon to command line.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ManageResponse {
    /// To `List`, one for each container, since all might not fit a message; `Done` follows.
    Details(Box<ContainerDetails>),
    /// To `Wait` and at the end of `Attach`: exit code as a shell's.
    Exit(u8),
    /// To `Output` and `Attach`.
    Output(Vec<OutputPiece>),
    /// To `Attach`.
    Attached {
        /// The input is a terminal.
        terminal: bool,
        /// Time of the last piece of output before those that follow.
        last: i64,
    },
    /// To `Usage`.
    Usage(Vec<Usage>),
    /// To `Update`: what could not be changed, and what that means.
    Warnings(Vec<String>),
    /// To `Events`.
    Events(Vec<Event>),
    /// To `CheckFiles`.
    Files(FilesReport),
    /// The progress of a migration.
    Migration(crate::migration::Migration),
    /// To `Mounts`.
    Mounts(Vec<crate::mounts::MountWay>),
    /// Among the `Output`s.
    Gap(OutputGap),
    /// To `EndedReplicas`: the time of each log's first piece, and its container's name.
    Replicas(Vec<(i64, String)>),
}

/// What is kept of a detached container's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesReport {
    /// Files and folders that it has made or changed.
    pub objects: u64,
    /// Names of the image that it has removed.
    pub removed: u64,
    /// How much is wrong.
    pub wrong: u64,
    /// What, a sentence each; the first thousand.
    pub findings: Vec<String>,
}

/// The size of a terminal that nobody sees yet.
pub const UNSEEN_TERMINAL: WindowSize = WindowSize { rows: 24, columns: 80 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_written_as_they_are_read() {
        for word in ["no", "on-failure", "on-failure:3", "always", "unless-stopped"] {
            assert_eq!(word.parse::<RestartPolicy>().unwrap().to_string(), word);
        }
        for wrong in ["", "yes", "on-failure:", "on-failure:-1", "always:3"] {
            assert!(wrong.parse::<RestartPolicy>().is_err(), "{wrong}");
        }
    }
}
