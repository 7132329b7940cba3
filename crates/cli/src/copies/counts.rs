//! `--copies` and `--min-copies` of existing containers and volumes.

use super::{ask, catalog, count, home, placements_of};
use crate::containers;
use crate::failure::Failure;
use dvs_api::replication::{Catalog, Kind, NewCopies, Placement, ReplicationRequest, Safeguards};

/// The flags of `dvs update` and `dvs volume update`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct CountArguments {
    /// Keep it on this many hosts, from 2 to 5. Copies are added or removed in the background.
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
        let catalog = catalog();
        let placement = catalog.named(Kind::Volume, name).ok_or_else(|| {
            Failure::new(format!(
                "no replicated volume is called {name}; to replicate a plain one: dvs volume backup {name} -o - | dvs volume restore NEW --copies N -i -"
            ))
        })?;
        self.update(&catalog, &[placement])
    }

    /// Updates a container's own files and its replicated volumes.
    pub(crate) fn update_container(self, name: &str) -> Result<(), Failure> {
        let catalog = catalog();
        let placements = placements_of(&catalog, &containers::find(name)?.1);
        if placements.iter().all(|it| it.kind == Kind::Volume) {
            return Err(Failure::new(format!(
                "container {name} is not replicated; create it again with --copies, or change its volumes: dvs volume update"
            )));
        }
        self.update(&catalog, &placements)
    }

    /// Checks all placements before it changes one.
    fn update(self, catalog: &Catalog, placements: &[&Placement]) -> Result<(), Failure> {
        let CountArguments { copies, min_copies } = self;
        super::check_room(copies)?;
        for placement in placements {
            let minimum = min_copies.map_or_else(|| minimum(catalog, placement), Ok)?;
            check(copies.or(Some(placement.copies)), Some(minimum))
                .map_err(|failure| Failure::new(format!("{placement}: {failure}")))?;
        }
        placements.iter().try_for_each(|it| {
            ask(
                &home(catalog, it)?,
                ReplicationRequest::SetCopies(it.id, NewCopies { copies, min_copies }),
            )
        })
    }
}

fn minimum(catalog: &Catalog, placement: &Placement) -> Result<u8, Failure> {
    let safeguards: Option<Safeguards> =
        ask(&home(catalog, placement)?, ReplicationRequest::Safeguards(placement.id))?;
    Ok(safeguards.map_or(0, |it| it.min_copies))
}

/// Refuses a minimum that could never be reached.
pub(crate) fn check(copies: Option<u8>, min_copies: Option<u8>) -> Result<(), Failure> {
    match (copies.unwrap_or(1), min_copies.unwrap_or(1)) {
        (copies, minimum) if minimum > copies => Err(Failure::new(format!(
            "--min-copies {minimum} is more than --copies {copies}, so no fsync could succeed; change one of them"
        ))),
        _ => Ok(()),
    }
}

/// Raises the `--min-copies` of a replicated volume, if it is lower.
pub(crate) fn raise_minimum(volume: &str, min_copies: Option<u8>) -> Result<(), Failure> {
    let Some(wanted @ 2..) = min_copies else { return Ok(()) };
    let catalog = catalog();
    match catalog.named(Kind::Volume, volume) {
        Some(placement) if minimum(&catalog, placement)? >= wanted => Ok(()),
        _ => CountArguments { copies: None, min_copies }.update_volume(volume),
    }
}
