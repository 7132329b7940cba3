//! Translates a service's `image`, `build`, `pull_policy` and `platform`.

use super::service::pairs;
use super::{Context, Failure, Field, expand_home, secrets};
use dvs_api::protocol::ImageOption;
use dvs_engine::images::PullPolicy;
use dvs_image::Name;
use dvs_image::manifest::Platform;
use std::path::PathBuf;

const BUILD_KEYS: &str = "context, dockerfile, dockerfile_inline, args, target, labels, tags, secrets, network, no_cache, pull";

/// How an image is built. The fields mean what the flags of `dvs build` do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// The folder that `COPY` and `ADD` read.
    pub context: PathBuf,
    /// The Dockerfile's path.
    pub dockerfile: Option<PathBuf>,
    /// The Dockerfile's text.
    pub inline: Option<String>,
    /// The image's names.
    pub tags: Vec<String>,
    /// Each is `NAME=VALUE`.
    pub arguments: Vec<String>,
    /// The stage.
    pub target: Option<String>,
    /// Each is `NAME=VALUE`.
    pub labels: Vec<String>,
    /// Each is `id=ID,src=FILE` or `id=ID,env=NAME`.
    pub secrets: Vec<String>,
    /// `default`, `none` or `host`.
    pub network: Option<String>,
    /// Every step is executed.
    pub no_cache: bool,
    /// The registries are asked for newer base images.
    pub pull: bool,
}

/// The OCI image of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceImage {
    pub(crate) name: String,
    pub(crate) build: Option<Build>,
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
    let build = build.map(|build| translate_build(context, &name, &build, warnings)).transpose()?;
    Ok(Some(ServiceImage { name, build, always_build: written == "build", policy }))
}

fn check_platform(field: &Field<'_>) -> Result<(), Failure> {
    field
        .text()?
        .parse()
        .and_then(|it: Platform| it.check_native())
        .map_err(|failure| field.error(failure))
}

fn translate_build(
    context: &Context<'_>,
    name: &str,
    options: &Field<'_>,
    warnings: &mut Vec<String>,
) -> Result<Build, Failure> {
    let variable = context.around.variable;
    let folder = Some(expand_home(&options.text_of("context")?, options, variable)?)
        .filter(|it| !it.is_empty());
    let mut build = Build {
        context: folder.unwrap_or(".".into()).into(),
        tags: vec![name.into()],
        ..Build::default()
    };
    for (key, field) in options.options()? {
        match key {
            "context" => {}
            "dockerfile" => build.dockerfile = Some(build.context.join(field.text()?)),
            "dockerfile_inline" => build.inline = Some(field.text()?),
            "target" => build.target = Some(field.text()?),
            "network" => match field.text()?.as_str() {
                network @ ("default" | "none" | "host") => build.network = Some(network.into()),
                other => return Err(field.unknown(other, "default, none, host")),
            },
            "no_cache" => build.no_cache = field.flag()?,
            "pull" => build.pull = field.flag()?,
            "tags" => build.tags.extend(field.texts()?),
            "labels" => {
                let label = |(name, value): (_, Option<String>)| {
                    format!("{name}={}", value.unwrap_or_default())
                };
                build.labels = pairs(&field)?.into_iter().map(label).collect();
            }
            "args" => {
                let argument = |(name, value): (String, Option<String>)| {
                    Some(format!("{name}={}", value.or_else(|| variable(&name))?))
                };
                build.arguments = pairs(&field)?.into_iter().filter_map(argument).collect();
            }
            "secrets" => {
                for item in field.items()? {
                    build.secrets.push(secrets::for_build(context, &item)?);
                }
            }
            "cache_from" | "cache_to" | "platforms" | "shm_size" | "ulimits" | "isolation"
            | "provenance" | "sbom" => {
                warnings.push(field.error("it has no effect").message);
            }
            _ => return Err(field.error(format!("it is not supported; there are {BUILD_KEYS}"))),
        }
    }
    if build.dockerfile.is_some() && build.inline.is_some() {
        return Err(options.error("dockerfile cannot be used with dockerfile_inline; remove one"));
    }
    Ok(build)
}
