//! Moves the home of a detached container, with its files, output and processes.
//!
//! Files and memory are copied while it runs. Its processes are then saved, the rest is copied, and the destination resumes them.
//! If that fails, they resume at the source.

pub(crate) mod arrival;
mod departure;

use crate::state::Host;
use dvs_api::protocol::{Failure, Text};
use dvs_store::folders::{private_folder, remove_tree};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// A folder that moves.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Part {
    /// The writable layer, unless it is replicated.
    Layer,
    /// An anonymous volume that is not replicated.
    Volume(String),
    /// The rest of the log, and the process images.
    Bundle,
    /// The segments of the log that were complete before the freeze.
    Log,
}

/// What the source sends after its request. Only append variants.
#[derive(Serialize, Deserialize)]
enum Step {
    /// The folder's stream follows.
    Folder(Part),
    /// The destination is the home now. Reply: `()`, or the failure after which the source is the home again.
    Commit { from: u16, record: Text, start: bool },
    /// From level 7 on: so many bytes of the log of its memory follow.
    Pages(usize),
}

/// The temporary folder of one move.
struct Workspace(PathBuf);

impl Workspace {
    fn create(host: &Host, id: u64) -> Result<Workspace, Failure> {
        let workspace = Workspace(folder(host).join(format!("{id:016x}")));
        private_folder(&workspace.path(&Part::Bundle)).map(|()| workspace)
    }

    /// Opens the log of the container's memory for appending.
    fn pages(&self) -> std::io::Result<std::fs::File> {
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.0.join(dvs_store::checkpoints::PAGES))
    }

    fn path(&self, part: &Part) -> PathBuf {
        match part {
            Part::Layer => self.0.join("files/root"),
            Part::Volume(name) => self.0.join("volumes").join(name),
            Part::Bundle => self.0.join("bundle"),
            Part::Log => self.0.join("log"),
        }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        remove_tree(&self.0)
            .unwrap_or_else(|error| log::warn!("cannot remove {}: {error}", self.0.display()));
        // This fails while there are other moves.
        let _ = self.0.parent().map(std::fs::remove_dir);
    }
}

/// Appends to a log of pages, and syncs it now and then. A sync of the container's files during the freeze would
/// otherwise wait for the whole log.
fn append_pages(mut log: &std::fs::File, piece: &[u8]) -> std::io::Result<()> {
    const MAX_UNSYNCED: u64 = 8 << 20;
    std::io::Write::write_all(&mut log, piece)?;
    if log.metadata()?.len() % MAX_UNSYNCED < piece.len() as u64 { log.sync_data() } else { Ok(()) }
}

fn folder(host: &Host) -> PathBuf {
    host.config().state.join(format!("moves-{}", host.config().name))
}

/// Removes what the moves of a crashed daemon have left.
pub(crate) fn clean(host: &Host) {
    if host.config().session.is_none()
        && let Err(error) = remove_tree(&folder(host))
    {
        log::warn!("cannot remove {}: {error}", folder(host).display());
    }
}
