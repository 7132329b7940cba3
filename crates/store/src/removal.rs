//! Removing folders that a guest has filled.
//!
//! It may have taken its own permissions away, and nested them deeper than a stack or a table of descriptors holds.

use dvs_sys::hostfile;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// How often a folder is gone through: a request of a guest that was killed may be half done, and what
/// it makes after its folder was read keeps that folder from being removed.
const REMOVALS: u32 = 16;
/// What is this deep is moved up, and removed there.
const MAX_DEPTH: usize = 48;
/// To this depth, which is below all subvolumes: nothing is moved out of one.
const SHELF_DEPTH: usize = 8;

/// Removes a folder with all below it, following no links.
///
/// # Errors
/// The first error of the system; a folder that is not there is none.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (root, path) = (hostfile::open_folder(c"/")?, std::path::absolute(path)?);
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut last = Ok(());
    for _ in 0..REMOVALS {
        last = remove(root.as_fd(), &path, 0, root.as_fd()).map(drop);
        if !last.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty) {
            break;
        }
    }
    last
}

/// Whether something was moved to the shelf instead.
fn remove(
    parent: BorrowedFd<'_>,
    name: &CStr,
    depth: usize,
    shelf: BorrowedFd<'_>,
) -> io::Result<bool> {
    let removed = match hostfile::unlink_at(parent, name, false) {
        Err(error) if error.errno == libc::EISDIR => remove_folder(parent, name, depth, shelf),
        done => done.map(|()| false).map_err(io::Error::from),
    };
    removed.or_else(
        |error| if error.kind() == io::ErrorKind::NotFound { Ok(false) } else { Err(error) },
    )
}

fn remove_folder(
    parent: BorrowedFd<'_>,
    name: &CStr,
    depth: usize,
    shelf: BorrowedFd<'_>,
) -> io::Result<bool> {
    let folder = hostfile::path_at(parent, name)?;
    let status = hostfile::status(folder.as_fd())?;
    if status.mode & 0o700 != 0o700 {
        hostfile::set_mode(folder.as_fd(), 0o700)?;
    }
    if depth == MAX_DEPTH {
        let unknown = CString::new(format!("{:x}", u128::from_le_bytes(dvs_dvk::tls::secret())))?;
        hostfile::rename_at(parent, name, shelf, &unknown, 0)?;
        return Ok(true);
    }
    let shelf = if depth == SHELF_DEPTH { folder.as_fd() } else { shelf };
    loop {
        let open = hostfile::open_beneath(folder.as_fd(), c".", libc::O_DIRECTORY)?;
        let mut moved = false;
        for entry in hostfile::entries(open.as_fd(), usize::MAX)? {
            moved |= remove(folder.as_fd(), &CString::new(entry.name)?, depth + 1, shelf)?;
        }
        if !moved || depth != SHELF_DEPTH {
            hostfile::unlink_at(parent, name, true)?;
            return Ok(moved);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_tree_is_too_deep() {
        let top = std::env::temp_dir().join(format!("dvs-removal-{}", std::process::id()));
        std::fs::create_dir(&top).unwrap();
        let mut folder: std::os::fd::OwnedFd = std::fs::File::open(&top).unwrap().into();
        for _ in 0..20_000 {
            hostfile::make_directory_at(folder.as_fd(), c"d", 0o700).unwrap();
            let next = hostfile::path_at(folder.as_fd(), c"d").unwrap();
            hostfile::set_mode(folder.as_fd(), 0).unwrap();
            folder = next;
        }
        drop(folder);
        remove_tree(&top).unwrap();
        assert!(!top.exists());
    }
}
