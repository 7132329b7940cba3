//! Reads a replicated folder. A guest has made its content, so no link is followed and no special file is opened.

use crate::change::{CHUNK, Hash, Inspection, Object, WINDOW};
use dvs_fs::messages::MAX_XATTR;
use dvs_sys::hostfile::{self, Status};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Result};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

static ZEROS: [u8; CHUNK as usize] = [0; CHUNK as usize];

#[derive(Debug)]
pub(crate) struct Folder(pub(crate) File);

impl Folder {
    pub(crate) fn open(path: &Path) -> Result<Folder> {
        File::open(path).map(Folder)
    }

    /// An `O_PATH` descriptor for a path of any length.
    pub(crate) fn resolve(&self, mut path: &[u8]) -> Result<OwnedFd> {
        let mut above: Option<OwnedFd> = None;
        loop {
            let end = path
                .get(..libc::PATH_MAX as usize)
                .map_or(path.len(), |start| split(start).0.len());
            let part = if path.is_empty() { c".".into() } else { CString::new(&path[..end])? };
            let fd =
                hostfile::path_beneath(above.as_ref().map_or(self.0.as_fd(), AsFd::as_fd), &part)?;
            let Some(rest) = path.get(end + 1..) else { return Ok(fd) };
            (above, path) = (Some(fd), rest);
        }
    }

    /// The object at a path, if there is one.
    pub(crate) fn find(&self, path: &[u8]) -> Result<Option<(OwnedFd, Object)>> {
        match self.resolve(path) {
            Err(error) if is_absent(&error) => Ok(None),
            fd => fd.and_then(|fd| describe(fd.as_fd()).map(|object| Some((fd, object)))),
        }
    }

    /// The directory of a path, and the name in it.
    pub(crate) fn place(&self, path: &[u8]) -> Result<(OwnedFd, CString)> {
        let (parent, name) = split(path);
        dvs_fs::tree::check_name(name).map_err(|_| io::ErrorKind::InvalidData)?;
        Ok((self.resolve(parent)?, CString::new(name)?))
    }

    pub(crate) fn inspect(&self, path: &[u8], offset: u64, with_data: bool) -> Result<Inspection> {
        let mut found = Inspection { next: u64::MAX, ..Inspection::default() };
        let Some((fd, object)) = self.find(path)? else { return Ok(found) };
        if object.kind() == libc::S_IFDIR && offset == 0 {
            found.names = names(fd.as_fd())?;
        } else if object.kind() == libc::S_IFREG {
            let file = open(fd.as_fd(), libc::O_RDONLY)?;
            let hash_at =
                |offset| read_chunk(&file, offset).map_or(Some(ByteBuf::new()), |data| hash(&data));
            found.hashes = window(offset, object.size).map(hash_at).collect();
            found.next = next_data(&file, offset.saturating_add(WINDOW));
            if with_data {
                found.data = read_chunk(&file, offset)?.into();
            }
        }
        Ok(Inspection { object: Some(object), ..found })
    }
}

pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP))
}

pub(crate) fn absent() -> io::Error {
    io::Error::from_raw_os_error(libc::ENOENT)
}

/// A path's parent and last name.
pub(crate) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    path.iter()
        .rposition(|byte| *byte == b'/')
        .map_or((&[], path), |at| (&path[..at], &path[at + 1..]))
}

/// The directories above a path, from the root down.
pub(crate) fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..path.len()).filter(|end| *end == 0 || path[*end] == b'/').map(|end| &path[..end])
}

pub(crate) fn join(parent: &[u8], name: &[u8]) -> Vec<u8> {
    if parent.is_empty() { name.to_vec() } else { [parent, name].join(&b'/') }
}

pub(crate) fn kind(status: &Status) -> u32 {
    status.mode & libc::S_IFMT
}

/// Opens a regular file, or a directory for reading.
pub(crate) fn open(fd: BorrowedFd<'_>, access: i32) -> Result<File> {
    match (kind(&hostfile::status(fd)?), access) {
        (libc::S_IFREG, _) | (libc::S_IFDIR, libc::O_RDONLY) => {
            Ok(hostfile::reopen(fd, access | libc::O_NOATIME)?.into())
        }
        _ => Err(absent()),
    }
}

