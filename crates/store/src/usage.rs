//! Measures disk space.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The bytes on disk of a file, or of the files below a folder.
#[must_use]
pub fn disk_usage(path: &Path) -> u64 {
    let (mut waiting, mut bytes) = (vec![path.to_owned()], 0);
    while let Some(path) = waiting.pop() {
        match path.symlink_metadata() {
            Ok(it) if it.is_dir() => {
                waiting.extend(path.read_dir().into_iter().flatten().flatten().map(|it| it.path()));
            }
            Ok(it) => bytes += it.blocks() * 512,
            Err(_) => {}
        }
    }
    bytes
}
