//! `/dev/fuse`: open, clone, read, write. ([`crate::mount`] mounts it.)

use super::abi::{REPLY_HEADER, notify};
use super::reply::header;
use crate::capability::{self, Sets};
use crate::error::{Result, SysError, check};
use crate::fsids::with_file_ids;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// `FUSE_DEV_IOC_CLONE`: `_IOR(229, 0, uint32_t)`.
const CLONE: libc::Ioctl = 0x8004_e500_u32 as libc::Ioctl;
/// `FUSE_DEV_IOC_BACKING_OPEN`: `_IOW(229, 1, struct fuse_backing_map)`.
const BACKING_OPEN: libc::Ioctl = 0x4010_e501;
/// `FUSE_DEV_IOC_BACKING_CLOSE`: `_IOW(229, 2, uint32_t)`.
const BACKING_CLOSE: libc::Ioctl = 0x4004_e502;

/// Longest answer that is written in one part.
const SHORT: usize = 256;

/// One descriptor of `/dev/fuse`. A reply must go to the descriptor its request was read from.
#[derive(Debug)]
pub struct Device(OwnedFd);

/// The number under which a mount knows a file of the host, to which its own are passed through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backing(pub u32);

impl From<OwnedFd> for Device {
    fn from(fd: OwnedFd) -> Device {
        Device(fd)
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Device {
    /// Opens a device that belongs to no mount yet.
    ///
    /// # Errors
    /// `ENOENT`, `EACCES`, `ENODEV`: there is no FUSE here.
    pub fn open() -> Result<Device> {
        // SAFETY: the path is a constant string that ends with NUL.
        let result = unsafe { libc::open(c"/dev/fuse".as_ptr(), libc::O_RDWR | libc::O_CLOEXEC) };
        check("open /dev/fuse", i64::from(result))?;
        // SAFETY: the call succeeded, so this is a new descriptor that nothing else owns.
        Ok(Device(unsafe { OwnedFd::from_raw_fd(result) }))
    }

    /// Another descriptor of the same mount, with a list of requests in work of its own.
    ///
    /// # Errors
    /// What opening says; `EINVAL`: this one belongs to no mount.
    pub fn duplicate(&self) -> Result<Device> {
        let device = Device::open()?;
        let mut source = self.0.as_raw_fd().cast_unsigned();
        // SAFETY: the kernel reads one number from `source`, which lives across the call.
        let result = unsafe { libc::ioctl(device.0.as_raw_fd(), CLONE, &raw mut source) };
        check("ioctl FUSE_DEV_IOC_CLONE", i64::from(result))?;
        Ok(device)
    }

    /// Makes a file known to the mount, which holds it until [`Device::close_backing`], also beyond this process. It is
    /// opened anew for each open file that is passed through.
    ///
    /// Programs read and write it with this thread's credentials, but for two changes. They lack `CAP_FSETID`, so a write
    /// takes set-id bits away. And they have the file-system ids `user`, which the mount's user namespace must map: a
    /// buffer can be a page of the mount that has yet to be read, and a kernel sends no request for a stranger.
    ///
    /// # Errors
    /// `EPERM`: not agreed on, or no `CAP_SYS_ADMIN` in the first user namespace. `ELOOP`: its file system lies over another.
    pub fn open_backing(&self, file: BorrowedFd<'_>, user: (u32, u32)) -> Result<Backing> {
        let own = capability::get()?;
        let opened = with_file_ids(user.0, user.1, || {
            // Other ids than root's take it away, unless securebits say otherwise.
            let sets = capability::get()?;
            let effective = sets.effective & !(1 << capability::FSETID);
            if effective != sets.effective {
                capability::set(Sets { effective, ..sets }, 0)?;
            }
            let map = [file.as_raw_fd(), 0, 0, 0];
            // SAFETY: the kernel reads the 16 bytes of `map`, which lives across the call.
            let result = unsafe { libc::ioctl(self.0.as_raw_fd(), BACKING_OPEN, map.as_ptr()) };
            check("ioctl FUSE_DEV_IOC_BACKING_OPEN", i64::from(result))?;
            Ok(Backing(result.cast_unsigned()))
        });
        capability::set(own, 0).and(opened)
    }

    /// Frees the number. Files that are open by it stay so.
    ///
    /// # Errors
    /// `ENOENT`: there is no such number.
    pub fn close_backing(&self, backing: Backing) -> Result<()> {
        // SAFETY: the kernel reads one number from `backing`, which lives across the call.
        let result =
            unsafe { libc::ioctl(self.0.as_raw_fd(), BACKING_CLOSE, &raw const backing.0) };
        check("ioctl FUSE_DEV_IOC_BACKING_CLOSE", i64::from(result)).map(drop)
    }

    /// Reads one request; blocks until there is one. Returns its bytes' number.
    ///
    /// # Errors
    /// `ENOENT`, `EINTR`, `EAGAIN`: read again. `ENODEV`: unmounted. `ECONNABORTED`: aborted.
    /// `EPERM`: not mounted yet.
    pub fn read(&self, buffer: &mut [u8]) -> Result<usize> {
        // SAFETY: pointer and length describe the live, writable `buffer`.
        let result =
            unsafe { libc::read(self.0.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len()) };
        let count = check("read /dev/fuse", i64::try_from(result).unwrap_or(-1))?;
        Ok(usize::try_from(count).unwrap_or(0))
    }

    /// Answers the request `unique`: with `errno` (positive), or with a body.
    ///
    /// # Errors
    /// `ENOENT`: the request is gone (its caller was killed); nobody waits for the answer.
    pub fn reply(&self, unique: u64, errno: i32, body: &[u8]) -> Result<()> {
        let body = if errno == 0 { body } else { &[] };
        self.send(&header(unique, errno, body.len()), body, &[])
    }

    /// Tells the kernel that attributes, and pages from `offset` on (none where it is negative), are
    /// stale. Waits for reads and writes of these pages that are under way: never call it on a
    /// thread that serves requests.
    ///
    /// # Errors
    /// `ENOENT`: the kernel does not know the node.
    pub fn invalidate_inode(&self, node: u64, offset: i64, length: i64) -> Result<()> {
        let mut body = [0; 24];
        body[..8].copy_from_slice(&node.to_ne_bytes());
        body[8..16].copy_from_slice(&offset.to_ne_bytes());
        body[16..].copy_from_slice(&length.to_ne_bytes());
        self.send(&header(0, -notify::INVAL_INODE, body.len()), &body, &[])
    }

    /// Has the kernel write back and drop all pages of a node. A child process does the waiting, so this process can be
    /// killed meanwhile even if only its successor will answer the writes.
    ///
    /// # Errors
    /// As `clone(2)`.
    pub fn drop_pages_in_child(&self, node: u64) -> Result<()> {
        let head = header(0, -notify::INVAL_INODE, 24);
        self.send_in_child(&[&head[..], &node.to_ne_bytes(), &[0; 16]].concat())
    }

    /// As [`Device::invalidate_entry`], but a child process waits for the directory's lock.
    ///
    /// # Errors
    /// As `clone(2)`.
    pub fn invalidate_entry_in_child(&self, parent: u64, name: &[u8]) -> Result<()> {
        let body = entry_name(parent, name);
        self.send_in_child(&[&header(0, -notify::INVAL_ENTRY, body.len())[..], &body].concat())
    }

    fn send_in_child(&self, message: &[u8]) -> Result<()> {
        extern "C" fn child(argument: *mut libc::c_void) -> libc::c_int {
            // SAFETY: the argument is the pair below, which outlives the child. These are raw system calls.
            unsafe {
                let (device, message) = *argument.cast::<(libc::c_int, &[u8])>();
                libc::syscall(libc::SYS_dup2, device, 0);
                libc::syscall(libc::SYS_close_range, 1, u32::MAX, 0);
                libc::syscall(libc::SYS_write, 0, message.as_ptr(), message.len());
            }
            0
        }
        let (mut argument, mut stack) = ((self.0.as_raw_fd(), message), [0_u128; 1024]);
        // SAFETY: the child shares the memory, and this thread is suspended until the child has exited. If this process
        // is killed, the memory stays. The child has its own stack and descriptors, blocks all signals, and its exit
        // sends none.
        unsafe {
            let (mut all, mut old) = (std::mem::zeroed(), std::mem::zeroed());
            libc::sigfillset(&raw mut all);
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut old);
            let (top, flags) = (stack.as_mut_ptr_range().end, libc::CLONE_VM | libc::CLONE_VFORK);
            let pid = libc::clone(child, top.cast(), flags, (&raw mut argument).cast());
            let cloned = check("clone", pid.into());
            if cloned.is_ok() {
                libc::waitpid(pid, std::ptr::null_mut(), libc::__WCLONE);
            }
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const old, std::ptr::null_mut());
            cloned.map(drop)
        }
    }

