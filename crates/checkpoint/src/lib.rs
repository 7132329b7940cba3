//! Dumps a running process, or a tree of processes, and restores it. The crate knows no nodes.
//!
//! A dump is a sequence of [`Record`]s for memory, followed by one [`Image`] for all other state.
//!
//! | Step | Source | Destination |
//! |---|---|---|
//! | Check | [`Dumper::check`] | |
//! | Pre-copy, repeated | [`Dumper::copy_round`] | [`Restorer::apply`], [`Pages::write`] |
//! | Freeze | [`Dumper::freeze`], [`Frozen::dump`] | [`Restorer::restore`] |
//! | Commit | [`Frozen::retire`] | [`Restorer::resume`] |
//! | Abort | Drop the [`Frozen`] | Drop the [`Restorer`] |
//!
//! Both sides work through ptrace and injected system calls. The restored process opens its own
//! files inside its own sandbox, so an image grants nothing that the sandbox lacks. Descriptors that
//! lead to other processes or to the network are [`External`], and the caller transfers them.
//!
//! ptrace binds a tracee to one thread. Use each [`Frozen`], [`Restorer`] and [`Tracee`] on a thread
//! that has no other children, and end that thread afterwards to release tasks that never stopped.

#![forbid(unsafe_code)]

mod archive;
mod connection;
mod content;
mod creator;
mod dump;
mod error;
mod exec_call;
mod extension;
pub mod file;
mod file_ids;
pub mod image;
mod layout;
mod page_log;
mod partial;
mod pause;
mod proc;
mod protection_keys;
mod ranges;
mod registers;
mod restart;
mod restore;
mod segments;
mod storage;
mod supplement;
mod terminal;
mod tracee;
mod vdso;

pub use archive::Archive;
pub use dump::{
    Clients, Dumper, External, Frozen, Progress, Queue, Queues, Sink, StreamEnd, listeners,
};
pub use error::{Error, Result};
pub use exec_call::ExecCall;
pub use extension::Extension;
pub use file_ids::{announced_call, has_sites, start_node};
pub use image::{Image, Record};
pub use page_log::PageLog;
pub use pause::Pause;
pub use restore::{Orphan, Pages, Restorer, Supplied};
pub use segments::Segment;
pub use storage::Fingerprint;
pub use tracee::Tracee;

use dvs_sys::task::TaskStatus;

/// What the dumper and the restorer need to know about the sandbox. Pids are the caller's.
pub trait Sandbox: Sync {
    /// The value of the sixth argument with which a system call bypasses the sandbox's traps.
    fn cookie(&self) -> u64;
    /// All processes in the sandbox.
    fn processes(&self) -> Vec<u32>;
    /// A task's credentials, in the sandbox's ids.
    fn credentials(&self, status: &TaskStatus) -> image::Credentials;
    /// A task's CPU mask, if it differs from the sandbox's default.
    fn affinity(&self, status: &TaskStatus) -> Option<u64>;
    /// Refuses a thread for a reason that only the caller knows.
    ///
    /// # Errors
    /// The reason.
    fn admit(&self, thread: u32, status: &TaskStatus) -> Result<()>;
    /// Classifies a file that a process has open or mapped.
    fn origin(&self, path: &[u8], file_system: &str, inode: u64) -> Origin;
    /// Whether files have the inode numbers that they had at the dump. A stored dump gets copies.
    fn keeps_inodes(&self) -> bool;
    /// Opens a file of the shared file system as the sandbox's root, if the path leads to this inode.
    fn open_as_root(&self, path: &[u8], flags: i32, inode: u64) -> Option<std::os::fd::OwnedFd>;
    /// Opens a file that was classified as [`Origin::Unnamed`].
    ///
    /// # Errors
    /// The file no longer exists.
    fn open_unnamed(&self, inode: u64, flags: i32) -> Result<std::os::fd::OwnedFd>;
    /// Opens a file that was classified as [`Origin::Deleted`].
    ///
    /// # Errors
    /// The file no longer exists.
    fn open_deleted(&self, inode: u64, flags: i32) -> Result<std::os::fd::OwnedFd> {
        self.open_unnamed(inode, flags)
    }
    /// While `inode` is set, the process's `O_TMPFILE` opens that file instead of a new one. Only so can it be linked.
    fn reuse_tmpfile(&self, _process: u32, _inode: Option<u64>) {}
    /// Whether a listening socket stands in for one of another node.
    fn is_remote_listener(&self, socket: &std::os::fd::OwnedFd) -> bool;
    /// A listening Unix socket that shows this path as its name. Nobody finds it there, and its file is open to all.
    ///
    /// # Errors
    /// It cannot be created.
    fn hidden_listener(&self, _kind: i32, _path: &[u8]) -> Result<std::os::fd::OwnedFd> {
        error::unsupported("the destination cannot restore the name of a Unix connection")
    }
    /// While the result exists, programs that connect to an abstract name of another node do not find it here.
    fn delay_connects(&self) -> Option<std::sync::MutexGuard<'_, ()>> {
        None
    }
    /// The path of a directory of the shared file system.
    fn directory_path(&self, inode: u64) -> Option<Vec<u8>>;
    /// Whether a file of [`Origin::Shared`] is in a bind mount of a host folder.
    fn is_in_host_folder(&self, _path: &[u8], _file_system: &str) -> bool {
        false
    }
    /// The path of a directory in such a mount.
    fn host_directory_path(&self, _device: u64, _inode: u64) -> Option<Vec<u8>> {
        None
    }
    /// Whether the shared file system has its locks, rather than the kernel.
    fn forwards_locks(&self) -> bool {
        true
    }
    /// While `active`, a process's `F_GETLK` lists its own locks, and its lock requests always
    /// succeed. A write probe lists record locks; a read probe returns the `flock`.
    fn transfer_locks(&self, process: u32, active: bool);
    /// Frees a pid that only a placeholder occupies.
    fn free_pid(&self, pid: u32);
    /// Makes the next new task get this pid, for a process that may not choose pids itself.
    /// `None` returns to normal allocation.
    ///
    /// # Errors
    /// The pid counter cannot be set.
    fn choose_pid(&self, pid: Option<u32>) -> Result<()>;
    /// Ends a series of [`Sandbox::choose_pid`] calls, during which other processes may be paused.
    fn finish_choosing_pids(&self) {}
    /// All System V segments.
    ///
    /// # Errors
    /// They cannot be listed.
    fn segments(&self) -> Result<Vec<Segment>> {
        Ok(Vec::new())
    }
    /// Makes the next new System V segment get this id, if that is free.
    ///
    /// # Errors
    /// The kernel does not allow it.
    fn choose_segment_id(&self, _id: u32) -> Result<()> {
        error::unsupported("the destination cannot create System V segments")
    }
    /// A new, stopped process of the sandbox's root user.
    ///
    /// # Errors
    /// It cannot be started.
    fn helper(&self) -> Result<Tracee> {
        error::unsupported("its sandbox cannot start a helper process")
    }
}

/// Where a file is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// In a file system that the destination sees under the same paths and inode numbers.
    Shared,
    /// Shared memory in that file system, which the destination reaches by its inode number alone.
    Unnamed,
    /// Somewhere that only the source can reach.
    Local,
    /// The file cannot move. The text completes "it has ...".
    Unsupported(&'static str),
    /// Any other file of that file system that has lost its name. A stored dump holds its content.
    Deleted,
}
