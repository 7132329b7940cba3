//! Finds the installations that `PATH` and virtual environments lead to.
//!
//! A guest can plant links in the working directory for the next run to follow. So a path that passes through a
//! writable share only ever reveals a recognized installation.

use crate::Caller;
use dvs_api::protocol::{ShareMode, ShareOption};
use dvs_runtime::{is_hidden_on_host, is_private_place};
use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Folders of version managers, whose `bin` alone does not work, and the variables that relocate them. The folders
/// of one row are shown together.
const MANAGERS: [&[(&str, &str)]; 9] = [
    &[(".cargo", "CARGO_HOME"), (".rustup", "RUSTUP_HOME")],
    &[(".pyenv", "PYENV_ROOT")],
    &[(".rbenv", "RBENV_ROOT")],
    &[(".nvm", "NVM_DIR")],
    &[(".volta", "VOLTA_HOME")],
    &[(".sdkman", "SDKMAN_DIR")],
    &[(".asdf", "ASDF_DATA_DIR"), (".tool-versions", "")],
    &[(".local/share/mise", "MISE_DATA_DIR"), (".config/mise", "MISE_CONFIG_DIR")],
    &[(".bun", "BUN_INSTALL")],
];
/// Variables that name an installation with a `bin` folder.
const PREFIX_VARIABLES: [&str; 4] = ["VIRTUAL_ENV", "CONDA_PREFIX", "JAVA_HOME", "GOROOT"];
/// Names of the folders that hold an installation's programs.
const BIN_FOLDERS: [&str; 4] = ["bin", "sbin", "shims", "condabin"];
/// One of these beside `bin` marks a folder that holds nothing but an installation.
const MARKERS: [&str; 9] = [
    "pyvenv.cfg",
    "conda-meta",
    "shims",
    "toolchains",
    "go.env",
    "lib/jvm.cfg",
    "lib/libpython3.so",
    "Cellar",
    "specifications",
];
/// What is shown beside any other `bin`.
const SIBLINGS: [&str; 5] = ["lib", "lib64", "libexec", "include", "share"];
/// Most `bin` folders that are searched for links, and most entries of each.
const MAX_FOLDERS: usize = 256;
const MAX_ENTRIES: usize = 4096;

/// Collects real paths; the caller drops those that the container sees anyway.
pub(super) struct Finder<'a> {
    caller: &'a Caller,
    home: Option<PathBuf>,
    shares: &'a [ShareOption],
    searched: BTreeSet<PathBuf>,
    pub(super) toolchains: BTreeSet<PathBuf>,
    pub(super) programs: BTreeSet<PathBuf>,
    pub(super) links: BTreeMap<PathBuf, PathBuf>,
}

/// A path without links, and the links that led to it.
struct Resolved {
    real: PathBuf,
    links: Vec<(PathBuf, PathBuf)>,
}

fn resolve(path: &Path) -> Option<Resolved> {
    let mut links = Vec::new();
    let read_link =
        |link: &Path| link.read_link().ok().inspect(|to| links.push((link.to_owned(), to.clone())));
    let real = dvs_sys::symlinks::resolve(path.exists().then_some(path)?, read_link)?;
    Some(Resolved { real, links })
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
}

/// The parent of a `bin` folder.
fn prefix_of(folder: &Path) -> Option<&Path> {
    folder.parent().filter(|_| BIN_FOLDERS.iter().any(|name| folder.ends_with(name)))
}

/// Whether Python is installed under this prefix, which makes it the possible base of a virtual environment.
fn has_python_library(prefix: &Path) -> bool {
    let entries = prefix.join("lib").read_dir().into_iter().flatten().flatten();
    entries.take(MAX_ENTRIES).any(|entry| entry.path().join("os.py").exists())
}

/// The first line of a regular file, if it is text.
pub(super) fn first_line(file: &Path) -> Option<String> {
    let file = File::open(file.is_file().then_some(file)?).ok()?;
    BufReader::new(file.take(libc::PATH_MAX as u64)).lines().next()?.ok()
}

impl<'a> Finder<'a> {
    pub(super) fn new(caller: &'a Caller, shares: &'a [ShareOption]) -> Self {
        let (searched, toolchains, programs, links) = Default::default();
        Finder { caller, home: caller.real_home(), shares, searched, toolchains, programs, links }
    }

    fn variable(&self, name: &str) -> Option<PathBuf> {
        self.caller.variable(name).map(PathBuf::from).filter(|path| path.is_absolute())
    }

    /// Whether sharing this folder would show a whole home folder or private place.
    pub(super) fn contains_home(&self, folder: &Path) -> bool {
        is_private_place(folder)
            || folder.parent().is_none_or(|parent| parent == Path::new("/home"))
            || self.home.as_ref().is_some_and(|home| home.starts_with(folder))
    }

    pub(super) fn is_guest_writable(&self, path: &Path) -> bool {
        self.shares
            .iter()
            .any(|share| share.mode != ShareMode::ReadOnly && path.starts_with(&share.host))
    }

    /// Adds only the links on the way to a path.
    pub(super) fn add_links(&mut self, path: &Path) {
        self.links.extend(resolve(path).into_iter().flat_map(|it| it.links));
    }

