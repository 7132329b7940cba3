//! Translates a service's `image`, `build`, `pull_policy` and `platform`.

use super::service::pairs;
use super::{Context, Failure, Field, expand_home, secrets};
use crate::images::pull::PullPolicy;
use dvs_api::protocol::ImageOption;
use dvs_image::Name;
use dvs_image::manifest::Platform;
use std::path::Path;

/// The OCI image of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceImage {
    pub(crate) name: String,
    /// The arguments of `dvs build`, if the image is built.
    pub(crate) build: Option<Vec<String>>,
    /// `pull_policy: build`.
    pub(crate) always_build: bool,
    pub(crate) policy: Option<PullPolicy>,
}

/// `None` if the service has the host's files, a folder or a snapshot.
pub(super) fn translate(
    context: &Context<'_>,
    service: &str,
    field: &Field<'_>,
    warnings: &mut Vec<String>,
) -> Result<Option<ServiceImage>, Failure> {
    let (written, build) = (field.text_of("image")?, field.get("build"));
    let is_local = written == "host"
        || written.starts_with(ImageOption::SNAPSHOT)
        || written.starts_with(['.', '/']);
    let name = match &build {
        None if is_local || written.is_empty() => return Ok(None),
        Some(build) if is_local => {
            return Err(build.error(format!(
                "a built image cannot be called {written}; change or remove image"
            )));
        }
        _ if written.is_empty() => {
            let words =
                [context.project, service].into_iter().flat_map(|it| it.split(['.', '_', '-']));
            let plain = format!("{}-{service}", context.project).to_lowercase();
            if Name::parse(&plain).is_ok() {
                plain
            } else {
                Vec::from_iter(words.filter(|it| !it.is_empty())).join("-").to_lowercase()
            }
        }
        _ => written,
    };
    Name::parse(&name)
        .map_err(|failure| field.get("image").as_ref().unwrap_or(field).error(failure))?;
    field.get("platform").as_ref().map(check_platform).transpose()?;
    let written = field.text_of("pull_policy")?;
    let policy = match written.as_str() {
        "" | "build" => None,
        "always" => Some(PullPolicy::Always),
        "never" => Some(PullPolicy::Never),
        "missing" | "if_not_present" => Some(PullPolicy::Missing),
        other => {
            return Err(field
                .require("pull_policy")?
                .unknown(other, "always, never, missing, build"));
        }
    };
    let build = build.map(|build| build_words(context, &name, &build, warnings)).transpose()?;
    Ok(Some(ServiceImage { name, build, always_build: written == "build", policy }))
}

fn check_platform(field: &Field<'_>) -> Result<(), Failure> {
    field
        .text()?
        .parse()
        .and_then(|it: Platform| it.check_native())
        .map_err(|failure| field.error(failure))
}

fn build_words(
    context: &Context<'_>,
    name: &str,
    build: &Field<'_>,
    warnings: &mut Vec<String>,
) -> Result<Vec<String>, Failure> {
    let variable = context.around.variable;
    let folder = Some(expand_home(&build.text_of("context")?, build, variable)?)
        .filter(|it| !it.is_empty())
        .unwrap_or(".".into());
    let mut words = vec!["build".to_owned(), format!("--tag={name}")];
    for (key, field) in build.options()? {
        match key {
            "context" => {}
            "dockerfile" => words.push(format!("--file={}", Path::new(&folder).join(field.text()?).display())),
            "dockerfile_inline" => words.push(format!("--inline={}", field.text()?)),
            "target" | "network" => words.push(format!("--{key}={}", field.text()?)),
            "no_cache" | "pull" => words.extend(field.flag()?.then(|| format!("--{}", key.replace('_', "-")))),
            "tags" => words.extend(field.texts()?.iter().map(|tag| format!("--tag={tag}"))),
            "labels" => words.extend(pairs(&field)?.into_iter().map(|(name, value)| format!("--label={name}={}", value.unwrap_or_default()))),
            "args" => words.extend(pairs(&field)?.into_iter().filter_map(|(name, value)| Some(format!("--build-arg={name}={}", value.or_else(|| variable(&name))?)))),
            "secrets" => {
                for item in field.items()? {
                    words.push(secrets::for_build(context, &item)?);
                }
            }
            "cache_from" | "cache_to" | "platforms" | "shm_size" | "ulimits" | "isolation" | "provenance" | "sbom" => {
                warnings.push(field.error("it has no effect").message);
            }
            _ => return Err(field.error("it is not supported; there are context, dockerfile, dockerfile_inline, args, target, labels, tags, secrets, network, no_cache, pull")),
        }
    }
    Ok([words, vec!["--".into(), folder]].concat())
}
