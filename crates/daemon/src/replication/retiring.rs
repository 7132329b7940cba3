//! Moves the copies of a drained host to others, so that it can be switched off.

use crate::state::Host;
use dvs_api::Failure;
use dvs_api::replication::{Catalog, Kind, Placement, ReplicationRequest};
use dvs_api::sync::lock;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A move fails when no other host has been receiving the copy for this long in all.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const INTERVAL: Duration = Duration::from_millis(50);

impl Host {
    /// Has other hosts take this one's homes and copies. Returns a sentence for each copy that is still needed.
    ///
    /// A copy that no other host has room for stays, which is safe if enough copies are on hosts that are not drained.
    pub(crate) fn move_copies_away(self: &Arc<Self>) -> Result<Vec<String>, Failure> {
        if self.replication.catalog().existing().all(|it| !it.holders.contains(&self.node())) {
            return Ok(Vec::new());
        }
        let catalog = self.fresh_catalog()?;
        let mut held =
            Vec::from_iter(catalog.existing().filter(|it| it.in_sync.contains(&self.node())));
        held.sort_by_key(|it| it.kind);
        let obstacle = |placement: &&Placement| {
            let why = self.move_copy_away(placement.id).err()?;
            Some(format!("{placement} cannot leave node {}: {why}", self.config().name))
        };
        Ok(held.iter().filter_map(obstacle).collect())
    }

    fn move_copy_away(self: &Arc<Self>, id: u64) -> Result<(), Failure> {
        // A container that starts elsewhere may take the home at any step.
        if let Ok(placement) = self.own_placement(id) {
            self.move_idle_home(&placement)
                .or_else(|why| self.own_placement(id).map_or(Ok(()), |_| Err(why)))?;
        }
        let mut asked = None;
        while let catalog = self.fresh_catalog()?
            && let Ok(placement) = catalog.get(id)
            && asked.replace(placement.home) != Some(placement.home)
            && self.has_safeguards()
            && !placement.is_orphaned
        {
            let home = self.connect_to(&catalog.name_of(placement.home))?;
            home.replication::<()>(ReplicationRequest::Vacate(id, self.node()))?;
        }
        let needed = self.fresh_safeguards(id)?.map_or(0, |it| it.min_copies).max(1);
        let catalog = self.fresh_catalog()?;
        let Ok(placement) = catalog.get(id) else { return Ok(()) };
        if (&self.working_hosts(&catalog, placement) & &placement.in_sync).len() < needed.into() {
            return Err(Failure::new(format!(
                "it needs {needed} of its copies on hosts that are up and not drained; resume or add a host, or see: dvs copies ls"
            )));
        }
        Ok(())
    }

    /// Moves the home of a stopped container or of an unused volume.
    fn move_idle_home(self: &Arc<Self>, placement: &Placement) -> Result<(), Failure> {
        if placement.kind == Kind::Container {
            return Ok(self.move_away(&placement.name)?);
        }
        let hosts = self.working_hosts(&self.replication.catalog(), placement).into_iter();
        let next =
            hosts.min_by_key(|it| (!placement.in_sync.contains(it), it.wrapping_sub(self.node())));
        let next = next.ok_or_else(|| {
            Failure::new("every other host is lost or drained; resume or add one")
        })?;
        let _operation = self.replication.slot(placement.id).begin()?;
        self.hand_over(placement.id, next)
    }

    /// The hosts that may get a new copy.
    fn working_hosts(&self, catalog: &Catalog, placement: &Placement) -> BTreeSet<u16> {
        let is_allowed =
            |node: &u16| placement.allowed.is_empty() || placement.allowed.contains(node);
        catalog.live.iter().copied().filter(|it| is_allowed(it) && !self.is_drained(*it)).collect()
    }

    /// The hosts for a placement's copies without `node`, if there are enough.
    fn hosts_without(
        &self,
        catalog: &Catalog,
        placement: &Placement,
        node: u16,
    ) -> Option<BTreeSet<u16>> {
        let mut hosts =
            &self.working_hosts(catalog, placement) | &(&placement.in_sync & &catalog.live);
        hosts.remove(&node);
        (hosts.len() >= placement.copies.into() && node != placement.home).then_some(hosts)
    }

    /// A placement as its session sees it: a host that is being vacated is not allowed.
    pub(super) fn without_vacated(&self, catalog: &Catalog, placement: &Placement) -> Placement {
        let vacated = *lock(&self.replication.slot(placement.id).vacated);
        let allowed = vacated.and_then(|node| self.hosts_without(catalog, placement, node));
        Placement {
            allowed: allowed.unwrap_or_else(|| placement.allowed.clone()),
            ..placement.clone()
        }
    }

    /// On the home: has the session replace a host's copy, if there is room for that. Returns when the copy is no
    /// longer in sync, or the home has moved.
    pub(super) fn replace_copy(self: &Arc<Self>, id: u64, node: u16) -> Result<(), Failure> {
        let slot = self.replication.slot(id);
        let _one_at_a_time = lock(&slot.vacating);
        *lock(&slot.vacated) = Some(node);
        let replaced = self.await_replacement(id, node);
        lock(&slot.vacated).take();
        replaced
    }

    fn await_replacement(self: &Arc<Self>, id: u64, node: u16) -> Result<(), Failure> {
        let mut idle = Duration::ZERO;
        self.fresh_catalog()?;
        while !self.is_stopping() {
            let catalog = self.replication.catalog();
            let placement = catalog.get(id)?;
            let is_pending = placement.home == self.node() && placement.in_sync.contains(&node);
            if !is_pending || self.hosts_without(&catalog, placement, node).is_none() {
                return Ok(());
            }
            let mut new = self.replication.slot(id).activity().unwrap_or_default().backups;
            new.retain(|other, _| !placement.in_sync.contains(other));
            // The sum also ends a series of attempts that each fail, as on a full disk.
            if !new.values().any(|it| it.is_resyncing || it.error.is_none()) {
                idle += INTERVAL;
            }
            if idle > IDLE_TIMEOUT {
                let why =
                    new.into_values().find_map(|it| it.error).unwrap_or("none answers".into());
                return Err(Failure::new(format!("no other host accepts its copy: {why}")));
            }
            std::thread::sleep(INTERVAL);
        }
        Err(Failure::new("its home is stopping; try again"))
    }
}
