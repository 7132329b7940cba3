//! The commands that the daemon starts inside a container. `dvs_runtime::guest` builds their arguments.

use super::instances;
use crate::failure::{Failure, print_error};
use dvs_uml::{Disk, Machine};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Runner {
    /// Runs the copies of a command.
    Instances {
        count: u16,
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Boots a uml guest and runs a command in it.
    Uml {
        #[arg(long)]
        kernel: PathBuf,
        #[arg(long)]
        memory: u64,
        #[arg(long)]
        memory_folder: PathBuf,
        #[arg(long, value_parser = disk)]
        disk: Vec<Disk>,
        #[arg(long)]
        sync_disks: bool,
        #[arg(long)]
        network: bool,
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Pid 1 of a uml guest.
    UmlInit,
    /// Becomes a native guest.
    Native {
        folders: Vec<PathBuf>,
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// The gateway of a native guest.
    Gateway { name: String, folders: Vec<PathBuf> },
}

/// Parses `FOLDER:BYTES`.
fn disk(word: &str) -> Result<Disk, &'static str> {
    let parsed = word
        .rsplit_once(':')
        .and_then(|(folder, bytes)| Some((folder.into(), bytes.parse().ok()?)));
    parsed.map(|(folder, bytes)| Disk { folder, bytes }).ok_or("write FOLDER:BYTES")
}

pub(crate) fn run(runner: Runner) -> Result<u8, Failure> {
    let own = std::env::args_os().next().unwrap_or_default();
    let failed = |error: std::io::Error| Failure::new(error.to_string());
    match runner {
        Runner::Instances { count, command } => instances::run(count, &command),
        Runner::Uml { kernel, memory, memory_folder, disk, sync_disks, network, command } => {
            let init = vec![own, "internal".into(), "uml-init".into()];
            let machine = Machine {
                kernel,
                init,
                memory,
                memory_folder,
                disks: disk,
                sync_disks,
                has_network: network,
            };
            let outcome = dvs_uml::run(&machine, command);
            outcome.message.iter().for_each(|message| print_error(&without_errno(message)));
            Ok(outcome.exit)
        }
        Runner::UmlInit => dvs_uml::init().map(|()| 0).map_err(failed),
        Runner::Native { folders, command } => {
            let mut gateway = Command::new(own);
            gateway.args(["internal", "gateway"]);
            let Err(error) = dvs_native::runner::run(gateway, &folders, &command);
            Err(Failure { exit: error.exit, message: without_errno(&error.message) })
        }
        Runner::Gateway { name, folders } => {
            dvs_native::runner::serve(&name, &folders).map(|()| 0).map_err(failed)
        }
    }
}

/// Removes the ` (os error N)` that `std` appends to a reason.
fn without_errno(message: &str) -> String {
    let parts = message
        .split_once(" (os error ")
        .and_then(|(head, rest)| Some([head, rest.split_once(')')?.1]));
    parts.map_or_else(|| message.to_owned(), |parts| parts.concat())
}
