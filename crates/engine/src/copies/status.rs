//! The state of copies, for lists and metrics.

use super::placements_of;
use crate::Engine;
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::{
    Activity, BackupStatus, Catalog, PeriodicStatus, Placement, ReplicationRequest, Safeguards,
};
use std::collections::{BTreeMap, BTreeSet};

/// The catalog, and what the homes report of their streams.
#[derive(Default)]
pub struct Overview {
    /// All placements.
    pub catalog: Catalog,
    activities: BTreeMap<u64, Activity>,
    safeguards: BTreeMap<u64, Safeguards>,
    /// The periodic checkpoints of running containers, by id.
    pub checkpoints: BTreeMap<u64, PeriodicStatus>,
    /// The placements whose rebooted home waits for a second copy.
    pub waiting: BTreeSet<u64>,
}

/// One host's copy.
pub struct CopyStatus {
    /// The host.
    pub node: String,
    /// `in sync`, `resyncing`, `stale` or `lost`.
    pub state: &'static str,
    /// The home's view of it.
    pub stream: BackupStatus,
}

impl Engine {
    /// The periodic checkpoints of the containers that run on these nodes, by id. Older releases make none.
    pub fn checkpoints_at<'a>(
        &self,
        nodes: impl Iterator<Item = &'a str>,
    ) -> BTreeMap<u64, PeriodicStatus> {
        let daemons =
            Vec::from_iter(BTreeSet::from_iter(nodes).into_iter().map(|it| self.daemon(it)));
        let (rows, _) =
            self.collect(&daemons, |it| it.replication(ReplicationRequest::PeriodicStatus));
        rows.into_iter().map(|(_, row)| row).collect()
    }
}

impl Overview {
    /// Asks the homes of the placements that `select` returns.
    pub fn collect(engine: &Engine, select: impl Fn(&Catalog) -> Vec<&Placement>) -> Overview {
        let catalog = engine.catalog();
        let homes = BTreeSet::from_iter(
            select(&catalog).iter().filter(|it| !it.is_orphaned).map(|it| catalog.name_of(it.home)),
        );
        let homes = Vec::from_iter(homes.iter().map(|it| engine.daemon(it)));
        let (rows, failures) = engine.collect(&homes, |client| {
            client.replication::<Vec<(u64, Activity)>>(ReplicationRequest::Activities)
        });
        engine.warn_of_all(&failures);
        let checkpoints = engine.checkpoints_at(rows.iter().map(|it| it.0.as_str()));
        let current = rows.into_iter().filter(|(node, (id, _))| {
            catalog.get(*id).is_ok_and(|it| catalog.name_of(it.home) == *node)
        });
        // A daemon of an older release, or one that is out of contact, has none.
        let ask = || engine.member().ok()?.replication(ReplicationRequest::AllSafeguards).ok();
        let safeguards = (!select(&catalog).is_empty()).then(ask).flatten().unwrap_or_default();
        let lone = select(&catalog).into_iter().filter(|it| catalog.is_alone(it, it.home));
        let lone = BTreeSet::from_iter(lone.map(|it| catalog.name_of(it.home)));
        let lone = Vec::from_iter(lone.iter().map(|it| engine.daemon(it)));
        let (waiting, _) = engine.collect(&lone, |it| it.replication(ReplicationRequest::Waiting));
        let waiting = waiting.into_iter().map(|(_, id)| id).collect();
        Overview {
            activities: current.map(|(_, row)| row).collect(),
            checkpoints,
            safeguards,
            waiting,
            catalog,
        }
    }

    /// `healthy`, `degraded` or `unavailable`.
    pub fn state(&self, placement: &Placement) -> &'static str {
        if self.waiting.contains(&placement.id) {
            "unavailable"
        } else {
            self.catalog.state(placement)
        }
    }

    /// Why a placement waits for a user, if it does.
    pub fn reason(&self, engine: &Engine, placement: &Placement) -> Option<String> {
        if self.waiting.contains(&placement.id) {
            return Some(self.catalog.unconfirmed(placement).message);
        }
        self.safeguards.get(&placement.id).filter(|it| it.is_in_conflict())?;
        let home = engine.daemon(&self.catalog.name_of(placement.home));
        let paths = engine
            .ask_daemon(&home, |it| it.replication(ReplicationRequest::Conflicts(placement.id)));
        let paths: Vec<String> = paths.map(|it| it.1).unwrap_or_default();
        Some(self.catalog.conflict(placement, &paths).message)
    }

    /// Asks about the placements of these containers.
    pub fn of(engine: &Engine, containers: &[ContainerDetails]) -> Overview {
        Overview::collect(engine, |catalog| {
            containers.iter().flat_map(|it| placements_of(catalog, it)).collect()
        })
    }

    /// The copies that exist, and those that the home fails to make.
    pub fn copies(&self, placement: &Placement) -> Vec<CopyStatus> {
        let mut streams = self.activities.get(&placement.id).cloned().unwrap_or_default().backups;
        streams.retain(|node, it| {
            placement.holders.contains(node)
                || it.error.is_some() && self.catalog.available(placement) < placement.copies.into()
        });
        let status = |node: u16| {
            let stream = streams.get(&node).cloned().unwrap_or_default();
            let state = match () {
                () if !self.catalog.live.contains(&node) => "lost",
                () if placement.in_sync.contains(&node) => "in sync",
                () if stream.is_resyncing => "resyncing",
                () => "stale",
            };
            CopyStatus { node: self.catalog.name_of(node), state, stream }
        };
        (&placement.holders | &streams.keys().copied().collect()).into_iter().map(status).collect()
    }

    /// `fsync` waits while fewer copies are in sync.
    pub fn min_copies(&self, placement: &Placement) -> u8 {
        self.safeguards.get(&placement.id).map_or(0, |it| it.min_copies).max(1)
    }

    /// The bytes that the slowest copy lacks.
    pub fn lag(&self, placement: &Placement) -> u64 {
        self.copies(placement).iter().map(|it| it.stream.lag_bytes).max().unwrap_or(0)
    }

    /// The name of the home, unless it is lost.
    pub fn home(&self, placement: &Placement) -> Option<String> {
        (!placement.is_orphaned).then(|| self.catalog.name_of(placement.home))
    }
}
