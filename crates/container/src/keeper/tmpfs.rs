//! Mounts `--tmpfs` and applies `--shm-size`. This runs after `pivot_root`, so symbolic links resolve in the container.

use super::root::PLAIN;
use super::{BuildError, Step};
use crate::options::Tmpfs;
use dvs_sys::mount;
use std::ffi::{CString, OsStr};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(super) fn resize_shm(size: u64) -> Result<(), BuildError> {
    let options = CString::new(format!("size={size}")).unwrap_or_default();
    mount::mount(c"", c"none", c"/dev/shm", libc::MS_REMOUNT | PLAIN, &options)
        .step("resize /dev/shm")
}

pub(super) fn mount(tmpfs: &Tmpfs) -> Result<(), BuildError> {
    mount_below_shares(tmpfs).map_err(|error| {
        let step = format!("mount --tmpfs {}:{}", tmpfs.path.display(), tmpfs.options.join(","));
        BuildError::new(step, error.raw_os_error().unwrap_or(libc::EINVAL))
    })
}

fn mount_below_shares(tmpfs: &Tmpfs) -> io::Result<()> {
    let c_path = |path: &Path| CString::new(path.as_os_str().as_bytes());
    let mut shares = Vec::new();
    for path in tmpfs.shares.iter().map(|path| Path::new(OsStr::from_bytes(&path.0))) {
        shares.push((path, path.is_dir(), mount::detached_copy(&c_path(path)?, true)?));
    }
    create_directories(&tmpfs.path)?;
    let (target, options) = (c_path(&tmpfs.path)?, CString::new(tmpfs.options.join(","))?);
    mount::mount(c"tmpfs", c"tmpfs", &target, tmpfs.flags & !libc::MS_RDONLY, &options)?;
    for (path, is_directory, copy) in shares {
        if is_directory {
            create_directories(path)?;
        } else if !path.exists() {
            path.parent().map_or(Ok(()), create_directories)?;
            File::create_new(path)?;
        }
        mount::attach(copy.as_fd(), &c_path(path)?)?;
    }
    if tmpfs.flags & libc::MS_RDONLY != 0 {
        mount::remount_bind(&target, tmpfs.flags)?;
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
