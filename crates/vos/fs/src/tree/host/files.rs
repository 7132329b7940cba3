//! Open files.

use super::checksums::{Change, Checksums, FileId};
use super::listing::{Listed, page};
use super::nodes::{Key, New, Side};
use super::resolve::errno;
use super::shortage::{Shortage, is_greedy};
use super::succession::Begun;
use super::watch::{USES, for_long};
use super::{HostTree, read, write};
use crate::messages::{DirectoryEntry, InodeId, MAX_DIRECTORY_ENTRIES, MAX_IO, ROOT};
use crate::tree::{
    Caller, Effect, FileToken, Make, Opened, Result, Tree, Version, Wrote, check_name,
};
use dvs_sys::hostfile;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// An open file.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) inode: InodeId,
    /// `O_ACCMODE` bits.
    pub(super) access: i32,
    pub(super) content: Content,
    /// It was synced as a whole, after it was copied up.
    synced: AtomicBool,
    /// Under which number the listing of a directory is in the journal.
    reader: OnceLock<u64>,
}

impl OpenFile {
    pub(super) fn new(inode: InodeId, access: i32, content: Content) -> Self {
        OpenFile { inode, access, content, synced: AtomicBool::new(false), reader: OnceLock::new() }
    }
}

#[derive(Debug)]
pub(super) enum Content {
    /// The descriptor, and which file it is of; none of one for reading after a [`Shortage`].
    File(Mutex<Option<(Arc<OwnedFd>, Side)>>),
    /// The names when it was last read from its start.
    Directory(Mutex<Arc<Vec<Listed>>>),
}

impl Content {
    pub(super) fn file(fd: impl Into<Arc<OwnedFd>>, side: Side) -> Content {
        Content::File(Mutex::new(Some((fd.into(), side))))
    }
}

/// The low bits of a cookie, which are a place in a listing.
const PLACE_BITS: u32 = 32;

/// Flags that the host's file is opened with besides the access mode.
pub(super) const KEPT_FLAGS: i32 = libc::O_SYNC | libc::O_DSYNC;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads so many bytes, or as many as there are. Never fewer because of an error: a kernel would take that for the end.
pub(super) fn read_range(fd: BorrowedFd<'_>, offset: u64, length: usize) -> Result<Vec<u8>> {
    let mut data = Vec::with_capacity(length);
    while data.len() < length {
        let place = offset.saturating_add(data.len() as u64);
        let rest = length - data.len();
        match hostfile::read_onto(fd, &mut data, rest, place) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.errno == libc::EINTR => {}
            Err(error) => return Err(error.errno),
        }
    }
    Ok(data)
}

impl HostTree {
    /// A tree that outlives its server has no process of its own, and must not use up the descriptors of other containers.
    fn may_open_more(&self) -> Result<()> {
        if self.heritage.is_some() && is_greedy(read(&self.files).len(), &self.work) {
            return Err(libc::ENFILE);
        }
        Ok(())
    }

