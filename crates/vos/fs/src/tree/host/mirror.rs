//! Reports the changes of a writable layer or volume to a [`Mirror`], in one total order, and to a [`Tap`].
//!
//! Reports describe the host's folder, with its whiteouts and marks, and paths are relative to it.

use super::HostTree;
use super::nodes::Side;
use crate::messages::InodeId;
use crate::tree::{FileToken, Result};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

/// A change of an existing object.
#[derive(Debug, Clone, Copy)]
pub enum Edit<'a> {
    /// Its size, owner, mode, times or extended attributes.
    Attributes,
    /// These bytes were written at this offset.
    Wrote(u64, &'a [u8]),
    /// The range with this offset and length has new content.
    Copied(u64, u64),
    /// `fallocate` with this mode, offset and length.
    Allocated(u32, u64, u64),
    /// It has this further name.
    Linked(&'a [u8]),
    /// It must become durable; with `true`, only its data.
    Sync(bool),
}

/// One step of a folder's history.
#[derive(Debug, Clone, Copy)]
pub enum Mutation<'a> {
    /// A new object is at this path, with its content.
    Created(&'a [u8]),
    /// This name is about to be removed or replaced.
    Unlinking(&'a [u8]),
    /// This name is gone, or is now a whiteout.
    Removed(&'a [u8]),
    /// The first name became the second; with `true`, they were exchanged.
    Renamed(&'a [u8], &'a [u8], bool),
    /// An object has changed. It has no path if none of its remaining names is known.
    Edited(BorrowedFd<'a>, Option<&'a [u8]>, Edit<'a>),
    /// Everything must become durable.
    SyncAll,
    /// A change could not be described, with this errno.
    Unknown(i32),
}

/// What is about to change at a path.
#[derive(Debug, Clone, Copy)]
pub enum Intent {
    /// Attributes other than the size.
    Attributes,
    /// The content with this offset and length. Without an offset, it is appended.
    Content(Option<u64>, u64),
    /// Anything at or below the path, including which object is there.
    Everything,
}

/// The receiver of one folder's changes.
pub trait Mirror: Send + Sync + std::fmt::Debug {
    /// Waits for room, and excludes other changes. Fails if the folder must not change any more.
    fn lock(&self) -> Result<MutexGuard<'_, ()>>;
    /// Announces a change before it is made, under the lock. After an error it must not be made.
    fn intend(&self, _path: Option<&[u8]>, _intent: Intent) -> Result<()> {
        Ok(())
    }
    /// Records a change, under the lock.
    fn record(&self, mutation: Mutation<'_>);
    /// A number that stands for everything recorded so far.
    fn ticket(&self) -> u64;
    /// Waits until all copies have applied everything up to a ticket.
    fn wait(&self, ticket: u64) -> Result<()>;
    /// Whether [`Mirror::lock`] may have to wait for room.
    fn is_congested(&self) -> bool;
}

/// Mirrors by the host's folder that each one follows.
#[derive(Debug, Clone, Default)]
pub struct Mirrors(pub Vec<(PathBuf, Arc<dyn Mirror>)>);

impl PartialEq for Mirrors {
    fn eq(&self, other: &Mirrors) -> bool {
        self.0.iter().map(|it| &it.0).eq(other.0.iter().map(|it| &it.0))
    }
}

impl Eq for Mirrors {}

impl Mirrors {
    pub(super) fn of(&self, folder: &Path) -> Option<Arc<dyn Mirror>> {
        self.0.iter().find(|it| it.0 == folder).map(|it| Arc::clone(&it.1))
    }
}

/// Passes a volume's changes to a receiver that comes and goes, and that other servers may report to as well.
///
/// Those servers can rename anything, so a tap gets descriptors where a [`Mirror`] gets paths.
pub trait Tap: Send + Sync + std::fmt::Debug {
    /// The calling thread begins a change. While there is a receiver, this excludes all other changes.
    fn begin(&self);
    /// Whether the calling thread's change has a receiver.
    fn is_received(&self) -> bool;
    /// Reports a step of that change. Each of its paths is one name, in the corresponding directory.
    fn record(&self, mutation: Mutation<'_>, directories: &[BorrowedFd<'_>]);
    /// The calling thread's change is complete.
    fn end(&self);
    /// Asks whether the kernel may get a file to write directly, which nobody would report.
    fn allow_passthrough(&self) -> bool;
}

/// Taps by the host's folder that each one follows.
#[derive(Debug, Clone, Default)]
pub struct Taps(pub Vec<(PathBuf, Arc<dyn Tap>)>);

impl PartialEq for Taps {
    fn eq(&self, other: &Taps) -> bool {
        self.0.iter().map(|it| &it.0).eq(other.0.iter().map(|it| &it.0))
    }
}

impl Eq for Taps {}

impl Taps {
    pub(super) fn of(&self, folder: &Path) -> Option<Arc<dyn Tap>> {
        self.0.iter().find(|it| it.0 == folder).map(|it| Arc::clone(&it.1))
    }
}

/// Ends a tap's change when it is dropped.
struct Tapped<'a>(&'a dyn Tap);

impl Drop for Tapped<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Reports the changes of one region. It does nothing if the region has neither a mirror nor a tap.
pub(super) struct Reporter<'a> {
    tree: &'a HostTree,
    mirror: Option<&'a dyn Mirror>,
    tap: Option<&'a dyn Tap>,
    _tapped: Option<Tapped<'a>>,
    _lock: Option<MutexGuard<'a, ()>>,
}

impl HostTree {
    /// The reporter for an object's region, for a caller that holds its lock already.
    pub(super) fn reporter(&self, inode: InodeId) -> Reporter<'_> {
        let is_followed =
            self.is_mirrored() || (0..self.regions.len()).any(|it| self.regions[it].tap.is_some());
        let region =
            is_followed.then(|| self.table().get(inode).map(|it| it.region).ok()).flatten();
        Reporter {
            tree: self,
            mirror: region.and_then(|it| self.regions[it].mirror.as_deref()),
            tap: region.and_then(|it| self.regions[it].tap.as_deref()),
            _tapped: None,
            _lock: None,
        }
    }

    /// Locks an object's region for a change.
    pub(super) fn mutate(&self, inode: InodeId) -> Result<Reporter<'_>> {
        let reporter = self.reporter(inode);
        let _lock = reporter.mirror.map(Mirror::lock).transpose()?;
        let _tapped = reporter.tap.inspect(|tap| tap.begin()).map(Tapped);
        Ok(Reporter { _lock, _tapped, ..reporter })
    }

    /// Whether the kernel may use an open file past the server.
    pub(super) fn may_bypass(&self, file: FileToken) -> bool {
        let allows = |inode| self.reporter(inode).tap.is_none_or(Tap::allow_passthrough);
        !self.is_mirrored() && self.file(file).is_ok_and(|it| allows(it.inode))
    }

    /// Locks an object's region, and announces a change of the object.
    pub(super) fn mutate_object(&self, inode: InodeId, intent: Intent) -> Result<Reporter<'_>> {
        let reporter = self.mutate(inode)?;
        reporter.intend(inode, intent).map(|()| reporter)
    }

    /// Locks a directory's region, and announces a change of a name in it.
    pub(super) fn mutate_name(&self, parent: InodeId, name: &[u8]) -> Result<Reporter<'_>> {
        let reporter = self.mutate(parent)?;
        reporter.intend_name(parent, name).map(|()| reporter)
    }

    /// Makes a change of attributes. A failed one is reported too, because it may be half done.
    pub(super) fn mutate_attributes<T>(
        &self,
        inode: InodeId,
        intent: Intent,
        change: impl FnOnce(&Reporter<'_>) -> Result<T>,
    ) -> Result<T> {
        let reporter = self.mutate_object(inode, intent)?;
        let result = change(&reporter);
        reporter.edited(inode, Edit::Attributes);
        result
    }

    /// Runs `sync` while the copies sync the same object.
    pub(super) fn sync_mirrored(
        &self,
        inode: InodeId,
        data_only: bool,
        sync: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let reporter = Reporter { tap: None, ..self.reporter(inode) };
        let Some(mirror) = reporter.mirror else { return sync() };
        let lock = mirror.lock()?;
        reporter.edited(inode, Edit::Sync(data_only));
        let ticket = mirror.ticket();
        drop(lock);
        sync().and_then(|()| mirror.wait(ticket))
    }

    pub(super) fn sync_mirrors(&self) -> Result<()> {
        self.mirrors.0.iter().try_for_each(|(_, mirror)| {
            mirror.lock().map(|_lock| mirror.record(Mutation::SyncAll))?;
            mirror.wait(mirror.ticket())
        })
    }

    /// For a mirrored file with `O_DSYNC` or `O_SYNC`: whether its writes sync only data.
    pub(super) fn synchronous_writes(&self, file: FileToken) -> Option<bool> {
        let file = self.is_mirrored().then(|| self.file(file).ok())??;
        let flags =
            dvs_sys::descriptor::status_flags(self.file_descriptor(&file).ok()?.as_fd()).ok()?;
        (flags & libc::O_DSYNC != 0).then_some(flags & libc::O_SYNC != libc::O_SYNC)
    }

    pub(super) fn is_mirrored(&self) -> bool {
        !self.mirrors.0.is_empty()
    }

    /// The path of an object, or of a name in it, from the root of its region.
    fn path_in_region(&self, inode: InodeId, name: Option<&[u8]>) -> Option<Vec<u8>> {
        let table = self.table();
        let (mut names, mut record) = (Vec::from_iter(name), table.get(inode).ok()?);
        while record.id() != self.regions[record.region].root {
            let (number, name) = record.place.as_ref()?;
            names.push(name);
            record = table.get(InodeId { number: *number, generation: 0 }).ok()?;
        }
        names.reverse();
        Some(names.join(&b'/'))
    }
}

