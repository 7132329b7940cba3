//! Reads a stack of layers, or one plain folder, as a single tree. Symbolic links never lead out of it.

use super::pack::{Content, Entries, Entry};
use super::{OPAQUE, WHITEOUT, at, is_portable_xattr, is_root};
use dvs_fs::messages::MAX_XATTR;
use dvs_fs::tree::host::stored;
use dvs_sys::hostfile;
use std::collections::BTreeSet;
use std::ffi::{CString, OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// An object of the tree.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) entry: Entry,
    /// Of a directory: the host's folders that are merged into it, the highest first.
    pub(super) parts: Vec<PathBuf>,
    /// False for a user's folder, which has no whiteouts and whose files all count as root's.
    is_layer: bool,
}

impl Node {
    /// The root of these layers, the lowest first.
    pub(crate) fn of_layers(layers: &[PathBuf]) -> Node {
        let lowest = layers.iter().rposition(|it| exists(&it.join(OPAQUE))).unwrap_or(0);
        let parts = layers[lowest..].iter().rev().cloned().collect();
        Node { entry: Entry::new(Content::Directory, 0o755), parts, is_layer: true }
    }

    /// The root of a user's folder.
    pub(crate) fn of_folder(folder: &Path) -> Node {
        Node { is_layer: false, ..Node::of_layers(&[folder.to_owned()]) }
    }

    /// The names that may be children. A whiteout can hide each of them.
    pub(crate) fn names(&self) -> Result<BTreeSet<OsString>> {
        let mut names = BTreeSet::new();
        for part in &self.parts {
            for entry in part.read_dir().map_err(at(part))? {
                names.insert(entry?.file_name());
            }
        }
        Ok(names)
    }

    pub(crate) fn child(&self, name: &OsStr) -> Result<Option<Node>> {
        if self.is_layer && name.as_encoded_bytes().starts_with(WHITEOUT.as_bytes()) {
            return Ok(None);
        }
        let mut found: Option<Node> = None;
        for part in &self.parts {
            let path = part.join(name);
            match path.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(at(&path)(error)),
                Ok(metadata) => {
                    if found.is_none() {
                        let entry = describe(&path, &metadata, self.is_layer).map_err(at(&path))?;
                        found = entry.map(|entry| Node {
                            entry,
                            parts: Vec::new(),
                            is_layer: self.is_layer,
                        });
                    }
                    let Some(directory) = found.as_mut().filter(|_| metadata.is_dir()) else {
                        break;
                    };
                    directory.parts.push(path.clone());
                    if exists(&path.join(OPAQUE)) {
                        break;
                    }
                }
            }
            if exists(&part.join(whiteout(name))) {
                break;
            }
        }
        Ok(found)
    }

    /// The object at a [resolved](Node::resolve) path below this root.
    pub(crate) fn get(&self, path: &Path) -> Result<Option<Node>> {
        let mut node = self.clone();
        for name in normalize(path).iter().skip(1) {
            let Some(child) = node.child(name)? else { return Ok(None) };
            node = child;
        }
        Ok(Some(node))
    }

    /// The absolute path without links. It need not exist.
    pub(crate) fn resolve(&self, path: &Path) -> Result<PathBuf> {
        let read_link = |path: &Path| match self.get(path).ok()??.entry.content {
            Content::Link(target) => Some(target),
            _ => None,
        };
        dvs_sys::symlinks::resolve(path, read_link)
            .ok_or_else(|| at(path)(Error::from_raw_os_error(libc::ELOOP)))
    }

    /// Adds this object and all below it at a path.
    pub(crate) fn collect(&self, path: &Path, entries: &mut Entries) -> Result<()> {
        entries.add(path.to_owned(), self.entry.clone())?;
        for name in self.names()? {
            if let Some(child) = self.child(&name)? {
                child.collect(&path.join(name), entries)?;
            }
        }
        Ok(())
    }
}

/// The absolute path without `.` and `..`.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    dvs_sys::symlinks::resolve(path, |_| None).unwrap_or_default()
}

pub(super) fn whiteout(name: &OsStr) -> OsString {
    OsString::from_iter([OsStr::new(WHITEOUT), name])
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// `None` for sockets and devices, which includes the whiteouts of a container's writable layer.
fn describe(path: &Path, metadata: &Metadata, is_layer: bool) -> Result<Option<Entry>> {
    let inode = (metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
    let content = match metadata.mode() & libc::S_IFMT {
        libc::S_IFDIR => Content::Directory,
        libc::S_IFREG => Content::File { path: path.to_owned(), size: metadata.len(), inode },
        libc::S_IFLNK => Content::Link(path.read_link()?),
        libc::S_IFIFO => Content::Fifo,
        _ => return Ok(None),
    };
    let mut entry =
        Entry { modified: metadata.mtime(), ..Entry::new(content, metadata.mode() & 0o7777) };
    if is_layer && is_root() {
        entry.owner = (metadata.uid(), metadata.gid());
    }
    if is_layer && (metadata.is_dir() || metadata.is_file()) {
        let file = File::open(path)?;
        if let Some((uid, gid, mode)) = stored::read_mark(file.as_fd())?.owner {
            (entry.owner, entry.mode) = ((uid, gid), mode);
        }
        let names = hostfile::list_xattrs(file.as_fd(), MAX_XATTR).unwrap_or_default();
        for name in names.split(|byte| *byte == 0).filter(|name| is_portable_xattr(name)) {
            let value = hostfile::get_xattr(file.as_fd(), &CString::new(name)?, MAX_XATTR)?;
            entry.xattrs.push((String::from_utf8_lossy(name).into_owned(), value));
        }
    }
    Ok(Some(entry))
}
