//! Reads and changes what the cluster stores beside a placement, and holds this host's copies against it.

use super::disk_error;
use crate::state::Host;
use dvs_api::Failure;
use dvs_api::level::Level;
use dvs_api::replication::{Catalog, Choice, NewCopies, Placement, Safeguards, Update, check_room};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_store::replicas::{self, LocalCopy, Trust};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Host {
    pub(super) fn has_safeguards(&self) -> bool {
        let coordinator = lock(&self.coordinator).clone();
        coordinator.is_some_and(|it| it.levels().cluster >= Some(Level::VERIFIED))
    }

    /// The current safeguards of a placement; `None` below level 3.
    pub(super) fn fresh_safeguards(
        self: &Arc<Self>,
        id: u64,
    ) -> Result<Option<Safeguards>, Failure> {
        Ok(self
            .coordinator()?
            .safeguards(Some(id))?
            .map(|mut all| all.remove(&id).unwrap_or_default()))
    }

    /// Reads the safeguards as of the catalog. Their generations may be older than the cluster's.
    pub(super) fn safeguards<T>(
        self: &Arc<Self>,
        read: impl FnOnce(&BTreeMap<u64, Safeguards>) -> T,
    ) -> Result<T, Failure> {
        let (revision, mut cache) =
            (self.replication.catalog().revision, lock(&self.replication.safeguards));
        if cache.0 != revision && !self.lease().is_zero() {
            *cache = (revision, self.coordinator()?.safeguards(None)?.unwrap_or_default());
        }
        if cache.0 != revision || revision == 0 {
            return Err(Failure::new(
                "this host is out of contact with the cluster; see: dvs cluster status",
            ));
        }
        Ok(read(&cache.1))
    }

    /// Marks a copy as incomplete if it is older than the cluster's generation. The reconciler then withdraws it.
    pub(super) fn reject_if_stale(
        self: &Arc<Self>,
        placement: &Placement,
        copy: &mut LocalCopy,
    ) -> Result<bool, Failure> {
        let safeguards = self.fresh_safeguards(placement.id)?.unwrap_or_default();
        dvs_replica::session::reject_if_stale(copy, &safeguards).map_err(disk_error(placement))
    }

    pub(super) fn is_in_conflict(self: &Arc<Self>, id: u64) -> bool {
        self.fresh_safeguards(id).ok().flatten().is_some_and(|it| it.is_in_conflict())
    }

    /// Some paths at which this host has last found a placement's copies in conflict.
    pub(super) fn conflicts(&self, id: u64) -> Vec<String> {
        dvs_replica::conflict::paths(&replicas::folder(&self.config().state, id))
    }

    /// Says why a placement has no copy in sync, and what to do.
    pub(super) fn unavailable(self: &Arc<Self>, placement: &Placement) -> Failure {
        let catalog = self.replication.catalog();
        if self.is_in_conflict(placement.id) {
            catalog.conflict(placement, &self.conflicts(placement.id))
        } else {
            catalog.unavailable(placement)
        }
    }

    /// Whether this host's disk has lost writes to its copy, and another host's copy can replace it.
    pub(super) fn has_failed_copy(&self, catalog: &Catalog, placement: &Placement) -> bool {
        placement.home != self.node()
            && placement.in_sync.intersection(&catalog.live).any(|it| *it != self.node())
            && dvs_replica::write_errors::has_failed(&replicas::folder(
                &self.config().state,
                placement.id,
            ))
    }

    /// Whether this host's copy has rebooted, and no other copy in sync is there to confirm it.
    pub(super) fn is_waiting(&self, catalog: &Catalog, placement: &Placement) -> bool {
        catalog.is_alone(placement, self.node())
            && self.has_safeguards()
            && replicas::trust(&replicas::folder(&self.config().state, placement.id))
                == Trust::Rebooted
    }

    /// Makes a waiting copy the only one in sync. The others set their versions aside when they return.
    pub(super) fn stop_waiting(self: &Arc<Self>, placement: &Placement) -> Result<(), Failure> {
        self.take_over(placement, false)?;
        let Placement { id, epoch, mut in_sync, .. } = self.own_placement(placement.id)?;
        in_sync.remove(&self.node());
        let generation = dvs_replica::generation_of(&replicas::folder(&self.config().state, id));
        self.place(
            id,
            Update::SetAbsent(epoch, in_sync, Choice { generation, was_compared: false }),
        )?;
        self.place(id, Update::SetInSync { epoch, serial: 1, backups: [].into() }).map(drop)
    }

    /// Marks a copy that is out of sync as disputed, if the others were chosen without it and it may be better.
    pub(super) fn note_dispute(
        self: &Arc<Self>,
        placement: &Placement,
        copy: &mut LocalCopy,
    ) -> Result<(), Failure> {
        let safeguards = self.fresh_safeguards(placement.id)?.unwrap_or_default();
        let generation = dvs_replica::generation_of(&copy.folder);
        if !safeguards.is_disputed(self.node(), generation) || dvs_replica::is_blank(copy) {
            return Ok(());
        }
        // The other copies may have used its later epochs again, for other content.
        if safeguards
            .absent
            .get(&self.node())
            .is_some_and(|it| it.generation.epoch < generation.epoch)
        {
            copy.forget_history().map_err(disk_error(placement))?;
        }
        copy.update(|it| it.is_disputed = true).map_err(disk_error(placement))
    }

    /// On the home: changes the numbers of copies. Copies are then added or removed in the background.
    pub(super) fn set_copies(self: &Arc<Self>, id: u64, counts: NewCopies) -> Result<(), Failure> {
        self.coordinator()?.require_level(Level::VERIFIED, "changing the number of copies")?;
        let (placement, catalog) = (self.own_placement(id)?, self.replication.catalog());
        if let Some(copies) = counts.copies.filter(|it| *it > placement.copies || *it < 2) {
            let usable = catalog
                .live
                .iter()
                .filter(|it| placement.allowed.is_empty() || placement.allowed.contains(it));
            check_room(copies, catalog.hosts.len(), usable.count())?;
        }
        let slot = self.replication.slot(id);
        if let Some(user) = self.user_of(id)
            && counts.min_copies > Some(1)
            && *lock(&slot.safeguarded) != slot.user()
        {
            return Err(Failure::new(format!(
                "container {0} was started before the cluster's upgrade, and would ignore --min-copies; first: dvs restart {0}",
                user.name()
            )));
        }
        let Placement { copies, .. } = self.place(id, Update::SetCopies(counts))?;
        let Some(entry) = self.detached().by_id(id) else { return Ok(()) };
        entry.change(|options, _| {
            Settings::update(options, |it| {
                it.copies = Some(copies);
                it.min_copies = counts.min_copies.or(it.min_copies).filter(|count| *count > 1);
            })
        })
    }
}
