//! `dvs pull`, and where a missing image comes from: this host, then another node, then the registry.

use super::{Report, print_result, store};
use crate::failure::{Failure, print_warning};
use dvs_api::ErrorKind;
use dvs_image::manifest::Platform;
use dvs_image::pull::Pull;
use dvs_image::store::Image;
use dvs_image::{Digest, Name, Progress, peer, registry};
use dvs_store::folders::Folders;

/// When the registry is asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PullPolicy {
    /// If no node has the image.
    #[default]
    Missing,
    /// Every time.
    Always,
    /// Use only images that a node has.
    Never,
}

/// Arguments of `dvs pull`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs pull alpine
  dvs pull registry.example.com/team/app:1.2

If the registry cannot be reached, the image comes from another node that has it.")]
pub(crate) struct PullArguments {
    /// The image.
    #[arg(value_name = "NAME[:TAG|@DIGEST]")]
    image: String,
    /// Which image of a multi-platform index [default: this machine's].
    #[arg(long, value_name = "OS/ARCH")]
    platform: Option<Platform>,
    #[command(flatten)]
    report: Report,
}

pub(super) fn command(
    PullArguments { image: word, platform, report }: PullArguments,
) -> Result<u8, Failure> {
    let (name, store, progress) = (Name::parse(&word)?, store(), &report.progress());
    let before = store.find(&name.to_string()).ok().flatten();
    let (image, digest) = refresh(
        &Pull { transaction: &store.begin()?, platform: platform.unwrap_or_default(), progress },
        &name,
    )?;
    let is_new = before.is_none_or(|before| before.id() != image.id());
    progress.line(&format!("Digest: {digest}"));
    progress.line(&format!(
        "Status: {} for {}",
        if is_new { "Downloaded newer image" } else { "Image is up to date" },
        name.short()
    ));
    let json = serde_json::json!({ "image": name.short(), "id": image.id(), "digest": digest, "updated": is_new });
    print_result(report.json, &name.to_string(), &json)
}

/// Finds an image by name or id, and pulls it if the policy says so.
pub(crate) fn obtain(
    word: &str,
    policy: PullPolicy,
    progress: &Progress,
) -> Result<Image, Failure> {
    let store = store();
    let is_id = word.starts_with("sha256:") || Digest::from_hex(word).is_some();
    let policy = if is_id { PullPolicy::Never } else { policy };
    if policy != PullPolicy::Always
        && let Some(image) = store.find(word)?
    {
        return Ok(image);
    }
    let name = Name::parse(word)?;
    let pull = Pull { transaction: &store.begin()?, platform: Platform::default(), progress };
    match policy {
        PullPolicy::Always => Ok(refresh(&pull, &name)?.0),
        PullPolicy::Never => from_cluster(&pull, word).map_or_else(|| store.get(word), Ok),
        PullPolicy::Missing => {
            from_cluster(&pull, word).map_or_else(|| Ok(registry::pull(&pull, &name)?.0), Ok)
        }
    }
}

/// Asks the registry, and the other nodes only if that cannot be reached.
fn refresh(pull: &Pull<'_>, name: &Name) -> Result<(Image, Digest), Failure> {
    match registry::pull(pull, name) {
        Err(error)
            if error.kind == ErrorKind::Unavailable && pull.platform == Platform::default() =>
        {
            let Some(image) = from_cluster(pull, &name.short()) else { return Err(error.failure) };
            print_warning(&format!("using another node's copy, which may be out of date: {error}"));
            let digest = image.manifest.blob.digest.clone();
            Ok((image, digest))
        }
        pulled => Ok(pulled?),
    }
}

fn from_cluster(pull: &Pull<'_>, word: &str) -> Option<Image> {
    // The nodes of one host share its store and its links.
    let daemon = Folders::of_process().live_nodes().into_iter().next()?;
    peer::pull(pull, &daemon, word).inspect_err(|failure| print_warning(&failure.message)).ok()?
}
