//! Attributes: what a DC sees of a file's, and how it changes them.
//!
//! A daemon that is root gives the files of its private upper layer the very owner and mode that the DC
//! sees. Without privilege it cannot: there every file belongs to the daemon's user and is open to it,
//! and what the DC says is kept beside (`overrides`).

use super::marks::Mark;
use super::nodes::{Key, Record, Side};
use super::resolve::{c_name, errno};
use super::succession::Begun;
use super::watch::for_long;
use super::{HostTree, Upper, read, write};
use crate::acl::is_acl;
use crate::config::IdMap;
use crate::messages::{AttributeChanges, Attributes, InodeId, MAX_XATTR, Time, TimeChange};
use crate::tree::{Caller, Capacity, FileToken, Found, Result, without_privileges};
use dvs_sys::hostfile::{self, SetTime, Status};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// What the DC says of a file in a private upper layer that the daemon cannot make true.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Override {
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// Permission bits.
    pub(super) mode: u32,
}

/// Most overrides that are remembered; more fail with `ENOSPC`.
const MAX_OVERRIDES: usize = 1 << 21;

/// Bytes and files that must be free for a client to hold back writes.
const MIN_ROOM: u64 = 1 << 30;
const MIN_FILES: u64 = 4096;
/// How long what was found of that is believed.
const LOOK_FOR_ROOM: Duration = Duration::from_millis(100);

fn time((seconds, nanoseconds): (i64, u32)) -> Time {
    Time { seconds, nanoseconds }
}

/// Device number as `st_rdev` packs it into 32 bits.
fn packed((major, minor): (u32, u32)) -> u32 {
    (minor & 0xff) | (major << 8) | ((minor & !0xff) << 12)
}

impl HostTree {
    /// Ids and mode of a private upper layer are kept beside.
    pub(super) fn overrides_in(&self, region: usize) -> bool {
        self.regions[region].upper == Upper::Private && self.ids != IdMap::Identity
    }

    /// The object as the DC sees it.
    pub(super) fn found(&self, record: &Record) -> Result<Found> {
        let fd = self.quickest(record)?;
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        Ok(self.found_with(record, fd.as_fd(), &status))
    }

    /// As [`HostTree::found`]; where the host tells of changes, it may be cached for long.
    pub(super) fn found_for_long(&self, record: &Record) -> Result<Found> {
        // Asked first: what changes after the look is told.
        let watched = self.is_watched(record);
        Ok(for_long(self.found(record)?, watched))
    }

    /// As [`HostTree::found`], where its file has been looked at.
    pub(super) fn found_with(&self, record: &Record, fd: BorrowedFd<'_>, status: &Status) -> Found {
        let mut found = self.found_without_acls(record, fd, status);
        found.attributes.acls = self.acls_of(record, fd, found.life);
        found
    }

    pub(super) fn found_without_acls(
        &self,
        record: &Record,
        fd: BorrowedFd<'_>,
        status: &Status,
    ) -> Found {
        let region = &self.regions[record.region];
        let side = record.side();
        let placed = self.placed(record);
        let status = placed.as_ref().unwrap_or(status);
        let mut attributes = Attributes {
            inode: record.id(),
            mode: status.mode,
            links: status.links,
            uid: self.ids.uid_shown(status.uid),
            gid: self.ids.gid_shown(status.gid),
            rdev: packed(status.rdev),
            size: status.size,
            blocks: status.blocks,
            accessed: time(status.accessed),
            modified: time(status.modified),
            changed: self.shown_change_time(record.number, time(status.changed)),
            acls: 0,
        };
        let kept = if side == Side::Upper && self.overrides_in(record.region) {
            read(&self.overrides).get(&Key::from(status)).copied()
        } else {
            self.stored_owner(fd, status)
        };
        if let Some(kept) = kept {
            attributes.uid = kept.uid;
            attributes.gid = kept.gid;
            attributes.mode = status.mode & libc::S_IFMT | kept.mode;
        }
        let removed = record.place.is_none() && !record.permanent;
        if removed && side == Side::Lower && !record.is_directory() {
            // The image still has the name that the DC has removed.
            attributes.links = attributes.links.saturating_sub(1);
        } else if record.is_directory() && record.lower.is_some() && !removed {
            // Of merged directories nobody counts the subdirectories; 1 says so (find -noleaf).
            attributes.links = 1;
        } else if record.is_directory() && removed {
            attributes.links = 0;
        }
        let life = match side {
            Side::Lower if !self.is_private_place(record) => region.lower_life,
            _ => region.upper_life,
        };
        Found { attributes, life }
    }

