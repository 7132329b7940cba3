//! `--copies` and `--min-copies` of existing containers and volumes.

use crate::caller::engine;
use crate::failure::Failure;
use dvs_api::replication::{Kind, NewCopies};
use dvs_engine::copies::{placements_of, replicated_volume};
use dvs_engine::syntax::copies as count;

/// The flags of `dvs update` and `dvs volume update`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct CountArguments {
    /// Store the files on this many hosts, from 2 to 5. Copies are added or removed in the background.
    #[arg(long, value_name = "N", value_parser = count)]
    copies: Option<u8>,
    /// Make fsync wait while fewer copies are in sync.
    #[arg(long, value_name = "N", value_parser = count)]
    min_copies: Option<u8>,
}

impl CountArguments {
    pub(crate) fn is_given(self) -> bool {
        self.copies.or(self.min_copies).is_some()
    }

    pub(crate) fn update_volume(self, name: &str) -> Result<(), Failure> {
        if !self.is_given() {
            return Err(Failure::new("nothing to change; give --copies or --min-copies"));
        }
        let catalog = engine().catalog();
        engine().set_copies(&catalog, &[replicated_volume(&catalog, name)?], self.counts())
    }

    /// Updates a container's own files and its replicated volumes.
    pub(crate) fn update_container(self, name: &str) -> Result<(), Failure> {
        let catalog = engine().catalog();
        let placements = placements_of(&catalog, &engine().find(name)?.1);
        if placements.iter().all(|it| it.kind == Kind::Volume) {
            return Err(Failure::new(format!(
                "container {name} is not replicated; create it again with --copies, or change its volumes: dvs volume update"
            )));
        }
        engine().set_copies(&catalog, &placements, self.counts())
    }

    fn counts(self) -> NewCopies {
        NewCopies { copies: self.copies, min_copies: self.min_copies }
    }
}
