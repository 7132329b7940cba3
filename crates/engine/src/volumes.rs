//! Creates, attaches and removes replicated volumes.

use super::catalog;
use crate::cluster::{hosts, members};
use crate::containers;
use crate::failure::Failure;
use crate::run::shares::volume_name;
use dvs_api::protocol::{ContainerOptions, ShareMode};
use dvs_api::replication::{Kind, ReplicationRequest};
use dvs_api::settings::Settings;
use dvs_store::folders::Folders;

/// The id of the replicated volume with this name.
pub(crate) fn find(name: &str) -> Option<u64> {
    catalog().named(Kind::Volume, name).map(|it| it.id)
}

/// Creates a volume, unless it exists with this number of copies. Returns its id.
pub(crate) fn create(name: &str, copies: u8) -> Result<u64, Failure> {
    if let Some(existing) = catalog().named(Kind::Volume, name).filter(|it| it.copies == copies) {
        return Ok(existing.id);
    }
    super::check_room(Some(copies))?;
    let client = hosts::member()?;
    client.be_patient()?;
    client.replication(ReplicationRequest::CreateVolume(name.into(), copies))
}

/// Records which of a new container's volumes are replicated. A replicated container's new volumes are.
pub(crate) fn attach(options: &mut ContainerOptions) -> Result<(), Failure> {
    let (state, mut settings) = (Folders::of_process().state, Settings::of(options)?);
    for (share, name) in
        options.shares.iter().filter_map(|share| Some((share, volume_name(share, &state)?)))
    {
        let id = match (find(name), settings.copies) {
            (Some(_), _) if share.host.exists() => {
                return Err(Failure::new(format!(
                    "this host has a volume {name} besides the replicated one; save its files, then: dvs volume rm {name}"
                )));
            }
            (Some(_), _)
                if share.mode == ShareMode::CopyOnWrite
                    || settings.replicated_volumes.contains_key(&share.host) =>
            {
                return Err(Failure::new(format!(
                    "volume {name} is replicated; mount it once, as rw or ro"
                )));
            }
            (Some(id), _) => id,
            (None, Some(copies)) => create(name, copies)?,
            (None, None) => continue,
        };
        super::counts::raise_minimum(name, settings.min_copies)?;
        settings.replicated_volumes.insert(share.host.clone(), id);
    }
    if settings.replicated_volumes.is_empty() {
        return Ok(());
    }
    Settings::update(options, |it| *it = settings)?;
    dvs_runtime::preflight::check_replication(&state, options)
}

/// For lists: the containers of all hosts with a lease, as `NODE/NAME`, each with a replicated volume that it mounts.
pub(crate) fn mounts() -> Vec<(u64, String)> {
    let catalog = catalog();
    let daemons = Vec::from_iter(
        catalog.live.iter().map(|node| members::Daemon::named(&catalog.name_of(*node))),
    );
    let (all, _) = members::collect(&daemons, |client| containers::of_node(client, true));
    let mounts = all.iter().flat_map(|(node, container)| {
        let ids =
            Settings::of(&container.options).unwrap_or_default().replicated_volumes.into_values();
        ids.map(move |id| (id, format!("{node}/{}", container.info.name)))
    });
    mounts.collect()
}

/// Removes a volume that no container mounts.
pub(crate) fn remove(id: u64) -> Result<(), Failure> {
    let client = hosts::member()?;
    client.be_patient()?;
    client.replication(ReplicationRequest::Remove(id))
}
