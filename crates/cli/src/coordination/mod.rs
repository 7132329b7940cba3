//! The commands on the cluster's replicated state: `dvs cluster`, `dvs kv` and `dvs lock`.

pub(crate) mod cluster;
pub(crate) mod kv;
pub(crate) mod lock;

use crate::cluster::nodes;
use crate::failure::Failure;
use dvs_store::folders::Folders;
use std::path::PathBuf;

/// The folder of this host's first permanent node.
pub(crate) fn daemon_folder() -> Result<PathBuf, Failure> {
    let folders = Folders::of_process();
    match nodes::staying(&folders)?.nodes.first() {
        Some((_, info)) => Ok(folders.nodes().join(&info.name)),
        None => Err(Failure::new("no node runs; start one: dvs node start")),
    }
}
