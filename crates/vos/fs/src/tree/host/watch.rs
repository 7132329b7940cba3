//! Folders of the host whose changes the host tells (`inotify`): what is in them may be cached for long,
//! where it could else be trusted for a second only.
//!
//! A folder is watched once it is listed, something looked for in it for the third time, or a file in it opened for
//! reading and writing. Attributes are told by the
//! folder that a file is in; so a file with several names, which can be changed through another one, is
//! not covered, nor is what a program of the host writes to mapped memory before it closes the file. When the kernel
//! loses events, or what one is about cannot be looked at, everything known is given up.

use super::HostTree;
use super::nodes::{Key, Record, Side};
use super::resolve::{c_name, errno};
use crate::messages::{InodeId, Stale, Time};
use crate::tree::{Found, Life, Outside, Result, Version};
use dvs_sys::fanotify::Fanotify;
use dvs_sys::hostfile::{self, Status};
use dvs_sys::inotify::{Change, Inotify};
use dvs_sys::poll::{Epoll, EventFd};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Most folders that are watched; the kernel keeps about a kilobyte for each.
const MAX_WATCHES: usize = 8192;
/// Most folders whose uses are counted.
const MAX_COUNTED: usize = 8192;
/// Uses after which a folder is watched; being listed counts as so many.
pub(super) const USES: u32 = 3;
/// Most own removals that are remembered, and most own new names.
const MAX_OWN: usize = 4096;
/// How long changes are gathered before they are told, since most come in groups.
const GATHER: Duration = Duration::from_millis(2);

/// File systems that only this host changes: ext2 to 4, XFS, Btrfs, F2FS, ZFS, tmpfs, overlayfs.
pub(super) const LOCAL: [u64; 7] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x2FC1_2FC1, 0x0102_1994, 0x794C_7630];

const CHANGED_NAMES: u32 =
    libc::IN_CREATE | libc::IN_DELETE | libc::IN_MOVED_FROM | libc::IN_MOVED_TO;
const CHANGED_CONTENT: u32 = libc::IN_MODIFY | libc::IN_CLOSE_WRITE;
const WANTED: u32 = CHANGED_NAMES
    | CHANGED_CONTENT
    | libc::IN_ATTRIB
    | libc::IN_DELETE_SELF
    | libc::IN_ONLYDIR
    | libc::IN_EXCL_UNLINK;

/// The version of a file's content.
pub(super) fn version(status: &Status) -> Version {
    let time = |(seconds, nanoseconds)| Time { seconds, nanoseconds };
    Version { size: status.size, modified: time(status.modified), changed: time(status.changed) }
}

/// An object that was [`HostTree::is_watched`] before it was looked at may be cached for long.
pub(super) fn for_long(found: Found, watched: bool) -> Found {
    let is_directory = found.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
    let is_told = watched && (is_directory || found.attributes.links == 1);
    if is_told { Found { life: Life::Watched, ..found } } else { found }
}

/// Makes one of two changes of a file in a row, so that it is looked at once. Not of removals, which are counted.
fn join(next: &mut Change, first: &mut Change) -> bool {
    const JOINED: u32 = libc::IN_CREATE | CHANGED_CONTENT | libc::IN_ATTRIB;
    let joins = (first.mask | next.mask) & !JOINED == 0
        && (first.watch, &first.name) == (next.watch, &next.name);
    if joins {
        first.mask |= next.mask;
    }
    joins
}

#[derive(Debug, Default)]
struct State {
    /// Directories by their numbers.
    watched: HashMap<u64, i32>,
    by_watch: HashMap<i32, u64>,
    uses: HashMap<u64, u32>,
    /// Names that this server has removed, whose events are still to come.
    removed: HashSet<(u64, Vec<u8>)>,
    /// Names that it has made lately, and what they mean.
    made: HashMap<(u64, Vec<u8>), InodeId>,
    /// It does not work here, or no longer.
    broken: bool,
}

/// The watched folders of a tree.
#[derive(Debug, Default)]
pub(super) struct Watches {
    state: Mutex<State>,
    kernel: std::sync::OnceLock<Option<Kernel>>,
}

#[derive(Debug)]
struct Kernel {
    /// Most folders that are watched.
    most: usize,
    inotify: Inotify,
    end: EventFd,
    both: Epoll,
}

/// A part of what the user may watch, who has other programs, too.
fn most_watches() -> usize {
    let allowed = std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").ok();
    let allowed = allowed.and_then(|text| text.trim().parse().ok()).unwrap_or(MAX_WATCHES);
    MAX_WATCHES.min(allowed / 4)
}

