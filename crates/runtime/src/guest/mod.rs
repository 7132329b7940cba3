//! Guest systems: what runs inside a container's sandbox.
//!
//! The sandbox, file tree, network and supervisor are the same for every guest. Every guest but Linux has a *runner*, an
//! unprivileged Linux program that the home shows below [`RUNNER_FOLDER`] and that other nodes read through the tree. A
//! [`Guest`] says which options it honours and how its runner is started. To add one, implement the trait in this folder
//! and return it from [`select`].

mod instances;
mod linux;
mod native;
mod options;
mod uml;
mod wasi;

use dvs_api::guest::Vos;
use dvs_api::protocol::{ContainerOptions, Failure, ProgramOptions, Text};
use dvs_api::settings::Settings;
use dvs_fs::{Share, ShareMode};
pub use dvs_linux::RANK_VARIABLE;
pub use instances::COUNT_VARIABLE;
pub(crate) use instances::Instances;
use options::Feature;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
pub(crate) use uml::DiskLocks;

/// The folder of a container that holds the files of runners.
const RUNNER_FOLDER: &str = "/.dvs";
/// The `dvs` command in a container.
const DVS: &str = "/.dvs/dvs";
/// Tells a process that runs from a copy in memory where [`executable`] is.
pub const EXECUTABLE_VARIABLE: &str = "DVS_EXECUTABLE";

/// One kind of guest system.
pub(crate) trait Guest {
    /// The options that it cannot honour, each with the reason.
    fn unsupported(&self) -> &'static [(Feature, &'static str)];

    /// Adds the mounts and restrictions that its runner needs to the options of a new container.
    ///
    /// # Errors
    /// The options conflict with them.
    fn configure(&self, _: &mut ContainerOptions, _: &mut Settings) -> Result<(), Failure> {
        Ok(())
    }

    /// Whether its processes are placed at `execve` and balanced. Instances spread in any case.
    fn spreads(&self) -> bool {
        false
    }

    /// Further system calls that the filter intercepts in a container that may span nodes.
    fn extra_traps(&self) -> Vec<u32> {
        Vec::new()
    }

    /// The host's files that its runner needs, with their names in [`RUNNER_FOLDER`]. The tree refuses a path that leads
    /// through a symbolic link, because a guest may have planted it.
    fn runner_files(&self, _: &Settings) -> Vec<(PathBuf, String)> {
        Vec::new()
    }

    /// Turns the user's command into the one that the sandbox executes.
    ///
    /// # Errors
    /// The runner is not installed, or cannot run such a command.
    fn launch(&self, command: Command, context: &Context<'_>) -> Result<Command, Failure>;

    /// Descriptor 3 of the container's first program.
    ///
    /// # Errors
    /// The descriptor cannot be created.
    fn first_descriptor(&self, _: &Settings) -> std::io::Result<Option<OwnedFd>> {
        Ok(None)
    }

    /// What this host lacks to run it, and the remedy.
    fn missing(&self) -> Option<String> {
        None
    }
}

/// The guest of a kind.
pub(crate) fn select(vos: Vos) -> &'static dyn Guest {
    match vos {
        Vos::Wasi => &wasi::Wasi,
        Vos::Uml => &uml::Uml,
        Vos::Native => &native::Native,
        _ => &linux::Linux,
    }
}

/// A command to run in a container.
pub(crate) struct Command {
    /// The program, followed by its arguments.
    pub(crate) arguments: Vec<Text>,
    /// `NAME=value` entries.
    pub(crate) environment: Vec<Text>,
}

impl Command {
    /// Makes the command the last arguments of another one.
    fn prefix(mut self, words: impl IntoIterator<Item = Text>) -> Command {
        self.arguments.splice(..0, words);
        self
    }
}

/// The container that a command is launched in.
pub(crate) struct Context<'a> {
    pub(crate) options: &'a ContainerOptions,
    pub(crate) settings: &'a Settings,
    /// How many nodes it has; before it exists, the most that it could get.
    pub(crate) nodes: usize,
    /// The command is the container's first program.
    pub(crate) is_first: bool,
    /// The container maps only one user and group id.
    pub(crate) single_id: bool,
}

