//! Finds a project's compose and env files and reads them.

use super::compose::{self, Project, Surroundings};
use super::dotenv::Variables;
use super::ownership;
use crate::arguments::containers::ProjectArguments;
use crate::failure::{Failure, print_warning};
use crate::text_file;
use dvs_api::error::reason;
use dvs_api::manage::ContainerDetails;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Default files, the preferred one first.
const FILES: [&str; 6] = [
    "dvs.yaml",
    "dvs.yml",
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// Override files of `dvs.yaml`, and of the others.
const OWN_OVERRIDES: [&str; 2] = ["dvs.override.yaml", "dvs.override.yml"];
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// A project whose folder is the current directory.
pub(super) struct Loaded {
    pub(super) project: Project,
    /// `None` for a project that is still kept under the target of a linked file.
    pub(super) directory: Option<PathBuf>,
}

/// The file of this machine that a command with `--host` could be mistaken to read.
pub(crate) fn local_file(arguments: &ProjectArguments) -> Option<PathBuf> {
    let candidates = if arguments.file.is_empty() {
        FILES.map(PathBuf::from).to_vec()
    } else {
        arguments.file.clone()
    };
    candidates.into_iter().find(|path| path.exists())
}

/// Reads the project, prints its warnings and changes to its folder. `services` selects some of its services.
pub(super) fn load(
    arguments: &ProjectArguments,
    services: &[String],
    containers: &[ContainerDetails],
) -> Result<Loaded, Failure> {
    let start = real(arguments.project_directory.as_deref().unwrap_or(Path::new(".")))?;
    let named_variables = named_variables(arguments)?;
    let paths = find(arguments, &start, named_variables.as_ref())?;
    let files = paths.iter().map(|path| Ok((path.display().to_string(), required_text(path)?)));
    let files = files.collect::<Result<Vec<_>, Failure>>()?;
    // A pipe, as in `-f <(...)`, has no folder.
    let first = paths.first().filter(|it| {
        arguments.project_directory.is_none() && it.is_file() && !it.starts_with("/dev")
    });
    let directory = first.map_or(Ok(start.clone()), |file| real(&file.with_file_name(".")))?;
    let parse_in = |directory: &Path| {
        // The `.env` that sets COMPOSE_FILE also goes before that of the project's folder.
        let folders = [directory]
            .into_iter()
            .chain((arguments.file.is_empty() && start != directory).then_some(&*start));
        let default = named_variables
            .is_none()
            .then(|| default_variables(folders))
            .transpose()?
            .unwrap_or_default();
        parse(arguments, services, &files, directory, named_variables.as_ref().unwrap_or(&default))
    };
    let project = parse_in(&directory);
    let link_target = first.and_then(|file| Some(file.canonicalize().ok()?.parent()?.to_owned()));
    if let Some(target) = link_target.filter(|target| *target != directory)
        && !project.as_ref().is_ok_and(|project| ownership::has_own_state(project, containers))
        && let Ok(old) = parse_in(&target)
    {
        if ownership::has_legacy_state(&old, containers) {
            print_warning(&format!(
                "using the existing project {} in {}, where the linked file is; for a separate project add --project-directory {}",
                old.name,
                target.display(),
                directory.display()
            ));
            return enter(&target, Loaded { project: old, directory: None });
        }
        let mut folders = old.services.iter().flat_map(|service| &service.folders);
        if let Some(folder) =
            folders.find(|it| target.join(it).exists() && !directory.join(it).exists())
        {
            print_warning(&format!(
                "{folder} exists only beside the linked file; to use that one add --project-directory {}",
                target.display()
            ));
        }
    }
    enter(&directory, Loaded { project: project?, directory: Some(directory.clone()) })
}

fn enter(directory: &Path, loaded: Loaded) -> Result<Loaded, Failure> {
    loaded.project.warnings.iter().for_each(|warning| print_warning(warning));
    std::env::set_current_dir(directory).map(|()| loaded).map_err(|error| failed(directory, &error))
}

fn parse(
    arguments: &ProjectArguments,
    services: &[String],
    files: &[(String, String)],
    directory: &Path,
    variables: &Variables,
) -> Result<Project, Failure> {
    let variable = |name: &str| caller(name).or_else(|| variables.get(name));
    let profiles = if arguments.profile.is_empty() {
        split(variable("COMPOSE_PROFILES"), ",")
    } else {
        arguments.profile.clone()
    };
    let around = Surroundings {
        folder: &directory.file_name().unwrap_or_default().to_string_lossy(),
        name: arguments.project_name.as_deref(),
        profiles: &profiles,
        services,
        variable: &variable,
        file: &|path| text(&directory.join(path)),
    };
    let mut project = compose::parse(files, around)?;
    project.warnings.extend(compose::unset_warnings(variables.unset.clone()));
    Ok(project)
}

/// The compose files: by `-f`, by `COMPOSE_FILE`, or the default ones of the nearest folder that has any.
fn find(
    arguments: &ProjectArguments,
    start: &Path,
    named: Option<&Variables>,
) -> Result<Vec<PathBuf>, Failure> {
    if !arguments.file.is_empty() {
        return Ok(arguments.file.clone());
    }
    let default = named
        .is_none()
        .then(|| default_variables([start].into_iter()))
        .transpose()?
        .unwrap_or_default();
    let variable = |name: &str| {
        caller(name).or_else(|| named.unwrap_or(&default).get(name)).filter(|it| !it.is_empty())
    };
    let listed =
        split(variable("COMPOSE_FILE"), &variable("COMPOSE_PATH_SEPARATOR").unwrap_or(":".into()));
    if !listed.is_empty() {
        return Ok(listed.into_iter().map(PathBuf::from).collect());
    }
    let current = real(Path::new("."))?;
    for folder in start.ancestors() {
        let folder = if folder == current { Path::new("") } else { folder };
        // A dangling link counts, or a command would act on the project of a folder above.
        let present = |names: &[&str]| {
            Vec::from_iter(
                names
                    .iter()
                    .map(|name| folder.join(name))
                    .filter(|it| it.symlink_metadata().is_ok()),
            )
        };
        let found = present(&FILES);
        let Some(file) = found.first() else { continue };
        let is_own = file.file_stem().is_some_and(|stem| stem == "dvs");
        if let Some(other) = found.get(1).filter(|_| !is_own) {
            print_warning(&format!(
                "using {} and not {}; choose with -f",
                file.display(),
                other.display()
            ));
        }
        let overrides = present(if is_own { &OWN_OVERRIDES } else { &OVERRIDES });
        return Ok([file].into_iter().chain(overrides.first()).cloned().collect());
    }
    Err(Failure::new(format!(
        "no {} in {} or above it; name the file with -f",
        FILES.join(", "),
        start.display()
    )))
}

/// The variables of `--env-file` or `COMPOSE_ENV_FILES`, which replace `.env`.
fn named_variables(arguments: &ProjectArguments) -> Result<Option<Variables>, Failure> {
    let listed =
        Vec::from_iter(split(caller("COMPOSE_ENV_FILES"), ",").into_iter().map(PathBuf::from));
    let mut variables = None;
    for path in if arguments.env_file.is_empty() { &listed } else { &arguments.env_file } {
        add_variables(variables.get_or_insert_default(), path, &required_text(path)?)?;
    }
    Ok(variables)
}

/// The variables of the `.env` files in these folders; later ones win.
fn default_variables<'a>(folders: impl Iterator<Item = &'a Path>) -> Result<Variables, Failure> {
    let mut variables = Variables::default();
    for path in folders.map(|folder| folder.join(".env")) {
        add_variables(&mut variables, &path, &text(&path)?.unwrap_or_default())?;
    }
    Ok(variables)
}

fn add_variables(variables: &mut Variables, path: &Path, text: &str) -> Result<(), Failure> {
    variables
        .parse(text, &caller, false)
        .map_err(|failure| Failure::new(format!("{}, {failure}", path.display())))
}

fn caller(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn split(list: Option<String>, separator: &str) -> Vec<String> {
    list.unwrap_or_default()
        .split(separator)
        .map(str::trim)
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .collect()
}

fn failed(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(format!("{}: {}", path.display(), reason(error)))
}

fn real(path: &Path) -> Result<PathBuf, Failure> {
    path.canonicalize().map_err(|error| failed(path, &error))
}

/// The text of a file, if there is one.
fn text(path: &Path) -> Result<Option<String>, Failure> {
    let text = match path.to_str() {
        Some("-") => text_file::read_text(std::io::stdin()),
        _ => std::fs::File::open(path).and_then(text_file::read_text),
    };
    match text {
        // Python's virtual environments are folders that are often called .env.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
            Ok(None)
        }
        text => text.map(Some).map_err(|error| failed(path, &error)),
    }
}

fn required_text(path: &Path) -> Result<String, Failure> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    text(path)?.ok_or_else(|| Failure::new(format!("there is no file {}", absolute.display())))
}
