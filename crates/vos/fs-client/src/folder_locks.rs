//! `flock` on directories, which a kernel keeps to itself.
//!
//! So the call is trapped, and the lock taken from here. It has to end with the open directory, whose number only the kernel
//! knows; but it names it in any request, and one can be brought about that does nothing.

use crate::client::{Client, OWN};
use dvs_fs::messages::{Handle, InodeId, LockFamily, LockKind, LockOwner, LockRange, Operation};
use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

/// An open directory of the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFolder(InodeId, Handle);

#[derive(Debug, Default)]
pub(crate) struct FolderLocks {
    /// Threads of ours that are finding out what a descriptor is.
    asking: Mutex<HashMap<u32, Option<OpenFolder>>>,
    /// Open directories that may have a lock.
    locked: Mutex<HashSet<Handle>>,
}

impl FolderLocks {
    /// A thread syncs an open directory. True: it only wants to know which.
    pub(crate) fn is_asked(&self, thread: u32, inode: InodeId, handle: Handle) -> bool {
        let mut asking = self.asking.lock().unwrap();
        asking.get_mut(&thread).map(|found| *found = Some(OpenFolder(inode, handle))).is_some()
    }

    /// An open directory of a predecessor, which may have a lock.
    pub(crate) fn adopt(&self, handle: Handle) {
        self.locked.lock().unwrap().insert(handle);
    }

    /// An open directory is released: whose lock ends with it.
    pub(crate) fn released(&self, handle: Handle) -> Option<LockOwner> {
        self.locked.lock().unwrap().remove(&handle).then_some(LockOwner(handle.0))
    }
}

impl Client {
    /// What a descriptor of a directory is; `None`: none of this client's mounts. The calling thread must have ids that the
    /// container has, and waits for changes in the directory.
    pub fn open_folder(&self, directory: &std::fs::File) -> Option<OpenFolder> {
        let (asking, thread) = (&self.folder_locks.asking, dvs_sys::process::thread_id());
        asking.lock().unwrap().insert(thread, None);
        let _ = directory.sync_data();
        asking.lock().unwrap().remove(&thread)?
    }

    /// Takes or ends the lock of a directory that the caller keeps open, without waiting. `sure`: one whose holder has closed
    /// it just now must not be in the way.
    ///
    /// # Errors
    /// errno, positive; `EAGAIN`: somebody else has it.
    pub fn lock_folder(&self, folder: OpenFolder, kind: LockKind, sure: bool) -> Result<(), i32> {
        let OpenFolder(inode, handle) = folder;
        self.folder_locks.locked.lock().unwrap().insert(handle);
        let (owner, family) = (LockOwner(handle.0), LockFamily::Flock);
        let lock = LockRange { start: 0, end: u64::MAX, kind, pid: 0 };
        let take = || {
            let operation = Operation::SetLock { inode, handle, owner, family, lock, wait: false };
            self.perform(OWN, operation).map(drop)
        };
        match take() {
            Err(libc::EAGAIN) if sure => {
                self.tell(&Operation::SettleLocks { inode });
                take()
            }
            done => done,
        }
    }
}
