//! Finds images: on this host, then on another node, then in a registry.

use crate::Engine;
use crate::syntax::Choice;
use crate::users::{Census, Subject, Unreachable, User};
use dvs_api::{Error, ErrorKind, Failure};
use dvs_image::manifest::Platform;
use dvs_image::pull::Pull;
use dvs_image::registry::Credentials;
use dvs_image::store::{Image, Store};
use dvs_image::{Digest, Name, Progress, peer, registry};
use dvs_store::images::Index;
use serde::{Deserialize, Serialize};

/// Makes a name mean an OCI image, even if there is a folder of that name.
pub const OCI_PREFIX: &str = "docker://";

/// When the registry is asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// If no node has the image.
    #[default]
    Missing,
    /// Every time.
    Always,
    /// Not at all.
    Never,
}

impl Choice for PullPolicy {
    const ALL: &[(Self, &str, &str)] = &[
        (PullPolicy::Missing, "missing", "If no node has the image"),
        (PullPolicy::Always, "always", "Every time"),
        (PullPolicy::Never, "never", "Use only images that a node has"),
    ];
}

/// The names of an image: those with a tag, and those with a digest.
pub fn names(index: &Index, id: &Digest) -> (Vec<Name>, Vec<Name>) {
    index.names_of(id).flat_map(|it| Name::parse(it)).partition(|it| it.digest.is_none())
}

impl Engine {
    /// This host's image store.
    #[must_use]
    pub fn images(&self) -> Store {
        Store::new(&self.folders.state)
    }

    /// Finds an image by name or id, and pulls it if the policy says so.
    pub fn obtain_image(
        &self,
        word: &str,
        policy: PullPolicy,
        progress: &Progress,
    ) -> Result<Image, Error> {
        self.obtain_image_as(word, policy, None, progress)
    }

    /// Like [`Engine::obtain_image`]. The credentials replace the stored ones.
    pub fn obtain_image_as(
        &self,
        word: &str,
        policy: PullPolicy,
        credentials: Option<&Credentials>,
        progress: &Progress,
    ) -> Result<Image, Error> {
        let store = self.images();
        let is_id = word.starts_with("sha256:") || Digest::from_hex(word).is_some();
        let policy = if is_id { PullPolicy::Never } else { policy };
        if policy != PullPolicy::Always
            && let Some(image) = store.find(word)?
        {
            return Ok(image);
        }
        let name = Name::parse(word).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        let pull = Pull { transaction: &store.begin()?, platform: Platform::default(), progress };
        if policy == PullPolicy::Always {
            return Ok(self.refresh_image_as(&pull, &name, credentials)?.0);
        }
        match self.pull_from_cluster(&pull, word) {
            Some(image) => Ok(image),
            None if policy == PullPolicy::Never => {
                store.get(word).map_err(|it| ErrorKind::NotFound.wrap(it))
            }
            None => Ok(registry::pull_as(&pull, &name, credentials)?.0),
        }
    }

    /// Asks the registry, and the other nodes only if that cannot be reached.
    pub fn refresh_image(&self, pull: &Pull<'_>, name: &Name) -> Result<(Image, Digest), Error> {
        self.refresh_image_as(pull, name, None)
    }

    /// Like [`Engine::refresh_image`]. The credentials replace the stored ones.
    pub fn refresh_image_as(
        &self,
        pull: &Pull<'_>,
        name: &Name,
        credentials: Option<&Credentials>,
    ) -> Result<(Image, Digest), Error> {
        match registry::pull_as(pull, name, credentials) {
            Err(error)
                if error.kind == ErrorKind::Unavailable && pull.platform == Platform::default() =>
            {
                let Some(image) = self.pull_from_cluster(pull, &name.short()) else {
                    return Err(error);
                };
                self.warn(&format!("using another node's copy, which may be out of date: {error}"));
                let digest = image.manifest.blob.digest.clone();
                Ok((image, digest))
            }
            pulled => pulled,
        }
    }

    fn pull_from_cluster(&self, pull: &Pull<'_>, word: &str) -> Option<Image> {
        // The nodes of one host share its store and its links.
        let daemon = self.folders.live_nodes().into_iter().next()?;
        peer::pull(pull, &daemon, word).inspect_err(|failure| self.warn(&failure.message)).ok()?
    }

    /// Finds the users of images in the whole cluster. It is asked once, before the store is locked.
    pub fn image_user(
        &self,
        unreachable: Unreachable,
    ) -> impl Fn(&Digest) -> Result<Option<String>, Failure> + use<> {
        let census = Census::take(self, false, unreachable);
        move |id| {
            let users = census.users(Subject::Image(id)).map_err(|why| {
                Failure::new(format!(
                    "image {} may be in use: {why}; to remove it anyway, add --ignore-unreachable",
                    id.short()
                ))
            })?;
            Ok(users.first().map(User::to_string))
        }
    }
}
