//! The read-only side of a region: one folder, or a stack of them that looks like one.
//!
//! In a stack a name means what the highest layer has by it. Directories of one name are merged, down to the first layer
//! that has something else there. A layer removes what is below it in either of the two usual ways, and neither is shown:
//!
//! | | OCI (image-spec, `layer.md`) | overlayfs (`filesystems/overlayfs.rst`) |
//! |---|---|---|
//! | a name (*whiteout*) | a file `.wh.NAME` | a character device 0:0 |
//! | all names of a directory (*opaque*) | a file `.wh..wh..opq` in it | its attribute `overlay.opaque` |
//!
//! The layers never change, so all of this is a function of the path.

use super::nodes::{Key, Lower};
use super::resolve::{c_name, errno};
use super::{HostTree, marks, read, write};
use crate::tree::Result;
use dvs_sys::hostfile::{self, Status};
use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, RwLock};

/// What the names of OCI's marks begin with, and the one that makes its directory opaque.
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &CStr = c".wh..wh..opq";
/// The attributes by which overlayfs says the latter, as root and as a user.
const OPAQUE_ATTRIBUTES: [&CStr; 2] = [c"trusted.overlay.opaque", c"user.overlay.opaque"];
/// Most directories whose parts are remembered.
pub(super) const MAX_MERGED: usize = 8192;

/// File systems whose content is the host's business alone, or which could hang the server; shown as
/// empty directories. Numbers of `linux/magic.h`.
const NOT_SHOWN: [u64; 17] = [
    0x9fa0,      // proc
    0x6265_6572, // sysfs
    0x1cd1,      // devpts
    0x0027_e0eb, // cgroup
    0x6367_7270, // cgroup2
    0x6462_6720, // debugfs
    0x7472_6163, // tracefs
    0x7363_6673, // securityfs
    0xcafe_4a11, // bpf
    0x1980_0202, // mqueue
    0x6165_676c, // pstore
    0x6265_6570, // configfs
    0xde5e_81e4, // efivarfs
    0x4249_4e4d, // binfmt_misc
    0x6e73_6673, // nsfs
    0x0187,      // autofs
    0x6573_5546, // fuse
];

/// The layers that have a part in a directory, as bits; bit 0 is the lowest.
type Parts = u128;
const _: () = assert!(crate::config::MAX_LAYERS < Parts::BITS as usize);

/// See the module.
#[derive(Debug)]
pub(super) struct Layers {
    /// The lowest, whose root stands for the root of all.
    pub(super) fd: Arc<OwnedFd>,
    /// That is the host's own root: its secrets are not shown.
    pub(super) host_root: bool,
    /// The folder is a toolchain, whose [credential files](super::credentials) are not shown.
    hides_credentials: bool,
    /// The others, upwards.
    over: Vec<OwnedFd>,
    /// By the paths of directories.
    merged: RwLock<HashMap<Vec<u8>, Parts>>,
}

/// A file that a name means on the read-only side.
pub(super) struct Visible {
    pub(super) lower: Lower,
    pub(super) fd: Arc<OwnedFd>,
    pub(super) status: Status,
}

impl Layers {
    pub(super) fn new(fd: Arc<OwnedFd>, host_root: bool, over: Vec<OwnedFd>) -> Layers {
        Layers { fd, host_root, hides_credentials: false, over, merged: RwLock::default() }
    }

    /// The single layer of a shared folder.
    pub(super) fn of_share(fd: Arc<OwnedFd>, hides_credentials: bool) -> Layers {
        Layers { hides_credentials, ..Layers::new(fd, false, Vec::new()) }
    }

    fn hides(
        &self,
        (directory, fd): (&Lower, BorrowedFd<'_>),
        name: &[u8],
        status: &Status,
    ) -> bool {
        self.hides_credentials
            && super::credentials::is_credential((&directory.path, fd), name, status.mode)
    }

    pub(super) fn is_stack(&self) -> bool {
        !self.over.is_empty()
    }

    fn root(&self, layer: usize) -> BorrowedFd<'_> {
        layer.checked_sub(1).and_then(|at| self.over.get(at)).unwrap_or(&self.fd).as_fd()
    }

    /// Some of the layers, the highest first.
    fn of(&self, parts: Parts) -> impl Iterator<Item = usize> {
        (0..=self.over.len()).rev().filter(move |layer| parts >> layer & 1 != 0)
    }

    /// Whether marks count in a layer. One folder alone, and the host's root, are shown as they are.
    fn has_marks(&self, layer: usize) -> bool {
        self.is_stack() && (layer > 0 || !self.host_root)
    }

    /// Names an object that was found before. The caller compares the key.
    pub(super) fn open(&self, lower: &Lower) -> Result<Arc<OwnedFd>> {
        if lower.path.as_bytes() == b"." {
            return Ok(Arc::clone(&self.fd));
        }
        for root in self.over.iter().rev() {
            if let Some((fd, status)) = beneath(root.as_fd(), &lower.path)?
                && Key::from(&status) == lower.key
            {
                return Ok(Arc::new(fd));
            }
        }
        hostfile::path_beneath(self.fd.as_fd(), &lower.path).map(Arc::new).map_err(errno)
    }

