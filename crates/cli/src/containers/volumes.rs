//! `dvs volume`: named volumes of this user on this host, and the replicated ones of its cluster.

use crate::arguments::ListArguments;
use crate::arguments::volumes::VolumeCommand;
use crate::containers;
use crate::copies::{self, status::Overview};
use crate::failure::Failure;
use crate::output::{self, Table};
use crate::users::{self, Census, Subject, Unreachable};
use crate::volume_archives::{backup, restore};
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::Kind;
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
        VolumeCommand::Create { copies, min_copies, names, list } => {
            copies::counts::check(*copies, *min_copies)?;
            output::each(names, list.json, "created", |name| {
                create(&state, name, *copies)?;
                copies::counts::raise_minimum(name, *min_copies)
            })
        }
        VolumeCommand::Update { copies, names, list } => {
            output::each(names, list.json, "updated", |name| copies.update_volume(name))
        }
        VolumeCommand::Backup(arguments) => backup::command(&state, arguments),
        VolumeCommand::Restore(arguments) => restore::command(&state, arguments),
        VolumeCommand::Rm { names, list, unreachable } => {
            output::each(names, list.json, "removed", |name| remove(&state, name, *unreachable))
        }
    }
}

/// Creates a volume, unless it exists.
pub(crate) fn create(state: &Path, name: &str, copies: Option<u8>) -> Result<(), Failure> {
    match copies {
        Some(copies @ 2..) => copies::volumes::create(name, copies).map(drop),
        _ if copies::volumes::find(name).is_some() => Ok(()),
        _ => volumes::make(state, name),
    }
}

/// Whether a volume exists on this host, or as a replicated one.
pub(crate) fn exists(state: &Path, name: &str) -> bool {
    volumes::folder(state, name).exists() || copies::volumes::find(name).is_some()
}

/// Removes a volume, unless something uses it.
///
/// # Errors
/// When something does or may, since a part of the cluster does not answer; or when there is no such volume.
pub(crate) fn remove(state: &Path, name: &str, unreachable: Unreachable) -> Result<(), Failure> {
    dvs_api::names::check("volume", name)?;
    let is_local = volumes::folder(state, name).exists();
    let replicated = copies::volumes::find(name).filter(|_| !is_local);
    if is_local || replicated.is_some() {
        let subject = replicated.map_or(Subject::LocalVolume(name), Subject::ReplicatedVolume);
        let users = Census::take(is_local, unreachable).users(subject).map_err(|why| {
            Failure::new(format!(
                "volume {name} may be in use: {why}; to remove it anyway: dvs volume rm --ignore-unreachable {name}"
            ))
        })?;
        if !users.is_empty() {
            return Err(Failure::new(format!(
                "volume {name} is shared with {}",
                users::describe(&users)
            )));
        }
    }
    match replicated {
        Some(id) => copies::volumes::remove(id).and_then(|()| volumes::forget_owner(state, name)),
        None => Ok(volumes::remove(state, name)?),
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
    let (all, containers) = (volumes::all(state)?, containers::of_all(true));
    let rows = all.into_iter().map(|name| {
        let folder = volumes::folder(state, &name);
        (name, users(&containers, &folder), folder.display().to_string(), None)
    });
    let overview = Overview::collect(|catalog| {
        catalog.existing().filter(|it| it.kind == Kind::Volume).collect()
    });
    let mounts = std::cell::LazyCell::new(copies::volumes::mounts);
    let replicated = overview.catalog.existing().filter(|it| it.kind == Kind::Volume);
    let mut rows = Vec::from_iter(rows.chain(
        replicated.map(|it| (it.name.clone(), mounted_by(&mounts, it.id), String::new(), Some(it))),
    ));
    rows.sort_by(|left, right| left.0.cmp(&right.0));
    if arguments.json {
        let row = |(name, users, folder, placement): (_, _, _, Option<_>)| {
            let mut row =
                serde_json::json!({ "volume": name, "containers": users, "folder": folder });
            placement.into_iter().for_each(|it| row["copies"] = overview.json(it));
            row
        };
        return output::print_json(&rows.into_iter().map(row).collect());
    }
    let mut table = Table::new(&["VOLUME", "CONTAINERS", "FOLDER"]);
    for (name, users, folder, placement) in rows {
        table.row(vec![
            name,
            users.join(" "),
            placement.map_or(folder, |it| format!("({})", overview.summary(it))),
        ]);
    }
    table.print()
}
