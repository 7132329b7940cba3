//! The host folders in which a checkpoint's processes hold locks.
//!
//! A lock usually guards the files around it. Others can take it while the container is stopped, so a restore compares
//! those files with the ones that the processes have left.

use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A summary of the regular files in and below a folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedFolder {
    host: OsString,
    /// The locked file's path in the container.
    pub lock: OsString,
    /// The sum of a hash of each file's path, size and modification time.
    digest: u64,
}

impl LockedFolder {
    /// Reads the folder `host`, which holds the container's file `lock`.
    #[must_use]
    pub fn read(host: &Path, lock: &Path) -> LockedFolder {
        LockedFolder { host: host.into(), lock: lock.into(), digest: digest(host) }
    }

    /// Whether a file has been added, removed or written since.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        digest(self.host.as_ref()) != self.digest
    }
}

fn digest(top: &Path) -> u64 {
    let (mut sum, mut waiting) = (0_u64, vec![top.to_path_buf()]);
    while let Some(path) = waiting.pop() {
        let Ok(status) = (if path == top { path.metadata() } else { path.symlink_metadata() })
        else {
            continue;
        };
        if status.is_dir() {
            waiting.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path()));
        } else if status.is_file() {
            let numbers = [status.size().cast_signed(), status.mtime(), status.mtime_nsec()];
            let bytes = [&numbers.map(i64::to_le_bytes).concat(), path.as_os_str().as_bytes()];
            let hash = ring::digest::digest(&ring::digest::SHA256, &bytes.concat());
            let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
            sum = sum.wrapping_add(u64::from_le_bytes(first));
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_of_regular_files_count() {
        let top = tempfile::tempdir().unwrap();
        let (at, read) =
            (|name| top.path().join(name), || LockedFolder::read(top.path(), "/lock".as_ref()));
        let empty = read();
        fs::create_dir(at("below")).unwrap();
        std::os::unix::fs::symlink("/", at("link")).unwrap();
        assert!(!empty.has_changed());
        fs::write(at("below/data"), "one").unwrap();
        let written = read();
        assert!(empty.has_changed() && !written.has_changed());
        fs::rename(at("below/data"), at("data")).unwrap();
        assert!(written.has_changed());
    }
}
