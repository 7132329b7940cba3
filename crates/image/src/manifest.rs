//! Manifests and multi-platform indexes, in OCI's and Docker's media types.

use crate::Digest;
use crate::config::Configuration;
use crate::error::{Context, Result, fail};
use crate::layer::MAX_BYTES;
use dvs_fs::config::MAX_LAYERS;
use oci_client::manifest as types;
use oci_spec::image::{Arch, Descriptor, ImageIndex, ImageManifest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fmt;
use std::io::Read;

/// Most bytes of a manifest, an index or a configuration.
pub const MAX_DOCUMENT: u64 = 8 << 20;

/// A reference to a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Blob {
    /// What it contains.
    pub media_type: String,
    /// The digest of its bytes.
    pub digest: Digest,
    /// Its length.
    pub size: u64,
}

impl Blob {
    pub(crate) fn of(media_type: &str, bytes: &[u8]) -> Blob {
        Blob {
            media_type: media_type.into(),
            digest: crate::digest_of(bytes),
            size: bytes.len() as u64,
        }
    }

    fn checked(descriptor: &Descriptor, limit: u64) -> Result<Blob> {
        let (digest, size) =
            (Digest::try_from(descriptor.digest().to_string())?, descriptor.size());
        if size > limit {
            return fail(format!(
                "blob {} has {size} bytes, and the limit is {limit}",
                digest.short()
            ));
        }
        Ok(Blob { media_type: descriptor.media_type().to_string(), digest, size })
    }
}

/// The manifest of an image for one platform.
#[derive(Debug, Clone)]
pub struct Manifest {
    /// The manifest itself.
    pub blob: Blob,
    /// Its configuration, whose digest is the image id.
    pub config: Blob,
    /// Its packed layers, the lowest first.
    pub layers: Vec<Blob>,
}

impl Manifest {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Manifest> {
        let manifest: ImageManifest = serde_json::from_slice(bytes)
            .context("the manifest is not of OCI or Docker schema 2")?;
        let config = Blob::checked(manifest.config(), MAX_DOCUMENT)?;
        if ![types::IMAGE_CONFIG_MEDIA_TYPE, types::IMAGE_DOCKER_CONFIG_MEDIA_TYPE]
            .contains(&&*config.media_type)
        {
            return fail(format!("it is not a container image but a {:.100}", config.media_type));
        }
        if manifest.layers().len() > MAX_LAYERS {
            return fail(format!("it has more than {MAX_LAYERS} layers; join some of its steps"));
        }
        let layers = manifest
            .layers()
            .iter()
            .map(|it| Blob::checked(it, MAX_BYTES))
            .collect::<Result<Vec<_>>>()?;
        let is_tar =
            |it: &Blob| ["tar", "gzip", "zstd"].iter().any(|end| it.media_type.ends_with(end));
        if let Some(layer) = layers.iter().find(|it| !is_tar(it)) {
            return fail(format!("layers of type {:.100} are not supported", layer.media_type));
        }
        let media_type = manifest.media_type().as_ref().map(ToString::to_string);
        Ok(Manifest {
            blob: Blob::of(media_type.as_deref().unwrap_or(types::OCI_IMAGE_MEDIA_TYPE), bytes),
            config,
            layers,
        })
    }

    /// A new OCI manifest. Layers from a Docker manifest get OCI's media types, since tools refuse a mixture.
    pub(crate) fn encode(configuration: &[u8], layers: &[Blob]) -> Vec<u8> {
        let layers = layers.iter().map(|layer| {
            let suffix =
                ["+gzip", "+zstd"].into_iter().find(|it| layer.media_type.ends_with(&it[1..]));
            Blob {
                media_type: [types::IMAGE_LAYER_MEDIA_TYPE, suffix.unwrap_or("")].concat(),
                ..layer.clone()
            }
        });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": types::OCI_IMAGE_MEDIA_TYPE,
            "config": Blob::of(types::IMAGE_CONFIG_MEDIA_TYPE, configuration),
            "layers": Vec::from_iter(layers),
        });
        manifest.to_string().into_bytes()
    }

    /// The layers, the configuration and the manifest.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Blob> {
        self.layers.iter().chain([&self.config, &self.blob])
    }
}

