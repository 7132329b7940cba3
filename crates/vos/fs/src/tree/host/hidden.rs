//! Where the tree differs from the host: paths that it hides, and writes that stay in the container.

use super::files::lock;
use super::layout::PRIVATE_PLACES;
use super::nodes::{Record, Side};
use super::places::REGION;
use super::{HostTree, Upper};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Most failed lookups that are remembered.
const MAX_LOOKUPS: usize = 64;

/// Whether this is one of the directories that start empty in the host image, such as `/home`.
#[must_use]
pub fn is_private_place(path: &Path) -> bool {
    PRIVATE_PLACES.iter().any(|(place, _)| path == Path::new(place))
}

/// Whether the host image hides a path without symbolic links, or the content of that directory.
#[must_use]
pub fn is_hidden_on_host(path: &Path) -> bool {
    let is_closed = |path: &Path| {
        path.symlink_metadata().is_ok_and(|it| it.is_dir() && it.mode() & 0o005 != 0o005)
    };
    path.ancestors().any(is_private_place) || path.ancestors().any(is_closed)
}

/// The path of a name, if its directory hides what the host has there.
fn hidden_path(directory: &Record, name: &[u8]) -> Option<PathBuf> {
    let lower =
        directory.lower.as_ref().filter(|lower| lower.empty && directory.region == REGION)?;
    Some([b"/", lower.path.as_bytes(), name].into_iter().map(OsStr::from_bytes).collect())
}

impl HostTree {
    pub(super) fn record_failed_lookup(&self, directory: &Record, name: &[u8]) {
        let Some(path) = hidden_path(directory, name) else { return };
        let mut lookups = lock(&self.hidden_lookups);
        lookups.retain(|other| other.as_os_str() != path.as_os_str());
        lookups.push_back(path);
        if lookups.len() > MAX_LOOKUPS {
            lookups.pop_front();
        }
    }

    /// The name is being created, so the program did not miss it.
    pub(super) fn forget_failed_lookup(&self, directory: &Record, name: &[u8]) {
        if let Some(path) = hidden_path(directory, name) {
            lock(&self.hidden_lookups).retain(|other| other.as_os_str() != path.as_os_str());
        }
    }

    /// Paths that programs looked for in vain although the host has them, the most recent first.
    #[must_use]
    pub fn missed_host_paths(&self) -> Vec<PathBuf> {
        let lookups = lock(&self.hidden_lookups).clone();
        lookups.into_iter().rev().filter(|path| self.hides(path)).collect()
    }

    /// Whether the host has a file or folder that could be shared, where the tree has nothing.
    #[must_use]
    pub fn hides(&self, path: &Path) -> bool {
        let can_be_shared = path.metadata().is_ok_and(|it| {
            (it.is_dir() || it.is_file()) && !self.hidden.contains(&(it.dev(), it.ino()))
        });
        can_be_shared && self.record_at(path).is_none()
    }

    /// The folder (`O_PATH`) with the container's private writes below a directory, if there is one.
    #[must_use]
    pub fn private_writes(&self, directory: &Path) -> Option<Arc<OwnedFd>> {
        let record =
            self.record_at(directory).filter(|it| it.is_directory() && it.upper.is_some())?;
        let is_private = self.regions[record.region].upper == Upper::Private;
        is_private.then(|| self.descriptor_of(record.number, Side::Upper))?.ok()
    }
}
