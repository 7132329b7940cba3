//! The tree as a union of folders of the host.
//!
//! A tree is made of *regions*: the root, and one for each shared folder. A region has a read-only
//! *lower* layer (the image, or a folder that is copied on write), or an *upper* one that takes changes
//! (the DC's state folder, or a folder that is shared for writing), or both. An image can itself be a stack
//! of folders, which `layers` makes look like one.
//!
//! How the two layers of a region meet (in memory while the server lives; in a kept upper layer also on
//! the files themselves, see `marks`):
//! - A name is that of the upper directory if it is there, else that of the lower one unless it is
//!   *masked* (removed, or never to be seen).
//! - An upper directory is merged with a lower one only if it was copied up from it; which one is
//!   remembered by the upper directory's identity (`partners`). So directories of the image are renamed
//!   without copying what is in them, and a new directory never shows an old one's content.
//! - What changes is copied up first and keeps its number.
//!
//! The idea is that of overlayfs (kernel documentation, `filesystems/overlayfs.rst`); its marks in the
//! upper layer are written only where that is to be kept, so that the rest works on every file system.
//!
//! Safety: every name is looked up relative to an `O_PATH` directory and never followed; the guest's
//! kernel resolves links. Nothing but regular files and directories is ever opened. No device node is
//! ever made. See [`dvs_sys::hostfile`].

mod acls;
mod ahead;
mod attributes;
pub(crate) mod checksums;
mod copyup;
mod credentials;
mod digests;
mod files;
mod hidden;
mod kept;
mod layers;
mod layout;
pub mod listing;
mod locking;
mod marks;
pub mod mirror;
mod names;
mod news;
mod nodes;
pub mod numbers;
mod options;
mod owner;
mod parting;
mod passthrough;
mod places;
pub mod recover;
mod regions;
mod resolve;
mod sharing;
mod shortage;
pub mod snapshot;
pub mod stored;
mod succession;
mod syncing;
#[cfg(test)]
pub(crate) mod tests;
mod twice;
mod union;
mod unmovable;
mod upgrades;
mod walk;
mod watch;
mod whiteouts;
pub mod xattr;

use super::{
    Caller, Capacity, FileToken, Found, Life, Looked, Make, Opened, Outside, Renamed, Result, Tree,
    Wrote,
};
use crate::config::IdMap;
use crate::coverage::Coverage;
use crate::messages::{
    AttributeChanges, DirectoryEntry, InodeId, LockFamily, LockRange, Stale, Watched,
};
use attributes::Override;
use checksums::Checksums;
use files::OpenFile;
pub use hidden::{is_hidden_on_host, is_private_place};
pub use kept::check_support;
use layers::Layers;
use mirror::{Edit, Intent, Mirror, Mirrors};
use nodes::{Key, Lower, Table};
use regions::Regions;
use resolve::Stripes;
pub use sharing::Shared;
use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, RwLock};
pub use succession::{KeepFiles, Succession};
pub use twice::Bind;

/// What the upper layer of a region is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Upper {
    /// The DC's own: ids and modes are what the DC says.
    Private,
    /// A folder of the host.
    Host,
}

/// A part of the tree with its own layers.
#[derive(Debug)]
struct Region {
    lower: Option<Layers>,
    /// Changes can be made.
    writable: bool,
    upper: Upper,
    /// The region's root.
    root: InodeId,
    /// Of what only the lower layer has, and of names.
    lower_life: Life,
    /// Of what the upper layer has.
    upper_life: Life,
    /// Receives the changes of the upper layer.
    mirror: Option<Arc<dyn Mirror>>,
    tap: Option<Arc<dyn mirror::Tap>>,
}

/// Names by region and lower directory.
type Masks = HashMap<(usize, Key), HashSet<Vec<u8>>>;