impl Kernel {
    fn new() -> std::result::Result<Kernel, dvs_sys::error::SysError> {
        let kernel = Kernel {
            most: most_watches(),
            inotify: Inotify::new()?,
            end: EventFd::new()?,
            both: Epoll::new()?,
        };
        kernel.both.add(&kernel.inotify, libc::EPOLLIN as u32, 0)?;
        kernel.both.add(&kernel.end, libc::EPOLLIN as u32, 1)?;
        Ok(kernel)
    }
}

impl Watches {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there is anything that can change.
    pub(super) fn any(&self) -> bool {
        self.kernel.get().is_some_and(Option::is_some)
    }

    /// The numbers of the folders.
    pub(super) fn folders(&self) -> Vec<u64> {
        self.state().watched.keys().copied().collect()
    }

    fn kernel(&self) -> Option<&Kernel> {
        self.kernel.get_or_init(|| Kernel::new().ok()).as_ref()
    }

    /// Has [`HostTree::await_changes`] wait for this queue, too.
    pub(super) fn hear(&self, fanotify: Fanotify) -> Option<Fanotify> {
        self.kernel()?.both.add(&fanotify, libc::EPOLLIN as u32, 2).ok()?;
        Some(fanotify)
    }

    /// Ends [`HostTree::await_changes`].
    pub(super) fn end(&self) {
        if let Some(Some(kernel)) = self.kernel.get() {
            let _ = kernel.end.signal();
        }
    }
}

impl HostTree {
    /// Something is looked for in a folder that the host can change. Whether the host tells of changes
    /// in it, from before this call returned.
    pub(super) fn use_folder(&self, directory: &Record, times: u32) -> bool {
        let number = directory.number;
        {
            let mut state = self.watches.state();
            if state.watched.contains_key(&number) {
                return true;
            }
            if state.broken {
                return false;
            }
            if state.uses.len() >= MAX_COUNTED {
                state.uses.clear();
            }
            let uses = state.uses.entry(number).or_default();
            *uses += times;
            if *uses < USES {
                return false;
            }
            state.uses.remove(&number);
        }
        let watch = self.watches.kernel().ok_or(libc::ENOSYS).and_then(|kernel| {
            if self.watches.state().watched.len() >= kernel.most {
                // Not the system's limit: there is room again when a folder is removed.
                return Err(libc::EMFILE);
            }
            let fd = self.descriptor_of(number, Side::Upper)?;
            // Of a network's file system the host is not told what others do.
            if !LOCAL.contains(&hostfile::file_system(fd.as_fd()).map_err(errno)?.magic) {
                return Err(libc::EOPNOTSUPP);
            }
            kernel.inotify.watch(fd.as_fd(), WANTED).map_err(errno)
        });
        let mut state = self.watches.state();
        match watch {
            // The same folder in another region, to which its events go.
            Ok(watch) if state.by_watch.get(&watch).is_some_and(|other| *other != number) => false,
            Ok(watch) => {
                state.by_watch.insert(watch, number);
                state.watched.insert(number, watch);
                true
            }
            // It stays as it is; where the system has too many watches, for all.
            Err(errno) => {
                state.broken |= matches!(errno, libc::ENOSPC | libc::ENOSYS);
                false
            }
        }
    }

    /// This server removes a name: the clients know.
    pub(super) fn will_remove(&self, directory: u64, name: &[u8]) {
        if !self.watches.any() {
            return;
        }
        let mut state = self.watches.state();
        if state.watched.contains_key(&directory) {
            if state.removed.len() >= MAX_OWN {
                state.removed.clear();
            }
            let place = (directory, name.to_vec());
            state.made.remove(&place);
            state.removed.insert(place);
        }
    }

    /// This server has made a name: the clients know. That the name is known is not enough, since one client may have
    /// found what the host has made while another one keeps what was before.
    pub(super) fn has_made(&self, directory: InodeId, name: &[u8], inode: InodeId) {
        if !self.watches.any() {
            return;
        }
        let mut state = self.watches.state();
        if state.watched.contains_key(&directory.number) {
            if state.made.len() >= MAX_OWN {
                state.made.clear();
            }
            state.made.insert((directory.number, name.to_vec()), inode);
        }
    }

    /// It did not, so no event will come.
    pub(super) fn did_not_remove(&self, directory: u64, name: &[u8]) {
        if self.watches.any() {
            self.watches.state().removed.remove(&(directory, name.to_vec()));
        }
    }

    /// Whether the host tells when the attributes of an object change.
    pub(super) fn is_watched(&self, record: &Record) -> bool {
        if !self.watches.any() || !self.can_be_watched(record.region) {
            return false;
        }
        let folder = match &record.place {
            _ if record.is_directory() => record.number,
            // A shared file is in another folder of the host than of the container.
            _ if record.permanent => return false,
            Some((parent, _)) => *parent,
            None => return false,
        };
        self.watches.state().watched.contains_key(&folder)
    }

