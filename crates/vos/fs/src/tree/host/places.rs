//! Places: what the layout puts into a tree, held in memory: private directories, directories on the way
//! to shared folders, the files that tell a DC its name, and the loader's cache.
//!
//! To the union they belong to the root's lower layer, where they cover what the image has by their
//! path. So a container that changes nothing in them costs the host no file, and one that does gets a copy
//! like of everything else that is below.

use super::nodes::{Key, Lower, Record, Side};
use super::resolve::{c_name, errno};
use super::{HostTree, read, write};
use crate::tree::Result;
use dvs_sys::hostfile::{self, Status};
use dvs_sys::{clock, descriptor};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock};

/// The device in the keys of places; no file system of the host has this number.
const DEVICE: u64 = u64::MAX;
/// The region that has places.
pub(super) const REGION: usize = 0;

/// One place.
#[derive(Debug)]
struct Place {
    /// Type and permissions.
    mode: u32,
    /// Of a file, or where a link leads.
    content: Vec<u8>,
    /// A file's content in memory, or a link without a name, made when it is first asked for.
    file: OnceLock<Arc<OwnedFd>>,
}

/// Places as a successor of the server finds them: when they were made; path, mode and content of each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedPlaces((i64, u32), Vec<(Vec<u8>, u32, Vec<u8>)>);

/// All places of a tree, by their path from the root.
#[derive(Debug)]
pub(super) struct Places {
    all: RwLock<BTreeMap<Vec<u8>, Arc<Place>>>,
    /// What stands for a directory where a descriptor is needed; nobody looks into it. Links are made in it.
    directory: Arc<OwnedFd>,
    /// When the tree was opened.
    pub(super) made: (i64, u32),
}

/// A place's key: the same whenever it is made. (FNV-1a, Fowler, Noll, Vo.)
fn key(path: &[u8]) -> Key {
    let inode = path.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    Key { device: DEVICE, inode, born: (0, 0) }
}

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory == b"." { name.to_vec() } else { [directory, b"/", name].concat() }
}

impl Places {
    pub(super) fn new(directory: Arc<OwnedFd>) -> Places {
        let now = clock::real();
        let nanoseconds = u32::try_from(now.rem_euclid(1_000_000_000)).unwrap_or(0);
        let made = (now.div_euclid(1_000_000_000), nanoseconds);
        Places { all: RwLock::default(), directory, made }
    }

    /// All of them, for a successor of the server.
    pub(super) fn save(&self) -> SavedPlaces {
        let all = read(&self.all);
        let saved = all.iter().map(|(path, it)| (path.clone(), it.mode, it.content.clone()));
        SavedPlaces(self.made, saved.collect())
    }

    /// Those that a predecessor had, in place of all.
    pub(super) fn recall(&mut self, SavedPlaces(made, all): SavedPlaces) {
        self.made = made;
        write(&self.all).clear();
        for (path, mode, content) in all {
            self.insert(path, mode, content);
        }
    }

    fn insert(&self, path: Vec<u8>, mode: u32, content: Vec<u8>) {
        let place = Place { mode, content, file: OnceLock::new() };
        write(&self.all).insert(path, Arc::new(place));
    }

    /// Puts an empty directory at a path.
    pub(super) fn put_directory(&self, path: &[u8], permissions: u32) {
        self.insert(path.to_vec(), libc::S_IFDIR | permissions, Vec::new());
    }

    /// Puts a file at a path.
    pub(super) fn put_file(&self, path: &[u8], permissions: u32, content: &[u8]) {
        self.insert(path.to_vec(), libc::S_IFREG | permissions, content.to_vec());
    }

    /// Puts a symbolic link at a path.
    pub(super) fn put_link(&self, path: &[u8], target: &[u8]) {
        self.insert(path.to_vec(), libc::S_IFLNK | 0o777, target.to_vec());
    }

    /// The place at a path, to the union.
    pub(super) fn at(&self, path: &[u8]) -> Option<Lower> {
        let directory = read(&self.all).get(path)?.mode & libc::S_IFMT == libc::S_IFDIR;
        lower(path, directory)
    }

    /// What an earlier server knew as the directory at a path, if that is a place or below one, and so
    /// never the image's.
    pub(super) fn covered(&self, path: &[u8]) -> Option<Lower> {
        let all = read(&self.all);
        let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
        let mut above = ends.chain([path.len()]).filter_map(|end| path.get(..end));
        above.any(|path| all.contains_key(path)).then(|| lower(path, true))?
    }

