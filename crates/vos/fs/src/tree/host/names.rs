//! Making, linking, removing and renaming: everything that changes which names there are.
//!
//! Each takes the lock of the directories whose names it changes, so that a lookup sees the state before
//! or after. What loses its name keeps a descriptor as long as somebody refers to it.

use super::copyup::Temporary;
use super::mirror::Mutation;
use super::nodes::{Dead, Key, New, Record, Side};
use super::resolve::{c_name, errno};
use super::succession::Begun;
use super::union::Held;
use super::{HostTree, read, write};
use crate::messages::InodeId;
use crate::tree::{Caller, Found, Make, Renamed, Result, check_name};
use dvs_sys::hostfile::{self, SetTime};
use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// How often a rename starts anew because the names moved under it.
const MAX_TRIES: usize = 64;

/// What the making of an object answers.
trait Made {
    /// Names the object (`O_PATH`).
    fn object(&self, directory: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd>;

    /// The object, if it is open.
    fn open(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

impl Made for () {
    fn object(&self, directory: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd> {
        hostfile::path_at(directory, name).map_err(errno)
    }
}

impl Made for OwnedFd {
    /// Not by its name: in a shared folder the host may have removed or replaced that already.
    fn object(&self, _: BorrowedFd<'_>, _: &CStr) -> Result<OwnedFd> {
        hostfile::path_of(self.as_fd()).map_err(errno)
    }

    fn open(&self) -> Option<BorrowedFd<'_>> {
        Some(self.as_fd())
    }
}

impl HostTree {
    /// Whether a name is a shared folder's, which can be neither moved nor removed.
    pub(super) fn is_covered(&self, directory: InodeId, name: &[u8]) -> bool {
        read(&self.mounts).contains_key(&(directory.number, name.to_vec()))
    }

    /// What a name means at this moment.
    pub(super) fn peek(&self, directory: &Record, name: &[u8]) -> Result<Option<Held<'_>>> {
        let _names = self.directory_locks.lock(directory.number);
        self.find(directory, name)
    }

    pub(super) fn make_object(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        what: Make<'_>,
    ) -> Result<Found> {
        let mode = match what {
            Make::Node(mode, _) | Make::Directory(mode) => mode,
            Make::Link(_) => 0o777,
        };
        if let Some(found) = self.made_before(caller, parent, name, mode)? {
            return Ok(found);
        }
        match what {
            Make::Node(mode, _) if matches!(mode & libc::S_IFMT, 0 | libc::S_IFREG) => {
                self.make_file(caller, parent, name, mode, 0).map(|(found, _)| found)
            }
            Make::Node(mode, _) => {
                // Checked before anything is copied up. No device of a guest acts on the host.
                match mode & libc::S_IFMT {
                    libc::S_IFIFO | libc::S_IFSOCK => {}
                    libc::S_IFCHR | libc::S_IFBLK => {
                        self.absent(parent, name)?;
                        return Err(libc::EPERM);
                    }
                    _ => return Err(libc::EINVAL),
                }
                let kind = mode & libc::S_IFMT;
                self.make_with(caller, parent, name, mode, |directory, name| {
                    hostfile::make_node_at(directory, name, kind | 0o600).map_err(errno)
                })
                .map(|(found, ())| found)
            }
            Make::Directory(mode) => self
                .make_with(caller, parent, name, mode, |directory, name| {
                    hostfile::make_directory_at(directory, name, 0o700).map_err(errno)
                })
                .map(|(found, ())| found),
            Make::Link(target) => {
                if target.is_empty() {
                    return Err(libc::ENOENT);
                }
                if target.len() >= libc::PATH_MAX as usize {
                    return Err(libc::ENAMETOOLONG);
                }
                let target = c_name(target).map_err(|_| libc::ENOENT)?;
                self.make_with(caller, parent, name, 0o777, |directory, name| {
                    hostfile::make_link_at(&target, directory, name).map_err(errno)
                })
                .map(|(found, ())| found)
            }
        }
    }

    /// Makes a regular file and answers it open for reading and writing, with further `flags`.
    pub(super) fn make_file(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        flags: i32,
    ) -> Result<(Found, OwnedFd)> {
        let flags = flags | libc::O_RDWR;
        if let Some(found) = self.made_before(caller, parent, name, mode)? {
            let path = self.descriptor_of(found.attributes.inode.number, Side::Upper)?;
            let open = || hostfile::reopen(path.as_fd(), flags).map_err(errno);
            return Ok((found, self.as_root(&[&self.record(found.attributes.inode)?], open)?));
        }
        self.make_with(caller, parent, name, mode, |directory, name| {
            hostfile::create_at(directory, name, flags, 0o600).map_err(errno)
        })
    }

    /// Checks that a name can be made in a directory.
    fn absent(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        let directory = self.directory(parent)?;
        check_name(name)?;
        if self.peek(&directory, name)?.is_some() { Err(libc::EEXIST) } else { Ok(()) }
    }

    /// Makes an object by `make`, which is given the upper directory.
    fn make_with<T: Made>(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        make: impl Fn(BorrowedFd<'_>, &CStr) -> Result<T>,
    ) -> Result<(Found, T)> {
        let known = self.directory(parent)?;
        check_name(name)?;
        if caller.number.is_some_and(|number| self.table().get_mut(number).is_ok()) {
            return Err(libc::EEXIST);
        }
        self.forget_failed_lookup(&known, name);
        if known.upper.is_none() || !self.is_writable(&known) {
            // What exists is told before what is forbidden, and nothing is copied up for it.
            self.absent(parent, name)?;
        }
        let directory = self.copy_up(parent, None)?;
        self.expect_changes(&directory);
        let _names = self.directory_locks.lock(directory.number);
        // Where the upper directory is all there is, making says by itself that a name exists. But then
        // nobody could tell afterwards whether what is there was made just now.
        let alone = directory.lower.is_none()
            && !self.keeps_marks(directory.region)
            && self.heritage.is_none();
        if !alone && self.find(&directory, name)?.is_some() {
            return Err(libc::EEXIST);
        }
        let fd = self.descriptor_of(directory.number, Side::Upper)?;
        let parent_attributes = self.found(&directory)?.attributes;
        let name_c = c_name(name)?;
        self.begin(Begun::Make);
        if self.keeps_marks(directory.region) {
            let (mut new, made, object) = self.make_aside(&make)?;
            let fd_of_new = made.open().unwrap_or(object.as_fd());
            self.set_new_attributes(&directory, fd_of_new, caller, mode, &parent_attributes)?;
            self.place_new(&mut new, fd.as_fd(), &name_c)?;
            return self.learn_made(caller, (&directory, name), object, made);
        }
        let made = self.as_root(&[&directory], || make(fd.as_fd(), &name_c))?;
        let is_directory = |mode: u32| mode & libc::S_IFMT == libc::S_IFDIR;
        let finish = || -> Result<OwnedFd> {
            let object = match made.object(fd.as_fd(), &name_c) {
                // The host has removed it at once. It was made all the same, so the answer is one like it without a name.
                Err(libc::ENOENT) => self.make_aside(&make)?.2,
                object => object?,
            };
            let fd_of_new = made.open().unwrap_or(object.as_fd());
            self.set_new_attributes(&directory, fd_of_new, caller, mode, &parent_attributes)?;
            Ok(object)
        };
        let object = finish().inspect_err(|_| {
            let made = hostfile::status_at(fd.as_fd(), &name_c);
            let made_directory = made.is_ok_and(|status| is_directory(status.mode));
            let _ = hostfile::unlink_at(fd.as_fd(), &name_c, made_directory);
        })?;
        self.learn_made(caller, (&directory, name), object, made)
    }

    /// Makes an object in the work folder: its name there, what `make` answers, and the object as `O_PATH`.
    fn make_aside<T: Made>(
        &self,
        make: impl Fn(BorrowedFd<'_>, &CStr) -> Result<T>,
    ) -> Result<(Temporary<'_>, T, OwnedFd)> {
        let (work, name) = (self.work.as_fd(), self.temporary_name());
        let made = make(work, &name)?;
        let mut new = Temporary { work, name, directory: false, moved: false };
        let object = made.object(work, &new.name)?;
        let status = hostfile::status(object.as_fd()).map_err(errno)?;
        new.directory = status.mode & libc::S_IFMT == libc::S_IFDIR;
        Ok((new, made, object))
    }

    /// Enters an object that was made in a directory; answers it with a reference.
    fn learn_made<T: Made>(
        &self,
        caller: &Caller,
        (directory, name): (&Record, &[u8]),
        object: OwnedFd,
        made: T,
    ) -> Result<(Found, T)> {
        self.reporter(directory.id()).created(directory.id(), name);
        let object = Arc::new(object);
        let status = hostfile::status(object.as_fd()).map_err(errno)?;
        let new = New {
            region: directory.region,
            kind: status.mode & libc::S_IFMT,
            place: Some((directory.number, name.to_vec())),
            upper: Some((Key::from(&status), Arc::clone(&object))),
            lower: None,
        };
        let mut table = self.table();
        if let Some(number) = caller.number {
            table.know_number(directory.region, Key::from(&status), number);
        }
        let record = table.learn(new)?;
        record.references += 1;
        let record = record.clone();
        drop(table);
        let found = self.found_with(&record, made.open().unwrap_or(object.as_fd()), &status);
        Ok((found, made))
    }

    pub(super) fn link_object(
        &self,
        inode: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Found> {
        let directory = self.directory(parent)?;
        check_name(name)?;
        let record = self.record(inode)?;
        if record.is_directory() {
            return Err(libc::EPERM);
        }
        if self.begun() == Some(Begun::Make)
            && let Some(made) = self.peek(&directory, name)?.filter(|it| it.number == inode.number)
        {
            let found = self.found(&made)?;
            made.keep();
            return Ok(found);
        }
        self.absent(parent, name)?;
        if record.region != directory.region {
            return Err(libc::EXDEV);
        }
        let record = self.copy_up(inode, None)?;
        let directory = self.copy_up(parent, None)?;
        let _names = self.directory_locks.lock(directory.number);
        if self.find(&directory, name)?.is_some() {
            return Err(libc::EEXIST);
        }
        let fd = self.descriptor_of(record.number, Side::Upper)?;
        let directory_fd = self.descriptor_of(directory.number, Side::Upper)?;
        let name_c = c_name(name)?;
        self.begin(Begun::Make);
        if self.keeps_marks(directory.region) {
            let (work, own) = (self.work.as_fd(), self.temporary_name());
            hostfile::link_descriptor(fd.as_fd(), work, &own).map_err(errno)?;
            let mut new = Temporary { work, name: own, directory: false, moved: false };
            self.place_new(&mut new, directory_fd.as_fd(), &name_c)?;
        } else {
            self.as_root(&[&directory], || {
                hostfile::link_descriptor(fd.as_fd(), directory_fd.as_fd(), &name_c).map_err(errno)
            })?;
        }
        self.reporter(parent).linked(inode, parent, name);
        let mut table = self.table();
        table.add_name(record.number, (directory.number, name.to_vec()), Side::Upper);
        let known = table.get_mut(record.number)?;
        known.references += 1;
        let was_nameless = std::mem::take(&mut known.gone);
        let record = known.clone();
        drop(table);
        if was_nameless {
            self.release_nameless(record.number);
        }
        self.found(&record)
    }

    pub(super) fn remove(
        &self,
        parent: InodeId,
        name: &[u8],
        directory_wanted: bool,
    ) -> Result<Option<InodeId>> {
        if let Some(removed) = self.removed_before(parent, name)? {
            return Ok(Some(removed));
        }
        for _ in 0..MAX_TRIES {
            if let Some(removed) = self.try_remove(parent, name, directory_wanted)? {
                return Ok(Some(removed));
            }
        }
        Err(libc::EBUSY)
    }

    /// One try; nothing when the name has come to mean another directory, or a copy that lacks names, meanwhile.
    fn try_remove(
        &self,
        parent: InodeId,
        name: &[u8],
        directory_wanted: bool,
    ) -> Result<Option<InodeId>> {
        let directory = self.directory(parent)?;
        check_name(name)?;
        let check = |victim: &Record| match (victim.is_directory(), directory_wanted) {
            (true, false) => Err(libc::EISDIR),
            (false, true) => Err(libc::ENOTDIR),
            _ if self.is_covered(parent, name) || self.is_unmovable(victim) => Err(libc::EBUSY),
            (true, true) if self.lower_shows_names(victim)? => Err(libc::ENOTEMPTY),
            _ => Ok(()),
        };
        let peeked = self.peek(&directory, name)?.ok_or(libc::ENOENT)?;
        check(&peeked)?;
        self.link_other_names(&peeked)?;
        let victim_number = peeked.number;
        let directory = self.copy_up(parent, None)?;
        self.expect_changes(&directory);
        // The victim's too, so that nothing is made in a directory while it goes.
        let _names =
            self.directory_locks.lock_all([directory.number, victim_number, victim_number]);
        let victim = self.find(&directory, name)?.ok_or(libc::ENOENT)?;
        if directory_wanted && victim.number != victim_number || victim.lacks_names() {
            return Ok(None);
        }
        check(&victim)?;
        let directory_fd = self.descriptor_of(directory.number, Side::Upper)?;
        let uncovers = self.lower_has(&directory, name)?;
        let links = self.pin(&victim)?;
        self.will_remove(directory.number, name);
        let kept = self.keeps_marks(directory.region);
        self.begin(Begun::Remove(victim.number));
        if uncovers && victim.upper.is_some() {
            // First: between the two nobody may see what the upper file has covered.
            self.mask(&directory, name);
        }
        self.before_loss(&victim)?;
        let reporter = self.reporter(parent);
        reporter.name(parent, name, |path| Mutation::Unlinking(path));
        let done = c_name(name).and_then(|name| match (victim.upper.is_some(), kept) {
            (true, true) => {
                self.remove_upper(directory_fd.as_fd(), &name, directory_wanted, uncovers)
            }
            (true, false) => self.as_root(&[&directory], || {
                hostfile::unlink_at(directory_fd.as_fd(), &name, directory_wanted).map_err(errno)
            }),
            (false, true) => hostfile::make_whiteout_at(directory_fd.as_fd(), &name).map_err(errno),
            (false, false) => {
                let now = SetTime::Now;
                hostfile::set_times(directory_fd.as_fd(), SetTime::Keep, now).map_err(errno)
            }
        });
        if done.is_ok() {
            if uncovers {
                self.mask(&directory, name);
            }
            reporter.name(parent, name, |path| Mutation::Removed(path));
            self.lose_name(&victim, links);
        }
        if done.is_err() {
            self.did_not_remove(directory.number, name);
        }
        self.unpin(&victim);
        done.map(|()| Some(victim.id()))
    }

    /// Keeps the descriptor of an object while its name changes; answers its links.
    fn pin(&self, record: &Record) -> Result<u32> {
        let fd = self.descriptor(record)?;
        let links = hostfile::status(fd.as_fd()).map_err(errno)?.links;
        let mut table = self.table();
        table.cache(record.number, record.side(), fd);
        table.get_mut(record.number)?.pinned += 1;
        Ok(links)
    }

    fn unpin(&self, record: &Record) {
        let mut table = self.table();
        if let Ok(known) = table.get_mut(record.number) {
            known.pinned = known.pinned.saturating_sub(1);
        }
    }

    /// An object is about to lose the name at which it is known. If it is open, its file is kept for a
    /// successor of this server, which would not find it even if it had other names.
    fn before_loss(&self, record: &Record) -> Result<()> {
        if self.heritage.is_some()
            && record.upper.is_some()
            // Kernels open FIFOs by themselves.
            && (record.kind == libc::S_IFIFO || record.kind == libc::S_IFREG && self.table().is_open(record.number))
        {
            let fd = self.descriptor_of(record.number, Side::Upper)?;
            self.keep_nameless(record.number, fd.as_fd());
        }
        Ok(())
    }

    /// The name at which an object was found is gone.
    fn lose_name(&self, record: &Record, links: u32) {
        let last = record.is_directory() || links <= 1;
        if record.is_directory()
            && let Some(key) = &record.upper
        {
            write(&self.partners).remove(key);
            self.note_partner(key, None);
        }
        self.table().lose_place(record.number, last);
    }

    /// Forgets what was kept beside files that exist no longer, and closes them.
    pub(super) fn bury(&self, dead: Vec<Dead>) {
        if !dead.is_empty() {
            let mut overrides = write(&self.overrides);
            for (key, _) in &dead {
                if overrides.remove(key).is_some() {
                    self.note_override(key, None);
                }
            }
        }
    }

    pub(super) fn move_name(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: u32,
    ) -> Result<Renamed> {
        let exchange = flags & libc::RENAME_EXCHANGE != 0;
        let no_replace = flags & libc::RENAME_NOREPLACE != 0;
        if flags & !(libc::RENAME_EXCHANGE | libc::RENAME_NOREPLACE) != 0 || exchange && no_replace
        {
            return Err(libc::EINVAL);
        }
        if let Some(renamed) = self.moved_before((parent, name), (new_parent, new_name))? {
            return Ok(renamed);
        }
        for _ in 0..MAX_TRIES {
            if let Some(renamed) =
                self.try_move(parent, name, new_parent, new_name, exchange, no_replace)?
            {
                return Ok(renamed);
            }
        }
        Err(libc::EBUSY)
    }

    /// One try; nothing when the names were changed while what they mean was copied up.
    fn try_move(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        exchange: bool,
        no_replace: bool,
    ) -> Result<Option<Renamed>> {
        let from = self.directory(parent)?;
        let to = self.directory(new_parent)?;
        check_name(name)?;
        check_name(new_name)?;
        let source = self.peek(&from, name)?.ok_or(libc::ENOENT)?;
        let target = self.peek(&to, new_name)?;
        if no_replace && target.is_some() {
            return Err(libc::EEXIST);
        }
        if exchange && target.is_none() {
            return Err(libc::ENOENT);
        }
        if self.is_covered(parent, name) || self.is_covered(new_parent, new_name) {
            return Err(libc::EBUSY);
        }
        if from.region != to.region {
            return Err(libc::EXDEV);
        }
        if let Some(error) = self.move_error(&source, target.as_deref(), &from, &to, exchange)? {
            return Err(error);
        }
        if target.as_ref().is_some_and(|target| target.number == source.number) {
            // Two names of one object: rename(2) does nothing.
            return Ok(Some(Renamed { moved: Some(source.id()), other: None }));
        }
        if target.iter().chain([&source]).any(|it| self.is_unmovable(it)) {
            return Err(libc::EBUSY);
        }
        for file in target.iter().chain([&source]) {
            self.link_other_names(file)?;
        }
        // The names may have gone meanwhile, and their objects with them: then look again.
        let up = |inode: InodeId| match self.copy_up(inode, None) {
            Err(libc::ESTALE) => Ok(None),
            other => other.map(Some),
        };
        if source.upper.is_none() && up(source.id())?.is_none() {
            return Ok(None);
        }
        if let Some(target) = target.as_ref().filter(|target| exchange && target.upper.is_none())
            && up(target.id())?.is_none()
        {
            return Ok(None);
        }
        let (from, to) = (self.copy_up(parent, None)?, self.copy_up(new_parent, None)?);
        // A replaced directory's too, so that nothing is made in it while it goes.
        let replaced = target.as_ref().map_or(to.number, |target| target.number);
        let _names = self.directory_locks.lock_all([from.number, to.number, replaced]);
        let now_source = self.find(&from, name)?;
        let now_target = self.find(&to, new_name)?;
        let Some(now_source) =
            now_source.filter(|now| now.number == source.number && now.upper.is_some())
        else {
            return Ok(None);
        };
        let number = |record: &Option<Held<'_>>| record.as_ref().map(|record| record.number);
        let target_is_up = now_target.as_ref().is_none_or(|t| !exchange || t.upper.is_some());
        let lacks_names = now_target.iter().chain([&now_source]).any(|it| it.lacks_names());
        if number(&now_target) != number(&target) || !target_is_up || lacks_names {
            return Ok(None);
        }
        self.move_locked(&from, name, &now_source, &to, new_name, now_target.as_deref(), exchange)
            .map(Some)
    }

    /// What `rename(2)` says of source and target that the upper layer alone could not tell.
    fn move_error(
        &self,
        source: &Record,
        target: Option<&Record>,
        from: &Record,
        to: &Record,
        exchange: bool,
    ) -> Result<Option<i32>> {
        // Into itself, or over a directory that it is in.
        if source.is_directory() && self.is_below(to.number, source.number) {
            return Ok(Some(libc::EINVAL));
        }
        let Some(target) = target.filter(|target| target.number != source.number) else {
            return Ok(None);
        };
        if self.is_below(from.number, target.number) {
            return Ok(Some(if exchange { libc::EINVAL } else { libc::ENOTEMPTY }));
        }
        if exchange {
            return Ok(None);
        }
        Ok(match (source.is_directory(), target.is_directory()) {
            (true, false) => Some(libc::ENOTDIR),
            (false, true) => Some(libc::EISDIR),
            (true, true) if self.lower_shows_names(target)? => Some(libc::ENOTEMPTY),
            _ => None,
        })
    }

    pub(super) fn is_below(&self, number: u64, above: u64) -> bool {
        let mut table = self.table();
        let mut next = Some(number);
        while let Some(number) = next {
            if number == above {
                return true;
            }
            next = table
                .get_mut(number)
                .ok()
                .and_then(|record| record.place.as_ref().map(|(parent, _)| *parent));
        }
        false
    }

    #[expect(clippy::too_many_arguments, reason = "the two ends of a rename, looked up")]
    fn move_locked(
        &self,
        from: &Record,
        name: &[u8],
        source: &Record,
        to: &Record,
        new_name: &[u8],
        target: Option<&Record>,
        exchange: bool,
    ) -> Result<Renamed> {
        if let Some(target) = target
            && let Some(error) = self.move_error(source, Some(target), from, to, exchange)?
        {
            return Err(error);
        }
        let from_fd = self.descriptor_of(from.number, Side::Upper)?;
        let to_fd = self.descriptor_of(to.number, Side::Upper)?;
        let uncovers = !exchange && self.lower_has(from, name)?;
        self.pin(source)?;
        let links = match target.map(|target| self.pin(target)).transpose() {
            Ok(links) => links.unwrap_or(0),
            Err(errno) => {
                self.unpin(source);
                return Err(errno);
            }
        };
        if !exchange {
            self.will_remove(from.number, name);
        }
        let flags = if exchange { libc::RENAME_EXCHANGE } else { 0 };
        self.begin(Begun::Move(source.number));
        if uncovers {
            // First, as for a removal.
            self.mask(from, name);
        }
        if let Some(target) = target.filter(|_| !exchange) {
            self.before_loss(target)?;
        }
        let reporter = self.reporter(to.id());
        reporter.name(to.id(), new_name, |path| Mutation::Unlinking(path));
        let done = c_name(name).and_then(|name| {
            let new_name = c_name(new_name)?;
            if self.keeps_marks(from.region) && !exchange {
                let old = (from_fd.as_fd(), name.as_c_str());
                let new = (to_fd.as_fd(), new_name.as_c_str());
                return self.move_upper(old, new, source, target, uncovers);
            }
            self.as_root(&[from, to, source], || {
                hostfile::rename_at(from_fd.as_fd(), &name, to_fd.as_fd(), &new_name, flags)
                    .map_err(errno)
            })
        });
        if done.is_ok() {
            reporter.renamed((from.id(), name), (to.id(), new_name), flags);
            if let Some(target) = target {
                if exchange {
                    let place = Some((from.number, name.to_vec()));
                    self.table().set_place(target.number, place);
                } else {
                    self.lose_name(target, links);
                }
            }
            self.table().set_place(source.number, Some((to.number, new_name.to_vec())));
        }
        if done.is_err() && !exchange {
            self.did_not_remove(from.number, name);
        }
        self.unpin(source);
        if let Some(target) = target {
            self.unpin(target);
        }
        done.map(|()| Renamed { moved: Some(source.id()), other: target.map(Record::id) })
    }
}
