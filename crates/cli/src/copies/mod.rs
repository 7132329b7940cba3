//! `dvs copies`.

pub(crate) mod counts;
pub(crate) mod status;

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::{containers, output};
use dvs_api::replication::{Catalog, Comparison, Kind, Placement, ReplicationRequest};
use dvs_engine::copies::{home, placements_of};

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
        #[arg(value_name = "CONTAINER|volume:NAME")]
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
    let catalog = engine().catalog();
    match named(&catalog, name)? {
        Placement { kind: Kind::Container, is_orphaned: false, home, .. }
            if !force || catalog.name_of(*home) != *to =>
        {
            containers::migrate::move_home(name, to, false).map(drop)
        }
        placement => engine().replicate(to, ReplicationRequest::Promote(placement.id, force)),
    }?;
    output::each(std::slice::from_ref(name), list.json, "promoted", |_| Ok(()))
}

fn named<'a>(catalog: &'a Catalog, argument: &str) -> Result<&'a Placement, Failure> {
    let (kind, name) = argument
        .strip_prefix(VOLUME_PREFIX)
        .map_or((Kind::Container, argument), |name| (Kind::Volume, name));
    catalog.named(kind, name).ok_or_else(|| {
        let hint = match catalog.named(Kind::Volume, name) {
            Some(volume) => format!("for the volume, write {}", volume.argument()),
            None => "see: dvs copies ls".into(),
        };
        Failure::new(format!("no replicated {} is called {name}; {hint}", kind.word()))
    })
}

/// Compares and repairs the copies of a volume, or of a container and its volumes. `None` if nothing is replicated.
pub(crate) fn check(argument: &str) -> Result<Option<Comparison>, Failure> {
    let (catalog, mut total) = (engine().catalog(), None);
    let placements = if argument.starts_with(VOLUME_PREFIX) {
        vec![named(&catalog, argument)?]
    } else {
        placements_of(&catalog, &engine().find(argument)?.1)
    };
    for placement in placements {
        let Comparison { copies, repaired, damaged } = engine()
            .replicate(&home(&catalog, placement)?, ReplicationRequest::Check(placement.id))?;
        let total = total.get_or_insert(Comparison { copies, ..Comparison::default() });
        total.copies = total.copies.min(copies);
        total.repaired.extend(repaired);
        total.damaged.extend(damaged);
    }
    Ok(total)
}
