//! Memory that processes share: a memfd whose size is sealed, so that no mapping of it can be pulled
//! away under its user.
//!
//! Others may write it at any moment. So nothing here gives a reference to its bytes: they are
//! copied in and out, and looked at as copied. Only single words are used in place, as atomics.

use crate::descriptor::{add_seals, memory_file, seals};
use crate::error::{Result, SysError};
use crate::hostfile::set_length;
use std::ffi::CStr;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

/// Bytes that the kernel maps around a page that is read (`fault_around_bytes`).
const AROUND: usize = 64 << 10;

/// Bytes of a cache line.
pub const LINE: usize = 64;

/// What a processor can be told beforehand.
#[cfg(target_arch = "x86_64")]
mod hint {
    use std::arch::asm;

    #[inline]
    pub(super) fn read(line: *const u8) {
        // SAFETY: a prefetch changes nothing that a program can see, whatever the address is.
        unsafe {
            asm!("prefetcht0 [{}]", in(reg) line, options(nostack, preserves_flags, readonly));
        };
    }

    #[inline]
    pub(super) fn write(line: *const u8) {
        // SAFETY: as above. Processors that do not know it take it for no operation.
        unsafe {
            asm!("prefetchw [{}]", in(reg) line, options(nostack, preserves_flags, readonly));
        };
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod hint {
    pub(super) fn read(_: *const u8) {}
    pub(super) fn write(_: *const u8) {}
}

/// A mapping of shared memory.
#[derive(Debug)]
pub struct SharedMemory {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: the mapping belongs to the process, not to a thread, and is only accessed by copying and
// through atomics.
unsafe impl Send for SharedMemory {}
// SAFETY: as above.
unsafe impl Sync for SharedMemory {}

impl SharedMemory {
    /// New memory of zeroes, whose size nobody can change, and its descriptor for others.
    ///
    /// # Errors
    /// `EMFILE`, `ENOMEM`; `EINVAL` for no length.
    pub fn create(name: &CStr, length: usize) -> Result<(SharedMemory, OwnedFd)> {
        let fd = memory_file(name)?;
        set_length(fd.as_fd(), length as u64)?;
        let fixed = libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_SEAL;
        add_seals(fd.as_fd(), fixed)?;
        let memory = SharedMemory::map(fd.as_fd(), length)?;
        Ok((memory, fd))
    }

    /// Maps memory that somebody else may have made.
    ///
    /// # Errors
    /// `EINVAL` when it is no memfd, not sealed against shrinking, or not exactly so long;
    /// `ENOMEM`.
    pub fn map(fd: BorrowedFd<'_>, length: usize) -> Result<SharedMemory> {
        // The seal first: the size that is looked at afterwards stays.
        let is_sealed = seals(fd)? & libc::F_SEAL_SHRINK != 0;
        if length == 0 || !is_sealed || crate::runner::size_of_file(fd)? != length as u64 {
            return Err(SysError::new("mmap", libc::EINVAL));
        }
        // SAFETY: a new mapping at an address of the kernel's choice touches nothing that exists.
        let start = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                fd.as_raw_fd(),
                0,
            )
        };
        if start == libc::MAP_FAILED {
            return Err(SysError::last("mmap"));
        }
        let start = NonNull::new(start.cast()).ok_or(SysError::new("mmap", libc::ENOMEM))?;
        Ok(SharedMemory { start, length })
    }

    /// Its bytes.
    #[must_use]
    #[allow(clippy::len_without_is_empty)] // it never is
    pub fn len(&self) -> usize {
        self.length
    }

    /// The address of a part, if it lies inside.
    #[inline]
    fn part(&self, at: usize, length: usize) -> Option<*mut u8> {
        if at.checked_add(length)? > self.length {
            return None;
        }
        // SAFETY: `at` is at most the mapping's length, so the result is in it or at its end.
        Some(unsafe { self.start.as_ptr().add(at) })
    }

    /// A word that others change, too. `None`: not inside, or not aligned.
    #[must_use]
    #[inline]
    pub fn word(&self, at: usize) -> Option<&AtomicU32> {
        let address = self.part(at, size_of::<AtomicU32>())?.cast::<AtomicU32>();
        // SAFETY: aligned, inside the mapping, which lives as long as the reference; every bit
        // pattern is valid, and an atomic may be changed by others.
        address.is_aligned().then(|| unsafe { &*address })
    }

    /// Copies bytes out. False: they do not lie inside.
    #[must_use]
    #[inline]
    pub fn read(&self, at: usize, into: &mut [u8]) -> bool {
        let Some(from) = self.part(at, into.len()) else { return false };
        // SAFETY: `from` has as many bytes in the mapping; `into` is exclusively ours and cannot
        // overlap it. Whoever writes there meanwhile changes what is copied, nothing else.
        unsafe { std::ptr::copy_nonoverlapping(from, into.as_mut_ptr(), into.len()) };
        true
    }

    /// Copies bytes out, to the end of a vector. False: they do not lie inside.
    #[must_use]
    #[inline]
    pub fn append(&self, at: usize, length: usize, into: &mut Vec<u8>) -> bool {
        let Some(from) = self.part(at, length) else { return false };
        into.reserve(length);
        // SAFETY: as for `read`; the vector has room for `length` more bytes, which are initialised
        // before they count.
        unsafe {
            std::ptr::copy_nonoverlapping(from, into.as_mut_ptr().add(into.len()), length);
            into.set_len(into.len() + length);
        }
        true
    }

    /// Copies bytes in. False: they do not fit there.
    #[must_use]
    #[inline]
    pub fn write(&self, at: usize, bytes: &[u8]) -> bool {
        let Some(to) = self.part(at, bytes.len()) else { return false };
        // SAFETY: `to` has as many bytes in the mapping, of which nobody holds a reference; `bytes`
        // cannot overlap it, since references into it do not exist.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
        true
    }

    /// Reads a byte here and there in a part. Where its pages exist, and others have mapped them, the
    /// kernel then maps sixteen at a time; it maps one at a time for who writes.
    pub fn touch(&self, at: usize, length: usize) {
        for at in (at..at.saturating_add(length)).step_by(AROUND) {
            let mut byte = [0];
            std::hint::black_box(self.read(at, &mut byte));
        }
    }

    /// Copies from one memory to another, or within one. False: a part does not lie inside.
    #[must_use]
    pub fn copy(&self, at: usize, to: &SharedMemory, to_at: usize, length: usize) -> bool {
        let (Some(from), Some(to)) = (self.part(at, length), to.part(to_at, length)) else {
            return false;
        };
        // SAFETY: both parts lie in live mappings; they may overlap, which `copy` allows.
        unsafe { std::ptr::copy(from, to, length) };
        true
    }
}

/// `N` bytes of a mapping that were found to lie inside once: where offsets are constants, no check is left to make.
#[derive(Debug, Clone)]
pub struct Part<const N: usize> {
    start: NonNull<u8>,
    /// Keeps it mapped.
    whole: Arc<SharedMemory>,
}

// SAFETY: as for the whole mapping.
unsafe impl<const N: usize> Send for Part<N> {}
// SAFETY: as above.
unsafe impl<const N: usize> Sync for Part<N> {}

impl<const N: usize> Part<N> {
    /// `None`: it does not lie inside, or does not begin with a cache line.
    #[must_use]
    pub fn new(whole: Arc<SharedMemory>, at: usize) -> Option<Self> {
        let start = NonNull::new(whole.part(at, N).filter(|_| at.is_multiple_of(LINE))?)?;
        Some(Part { start, whole })
    }