    /// Waits for changes that the host has made (or this server: the core tells these apart by what they led to).
    /// `None`: the server ends.
    pub(super) fn await_changes(&self) -> Option<()> {
        let Some(Some(kernel)) = self.watches.kernel.get() else { return None };
        let mut events = Vec::new();
        kernel.both.wait(&mut events, None).ok()?;
        if events.iter().any(|event| event.key == 1) {
            return None;
        }
        std::thread::sleep(GATHER);
        Some(())
    }

    /// The changes that are queued now.
    pub(super) fn take_changes(&self) -> Outside {
        let mut outside = Outside::default();
        let Some(Some(kernel)) = self.watches.kernel.get() else { return outside };
        let mut touched = BTreeSet::new();
        loop {
            let mut changes = kernel.inotify.read().unwrap_or_default();
            if changes.is_empty() {
                self.take_news(&mut outside, &mut touched);
                // After all events, so that this is at least as new as the last of them.
                for inode in touched {
                    match self.record(inode).and_then(|record| self.found(&record)) {
                        Ok(found) => outside.touched.push(found.attributes),
                        Err(_) => outside.stale.push(Stale::Attributes(inode)),
                    }
                }
                outside.stale.sort();
                outside.stale.dedup();
                return outside;
            }
            changes.dedup_by(join);
            // What is not found is gone, which was told, too.
            let is_lost = |change: &Change| {
                change.mask & libc::IN_Q_OVERFLOW != 0
                    || self
                        .outside_change(change, &mut outside, &mut touched)
                        .is_err_and(|errno| !matches!(errno, libc::ENOENT | libc::ESTALE))
            };
            if changes.into_iter().filter(is_lost).count() > 0 {
                let all = self.table().shown_of(|region| self.can_be_watched(region));
                outside.stale.extend(all);
                outside.unlisted = self.watches.folders();
                let mut state = self.watches.state();
                state.removed.clear();
                state.made.clear();
            }
        }
    }

    /// Whether the objects of a region are a folder of the host that is shared for writing. Not where the
    /// tree outlives its server: of what changes while there is none, nobody would be told.
    pub(super) fn can_be_watched(&self, region: usize) -> bool {
        self.regions[region].upper_life == Life::Shared && self.heritage.is_none()
    }

    fn outside_change(
        &self,
        change: &Change,
        outside: &mut Outside,
        touched: &mut BTreeSet<InodeId>,
    ) -> Result<()> {
        let Some(number) = self.watches.state().by_watch.get(&change.watch).copied() else {
            return Ok(());
        };
        let folder = InodeId { number, generation: 0 };
        if change.mask & (libc::IN_IGNORED | libc::IN_UNMOUNT) != 0 {
            let mut state = self.watches.state();
            state.by_watch.remove(&change.watch);
            state.watched.remove(&number);
        }
        if change.name.is_empty() {
            touched.insert(folder);
            return Ok(());
        }
        let renamed = change.mask & CHANGED_NAMES != 0;
        if renamed {
            touched.insert(folder);
        }
        let place = (number, change.name.clone());
        let is_removal = change.mask & (libc::IN_DELETE | libc::IN_MOVED_FROM) != 0;
        if is_removal && self.watches.state().removed.remove(&place) {
            return Ok(());
        }
        let region = self.record(folder)?.region;
        let fd = self.descriptor_of(number, Side::Upper)?;
        // So that a name which is being made here is known.
        let _names = self.directory_locks.lock(number);
        let status = match hostfile::status_at(fd.as_fd(), &c_name(&change.name)?).map_err(errno) {
            Err(libc::ENOENT) => None,
            status => Some(status?),
        };
        let known = status.and_then(|status| self.table().known(region, Key::from(&status)));
        if let (Some((inode, _)), Some(status)) = (&known, status) {
            if change.mask & CHANGED_CONTENT != 0 {
                outside.written.retain(|(other, _)| other != inode);
                outside.written.push((*inode, version(&status)));
            }
            if change.mask & libc::IN_ATTRIB != 0 {
                touched.insert(*inode);
            }
            if !is_removal && self.watches.state().made.get(&place) == Some(inode) {
                return Ok(());
            }
        }
        if renamed {
            self.watches.state().made.remove(&place);
            match known.as_ref().filter(|(_, at)| at.as_ref() == Some(&place)) {
                Some((inode, _)) => outside.found.push((folder, place.1, *inode)),
                None => outside.stale.push(Stale::Name(folder, place.1)),
            }
            // Also if they look the same, within one tick of the clock: listings are kept with them.
            outside.stale.push(Stale::Attributes(folder));
            // Another name than the known one: the number of names has changed.
            touched.extend(known.map(|(inode, _)| inode));
        }
        Ok(())
    }
}
