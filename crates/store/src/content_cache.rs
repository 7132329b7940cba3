//! Blocks of files that this host has read from other nodes, in `cache/content-1` of the state folder.
//!
//! An entry is a block under its digest, in a subfolder named by the digest's first byte. Readers verify what they get,
//! so entries are written without syncing or locking, and may be removed at any time.

use crate::module_cache::evict;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Each subfolder is cut to its share of these bytes from time to time. The least recently used entries go first.
pub const MAX_BYTES: u64 = 4 << 30;
const SUBFOLDERS: u64 = 256;
/// One in so many new entries has its subfolder cut.
const EVICTION_INTERVAL: u64 = 16;
/// Nothing is stored on a file system with fewer free bytes.
const RESERVE: u64 = 1 << 30;
/// Most bytes that are read of an entry.
const MAX_ENTRY: u64 = 1 << 20;
/// How old the time of an entry's last use may become.
const USE_RESOLUTION: Duration = Duration::from_secs(3600);

/// The cache of one state folder.
#[derive(Debug, Clone)]
pub struct ContentCache {
    folder: PathBuf,
}

impl ContentCache {
    /// Its folders are created with the first entry.
    #[must_use]
    pub fn new(state: &Path) -> ContentCache {
        ContentCache { folder: state.join("cache/content-1") }
    }

    /// The folder with all entries.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    fn path(&self, digest: &[u8; 32]) -> PathBuf {
        let name: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        self.folder.join(&name[..2]).join(&name[2..])
    }

    /// Whether a digest has an entry.
    #[must_use]
    pub fn contains(&self, digest: &[u8; 32]) -> bool {
        self.path(digest).exists()
    }

    /// The unverified entry of a digest.
    #[must_use]
    pub fn get(&self, digest: &[u8; 32]) -> Option<Vec<u8>> {
        let file = File::open(self.path(digest)).ok()?;
        let metadata = file.metadata().ok()?;
        let mut block = Vec::with_capacity(metadata.len().min(MAX_ENTRY) as usize);
        (&file).take(MAX_ENTRY).read_to_end(&mut block).ok()?;
        if metadata.modified().ok()?.elapsed().is_ok_and(|age| age > USE_RESOLUTION) {
            // The entry is then evicted a little early.
            let _ = file.set_modified(SystemTime::now());
        }
        Some(block)
    }

    /// Stores or replaces an entry.
    ///
    /// # Errors
    /// The disk is nearly full, or the entry cannot be written.
    pub fn put(&self, digest: &[u8; 32], block: &[u8]) -> io::Result<()> {
        let path = self.path(digest);
        let subfolder = path.parent().unwrap_or(&self.folder);
        let opened = File::open(subfolder).or_else(|_| {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(subfolder)?;
            File::open(subfolder)
        })?;
        let usage = dvs_sys::hostfile::file_system(opened.as_fd())
            .map_err(|it| io::Error::from_raw_os_error(it.errno))?;
        if usage.available.saturating_mul(usage.block_size) < RESERVE {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if crate::folders::fresh_number(0).is_multiple_of(EVICTION_INTERVAL) {
            evict(subfolder, MAX_BYTES / SUBFOLDERS)?;
        }
        fs::write(&path, block).inspect_err(|_| drop(fs::remove_file(&path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_subfolder_loses_its_oldest_entries() {
        let state = tempfile::tempdir().unwrap();
        let (cache, old, new) =
            (ContentCache::new(state.path()), [7; 32], std::array::from_fn(|at| 7 + at as u8));
        cache.put(&old, b"old").unwrap();
        assert_eq!((cache.get(&old), cache.get(&new)), (Some(b"old".to_vec()), None));
        let file = File::options().write(true).open(cache.path(&old)).unwrap();
        file.set_len(MAX_BYTES / SUBFOLDERS)
            .and_then(|()| file.set_modified(SystemTime::UNIX_EPOCH))
            .unwrap();
        (0..100 * EVICTION_INTERVAL).for_each(|_| cache.put(&new, b"new").unwrap());
        assert_eq!((cache.get(&old), cache.get(&new)), (None, Some(b"new".to_vec())));
    }
}
