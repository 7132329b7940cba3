//! Which names a directory shows, and what they mean.

use super::layers::Visible;
use super::listing::{Listed, MAX_LISTING};
use super::nodes::{Key, Lower, New, Record, Side};
use super::resolve::{c_name, errno};
use super::watch::for_long;
use super::{HostTree, Upper, marks, places, read, write};
use crate::messages::InodeId;
use crate::tree::{Life, Looked, Result, check_name};
use dvs_sys::hostfile::{self, Status};
use std::collections::HashSet;
use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A known object that stays known while this is held.
pub(super) struct Held<'a> {
    tree: &'a HostTree,
    record: Record,
    kept: bool,
    /// Its upper file, as it was when its name was looked up.
    upper: Option<(Arc<OwnedFd>, Status)>,
}

impl Held<'_> {
    /// Leaves the reference to whoever will give it back by [`crate::tree::Tree::forget`].
    pub(super) fn keep(mut self) {
        self.kept = true;
    }
}

impl std::ops::Deref for Held<'_> {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.tree.give_back(self.record.number, 1);
        }
    }
}

/// What was found in the lower part of a directory; nothing where the host has removed that, and the upper one is left.
fn unless_gone<T: Default>(directory: &Record, found: Result<T>) -> Result<T> {
    match found {
        Err(libc::ENOENT | libc::ESTALE) if directory.upper.is_some() => Ok(T::default()),
        found => found,
    }
}

/// What a listed name means, unless it is gone. What cannot be looked at, as a dead mount or a damaged inode, is listed
/// all the same, by what its directory says: who looks it up gets the error, and no copy lacks it silently.
pub(super) fn status_of(
    directory: BorrowedFd<'_>,
    entry: &hostfile::RawEntry,
) -> Result<Option<Status>> {
    match hostfile::status_at(directory, &c_name(&entry.name)?).map_err(errno) {
        Err(libc::ENOENT) => Ok(None),
        Err(_) => {
            // `DTTOIF`
            let (inode, mode) = (entry.inode, u32::from(entry.kind) << 12 | 0o777);
            Ok(Some(Status { inode, mode, ..hostfile::status(directory).map_err(errno)? }))
        }
        status => status.map(Some),
    }
}

impl HostTree {
    pub(super) fn look_up(&self, parent: InodeId, name: &[u8]) -> Result<Looked> {
        let directory = self.directory(parent)?;
        check_name(name)?;
        let _guard = self.directory_locks.lock(directory.number);
        let name_life = self.name_life(&directory);
        let watched = name_life == Life::Shared
            && self.can_be_watched(directory.region)
            && self.use_folder(&directory, 1);
        let name_life = if watched { Life::Watched } else { name_life };
        let Some(held) = self.find(&directory, name)? else {
            self.record_failed_lookup(&directory, name);
            return Ok(Looked { found: None, name_life });
        };
        self.may_hear_of(&held);
        // A name of a lower layer changes only by renaming or removing what it means, which no ordinary
        // run does; it is as lasting as in a directory of which the DC has nothing of its own. So every
        // kernel may keep `/usr`, by which most paths begin; `/tmp`, whatever is made in it; and the way to
        // a shared folder, whose own name cannot change at all.
        let name_life = match name_life {
            _ if self.is_covered(parent, name) => Life::Image,
            Life::Private
                if self.is_of_image(&held.record)
                    || self.is_still_placed(&directory, name, &held.record) =>
            {
                Life::Image
            }
            life => life,
        };
        let found = match held.upper.as_ref().filter(|_| held.kind == libc::S_IFREG) {
            // The folder's watch is older than this status.
            Some((fd, status)) => for_long(
                self.found_with(&held, fd.as_fd(), status),
                watched && self.is_watched(&held),
            ),
            None => self.found_for_long(&held)?,
        };
        // The reference is the client's from here on.
        held.keep();
        Ok(Looked { found: Some(found), name_life })
    }

    /// How names of a directory can change.
    pub(super) fn name_life(&self, directory: &Record) -> Life {
        let region = &self.regions[directory.region];
        match region.lower_life {
            Life::Image if directory.upper.is_some() || self.is_private_place(directory) => {
                Life::Private
            }
            life => life,
        }
    }

    /// Whether an object is a lower layer's, of which the DC has no copy of its own.
    pub(super) fn is_of_image(&self, record: &Record) -> bool {
        self.regions[record.region].lower_life == Life::Image
            && record.upper.is_none()
            && record.lower.is_some()
            && !self.is_private_place(record)
    }

