//! Finds the files of the container's tree that the guest's processes use.

use dvs_sys::seccomp::Notification;
use dvs_sys::task::TaskMemory;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Whether a path leads to an object of this type in the tree.
fn is_in_tree(path: &Path, kind: u32) -> bool {
    // Without `DONT_SYNC` this could wait for a FUSE server that is waiting in a trapped call.
    let status = |path| rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
    let (Ok(found), Ok(root)) = (status(path), status(Path::new("/"))) else { return false };
    (found.stx_dev_major, found.stx_dev_minor) == (root.stx_dev_major, root.stx_dev_minor)
        && u32::from(found.stx_mode) & libc::S_IFMT == kind
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path())
}

/// The pid, inode number and path of each descriptor that appends to a file of the tree.
pub(super) fn appenders() -> impl Iterator<Item = (i32, u64, PathBuf)> {
    let describe = |link: PathBuf| {
        let process = link.parent()?.parent()?;
        let info = fs::read_to_string(process.join("fdinfo").join(link.file_name()?)).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = i32::from_str_radix(flags.trim(), 8).ok()?;
        (is_appending(flags) && is_in_tree(&link, libc::S_IFREG)).then_some(())?;
        let pid = process.file_name()?.to_str()?.parse().ok()?;
        Some((pid, link.metadata().ok()?.ino(), link.read_link().ok()?))
    };
    entries("/proc".into()).flat_map(|it| entries(it.join("fd"))).filter_map(describe)
}

fn is_appending(flags: i32) -> bool {
    flags & libc::O_APPEND != 0 && flags & libc::O_ACCMODE != libc::O_RDONLY
}

/// Gives the host everything that the guest has written.
pub(super) fn write_back() {
    let lists = entries("/proc".into()).flat_map(|it| [it.join("fd"), it.join("map_files")]);
    // The `sync` of Linux 6.1 misses pages of hostfs that were changed through a mapping. Closing the file writes them.
    for link in lists.flat_map(entries).filter(|link| is_in_tree(link, libc::S_IFREG)) {
        drop(File::open(link));
    }
    rustix::fs::sync();
}

/// The real path of the tree's file to which a trapped call asks to append. The file need not exist yet.
pub(super) fn appended_file(call: &Notification) -> Option<PathBuf> {
    let (process, arguments) = (PathBuf::from(format!("/proc/{}", call.pid)), call.arguments);
    let descriptor = |number: u64| match number as i32 {
        libc::AT_FDCWD => process.join("cwd"),
        number => process.join(format!("fd/{number}")),
    };
    let mut memory = TaskMemory::new(call.pid);
    let (directory, name, flags) = match i64::from(call.number) {
        libc::SYS_open => (process.join("cwd"), arguments[0], arguments[1]),
        libc::SYS_openat => (descriptor(arguments[0]), arguments[1], arguments[2]),
        libc::SYS_openat2 => {
            let flags = memory.bytes(arguments[2], 8).ok()?.try_into().ok()?;
            (descriptor(arguments[0]), arguments[1], u64::from_ne_bytes(flags))
        }
        libc::SYS_fcntl if arguments[1] as i32 != libc::F_SETFL => return None,
        _ => return real_path(&descriptor(arguments[0])),
    };
    if !is_appending(flags as i32) {
        return None;
    }
    let name = memory.string(name, libc::PATH_MAX as usize).ok()?;
    let name = PathBuf::from(OsString::from_vec(name));
    real_path(&match name.strip_prefix("/") {
        Ok(relative) => process.join("root").join(relative),
        Err(_) => directory.join(name),
    })
}

fn real_path(path: &Path) -> Option<PathBuf> {
    if is_in_tree(path, libc::S_IFREG) {
        return path.canonicalize().ok();
    }
    let parent = path.parent().filter(|it| is_in_tree(it, libc::S_IFDIR) && !path.exists())?;
    Some(parent.canonicalize().ok()?.join(path.file_name()?))
}
