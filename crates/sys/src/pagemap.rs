//! Page tables of another process: which pages hold private data, and which were written.
//!
//! Write tracking uses asynchronous userfaultfd write protection and `PAGEMAP_SCAN` (Linux 6.7).

use crate::error::{Result, SysError, check};
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// Flags for `userfaultfd(2)`. `UFFD_USER_MODE_ONLY` keeps the descriptor from stalling the kernel.
pub const TRACKER_FLAGS: u64 = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64 | USER_MODE_ONLY as u64;
/// `UFFD_USER_MODE_ONLY`.
pub const USER_MODE_ONLY: u32 = 1;

const PAGE: u64 = 4096;
const PAGEMAP_SCAN: libc::Ioctl = 0xc060_6610;
const UFFDIO_API: libc::Ioctl = 0xc018_aa3f;
const UFFDIO_REGISTER: libc::Ioctl = 0xc020_aa00;

// `PAGE_IS_*`.
const TRACKED: u64 = 1;
const WRITTEN: u64 = 1 << 1;
const FILE: u64 = 1 << 2;
const PRESENT: u64 = 1 << 3;
const SWAPPED: u64 = 1 << 4;
const ZERO: u64 = 1 << 5;

/// A userfaultfd of another process that records writes without blocking the writer.
#[derive(Debug)]
pub struct WriteTracker(OwnedFd);

impl WriteTracker {
    /// Enables asynchronous write protection on a new userfaultfd.
    ///
    /// # Errors
    /// `EINVAL` before Linux 6.7.
    pub fn new(userfaultfd: OwnedFd) -> Result<WriteTracker> {
        const UNPOPULATED_AND_ASYNC: u64 = 1 << 13 | 1 << 15;
        let mut api = [0xaa, UNPOPULATED_AND_ASYNC, 0_u64];
        // SAFETY: the request reads and writes three words, which live through the call.
        let done = unsafe { libc::ioctl(userfaultfd.as_raw_fd(), UFFDIO_API, api.as_mut_ptr()) };
        check("UFFDIO_API", i64::from(done))?;
        Ok(WriteTracker(userfaultfd))
    }

    /// Tracks the mappings in a range.
    ///
    /// # Errors
    /// `EINVAL` if the range is unmapped or cannot be tracked.
    pub fn register(&self, range: Range<u64>) -> Result<()> {
        const MODE_WRITE_PROTECT: u64 = 2;
        let mut request = [range.start, range.end - range.start, MODE_WRITE_PROTECT, 0];
        // SAFETY: the request reads and writes four words, which live through the call.
        let done =
            unsafe { libc::ioctl(self.0.as_raw_fd(), UFFDIO_REGISTER, request.as_mut_ptr()) };
        check("UFFDIO_REGISTER", i64::from(done)).map(drop)
    }
}

/// A run of pages that hold private data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The addresses.
    pub range: Range<u64>,
    /// The pages are tracked and were not written since [`PageMap::take_written`] returned them.
    pub clean: bool,
}

/// `/proc/PID/pagemap`.
#[derive(Debug)]
pub struct PageMap(File);

impl PageMap {
    /// Opens the page map of a process.
    ///
    /// # Errors
    /// The process is gone or may not be traced.
    pub fn open(process: u32) -> Result<PageMap> {
        let file = crate::guest_file::open(process, "pagemap", libc::O_RDONLY);
        file.map(PageMap).map_err(|error| failed("/proc/PID/pagemap", &error))
    }

    /// Whether the kernel can track writes. `DVS_WITHOUT=pagemap-scan` disables it, for tests.
    #[must_use]
    pub fn can_track_writes(&self) -> bool {
        static PRESENT: OnceLock<bool> = OnceLock::new();
        let is_known = || !self.scan(0..PAGE, 0, 0).is_err_and(|it| it.errno == libc::ENOTTY);
        *PRESENT.get_or_init(|| !crate::features::is_left_out("pagemap-scan") && is_known())
    }

