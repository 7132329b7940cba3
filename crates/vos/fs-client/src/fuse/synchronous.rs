//! Writes that must be durable when they return.
//!
//! A `WRITE` request has `O_DSYNC` or `O_SYNC` in its flags whether the file was opened so or the call has `RWF_DSYNC`
//! or `RWF_SYNC`. The server knows only how the file was opened, so the mount syncs after the other writes.

use super::files::has;
use super::serve::Session;
use dvs_fs::messages::{Handle, InodeId, Operation as Ask};
use dvs_sys::fuse::Header;
use rustc_hash::FxHashMap;
use std::sync::Mutex;

/// The open flags of the server's handles whose writes are synchronous.
#[derive(Debug, Default)]
pub(super) struct Synchronous(Mutex<FxHashMap<Handle, u32>>);

impl Synchronous {
    pub(super) fn opened(&self, handle: Handle, flags: u32) {
        if has(flags, libc::O_DSYNC) {
            self.0.lock().unwrap().insert(handle, flags);
        }
    }

    pub(super) fn released(&self, handle: Handle) {
        self.0.lock().unwrap().remove(&handle);
    }
}

/// Whether a write needs a sync beyond what the flags of the open file cause, and if so whether only of its data.
pub(super) fn missing_sync(write_flags: u32, open_flags: u32) -> Option<bool> {
    let wanted = write_flags.cast_signed() & libc::O_SYNC;
    (wanted & !open_flags.cast_signed() != 0).then_some(wanted == libc::O_DSYNC)
}

impl Session {
    /// Makes a finished write durable if its flags ask for that.
    pub(super) fn sync_write(
        &self,
        h: &Header,
        (inode, handle): (InodeId, Handle),
        flags: u32,
    ) -> Result<(), i32> {
        // After a write through its page cache the kernel sends `FSYNC` itself.
        let is_cached = self.writes_through_pages(flags);
        if !has(flags, libc::O_DSYNC) || is_cached && !has(flags, libc::O_DIRECT) {
            return Ok(());
        }
        let opened = self.synchronous.0.lock().unwrap().get(&handle).copied().unwrap_or(0);
        missing_sync(flags, opened).map_or(Ok(()), |data_only| {
            self.done(h, Ask::Fsync { inode, handle, data_only }).map(drop)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_open_flags_lack_is_synced() {
        let [data, all] = [libc::O_DSYNC, libc::O_SYNC].map(i32::cast_unsigned);
        let cases = [(0, 0), (data, 0), (all, 0), (data, data), (all, data), (all, all)];
        let missing = cases.map(|(write, open)| missing_sync(write, open));
        assert_eq!(missing, [None, Some(true), Some(false), None, Some(false), None]);
    }
}
