//! Mounts host folders and `--tmpfs`, and applies `--shm-size`. This runs after `pivot_root`, so symbolic links resolve
//! in the container.

use super::root::PLAIN;
use super::{BuildError, Step};
use crate::launch::Bytes;
use crate::messages::HostMount;
use crate::options::Tmpfs;
use dvs_sys::mount;
use std::ffi::{CString, OsStr};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(super) fn resize_shm(size: u64) -> Result<(), BuildError> {
    let options = CString::new(format!("size={size}")).unwrap_or_default();
    mount::mount(c"", c"none", c"/dev/shm", libc::MS_REMOUNT | PLAIN, &options)
        .step("resize /dev/shm")
}

pub(super) fn tmpfs(tmpfs: &Tmpfs) -> Result<(), BuildError> {
    let mount = || {
        let (target, options) = (c_path(&tmpfs.path)?, CString::new(tmpfs.options.join(","))?);
        below_shares(&tmpfs.shares, || {
            create_directories(&tmpfs.path)?;
            Ok(mount::mount(c"tmpfs", c"tmpfs", &target, tmpfs.flags & !libc::MS_RDONLY, &options)?)
        })?;
        if tmpfs.flags & libc::MS_RDONLY != 0 {
            mount::remount_bind(&target, tmpfs.flags)?;
        }
        Ok(())
    };
    mount().map_err(|error| {
        failed(
            format!("mount --tmpfs {}:{}", tmpfs.path.display(), tmpfs.options.join(",")),
            &error,
        )
    })
}

pub(super) fn attach(place: &HostMount, detached: &OwnedFd) -> Result<(), BuildError> {
    let path = path_of(&place.path);
    below_shares(&place.shares, || Ok(mount::attach(detached.as_fd(), &c_path(path)?)?)).map_err(
        |error| failed(format!("mount {} (--file-server avoids this)", path.display()), &error),
    )
}

fn failed(step: String, error: &io::Error) -> BuildError {
    BuildError::new(step, error.raw_os_error().unwrap_or(libc::EINVAL))
}

fn path_of(bytes: &Bytes) -> &Path {
    Path::new(OsStr::from_bytes(&bytes.0))
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

/// Makes a mount, and puts the shares that it covers on top of it.
fn below_shares(covered: &[Bytes], mount: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let mut shares = Vec::new();
    for path in covered.iter().map(path_of) {
        shares.push((path, path.is_dir(), mount::detached_copy(&c_path(path)?, true)?));
    }
    mount()?;
    for (path, is_directory, copy) in shares {
        if is_directory {
            create_directories(path)?;
        } else if !path.exists() {
            path.parent().map_or(Ok(()), create_directories)?;
            File::create_new(path)?;
        }
        mount::attach(copy.as_fd(), &c_path(path)?)?;
    }
    Ok(())
}

/// Creates missing directories with mode 755, whatever the umask.
fn create_directories(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    missing.into_iter().rev().try_for_each(|path| {
        fs::create_dir(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o755))
    })
}
