//! `dvs snapshot`: what containers have written, kept under a name for others to start from.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_engine::syntax::times;
use dvs_store::folders::Folders;
use dvs_store::snapshots;
use std::path::Path;

/// `dvs snapshot ...`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a detached container's files, without shared folders. The container is paused meanwhile.
    #[command(after_help = "Examples:\n  dvs snapshot create db before-upgrade")]
    Create {
        /// The container.
        #[arg(value_name = "CONTAINER")]
        container: String,
        /// The name of the snapshot.
        name: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// List the snapshots of this host.
    #[command(visible_alias = "list", after_help = "Examples:\n  dvs snapshot ls")]
    Ls(ListArguments),
    /// Remove snapshots; containers that were started from them keep running.
    #[command(after_help = "Examples:\n  dvs snapshot rm before-upgrade")]
    Rm {
        /// The snapshots.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
}

/// See the module.
///
/// # Errors
/// When a container or snapshot is not there, a name is taken, or the disk is full.
pub(crate) fn snapshot(command: SnapshotCommand) -> Result<u8, Failure> {
    let state = Folders::of_process().state;
    match command {
        SnapshotCommand::Create { container, name, list } => {
            output::each(&[name], list.json, "created", |name| {
                engine().create_snapshot(&container, name)
            })
        }
        SnapshotCommand::Ls(arguments) => list(&state, arguments.json).map(|()| 0),
        SnapshotCommand::Rm { names, list } => {
            output::each(&names, list.json, "removed", |name| Ok(snapshots::remove(&state, name)?))
        }
    }
}

fn list(state: &Path, json: bool) -> Result<(), Failure> {
    let complete = snapshots::all(state)?.into_iter().filter_map(|name| {
        let found = snapshots::describe(state, &name);
        Some((name, found.inspect_err(|error| print_warning(&error.failure.message)).ok()?))
    });
    if json {
        let rows = complete.map(|(name, it)| {
            serde_json::json!({
                "snapshot": name,
                "container": it.container,
                "created": times::shown_seconds(it.created),
                "bytes": it.bytes,
            })
        });
        return output::print_json(&rows.collect());
    }
    let mut table = Table::new(&["SNAPSHOT", "CONTAINER", "CREATED", "SIZE"]);
    for (name, it) in complete {
        table.row(vec![
            name,
            it.container,
            times::shown_seconds(it.created),
            it.bytes.map_or_else(|| "-".into(), output::bytes),
        ]);
    }
    table.print()
}
