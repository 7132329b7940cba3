//! Explains two surprises of the host image: a path that is hidden, and output that is discarded with the container.

use crate::fs::bind_mounts::TMP;
use crate::fs::server::FileService;
use dvs_api::protocol::{ContainerOptions, EXIT_NOT_FOUND, Failure, ProgramOptions};
use dvs_api::settings::{HostView, Settings};
use dvs_fs::tree::host::{HostTree, is_hidden_on_host};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Most words of a command that are checked.
const MAX_WORDS: usize = 256;
/// Most directory entries that one search for discarded files reads.
const MAX_ENTRIES: usize = 10_000;
/// Programs probe for optional dot files all the time. Of those, only these are reported without being named.
const NEEDED_DOT_FOLDERS: [&str; 6] = [".ssh", ".aws", ".kube", ".gnupg", ".rustup", ".m2"];
/// Lookups here are probes for system services.
const SYSTEM_FOLDERS: [&str; 6] = ["/dev", "/etc", "/proc", "/run", "/sys", "/boot"];

/// What is known of a command when it starts.
pub(super) struct Hints {
    view: HostView,
    /// Targets of the shares that the user asked for.
    shares: Vec<PathBuf>,
    directory: PathBuf,
    home: PathBuf,
    search_path: Vec<PathBuf>,
    /// The arguments, split at shell punctuation.
    words: Vec<String>,
}

impl Hints {
    /// `None` unless the container has the host image.
    pub(super) fn new(options: &ContainerOptions, program: &ProgramOptions) -> Option<Hints> {
        if options.image.folder().is_some() {
            return None;
        }
        let variable = |prefix: &[u8]| {
            program
                .environment
                .iter()
                .find_map(|text| str::from_utf8(text.0.strip_prefix(prefix)?).ok())
        };
        let arguments = program.arguments.iter().filter_map(|text| str::from_utf8(&text.0).ok());
        let words = arguments.flat_map(|text| text.split(|it| " \t\n;&|<>()'\"=".contains(it)));
        Some(Hints {
            view: Settings::of(options).ok()?.host_view,
            shares: options.shares.iter().map(|share| share.path.clone()).collect(),
            directory: program.directory.clone().unwrap_or_default(),
            home: variable(b"HOME=").unwrap_or("/root").into(),
            search_path: variable(b"PATH=").into_iter().flat_map(std::env::split_paths).collect(),
            words: words
                .filter(|word| !word.is_empty())
                .take(MAX_WORDS)
                .map(str::to_owned)
                .collect(),
        })
    }

    /// Adds a hint to the failure of a program's start.
    pub(super) fn explain(&self, files: &FileService, failure: Failure) -> Failure {
        let missed = files.server().and_then(|it| Some(self.missed(files, it.host_tree()?)));
        // A journaled tree is not asked; there, only the program itself is checked.
        let program = || {
            self.words
                .first()
                .and_then(|word| self.on_host(word, true))
                .filter(|it| is_hidden_on_host(it))
        };
        let hidden = match missed {
            Some(missed) => self.hidden_path(&missed, failure.exit),
            None => program().filter(|it| failure.exit == EXIT_NOT_FOUND && !self.is_shared(it)),
        };
        match hidden {
            Some(path) => Failure {
                message: format!("{}; {}", failure.message, self.advice(&path)),
                ..failure
            },
            None => failure,
        }
    }

    /// The lines to show when the container has ended with this exit code.
    pub(super) fn after_exit(&self, files: &FileService, exit: u8) -> Vec<String> {
        let server = files.server();
        let Some(tree) = server.as_ref().and_then(|it| it.host_tree()) else { return Vec::new() };
        let has_failed = matches!(exit, 1..=128 | 255);
        let hidden =
            has_failed.then(|| self.hidden_path(&self.missed(files, tree), exit)).flatten();
        let discarded = self.discarded_file(tree).map(|file| {
            let folder = file.ancestors().skip(1).find(|it| it.is_dir()).unwrap_or(&file);
            format!(
                "writes outside the working directory were discarded, such as {}; keep them with -v {}",
                file.display(),
                folder.display()
            )
        });
        hidden.map(|path| self.advice(&path)).into_iter().chain(discarded).collect()
    }

    /// Hidden paths that programs looked for. Of a bound `/tmp`, only those that the command names are known.
    fn missed(&self, files: &FileService, tree: &HostTree) -> Vec<PathBuf> {
        let is_missing = |path: &&Path| {
            let bound = files.tmp.get().zip(path.strip_prefix(TMP).ok());
            bound.is_some_and(|(folder, below)| folder.join(below).symlink_metadata().is_err())
        };
        let program = self.words.first().and_then(|word| self.on_host(word, true));
        let named = self.words.iter().filter_map(|word| self.on_host(word, false)).chain(program);
        let in_tmp = named
            .filter_map(|path| path.ancestors().take_while(is_missing).last().map(Path::to_owned));
        tree.missed_host_paths().into_iter().chain(in_tmp.filter(|it| tree.hides(it))).collect()
    }

