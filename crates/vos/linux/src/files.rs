//! What the personality asks of the file tree: of a program before anybody is asked to run it, and of directories.

use dvs_fs::messages::{InodeId, LockKind};
use dvs_fs_client::OpenFolder;
use std::os::fd::OwnedFd;

/// Opens a path inside the container.
pub type Opener<'a> = dyn Fn(&[u8]) -> Result<OwnedFd, i32> + 'a;

/// An execve as it is about to happen.
#[derive(Debug, Clone, Copy)]
pub struct Probe<'a> {
    /// Working directory, in the container's tree.
    pub directory: &'a [u8],
    /// Path, absolute or relative to the working directory.
    pub path: &'a [u8],
    /// Effective user and group, in the container's ids.
    pub user: (u32, u32),
}

/// What is known of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing: the node that runs it will see.
    Unknown,
    /// There is no such file, or it is not executable: the call fails wherever it is made.
    Absent,
    /// Set-user-id, set-group-id or file capabilities.
    Privileged,
    /// Its path leads out of the tree, as `/proc/self/exe` does, and means something else to another process.
    Outside,
    /// An ordinary program.
    Ordinary,
}

/// The container's tree. Looking a program up must not wait for anything that a guest can hold
/// up; answering [`Verdict::Unknown`] is always right.
pub trait Files: Send + Sync {
    /// What the tree says of this program.
    fn probe(&self, probe: Probe<'_>) -> Verdict;

    /// The name of the program that a script is for, by its first line; `None`: it is none.
    fn interpreter(&self, probe: Probe<'_>) -> Option<Vec<u8>> {
        let _ = probe;
        None
    }

    /// Whether this node's kernel has an object of the tree in its memory.
    fn is_known(&self, inode: InodeId) -> bool {
        let _ = inode;
        false
    }

    /// Whether it waits for a change of the tree, and so may have directories locked.
    fn is_changing(&self) -> bool {
        false
    }

    /// Whether a path without links is known not to lead to the directory with this number.
    fn has_moved(&self, _directory: u64, _path: &[u8]) -> bool {
        false
    }

    /// Where a directory of the tree is now, by its number; `None`: not known.
    fn path_of(&self, directory: u64) -> Option<Vec<u8>> {
        let _ = directory;
        None
    }

    /// See [`dvs_fs_client::Client::forwards_locks`].
    fn forwards_locks(&self) -> bool {
        true
    }

    /// See [`dvs_fs_client::Client::open_folder`].
    fn open_folder(&self, directory: &std::fs::File) -> Option<OpenFolder> {
        let _ = directory;
        None
    }

    /// See [`dvs_fs_client::Client::lock_folder`].
    ///
    /// # Errors
    /// errno.
    fn lock_folder(&self, folder: OpenFolder, kind: LockKind, sure: bool) -> Result<(), i32> {
        let _ = (folder, kind, sure);
        Err(libc::ENOLCK)
    }

    /// Whether there may be anything below `/dev/shm` apart from [private segments](crate::core::sharing::is_own_file).
    fn has_shared_memory(&self) -> bool {
        true
    }

    /// See [`dvs_fs_client::Client::open_shared_memory`].
    ///
    /// # Errors
    /// errno.
    fn open_shared_memory(&self, _inode: u64, _open: &Opener<'_>) -> Result<OwnedFd, i32> {
        Err(libc::ENOSYS)
    }

    /// See [`dvs_fs_client::Client::open_deleted`].
    ///
    /// # Errors
    /// errno.
    fn open_deleted(&self, _inode: u64, _open: &Opener<'_>) -> Result<OwnedFd, i32> {
        Err(libc::ENOSYS)
    }

    /// See [`dvs_fs_client::Client::reuse_tmpfile`].
    fn reuse_tmpfile(&self, _thread: u32, _inode: Option<u64>) {}

    /// A program of this node is about to watch files; when this returns, changes by others are told.
    ///
    /// # Errors
    /// errno: they are not.
    fn watch(&self) -> Result<(), i32> {
        Err(libc::ENOSYS)
    }

    /// See [`dvs_fs_client::Client::flush_tree`].
    ///
    /// # Errors
    /// errno.
    fn flush(&self) -> Result<(), i32> {
        Ok(())
    }

    /// See [`dvs_fs_client::Client::write_back_mapped`].
    fn write_back_mapped(&self, _inode: u64) {}

    /// See [`dvs_fs_client::Client::expect_append_flags`].
    fn expect_append_flags(&self, _thread: Option<u32>) {}

    /// See [`dvs_fs_client::Client::keep_error`].
    fn keep_error(&self, _errno: i32) {}

    /// See [`dvs_fs_client::Client::sync_tree`].
    ///
    /// # Errors
    /// errno.
    fn sync(&self) -> Result<(), i32> {
        Ok(())
    }

    /// Whether [`Files::settle`] has anything to do.
    fn is_unsettled(&self) -> bool {
        false
    }

    /// A program goes on elsewhere, or another one after its end: what it has done here is told first to those who
    /// watch. Waits for other nodes, whose launchers must answer for that: not to be called by who reads the answers
    /// of this node's.
    fn settle(&self) {}
}

/// Knows nothing: every missing program costs a question to the other node.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoFiles;

impl Files for NoFiles {
    fn probe(&self, _probe: Probe<'_>) -> Verdict {
        Verdict::Unknown
    }
}
