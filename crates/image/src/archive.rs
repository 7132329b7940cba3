//! Image archives. DVS reads Docker's and OCI's format, and writes one that is both.

use crate::config::nullable;
use crate::error::{Context, Result, fail};
use crate::layer::pack::{Content, Entries, Entry};
use crate::layer::stack::Node;
use crate::layer::{self, unpack};
use crate::manifest::{Blob, Manifest, read_document};
use crate::pull::{Attempt, Pull, Source};
use crate::store::{Image, Transaction};
use crate::{Digest, Name, Progress, digest_of, hash};
use oci_spec::image::{ANNOTATION_REF_NAME, Descriptor, ImageIndex};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;

/// The annotation in which Docker and containerd put an image's full name.
const FULL_NAME: &str = "io.containerd.image.name";

/// An image with the names that it has in an archive.
pub type Tagged = (Image, Vec<Name>);

/// An item of Docker's `manifest.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default, deserialize_with = "nullable")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<String>,
}

/// Stores the images of an archive, which may be compressed.
///
/// # Errors
/// It is not an image archive, or it is damaged.
pub fn load(pull: &Pull<'_>, from: impl Read) -> Result<Vec<Tagged>> {
    // The list of images may come last, and the input may be a pipe.
    let scratch = pull.transaction.store.scratch()?;
    layer::decompress(from)
        .and_then(|from| unpack::unpack(from, &scratch.0))
        .context("reading the archive")?;
    load_folder(pull, &scratch.0)
}

/// Stores the images of an unpacked archive, such as an OCI layout.
///
/// # Errors
/// As [`load`].
pub fn load_folder(pull: &Pull<'_>, folder: &Path) -> Result<Vec<Tagged>> {
    let mut archive = Archive { root: Node::of_folder(folder), paths: HashMap::new() };
    let images = if archive.open("index.json").is_ok() {
        archive.oci_images(pull)?
    } else if archive.open("manifest.json").is_ok() {
        archive.docker_images()?
    } else {
        return fail(
            "it has no index.json or manifest.json; give an archive of docker save or an OCI layout",
        );
    };
    images
        .into_iter()
        .map(|(document, names)| Ok((pull.copy(&archive, document, &names)?, names)))
        .collect()
}

struct Archive {
    root: Node,
    /// Blobs that are not at their place in an OCI layout.
    paths: HashMap<Digest, String>,
}

impl Archive {
    fn open(&self, path: &str) -> Result<File> {
        let node =
            self.root.resolve(path.as_ref()).and_then(|it| self.root.get(&it)).context(path)?;
        match node.map(|node| node.entry.content) {
            Some(Content::File { path: real, .. }) => File::open(real).context(path),
            _ => fail(format!("the archive has no file {path:.200}")),
        }
    }

    fn read(&self, path: &str) -> Result<Vec<u8>> {
        read_document(self.open(path)?).context(path)
    }

    fn oci_images(&self, pull: &Pull<'_>) -> Result<Vec<(Vec<u8>, Vec<Name>)>> {
        let index: ImageIndex =
            serde_json::from_slice(&self.read("index.json")?).context("index.json")?;
        let images = index.manifests().iter().filter(|it| is_image(it)).map(|entry| {
            let annotation = |key| entry.annotations().as_ref()?.get(key);
            // A bare tag names no repository.
            let name = annotation(FULL_NAME)
                .or(annotation(ANNOTATION_REF_NAME).filter(|it| it.contains([':', '/'])));
            let names = Vec::from_iter(name.and_then(|name| Name::parse_tag(name).ok()));
            Ok((pull.document(self, &entry.digest().to_string().try_into()?)?, names))
        });
        match images.collect::<Result<Vec<_>>>()? {
            images if images.is_empty() => fail("index.json lists no image"),
            images => Ok(images),
        }
    }

