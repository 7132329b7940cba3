//! Requests about replicated containers and volumes, and about moving a container's home.
//!
//! [`Placement`] and [`Update`] are stored in the consensus log. Only append variants; a new field needs a migration.

use crate::client::Client;
use crate::protocol::{Failure, Request, Response, Text};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Most copies of one container or volume.
pub const MAX_COPIES: u8 = 5;
/// Fewest hosts of which a majority survives the loss of one.
const MIN_HOSTS: usize = 3;

/// Checks that a cluster of `hosts`, of which `usable` are up and allowed, has room for so many copies.
pub fn check_room(copies: u8, hosts: usize, usable: usize) -> Result<(), Failure> {
    let needed = MIN_HOSTS.max(copies.into());
    let why = if !(2..=MAX_COPIES).contains(&copies) {
        format!("must be from 2 to {MAX_COPIES}")
    } else if hosts < needed {
        format!(
            "needs a cluster of {needed} hosts, for the copies and for a majority after a loss, and has {hosts}; add hosts: dvs node add HOST"
        )
    } else if usable < copies.into() {
        format!(
            "needs as many hosts that are up and allowed, and has {usable}; ask for fewer copies, or see: dvs cluster status"
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(format!("--copies {copies} {why}")))
}

/// What is replicated. Each kind has its own names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// A container's writable layer.
    #[default]
    Container,
    /// A named volume.
    Volume,
}

impl Kind {
    /// The name in messages and JSON.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Kind::Container => "container",
            Kind::Volume => "volume",
        }
    }
}

/// The cluster's record of where a container's or volume's copies are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Identifies it on every host, for its whole life.
    pub id: u64,
    /// What it is.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// How many copies it should have, including the home's.
    pub copies: u8,
    /// The hosts that may hold a copy. If empty, any may.
    pub allowed: BTreeSet<u16>,
    /// The only host that may change it.
    pub home: u16,
    /// The home has lost its lease or its copy, so another host may take over.
    pub is_orphaned: bool,
    /// Grows with each new writer.
    pub epoch: u64,
    /// The hosts whose copies have everything that `fsync` has acknowledged.
    pub in_sync: BTreeSet<u16>,
    /// Orders the changes of `in_sync` within an epoch.
    pub serial: u64,
    /// The hosts that may have a copy, current or not.
    pub holders: BTreeSet<u16>,
    /// It was removed, and some holders have yet to delete their copies.
    pub is_removed: bool,
}

impl Placement {
    /// Its name as an argument of `dvs copies` and `dvs fs check`.
    #[must_use]
    pub fn argument(&self) -> String {
        if self.kind == Kind::Volume { format!("volume:{}", self.name) } else { self.name.clone() }
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.kind.word(), self.name)
    }
}

/// Identifies a state of a replicated folder: two copies at one position have the same content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The epoch of the last change.
    pub epoch: u64,
    /// Its number in that epoch.
    pub sequence: u64,
}

/// What the cluster stores beside a [`Placement`], from [`crate::level::Level::VERIFIED`] on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    /// `fsync` waits while fewer copies are in sync. 0 means 1.
    pub min_copies: u8,
    /// Every copy in sync has stored this generation. One that shows an older generation has been restored.
    pub generation: Position,
    /// The hosts that were in sync, but absent when rebooted hosts chose the copy to go on with.
    pub absent: BTreeMap<u16, Choice>,
}

/// The copy that rebooted hosts have chosen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// Its generation.
    pub generation: Position,
    /// It was compared with at least one other copy.
    pub was_compared: bool,
}

impl Safeguards {
    /// The generation of copies that are in conflict, which none of them has.
    pub const CONFLICT: Position = Position { epoch: u64::MAX, sequence: u64::MAX };

    /// Whether the copies differ in synced data, and wait until a user chooses one.
    #[must_use]
    pub fn is_in_conflict(&self) -> bool {
        self.generation == Safeguards::CONFLICT
    }

    /// Whether a host's copy may hold synced data that the other copies lack.
    ///
    /// Its generation cannot rule that out, because a power cut can lose the generation of the last syncs.
    #[must_use]
    pub fn is_disputed(&self, node: u16, _generation: Position) -> bool {
        self.absent.contains_key(&node)
    }
}

