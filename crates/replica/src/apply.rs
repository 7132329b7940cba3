//! Applies a stream's changes to a backup's folder.
//!
//! A file with several names also has an *alias* in the staging folder, named after its id at the home. Aliases
//! reproduce hard links, and reach a file whose remaining names the home does not know.

use crate::change::{Change, FileId, Inspection, Object, Target};
use crate::folder::{self, Folder, absent, is_absent, kind};
use crate::write_errors::failed_sync;
use dvs_store::folders::remove_tree;
use dvs_sys::hostfile::{self, SetTime, Status};
use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::Result;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// In the staging folder: the object that is being made, and the one that is being removed.
const NEW: &CStr = c"new";
const OLD: &CStr = c"old";
/// Most files that wait for the end of a frame to be synced.
const MAX_UNSYNCED: usize = 64;

pub(crate) struct Applier {
    pub(crate) root: Folder,
    staging: File,
    staging_path: PathBuf,
    /// By the backup's inode number.
    aliases: HashMap<u64, CString>,
    is_resyncing: bool,
    /// Files to sync, and whether their data is enough.
    unsynced: HashMap<FileId, (File, bool)>,
    /// Files whose move out of the staging folder is durable. `fdatasync` would not ensure that.
    settled: HashSet<FileId>,
}

fn alias_of(FileId(inode, (seconds, nanoseconds)): FileId) -> CString {
    CString::new(format!("{inode}-{seconds}-{nanoseconds}")).unwrap_or_default()
}

impl Applier {
    pub(crate) fn open(root: &Path, staging_path: &Path) -> Result<Applier> {
        std::fs::create_dir_all(staging_path)?;
        let (staging, mut aliases) = (File::open(staging_path)?, HashMap::new());
        for entry in hostfile::entries(staging.as_fd(), usize::MAX)?
            .into_iter()
            .filter(|it| it.name.contains(&b'-'))
        {
            aliases.insert(entry.inode, CString::new(entry.name)?);
        }
        let (unsynced, settled) = Default::default();
        Ok(Applier {
            root: Folder::open(root)?,
            staging,
            staging_path: staging_path.into(),
            aliases,
            is_resyncing: false,
            unsynced,
            settled,
        })
    }

    pub(crate) fn apply(
        &mut self,
        change: &Change<'_>,
        answers: &mut Vec<Inspection>,
    ) -> Result<()> {
        match self.execute(change, answers) {
            // The home's worklist covers the path.
            Err(error) if self.is_resyncing && is_absent(&error) => Ok(()),
            result => result,
        }
    }

