//! `dvs volume`: named volumes of this user on this host.

use crate::arguments::{ListArguments, VolumeCommand};
use crate::containers;
use crate::failure::Failure;
use crate::output::{self, Table};
use dvs_api::manage::ContainerDetails;
use dvs_store::folders::Folders;
use dvs_store::volumes;
use std::path::Path;

/// See the module.
///
/// # Errors
/// When a volume is not there, is in use, or cannot be made or removed.
pub(crate) fn volume(command: &VolumeCommand) -> Result<u8, Failure> {
    let state = Folders::of_process().state;
    match command {
        VolumeCommand::Ls(arguments) => list(&state, arguments).map(|()| 0),
        VolumeCommand::Create { names, list } => {
            output::each(names, list.json, "created", |name| volumes::make(&state, name))
        }
        VolumeCommand::Rm { names, list } => {
            output::each(names, list.json, "removed", |name| remove(&state, name))
        }
    }
}

/// Removes a volume, unless a container shares it.
///
/// # Errors
/// When one does or may, since its daemon does not answer; or when there is no such volume.
pub(crate) fn remove(state: &Path, name: &str) -> Result<(), Failure> {
    let users = users(&containers::of_every_daemon()?, &volumes::folder(state, name));
    if !users.is_empty() {
        return Err(Failure::new(format!(
            "volume {name} is shared with {}; remove that first: dvs rm -f {}",
            users.join(", "),
            users.join(" ")
        )));
    }
    Ok(volumes::remove(state, name)?)
}

/// The containers that share a volume's folder, ended ones too.
fn users(containers: &[ContainerDetails], folder: &Path) -> Vec<String> {
    let mut users: Vec<String> = Vec::new();
    for container in containers {
        if container.options.shares.iter().any(|share| share.host == folder) {
            users.push(container.info.name.clone());
        }
    }
    users
}

fn list(state: &Path, arguments: &ListArguments) -> Result<(), Failure> {
    let (all, containers) = (volumes::all(state)?, containers::of_all(true));
    let rows = all.into_iter().map(|name| {
        let folder = volumes::folder(state, &name);
        (name, users(&containers, &folder), folder.display().to_string())
    });
    if arguments.json {
        let row = |(name, users, folder)| serde_json::json!({ "volume": name, "containers": users, "folder": folder });
        return output::print_json(&rows.map(row).collect::<Vec<_>>().into());
    }
    let mut table = Table::new(&["VOLUME", "CONTAINERS", "FOLDER"]);
    for (name, users, folder) in rows {
        table.row(vec![name, users.join(" "), folder]);
    }
    table.print()
}
