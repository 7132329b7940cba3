//! The daemon's copy of the catalog, and its changes of placements.

use crate::state::Host;
use dvs_api::Failure;
use dvs_api::replication::{Catalog, Placement, Update};
use dvs_api::sync::lock;
use dvs_cluster::membership::store::Store;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

impl Host {
    pub(crate) fn fresh_catalog(self: &Arc<Self>) -> Result<Arc<Catalog>, Failure> {
        crate::peers::membership(self)?;
        self.learn(self.coordinator()?.catalog()?);
        Ok(self.replication.catalog())
    }

    /// Changes a placement in this host's name.
    pub(super) fn place(self: &Arc<Self>, id: u64, update: Update) -> Result<Placement, Failure> {
        let (result, catalog) = self.coordinator()?.place(id, update)?;
        self.learn(catalog);
        result.map_err(Failure::new)
    }

    /// Whether the cluster has declared a node lost, as far as this host can know. A fail-over must not wait for such
    /// a node. In a cluster without copies, its connections must be gone too.
    pub(crate) fn is_declared_lost(&self, node: u16) -> bool {
        let catalog = self.replication.catalog();
        let Some(coordinator) = lock(&self.coordinator).clone() else { return false };
        let is_lost_with_copies = catalog.revision > 0
            && !catalog.placements.is_empty()
            && catalog.hosts.contains_key(&node)
            && !catalog.live.contains(&node);
        (is_lost_with_copies || coordinator.is_lost_and_cut_off(node))
            && coordinator.is_in_contact()
    }

    /// How long this host is certain to keep its lease.
    pub(crate) fn lease(&self) -> std::time::Duration {
        lock(&self.coordinator).as_ref().map(|it| it.lease()).unwrap_or_default()
    }

    pub(super) fn load_catalog(&self) {
        *lock(&self.replication.catalog) = Arc::new(Store::below(&self.config().state).catalog());
    }

    pub(super) fn watch_catalog(self: &Arc<Self>) {
        let mut seen = self.replication.catalog();
        while let Ok(coordinator) = self.coordinator() {
            coordinator
                .watch_catalog(self.replication.catalog().revision)
                .into_iter()
                .for_each(|it| self.learn(it));
            let previous = std::mem::replace(&mut seen, self.replication.catalog());
            // A slow disk must not delay the news of a lost home.
            if seen.placements != previous.placements
                && !self.replication.is_store_queued.swap(true, SeqCst)
            {
                let host = Arc::clone(self);
                if !crate::shim::spawn("store-catalog", move || host.store_catalog()) {
                    self.replication.is_store_queued.store(false, SeqCst);
                }
            }
        }
    }

    /// Stores the catalog, which a restarted daemon shows until it reaches the cluster.
    fn store_catalog(&self) {
        let _storing = lock(&self.replication.storing);
        self.replication.is_store_queued.store(false, SeqCst);
        if !self.is_stopping()
            && let Err(error) =
                Store::below(&self.config().state).set_catalog(&self.replication.catalog())
        {
            log::warn!("cannot store the list of replicated containers and volumes: {error}");
        }
    }

    fn learn(&self, next: Catalog) {
        let mut current = lock(&self.replication.catalog);
        if next.revision <= current.revision {
            return;
        }
        for placement in next.existing().filter(|it| it.home == self.node()) {
            let before =
                current.placements.get(&placement.id).map(|it| (it.home, current.available(it)));
            if before.is_some_and(|it| it != (placement.home, next.available(placement))) {
                let attributes = [
                    ("state", next.state(placement).into()),
                    ("in_sync", next.available(placement).to_string()),
                    ("wanted", placement.copies.to_string()),
                ];
                self.events().tell(
                    "copies",
                    &placement.argument(),
                    attributes.map(|(name, value)| (name.to_owned(), value)).into(),
                );
            }
        }
        lock(&self.replication.slots)
            .retain(|id, slot| next.placements.contains_key(id) || Arc::strong_count(slot) > 1);
        *current = Arc::new(next);
        self.replication.changed.notify_all();
    }
}
