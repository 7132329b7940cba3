//! What the command line and the daemon of a node say to each other over the control socket.
//!
//! Frames of [`crate::wire`]; the first one in each direction is a [`Hello`]. Afterwards the command
//! line sends [`Request`]s; each is answered by one [`Response`]; `Run` and `Exec` by `Started` and
//! later by `Ended`. The end of the connection ends the program of an `Exec` and the container of a
//! `Run`, unless it is the daemon that has died: then the command of an `Exec` asks the next one for the
//! same program by its [`Ticket`].

pub use crate::error::{EXIT_CANNOT_EXECUTE, EXIT_DVS, EXIT_KILLED, EXIT_NOT_FOUND, Failure};
use crate::manage::{ManageRequest, ManageResponse};
use crate::tunnel::FarNode;
pub use dvs_container::network::vxlan::Subnet;
pub use dvs_net::messages::Protocol;
pub use dvs_net::publish::{Publish, Published};
use dvs_pm::placement::Policy;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// Version of these messages; different versions refuse each other with a sentence. Also that of the messages
/// between a daemon and its shims.
pub const PROTOCOL: u32 = 12;
/// First field of a hello.
pub const MAGIC: u32 = 0x6476_7321;
/// Most bytes of a container's or node's name.
pub const MAX_NAME: usize = 63;
/// Most shared folders of one container.
pub const MAX_SHARES: usize = 64;

/// See [`Hello::with_error_kinds`].
const ERROR_KINDS: &str = "+kinds";

/// First frame of either side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`MAGIC`].
    pub magic: u32,
    /// [`PROTOCOL`].
    pub protocol: u32,
    /// Version of the program, for people.
    pub version: String,
}

