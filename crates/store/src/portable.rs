//! A container's record in the form that passes between hosts, whose state folders have other paths.

use crate::record::Record;
use crate::{networks, volumes};
use dvs_api::protocol::{Failure, ShareMode, Text};
use dvs_api::settings::Settings;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The consensus log stores this, so only append variants.
#[derive(Serialize, Deserialize)]
pub enum Portable {
    /// The only version.
    Version1 {
        /// The sender's folder of volumes.
        volumes: PathBuf,
        /// The sender runs as root.
        is_root: bool,
        /// An encoded [`Record`].
        record: Text,
    },
}

/// A named volume that each host has separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVolume {
    /// Its name.
    pub name: String,
    /// The container may change it.
    pub is_writable: bool,
}

/// Encodes a record of the host with this state folder, for [`dvs_api::service::Template`] and for other hosts.
pub fn export(state: &Path, record: &Record) -> Result<Text, Failure> {
    // Another host may have a local network of the same name.
    let (mut record, scopes) = (record.clone(), networks::scopes(state, &record.options));
    if !scopes.is_empty() {
        Settings::update(&mut record.options, |it| it.network_scopes = scopes)?;
    }
    let portable = Portable::Version1 {
        volumes: volumes::folder(state, ""),
        is_root: crate::folders::own_uid() == 0,
        record: Text(record.encode()?),
    };
    postcard::to_stdvec(&portable)
        .map(Text)
        .map_err(|error| Failure::new(format!("the record of container {}: {error}", record.name)))
}

/// The record as it was exported, with the paths of that host.
pub fn peek(bytes: &Text) -> Result<Record, Failure> {
    let decoded = postcard::from_bytes(&bytes.0).map_err(|error| error.to_string());
    decoded.and_then(|Portable::Version1 { record, .. }| Record::decode(&record.0)).map_err(|why| {
        Failure::new(format!("the container's record cannot be read ({why}); upgrade dvs"))
    })
}

/// The folder of volumes in the paths that [`peek`] returns.
#[must_use]
pub fn volumes_folder(bytes: &Text) -> Option<PathBuf> {
    postcard::from_bytes(&bytes.0).ok().map(|Portable::Version1 { volumes, .. }| volumes)
}

/// The named volumes in an exported record that are not replicated.
#[must_use]
pub fn local_volumes(bytes: &Text) -> Vec<LocalVolume> {
    let (Ok(Record { options, .. }), Some(folder)) = (peek(bytes), volumes_folder(bytes)) else {
        return Vec::new();
    };
    let replicated = Settings::of(&options).unwrap_or_default().replicated_volumes;
    let anonymous = options.anonymous_volumes();
    let shares = options.shares.iter().filter(|it| !replicated.contains_key(&it.host));
    let volumes = shares.filter(|it| it.host.parent() == Some(&folder)).filter_map(|share| {
        let name = share.host.file_name()?.to_str()?.into();
        Some(LocalVolume { name, is_writable: share.mode == ShareMode::ReadWrite })
    });
    volumes.filter(|it| !anonymous.contains(&it.name)).collect()
}