    /// The mapping that it is a part of.
    #[must_use]
    pub fn whole(&self) -> &Arc<SharedMemory> {
        &self.whole
    }

    /// Itself as a mapping, which is never unmapped.
    #[inline(always)]
    fn view(&self) -> ManuallyDrop<SharedMemory> {
        ManuallyDrop::new(SharedMemory { start: self.start, length: N })
    }

    /// As [`SharedMemory::word`].
    ///
    /// # Panics
    /// When it is not inside, or not aligned.
    #[must_use]
    #[inline(always)]
    pub fn word(&self, at: usize) -> &AtomicU32 {
        assert!(
            at < N
                && N - at >= size_of::<AtomicU32>()
                && at.is_multiple_of(align_of::<AtomicU32>())
        );
        // SAFETY: inside the part, whose start is aligned and which `whole` keeps mapped as long as the reference
        // lives; every bit pattern is valid, and an atomic may be changed by others.
        unsafe { self.start.add(at).cast().as_ref() }
    }

    /// As [`SharedMemory::read`].
    #[must_use]
    #[inline(always)]
    pub fn read(&self, at: usize, into: &mut [u8]) -> bool {
        self.view().read(at, into)
    }

    /// As [`SharedMemory::append`].
    #[must_use]
    #[inline(always)]
    pub fn append(&self, at: usize, length: usize, into: &mut Vec<u8>) -> bool {
        self.view().append(at, length, into)
    }

