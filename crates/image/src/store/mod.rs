//! The image store; [`dvs_store::images`] describes its layout.
//!
//! Content gets its final name by a rename once it is verified and synced, and an image exists once the index lists
//! it. Commands coordinate through `flock` on three kinds of folder, so a killed command holds nothing:
//!
//! | folder | shared | exclusive |
//! |---|---|---|
//! | `blobs` | a [`Transaction`] | garbage collection |
//! | `roots` | | a change of the index |
//! | `roots/ID` | a command that runs the image | its removal |

mod removal;
mod transaction;

pub use removal::{OtherUser, Prune, Removed};
pub use transaction::Transaction;
pub(crate) use transaction::{Layer, Scratch};

use crate::config::Configuration;
use crate::error::{Context, Result, fail};
use crate::manifest::{Manifest, read_document};
use crate::{Digest, Name, digest_of, hash};
use dvs_api::protocol::ImageOption;
use dvs_store::images::{Index, Layout, Named};
use std::fs::File;
use std::path::{Path, PathBuf};

/// Fewest digits that can stand for an image id.
const MIN_ID_PREFIX: usize = 4;
/// A file that is deleted to make room for the index when the disk is full.
const RESERVE: &str = "reserve";

/// A complete image.
#[derive(Debug, Clone)]
pub struct Image {
    /// Its manifest.
    pub manifest: Manifest,
    /// Its configuration.
    pub configuration: Configuration,
}

impl Image {
    pub(crate) fn parse(manifest: Manifest, configuration: &[u8]) -> Result<Image> {
        hash::verify(&digest_of(configuration), &manifest.config.digest)
            .context("the configuration")?;
        let configuration: Configuration =
            serde_json::from_slice(configuration).context("the configuration")?;
        if configuration.rootfs.diff_ids.len() != manifest.layers.len() {
            return fail("the manifest and the configuration list different numbers of layers");
        }
        Ok(Image { manifest, configuration })
    }

    /// The digest of its configuration.
    #[must_use]
    pub fn id(&self) -> &Digest {
        &self.manifest.config.digest
    }

    /// The bytes of its packed layers.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.manifest.layers.iter().map(|layer| layer.size).sum()
    }

    pub(crate) fn layers(&self) -> impl Iterator<Item = Layer> {
        let pairs = self.manifest.layers.iter().zip(&self.configuration.rootfs.diff_ids);
        pairs.map(|(blob, diff_id)| Layer { blob: blob.clone(), diff_id: diff_id.clone() })
    }
}

/// The images of one state folder.
#[derive(Debug, Clone)]
pub struct Store {
    /// Its paths and its index.
    pub layout: Layout,
}

impl Store {
    /// Nothing is created until something is added.
    #[must_use]
    pub fn new(state: &Path) -> Store {
        Store { layout: Layout::new(state) }
    }

    /// Finds an image by name, or by the beginning of its id.
    ///
    /// # Errors
    /// The word is malformed or ambiguous, or the store cannot be read.
    pub fn find(&self, word: &str) -> Result<Option<Image>> {
        lookup(&self.layout.index()?, word)?.map(|manifest| self.image(&manifest)).transpose()
    }

    /// As [`Store::find`].
    ///
    /// # Errors
    /// Also if there is no such image.
    pub fn get(&self, word: &str) -> Result<Image> {
        self.find(word)?.map_or_else(|| unknown(word), Ok)
    }

    /// Reads the image with this manifest.
    ///
    /// # Errors
    /// Its files are missing or damaged.
    pub fn image(&self, manifest: &Digest) -> Result<Image> {
        let manifest = Manifest::parse(&self.document(manifest)?)?;
        let configuration = self.document(&manifest.config.digest)?;
        Image::parse(manifest, &configuration)
    }

    pub(crate) fn document(&self, digest: &Digest) -> Result<Vec<u8>> {
        let path = self.layout.blob(digest);
        let bytes = File::open(&path).and_then(read_document).context(path.display())?;
        hash::verify(&digest_of(&bytes), digest).context(path.display()).map(|()| bytes)
    }

    /// The folders that a container of an image starts from.
    #[must_use]
    pub fn folders(&self, image: &Image) -> ImageOption {
        ImageOption::new(
            Some(self.layout.root(image.id())),
            self.layer_folders(&image.configuration),
            None,
        )
    }

    pub(crate) fn layer_folders(&self, configuration: &Configuration) -> Vec<PathBuf> {
        configuration.rootfs.diff_ids.iter().map(|diff_id| self.layout.layer(diff_id)).collect()
    }

