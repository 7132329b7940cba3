//! Finds a project's compose and env files and reads them.

use super::compose::{self, Project, Surroundings};
use super::dotenv::Variables;
use crate::Compose;
use dvs_api::Failure;
use dvs_engine::text_file;
use dvs_engine::text_file::of_file;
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

/// Where a project is read from. What is left open comes from the variables and defaults of compose.
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// The compose files; later ones override earlier ones. `-` is standard input.
    pub paths: Vec<PathBuf>,
    /// The active profiles.
    pub profiles: Vec<String>,
    /// The files with variables for interpolation.
    pub env_files: Vec<PathBuf>,
    /// The folder that paths are relative to.
    pub directory: Option<PathBuf>,
    /// The project's name.
    pub name: Option<String>,
}

impl Files {
    /// The named files, or else the default names.
    #[must_use]
    pub fn candidates(&self) -> Vec<PathBuf> {
        if self.paths.is_empty() { FILES.map(PathBuf::from).to_vec() } else { self.paths.clone() }
    }
}

/// A project whose folder is the caller's directory.
pub(super) struct Loaded {
    pub(super) project: Project,
    /// `None` for a project that is still kept under the target of a linked file.
    pub(super) directory: Option<PathBuf>,
}

fn split(list: Option<String>, separator: &str) -> Vec<String> {
    list.unwrap_or_default()
        .split(separator)
        .map(str::trim)
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .collect()
}

