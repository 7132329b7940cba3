//! Computes the changes that undo a change. They name objects by their paths at that time, so they hold in reverse order.

use crate::apply::Applier;
use crate::change::{CHUNK, Change, FileId, Object, Target};
use crate::folder::{self, Folder, is_absent, join};
use std::collections::{HashMap, HashSet};
use std::io::{self, Result};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

/// Takes the steps of an inverse. `true` begins the next one, and the steps of one are applied in the given order.
type Output<'a> = dyn FnMut(bool, &Change<'_>) -> Result<()> + 'a;

/// An object whose attributes at the savepoint are in the log, or that is newer.
#[derive(Default)]
struct Touched {
    /// Its size at the savepoint.
    size: u64,
    /// The offsets of the chunks that are in the log.
    saved: HashSet<u64>,
    /// It was created after the savepoint.
    is_new: bool,
}

/// Remembers what has changed since one savepoint, so that each chunk is stored once.
#[derive(Default)]
pub(super) struct Inverter {
    /// By inode number.
    touched: HashMap<u64, Touched>,
    /// The change in progress puts a new object at its path.
    is_creating: bool,
}

fn has_several_names() -> io::Error {
    io::Error::other("a file with several hard links has changed")
}

fn target(path: &[u8]) -> Target<'_> {
    Target { id: FileId::default(), path: Some(path.into()) }
}

/// The object at a path. It has no id, so that it is never taken for an alias.
fn find(root: &Folder, path: &[u8]) -> Result<Option<(OwnedFd, u64, Object)>> {
    match root.find(path)? {
        Some((_, object)) if object.is_linked => Err(has_several_names()),
        found => Ok(found.map(|(fd, it)| (fd, it.id.0, Object { id: FileId::default(), ..it }))),
    }
}