    /// Protects an image from removal while the returned file is open.
    ///
    /// # Errors
    /// It has just been removed.
    pub fn pin(&self, image: &Image) -> Result<File> {
        let root = self.layout.root(image.id());
        let pin = File::open(&root)
            .and_then(|it| it.lock_shared().map(|()| it))
            .context(root.display())?;
        let is_listed = self.layout.index()?.manifests.values().any(|id| id == image.id());
        if is_listed { Ok(pin) } else { unknown(image.id().short()) }
    }

    /// Gives an image a name that it has on another host. Such a name is older than any that a user sets, and
    /// replaces one of those only with `force`.
    pub fn inherit_name(&self, image: &Image, name: &Name, force: bool) -> Result<()> {
        let (name, manifest) = (name.to_string(), image.manifest.blob.digest.clone());
        let is_needed = |index: &Index| {
            force || index.names.get(&name).is_none_or(|it| it.since < 0 && it.manifest != manifest)
        };
        if !is_needed(&self.layout.index()?) {
            return Ok(());
        }
        self.update(|index| {
            if is_needed(index) && index.manifests.contains_key(&manifest) {
                let since = dvs_sys::clock::real() - INHERITED_AGE;
                index.names.insert(name.clone(), Named { manifest: manifest.clone(), since });
            }
            Ok(())
        })
    }

    /// All images, each with its names.
    pub fn inventory(&self) -> Result<Vec<dvs_api::deploy::ImageInfo>> {
        let index = self.layout.index()?;
        let by_id = std::collections::BTreeMap::from_iter(
            index.manifests.iter().map(|(manifest, id)| (id, manifest)),
        );
        // One that is being removed is left out.
        let describe = |(id, manifest): (&Digest, &Digest)| {
            let image = self.image(manifest).ok()?;
            let names =
                index.names_of(id).map(|name| (name.clone(), index.names[name].since)).collect();
            Some(dvs_api::deploy::ImageInfo {
                id: id.clone(),
                names,
                bytes: image.size(),
                created: image.configuration.created,
            })
        };
        Ok(by_id.into_iter().filter_map(describe).collect())
    }

    /// Gives an image more names.
    ///
    /// # Errors
    /// It has just been removed, or the index cannot be written.
    pub fn tag(&self, image: &Image, names: &[Name]) -> Result<()> {
        self.update(|index| {
            if !index.manifests.contains_key(&image.manifest.blob.digest) {
                return unknown(image.id().short());
            }
            add_names(index, image, names);
            Ok(())
        })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.layout.folder.join(name)
    }

    /// Changes the index under its lock.
    fn update<T>(&self, change: impl FnOnce(&mut Index) -> Result<T>) -> Result<T> {
        let folder = self.layout.folder.display();
        let _lock = File::open(self.path("roots"))
            .and_then(|it| it.lock().map(|()| it))
            .context(&folder)?;
        let mut index = self.layout.index()?;
        let result = change(&mut index)?;
        let write = || self.layout.write_index(&index);
        write()
            .or_else(|error| {
                std::fs::remove_file(self.path(RESERVE)).map_or(Err(error), |()| write())
            })
            .context(&folder)?;
        Ok(result)
    }
}

/// Subtracted from the time of an inherited name, which makes it negative and keeps the order among such names.
const INHERITED_AGE: i64 = 1 << 62;

fn add_names(index: &mut Index, image: &Image, names: &[Name]) {
    let named =
        Named { manifest: image.manifest.blob.digest.clone(), since: dvs_sys::clock::real() };
    index.names.extend(names.iter().map(|name| (name.to_string(), named.clone())));
}

/// The digest of the manifest that a word means. A full id comes first, then a name, then the beginning of an id.
fn lookup(index: &Index, word: &str) -> Result<Option<Digest>> {
    let digits = word.strip_prefix("sha256:").unwrap_or(word);
    let full = Digest::from_hex(digits)
        .map_or_else(|| Name::parse(word).map(|it| it.to_string()), |id| Ok(id.to_string()))?;
    if let Some(named) = index.find(&full) {
        return Ok(Some(named.manifest));
    }
    let mut fitting = index
        .manifests
        .iter()
        .filter(|(_, id)| digits.len() >= MIN_ID_PREFIX && id.hex().starts_with(digits));
    match fitting.next() {
        Some((_, id)) if fitting.any(|(_, other)| other != id) => {
            fail(format!("several image ids begin with {digits}; give more digits"))
        }
        first => Ok(first.map(|(manifest, _)| manifest.clone())),
    }
}

fn unknown<T>(word: &str) -> Result<T> {
    fail(format!("no image is called {word}; see: dvs images"))
}
