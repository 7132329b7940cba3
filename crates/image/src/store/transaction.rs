//! Adds blobs, layers and images to the store.

use super::{Image, RESERVE, Store, add_names};
use crate::config::Configuration;
use crate::error::{Context, Result};
use crate::hash::{self, BUFFER, Hashing};
use crate::layer::pack::Entries;
use crate::layer::{self, MAX_BYTES, unpack};
use crate::manifest::{Blob, Manifest};
use crate::{Digest, Name, digest_of};
use dvs_store::folders::{private_folder, remove_tree};
use flate2::{Compression, write::GzEncoder};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// The gzip level of new layers. Higher ones take much longer to save a few percent.
const COMPRESSION: u32 = 3;
const RESERVE_BYTES: usize = 256 << 10;

/// A layer's packed and unpacked identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub(crate) blob: Blob,
    pub(crate) diff_id: Digest,
}

/// A temporary folder in the store, removed when it is dropped.
#[derive(Debug)]
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // Otherwise a later transaction removes it.
        let _ = remove_tree(&self.0);
    }
}

/// Holds off garbage collection, so that content stays until an image refers to it.
#[derive(Debug)]
pub struct Transaction<'a> {
    /// The store.
    pub store: &'a Store,
    _lock: File,
}

impl Store {
    /// Creates the store if necessary. If no other command uses it, removes the temporary files of killed ones.
    ///
    /// # Errors
    /// The store cannot be created, or is of a later version.
    pub fn begin(&self) -> Result<Transaction<'_>> {
        self.layout.index()?;
        // Layers contain set-user-id programs, which no other user may reach.
        private_folder(&self.layout.folder)?;
        for name in ["blobs", "layers", "roots", "partial", "tmp", "cache", "mounts"] {
            private_folder(&self.path(name))?;
        }
        let lock = File::open(self.path("blobs")).context(self.layout.folder.display())?;
        if lock.try_lock().is_ok() {
            self.remove_unless("tmp", |_| false)?;
        }
        lock.lock_shared().context(self.layout.folder.display())?;
        if !self.path(RESERVE).metadata().is_ok_and(|it| it.len() == RESERVE_BYTES as u64) {
            // A full disk is reported by whatever needs the space.
            let _ = fs::write(self.path(RESERVE), vec![0; RESERVE_BYTES]);
        }
        Ok(Transaction { store: self, _lock: lock })
    }

    pub(crate) fn scratch(&self) -> Result<Scratch> {
        let made = tempfile::tempdir_in(self.path("tmp")).context(self.layout.folder.display())?;
        fs::set_permissions(&made, Permissions::from_mode(0o755)).context(made.path().display())?;
        Ok(Scratch(made.keep()))
    }
}

impl Transaction<'_> {
    /// Writes a small file atomically.
    pub(crate) fn write(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let written = NamedTempFile::new_in(self.store.path("tmp")).and_then(|mut file| {
            file.write_all(bytes)?;
            file.as_file().sync_all()?;
            file.persist(path).map(drop).map_err(io::Error::from)
        });
        written.context(self.store.layout.folder.display())
    }

    /// Verifies a packed layer against its diff id, and unpacks it unless the store has it.
    pub(crate) fn unpack(&self, packed: impl Read + Send, diff_id: &Digest) -> Result<()> {
        let (scratch, folder) = (self.store.scratch()?, self.store.layout.layer(diff_id));
        let is_new = !folder.exists();
        let found = layer::pipeline(
            |to| Ok(hash::copy(layer::decompress(packed)?.take(MAX_BYTES), to)?.digest()),
            // Some tools leave out the padding after the last file.
            |from| {
                if is_new {
                    unpack::unpack(from.chain(io::repeat(0).take(1536)), &scratch.0)
                } else {
                    Ok(())
                }
            },
        );
        hash::verify(&found.context("unpacking")?, diff_id)?;
        if is_new {
            let synced = File::open(&scratch.0)
                .and_then(|it| Ok(dvs_sys::hostfile::sync_file_system(it.as_fd())?));
            // Another command may have unpacked the same layer meanwhile.
            let moved = synced.and_then(|()| fs::rename(&scratch.0, &folder));
            moved
                .or_else(|error| if folder.exists() { Ok(()) } else { Err(error) })
                .context("unpacking")?;
        }
        Ok(())
    }

    /// Stores a new layer, packed and unpacked.
    pub(crate) fn add_layer(&self, entries: &Entries) -> Result<Layer> {
        let pack = || {
            let file = NamedTempFile::new_in(self.store.path("tmp"))?;
            let mut gzip = GzEncoder::new(Hashing::new(file), Compression::new(COMPRESSION));
            let produce = |to| {
                let mut tar = entries.pack(Hashing::new(BufWriter::with_capacity(BUFFER, to)))?;
                tar.flush().map(|()| tar.digest())
            };
            let diff_id = layer::pipeline(produce, |from| io::copy(from, &mut gzip).map(drop))?;
            let packed = gzip.finish()?;
            let media_type = oci_client::manifest::IMAGE_LAYER_GZIP_MEDIA_TYPE.into();
            let blob = Blob { media_type, digest: packed.digest(), size: packed.length };
            let content = packed.inner.reopen()?;
            content.sync_all()?;
            packed.inner.persist(self.store.layout.blob(&blob.digest))?;
            Ok::<_, io::Error>((Layer { blob, diff_id }, content))
        };
        let (layer, content) = pack().context("writing the layer")?;
        self.unpack(content, &layer.diff_id).map(|()| layer)
    }

    /// Lists a new image whose layers are in the store.
    pub(crate) fn add_image(
        &self,
        configuration: &Configuration,
        layers: &[Blob],
        names: &[Name],
    ) -> Result<Image> {
        let configuration = serde_json::to_vec(configuration).context("the configuration")?;
        self.commit(&Manifest::encode(&configuration, layers), &configuration, names)
    }

    /// The same with the exact bytes of the two documents.
    pub(crate) fn commit(
        &self,
        manifest: &[u8],
        configuration: &[u8],
        names: &[Name],
    ) -> Result<Image> {
        let image = Image::parse(Manifest::parse(manifest)?, configuration)?;
        let layout = &self.store.layout;
        for document in [configuration, manifest] {
            self.write(&layout.blob(&digest_of(document)), document)?;
        }
        let root = layout.root(image.id());
        let sync = |name| File::open(self.store.path(name))?.sync_all();
        fs::create_dir_all(&root)
            .and_then(|()| fs::set_permissions(&root, Permissions::from_mode(0o755)))
            .and_then(|()| ["blobs", "layers", "roots"].into_iter().try_for_each(sync))
            .context(layout.folder.display())?;
        self.store.update(|index| {
            index.manifests.insert(image.manifest.blob.digest.clone(), image.id().clone());
            add_names(index, &image, names);
            Ok(image)
        })
    }
}
