//! Files in the host folders that a one-node container has as bind mounts. A checkpoint reopens them by path.

use crate::Personality;
use dvs_sys::task;
use std::collections::HashMap;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Most directories that are searched for those which programs watch.
const MAX_DIRECTORIES: usize = 200_000;

/// Paths in the container, by device and inode number.
pub(super) type Directories = HashMap<(u64, u64), Vec<u8>>;

fn mount_id(fd: &OwnedFd) -> Option<u64> {
    Some(task::behind_link(std::process::id(), &format!("fd/{}", fd.as_raw_fd()))?.0)
}

impl Personality {
    /// Sets the container's paths that are bind mounts of host folders. Only the first call counts.
    pub fn set_host_folders(&self, paths: Vec<PathBuf>) {
        let _ = self.migrations.host_folders.set(paths);
    }

    fn host_folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.migrations.host_folders.get().into_iter().flatten()
    }

    fn open_host_folder(&self, path: &Path) -> Option<OwnedFd> {
        self.launcher.open(path.as_os_str().as_bytes(), libc::O_PATH).ok()
    }

    /// Whether a path is the mount point of one of them.
    pub(super) fn is_host_mount(&self, path: &[u8]) -> bool {
        self.host_folders().any(|folder| folder.as_os_str().as_bytes() == path)
    }

    /// Whether a path is at or below one of them. It may still be in another mount there.
    pub(super) fn is_in_host_folder(&self, path: &[u8]) -> bool {
        let path = Path::new(std::ffi::OsStr::from_bytes(path));
        self.host_folders().any(|folder| path.starts_with(folder))
    }

    /// Whether an open file is in one of these mounts.
    pub(super) fn is_of_host_folder(&self, file: &OwnedFd) -> bool {
        let mut roots = self.host_folders().filter_map(|path| self.open_host_folder(path));
        mount_id(file).is_some_and(|id| roots.any(|root| mount_id(&root) == Some(id)))
    }

    /// Lists their directories, because inotify names what it watches only by number.
    pub(super) fn host_directories(&self) -> Directories {
        let mut found = Directories::new();
        for top in self.host_folders() {
            let Some(root) = self.open_host_folder(top) else { continue };
            let outside = PathBuf::from(format!("/proc/self/fd/{}/.", root.as_raw_fd()));
            let mut waiting = vec![(outside, top.clone())];
            while let Some((outside, inside)) =
                waiting.pop().filter(|_| found.len() < MAX_DIRECTORIES)
            {
                let Ok(status) = outside.symlink_metadata() else { continue };
                let entries = fs::read_dir(outside).into_iter().flatten().flatten();
                let folders = entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
                waiting.extend(folders.map(|it| (it.path(), inside.join(it.file_name()))));
                found.insert((status.dev(), status.ino()), inside.into_os_string().into_vec());
            }
        }
        found
    }
}
