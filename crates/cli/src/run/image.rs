//! What a container's files begin with: `--image` and `--layer`.

use crate::failure::Failure;
use dvs_api::error::reason;
use dvs_api::protocol::ImageOption;
use dvs_store::folders::Folders;
use std::path::{Path, PathBuf};

/// The image that the options name; paths may be relative to `current`.
///
/// # Errors
/// A sentence that quotes the option.
pub(super) fn image(
    word: &Path,
    layers: &[PathBuf],
    current: &Path,
) -> Result<ImageOption, Failure> {
    if let Some(name) = word.to_str().and_then(|word| word.strip_prefix(ImageOption::SNAPSHOT)) {
        if !layers.is_empty() {
            return Err(Failure::new(
                "--layer: a snapshot has the layers of its container, and takes no others",
            ));
        }
        let snapshot = dvs_store::snapshots::describe(&Folders::of_process().state, name)?;
        return Ok(ImageOption::new(snapshot.image, snapshot.layers, Some(name.to_owned())));
    }
    let lowest = (word != Path::new("host")).then(|| folder(&current.join(word)));
    let lowest = lowest.transpose().map_err(|what| {
        Failure::new(format!(
            "--image {}: {what}; give 'host', snapshot:NAME or a folder with a root file system",
            word.display()
        ))
    })?;
    let layer = |word: &PathBuf| {
        let wrong = |what: &str| Failure::new(format!("--layer {}: {what}", word.display()));
        let real = folder(&current.join(word)).map_err(|what| wrong(&what))?;
        real.ok_or_else(|| wrong("the host's root can only be the image itself"))
    };
    let layers = layers.iter().map(layer).collect::<Result<_, _>>()?;
    Ok(ImageOption::new(lowest.flatten(), layers, None))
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

    fn parse(word: &str, layers: &[&str]) -> Result<ImageOption, Failure> {
        let layers: Vec<PathBuf> = layers.iter().map(PathBuf::from).collect();
        image(Path::new(word), &layers, Path::new("/"))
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
