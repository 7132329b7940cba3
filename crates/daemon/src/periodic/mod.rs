//! `--checkpoint-every`: a replicated container's home sends incremental checkpoints to its backups, and the next home
//! resumes from the last one. `docs/design/replication.md` explains the protocol.

mod chain;
pub(crate) mod receiving;
mod resuming;
mod schedule;
pub(crate) mod sending;
#[cfg(test)]
mod simulation;

use dvs_api::settings::Settings;
use dvs_store::periodic::Stamp;
use serde::{Deserialize, Serialize};

/// What the home sends after its request. Only append variants.
#[derive(Serialize, Deserialize)]
enum Step {
    /// The pages that follow go to this offset of the checkpoint's log.
    Begin(Stamp, u64),
    /// So many bytes of the log follow.
    Pages(usize),
    /// So many bytes of the checkpoint's file with this name follow.
    File(String, usize),
    /// Reply: `()`, or the failure.
    Commit,
}

/// A backup's answer to the request.
#[derive(Serialize, Deserialize)]
struct BackupState {
    /// The bytes that it has of the log in the request.
    log_length: u64,
    /// The number of its checkpoint, if that is of the epoch in the request.
    current: Option<u64>,
    /// Why it could not resume from that.
    obstacle: Option<String>,
}

/// The ids of a container's replicated folders.
fn folders(id: u64, settings: &Settings) -> Vec<u64> {
    let volumes =
        std::collections::BTreeSet::from_iter(settings.replicated_volumes.values().copied());
    [id].into_iter().chain(volumes).collect()
}