    fn execute(&mut self, change: &Change<'_>, answers: &mut Vec<Inspection>) -> Result<()> {
        match *change {
            Change::Stage => self.stage(&Object { mode: libc::S_IFREG, ..Object::default() }),
            Change::WriteStaged(offset, data) => {
                folder::open(self.staged()?.as_fd(), libc::O_WRONLY)?.write_all_at(data, offset)
            }
            Change::Create(path, ref object) => self.create(path, object),
            Change::Ensure(path, ref object) => self.ensure(path, object),
            Change::Remove(path) => self.at_name(path, Applier::remove),
            Change::Rename(from, to, flags) => {
                let (directory, name) = self.root.place(from)?;
                self.at_name(to, |this, to| this.rename((directory.as_fd(), &name), to, flags))
            }
            Change::SetAttributes(target, ref object) => {
                set_attributes(self.find(target)?.as_fd(), object)
            }
            Change::Write(target, offset, data, (seconds, nanoseconds)) => {
                let file = self.open_target(target, libc::O_WRONLY)?;
                file.write_all_at(data, offset)?;
                folder::write_behind(file.as_fd(), offset, data.len());
                Ok(hostfile::set_times(
                    file.as_fd(),
                    SetTime::Keep,
                    SetTime::To(seconds, nanoseconds),
                )?)
            }
            Change::Allocate(target, mode, offset, length) => Ok(hostfile::allocate(
                self.open_target(target, libc::O_WRONLY)?.as_fd(),
                mode,
                offset,
                length,
            )?),
            Change::Sync(..) | Change::SyncAll if self.is_resyncing => Ok(()),
            Change::Sync(target, data_only) => {
                let (file, is_settled) =
                    (self.open_target(target, libc::O_RDONLY)?, !self.settled.insert(target.id));
                self.unsynced.entry(target.id).or_insert((file, true)).1 &= data_only && is_settled;
                if self.unsynced.len() < MAX_UNSYNCED { Ok(()) } else { self.sync() }
            }
            Change::SyncAll | Change::EndResync => {
                self.is_resyncing = false;
                hostfile::sync_file_system(self.root.0.as_fd()).map_err(|it| failed_sync(it.into()))
            }
            Change::Inspect(path, offset, with_data) => {
                self.root.inspect(path, offset, with_data).map(|found| answers.push(found))
            }
            Change::BeginResync => {
                self.is_resyncing = true;
                self.drop_aliases()
            }
            Change::Reached(_) | Change::Checkpoint(..) => self.sync(),
            Change::Read(path, offset) => {
                let file = folder::open(self.root.resolve(path)?.as_fd(), libc::O_RDONLY)?;
                let data = folder::read_chunk(&file, offset)?.into();
                answers.push(Inspection { data, ..Inspection::default() });
                Ok(())
            }
            Change::Mark(..)
            | Change::Synced(_)
            | Change::SetAside(_)
            | Change::Trust(_)
            | Change::Spool(_)
            | Change::Savepoint(..)
            | Change::Commit => Ok(()),
        }
    }

    pub(crate) fn drop_aliases(&mut self) -> Result<()> {
        self.aliases.drain().try_for_each(|(_, alias)| {
            Ok(hostfile::unlink_at(self.staging.as_fd(), &alias, false)?)
        })
    }

    fn sync(&mut self) -> Result<()> {
        if self.settled.len() > MAX_UNSYNCED * MAX_UNSYNCED {
            self.settled.clear();
        }
        self.unsynced.drain().try_for_each(|(_, (file, data_only))| {
            if data_only { file.sync_data() } else { file.sync_all() }.map_err(failed_sync)
        })
    }

    pub(crate) fn has_alias(&self, id: FileId) -> Result<bool> {
        Ok(self.alias(id)?.is_some())
    }

