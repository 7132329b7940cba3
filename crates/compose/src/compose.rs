//! Turns compose files into a project. Pure: text in, services out.
//!
//! A service becomes a list of the engine's named options, so that each means what the flag of `dvs run` does.
//! What compose knows and we do not have is warned about where the services still make sense
//! without it, and refused where they do not.

mod dependencies;
mod deploy;
mod images;
mod resources;
mod secrets;
mod service;
mod volumes;

use super::field::Field;
use super::interpolation::{Variable, filled, interpolate};
use super::{merge, yaml};
pub(super) use dependencies::{Condition, Dependency};
use dvs_api::Failure;
pub use images::Build;
pub(super) use images::ServiceImage;
pub(super) use resources::Resource;
use resources::Resources;
pub(super) use secrets::{Secret, SecretSource};
use serde_norway::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Most services of one project.
const MAX_SERVICES: usize = 256;

/// Label with the project's name.
pub(crate) const PROJECT: &str = "dvs.project";
/// Label with the service's name.
pub(crate) const SERVICE: &str = "dvs.service";
/// Label with a mark of what the service was made from.
pub(crate) const MARK: &str = "dvs.mark";
/// Label with the value of `init`. Containers of releases that ignored `init: false` lack it.
pub(crate) const INIT: &str = "dvs.init";
/// Label of a service that has secrets or configs; see [`Service::secrets_mark`].
pub(crate) const SECRETS: &str = "dvs.secrets";
/// Label with the project's folder. Containers from before volumes had recorded owners lack it.
pub(crate) const DIRECTORY: &str = "dvs.directory";

/// Why keys are refused.
const WEAKER: &str = "not supported yet, and without it there is less confinement than the file asks for; remove the key if that is acceptable";
const INCOMPLETE: &str = "not supported yet; copy the settings that it refers to into this file";

/// The merged files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Project {
    pub(super) name: String,
    /// How many nodes it wants to run.
    pub(super) nodes: Option<u16>,
    /// The selected services, in the order in which they are started.
    pub(super) services: Vec<Service>,
    /// The names of the others, whose containers are left alone.
    pub(super) unselected: Vec<String>,
    /// The top-level `volumes`, if there is such a section.
    pub(super) volumes: Option<Vec<Resource>>,
    pub(super) warnings: Vec<String>,
}

/// A service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Service {
    /// Its name in the file.
    pub(super) name: String,
    /// Its container's name.
    pub(super) container: String,
    /// Its options as `--name=value`, with its name and labels, and its command after `--`.
    pub(super) words: Vec<String>,
    /// Shared folders of the host that are made if nothing is there.
    pub(super) folders: Vec<String>,
    /// The named volumes that it mounts.
    pub(super) volumes: Vec<Resource>,
    /// A health check that runs without a shell.
    pub(super) health_arguments: Vec<String>,
    /// Changes when the words do.
    pub(super) mark: String,
    pub(super) dependencies: Vec<Dependency>,
    pub(super) image: Option<ServiceImage>,
    /// Its `deploy` as options of a service, or the mistake in it. It is not part of the mark.
    pub(super) deployment: Vec<(&'static str, String)>,
    pub(super) deployment_error: Option<Failure>,
    /// Its secrets and configs. The first release ignored them, so they are not part of the mark.
    pub(super) secrets: Vec<Secret>,
    /// Why one of those cannot be provided. This must not prevent `dvs down`.
    pub(super) secret_error: Option<Failure>,
    /// Targets of volumes with `nocopy` in the long form, which is not part of the mark either.
    pub(super) no_copy: Vec<std::path::PathBuf>,
    /// It has `init: false`. Earlier releases ignored that, so it is not part of the mark.
    pub(super) program_is_init: bool,
    /// The names of the project's entries in its networks. Adding an entry must not change the mark of the others.
    pub(super) project_names: Vec<String>,
}

impl Service {
    /// The values of an option.
    fn values<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        self.words.iter().take_while(|it| *it != "--").filter_map(move |it| it.strip_prefix(prefix))
    }

    /// The value of the label [`INIT`].
    pub(super) fn init_mark(&self) -> &'static str {
        if self.program_is_init { "false" } else { "true" }
    }

    /// The value of the label [`SECRETS`]: a digest of the secrets and configs, without their contents.
    pub(super) fn secrets_mark(&self) -> Option<String> {
        let mut secrets = self.secrets.clone();
        for secret in &mut secrets {
            if let SecretSource::Text(text) = &mut secret.source {
                text.clear();
            }
        }
        digest(&secrets).map(|digest| format!("2-{digest}"))
    }

    /// The value that releases without encrypted secrets gave that label.
    pub(super) fn legacy_secrets_mark(&self) -> Option<String> {
        digest(&self.secrets)
    }
}

fn digest(secrets: &[Secret]) -> Option<String> {
    let json = serde_json::to_vec(secrets).ok().filter(|_| !secrets.is_empty())?;
    Some(dvs_image::digest_of(&json).short().to_owned())
}

/// What files are read in.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    /// The name of the project's folder.
    pub(super) folder: &'a str,
    /// The project's name, if the command line says it.
    pub(super) name: Option<&'a str>,
    /// The active profiles.
    pub(super) profiles: &'a [String],
    /// The services that the command line names.
    pub(super) services: &'a [String],
    /// The caller's environment and `.env`.
    pub(super) variable: Variable<'a>,
    /// The text of another file, if there is one.
    pub(super) file: &'a dyn Fn(&str) -> Result<Option<String>, Failure>,
}

