//! Going on with the folders of a server that moves here, see [`crate::state`].
//!
//! The files stay where they are; what is known of them comes along, and descriptors are opened anew. Files are
//! known by device and inode, so the old node must be on this machine. An open file that has no name any more is
//! reached through the old server's descriptor in `/proc`.
//!
//! Nothing is changed in the folders before the first request, since the old server may yet go on.

use super::attributes::Override;
use super::files::{Content, KEPT_FLAGS, OpenFile, lock};
use super::layout::Way;
use super::listing::Listed;
use super::nodes::{Key, Lower, Record, Side, Table};
use super::places::SavedPlaces;
use super::resolve::{c_name, errno};
use super::watch::USES;
use super::{HostTree, read, write};
use crate::config::TreeConfig;
use crate::messages::InodeId;
use crate::state::{self, FAR, StateError, require};
use crate::tree::Outside;
use dvs_sys::{descriptor, hostfile};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

const KEPT: StateError = StateError::Stays("its files are persistent, or outlive their daemon");

#[derive(Serialize, Deserialize)]
struct Packed {
    table: Table,
    places: SavedPlaces,
    masks: super::Masks,
    partners: HashMap<Key, Lower>,
    overrides: HashMap<Key, Override>,
    mounts: HashMap<(u64, Vec<u8>), usize>,
    files: Vec<PackedFile>,
    next_file: u64,
    next_work: u64,
    /// The old server's process, and its descriptor of each object without a name.
    nameless: (u32, Vec<(u64, i32)>),
    /// The folders whose changes the host told, if it told anything.
    watched: Option<Vec<u64>>,
}

#[derive(Serialize, Deserialize)]
struct PackedFile {
    token: u64,
    inode: InodeId,
    flags: i32,
    /// Of a directory.
    listing: Vec<Listed>,
}

fn inode(number: u64) -> InodeId {
    InodeId { number, generation: 0 }
}

fn lost(what: &str, errno: i32) -> StateError {
    StateError::Elsewhere(format!("{what}: {}", std::io::Error::from_raw_os_error(errno)))
}

impl HostTree {
    pub(super) fn to_bytes(&self) -> Result<Vec<u8>, StateError> {
        // Checksums and journal have one writer, which could not be taken back.
        if self.kept || self.heritage.is_some() {
            return Err(KEPT);
        }
        let table = self.table().clone();
        let nameless = table.all().filter(|it| it.place.is_none() && !it.permanent);
        let nameless =
            nameless.filter_map(|it| Some((it.number, it.upper_fd.as_ref()?.as_raw_fd())));
        let nameless = (std::process::id(), nameless.collect());
        Ok(state::encode(&Packed {
            table,
            places: self.places.save(),
            masks: read(&self.masks).clone(),
            partners: read(&self.partners).clone(),
            overrides: read(&self.overrides).clone(),
            mounts: read(&self.mounts).clone(),
            files: read(&self.files).iter().map(|(token, file)| pack(*token, file)).collect(),
            next_file: self.next_file.load(Relaxed),
            next_work: self.next_work.load(Relaxed),
            nameless,
            watched: self.watches.any().then(|| self.watches.folders()),
        }))
    }

    /// The tree, and what may have changed in it without either server being told.
    pub(crate) fn from_bytes(
        bytes: &[u8],
        config: &TreeConfig,
    ) -> Result<(HostTree, Outside), StateError> {
        let packed: Packed = state::decode(bytes)?;
        if config.kept {
            return Err(KEPT);
        }
        let mut tree = HostTree::build(
            config,
            &crate::LayoutOptions::default(),
            false,
            None,
            Some(Way::Moves),
        )?;
        packed.check(tree.regions.len())?;
        tree.take_table(packed.table)?;
        tree.places.recall(packed.places);
        *write(&tree.masks) = packed.masks;
        *write(&tree.partners) = packed.partners;
        *write(&tree.overrides) = packed.overrides;
        *write(&tree.mounts) = packed.mounts;
        tree.next_file.store(packed.next_file, Relaxed);
        tree.next_work.store(packed.next_work, Relaxed);
        let (process, nameless) = packed.nameless;
        for (number, fd) in nameless {
            let taken = tree.take_nameless(number, process, fd);
            taken.map_err(|errno| lost("a file without a name", errno))?;
        }
        for file in packed.files {
            tree.open_again(file).map_err(|errno| lost("an open file", errno))?;
        }
        let missed = packed.watched.map(|folders| tree.watch_again(&folders));
        Ok((tree, missed.unwrap_or_default()))
    }

