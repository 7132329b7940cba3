//! Prints the state of copies.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::{Catalog, Placement, ReplicationRequest};
use dvs_engine::copies::placements_of;
use dvs_engine::copies::status::{CopyStatus, Overview};
use serde_json::{Value, json};
use std::path::PathBuf;

/// `2/3 copies, degraded`.
pub(crate) fn summary(overview: &Overview, placement: &Placement) -> String {
    let count = format!("{}/{} copies", overview.catalog.available(placement), placement.copies);
    let state = Some(overview.state(placement).to_owned()).filter(|it| it != "healthy");
    let lag = Some(overview.lag(placement))
        .filter(|bytes| *bytes > 0)
        .map(|bytes| format!("lag {}", output::bytes(bytes)));
    Vec::from_iter([count].into_iter().chain(state).chain(lag)).join(", ")
}

/// What follows a container's status: the summary of its worst placement.
pub(crate) fn note(overview: &Overview, container: &ContainerDetails) -> String {
    let worst = placements_of(&overview.catalog, container).into_iter().rev().max_by_key(|it| {
        (usize::from(it.copies).saturating_sub(overview.catalog.available(it)), overview.lag(it))
    });
    let placements = placements_of(&overview.catalog, container);
    let checkpoint = placements.iter().find_map(|it| overview.checkpoints.get(&it.id)).map(|it| {
        let age = it
            .age()
            .map_or("no checkpoint".into(), |age| format!("checkpoint {}s ago", age.as_secs()));
        format!(", {age}{}", if it.error.is_some() { "; see: dvs copies ls" } else { "" })
    });
    worst
        .map(|it| format!(" ({}{})", summary(overview, it), checkpoint.unwrap_or_default()))
        .unwrap_or_default()
}

/// Adds the key `copies` to a container's JSON.
pub(crate) fn annotate(overview: &Overview, mut row: Value, container: &ContainerDetails) -> Value {
    row["copies"] = placements_of(&overview.catalog, container)
        .into_iter()
        .map(|it| json(overview, it))
        .collect();
    row
}

pub(crate) fn json(overview: &Overview, placement: &Placement) -> Value {
    let copy = |CopyStatus { node, state, stream }| json!({ "node": node, "state": state, "lag_bytes": stream.lag_bytes, "resync_bytes": stream.resync_bytes, "error": stream.error });
    json!({
        "kind": placement.kind.word(),
        "name": placement.name,
        "id": format!("{:016x}", placement.id),
        "state": overview.state(placement),
        "home": overview.home(placement),
        "epoch": placement.epoch,
        "wanted": placement.copies,
        "min_copies": overview.min_copies(placement),
        "in_sync": overview.catalog.available(placement),
        "lag_bytes": overview.lag(placement),
        "checkpoint": overview.checkpoints.get(&placement.id).map(|it| json!({ "age_seconds": it.age().map(|age| age.as_secs_f64()), "error": it.error })),
        "nodes": Vec::from_iter(overview.copies(placement).into_iter().map(copy)),
    })
}

/// The folders with data that the live hosts have set aside, each with its node and its placement's id.
fn set_aside(catalog: &Catalog) -> Vec<(String, (u64, PathBuf))> {
    let live =
        catalog.live.iter().filter(|_| catalog.revision > 0 && !catalog.placements.is_empty());
    let daemons = Vec::from_iter(live.map(|node| engine().daemon(&catalog.name_of(*node))));
    // Older releases set nothing aside, and a host that does not answer is about to show as lost.
    engine().collect(&daemons, |client| client.replication(ReplicationRequest::SetAside)).0
}

/// One warning for each folder with data that was set aside.
pub(crate) fn set_aside_warnings(catalog: &Catalog) -> Vec<String> {
    let warning = |(node, (id, path)): (String, (u64, PathBuf))| {
        let owner =
            catalog.get(id).map_or("a removed container or volume".into(), ToString::to_string);
        format!(
            "the copies of {owner} differed, and node {node} has set aside its version in {}; look at it there, then delete that folder",
            path.display()
        )
    };
    set_aside(catalog).into_iter().map(warning).collect()
}

/// Names the data that nodes have set aside, before an operator retires them.
pub(crate) fn warn_of_set_aside(nodes: &[String]) {
    for (node, (_, path)) in
        set_aside(&engine().catalog()).iter().filter(|it| nodes.contains(&it.0))
    {
        print_warning(&format!(
            "only node {node} has the data that it has set aside in {}; look at it before you discard that disk",
            path.display()
        ));
    }
}

/// `dvs copies ls`.
pub(super) fn list(arguments: &ListArguments) -> Result<(), Failure> {
    let overview = Overview::collect(engine(), |catalog| catalog.existing().collect());
    let mut placements = Vec::from_iter(overview.catalog.existing());
    placements.sort_by_key(|it| (it.kind, &it.name));
    if overview.catalog.revision == 0 && !placements.is_empty() {
        print_warning(
            "this host is out of contact with the cluster, so this is the last known state; see: dvs cluster status",
        );
    }
    if arguments.json {
        let set_aside = set_aside(&overview.catalog);
        let row = |placement: &&Placement| {
            let (mut row, own) =
                (json(&overview, placement), set_aside.iter().filter(|it| it.1.0 == placement.id));
            row["set_aside"] = own
                .map(|(node, (_, path))| json!({ "node": node, "path": path.to_string_lossy() }))
                .collect();
            row["reason"] = overview.reason(engine(), placement).into();
            row
        };
        return output::print_json(&placements.iter().map(row).collect());
    }
    set_aside_warnings(&overview.catalog).iter().for_each(|it| print_warning(it));
    let mut table = Table::new(&["NAME", "STATE", "HOME", "EPOCH", "IN SYNC", "LAG", "COPIES"]);
    for placement in placements {
        let copies = overview.copies(placement);
        for CopyStatus { node, stream, .. } in &copies {
            stream.error.iter().for_each(|why| {
                print_warning(&format!("the copy of {placement} on node {node}: {why}"));
            });
        }
        if let Some(why) = overview.checkpoints.get(&placement.id).and_then(|it| it.error.as_ref())
        {
            print_warning(&format!("the checkpoints of {placement}: {why}"));
        }
        if let Some(why) = overview.reason(engine(), placement) {
            print_warning(&why);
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
