//! This host's copies of replicated containers and volumes.
//!
//! ```text
//! STATE/replicas/ID/
//!   copy.json     format version, epoch, and whether the copy is complete
//!   position      the last change that was applied, and the copy's [`Trust`]; valid only until the host reboots
//!   generation    the last sync that the copy holds
//!   dirty         the regions that have changed since recent checkpoints
//!   redo-1        corrections that are committed, but perhaps not applied
//!   set-aside/    data that was overwritten although it may have been the right version
//!   files/root/   the replicated folder
//!   staging/      unfinished objects and extra hard links, while the copy is a backup
//! ```

use crate::durable;
use crate::folders::remove_tree;
use crate::snapshots::{Lock, lock};
use dvs_api::image::Digest;
pub use dvs_api::replication::Position;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

const VERSION: u32 = 1;
const DESCRIPTION: &str = "copy.json";

/// The name of the dirty log in a copy's folder.
pub const DIRTY_LOG: &str = "dirty";
/// The name of the folder with data that was set aside.
pub const SET_ASIDE: &str = "set-aside";
/// Where the file `position` has its [`Trust`] and its own identity.
const TRUST_OFFSET: u64 = 128;

/// What is known of a copy's files. A reboot or a restore may have changed them without a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Trust {
    /// Nothing has been compared since the reboot or the restore.
    Rebooted,
    /// Its dirty regions have been compared with the other copies.
    CaughtUp,
    /// All its files have been compared.
    Verified,
}

/// The content of `copy.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    version: u32,
    /// The newest epoch that the copy has taken part in.
    pub epoch: u64,
    /// No resynchronisation is half done.
    pub is_complete: bool,
    /// The image of a container, which must stay in the store.
    pub image: Option<Digest>,
    /// It may hold synced data that the other copies lack, so what a resynchronisation overwrites is set aside.
    #[serde(default)]
    pub is_disputed: bool,
}

/// The folder of a copy, without symbolic links.
#[must_use]
pub fn folder(state: &Path, id: u64) -> PathBuf {
    state.canonicalize().unwrap_or_else(|_| state.into()).join(format!("replicas/{id:016x}"))
}

/// A copy's persistent tree, as the file server opens it.
#[must_use]
pub fn files(state: &Path, id: u64) -> PathBuf {
    folder(state, id).join("files")
}

/// A copy's replicated folder.
#[must_use]
pub fn root(state: &Path, id: u64) -> PathBuf {
    files(state, id).join("root")
}

/// Reads the description in a copy's folder. A copy without one, or without its files, is incomplete.
pub fn describe(folder: &Path) -> io::Result<Description> {
    let description: Description = match fs::read(folder.join(DESCRIPTION)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Description::default(),
        bytes => serde_json::from_slice(&bytes?).unwrap_or_default(),
    };
    if description.version > VERSION {
        return Err(io::Error::other("it is from a newer dvs; upgrade this host"));
    }
    Ok(Description {
        is_complete: description.is_complete && folder.join("files/root").try_exists()?,
        ..description
    })
}

/// The trust of the copy in a folder.
#[must_use]
pub fn trust(folder: &Path) -> Trust {
    let read = || {
        let path = folder.join("position");
        let bytes =
            fs::read(&path).ok().filter(|it| boot_id().is_ok_and(|id| it.starts_with(&id)))?;
        // An older release has compared everything after each reboot.
        let Some(rest) = bytes.get(TRUST_OFFSET as usize..) else { return Some(Trust::Verified) };
        let (trust, stored): (Trust, _) = postcard::from_bytes(rest).ok()?;
        (identity(&path.metadata().ok()?) == stored).then_some(trust)
    };
    read().unwrap_or(Trust::Rebooted)
}

fn boot_id() -> io::Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id")
}

/// Differs for a file that was copied back from a backup.
fn identity(file: &fs::Metadata) -> (u64, Option<std::time::SystemTime>) {
    (file.ino(), file.created().ok())
}

/// The folders with data that this host has set aside, each with the id of its copy.
#[must_use]
pub fn set_aside(state: &Path) -> Vec<(u64, PathBuf)> {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let ids = entries(state.join("replicas"))
        .filter_map(|it| u64::from_str_radix(it.file_name().to_str()?, 16).ok());
    ids.flat_map(|id| entries(folder(state, id).join(SET_ASIDE)).map(move |it| (id, it.path())))
        .collect()
}

/// Creates a new folder, named after the time, in the folder `set-aside` of a copy.
pub fn new_set_aside(copy: &Path) -> io::Result<PathBuf> {
    let all = copy.join(SET_ASIDE);
    fs::create_dir_all(&all)?;
    let mut milliseconds = dvs_sys::clock::real() / 1_000_000;
    let folder = loop {
        let folder = all.join(milliseconds.to_string());
        match fs::create_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => milliseconds += 1,
            result => break result.map(|()| folder)?,
        }
    };
    [&all, copy].iter().try_for_each(|it| File::open(it)?.sync_all()).map(|()| folder)
}

