//! Checkpoints of detached containers, in the state folder of their home's host.
//!
//! `checkpoints/NAME` holds the process image and a [snapshot](crate::snapshots) of the files. It is
//! complete once it has its description. The folder is locked exclusively while it is made or
//! removed, and shared while it is restored.

use crate::durable;
use crate::folders::{private_folder, remove_tree};
use crate::locked_folders::LockedFolder;
use crate::snapshots::{self, Lock, lock};
use dvs_api::error::reason;
use dvs_api::names;
use dvs_api::protocol::Failure;
use dvs_api::{Error, ErrorKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Version of the folder's layout and of its description.
pub const VERSION: u32 = 1;
/// The name of the file snapshot inside a checkpoint's folder.
pub const FILES: &str = "files";
/// The name of the process image inside a checkpoint's folder.
pub const PROCESSES: &str = "processes";
/// The name of the checkpoint that carries the processes of a moving container.
pub const MOVING: &str = "moving";
/// An empty file in a checkpoint without a file snapshot.
const PROCESSES_ONLY: &str = "processes-only";
/// An empty file in a checkpoint that may be restored on any CPU.
const ANY_CPU: &str = "any-cpu";
/// Paths and inode numbers of files: a format version, then a postcard list.
const INODE_NUMBERS: &str = "inode-numbers";
const INODE_NUMBERS_VERSION: u8 = 1;
/// Change times of those files, in the same form.
const CHANGE_TIMES: &str = "change-times";
const CHANGE_TIMES_VERSION: u8 = 1;
/// The paths that were bind mounts of host folders, each followed by NUL.
const BIND_MOUNTS: &str = "bind-mounts";
/// A list of [`LockedFolder`], in the same form.
const LOCKED_FOLDERS: &str = "locked-folders";
const LOCKED_FOLDERS_VERSION: u8 = 1;
/// A list of [`ParkedConnection`], in the same form.
const CONNECTIONS: &str = "connections";
const CONNECTIONS_VERSION: u8 = 1;
/// The bytes that the standard input held when the processes ended, in the same form.
const INPUT: &str = "input";
const INPUT_VERSION: u8 = 1;
/// The name of the log with the pre-copied memory of a moving container.
pub const PAGES: &str = "pages";
const DESCRIPTION: &str = "checkpoint.json";

/// The description of a complete checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// [`VERSION`].
    pub version: u32,
    /// The name that the container had.
    pub container: String,
    /// The container's image, as lists show it.
    pub image: String,
    /// The container's command, as lists show it.
    pub command: String,
    /// Seconds since 1970.
    pub created: u64,
    /// The number of processes.
    pub processes: u32,
    /// The size of the process image and, where it is known, of the files.
    pub bytes: u64,
    /// The checksum of the process image.
    pub checksum: u32,
    /// The container's `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME`, in nanoseconds.
    pub clocks: (i64, i64),
}

/// A connection of a moving container, whose outer socket waits at a node's daemon.
#[derive(Debug, Serialize, Deserialize)]
pub struct ParkedConnection {
    /// Names it in the process image and at that daemon.
    pub token: u64,
    /// The node.
    pub node: u16,
    /// The bytes that have left the outer socket, and that the program has not read.
    #[serde(with = "serde_bytes")]
    pub unread: Vec<u8>,
}

fn folder(state: &Path, name: &str) -> Result<PathBuf, Error> {
    names::check("checkpoint", name).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
    Ok(state.join("checkpoints").join(name))
}

fn failed(name: &str, error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound
            .error(format!("no checkpoint is called {name}; each stays on the host that made it; see: dvs checkpoint ls")),
        io::ErrorKind::AlreadyExists => ErrorKind::Conflict.error(format!(
            "checkpoint {name} exists; take another name, or: dvs checkpoint rm {name}"
        )),
        io::ErrorKind::WouldBlock => {
            ErrorKind::Conflict.error(format!("checkpoint {name} is in use; try again afterwards"))
        }
        _ => ErrorKind::Other.error(format!("checkpoint {name}: {}", reason(error))),
    }
}

/// The names of all checkpoints, including incomplete ones.
///
/// # Errors
/// Their folder cannot be read.
pub fn all(state: &Path) -> Result<Vec<String>, Failure> {
    names::in_folder(&state.join("checkpoints"))
}

/// Reads the description of a checkpoint.
///
/// # Errors
/// There is none of this name, or it is incomplete or of another version.
pub fn describe(state: &Path, name: &str) -> Result<Checkpoint, Error> {
    describe_in(&folder(state, name)?)
}

