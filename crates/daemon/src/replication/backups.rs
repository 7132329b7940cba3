//! Holds this host's backups of other homes' files.

use super::disk_error;
use crate::state::Host;
use dvs_api::Failure;
use dvs_api::replication::{Kind, Placement, Update};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_store::replicas::LocalCopy;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

impl Host {
    /// Accepts the stream of an epoch on `socket`, unless the cluster knows a newer one. `None` if the copy does.
    pub(super) fn accept_stream(
        self: &Arc<Self>,
        (id, epoch): (u64, u64),
        is_root: bool,
        socket: &Arc<UnixStream>,
    ) -> Result<Option<LocalCopy>, Failure> {
        self.check_same_privileges(is_root)?;
        let is_new = !self.fresh_catalog()?.get(id)?.holders.contains(&self.node());
        if is_new && self.standings.own().drained {
            return Err(Failure::new(format!(
                "it is drained: dvs node resume {}",
                self.config().name
            )));
        }
        let slot = self.replication.slot(id);
        slot.postpone();
        let placement = self.place(id, Update::Hold(epoch))?;
        let mut copy = self.open_copy(&placement)?;
        if placement.home == self.node() {
            return Err(Failure::new(format!("{placement} is in a newer epoch")));
        }
        if copy.description().epoch > epoch {
            return Ok(None);
        }
        if !placement.in_sync.contains(&self.node()) {
            self.note_dispute(&placement, &mut copy)?;
        }
        *lock(&slot.incoming) = Arc::downgrade(socket);
        let image = match placement.kind {
            Kind::Container => {
                Settings::of(&self.fetch_record(&placement)?.options)?.image.map(|it| it.id)
            }
            Kind::Volume => None,
        };
        copy.update(|it| (it.epoch, it.image) = (epoch, image)).map_err(disk_error(&placement))?;
        Ok(Some(copy))
    }

    /// A rootless daemon stores owners in another way.
    pub(crate) fn check_same_privileges(&self, is_root: bool) -> Result<(), Failure> {
        if is_root == (dvs_store::folders::own_uid() == 0) {
            return Ok(());
        }
        Err(Failure::new(
            "files cannot pass between a root daemon and a rootless one; run both in the same way",
        ))
    }

    /// Deletes this host's copy if it is removed or replaced, and withdraws one that is unusable.
    pub(super) fn discard_copy(self: &Arc<Self>, placement: &Placement) -> Result<(), Failure> {
        let (mut copy, catalog) = (self.open_copy(placement)?, self.fresh_catalog()?);
        let is_counted = catalog.get(placement.id).is_ok_and(|it| {
            it.in_sync.contains(&self.node()) && !self.has_failed_copy(&catalog, it)
        });
        if is_counted && copy.description().is_complete {
            return Ok(());
        }
        // Files that have only lost their description may be the last ones.
        let stays = is_counted && !copy.is_empty();
        if catalog.get(placement.id).is_err() {
            copy.remove().map_err(disk_error(placement))?;
        } else if !stays {
            self.note_dispute(placement, &mut copy)?;
            copy.discard().map_err(disk_error(placement))?;
            dvs_replica::write_errors::clear(&copy.folder);
        }
        let Placement { epoch, .. } = self.place(placement.id, Update::Release)?;
        if stays {
            self.place(placement.id, Update::Hold(epoch))?;
        }
        Ok(())
    }
}