    pub(super) fn open_object(&self, inode: InodeId, flags: u32) -> Result<Opened> {
        let flags = flags as i32;
        let access = flags & libc::O_ACCMODE;
        let mut record = self.record(inode)?;
        match record.kind {
            libc::S_IFDIR if access != libc::O_RDONLY => return Err(libc::EISDIR),
            libc::S_IFDIR => {
                let found = self.found(&record)?;
                let content = Content::Directory(Mutex::default());
                let file = self.add_file(OpenFile::new(inode, access, content));
                return Ok(Opened { file, found, effects: Vec::new(), new: false, roomy: false });
            }
            libc::S_IFREG if flags & libc::O_DIRECTORY != 0 => return Err(libc::ENOTDIR),
            libc::S_IFREG => {}
            libc::S_IFLNK => return Err(libc::ELOOP),
            // The client's kernel opens these itself.
            _ => return Err(libc::ENXIO),
        }
        self.may_open_more()?;
        let truncates = flags & libc::O_TRUNC != 0 && access != libc::O_RDONLY;
        // Opening for writing changes nothing else, unless it copies the file up.
        if truncates || access != libc::O_RDONLY && record.upper.is_none() {
            self.reporter(inode).intend(inode, super::Intent::Everything)?;
        }
        if access != libc::O_RDONLY {
            record = self.copy_up(inode, truncates.then_some(0))?;
        }
        if let Some((number, _)) = record.place.as_ref().filter(|_| !record.permanent) {
            self.watch_for_mapping(InodeId { number: *number, generation: 0 }, flags);
        }
        let side = record.side();
        let path = self.descriptor_of(record.number, side)?;
        if record.gone && side == Side::Upper {
            self.keep_nameless(record.number, path.as_fd());
        }
        let fd =
            self.as_root(&[&record], || self.open_content(&path, access | flags & KEPT_FLAGS))?;
        let mut effects = Vec::new();
        if truncates {
            let _change = self.change_content(inode)?;
            hostfile::set_length(fd.as_fd(), 0).map_err(errno)?;
            self.reporter(inode).edited(inode, super::Edit::Attributes);
            effects.push(Effect::Content(inode));
        }
        if flags & KEPT_FLAGS != 0 && access != libc::O_RDONLY && self.kept_file(inode).is_some() {
            // Its writes may sync data only, see `sync_file`.
            hostfile::sync(fd.as_fd(), false).map_err(errno)?;
        }
        let watched = self.is_watched(&record);
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        let found = for_long(self.found_with(&record, fd.as_fd(), &status), watched);
        let content = Content::file(fd, side);
        let file = self.add_file(OpenFile::new(inode, access, content));
        Ok(Opened { file, found, effects, new: false, roomy: false })
    }

    pub(super) fn create_file(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        flags: u32,
    ) -> Result<Opened> {
        /// How often a file may vanish between being there and being opened.
        const TRIES: usize = 16;
        // With a number its program has it already.
        if caller.number.is_none() {
            self.may_open_more()?;
        }
        self.watch_for_mapping(parent, flags as i32);
        let exclusive = flags as i32 & libc::O_EXCL != 0;
        for _ in 0..TRIES {
            match self.make_file(caller, parent, name, mode, flags as i32 & KEPT_FLAGS) {
                Ok((found, fd)) => {
                    let is_short = Shortage::after(&fd) == Shortage::Readers;
                    let access = flags as i32 & libc::O_ACCMODE;
                    let content = Content::file(fd, Side::Upper);
                    let inode = found.attributes.inode;
                    let file = self.add_file(OpenFile::new(inode, access, content));
                    self.has_made(parent, name, inode);
                    let roomy = !is_short && self.has_room(parent);
                    return Ok(Opened { file, found, effects: Vec::new(), new: true, roomy });
                }
                Err(libc::EEXIST) if !exclusive && check_name(name).is_ok() => {}
                Err(errno) => return Err(errno),
            }
            let Some(found) = self.lookup(parent, name)?.found else { continue };
            let inode = found.attributes.inode;
            return self.open_object(inode, flags).inspect_err(|_| self.forget(inode, 1));
        }
        Err(libc::EBUSY)
    }

    /// A file of a folder is opened. If it is mapped, only a recall takes its pages away, and stale ones would be
    /// written over the host's changes.
    fn watch_for_mapping(&self, folder: InodeId, flags: i32) {
        if flags & libc::O_ACCMODE == libc::O_RDWR
            && let Ok(folder) = self.record(folder)
            && self.can_be_watched(folder.region)
        {
            self.use_folder(&folder, USES);
        }
    }