/// New numbers of copies. `None` keeps the current one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCopies {
    /// See [`Placement::copies`].
    pub copies: Option<u8>,
    /// See [`Safeguards::min_copies`].
    pub min_copies: Option<u8>,
}

/// A host's request to change a [`Placement`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// Creates it, with the sender as its home and with a container's record.
    Create(Box<Placement>, Text),
    /// Starts the next epoch, with the sender as the home.
    Claim {
        /// The current epoch.
        epoch: u64,
        /// The sender's copy may be stale.
        force: bool,
    },
    /// The home hands over to a host that is in sync.
    Transfer {
        /// The current epoch.
        epoch: u64,
        /// The new home.
        to: u16,
    },
    /// The home names the backups that are in sync.
    SetInSync {
        /// The home's epoch.
        epoch: u64,
        /// See [`Placement::serial`].
        serial: u64,
        /// Without the home.
        backups: BTreeSet<u16>,
    },
    /// The sender is about to receive the stream of this epoch.
    Hold(u64),
    /// The home stores a container's name and record.
    Describe(String, Text),
    /// The sender has no copy any more.
    Release,
    /// Removes it. Only the home may, unless it is orphaned.
    Remove,
    /// The home changes the numbers of copies. This and the later variants need level 3.
    SetCopies(NewCopies),
    /// The home of this epoch raises [`Safeguards::generation`].
    SetGeneration(u64, Position),
    /// The home of this epoch has chosen a copy without these hosts; see [`Safeguards::absent`].
    SetAbsent(u64, BTreeSet<u16>, Choice),
    /// The home of this epoch has found synced data on which the copies differ, without a majority. None stays in sync.
    Conflict(u64),
}

/// All placements and the hosts' leases, as of one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// Grows with each change; 0 if the catalog may be out of date.
    pub revision: u64,
    /// By id.
    pub placements: BTreeMap<u64, Placement>,
    /// The members that have a lease.
    pub live: BTreeSet<u16>,
    /// The names of the members that take part in the consensus.
    pub hosts: BTreeMap<u16, String>,
}

impl Catalog {
    /// The placements that are not removed.
    pub fn existing(&self) -> impl Iterator<Item = &Placement> {
        self.placements.values().filter(|it| !it.is_removed)
    }

    /// Finds a placement by its name.
    #[must_use]
    pub fn named(&self, kind: Kind, name: &str) -> Option<&Placement> {
        self.existing().find(|it| it.kind == kind && it.name == name)
    }

    /// Finds a placement by its id.
    pub fn get(&self, id: u64) -> Result<&Placement, Failure> {
        self.placements.get(&id).filter(|it| !it.is_removed).ok_or_else(|| {
            Failure::new(format!("the cluster has no replicated container or volume {id:016x} any more; see: dvs copies ls"))
        })
    }

    /// The name of a host.
    #[must_use]
    pub fn name_of(&self, node: u16) -> String {
        self.hosts.get(&node).cloned().unwrap_or_else(|| format!("#{node}"))
    }

    /// How many copies are in sync on hosts that have a lease.
    #[must_use]
    pub fn available(&self, placement: &Placement) -> usize {
        placement.in_sync.intersection(&self.live).count()
    }

    /// Whether a host has the only available copy in sync, while other copies in sync are out of reach.
    #[must_use]
    pub fn is_alone(&self, placement: &Placement, node: u16) -> bool {
        placement.in_sync.len() > 1 && placement.in_sync.intersection(&self.live).eq([&node])
    }

    /// Says that the home's copy waits for another after a reboot, and what to do.
    #[must_use]
    pub fn unconfirmed(&self, placement: &Placement) -> Failure {
        let others = placement.in_sync.iter().filter(|it| **it != placement.home);
        let (home, others) = (self.name_of(placement.home), others.map(|it| self.name_of(*it)));
        Failure::new(format!(
            "{placement} waits for a second copy, because node {home} has rebooted and may lack recent writes; bring {} back, or accept that risk: dvs copies promote {} --to {home} --force",
            Vec::from_iter(others).join(" or "),
            placement.argument()
        ))
    }