    fn is_shared(&self, path: &Path) -> bool {
        self.shares.iter().any(|share| path.starts_with(share))
    }

    fn advice(&self, path: &Path) -> String {
        let is_tool = self.search_path.iter().any(|folder| path.parent() == Some(folder));
        let share = format!("-v {}", path.display());
        let flags = match (is_tool && self.view.toolchains.is_empty(), path.starts_with(&self.home))
        {
            (true, _) => "--home tools".to_owned(),
            (false, true) => share + " or --home cow",
            (false, false) => share,
        };
        format!(
            "{} exists on the host but is hidden in the container; show it with {flags}",
            path.display()
        )
    }

    /// The path that a word of the command would mean.
    fn path_of(&self, word: &str) -> Option<PathBuf> {
        let path = match word.strip_prefix("~/").or_else(|| word.strip_prefix("$HOME/")) {
            Some(rest) => self.home.join(rest),
            None => self.directory.join(word),
        };
        dvs_sys::symlinks::resolve(&path, |_| None)
    }

    /// The file of the host that a word names, as a path or, with `search`, as a program.
    fn on_host(&self, word: &str, search: bool) -> Option<PathBuf> {
        if word.contains('/') || !search {
            return self.path_of(word).filter(|path| path.exists());
        }
        self.search_path.iter().map(|folder| folder.join(word)).find(|path| path.is_file())
    }

    /// The missed path that most likely caused a failure: one that the command names, or else the most recent.
    fn hidden_path(&self, missed: &[PathBuf], exit: u8) -> Option<PathBuf> {
        let is_missed = |path: &PathBuf| missed.iter().any(|it| path.starts_with(it));
        let mut named =
            self.words.iter().filter_map(|word| self.on_host(word, exit == EXIT_NOT_FOUND));
        let is_probe = |path: &Path| {
            is_dot_file(path) && !NEEDED_DOT_FOLDERS.iter().any(|name| path.ends_with(name))
                || SYSTEM_FOLDERS.iter().any(|folder| path.starts_with(folder))
                || self.search_path.iter().any(|folder| folder.starts_with(path))
        };
        named.find(is_missed).or_else(|| missed.iter().find(|path| !is_probe(path)).cloned())
    }

    /// A file that the run wrote beside the project, to `/usr/local` or into a toolchain's packages.
    fn discarded_file(&self, tree: &HostTree) -> Option<PathBuf> {
        let project = self.view.project.as_ref()?;
        let search = |folder: &Path, counts: &dyn Fn(&Path) -> bool| {
            (!self.is_shared(folder)).then(|| find_private_file(tree, folder, counts))?
        };
        let beside = |folder: &Path| {
            // Directories such as /tmp and /var are full of scratch files. There, only `../NAME` in the command counts.
            let is_scratch = folder.components().count() <= 2 && folder != self.home
                || folder == Path::new("/var/tmp");
            let relative = self.words.iter().filter(|word| word.starts_with("../"));
            let named: Vec<PathBuf> = relative.filter_map(|word| self.path_of(word)).collect();
            let counts = |file: &Path| !is_scratch || named.iter().any(|it| file.starts_with(it));
            (!is_scratch || !named.is_empty()).then(|| search(folder, &counts))?
        };
        // Downloaded sources also have folders called bin.
        let is_installed = |file: &Path| {
            let has = |name: &str| file.iter().any(|it| it == name);
            has("site-packages") || has("bin") && !has("src")
        };
        (project.ancestors().skip(1).find_map(beside))
            .or_else(|| search(Path::new("/usr/local"), &|_| true))
            .or_else(|| self.view.toolchains.iter().find_map(|it| search(it, &is_installed)))
    }
}

fn is_dot_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Searches the container's private writes below `top`. Dot files and caches are skipped, but not git's branches.
fn find_private_file(
    tree: &HostTree,
    top: &Path,
    counts: &dyn Fn(&Path) -> bool,
) -> Option<PathBuf> {
    let upper = tree.private_writes(top)?;
    let upper = PathBuf::from(format!("/proc/self/fd/{}", upper.as_raw_fd()));
    let (mut folders, mut budget) = (vec![PathBuf::new()], MAX_ENTRIES);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(upper.join(&folder)).into_iter().flatten().flatten() {
            budget = budget.checked_sub(1)?;
            let (path, kind) = (folder.join(entry.file_name()), entry.file_type().ok()?);
            let is_cache = is_dot_file(&path) && !path.ends_with(".git")
                || folder.ends_with(".git") && !path.ends_with("refs")
                || path.ends_with("__pycache__");
            match kind {
                _ if is_cache => {}
                _ if kind.is_dir() => folders.push(path),
                _ if (kind.is_file() || kind.is_symlink()) && counts(&top.join(&path)) => {
                    return Some(top.join(path));
                }
                _ => {}
            }
        }
    }
    None
}
