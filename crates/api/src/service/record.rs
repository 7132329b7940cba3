//! The cluster's record of a service and its replicas.

use super::{Resources, Spec};
use serde::{Deserialize, Serialize};

/// After this many failures in a row, a slot counts as a crash loop.
const CRASH_LOOP: u32 = 3;

/// One service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its name.
    pub name: String,
    /// The last byte of its address in named networks.
    pub address: u8,
    /// Counts the changes of `current`.
    pub edits: u64,
    /// What it should run.
    pub current: Version,
    /// What a rollback returns to.
    pub previous: Option<Version>,
    /// The highest version number so far.
    pub last_version: u64,
    /// The state of the last update.
    pub rollout: Rollout,
    /// Why that update failed.
    pub rollout_error: Option<String>,
    /// How many replicas it should have now.
    pub desired: u32,
    /// In the order of their creation, including the last few that ended.
    pub replicas: Vec<Replica>,
    /// Ports that hosts cannot publish.
    pub warnings: Vec<String>,
    /// It is forgotten when its replicas have stopped.
    pub is_removed: bool,
}

/// A specification, and the number of its template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Replicas with another number are replaced.
    pub number: u64,
    /// The specification.
    pub spec: Spec,
}

/// The state of an update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rollout {
    /// None is under way.
    #[default]
    Completed,
    /// Replicas are being replaced.
    Updating,
    /// It has failed, and waits for the user.
    Paused,
    /// Replicas return to the version before.
    RollingBack,
    /// They have returned.
    RolledBack,
}

/// One container of a service. It runs at most once, on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Unique in the cluster.
    pub id: u64,
    /// From 1. Its replacement has the same.
    pub slot: u32,
    /// See [`Version::number`].
    pub version: u64,
    /// The number and name of its node, once it has one.
    pub node: Option<(u16, String)>,
    /// What it takes of that node.
    pub reservation: Resources,
    /// Its state.
    pub state: ReplicaState,
    /// Why it waits, stops or has ended.
    pub reason: String,
    /// How many replicas have failed in this slot, in a row.
    pub failures: u32,
    /// Its slot counts against the parallelism of an update.
    pub is_replacing: bool,
    /// The node on which its slot last ran.
    pub previous_node: Option<u16>,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// It waits for a back-off, or for the replica that it replaces.
    #[default]
    Waiting,
    /// It fits no node.
    Pending,
    /// Its node starts it.
    Starting,
    /// It gets connections.
    Ready,
    /// It finishes its connections, then ends.
    Stopping,
    /// It exited or became unhealthy. Its container stays, for the logs.
    Failed,
    /// Its node was lost or restarted, or could not create it.
    Lost,
}

/// How far a service is from its specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress<'a> {
    /// All replicas are ready, and no others run.
    Converged,
    /// Replicas start or stop.
    Working,
    /// This replica fits no node, or is in a crash loop.
    Stuck(&'a Replica),
}

impl Service {
    /// The replicas that get connections.
    pub fn ready(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|it| it.state == ReplicaState::Ready)
    }

    /// The name and host name of a replica's container.
    #[must_use]
    pub fn container(&self, replica: &Replica) -> String {
        format!("{}-{}-{:08x}", self.name, replica.slot, replica.id as u32)
    }

    /// The specification of a version; the current one if that version is forgotten.
    #[must_use]
    pub fn spec_of(&self, version: u64) -> &Spec {
        let previous = self
            .previous
            .as_ref()
            .filter(|it| it.number == version && self.current.number != version);
        &previous.unwrap_or(&self.current).spec
    }

    /// How far it is from its specification.
    #[must_use]
    pub fn progress(&self) -> Progress<'_> {
        use ReplicaState::{Pending, Starting, Stopping, Waiting};
        let find =
            |states: &[ReplicaState]| self.replicas.iter().find(|it| states.contains(&it.state));
        let is_looping = |it: &&Replica| {
            it.state == Waiting && it.failures >= CRASH_LOOP && it.version == self.current.number
        };
        if let Some(replica) = self.replicas.iter().find(is_looping) {
            Progress::Stuck(replica)
        } else if find(&[Waiting, Starting, Stopping]).is_some()
            || self.ready().any(|it| it.is_replacing)
            || self.is_removed
        {
            Progress::Working
        } else if let Some(replica) = find(&[Pending]) {
            Progress::Stuck(replica)
        } else if matches!(self.rollout, Rollout::Updating | Rollout::RollingBack)
            || self.ready().count() != self.desired as usize
        {
            Progress::Working
        } else {
            Progress::Converged
        }
    }
}

impl Replica {
    /// Whether it was assigned to this node.
    #[must_use]
    pub fn is_on(&self, node: u16) -> bool {
        self.node.as_ref().is_some_and(|it| it.0 == node)
    }

    /// Whether it only records, in `previous_node`, where a slot that was scaled down has its volumes. Users do not see it.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.state == ReplicaState::Lost && self.node.is_none()
    }

    /// Whether it runs or is going to, and is not being stopped.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !matches!(self.state, ReplicaState::Stopping | ReplicaState::Failed | ReplicaState::Lost)
    }

    /// Whether it takes resources of a node.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(self.state, ReplicaState::Starting | ReplicaState::Ready | ReplicaState::Stopping)
    }
}

impl ReplicaState {
    /// The name in lists and JSON.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ReplicaState::Waiting => "waiting",
            ReplicaState::Pending => "pending",
            ReplicaState::Starting => "starting",
            ReplicaState::Ready => "running",
            ReplicaState::Stopping => "stopping",
            ReplicaState::Failed => "failed",
            ReplicaState::Lost => "lost",
        }
    }
}

impl Rollout {
    /// The name in lists and JSON.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Rollout::Completed => "completed",
            Rollout::Updating => "updating",
            Rollout::Paused => "paused",
            Rollout::RollingBack => "rolling back",
            Rollout::RolledBack => "rolled back",
        }
    }
}
