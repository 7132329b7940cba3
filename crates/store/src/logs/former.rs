//! Logs that have outlived their containers on a node.

use super::reader::{Range, Reader};
use super::segment::{self, Segments};
use super::{Output, move_segments};
use crate::folders::remove_tree;
use std::fs;
use std::io::Result;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The logs of a service's ended replicas, by their containers' names.
pub const REPLICAS: &str = "replica-logs";
/// The logs of replicated containers that have another home now, by id. They wait to be sent there.
pub const STRANDED: &str = "stranded-logs";

/// One node's logs of one of these kinds.
#[derive(Debug)]
pub struct FormerLogs(PathBuf);

impl FormerLogs {
    /// `kind` is [`REPLICAS`] or [`STRANDED`].
    #[must_use]
    pub fn new(state: &Path, kind: &str, node: &str) -> FormerLogs {
        FormerLogs(state.join(kind).join(node))
    }

    /// The folder of a log.
    #[must_use]
    pub fn folder(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Takes the log of a container that has ended and is about to be removed.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn add(&self, name: &str, output: &Output) -> Result<()> {
        output.retain_for_readers();
        if segment::list(&output.segments.folder)?.is_empty() {
            return Ok(());
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.folder(name))?;
        move_segments(&output.segments.folder, &self.folder(name))
    }

    /// The name, first time and size of each log, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<(String, i64, u64)> {
        let describe = |entry: fs::DirEntry| {
            let first = segment::list(&entry.path()).ok()?.first().map_or(0, |it| it.time);
            let size = segment::sizes(&entry.path()).iter().map(|it| it.1).sum();
            Some((entry.file_name().into_string().ok()?, first, size))
        };
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut all = Vec::from_iter(entries.filter_map(describe));
        all.sort_by_key(|it| it.1);
        all
    }

    /// Opens a log.
    ///
    /// # Errors
    /// A segment cannot be read.
    pub fn read(&self, name: &str, range: Range) -> Result<Reader> {
        let since = if range.tail == Some(0) { Some(i64::MAX) } else { range.since };
        Reader::new(Segments::new(&self.folder(name)), Range { since, ..range }, i64::MAX)
    }

    /// Removes a log. A failure is only logged, since the next clean-up tries again.
    pub fn remove(&self, name: &str) {
        if let Err(error) = remove_tree(&self.folder(name)) {
            log::warn!("cannot remove {}: {error}", self.folder(name).display());
        }
        // These fail while there are other logs.
        let _ = self.0.ancestors().take(2).try_for_each(fs::remove_dir);
    }
}
