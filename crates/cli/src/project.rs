//! `dvs up`, `dvs down` and `dvs diff`.

mod worker;

use crate::arguments::containers::{DownArguments, EndingArguments, ProjectArguments, UpArguments};
use crate::caller::{caller, engine};
use crate::failure::{Failure, of_file};
use crate::images::build::BuildArguments;
use crate::output;
use dvs_compose::{Build, Compose, Ending, Files, Frontend, Todo, UpOptions};
use std::path::{Path, PathBuf};
use worker::Worker;

/// The command line as compose's front end.
struct Console<'a> {
    arguments: &'a ProjectArguments,
    /// Only `dvs up` has one.
    worker: Option<Worker>,
}

pub(crate) fn up(arguments: &UpArguments) -> Result<u8, Failure> {
    let Some(worker) = Worker::current()? else { return worker::run() };
    let options = UpOptions {
        services: arguments.services.clone(),
        force_recreate: arguments.force_recreate,
        build: (arguments.build || arguments.no_build).then_some(arguments.build),
        pull: arguments.pull,
        ending: ending(&arguments.ending),
    };
    let console = Console { arguments: &arguments.project, worker: Some(worker) };
    run(&console, |compose, files| compose.up(files, &options)).map(|_| 0)
}

pub(crate) fn down(arguments: &DownArguments) -> Result<u8, Failure> {
    let ending = ending(&arguments.ending);
    let console = Console { arguments: &arguments.project, worker: None };
    run(&console, |compose, files| compose.down(files, ending, arguments.volumes)).map(|_| 0)
}

/// The exit code is 1 if something would be done.
pub(crate) fn diff(arguments: &ProjectArguments) -> Result<u8, Failure> {
    let console = Console { arguments, worker: None };
    let steps = run(&console, |compose, files| compose.diff(files))?;
    steps.iter().try_for_each(|step| console.step_done(step))?;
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
    console: &Console<'_>,
    command: impl FnOnce(Compose<'_>, &Files) -> Result<Vec<Todo>, Failure>,
) -> Result<Vec<Todo>, Failure> {
    let arguments = console.arguments;
    let compose = Compose::new(engine(), caller(arguments.list.json), console);
    let steps = command(compose, &files(arguments))?;
    let row = |it: &Todo| serde_json::json!({ "container": it.container, "step": it.step.word() });
    output::done(arguments.list.json, &steps.iter().map(row).collect()).map(|_| steps)
}

impl Frontend for Console<'_> {
    fn step_done(&self, step: &Todo) -> Result<(), Failure> {
        // The terminal may be gone, which must not fail a complete step.
        if self.arguments.list.json || self.is_interrupted() {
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

    fn detach(&self) -> Result<(), Failure> {
        self.worker.as_ref().map_or(Ok(()), Worker::detach)
    }

    fn is_interrupted(&self) -> bool {
        self.worker.as_ref().is_some_and(Worker::is_orphaned)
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
