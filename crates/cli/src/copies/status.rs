//! The state of copies, for lists, `inspect` and metrics.

use super::{catalog, placements_of};
use crate::arguments::ListArguments;
use crate::cluster::members::{self, Daemon};
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::{
    Activity, BackupStatus, Catalog, Placement, ReplicationRequest, Safeguards,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The catalog, and what the homes report of their streams.
#[derive(Default)]
pub(crate) struct Overview {
    pub(crate) catalog: Catalog,
    activities: BTreeMap<u64, Activity>,
    safeguards: BTreeMap<u64, Safeguards>,
    /// The placements whose rebooted home waits for a second copy.
    waiting: BTreeSet<u64>,
}

/// One host's copy.
pub(crate) struct CopyStatus {
    pub(crate) node: String,
    state: &'static str,
    pub(crate) stream: BackupStatus,
}

impl Overview {
    /// Asks the homes of the placements that `select` returns.
    pub(crate) fn collect(select: impl Fn(&Catalog) -> Vec<&Placement>) -> Overview {
        let catalog = catalog();
        let homes = BTreeSet::from_iter(
            select(&catalog).iter().filter(|it| !it.is_orphaned).map(|it| catalog.name_of(it.home)),
        );
        let homes = Vec::from_iter(homes.iter().map(|it| Daemon::named(it)));
        let (rows, failures) = members::collect(&homes, |client| {
            client.replication::<Vec<(u64, Activity)>>(ReplicationRequest::Activities)
        });
        failures.iter().for_each(|failure| print_warning(&failure.message));
        let current = rows.into_iter().filter(|(node, (id, _))| {
            catalog.get(*id).is_ok_and(|it| catalog.name_of(it.home) == *node)
        });
        // A daemon of an older release, or one that is out of contact, has none.
        let ask = || {
            crate::cluster::hosts::member()
                .ok()?
                .replication(ReplicationRequest::AllSafeguards)
                .ok()
        };
        let safeguards = (!select(&catalog).is_empty()).then(ask).flatten().unwrap_or_default();
        let lone = select(&catalog).into_iter().filter(|it| catalog.is_alone(it, it.home));
        let lone = BTreeSet::from_iter(lone.map(|it| catalog.name_of(it.home)));
        let lone = Vec::from_iter(lone.iter().map(|it| Daemon::named(it)));
        let (waiting, _) =
            members::collect(&lone, |it| it.replication(ReplicationRequest::Waiting));
        let waiting = waiting.into_iter().map(|(_, id)| id).collect();
        Overview { activities: current.map(|(_, row)| row).collect(), safeguards, waiting, catalog }
    }

    fn state(&self, placement: &Placement) -> &'static str {
        if self.waiting.contains(&placement.id) {
            "unavailable"
        } else {
            self.catalog.state(placement)
        }
    }

    pub(crate) fn of(containers: &[ContainerDetails]) -> Overview {
        Overview::collect(|catalog| {
            containers.iter().flat_map(|it| placements_of(catalog, it)).collect()
        })
    }

    /// The copies that exist, and those that the home fails to make.
    pub(crate) fn copies(&self, placement: &Placement) -> Vec<CopyStatus> {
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

    fn min_copies(&self, placement: &Placement) -> u8 {
        self.safeguards.get(&placement.id).map_or(0, |it| it.min_copies).max(1)
    }

    fn lag(&self, placement: &Placement) -> u64 {
        self.copies(placement).iter().map(|it| it.stream.lag_bytes).max().unwrap_or(0)
    }

    fn home(&self, placement: &Placement) -> Option<String> {
        (!placement.is_orphaned).then(|| self.catalog.name_of(placement.home))
    }

    /// `2/3 copies, degraded`.
    pub(crate) fn summary(&self, placement: &Placement) -> String {
        let count = format!("{}/{} copies", self.catalog.available(placement), placement.copies);
        let state = Some(self.state(placement).to_owned()).filter(|it| it != "healthy");
        let lag = Some(self.lag(placement))
            .filter(|bytes| *bytes > 0)
            .map(|bytes| format!("lag {}", output::bytes(bytes)));
        Vec::from_iter([count].into_iter().chain(state).chain(lag)).join(", ")
    }

    /// What follows a container's status: the summary of its worst placement.
    pub(crate) fn note(&self, container: &ContainerDetails) -> String {
        let worst = placements_of(&self.catalog, container).into_iter().rev().max_by_key(|it| {
            (usize::from(it.copies).saturating_sub(self.catalog.available(it)), self.lag(it))
        });
        worst.map(|it| format!(" ({})", self.summary(it))).unwrap_or_default()
    }

    /// Adds the key `copies` to a container's JSON.
    pub(crate) fn annotate(&self, mut row: Value, container: &ContainerDetails) -> Value {
        row["copies"] =
            placements_of(&self.catalog, container).into_iter().map(|it| self.json(it)).collect();
        row
    }

    pub(crate) fn json(&self, placement: &Placement) -> Value {
        let copy = |CopyStatus { node, state, stream }| json!({ "node": node, "state": state, "lag_bytes": stream.lag_bytes, "resync_bytes": stream.resync_bytes, "error": stream.error });
        json!({
            "kind": placement.kind.word(),
            "name": placement.name,
            "id": format!("{:016x}", placement.id),
            "state": self.state(placement),
            "home": self.home(placement),
            "epoch": placement.epoch,
            "wanted": placement.copies,
            "min_copies": self.min_copies(placement),
            "in_sync": self.catalog.available(placement),
            "lag_bytes": self.lag(placement),
            "nodes": Vec::from_iter(self.copies(placement).into_iter().map(copy)),
        })
    }
}

/// The folders with data that the live hosts have set aside, each with its node and its placement's id.
fn set_aside(catalog: &Catalog) -> Vec<(String, (u64, PathBuf))> {
    let live =
        catalog.live.iter().filter(|_| catalog.revision > 0 && !catalog.placements.is_empty());
    let daemons = Vec::from_iter(live.map(|node| Daemon::named(&catalog.name_of(*node))));
    // Older releases set nothing aside, and a host that does not answer is about to show as lost.
    members::collect(&daemons, |client| client.replication(ReplicationRequest::SetAside)).0
}

/// Names the data that nodes have set aside, before an operator retires them.
pub(crate) fn warn_of_set_aside(nodes: &[String]) {
    for (node, (_, path)) in set_aside(&catalog()).iter().filter(|it| nodes.contains(&it.0)) {
        print_warning(&format!(
            "only node {node} has the data that it has set aside in {}; look at it before you discard that disk",
            path.display()
        ));
    }
}

/// `dvs copies ls`.
pub(super) fn list(arguments: &ListArguments) -> Result<(), Failure> {
    let overview = Overview::collect(|catalog| catalog.existing().collect());
    let mut placements = Vec::from_iter(overview.catalog.existing());
    placements.sort_by_key(|it| (it.kind, &it.name));
    if overview.catalog.revision == 0 && !placements.is_empty() {
        print_warning(
            "this host is out of contact with the cluster, so this is the last known state; see: dvs cluster status",
        );
    }
    let set_aside = set_aside(&overview.catalog);
    if arguments.json {
        let row = |placement: &&Placement| {
            let (mut row, own) =
                (overview.json(placement), set_aside.iter().filter(|it| it.1.0 == placement.id));
            row["set_aside"] = own
                .map(|(node, (_, path))| json!({ "node": node, "path": path.to_string_lossy() }))
                .collect();
            row
        };
        return output::print_json(&placements.iter().map(row).collect());
    }
    for (node, (id, path)) in &set_aside {
        let owner = overview
            .catalog
            .get(*id)
            .map_or("a removed container or volume".into(), ToString::to_string);
        print_warning(&format!(
            "the copies of {owner} differed, and node {node} has set aside its version in {}; look at it there, then delete that folder",
            path.display()
        ));
    }
    let mut table = Table::new(&["NAME", "STATE", "HOME", "EPOCH", "IN SYNC", "LAG", "COPIES"]);
    for placement in placements {
        let copies = overview.copies(placement);
        for CopyStatus { node, stream, .. } in &copies {
            stream.error.iter().for_each(|why| {
                print_warning(&format!("the copy of {placement} on node {node}: {why}"));
            });
        }
        if overview.waiting.contains(&placement.id) {
            print_warning(&overview.catalog.unconfirmed(placement).message);
        } else if (1..overview.min_copies(placement).into())
            .contains(&overview.catalog.available(placement))
        {
            print_warning(&format!(
                "fsync on {placement} waits, because it has fewer than {} copies in sync; bring a host back, or lower --min-copies",
                overview.min_copies(placement)
            ));
        }
        let describe = |it: CopyStatus| {
            if it.state == "in sync" { it.node } else { format!("{} ({})", it.node, it.state) }
        };
        table.row(vec![
            placement.argument(),
            overview.state(placement).into(),
            overview.home(placement).unwrap_or("-".into()),
            placement.epoch.to_string(),
            format!("{}/{}", overview.catalog.available(placement), placement.copies),
            output::bytes(overview.lag(placement)),
            Vec::from_iter(copies.into_iter().map(describe)).join(", "),
        ]);
    }
    table.print()
}
