//! Reading a whole file from the disk, to find what is damaged there before a program does.
//!
//! Also one without checksums of ours: btrfs and ZFS have their own for everything, and any disk can fail to read.

use super::{CHUNK, Checksums};
use crate::tree::Result;
use crate::tree::host::files::read_range;
use crate::tree::host::resolve::errno;
use crate::tree::host::walk::open_quietly;
use dvs_sys::hostfile::{self, Status};
use std::os::fd::{AsFd, BorrowedFd};

/// Enough for `O_DIRECT` on every device.
const ALIGNMENT: usize = CHUNK;

impl Checksums {
    /// The offset of a file's first damaged chunk, and how many it has.
    pub(crate) fn scrub(&self, fd: BorrowedFd<'_>, status: &Status) -> Result<Option<(u64, u64)>> {
        // Past the host's cache, which would hide damage, and which a running database needs.
        let direct = hostfile::reopen(fd, libc::O_RDONLY | libc::O_NOATIME | libc::O_DIRECT);
        let file = direct.or_else(|_| open_quietly(fd))?;
        let mut room = vec![0; CHUNK + ALIGNMENT];
        let start = room.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let chunk = &mut room[start..start + CHUNK];
        let (sums, mut offset, mut damaged) = (self.of(status), 0, None);
        while offset < status.size {
            let wanted = (status.size - offset).min(CHUNK as u64) as usize;
            let is_intact = match hostfile::read_at(file.as_fd(), chunk, offset).map_err(errno) {
                // Where the cache is used after all, a read ends before a bad page, and the next one fails.
                Ok(length) if length < wanted && sums.is_none() => {
                    read_range(open_quietly(fd)?.as_fd(), offset, wanted) != Err(libc::EIO)
                }
                Err(libc::EIO) => false,
                Err(errno) => return Err(errno),
                Ok(length) => sums.as_ref().is_none_or(|it| it.is_intact(offset, &chunk[..length])),
            };
            if !is_intact {
                damaged.get_or_insert((offset, 0)).1 += 1;
            }
            offset += CHUNK as u64;
            if sums.is_none() {
                // A hole cannot be damaged, and may be of terabytes.
                match hostfile::seek(file.as_fd(), offset, libc::SEEK_DATA as u32).map_err(errno) {
                    Ok(data) => offset = data - data % CHUNK as u64,
                    Err(libc::ENXIO) => break,
                    Err(_) => {}
                }
            }
        }
        Ok(damaged)
    }
}
