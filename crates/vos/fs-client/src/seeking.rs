//! `lseek` on an attached description, which the kernel would answer from its own, outdated offset.
//!
//! FUSE gets only `SEEK_DATA` and `SEEK_HOLE`. So the wanted seek is stored under a secret offset, and requested as
//! `SEEK_DATA` to that offset. The kernel holds the file's offset lock meanwhile, and sets the offset to the answer.
//! An [unseekable](UNSEEKABLE) file has no such offset, and is found by its name instead.

use crate::attach::{AttachToken, NAME_PREFIX, RemoteDescription, SHARED_PAGES, UNSEEKABLE};
use crate::client::Client;
use dvs_sys::descriptor::{set_status_flags, status_flags};
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Mutex, Weak};

/// The arguments of an `lseek`, and the descriptor of this process on which it waits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharedSeek {
    pub(crate) offset: i64,
    pub(crate) whence: i32,
    pub(crate) descriptor: i32,
}

/// An unseekable description, and its flags.
type Unseekable = (Weak<dyn RemoteDescription>, u32);

#[derive(Debug, Default)]
pub(crate) struct Seeking {
    /// The seeks that are on their way through the kernel, by secret offset.
    pending: Mutex<HashMap<u64, SharedSeek>>,
    /// By path.
    unseekable: Mutex<HashMap<Vec<u8>, Unseekable>>,
}

impl Seeking {
    pub(crate) fn take(&self, secret: u64) -> Option<SharedSeek> {
        self.pending.lock().unwrap().remove(&secret)
    }

    pub(crate) fn note_unseekable(
        &self,
        token: &AttachToken,
        description: Weak<dyn RemoteDescription>,
        flags: u32,
    ) {
        if flags & UNSEEKABLE != 0 {
            let mut table = self.unseekable.lock().unwrap();
            if table.len() == table.capacity() {
                table.retain(|_, (description, _)| description.strong_count() > 0);
            }
            table.insert(token.path().into_bytes(), (description, flags));
        }
    }

    fn unseekable(&self, link: &[u8]) -> Option<Unseekable> {
        self.unseekable
            .lock()
            .unwrap()
            .get(link.strip_suffix(b" (deleted)").unwrap_or(link))
            .cloned()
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
        let link = dvs_sys::task::target(file).ok().filter(|link| is_attached_link(link))?;
        // Beyond the end of any file, so that no other file system moves the offset.
        let secret = 1 << 62 | rand::random::<u64>() >> 2;
        let seek = SharedSeek { offset, whence, descriptor: file.as_raw_fd() };
        self.seeking.pending.lock().unwrap().insert(secret, seek);
        let result = dvs_sys::pipe::seek(file, secret, libc::SEEK_DATA).map_err(|it| it.errno);
        let has_arrived = self.seeking.take(secret).is_none();
        let result = match result {
            Err(libc::ESPIPE) => {
                let (description, _) = self.seeking.unseekable(&link)?;
                // The program may have cleared the flag that keeps `splice` away from cached pages.
                let _ = status_flags(file.as_fd())
                    .and_then(|flags| set_status_flags(file.as_fd(), flags | libc::O_DIRECT));
                description.upgrade()?.seek_shared(offset, whence)
            }
            _ if has_arrived => result,
            _ => return None,
        };
        (result != Err(NOT_SHARED)).then_some(result)
    }

    /// Whether the descriptor with this link in `/proc` was attached with [`UNSEEKABLE`].
    #[must_use]
    pub fn is_unseekable(&self, link: &[u8]) -> bool {
        self.seeking.unseekable(link).is_some()
    }

    /// Whether the descriptor with this link in `/proc` was attached with [`SHARED_PAGES`].
    #[must_use]
    pub fn shares_pages(&self, link: &[u8]) -> bool {
        self.seeking.unseekable(link).is_some_and(|(_, flags)| flags & SHARED_PAGES != 0)
    }
}
