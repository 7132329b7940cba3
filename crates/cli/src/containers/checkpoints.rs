//! `dvs checkpoint`: a container's processes and files, saved under a name.

use crate::arguments::ListArguments;
use crate::containers;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::manage::ManageRequest;
use dvs_engine::syntax::times;
use dvs_store::checkpoints;
use dvs_store::folders::Folders;
use std::path::Path;

/// `dvs checkpoint ...`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CheckpointCommand {
    /// Save a detached container's processes and files, and stop it.
    #[command(
        after_help = "Examples:\n  dvs checkpoint create job friday\n  dvs checkpoint create --leave-running db hourly"
    )]
    Create {
        /// The container.
        #[arg(value_name = "CONTAINER")]
        container: String,
        /// The name of the checkpoint.
        name: String,
        /// Leave the container running afterwards.
        #[arg(long)]
        leave_running: bool,
        #[command(flatten)]
        list: ListArguments,
    },
    /// List the checkpoints of this host.
    #[command(visible_alias = "list", after_help = "Examples:\n  dvs checkpoint ls")]
    Ls(ListArguments),
    /// Remove checkpoints; containers that were started from them keep running.
    #[command(after_help = "Examples:\n  dvs checkpoint rm friday")]
    Rm {
        /// The checkpoints.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
}

/// Runs the command.
///
/// # Errors
/// The container or checkpoint does not exist, the name is in use, or the container cannot be saved.
pub(crate) fn checkpoint(command: CheckpointCommand) -> Result<u8, Failure> {
    let state = Folders::of_process().state;
    match command {
        CheckpointCommand::Create { container, name, leave_running, list } => {
            output::each(&[name], list.json, "created", |name| {
                let request = ManageRequest::Checkpoint {
                    container: container.clone(),
                    name: name.to_owned(),
                    leave_running,
                };
                containers::patiently(&container, request).map(drop)
            })
        }
        CheckpointCommand::Ls(arguments) => list(&state, arguments.json).map(|()| 0),
        CheckpointCommand::Rm { names, list } => {
            output::each(&names, list.json, "removed", |name| {
                Ok(checkpoints::remove(&state, name)?)
            })
        }
    }
}

fn list(state: &Path, json: bool) -> Result<(), Failure> {
    let complete = checkpoints::all(state)?.into_iter().filter_map(|name| {
        let found = checkpoints::describe(state, &name);
        Some((name, found.inspect_err(|error| print_warning(&error.failure.message)).ok()?))
    });
    if json {
        let rows = complete.map(|(name, it)| {
            serde_json::json!({
                "checkpoint": name,
                "container": it.container,
                "created": times::shown_seconds(it.created),
                "processes": it.processes,
                "bytes": it.bytes,
            })
        });
        return output::print_json(&rows.collect());
    }
    let mut table = Table::new(&["CHECKPOINT", "CONTAINER", "CREATED", "PROCESSES", "SIZE"]);
    for (name, it) in complete {
        table.row(vec![
            name,
            it.container,
            times::shown_seconds(it.created),
            it.processes.to_string(),
            output::bytes(it.bytes),
        ]);
    }
    table.print()
}