impl Reporter<'_> {
    fn path(&self, parent: InodeId, name: &[u8]) -> Option<(&dyn Mirror, Vec<u8>)> {
        let mirror = self.mirror.filter(|_| crate::tree::check_name(name).is_ok())?;
        Some((mirror, self.tree.path_in_region(parent, Some(name))?))
    }

    pub(super) fn intend(&self, inode: InodeId, intent: Intent) -> Result<()> {
        match self.mirror.filter(|_| self.tree.record(inode).is_ok_and(|it| !it.gone)) {
            Some(mirror) => mirror.intend(self.tree.path_in_region(inode, None).as_deref(), intent),
            None => Ok(()),
        }
    }

    pub(super) fn intend_name(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        self.path(parent, name)
            .map_or(Ok(()), |(mirror, path)| mirror.intend(Some(&path), Intent::Everything))
    }

    /// Calls `record` with the descriptors of some objects, if the tap has a receiver.
    fn with_tap(&self, inodes: &[InodeId], record: impl FnOnce(&dyn Tap, &[BorrowedFd<'_>])) {
        let Some(tap) = self.tap.filter(|it| it.is_received()) else { return };
        let open = |inode: &InodeId| self.tree.quickest(&self.tree.record(*inode)?);
        match inodes.iter().map(open).collect::<Result<Vec<_>>>() {
            Ok(fds) => record(tap, &Vec::from_iter(fds.iter().map(|fd| fd.as_fd()))),
            Err(errno) => tap.record(Mutation::Unknown(errno), &[]),
        }
    }

    pub(super) fn name(&self, parent: InodeId, name: &[u8], mutation: fn(&[u8]) -> Mutation<'_>) {
        if crate::tree::check_name(name).is_ok() {
            self.with_tap(&[parent], |tap, fds| tap.record(mutation(name), fds));
        }
        self.path(parent, name).inspect(|(mirror, path)| mirror.record(mutation(path)));
    }

    pub(super) fn created(&self, parent: InodeId, name: &[u8]) {
        self.name(parent, name, |path| Mutation::Created(path));
    }

    pub(super) fn renamed(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8]), flags: u32) {
        let is_exchange = flags & libc::RENAME_EXCHANGE != 0;
        self.with_tap(&[from.0, to.0], |tap, fds| {
            tap.record(Mutation::Renamed(from.1, to.1, is_exchange), fds);
        });
        if let Some(((mirror, from), (_, to))) =
            self.path(from.0, from.1).zip(self.path(to.0, to.1))
        {
            mirror.record(Mutation::Renamed(&from, &to, is_exchange));
        }
    }

    /// Reports a hard link, before the table knows the new name.
    pub(super) fn linked(&self, inode: InodeId, parent: InodeId, name: &[u8]) {
        self.with_tap(&[inode, parent], |tap, fds| {
            tap.record(Mutation::Edited(fds[0], None, Edit::Linked(name)), &fds[1..]);
        });
        let Some((mirror, path)) = self.path(parent, name) else { return };
        if self.tree.record(inode).is_ok_and(|it| it.gone) {
            return mirror.record(Mutation::Created(&path));
        }
        self.mirror_edit(inode, Edit::Linked(&path));
    }

    pub(super) fn edited(&self, inode: InodeId, edit: Edit<'_>) {
        self.with_tap(&[inode], |tap, fds| tap.record(Mutation::Edited(fds[0], None, edit), &[]));
        self.mirror_edit(inode, edit);
    }

    fn mirror_edit(&self, inode: InodeId, edit: Edit<'_>) {
        let Some(mirror) = self.mirror else { return };
        let Some(record) =
            self.tree.record(inode).ok().filter(|it| it.side() == Side::Upper && !it.gone)
        else {
            return;
        };
        match self.tree.quickest(&record) {
            Ok(fd) => mirror.record(Mutation::Edited(
                fd.as_fd(),
                self.tree.path_in_region(inode, None).as_deref(),
                edit,
            )),
            Err(errno) => mirror.record(Mutation::Unknown(errno)),
        }
    }
}