pub(crate) fn describe(fd: BorrowedFd<'_>) -> Result<Object> {
    let status = hostfile::status(fd)?;
    let kind = kind(&status);
    // A whiteout has no attributes that matter.
    if kind == libc::S_IFCHR && status.rdev == (0, 0) {
        return Ok(Object { mode: kind, ..Object::default() });
    }
    Ok(Object {
        id: (&status).into(),
        is_linked: status.links > 1 && kind != libc::S_IFDIR,
        mode: status.mode,
        owner: (dvs_sys::process::effective_ids().0 == 0).then_some((status.uid, status.gid)),
        size: if kind == libc::S_IFREG { status.size } else { 0 },
        accessed: status.accessed,
        modified: status.modified,
        target: if kind == libc::S_IFLNK {
            hostfile::read_link(fd)?.into()
        } else {
            ByteBuf::new()
        },
        xattrs: if kind == libc::S_IFLNK { BTreeMap::new() } else { xattrs(fd)? },
    })
}

/// The guest's extended attributes and ACLs, and the tree's marks.
pub(crate) fn xattrs(fd: BorrowedFd<'_>) -> Result<BTreeMap<ByteBuf, ByteBuf>> {
    let names = match hostfile::list_xattrs(fd, MAX_XATTR) {
        Err(error) if error.errno == libc::EOPNOTSUPP => Vec::new(),
        names => names?,
    };
    let is_ours = |name: &&[u8]| {
        name.starts_with(b"user.")
            || name.starts_with(b"system.posix_acl_")
            || *name == dvs_fs::tree::host::xattr::CAPABILITY
    };
    let pair = |name: &[u8]| {
        Ok((ByteBuf::from(name), hostfile::get_xattr(fd, &CString::new(name)?, MAX_XATTR)?.into()))
    };
    names.split(|byte| *byte == 0).filter(is_ours).map(pair).collect()
}

pub(crate) fn names(directory: BorrowedFd<'_>) -> Result<BTreeSet<ByteBuf>> {
    let entries = hostfile::entries(open(directory, libc::O_RDONLY)?.as_fd(), usize::MAX)?;
    Ok(entries.into_iter().map(|entry| entry.name.into()).collect())
}

/// The offsets of the chunks in the window that starts at `offset`.
pub(crate) fn window(offset: u64, size: u64) -> impl Iterator<Item = u64> {
    (offset..size.min(offset.saturating_add(WINDOW))).step_by(CHUNK as usize)
}

/// Reads a chunk, which is short only at the end of the file.
pub(crate) fn read_chunk(file: &File, offset: u64) -> Result<Vec<u8>> {
    let mut data = Vec::with_capacity(ZEROS.len());
    while let (done, rest @ 1..) = (data.len() as u64, ZEROS.len() - data.len())
        && hostfile::read_onto(file.as_fd(), &mut data, rest, offset + done)? > 0
    {}
    Ok(data)
}

/// After a bulk write, starts the write-back of each window that it has completed. The disk then works while data
/// still arrives, and a later sync of anything on it has little to wait for.
pub(crate) fn write_behind(fd: BorrowedFd<'_>, offset: u64, length: usize) {
    let [start, end] = [offset, offset + length as u64].map(|it| it - it % WINDOW);
    if length as u64 >= CHUNK && start < end {
        // The next sync reports errors.
        let _ = open(fd, libc::O_RDONLY)
            .map(|it| hostfile::start_writeback(it.as_fd(), start, end - start));
    }
}

/// The first chunk from `offset` on that is not a hole.
pub(crate) fn next_data(file: &File, offset: u64) -> u64 {
    match hostfile::seek(file.as_fd(), offset, libc::SEEK_DATA.cast_unsigned()) {
        Ok(start) => start - start % CHUNK,
        Err(error) if error.errno == libc::ENXIO => u64::MAX,
        Err(_) => offset,
    }
}

pub(crate) fn hash(chunk: &[u8]) -> Hash {
    (!ZEROS.starts_with(chunk))
        .then(|| ByteBuf::from(ring::digest::digest(&ring::digest::SHA256, chunk).as_ref()))
}

pub(crate) fn has_hash(chunk: &[u8], expected: &Hash) -> bool {
    if expected.is_none() { ZEROS.starts_with(chunk) } else { hash(chunk) == *expected }
}