    /// Says that the copies are in conflict, and what to do. `paths` are some at which they differ.
    #[must_use]
    pub fn conflict(&self, placement: &Placement, paths: &[String]) -> Failure {
        let hosts = Vec::from_iter(placement.holders.iter().map(|it| self.name_of(*it))).join(", ");
        let paths =
            if paths.is_empty() { String::new() } else { format!(" ({})", paths.join(", ")) };
        Failure::new(format!(
            "{placement} waits, because its copies differ in synced data{paths} and no majority decides; compare replicas/{:016x}/files/root in the state folders of {hosts}, then choose one: dvs copies promote {} --to NODE --force",
            placement.id,
            placement.argument()
        ))
    }

    /// `healthy`, `degraded` or `unavailable`.
    #[must_use]
    pub fn state(&self, placement: &Placement) -> &'static str {
        match self.available(placement) {
            0 => "unavailable",
            count if count < placement.copies.into() => "degraded",
            _ => "healthy",
        }
    }

    /// Says that no copy is available, and what to do.
    #[must_use]
    pub fn unavailable(&self, placement: &Placement) -> Failure {
        let hosts =
            Vec::from_iter(placement.in_sync.iter().map(|node| self.name_of(*node))).join(" or ");
        let wait = if hosts.is_empty() {
            "see why with dvs copies ls, or ".into()
        } else {
            format!("bring {hosts} back, or ")
        };
        Failure::new(format!(
            "{placement} has no available copy that is in sync; {wait}accept the loss of recent writes: dvs copies promote {} --to NODE --force",
            placement.argument()
        ))
    }
}

/// What a home knows of its stream to one backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// It is connected and receives every change.
    pub is_current: bool,
    /// It is being compared and updated.
    pub is_resyncing: bool,
    /// Bytes of changes that it has not acknowledged.
    pub lag_bytes: u64,
    /// Bytes of content that resynchronisation has sent since the session began or its host returned.
    pub resync_bytes: u64,
    /// Why its stream last failed.
    pub error: Option<String>,
}

/// The state of an open stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The run of the container that uses the files.
    pub user: Option<u64>,
    /// By node.
    pub backups: BTreeMap<u16, BackupStatus>,
}

/// The result of comparing copies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The number of copies that were compared.
    pub copies: u32,
    /// A sentence for each repair.
    pub repaired: Vec<String>,
    /// A sentence for each difference that remains.
    pub damaged: Vec<String>,
}

/// The result of moving a home.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    /// The former home.
    pub from: String,
    /// The number of processes that moved.
    pub processes: u32,
    /// Bytes of memory and files that were sent.
    pub bytes: u64,
    /// How long the processes stood still.
    pub freeze: Duration,
}

