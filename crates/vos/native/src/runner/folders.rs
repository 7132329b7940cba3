//! The folders that a native guest may use. `cap-std` keeps every lookup inside one of them.

use cap_std::fs::Dir;
use std::ffi::OsStr;
use std::io::{self, Error};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub(super) struct Folders {
    current: PathBuf,
    /// Outer folders first.
    roots: Vec<(PathBuf, Dir)>,
}

impl Folders {
    /// Opens the folders. Relative paths start at the process's working directory, which must lie in one of them.
    pub(super) fn open(paths: &[PathBuf]) -> io::Result<Folders> {
        let mut roots = Vec::new();
        for path in paths {
            let failed =
                |what: &dyn std::fmt::Display| Error::other(format!("{}: {what}", path.display()));
            if path.is_dir() {
                let folder = Dir::open_ambient_dir(path, cap_std::ambient_authority());
                roots.push((path.clone(), folder.map_err(|error| failed(&error))?));
            } else if !paths.iter().any(|outer| outer != path && path.starts_with(outer)) {
                return Err(failed(
                    &"a native guest cannot be shown a single file; share its folder",
                ));
            }
        }
        roots.sort_by(|(one, _), (other, _)| one.cmp(other));
        let current = std::env::current_dir()?;
        let folders = Folders { current, roots };
        folders.resolve(b".").map(drop).map_err(|_| {
            Error::other(format!(
                "the working directory {} is not shared; share it with -v",
                folders.current.display()
            ))
        })?;
        Ok(folders)
    }

    /// The folder that holds a guest's path, and the rest of the path.
    pub(super) fn resolve(&self, path: &[u8]) -> io::Result<(&Dir, PathBuf)> {
        if path.is_empty() {
            return Err(Error::from_raw_os_error(libc::ENOENT));
        }
        let path = self.current.join(OsStr::from_bytes(path));
        let found = self
            .roots
            .iter()
            .find_map(|(root, folder)| Some((folder, path.strip_prefix(root).ok()?)));
        let (folder, rest) = found.ok_or(Error::from_raw_os_error(libc::EACCES))?;
        Ok((folder, Path::new(".").join(rest)))
    }
}