impl Hello {
    /// Ours.
    #[must_use]
    pub fn ours() -> Self {
        Hello { magic: MAGIC, protocol: PROTOCOL, version: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// Asks the daemon for [`Response::Error`]. The request is a suffix of the version, which older daemons ignore.
    #[must_use]
    pub fn with_error_kinds(mut self) -> Self {
        self.version.push_str(ERROR_KINDS);
        self
    }

    /// Whether the client understands [`Response::Error`].
    #[must_use]
    pub fn wants_error_kinds(&self) -> bool {
        self.version.ends_with(ERROR_KINDS)
    }
}

/// Command line to daemon.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Who are you? Answer: `Node`.
    Node,
    /// Would everything that runs go on if another daemon took this one's place? Answer: `Done`, or what
    /// would end.
    MayRestart,
    /// Link to other daemons of the cluster. Answer: `Done`.
    Link(Vec<Peer>),
    /// Make a container and run a program in it. Descriptors beside it: standard input, output and
    /// error unless `program.terminal`. Answers: `Started`, then `Ended`.
    Run(Box<ContainerOptions>, Box<ProgramOptions>),
    /// Run a program in a container that exists, or go on with it. Descriptors as for `Run`. Answers:
    /// `Started`, then `Ended`.
    Exec(String, Box<ProgramOptions>, Ticket),
    /// Send a signal to the running program of this connection. Answer: `Heard`.
    Signal {
        /// Number.
        signal: i32,
        /// To its whole process group, as a terminal does.
        group: bool,
    },
    /// End the container that runs on this connection at once. Answer: `Heard`; `Ended` follows.
    EndNow,
    /// Processes of a container, or of all. Answer: `Processes`.
    Processes(Option<String>),
    /// Containers whose home is this node. Answer: `Containers`.
    Containers,
    /// End a container and remove it. Answer: `Done`.
    Remove(String),
    /// About containers that are there, or shall live without a connection.
    Manage(ManageRequest),
    /// End the daemon. Answer: `Done`, then the daemon ends all that it runs.
    Stop {
        /// Also when containers run on it.
        force: bool,
    },
    /// All nodes of the cluster, as this one knows them. Answer: `Nodes`.
    Cluster,
    /// Let a number of nodes join. Answer: `Token`.
    Token {
        /// For so many seconds.
        life: u64,
        /// So many nodes.
        uses: u32,
    },
    /// Remove a node from the cluster for good. Answer: `Done`.
    RemoveNode(String),
    /// Have a node take no new work, or take it again. Answer: `Done`.
    Drain {
        /// This one or a linked one.
        node: u16,
        /// Take none.
        drained: bool,
    },
    /// Replace the node's certificate. Answer: `Done`.
    Rotate,
    /// Take in nodes at the far ends of byte streams, which come beside it in the same order; the credentials are
    /// for direct links. Answer: `Done`, when it is linked to them.
    TakeIn(Vec<FarNode>, dvs_dvk::tls::Credentials),
    /// Have all nodes that were taken in link with each other. Answer: `Done`.
    Introduce(Vec<FarNode>),
    /// Run a program over the files of a detached container that has ended. Descriptors and answers as for `Run`.
    Visit(String, Box<ProgramOptions>),
    /// The program of this connection goes on without it. Answer: `Heard`.
    Detach,
    /// Does the daemon know all [settings](crate::settings) of these options? Answer: `Done`.
    CheckSettings(Box<ContainerOptions>),
    /// About the images of other nodes. Answer: `Image`.
    Image(crate::image::ImageRequest),
    /// A request about the cluster's replicated state.
    Consensus(crate::coordination::ConsensusRequest),
    /// Turns this connection into one to a container's key space, or the operators'. Answer: `Done`.
    KeySpace(Option<u64>),
    /// Opens a control connection to the member with this name. Answer: `Done`, with the connection beside it.
    Tunnel(String),
    /// Hands this connection to a new `dvs internal serve-command`. Answer: `Done`.
    ServeCommand,
    /// About replicated containers and volumes, or the move of a home. Answer: `Replication`.
    Replication(crate::replication::ReplicationRequest),
    /// About services. Answer: `Services`, or `Template`.
    Service(crate::service::ServiceRequest),
    /// The compatibility levels of the cluster and its hosts. Answer: `Levels`.
    Levels,
    /// The pairs of live hosts that cannot talk to each other. Answer: `BrokenLinks`.
    BrokenLinks,
    /// About the users, backup or restore of a volume. Answer: `Replication`.
    Volume(crate::volume::VolumeRequest),
    /// The instruction sets of this node and the linked ones. Answer: `CpuFeatures`.
    CpuFeatures,
    /// About deployments from any host. Answer: `Replication`.
    Deploy(crate::deploy::DeployRequest),
}

/// Daemon to command line.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// Nothing more to say.
    Done,
    /// To `Node`.
    Node(NodeInfo),
    /// The program runs. With a terminal its other end comes beside it.
    Started {
        /// Name of the container.
        container: String,
        /// Pid inside.
        pid: u32,
        /// What the user should know although it works (a limit that cannot be set, ...).
        warnings: Vec<String>,
    },
    /// To `Signal` and `EndNow`, in their order: it was done. What is not answered when the daemon dies is sent
    /// to the next one again.
    Heard,
    /// Something that the user should know happened; the program goes on.
    Notice(String),
    /// The program ended, and the container of a `Run` is gone from every node.
    Ended(Ended),
    /// To `Processes`.
    Processes(Vec<ProcessInfo>),
    /// To `Containers`.
    Containers(Vec<ContainerInfo>),
    /// To `Manage`.
    Manage(ManageResponse),
    /// It did not work.
    Failed(Failure),
    /// To `Cluster`.
    Nodes(Vec<NodeInfo>),
    /// To `Token`.
    Token(String),
    /// Replaces `Failed` for a client that [asked for kinds](Hello::with_error_kinds).
    Error(crate::Error),
    /// To `Image`.
    Image(crate::image::ImageResponse),
    /// The state of the cluster's consensus.
    Consensus(crate::coordination::Status),
    /// The encoded result that the request names.
    Replication(Text),
    /// All services.
    Services(crate::service::Overview),
    /// What a service's replicas are made from.
    Template(crate::service::Template),
    /// To `Levels`.
    Levels(crate::level::Levels),
    /// Pairs of node numbers, the lower one first.
    BrokenLinks(Vec<(u16, u16)>),
    /// By node number. A node of the first release reports none, and is left out.
    CpuFeatures(Vec<(u16, Vec<String>)>),
}