    /// Docker's format has no manifests, so they are made here.
    fn docker_images(&mut self) -> Result<Vec<(Vec<u8>, Vec<Name>)>> {
        let listed: Vec<DockerImage> =
            serde_json::from_slice(&self.read("manifest.json")?).context("manifest.json")?;
        let mut images = Vec::new();
        for image in listed {
            let configuration = self.read(&image.config)?;
            if let Some(id) =
                Path::new(&image.config).file_stem().and_then(|it| Digest::from_hex(it.to_str()?))
            {
                hash::verify(&digest_of(&configuration), &id).context("the configuration")?;
            }
            self.paths.insert(digest_of(&configuration), image.config);
            let mut layers = Vec::new();
            for path in image.layers {
                let format = layer::format_of(&layer::head(self.open(&path)?).context(&path)?);
                let hashed = hash::copy(self.open(&path)?, io::sink()).context(&path)?;
                layers.push(Blob {
                    media_type: format.into(),
                    digest: hashed.digest(),
                    size: hashed.length,
                });
                self.paths.insert(hashed.digest(), path);
            }
            let names =
                image.repo_tags.iter().map(|it| Name::parse_tag(it)).collect::<Result<_>>()?;
            images.push((Manifest::encode(&configuration, &layers), names));
        }
        Ok(images)
    }
}

impl Source for Archive {
    fn blob(&self, digest: &Digest, offset: u64) -> Attempt<Box<dyn Read + '_>> {
        let path = self.paths.get(digest).cloned().unwrap_or_else(|| blob_path(digest));
        let mut file = self.open(&path)?;
        if offset > 0 && offset >= file.metadata().context(&path)?.len() {
            return Err(dvs_api::ErrorKind::Other
                .error(format!("{path} is too short; save the archive again")));
        }
        file.seek(io::SeekFrom::Start(offset)).context(path)?;
        Ok(Box::new(file))
    }
}

/// An index also lists attestations, signatures and other artifacts.
fn is_image(entry: &Descriptor) -> bool {
    let has = |key: &str| entry.annotations().as_ref().is_some_and(|it| it.contains_key(key));
    !has("io.containerd.manifest.subject")
        && !has("vnd.docker.reference.digest")
        && entry.platform().as_ref().is_none_or(|it| it.os().to_string() != "unknown")
        // Some tools give an image the type of its configuration.
        && entry.artifact_type().as_ref().is_none_or(|it| it.to_string().ends_with("image.config.v1+json") || it.to_string().ends_with("container.image.v1+json"))
}

fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Writes images as an archive.
///
/// # Errors
/// Those of reading the store and of writing.
pub fn save(
    transaction: &Transaction<'_>,
    images: &[Tagged],
    to: impl Write,
    progress: &Progress,
) -> Result<()> {
    let (mut entries, mut index, mut listed) = (Entries::default(), Vec::new(), Vec::new());
    let mut add = |path: &str, content| {
        entries
            .0
            .insert(Path::new("/").join(path), Entry { modified: 0, ..Entry::new(content, 0o644) })
    };
    let mut size = 0;
    for (Image { manifest, .. }, names) in images {
        for blob in manifest.blobs() {
            let file = Content::File {
                path: transaction.store.layout.blob(&blob.digest),
                size: blob.size,
                inode: None,
            };
            size += add(&blob_path(&blob.digest), file).map_or(blob.size, |_| 0);
        }
        index.extend(names.is_empty().then(|| json!(manifest.blob)));
        for name in names {
            let mut entry = json!(manifest.blob);
            entry["annotations"] =
                json!({ FULL_NAME: name.to_string(), ANNOTATION_REF_NAME: name.tag });
            index.push(entry);
        }
        listed.push(DockerImage {
            config: blob_path(&manifest.config.digest),
            repo_tags: names.iter().map(Name::short).collect(),
            layers: manifest.layers.iter().map(|it| blob_path(&it.digest)).collect(),
        });
    }
    let index = json!({ "schemaVersion": 2, "mediaType": oci_client::manifest::OCI_IMAGE_INDEX_MEDIA_TYPE, "manifests": index });
    for (path, json) in [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", index),
        ("manifest.json", json!(listed)),
    ] {
        add(path, Content::Text(json.to_string()));
    }
    let Some((first, _)) = images.first() else { return fail("no image was named") };
    let bar = progress.bar(&Blob { size, ..first.manifest.config.clone() }, "Saving");
    let to = io::BufWriter::with_capacity(hash::BUFFER, bar.wrap_write(to));
    entries.pack(to).and_then(|mut to| to.flush()).context("writing the archive")
}
