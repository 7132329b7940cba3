//! Snapshots and clones of a kept tree: copies of the root's upper layer, with its marks and checksums.
//!
//! A copy depends on nothing but the image, so either side can be changed or removed. On btrfs a kept tree is a
//! subvolume, and is copied in constant time. Elsewhere it is copied file by file, with shared content where the host's
//! file system can do that (`copy_file_range(2)` on XFS).

use super::checksums::{Checksums, FileId, LOG, os_error};
use super::copyup::copy_content;
use super::resolve::{c_name, errno};
use super::walk::{Child, MAX_DEPTH, children, open_quietly, walk};
use super::whiteouts::copy_owner_and_mode;
use super::{kept, marks, recover};
use crate::acl::is_acl;
use crate::config::{ConfigError, TreeConfig};
use crate::messages::MAX_XATTR;
use crate::tree::Result;
use dvs_sys::hostfile::{self, SetTime, Status};
use dvs_sys::subvolume;
use std::ffi::CString;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a tree is copied that turns out to have changed meanwhile.
const TRIES: usize = 3;
/// Longer than a tick of the clock of file times, and than clients hold writes back.
const SETTLING: Duration = Duration::from_millis(30);

/// In the folder of a snapshot that is a subvolume, that one.
const SUBVOLUME: &str = "subvolume";

/// Makes the folder for a kept tree as a subvolume, if it is not there and its file system has them.
pub fn prefer_subvolume(folder: &Path) {
    let made =
        place(folder).and_then(|(parent, name)| Ok(subvolume::create(parent.as_fd(), &name)?));
    if made.is_ok() {
        // Else it is refused when it is used.
        let _ = fs::set_permissions(folder, fs::Permissions::from_mode(0o700));
    }
}

/// Where the tree is in a snapshot's folder.
#[must_use]
pub fn tree_in(snapshot: &Path) -> PathBuf {
    Some(snapshot.join(SUBVOLUME)).filter(|it| it.exists()).unwrap_or_else(|| snapshot.to_owned())
}

/// Copies the kept tree in `from`, whose programs are stopped, into the empty folder `to`; the bytes that its files take,
/// unless it has not looked at them. [`finish`] must follow, and the programs need not wait for that.
///
/// # Errors
/// `EBUSY` if the tree keeps changing, `ELOOP` if it is too deep, `ENOSPC` and the like.
pub fn take(from: &Path, to: &Path) -> io::Result<Option<u64>> {
    std::thread::sleep(SETTLING);
    if share(from, &to.join(SUBVOLUME)).is_ok() {
        return Ok(None);
    }
    let attempt = || {
        let before = fingerprint(from)?;
        std::thread::sleep(SETTLING);
        let bytes = copy(from, to)?;
        Ok((fingerprint(from)? == before).then_some(bytes))
    };
    let taken = (0..TRIES).find_map(|_| attempt().transpose());
    taken.unwrap_or(Err(libc::EBUSY)).map(Some).map_err(io::Error::from_raw_os_error)
}

/// Makes a snapshot durable, and gives checksums to all files that were copied (btrfs has its own).
///
/// # Errors
/// Those of the disk.
pub fn finish(snapshot: &Path) -> io::Result<()> {
    let tree = tree_in(snapshot);
    if tree == snapshot {
        hostfile::sync_file_system(File::open(snapshot)?.as_fd())?;
        return Checksums::open(snapshot)?
            .scan(Duration::ZERO)
            .map_err(io::Error::from_raw_os_error);
    }
    // What a copy would have left out: the changes of shared folders, and the word that it is some container's.
    let folder = File::open(&tree)?;
    let keeps = |name: &[u8]| name == b"root" || name == LOG.as_bytes();
    recover::empty_but(folder.as_fd(), keeps).map_err(io::Error::from_raw_os_error)?;
    folder.sync_all()
}

/// Whether a kept tree is still to be begun.
///
/// # Errors
/// A folder that cannot be used, or that is another configuration's.
pub fn is_new(config: &TreeConfig) -> std::result::Result<bool, ConfigError> {
    let folder = File::open(&config.upper).map_err(|error| kept::failed(&config.upper, error))?;
    kept::begin(config, folder.as_fd(), false).map(|begun| !begun)
}