/// Another daemon of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its number.
    pub id: u16,
    /// Its name.
    pub name: String,
    /// Its link socket.
    pub link: PathBuf,
}

/// A daemon.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    /// Its name.
    pub name: String,
    /// Its number.
    pub id: u16,
    /// Its process.
    pub pid: u32,
    /// Version of the program.
    pub version: String,
    /// Kernel release.
    pub kernel: String,
    /// CPUs it may use, in thousandths.
    pub millicpus: u32,
    /// Memory in bytes.
    pub memory: u64,
    /// When it started, seconds since 1970.
    pub started: u64,
    /// Containers that have a part on it.
    pub containers: u32,
    /// Numbers of the daemons that it is linked to.
    pub linked: Vec<u16>,
    /// It ends with the command that started it.
    pub ephemeral: bool,
    /// Its link socket.
    pub link: PathBuf,
    /// Where it takes links of other hosts, if it belongs to a cluster of hosts.
    pub address: Option<String>,
    /// Links that it has or had.
    pub links: Vec<LinkInfo>,
    /// It is known and cannot be reached; then only name, number and address are known.
    pub down: bool,
    /// It takes no new work.
    pub drained: bool,
    /// Connections of others that were refused or dropped because of what came by them.
    pub refused: u64,
    /// Why it is of no use to its cluster, if so.
    pub warning: Option<String>,
}

/// One node's link to another, by its lanes together.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkInfo {
    /// The other node.
    pub node: u16,
    /// Whether every lane has a connection.
    pub open: bool,
    /// Connections that were open, one after the other.
    pub connections: u64,
    /// Messages sent.
    pub sent: u64,
    /// Bytes of them.
    pub sent_bytes: u64,
    /// Messages received.
    pub received: u64,
    /// Bytes of them.
    pub received_bytes: u64,
    /// Messages sent again after a cut.
    pub resent: u64,
    /// Bytes that wait for an acknowledgement.
    pub waiting_bytes: u64,
}

/// What image a container shows below its own files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ImageOption {
    /// The host's own root, read-only, private places hidden.
    #[default]
    Host,
    /// A directory.
    Directory(PathBuf),
    /// A clone of a snapshot, over the image that its container had.
    Snapshot {
        /// Its name.
        name: String,
        /// That image's directory; none: the host's root.
        over: Option<PathBuf>,
    },
    /// One of these, with layers.
    Layered {
        /// The lowest directory; none: the host's root.
        folder: Option<PathBuf>,
        /// Those that are laid over it, upwards.
        layers: Vec<PathBuf>,
        /// The snapshot that is cloned over all of them.
        snapshot: Option<String>,
    },
}

impl ImageOption {
    /// What the name of a snapshot follows where an image is named.
    pub const SNAPSHOT: &str = "snapshot:";

    /// The image of these parts, see [`ImageOption::Layered`].
    #[must_use]
    pub fn new(folder: Option<PathBuf>, layers: Vec<PathBuf>, snapshot: Option<String>) -> Self {
        match snapshot {
            _ if !layers.is_empty() => ImageOption::Layered { folder, layers, snapshot },
            Some(name) => ImageOption::Snapshot { name, over: folder },
            None => folder.map_or(ImageOption::Host, ImageOption::Directory),
        }
    }

    /// The directory that is shown read-only; none: the host's root.
    #[must_use]
    pub fn folder(&self) -> Option<&Path> {
        match self {
            ImageOption::Host => None,
            ImageOption::Directory(path) => Some(path),
            ImageOption::Snapshot { over: folder, .. } | ImageOption::Layered { folder, .. } => {
                folder.as_deref()
            }
        }
    }

    /// The directories that are laid over that, upwards.
    #[must_use]
    pub fn layers(&self) -> &[PathBuf] {
        if let ImageOption::Layered { layers, .. } = self { layers } else { &[] }
    }

