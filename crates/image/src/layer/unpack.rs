//! Unpacks an untrusted tar stream into a folder.
//!
//! Every object is created relative to a descriptor of its parent, which is opened beneath the folder without following
//! links. A symbolic link in an entry's path is resolved here, as if the folder were the root.

use super::headers::Fields;
use super::{MAX_BYTES, MAX_DEPTH, MAX_ENTRIES, at, is_portable_xattr, set_owner};
use crate::hash::BUFFER;
use dvs_fs::config::{IDS, NOBODY};
use dvs_sys::hostfile::{self, SetTime};
use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io::{self, Error, Read, Result, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use tar::{Entry, EntryType, Header};

/// Most bytes of the headers of one entry, which `tar` holds in memory.
const MAX_HEADERS: u64 = 1 << 20;

/// Unpacks a stream into an empty folder that nobody else changes. Device nodes are skipped.
pub(crate) fn unpack(from: impl Read, folder: &Path) -> Result<()> {
    unpack_with_implied(from, folder).map(drop)
}

/// Also returns the directories that the stream does not list, as absolute paths inside the folder.
pub(crate) fn unpack_with_implied(from: impl Read, folder: &Path) -> Result<HashSet<PathBuf>> {
    unpack_within(from, folder, (MAX_ENTRIES, MAX_BYTES))
}

pub(super) fn unpack_within(
    from: impl Read,
    folder: &Path,
    (entries, bytes): (usize, u64),
) -> Result<HashSet<PathBuf>> {
    let (budget, headers) = (Cell::new(MAX_HEADERS), RefCell::new(Some(Vec::new())));
    let mut archive = tar::Archive::new(Budgeted { from, budget: &budget, headers: &headers });
    let mut unpacker = Unpacker {
        folder,
        root: File::open(folder)?,
        parent: None,
        buffer: vec![0; BUFFER],
        entries: Cell::new(0),
        implied: RefCell::default(),
    };
    let mut total = 0_u64;
    for entry in archive.entries()? {
        let mut entry = entry.map_err(|error| {
            Error::other(format!("the tar stream is invalid: {:.80}", error.to_string()))
        })?;
        total = total.saturating_add(entry.size());
        unpacker.entries.update(|count| count + 1);
        if unpacker.entries.get() > entries || total > bytes {
            return Err(Error::other(format!(
                "it exceeds the limit of {entries} entries or {bytes} bytes"
            )));
        }
        budget.set(entry.size() + MAX_HEADERS);
        let fields = Fields::parse(&headers.take().unwrap_or_default())?;
        if fields.size.is_some_and(|size| size != entry.size()) {
            return Err(at(&fields.path)(Error::other("its headers give two sizes")));
        }
        unpacker.add(&fields, &mut entry).map_err(at(&fields.path))?;
        io::copy(&mut entry, &mut io::sink())?;
        budget.set(MAX_HEADERS);
        headers.replace(Some(Vec::new()));
    }
    let inside = |path: &PathBuf| Some(Path::new("/").join(path.strip_prefix(folder).ok()?));
    Ok(unpacker.implied.take().iter().filter_map(inside).collect())
}

/// A reader that fails when its budget of bytes is spent.
struct Budgeted<'a, R> {
    from: R,
    budget: &'a Cell<u64>,
    /// Between two entries, the bytes that were read since the first.
    headers: &'a RefCell<Option<Vec<u8>>>,
}

impl<R: Read> Read for Budgeted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let length = self.from.read(buffer)?;
        let left = self.budget.get().checked_sub(length as u64);
        self.budget.set(
            left.ok_or_else(|| Error::other(format!("a header exceeds {MAX_HEADERS} bytes")))?,
        );
        if let Some(headers) = &mut *self.headers.borrow_mut() {
            headers.extend(&buffer[..length]);
        }
        Ok(length)
    }
}

/// The directory of the last entry. Its modification time is restored when it is dropped.
struct Parent {
    /// As the stream names it.
    named: PathBuf,
    /// On the host, without links.
    real: PathBuf,
    fd: OwnedFd,
    modified: SetTime,
}