/// What all services of a project share while they are translated.
struct Context<'a> {
    around: Surroundings<'a>,
    project: &'a str,
    root: Field<'a>,
    networks: Resources,
    volumes: Resources,
}

/// One warning for each variable that was used and not set.
pub(super) fn unset_warnings(names: Vec<String>) -> impl Iterator<Item = String> {
    BTreeSet::from_iter(names)
        .into_iter()
        .map(|name| format!("the variable {name} is not set; it is taken as empty"))
}

/// Reads files, each given by its name and text. Errors and warnings name the file and the place in it.
pub(super) fn parse(
    files: &[(String, String)],
    around: Surroundings<'_>,
) -> Result<Project, Failure> {
    let failed = |file: &str, what: String| Failure::new(format!("{file}: {what}"));
    let all = files.iter().map(|(file, _)| file.as_str()).collect::<Vec<_>>().join(" + ");
    let mut documents = Vec::new();
    for (file, text) in files {
        documents.extend(
            yaml::parse(text).map_err(|what| failed(file, what))?.into_iter().map(|it| (file, it)),
        );
    }
    let written =
        documents.iter().rev().find_map(|(_, document)| Field::root(document).get("name"));
    let name = project_name(written, around).map_err(|failure| failed(&all, failure.message))?;
    let variable = |wanted: &str| match wanted {
        "COMPOSE_PROJECT_NAME" => Some(name.clone()),
        _ => (around.variable)(wanted),
    };
    let (mut root, mut unset) = (Value::Null, Vec::new());
    for (file, mut document) in documents {
        interpolate(&mut document, &variable, &mut unset)
            .map_err(|failure| failed(file, failure.message))?;
        merge::merge(&mut root, document);
    }
    let around = Surroundings { variable: &variable, ..around };
    let project = translate(&Field::root(&root), &name, around)
        .map_err(|failure| failed(&all, failure.message))?;
    let warnings =
        unset_warnings(unset).chain(project.warnings).map(|warning| format!("{all}: {warning}"));
    Ok(Project { warnings: warnings.collect(), ..project })
}

fn project_name(written: Option<Field<'_>>, around: Surroundings<'_>) -> Result<String, Failure> {
    let given =
        around.name.map(str::to_owned).or_else(|| (around.variable)("COMPOSE_PROJECT_NAME"));
    let name = match (given.filter(|name| !name.is_empty()), written) {
        (None, Some(field)) => filled(&field.text()?, around.variable, &mut Vec::new())?,
        (given, _) => given.unwrap_or_default(),
    };
    let name = if name.is_empty() { plain_name(around.folder) } else { name };
    dvs_api::names::check("project", &name).map(|()| name)
}

/// Letters, digits, `_`, `.`, `-` of a folder's name.
fn plain_name(folder: &str) -> String {
    let fits = |c: &char| c.is_ascii_alphanumeric() || "_.-".contains(*c);
    let name: String = folder.chars().filter(fits).collect();
    let name = name.trim_start_matches(['_', '.', '-']).to_ascii_lowercase();
    if name.is_empty() { "project".to_owned() } else { name }
}

fn translate(root: &Field<'_>, name: &str, around: Surroundings<'_>) -> Result<Project, Failure> {
    let mut project = Project { name: name.to_owned(), ..Project::default() };
    let warnings = &mut project.warnings;
    for (key, field) in root.options()? {
        match key {
            "nodes" => project.nodes = Some(field.node_count()?),
            "name" | "version" | "services" | "networks" | "volumes" | "secrets" | "configs" => {}
            "include" => return Err(field.error(INCOMPLETE)),
            _ => {
                return Err(
                    root.unknown(key, "name, nodes, services, networks, volumes, secrets, configs")
                );
            }
        }
    }
    let networks = Resources::read(root.get("networks"), warnings)?;
    let volumes = Resources::read(root.get("volumes"), warnings)?;
    project.volumes = volumes.all(name);
    let context = Context { around, project: name, root: root.clone(), networks, volumes };
    let mut services = BTreeMap::from_iter(root.require("services")?.entries()?);
    if services.len() > MAX_SERVICES {
        return Err(Failure::new(format!("services: more than {MAX_SERVICES}; split the project")));
    }
    for (name, dependencies) in dependencies::start_order(&services, around)? {
        let Some(field) = services.remove(name) else { continue };
        project.services.push(Service {
            dependencies,
            ..service::translate(&context, name, &field, warnings)?
        });
    }
    let names = |own: &Service| {
        let is_neighbour = |it: &&Service| {
            it.values("--network=").any(|it| own.values("--network=").any(|own| own == it))
        };
        let aliases = project
            .services
            .iter()
            .filter(is_neighbour)
            .flat_map(|it| it.values("--network-alias="));
        Vec::from_iter(BTreeSet::from_iter(aliases).into_iter().map(str::to_owned))
    };
    let all = Vec::from_iter(project.services.iter().map(names));
    project.services.iter_mut().zip(all).for_each(|(service, names)| service.project_names = names);
    project.unselected = services.into_keys().map(str::to_owned).collect();
    Ok(project)
}

/// Replaces a leading `~` by the caller's home folder.
fn expand_home(path: &str, field: &Field<'_>, variable: Variable<'_>) -> Result<String, Failure> {
    let Some(below) = path.strip_prefix('~') else { return Ok(path.to_owned()) };
    let home = variable("HOME")
        .filter(|home| home.starts_with('/') && (below.is_empty() || below.starts_with('/')));
    home.map(|home| home + below)
        .ok_or_else(|| field.error(format!("{path} is not known; write the whole path")))
}

#[cfg(test)]
mod tests;
