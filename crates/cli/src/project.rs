//! `dvs up`, `dvs down` and `dvs diff`.

use crate::arguments::containers::{DownArguments, EndingArguments, ProjectArguments, UpArguments};
use crate::caller::{caller, engine};
use crate::failure::{Failure, of_file};
use crate::images::build::BuildArguments;
use crate::output;
use dvs_compose::{Build, Compose, Ending, Files, Frontend, Todo, UpOptions};
use std::path::{Path, PathBuf};

pub(crate) fn up(arguments: &UpArguments) -> Result<u8, Failure> {
    let options = UpOptions {
        services: arguments.services.clone(),
        force_recreate: arguments.force_recreate,
        build: (arguments.build || arguments.no_build).then_some(arguments.build),
        pull: arguments.pull,
        ending: ending(&arguments.ending),
    };
    run(&arguments.project, |compose, files| compose.up(files, &options)).map(|_| 0)
}

pub(crate) fn down(arguments: &DownArguments) -> Result<u8, Failure> {
    let ending = ending(&arguments.ending);
    run(&arguments.project, |compose, files| compose.down(files, ending, arguments.volumes))
        .map(|_| 0)
}

/// The exit code is 1 if something would be done.
pub(crate) fn diff(arguments: &ProjectArguments) -> Result<u8, Failure> {
    let steps = run(arguments, |compose, files| compose.diff(files))?;
    steps.iter().try_for_each(|step| arguments.step_done(step))?;
    Ok(u8::from(!steps.is_empty()))
}

/// The file of this machine that a command with `--host` could be mistaken to read.
pub(crate) fn local_file(arguments: &ProjectArguments) -> Option<PathBuf> {
    files(arguments).candidates().into_iter().find(|path| path.exists())
}

fn ending(&EndingArguments { remove_orphans, timeout }: &EndingArguments) -> Ending {
    Ending { remove_orphans, timeout }
}

fn files(arguments: &ProjectArguments) -> Files {
    Files {
        paths: arguments.file.clone(),
        profiles: arguments.profile.clone(),
        env_files: arguments.env_file.clone(),
        directory: arguments.project_directory.clone(),
        name: arguments.project_name.clone(),
    }
}

/// Runs a command, and prints its steps as JSON if that is asked for.
fn run(
    arguments: &ProjectArguments,
    command: impl FnOnce(Compose<'_>, &Files) -> Result<Vec<Todo>, Failure>,
) -> Result<Vec<Todo>, Failure> {
    let compose = Compose::new(engine(), caller(arguments.list.json), arguments);
    let steps = command(compose, &files(arguments))?;
    let row = |it: &Todo| serde_json::json!({ "container": it.container, "step": it.step.word() });
    output::done(arguments.list.json, &steps.iter().map(row).collect()).map(|_| steps)
}

impl Frontend for ProjectArguments {
    fn step_done(&self, step: &Todo) -> Result<(), Failure> {
        if self.list.json {
            return Ok(());
        }
        output::print_line(&format!("{} {}", step.step.word(), step.container))
    }

    fn await_service(
        &self,
        service: &dvs_api::service::Service,
    ) -> Result<Option<String>, Failure> {
        crate::services::progress::follow(service, false)
    }

    fn check_build(&self, build: &Build, directory: &Path) -> Result<(), Failure> {
        std::env::set_current_dir(directory).map_err(of_file(directory))?;
        BuildArguments::of(build, None).read().map(drop)
    }

    fn build(&self, build: &Build, directory: &Path, nodes: Option<u16>) -> Result<(), Failure> {
        std::env::set_current_dir(directory).map_err(of_file(directory))?;
        BuildArguments::of(build, nodes).build().map(drop)
    }
}