/// Like [`describe`], by the checkpoint's folder.
///
/// # Errors
/// See there.
pub fn describe_in(folder: &Path) -> Result<Checkpoint, Error> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    folder.metadata().map_err(|error| failed(&name, &error))?;
    let text = fs::read(folder.join(DESCRIPTION)).unwrap_or_default();
    if let Ok(Versioned { version }) = serde_json::from_slice(&text)
        && version != VERSION
    {
        return Err(ErrorKind::Conflict.error(format!("checkpoint {name} has version {version}, and this dvs reads version {VERSION}; upgrade dvs")));
    }
    serde_json::from_slice(&text).map_err(|_| {
        ErrorKind::Conflict.error(format!("checkpoint {name} is not complete; unless it is being made, remove it: dvs checkpoint rm {name}"))
    })
}

/// Removes a checkpoint. Containers that were started from it do not need it.
///
/// # Errors
/// There is none of this name, or it is in use.
pub fn remove(state: &Path, name: &str) -> Result<(), Error> {
    let folder = folder(state, name)?;
    lock(&folder, libc::LOCK_EX)
        .and_then(|_held| discard(&folder))
        .map_err(|error| failed(name, &error))
}

fn discard(folder: &Path) -> io::Result<()> {
    durable::remove(folder, DESCRIPTION)?;
    remove_tree(folder)?;
    // This fails while there are other checkpoints.
    let _ = fs::remove_dir(folder.parent().unwrap_or(folder));
    Ok(())
}

/// A checkpoint that is being made. Dropping it before [`Draft::commit`] removes it.
pub struct Draft {
    name: String,
    folder: PathBuf,
    is_complete: bool,
    _lock: Lock,
}

impl Draft {
    /// Creates the folder of a new checkpoint.
    ///
    /// # Errors
    /// The name is invalid or in use.
    pub fn create(state: &Path, name: &str) -> Result<Draft, Error> {
        let folder = folder(state, name)?;
        private_folder(folder.parent().unwrap_or(&folder))?;
        let made = fs::create_dir(&folder).and_then(|()| lock(&folder, libc::LOCK_EX));
        Ok(Draft {
            name: name.to_owned(),
            _lock: made.map_err(|error| failed(name, &error))?,
            folder,
            is_complete: false,
        })
    }

    /// Where the process image goes.
    #[must_use]
    pub fn processes(&self) -> PathBuf {
        self.folder.join(PROCESSES)
    }

    /// Marks the checkpoint as one without files.
    pub fn omit_files(&self) -> Result<(), Error> {
        fs::write(self.folder.join(PROCESSES_ONLY), []).map_err(|error| failed(&self.name, &error))
    }

    /// Stores the inode numbers that the processes have seen.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn store_inode_numbers(&self, files: &[(PathBuf, u64)]) -> Result<(), Error> {
        let files = Vec::from_iter(files.iter().map(|(path, number)| (path.as_os_str(), number)));
        self.store_list((INODE_NUMBERS, INODE_NUMBERS_VERSION), &files)
    }

    /// Stores the change times that the processes have seen.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn store_change_times(&self, times: &[impl Serialize]) -> Result<(), Error> {
        self.store_list((CHANGE_TIMES, CHANGE_TIMES_VERSION), times)
    }

    /// Stores the host folders in which the processes hold locks.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn store_locked_folders(&self, folders: &[LockedFolder]) -> Result<(), Error> {
        self.store_list((LOCKED_FOLDERS, LOCKED_FOLDERS_VERSION), folders)
    }

    fn store_list(
        &self,
        (name, version): (&str, u8),
        list: &[impl Serialize],
    ) -> Result<(), Error> {
        postcard::to_stdvec(&(version, list))
            .map_err(io::Error::other)
            .and_then(|bytes| durable::replace(&self.folder, name, &bytes))
            .map_err(|error| failed(&self.name, &error))
    }

    /// Stores the paths that are bind mounts. Their files show the host's inode numbers, and must do so again.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn store_bind_mounts(&self, paths: &[PathBuf]) -> Result<(), Error> {
        if paths.is_empty() {
            return Ok(());
        }
        let bytes = Vec::from_iter(paths.iter().flat_map(|it| [it.as_os_str().as_bytes(), b"\0"]));
        durable::replace(&self.folder, BIND_MOUNTS, &bytes.concat())
            .map_err(|error| failed(&self.name, &error))
    }

    /// The size of the process images of all trees.
    #[must_use]
    pub fn image_bytes(&self) -> u64 {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let images =
            entries.filter(|it| it.path().file_stem().is_some_and(|stem| stem == PROCESSES));
        images.filter_map(|it| Some(it.metadata().ok()?.len())).sum()
    }

    /// Begins the snapshot of the files.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn files(&self) -> Result<snapshots::Draft, Error> {
        snapshots::Draft::create(&self.folder, FILES)
    }

    /// Syncs the process image and writes the description that marks the checkpoint complete.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn commit(&mut self, checkpoint: &Checkpoint) -> Result<(), Error> {
        let write = || {
            File::open(self.processes())?.sync_all()?;
            durable::replace(&self.folder, DESCRIPTION, &serde_json::to_vec(checkpoint)?)?;
            File::open(self.folder.parent().unwrap_or(&self.folder))?.sync_all()
        };
        write().map_err(|error| failed(&self.name, &error))?;
        self.is_complete = true;
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_complete
            && let Err(error) = discard(&self.folder)
        {
            log::warn!("cannot remove {}: {error}", self.folder.display());
        }
    }
}

