//! This host's copies of replicated containers and volumes.
//!
//! ```text
//! STATE/replicas/ID/
//!   copy.json     format version, epoch, and whether the copy is complete
//!   position      the last change that was applied; valid only until the host reboots
//!   files/root/   the replicated folder
//!   staging/      unfinished objects and extra hard links, while the copy is a backup
//! ```

use crate::durable;
use crate::folders::remove_tree;
use crate::snapshots::{Lock, lock};
use dvs_api::image::Digest;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

const VERSION: u32 = 1;
const DESCRIPTION: &str = "copy.json";

/// Identifies a state of a replicated folder: two copies at one position have the same content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The epoch of the last change.
    pub epoch: u64,
    /// Its number in that epoch.
    pub sequence: u64,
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
            boot: fs::read("/proc/sys/kernel/random/boot_id")?,
            folder,
        };
        if !copy.root().try_exists()? {
            durable::remove(&copy.folder, DESCRIPTION)?;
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

    /// Deletes the copy.
    pub fn remove(&self) -> io::Result<()> {
        durable::remove(&self.folder, DESCRIPTION)?;
        remove_tree(&self.folder)
    }
}
