//! What a new container inherits from whoever asks for it.

use dvs_api::Failure;
use dvs_image::Progress;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// The context in which a [`crate::RunSpec`] is resolved.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The working directory, without symbolic links; or why there is none.
    pub directory: Result<PathBuf, Failure>,
    /// The home folder.
    pub home: Option<PathBuf>,
    /// The environment variables.
    pub environment: BTreeMap<OsString, OsString>,
    /// The file creation mask.
    pub umask: u32,
    /// Resource limits: the resource, its soft limit and its hard limit.
    pub limits: Vec<(u32, u64, u64)>,
    /// Where the pull of a missing image reports.
    pub progress: Progress,
}

impl Caller {
    /// A caller without variables or limits, who sees no progress.
    pub fn in_directory(directory: impl Into<PathBuf>) -> Caller {
        Caller {
            directory: Ok(directory.into()),
            home: None,
            environment: BTreeMap::new(),
            umask: 0o022,
            limits: Vec::new(),
            progress: Progress::new(true),
        }
    }

    /// The working directory.
    pub fn directory(&self) -> Result<&Path, Failure> {
        self.directory.as_deref().map_err(Clone::clone)
    }

    /// Makes a relative path absolute, if there is a working directory.
    #[must_use]
    pub fn path(&self, path: &Path) -> PathBuf {
        self.directory.as_ref().map_or_else(|_| path.to_owned(), |it| it.join(path))
    }

    /// The value of a variable.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<&OsStr> {
        self.environment.get(OsStr::new(name)).map(OsString::as_os_str)
    }

    /// The home folder without symbolic links, unless it is `/`.
    pub(crate) fn real_home(&self) -> Option<PathBuf> {
        self.home.as_ref()?.canonicalize().ok().filter(|home| home.parent().is_some())
    }
}
