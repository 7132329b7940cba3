//! The entries of a new layer, and their tar stream.

use super::{MAX_DEPTH, MAX_ENTRIES, PAX_XATTR, at, pipeline, unpack};
use crate::Digest;
use crate::hash::Hashing;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Error, Read, Result, Write};
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    Directory,
    /// A file of the host. `inode` is set if it has several names.
    File {
        path: PathBuf,
        size: u64,
        inode: Option<(u64, u64)>,
    },
    Text(String),
    Link(PathBuf),
    Fifo,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) content: Content,
    pub(crate) owner: (u32, u32),
    /// Permission bits.
    pub(crate) mode: u32,
    /// Seconds since 1970.
    pub(crate) modified: i64,
    pub(crate) xattrs: Vec<(String, Vec<u8>)>,
}

impl Entry {
    /// A new object that belongs to root.
    pub(crate) fn new(content: Content, mode: u32) -> Entry {
        Entry {
            content,
            owner: (0, 0),
            mode,
            modified: dvs_sys::clock::real() / 1_000_000_000,
            xattrs: Vec::new(),
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.content == Content::Directory
    }
}

/// Entries by absolute path, so parents come before their children.
#[derive(Debug, Default)]
pub(crate) struct Entries(pub(crate) BTreeMap<PathBuf, Entry>);

impl Entries {
    pub(crate) fn add(&mut self, path: PathBuf, entry: Entry) -> Result<()> {
        if self.0.len() >= MAX_ENTRIES || path.iter().count() > MAX_DEPTH {
            return Err(at(&path)(Error::other(format!(
                "a layer is limited to {MAX_ENTRIES} entries and {MAX_DEPTH} levels"
            ))));
        }
        self.0.insert(path, entry);
        Ok(())
    }

    /// Writes the tar stream.
    pub(crate) fn pack<W: Write>(&self, to: W) -> Result<W> {
        self.write(to, true)
    }

    /// A digest of everything except modification times.
    pub(crate) fn fingerprint(&self) -> Result<Digest> {
        Ok(self.write(Hashing::new(io::sink()), false)?.digest())
    }

    /// Creates the entries in an empty folder.
    pub(crate) fn create_in(&self, folder: &Path) -> Result<()> {
        pipeline(|to| self.pack(to).map(drop), |from| unpack::unpack(from, folder))
    }

    fn write<W: Write>(&self, to: W, with_times: bool) -> Result<W> {
        let mut archive = tar::Builder::new(to);
        let mut first_names = HashMap::new();
        for (path, entry) in &self.0 {
            let name = path
                .strip_prefix("/")
                .ok()
                .filter(|it| it.file_name().is_some())
                .unwrap_or(Path::new("."));
            let first_name = match entry.content {
                Content::File { inode: Some(inode), .. } => {
                    *first_names.entry(inode).or_insert(name)
                }
                _ => name,
            };
            let mut header = Header::new_gnu();
            header.set_mtime(if with_times { entry.modified.max(0).cast_unsigned() } else { 0 });
            append(&mut archive, header, (name, first_name), entry).map_err(at(path))?;
        }
        archive.into_inner()
    }
}

fn append(
    archive: &mut tar::Builder<impl Write>,
    mut header: Header,
    (name, first_name): (&Path, &Path),
    entry: &Entry,
) -> Result<()> {
    let (kind, size) = match &entry.content {
        _ if name != first_name => (EntryType::Link, 0),
        Content::Directory => (EntryType::Directory, 0),
        Content::File { size, .. } => (EntryType::Regular, *size),
        Content::Text(text) => (EntryType::Regular, text.len() as u64),
        Content::Link(_) => (EntryType::Symlink, 0),
        Content::Fifo => (EntryType::Fifo, 0),
    };
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(entry.mode);
    header.set_uid(entry.owner.0.into());
    header.set_gid(entry.owner.1.into());
    let xattrs = Vec::from_iter(
        entry.xattrs.iter().map(|(name, value)| (format!("{PAX_XATTR}{name}"), value)),
    );
    archive.append_pax_extensions(
        xattrs.iter().map(|(key, value)| (key.as_str(), value.as_slice())),
    )?;
    match &entry.content {
        _ if name != first_name => archive.append_link(&mut header, name, first_name),
        // `append_link` would normalise a short target.
        Content::Link(target)
            if header.set_link_name_literal(target.as_os_str().as_encoded_bytes()).is_err() =>
        {
            archive.append_link(&mut header, name, target)
        }
        Content::File { path, .. } => {
            let mut content = File::open(path)?.take(size);
            archive.append_data(&mut header, name, &mut content)?;
            if content.limit() == 0 {
                Ok(())
            } else {
                Err(Error::other("it shrank while it was read; try again"))
            }
        }
        Content::Text(text) => archive.append_data(&mut header, name, text.as_bytes()),
        _ => archive.append_data(&mut header, name, io::empty()),
    }
}
