//! Removes images, and collects the content that nothing refers to.

use super::{Store, lookup, unknown};
use crate::error::{Context, Result, fail};
use crate::{Digest, Name};
use dvs_store::folders::remove_tree;
use dvs_store::images::Index;
use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};

/// What a removal did.
#[derive(Debug, Default)]
pub struct Removed {
    /// The full names that are gone.
    pub untagged: Vec<String>,
    /// The ids of the images that are gone.
    pub deleted: Vec<Digest>,
    /// Another command was using the store, so no space was freed.
    pub is_deferred: bool,
}

/// What [`Store::prune`] removes besides unused images without a tag.
#[derive(Debug, Clone, Copy, Default)]
pub struct Prune {
    /// Unused images with a tag.
    pub tagged: bool,
    /// Cached build steps and cache mounts.
    pub build_cache: bool,
}

/// Names a user of an image that this host's records do not show, or fails if it cannot tell.
pub type OtherUser<'a> = &'a dyn Fn(&Digest) -> Result<Option<String>>;

impl Store {
    /// Removes a name, and the image with its last tag. `force` untags an image that is in use or has several tags.
    ///
    /// # Errors
    /// There is no such image, or `force` is needed.
    pub fn remove(&self, word: &str, force: bool) -> Result<Removed> {
        self.remove_unused(word, force, &|_| Ok(None))
    }

    /// Like [`Store::remove`], and counts other users too.
    ///
    /// # Errors
    /// Also those of `other`.
    pub fn remove_unused(&self, word: &str, force: bool, other: OtherUser<'_>) -> Result<Removed> {
        if lookup(&self.layout.index()?, word)?.is_none() {
            return unknown(word);
        }
        let (mut removed, mut locks) = (Removed::default(), Vec::new());
        self.update(|index| {
            let id =
                lookup(index, word)?.and_then(|manifest| index.manifests.get(&manifest).cloned());
            let Some(id) = id else { return unknown(word) };
            let name = Name::parse(word)?.to_string();
            if index.names.remove(&name).is_some() {
                removed.untagged.push(name);
                if tags(index, &id) > 0 {
                    return Ok(());
                }
            } else if tags(index, &id) > 1 && !force {
                return fail(format!(
                    "image {word} has several tags; remove them by name, or add --force"
                ));
            }
            untag(index, &id, &mut removed);
            match self.user(&id, other, &mut locks)? {
                None => delete(index, &id, &mut removed),
                Some(_) if force && !removed.untagged.is_empty() => {}
                Some(user) => {
                    return fail(format!("image {word} is used by {user}; remove that first"));
                }
            }
            Ok(())
        })?;
        Ok(Removed {
            is_deferred: !removed.deleted.is_empty() && !self.collect_garbage(false)?,
            ..removed
        })
    }

    /// Removes unused images and interrupted downloads.
    ///
    /// # Errors
    /// The store cannot be read or changed.
    pub fn prune(&self, prune: Prune) -> Result<Removed> {
        self.prune_unused(prune, &|_| Ok(None))
    }

    /// Like [`Store::prune`], and counts other users too.
    ///
    /// # Errors
    /// Also those of `other`. Then nothing is removed.
    pub fn prune_unused(&self, prune: Prune, other: OtherUser<'_>) -> Result<Removed> {
        let (mut removed, mut locks) = (Removed::default(), Vec::new());
        if !self.path("roots").exists() {
            return Ok(removed);
        }
        self.update(|index| {
            for id in BTreeSet::from_iter(index.manifests.values().cloned()) {
                if (prune.tagged || tags(index, &id) == 0)
                    && self.user(&id, other, &mut locks)?.is_none()
                {
                    untag(index, &id, &mut removed);
                    delete(index, &id, &mut removed);
                }
            }
            Ok(())
        })?;
        Ok(Removed { is_deferred: !self.collect_garbage(prune.build_cache)?, ..removed })
    }