    /// Adds what the caller's environment, the project's virtual environment and the command lead to.
    pub(super) fn add_from_environment(&mut self, current: &Path, command: Option<&OsString>) {
        let search_path = self.caller.variable("PATH").unwrap_or_default();
        let search_path: Vec<PathBuf> =
            env::split_paths(&search_path).filter(|it| it.is_absolute()).collect();
        let prefixes =
            Vec::from_iter(PREFIX_VARIABLES.into_iter().filter_map(|it| self.variable(it)))
                .into_iter()
                .chain([".venv", "venv"].map(|it| current.join(it)));
        for folder in prefixes.map(|prefix| prefix.join("bin")).chain(search_path.iter().cloned()) {
            self.add(&folder, true);
        }
        self.add_links(&self.caller.home.clone().unwrap_or_default());
        let program = command.and_then(|name| match name.as_encoded_bytes().contains(&b'/') {
            true => Some((current.join(name), false)),
            false => {
                search_path.iter().map(|it| (it.join(name), true)).find(|(it, _)| is_executable(it))
            }
        });
        if let Some((program, is_on_path)) = program {
            self.add(&program, is_on_path);
            let line = first_line(&program).unwrap_or_default();
            if let Some(interpreter) =
                line.strip_prefix("#!").and_then(|it| it.split_whitespace().next())
            {
                self.add(&current.join(interpreter), false);
            }
        }
    }

    /// Adds an executable or a folder of executables, with what it needs.
    fn add(&mut self, path: &Path, is_trusted: bool) {
        let Some(Resolved { real, links }) = resolve(path) else { return };
        let is_trusted = is_trusted
            && !self.is_guest_writable(&real)
            && !links.iter().any(|(link, _)| self.is_guest_writable(link));
        let folder = if real.is_dir() { &real } else { real.parent().unwrap_or(&real) };
        let is_hidden = is_hidden_on_host(folder);
        if is_hidden && !self.is_guest_writable(folder) && !self.add_installation(folder) {
            if !is_trusted && !prefix_of(folder).is_some_and(has_python_library) {
                return;
            }
            self.add_plain(&real, folder);
        }
        self.links.extend(links);
        let may_link_to_hidden =
            is_hidden || !is_trusted && real == folder || folder == Path::new("/usr/local/bin");
        if may_link_to_hidden
            && prefix_of(folder).is_some()
            && self.searched.len() < MAX_FOLDERS
            && self.searched.insert(folder.to_owned())
        {
            self.add_link_targets(folder, is_trusted);
        }
    }

    /// Follows the links that leave a `bin` folder, as pipx and virtual environments make them.
    fn add_link_targets(&mut self, folder: &Path, is_trusted: bool) {
        let entries = folder.read_dir().into_iter().flatten().flatten().take(MAX_ENTRIES);
        for link in
            entries.filter(|it| it.file_type().is_ok_and(|it| it.is_symlink())).map(|it| it.path())
        {
            if link.read_link().is_ok_and(|target| target.components().count() > 1)
                && is_executable(&link)
            {
                self.add(&link, is_trusted);
            }
        }
        // A virtual environment with a copy of Python names the original in its first line.
        if let Some(base) = first_line(&folder.with_file_name("pyvenv.cfg"))
            .as_ref()
            .and_then(|it| it.strip_prefix("home = "))
        {
            self.add(&folder.join(base), is_trusted);
        }
    }

    /// Adds the recognized installation that contains `folder`, and returns whether there is one.
    fn add_installation(&mut self, folder: &Path) -> bool {
        if self.toolchains.iter().any(|toolchain| folder.starts_with(toolchain)) {
            return true;
        }
        for row in MANAGERS {
            let locate = |(default, name): &(&str, &str)| {
                self.variable(name).or_else(|| Some(self.home.as_ref()?.join(default)))
            };
            let roots =
                row.iter().filter_map(locate).filter_map(|root| resolve(&root)).filter(|it| {
                    !self.contains_home(&it.real)
                        && !it.links.iter().any(|(link, _)| self.is_guest_writable(link))
                });
            let roots: Vec<Resolved> = roots.collect();
            if roots.iter().any(|root| folder.starts_with(&root.real)) {
                for Resolved { real, links } in roots {
                    self.links.extend(links);
                    if real.is_dir() {
                        self.toolchains.insert(real)
                    } else {
                        self.programs.insert(real)
                    };
                }
                return true;
            }
        }
        let prefix =
            prefix_of(folder).filter(|it| !self.contains_home(it) && !it.ends_with(".local"));
        let prefix =
            prefix.filter(|prefix| MARKERS.iter().any(|marker| prefix.join(marker).exists()));
        self.toolchains.extend(prefix.map(Path::to_owned));
        prefix.is_some()
    }

    /// Adds a program or folder that is in no recognized installation, and the libraries beside its `bin`.
    fn add_plain(&mut self, real: &Path, folder: &Path) {
        let prefix = prefix_of(folder);
        if real != folder && prefix.is_none() {
            self.programs.insert(real.to_owned());
        } else if !self.contains_home(folder) {
            self.toolchains.insert(folder.to_owned());
        }
        if let Some(prefix) = prefix.filter(|prefix| !self.contains_home(prefix)) {
            // ~/.local/share holds the data of all applications.
            let siblings = SIBLINGS
                .iter()
                .map(|name| prefix.join(name))
                .filter(|it| !it.ends_with(".local/share"));
            self.toolchains
                .extend(siblings.filter(|it| it.symlink_metadata().is_ok_and(|it| it.is_dir())));
        }
    }
}