    /// The name of the snapshot that is cloned.
    #[must_use]
    pub fn snapshot(&self) -> Option<&str> {
        match self {
            ImageOption::Snapshot { name, .. } => Some(name),
            ImageOption::Layered { snapshot, .. } => snapshot.as_deref(),
            ImageOption::Host | ImageOption::Directory(_) => None,
        }
    }
}

impl std::fmt::Display for ImageOption {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(name) = self.snapshot() {
            return write!(out, "{}{name}", Self::SNAPSHOT);
        }
        self.folder().unwrap_or(Path::new("host")).display().fmt(out)?;
        self.layers().iter().try_for_each(|layer| write!(out, " + {}", layer.display()))
    }
}

/// How a shared folder may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShareMode {
    /// Writes reach the host.
    ReadWrite,
    /// No writes.
    ReadOnly,
    /// Writes stay in the container.
    CopyOnWrite,
}

/// A host folder shown in the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareOption {
    /// On the host of the home node; absolute.
    #[serde(with = "crate::path_bytes")]
    pub host: PathBuf,
    /// In the container; absolute.
    #[serde(with = "crate::path_bytes")]
    pub path: PathBuf,
    /// Mode.
    pub mode: ShareMode,
}

/// What network a container has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum NetworkOption {
    /// A loopback of its own on each node.
    None,
    /// The host's.
    Host,
    /// One address and one localhost over all nodes.
    #[default]
    Dc,
}

/// A container to be made.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerOptions {
    /// Its name; none: one is made up.
    pub name: Option<String>,
    /// On how many nodes; none: on all that are linked.
    pub nodes: Option<u16>,
    /// How programs are placed.
    pub placement: Policy,
    /// Image.
    pub image: ImageOption,
    /// Shared folders, outer before inner.
    pub shares: Vec<ShareOption>,
    /// Host name inside; none: the container's name.
    pub hostname: Option<String>,
    /// Network.
    pub network: NetworkOption,
    /// It does not start without the network of a DC. Otherwise it has a loopback of its own on a machine
    /// that cannot give it one.
    #[serde(default)]
    pub network_needed: bool,
    /// Named networks, whose other containers it finds by their names.
    #[serde(default)]
    pub networks: Vec<String>,
    /// What they call it beside its name and its host name.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// CPU limit on each node, in thousandths of a CPU.
    pub millicpus: Option<u32>,
    /// Memory limit on each node, bytes.
    pub memory: Option<u64>,
    /// Limit of processes and threads on each node.
    pub pids: Option<u32>,
    /// What users call it by, (name, value).
    pub labels: Vec<(String, String)>,
    /// Signal that asks its first program to end; none: SIGTERM.
    pub stop_signal: Option<i32>,
    /// Seconds until it is ended by force after that; none: 10.
    pub stop_seconds: Option<u32>,
    /// Ports that are published at the home's host.
    pub ports: Vec<Publish>,
    /// They are published at its other hosts, too.
    #[serde(default)]
    pub publish_everywhere: bool,
    /// Between hosts in this network its TCP goes by VXLAN, unencrypted.
    #[serde(default)]
    pub trusted_network: Option<Subnet>,
}

impl ContainerOptions {
    /// Whether it has a limit of CPU time, memory or processes.
    pub fn is_limited(&self) -> bool {
        self.millicpus.is_some() || self.memory.is_some() || self.pids.is_some()
    }
}

/// Size of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WindowSize {
    /// Lines.
    pub rows: u16,
    /// Characters a line.
    pub columns: u16,
}

/// A byte string, encoded as one block.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Text(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        Text(text.as_bytes().to_vec())
    }
}

/// A program to be run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProgramOptions {
    /// Program and arguments; at least one.
    pub arguments: Vec<Text>,
    /// Environment, `NAME=value`. Where `HOME` is missing the user's home is put in.
    pub environment: Vec<Text>,
    /// Working directory; none: the first program's, or `/`.
    #[serde(default, with = "crate::path_bytes::option")]
    pub directory: Option<PathBuf>,
    /// `USER[:GROUP]`, names or numbers; none: the first program's, or root.
    pub user: Option<String>,
    /// File creation mask.
    pub umask: u32,
    /// Resource limits of the caller: (`RLIMIT_*`, soft, hard).
    pub limits: Vec<(u32, u64, u64)>,
    /// Signals that the caller ignores, bit n-1 for signal n.
    pub ignored_signals: u64,
    /// A terminal of its own, of this size.
    pub terminal: Option<WindowSize>,
}

