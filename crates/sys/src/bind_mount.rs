//! Detached bind mounts of host folders, which a container attaches.
//!
//! None of them has devices or the mounts below its folder, and no mount propagates through one.

use crate::descriptor::own;
use crate::error::{Result, check};
use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

const EMPTY_PATH: libc::c_uint = libc::AT_EMPTY_PATH as libc::c_uint;

fn attributes(read_only: bool) -> libc::mount_attr {
    libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_NODEV | if read_only { libc::MOUNT_ATTR_RDONLY } else { 0 },
        attr_clr: 0,
        propagation: libc::MS_PRIVATE,
        userns_fd: 0,
    }
}

fn raw_clone(folder: i32, name: &CStr) -> i64 {
    let lookup = EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW as libc::c_uint;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | lookup;
    // SAFETY: the name is NUL-terminated.
    unsafe { libc::syscall(libc::SYS_open_tree, folder, name.as_ptr(), flags) }
}

fn raw_set(mount: i64, attributes: &libc::mount_attr) -> i64 {
    let (path, size) = (c"".as_ptr(), size_of_val(attributes));
    // SAFETY: the path is a NUL-terminated literal, and the structure has the given size.
    unsafe { libc::syscall(libc::SYS_mount_setattr, mount, path, EMPTY_PATH, attributes, size) }
}

/// For root: a mount in which a file of the host's user N belongs to the namespace's user N. Its programs can be
/// executed, with their set-id bits.
///
/// # Errors
/// `EINVAL` if the file system has no id-mapped mounts, `EPERM` without `CAP_SYS_ADMIN` over it.
pub fn id_mapped(folder: BorrowedFd<'_>, namespace: &File, read_only: bool) -> Result<OwnedFd> {
    let mount = own(check("open_tree", raw_clone(folder.as_raw_fd(), c""))?);
    let mut wanted = attributes(read_only);
    wanted.attr_set |= libc::MOUNT_ATTR_IDMAP;
    wanted.attr_clr = libc::MOUNT_ATTR_NOEXEC | libc::MOUNT_ATTR_NOSUID;
    wanted.userns_fd = u64::from(namespace.as_raw_fd().cast_unsigned());
    check("mount_setattr", raw_set(mount.as_raw_fd().into(), &wanted))?;
    Ok(mount)
}

/// For the ordinary user who owns a user namespace. A child process makes the mount in its own copy of the mount table.
///
/// # Errors
/// `EINVAL` if the folder has mounts below it, `EACCES` if the user cannot enter it.
pub fn unprivileged(folder: BorrowedFd<'_>, namespace: &File, read_only: bool) -> Result<OwnedFd> {
    unprivileged_at(folder, c"", namespace, read_only)
}

/// The same of one name in a folder.
///
/// # Errors
/// As [`unprivileged`]; `ENOENT`.
pub fn unprivileged_at(
    folder: BorrowedFd<'_>,
    name: &CStr,
    namespace: &File,
    read_only: bool,
) -> Result<OwnedFd> {
    let (folder, wanted) = (folder.as_raw_fd(), attributes(read_only));
    let make = || {
        // SAFETY: integers only. The child has its own working directory, which `unshare` moves into the new table.
        let has_entered = unsafe {
            libc::syscall(libc::SYS_fchdir, folder) == 0
                && libc::syscall(libc::SYS_unshare, libc::CLONE_NEWNS) == 0
        };
        let mount = if has_entered { raw_clone(libc::AT_FDCWD, name) } else { -1 };
        if mount >= 0 && raw_set(mount, &wanted) < 0 {
            // SAFETY: nobody else knows this descriptor. A successful call leaves errno alone.
            unsafe { libc::syscall(libc::SYS_close, mount) };
            return -1;
        }
        mount
    };
    crate::guest_file::call_in(namespace, &make).map(own)
}
