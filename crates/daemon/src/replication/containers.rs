//! The life cycle of containers that are replicated or use replicated volumes.

use super::{Copies, disk_error};
use crate::detached::{Entry, portable};
use crate::state::Host;
use dvs_api::Error;
use dvs_api::protocol::{ContainerOptions, Failure, ShareMode};
use dvs_api::replication::{Kind, NewCopies, Placement, ReplicationRequest, Update};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_store::record::Record;
use std::sync::Arc;

/// A host without a container's periodic checkpoint leaves the container to the other hosts for this long.
const CHECKPOINT_PRIORITY: std::time::Duration = std::time::Duration::from_secs(1);

impl Host {
    /// Gives a new container its copies.
    pub(crate) fn register(self: &Arc<Self>, entry: &Entry, needed: Copies) -> Result<(), Error> {
        let record = entry.record();
        let Settings { copies: Some(copies), min_copies, on, .. } = Settings::of(&record.options)?
        else {
            return Ok(());
        };
        dvs_runtime::preflight::check_replication(&self.config().state, &record.options)?;
        self.eligible(&on)?;
        let allowed = self
            .await_first_leases()?
            .hosts
            .iter()
            .filter(|(_, name)| on.contains(name))
            .map(|(node, _)| *node)
            .collect();
        let new = Placement {
            id: entry.id(),
            kind: Kind::Container,
            name: record.name.clone(),
            copies,
            allowed,
            ..Placement::default()
        };
        let _operation = self.replication.slot(new.id).begin()?;
        self.create_copies(
            new,
            portable::export(&self.config().state, &record)?,
            needed.at_least(min_copies),
        )?;
        if min_copies.is_none() {
            return Ok(());
        }
        let set = self.set_copies(entry.id(), NewCopies { copies: None, min_copies });
        Ok(set.inspect_err(|_| drop(self.place(entry.id(), Update::Remove)))?)
    }

    /// Removes a replicated container or volume from the cluster. Each holder then deletes its copy.
    pub(crate) fn unregister(self: &Arc<Self>, id: u64) -> Result<(), Failure> {
        let Some(catalog) = self.membership().map(|_| self.fresh_catalog()).transpose()? else {
            return Ok(());
        };
        match catalog.get(id) {
            Err(_) => Ok(()),
            Ok(it) if it.is_orphaned => self.place(id, Update::Remove).map(drop),
            Ok(it) if it.home == self.node() || it.kind == Kind::Container => {
                self.open_copy(it).and_then(|_unused| self.place(id, Update::Remove)).map(drop)
            }
            Ok(it) => self
                .connect_to(&catalog.name_of(it.home))?
                .replication(ReplicationRequest::Remove(id)),
        }
    }

    /// Whether the cluster lacks the current record of a replicated container.
    pub(super) fn is_unpublished(&self, entry: &Entry) -> bool {
        let slot = self.replication.slot(entry.id());
        !self.is_stopping()
            && !entry.ends_with_node()
            && !entry.is_in_replacement()
            && slot.published.try_lock().is_ok_and(|it| *it != Some(entry.record()))
    }

    /// Stores a replicated container's record in the cluster, under a new name if one is given.
    pub(crate) fn publish(
        self: &Arc<Self>,
        entry: &Entry,
        name: Option<&str>,
    ) -> Result<(), Failure> {
        if !entry.is_replicated() {
            return Ok(());
        }
        let slot = self.replication.slot(entry.id());
        let (mut published, mut record) = (lock(&slot.published), entry.record());
        name.inspect(|name| {
            (record.name, record.options.name) = ((*name).into(), Some((*name).into()));
        });
        if published.take().as_ref() != Some(&record) {
            let stored = self.place(
                entry.id(),
                Update::Describe(
                    record.name.clone(),
                    portable::export(&self.config().state, &record)?,
                ),
            );
            stored.map_err(|failure| {
                Failure::new(format!(
                    "the cluster has not recorded this change of container {}: {failure}",
                    entry.name()
                ))
            })?;
        }
        *published = Some(record);
        Ok(())
    }

    /// A replicated container's record with this host's paths. Fetches its image if necessary.
    pub(super) fn fetch_record(self: &Arc<Self>, placement: &Placement) -> Result<Record, Failure> {
        let stored = self.coordinator()?.record(placement.id)?;
        portable::import(
            self,
            &stored.ok_or_else(|| Failure::new(format!("{placement} has been removed")))?,
        )
    }

    /// Becomes the home of a container or volume, and starts a container if its restart policy says so.
    pub(super) fn take_over(
        self: &Arc<Self>,
        placement: &Placement,
        force: bool,
    ) -> Result<(), Failure> {
        if placement.home != self.node() {
            self.detached().by_id(placement.id).map_or(Ok(()), |stale| self.retire(&stale))?;
        }
        if placement.kind == Kind::Volume || self.detached().by_id(placement.id).is_some() {
            return self.claim(placement, force);
        }
        // Before the claim, so that a host that cannot run it leaves it to the others.
        let record = self.fetch_record(placement)?;
        self.check_name_is_free(&record.name)?;
        if !force && self.lacks_checkpoint(placement, &record.options) {
            std::thread::sleep(CHECKPOINT_PRIORITY);
        }
        self.claim(placement, force)?;
        lock(&self.replication.slot(placement.id).published).take();
        let entry = self.detached().install(placement.id, &record, None)?;
        let checkpoint = self.checkpoint_to_resume(&entry, placement.epoch);
        entry.fail_over(self, &self.replication.catalog().name_of(placement.home), checkpoint)
    }

    /// Makes this host the home of a starting container's volumes, and frees its copies for the shim.
    pub(crate) fn prepare_copies(
        self: &Arc<Self>,
        options: &ContainerOptions,
    ) -> Result<(), Failure> {
        let settings = Settings::of(options)?;
        let own = options
            .name
            .as_ref()
            .and_then(|name| self.detached().get(name))
            .filter(|it| it.is_replicated());
        if let Some(entry) = &own {
            let placement = self.own_placement(entry.id())?;
            if !placement.in_sync.contains(&self.node()) {
                return Err(self.unavailable(&placement));
            }
            self.recover(&placement)?;
            let _locked = self.open_copy(&placement)?;
            portable::adopt_files(&entry.record(), entry.files())?;
        }
        for share in &options.shares {
            let Some(id) = settings.replicated_volumes.get(&share.host) else { continue };
            let _operation = self.replication.slot(*id).begin()?;
            let placement = self.acquire(*id)?;
            let copy = self.open_copy(&placement)?;
            if share.mode == ShareMode::ReadWrite
                && settings.image.as_ref().is_some_and(|it| !it.no_copy.contains(&share.path))
                && copy.is_empty()
            {
                let populate = |position: Option<_>| {
                    copy.set_position(None).and_then(|()| copy.forget_history())?;
                    dvs_image::volume::populate_folder(
                        &copy.root(),
                        &copy.staging(),
                        options.image.layers(),
                        &share.path,
                    )?;
                    copy.set_position(position.filter(|_| copy.is_empty()))
                };
                populate(copy.position()).map_err(disk_error(&placement))?;
            }
        }
        // Fetching one volume may have taken long enough for a rebuild of another to begin.
        settings
            .replicated_volumes
            .values()
            .chain(&own.map(|it| it.id()))
            .for_each(|id| self.replication.slot(*id).reserve());
        Ok(())
    }
}
