//! What the personality wants to know of the tree's use: programs that begin to share something that
//! works only within one node.

use crate::attach::RemoteDescription;
use crate::sockets::SocketFile;
use crate::write_call::WriteCall;
use dvs_fs::messages::{Attributes, InodeId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What a thread is opening, seen while it waits for the file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opening {
    /// The thread, for this process.
    pub thread: u32,
    /// What tells the call from its other calls.
    pub call: String,
    /// `O_*` flags.
    pub flags: i32,
}

impl Opening {
    /// Whether it is for writing alone.
    #[must_use]
    pub fn only_writes(&self) -> bool {
        self.flags & libc::O_ACCMODE == libc::O_WRONLY
    }
}

/// Called on the threads that serve the kernel: implementations return at once. `pid` is the
/// caller's thread id in the pid namespace of who mounted (a container's keeper), 0 where it is
/// outside it.
pub trait Hooks: Send + Sync {
    /// A user and a group of the container, by their ids on the host. Without them no file is passed through.
    fn any_user(&self) -> Option<(u32, u32)> {
        None
    }

    /// A FIFO's name was looked up.
    fn fifo_seen(&self, pid: u32) {
        let _ = pid;
    }

    /// Whether FIFOs reach over nodes: then writers get an end of their own (see
    /// [`crate::fifo`]), and [`Hooks::fifo_opening`] is called.
    fn bridges_fifos(&self) -> bool {
        false
    }

    /// What the caller is opening; `None`: nothing, it only looks.
    fn opening(&self, pid: u32) -> Option<Opening> {
        let _ = pid;
        None
    }

    /// Whether the caller's read or write is one with an offset of its own (`pread`), which the kernel does not say.
    /// Called on a thread that may wait.
    fn names_offset(&self, pid: u32, writes: bool) -> bool {
        let _ = (pid, writes);
        false
    }

    /// The system call in which the caller waits for a write. `None`: it cannot be read. Called on a thread that may wait.
    fn write_call(&self, pid: u32) -> Option<WriteCall> {
        let _ = pid;
        None
    }

    /// Whether its thread is still in this call.
    fn is_going_on(&self, opening: &Opening) -> bool {
        let _ = opening;
        false
    }

    /// A thread is about to open a FIFO: its writers' end for writing, or itself for anything else.
    /// Called on a thread that may wait; the open goes on when this returns, and gets the stream that is
    /// returned, if any, in the FIFO's place.
    ///
    /// # Errors
    /// errno of the open.
    fn fifo_opening(
        &self,
        fifo: &Attributes,
        opening: &Opening,
    ) -> Result<Option<Arc<dyn RemoteDescription>>, i32> {
        let _ = (fifo, opening);
        Ok(None)
    }

    /// An open fails, because the stream for it cannot be put in the FIFO's place: it goes by no name.
    fn fifo_unreachable(&self, opening: &Opening) {
        let _ = opening;
    }

    /// Whether a program of this node runs from this file.
    fn runs_here(&self, inode: InodeId) -> bool {
        let _ = inode;
        false
    }

    /// The inode numbers of the files to which programs of this node have writable shared mappings. May wait.
    fn mapped_for_writing(&self) -> BTreeSet<u64> {
        BTreeSet::new()
    }

    /// Whether a program of this node has a mapping of a file. May wait.
    fn has_mapping(&self, _inode: InodeId) -> bool {
        false
    }

    /// Whether there are programs on other nodes; only then are the next two called.
    fn is_spread(&self) -> bool {
        false
    }

    /// Whether a program of another node runs from this file; may wait for a bounded time.
    fn runs_elsewhere(&self, inode: InodeId) -> bool {
        let _ = inode;
        false
    }

    /// Another node has taken the pages of a file that programs here have mapped, and may change them.
    fn pages_taken(&self) {}

    /// A thread's page fault fails, because an outsider has locks on the file.
    fn mapping_refused(&self, _thread: u32) {}

    /// A thread has written to a proxy of a pipe that has no reader, and must get `SIGPIPE`.
    fn broken_pipe(&self, _thread: u32) {}

    /// A thread's call is about to fail with `EINTR`, which FUSE cannot ask the kernel to restart.
    fn interrupting(&self, _thread: u32) {}

    /// Somebody who sees the mount is to `lstat` a path; may wait for that.
    fn look_up(&self, _path: &[u8]) {}

    /// A directory has been renamed and is there now. Called before the rename is answered; may wait
    /// for a bounded time.
    fn directory_moved(&self, directory: InodeId, parent: InodeId, name: &[u8]) {
        let _ = (directory, parent, name);
    }

    /// Whether [`Hooks::proc_entered`] is called in a container of one node too. It must not change.
    fn corrects_proc(&self) -> bool {
        false
    }

    /// The caller is on its way into `/proc`, in a container of several nodes. What is returned is done first, on a thread
    /// that may wait.
    fn proc_entered(&self, pid: u32) -> Option<Box<dyn FnOnce() + Send>> {
        let _ = pid;
        None
    }

    /// The number by which all nodes know a process that takes a lock; 0: none.
    fn pid_for_others(&self, process: u32) -> u32 {
        let _ = process;
        0
    }

    /// A thread is about to change a name, open a file for writing or write to a proxied stream. May wait for a second.
    fn changing(&self, thread: u32) {
        let _ = thread;
    }

    /// A thread asks for a lock through the open file `handle`.
    fn locking(&self, thread: u32, handle: u64) {
        let _ = (thread, handle);
    }

    /// A thread, or the kernel if it is 0, is about to release a lock through `handle`. May wait for a bounded time.
    fn unlocking(&self, thread: u32, handle: u64) {
        let _ = (thread, handle);
    }

    /// The last descriptor of an open file that may have had locks is closed. May wait for a bounded time.
    fn releasing(&self, handle: u64) {
        let _ = handle;
    }

    /// Whether a thread's lock requests list or restore the locks of a migrating process.
    fn transfers_locks(&self, thread: u32) -> bool {
        let _ = thread;
        false
    }

    /// The way back, for who asks after the holder of a lock. May wait for a bounded time.
    fn pid_here(&self, pid: u32) -> u32 {
        let _ = pid;
        0
    }

    /// A socket's name was looked up.
    fn socket_seen(&self, pid: u32) {
        let _ = pid;
    }

    /// Whether the caller, who makes the file of a socket, binds one that programs of other nodes are to reach; then
    /// [`Hooks::socket_made`] follows.
    fn socket_making(&self, pid: u32) -> bool {
        let _ = pid;
        false
    }

    /// The file has been made, or errno: it has not, or others cannot be led to it. Called on a thread that may wait;
    /// the socket has its name when this has returned.
    fn socket_made(&self, pid: u32, file: Result<SocketFile, i32>) {
        let _ = (pid, file);
    }

    /// Whether files of sockets may have been made on other nodes.
    fn sockets_elsewhere(&self) -> bool {
        false
    }

    /// The caller sees the file of a socket, the first one on this node to do so. Called on a thread that may wait;
    /// programs here reach the socket when this has returned. False: the next one is to be told of, too.
    fn socket_met(&self, pid: u32) -> bool {
        let _ = pid;
        true
    }

    /// A file below `/dev/shm` was made (`is_new`), opened or linked, by this name; empty where that is not known.
    fn shared_memory_seen(&self, pid: u32, name: &[u8], is_new: bool) {
        let _ = (pid, name, is_new);
    }
}

/// Hooks that do nothing.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoHooks;

impl Hooks for NoHooks {}
