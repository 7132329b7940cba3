//! `dvs volume`: named volumes of this user on this host, and the replicated ones of its cluster.

use crate::arguments::ListArguments;
use crate::arguments::volumes::VolumeCommand;
use crate::caller::engine;
use crate::copies::status;
use crate::failure::Failure;
use crate::output::{self, Table};
use crate::volume_archives::{backup, restore};
use dvs_api::deploy::VolumeInfo;
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::Kind;
use dvs_engine::copies::status::Overview;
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
        VolumeCommand::Create { copies, min_copies, label, names, list } => {
            dvs_engine::copies::check_minimum(*copies, *min_copies)?;
            output::each(names, list.json, "created", |name| {
                let volume = VolumeInfo {
                    name: name.into(),
                    labels: label.iter().cloned().collect(),
                    owner: None,
                };
                engine().create_labelled_volume(&volume, *copies)?;
                engine().raise_min_copies(name, *min_copies)
            })
        }
        VolumeCommand::Update { copies, names, list } => {
            output::each(names, list.json, "updated", |name| copies.update_volume(name))
        }
        VolumeCommand::Backup(arguments) => backup::command(&state, arguments),
        VolumeCommand::Restore(arguments) => restore::command(&state, arguments),
        VolumeCommand::Rm { names, list, unreachable } => {
            output::each(names, list.json, "removed", |name| {
                Ok(engine().remove_volume(name, (*unreachable).into())?)
            })
        }
    }
}

fn mounted_by(mounts: &[(u64, String)], volume: u64) -> Vec<String> {
    mounts.iter().filter(|(id, _)| *id == volume).map(|(_, container)| container.clone()).collect()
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
    let (all, containers) = (volumes::all(state)?, engine().local_containers(true));
    let rows = all.into_iter().map(|name| {
        let folder = volumes::folder(state, &name);
        (name, users(&containers, &folder), folder.display().to_string(), None)
    });
    let overview = Overview::collect(engine(), |catalog| {
        catalog.existing().filter(|it| it.kind == Kind::Volume).collect()
    });
    let mounts = std::cell::LazyCell::new(|| engine().replicated_mounts());
    let replicated = overview.catalog.existing().filter(|it| it.kind == Kind::Volume);
    let mut rows = Vec::from_iter(rows.chain(
        replicated.map(|it| (it.name.clone(), mounted_by(&mounts, it.id), String::new(), Some(it))),
    ));
    rows.sort_by(|left, right| left.0.cmp(&right.0));
    if arguments.json {
        let described = engine().replicated_volume_descriptions(&overview.catalog)?;
        let row = |(name, users, folder, placement): (String, _, _, Option<_>)| {
            let replicated = described.iter().find(|it| it.name == name && placement.is_some());
            let labels =
                replicated.cloned().unwrap_or_else(|| volumes::describe(state, &name)).labels;
            let mut row = serde_json::json!({ "volume": name, "containers": users, "folder": folder, "labels": labels });
            placement.into_iter().for_each(|it| row["copies"] = status::json(&overview, it));
            row
        };
        return output::print_json(&rows.into_iter().map(row).collect());
    }
    let mut table = Table::new(&["VOLUME", "CONTAINERS", "FOLDER"]);
    for (name, users, folder, placement) in rows {
        table.row(vec![
            name,
            users.join(" "),
            placement.map_or(folder, |it| format!("({})", status::summary(&overview, it))),
        ]);
    }
    table.print()
}
