//! `dvs copies`, and what other commands need to know of replicated containers and volumes.

pub(crate) mod counts;
pub(crate) mod status;
#[path = "../../../engine/src/volumes.rs"]
pub(crate) mod volumes;

use crate::arguments::ListArguments;
use crate::cluster::hosts;
use crate::cluster::members::{self, Daemon};
use crate::failure::{Failure, print_warning};
use crate::{containers, output};
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::{Catalog, Comparison, Kind, MAX_COPIES, Placement, ReplicationRequest};
use dvs_api::settings::Settings;
use dvs_cluster::membership::store::Store;
use dvs_store::folders::Folders;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

/// Marks an argument as the name of a volume.
pub(crate) const VOLUME_PREFIX: &str = "volume:";

/// `dvs copies ...`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CopiesCommand {
    /// List the cluster's replicated containers and volumes, with the state of each copy.
    #[command(visible_aliases = ["list"], after_help = "Examples:\n  dvs copies ls\n  dvs copies ls --json")]
    Ls(ListArguments),
    /// Make a node the home of a replicated container or volume.
    #[command(
        after_help = "Examples:\n  dvs copies promote volume:data --to n2\n  dvs copies promote db --to n3 --force"
    )]
    Promote {
        /// The container or volume.
        #[arg(value_name = "DC|volume:NAME")]
        name: String,
        /// The new home.
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Use the node's copy although it is stale, or waits for a second one. Writes that it lacks are lost.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        list: ListArguments,
    },
}

pub(crate) fn execute(command: &CopiesCommand) -> Result<u8, Failure> {
    let (name, to, force, list) = match command {
        CopiesCommand::Ls(list) => return status::list(list).map(|()| 0),
        CopiesCommand::Promote { name, to, force, list } => (name, to, *force, list),
    };
    let catalog = catalog();
    match named(&catalog, name)? {
        Placement { kind: Kind::Container, is_orphaned: false, home, .. }
            if !force || catalog.name_of(*home) != *to =>
        {
            containers::migrate::move_home(name, to, false).map(drop)
        }
        placement => ask(to, ReplicationRequest::Promote(placement.id, force)),
    }?;
    output::each(std::slice::from_ref(name), list.json, "promoted", |_| Ok(()))
}

/// Parses `--copies`.
pub(crate) fn count(word: &str) -> Result<u8, String> {
    word.parse()
        .ok()
        .filter(|count| (1..=MAX_COPIES).contains(count))
        .ok_or(format!("give a number from 1 to {MAX_COPIES}"))
}

/// Refuses `--copies` on too few hosts, before anything is started or replaced.
pub(crate) fn check_room(copies: Option<u8>) -> Result<(), Failure> {
    let Some(copies) = copies else { return Ok(()) };
    let hosts = members::others().len() + 1;
    dvs_api::replication::check_room(copies, hosts, hosts)
}

/// The catalog. It is empty outside a cluster, and the last known one while the daemon or the majority is missing.
pub(crate) fn catalog() -> Catalog {
    let store = Store::below(&Folders::of_process().state);
    if !matches!(store.identity(), Ok(Some(_))) {
        return Catalog::default();
    }
    hosts::member()
        .and_then(|client| client.replication(ReplicationRequest::Catalog))
        .unwrap_or_else(|_| store.catalog())
}

fn named<'a>(catalog: &'a Catalog, argument: &str) -> Result<&'a Placement, Failure> {
    let (kind, name) = argument
        .strip_prefix(VOLUME_PREFIX)
        .map_or((Kind::Container, argument), |name| (Kind::Volume, name));
    catalog.named(kind, name).ok_or_else(|| {
        let hint = match catalog.named(Kind::Volume, name) {
            Some(volume) => format!("for the volume, write {}", volume.argument()),
            None => "there are: dvs copies ls".into(),
        };
        Failure::new(format!("no replicated {} is called {name}; {hint}", kind.word()))
    })
}

/// Sends a request that may take long to a node.
fn ask<T: DeserializeOwned>(node: &str, request: ReplicationRequest) -> Result<T, Failure> {
    Daemon::named(node).question(|client| client.be_patient())?.0.replication(request)
}

/// The name of a placement's home. The error says why it has none.
pub(crate) fn home(catalog: &Catalog, placement: &Placement) -> Result<String, Failure> {
    match catalog.available(placement) {
        0 => Err(catalog.unavailable(placement)),
        _ if placement.is_orphaned => Err(Failure::new(format!(
            "{placement} has lost its home and is failing over; try again, or see: dvs copies ls"
        ))),
        _ => Ok(catalog.name_of(placement.home)),
    }
}

/// The home of the replicated container with this name, if there is one.
pub(crate) fn home_of(name: &str) -> Result<Option<String>, Failure> {
    let catalog = catalog();
    catalog.named(Kind::Container, name).map(|placement| home(&catalog, placement)).transpose()
}

/// Removes a container that has no available copy. Returns false for any other name.
pub(crate) fn remove_unavailable(name: &str) -> Result<bool, Failure> {
    let catalog = catalog();
    let unavailable = catalog
        .named(Kind::Container, name)
        .filter(|it| it.is_orphaned && catalog.available(it) == 0);
    unavailable.map_or(Ok(false), |it| {
        hosts::member()?.replication(ReplicationRequest::Remove(it.id)).map(|()| true)
    })
}

/// The containers of this host, and the replicated ones wherever their home is.
pub(crate) fn visible_containers(all: bool) -> Vec<ContainerDetails> {
    let (mut found, catalog) = (containers::of_all(all), catalog());
    let placements =
        catalog.existing().filter(|it| it.kind == Kind::Container && catalog.revision > 0);
    let homes = placements.filter_map(|it| {
        home(&catalog, it).inspect_err(|failure| print_warning(&failure.message)).ok()
    });
    let others = BTreeSet::from_iter(homes)
        .into_iter()
        .map(|it| Daemon::named(&it))
        .filter(|it| matches!(it, Daemon::Member(_)));
    let (remote, failures) =
        members::collect(&Vec::from_iter(others), |client| containers::of_node(client, all));
    failures.iter().for_each(|failure| print_warning(&failure.message));
    for (_, container) in remote.into_iter().filter(|(_, it)| is_replicated(it)) {
        found.retain(|stale| stale.info.name != container.info.name || !is_replicated(stale));
        found.push(container);
    }
    found.sort_by(|left, right| left.info.name.cmp(&right.info.name));
    found
}

fn is_replicated(container: &ContainerDetails) -> bool {
    Settings::of(&container.options).is_ok_and(|it| it.copies.is_some())
}

/// The placements of a container's own files and of its volumes.
pub(crate) fn placements_of<'a>(
    catalog: &'a Catalog,
    container: &ContainerDetails,
) -> Vec<&'a Placement> {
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

/// Compares and repairs the copies of a volume, or of a container and its volumes. `None` if nothing is replicated.
pub(crate) fn check(argument: &str) -> Result<Option<Comparison>, Failure> {
    let (catalog, mut total) = (catalog(), None);
    let placements = if argument.starts_with(VOLUME_PREFIX) {
        vec![named(&catalog, argument)?]
    } else {
        placements_of(&catalog, &containers::find(argument)?.1)
    };
    for placement in placements {
        let Comparison { copies, repaired, damaged } =
            ask(&home(&catalog, placement)?, ReplicationRequest::Check(placement.id))?;
        let total = total.get_or_insert(Comparison { copies, ..Comparison::default() });
        total.copies = total.copies.min(copies);
        total.repaired.extend(repaired);
        total.damaged.extend(damaged);
    }
    Ok(total)
}
