//! Reads and changes the placements of replicated containers and volumes.

use super::forward::{TIMEOUT, decoded};
use super::messages::Call;
use super::{Coordinator, Local};
use crate::state::Space;
use dvs_api::protocol::{Failure, Text};
use dvs_api::replication::{Catalog, Placement, Update};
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
}

impl Coordinator {
    /// The current catalog.
    pub fn catalog(self: &Arc<Self>) -> Result<Catalog, Failure> {
        self.call(Call::Catalog(None))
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
