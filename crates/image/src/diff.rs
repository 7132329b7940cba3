//! Lists what a container has changed in its image's files.

use crate::error::{Context, Result};
use crate::layer::changes::changes;
use crate::layer::stack::Node;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What has happened to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The image has it too.
    Modified,
    /// The image lacks it.
    Added,
    /// Only the image has it.
    Deleted,
}

/// Compares the persistent tree in a folder with the layers below it.
pub fn diff(tree: &Path, layers: &[PathBuf]) -> Result<Vec<(PathBuf, Change)>> {
    let image = Node::of_layers(layers);
    let classify = |path: PathBuf| {
        if let Some(name) = path.file_name().and_then(|it| it.as_bytes().strip_prefix(b".wh.")) {
            return Ok((path.with_file_name(OsStr::from_bytes(name)), Change::Deleted));
        }
        let change = if image.get(&path)?.is_some() { Change::Modified } else { Change::Added };
        Ok((path, change))
    };
    let listed = changes(tree, &image).and_then(|it| it.0.into_keys().map(classify).collect());
    listed.context("reading the container's files")
}
