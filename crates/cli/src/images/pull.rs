//! `dvs pull`.

use super::{Report, print_result};
use crate::caller::engine;
use crate::failure::Failure;
use dvs_image::Name;
use dvs_image::manifest::Platform;
use dvs_image::pull::Pull;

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
    let (name, store, progress) = (Name::parse(&word)?, engine().images(), &report.progress());
    let before = store.find(&name.to_string()).ok().flatten();
    let (image, digest) = engine().refresh_image(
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
