//! Places the sources of a `COPY` or `ADD` on top of an image.

use crate::layer::at;
use crate::layer::pack::{Content, Entries, Entry};
use crate::layer::stack::Node;
use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

/// A file or a tree to copy.
#[derive(Default)]
pub(super) struct Selection {
    /// Its path in the source. A file keeps the last name if it goes into a directory.
    pub(super) path: PathBuf,
    /// With the file or the top directory at `/`.
    pub(super) entries: Entries,
    /// Directories that are there only because of their content.
    pub(super) implied: HashSet<PathBuf>,
    /// The content of an archive replaces objects of another type.
    pub(super) is_archive: bool,
}

impl Selection {
    pub(super) fn of_file(path: impl Into<PathBuf>, entry: Entry) -> Selection {
        Selection {
            path: path.into(),
            entries: Entries([("/".into(), entry)].into()),
            ..Selection::default()
        }
    }

    /// Renumbers the inodes, so that files are linked only to files of this selection. Each needs its own `number`.
    pub(super) fn confine_hard_links(&mut self, number: u64) {
        let mut numbers = HashMap::new();
        for entry in self.entries.0.values_mut() {
            if let Content::File { inode: Some(inode), .. } = &mut entry.content {
                let next = numbers.len() as u64;
                *inode = (number, *numbers.entry(*inode).or_insert(next));
            }
        }
    }

    pub(super) fn top(&self) -> &Entry {
        &self.entries.0[Path::new("/")]
    }
}

/// Entries that go on top of an image.
pub(super) struct NewLayer {
    pub(super) image: Node,
    pub(super) entries: Entries,
    /// Of directories that have to be created.
    pub(super) owner: (u32, u32),
}

impl NewLayer {
    /// What a resolved path names with the entries so far.
    pub(super) fn get(&self, path: &Path) -> io::Result<Option<Entry>> {
        match self.entries.0.get(path) {
            Some(entry) => Ok(Some(entry.clone())),
            None => Ok(self.image.get(path)?.map(|node| node.entry)),
        }
    }

    /// The path without the links of the image and of the entries so far.
    pub(super) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let read_link = |path: &Path| match self.get(path).ok()??.content {
            Content::Link(target) => Some(target),
            _ => None,
        };
        dvs_sys::symlinks::resolve(path, read_link)
            .ok_or_else(|| at(path)(io::Error::from_raw_os_error(libc::ELOOP)))
    }

    /// Adds a directory and its parents. Those that the image has keep their attributes.
    pub(super) fn directory(&mut self, path: &Path) -> io::Result<()> {
        let Some(parent) = path.parent() else { return Ok(()) };
        if !self.entries.0.contains_key(path) {
            let new = Entry { owner: self.owner, ..Entry::new(Content::Directory, 0o755) };
            self.entries.add(path.to_owned(), self.get(path)?.unwrap_or(new))?;
            self.directory(parent)?;
        }
        if self.entries.0[path].is_directory() {
            Ok(())
        } else {
            Err(at(path)(io::ErrorKind::NotADirectory.into()))
        }
    }

    /// Adds a selection at `to`. A directory follows the image's link of the same name, such as `/bin`.
    pub(super) fn merge(&mut self, selection: Selection, to: &Path) -> io::Result<()> {
        let Selection { entries, implied, is_archive, .. } = selection;
        // For each source directory: where it went, and what the image has there.
        let mut directories: HashMap<PathBuf, (PathBuf, Option<Node>)> = HashMap::new();
        for (source, mut entry) in entries.0 {
            let (mut path, below) = match source.parent().zip(source.file_name()) {
                Some((parent, name)) => {
                    let (path, node) = &directories[parent];
                    (path.join(name), node.as_ref().map_or(Ok(None), |it| it.child(name))?)
                }
                None => (to.to_owned(), self.image.get(to)?),
            };
            let existing = self.entries.0.get(&path).or(below.as_ref().map(|it| &it.entry));
            let replaces_directory = existing.is_some_and(Entry::is_directory);
            if !entry.is_directory() {
                if replaces_directory && !is_archive {
                    return Err(at(&path)(io::ErrorKind::IsADirectory.into()));
                }
                if replaces_directory {
                    self.entries.0.retain(|it, _| !it.starts_with(&path));
                }
                self.directory(path.parent().unwrap_or(&path))?;
                self.entries.add(path, entry)?;
                continue;
            }
            let (is_top, is_implied) = (source.parent().is_none(), implied.contains(&source));
            if is_top || is_implied || !is_archive {
                path = self.resolve(&path)?;
                let existing = self.get(&path)?;
                self.directory(&path)?;
                // Only the content of the top directory is copied.
                match existing {
                    _ if is_top || path.parent().is_none() => {
                        entry = self.get(&path)?.unwrap_or(entry);
                    }
                    Some(old) if is_implied && is_archive => entry = old,
                    Some(old) if is_implied => entry = Entry { mode: entry.mode, ..old },
                    _ => {}
                }
            }
            directories.insert(source, (path.clone(), self.image.get(&path)?));
            if path.parent().is_some() {
                self.entries.add(path, entry)?;
            }
        }
        Ok(())
    }
}