impl Drop for Parent {
    fn drop(&mut self) {
        let _ = hostfile::set_times(self.fd.as_fd(), SetTime::Keep, self.modified);
    }
}

struct Unpacker<'a> {
    folder: &'a Path,
    root: File,
    parent: Option<Parent>,
    buffer: Vec<u8>,
    /// Includes the directories that the stream only implies.
    entries: Cell<usize>,
    /// Those directories, on the host.
    implied: RefCell<HashSet<PathBuf>>,
}

impl Unpacker<'_> {
    fn add(&mut self, fields: &Fields, entry: &mut Entry<'_, impl Read>) -> Result<()> {
        let path = &fields.path;
        let kind = match entry.header().entry_type() {
            EntryType::Regular if path.as_os_str().as_bytes().ends_with(b"/") => libc::S_IFDIR,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Link => {
                libc::S_IFREG
            }
            EntryType::Directory => libc::S_IFDIR,
            EntryType::Symlink => libc::S_IFLNK,
            EntryType::Fifo => libc::S_IFIFO,
            _ => return Ok(()),
        };
        let Some((directory, name)) = split(path)? else {
            return if kind == libc::S_IFDIR {
                set_attributes(self.root.as_fd(), kind, entry.header(), fields)
            } else {
                Err(Error::other("the root is not a directory"))
            };
        };
        let cached = self.parent.take().filter(|parent| parent.named == directory);
        let parent = cached.map_or_else(|| self.open_parent(directory), Ok)?;
        let created = match self.create(parent.fd.as_fd(), &name, (kind, &fields.link), entry) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                let existing = hostfile::path_at(parent.fd.as_fd(), &name)?;
                if kind == libc::S_IFDIR
                    && hostfile::status(existing.as_fd())?.mode & libc::S_IFMT == kind
                {
                    self.implied
                        .get_mut()
                        .remove(&parent.real.join(OsStr::from_bytes(name.as_bytes())));
                    existing
                } else {
                    dvs_store::folders::remove_tree(
                        &parent.real.join(OsStr::from_bytes(name.as_bytes())),
                    )?;
                    self.create(parent.fd.as_fd(), &name, (kind, &fields.link), entry)?
                }
            }
            created => created?,
        };
        self.parent = Some(parent);
        if entry.header().entry_type().is_hard_link() {
            Ok(())
        } else {
            set_attributes(created.as_fd(), kind, entry.header(), fields)
        }
    }

    fn create(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &CStr,
        (kind, target): (u32, &Path),
        entry: &mut Entry<'_, impl Read>,
    ) -> Result<OwnedFd> {
        match kind {
            _ if entry.header().entry_type().is_hard_link() => {
                let (directory, original) = split(target)?.ok_or(io::ErrorKind::IsADirectory)?;
                match hostfile::link_at(
                    self.open_parent(directory)?.fd.as_fd(),
                    &original,
                    parent,
                    name,
                ) {
                    Err(error) if error.errno == libc::ENOENT => {
                        return Err(at(target)(Error::other(
                            "the target of this hard link is not in the layer",
                        )));
                    }
                    linked => linked?,
                }
            }
            libc::S_IFDIR => hostfile::make_directory_at(parent, name, 0o700)?,
            libc::S_IFLNK => hostfile::make_link_at(&c_string(target.as_os_str())?, parent, name)?,
            libc::S_IFIFO => hostfile::make_node_at(parent, name, kind | 0o600)?,
            _ => {
                let mut file =
                    File::from(hostfile::create_at(parent, name, libc::O_WRONLY, 0o600)?);
                let mut left = entry.size();
                while left > 0 {
                    let chunk = &mut self.buffer[..left.min(BUFFER as u64) as usize];
                    entry.read_exact(chunk).map_err(|error| {
                        Error::other(format!("the stream is cut or damaged ({error})"))
                    })?;
                    file.write_all(chunk)?;
                    left -= chunk.len() as u64;
                }
                return Ok(file.into());
            }
        }
        Ok(hostfile::path_at(parent, name)?)
    }

    /// Opens a directory, and creates it if it is missing.
    fn open_parent(&self, named: PathBuf) -> Result<Parent> {
        let open = |from: BorrowedFd<'_>, path: &OsStr| {
            Ok::<_, Error>(hostfile::open_beneath(from, &c_string(path)?, libc::O_DIRECTORY)?)
        };
        let on_host = |path: &Path| self.folder.join(path.strip_prefix("/").unwrap_or(path));
        let (real, fd) = match open(self.root.as_fd(), named.as_os_str()) {
            Ok(fd) => (on_host(&named), fd),
            Err(_) => {
                let resolved =
                    dvs_sys::symlinks::resolve(&named, |link| on_host(link).read_link().ok());
                let resolved = resolved
                    .filter(|it| it.iter().count() <= MAX_DEPTH)
                    .ok_or(Error::from_raw_os_error(libc::ELOOP))?;
                let mut fd = OwnedFd::from(self.root.try_clone()?);
                let mut path = self.folder.to_owned();
                for name in resolved.iter().skip(1) {
                    path.push(name);
                    let made = hostfile::make_directory_at(fd.as_fd(), &c_string(name)?, 0o755);
                    let is_new = made
                        .map(|()| true)
                        .or_else(|it| if it.errno == libc::EEXIST { Ok(false) } else { Err(it) })?;
                    fd = open(fd.as_fd(), name)?;
                    if is_new {
                        self.entries.update(|count| count + 1);
                        self.implied.borrow_mut().insert(path.clone());
                        set_owner(fd.as_fd(), (0, 0), libc::S_IFDIR | 0o755)?;
                    }
                }
                (on_host(&resolved), fd)
            }
        };
        let (seconds, nanoseconds) = hostfile::status(fd.as_fd())?.modified;
        Ok(Parent { named, real, fd, modified: SetTime::To(seconds, nanoseconds) })
    }
}

