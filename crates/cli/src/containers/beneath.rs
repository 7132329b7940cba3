//! Reaching what is below a folder that a guest may be changing at the same time, through no link.

use dvs_sys::hostfile;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A folder, whatever becomes of its path.
pub(super) struct Base {
    path: PathBuf,
    folder: OwnedFd,
}

/// A path of which at most the last name is a link, for as long as this lives.
pub(super) struct Reached {
    path: PathBuf,
    _folder: OwnedFd,
}

impl AsRef<Path> for Reached {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(Path::new(".").join(path).as_os_str().as_bytes())?)
}

impl Base {
    /// The folder of this path, or the one that it is in.
    pub(super) fn of(path: &Path, is_folder: bool) -> io::Result<Base> {
        let path = path.parent().filter(|_| !is_folder).unwrap_or(path);
        Ok(Base { folder: hostfile::open_folder(&c_path(path)?)?, path: path.to_owned() })
    }

    /// A folder whose path begins with that of this one.
    pub(super) fn folder(&self, path: &Path) -> io::Result<Reached> {
        let rest = c_path(path.strip_prefix(&self.path).map_err(io::Error::other)?)?;
        let opened =
            hostfile::open_beneath(self.folder.as_fd(), &rest, libc::O_PATH | libc::O_DIRECTORY);
        let folder = opened.map_err(|error| match error.errno {
            libc::ELOOP | libc::ENOTDIR => {
                io::Error::other(format!("{} is not a folder", path.display()))
            }
            _ => error.into(),
        })?;
        Ok(Reached {
            path: format!("/proc/self/fd/{}/", folder.as_raw_fd()).into(),
            _folder: folder,
        })
    }

    /// Anything with such a path; it need not exist.
    pub(super) fn reach(&self, path: &Path) -> io::Result<Reached> {
        let Some((above, name)) = path.parent().zip(path.file_name()).filter(|_| path != self.path)
        else {
            return self.folder(path);
        };
        let mut reached = self.folder(above)?;
        reached.path.push(name);
        Ok(reached)
    }
}
