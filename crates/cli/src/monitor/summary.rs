//! `dvs run --stats`: what ran where, printed when the container has ended.

use crate::arguments::StatsArgument;
use crate::caller::engine;
use dvs_api::manage::Event;
use dvs_api::protocol::Statistics;
use std::collections::BTreeMap;

/// The part of the summary that must be collected while the nodes still run.
pub(crate) struct Summary {
    form: StatsArgument,
    migrations: Vec<Event>,
    refusals: Vec<Event>,
}

impl Summary {
    /// Collects the migrations of a container that was created after `since`.
    pub(crate) fn collect(form: StatsArgument, container: Option<&str>, since: i64) -> Summary {
        let mut own = dvs_engine::monitor::events::past(engine(), since);
        own.retain(|it| Some(it.container.as_str()) == container);
        let with_action = |action| own.iter().filter(|it| it.action == action).cloned().collect();
        Summary {
            form,
            migrations: with_action("migrate"),
            refusals: with_action("migrate_refused"),
        }
    }

    /// Prints the summary on standard error.
    pub(crate) fn print(&self, statistics: &Statistics) {
        let text = match self.form {
            StatsArgument::Json => json(statistics, self).to_string(),
            StatsArgument::Text => readable(statistics, self),
        };
        eprintln!("{text}");
    }
}

fn json(
    statistics: &Statistics,
    Summary { migrations, refusals, .. }: &Summary,
) -> serde_json::Value {
    let nodes: Vec<serde_json::Value> = statistics
        .nodes
        .iter()
        .map(|node| {
            serde_json::json!({
                "id": node.id, "node": node.name, "placed": node.placed, "stayed": node.stayed,
            })
        })
        .collect();
    let stayed: serde_json::Map<String, serde_json::Value> =
        statistics.stayed.iter().map(|(reason, count)| (reason.clone(), (*count).into())).collect();
    serde_json::json!({
        "wall_seconds": seconds(statistics.wall_microseconds),
        "placed": statistics.nodes.iter().map(|node| node.placed).sum::<u64>(),
        "nodes": nodes,
        "stayed": stayed,
        "process_migrations": migrations.iter().map(migration_json).collect::<Vec<_>>(),
        "refused_migrations": refusals.iter().map(migration_json).collect::<Vec<_>>(),
    })
}

fn readable(statistics: &Statistics, Summary { migrations, refusals, .. }: &Summary) -> String {
    let mut lines = vec![format!("dvs: {:.3} s", seconds(statistics.wall_microseconds))];
    for node in &statistics.nodes {
        lines.push(match node.stayed {
            Some(stayed) => format!(
                "dvs: {}: {} programs placed from other nodes, {stayed} started there",
                node.name, node.placed
            ),
            None => format!("dvs: {}: all programs, by itself", node.name),
        });
    }
    for (reason, count) in &statistics.stayed {
        lines.push(format!("dvs: {count} stayed where they were: {reason}"));
    }
    let mut counts: BTreeMap<[&str; 3], usize> = BTreeMap::new();
    for event in migrations {
        let [_, way @ ..] = migration(event);
        *counts.entry(way).or_default() += 1;
    }
    for ([from, to, reason], count) in counts {
        lines.push(format!("dvs: {count} migrated from {from} to {to}: {reason}"));
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    refusals.iter().for_each(|event| *counts.entry(migration(event)[3]).or_default() += 1);
    for (reason, count) in counts {
        lines.push(format!("dvs: {count} could not be moved by the balancer: {reason}"));
    }
    lines.join("\n")
}

/// The pid, source, destination and reason of a `migrate` event.
pub(crate) fn migration(event: &Event) -> [&str; 4] {
    let value = |name| event.attributes.iter().find(|it| it.0 == name).map_or("", |it| &*it.1);
    ["pid", "from", "to", "reason"].map(value)
}

/// A `migrate` event for programs.
pub(crate) fn migration_json(event: &Event) -> serde_json::Value {
    let [pid, from, to, reason] = migration(event);
    serde_json::json!({
        "container": event.container,
        "pid": pid.parse::<u32>().ok(),
        "from": from,
        "to": to,
        "reason": reason,
    })
}

fn seconds(microseconds: u64) -> f64 {
    // Exact up to 285 years.
    microseconds as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_api::protocol::NodeStatistics;

    #[test]
    fn statistics_are_told_in_both_forms() {
        let node = |id: u16, placed| NodeStatistics {
            id,
            name: format!("n{id}"),
            placed,
            stayed: Some(2),
        };
        let statistics = Statistics {
            nodes: vec![node(1, 0), node(2, 7)],
            stayed: vec![("has children".into(), 3)],
            wall_microseconds: 1_500_000,
        };
        let summary =
            Summary { form: StatsArgument::Text, migrations: Vec::new(), refusals: Vec::new() };
        let value = json(&statistics, &summary);
        assert_eq!(value["placed"], 7);
        assert_eq!(value["wall_seconds"], 1.5);
        assert_eq!(value["nodes"][1]["placed"], 7);
        assert_eq!(value["stayed"]["has children"], 3);
        let text = readable(&statistics, &summary);
        assert!(text.starts_with("dvs: 1.500 s\n") && text.contains("n2: 7 programs"), "{text}");
        assert!(text.contains("3 stayed where they were: has children"));
    }
}
