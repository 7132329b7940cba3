//! The host's mounts and sockets, as far as they concern a shared folder.

use dvs_sys::mount::{MountEntry, parse_mountinfo};
use std::cell::OnceCell;
use std::ffi::OsStr;
use std::fs::DirEntry;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

const MAX_SAMPLE: usize = 256;

/// The kernel's tables, each read at its first use. If one cannot be read, the answers forbid a bind mount.
#[derive(Default)]
pub(super) struct Tables {
    mounts: OnceCell<Vec<MountEntry>>,
    sockets: OnceCell<Option<Vec<PathBuf>>>,
}

impl Tables {
    fn mounts(&self) -> &[MountEntry] {
        self.mounts.get_or_init(|| {
            let text = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
            parse_mountinfo(&String::from_utf8_lossy(&text))
        })
    }

    /// The mount that a path without symbolic links is in.
    pub(super) fn mount_of(&self, path: &Path) -> Option<&MountEntry> {
        let above = self.mounts().iter().filter(|it| path.starts_with(&it.target));
        above.max_by_key(|it| it.target.as_os_str().len())
    }

    pub(super) fn has_mounts_below(&self, folder: &Path) -> bool {
        self.mounts().iter().any(|it| it.target != folder && it.target.starts_with(folder))
    }

    /// Whether `inner` is in `outer`, also if the host has mounted either of them at another path.
    pub(super) fn contains(&self, outer: &Path, inner: &Path) -> bool {
        let location = |path: &Path| {
            let mount = self.mount_of(path)?;
            Some((mount.device, mount.root.join(path.strip_prefix(&mount.target).ok()?)))
        };
        location(outer)
            .zip(location(inner))
            .is_none_or(|(outer, inner)| outer.0 == inner.0 && inner.1.starts_with(outer.1))
    }

    /// Whether a Unix socket of this network namespace was bound to a path that leads below a folder.
    pub(super) fn has_sockets(&self, folder: &Path) -> bool {
        let read = || std::fs::read("/proc/net/unix").ok().map(|table| socket_paths(&table));
        let sockets = self.sockets.get_or_init(read).as_ref();
        sockets.is_none_or(|all| all.iter().any(|it| is_below(it, folder)))
    }
}

/// A relative name is tried from the folder itself.
fn is_below(socket: &Path, folder: &Path) -> bool {
    socket.starts_with(folder)
        || socket.is_relative()
            && folder.join(socket).symlink_metadata().is_ok_and(|it| it.file_type().is_socket())
}

/// The first entries of a folder. Reading all of a tree would delay every start.
pub(super) fn sample(folder: &Path) -> Vec<DirEntry> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().take(MAX_SAMPLE).collect()
}

/// The paths in `/proc/net/unix`.
fn socket_paths<'a>(table: &'a [u8]) -> Vec<PathBuf> {
    let path = |line: &'a [u8]| {
        let after_field = |rest: &'a [u8], _| {
            let rest = rest.trim_ascii_start();
            rest.get(rest.iter().position(|byte| *byte == b' ')? + 1..)
        };
        let name = (0..7).try_fold(line, after_field)?;
        (!name.starts_with(b"@")).then(|| OsStr::from_bytes(name).into())
    };
    table.split(|byte| *byte == b'\n').skip(1).filter_map(path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_found_in_another_through_bind_mounts() {
        let table = "1 0 8:1 / / rw - ext4 /dev/a rw\n\
                     2 1 8:1 /data/dvs /var/lib/dvs rw - ext4 /dev/a rw\n\
                     3 1 8:2 / /other rw - ext4 /dev/b rw\n";
        let tables = Tables { mounts: parse_mountinfo(table).into(), ..Tables::default() };
        let contains = |outer: &str| tables.contains(outer.as_ref(), "/var/lib/dvs/x".as_ref());
        assert_eq!(["/data", "/data/else", "/other"].map(contains), [true, false, false]);
        let has_mounts = |folder: &str| tables.has_mounts_below(folder.as_ref());
        assert_eq!(["/var", "/other", "/data"].map(has_mounts), [true, false, false]);
    }

    #[test]
    fn abstract_and_unnamed_sockets_have_no_path() {
        let table = b"Num RefCount Protocol Flags Type St Inode Path\n\
                      0: 2 0 10000 0001 01 7 /srv/a b.sock\n0: 2 0 0 0001 01 8 @/tmp/x\n0: 3 0 0 0001 03 9\n\
                      0: 2 0 0 0001 01   10 near\n";
        assert_eq!(socket_paths(table), ["/srv/a b.sock", "near"].map(Path::new));
    }
}
