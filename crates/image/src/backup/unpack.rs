//! Unpacks an untrusted archive.
//!
//! Every object is created exclusively, by a single name in a directory that this reader has made and holds open. No
//! link is followed, and nothing is replaced.

use super::header::{self, Entry, Item, damaged, parse_number};
use super::{BLOCK, MAGIC, MAX_DEPTH, MAX_EXTENTS, Summary, VERSION, at, is_archived, padding};
use crate::hash::{BUFFER, Hashing};
use dvs_fs::tree::host::xattr::CAPABILITY;
use dvs_sys::hostfile::{self, SetTime};
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Error, ErrorKind, Read, Result, Write};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;
use tar::EntryType;

/// Most zeros after the end. Tapes and `dd` add some.
const MAX_PADDING: u64 = 16 << 20;

/// Creates `folder` from an archive, which may be compressed, and makes it durable. After an error the caller must
/// remove what there is. `progress` gets the bytes read so far.
///
/// With `is_replicated`, an ordinary user stores every mode in a mark, so that the daemon can use all files.
///
/// # Errors
/// The archive is cut, damaged or of another format; or those of the disk.
pub fn unpack(
    from: impl Read,
    folder: &Path,
    is_replicated: bool,
    progress: &mut dyn FnMut(u64),
) -> Result<Summary> {
    let from = crate::layer::decompress(Counted { from, bytes: 0, progress })?;
    let mut from = Verified { from, hashing: Hashing::new(io::sink()) };
    check_version(&mut from)?;
    std::fs::DirBuilder::new().mode(0o700).create(folder)?;
    let mut unpacker = Unpacker {
        root: File::open(folder)?,
        open: Vec::new(),
        is_replicated,
        buffer: vec![0; BUFFER],
        summary: Summary::default(),
    };
    unpacker.unpack(&mut from).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => {
            Error::other(format!("the archive is cut after {} bytes", from.hashing.length))
        }
        _ => error,
    })?;
    hostfile::sync_file_system(unpacker.root.as_fd())?;
    Ok(Summary { bytes: from.hashing.length, ..unpacker.summary })
}

fn check_version(from: &mut impl Read) -> Result<()> {
    let version = match header::read(from) {
        Ok(Item::Comment(text)) => {
            text.strip_prefix(MAGIC.as_bytes()).and_then(parse_number::<u32>)
        }
        Err(error) if error.raw_os_error().is_some() => return Err(error),
        _ => None,
    };
    match version {
        Some(VERSION) => Ok(()),
        Some(other) => Err(Error::other(format!(
            "the archive has version {other}, and this dvs knows {VERSION}; upgrade dvs"
        ))),
        None => Err(Error::other(
            "it is not an archive of dvs volume backup, or its start is cut or damaged (decompress zstd --long first; for other archives, use dvs cp)",
        )),
    }
}

struct Counted<'a, R> {
    from: R,
    bytes: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let length = self.from.read(buffer)?;
        self.bytes += length as u64;
        (self.progress)(self.bytes);
        Ok(length)
    }
}

struct Verified<R> {
    from: R,
    hashing: Hashing<io::Sink>,
}

impl<R: Read> Read for Verified<R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let length = self.from.read(buffer)?;
        self.hashing.write_all(&buffer[..length]).map(|()| length)
    }
}

struct Unpacker {
    root: File,
    /// The directories above the next entry. They get their attributes when they are complete.
    open: Vec<(OwnedFd, Entry)>,
    is_replicated: bool,
    buffer: Vec<u8>,
    summary: Summary,
}

