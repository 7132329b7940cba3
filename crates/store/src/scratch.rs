//! Folders for large temporary trees. Each is locked while its process lives, so that what a crash leaves is removed.

use crate::removal::remove_tree;
use dvs_sys::hostfile;
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const PREFIX: &str = ".dvs-scratch-";

/// A private folder that is removed when it is dropped.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    _lock: File,
}

/// Where the scratch folder with a name is.
#[must_use]
pub fn path(parent: &Path, name: &str) -> PathBuf {
    parent.join(format!("{PREFIX}{name}"))
}

impl Scratch {
    /// Creates one, after removing the abandoned ones beside it.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if another process has one of this name.
    pub fn create(parent: &Path, name: &str) -> io::Result<Scratch> {
        let _sweeping = sweep(parent)?;
        let path = path(parent, name);
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Scratch { path, _lock: lock })
    }

    /// The folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = remove_tree(&self.path) {
            log::warn!("{} was not removed: {error}", self.path.display());
        }
    }
}

/// Waits until the process that has a scratch folder has ended, and removes what it has left.
///
/// # Errors
/// Those of the disk.
pub fn clean_up_after(path: &Path) -> io::Result<()> {
    File::open(path)?.lock()?;
    sweep(path.parent().unwrap_or(path)).map(drop)
}

/// Removes the scratch folders that a crash of the host has left in a state folder.
pub fn clean_state(state: &Path) {
    for parent in
        ["volumes", "replicas", ""].map(|it| state.join(it)).iter().filter(|it| it.exists())
    {
        if let Err(error) = sweep(parent) {
            log::warn!("temporary files in {} were not removed: {error}", parent.display());
        }
    }
}

/// Removes this user's abandoned scratch folders. The returned lock keeps other sweeps away.
fn sweep(parent: &Path) -> io::Result<File> {
    let lock = File::open(parent)?;
    lock.lock()?;
    for entry in parent.read_dir()?.flatten() {
        let is_ours = entry.file_name().as_bytes().starts_with(PREFIX.as_bytes())
            && entry
                .metadata()
                .is_ok_and(|it| it.is_dir() && it.uid() == crate::folders::own_uid());
        if is_ours && File::open(entry.path()).is_ok_and(|it| it.try_lock().is_ok()) {
            remove_tree(&entry.path())?;
        }
    }
    Ok(lock)
}

/// Moves a finished tree to a name that must be free, durably.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`], or those of the disk.
pub fn publish(from: &Path, to: &Path) -> io::Result<()> {
    let parent = File::open(to.parent().unwrap_or(to))?;
    let [from, to] = [from, to].map(|it| {
        Ok::<_, io::Error>(CString::new(std::path::absolute(it)?.as_os_str().as_bytes())?)
    });
    hostfile::rename_at(parent.as_fd(), &from?, parent.as_fd(), &to?, libc::RENAME_NOREPLACE)?;
    parent.sync_all()
}
