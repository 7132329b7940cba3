//! `dvs volume backup` and `dvs volume restore`. `docs/design/backups.md` explains how they work.

pub(crate) mod backup;
mod destination;
mod meter;
pub(crate) mod restore;
pub(crate) mod workspace;

use std::path::Path;

/// Whether an argument means a standard stream.
fn is_standard(path: &Path) -> bool {
    path == Path::new("-")
}