impl Unpacker {
    fn unpack(&mut self, from: &mut Verified<impl Read>) -> Result<()> {
        let root = match header::read(from)? {
            Item::Entry(root) if root.kind == EntryType::Directory && root.path == b"./" => root,
            _ => return Err(damaged("it does not start with the root")),
        };
        let end = [&root.encode()?[..], &[0; 2 * BLOCK]].concat();
        self.open.push((self.root.try_clone()?.into(), root));
        loop {
            let digest = from.hashing.digest();
            match header::read(from)? {
                Item::Entry(entry) => self.add(&entry, from).map_err(at(&entry.path))?,
                Item::Comment(checksum) if checksum == digest.to_string().as_bytes() => break,
                Item::Comment(_) => return Err(damaged("its checksum is wrong")),
            }
        }
        let mut found = vec![0; end.len()];
        from.read_exact(&mut found)?;
        if found != end {
            return Err(damaged("its end is invalid"));
        }
        found.clear();
        from.take(MAX_PADDING + 1).read_to_end(&mut found)?;
        if found.len() as u64 > MAX_PADDING || found.iter().any(|it| *it != 0) {
            return Err(damaged("other data follows its end"));
        }
        self.close_down_to(0)
    }

    fn close_down_to(&mut self, depth: usize) -> Result<()> {
        for (fd, entry) in self.open.split_off(depth).iter().rev() {
            self.set_attributes(fd.as_fd(), entry).map_err(at(&entry.path))?;
        }
        Ok(())
    }

    fn add(&mut self, entry: &Entry, from: &mut impl Read) -> Result<()> {
        let is_directory = entry.kind == EntryType::Directory;
        let path = if is_directory { entry.path.strip_suffix(b"/") } else { Some(&entry.path[..]) };
        let (parent, name) = path.and_then(split).ok_or_else(|| damaged("the path is invalid"))?;
        let depth =
            self.open.iter().rposition(|(_, it)| it.path == parent).filter(|it| *it <= MAX_DEPTH);
        let depth = depth
            .ok_or_else(|| damaged("the entry is too deep, or does not follow its directory"))?;
        if entry.kind != EntryType::Regular && entry.size > 0 {
            return Err(damaged("only a regular file can have content"));
        }
        self.close_down_to(depth + 1)?;
        self.summary.entries += 1;
        let parent = self.open[depth].0.as_fd();
        match entry.kind {
            EntryType::Regular => {
                let file = File::from(hostfile::create_at(parent, &name, libc::O_WRONLY, 0o600)?);
                self.fill(&file, entry, from)?;
                return self.set_attributes(file.as_fd(), entry);
            }
            EntryType::Link => {
                let (directory, original) = self.resolve(&entry.target)?;
                return Ok(hostfile::link_at(directory.as_fd(), &original, parent, &name)?);
            }
            EntryType::Directory => hostfile::make_directory_at(parent, &name, 0o700)?,
            EntryType::Symlink => {
                hostfile::make_link_at(&CString::new(&*entry.target)?, parent, &name)?;
            }
            EntryType::Fifo => hostfile::make_node_at(parent, &name, libc::S_IFIFO | 0o600)?,
            _ => return Err(damaged("a volume has no entries of this type")),
        }
        let fd = hostfile::path_at(parent, &name)?;
        if is_directory {
            self.open.push((fd, entry.clone()));
            return Ok(());
        }
        self.set_attributes(fd.as_fd(), entry)
    }

    /// The directory of an earlier entry, and its name there.
    fn resolve(&self, path: &[u8]) -> Result<(OwnedFd, CString)> {
        let invalid = || damaged("the target of the hard link is invalid");
        let (parent, name) = split(path).ok_or_else(invalid)?;
        let mut directory = OwnedFd::from(self.root.try_clone()?);
        for name in
            parent.strip_prefix(b"./").ok_or_else(invalid)?.split_inclusive(|it| *it == b'/')
        {
            let name = checked_name(&name[..name.len() - 1]).ok_or_else(invalid)?;
            directory =
                hostfile::open_beneath(directory.as_fd(), &name, libc::O_PATH | libc::O_DIRECTORY)
                    .map_err(|_| invalid())?;
        }
        Ok((directory, name))
    }

