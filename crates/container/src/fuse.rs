//! The connections of a container's FUSE file systems, and cutting them when their server does not answer.

use dvs_sys::mount;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// Where fusectl is mounted by custom.
pub const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// The file system of a container, for the time when it has to be cut.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Its minor device number, which is the connection's name.
    pub(crate) minor: u32,
    /// Its root (`O_PATH`). As long as that is held the number is no other file system's: a container that ends may
    /// have left its mounts long before the last of its processes is gone.
    pub(crate) root: OwnedFd,
}

/// Ends a connection, so that everything that waits for it fails. False: there is none, or it cannot be reached. The
/// files of fusectl belong to the one who mounted; but fusectl may not be mounted, and only root can have one of its own.
#[must_use]
pub fn abort(minor: u32) -> bool {
    AbortHandle::open(minor).is_some_and(AbortHandle::abort)
}

/// The open `abort` file of a connection. It keeps referring to that connection when the minor number is reused.
#[derive(Debug)]
pub struct AbortHandle(File);

impl AbortHandle {
    /// `None` if there is no such connection or fusectl cannot be reached.
    #[must_use]
    pub fn open(minor: u32) -> Option<AbortHandle> {
        let open =
            |folder: &str| File::options().write(true).open(format!("{folder}/{minor}/abort")).ok();
        let private = || {
            let fusectl = mount::detached_new(c"fusectl", &[]).ok()?;
            open(&format!("/proc/self/fd/{}", fusectl.as_raw_fd()))
        };
        open(CONNECTIONS).or_else(private).map(AbortHandle)
    }

    /// Aborts the connection and returns whether the kernel accepted that.
    #[must_use]
    pub fn abort(mut self) -> bool {
        self.0.write_all(b"1").is_ok()
    }
}

/// The minor device number of the file system mounted last at a place, from the mount table.
pub(crate) fn minor_of(mountinfo: &str, target: &Path) -> Option<u32> {
    mount::parse_mountinfo(mountinfo)
        .iter()
        .rev()
        .find(|entry| entry.target == target && entry.kind.starts_with("fuse"))
        .map(|entry| entry.device.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_mount_at_a_place_counts() {
        let table = "1 2 0:50 / /tmp rw - tmpfs t rw\n2 2 0:51 / /tmp rw - fuse dvs rw\n3 2 0:52 / /x rw - fuse dvs rw\n";
        assert_eq!(minor_of(table, Path::new("/tmp")), Some(51));
        assert_eq!(minor_of(table, Path::new("/y")), None);
    }
}
