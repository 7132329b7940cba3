//! Subvolumes of btrfs: folders of which a copy takes constant time (`linux/btrfs.h`, `btrfs-subvolume(8)`).
//!
//! Their owner needs no privilege for them, and removes an empty one by `rmdir`.

use crate::error::{Result, SysError, check};
use std::ffi::CStr;
use std::os::fd::{AsRawFd, BorrowedFd};

const CALL: &str = "ioctl(btrfs)";
/// Of the root of every subvolume.
const ROOT_INODE: u64 = 256;
const SNAPSHOT: libc::c_ulong = 0x5000_9401;
const CREATE: libc::c_ulong = 0x5000_940e;

/// `struct btrfs_ioctl_vol_args`.
#[repr(C)]
struct Arguments {
    source: i64,
    name: [u8; 4088],
}

/// Makes an empty one in an open directory, with the mode that the umask leaves.
///
/// # Errors
/// `ENOTTY` and the like on other file systems; as `mkdir(2)`.
pub fn create(directory: BorrowedFd<'_>, name: &CStr) -> Result<()> {
    ask(CREATE, 0, directory, name)
}

/// Makes one that is another, open one as it is at this moment, with the same inodes and times; it is durable.
///
/// # Errors
/// `EINVAL` if the source is a plain folder, `EXDEV` if it is elsewhere; as [`create`].
pub fn snapshot(source: BorrowedFd<'_>, directory: BorrowedFd<'_>, name: &CStr) -> Result<()> {
    // Before Linux 6.7 the kernel takes the whole subvolume around a plain folder.
    if crate::hostfile::status(source)?.inode != ROOT_INODE {
        return Err(SysError::new(CALL, libc::EINVAL));
    }
    ask(SNAPSHOT, source.as_raw_fd(), directory, name)
}

fn ask(request: libc::c_ulong, source: i32, directory: BorrowedFd<'_>, name: &CStr) -> Result<()> {
    let mut arguments = Arguments { source: source.into(), name: [0; 4088] };
    let name = name.to_bytes_with_nul();
    let room =
        arguments.name.get_mut(..name.len()).ok_or(SysError::new(CALL, libc::ENAMETOOLONG))?;
    room.copy_from_slice(name);
    // SAFETY: both requests read one such structure, which lives through the call.
    let done = unsafe { libc::ioctl(directory.as_raw_fd(), request as _, &raw const arguments) };
    check(CALL, i64::from(done)).map(drop)
}