/// A request to a daemon. The result is `()` unless another is named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationRequest {
    /// Result: the [`Catalog`]; the last known one if no leader is in reach.
    Catalog,
    /// Changes a placement in this host's name. Result: the [`Placement`].
    Update(u64, Update),
    /// Result: the [`Duration`] for which this host is certain to keep its lease.
    Lease,
    /// Reports on a stream. Result: a [`Catalog`] with only its placement, and a host that is to get a copy.
    Report(u64, Activity),
    /// Result: the [`Activity`] of each open stream, by id.
    Activities,
    /// Makes this host a backup. Result: its copy's position. The connection then carries the stream.
    Receive {
        /// The placement.
        id: u64,
        /// The sender's epoch.
        epoch: u64,
        /// The sender's daemon runs as root.
        is_root: bool,
    },
    /// Creates a volume with this name and number of copies. Result: its id.
    CreateVolume(String, u8),
    /// Result: whether this host has something of this name that is not replicated.
    HasLocal(Kind, String),
    /// Removes a volume, or an orphaned container.
    Remove(u64),
    /// Hands an unused volume over to this node.
    HandOver(u64, u16),
    /// Makes this host the home; with `true`, also over a stale copy.
    Promote(u64, bool),
    /// Compares and repairs copies. Result: a [`Comparison`].
    Check(u64),
    /// Moves a container to the node with this name. Result: [`Moved`].
    Move(String, String),
    /// Begins the arrival of the container with this id and record. The connection then carries its steps.
    Arrive(u64, Text),
    /// Cancels the arrival of a container, unless it is complete. Result: whether it is.
    Settle(u64),
    /// Result: the current [`Safeguards`], or `None` below level 3. This and the later variants need that level.
    Safeguards(u64),
    /// The same as of the daemon's catalog. It also says that the run with this number honours them.
    FollowSafeguards(u64, Option<u64>),
    /// Like `Receive`. Result: the copy's proof, with the regions that it has changed since a common checkpoint.
    ReceiveVerified {
        /// The placement.
        id: u64,
        /// The sender's epoch.
        epoch: u64,
        /// The sender's daemon runs as root.
        is_root: bool,
        /// The sender's checkpoints, encoded.
        checkpoints: Text,
    },
    /// Has the home compare the copies of unused files, because the sender has rebooted.
    Verify(u64),
    /// Has the home replace this node's copy, if another host can take it.
    Vacate(u64, u16),
    /// Has the home change the numbers of copies.
    SetCopies(u64, NewCopies),
    /// Result: the folders with data that this host has set aside, each with its placement's id.
    SetAside,
    /// Result: the [`Safeguards`] by id, as of the daemon's catalog.
    AllSafeguards,
    /// Result: the ids for which this host has a rebooted copy that [is alone](Catalog::is_alone).
    Waiting,
    /// Like `Move`, without comparing the CPUs.
    MoveToAnyCpu(String, String),
    /// Result: how many connections of containers that have moved away enter at the node with this name, as a `u64`.
    RelayedConnections(String),
    /// Between daemons: a periodic checkpoint follows on this connection.
    ReceivePeriodic(PeriodicOffer),
    /// Result: the id and [`PeriodicStatus`] of each container with `--checkpoint-every` that runs here.
    PeriodicStatus,
    /// To the home of this container: the log of an earlier home follows as a folder's stream, and then a second result.
    ReturnLog(u64),
    /// Result: some paths at which this host has last found the copies of a placement in conflict.
    Conflicts(u64),
}

/// See [`ReplicationRequest::ReceivePeriodic`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodicOffer {
    /// The container.
    pub id: u64,
    /// That of its files.
    pub epoch: u64,
    /// The log of pages that the home would extend.
    pub log: u64,
    /// The ids of the container and its volumes.
    pub folders: Vec<u64>,
    /// The container has `--rollback`.
    pub may_roll_back: bool,
}

/// How the periodic checkpoints of a container's run go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodicStatus {
    /// When the last one that a backup has was taken, in milliseconds since 1970.
    pub taken: Option<u64>,
    /// What went wrong in the last attempt.
    pub error: Option<String>,
}

impl PeriodicStatus {
    /// The age of the last checkpoint, by this host's clock.
    #[must_use]
    pub fn age(&self) -> Option<std::time::Duration> {
        let taken = std::time::UNIX_EPOCH + std::time::Duration::from_millis(self.taken?);
        Some(taken.elapsed().unwrap_or_default())
    }
}

impl Response {
    /// The response to a [`ReplicationRequest`].
    pub fn replication(result: &impl Serialize) -> Response {
        Response::Replication(Text(postcard::to_stdvec(result).unwrap_or_default()))
    }
}

impl Client {
    /// Sends a request and decodes the result that it names.
    pub fn replication<T: DeserializeOwned>(
        &self,
        request: ReplicationRequest,
    ) -> Result<T, Failure> {
        Ok(self.call_replication(request)?)
    }

    /// Like [`Client::replication`], but the error has a kind.
    pub fn call_replication<T: DeserializeOwned>(
        &self,
        request: ReplicationRequest,
    ) -> Result<T, crate::Error> {
        let response = self.call(&Request::Replication(request))?;
        let result = if let Response::Replication(bytes) = &response {
            postcard::from_bytes(&bytes.0).ok()
        } else {
            None
        };
        result.ok_or_else(|| self.unexpected(&response).into())
    }
}
