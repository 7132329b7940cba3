//! Copies that differ in synced data, without a majority. They wait until a user promotes one.

use crate::connection::Connection;
use dvs_api::Failure;
use dvs_api::replication::{Placement, ReplicationRequest, Update};
use dvs_store::durable;
use dvs_store::replicas::{LocalCopy, Trust};
use std::collections::BTreeSet;
use std::path::Path;

/// In the home's copy: some of the paths, one on each line.
const PATHS: &str = "conflicts-1";
const MAX_PATHS: usize = 5;

/// Takes all copies out of sync, and stores where they differ.
pub(crate) fn declare(
    connection: &mut Connection,
    placement: &Placement,
    copy: &LocalCopy,
    paths: &BTreeSet<Vec<u8>>,
) -> Result<(), Failure> {
    let shown = Vec::from_iter(
        paths.iter().map(|it| format!("/{}", String::from_utf8_lossy(it).escape_debug())),
    );
    log::warn!("the copies of {placement} are in conflict at {}", shown.join(", "));
    let text = shown[..shown.len().min(MAX_PATHS)].join("\n");
    if let Err(error) = durable::replace(&copy.folder, PATHS, text.as_bytes()) {
        log::warn!("{}: {error}", copy.folder.display());
    }
    let update = ReplicationRequest::Update(placement.id, Update::Conflict(placement.epoch));
    connection.ask::<Placement>(update).map(drop)
}

/// The paths of the last conflict that the copy in this folder has found.
#[must_use]
pub fn paths(folder: &Path) -> Vec<String> {
    std::fs::read_to_string(folder.join(PATHS))
        .unwrap_or_default()
        .lines()
        .map(Into::into)
        .collect()
}

/// Makes a copy the one that counts: the others are compared with it whole, and lose every tie.
///
/// # Errors
/// The disk refuses.
pub fn choose(copy: &LocalCopy) -> std::io::Result<()> {
    copy.set_position(None).and_then(|()| copy.forget_history())?;
    copy.set_trust(Trust::Verified).and_then(|()| durable::remove(&copy.folder, PATHS))
}