/// A checkpoint that cannot be removed while this value exists.
pub struct Opened {
    /// Its description.
    pub checkpoint: Checkpoint,
    folder: PathBuf,
    ignores_changes: bool,
    _lock: Lock,
}

impl Opened {
    /// Opens a complete checkpoint.
    ///
    /// # Errors
    /// See [`describe`].
    pub fn new(state: &Path, name: &str) -> Result<Opened, Error> {
        let folder = folder(state, name)?;
        let held = lock(&folder, libc::LOCK_SH).map_err(|error| failed(name, &error))?;
        Ok(Opened {
            checkpoint: describe_in(&folder)?,
            folder,
            ignores_changes: false,
            _lock: held,
        })
    }

    /// What [`store_input`] has added.
    ///
    /// # Errors
    /// The file is unreadable or damaged.
    pub fn input(&self) -> io::Result<Vec<u8>> {
        let path = self.folder.join(INPUT);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            read => read?,
        };
        match postcard::from_bytes(&bytes) {
            Ok((INPUT_VERSION, input)) => Ok(input),
            _ => Err(io::Error::other(format!("{} is damaged", path.display()))),
        }
    }

    /// Lets the restore go on although [`locked_folders`] have changed.
    pub fn ignore_changes(&mut self) {
        self.ignores_changes = true;
    }

    /// Sets a container's files aside, and marks its next start as a restore of this checkpoint.
    ///
    /// # Errors
    /// The container's folder cannot be changed.
    pub fn begin_restore(&self, files: &Path) -> io::Result<()> {
        std::os::unix::fs::symlink(&self.folder, marker(files))?;
        if self.ignores_changes {
            fs::write(ignore_marker(files), [])?;
        }
        sync_beside(files)?;
        if !has_files(&self.folder) {
            return Ok(());
        }
        fs::create_dir_all(files)?;
        fs::rename(files, former(files))?;
        sync_beside(files)
    }
}

/// The copy of the container's files in a checkpoint's folder.
#[must_use]
pub fn tree_in(folder: &Path) -> PathBuf {
    dvs_fs::tree::host::snapshot::tree_in(&folder.join("snapshots").join(FILES))
}

/// False for the processes of a moving container, which resume on its current files.
#[must_use]
pub fn has_files(folder: &Path) -> bool {
    !folder.join(PROCESSES_ONLY).exists()
}

/// Lets a checkpoint be restored on any CPU.
///
/// # Errors
/// Its folder cannot be written.
pub fn ignore_cpu(state: &Path, name: &str) -> Result<(), Error> {
    fs::write(folder(state, name)?.join(ANY_CPU), []).map_err(|error| failed(name, &error))
}

/// Whether [`ignore_cpu`] was called for the checkpoint in this folder.
#[must_use]
pub fn ignores_cpu(folder: &Path) -> bool {
    folder.join(ANY_CPU).exists()
}

/// What [`Draft::store_bind_mounts`] stored in a checkpoint's folder.
#[must_use]
pub fn bind_mounts(folder: &Path) -> Vec<PathBuf> {
    let bytes = fs::read(folder.join(BIND_MOUNTS)).unwrap_or_default();
    let paths = bytes.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    paths.map(|path| std::ffi::OsStr::from_bytes(path).into()).collect()
}

/// What [`Draft::store_inode_numbers`] stored in a checkpoint's folder. Older checkpoints have none.
#[must_use]
pub fn inode_numbers(folder: &Path) -> Vec<(PathBuf, u64)> {
    let files: Vec<(std::ffi::OsString, u64)> =
        read_list(folder, (INODE_NUMBERS, INODE_NUMBERS_VERSION));
    files.into_iter().map(|(path, number)| (path.into(), number)).collect()
}

