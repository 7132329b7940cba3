//! Bind mounts: parts of the root that are shown at a second place of it, and folders of the host.

use super::{BuildError, Step};
use crate::launch::Bytes;
use crate::messages::Bind;
use dvs_sys::{hostfile, mount};
use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};

const STEP: &str = "show a folder that is shared twice";

/// A path of the root, from the root.
fn relative(path: &[u8]) -> Result<CString, BuildError> {
    CString::new([b".", path].concat())
        .map_err(|_| BuildError::new("a shared folder", libc::EINVAL))
}

/// A mount of a part of the root that is attached nowhere.
fn copy(bind: &Bind) -> Result<OwnedFd, BuildError> {
    let device = |fd: &OwnedFd| hostfile::status(fd.as_fd()).map(|it| it.device).step(STEP);
    let copy = mount::detached_copy(&relative(&bind.source.0)?, false).step(STEP)?;
    // Who can write the shared folder may have put a link there, which leads to the stage.
    if device(&copy)? != device(&hostfile::open_folder(c".").step(STEP)?)? {
        return Err(BuildError::new(STEP, libc::EXDEV));
    }
    Ok(copy)
}

/// Attaches the mount of a host folder. This runs after `pivot_root`, so symbolic links resolve in the container.
pub(super) fn attach(path: &Bytes, mount: &OwnedFd) -> Result<(), BuildError> {
    mount::attach(mount.as_fd(), &relative(&path.0)?).map_err(|error| {
        let path = String::from_utf8_lossy(&path.0);
        BuildError::new(format!("mount {path}; --file-server avoids that"), error.errno)
    })
}

/// Makes the mounts; the root is the working directory. Where one cannot be had none is made, and this is a warning.
pub(super) fn make(binds: &[Bind]) -> Result<Option<String>, BuildError> {
    // All of them first: a mount may cover the source of another one.
    let mut copies = Vec::new();
    for bind in binds {
        match copy(bind) {
            Ok(copy) => copies.push(copy),
            Err(BuildError { errno, .. }) => {
                return Ok(Some(format!(
                    "{}: {}; what is shared twice is not one in this container, so use one of its paths only",
                    String::from_utf8_lossy(&bind.source.0),
                    std::io::Error::from_raw_os_error(errno)
                )));
            }
        }
    }
    for (bind, copy) in binds.iter().zip(copies) {
        let target = relative(&bind.target.0)?;
        mount::attach(copy.as_fd(), &target).step(STEP)?;
        if bind.read_only {
            mount::remount_bind(&target, libc::MS_RDONLY).step(STEP)?;
        }
    }
    Ok(None)
}