/// The relative directory and the last name of a path; `None` for the root.
fn split(path: &Path) -> Result<Option<(PathBuf, CString)>> {
    if path.components().any(|it| it == Component::ParentDir) {
        return Err(Error::other("a path contains '..', which could lead out of the layer"));
    }
    let mut names =
        Vec::from_iter(path.components().filter(|it| matches!(it, Component::Normal(_))));
    if names.len() > MAX_DEPTH || path.as_os_str().len() >= libc::PATH_MAX as usize {
        return Err(Error::other(format!("a path exceeds {MAX_DEPTH} levels or 4095 bytes")));
    }
    let Some(last) = names.pop() else { return Ok(None) };
    Ok(Some(([Component::CurDir].into_iter().chain(names).collect(), c_string(last.as_os_str())?)))
}

fn c_string(text: &OsStr) -> Result<CString> {
    Ok(CString::new(text.as_bytes())?)
}

fn set_attributes(fd: BorrowedFd<'_>, kind: u32, header: &Header, fields: &Fields) -> Result<()> {
    // A container could not change a file whose owner it does not have.
    let id = |id| u32::try_from(id).ok().filter(|id| *id < IDS).unwrap_or(NOBODY);
    set_owner(fd, (id(fields.owner.0), id(fields.owner.1)), kind | header.mode()? & 0o7777)?;
    let time = SetTime::To(header.mtime().unwrap_or(0).cast_signed(), 0);
    let has_xattrs = matches!(kind, libc::S_IFREG | libc::S_IFDIR);
    for (name, value) in fields.xattrs.iter().filter(|it| has_xattrs && is_portable_xattr(&it.0)) {
        match hostfile::set_xattr(fd, &CString::new(name.as_slice())?, value, 0) {
            // Only root can set file capabilities.
            Err(error) if matches!(error.errno, libc::EPERM | libc::EOPNOTSUPP) => {}
            set => set?,
        }
    }
    Ok(hostfile::set_times(fd, time, time)?)
}