    /// Gives the kernel a part of a file's content for its page cache. Waits for reads of these pages that
    /// are under way: another thread must answer them.
    ///
    /// # Errors
    /// `ENOENT`: the kernel does not know the node; `ENOMEM`.
    pub fn store(&self, node: u64, offset: u64, data: &[u8]) -> Result<()> {
        let body = store(node, offset, u32::try_from(data.len()).unwrap_or(u32::MAX));
        self.send(&header(0, -notify::STORE, body.len() + data.len()), &body, data)
    }

    /// Tells the kernel that a file has so many bytes at least. Then it waits for a read of the last page that is under
    /// way.
    ///
    /// There is no notification for this. A store raises the size, unless it is empty; but a byte that is stored could
    /// replace a newer one. So this offers one that cannot be read, which the kernel finds when it has taken the size
    /// (`fuse_notify_store`).
    ///
    /// # Errors
    /// `ENOENT`: the kernel does not know the node; `ENOMEM`.
    pub fn lengthen(&self, node: u64, size: u64) -> Result<()> {
        let Some(last) = size.checked_sub(1) else { return Ok(()) };
        let (head, body) = (header(0, -notify::STORE, STORE + 1), store(node, last, 1));
        let nothing = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 };
        match self.write(&[part(&head), part(&body), nothing]) {
            Err(SysError { errno: libc::EFAULT, .. }) => Ok(()),
            other => other,
        }
    }

    /// Tells the kernel that a name is stale. Waits for the directory's lock, which every
    /// operation in the directory holds until it is answered.
    ///
    /// # Errors
    /// `ENOENT`: the kernel does not know the directory or the name.
    pub fn invalidate_entry(&self, parent: u64, name: &[u8]) -> Result<()> {
        let body = entry_name(parent, name);
        self.send(&header(0, -notify::INVAL_ENTRY, body.len()), &body, &[])
    }

    /// Tells the kernel that a file may be ready now; `kernel_handle` is that of its POLL. Whoever
    /// waits asks again. Never waits.
    ///
    /// # Errors
    /// Only with the mount.
    pub fn wake_pollers(&self, kernel_handle: u64) -> Result<()> {
        self.send(&header(0, -notify::POLL, 8), &kernel_handle.to_ne_bytes(), &[])
    }

    fn send(&self, head: &[u8; REPLY_HEADER], body: &[u8], rest: &[u8]) -> Result<()> {
        // For each part the kernel has to find its page, which takes longer than copying a short one.
        let mut whole = [0; SHORT];
        let length = head.len() + body.len();
        if let (Some(place), []) = (whole.get_mut(..length), rest) {
            let (first, second) = place.split_at_mut(head.len());
            first.copy_from_slice(head);
            second.copy_from_slice(body);
            // SAFETY: pointer and length describe a live buffer that the kernel only reads.
            let result = unsafe { libc::write(self.0.as_raw_fd(), whole.as_ptr().cast(), length) };
            check("write /dev/fuse", i64::try_from(result).unwrap_or(-1))?;
            return Ok(());
        }
        self.write(&[part(head), part(body), part(rest)])
    }

    fn write(&self, parts: &[libc::iovec; 3]) -> Result<()> {
        // SAFETY: the array is live. The kernel only reads what it describes, and fails where that is no memory.
        let result = unsafe { libc::writev(self.0.as_raw_fd(), parts.as_ptr(), 3) };
        check("write /dev/fuse", i64::try_from(result).unwrap_or(-1))?;
        Ok(())
    }
}

