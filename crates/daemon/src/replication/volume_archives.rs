//! What `dvs volume backup` and `dvs volume restore` need of a replicated volume.

use super::disk_error;
use crate::state::Host;
use dvs_api::Error;
use dvs_api::protocol::Text;
use dvs_api::replication::{Kind, Placement};
use dvs_store::{folders, replicas, scratch, volumes};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

impl Host {
    /// Checks that this host is a volume's home, and that a container could use its copy.
    pub(crate) fn check_home(self: &Arc<Self>, id: u64) -> Result<(), Error> {
        let slot = self.replication.slot(id);
        let (_operation, placement) = (slot.begin()?, self.own_placement(id)?);
        if !placement.in_sync.contains(&self.node()) {
            return Err(self.unavailable(&placement).into());
        }
        if self.user_of(id).is_none() {
            self.recover(&placement)?;
            drop(self.open_session(id)?.close());
        }
        Ok(())
    }

    /// Must precede a stream from another home, whose changes no file server of this host reports.
    pub(super) fn interrupt_volume_backup(&self, id: u64) {
        if let Ok(Placement { kind: Kind::Volume, name, .. }) = self.replication.catalog().get(id) {
            volumes::interrupt_backup(&self.config().state, name);
        }
    }

    /// Registers a volume whose first copy is `folder`, and returns when all its copies exist.
    pub(crate) fn adopt_volume(
        self: &Arc<Self>,
        name: String,
        copies: u8,
        folder: &Path,
    ) -> Result<(), Error> {
        let (state, id) = (&self.config().state, folders::fresh_number(self.node().into()));
        let new = Placement { id, kind: Kind::Volume, name, copies, ..Placement::default() };
        let _operation = self.replication.slot(id).begin()?;
        let install = || {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(replicas::files(state, id))?;
            let root = replicas::root(state, id);
            scratch::publish(folder, &root)?;
            root.ancestors().skip(2).take(3).try_for_each(|it| std::fs::File::open(it)?.sync_all())
        };
        let created = install()
            .map_err(disk_error(&new))
            .map_err(Error::from)
            .and_then(|()| self.create_copies(new.clone(), Text::default(), super::Copies::All));
        // The reconciler deletes only the copies of volumes that the cluster has recorded.
        if created.is_err() && !self.replication.catalog().placements.contains_key(&id) {
            folders::remove_tree(&replicas::folder(state, id)).map_err(disk_error(&new))?;
        }
        created
    }
}
