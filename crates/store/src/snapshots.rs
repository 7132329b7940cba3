//! Named snapshots of what containers have written, in the state folder of their home's host.
//!
//! `snapshots/NAME` holds a copy of a kept tree ([`dvs_fs::tree::host::snapshot`]), and is complete once it has its
//! description. The folder is locked: exclusively while it is made or removed, shared while it is cloned.

use crate::durable;
use crate::folders::{private_folder, remove_tree};
use dvs_api::error::reason;
use dvs_api::names;
use dvs_api::protocol::{Failure, ImageOption};
use dvs_api::{Error, ErrorKind};
use dvs_fs::TreeConfig;
use dvs_fs::tree::host::snapshot;
use dvs_sys::flock::flock;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const DESCRIPTION: &str = "snapshot.json";

/// What is known of a complete snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The container that it was taken of.
    pub container: String,
    /// The folder of the image below it; none: the host's root.
    pub image: Option<PathBuf>,
    /// The layers over that, upwards.
    #[serde(default)]
    pub layers: Vec<PathBuf>,
    /// When, seconds since 1970.
    pub created: u64,
    /// What its files take if they share no content; not known where they were not copied one by one.
    pub bytes: Option<u64>,
}

fn folder(state: &Path, name: &str) -> Result<PathBuf, Failure> {
    names::check("snapshot", name)?;
    Ok(state.join("snapshots").join(name))
}

/// The tree of the snapshot that an image is, if it is one.
pub fn folder_of(state: &Path, image: &ImageOption) -> Option<PathBuf> {
    folder(state, image.snapshot()?).ok().map(|folder| snapshot::tree_in(&folder))
}

/// The names of all, incomplete ones too.
///
/// # Errors
/// When their folder cannot be read.
pub fn all(state: &Path) -> Result<Vec<String>, Failure> {
    names::in_folder(&state.join("snapshots"))
}

/// The description of one.
///
/// # Errors
/// When there is none, or it is not complete.
pub fn describe(state: &Path, name: &str) -> Result<Snapshot, Error> {
    let folder = folder(state, name)?;
    folder.metadata().map_err(|error| failed(name, &error))?;
    let text = fs::read(folder.join(DESCRIPTION)).unwrap_or_default();
    serde_json::from_slice(&text).map_err(|_| {
        ErrorKind::Conflict.error(format!("snapshot {name} is not complete; unless it is being created, remove it: dvs snapshot rm {name}"))
    })
}

/// Removes one. Its clones do not need it.
///
/// # Errors
/// When there is none, or it is being made or cloned.
pub fn remove(state: &Path, name: &str) -> Result<(), Error> {
    let folder = folder(state, name)?;
    let removed = lock(&folder, libc::LOCK_EX).and_then(|_held| discard(&folder));
    removed.map_err(|error| failed(name, &error))
}

/// Fills a tree that has not been begun; `durable`: it is to outlive a power cut.
pub fn clone(state: &Path, name: &str, tree: &TreeConfig, durable: bool) -> Result<(), Failure> {
    let unusable = |error| Failure::new(format!("the container's files: {error}"));
    if !snapshot::is_new(tree).map_err(unusable)? {
        return Ok(());
    }
    let folder = folder(state, name)?;
    let _held = lock(&folder, libc::LOCK_SH).map_err(|error| failed(name, &error))?;
    describe(state, name)?;
    snapshot::clone(&folder, tree, durable).map_err(unusable)
}

/// A snapshot that is being taken. Holds the exclusive lock of its folder.
pub struct Draft {
    name: String,
    folder: PathBuf,
    _lock: Lock,
}

impl Draft {
    /// Creates the folder of a new snapshot.
    ///
    /// # Errors
    /// The name is invalid or in use.
    pub fn create(state: &Path, name: &str) -> Result<Draft, Error> {
        let folder = folder(state, name)?;
        private_folder(folder.parent().unwrap_or(&folder))?;
        let made = fs::create_dir(&folder).and_then(|()| lock(&folder, libc::LOCK_EX));
        let lock = made.map_err(|error| failed(name, &error))?;
        Ok(Draft { name: name.to_owned(), folder, _lock: lock })
    }

    /// Copies a container's files. Returns their size if they were copied one by one.
    ///
    /// # Errors
    /// The files cannot be copied.
    pub fn copy_from(&self, files: &Path) -> Result<Option<u64>, Error> {
        snapshot::take(files, &self.folder).map_err(|error| failed(&self.name, &error))
    }

    /// Syncs the copy and writes the description that marks it complete.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn commit(
        &self,
        container: &str,
        image: &ImageOption,
        bytes: Option<u64>,
    ) -> Result<(), Error> {
        complete(&self.folder, container, image, bytes).map_err(|error| failed(&self.name, &error))
    }

    /// Removes the incomplete snapshot.
    pub fn abort(self) {
        if let Err(error) = discard(&self.folder) {
            log::warn!("cannot remove {}: {error}", self.folder.display());
        }
    }
}

fn complete(
    folder: &Path,
    container: &str,
    image: &ImageOption,
    bytes: Option<u64>,
) -> io::Result<()> {
    snapshot::finish(folder)?;
    let description = Snapshot {
        container: container.to_owned(),
        image: image.folder().map(Path::to_owned),
        layers: image.layers().to_vec(),
        created: u64::try_from(dvs_sys::clock::real() / 1_000_000_000).unwrap_or(0),
        bytes,
    };
    durable::replace(folder, DESCRIPTION, &serde_json::to_vec(&description)?)
}

/// Unlocked, not only closed: a process that was just forked may have a copy of the descriptor.
pub(crate) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = flock(&self.0, libc::LOCK_UN);
    }
}

pub(crate) fn lock(folder: &Path, kind: i32) -> io::Result<Lock> {
    let held = File::open(folder)?;
    flock(&held, kind | libc::LOCK_NB)?;
    Ok(Lock(held))
}

fn discard(folder: &Path) -> io::Result<()> {
    durable::remove(folder, DESCRIPTION)?;
    remove_tree(folder)?;
    // Unless there are others.
    let _ = fs::remove_dir(folder.parent().unwrap_or(folder));
    Ok(())
}

fn failed(name: &str, error: &io::Error) -> Error {
    let kind = match error.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        io::ErrorKind::AlreadyExists | io::ErrorKind::WouldBlock | io::ErrorKind::ResourceBusy => {
            ErrorKind::Conflict
        }
        _ => ErrorKind::Other,
    };
    kind.error(match error.kind() {
        io::ErrorKind::NotFound => {
            format!("no snapshot is called {name}; see: dvs snapshot ls")
        }
        io::ErrorKind::AlreadyExists => {
            format!(
                "snapshot {name} exists; choose another name, or remove it: dvs snapshot rm {name}"
            )
        }
        io::ErrorKind::WouldBlock => {
            format!("snapshot {name} is being copied; try again afterwards")
        }
        io::ErrorKind::ResourceBusy => {
            format!("snapshot {name}: the files keep changing; stop the container first")
        }
        _ if error.raw_os_error() == Some(libc::ELOOP) => {
            format!("snapshot {name}: the container's folders are nested too deeply")
        }
        _ => format!("snapshot {name}: {}", reason(error)),
    })
}