/// Begins a kept tree as a copy of a snapshot; with `durable` as one that a power cut leaves whole or not begun.
///
/// # Errors
/// Those of the disk.
pub fn clone(
    snapshot: &Path,
    config: &TreeConfig,
    durable: bool,
) -> std::result::Result<(), ConfigError> {
    let cloned = || {
        let tree = tree_in(snapshot);
        if tree != snapshot {
            fs::remove_dir(&config.upper)?;
            if share(&tree, &config.upper).is_ok() {
                return Ok(());
            }
            fs::DirBuilder::new().mode(0o700).create(&config.upper)?;
        }
        copy(&tree, &config.upper).map_err(io::Error::from_raw_os_error)?;
        if durable {
            hostfile::sync_file_system(File::open(&config.upper)?.as_fd())?;
        }
        Ok(())
    };
    cloned().map_err(|error| ConfigError::Folder {
        what: "copying snapshot",
        path: snapshot.to_owned(),
        error,
    })?;
    kept::finish(config)
}

/// Makes a persistent tree of a folder whose `root` came from another host, over this host's copy of the image.
///
/// # Errors
/// Those of the disk, or its file system lacks what marks need.
pub fn adopt(config: &TreeConfig) -> std::result::Result<(), ConfigError> {
    if config.upper.join(kept::READY).is_symlink() {
        return Ok(());
    }
    let (work, failed) = (config.upper.join("work"), |error| kept::failed(&config.upper, error));
    fs::create_dir_all(&work).map_err(failed)?;
    kept::check_support(&work)?;
    kept::finish(config)?;
    File::open(&config.upper).and_then(|folder| folder.sync_all()).map_err(failed)
}

/// Drops the checksums of a persistent tree that is about to be changed without a server.
///
/// # Errors
/// Those of the disk.
pub fn drop_checksums(folder: &Path) -> io::Result<()> {
    match fs::remove_file(folder.join(LOG)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(folder)?.sync_all()),
    }
}

/// The folder above a path, open, and the name in it.
fn place(path: &Path) -> io::Result<(File, CString)> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    Ok((File::open(parent)?, CString::new(name.as_bytes())?))
}

/// Copies a subvolume to a path that does not exist.
fn share(from: &Path, to: &Path) -> io::Result<()> {
    let (parent, name) = place(to)?;
    Ok(subvolume::snapshot(File::open(from)?.as_fd(), parent.as_fd(), &name)?)
}

fn root(folder: &Path) -> Result<Child> {
    let fd = OwnedFd::from(File::open(folder.join("root")).map_err(os_error)?);
    Ok(Child { name: c"root".into(), status: hostfile::status(fd.as_fd()).map_err(errno)?, fd })
}

/// A number that changes with every change of a tree.
fn fingerprint(folder: &Path) -> Result<u64> {
    let (root, mut hasher) = (root(folder)?, DefaultHasher::new());
    root.status.changed.hash(&mut hasher);
    walk(root.fd.as_fd(), |Child { status, .. }| {
        (FileId::from(status), status.changed, status.size).hash(&mut hasher);
        Ok(())
    })?;
    Ok(hasher.finish())
}

fn copy(from: &Path, to: &Path) -> Result<u64> {
    let target = File::open(to).map_err(os_error)?;
    recover::empty(target.as_fd())?;
    super::acls::end_inheritance(target.as_fd())?;
    hostfile::make_directory_at(target.as_fd(), c"work", 0o700).map_err(errno)?;
    let copier = Copier {
        original: Checksums::open(from).map_err(os_error)?,
        copied: Checksums::open(to).map_err(os_error)?,
        linked: hostfile::path_at(target.as_fd(), c"work").map_err(errno)?,
    };
    let bytes = copier.copy(&root(from)?, target.as_fd(), MAX_DEPTH)?;
    recover::empty(copier.linked.as_fd())?;
    Ok(bytes)
}

