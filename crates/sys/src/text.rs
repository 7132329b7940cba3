//! Text files of the kernel and the host.

use std::path::Path;

/// Reads a file with names in it, which can be any bytes: what is not UTF-8 is replaced, so that one odd name of a
/// process or a mount does not hide all the rest.
///
/// # Errors
/// As [`std::fs::read`].
pub fn read(path: impl AsRef<Path>) -> std::io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}