    pub(super) fn create_nameless(
        &self,
        caller: &Caller,
        parent: InodeId,
        mode: u32,
        flags: u32,
    ) -> Result<Opened> {
        if !self.record(parent)?.is_directory() {
            return Err(libc::ENOTDIR);
        }
        self.may_open_more()?;
        let directory = self.copy_up(parent, None)?;
        let parent_attributes = self.found(&directory)?.attributes;
        let directory_fd = self.descriptor_of(directory.number, Side::Upper)?;
        let kept = flags as i32 & (libc::O_EXCL | KEPT_FLAGS);
        let fd = self.as_root(&[&directory], || {
            hostfile::create_unnamed(directory_fd.as_fd(), libc::O_RDWR | kept, 0o600)
                .map_err(errno)
        })?;
        let region = directory.region;
        self.set_new_attributes(&directory, fd.as_fd(), caller, mode, &parent_attributes)?;
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        // The object may get a name and outlast its writer, and could not be executed then.
        let path = Arc::new(hostfile::path_of(fd.as_fd()).map_err(errno)?);
        let new = New {
            region,
            kind: libc::S_IFREG,
            place: None,
            upper: Some((Key::from(&status), Arc::clone(&path))),
            lower: None,
        };
        let mut table = self.table();
        let record = table.learn(new)?;
        record.references += 1;
        // As for everything without a name.
        record.pinned += 1;
        record.gone = true;
        let record = record.clone();
        drop(table);
        self.keep_nameless(record.number, path.as_fd());
        let access = flags as i32 & libc::O_ACCMODE;
        let found = self.found_with(&record, fd.as_fd(), &status);
        let content = Content::file(fd, Side::Upper);
        let file = self.add_file(OpenFile::new(record.id(), access, content));
        Ok(Opened { file, found, effects: Vec::new(), new: true, roomy: false })
    }

    fn add_file(&self, file: OpenFile) -> FileToken {
        let token = self.next_file.fetch_add(1, Relaxed) + 1;
        let mut table = self.table();
        table.count_open(file.inode.number, true);
        if let Content::File(content) = &file.content
            && let Some((fd, Side::Upper)) = &*lock(content)
            && let Ok(record) = table.get_mut(file.inode.number)
        {
            record.opened = Arc::downgrade(fd);
        }
        drop(table);
        write(&self.files).insert(token, Arc::new(file));
        FileToken(token)
    }

    pub(super) fn close_file(&self, file: FileToken) {
        let Some(file) = write(&self.files).remove(&file.0) else { return };
        if let Some(reader) = file.reader.get() {
            self.note_listing((file.inode.number, *reader), None);
        }
        let mut table = self.table();
        table.count_open(file.inode.number, false);
        let dead = table.take_dead();
        drop(table);
        self.bury(dead);
    }

    pub(super) fn file(&self, file: FileToken) -> Result<Arc<OpenFile>> {
        read(&self.files).get(&file.0).cloned().ok_or(libc::EBADF)
    }

    /// The descriptor to read from or write to.
    pub(super) fn file_descriptor(&self, file: &OpenFile) -> Result<Arc<OwnedFd>> {
        let Content::File(content) = &file.content else { return Err(libc::EISDIR) };
        let open = lock(content).clone();
        if let Some((fd, Side::Upper)) = open {
            return Ok(fd);
        }
        // If it was copied up since it was opened, what is read must be what is written now.
        let record = self.record(file.inode)?;
        if let (Some((fd, _)), Side::Lower) = (open, record.side()) {
            return Ok(fd);
        }
        let fd = Arc::new(self.open_content(&*self.descriptor(&record)?, libc::O_RDONLY)?);
        *lock(content) = Some((Arc::clone(&fd), record.side()));
        Ok(fd)
    }

    /// Opens a regular file. Nodes keep many open for their caches' sake, so there may be room to be made.
    fn open_content(&self, path: &OwnedFd, flags: i32) -> Result<OwnedFd> {
        let fd = hostfile::reopen(path.as_fd(), flags).map_err(errno)?;
        if Shortage::after(&fd) == Shortage::Readers {
            let files: Vec<_> = read(&self.files).values().cloned().collect();
            for file in files.iter().filter(|file| file.access == libc::O_RDONLY) {
                let Content::File(content) = &file.content else { continue };
                let is_open = lock(content).is_some();
                if is_open && self.can_be_opened(file.inode) {
                    *lock(content) = None;
                }
            }
        }
        Ok(fd)
    }

