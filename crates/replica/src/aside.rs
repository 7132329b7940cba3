//! Saves what a correction would destroy, when nobody can know which version is right.
//!
//! Entries are named `NUMBER-PATH`, with the path percent-encoded. Of a file above [`MAX_WHOLE`], only the overwritten
//! chunks are saved, at their offsets in a sparse file whose name ends in `.partial`.

use crate::change::{CHUNK, Change, FileId, Object, Target};
use crate::folder::{self, Folder, next_data, read_chunk};
use dvs_sys::hostfile::{self, SetTime};
use std::collections::{BTreeSet, HashMap};
use std::ffi::CString;
use std::fs::File;
use std::io::Result;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const MAX_WHOLE: u64 = 64 << 20;
/// The bytes at the end of an encoded path that go into a name.
const MAX_NAME: usize = 200;

pub(crate) struct Aside {
    copy: PathBuf,
    /// Created with the first entry.
    folder: Option<File>,
    count: u64,
    /// The files that were copied. A partial one has its name and its saved chunks.
    saved: HashMap<FileId, Option<(CString, BTreeSet<u64>)>>,
}

impl Aside {
    /// `copy` is the folder of the copy.
    pub(crate) fn new(copy: PathBuf) -> Aside {
        Aside { copy, folder: None, count: 0, saved: HashMap::new() }
    }

    /// Durably saves what a change is about to destroy.
    pub(crate) fn before(&mut self, root: &Folder, change: &Change<'_>) -> Result<()> {
        let (path, new) = match change {
            Change::Remove(path) | Change::Create(path, _) => (*path, None),
            Change::Rename(_, path, flags) if *flags != libc::RENAME_EXCHANGE => (*path, None),
            Change::Ensure(path, object)
            | Change::SetAttributes(Target { path: Some(path), .. }, object) => {
                (*path, Some(object))
            }
            Change::Write(Target { path: Some(path), .. }, ..)
            | Change::Allocate(Target { path: Some(path), .. }, ..) => (*path, None),
            _ => return Ok(()),
        };
        let Some((fd, old)) = root.find(path)? else { return Ok(()) };
        let is_file = old.kind() == libc::S_IFREG;
        let lost = match (change, new) {
            (Change::Write(_, offset, data, _), _) if is_file => {
                let mut before = vec![0; data.len()];
                hostfile::read_at(
                    folder::open(fd.as_fd(), libc::O_RDONLY)?.as_fd(),
                    &mut before,
                    *offset,
                )
                .map_or(true, |_| {
                    before.iter().zip(data.iter()).any(|(old, new)| old != new && *old != 0)
                })
                .then_some(*offset..offset.saturating_add(data.len() as u64))
            }
            (Change::Allocate(_, mode, offset, _), _) if is_file => {
                (mode.cast_signed() & !libc::FALLOC_FL_KEEP_SIZE != 0).then_some(*offset..old.size)
            }
            (Change::Write(..) | Change::Allocate(..), _) => None,
            // A new hard link replaces the file.
            (Change::Ensure(..), Some(new)) if is_file && new.is_linked && !old.is_linked => {
                Some(0..old.size)
            }
            (_, Some(new)) if (new.kind(), &new.target) == (old.kind(), &old.target) => {
                Some(new.size..old.size)
            }
            (Change::SetAttributes(..), _) => None,
            // Its other names keep changing it.
            _ if is_file && old.is_linked => Some(0..old.size),
            _ if old.size > 0 || matches!(old.kind(), libc::S_IFDIR | libc::S_IFLNK) => {
                return self.take(root, path, &old);
            }
            _ => None,
        };
        match lost.filter(|range| range.start < range.end.min(old.size)) {
            Some(range) => {
                self.copy_file(&folder::open(fd.as_fd(), libc::O_RDONLY)?, path, &old, range)
            }
            None => Ok(()),
        }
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

    fn copy_file(
        &mut self,
        file: &File,
        path: &[u8],
        old: &Object,
        range: Range<u64>,
    ) -> Result<()> {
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
