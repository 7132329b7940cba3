//! Saves what a correction would destroy, when nobody can know which version is right.
//!
//! Entries are named `NUMBER-PATH`, with the path percent-encoded. Of a file above [`MAX_WHOLE`], only the overwritten
//! chunks are saved, at their offsets in a sparse file whose name ends in `.partial`. Every change that alters the copy
//! is in the [`List`], so the folder exists even if no content is lost.

mod list;

use crate::apply::Applier;
use crate::change::{CHUNK, Change, FileId, Object, Target};
use crate::folder::{self, Folder, describe, is_absent, join, next_data, read_chunk};
use dvs_sys::hostfile::{self, SetTime};
use list::List;
use std::collections::{BTreeSet, HashMap};
use std::ffi::CString;
use std::fs::File;
use std::io::Result;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const MAX_WHOLE: u64 = 64 << 20;
/// The bytes at the end of an encoded path that go into a name.
const MAX_NAME: usize = 200;
/// Stands for a file whose remaining names the home does not know.
const UNKNOWN_PATH: &[u8] = b"(a hard link)";

/// An object's path and descriptor.
type Place<'a> = (&'a [u8], BorrowedFd<'a>);

pub(crate) struct Aside {
    copy: PathBuf,
    /// Created with the first entry.
    folder: Option<File>,
    list: Option<List>,
    count: u64,
    /// The files that were copied. A partial one has its name and its saved chunks.
    saved: HashMap<FileId, Option<(CString, BTreeSet<u64>)>>,
}

impl Aside {
    /// `copy` is the folder of the copy.
    pub(crate) fn new(copy: PathBuf) -> Aside {
        Aside { copy, folder: None, list: None, count: 0, saved: HashMap::new() }
    }

    /// Lists the paths that a change is about to alter, and durably saves the content that it destroys.
    pub(crate) fn before(&mut self, applier: &Applier, change: &Change<'_>) -> Result<()> {
        let root = &applier.root;
        match *change {
            Change::Remove(path) if root.find(path)?.is_none() => Ok(()),
            Change::Remove(path) | Change::Create(path, _) => self.before_replacing(root, path),
            Change::Rename(from, to, flags) => {
                let Some((_, source)) = root.find(from)? else { return Ok(()) };
                self.list(from, Some(&source))?;
                if flags == libc::RENAME_EXCHANGE {
                    self.list(to, root.find(to)?.map(|it| it.1).as_ref()).map(drop)
                } else {
                    self.before_replacing(root, to)
                }
            }
            Change::Ensure(path, ref new) => match root.find(path)? {
                Some((fd, old)) if applier.keeps(&old, new)? => {
                    self.before_attributes((path, fd.as_fd()), new)
                }
                _ => self.before_replacing(root, path),
            },
            Change::SetAttributes(target, ref new) => {
                with_target(applier, target, |place| self.before_attributes(place, new))
            }
            Change::Write(target, offset, data, _) => {
                with_target(applier, target, |place| self.before_write(place, offset, data))
            }
            Change::Allocate(target, mode, offset, _) => with_target(applier, target, |place| {
                let old = describe(place.1)?;
                self.list(place.0, Some(&old))?;
                let keeps_data = mode.cast_signed() & !libc::FALLOC_FL_KEEP_SIZE == 0;
                if keeps_data { Ok(()) } else { self.copy_file(place, &old, offset..old.size) }
            }),
            _ => Ok(()),
        }
    }

    pub(crate) fn before_write(
        &mut self,
        place: Place<'_>,
        offset: u64,
        data: &[u8],
    ) -> Result<()> {
        let (old, end) = (describe(place.1)?, offset.saturating_add(data.len() as u64));
        if old.kind() != libc::S_IFREG {
            return Ok(());
        }
        let (file, mut present) = (folder::open(place.1, libc::O_RDONLY)?, vec![0; data.len()]);
        let is_readable = hostfile::read_at(file.as_fd(), &mut present, offset).is_ok();
        if is_readable && present == data && end <= old.size {
            return Ok(());
        }
        // Zeros beyond the original size stem from the correction itself.
        let original_size = self.list(place.0, Some(&old))?;
        let is_lost =
            |(at, (old, new)): (u64, (&u8, &u8))| old != new && (*old != 0 || at < original_size);
        if !is_readable || (offset..end).zip(present.iter().zip(data)).any(is_lost) {
            self.copy_file(place, &old, offset..end)?;
        }
        Ok(())
    }

    fn before_attributes(&mut self, place: Place<'_>, new: &Object) -> Result<()> {
        let old = describe(place.1)?;
        if old.kind() != new.kind() || has_same_attributes(&old, new) {
            return Ok(());
        }
        self.list(place.0, Some(&old))?;
        self.copy_file(place, &old, new.size..old.size)
    }

    /// The path is about to be removed, or to name another object.
    fn before_replacing(&mut self, root: &Folder, path: &[u8]) -> Result<()> {
        let found = root.find(path)?;
        self.list(path, found.as_ref().map(|it| &it.1))?;
        let Some((fd, old)) = found else { return Ok(()) };
        match old.kind() {
            // Its other names keep changing it.
            _ if old.is_linked => self.copy_file((path, fd.as_fd()), &old, 0..old.size),
            libc::S_IFDIR => {
                self.remove_hard_links(root, path).and_then(|()| self.take(root, path, &old))
            }
            kind if old.size > 0 || kind == libc::S_IFLNK => self.take(root, path, &old),
            _ => Ok(()),
        }
    }

