//! The cache of compiled WebAssembly modules, in `cache/wasi-1` of the state folder.
//!
//! Entries are machine code, so containers see the folder read-only. A runner sends its entry through a socket, which it
//! closes before any guest code runs. The message is the module's hash (32 bytes), the entry's length (8 bytes, little
//! endian; 0 for a cache hit) and the entry. The runner then waits until this side closes the socket.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Most bytes of the cache, and so of one entry. The least recently used entries are removed first.
pub const MAX_BYTES: u64 = 2 << 30;

/// Its place in the state folder.
pub const FOLDER: &str = "cache/wasi-1";

/// Creates the cache folder if necessary, and returns its real path.
///
/// # Errors
/// The folder cannot be created.
pub fn folder(state: &Path) -> io::Result<PathBuf> {
    let folder = state.join(FOLDER);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
    // Every user of a container may read it.
    fs::set_permissions(&folder, Permissions::from_mode(0o755))?;
    folder.canonicalize()
}

/// Reads one message from a runner, and stores its entry whole or not at all.
///
/// # Errors
/// The message is cut short or too long, or the entry cannot be written.
pub fn receive(folder: &Path, runner: &mut impl Read) -> io::Result<()> {
    let (mut hash, mut length) = ([0; 32], [0; 8]);
    runner.read_exact(&mut hash)?;
    runner.read_exact(&mut length)?;
    let name: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    let (entry, length) = (folder.join(name), u64::from_le_bytes(length));
    if length == 0 {
        return File::open(entry)?.set_modified(SystemTime::now());
    }
    evict(folder, MAX_BYTES.checked_sub(length).ok_or(io::ErrorKind::FileTooLarge)?)?;
    // If this process is killed, the temporary file is evicted like an entry.
    let temporary = entry.with_extension(format!("{:x}", crate::folders::fresh_number(0)));
    let stored = File::create_new(&temporary).and_then(|mut file| {
        if io::copy(&mut runner.take(length), &mut file)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.sync_data()?;
        fs::rename(&temporary, &entry)
    });
    if stored.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    stored
}

/// Removes the least recently used entries until at most `bytes` remain.
pub(crate) fn evict(folder: &Path, bytes: u64) -> io::Result<()> {
    let describe = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some((metadata.modified().ok()?, metadata.len(), entry.path()))
    };
    let mut entries: Vec<_> = fs::read_dir(folder)?.flatten().filter_map(describe).collect();
    entries.sort();
    let mut total = 0;
    for (_, length, path) in entries.into_iter().rev() {
        total += length;
        if total > bytes {
            // Another daemon may have removed it.
            let _ = fs::remove_file(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(hash: u8, length: u64, entry: &[u8]) -> io::Cursor<Vec<u8>> {
        io::Cursor::new([&[hash; 32][..], &length.to_le_bytes(), entry].concat())
    }

    fn contents(folder: &Path) -> Vec<Vec<u8>> {
        fs::read_dir(folder).unwrap().map(|it| fs::read(it.unwrap().path()).unwrap()).collect()
    }

    #[test]
    fn cut_and_oversized_entries_are_not_stored() {
        let folder = tempfile::tempdir().unwrap();
        receive(folder.path(), &mut message(1, 3, b"old")).unwrap();
        receive(folder.path(), &mut message(1, 9, b"cut")).unwrap_err();
        receive(folder.path(), &mut message(2, MAX_BYTES + 1, b"large")).unwrap_err();
        assert_eq!(contents(folder.path()), [b"old"]);
    }

    #[test]
    fn a_hit_protects_an_entry_from_eviction() {
        let folder = tempfile::tempdir().unwrap();
        for (hash, entry) in [(1, b"one"), (2, b"two")] {
            receive(folder.path(), &mut message(hash, 3, entry)).unwrap();
            let file = File::open(folder.path().join(format!("0{hash}").repeat(32))).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(hash.into()))
                .unwrap();
        }
        receive(folder.path(), &mut message(1, 0, b"")).unwrap();
        evict(folder.path(), 4).unwrap();
        assert_eq!(contents(folder.path()), [b"one"]);
    }
}
