//! The catalog of replicated containers and volumes, and their numbers of copies.

pub mod status;

use crate::Engine;
use crate::containers::of_node;
use crate::daemons::Daemon;
use dvs_api::manage::ContainerDetails;
use dvs_api::manage::ContainerState;
use dvs_api::protocol::Text;
use dvs_api::replication::{Catalog, Kind, NewCopies, Placement, ReplicationRequest, Safeguards};
use dvs_api::settings::Settings;
use dvs_api::volume::VolumeRequest;
use dvs_api::{Error, ErrorKind, Failure};
use dvs_cluster::membership::store::Store;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

impl Engine {
    /// The catalog. It is empty outside a cluster, and the last known one while the daemon or the majority is missing.
    pub fn catalog(&self) -> Catalog {
        let store = Store::below(&self.folders.state);
        if !matches!(store.identity(), Ok(Some(_))) {
            return Catalog::default();
        }
        self.member()
            .and_then(|client| client.replication(ReplicationRequest::Catalog))
            .unwrap_or_else(|_| store.catalog())
    }

    /// The home of the replicated container with this name, if there is one.
    pub fn replicated_home(&self, name: &str) -> Result<Option<String>, Failure> {
        let catalog = self.catalog();
        catalog.named(Kind::Container, name).map(|placement| home(&catalog, placement)).transpose()
    }

    /// Removes a container that has no available copy. Returns false for any other name.
    pub fn remove_unavailable(&self, name: &str) -> Result<bool, Failure> {
        let catalog = self.catalog();
        let unavailable = catalog
            .named(Kind::Container, name)
            .filter(|it| it.is_orphaned && catalog.available(it) == 0);
        unavailable.map_or(Ok(false), |it| {
            self.member()?.replication(ReplicationRequest::Remove(it.id)).map(|()| true)
        })
    }

    /// The containers of this host, and the replicated ones wherever their home is.
    pub fn visible_containers(&self, all: bool) -> Vec<ContainerDetails> {
        let (mut found, catalog) = (self.local_containers(all), self.catalog());
        let placements =
            catalog.existing().filter(|it| it.kind == Kind::Container && catalog.revision > 0);
        let homes = placements.filter_map(|it| {
            home(&catalog, it).inspect_err(|failure| self.warn(&failure.message)).ok()
        });
        let others = BTreeSet::from_iter(homes)
            .into_iter()
            .map(|it| self.daemon(&it))
            .filter(|it| matches!(it, Daemon::Member(_)));
        let (remote, failures) =
            self.collect(&Vec::from_iter(others), |client| of_node(client, all));
        self.warn_of_all(&failures);
        for (_, container) in remote.into_iter().filter(|(_, it)| is_replicated(it)) {
            found.retain(|stale| stale.info.name != container.info.name || !is_replicated(stale));
            found.push(container);
        }
        found.sort_by(|left, right| left.info.name.cmp(&right.info.name));
        found
    }

    /// The replicated containers that `listed` lacks because their homes do not answer, from the cluster's records.
    /// They count as restarting unless they were stopped, and have `why` as their error.
    pub fn unreachable_containers(
        &self,
        listed: &[ContainerDetails],
        why: &str,
    ) -> Result<Vec<ContainerDetails>, Failure> {
        let mut found = Vec::new();
        for placement in self.catalog().existing().filter(|it| it.kind == Kind::Container) {
            let id = format!("{:016x}", placement.id);
            if listed.iter().any(|it| it.has_id(&id)) {
                continue;
            }
            let record: Option<Text> =
                self.member()?.volume(VolumeRequest::ContainerRecord(placement.id))?;
            let Some(record) = record.as_ref().map(dvs_daemon::portable::peek).transpose()? else {
                continue;
            };
            let state =
                if record.stopped { ContainerState::Exited } else { ContainerState::Restarting };
            found.push(ContainerDetails {
                error: Some(why.into()),
                ..record.details(placement.id, state)
            });
        }
        Ok(found)
    }

    /// Sends a request about replication to a node.
    pub fn replicate<T: DeserializeOwned>(
        &self,
        node: &str,
        request: ReplicationRequest,
    ) -> Result<T, Failure> {
        self.connect(node)?.replication(request)
    }

    /// Refuses a number of copies that the cluster has too few hosts for.
    pub fn check_room(&self, copies: Option<u8>) -> Result<(), Error> {
        let Some(copies) = copies else { return Ok(()) };
        let hosts = self.other_members().len() + 1;
        dvs_api::replication::check_room(copies, hosts, hosts)
            .map_err(|it| ErrorKind::Conflict.wrap(it))
    }