    /// Saves and removes the hard links below a directory, so that it shares no file with the copy once it is moved.
    fn remove_hard_links(&mut self, root: &Folder, top: &[u8]) -> Result<()> {
        let mut pending = vec![top.to_vec()];
        while let Some(path) = pending.pop() {
            let Some((fd, old)) = root.find(&path)? else { continue };
            if old.kind() == libc::S_IFDIR {
                pending.extend(folder::names(fd.as_fd())?.iter().map(|name| join(&path, name)));
            } else if old.is_linked {
                self.before_replacing(root, &path)?;
                let (directory, name) = root.place(&path)?;
                hostfile::unlink_at(directory.as_fd(), &name, false)?;
            }
        }
        Ok(())
    }

    /// See [`List::add`].
    fn list(&mut self, path: &[u8], old: Option<&Object>) -> Result<u64> {
        let list = match self.list.take() {
            Some(list) => list,
            None => List::create(&self.folder()?)?,
        };
        self.list.insert(list).add(path, old)
    }

    fn folder(&mut self) -> Result<File> {
        if let Some(folder) = &self.folder {
            return folder.try_clone();
        }
        let path = dvs_store::replicas::new_set_aside(&self.copy)?;
        log::warn!("copies differ, and this host's version is set aside in {}", path.display());
        self.folder.insert(File::open(path)?).try_clone()
    }

    fn next_name(&mut self, path: &[u8], suffix: &str) -> Result<CString> {
        let encode = |byte: &u8| match byte {
            b'.' | b'-' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => {
                char::from(*byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        };
        let name: String = path.iter().map(encode).collect();
        self.count += 1;
        Ok(CString::new(format!(
            "{}-{}{suffix}",
            self.count,
            &name[name.len().saturating_sub(MAX_NAME)..]
        ))?)
    }

    /// Keeps an object that is about to lose its only name.
    fn take(&mut self, root: &Folder, path: &[u8], old: &Object) -> Result<()> {
        let ((directory, name), folder) = (root.place(path)?, self.folder()?);
        let (directory, saved) = (directory.as_fd(), self.next_name(path, "")?);
        if old.kind() == libc::S_IFDIR {
            let (seconds, nanoseconds) = hostfile::status(directory)?.modified;
            hostfile::set_mode(hostfile::path_at(directory, &name)?.as_fd(), old.mode | 0o700)?;
            hostfile::rename_at(directory, &name, folder.as_fd(), &saved, 0)?;
            hostfile::set_times(directory, SetTime::Keep, SetTime::To(seconds, nanoseconds))?;
        } else {
            hostfile::link_at(directory, &name, folder.as_fd(), &saved)?;
        }
        folder.sync_all()
    }

    /// Saves a file that is about to lose the bytes in `range`, if it has any there.
    fn copy_file(&mut self, (path, fd): Place<'_>, old: &Object, range: Range<u64>) -> Result<()> {
        if range.start >= range.end.min(old.size) {
            return Ok(());
        }
        let file = &folder::open(fd, libc::O_RDONLY)?;
        let is_whole = old.size <= MAX_WHOLE;
        let folder = self.folder()?;
        let (name, mut chunks) = match self.saved.insert(old.id, None) {
            Some(None) => return Ok(()),
            Some(Some(partial)) => partial,
            None => {
                let name = self.next_name(path, if is_whole { "" } else { ".partial" })?;
                File::from(hostfile::create_at(folder.as_fd(), &name, libc::O_WRONLY, 0o600)?)
                    .set_len(old.size)?;
                (name, BTreeSet::new())
            }
        };
        let saved =
            folder::open(hostfile::path_at(folder.as_fd(), &name)?.as_fd(), libc::O_WRONLY)?;
        let range = if is_whole { 0..old.size } else { range };
        let mut offset = next_data(file, range.start - range.start % CHUNK);
        while offset < range.end.min(old.size) {
            // An unreadable chunk has nothing to save.
            if let Some(data) =
                chunks.insert(offset).then(|| read_chunk(file, offset).ok()).flatten()
            {
                saved.write_all_at(&data, offset)?;
            }
            offset = next_data(file, offset + CHUNK);
        }
        self.saved.insert(old.id, (!is_whole).then_some((name, chunks)));
        saved.sync_all().and_then(|()| folder.sync_all())
    }
}

/// Calls `action` with the object that the applier will change, if there is one.
fn with_target(
    applier: &Applier,
    target: Target<'_>,
    action: impl FnOnce(Place<'_>) -> Result<()>,
) -> Result<()> {
    match applier.find(target) {
        Err(error) if is_absent(&error) => Ok(()),
        fd => action((target.path.map_or(UNKNOWN_PATH, |it| it), fd?.as_fd())),
    }
}

/// Access times are not replicated, and some file systems store whole seconds.
fn has_same_attributes(old: &Object, new: &Object) -> bool {
    let ((old_seconds, old_part), (new_seconds, new_part)) = (old.modified, new.modified);
    (old.mode, old.owner, old.size, &old.xattrs) == (new.mode, new.owner, new.size, &new.xattrs)
        && old_seconds == new_seconds
        && (old_part == new_part || old_part.min(new_part) == 0)
}