    fn alias(&self, id: FileId) -> Result<Option<OwnedFd>> {
        if self.aliases.is_empty() {
            return Ok(None);
        }
        match hostfile::path_at(self.staging.as_fd(), &alias_of(id)) {
            Err(error) if error.errno == libc::ENOENT => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    pub(crate) fn find(&self, Target { id, path }: Target<'_>) -> Result<OwnedFd> {
        if let Some(file) = self.alias(id)? {
            return Ok(file);
        }
        let file = self.root.resolve(path.ok_or_else(absent)?)?;
        // A stale name may still be a link to what is now another file.
        if self.is_resyncing && self.aliases.contains_key(&hostfile::status(file.as_fd())?.inode) {
            return Err(absent());
        }
        Ok(file)
    }

    fn open_target(&self, target: Target<'_>, access: i32) -> Result<File> {
        folder::open(self.find(target)?.as_fd(), access)
    }

    fn staged(&self) -> Result<OwnedFd> {
        Ok(hostfile::path_at(self.staging.as_fd(), NEW)?)
    }

    fn discard(&self, name: &CStr) -> Result<()> {
        match hostfile::unlink_at(self.staging.as_fd(), name, false) {
            Err(error) if error.errno != libc::ENOENT => {
                remove_tree(&self.staging_path.join(&*name.to_string_lossy()))
            }
            _ => Ok(()),
        }
    }

    /// Makes an empty object of the same kind in the staging folder.
    fn stage(&self, object: &Object) -> Result<()> {
        self.discard(NEW)?;
        let staging = self.staging.as_fd();
        Ok(match object.kind() {
            libc::S_IFREG => hostfile::create_at(staging, NEW, libc::O_WRONLY, 0o600).map(drop),
            libc::S_IFDIR => hostfile::make_directory_at(staging, NEW, 0o700),
            libc::S_IFLNK => {
                hostfile::make_link_at(&CString::new(object.target.as_slice())?, staging, NEW)
            }
            libc::S_IFCHR => hostfile::make_whiteout_at(staging, NEW),
            kind @ (libc::S_IFIFO | libc::S_IFSOCK) => {
                hostfile::make_node_at(staging, NEW, kind | 0o600)
            }
            _ => return Err(std::io::ErrorKind::Unsupported.into()),
        }?)
    }

    fn install(&mut self, path: &[u8]) -> Result<()> {
        let staging = self.staging.try_clone()?;
        self.at_name(path, |this, to| this.rename((staging.as_fd(), NEW), to, 0))
    }

    fn create(&mut self, path: &[u8], object: &Object) -> Result<()> {
        // The home may have reused the id.
        self.settled.remove(&object.id);
        if let Some(former) = self.alias(object.id)? {
            self.drop_alias(hostfile::status(former.as_fd())?.inode)?;
        }
        if object.kind() != libc::S_IFREG {
            self.stage(object)?;
        }
        let new = self.staged()?;
        set_attributes(new.as_fd(), object)?;
        // After a power cut, an empty copy would hide the image's file.
        if object.size > 0 && !self.is_resyncing {
            folder::open(new.as_fd(), libc::O_RDONLY)?.sync_data().map_err(failed_sync)?;
        }
        self.install(path)
    }

    /// Whether `old` can stand for an object that has no alias yet.
    fn fits(&self, old: &Object, new: &Object) -> bool {
        (old.kind(), &old.target) == (new.kind(), &new.target)
            && !self.aliases.contains_key(&old.id.0)
    }

    /// Whether `old` stays at its path when [`Change::Ensure`] asks for `new` there.
    pub(crate) fn keeps(&self, old: &Object, new: &Object) -> Result<bool> {
        Ok(match self.alias(new.id)? {
            Some(file) => hostfile::status(file.as_fd())?.inode == old.id.0,
            None => self.fits(old, new),
        })
    }

    fn ensure(&mut self, path: &[u8], object: &Object) -> Result<()> {
        if let Some(file) = self.alias(object.id)? {
            self.discard(NEW)?;
            hostfile::link_at(
                self.staging.as_fd(),
                &alias_of(object.id),
                self.staging.as_fd(),
                NEW,
            )?;
            self.install(path)?;
            return set_attributes(file.as_fd(), object);
        }
        if !self.root.find(path)?.is_some_and(|(_, old)| self.fits(&old, object)) {
            self.is_resyncing.then_some(()).ok_or_else(absent)?;
            self.stage(object)?;
            self.install(path)?;
        }
        let file = self.root.resolve(path)?;
        let status = hostfile::status(file.as_fd())?;
        if object.is_linked
            || status.links > 1 && !matches!(kind(&status), libc::S_IFDIR | libc::S_IFCHR)
        {
            let (directory, name) = self.root.place(path)?;
            hostfile::link_at(
                directory.as_fd(),
                &name,
                self.staging.as_fd(),
                &alias_of(object.id),
            )?;
            self.aliases.insert(status.inode, alias_of(object.id));
        }
        set_attributes(file.as_fd(), object)
    }

    /// Changes a name. Its directory keeps its time, which the home sets separately.
    fn at_name(
        &mut self,
        path: &[u8],
        change: impl FnOnce(&mut Self, (BorrowedFd<'_>, &CStr)) -> Result<()>,
    ) -> Result<()> {
        let (directory, name) = self.root.place(path)?;
        let (seconds, nanoseconds) = hostfile::status(directory.as_fd())?.modified;
        change(self, (directory.as_fd(), &name))?;
        Ok(hostfile::set_times(
            directory.as_fd(),
            SetTime::Keep,
            SetTime::To(seconds, nanoseconds),
        )?)
    }

    fn remove(&mut self, (directory, name): (BorrowedFd<'_>, &CStr)) -> Result<()> {
        let status = hostfile::status_at(directory, name)?;
        if kind(&status) != libc::S_IFDIR {
            hostfile::unlink_at(directory, name, false)?;
            return self.unlinked(&status);
        }
        self.discard(OLD)?;
        hostfile::set_mode(hostfile::path_at(directory, name)?.as_fd(), status.mode | 0o700)?;
        hostfile::rename_at(directory, name, self.staging.as_fd(), OLD, 0)?;
        self.discard(OLD)
    }

    /// Renames over an object of any kind.
    fn rename(
        &mut self,
        from: (BorrowedFd<'_>, &CStr),
        to: (BorrowedFd<'_>, &CStr),
        flags: u32,
    ) -> Result<()> {
        let rename = |flags| hostfile::rename_at(from.0, from.1, to.0, to.1, flags);
        let source = hostfile::status_at(from.0, from.1)?;
        match hostfile::status_at(to.0, to.1).ok().filter(|_| flags != libc::RENAME_EXCHANGE) {
            Some(old)
                if old.inode == source.inode
                    || [&old, &source].map(kind).contains(&libc::S_IFDIR) =>
            {
                rename(libc::RENAME_EXCHANGE)?;
                self.remove(from)?;
                if flags == libc::RENAME_WHITEOUT {
                    hostfile::make_whiteout_at(from.0, from.1)?;
                }
                Ok(())
            }
            old => rename(flags)
                .map_err(Into::into)
                .and_then(|()| old.map_or(Ok(()), |old| self.unlinked(&old))),
        }
    }

    /// Drops the alias of a file that has just lost its last name.
    fn unlinked(&mut self, before: &Status) -> Result<()> {
        if before.links == 2 { self.drop_alias(before.inode) } else { Ok(()) }
    }

    fn drop_alias(&mut self, inode: u64) -> Result<()> {
        self.aliases.remove(&inode).map_or(Ok(()), |alias| self.discard(&alias))
    }
}

fn set_attributes(fd: BorrowedFd<'_>, object: &Object) -> Result<()> {
    let status = hostfile::status(fd)?;
    match kind(&status) {
        kind if kind != object.kind() => return Err(absent()),
        libc::S_IFCHR => return Ok(()),
        libc::S_IFREG if status.size != object.size => {
            folder::open(fd, libc::O_WRONLY)?.set_len(object.size)?;
        }
        _ => {}
    }
    // A new size or owner clears capabilities and set-id bits, so those come afterwards.
    if let Some((uid, gid)) = object.owner.filter(|owner| *owner != (status.uid, status.gid)) {
        hostfile::set_owner(fd, Some(uid), Some(gid))?;
    }
    if object.kind() != libc::S_IFLNK {
        let present = folder::xattrs(fd)?;
        for name in present.keys().filter(|name| !object.xattrs.contains_key(*name)) {
            hostfile::remove_xattr(fd, &CString::new(name.as_slice())?)?;
        }
        for (name, value) in
            object.xattrs.iter().filter(|(name, value)| present.get(*name) != Some(value))
        {
            hostfile::set_xattr(fd, &CString::new(name.as_slice())?, value, 0)?;
        }
        if hostfile::status(fd)?.mode != object.mode {
            hostfile::set_mode(fd, object.mode)?;
        }
    }
    let [accessed, modified] =
        [object.accessed, object.modified].map(|time| SetTime::To(time.0, time.1));
    Ok(hostfile::set_times(fd, accessed, modified)?)
}