/// What [`Draft::store_change_times`] stored there.
#[must_use]
pub fn change_times<T: DeserializeOwned>(folder: &Path) -> Vec<T> {
    read_list(folder, (CHANGE_TIMES, CHANGE_TIMES_VERSION))
}

/// What [`Draft::store_locked_folders`] stored there, unless the restore into `files` ignores their changes.
#[must_use]
pub fn locked_folders(folder: &Path, files: &Path) -> Vec<LockedFolder> {
    if ignore_marker(files).exists() {
        return Vec::new();
    }
    read_list(folder, (LOCKED_FOLDERS, LOCKED_FOLDERS_VERSION))
}

/// Adds the parked connections to a complete checkpoint. They do not outlive a crash, so nothing is synced.
///
/// # Errors
/// Its folder cannot be written.
pub fn store_parked_connections(
    state: &Path,
    name: &str,
    list: &[ParkedConnection],
) -> Result<(), Error> {
    let path = folder(state, name)?.join(CONNECTIONS);
    let bytes = postcard::to_stdvec(&(CONNECTIONS_VERSION, list)).map_err(io::Error::other);
    bytes.and_then(|bytes| fs::write(path, bytes)).map_err(|error| failed(name, &error))
}

/// What [`store_parked_connections`] stored in a checkpoint's folder.
#[must_use]
pub fn parked_connections(folder: &Path) -> Vec<ParkedConnection> {
    read_list(folder, (CONNECTIONS, CONNECTIONS_VERSION))
}

/// Adds the standard input that its processes have not read to a complete checkpoint.
///
/// # Errors
/// Its folder cannot be written.
pub fn store_input(state: &Path, name: &str, input: &[u8]) -> Result<(), Error> {
    if input.is_empty() {
        return Ok(());
    }
    let folder = folder(state, name)?;
    let bytes = postcard::to_stdvec(&(INPUT_VERSION, input)).map_err(io::Error::other);
    bytes.and_then(|it| durable::replace(&folder, INPUT, &it)).map_err(|error| failed(name, &error))
}

/// Moves the file `state`/[`PAGES`] into the checkpoint [`MOVING`] below `bundle`, if both exist.
///
/// # Errors
/// The folders cannot be written.
pub fn add_pages(state: &Path, bundle: &Path) -> Result<(), Error> {
    match fs::rename(state.join(PAGES), folder(bundle, MOVING)?.join(PAGES)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(MOVING, &error)),
        _ => Ok(()),
    }
}

fn ignore_marker(files: &Path) -> PathBuf {
    files.with_extension("ignore-changes")
}

fn read_list<T: DeserializeOwned>(folder: &Path, (name, version): (&str, u8)) -> Vec<T> {
    let stored =
        postcard::from_bytes::<(u8, Vec<T>)>(&fs::read(folder.join(name)).unwrap_or_default());
    stored.ok().filter(|it| it.0 == version).map(|it| it.1).unwrap_or_default()
}

fn marker(files: &Path) -> PathBuf {
    files.with_extension("restore")
}

fn former(files: &Path) -> PathBuf {
    files.with_extension("former")
}

fn sync_beside(files: &Path) -> io::Result<()> {
    File::open(files.parent().unwrap_or(files))?.sync_all()
}

/// The folder of the checkpoint from which the container with these files is being started.
#[must_use]
pub fn being_restored(files: &Path) -> Option<PathBuf> {
    fs::read_link(marker(files)).ok()
}

/// Ends a restore, also one that a crash interrupted. Unless it `succeeded`, the former files return.
///
/// # Errors
/// The container's folder cannot be changed.
pub fn end_restore(files: &Path, succeeded: bool) -> io::Result<()> {
    if being_restored(files).is_some() {
        if !succeeded && former(files).exists() {
            if files.exists() {
                remove_tree(files)?;
            }
            fs::rename(former(files), files)?;
            sync_beside(files)?;
        }
        if ignore_marker(files).exists() {
            fs::remove_file(ignore_marker(files))?;
        }
        fs::remove_file(marker(files))?;
        sync_beside(files)?;
    }
    if former(files).exists() { remove_tree(&former(files)) } else { Ok(()) }
}

/// The lowest folder of the image that a checkpoint was taken over; `None` for the host's root.
#[must_use]
pub fn image_folder(state: &Path, name: &str) -> Option<PathBuf> {
    snapshots::describe(&folder(state, name).ok()?, FILES).ok()?.image
}