    /// Returns the tracked private pages that were written, and write-protects them again.
    ///
    /// # Errors
    /// `ENOTTY` before Linux 6.7.
    pub fn take_written(&self, range: Range<u64>) -> Result<Vec<Range<u64>>> {
        const WRITE_PROTECT_MATCHING: u64 = 1;
        let found = self.scan(range, WRITE_PROTECT_MATCHING, WRITTEN)?;
        Ok(found.into_iter().map(|[start, end, _]| start..end).collect())
    }

    /// Returns the pages that hold private data, in memory or in swap.
    ///
    /// # Errors
    /// The process is gone.
    pub fn private_pages(&self, range: Range<u64>) -> Result<Vec<Run>> {
        if !self.can_track_writes() {
            return self.read_entries(range);
        }
        // A write-protection marker of a discarded file page is reported as swapped.
        let run = |[start, end, kind]: [u64; 3]| Run { range: start..end, clean: kind == TRACKED };
        Ok(self.scan(range, 0, 0)?.into_iter().map(run).collect())
    }

    /// Returns start, end and categories of private pages that have all `required` categories.
    fn scan(&self, range: Range<u64>, flags: u64, required: u64) -> Result<Vec<[u64; 3]>> {
        let (mut found, mut buffer, mut start) = (Vec::new(), [[0_u64; 3]; 512], range.start);
        while start < range.end {
            // struct pm_scan_arg
            let mut request: [u64; 12] = [
                96,
                flags,
                start,
                range.end,
                0,
                buffer.as_mut_ptr() as u64,
                buffer.len() as u64,
                0,
                FILE | ZERO,
                FILE | ZERO | required,
                PRESENT | SWAPPED,
                TRACKED | WRITTEN | SWAPPED,
            ];
            // SAFETY: the request and the buffer that it names live through the call.
            let count =
                unsafe { libc::ioctl(self.0.as_raw_fd(), PAGEMAP_SCAN, request.as_mut_ptr()) };
            let count = check("PAGEMAP_SCAN", i64::from(count))? as usize;
            found.extend_from_slice(&buffer[..count]);
            let last = buffer[..count].last().map_or(0, |region| region[1]);
            start = if count < buffer.len() { range.end } else { request[4].max(last) };
        }
        Ok(found)
    }

    /// Reads one entry per page, for kernels without `PAGEMAP_SCAN`.
    fn read_entries(&self, range: Range<u64>) -> Result<Vec<Run>> {
        const ENTRIES: u64 = 8192;
        let mut runs: Vec<Run> = Vec::new();
        for start in range.clone().step_by((ENTRIES * PAGE) as usize) {
            let mut bytes = vec![0; (((range.end - start) / PAGE).min(ENTRIES) * 8) as usize];
            let read = self.0.read_exact_at(&mut bytes, start / PAGE * 8);
            read.map_err(|error| failed("/proc/PID/pagemap", &error))?;
            for (page, entry) in (start..).step_by(PAGE as usize).zip(bytes.chunks_exact(8)) {
                // Bits 63 to 61: present, swapped, file page.
                if entry[7] & 0xc0 == 0 || entry[7] & 0x20 != 0 {
                    continue;
                }
                match runs.last_mut() {
                    Some(run) if run.range.end == page => run.range.end += PAGE,
                    _ => runs.push(Run { range: page..page + PAGE, clean: false }),
                }
            }
        }
        Ok(runs)
    }
}

fn failed(call: &'static str, error: &std::io::Error) -> SysError {
    SysError::new(
        call,
        error.raw_os_error().filter(|errno| *errno != libc::ENOENT).unwrap_or(libc::ESRCH),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_of_listing_find_a_written_page() {
        let memory = std::hint::black_box(vec![1_u8; 3 * PAGE as usize]);
        let page = (memory.as_ptr() as u64).next_multiple_of(PAGE);
        let map = PageMap::open(std::process::id()).unwrap();
        let expected = vec![Run { range: page..page + PAGE, clean: false }];
        assert_eq!(map.private_pages(page..page + PAGE).unwrap(), expected);
        assert_eq!(map.read_entries(page..page + PAGE).unwrap(), expected);
        assert_eq!(map.read_entries(0..PAGE).unwrap(), []);
    }
}
