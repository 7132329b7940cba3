//! Resolves a program's arguments, environment, directory and limits.

use super::environment::{self, Sources};
use super::stored::Stored;
use super::{Resolver, guest, host_view, shares};
use crate::Caller;
use crate::spec::ProgramSpec;
use dvs_api::Failure;
use dvs_api::manage::UNSEEN_TERMINAL;
use dvs_api::protocol::{ContainerOptions, ProgramOptions, Text};
use dvs_api::settings::Settings;
use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

/// The caller's variables that a minimal environment still has.
pub const BASE_VARIABLES: [&str; 5] = ["PATH", "HOME", "PWD", "LANG", "TERM"];

/// A further program for a container that exists. It adds only the named variables to the container's own.
pub fn exec(
    spec: &ProgramSpec,
    command: Vec<OsString>,
    caller: &Caller,
) -> Result<ProgramOptions, Failure> {
    let mut program = build(spec, command, caller, &|_| false, (false, true))?;
    if let Some(directory) = &spec.workdir {
        begin_in(&mut program, Path::new("/").join(directory));
    }
    Ok(program)
}

/// The first program of a container with these options.
pub(super) fn first(
    Resolver { spec, caller, current, .. }: &Resolver<'_>,
    (options, settings): (&ContainerOptions, &mut Settings),
    stored: Option<&Stored>,
) -> Result<ProgramOptions, Failure> {
    let mut directory = stored.map_or_else(|| current.to_path_buf(), Stored::directory);
    if let Some(path) = &spec.program.workdir {
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(Failure::new(format!(
                "-w {}: write the path without '..'",
                path.display()
            )));
        }
        directory.push(path);
    }
    // Toolchains find their files through HOME. Another user has a home of its own.
    let keeps_home = caller.real_home().is_some_and(|home| {
        let has_tools = settings.host_view.toolchains.iter().any(|it| it.starts_with(&home));
        has_tools && spec.program.user.is_none()
            || spec.home.is_some() && shares::shows(&options.shares, &home)
    });
    let shows = |home: &Path| keeps_home || shares::shows(&options.shares, home);
    let mut command = match stored {
        Some(stored) if spec.entrypoint.is_none() => stored.command(&spec.command)?,
        _ => spec.command.clone(),
    };
    command.splice(..0, spec.entrypoint.clone().filter(|word| !word.is_empty()));
    guest::apply(spec, current, &options.shares, (settings, &mut command))?;
    let has_linux_tree = spec.vos.has_linux_tree();
    let inherits = has_linux_tree && stored.is_none();
    let mut program = build(&spec.program, command, caller, &shows, (inherits, spec.program.tty))?;
    program.terminal = spec.program.tty.then_some(UNSEEN_TERMINAL);
    for limit in &spec.ulimits {
        program.limits.retain(|(resource, ..)| *resource != limit.0);
        program.limits.push(*limit);
    }
    // As in Docker, an image's program gets no PWD.
    if inherits {
        let logical = host_view::logical_directory(caller, &directory)
            .filter(|_| options.image.folder().is_none());
        begin_in(&mut program, logical.unwrap_or_else(|| directory.clone()));
    }
    if spec.minimal_environment && stored.is_none() {
        let named = spec.program.env.iter().map(|it| name_of(it.as_encoded_bytes()));
        let names: HashSet<&[u8]> = named.chain(BASE_VARIABLES.map(str::as_bytes)).collect();
        program.environment.retain(|text| names.contains(name_of(&text.0)));
    }
    if spec.create_workdir && spec.program.workdir.is_some() && stored.is_none() {
        settings.directories.push(directory.clone());
    }
    program.directory = Some(directory);
    Ok(program)
}

fn name_of(variable: &[u8]) -> &[u8] {
    variable.split(|byte| *byte == b'=').next().unwrap_or_default()
}

fn begin_in(program: &mut ProgramOptions, directory: PathBuf) {
    program.environment.retain(|text| !text.0.starts_with(b"PWD="));
    program.environment.push(Text([b"PWD=", directory.as_os_str().as_encoded_bytes()].concat()));
    program.directory = Some(directory);
}

fn build(
    spec: &ProgramSpec,
    command: Vec<OsString>,
    caller: &Caller,
    shows: &dyn Fn(&Path) -> bool,
    (inherit, passes_term): (bool, bool),
) -> Result<ProgramOptions, Failure> {
    let environment = environment::build(&Sources {
        caller: &caller.environment,
        files: environment::read(&spec.env_files, caller)?,
        options: &spec.env,
        shows,
        inherit,
        passes_term,
    })?;
    Ok(ProgramOptions {
        arguments: command.into_iter().map(|word| Text(word.into_vec())).collect(),
        environment,
        user: spec.user.clone().filter(|user| !user.is_empty()),
        umask: caller.umask,
        limits: caller.limits.clone(),
        ..ProgramOptions::default()
    })
}