    fn hold(&self, record: &mut Record) -> Result<Held<'_>> {
        record.references += 1;
        Ok(Held { tree: self, record: record.clone(), kept: false, upper: None })
    }

    fn hold_new(&self, mut new: New) -> Result<Held<'_>> {
        self.part_from_other_side(&mut new);
        self.hold(self.table().learn(new)?)
    }

    /// Gives references to an object back.
    pub(super) fn give_back(&self, number: u64, references: u64) {
        let mut table = self.table();
        table.forget(number, references);
        let dead = table.take_dead();
        drop(table);
        self.bury(dead);
    }

    /// What a name means. The caller holds the directory's lock.
    pub(super) fn find(&self, directory: &Record, name: &[u8]) -> Result<Option<Held<'_>>> {
        if let Some(region) = read(&self.mounts).get(&(directory.number, name.to_vec())) {
            let root = self.regions[*region].root.number;
            return self.hold(self.table().get_mut(root)?).map(Some);
        }
        let name_c = c_name(name)?;
        let place = Some((directory.number, name.to_vec()));
        if directory.upper.is_some() {
            let fd = self.descriptor_of(directory.number, Side::Upper)?;
            if let Some((fd, status)) = self.upper_at(directory, fd.as_fd(), &name_c)? {
                let key = Key::from(&status);
                let kind = status.mode & libc::S_IFMT;
                let partner =
                    if kind == libc::S_IFDIR { self.partner(directory, name, key) } else { None };
                let new = New {
                    region: directory.region,
                    kind,
                    place,
                    upper: Some((key, Arc::clone(&fd))),
                    lower: partner.map(|lower| (lower, None)),
                };
                let mut held = self.hold_new(new)?;
                held.upper = Some((fd, status));
                return Ok(Some(held));
            }
        }
        let Some(visible) = self.visible_lower(directory, name)? else { return Ok(None) };
        let kind = visible.status.mode & libc::S_IFMT;
        let lower = Some((visible.lower, Some(visible.fd)));
        let new = New { region: directory.region, kind, place, upper: None, lower };
        self.hold_new(new).map(Some)
    }

    /// A name of an upper directory. The daemon's own state is never seen.
    fn upper_at(
        &self,
        directory: &Record,
        upper: BorrowedFd<'_>,
        name: &CStr,
    ) -> Result<Option<(Arc<OwnedFd>, Status)>> {
        let fd = match hostfile::path_at(upper, name) {
            Ok(fd) => fd,
            Err(error) if error.errno == libc::ENOENT => return Ok(None),
            Err(error) => return Err(error.errno),
        };
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        if self.keeps_marks(directory.region) {
            self.meet(directory.region, fd.as_fd(), &status)?;
            if marks::is_whiteout(&status) {
                self.mask(directory, name.to_bytes());
            }
            if self.is_not_shown(&status)? {
                return Ok(None);
            }
        }
        let host = self.regions[directory.region].upper == Upper::Host;
        if host && self.hidden.contains(&(status.device, status.inode)) {
            return Ok(None);
        }
        Ok(Some((Arc::new(fd), status)))
    }

    /// What a lower directory shows by a name.
    pub(super) fn visible_lower(&self, directory: &Record, name: &[u8]) -> Result<Option<Visible>> {
        let Some(lower) = directory.lower.as_ref() else { return Ok(None) };
        if read(&self.masks)
            .get(&(directory.region, lower.key))
            .is_some_and(|masked| masked.contains(name))
        {
            return Ok(None);
        }
        if let Some(place) = self.place_at(directory, name)
            && let Some(status) = self.places.status(&place)
            && let Some(fd) = self.places.descriptor(&place)?
        {
            return Ok(Some(Visible { lower: place, fd, status }));
        }
        if lower.empty {
            return Ok(None);
        }
        let parent = self.descriptor_of(directory.number, Side::Lower);
        unless_gone(
            directory,
            parent.and_then(|fd| self.below(directory.region, (lower, fd.as_fd()), name)),
        )
    }

    /// Whether a file of a kept upper layer is none to be seen.
    fn is_not_shown(&self, status: &Status) -> Result<bool> {
        if read(&self.damaged).contains(&Key::from(status)) {
            self.damage_met.fetch_add(1, Relaxed);
            return Err(libc::EIO);
        }
        Ok(matches!(status.mode & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK))
    }

    /// Whether a directory's lower layer has a name, shown or masked.
    pub(super) fn lower_has(&self, directory: &Record, name: &[u8]) -> Result<bool> {
        let masked = directory.lower.as_ref().is_some_and(|lower| {
            read(&self.masks)
                .get(&(directory.region, lower.key))
                .is_some_and(|masked| masked.contains(name))
        });
        Ok(masked || self.visible_lower(directory, name)?.is_some())
    }

    /// Hides a name of a directory's lower layer, now and for ever.
    pub(super) fn mask(&self, directory: &Record, name: &[u8]) {
        if let Some(lower) = &directory.lower
            && write(&self.masks)
                .entry((directory.region, lower.key))
                .or_default()
                .insert(name.to_vec())
        {
            self.note_mask(directory.region, &lower.key, name);
        }
    }

    /// All names that a directory shows, without `.` and `..`. Of one with an upper part the lock must not be held.
    pub(super) fn names(&self, directory: &Record) -> Result<Vec<Listed>> {
        let mut listed = Vec::new();
        let mut seen = HashSet::new();
        let region = directory.region;
        if directory.upper.is_some() {
            let fd = self.descriptor_of(directory.number, Side::Upper)?;
            let host = self.regions[region].upper == Upper::Host;
            for entry in self.raw_entries(fd.as_fd())? {
                let Some(status) = self.listed_upper(directory, fd.as_fd(), &entry)? else {
                    continue;
                };
                if host && self.hidden.contains(&(status.device, status.inode)) {
                    continue;
                }
                seen.insert(entry.name.clone());
                if self.keeps_marks(region) && marks::is_whiteout(&status) {
                    continue;
                }
                let number = self.table().number(region, Key::from(&status));
                listed.push((entry.name, number, status.mode & libc::S_IFMT));
            }
        }
        let masked_by =
            |lower: &Lower| read(&self.masks).get(&(directory.region, lower.key)).cloned();
        if let Some(lower) = directory.lower.as_ref().filter(|_| region == places::REGION) {
            let masked = masked_by(lower).unwrap_or_default();
            for (name, key, kind) in self.places.within(lower.path.as_bytes()) {
                if !masked.contains(&name) && seen.insert(name.clone()) {
                    listed.push((name, self.table().number(region, key), kind));
                }
            }
        }
        if let Some(lower) = directory.lower.as_ref().filter(|lower| !lower.empty) {
            let fd = self.descriptor_of(directory.number, Side::Lower);
            let below = fd.and_then(|fd| self.all_below(region, (lower, fd.as_fd())));
            let masked = masked_by(lower).unwrap_or_default();
            for (name, status) in unless_gone(directory, below)? {
                if !seen.contains(&name) && !masked.contains(&name) {
                    let number = self.table().number(region, Key::from(&status));
                    listed.push((name, number, status.mode & libc::S_IFMT));
                }
            }
        }
        // A covered name shows the root of what covers it.
        for ((parent, name), region) in &*read(&self.mounts) {
            if *parent == directory.number
                && let Some(entry) = listed.iter_mut().find(|(listed, ..)| listed == name)
            {
                let root = self.record(self.regions[*region].root)?;
                (entry.1, entry.2) = (root.number, root.kind);
            }
        }
        Ok(listed)
    }

    /// What a name that was listed in an upper directory means, if it is still there; its number is known afterwards.
    fn listed_upper(
        &self,
        directory: &Record,
        upper: BorrowedFd<'_>,
        entry: &hostfile::RawEntry,
    ) -> Result<Option<Status>> {
        let status = status_of(upper, entry)?;
        if !status.is_some_and(|status| self.is_unread(directory.region, &status)) {
            return Ok(status);
        }
        let _names = self.directory_locks.lock(directory.number);
        let fd = match hostfile::path_at(upper, &c_name(&entry.name)?) {
            Err(error) if error.errno == libc::ENOENT => return Ok(None),
            fd => fd.map_err(errno)?,
        };
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        self.meet(directory.region, fd.as_fd(), &status).map(|()| Some(status))
    }

    pub(super) fn raw_entries(&self, fd: BorrowedFd<'_>) -> Result<Vec<hostfile::RawEntry>> {
        let open = hostfile::reopen(fd, libc::O_RDONLY | libc::O_DIRECTORY).map_err(errno)?;
        hostfile::entries(open.as_fd(), MAX_LISTING).map_err(errno)
    }

    /// Whether the lower part of a directory shows any name that its upper part does not replace.
    pub(super) fn lower_shows_names(&self, directory: &Record) -> Result<bool> {
        let mut only_lower = directory.clone();
        only_lower.upper = None;
        if directory.lower.is_none() {
            return Ok(false);
        }
        let names = unless_gone(directory, self.names(&only_lower))?;
        if names.is_empty() || directory.upper.is_none() {
            return Ok(!names.is_empty());
        }
        let fd = self.descriptor_of(directory.number, Side::Upper)?;
        for (name, ..) in names {
            if hostfile::status_at(fd.as_fd(), &c_name(&name)?).is_err() {
                // Nor is there a whiteout.
                return Ok(true);
            }
        }
        Ok(false)
    }
}
