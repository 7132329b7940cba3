//! Unix sockets of the host. The file tree shows an empty file at the path of each, and a bind mount covers that.

use dvs_api::error::reason;
use dvs_api::protocol::{ShareMode, ShareOption};
use dvs_sys::{bind_mount, hostfile, process};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The empty file for a container's socket of this index. All containers of a state folder share it, read-only.
pub(crate) fn mount_point(state: &Path, index: usize) -> PathBuf {
    let folder = state.join("mount-points");
    let path = folder.join(index.to_string());
    if !path.exists() {
        // The tree reports a missing file.
        let _ = std::fs::create_dir_all(folder).and_then(|()| File::create_new(&path));
    }
    path.canonicalize().unwrap_or(path)
}

/// A detached mount of a socket, for a container with this user namespace.
pub(super) fn mount(socket: &ShareOption, namespace: &File) -> Result<OwnedFd, String> {
    let failed = |why: &str| format!("the host's socket {}: {why}", socket.host.display());
    match clone(socket, namespace) {
        Ok(Some(mount)) => Ok(mount),
        Ok(None) => Err(failed("it is no longer a socket")),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Err(failed(
            "its file system has no id-mapped mounts (tmpfs has them from Linux 6.3); bind it in a folder on ext4, XFS or Btrfs",
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(failed("it does not exist; start its server first"))
        }
        Err(error) => Err(failed(&reason(&error))),
    }
}

/// Follows no symbolic link, because a guest that shares a folder on the way may have planted one.
fn clone(socket: &ShareOption, namespace: &File) -> io::Result<Option<OwnedFd>> {
    let c_string = |part: Option<&OsStr>| CString::new(part.unwrap_or_default().as_bytes());
    let folder = c_string(socket.host.parent().map(Path::as_os_str))?;
    let (folder, name) =
        (hostfile::open_without_links(&folder, 0)?, c_string(socket.host.file_name())?);
    let read_only = socket.mode == ShareMode::ReadOnly;
    let mount = if process::effective_ids().0 == 0 {
        bind_mount::id_mapped(
            hostfile::path_at(folder.as_fd(), &name)?.as_fd(),
            namespace,
            read_only,
        )?
    } else {
        bind_mount::unprivileged_at(folder.as_fd(), &name, namespace, read_only)?
    };
    Ok((hostfile::status(mount.as_fd())?.mode & libc::S_IFMT == libc::S_IFSOCK).then_some(mount))
}