    /// The files and folders that only the build cache needs.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn build_cache_paths(&self) -> Result<Vec<std::path::PathBuf>> {
        let mut layers = crate::build::cached_layers(self);
        for manifest in self.layout.index()?.manifests.into_keys() {
            let used = Vec::from_iter(self.image(&manifest)?.layers());
            layers.retain(|layer| used.iter().all(|it| it.diff_id != layer.diff_id));
        }
        let paths = layers
            .iter()
            .flat_map(|it| [self.layout.layer(&it.diff_id), self.layout.blob(&it.blob.digest)]);
        Ok(BTreeSet::from_iter(paths.chain(["cache", "mounts"].map(|name| self.path(name))))
            .into_iter()
            .collect())
    }

    /// Empties the build cache, and removes no image. False if a pull or build prevents it.
    ///
    /// # Errors
    /// The store cannot be read or changed.
    pub fn prune_build_cache(&self) -> Result<bool> {
        if self.path("roots").exists() { self.collect_garbage(true) } else { Ok(true) }
    }

    /// What uses an image. The lock keeps new users away, and must be held until the index is written.
    fn user(
        &self,
        id: &Digest,
        other: OtherUser<'_>,
        locks: &mut Vec<File>,
    ) -> Result<Option<String>> {
        let lock = File::open(self.layout.root(id)).ok();
        let is_pinned = lock.as_ref().is_some_and(|lock| lock.try_lock().is_err());
        let user =
            self.layout.users()?.remove(id).or(is_pinned.then(|| "a running container".into()));
        let user = user.map_or_else(|| other(id), |user| Ok(Some(user)))?;
        locks.extend(lock.filter(|_| user.is_none()));
        Ok(user)
    }

    /// Returns false if a transaction prevents it.
    fn collect_garbage(&self, build_cache: bool) -> Result<bool> {
        let lock = File::open(self.path("blobs")).context(self.layout.folder.display())?;
        if lock.try_lock().is_err() {
            return Ok(false);
        }
        for folder in
            ["cache", "mounts"].into_iter().filter(|_| build_cache).chain(["partial", "tmp"])
        {
            self.remove_unless(folder, |_| false)?;
        }
        let mut layers = crate::build::cached_layers(self);
        let mut blobs = HashSet::new();
        for manifest in self.layout.index()?.manifests.into_keys() {
            let image = self.image(&manifest)?;
            layers.extend(image.layers());
            blobs.extend([manifest, image.id().clone()]);
        }
        if let Some((id, user)) = self.layout.users()?.iter().find(|(id, _)| !blobs.contains(id)) {
            return fail(format!(
                "the index has lost image {}, which {user} uses; get that image again, or remove its user",
                id.short()
            ));
        }
        blobs.extend(layers.iter().map(|layer| layer.blob.digest.clone()));
        self.remove_unless("blobs", |digest| blobs.contains(digest))?;
        self.remove_unless("roots", |id| blobs.contains(id))?;
        self.remove_unless("layers", |diff_id| layers.iter().any(|it| it.diff_id == *diff_id))?;
        Ok(true)
    }

    /// Empties one of the store's folders, except for some digests.
    pub(super) fn remove_unless(
        &self,
        folder: &str,
        stays: impl Fn(&Digest) -> bool,
    ) -> Result<()> {
        for entry in self.path(folder).read_dir().into_iter().flatten().flatten() {
            if !entry.file_name().to_str().and_then(Digest::from_hex).is_some_and(|it| stays(&it)) {
                // A layer that is half removed must not keep its name.
                let doomed = self.path("tmp").join(entry.file_name());
                fs::rename(entry.path(), &doomed)
                    .and_then(|()| remove_tree(&doomed))
                    .context(entry.path().display())?;
            }
        }
        Ok(())
    }
}

fn tags(index: &Index, id: &Digest) -> usize {
    index.names_of(id).filter(|name| !name.contains('@')).count()
}

fn untag(index: &mut Index, id: &Digest, removed: &mut Removed) {
    removed.untagged.extend(index.names_of(id).cloned());
    index.names.retain(|name, _| !removed.untagged.contains(name));
}

fn delete(index: &mut Index, id: &Digest, removed: &mut Removed) {
    index.manifests.retain(|_, other| other != id);
    removed.deleted.push(id.clone());
}