    #[cfg(test)]
    pub(super) fn remembered(&self) -> usize {
        read(&self.merged).len()
    }
}

/// What is at a path without links. A folder that the daemon may not search shows nothing.
fn beneath(directory: BorrowedFd<'_>, path: &CStr) -> Result<Option<(OwnedFd, Status)>> {
    use libc::{EACCES, ELOOP, ENOENT, ENOTDIR};
    match hostfile::path_beneath(directory, path) {
        Ok(fd) => hostfile::status(fd.as_fd()).map(|status| Some((fd, status))).map_err(errno),
        Err(error) if matches!(error.errno, ENOENT | EACCES | ENOTDIR | ELOOP) => Ok(None),
        Err(error) => Err(error.errno),
    }
}

/// Whether a layer has OCI's whiteout of a name.
fn is_removed(root: BorrowedFd<'_>, directory: &CStr, name: &[u8]) -> Result<bool> {
    match join(directory, &[WHITEOUT, name].concat()).and_then(|path| beneath(root, &path)) {
        Err(libc::ENAMETOOLONG) => Ok(false),
        found => Ok(found?.is_some()),
    }
}

fn is_opaque(directory: BorrowedFd<'_>) -> Result<bool> {
    let says_so = |name: &&CStr| hostfile::get_xattr(directory, name, 1).is_ok_and(|it| it == b"y");
    Ok(beneath(directory, OPAQUE)?.is_some() || OPAQUE_ATTRIBUTES.iter().any(says_so))
}

fn is_directory(status: &Status) -> bool {
    status.mode & libc::S_IFMT == libc::S_IFDIR
}

fn join(directory: &CStr, name: &[u8]) -> Result<CString> {
    let directory = directory.to_bytes();
    let path = if directory == b"." { name.to_vec() } else { [directory, b"/", name].concat() };
    if path.len() >= libc::PATH_MAX as usize {
        return Err(libc::ENAMETOOLONG);
    }
    c_name(&path)
}

impl HostTree {
    fn layers(&self, region: usize) -> Result<&Layers> {
        self.regions[region].lower.as_ref().ok_or(libc::ESTALE)
    }

