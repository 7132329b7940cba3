//! Reads and changes the placements of replicated containers and volumes.

use super::forward::{TIMEOUT, decoded};
use super::messages::Call;
use super::{Coordinator, Local};
use crate::state::Space;
use dvs_api::level::Level;
use dvs_api::protocol::{Failure, Text};
use dvs_api::replication::{Catalog, Placement, Safeguards, Update};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long the leader holds a watch of an unchanged catalog.
pub(super) const WATCH_TIMEOUT: Duration = Duration::from_secs(20);

impl Local {
    pub(super) async fn catalog(&self, after: Option<u64>) -> Option<Catalog> {
        let changed = self.state.placed.notified();
        if after == Some(self.state().placements.revision) {
            let _ = timeout(WATCH_TIMEOUT, changed).await;
        }
        self.replica.read_barrier().await.map(|_| self.state().catalog())
    }

    pub(super) async fn safeguards(&self, id: Option<u64>) -> Option<BTreeMap<u64, Safeguards>> {
        self.replica.read_barrier().await?;
        let state = self.state();
        let all = state.placements.safeguards.range(id.unwrap_or(0)..=id.unwrap_or(u64::MAX));
        Some(all.map(|(id, it)| (*id, it.clone())).collect())
    }

    /// Refuses the removal of a member that has the last usable copy of something.
    pub(super) fn check_has_no_last_copy(&self, node: u16, name: &str) -> Result<(), Failure> {
        let state = self.state();
        let live = state.live_hosts();
        let Some(placement) = state.placements.depending_on(node, &live).next() else {
            return Ok(());
        };
        let remedy = if live.contains(&node) {
            format!("move its copies first: dvs node drain --migrate {name}")
        } else {
            format!(
                "bring it back, or abandon that copy: dvs copies promote {} --to NODE --force, or remove the {}",
                placement.argument(),
                placement.kind.word()
            )
        };
        Err(Failure::new(format!("node {name} has the last current copy of {placement}; {remedy}")))
    }
}

impl Coordinator {
    /// The current catalog.
    pub fn catalog(self: &Arc<Self>) -> Result<Catalog, Failure> {
        self.call(Call::Catalog(None))
    }

    /// The current safeguards of one placement or of all; `None` if the cluster's level has none.
    pub fn safeguards(
        self: &Arc<Self>,
        id: Option<u64>,
    ) -> Result<Option<BTreeMap<u64, Safeguards>>, Failure> {
        let level = self.block_on(|this| async move {
            let mut level = this.level.subscribe();
            let known = timeout(TIMEOUT, level.wait_for(Option::is_some)).await;
            match known.ok().and_then(|it| *it.ok()?) {
                Some(level) => Ok(level),
                None => Err(Failure::new(this.diagnose().await)),
            }
        })?;
        (level >= Level::VERIFIED).then(|| self.call(Call::Safeguards(id))).transpose()
    }

    /// Waits for a catalog with another revision, for some seconds. `None` if no leader answers.
    pub fn watch_catalog(self: &Arc<Self>, revision: u64) -> Option<Catalog> {
        self.watch(Call::Catalog(Some(revision)))
    }

    pub(super) fn watch<T: serde::de::DeserializeOwned>(self: &Arc<Self>, call: Call) -> Option<T> {
        let watch = |this: Arc<Self>| async move {
            Ok(timeout(WATCH_TIMEOUT + TIMEOUT, this.retry(call)).await)
        };
        decoded(&self.block_on(watch).ok()?.ok()?).ok()
    }

    /// Changes a placement. Returns it or the refusal, and a catalog that includes the change.
    pub fn place(
        self: &Arc<Self>,
        id: u64,
        update: Update,
    ) -> Result<(Result<Placement, String>, Catalog), Failure> {
        self.call(Call::Place(id, update))
    }

    /// The stored record of a replicated container.
    pub fn record(self: &Arc<Self>, id: u64) -> Result<Option<Text>, Failure> {
        self.call(Call::Record(id))
    }

    /// Has the key space of an unreplicated container follow it to another home.
    pub fn move_keys(self: &Arc<Self>, id: u64, from: u16, to: u16) -> Result<(), Failure> {
        self.call(Call::MoveSpace(
            Space::Container { home: from, id },
            Space::Container { home: to, id },
        ))
    }

    pub(super) fn call<T: serde::de::DeserializeOwned>(
        self: &Arc<Self>,
        call: Call,
    ) -> Result<T, Failure> {
        decoded(&self.block_on(|this| async move { this.forward(call).await })?)
    }
}
