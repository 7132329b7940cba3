//! The next home's side.

use super::folders;
use crate::detached::Entry;
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::replication::Placement;
use dvs_api::settings::Settings;
use dvs_replica::backup::Receiver;
use dvs_store::checkpoints::{MOVING, Opened};
use dvs_store::periodic::Periodic;
use std::sync::Arc;

impl Host {
    /// Whether a container has periodic checkpoints, and this host has none of its last run.
    pub(crate) fn lacks_checkpoint(
        &self,
        placement: &Placement,
        options: &ContainerOptions,
    ) -> bool {
        let current = Periodic::of(&self.config().state, placement.id).current();
        Settings::of(options).is_ok_and(|it| it.checkpoint_every.is_some())
            && current.is_none_or(|stamp| stamp.epoch != placement.epoch)
    }

    /// The checkpoint from which a container resumes whose home was lost in `epoch`. Its files are then those of the
    /// checkpoint. Without one, they are the newest.
    pub(crate) fn checkpoint_to_resume(
        self: &Arc<Self>,
        entry: &Entry,
        epoch: u64,
    ) -> Option<Opened> {
        let (record, name) = (entry.record(), entry.name());
        let settings =
            Settings::of(&record.options).ok().filter(|it| it.checkpoint_every.is_some())?;
        if record.stopped
            || record.exit.is_some()
            || record.ending.is_some()
            || entry.successor_mark().is_some()
        {
            return None;
        }
        let result = self.return_to_checkpoint(entry, &settings, epoch);
        let (action, attribute) = match &result {
            Ok(opened) => {
                ("resume", ("checkpoint_time".into(), opened.checkpoint.created.to_string()))
            }
            Err(why) => {
                log::warn!("container {name} does not resume from a checkpoint: {why}");
                ("resume_failed", ("reason".into(), why.message.clone()))
            }
        };
        self.events().tell(action, &name, vec![attribute]);
        result.ok()
    }

    fn return_to_checkpoint(
        self: &Arc<Self>,
        entry: &Entry,
        settings: &Settings,
        epoch: u64,
    ) -> Result<Opened, Failure> {
        let claimed = Periodic::of(&self.config().state, entry.id()).claim();
        let (stamp, folder) = claimed
            .filter(|(stamp, _)| stamp.epoch == epoch)
            .ok_or_else(|| Failure::new("this host has no checkpoint of the lost run"))?;
        let opened = Opened::new(&folder, MOVING)?;
        self.prepare_copies(&entry.options().0)?;
        let (ids, mut copies) = (folders(entry.id(), settings), Vec::new());
        // The caller has the container's own operation.
        let _operations = ids[1..]
            .iter()
            .map(|id| self.replication.slot(*id).begin())
            .collect::<Result<Vec<_>, _>>()?;
        for id in ids {
            // All copies are equal after a session, so none of them can overrule this one later.
            drop(self.open_session(id)?);
            let copy = self.open_copy(&self.own_placement(id)?)?;
            if let Some(why) =
                dvs_replica::undo::obstacle(&copy.folder, stamp.number, settings.rollback)
            {
                return Err(Failure::new(why));
            }
            copies.push(copy);
        }
        for copy in &mut copies {
            let undone = Receiver::open(copy).and_then(|it| it.roll_back(stamp.number));
            undone.map_err(|error| {
                Failure::new(format!("undoing changes of its files: {}", reason(&error)))
            })?;
        }
        Ok(opened)
    }
}