    /// What a name means in a directory of the read-only side, which `fd` names.
    pub(super) fn below(
        &self,
        region: usize,
        (directory, fd): (&Lower, BorrowedFd<'_>),
        name: &[u8],
    ) -> Result<Option<Visible>> {
        let layers = self.layers(region)?;
        let (layer, fd, status) = if layers.is_stack() {
            let parts = self.parts(layers, &directory.path)?;
            let Some(found) = highest(layers, parts, &directory.path, name)? else {
                return Ok(None);
            };
            found
        } else {
            let found = beneath(fd, &c_name(name)?)?;
            let found = found.filter(|(_, status)| !layers.hides((directory, fd), name, status));
            let Some((fd, status)) = found else { return Ok(None) };
            (0, fd, status)
        };
        let above =
            if layers.is_stack() { device(layers.root(layer))? } else { directory.key.device };
        let Some(empty) = self.shown(layers, (layer, above), &status, Some(fd.as_fd())) else {
            return Ok(None);
        };
        let path = Arc::new(join(&directory.path, name)?);
        let lower = Lower { path, key: Key::from(&status), empty };
        Ok(Some(Visible { lower, fd: Arc::new(fd), status }))
    }

    /// What a path means there, name by name as lookups would go; or the directory on the way that shows nothing.
    pub(super) fn below_at(&self, region: usize, path: &[u8]) -> Result<Option<Visible>> {
        let fd = Arc::clone(&self.layers(region)?.fd);
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        let lower = Lower { path: Arc::new(c".".into()), key: Key::from(&status), empty: false };
        let mut at = Visible { lower, fd, status };
        for name in path.split(|byte| *byte == b'/') {
            if at.lower.empty {
                break;
            }
            crate::tree::check_name(name)?;
            if !is_directory(&at.status) {
                return Ok(None);
            }
            match self.below(region, (&at.lower, at.fd.as_fd()), name)? {
                Some(next) => at = next,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// All that such a directory shows.
    pub(super) fn all_below(
        &self,
        region: usize,
        (directory, fd): (&Lower, BorrowedFd<'_>),
    ) -> Result<Vec<(Vec<u8>, Status)>> {
        let layers = self.layers(region)?;
        let parts = if layers.is_stack() { self.parts(layers, &directory.path)? } else { 1 };
        let (mut all, mut decided) = (Vec::new(), HashSet::new());
        for layer in layers.of(parts) {
            let part = layers.is_stack().then(|| beneath(layers.root(layer), &directory.path));
            let part = part.map(|part| part?.ok_or(libc::ESTALE)).transpose()?;
            let fd = part.as_ref().map_or(fd, |(fd, _)| fd.as_fd());
            let (has_marks, mut removed) = (layers.has_marks(layer), Vec::new());
            for entry in self.raw_entries(fd)? {
                if let Some(name) = entry.name.strip_prefix(WHITEOUT).filter(|_| has_marks) {
                    removed.push(name.to_vec());
                } else if (!layers.is_stack() || decided.insert(entry.name.clone()))
                    && let Some(status) = super::union::status_of(fd, &entry)?
                    && !(has_marks && marks::is_whiteout(&status))
                    && !layers.hides((directory, fd), &entry.name, &status)
                    // An empty directory is listed like another one.
                    && self.shown(layers, (layer, status.device), &status, None).is_some()
                {
                    all.push((entry.name, status));
                }
            }
            // Only now: they remove nothing of their own layer.
            decided.extend(removed);
        }
        Ok(all)
    }

    /// The layers that have a part in a directory of a stack.
    fn parts(&self, layers: &Layers, path: &CStr) -> Result<Parts> {
        if let Some(parts) = read(&layers.merged).get(path.to_bytes()) {
            return Ok(*parts);
        }
        let (mut parts, mut at) = (0, c".".to_owned());
        for layer in layers.of(Parts::MAX) {
            parts |= 1 << layer;
            if layer > 0 && is_opaque(layers.root(layer))? {
                break;
            }
        }
        for name in path.to_bytes().split(|byte| *byte == b'/').filter(|name| *name != b".") {
            let next = join(&at, name)?;
            let known = read(&layers.merged).get(next.as_bytes()).copied();
            parts = known.map_or_else(|| self.merge(layers, parts, &at, name), Ok)?;
            at = next;
        }
        let mut merged = write(&layers.merged);
        if merged.len() >= MAX_MERGED {
            merged.clear();
        }
        merged.insert(at.into_bytes(), parts);
        Ok(parts)
    }

    /// Of those that have a part in a directory, the ones that have a part in the directory of this name in it.
    fn merge(&self, layers: &Layers, above: Parts, directory: &CStr, name: &[u8]) -> Result<Parts> {
        let (mut parts, path) = (0, join(directory, name)?);
        for layer in layers.of(above) {
            let root = layers.root(layer);
            if let Some((fd, status)) = beneath(root, &path)? {
                // What would be shown empty by itself is not opened up by a layer above it.
                let shown = self.shown(layers, (layer, device(root)?), &status, Some(fd.as_fd()));
                if !is_directory(&status) || shown != Some(false) {
                    break;
                }
                parts |= 1 << layer;
                if layer > 0 && is_opaque(fd.as_fd())? {
                    break;
                }
            }
            if layer > 0 && is_removed(root, directory, name)? {
                break;
            }
        }
        Ok(parts)
    }

    /// Whether a file of a layer is shown (`None`: not at all; `Some(true)`: as an empty directory). Of the host's root
    /// only what everybody on the host may read is. `above`: a device whose file system is known to be shown.
    fn shown(
        &self,
        layers: &Layers,
        (layer, above): (usize, u64),
        status: &Status,
        fd: Option<BorrowedFd<'_>>,
    ) -> Option<bool> {
        let host_root = layers.host_root && layer == 0;
        if is_directory(status) {
            let magic = |fd| hostfile::file_system(fd).map_or(0, |file_system| file_system.magic);
            let closed = host_root && status.mode & 0o005 != 0o005;
            let foreign =
                status.device != above && fd.is_some_and(|fd| NOT_SHOWN.contains(&magic(fd)));
            return Some(closed || foreign || self.hidden.contains(&(status.device, status.inode)));
        }
        let secret =
            status.mode & libc::S_IFMT == libc::S_IFREG && status.mode & libc::S_IROTH == 0;
        (!(host_root && secret)).then_some(false)
    }
}

/// The highest of some layers that has a name in a directory, and what it has there; none if that is a whiteout.
fn highest(
    layers: &Layers,
    parts: Parts,
    directory: &CStr,
    name: &[u8],
) -> Result<Option<(usize, OwnedFd, Status)>> {
    let path = join(directory, name)?;
    for layer in layers.of(parts) {
        let (root, has_marks) = (layers.root(layer), layers.has_marks(layer));
        let is_mark = has_marks && name.starts_with(WHITEOUT);
        if !is_mark && let Some((fd, status)) = beneath(root, &path)? {
            return Ok((!(has_marks && marks::is_whiteout(&status))).then_some((layer, fd, status)));
        }
        if layer > 0 && is_removed(root, directory, name)? {
            break;
        }
    }
    Ok(None)
}

fn device(fd: BorrowedFd<'_>) -> Result<u64> {
    hostfile::device_of(fd, c"").map_err(errno)
}