/// The tree.
#[derive(Debug)]
pub struct HostTree {
    regions: Regions,
    mirrors: Mirrors,
    ids: IdMap,
    /// Directories that are shown empty (as device and inode).
    hidden: HashSet<(u64, u64)>,
    /// See [`unmovable`].
    unmovable: RwLock<HashSet<(u64, u64)>>,
    /// The private upper layers are to outlive the server.
    kept: bool,
    /// Files of kept upper layers whose marks make no sense.
    damaged: RwLock<HashSet<Key>>,
    /// Of the files of kept upper layers.
    checksums: Option<Arc<Checksums>>,
    /// How often a program has met a damaged mark or chunk.
    damage_met: AtomicU64,
    digests: digests::RecentDigests,
    /// By inode number: the change time of a restored copy, and that of its original.
    change_times: std::sync::OnceLock<HashMap<u64, (crate::messages::Time, crate::messages::Time)>>,
    /// Held while a mark is read for the first time. Taken after a directory's lock.
    reading_mark: Mutex<()>,
    /// Where temporary files of copying are made; on the file system of all private upper layers.
    work: Arc<OwnedFd>,
    next_work: AtomicU64,
    table: Mutex<Table>,
    /// Names that lower directories no longer show.
    masks: RwLock<Masks>,
    /// What the layout has put into the root's lower layer.
    places: places::Places,
    /// Upper directories that are merged with a lower one.
    partners: RwLock<HashMap<Key, Lower>>,
    /// Those that were, until the host renamed it; see [`parting`].
    parted: RwLock<HashMap<Key, Key>>,
    /// Ids and modes that the private upper layer cannot have (rootless).
    overrides: RwLock<HashMap<Key, Override>>,
    /// Files of the image and of shares may have [stored] owners.
    stored_owners: bool,
    /// Regions by the directory and name that they cover.
    mounts: RwLock<HashMap<(u64, Vec<u8>), usize>>,
    /// Whether each region had much room, and when that was looked at.
    room: Mutex<HashMap<usize, (std::time::Instant, bool)>>,
    /// Folders of the host that are watched.
    watches: watch::Watches,
    /// When [`upgrades`] were last looked for, in nanoseconds since 1970.
    upgrades_seen: std::sync::atomic::AtomicI64,
    host_locks: locking::HostLocks,
    /// What is told of them to those who watch them, too.
    news: news::News,
    files: RwLock<HashMap<u64, Arc<OpenFile>>>,
    next_file: AtomicU64,
    /// Set when the root is read-only: the number of `/dev/shm`, which stays writable.
    read_only_except: std::sync::OnceLock<u64>,
    /// Recent failed lookups in directories whose content on the host is hidden, oldest first.
    hidden_lookups: Mutex<std::collections::VecDeque<std::path::PathBuf>>,
    /// What makes it outlive this server, where that is wanted.
    heritage: Option<succession::Heritage>,
    /// Held while a directory's names change or are looked up.
    directory_locks: Stripes,
    /// Held while an object is copied up. Taken before a directory's.
    object_locks: Stripes,
}

impl HostTree {
    pub(crate) fn checksums(&self) -> Option<&Arc<Checksums>> {
        self.checksums.as_ref()
    }