    /// The places in a directory: name and `S_IFMT` bits.
    pub(super) fn within(&self, directory: &[u8]) -> Vec<(Vec<u8>, Key, u32)> {
        let beginning = join(directory, b"");
        let all = read(&self.all);
        let below =
            all.range(beginning.clone()..).take_while(|(path, _)| path.starts_with(&beginning));
        let inside = below.filter_map(|(path, place)| {
            let name = path.get(beginning.len()..).filter(|name| !name.contains(&b'/'))?;
            Some((name.to_vec(), key(path), place.mode & libc::S_IFMT))
        });
        inside.collect()
    }

    /// Whether this is a place.
    pub(super) fn has(&self, lower: &Lower) -> bool {
        lower.key.device == DEVICE
    }

    fn get(&self, lower: &Lower) -> Option<Arc<Place>> {
        if lower.key.device != DEVICE {
            return None;
        }
        read(&self.all).get(lower.path.as_bytes()).cloned()
    }

    /// What `stat` says of a place.
    pub(super) fn status(&self, lower: &Lower) -> Option<Status> {
        let place = self.get(lower)?;
        let size = place.content.len() as u64;
        Some(Status {
            device: DEVICE,
            inode: lower.key.inode,
            born: lower.key.born,
            mode: place.mode,
            links: 1,
            uid: 0,
            gid: 0,
            rdev: (0, 0),
            size,
            blocks: size.div_ceil(512),
            accessed: self.made,
            modified: self.made,
            changed: self.made,
        })
    }

    /// A descriptor of a place; none if it is none.
    pub(super) fn descriptor(&self, lower: &Lower) -> Result<Option<Arc<OwnedFd>>> {
        let Some(place) = self.get(lower) else { return Ok(None) };
        if place.mode & libc::S_IFMT == libc::S_IFDIR {
            return Ok(Some(Arc::clone(&self.directory)));
        }
        if let Some(file) = place.file.get() {
            return Ok(Some(Arc::clone(file)));
        }
        let file = if place.mode & libc::S_IFMT == libc::S_IFLNK {
            self.link(&place.content)?
        } else {
            descriptor::sealed_copy(c"dvs-place", place.content.as_slice()).map_err(errno)?
        };
        Ok(Some(Arc::clone(place.file.get_or_init(|| Arc::new(file)))))
    }

    /// A symbolic link that has no name any more.
    fn link(&self, target: &[u8]) -> Result<OwnedFd> {
        static MADE: AtomicU64 = AtomicU64::new(0);
        let name = c_name(format!("place-{}", MADE.fetch_add(1, Ordering::Relaxed)).as_bytes())?;
        let directory = self.directory.as_fd();
        hostfile::make_link_at(&c_name(target)?, directory, &name).map_err(errno)?;
        let link = hostfile::path_at(directory, &name);
        hostfile::unlink_at(directory, &name, false).map_err(errno)?;
        link.map_err(errno)
    }
}

/// A place, to the union.
pub(super) fn lower(path: &[u8], directory: bool) -> Option<Lower> {
    Some(Lower { path: Arc::new(CString::new(path).ok()?), key: key(path), empty: directory })
}

impl HostTree {
    /// The place by a name in a directory.
    pub(super) fn place_at(&self, directory: &Record, name: &[u8]) -> Option<Lower> {
        let lower = directory.lower.as_ref().filter(|_| directory.region == REGION)?;
        self.places.at(&join(lower.path.as_bytes(), name))
    }

    /// Whether a name means the directory that the layout has put there, though perhaps the DC's own copy
    /// of it.
    pub(super) fn is_still_placed(&self, directory: &Record, name: &[u8], found: &Record) -> bool {
        let key = |lower: &Lower| lower.key;
        self.is_private_place(found)
            && self.place_at(directory, name).as_ref().map(key) == found.lower.as_ref().map(key)
    }

    /// What `stat` says of an object that is a place of which there is no copy yet.
    pub(super) fn placed(&self, record: &Record) -> Option<Status> {
        let lower = record.lower.as_ref().filter(|_| record.side() == Side::Lower)?;
        self.places.status(lower)
    }

    /// Whether an object is a directory of the layout's: what is in it belongs to the DC.
    pub(super) fn is_private_place(&self, record: &Record) -> bool {
        let own = |lower: &Lower| lower.key.device == DEVICE;
        record.is_directory() && record.lower.as_ref().is_some_and(own)
    }

    /// Makes a name a place, if the directory is the image's or a place itself. `mode`: type and permissions. What the
    /// image has is not covered: it was removed or renamed, and may be merged with something elsewhere.
    pub(super) fn make_place(&self, directory: &Record, name: &[u8], mode: u32) -> bool {
        let is_free = directory.region == REGION && self.lower_has(directory, name) == Ok(false);
        let lower = directory.lower.as_ref().filter(|_| is_free);
        if let Some(lower) = lower {
            self.places.insert(join(lower.path.as_bytes(), name), mode, Vec::new());
        }
        lower.is_some()
    }
}