    /// Changes the numbers of copies. Checks all placements before it changes one.
    pub fn set_copies(
        &self,
        catalog: &Catalog,
        placements: &[&Placement],
        counts: NewCopies,
    ) -> Result<(), Failure> {
        self.check_room(counts.copies)?;
        for placement in placements {
            let minimum =
                counts.min_copies.map_or_else(|| self.min_copies(catalog, placement), Ok)?;
            check_minimum(counts.copies.or(Some(placement.copies)), Some(minimum))
                .map_err(|failure| Failure::new(format!("{placement}: {failure}")))?;
        }
        let set = |it: &&Placement| {
            self.replicate(&home(catalog, it)?, ReplicationRequest::SetCopies(it.id, counts))
        };
        placements.iter().try_for_each(set)
    }

    /// Raises the `min_copies` of a replicated volume, if it is lower.
    pub fn raise_min_copies(&self, volume: &str, min_copies: Option<u8>) -> Result<(), Failure> {
        let Some(wanted @ 2..) = min_copies else { return Ok(()) };
        let catalog = self.catalog();
        let placement = replicated_volume(&catalog, volume)?;
        if self.min_copies(&catalog, placement)? >= wanted {
            return Ok(());
        }
        self.set_copies(&catalog, &[placement], NewCopies { copies: None, min_copies })
    }

    fn min_copies(&self, catalog: &Catalog, placement: &Placement) -> Result<u8, Failure> {
        let safeguards: Option<Safeguards> = self
            .replicate(&home(catalog, placement)?, ReplicationRequest::Safeguards(placement.id))?;
        Ok(safeguards.map_or(0, |it| it.min_copies))
    }
}

/// Finds a replicated volume by its name.
pub fn replicated_volume<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a Placement, Failure> {
    catalog.named(Kind::Volume, name).ok_or_else(|| {
        Failure::new(format!(
            "no replicated volume is called {name}; to replicate a plain one: dvs volume backup {name} -o - | dvs volume restore NEW --copies N -i -"
        ))
    })
}

/// Refuses `--checkpoint-every` and `--rollback` where they cannot work.
pub(crate) fn check_checkpoints(spec: &crate::spec::RunSpec) -> Result<(), Failure> {
    let has_one_node = spec.nodes.is_none_or(|it| it.min == 1 && it.max.is_none())
        && (spec.nodes.is_some() || spec.place.is_none() && spec.instances.is_none());
    Err(Failure::new(match spec.checkpoint_every {
        None if spec.rollback => "--rollback needs --checkpoint-every TIME",
        None => return Ok(()),
        Some(time) if time < std::time::Duration::from_secs(1) => {
            "--checkpoint-every takes 1s or more"
        }
        Some(_) if spec.copies < Some(2) => {
            "--checkpoint-every sends checkpoints to backups; add --copies 3"
        }
        Some(_) if spec.publish_everywhere => {
            "--checkpoint-every needs a container of one node, so its ports are on its home only; remove --publish-everywhere"
        }
        Some(_) if !has_one_node => {
            "--checkpoint-every needs a container of one node; give --nodes 1"
        }
        Some(_)
            if spec.program_is_init
                || spec.program.tty
                || spec.vos != dvs_api::guest::Vos::Linux =>
        {
            "--checkpoint-every cannot save a container with --init=false, --tty or --vos; remove one of the two"
        }
        Some(_) => return Ok(()),
    }))
}

/// Refuses a minimum that could never be reached.
pub fn check_minimum(copies: Option<u8>, min_copies: Option<u8>) -> Result<(), Failure> {
    match (copies.unwrap_or(1), min_copies.unwrap_or(1)) {
        (copies, minimum) if minimum > copies => Err(Failure::new(format!(
            "--min-copies {minimum} is more than --copies {copies}, so no fsync could succeed; change one of them"
        ))),
        _ => Ok(()),
    }
}

/// The name of a placement's home. The error says why it has none.
pub fn home(catalog: &Catalog, placement: &Placement) -> Result<String, Failure> {
    match catalog.available(placement) {
        0 => Err(catalog.unavailable(placement)),
        _ if placement.is_orphaned => Err(Failure::new(format!(
            "{placement} has lost its home and is failing over; try again, or see: dvs copies ls"
        ))),
        _ => Ok(catalog.name_of(placement.home)),
    }
}

/// Whether a container has copies of its own files.
pub fn is_replicated(container: &ContainerDetails) -> bool {
    Settings::of(&container.options).is_ok_and(|it| it.copies.is_some())
}

/// The placements of a container's own files and of its volumes.
pub fn placements_of<'a>(catalog: &'a Catalog, container: &ContainerDetails) -> Vec<&'a Placement> {
    let name = container.info.name.rsplit('/').next().unwrap_or_default();
    let volumes = Settings::of(&container.options)
        .unwrap_or_default()
        .replicated_volumes
        .into_values()
        .flat_map(|id| catalog.get(id));
    catalog
        .named(Kind::Container, name)
        .filter(|_| is_replicated(container))
        .into_iter()
        .chain(volumes)
        .collect()
}