impl Request {
    /// The container that it is about, if that is there already.
    pub fn container_mut(&mut self) -> Option<&mut String> {
        match self {
            Request::Exec(name, ..) | Request::Visit(name, _) | Request::Remove(name) => Some(name),
            Request::Processes(name) => name.as_mut(),
            Request::Manage(request) => request.container_mut(),
            _ => None,
        }
    }
}

/// Names a program for its command, also at the next daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Made up by the command.
    pub number: u64,
    /// A daemon that has died had started it: it must not be started once more.
    pub started: bool,
}

/// How a program ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// How.
    pub how: EndedHow,
    /// What the container did; only for `Run`.
    pub statistics: Option<Statistics>,
}

/// How a program ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndedHow {
    /// `exit(n)`.
    Exited(u8),
    /// By a signal.
    Signalled(u8),
    /// Its container or node was ended under it; a sentence says why.
    Lost(String),
}

impl EndedHow {
    /// As the kernel's wait status says it.
    #[must_use]
    pub fn of_status(status: i32) -> Self {
        let signal = status & 0x7f;
        if signal == 0 {
            EndedHow::Exited(u8::try_from((status >> 8) & 0xff).unwrap_or(u8::MAX))
        } else {
            EndedHow::Signalled(u8::try_from(signal).unwrap_or(0))
        }
    }

    /// Exit code of the command line, as a shell's.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            EndedHow::Exited(code) => *code,
            EndedHow::Signalled(signal) => 128_u8.saturating_add(*signal),
            EndedHow::Lost(_) => EXIT_DVS,
        }
    }
}

/// What a container did.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Statistics {
    /// Programs started (execs) per node, in the order of the nodes' numbers.
    pub nodes: Vec<NodeStatistics>,
    /// Programs that stayed where they were, by reason, most frequent first.
    pub stayed: Vec<(String, u64)>,
    /// From the start of the program to its end, microseconds.
    pub wall_microseconds: u64,
}

/// What one node did for a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeStatistics {
    /// Its number.
    pub id: u16,
    /// Its name.
    pub name: String,
    /// Programs that it took from other nodes.
    pub placed: u64,
    /// Programs that were started on it and stayed; not counted where there is no other node.
    pub stayed: Option<u64>,
}

/// A process of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessInfo {
    /// Container's name.
    pub container: String,
    /// Pid inside.
    pub pid: u32,
    /// Parent's pid inside.
    pub parent: u32,
    /// Node's name.
    pub node: String,
    /// Effective user inside.
    pub user: u32,
    /// State letter as `ps` has it.
    pub state: char,
    /// CPU time, microseconds.
    pub cpu_microseconds: u64,
    /// Command line.
    pub command: String,
    /// Why it runs where it runs.
    pub why: String,
}

/// A container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerInfo {
    /// Its name.
    pub name: String,
    /// Its number, for people: hexadecimal.
    pub id: String,
    /// Names of its nodes, the home first.
    pub nodes: Vec<String>,
    /// Image.
    pub image: String,
    /// Placement policy.
    pub placement: String,
    /// First program.
    pub command: String,
    /// When it was made, seconds since 1970.
    pub created: u64,
    /// Ports that are published now.
    pub ports: Vec<Published>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_become_exit_codes() {
        assert_eq!(EndedHow::of_status(3 << 8).exit_code(), 3);
        assert_eq!(EndedHow::of_status(9).exit_code(), 137);
        assert_eq!(EndedHow::of_status(6 | 0x80).exit_code(), 134, "with a core dump");
        assert_eq!(EndedHow::Lost(String::new()).exit_code(), 125);
    }
}
