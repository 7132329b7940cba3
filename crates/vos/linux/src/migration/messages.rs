//! What nodes send each other for a migration.

use crate::core::Placement;
use dvs_carry::{CarriedDescriptor, Original};
use dvs_checkpoint::Record;
use dvs_checkpoint::image::PendingSignal;
use dvs_net::Move;
use dvs_net::lending::Passed;
use dvs_net::member::migration::{Connection, Port, SocketSettings};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// A request about a migration. Any node of the container accepts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationRequest {
    /// Start moving a process.
    Start {
        /// The process.
        pid: u32,
        /// The destination.
        to: u16,
        /// Move its descendants too.
        tree: bool,
    },
    /// Report on the migration with this id.
    Poll(u64),
    /// Start moving a process for the balancer, unless it is pinned.
    Balance {
        /// The process.
        pid: u32,
        /// The destination.
        to: u16,
    },
    /// Start moving a tree off the asked node, so that nothing of it remains there.
    Evacuate {
        /// The root of the tree.
        pid: u32,
        /// The destination of a tree that has no ties to another node.
        home: u16,
    },
    /// Like [`MigrationRequest::Start`], without comparing the CPUs.
    StartOnAnyCpu {
        /// The process.
        pid: u32,
        /// The destination.
        to: u16,
        /// Move its descendants too.
        tree: bool,
    },
    /// Start returning the tree of this process to the asked node, its origin, if `O_NONBLOCK` has changed there on an
    /// open file that it shares.
    ReturnForFlags(u32),
}

/// Why a migration did not happen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// There is no such process.
    NoProcess,
    /// There is no migration with this id.
    NoMigration,
    /// The process cannot move, or not to this destination. It runs on.
    Unsupported(String),
    /// A step failed.
    Failed(String),
}

/// The progress of a migration, summed over its legs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    /// The id for [`MigrationRequest::Poll`].
    pub id: u64,
    /// The process.
    pub pid: u32,
    /// The node that it ran on.
    pub from: u16,
    /// The destination.
    pub to: u16,
    /// The number of processes in the last leg.
    pub processes: u32,
    /// Bytes sent.
    pub bytes: u64,
    /// Bytes of private memory at the start of each leg.
    pub total_bytes: u64,
    /// Pre-copy rounds.
    pub rounds: u32,
    /// Time spent frozen.
    pub freeze_microseconds: u64,
    /// `None` while the migration runs.
    pub outcome: Option<Result<(), Refusal>>,
}

/// One step of a transfer, from the source to the destination, in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Check the resources and prepare a process.
    Open(Opening),
    /// Build memory.
    Record(Record),
    /// Take these ports over.
    Ports(Vec<Port>),
    /// Hold the frames of these connections. Each comes with its address family.
    Hold(Vec<(Move, i32)>),
    /// A piece of the encoded final state.
    State(ByteBuf),
    /// The last piece. Restore the state and hold the copy.
    Restore(ByteBuf),
    /// More signals have arrived at the frozen source. This list replaces the earlier one.
    Signals(Vec<PendingSignal>),
    /// An orphan has ended on the source. Run the copy, and answer as for [`Step::Confirm`].
    Commit,
    /// Answer when the copy runs, with the microseconds since [`Step::Restore`] arrived.
    Confirm,
    /// In place of [`Step::Open`], for a process that shares a file offset with its origin and must trap `lseek`.
    OpenTrappingSeeks(Opening),
}

/// The start of a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    pub(super) pid: u32,
    /// Set if the process returns to its ghost.
    pub(super) returning: Option<Placement>,
    pub(super) bytes: u64,
    pub(super) cpu_features: Vec<String>,
    /// Effective user and group, for a container that has no root.
    pub(super) ids: (u32, u32),
    /// The process needs a session of its own: it has a controlling terminal, or is an orphan that leads one.
    pub(super) leads_session: bool,
    pub(super) limits: Vec<(u32, u64, u64)>,
    pub(super) oom_score_adjust: Option<i32>,
}

/// Everything that is sent while the process is frozen, except memory. The image's supplements follow it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FinalState {
    pub(super) image: ByteBuf,
    pub(super) signals: Vec<PendingSignal>,
    /// One for each external file of the image.
    pub(super) files: Vec<Exported>,
    /// `None` if the process returns to its ghost, or is an orphan that leaves none.
    pub(super) departure: Option<Departure>,
}

/// The placement that a process gets when it leaves its origin.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Departure {
    pub(super) placement: Placement,
    pub(super) lowest_open: Placement,
    /// Process group and session at the origin.
    pub(super) standing: (u32, u32),
    pub(super) carried: Vec<CarriedDescriptor>,
    /// The descriptor of the controlling terminal.
    pub(super) terminal: Option<i32>,
}

/// How an external file gets to the destination.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Exported {
    /// Relayed from the origin, under this number of [`Departure::carried`].
    Carried(i32),
    /// A stand-in is exchanged for the real descriptor, with these flags.
    Original(Original, i32),
    /// One of [`Step::Ports`], by its cookie.
    Port(u64),
    /// The next connection of [`Step::Hold`].
    Connection(Box<Connection>),
    /// A listener that other processes share. It stays on its node, and the destination gets a stand-in.
    Listener(Passed),
    /// A TCP or UDP socket without a port.
    Unbound(SocketSettings),
    /// Like [`Exported::Connection`], with the [halves](dvs_sys::repair::closed_halves) that are closed.
    HalfClosed(Box<Connection>, u8),
}
