//! `lseek` on an attached description, which the kernel would answer from its own, outdated offset.
//!
//! FUSE gets only `SEEK_DATA` and `SEEK_HOLE`. So the wanted seek is stored under a secret offset, and requested as
//! `SEEK_DATA` to that offset. The kernel holds the file's offset lock meanwhile, and sets the offset to the answer.

use crate::attach::NAME_PREFIX;
use crate::client::Client;
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Mutex;

/// The arguments of an `lseek`, and the descriptor of this process on which it waits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharedSeek {
    pub(crate) offset: i64,
    pub(crate) whence: i32,
    pub(crate) descriptor: i32,
}

/// The seeks that are on their way through the kernel, by secret offset.
#[derive(Debug, Default)]
pub(crate) struct Seeking(Mutex<HashMap<u64, SharedSeek>>);

impl Seeking {
    pub(crate) fn take(&self, secret: u64) -> Option<SharedSeek> {
        self.0.lock().unwrap().remove(&secret)
    }
}

/// The errno with which the mount says that a file's offset is the kernel's own.
pub(crate) const NOT_SHARED: i32 = libc::ENOTTY;

/// Whether a descriptor's link in `/proc` is that of an attached description.
#[must_use]
pub fn is_attached_link(link: &[u8]) -> bool {
    link.strip_prefix(b"/").is_some_and(|name| name.starts_with(NAME_PREFIX.as_bytes()))
}

impl Client {
    /// Seeks the shared offset of an attached description, and returns the new offset or an errno.
    ///
    /// `None` if an ordinary `lseek` is right for the file.
    pub fn seek_shared(&self, file: &File, offset: i64, whence: i32) -> Option<Result<u64, i32>> {
        dvs_sys::task::target(file).ok().filter(|link| is_attached_link(link))?;
        // Beyond the end of any file, so that no other file system moves the offset.
        let secret = 1 << 62 | rand::random::<u64>() >> 2;
        let seek = SharedSeek { offset, whence, descriptor: file.as_raw_fd() };
        self.seeking.0.lock().unwrap().insert(secret, seek);
        let result = dvs_sys::pipe::seek(file, secret, libc::SEEK_DATA).map_err(|it| it.errno);
        let has_arrived = self.seeking.take(secret).is_none();
        (has_arrived && result != Err(NOT_SHARED)).then_some(result)
    }
}
