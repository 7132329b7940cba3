//! The paths under which the first release exported the node's items. New code uses the crates that define them:
//! `dvs-api`, `dvs-store`, `dvs-cluster`, `dvs-runtime` and `dvs-daemon`.

#![forbid(unsafe_code)]

pub use dvs_api::{client, manage as managing, names, protocol, settings, wire};
pub use dvs_cluster::membership;
pub use dvs_daemon::{
    lifecycle as daemon, logging as journal, shim, spawn as cluster, tunnel as uplink,
};
pub use dvs_runtime::fs::movable::{FilesMoveError, FilesWelcome, MovableFiles, MovingFiles};
pub use dvs_runtime::preflight::preflight;
pub use dvs_runtime::sandbox::missing_network;
pub use dvs_runtime::transport::connect_files;
pub use dvs_runtime::{is_hidden_on_host, is_private_place};
pub use dvs_store::folders;
pub use dvs_store::record::{Kept, kept};

/// Named networks.
pub mod networks {
    use dvs_api::Failure;
    pub use dvs_store::networks::*;
    use std::path::Path;

    /// [`dvs_store::networks::remove`] without the kind of its error.
    pub fn remove(state: &Path, name: &str) -> Result<(), Failure> {
        Ok(dvs_store::networks::remove(state, name)?)
    }
}

/// Snapshots of containers.
pub mod snapshots {
    use dvs_api::Failure;
    pub use dvs_store::snapshots::*;
    use std::path::Path;

    /// [`dvs_store::snapshots::describe`] without the kind of its error.
    pub fn describe(state: &Path, name: &str) -> Result<Snapshot, Failure> {
        Ok(dvs_store::snapshots::describe(state, name)?)
    }

    /// [`dvs_store::snapshots::remove`] without the kind of its error.
    pub fn remove(state: &Path, name: &str) -> Result<(), Failure> {
        Ok(dvs_store::snapshots::remove(state, name)?)
    }
}

/// Named volumes.
pub mod volumes {
    use dvs_api::Failure;
    pub use dvs_store::volumes::*;
    use std::path::Path;

    /// [`dvs_store::volumes::remove`] without the kind of its error.
    pub fn remove(state: &Path, name: &str) -> Result<(), Failure> {
        Ok(dvs_store::volumes::remove(state, name)?)
    }
}