    /// Whether a file is still found by its name, and may be read.
    fn can_be_opened(&self, inode: InodeId) -> bool {
        let Ok(record) = self.record(inode) else { return false };
        let cached = self.table().cached(record.number, record.side());
        self.table().uncache(record.number);
        let path = self.descriptor(&record);
        if let (Err(_), Some(only_way)) = (&path, cached) {
            self.table().cache(record.number, record.side(), only_way);
        }
        path.is_ok_and(|path| hostfile::reopen(path.as_fd(), libc::O_RDONLY).is_ok())
    }

    fn for_writing(&self, token: FileToken) -> Result<(Arc<OpenFile>, Arc<OwnedFd>)> {
        let file = self.file(token)?;
        if file.access == libc::O_RDONLY {
            return Err(libc::EBADF);
        }
        let fd = self.file_descriptor(&file)?;
        Ok((file, fd))
    }

    /// The descriptor of an open file, if it can write.
    pub(super) fn writable_descriptor(&self, file: FileToken) -> Option<Arc<OwnedFd>> {
        self.for_writing(file).ok().map(|(_, fd)| fd)
    }

    pub(super) fn read_file(&self, file: FileToken, offset: u64, length: u32) -> Result<Vec<u8>> {
        let file = self.file(file)?;
        if file.access == libc::O_WRONLY {
            return Err(libc::EBADF);
        }
        let fd = self.file_descriptor(&file)?;
        let length = (length as usize).min(MAX_IO);
        let data = match self.verifier(file.inode) {
            Some(checksums) => checksums.read(fd.as_fd(), offset, length),
            None => read_range(fd.as_fd(), offset, length),
        };
        // Also what the host's file system has found, by checksums of its own.
        if data == Err(libc::EIO) && self.kept_file(file.inode).is_some() {
            let count = self.damage_met.fetch_add(1, Relaxed) + 1;
            if count.is_power_of_two() {
                log::error!("programs have met damaged files {count} times; see: dvs fs check");
            }
        }
        data
    }

    /// An object's file, if that is one of a kept upper layer.
    fn kept_file(&self, inode: InodeId) -> Option<(&Checksums, FileId)> {
        let checksums = self.checksums.as_deref()?;
        let (region, upper) = self.table().get(inode).map(|it| (it.region, it.upper)).ok()?;
        self.keeps_marks(region).then_some((checksums, upper?.into()))
    }

    /// What an object is read through, if it has checksums.
    fn verifier(&self, inode: InodeId) -> Option<&Checksums> {
        self.kept_file(inode).and_then(|(checksums, file)| checksums.has(file).then_some(checksums))
    }