/// `OS/ARCHITECTURE[/VARIANT]`; by default this machine's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Platform {
    pub(crate) os: String,
    pub(crate) architecture: String,
    variant: Option<String>,
}

impl Default for Platform {
    fn default() -> Self {
        Platform { os: "linux".into(), architecture: Arch::default().to_string(), variant: None }
    }
}

impl std::str::FromStr for Platform {
    type Err = dvs_api::Failure;

    fn from_str(text: &str) -> Result<Platform> {
        let normal = text.replace("x86_64", "amd64").replace("aarch64", "arm64");
        let (os, architecture, variant) = match Vec::from_iter(normal.split('/'))[..] {
            _ if text.contains(',') => return fail("give one platform at a time"),
            ["linux" | ""] => return Ok(Platform::default()),
            [architecture] => ("linux", architecture, None),
            [os, architecture] => (os, architecture, None),
            [os, architecture, variant] => (os, architecture, Some(variant.to_owned())),
            _ => return fail("write the platform as OS/ARCHITECTURE, such as linux/amd64"),
        };
        Ok(Platform { os: os.into(), architecture: architecture.into(), variant })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.os, self.architecture)?;
        self.variant.iter().try_for_each(|variant| write!(out, "/{variant}"))
    }
}

impl Platform {
    /// The platform of an image.
    #[must_use]
    pub fn of(image: &Configuration) -> Platform {
        Platform { os: image.os.clone(), architecture: image.architecture.clone(), variant: None }
    }

    /// Checks that this machine runs programs of the platform.
    ///
    /// # Errors
    /// It does not.
    pub fn check_native(&self) -> Result<()> {
        let native = Platform::default();
        if native.accepts(self) {
            return Ok(());
        }
        fail(format!("the platform {self} does not run on this machine; use {native}"))
    }

    fn accepts(&self, other: &Platform) -> bool {
        let variants_fit =
            self.variant.as_ref().zip(other.variant.as_ref()).is_none_or(|(a, b)| a == b);
        (&self.os, &self.architecture) == (&other.os, &other.architecture) && variants_fit
    }

    /// If a document is an index, its entry for this platform. The lowest variant runs on the most CPUs.
    pub(crate) fn select(&self, document: &[u8]) -> Result<Option<Digest>> {
        let json: Value = serde_json::from_slice(document).context("the manifest is not JSON")?;
        if json.get("manifests").is_none() {
            return Ok(None);
        }
        let index: ImageIndex = serde_json::from_value(json).context("the image index")?;
        let platform = |entry: &Descriptor| match entry.platform() {
            Some(it) => Platform {
                os: it.os().to_string(),
                architecture: it.architecture().to_string(),
                variant: it.variant().clone(),
            },
            None => self.clone(),
        };
        let fitting = index.manifests().iter().filter(|it| self.accepts(&platform(it)));
        let Some(entry) = fitting.min_by_key(|it| (it.platform().is_none(), platform(it).variant))
        else {
            let all = Vec::from_iter(index.manifests().iter().map(|it| platform(it).to_string()));
            return fail(format!("it has no image for {self}, only for: {:.300}", all.join(", ")));
        };
        Blob::checked(entry, MAX_DOCUMENT).map(|blob| Some(blob.digest))
    }
}

/// Reads up to [`MAX_DOCUMENT`] bytes.
pub(crate) fn read_document(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(MAX_DOCUMENT + 1).read_to_end(&mut bytes)? as u64 > MAX_DOCUMENT {
        let message = format!("it is longer than the limit of {MAX_DOCUMENT} bytes");
        return Err(std::io::Error::new(std::io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}