impl Inverter {
    pub(super) fn invert(
        &mut self,
        applier: &Applier,
        change: &Change<'_>,
        out: &mut Output<'_>,
    ) -> Result<()> {
        let root = &applier.root;
        // The times of a directory are restored after its entries.
        let names = match *change {
            Change::Create(path, _) | Change::Ensure(path, _) | Change::Remove(path) => vec![path],
            Change::Rename(from, to, _) => vec![from, to],
            _ => Vec::new(),
        };
        names.iter().try_for_each(|path| self.edit(root, folder::split(path).0, 0..0, out))?;
        let path_of = |target: Target<'_>| match applier.has_alias(target.id)? {
            true => Err(has_several_names()),
            false => Ok(target.path.map(|it| it.to_vec())),
        };
        let mut edit = |target, destroyed: Range<u64>| {
            path_of(target)?.map_or(Ok(()), |path| self.edit(root, &path, destroyed, out))
        };
        match *change {
            Change::Write(target, offset, data, _) => {
                edit(target, offset..offset + data.len() as u64)
            }
            Change::SetAttributes(target, ref object) => edit(target, object.size..u64::MAX),
            Change::Allocate(target, mode, offset, length) => {
                match mode.cast_signed() & !libc::FALLOC_FL_KEEP_SIZE {
                    0 => edit(target, 0..0),
                    libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE => {
                        edit(target, offset..offset.saturating_add(length))
                    }
                    _ => edit(target, offset..u64::MAX),
                }
            }
            Change::Ensure(_, ref object)
                if object.is_linked || applier.has_alias(object.id)? =>
            {
                Err(has_several_names())
            }
            Change::Ensure(path, ref object) => match find(root, path)? {
                Some((.., old)) if (old.kind(), &old.target) == (object.kind(), &object.target) => {
                    self.edit(root, path, object.size..u64::MAX, out)
                }
                _ => self.create(root, path, out),
            },
            Change::Create(path, _) => self.create(root, path, out),
            Change::Remove(path) => self.recreate(root, path, true, out),
            Change::Rename(from, to, flags) => {
                if root.find(from)?.is_none() || !has_parent(root, to)? {
                    return Ok(());
                }
                if flags == libc::RENAME_EXCHANGE {
                    return out(true, change);
                }
                out(true, &Change::Rename(to, from, 0))?;
                self.recreate(root, to, false, out)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn applied(&mut self, applier: &Applier, change: &Change<'_>) -> Result<()> {
        if let (true, Change::Create(path, _) | Change::Ensure(path, _)) =
            (std::mem::take(&mut self.is_creating), change)
        {
            let new = applier.root.find(path)?.map(|(_, object)| object.id.0);
            self.touched
                .extend(new.map(|inode| (inode, Touched { is_new: true, ..Touched::default() })));
        }
        Ok(())
    }

    fn create(&mut self, root: &Folder, path: &[u8], out: &mut Output<'_>) -> Result<()> {
        self.is_creating = has_parent(root, path)?;
        if !self.is_creating {
            return Ok(());
        }
        out(true, &Change::Remove(path.into()))?;
        self.recreate(root, path, false, out)
    }

    /// Stores an object's attributes, and the content that a change destroys.
    fn edit(
        &mut self,
        root: &Folder,
        path: &[u8],
        destroyed: Range<u64>,
        out: &mut Output<'_>,
    ) -> Result<()> {
        let Some((fd, inode, object)) = find(root, path)? else { return Ok(()) };
        if object.kind() == libc::S_IFCHR {
            return Ok(());
        }
        let is_first = !self.touched.contains_key(&inode);
        let touched = self
            .touched
            .entry(inode)
            .or_insert(Touched { size: object.size, ..Touched::default() });
        if is_first {
            out(true, &Change::SetAttributes(target(path), object.clone()))?;
        }
        let (mut offset, end) =
            (destroyed.start - destroyed.start % CHUNK, destroyed.end.min(touched.size));
        if destroyed.start >= end {
            return Ok(());
        }
        let file = folder::open(fd.as_fd(), libc::O_RDONLY)?;
        while offset < end {
            if touched.saved.insert(offset) {
                let mut data = folder::read_chunk(&file, offset)?;
                data.resize(CHUNK.min(touched.size - offset) as usize, 0);
                out(true, &Change::Write(target(path), offset, data[..].into(), object.modified))?;
            }
            offset += CHUNK;
        }
        Ok(())
    }

    /// Adds the steps that create what is at and below a path now.
    fn recreate(
        &mut self,
        root: &Folder,
        top: &[u8],
        mut is_first: bool,
        out: &mut Output<'_>,
    ) -> Result<()> {
        let mut out = |change: &Change<'_>| out(std::mem::take(&mut is_first), change);
        let mut waiting = vec![top.to_vec()];
        while let Some(path) = waiting.pop() {
            let Some((fd, inode, object)) = find(root, &path)? else { continue };
            let is_new = self.touched.remove(&inode).is_some_and(|it| it.is_new);
            if object.kind() == libc::S_IFDIR {
                waiting.extend(folder::names(fd.as_fd())?.iter().map(|name| join(&path, name)));
            } else if object.kind() == libc::S_IFREG {
                out(&Change::Stage)?;
                let file = folder::open(fd.as_fd(), libc::O_RDONLY)?;
                let mut offset = if is_new { u64::MAX } else { folder::next_data(&file, 0) };
                while offset < object.size {
                    out(&Change::WriteStaged(
                        offset,
                        folder::read_chunk(&file, offset)?[..].into(),
                    ))?;
                    offset = folder::next_data(&file, offset + CHUNK);
                }
            }
            out(&Change::Create(path[..].into(), object))?;
        }
        Ok(())
    }
}

fn has_parent(root: &Folder, path: &[u8]) -> Result<bool> {
    match root.place(path) {
        Err(error) if is_absent(&error) => Ok(false),
        found => found
            .and_then(|(parent, _)| Ok(folder::describe(parent.as_fd())?.kind() == libc::S_IFDIR)),
    }
}