impl Compose<'_> {
    /// Reads the project, reports its warnings and makes its folder the caller's. `services` selects some of its services.
    pub(super) fn load(
        &mut self,
        arguments: &Files,
        services: &[String],
    ) -> Result<Loaded, Failure> {
        let start = self.real(arguments.directory.as_deref().unwrap_or(Path::new(".")))?;
        let named_variables = self.named_variables(arguments)?;
        let paths = self.find_files(arguments, &start, named_variables.as_ref())?;
        let files =
            paths.iter().map(|path| Ok((path.display().to_string(), self.required_text(path)?)));
        let files = files.collect::<Result<Vec<_>, Failure>>()?;
        // A pipe, as in `-f <(...)`, has no folder.
        let first = paths.first().filter(|it| {
            arguments.directory.is_none()
                && self.caller.path(it).is_file()
                && !it.starts_with("/dev")
        });
        let directory =
            first.map_or(Ok(start.clone()), |file| self.real(&file.with_file_name(".")))?;
        let parse_in = |directory: &Path| {
            // The `.env` that sets COMPOSE_FILE also goes before that of the project's folder.
            let folders = [directory]
                .into_iter()
                .chain((arguments.paths.is_empty() && start != directory).then_some(&*start));
            let default = named_variables
                .is_none()
                .then(|| self.default_variables(folders))
                .transpose()?
                .unwrap_or_default();
            self.parse(
                arguments,
                services,
                &files,
                directory,
                named_variables.as_ref().unwrap_or(&default),
            )
        };
        let project = parse_in(&directory);
        let link_target = first.and_then(|file| {
            Some(self.caller.path(file).canonicalize().ok()?.parent()?.to_owned())
        });
        if let Some(target) = link_target.filter(|target| *target != directory)
            && !project.as_ref().is_ok_and(|project| self.has_own_state(project))
            && let Ok(old) = parse_in(&target)
        {
            if self.has_legacy_state(&old) {
                self.engine.warn(&format!(
                "using the existing project {} in {}, where the linked file is; for a separate project add --project-directory {}",
                old.name,
                target.display(),
                directory.display()
            ));
                return self.enter(&target, Loaded { project: old, directory: None });
            }
            let mut folders = old.services.iter().flat_map(|service| &service.folders);
            if let Some(folder) =
                folders.find(|it| target.join(it).exists() && !directory.join(it).exists())
            {
                self.engine.warn(&format!(
                "{folder} exists only beside the linked file; to use that one add --project-directory {}",
                target.display()
            ));
            }
        }
        self.enter(&directory, Loaded { project: project?, directory: Some(directory.clone()) })
    }

    fn parse(
        &self,
        arguments: &Files,
        services: &[String],
        files: &[(String, String)],
        directory: &Path,
        variables: &Variables,
    ) -> Result<Project, Failure> {
        let variable = |name: &str| self.variable(name).or_else(|| variables.get(name));
        let profiles = if arguments.profiles.is_empty() {
            split(variable("COMPOSE_PROFILES"), ",")
        } else {
            arguments.profiles.clone()
        };
        let around = Surroundings {
            folder: &directory.file_name().unwrap_or_default().to_string_lossy(),
            name: arguments.name.as_deref(),
            profiles: &profiles,
            services,
            variable: &variable,
            file: &|path| self.text(&directory.join(path)),
        };
        let mut project = compose::parse(files, around)?;
        project.warnings.extend(compose::unset_warnings(variables.unset.clone()));
        Ok(project)
    }

    /// The compose files: by `-f`, by `COMPOSE_FILE`, or the default ones of the nearest folder that has any.
    fn find_files(
        &self,
        arguments: &Files,
        start: &Path,
        named: Option<&Variables>,
    ) -> Result<Vec<PathBuf>, Failure> {
        if !arguments.paths.is_empty() {
            return Ok(arguments.paths.clone());
        }
        let default = named
            .is_none()
            .then(|| self.default_variables([start].into_iter()))
            .transpose()?
            .unwrap_or_default();
        let variable = |name: &str| {
            self.variable(name)
                .or_else(|| named.unwrap_or(&default).get(name))
                .filter(|it| !it.is_empty())
        };
        let listed = split(
            variable("COMPOSE_FILE"),
            &variable("COMPOSE_PATH_SEPARATOR").unwrap_or(":".into()),
        );
        if !listed.is_empty() {
            return Ok(listed.into_iter().map(PathBuf::from).collect());
        }
        let current = self.real(Path::new("."))?;
        for folder in start.ancestors() {
            let folder = if folder == current { Path::new("") } else { folder };
            // A dangling link counts, or a command would act on the project of a folder above.
            let present = |names: &[&str]| {
                Vec::from_iter(
                    names
                        .iter()
                        .map(|name| folder.join(name))
                        .filter(|it| self.caller.path(it).symlink_metadata().is_ok()),
                )
            };
            let found = present(&FILES);
            let Some(file) = found.first() else { continue };
            let is_own = file.file_stem().is_some_and(|stem| stem == "dvs");
            if let Some(other) = found.get(1).filter(|_| !is_own) {
                self.engine.warn(&format!(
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
    fn named_variables(&self, arguments: &Files) -> Result<Option<Variables>, Failure> {
        let listed = Vec::from_iter(
            split(self.variable("COMPOSE_ENV_FILES"), ",").into_iter().map(PathBuf::from),
        );
        let mut variables = None;
        for path in if arguments.env_files.is_empty() { &listed } else { &arguments.env_files } {
            self.add_variables(
                variables.get_or_insert_default(),
                path,
                &self.required_text(path)?,
            )?;
        }
        Ok(variables)
    }

    /// The variables of the `.env` files in these folders; later ones win.
    fn default_variables<'a>(
        &self,
        folders: impl Iterator<Item = &'a Path>,
    ) -> Result<Variables, Failure> {
        let mut variables = Variables::default();
        for path in folders.map(|folder| folder.join(".env")) {
            self.add_variables(&mut variables, &path, &self.text(&path)?.unwrap_or_default())?;
        }
        Ok(variables)
    }

    fn add_variables(
        &self,
        variables: &mut Variables,
        path: &Path,
        text: &str,
    ) -> Result<(), Failure> {
        variables
            .parse(text, &|name| self.variable(name), false)
            .map_err(|failure| Failure::new(format!("{}, {failure}", path.display())))
    }

    /// The text of a file, if there is one.
    fn text(&self, path: &Path) -> Result<Option<String>, Failure> {
        let text = match path.to_str() {
            Some("-") => text_file::read_text(std::io::stdin()),
            _ => std::fs::File::open(self.caller.path(path)).and_then(text_file::read_text),
        };
        match text {
            // Python's virtual environments are folders that are often called .env.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
                Ok(None)
            }
            text => text.map(Some).map_err(|error| of_file(path)(error)),
        }
    }

    fn required_text(&self, path: &Path) -> Result<String, Failure> {
        let absolute = self.caller.path(path).components().collect::<PathBuf>();
        self.text(path)?
            .ok_or_else(|| Failure::new(format!("there is no file {}", absolute.display())))
    }

    fn enter(&mut self, directory: &Path, loaded: Loaded) -> Result<Loaded, Failure> {
        loaded.project.warnings.iter().for_each(|warning| self.engine.warn(warning));
        self.caller.directory = Ok(directory.to_owned());
        Ok(loaded)
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.caller.variable(name)?.to_str().map(str::to_owned)
    }

    fn real(&self, path: &Path) -> Result<PathBuf, Failure> {
        self.caller.path(path).canonicalize().map_err(of_file(path))
    }
}
