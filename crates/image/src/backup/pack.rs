//! Writes a folder as an archive. A guest has made its content, so no link is followed.

use super::header::{self, Entry};
use super::{BLOCK, MAGIC, MAX_DEPTH, MAX_EXTENTS, Summary, VERSION, at, is_archived, padding};
use crate::hash::{BUFFER, Hashing};
use dvs_fs::messages::MAX_XATTR;
use dvs_fs::tree::host::stored;
use dvs_sys::hostfile::{self, Status};
use std::collections::HashMap;
use std::ffi::CString;
use std::fs::File;
use std::io::{BufWriter, Error, Result, Write};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use tar::EntryType;

/// Writes a folder that nobody changes. `progress` gets the bytes written so far.
///
/// # Errors
/// Those of the folder and of the output, and a tree that exceeds the format's limits.
pub fn pack(folder: &Path, to: impl Write, progress: &mut dyn FnMut(u64)) -> Result<Summary> {
    let mut packer = Packer {
        to: Hashing::new(BufWriter::with_capacity(BUFFER, to)),
        progress,
        first_names: HashMap::new(),
        buffer: vec![0; BUFFER],
        summary: Summary::default(),
    };
    let root = File::open(folder)?;
    let status = hostfile::status(root.as_fd())?;
    let root_headers = describe(root.as_fd(), &status, EntryType::Directory, b"./")?.encode()?;
    packer.to.write_all(&header::comment(&format!("{MAGIC}{VERSION}")))?;
    packer.to.write_all(&root_headers)?;
    packer.add_children(root.as_fd(), b"./", 0)?;
    let checksum = header::comment(&packer.to.digest().to_string());
    packer.to.write_all(&[&checksum[..], &root_headers, &[0; 2 * BLOCK]].concat())?;
    packer.to.flush()?;
    Ok(Summary { bytes: packer.to.length, ..packer.summary })
}

struct Packer<'a, W: Write> {
    to: Hashing<BufWriter<W>>,
    progress: &'a mut dyn FnMut(u64),
    /// By inode: the first path of a file, and how many of its names are yet to come.
    first_names: HashMap<u64, (Vec<u8>, u32)>,
    buffer: Vec<u8>,
    summary: Summary,
}

