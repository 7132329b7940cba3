//! Carries a container's record to a host whose state folder and image store have other paths.

use crate::state::Host;
use dvs_api::protocol::{Failure, Text};
use dvs_api::settings::Settings;
use dvs_fs::TreeConfig;
use dvs_image::pull::Pull;
use dvs_runtime::fs::server::Files;
use dvs_store::portable::Portable;
pub use dvs_store::portable::{export, peek, volumes_folder};
use dvs_store::record::Record;
use dvs_store::volumes;
use std::path::PathBuf;

/// The record with this host's paths. Fetches the image from another host if this one lacks it.
pub(crate) fn import(host: &std::sync::Arc<Host>, bytes: &Text) -> Result<Record, Failure> {
    let unreadable = |why: String| {
        Failure::new(format!(
            "the container's record cannot be read ({why}); upgrade node {}",
            host.config().name
        ))
    };
    let Portable::Version1 { volumes: theirs, is_root, record } =
        postcard::from_bytes(&bytes.0).map_err(|error| unreadable(error.to_string()))?;
    host.check_same_privileges(is_root)?;
    let (mut record, state) =
        (Record::decode(&record.0).map_err(unreadable)?, &host.config().state);
    let relocate = |path: &PathBuf| {
        path.strip_prefix(&theirs).ok().map(|name| volumes::folder(state, &name.to_string_lossy()))
    };
    for share in &mut record.options.shares {
        let missing = || {
            Failure::new(format!(
                "node {} lacks {}, which the container shares; create it there",
                host.config().name,
                share.host.display()
            ))
        };
        share.host = relocate(&share.host)
            .or_else(|| share.host.exists().then(|| share.host.clone()))
            .ok_or_else(missing)?;
    }
    Settings::update(&mut record.options, |it| {
        it.replicated_volumes = it
            .replicated_volumes
            .iter()
            .filter_map(|(path, id)| Some((relocate(path)?, *id)))
            .collect();
    })?;
    if let Some(image) = Settings::of(&record.options)?.image {
        let (store, id) = (dvs_image::store::Store::new(state), image.id.to_string());
        if store.find(&id)?.is_none() {
            let pull = Pull {
                transaction: &store.begin()?,
                platform: Default::default(),
                progress: &dvs_image::Progress::new(true),
            };
            let unavailable = || {
                Failure::new(format!("no linked node has image {}; see: dvs node ls", image.name))
            };
            dvs_image::peer::pull(&pull, &host.config().folder, &id)?.ok_or_else(unavailable)?;
        }
        let stored = store.get(&id)?;
        record.options.image = store.folders(&stored);
        let is_id = image.id.hex().starts_with(image.name.trim_start_matches("sha256:"));
        if let Some(name) = dvs_image::Name::parse(&image.name).ok().filter(|_| !is_id)
            && let Err(failure) = store.inherit_name(&stored, &name, false)
        {
            log::warn!("{failure}");
        }
    }
    crate::deploy::fetch_keys(host, &Settings::of(&record.options)?.secrets)?;
    Ok(record)
}

/// The configuration of a container's persistent tree. Which ids it shows does not matter outside a run.
pub(super) fn tree(record: &Record, files: PathBuf) -> TreeConfig {
    Files { options: &record.options, single: (0, 0), hostname: &record.name }.config(files, true)
}

/// Lets the file server open a writable layer that came from another host.
pub(crate) fn adopt_files(record: &Record, files: PathBuf) -> Result<(), Failure> {
    dvs_fs::tree::host::snapshot::adopt(&tree(record, files))
        .map_err(|error| Failure::new(format!("the container's files: {error}")))
}
