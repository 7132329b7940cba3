//! What a daemon and its shims say to each other.

use dvs_api::level::Level;
use dvs_api::manage::{NewLimits, NewSize};
use dvs_api::network::NetworkChange;
use dvs_api::protocol::{ContainerOptions, EndedHow, LinkInfo, ProgramOptions};
use dvs_cluster::membership::Trust;
use dvs_net::outside::neighbours::Dial;
use dvs_runtime::net::neighbours::Resident;
use dvs_runtime::prewarm::Guess;
use dvs_store::config::DaemonConfig;
use serde::{Deserialize, Serialize};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// Version of these messages: the first thing that a shim tells a new daemon, which ends the shims of another one. It
/// is that of the control socket, whose types are in them and whose connections shims take over: raise that.
pub(super) const VERSION: u32 = dvs_api::protocol::PROTOCOL;

/// What a shim writes into its container's mark if it knows [`Question::Resize`] and [`Question::Vacate`]. An older one
/// would take them for a broken connection.
pub(super) const RESIZABLE: &str = "resizable\n";
/// The same for [`Question::Suspend`].
pub(super) const MOVABLE: &str = "movable\n";
/// The same for [`Question::Mounts`].
pub(super) const MOUNTS: &str = "mounts\n";
/// The same if it reports the changes of volumes to their backups.
pub(super) const TAPPED: &str = "tapped\n";
/// Starts the line of the mark that holds the container's level, at its home.
pub(super) const LEVEL: &str = "level ";

/// The first message to a new shim. Descriptors: the lock of its folder, its listening socket, the keepers' binary.
#[derive(Serialize, Deserialize)]
pub(super) struct Birth {
    /// The daemon's, but with the shim's folder.
    pub(super) config: DaemonConfig,
    /// The daemon's folder, where the log is.
    pub(super) node_folder: PathBuf,
    /// What to prepare.
    pub(super) guess: Guess,
}

/// What a shim tells a new daemon after [`VERSION`]. Descriptors: those of [`Action::Keep`].
#[derive(Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) assignment: Assignment,
    pub(super) streams: Layout,
    /// Of a detached container that has ended meanwhile.
    pub(super) outcome: Option<EndedHow>,
}

/// Streams of a first program: the number of each, and how many descriptors it has.
pub(super) type Layout = Vec<(u64, usize)>;

/// The container that a shim serves.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) role: Role,
    /// The home first.
    pub(super) members: Vec<Member>,
    /// At its home, if it is in named networks.
    pub(super) resident: Option<Resident>,
}

/// What a shim is to its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    /// The home of one that a command follows.
    Followed,
    /// The home of a detached one.
    Detached,
    /// One of its other nodes.
    Part,
}

/// A node of a container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) node: u16,
    pub(super) name: String,
    /// Where its daemon listens; none: on this machine.
    pub(super) address: Option<SocketAddr>,
}

/// What a home begins with. A daemon sends this only to shims of its own binary, so its layout may change.
#[derive(Serialize, Deserialize)]
pub(super) struct First {
    pub(super) options: ContainerOptions,
    pub(super) program: ProgramOptions,
    /// Where a detached container keeps its files.
    pub(super) kept: Option<PathBuf>,
    pub(super) level: Level,
}

/// Daemon to shim.
#[derive(Serialize, Deserialize)]
pub(super) enum Order {
    /// Serve a container. Descriptors at a home: the program's, then the command's connection if one follows it.
    /// Reply for a detached one: pid and warnings, with its terminal, or the failure.
    Serve(Box<(Assignment, Option<Trust>, Option<First>)>),
    /// For the container of this number; dropped if the shim has another one by now.
    About(u64, Action),
    /// End the container, and exit.
    Exit,
}

/// What is done to a container.
#[derive(Serialize, Deserialize)]
pub(super) enum Action {
    /// Take a connection from another of its shims. Descriptor: the socket.
    Link { tcp: bool },
    /// The certificate, or the list of revoked ones, has changed.
    Trust(Box<Trust>),
    /// Make all connections anew. Reply: `()`.
    Relink,
    /// Its shim on this node has died.
    GiveUp(u16),
    /// Hold the journal of the output and the streams for the next daemon. Descriptors: these.
    Keep(Layout),
    /// It has another name.
    Rename(String),
    /// It is in other named networks.
    Resident(Option<Resident>),
    /// Run a program. Descriptors: its own, then a command's connection. Reply: whether it runs.
    Exec(Box<ProgramOptions>),
    /// End it on this node, and from its home on all. Reply: `()`.
    End,
    /// Replies as the method of the same name of [`crate::state::Served`].
    Ask(Question),
    /// Compare the copies with this id; these files fail their checksums. Reply: `Comparison`, or the failure.
    CheckCopies(u64, Vec<Vec<u8>>),
    /// From level 7 on: [`dvs_runtime::home::Home::suspend_live`]. Descriptor: the stream for its memory.
    SuspendLive(PathBuf),
    /// Make a periodic checkpoint. Descriptor: the stream for its memory. Reply: `()`, or the error.
    Periodic(PeriodicOrder),
}

/// See [`dvs_runtime::home::Home::checkpoint_periodically`].
#[derive(Serialize, Deserialize)]
pub(crate) struct PeriodicOrder {
    pub(crate) folder: PathBuf,
    pub(crate) log_length: u64,
    /// The arguments of [`dvs_replica::session::Session::savepoint`].
    pub(crate) savepoint: (u64, u64),
}

/// What only a running home answers.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    Facts,
    SignalFirst { signal: i32, group: bool },
    Freeze(bool),
    Usage,
    Limit(NewLimits),
    Processes,
    ConnectFor { dial: Dial, client: Ipv4Addr },
    ChangeNetworks(NetworkChange),
    Migrate(dvs_api::migration::MigrationRequest),
    Checkpoint { name: String, leave_running: bool },
    Resize(NewSize),
    Vacate(u16),
    Suspend(PathBuf),
    Mounts,
}

/// Shim to daemon.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    /// The container has ended here. Reply: `()`, when its name is free.
    Ended {
        /// How its first program did; none: it never ran, or this is not its home.
        outcome: Option<EndedHow>,
        /// The shim would serve another one.
        spare: bool,
    },
    /// It will serve no other container; this is what it had prepared.
    Retired(Guess),
    /// It has had no container for a while.
    Idle,
    /// Figures of its links.
    Traffic(Vec<LinkInfo>),
    /// Where is the neighbour of this name? Reply: its address, if any.
    FindNeighbour { of: u64, name: String },
    /// Connect to a neighbour. Reply: the connection.
    ConnectNeighbour { of: u64, dial: Dial },
    /// The kernel killed a process of the container for lack of memory. Answer: nothing.
    OomKill,
    /// An event of the container. Answer: nothing.
    Event { action: String, attributes: Vec<(String, String)> },
    /// The container changes its nodes.
    Growth(Growth),
    /// Has the cluster declared this node lost? Reply: `bool`.
    IsLost(u16),
    /// A connection of a moving container.
    Parking(super::parking::Request),
}

/// What a shim asks of its daemon when its container changes its nodes. Lists of nodes have the home first.
#[derive(Serialize, Deserialize)]
pub(super) enum Growth {
    /// Which nodes take work, among those with these names? Reply: `Eligible`, or the failure.
    Eligible(Vec<String>),
    /// Have the last of these nodes assign a shim. Reply: `()`, or the failure.
    Recruit(Vec<(u16, String)>),
    /// Release the shim on this node. Reply: `()`.
    Dismiss(u16),
    /// These are its nodes now. Reply: each as a [`Member`].
    Members(Vec<(u16, String)>),
}
