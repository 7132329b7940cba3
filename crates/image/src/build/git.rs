//! Git repositories as sources of `ADD` and as build contexts. The host's `git` fetches them.

use crate::error::{Context, Result, fail};
use crate::store::{Scratch, Transaction};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// `URL[#[REF][:FOLDER]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitSource {
    url: String,
    reference: String,
    folder: String,
}

/// The files of one commit, which are removed when this is dropped.
#[derive(Debug)]
pub struct Checkout {
    scratch: Scratch,
    folder: PathBuf,
    pub(super) commit: String,
}

impl Checkout {
    /// No files, for a build without a context.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn empty(transaction: &Transaction<'_>) -> Result<Checkout> {
        let scratch = transaction.store.scratch()?;
        Ok(Checkout { folder: scratch.0.clone(), scratch, commit: String::new() })
    }

    /// The folder that the source names.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn into_scratch(self) -> Scratch {
        self.scratch
    }
}

/// Who named a repository.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The user, whose git configuration and ssh keys apply.
    CommandLine,
    /// A Dockerfile, which must not read private repositories with the user's credentials.
    Dockerfile,
}

impl GitSource {
    /// `None` unless the word is a `git://` or `ssh://` URL, an HTTP URL that ends in `.git`, or `git@HOST:PATH`.
    #[must_use]
    pub fn parse(word: &str) -> Option<GitSource> {
        let (url, fragment) = word.split_once('#').unwrap_or((word, ""));
        let is_git = match url.split_once("://") {
            Some(("git" | "ssh", _)) => true,
            Some(("http" | "https", rest)) => rest.contains('/') && rest.ends_with(".git"),
            Some(_) => false,
            None => url.starts_with("git@") && url.contains(':'),
        };
        let (reference, folder) = fragment.split_once(':').unwrap_or((fragment, ""));
        is_git.then(|| GitSource {
            url: url.into(),
            reference: reference.into(),
            folder: folder.into(),
        })
    }

    /// Fetches a repository that the user has named, with its submodules and without `.git`.
    ///
    /// # Errors
    /// `git` is missing or fails, or the commit lacks the folder.
    pub fn fetch(&self, transaction: &Transaction<'_>) -> Result<Checkout> {
        self.check_out(transaction, Origin::CommandLine, false).context(self.shown())
    }

    /// Fetches the source of an `ADD`.
    pub(super) fn fetch_anonymously(
        &self,
        transaction: &Transaction<'_>,
        keeps_git_dir: bool,
    ) -> Result<Checkout> {
        if self.url.starts_with("git@") || self.url.starts_with("ssh:") {
            return fail(
                "a Dockerfile cannot use your ssh keys; write an https URL, or COPY --from=NAME with --build-context NAME=URL",
            );
        }
        if keeps_git_dir && self.shown() != self.url {
            return fail(
                "--keep-git-dir would store the URL's credentials in the image; remove one of them",
            );
        }
        self.check_out(transaction, Origin::Dockerfile, keeps_git_dir).context(self.shown())
    }

    /// The URL without credentials.
    fn shown(&self) -> String {
        let Ok(mut url) = reqwest::Url::parse(&self.url) else { return self.url.clone() };
        let has_credentials = url.authority().contains('@');
        if has_credentials && url.set_username("").and(url.set_password(None)).is_ok() {
            url.into()
        } else {
            self.url.clone()
        }
    }

    fn check_out(
        &self,
        transaction: &Transaction<'_>,
        origin: Origin,
        keeps_git_dir: bool,
    ) -> Result<Checkout> {
        let scratch = transaction.store.scratch()?;
        let root = scratch.0.canonicalize().context("the temporary folder")?;
        let git = |arguments: &[&str]| {
            run_git(&root, origin, arguments)
                .or_else(|it| fail(it.message.replace(&self.url, &self.shown())))
        };
        let reference = if self.reference.is_empty() { "HEAD" } else { &self.reference };
        if reference.starts_with(['-', '+', '^']) || reference.contains('*') {
            return fail(format!("{reference} is not a branch, tag or commit"));
        }
        git(&["init", "--quiet", "--template="])?;
        git(&["remote", "add", "--", "origin", &self.url])?;
        let mut revision = "FETCH_HEAD";
        if let Err(shallow) = git(&["fetch", "--quiet", "--depth=1", "--", "origin", reference]) {
            // Servers of plain files have no shallow fetch, and many servers give out no commit by its id.
            if reference.len() >= 40 && reference.bytes().all(|it| it.is_ascii_hexdigit()) {
                git(&["fetch", "--quiet", "--tags", "origin"])?;
                revision = reference;
            } else if shallow.message.contains("shallow") {
                git(&["fetch", "--quiet", "--", "origin", reference])?;
            } else {
                return Err(shallow);
            }
        }
        git(&["checkout", "--quiet", "--detach", revision])?;
        if root.join(".gitmodules").exists() {
            git(&["submodule", "--quiet", "update", "--init", "--recursive"])?;
        }
        let commit = git(&["rev-parse", "HEAD"])?;
        if !keeps_git_dir {
            remove_git_dirs(&root).context("removing .git")?;
        }
        // The repository's links could lead anywhere on the host.
        let folder = root.join(self.folder.trim_start_matches('/')).canonicalize();
        match folder.ok().filter(|it| it.starts_with(&root) && it.is_dir()) {
            Some(folder) => Ok(Checkout { scratch, folder, commit }),
            None => fail(format!("the commit has no folder {}", self.folder)),
        }
    }
}

/// Returns the program's output. The files that it creates do not depend on the user's umask or line ends.
fn run_git(folder: &Path, origin: Origin, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "umask 022 && exec git \"$@\"", "sh"]);
    for setting in [
        "core.autocrlf=false",
        "core.hooksPath=/dev/null",
        "maintenance.auto=false",
        "http.lowSpeedLimit=1",
        "http.lowSpeedTime=30",
    ] {
        command.args(["-c", setting]);
    }
    // A build in a git hook inherits variables that name another repository.
    let kept: &[&str] = match origin {
        Origin::CommandLine => &["GIT_SSL_", "GIT_SSH", "GIT_ASKPASS", "GIT_CONFIG_"],
        Origin::Dockerfile => &["GIT_SSL_CA"],
    };
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("GIT_") && !kept.iter().any(|it| name.starts_with(it)) {
            command.env_remove(&*name);
        }
    }
    command.envs([
        ("GIT_TERMINAL_PROMPT", "0"),
        ("GIT_ALLOW_PROTOCOL", "http:https:git:ssh"),
        ("LC_ALL", "C"),
    ]);
    if origin == Origin::Dockerfile {
        command.envs([
            ("GIT_ALLOW_PROTOCOL", "http:https:git"),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("HOME", "/dev/null"),
        ]);
        command.env_remove("XDG_CONFIG_HOME").env_remove("SSH_ASKPASS").env_remove("NETRC");
    }
    let output = command
        .args(arguments)
        .current_dir(folder)
        .stdin(Stdio::null())
        .output()
        .context("running git")?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().replace(char::is_control, " ");
    match output.status.code() {
        Some(0) => Ok(text(&output.stdout)),
        Some(127) => fail("fetching it needs the program git; install it"),
        _ => fail(format!("git {} failed: {:.500}", arguments[0], text(&output.stderr))),
    }
}

/// Removes `.git` from a checkout and its submodules.
fn remove_git_dirs(root: &Path) -> io::Result<()> {
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in folder.read_dir()? {
            let entry = entry?;
            if entry.file_name() == ".git" {
                dvs_store::folders::remove_tree(&entry.path())?;
            } else if entry.file_type()?.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    Ok(())
}
