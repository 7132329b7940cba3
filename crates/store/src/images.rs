//! The layout and the index of the image store. The crate `dvs-image` fills it; daemons only read it.
//!
//! ```text
//! STATE/images/
//!   index.json     the complete images and their names
//!   blobs/HEX      manifests, configurations and packed layers, by digest
//!   layers/HEX/    unpacked layers, by the digest of their tar stream
//!   roots/HEX/     an empty folder for each image id: the lowest layer of its containers
//! ```
//!
//! Through the path of its root, every record, snapshot and checkpoint names its image by digest.

use crate::{checkpoints, durable, record, snapshots};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::image::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The version of the store's format.
const VERSION: u64 = 1;
const INDEX: &str = "index.json";

/// What a name refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// The digest of the manifest.
    pub manifest: Digest,
    /// When the name was set, in nanoseconds since 1970. It is negative if the name came from another host.
    pub since: i64,
}

/// The content of `index.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    version: u64,
    /// The image id of each manifest. Manifests that differ only in compression have the same id.
    pub manifests: BTreeMap<Digest, Digest>,
    /// By full name: `REGISTRY/REPOSITORY:TAG` or `REGISTRY/REPOSITORY@DIGEST`.
    pub names: BTreeMap<String, Named>,
}

impl Index {
    /// Finds a full name or an image id.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<Named> {
        self.names.get(name).cloned().or_else(|| {
            let (manifest, _) = self.manifests.iter().find(|(_, id)| id.to_string() == name)?;
            Some(Named { manifest: manifest.clone(), since: 0 })
        })
    }

    /// The full names of an image.
    pub fn names_of<'a>(&'a self, id: &'a Digest) -> impl Iterator<Item = &'a String> {
        let names =
            self.names.iter().filter(move |(_, it)| self.manifests.get(&it.manifest) == Some(id));
        names.map(|(name, _)| name)
    }
}

/// The paths of one image store.
#[derive(Debug, Clone)]
pub struct Layout {
    /// `STATE/images`, without symbolic links.
    pub folder: PathBuf,
    state: PathBuf,
}

impl Layout {
    /// The store of a state folder. Neither needs to exist.
    #[must_use]
    pub fn new(state: &Path) -> Layout {
        let folder = state.join("images");
        let real = dvs_sys::symlinks::resolve(&folder, |link| link.read_link().ok());
        Layout { folder: real.unwrap_or(folder), state: state.to_owned() }
    }

    /// The file of a blob.
    #[must_use]
    pub fn blob(&self, digest: &Digest) -> PathBuf {
        self.folder.join("blobs").join(digest.hex())
    }

    /// The folder of an unpacked layer.
    #[must_use]
    pub fn layer(&self, diff_id: &Digest) -> PathBuf {
        self.folder.join("layers").join(diff_id.hex())
    }

    /// The root folder of an image.
    #[must_use]
    pub fn root(&self, id: &Digest) -> PathBuf {
        self.folder.join("roots").join(id.hex())
    }

    /// The image whose root a folder is.
    #[must_use]
    pub fn id_of_root(&self, folder: &Path) -> Option<Digest> {
        Digest::from_hex(folder.file_name()?.to_str()?).filter(|id| self.root(id) == folder)
    }

    /// Reads the index. A missing one is empty.
    ///
    /// # Errors
    /// It is damaged or of a later version.
    pub fn index(&self) -> Result<Index, Failure> {
        let path = self.folder.join(INDEX);
        let failed = |why: String| Failure::new(format!("{}: {why}", path.display()));
        let damaged =
            |error| failed(format!("it is damaged ({error}); remove it and pull the images again"));
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Index {
                    version: VERSION,
                    manifests: BTreeMap::new(),
                    names: BTreeMap::new(),
                });
            }
            read => read.map_err(|error| failed(reason(&error)))?,
        };
        let json: serde_json::Value = serde_json::from_slice(&bytes).map_err(damaged)?;
        match json["version"].as_u64() {
            Some(later) if later > VERSION => Err(failed(format!(
                "its version is {later}, and this dvs knows {VERSION}; upgrade dvs"
            ))),
            _ => serde_json::from_value(json).map_err(damaged),
        }
    }

    /// Replaces the index atomically.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn write_index(&self, index: &Index) -> io::Result<()> {
        durable::replace(&self.folder, INDEX, &serde_json::to_vec(index)?)
    }

    /// For each image that a detached container, a snapshot or a checkpoint needs, one of those in words.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn users(&self) -> Result<BTreeMap<Digest, String>, Failure> {
        let mut users = BTreeMap::new();
        let mut add = |root: Option<&Path>, user: String| {
            users.extend(root.and_then(|root| self.id_of_root(root)).map(|id| (id, user)));
        };
        for name in checkpoints::all(&self.state)? {
            add(
                checkpoints::image_folder(&self.state, &name).as_deref(),
                format!("checkpoint {name}"),
            );
        }
        for name in snapshots::all(&self.state)? {
            let root = snapshots::describe(&self.state, &name).ok().and_then(|it| it.image);
            add(root.as_deref(), format!("snapshot {name}"));
        }
        for id in crate::replicas::images(&self.state) {
            add(Some(&self.root(&id)), "the copy of a replicated container".into());
        }
        for container in record::kept(&self.state)? {
            add(container.options.image.folder(), format!("container {}", container.name));
        }
        Ok(users)
    }
}