/// The images that this host's copies need.
pub(crate) fn images(state: &Path) -> impl Iterator<Item = Digest> {
    let all = fs::read_dir(state.join("replicas")).into_iter().flatten().flatten();
    all.filter_map(|entry| describe(&entry.path()).ok()?.image)
}

/// A copy, locked against other processes and threads.
pub struct LocalCopy {
    /// Its folder.
    pub folder: PathBuf,
    description: Description,
    position: File,
    boot: Vec<u8>,
    _lock: Lock,
}

impl LocalCopy {
    /// Opens a copy, or creates an incomplete one. Fails with [`io::ErrorKind::WouldBlock`] if it is in use.
    pub fn open(state: &Path, id: u64) -> io::Result<LocalCopy> {
        let folder = folder(state, id);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder.join("files"))?;
        let copy = LocalCopy {
            _lock: lock(&folder, libc::LOCK_EX)?,
            description: describe(&folder)?,
            position: File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(folder.join("position"))?,
            boot: boot_id()?,
            folder,
        };
        if copy.trust() == Trust::Rebooted {
            copy.set_trust(Trust::Rebooted).and_then(|()| copy.set_position(None))?;
        }
        if !copy.root().try_exists()? {
            durable::remove(&copy.folder, DESCRIPTION)?;
            copy.forget_history()?;
            ["generation", "redo-1"].iter().try_for_each(|it| durable::remove(&copy.folder, it))?;
            copy.set_trust(Trust::Verified)?;
            fs::create_dir(copy.root())?;
            fs::set_permissions(copy.root(), fs::Permissions::from_mode(0o755))?;
            copy.root().ancestors().take(5).try_for_each(|it| File::open(it)?.sync_all())?;
        }
        Ok(copy)
    }

    /// The replicated folder.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.folder.join("files/root")
    }

    /// Whether the replicated folder has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.root().read_dir().is_ok_and(|mut entries| entries.next().is_none())
    }

    /// The staging folder.
    #[must_use]
    pub fn staging(&self) -> PathBuf {
        self.folder.join("staging")
    }

    /// Its description.
    #[must_use]
    pub fn description(&self) -> &Description {
        &self.description
    }

    /// Changes the description durably. A new epoch empties the staging folder.
    pub fn update(&mut self, change: impl FnOnce(&mut Description)) -> io::Result<()> {
        let mut next = Description { version: VERSION, ..self.description.clone() };
        change(&mut next);
        if next.epoch != self.description.epoch {
            remove_tree(&self.staging())?;
        }
        if next != self.description {
            durable::replace(&self.folder, DESCRIPTION, &serde_json::to_vec(&next)?)?;
        }
        self.description = next;
        Ok(())
    }

    /// Its position, if it is complete and cannot have lost unsynced writes since.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        let bytes =
            fs::read(self.folder.join("position")).ok().filter(|_| self.description.is_complete)?;
        postcard::from_bytes(bytes.strip_prefix(&*self.boot)?).ok()?
    }

    /// Sets the position. It must be `None` while the files change.
    pub fn set_position(&self, position: Option<Position>) -> io::Result<()> {
        self.position.write_all_at(
            &postcard::to_extend(&position, self.boot.clone()).map_err(io::Error::other)?,
            0,
        )
    }

    /// What is known of its files.
    #[must_use]
    pub fn trust(&self) -> Trust {
        trust(&self.folder)
    }

    /// Sets the trust, until the next reboot.
    pub fn set_trust(&self, trust: Trust) -> io::Result<()> {
        let stored = (trust, identity(&self.position.metadata()?));
        self.position
            .write_all_at(&postcard::to_stdvec(&stored).map_err(io::Error::other)?, TRUST_OFFSET)
    }

    /// Deletes the dirty log, so that all files will be compared. Must precede changes that bypass the log.
    pub fn forget_history(&self) -> io::Result<()> {
        durable::remove(&self.folder, DIRTY_LOG)
    }

    /// Deletes a copy that is no longer needed, except what was set aside. A disputed copy is set aside whole.
    pub fn discard(&self) -> io::Result<()> {
        if self.description.is_disputed {
            let folder = new_set_aside(&self.folder)?;
            fs::rename(self.root(), folder.join("root"))?;
            File::open(folder)?.sync_all()?;
        }
        if !self.folder.join(SET_ASIDE).read_dir().is_ok_and(|mut it| it.next().is_some()) {
            return self.remove();
        }
        durable::remove(&self.folder, DESCRIPTION)?;
        self.forget_history()?;
        remove_tree(&self.staging()).and_then(|()| remove_tree(&self.folder.join("files")))
    }

    /// Deletes the copy.
    pub fn remove(&self) -> io::Result<()> {
        durable::remove(&self.folder, DESCRIPTION)?;
        remove_tree(&self.folder)
    }
}
