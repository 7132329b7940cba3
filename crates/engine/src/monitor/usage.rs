//! What containers use on each node.

use crate::{Engine, containers};
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::manage::{ManageRequest, ManageResponse, Usage};
use std::collections::BTreeMap;

/// What is shown of a container on a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    /// The second look.
    pub usage: Usage,
    /// CPU in hundredths of one, between the looks.
    pub cpu_percent: f64,
    /// Programs placed on the node each second, between the looks.
    pub placements: f64,
}

/// Looks from time to time; keeps the last look.
#[derive(Debug, Default)]
pub struct Meter {
    before: BTreeMap<(String, String), (u64, u64)>,
    at: i64,
}

impl Meter {
    /// What the containers used since the last look; after the first look CPU is 0. `now`:
    /// nanoseconds.
    pub fn rows(&mut self, looked: Vec<Usage>, now: i64) -> Vec<Row> {
        let passed = now.saturating_sub(self.at).max(1);
        let first = self.at == 0;
        let mut next = BTreeMap::new();
        let mut rows: Vec<Row> = looked
            .into_iter()
            .map(|usage| {
                let key = (usage.container.clone(), usage.node.clone());
                // A started container's first look shows all that it has used.
                let counts = (usage.cpu_microseconds, usage.placed);
                let before = self.before.get(&key).copied().unwrap_or(counts);
                let used = usage.cpu_microseconds.saturating_sub(before.0);
                let placements = usage.placed.saturating_sub(before.1) as f64 * 1e9 / passed as f64;
                next.insert(key, counts);
                // Exact enough: percents with one digit.
                let cpu_percent = if first { 0.0 } else { used as f64 * 1e5 / passed as f64 };
                Row { usage, cpu_percent, placements }
            })
            .collect();
        self.before = next;
        self.at = now;
        rows.sort_by(|left, right| {
            let key = |row: &Row| (row.usage.container.clone(), row.usage.node.clone());
            key(left).cmp(&key(right))
        });
        rows
    }
}

/// What the containers of a daemon use.
///
/// # Errors
/// The daemon's failure.
pub fn usage(client: &Client) -> Result<Vec<Usage>, Failure> {
    match containers::ask(client, ManageRequest::Usage(None))? {
        Some(ManageResponse::Usage(list)) => Ok(list),
        _ => Ok(Vec::new()),
    }
}

impl Engine {
    /// What the containers of these daemons use. One that does not answer causes a warning.
    #[must_use]
    pub fn usage(&self, clients: &[Client]) -> Vec<Usage> {
        let warn = |failure: &Failure| self.warn(&failure.message);
        clients
            .iter()
            .flat_map(|client| usage(client).inspect_err(warn).unwrap_or_default())
            .collect()
    }
}
