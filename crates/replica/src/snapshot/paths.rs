//! Finds the present path of an open object in a folder.

use crate::change::FileId;
use crate::folder::{self, Folder, is_absent, join, kind};
use dvs_sys::hostfile::{self, Status};
use std::collections::HashMap;
use std::ffi::CString;
use std::io::Result;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Most results of searches that are remembered.
const MAX_FOUND: usize = 1024;

pub(super) struct Paths {
    root: Folder,
    real: PathBuf,
    found: HashMap<FileId, Vec<u8>>,
}

impl Paths {
    pub(super) fn new(root: &Path) -> Result<Paths> {
        Ok(Paths { root: Folder::open(root)?, real: root.canonicalize()?, found: HashMap::new() })
    }

    /// A path of an object other than `except`. The folder must not change meanwhile.
    ///
    /// The kernel knows it, unless it is very long or the name by which the object was opened is gone.
    pub(super) fn of(
        &mut self,
        fd: BorrowedFd<'_>,
        except: Option<&[u8]>,
    ) -> Result<Option<Vec<u8>>> {
        let status = hostfile::status(fd)?;
        let id = FileId::from(&status);
        if status.links == 0 {
            return Ok(None);
        }
        let link = std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok();
        let told = link.as_ref().and_then(|it| it.strip_prefix(&self.real).ok());
        let is_right = |path: &&[u8]| {
            let found =
                self.root.resolve(path).ok().and_then(|it| hostfile::status(it.as_fd()).ok());
            Some(*path) != except && found.is_some_and(|it| FileId::from(&it) == id)
        };
        let known = [told.map(|it| it.as_os_str().as_bytes()), self.found.get(&id).map(|it| &**it)];
        if let Some(path) = known.into_iter().flatten().find(is_right) {
            return Ok(Some(path.to_vec()));
        }
        let path = walk(&self.root, |path, status| {
            let is_it = FileId::from(status) == id && Some(path) != except;
            if is_it { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if self.found.len() >= MAX_FOUND {
            self.found.clear();
        }
        self.found.extend(path.clone().map(|path| (id, path)));
        Ok(path)
    }
}

/// Visits everything in a folder that may be changing, and returns the path at which `visit` stops.
pub(super) fn walk(
    root: &Folder,
    mut visit: impl FnMut(&[u8], &Status) -> ControlFlow<()>,
) -> Result<Option<Vec<u8>>> {
    if visit(b"", &hostfile::status(root.0.as_fd())?).is_break() {
        return Ok(Some(Vec::new()));
    }
    let mut pending = vec![Vec::new()];
    while let Some(parent) = pending.pop() {
        let listed = root.resolve(&parent).and_then(|fd| {
            let directory = folder::open(fd.as_fd(), libc::O_RDONLY)?;
            Ok((hostfile::entries(directory.as_fd(), usize::MAX)?, directory))
        });
        let (entries, directory) = match listed {
            Err(error) if is_absent(&error) => continue,
            listed => listed?,
        };
        for entry in entries {
            let path = join(&parent, &entry.name);
            match hostfile::status_at(directory.as_fd(), &CString::new(entry.name)?) {
                Err(error) if error.errno == libc::ENOENT => {}
                Err(error) => return Err(error.into()),
                Ok(status) if visit(&path, &status).is_break() => return Ok(Some(path)),
                Ok(status) => pending.extend((kind(&status) == libc::S_IFDIR).then_some(path)),
            }
        }
    }
    Ok(None)
}