    /// What must be held while an object's content changes.
    pub(super) fn change_content(&self, inode: InodeId) -> Result<Option<Change<'_>>> {
        self.kept_file(inode).map(|(checksums, file)| checksums.change(file)).transpose()
    }

    /// A file has appeared or got another version, without a change of content.
    pub(super) fn expect_checksums(&self) {
        if let Some(checksums) = &self.checksums {
            checksums.expect_work();
        }
    }

    pub(super) fn write_file(
        &self,
        file: FileToken,
        offset: Option<u64>,
        kill_privileges: bool,
        data: &[u8],
    ) -> Result<Wrote> {
        let (file, fd) = self.for_writing(file)?;
        let _change = self.change_content(file.inode)?;
        if kill_privileges {
            self.kill_privileges(file.inode)?;
        }
        let mut written = if offset.is_none() && self.heritage.is_some() {
            self.begin_to_append(&fd, data)?
        } else {
            0
        };
        while written < data.len() {
            let rest = data.get(written..).unwrap_or_default();
            let done = match offset {
                Some(offset) => {
                    let place = offset.checked_add(written as u64).ok_or(libc::EFBIG)?;
                    hostfile::write_at(fd.as_fd(), rest, place)
                }
                None => hostfile::append(fd.as_fd(), rest),
            };
            match done {
                Ok(0) => break,
                Ok(length) => written += length,
                Err(error) if error.errno == libc::EINTR => {}
                Err(_) if written > 0 => break,
                Err(error) => return Err(error.errno),
            }
        }
        self.wrote(&fd, written as u64)
    }

    /// How many bytes of an appending write are there already, since a server has begun it before it died.
    fn begin_to_append(&self, fd: &OwnedFd, data: &[u8]) -> Result<usize> {
        let size = hostfile::status(fd.as_fd()).map_err(errno)?.size;
        if let Some(Begun::Append(end)) = self.begun()
            && size > end
        {
            let mut there = vec![0; (size - end).min(data.len() as u64) as usize];
            // The host's programs may have appended instead. Where that cannot be read, nothing is doubled.
            let read = hostfile::reopen(fd.as_fd(), libc::O_RDONLY)
                .and_then(|readable| hostfile::read_at(readable.as_fd(), &mut there, end));
            if read.is_err() || data.starts_with(&there) {
                return Ok(there.len());
            }
        }
        self.begin(Begun::Append(size));
        Ok(0)
    }

    fn wrote(&self, fd: &OwnedFd, length: u64) -> Result<Wrote> {
        let status = hostfile::status(fd.as_fd()).map_err(errno)?;
        let time = |(seconds, nanoseconds)| crate::messages::Time { seconds, nanoseconds };
        let version = Version {
            size: status.size,
            modified: time(status.modified),
            changed: time(status.changed),
        };
        Ok(Wrote { length: u32::try_from(length).unwrap_or(u32::MAX), size: status.size, version })
    }

    pub(super) fn sync_file(&self, file: FileToken, data_only: bool) -> Result<()> {
        let file = self.file(file)?;
        match &file.content {
            Content::File(_) => {
                let fd = self.file_descriptor(&file)?;
                // `fdatasync` does not make the rename of a copy-up last, of which no program knows: a power cut
                // would bring the original back. That can have been another server's, so each opening is suspect.
                let may_be_lost =
                    !file.synced.load(Relaxed) && self.kept_file(file.inode).is_some();
                hostfile::sync(fd.as_fd(), data_only && !may_be_lost).map_err(errno)?;
                // What is only read can still be copied up.
                file.synced.store(file.access != libc::O_RDONLY, Relaxed);
                self.kept_file(file.inode).map_or(Ok(()), |(sums, file)| sums.tell_unsynced(file))
            }
            Content::Directory(_) => {
                let record = self.record(file.inode)?;
                if record.upper.is_none() {
                    return Ok(());
                }
                let path = self.descriptor_of(record.number, Side::Upper)?;
                let flags = libc::O_RDONLY | libc::O_DIRECTORY;
                let fd = hostfile::reopen(path.as_fd(), flags).map_err(errno)?;
                hostfile::sync(fd.as_fd(), data_only).map_err(errno)
            }
        }
    }

    pub(super) fn allocate_range(
        &self,
        file: FileToken,
        offset: u64,
        length: u64,
        mode: u32,
    ) -> Result<()> {
        let (file, fd) = self.for_writing(file)?;
        let _change = self.change_content(file.inode)?;
        // The kernel leaves it to us, and nobody in a user namespace may keep them.
        self.kill_privileges(file.inode)?;
        hostfile::allocate(fd.as_fd(), mode, offset, length).map_err(errno)
    }

    pub(super) fn seek_file(&self, file: FileToken, offset: u64, whence: u32) -> Result<u64> {
        if !matches!(whence as i32, libc::SEEK_DATA | libc::SEEK_HOLE) {
            return Err(libc::EINVAL);
        }
        // What a program gives as negative lies behind every end.
        i64::try_from(offset).map_err(|_| libc::ENXIO)?;
        let file = self.file(file)?;
        let fd = self.file_descriptor(&file)?;
        hostfile::seek(fd.as_fd(), offset, whence).map_err(errno)
    }

    pub(super) fn copy_between(
        &self,
        from: (FileToken, u64),
        to: (FileToken, u64),
        length: u64,
    ) -> Result<Wrote> {
        /// Most bytes of one call, so that it ends in a bounded time; the caller goes on.
        const MOST: u64 = 1 << 30;
        let source = self.file(from.0)?;
        if source.access == libc::O_WRONLY {
            return Err(libc::EBADF);
        }
        let source_fd = self.file_descriptor(&source)?;
        let (target, target_fd) = self.for_writing(to.0)?;
        self.kill_privileges(target.inode)?;
        let length = usize::try_from(length.min(MOST)).unwrap_or(0);
        let (from_fd, to_fd) = (source_fd.as_fd(), target_fd.as_fd());
        if self.verifier(source.inode).is_none() {
            let _change = self.change_content(target.inode)?;
            match hostfile::copy_range(from_fd, from.1, to_fd, to.1, length) {
                // Two file systems of the host that are one to the DC.
                Err(error) if matches!(error.errno, libc::EXDEV | libc::EOPNOTSUPP) => {}
                copied => return self.wrote(&target_fd, copied.map_err(errno)? as u64),
            }
        }
        let part = u32::try_from(length.min(MAX_IO)).unwrap_or(0);
        let data = self.read_file(from.0, from.1, part)?;
        self.write_file(to.0, Some(to.1), false, &data)
    }

    pub(super) fn list(
        &self,
        file: FileToken,
        cookie: u64,
        bytes: u32,
    ) -> Result<Vec<DirectoryEntry>> {
        let file = self.file(file)?;
        let Content::Directory(listing) = &file.content else { return Err(libc::ENOTDIR) };
        // A successor of this server has other handles; cookies tell it whose listing goes on.
        let (earlier, place) = (cookie >> PLACE_BITS, cookie % (1 << PLACE_BITS));
        let reader = *file.reader.get_or_init(|| {
            let before = (cookie != 0).then(|| self.listing_before((file.inode.number, earlier)));
            let Some(before) = before.flatten() else { return self.new_reader() };
            *lock(listing) = Arc::new(before);
            earlier
        });
        // A descriptor may begin where another one has stopped.
        let former = Arc::clone(&lock(listing));
        if cookie == 0 || former.first().is_none_or(|(name, ..)| name.is_empty()) {
            let record = self.record(file.inode)?;
            let parent = record.place.as_ref().map_or(
                if record.id() == ROOT { ROOT.number } else { record.number },
                |(parent, _)| *parent,
            );
            let mut names = vec![
                (b".".to_vec(), record.number, libc::S_IFDIR),
                (b"..".to_vec(), parent, libc::S_IFDIR),
            ];
            if self.can_be_watched(record.region) {
                self.use_folder(&record, USES);
            }
            // A removed directory has no names.
            if record.place.is_some() || record.permanent {
                names.extend(self.names(&record)?);
            }
            // The cookies of a predecessor's listing would skip or repeat names in another one.
            if cookie != 0 && !former.is_empty() && *former != super::succession::digest(&names) {
                return Err(libc::ESTALE);
            }
            self.note_listing((file.inode.number, reader), Some(&names));
            *lock(listing) = Arc::new(names);
        }
        let snapshot = Arc::clone(&lock(listing));
        let mut page = page(&snapshot, place, bytes, MAX_DIRECTORY_ENTRIES);
        for entry in &mut page {
            entry.cookie |= reader << PLACE_BITS;
        }
        Ok(page)
    }
}

impl HostTree {
    /// Makes a directory, for the layout.
    pub(super) fn make_directory(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
    ) -> Result<InodeId> {
        let _lock = self.mutate_name(parent, name)?;
        let found = self.make_object(caller, parent, name, Make::Directory(mode))?;
        Ok(found.attributes.inode)
    }
}