    /// As [`SharedMemory::write`].
    #[must_use]
    #[inline(always)]
    pub fn write(&self, at: usize, bytes: &[u8]) -> bool {
        self.view().write(at, bytes)
    }

    /// Asks the processor for the cache lines of bytes that are about to be read, all at once instead of
    /// one after the other. A hint: where they do not lie inside, nothing happens.
    #[inline(always)]
    pub fn will_read(&self, at: usize, length: usize) {
        if let Some(start) = self.view().part(at, length) {
            for line in 0..length.div_ceil(LINE) {
                hint::read(start.wrapping_add(line * LINE));
            }
        }
    }

    /// [`Part::will_read`] for bytes that are about to be written: takes the lines away from other
    /// processors, which may have read them.
    #[inline(always)]
    pub fn will_write(&self, at: usize, length: usize) {
        if let Some(start) = self.view().part(at, length) {
            for line in 0..length.div_ceil(LINE) {
                hint::write(start.wrapping_add(line * LINE));
            }
        }
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        // SAFETY: exactly the mapping that was made, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.length) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_mappings_are_one_memory_and_bounds_hold() {
        let (one, fd) = SharedMemory::create(c"test", 8192).unwrap();
        let two = SharedMemory::map(fd.as_fd(), 8192).unwrap();
        assert!(one.write(8188, b"abcd") && !one.write(8189, b"abcd"));
        let mut read = [0; 4];
        assert!(two.read(8188, &mut read) && &read == b"abcd");
        assert!(!two.read(usize::MAX, &mut read) && !two.read(8189, &mut read));
        let mut end = vec![7];
        assert!(two.append(8190, 2, &mut end) && end == b"\x07cd");
        assert!(one.copy(8188, &two, 1, 4) && !one.copy(8188, &two, 8190, 4));
        assert!(one.read(1, &mut read) && &read == b"abcd");
        assert!(one.word(8188).is_some() && one.word(8189).is_none() && one.word(8192).is_none());
    }

    #[test]
    fn a_part_has_bounds_of_its_own() {
        let whole = Arc::new(SharedMemory::create(c"test", 4096).unwrap().0);
        let part = |at| Part::<128>::new(Arc::clone(&whole), at);
        assert!(part(4032).is_none() && part(4).is_none() && part(usize::MAX - 63).is_none());
        let part = part(64).unwrap();
        assert!(part.write(124, &[1; 4]) && !part.write(125, &[1; 4]) && !part.read(128, &mut [0]));
        assert!(std::ptr::eq(part.word(124), whole.word(188).unwrap()));
        for at in [2, 128, usize::MAX - 3] {
            assert!(std::panic::catch_unwind(|| _ = part.word(at)).is_err());
        }
    }

    #[test]
    fn memory_that_could_shrink_is_refused() {
        let fd = memory_file(c"test").unwrap();
        set_length(fd.as_fd(), 4096).unwrap();
        assert_eq!(SharedMemory::map(fd.as_fd(), 4096).unwrap_err().errno, libc::EINVAL);
        add_seals(fd.as_fd(), libc::F_SEAL_SHRINK).unwrap();
        assert_eq!(SharedMemory::map(fd.as_fd(), 8192).unwrap_err().errno, libc::EINVAL);
        SharedMemory::map(fd.as_fd(), 4096).unwrap();
    }
}
