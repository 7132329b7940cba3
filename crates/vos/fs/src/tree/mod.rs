//! The tree of a DC as the server sees it: a storage trait, its implementation, and a model for tests.
//!
//! A tree knows objects, names and open files; it knows no clients, leases or locks (those are the
//! [core](crate::core)'s). Every operation that changes something answers *what* it changed, as
//! [`Effect`]s: from them alone the core decides what must be recalled from whom.
//!
//! Operations are synchronous and may be called from many threads at once. Errors are errno values.

pub mod host;
#[cfg(any(test, feature = "test-support"))]
pub mod memory;

use crate::coverage::Coverage;
use crate::messages::{
    AttributeChanges, Attributes, Change, Credentials, DirectoryEntry, InodeId, LockFamily,
    LockRange, MAX_NAME, Stale, Time, Watched,
};

/// Result of a tree operation; the error is an errno.
pub type Result<T> = std::result::Result<T, i32>;

/// An open file or directory of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FileToken(pub u64);

/// How an object or a name can change, which decides how long it may be cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Life {
    /// Only through this server, and it is not expected to: a read-only image.
    Image,
    /// Only through this server.
    Private,
    /// Also behind the server's back, which is told soon: a folder of the host that is watched.
    Watched,
    /// Also behind the server's back: a folder that the host shares.
    Shared,
}

impl Life {
    /// Whether programs outside the container can change and lock the object.
    #[must_use]
    pub fn is_shared(self) -> bool {
        matches!(self, Life::Watched | Life::Shared)
    }
}

/// An object that was found or made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// Its attributes.
    pub attributes: Attributes,
    /// How it can change.
    pub life: Life,
}

/// Answer to a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Looked {
    /// The object, or none by this name.
    pub found: Option<Found>,
    /// How the name can change.
    pub name_life: Life,
}

/// What an operation made stale for those that have cached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Attributes of the object.
    Attributes(InodeId),
    /// Content and attributes of the file.
    Content(InodeId),
}

/// What is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Make<'a> {
    /// Regular file, FIFO, socket or device: `S_IFMT` and permission bits, device number.
    Node(u32, u32),
    /// Directory.
    Directory(u32),
    /// Symbolic link to a target.
    Link(&'a [u8]),
}

/// A file of the host that a kernel may use in place of an open file of the tree.
#[derive(Debug)]
pub struct HostFile {
    /// Open for reading.
    pub fd: std::sync::Arc<std::os::fd::OwnedFd>,
    /// No client can change it.
    pub is_read_only: bool,
}

/// Result of opening.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opened {
    /// The open file.
    pub file: FileToken,
    /// State of the object after opening (and truncating).
    pub found: Found,
    /// What truncation or copying up changed.
    pub effects: Vec<Effect>,
    /// There was no such object before.
    pub new: bool,
    /// There is so much room for it that a write will not fail for want of it.
    pub roomy: bool,
}

/// What has changed behind the server's back, or by it: a tree need not tell these apart.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outside {
    /// Names, and attributes of what cannot be looked at.
    pub stale: Vec<Stale>,
    /// Changed names that a client has found already: directory, name, and what it means.
    pub found: Vec<(InodeId, Vec<u8>, InodeId)>,
    /// Numbers of directories in which any name may have changed, also one that was absent.
    pub unlisted: Vec<u64>,
    /// Objects whose attributes were changed, as they are now.
    pub touched: Vec<Attributes>,
    /// Files that were written to, and their versions since.
    pub written: Vec<(InodeId, Version)>,
    /// What others than the server have changed, for those who watch it ([`Tree::watch_for`]).
    pub changes: Vec<Change>,
    /// More than that.
    pub lost: bool,
}

/// Result of a change of content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wrote {
    /// Bytes taken.
    pub length: u32,
    /// Size of the file now.
    pub size: u64,
    /// Version of the content now.
    pub version: Version,
}

/// Tells two states of a file's content apart, as far as attributes can.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Version {
    /// Bytes.
    pub size: u64,
    /// Last change of content.
    pub modified: Time,
    /// Last change of attributes.
    pub changed: Time,
}

impl From<&Attributes> for Version {
    fn from(a: &Attributes) -> Self {
        Version { size: a.size, modified: a.modified, changed: a.changed }
    }
}