impl Context<'_> {
    /// Turns a user's command into the one that the sandbox executes.
    pub(crate) fn launch(
        &self,
        command: Command,
        program: &ProgramOptions,
    ) -> Result<Command, Failure> {
        select(self.vos_of(program)).launch(command, self)
    }

    /// Whether a program sees a Linux file tree.
    pub(crate) fn has_linux_tree(&self, program: &ProgramOptions) -> bool {
        self.vos_of(program).has_linux_tree()
    }

    fn vos_of(&self, program: &ProgramOptions) -> Vos {
        if program.is_tool() && !self.is_first { Vos::Linux } else { self.settings.vos }
    }

    /// The command's instances, if they need a starter.
    pub(crate) fn instances(&self) -> Option<Instances> {
        Instances::of(self.options, self.settings).filter(|_| self.is_first)
    }

    /// The folders that a guest without a Linux file tree may use.
    fn visible_folders(&self) -> impl Iterator<Item = Text> {
        let shares = self.options.shares.iter().map(|share| &share.path);
        shares.chain(self.settings.sandbox.tmpfs.iter().map(|it| &it.path)).map(|it| text(it))
    }
}

/// Checks that a new container's guest honours its options, and adds what the guest needs.
///
/// # Errors
/// An option cannot be honoured. The message names it.
pub fn configure(options: &mut ContainerOptions, program: &ProgramOptions) -> Result<(), Failure> {
    let mut settings = Settings::of(options)?;
    options::check(options, &settings, program)?;
    select(settings.vos).configure(options, &mut settings)?;
    Settings::update(options, |it| *it = settings)
}

/// What this host lacks to run a guest, and the remedy.
#[must_use]
pub fn missing(vos: Vos) -> Option<String> {
    select(vos).missing()
}

/// The read-only shares that bring the runners into a container.
pub(crate) fn runner_shares(options: &ContainerOptions, settings: &Settings) -> Vec<Share> {
    let mut files = select(settings.vos).runner_files(settings);
    if Instances::of(options, settings).is_some() {
        files.extend(instances::runner_files(options));
    }
    files.sort();
    files.dedup();
    let share = |(host, name): (PathBuf, String)| Share {
        host,
        path: Path::new(RUNNER_FOLDER).join(name),
        mode: ShareMode::ReadOnly,
    };
    // A missing file is reported when the runner is launched.
    files.into_iter().filter(|(host, _)| host.exists()).map(share).collect()
}

/// The path of the installed `dvs` command. After an upgrade it leads to the new version.
#[must_use]
pub fn executable() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    let own = own.as_os_str().as_bytes();
    match std::env::var_os(EXECUTABLE_VARIABLE) {
        Some(installed) if !Path::new(std::ffi::OsStr::from_bytes(own)).exists() => {
            installed.into()
        }
        _ => std::ffi::OsStr::from_bytes(own.strip_suffix(b" (deleted)").unwrap_or(own)).into(),
    }
}

/// The entry of [`Guest::runner_files`] for a runner that is built into `dvs`.
fn built_in_runner() -> (PathBuf, String) {
    (executable(), "dvs".into())
}

/// The first words of the command that starts a runner that is built into `dvs`.
fn internal(runner: &str) -> Vec<Text> {
    [DVS, "internal", runner].map(Text::from).into()
}

/// The real path of a program beside `dvs`, or in `PATH`.
fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = executable().parent().map(Path::to_owned).into_iter();
    // A guest may be able to write to a relative folder.
    let folders = folders.chain(std::env::split_paths(&path).filter(|it| it.is_absolute()));
    folders
        .chain(["/usr/bin".into()])
        .map(|folder| folder.join(name))
        .find(|file| file.is_file())?
        .canonicalize()
        .ok()
}

fn text(path: &Path) -> Text {
    Text(path.as_os_str().as_bytes().to_vec())
}