impl<W: Write> Packer<'_, W> {
    fn add_children(&mut self, directory: BorrowedFd<'_>, path: &[u8], depth: usize) -> Result<()> {
        let listed = hostfile::reopen(directory, libc::O_RDONLY | libc::O_NOATIME)
            .and_then(|it| hostfile::entries(it.as_fd(), usize::MAX));
        let mut children = listed.map_err(Error::from).map_err(at(path))?;
        if depth > MAX_DEPTH && !children.is_empty() {
            return Err(at(path)(Error::other(format!("it has more than {MAX_DEPTH} levels"))));
        }
        // Equal volumes give equal archives, which tools with deduplication store once.
        children.sort_unstable_by(|left, right| left.name.cmp(&right.name));
        for child in children {
            let mut path = [path, &child.name].concat();
            let fd = hostfile::path_at(directory, &CString::new(child.name)?)?;
            let status = hostfile::status(fd.as_fd())?;
            let is_directory = status.mode & libc::S_IFMT == libc::S_IFDIR;
            path.extend(is_directory.then_some(b'/'));
            self.add(fd.as_fd(), &status, &path)?;
            if is_directory {
                self.add_children(fd.as_fd(), &path, depth + 1)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, fd: BorrowedFd<'_>, status: &Status, path: &[u8]) -> Result<()> {
        let kind = match status.mode & libc::S_IFMT {
            libc::S_IFREG => EntryType::Regular,
            libc::S_IFDIR => EntryType::Directory,
            libc::S_IFLNK => EntryType::Symlink,
            libc::S_IFIFO => EntryType::Fifo,
            // Its program creates it anew.
            libc::S_IFSOCK => return Ok(()),
            _ => {
                self.summary.warn("device nodes are left out", path);
                return Ok(());
            }
        };
        self.summary.entries += 1;
        (self.progress)(self.to.length);
        let mut entry = describe(fd, status, kind, path).map_err(at(path))?;
        if let Some(target) = self.earlier_name(status, path) {
            entry = Entry { kind: EntryType::Link, target, xattrs: Vec::new(), ..entry };
        }
        if entry.kind != EntryType::Regular {
            return self.to.write_all(&entry.encode().map_err(at(path))?);
        }
        let file = hostfile::reopen(fd, libc::O_RDONLY | libc::O_NOATIME).map(File::from);
        let file = file.map_err(Error::from).map_err(at(path))?;
        let extents = extents(&file, status.size).map_err(at(path))?;
        let data: u64 = extents.iter().map(|it| it.end - it.start).sum();
        entry.sparse_size = (data < status.size).then_some(status.size);
        let map = entry.sparse_size.map(|size| sparse_map(&extents, size)).unwrap_or_default();
        entry.size = map.len() as u64 + data;
        self.to.write_all(&entry.encode().map_err(at(path))?)?;
        self.to.write_all(&map)?;
        for extent in extents {
            for offset in extent.clone().step_by(BUFFER) {
                let chunk = &mut self.buffer[..(extent.end - offset).min(BUFFER as u64) as usize];
                file.read_exact_at(chunk, offset).map_err(at(path))?;
                self.to.write_all(chunk)?;
                (self.progress)(self.to.length);
            }
        }
        self.to.write_all(padding(entry.size))
    }

    fn earlier_name(&mut self, status: &Status, path: &[u8]) -> Option<Vec<u8>> {
        if status.links < 2 || path.ends_with(b"/") {
            return None;
        }
        let earlier = self.first_names.remove(&status.inode);
        let (first, left) = earlier.clone().unwrap_or((path.into(), status.links));
        self.first_names.extend((left > 1).then_some((status.inode, (first, left - 1))));
        earlier.map(|(first, _)| first)
    }
}

fn describe(fd: BorrowedFd<'_>, status: &Status, kind: EntryType, path: &[u8]) -> Result<Entry> {
    let has_xattrs = matches!(kind, EntryType::Regular | EntryType::Directory);
    let own = dvs_store::folders::own_uid();
    let mark = if has_xattrs && status.uid == own { stored::read_mark(fd)?.owner } else { None };
    let real = if own == 0 { (status.uid, status.gid) } else { (0, 0) };
    let (uid, gid, mode) = mark.unwrap_or((real.0, real.1, status.mode));
    let names = match hostfile::list_xattrs(fd, MAX_XATTR) {
        _ if kind == EntryType::Symlink => Vec::new(),
        Err(error) if error.errno == libc::EOPNOTSUPP => Vec::new(),
        names => names?,
    };
    let pair = |name: &[u8]| {
        Ok((name.to_vec(), hostfile::get_xattr(fd, &CString::new(name)?, MAX_XATTR)?))
    };
    let mut xattrs: Vec<_> =
        names.split(|it| *it == 0).filter(|it| is_archived(it)).map(pair).collect::<Result<_>>()?;
    xattrs.sort_unstable();
    Ok(Entry {
        kind,
        path: path.into(),
        target: if kind == EntryType::Symlink { hostfile::read_link(fd)? } else { Vec::new() },
        owner: (uid, gid),
        mode: mode & 0o7777,
        accessed: status.accessed,
        modified: status.modified,
        xattrs,
        size: 0,
        sparse_size: None,
    })
}

/// The ranges of a file that are not holes.
fn extents(file: &File, size: u64) -> Result<Vec<Range<u64>>> {
    let seek = |offset, whence: i32| hostfile::seek(file.as_fd(), offset, whence.cast_unsigned());
    let (mut extents, mut offset) = (Vec::new(), 0);
    while offset < size {
        let start = match seek(offset, libc::SEEK_DATA) {
            Err(error) if error.errno == libc::ENXIO => break,
            start => start?,
        };
        // The map needs one more entry for a hole at the end.
        offset = if extents.len() + 2 < MAX_EXTENTS { seek(start, libc::SEEK_HOLE)? } else { size };
        extents.push(start..offset);
    }
    Ok(extents)
}

/// The number of extents, then the offset and length of each, in decimal lines.
fn sparse_map(extents: &[Range<u64>], size: u64) -> Vec<u8> {
    // GNU tar takes the file's length from the last extent.
    let last = extents.last().is_none_or(|it| it.end < size).then_some(size..size);
    let mut map = format!("{}\n", extents.len() + usize::from(last.is_some())).into_bytes();
    for extent in extents.iter().chain(&last) {
        map.extend(format!("{}\n{}\n", extent.start, extent.end - extent.start).bytes());
    }
    map.extend(padding(map.len() as u64));
    map
}