struct Copier {
    original: Checksums,
    copied: Checksums,
    /// Has the copy of each file with several names, called by its original's inode.
    linked: OwnedFd,
}

impl Copier {
    /// Copies an object with all below it into a directory; the bytes that its files take.
    fn copy(&self, source: &Child, directory: BorrowedFd<'_>, depth: usize) -> Result<u64> {
        let Child { name, status, .. } = source;
        if marks::is_whiteout(status) {
            return hostfile::make_whiteout_at(directory, name).map(|()| 0).map_err(errno);
        }
        let has_other_names = status.links > 1 && source.kind() != libc::S_IFDIR;
        let inode = c_name(status.inode.to_string().as_bytes())?;
        if has_other_names {
            match hostfile::link_at(self.linked.as_fd(), &inode, directory, name) {
                Err(error) if error.errno == libc::ENOENT => {}
                linked => return linked.map(|()| 0).map_err(errno),
            }
        }
        make_like(source, directory)?;
        let made = hostfile::path_at(directory, name).map_err(errno)?;
        let mut bytes = status.blocks * 512;
        if source.kind() == libc::S_IFDIR {
            let depth = depth.checked_sub(1).ok_or(libc::ELOOP)?;
            for child in children(source.fd.as_fd())? {
                bytes += self.copy(&child?, made.as_fd(), depth)?;
            }
        }
        if has_other_names {
            hostfile::link_at(directory, name, self.linked.as_fd(), &inode).map_err(errno)?;
        }
        copy_attributes(source, made.as_fd())?;
        if let Some(sums) = self.original.of(status) {
            self.copied.inherit(&hostfile::status(made.as_fd()).map_err(errno)?, &sums)?;
        }
        Ok(bytes)
    }
}

/// Makes an object of the same name, kind and content; a directory stays empty.
fn make_like(source: &Child, directory: BorrowedFd<'_>) -> Result<()> {
    let Child { name, fd, status } = source;
    match source.kind() {
        libc::S_IFDIR => hostfile::make_directory_at(directory, name, 0o700).map_err(errno),
        libc::S_IFREG => {
            let file =
                hostfile::create_at(directory, name, libc::O_WRONLY, 0o600).map_err(errno)?;
            copy_content(open_quietly(fd.as_fd())?.as_fd(), file.as_fd(), status.size)
        }
        libc::S_IFLNK => {
            let target = c_name(&hostfile::read_link(fd.as_fd()).map_err(errno)?)?;
            hostfile::make_link_at(&target, directory, name).map_err(errno)
        }
        kind @ (libc::S_IFIFO | libc::S_IFSOCK) => {
            hostfile::make_node_at(directory, name, kind | 0o600).map_err(errno)
        }
        _ => Err(libc::EPERM),
    }
}

fn copy_attributes(source: &Child, to: BorrowedFd<'_>) -> Result<()> {
    let Status { uid, gid, accessed, modified, .. } = source.status;
    if source.kind() == libc::S_IFLNK {
        hostfile::set_owner(to, Some(uid), Some(gid)).map_err(errno)?;
    } else {
        // First, since a new owner takes capabilities away.
        copy_owner_and_mode(to, &source.status)?;
    }
    if source.kind() != libc::S_IFLNK {
        let names = hostfile::list_xattrs(source.fd.as_fd(), MAX_XATTR).map_err(errno)?;
        let is_ours = |name: &&[u8]| {
            super::xattr::is_shown(name) || is_acl(name) || name.starts_with(marks::PREFIX)
        };
        for name in names.split(|byte| *byte == 0).filter(is_ours) {
            let name = c_name(name)?;
            let value = hostfile::get_xattr(source.fd.as_fd(), &name, MAX_XATTR).map_err(errno)?;
            hostfile::set_xattr(to, &name, &value, 0).map_err(errno)?;
        }
    }
    let [accessed, modified] = [accessed, modified].map(|time| SetTime::To(time.0, time.1));
    hostfile::set_times(to, accessed, modified).map_err(errno)
}