    fn fill(&mut self, file: &File, entry: &Entry, from: &mut impl Read) -> Result<()> {
        let extents = match entry.sparse_size {
            Some(length) => read_map(from, entry.size, length)?,
            None => Vec::from_iter(Some(0..entry.size)),
        };
        for extent in extents {
            for offset in extent.clone().step_by(BUFFER) {
                let chunk = &mut self.buffer[..(extent.end - offset).min(BUFFER as u64) as usize];
                from.read_exact(chunk)?;
                file.write_all_at(chunk, offset)?;
            }
        }
        entry.sparse_size.map_or(Ok(()), |length| file.set_len(length))?;
        from.read_exact(&mut self.buffer[..padding(entry.size).len()])
    }

    fn set_attributes(&mut self, fd: BorrowedFd<'_>, entry: &Entry) -> Result<()> {
        let is_root = dvs_store::folders::own_uid() == 0;
        let mode = hostfile::status(fd)?.mode & libc::S_IFMT | entry.mode;
        // A container without subordinate ids ignores marks, and has only this owner.
        if !is_root
            && !self.is_replicated
            && entry.owner == (0, 0)
            && entry.kind != EntryType::Symlink
        {
            hostfile::set_mode(fd, mode)?;
        } else {
            crate::set_owner(fd, entry.owner, mode)?;
        }
        for (name, value) in &entry.xattrs {
            if !is_archived(name) || entry.kind == EntryType::Symlink {
                return Err(damaged("a volume cannot have this extended attribute"));
            }
            match hostfile::set_xattr(fd, &CString::new(&**name)?, value, 0) {
                Err(error)
                    if !is_root
                        && name == CAPABILITY
                        && matches!(error.errno, libc::EPERM | libc::EINVAL) =>
                {
                    self.summary.warn("only root can restore file capabilities", &entry.path);
                }
                Err(error) => {
                    let name = [b"attribute ", &name[..]].concat();
                    return Err(at(&name)(error.into()));
                }
                Ok(()) => {}
            }
        }
        let [accessed, modified] =
            [entry.accessed, entry.modified].map(|it| SetTime::To(it.0, it.1));
        Ok(hostfile::set_times(fd, accessed, modified)?)
    }
}

fn checked_name(name: &[u8]) -> Option<CString> {
    CString::new(name).ok().filter(|_| !matches!(name, b"" | b"." | b".."))
}

/// A path's directory, with its last `/`, and the name in it.
fn split(path: &[u8]) -> Option<(&[u8], CString)> {
    let (parent, name) = path.split_at(path.iter().rposition(|it| *it == b'/')? + 1);
    Some((parent, checked_name(name)?))
}

/// Reads the extents of a sparse file that takes `stored` bytes of the archive and has this length.
fn read_map(from: &mut impl Read, stored: u64, length: u64) -> Result<Vec<Range<u64>>> {
    let (invalid, mut consumed) = (|| damaged("the map of holes is invalid"), 0);
    let mut number = || {
        let (mut digits, mut byte) = (Vec::new(), [0]);
        while digits.len() <= 20 {
            from.read_exact(&mut byte)?;
            consumed += 1;
            if byte == *b"\n" {
                return parse_number::<u64>(&digits).ok_or_else(invalid);
            }
            digits.push(byte[0]);
        }
        Err(invalid())
    };
    let count = Some(number()?).filter(|it| *it <= MAX_EXTENTS as u64).ok_or_else(invalid)?;
    let (mut extents, mut end, mut data) = (Vec::new(), 0, 0);
    for _ in 0..count {
        let (start, size) = (number()?, number()?);
        end = start
            .checked_add(size)
            .filter(|it| start >= end && *it <= length)
            .ok_or_else(invalid)?;
        data += size;
        extents.push(start..end);
    }
    let rest = padding(consumed).len();
    from.read_exact(&mut [0; BLOCK][..rest])?;
    if stored.checked_sub(consumed + rest as u64) == Some(data) {
        Ok(extents)
    } else {
        Err(invalid())
    }
}