fn part(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

/// Bytes of `fuse_notify_store_out`.
const STORE: usize = 24;

/// The body of `INVAL_ENTRY`.
fn entry_name(parent: u64, name: &[u8]) -> Vec<u8> {
    let length = u32::try_from(name.len()).unwrap_or(u32::MAX);
    [&parent.to_ne_bytes()[..], &length.to_ne_bytes(), &[0; 4], name, &[0]].concat()
}

fn store(node: u64, offset: u64, length: u32) -> [u8; STORE] {
    let mut body = [0; STORE];
    body[..8].copy_from_slice(&node.to_ne_bytes());
    body[8..16].copy_from_slice(&offset.to_ne_bytes());
    body[16..20].copy_from_slice(&length.to_ne_bytes());
    body
}

/// Whether reading the device is over for good after this error.
#[must_use]
pub fn is_over(error: &SysError) -> bool {
    !matches!(error.errno, libc::EINTR | libc::EAGAIN | libc::ENOENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_without_a_mount_gives_nothing() {
        let Ok(device) = Device::open() else {
            println!("SKIPPED: no /dev/fuse here");
            return;
        };
        let mut buffer = vec![0; super::super::abi::MIN_READ_BUFFER];
        assert_eq!(device.read(&mut buffer).unwrap_err().errno, libc::EPERM);
        assert!(device.duplicate().is_err());
        assert!(device.invalidate_inode(1, 0, 0).is_err());
    }
}
