//! What a container's files begin with: `--image` and `--layer`.

use super::Resolver;
use super::stored::Stored;
use crate::images::{OCI_PREFIX, PullPolicy};
use dvs_api::error::reason;
use dvs_api::guest::Vos;
use dvs_api::protocol::ImageOption;
use dvs_api::{Error, ErrorKind};
use std::path::{Path, PathBuf};

/// The folders below a container's own files, and the OCI image that they belong to.
pub(super) type Root = (ImageOption, Option<Stored>);

/// The image that the options name. A missing OCI image is pulled.
///
/// # Errors
/// A sentence that quotes the option.
pub(super) fn image(resolver: &Resolver<'_>) -> Result<Root, Error> {
    let Resolver { engine, spec, current, assumes_image, .. } = resolver;
    let invalid = |message: String| ErrorKind::InvalidInput.error(message);
    let (word, layers) = (spec.image.as_deref().unwrap_or(Path::new("host")), &spec.layers);
    let text = word.to_str().unwrap_or_default();
    if let Some(name) = text.strip_prefix(ImageOption::SNAPSHOT) {
        if !layers.is_empty() {
            return Err(invalid(
                "--layer: a snapshot has the layers of its container, and takes no others".into(),
            ));
        }
        let snapshot = dvs_store::snapshots::describe(&engine.folders.state, name)?;
        let id = snapshot.image.as_ref().and_then(|root| engine.images().layout.id_of_root(root));
        let mut stored = id
            .map(|id| Stored::obtain(resolver, &id.to_string(), PullPolicy::Never))
            .transpose()?
            .map(|it| it.1);
        stored.iter_mut().for_each(|it| text.clone_into(&mut it.name));
        return Ok((
            ImageOption::new(snapshot.image, snapshot.layers, Some(name.to_owned())),
            stored,
        ));
    }
    let layer = |word: &PathBuf| {
        let wrong = |what: &str| invalid(format!("--layer {}: {what}", word.display()));
        let real = folder(&current.join(word)).map_err(|what| wrong(&what))?;
        real.ok_or_else(|| wrong("the host's root can be the image, but not a layer"))
    };
    let layers: Vec<PathBuf> = layers.iter().map(layer).collect::<Result<_, _>>()?;
    let is_host = word == Path::new("host");
    let is_oci = !is_host && means_image(resolver, text);
    if let Some(name) = text.strip_prefix(OCI_PREFIX).or(is_oci.then_some(text)) {
        // Other guests refuse the image, so it need not be pulled for them.
        let (below, stored) = if *assumes_image || spec.vos != Vos::Linux {
            Stored::assume(engine, name)?
        } else {
            Stored::obtain(resolver, name, spec.pull)?
        };
        let layers = [below.layers(), &layers].concat();
        return Ok((
            ImageOption::new(below.folder().map(Path::to_owned), layers, None),
            Some(stored),
        ));
    }
    let lowest = (!is_host).then(|| folder(&current.join(word))).transpose().map_err(|what| {
        invalid(format!(
            "--image {}: {what}; give 'host', snapshot:NAME, a folder with a root file system, or an image's name in lower case",
            word.display()
        ))
    })?;
    Ok((ImageOption::new(lowest.flatten(), layers, None), None))
}

/// Whether a word names an OCI image. A folder of that name comes first if this host lacks the image, or if the folder
/// has a system's programs. A project's source folder often has the name of its image.
fn means_image(Resolver { engine, current, .. }: &Resolver<'_>, word: &str) -> bool {
    let Ok(name) = dvs_image::Name::parse(word) else { return false };
    let folder = current.join(word);
    if !folder.is_dir() {
        return true;
    }
    if !matches!(engine.images().find(&name.to_string()), Ok(Some(_))) {
        return false;
    }
    let is_root = ["bin/sh", "usr/bin"].iter().any(|it| folder.join(it).symlink_metadata().is_ok());
    if is_root {
        engine.warn(&format!(
            "--image {word}: using the folder; for the image write {OCI_PREFIX}{word}"
        ));
    }
    !is_root
}

/// A folder that can be read, without links; none for the host's root.
fn folder(path: &Path) -> Result<Option<PathBuf>, String> {
    let real = path.canonicalize().map_err(|error| reason(&error))?;
    if !real.is_dir() {
        return Err("not a folder".into());
    }
    real.to_str().ok_or("its path is not UTF-8")?;
    std::fs::read_dir(&real).map_err(|error| reason(&error))?;
    Ok((real != Path::new("/")).then_some(real))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(word: &str, layers: &[&str]) -> Result<ImageOption, dvs_api::Failure> {
        let layers = layers.iter().map(PathBuf::from).collect();
        let spec = crate::RunSpec { image: Some(word.into()), layers, ..Default::default() };
        super::super::tests::with_resolver(&spec, "/", |resolver| Ok(image(resolver)?.0))
    }

    #[test]
    fn images_are_looked_at() {
        assert_eq!(parse("host", &[]).unwrap(), ImageOption::Host);
        assert_eq!(parse("/", &[]).unwrap(), ImageOption::Host);
        assert_eq!(parse("usr", &[]).unwrap(), ImageOption::Directory("/usr".into()));
        for wrong in ["/no/such", "/etc/passwd"] {
            let message = parse(wrong, &[]).unwrap_err().message;
            assert!(message.starts_with(&format!("--image {wrong}: ")), "{message}");
        }
    }

    #[test]
    fn layers_are_looked_at() {
        assert_eq!(parse("host", &["usr", "/etc"]).unwrap().to_string(), "host + /usr + /etc");
        for wrong in ["/no/such", "/etc/passwd", "/usr/.."] {
            let message = parse("host", &[wrong]).unwrap_err().message;
            assert!(message.starts_with(&format!("--layer {wrong}: ")), "{message}");
        }
        assert!(parse("snapshot:x", &["usr"]).unwrap_err().message.contains("takes no others"));
    }
}