/// What `statfs` shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    /// Block size in bytes.
    pub block_size: u32,
    /// Blocks in all.
    pub blocks: u64,
    /// Blocks free.
    pub free: u64,
    /// Blocks free for ordinary users.
    pub available: u64,
    /// Files in all.
    pub files: u64,
    /// Files free.
    pub files_free: u64,
}

/// Result of a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renamed {
    /// The object that moved, if a client may know it.
    pub moved: Option<InodeId>,
    /// The object that lost the new name, or changed places (`RENAME_EXCHANGE`).
    pub other: Option<InodeId>,
}

/// Who acts, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// Ids and mask in the DC.
    pub credentials: Credentials,
    /// The server's time.
    pub now: Time,
    /// The number that a new object is to have, see [`Tree::can_lease`]. If it is in use, none is made: `EEXIST`.
    pub number: Option<u64>,
}

/// The tree of a DC.
///
/// The kernel of the client has checked permissions (`default_permissions`); a tree checks what must
/// hold whatever a client says: read-only parts, names, types.
pub trait Tree: Send + Sync {
    /// The root, always [`crate::messages::ROOT`].
    ///
    /// # Errors
    /// Errno.
    fn root(&self) -> Result<Found>;
    /// Looks a name up.
    ///
    /// # Errors
    /// `ENOTDIR`, `ESTALE`, `ENAMETOOLONG`, `EINVAL`. An absent name is no error.
    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Looked>;
    /// Attributes of an object.
    ///
    /// # Errors
    /// `ESTALE`.
    fn attributes(&self, inode: InodeId) -> Result<Found>;
    /// Changes attributes.
    ///
    /// # Errors
    /// Errno.
    fn set_attributes(
        &self,
        caller: &Caller,
        inode: InodeId,
        file: Option<FileToken>,
        changes: &AttributeChanges,
    ) -> Result<Found>;
    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `EINVAL`.
    fn read_link(&self, inode: InodeId) -> Result<Vec<u8>>;
    /// Makes an object.
    ///
    /// # Errors
    /// `EEXIST`, `EPERM` for device nodes, errno.
    fn make(&self, caller: &Caller, parent: InodeId, name: &[u8], what: Make<'_>) -> Result<Found>;
    /// Gives an object a second name.
    ///
    /// # Errors
    /// `EXDEV`, `EPERM`, errno.
    fn link(&self, caller: &Caller, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<Found>;
    /// Removes the name of what is no directory; answers the object if a client may know it.
    ///
    /// # Errors
    /// `ENOENT`, `EISDIR`, errno.
    fn unlink(&self, caller: &Caller, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>>;
    /// Removes an empty directory; answers the object if a client may know it.
    ///
    /// # Errors
    /// `ENOENT`, `ENOTDIR`, `ENOTEMPTY`, `EBUSY`, errno.
    fn remove_directory(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<InodeId>>;
    /// Renames.
    ///
    /// # Errors
    /// `ENOENT`, `EEXIST`, `EXDEV`, `ENOTEMPTY`, errno.
    fn rename(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: u32,
    ) -> Result<Renamed>;
    /// Opens a regular file or a directory.
    ///
    /// # Errors
    /// `EISDIR`, `ENXIO` for special files, `EROFS`, errno.
    fn open(&self, caller: &Caller, inode: InodeId, flags: u32) -> Result<Opened>;
    /// Makes and opens a regular file; with `O_EXCL` off an existing one is opened.
    ///
    /// # Errors
    /// As [`Tree::make`] and [`Tree::open`].
    fn create(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        flags: u32,
    ) -> Result<Opened>;
    /// Makes and opens a file without a name.
    ///
    /// # Errors
    /// Errno.
    fn create_unnamed(
        &self,
        caller: &Caller,
        parent: InodeId,
        mode: u32,
        flags: u32,
    ) -> Result<Opened>;
    /// Reads; short only at the end of the file.
    ///
    /// # Errors
    /// `EBADF`, errno.
    fn read(&self, file: FileToken, offset: u64, length: u32) -> Result<Vec<u8>>;
    /// Writes at the offset, or at the end (`None`).
    ///
    /// # Errors
    /// `EBADF`, `ENOSPC`, `EFBIG`, errno.
    fn write(
        &self,
        caller: &Caller,
        file: FileToken,
        offset: Option<u64>,
        kill_privileges: bool,
        data: &[u8],
    ) -> Result<Wrote>;
    /// Puts content (and attributes) on stable storage.
    ///
    /// # Errors
    /// Errno.
    fn sync(&self, file: FileToken, data_only: bool) -> Result<()>;
    /// The same for all that outlives the server, as syncfs(2).
    ///
    /// # Errors
    /// Errno.
    fn sync_all(&self) -> Result<()>;
    /// `fallocate`.
    ///
    /// # Errors
    /// Errno.
    fn allocate(
        &self,
        caller: &Caller,
        file: FileToken,
        offset: u64,
        length: u64,
        mode: u32,
    ) -> Result<()>;
    /// `SEEK_DATA`, `SEEK_HOLE`.
    ///
    /// # Errors
    /// `ENXIO`, `EINVAL`.
    fn seek(&self, file: FileToken, offset: u64, whence: u32) -> Result<u64>;
    /// `copy_file_range`.
    ///
    /// # Errors
    /// Errno.
    fn copy_range(
        &self,
        caller: &Caller,
        from: (FileToken, u64),
        to: (FileToken, u64),
        length: u64,
    ) -> Result<Wrote>;
    /// Entries of an open directory after a cookie, `.` and `..` first, of about `bytes` bytes of names;
    /// empty at the end. Entries of the answer carry no [`DirectoryEntry::entry`].
    ///
    /// # Errors
    /// `ENOTDIR`, errno.
    fn read_directory(
        &self,
        file: FileToken,
        cookie: u64,
        bytes: u32,
    ) -> Result<Vec<DirectoryEntry>>;
    /// Closes. Unknown tokens are ignored.
    fn close(&self, file: FileToken);
    /// What `statfs` shows.
    ///
    /// # Errors
    /// Errno.
    fn capacity(&self, inode: InodeId) -> Result<Capacity>;
    /// Value of an extended attribute.
    ///
    /// # Errors
    /// `ENODATA`, `EOPNOTSUPP`.
    fn get_xattr(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>>;
    /// Names of the extended attributes, each ended by NUL.
    ///
    /// # Errors
    /// Errno.
    fn list_xattrs(&self, inode: InodeId) -> Result<Vec<u8>>;
    /// Sets an extended attribute.
    ///
    /// # Errors
    /// `EEXIST`, `ENODATA`, `EOPNOTSUPP`, `EPERM`.
    fn set_xattr(&self, inode: InodeId, name: &[u8], value: &[u8], flags: u32) -> Result<()>;
    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `ENODATA`, `EOPNOTSUPP`, `EPERM`.
    fn remove_xattr(&self, inode: InodeId, name: &[u8]) -> Result<()>;
    /// References to the object end: one for each time that [`Tree::lookup`], [`Tree::make`],
    /// [`Tree::link`], [`Tree::create`] or [`Tree::create_unnamed`] answered it. Without references an
    /// object's number need not be known until it is looked up again.
    fn forget(&self, inode: InodeId, references: u64);
    /// A directory that an object is in and its name there, as far as that is known; none for the root.
    fn place(&self, _inode: InodeId) -> Option<(InodeId, Vec<u8>)> {
        None
    }
    /// The paths and numbers of the files and directories that clients have used.
    fn inode_numbers(&self) -> Vec<(std::path::PathBuf, u64)> {
        Vec::new()
    }
    /// Whether [`Tree::outside_changes`] can tell of something.
    fn watches(&self) -> bool {
        false
    }
    /// Waits for what changes in [`Life::Watched`] parts. `None`: there is no more.
    fn outside_changes(&self) -> Option<Outside> {
        None
    }
    /// As [`Tree::outside_changes`], but may leave the changes for [`Tree::revalidate`] to return.
    fn await_outside_changes(&self) -> Option<Outside> {
        self.outside_changes()
    }
    /// What the host has changed in the image since the last call. `None` if the image never changes.
    fn image_changes(&self) -> Option<Outside> {
        None
    }
    /// The outside changes that nobody has taken yet, and the current state of these leases. Does not wait.
    fn revalidate(&self, _leases: &[Stale]) -> Outside {
        Outside::default()
    }
    /// Which of these files an outsider may have changed through a mapping, each within the given time before now.
    fn unsettled(&self, _files: &[(InodeId, std::time::Duration)]) -> Vec<InodeId> {
        Vec::new()
    }
    /// Changes the server's own locks on a file of the host to `wanted`, without waiting.
    ///
    /// # Errors
    /// `EAGAIN` for an outsider's lock, or another errno. The locks are then `keep`, which is a part of both the old
    /// and the wanted ones.
    fn lock_host(
        &self,
        _inode: InodeId,
        _family: LockFamily,
        _keep: &Coverage,
        _wanted: &Coverage,
    ) -> Result<()> {
        Ok(())
    }
    /// An outsider's record lock that conflicts with a request.
    ///
    /// # Errors
    /// Errno.
    fn test_host_lock(&self, _inode: InodeId, _wish: &LockRange) -> Result<Option<LockRange>> {
        Ok(None)
    }
    /// Lets [`Tree::outside_changes`] return.
    fn end_watching(&self) {}
    /// Has [`Tree::outside_changes`] say what is changed of these objects.
    fn watch_for(&self, _watched: &Watched) {}
    /// Writes down what a successor of the server must know; called before an answer goes out.
    fn write_down(&self) {}
    /// Adds a reference to an object that a predecessor of the server has answered.
    ///
    /// # Errors
    /// `ESTALE`: it is not known.
    fn hold(&self, _inode: InodeId) -> Result<()> {
        Err(libc::ESTALE)
    }
    /// Drops the objects of a predecessor that nobody holds.
    fn sweep(&self) {}
    /// Whether opening for writing or changing the object can take long (a large copy), so that it
    /// belongs on a thread that may wait.
    fn is_slow_to_change(&self, _inode: InodeId) -> bool {
        false
    }
    /// Whether a change, or a write to this file, may wait for another host.
    fn waits_for_copies(&self, _written: Option<FileToken>) -> bool {
        false
    }

    /// The digests of a span of an open file.
    ///
    /// # Errors
    /// `EOPNOTSUPP`: the file is not one that other nodes may store.
    fn digests(
        &self,
        _caller: &Caller,
        _file: FileToken,
        _span: u32,
    ) -> Result<crate::digests::Digests> {
        Err(libc::EOPNOTSUPP)
    }
    /// The digests of a small file of an image, which need not be open.
    ///
    /// # Errors
    /// `EOPNOTSUPP`: it is another file, or not one that other nodes may store.
    fn image_digests(
        &self,
        _caller: &Caller,
        _inode: InodeId,
    ) -> Result<(Found, crate::digests::Digests)> {
        Err(libc::EOPNOTSUPP)
    }
    /// The host's own file behind an open one, if it may be read and written past the tree.
    fn host_file(&self, _file: FileToken) -> Option<HostFile> {
        None
    }
    /// The host's file behind an unchanged program or library of the image. It must only be read.
    fn image_binary(&self, _file: FileToken) -> Option<std::sync::Arc<std::os::fd::OwnedFd>> {
        None
    }
    /// Closes the files that the host has removed and nobody has open, so that their room is free.
    fn close_idle(&self) {}
    /// Whether an object has no name, and is there only for who refers to it.
    fn is_orphan(&self, inode: InodeId) -> bool {
        self.attributes(inode).is_ok_and(|found| found.attributes.links == 0)
    }
    /// Whether only the server changes a directory, and what is made in it will succeed, with [`Caller::number`].
    fn can_lease(&self, _directory: InodeId) -> bool {
        false
    }
    /// Whether later writes to a file will succeed, and changes of its mode and times.
    fn can_delegate(&self, _file: InodeId) -> bool {
        false
    }
}

/// Checks a name that a client sent.
///
/// # Errors
/// `EINVAL` for an empty name and for one with `/` or NUL, `ENAMETOOLONG`; `EEXIST` for `.` and `..`,
/// which every directory has.
pub fn check_name(name: &[u8]) -> Result<()> {
    if name.is_empty() || name.iter().any(|byte| matches!(byte, 0 | b'/')) {
        return Err(libc::EINVAL);
    }
    if name == b"." || name == b".." {
        return Err(libc::EEXIST);
    }
    if name.len() > MAX_NAME {
        return Err(libc::ENAMETOOLONG);
    }
    Ok(())
}

/// Mode after set-uid and set-gid are cleared as a write of an ordinary user does: set-gid only with
/// the group's execute bit (otherwise it once meant mandatory locks), never for directories.
#[must_use]
pub fn without_privileges(mode: u32) -> u32 {
    if mode & libc::S_IFMT == libc::S_IFDIR {
        return mode;
    }
    let mut mode = mode & !libc::S_ISUID;
    if mode & libc::S_IXGRP != 0 {
        mode &= !libc::S_ISGID;
    }
    mode
}