    /// Puts the old server's objects in place of the roots that were just opened, which must be the same files.
    fn take_table(&self, table: Table) -> Result<(), StateError> {
        let mut own = self.table();
        let opened = std::mem::replace(&mut *own, table);
        let identity = |it: &Record| (it.region, it.upper, it.lower.clone(), it.permanent);
        for root in opened.all() {
            if own.get(root.id()).map(identity) != Ok(identity(root)) {
                let why = "its folders are others; both nodes must be on one machine";
                return Err(StateError::Elsewhere(why.into()));
            }
            for (side, fd) in [(Side::Upper, &root.upper_fd), (Side::Lower, &root.lower_fd)] {
                if let Some(fd) = fd {
                    own.cache(root.number, side, Arc::clone(fd));
                }
            }
        }
        Ok(())
    }

    fn take_nameless(&self, number: u64, process: u32, fd: i32) -> Result<(), i32> {
        let record = self.record(inode(number))?;
        let root = self.record(self.regions[record.region].root)?;
        let path = c_name(format!("/proc/{process}/fd/{fd}").as_bytes())?;
        let file = hostfile::open_path(&path).map_err(errno)?;
        let status = hostfile::status(file.as_fd()).map_err(errno)?;
        // The way through `/proc` leads to any file at all.
        let is_near = root.upper.is_some_and(|key| key.device == status.device);
        if record.upper != Some(Key::from(&status)) || status.links != 0 || !is_near {
            return Err(libc::ESTALE);
        }
        self.table().cache(number, Side::Upper, Arc::new(file));
        Ok(())
    }

    fn open_again(&self, file: PackedFile) -> Result<(), i32> {
        let PackedFile { token, inode, flags, listing } = file;
        let (record, access) = (self.record(inode)?, flags & libc::O_ACCMODE);
        let content = if record.is_directory() {
            Content::Directory(Mutex::new(Arc::new(listing)))
        } else {
            let (path, side) = (self.descriptor(&record)?, record.side());
            let kind = hostfile::status(path.as_fd()).map_err(errno)?.mode & libc::S_IFMT;
            if kind != libc::S_IFREG || (side == Side::Lower && access != libc::O_RDONLY) {
                return Err(libc::EBADF);
            }
            let fd = hostfile::reopen(path.as_fd(), access | flags & KEPT_FLAGS).map_err(errno)?;
            Content::file(fd, side)
        };
        write(&self.files).insert(token, Arc::new(OpenFile::new(inode, access, content)));
        Ok(())
    }

    /// What the old server had not heard yet is lost, as when the kernel's queue overflows.
    fn watch_again(&self, folders: &[u64]) -> Outside {
        for record in folders.iter().filter_map(|number| self.record(inode(*number)).ok()) {
            self.use_folder(&record, USES);
        }
        let stale = self.table().shown_of(|region| self.can_be_watched(region));
        Outside { stale, unlisted: folders.to_vec(), lost: true, ..Outside::default() }
    }
}

fn pack(token: u64, file: &OpenFile) -> PackedFile {
    let (flags, listing) = match &file.content {
        Content::File(content) => {
            let flags = lock(content).as_ref().map(|(fd, _)| descriptor::status_flags(fd.as_fd()));
            (flags.and_then(Result::ok).unwrap_or(0), Vec::new())
        }
        Content::Directory(listing) => (0, lock(listing).to_vec()),
    };
    PackedFile { token, inode: file.inode, flags: file.access | flags & KEPT_FLAGS, listing }
}

impl Packed {
    fn check(&self, regions: usize) -> Result<(), StateError> {
        let Packed { table, mounts, files, next_file, next_work, .. } = self;
        let named = table.all().map(|record| record.region).chain(mounts.values().copied());
        if named.max() != regions.checked_sub(1) {
            return Err(StateError::Elsewhere("other folders are shared".into()));
        }
        require(*next_file < FAR && *next_work < FAR, "counters of the tree")?;
        require(files.iter().all(|file| file.token <= *next_file), "open files")?;
        require(table.all().all(|record| record.is_sound(table)), "objects")?;
        // The number of the first object from which each was reached on the way up.
        let mut reached = HashMap::new();
        for start in table.all() {
            let mut next = Some(start);
            while let Some(record) = next {
                if let Some(first) = reached.get(&record.number) {
                    require(*first != start.number, "a directory lies in itself")?;
                    break;
                }
                reached.insert(record.number, start.number);
                next = record.place.as_ref().and_then(|(above, _)| table.get(inode(*above)).ok());
            }
        }
        Ok(())
    }
}
