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
pub use dvs_store::record::{Kept, kept};
pub use dvs_store::{folders, networks, snapshots, volumes};