    /// Gives a new file its owner, mode and lists. `parent`: attributes of its directory.
    pub(super) fn set_new_attributes(
        &self,
        directory: &Record,
        fd: BorrowedFd<'_>,
        caller: &Caller,
        mode: u32,
        parent: &Attributes,
    ) -> Result<()> {
        let inherited = self.inherit_acl((directory, parent), fd)?;
        let status = hostfile::status(fd).map_err(errno)?;
        let kind = status.mode & libc::S_IFMT;
        let ids = caller.credentials;
        let inherits = parent.mode & libc::S_ISGID != 0;
        let gid = if inherits { parent.gid } else { ids.gid };
        let mut mode = mode & (0o7000 | inherited.unwrap_or(!ids.umask) & 0o777);
        if inherits && kind == libc::S_IFDIR {
            mode |= libc::S_ISGID;
        }
        if kind == libc::S_IFLNK {
            mode = 0o777;
        }
        self.set_owner_and_mode(directory.region, fd, &status, ids.uid, gid, mode)
    }

    /// Gives a copy the owner, mode and times of its original.
    pub(super) fn set_copied_attributes(
        &self,
        fd: BorrowedFd<'_>,
        key: Key,
        (source, original): (BorrowedFd<'_>, &Status),
    ) -> Result<()> {
        let status = hostfile::status(fd).map_err(errno)?;
        debug_assert!(Key::from(&status) == key);
        let mode = original.mode & 0o7777;
        let (uid, gid) = (self.ids.uid_shown(original.uid), self.ids.gid_shown(original.gid));
        let Override { uid, gid, mode } =
            self.stored_owner(source, original).unwrap_or(Override { uid, gid, mode });
        // All regions with a lower and an upper layer have a private upper one.
        self.set_owner_and_mode(0, fd, &status, uid, gid, mode)?;
        let to = |(seconds, nanoseconds): (i64, u32)| SetTime::To(seconds, nanoseconds);
        hostfile::set_times(fd, to(original.accessed), to(original.modified)).map_err(errno)
    }

    fn set_owner_and_mode(
        &self,
        region: usize,
        fd: BorrowedFd<'_>,
        status: &Status,
        uid: u32,
        gid: u32,
        mode: u32,
    ) -> Result<()> {
        let is_link = status.mode & libc::S_IFMT == libc::S_IFLNK;
        if self.overrides_in(region) {
            let shown = (self.ids.uid_shown(status.uid), self.ids.gid_shown(status.gid));
            self.set_override(region, fd, status, Override { uid, gid, mode }, shown)?;
            return Ok(());
        }
        if self.store_owner(region, fd, status, Override { uid, gid, mode })? {
            return Ok(());
        }
        // On the host's folders a rootless daemon owns what its DC makes, whoever asked there.
        if self.ids == IdMap::Identity && (status.uid, status.gid) != (uid, gid) {
            hostfile::set_owner(fd, Some(uid), Some(gid)).map_err(errno)?;
        }
        if !is_link && status.mode & 0o7777 != mode {
            hostfile::set_mode(fd, mode).map_err(errno)?;
        }
        Ok(())
    }

    /// Remembers what cannot be made true, and makes true what can and must: the daemon can always use
    /// its own files.
    pub(super) fn set_override(
        &self,
        region: usize,
        fd: BorrowedFd<'_>,
        status: &Status,
        kept: Override,
        shown: (u32, u32),
    ) -> Result<()> {
        let kind = status.mode & libc::S_IFMT;
        let own = if kind == libc::S_IFDIR { 0o700 } else { 0o600 };
        // Set-id bits on the host would act for the daemon's user.
        let real = kept.mode & 0o777 | own;
        // Also where the mode is the same: the change is to be seen in the file's ctime.
        let make_true = || match kind {
            libc::S_IFLNK => hostfile::set_owner(fd, None, None).map_err(errno),
            _ => hostfile::set_mode(fd, real).map_err(errno),
        };
        let real = if kind == libc::S_IFLNK { 0o777 } else { real };
        let needed = shown != (kept.uid, kept.gid) || real != kept.mode;
        // Links and special files cannot carry a mark: theirs lasts as long as the server.
        let marked = self.keeps_marks(region) && matches!(kind, libc::S_IFREG | libc::S_IFDIR);
        // Or a crash between the two would show the real mode. Only what the daemon may write to takes a mark.
        let mark_first = marked && needed && status.mode & own == own;
        if !mark_first {
            make_true()?;
        }
        let mut overrides = write(&self.overrides);
        let key = Key::from(status);
        if needed && overrides.len() >= MAX_OVERRIDES && !overrides.contains_key(&key) {
            return Err(libc::ENOSPC);
        }
        if marked {
            let owner = needed.then_some((kept.uid, kept.gid, kept.mode));
            let mark = Mark::read(fd)?;
            if mark.owner != owner {
                Mark { owner, ..mark }.write(fd)?;
            }
        }
        if needed {
            overrides.insert(key, kept);
            self.note_override(&key, Some(&kept));
        } else if overrides.remove(&key).is_some() {
            self.note_override(&key, None);
        }
        drop(overrides);
        if mark_first { make_true() } else { Ok(()) }
    }

    pub(super) fn change_attributes(
        &self,
        inode: InodeId,
        file: Option<FileToken>,
        changes: &AttributeChanges,
    ) -> Result<Found> {
        let limit = changes.size;
        let known = self.record(inode)?;
        if changes.size.is_some() {
            match known.kind {
                libc::S_IFREG => {}
                libc::S_IFDIR => return Err(libc::EISDIR),
                _ => return Err(libc::EINVAL),
            }
        }
        if changes.mode.is_some() && known.kind == libc::S_IFLNK {
            return Err(libc::EOPNOTSUPP);
        }
        let record = self.copy_up(inode, limit)?;
        let fd = self.quickest(&record)?;
        let fd = fd.as_fd();
        if let Some(size) = changes.size {
            let _change = self.change_content(inode)?;
            let open = file.and_then(|file| self.writable_descriptor(file));
            match open {
                Some(open) => hostfile::set_length(open.as_fd(), size).map_err(errno)?,
                None => {
                    let open = self.as_root(&[&record], || {
                        hostfile::reopen(fd, libc::O_WRONLY).map_err(errno)
                    })?;
                    hostfile::set_length(open.as_fd(), size).map_err(errno)?;
                }
            }
        }
        if changes.uid.is_some()
            || changes.gid.is_some()
            || changes.mode.is_some()
            || changes.kill_privileges
        {
            self.change_owner_and_mode(&record, fd, changes)?;
        }
        let to = |change: Option<TimeChange>| match change {
            None => SetTime::Keep,
            Some(TimeChange::Now) => SetTime::Now,
            Some(TimeChange::To(time)) => SetTime::To(time.seconds, time.nanoseconds),
        };
        if changes.accessed.is_some() || changes.modified.is_some() {
            hostfile::set_times(fd, to(changes.accessed), to(changes.modified)).map_err(errno)?;
            self.expect_checksums();
        }
        self.found(&self.record(inode)?)
    }

    pub(super) fn change_owner_and_mode(
        &self,
        record: &Record,
        fd: BorrowedFd<'_>,
        changes: &AttributeChanges,
    ) -> Result<()> {
        let _modes = self.hold_modes(record.region);
        let status = hostfile::status(fd).map_err(errno)?;
        let now = self.found_without_acls(record, fd, &status).attributes;
        let uid = changes.uid.unwrap_or(now.uid);
        let gid = changes.gid.unwrap_or(now.gid);
        let mut mode = now.mode;
        // chown(2) clears them for everybody; the client's kernel has decided for everything else.
        if changes.kill_privileges || changes.uid.is_some() || changes.gid.is_some() {
            mode = without_privileges(mode);
        }
        let mode = changes.mode.unwrap_or(mode) & 0o7777;
        if self.overrides_in(record.region) {
            let shown = (self.ids.uid_shown(status.uid), self.ids.gid_shown(status.gid));
            let kept = Override { uid, gid, mode };
            return self.set_override(record.region, fd, &status, kept, shown);
        }
        if self.store_owner(record.region, fd, &status, Override { uid, gid, mode })? {
            return Ok(());
        }
        let owns = changes.uid.is_some() || changes.gid.is_some();
        if owns {
            let on_host = |id: Option<u32>, map: &dyn Fn(u32) -> Option<u32>| match id {
                None => Ok(None),
                Some(id) => map(id).map(Some).ok_or(libc::EPERM),
            };
            let uid = on_host(changes.uid, &|id| self.ids.uid_on_host(id))?;
            let gid = on_host(changes.gid, &|id| self.ids.gid_on_host(id))?;
            // With one id it is what was shown: `cp -p` must not take a file from its true group.
            let [uid, gid] = [uid, gid].map(|id| id.filter(|_| self.ids == IdMap::Identity));
            hostfile::set_owner(fd, uid, gid).map_err(errno)?;
        }
        let is_link = record.kind == libc::S_IFLNK;
        // The host may have taken bits away.
        let real =
            if owns { hostfile::status(fd).map_err(errno)?.mode } else { status.mode } & 0o7777;
        if !is_link && (changes.mode.is_some() || real != mode) {
            hostfile::set_mode(fd, mode).map_err(errno)?;
        }
        Ok(())
    }

    /// Clears set-uid and set-gid of a file that is written to.
    pub(super) fn kill_privileges(&self, inode: InodeId) -> Result<()> {
        let record = self.record(inode)?;
        let fd = self.descriptor(&record)?;
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        let now = self.found_without_acls(&record, fd.as_fd(), &status).attributes;
        if without_privileges(now.mode) == now.mode {
            return Ok(());
        }
        let changes = AttributeChanges { kill_privileges: true, ..AttributeChanges::default() };
        self.change_owner_and_mode(&record, fd.as_fd(), &changes)
            .map(|()| self.reporter(inode).edited(inode, super::Edit::Attributes))
    }

    /// Whether there is room for much more than any client holds back, where a directory is. Looked at
    /// now and then.
    pub(super) fn has_room(&self, directory: InodeId) -> bool {
        let Ok(region) = self.table().get(directory).map(|record| record.region) else {
            return false;
        };
        let mut known = self.room.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((looked, roomy)) = known.get(&region)
            && looked.elapsed() < LOOK_FOR_ROOM
        {
            return *roomy;
        }
        let roomy = self.capacity_at(directory).is_ok_and(|capacity| {
            let bytes = capacity.available.saturating_mul(u64::from(capacity.block_size));
            // Some file systems count no files.
            let files = capacity.files == 0 || capacity.files_free > MIN_FILES;
            bytes > MIN_ROOM && files
        });
        known.insert(region, (Instant::now(), roomy));
        roomy
    }

    pub(super) fn capacity_at(&self, inode: InodeId) -> Result<Capacity> {
        let record = self.record(inode)?;
        // Of where a change would go.
        let root = self.record(self.regions[record.region].root)?;
        let fd = self.descriptor(&root)?;
        let found = hostfile::file_system(fd.as_fd()).map_err(errno)?;
        Ok(Capacity {
            block_size: u32::try_from(found.block_size).unwrap_or(4096),
            blocks: found.blocks,
            free: found.free,
            available: found.available,
            files: found.files,
            files_free: found.files_free,
        })
    }

    pub(super) fn xattr(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        if is_acl(name) {
            return self.acl(inode, name);
        }
        super::xattr::check_name(name)?;
        let record = self.record(inode)?;
        if !matches!(record.kind, libc::S_IFREG | libc::S_IFDIR) {
            return Err(libc::ENODATA);
        }
        let fd = self.descriptor(&record)?;
        match hostfile::get_xattr(fd.as_fd(), &c_name(name)?, MAX_XATTR) {
            // As for a file without any.
            Err(error) if error.errno == libc::EOPNOTSUPP => Err(libc::ENODATA),
            other => other.map_err(errno),
        }
    }

    pub(super) fn xattr_names(&self, inode: InodeId) -> Result<Vec<u8>> {
        let record = self.record(inode)?;
        if record.kind == libc::S_IFLNK {
            return Ok(Vec::new());
        }
        let plain = matches!(record.kind, libc::S_IFREG | libc::S_IFDIR);
        let is_shown = |name: &[u8]| is_acl(name) || plain && super::xattr::is_shown(name);
        let fd = self.descriptor(&record)?;
        let names = match hostfile::list_xattrs(fd.as_fd(), MAX_XATTR) {
            Err(error) if error.errno == libc::EOPNOTSUPP => return Ok(Vec::new()),
            other => other.map_err(errno)?,
        };
        let mut shown: Vec<&[u8]> = names
            .split_inclusive(|byte| *byte == 0)
            .filter(|name| name.split_last().is_some_and(|(_, name)| is_shown(name)))
            .collect();
        shown.sort_unstable();
        Ok(shown.concat())
    }

    pub(super) fn change_xattr(
        &self,
        inode: InodeId,
        name: &[u8],
        value: Option<(&[u8], u32)>,
    ) -> Result<()> {
        if is_acl(name) {
            return self.change_acl(inode, name, value);
        }
        super::xattr::check_name(name)?;
        let record = self.record(inode)?;
        let region = &self.regions[record.region];
        if !region.writable {
            return Err(libc::EROFS);
        }
        if !matches!(record.kind, libc::S_IFREG | libc::S_IFDIR) {
            return Err(libc::EPERM);
        }
        // A capability on a host's file would hold for the host as well.
        if name == super::xattr::CAPABILITY
            && value.is_some()
            && (self.ids != IdMap::Identity || region.upper == Upper::Host)
        {
            return Err(libc::EPERM);
        }
        let record = self.copy_up(inode, None)?;
        let fd = self.descriptor_of(record.number, Side::Upper)?;
        let name = c_name(name)?;
        let again = self.begun() == Some(Begun::Xattr);
        self.begin(Begun::Xattr);
        let changed = self.as_root(&[&record], || match value {
            Some((value, flags)) => {
                hostfile::set_xattr(fd.as_fd(), &name, value, flags).map_err(errno)
            }
            None => hostfile::remove_xattr(fd.as_fd(), &name).map_err(errno),
        });
        match changed {
            // Done by a server that died before it could answer.
            Err(libc::EEXIST | libc::ENODATA) if again => Ok(()),
            other => other,
        }
    }
}