    /// How often a program has met a damaged mark or chunk, and got `EIO`.
    #[must_use]
    pub fn damage_met(&self) -> u64 {
        self.damage_met.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Tree for HostTree {
    fn close_idle(&self) {
        let is_shared =
            |region: usize| self.regions[region].upper_life == crate::tree::Life::Shared;
        let idle = self.table().idle_files(is_shared);
        for (number, fd) in idle {
            if dvs_sys::hostfile::status(std::os::fd::AsFd::as_fd(&fd))
                .is_ok_and(|it| it.links == 0)
            {
                let mut table = self.table();
                if !table.is_open(number) {
                    table.uncache(number);
                }
            }
        }
    }

    fn is_orphan(&self, inode: InodeId) -> bool {
        self.table().get_mut(inode.number).is_ok_and(|record| record.gone)
    }

    fn can_lease(&self, directory: InodeId) -> bool {
        self.directory(directory).is_ok_and(|record| {
            let region = &self.regions[record.region];
            self.is_writable(&record)
                && region.upper == Upper::Private
                && self.name_life(&record) == crate::tree::Life::Private
                && self.has_room(directory)
        })
    }

    fn can_delegate(&self, file: InodeId) -> bool {
        use std::os::fd::AsFd;
        let Ok(record) = self.record(file) else { return false };
        let owner =
            || Some(dvs_sys::hostfile::status(self.quickest(&record).ok()?.as_fd()).ok()?.uid);
        // On the host only its owner surely may: root can be squashed.
        let is_own = self.regions[record.region].upper != Upper::Host
            || owner() == Some(dvs_sys::process::effective_ids().0);
        is_own && self.has_room(file)
    }

    fn root(&self) -> Result<Found> {
        self.attributes(crate::messages::ROOT)
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Looked> {
        self.look_up(parent, name)
    }

    fn attributes(&self, inode: InodeId) -> Result<Found> {
        let record = self.record(inode)?;
        self.found_for_long(&record)
    }

    fn set_attributes(
        &self,
        _caller: &Caller,
        inode: InodeId,
        file: Option<FileToken>,
        changes: &AttributeChanges,
    ) -> Result<Found> {
        let intent = changes.size.map_or(Intent::Attributes, |_| Intent::Everything);
        self.mutate_attributes(inode, intent, |_| self.change_attributes(inode, file, changes))
    }

    fn read_link(&self, inode: InodeId) -> Result<Vec<u8>> {
        let record = self.record(inode)?;
        if record.kind != libc::S_IFLNK {
            return Err(libc::EINVAL);
        }
        use std::os::fd::AsFd;
        dvs_sys::hostfile::read_link(self.descriptor(&record)?.as_fd()).map_err(resolve::errno)
    }

    fn make(&self, caller: &Caller, parent: InodeId, name: &[u8], what: Make<'_>) -> Result<Found> {
        let _lock = self.mutate_name(parent, name)?;
        self.make_object(caller, parent, name, what)
            .inspect(|made| self.has_made(parent, name, made.attributes.inode))
    }

    fn link(
        &self,
        _caller: &Caller,
        inode: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Found> {
        let _lock = self.mutate_name(parent, name)?;
        self.link_object(inode, parent, name).inspect(|_| self.has_made(parent, name, inode))
    }

    fn unlink(&self, _caller: &Caller, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>> {
        let _lock = self.mutate_name(parent, name)?;
        self.remove(parent, name, false)
    }

    fn remove_directory(
        &self,
        _caller: &Caller,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<InodeId>> {
        let _lock = self.mutate_name(parent, name)?;
        self.remove(parent, name, true)
    }

    fn rename(
        &self,
        _caller: &Caller,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: u32,
    ) -> Result<Renamed> {
        let reporter = self.mutate_name(parent, name)?;
        reporter.intend_name(new_parent, new_name)?;
        let renamed = self.move_name(parent, name, new_parent, new_name, flags)?;
        renamed.moved.into_iter().for_each(|inode| self.has_made(new_parent, new_name, inode));
        Ok(renamed)
    }

    fn open(&self, _caller: &Caller, inode: InodeId, flags: u32) -> Result<Opened> {
        let writes = flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY;
        let _lock = writes.then(|| self.mutate(inode)).transpose()?;
        self.open_object(inode, flags)
    }

    fn create(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        flags: u32,
    ) -> Result<Opened> {
        let _lock = self.mutate_name(parent, name)?;
        self.create_file(caller, parent, name, mode, flags)
    }

    fn create_unnamed(
        &self,
        caller: &Caller,
        parent: InodeId,
        mode: u32,
        flags: u32,
    ) -> Result<Opened> {
        let _lock = self.mutate(parent)?;
        self.create_nameless(caller, parent, mode, flags)
    }

    fn read(&self, file: FileToken, offset: u64, length: u32) -> Result<Vec<u8>> {
        self.read_file(file, offset, length)
    }

    fn write(
        &self,
        _caller: &Caller,
        file: FileToken,
        offset: Option<u64>,
        kill_privileges: bool,
        data: &[u8],
    ) -> Result<Wrote> {
        let inode = self.file(file)?.inode;
        let reporter = self.mutate_object(inode, Intent::Content(offset, data.len() as u64))?;
        let wrote = self.write_file(file, offset, kill_privileges, data)?;
        let offset = offset.unwrap_or(wrote.size.saturating_sub(wrote.length.into()));
        reporter.edited(inode, Edit::Wrote(offset, &data[..wrote.length as usize]));
        drop(reporter);
        self.finish_write(file, inode).map(|()| wrote)
    }

    fn sync_all(&self) -> Result<()> {
        self.sync_regions().and(self.sync_mirrors())
    }

    fn sync(&self, file: FileToken, data_only: bool) -> Result<()> {
        self.sync_mirrored(self.file(file)?.inode, data_only, || self.sync_file(file, data_only))
    }

    fn allocate(
        &self,
        _caller: &Caller,
        file: FileToken,
        offset: u64,
        length: u64,
        mode: u32,
    ) -> Result<()> {
        let inode = self.file(file)?.inode;
        let shifts =
            mode.cast_signed() & (libc::FALLOC_FL_COLLAPSE_RANGE | libc::FALLOC_FL_INSERT_RANGE);
        let intent =
            if shifts == 0 { Intent::Content(Some(offset), length) } else { Intent::Everything };
        self.mutate_attributes(inode, intent, |reporter| {
            self.allocate_range(file, offset, length, mode)
                .map(|()| reporter.edited(inode, Edit::Allocated(mode, offset, length)))
        })?;
        self.finish_write(file, inode)
    }

    fn seek(&self, file: FileToken, offset: u64, whence: u32) -> Result<u64> {
        self.seek_file(file, offset, whence)
    }

    fn copy_range(
        &self,
        _caller: &Caller,
        from: (FileToken, u64),
        to: (FileToken, u64),
        length: u64,
    ) -> Result<Wrote> {
        let inode = self.file(to.0)?.inode;
        let reporter = self.mutate_object(inode, Intent::Content(Some(to.1), length))?;
        let wrote = self.copy_between(from, to, length)?;
        reporter.edited(inode, Edit::Copied(to.1, wrote.length.into()));
        drop(reporter);
        self.finish_write(to.0, inode).map(|()| wrote)
    }

    fn read_directory(
        &self,
        file: FileToken,
        cookie: u64,
        bytes: u32,
    ) -> Result<Vec<DirectoryEntry>> {
        self.list(file, cookie, bytes)
    }

    fn close(&self, file: FileToken) {
        self.close_file(file);
    }

    fn capacity(&self, inode: InodeId) -> Result<Capacity> {
        self.capacity_at(inode)
    }

    fn get_xattr(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        self.xattr(inode, name)
    }

    fn list_xattrs(&self, inode: InodeId) -> Result<Vec<u8>> {
        self.xattr_names(inode)
    }

    fn set_xattr(&self, inode: InodeId, name: &[u8], value: &[u8], flags: u32) -> Result<()> {
        self.mutate_attributes(inode, Intent::Attributes, |_| {
            self.change_xattr(inode, name, Some((value, flags)))
        })
    }

    fn remove_xattr(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        self.mutate_attributes(inode, Intent::Attributes, |_| self.change_xattr(inode, name, None))
    }

    fn forget(&self, inode: InodeId, references: u64) {
        self.give_back(inode.number, references);
    }

    fn place(&self, inode: InodeId) -> Option<(InodeId, Vec<u8>)> {
        let (parent, name) = self.record(inode).ok()?.place?;
        Some((InodeId { number: parent, generation: 0 }, name))
    }

    fn inode_numbers(&self) -> Vec<(std::path::PathBuf, u64)> {
        self.list_numbers()
    }

    fn watches(&self) -> bool {
        self.watches.any()
    }

    fn outside_changes(&self) -> Option<Outside> {
        self.await_changes().map(|()| self.take_changes())
    }

    fn await_outside_changes(&self) -> Option<Outside> {
        self.await_changes().map(|()| Outside::default())
    }

    fn image_changes(&self) -> Option<Outside> {
        self.find_upgrades()
    }

    fn revalidate(&self, leases: &[Stale]) -> Outside {
        let mut outside = self.take_changes();
        self.look_again(leases, &mut outside);
        outside
    }

    fn unsettled(&self, files: &[(InodeId, std::time::Duration)]) -> Vec<InodeId> {
        files
            .iter()
            .filter(|(inode, time)| self.may_have_stores(*inode, *time))
            .map(|it| it.0)
            .collect()
    }

    fn lock_host(
        &self,
        inode: InodeId,
        family: LockFamily,
        keep: &Coverage,
        wanted: &Coverage,
    ) -> Result<()> {
        self.change_host_locks((inode, family), keep, wanted)
    }

    fn test_host_lock(&self, inode: InodeId, wish: &LockRange) -> Result<Option<LockRange>> {
        self.find_host_lock(inode, wish)
    }

    fn end_watching(&self) {
        self.watches.end();
    }

    fn watch_for(&self, watched: &Watched) {
        self.hear_for(watched);
    }

    fn write_down(&self) {
        HostTree::write_down(self);
    }

    fn hold(&self, inode: InodeId) -> Result<()> {
        self.table().get_mut(inode.number).map(|record| record.references += 1)
    }

    fn sweep(&self) {
        self.table().sweep();
        let dead = self.table().take_dead();
        self.bury(dead);
        HostTree::write_down(self);
    }

    fn digests(
        &self,
        caller: &Caller,
        file: FileToken,
        span: u32,
    ) -> Result<crate::digests::Digests> {
        self.span_digests(caller, file, span)
    }

    fn image_digests(
        &self,
        caller: &Caller,
        inode: InodeId,
    ) -> Result<(Found, crate::digests::Digests)> {
        self.small_file_digests(caller, inode)
    }

    fn host_file(&self, file: FileToken) -> Option<super::HostFile> {
        self.shared_file(file).filter(|_| self.may_bypass(file))
    }

    fn image_binary(&self, file: FileToken) -> Option<Arc<std::os::fd::OwnedFd>> {
        self.elf_file_of_image(file)
    }

    fn waits_for_copies(&self, written: Option<FileToken>) -> bool {
        self.mirrors.0.iter().any(|(_, mirror)| mirror.is_congested())
            || written.is_some_and(|file| self.synchronous_writes(file).is_some())
    }

    fn is_slow_to_change(&self, inode: InodeId) -> bool {
        /// Copied in about a millisecond.
        const QUICK: u64 = 1 << 20;
        let Ok(record) = self.record(inode) else { return false };
        record.upper.is_none()
            && record.kind == libc::S_IFREG
            && self.found(&record).is_ok_and(|found| found.attributes.size > QUICK)
    }
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(std::sync::PoisonError::into_inner)
}
