//! Files that the kernel reads, writes and maps in the host's file system, without a request and without pages of
//! their own (FUSE passthrough: Linux 6.12, and a daemon of root).
//!
//! That cannot be recalled, so it is for files that no other node can change or see changed: those of shared folders
//! where the container has one node, and those of `:ro` ones at the home of any. A mount that outlives this process has
//! only the latter: a program holds the lock of the host's file while it waits for a page of its buffer, so a thread of a
//! killed daemon could wait for that program, which waits for the next daemon.
//!
//! It is chosen for who writes, and for who reads a large file. Small ones are opened and read faster from the kernel's
//! own pages, and made faster, where many are in a row, by [gathering](crate::gather).
//!
//! A kernel wants all open files of an object to go one way, and by one *backing* number; so they are counted. A mapping
//! outlives its open file without a word, so an object that may have one is passed through until it is forgotten.
//!
//! [`images`] adds the programs and libraries of an image.

mod images;

use super::lasting::PASSED;
use super::serve::Session;
use dvs_fs::messages::{Handle, InodeId};
use dvs_fs::tree::HostFile;
use dvs_journal::store::Key;
use dvs_sys::features::fuse_passthrough;
use dvs_sys::fuse::abi::{init, open};
use dvs_sys::fuse::{Backing, Device};
use rustc_hash::FxHashMap;
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard};

/// Least bytes of a file that is passed through to be read.
const MIN_READ: u64 = 256 << 10;
/// New files are not passed through after so many, each within so many milliseconds of the last.
const STREAK: (u32, u64) = (8, 10);
/// Marks [`Passed::is_image`] in the journal, above the backing number. The kernel never gives the number 0.
const IMAGE_BIT: u64 = 1 << 32;

/// How an object is passed through.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Passed {
    /// While it is open so.
    backing: Option<u32>,
    /// One of these open files can write, or could.
    is_written: bool,
    may_be_mapped: bool,
    /// The backing is the image's file, and stays while nothing is open. Without one, mappings of it may be left.
    is_image: bool,
}

impl Passed {
    fn to_journal(self) -> Option<u64> {
        let value =
            u64::from(self.backing.unwrap_or(0)) | if self.is_image { IMAGE_BIT } else { 0 };
        (value != 0).then_some(value)
    }

    fn from_journal(value: u64) -> Passed {
        let backing = u32::try_from(value & !IMAGE_BIT).ok().filter(|number| *number != 0);
        Passed { backing, is_image: value & IMAGE_BIT != 0, ..Passed::default() }
    }
}

/// The open files of one object. Pure.
#[derive(Debug, Default)]
struct Opens {
    count: u32,
    passed: Passed,
    /// A change was requested, so the image's file may be outdated.
    may_differ_from_image: bool,
}

impl Opens {
    /// Whether the next open file, which is worth passing through or not, is the first one that is.
    fn wants_backing(&self, is_worth: bool) -> bool {
        self.passed.backing.is_none() && (self.passed.may_be_mapped || is_worth && self.count == 0)
    }

    /// One more; `can_change`: the file, through this mount.
    fn open(&mut self, access: i32, can_change: bool) {
        self.count += 1;
        if self.passed.backing.is_some() {
            self.passed.is_written |= access != libc::O_RDONLY;
            self.passed.may_be_mapped |= access != libc::O_WRONLY && can_change;
        }
    }

    /// Ends the passing through, if nothing is open. What it was before.
    fn end_if_unused(&mut self) -> Passed {
        let before = self.passed;
        if self.count == 0 && !before.is_image {
            self.passed = Passed { may_be_mapped: before.may_be_mapped, ..Passed::default() };
        }
        before
    }
}

/// Files that are made in a row. Pure.
#[derive(Debug, Default)]
struct Streak {
    length: u32,
    last: u64,
}

impl Streak {
    /// One more. Whether it is long.
    fn add(&mut self, now: u64) -> bool {
        let goes_on = now <= std::mem::replace(&mut self.last, now) + STREAK.1;
        self.length = if goes_on { self.length.saturating_add(1) } else { 1 };
        self.length > STREAK.0
    }
}

/// Of one mount.
#[derive(Debug, Default)]
pub(super) struct Passthrough {
    /// By the kernel's numbers: objects that are open, or may be mapped.
    table: Mutex<FxHashMap<u64, Opens>>,
    streak: Mutex<Streak>,
}

impl Passthrough {
    fn table(&self) -> MutexGuard<'_, FxHashMap<u64, Opens>> {
        self.table.lock().unwrap()
    }
}

impl Session {
    /// The flags of INIT, with passthrough if that is among the `offered` ones and of use.
    pub(super) fn with_passthrough(&self, flags: u64, offered: u64) -> u64 {
        if offered & init::PASSTHROUGH == 0 || self.client.is_remote() || !fuse_passthrough() {
            return flags;
        }
        // A writer holds the host's lock of its file while it waits for a page, so openings that truncate could use up
        // all threads. A separate truncation waits in the kernel.
        let never = if self.may_pass_writes() { init::ATOMIC_O_TRUNC } else { 0 };
        flags & !never | init::PASSTHROUGH
    }

    fn may_pass_writes(&self) -> bool {
        self.alone && self.lasting.is_none()
    }

    /// Whether files that can change are passed through, too.
    pub(super) fn passes_writes(&self) -> bool {
        self.may_pass_writes() && self.has(init::PASSTHROUGH)
    }

    /// Whether an object is open and passed through.
    pub(super) fn is_passed(&self, node: u64) -> bool {
        self.passthrough.table().get(&node).is_some_and(|opens| opens.passed.backing.is_some())
    }

    /// The kernel is about to get an open file of the server. If it is to pass that through: by which number, and with
    /// which flags.
    pub(super) fn pass_through(
        &self,
        device: &Device,
        (node, inode): (u64, InodeId),
        (handle, flags): (Handle, u32),
    ) -> Option<(Backing, u32)> {
        if !self.has(init::PASSTHROUGH) || self.node(node, |node| node.attached) != Ok(false) {
            return None;
        }
        let access = flags.cast_signed() & libc::O_ACCMODE;
        if access == libc::O_RDONLY {
            self.back_with_image(device, (node, inode), handle);
        }
        // The kernel leaves this flag in the requests that make a file, and in no others.
        let is_one_of_many = flags.cast_signed() & libc::O_CREAT != 0
            && self.passthrough.streak.lock().unwrap().add(self.client.now());
        let may_change = has_changing_flags(flags.cast_signed());
        let mut is_worth =
            !is_one_of_many && !may_change && self.may_be_worth_passing(inode, access);
        let mut table = self.passthrough.table();
        let mut file = None;
        if table.entry(node).or_default().wants_backing(is_worth) {
            // The host's file system may hang.
            drop(table);
            file = self
                .client
                .host_file(handle)
                .filter(|file| self.passes_writes() || file.is_read_only);
            is_worth &= access != libc::O_RDONLY || file.as_ref().is_some_and(is_large);
            table = self.passthrough.table();
        }
        let opens = table.entry(node).or_default();
        let before = opens.passed;
        if opens.wants_backing(is_worth) {
            // Refused for a file of overlayfs.
            let backing = (file.as_ref().zip(self.hooks.any_user()))
                .and_then(|(file, user)| device.open_backing(file.fd.as_fd(), user).ok());
            opens.passed.backing = backing.map(|backing| backing.0);
            if backing.is_none() && std::mem::take(&mut opens.passed.may_be_mapped) {
                log::warn!("{inode:?} is no longer passed through; an old mapping may miss writes");
            }
        }
        opens.open(access, self.passes_writes());
        let passed = opens.passed;
        self.note_passed((node, inode), before, passed);
        drop(table);
        let backing =
            Backing(passed.backing.filter(|_| !passed.is_image || access == libc::O_RDONLY)?);
        self.client.end_gathering_of(inode);
        // Pages that `posix_fadvise` fetches meanwhile are not kept up to date.
        let _ = self.node(node, |node| node.doubts = node.doubts.max(1));
        Some((backing, if may_change { open::DIRECT_IO } else { 0 }))
    }

    fn may_be_worth_passing(&self, inode: InodeId, access: i32) -> bool {
        let is_small = || self.client.cache().last_size(inode).is_some_and(|size| size < MIN_READ);
        let is_worth = if access == libc::O_RDONLY { !is_small() } else { self.passes_writes() };
        // The server would take writes for the host's, and tell watchers once more; and closings could not be repeated.
        is_worth && !self.client.is_watching()
    }

    /// The kernel is about to get an open file that is not passed through. False: it must be.
    pub(super) fn open_unpassed(&self, node: u64) -> bool {
        if !self.has(init::PASSTHROUGH) {
            return true;
        }
        let mut table = self.passthrough.table();
        let opens = table.entry(node).or_default();
        let is_free = opens.passed == Passed::default();
        opens.count += u32::from(is_free);
        is_free
    }

    /// The kernel has released an open file, or will not get it after all.
    pub(super) fn count_released(&self, device: &Device, node: u64) {
        if !self.has(init::PASSTHROUGH) {
            return;
        }
        let inode = self.inode(node);
        let mut table = self.passthrough.table();
        let Some(opens) = table.get_mut(&node) else { return };
        opens.count = opens.count.saturating_sub(1);
        let (before, passed) = (opens.end_if_unused(), opens.passed);
        if opens.count == 0 && passed == Passed::default() && !opens.may_differ_from_image {
            table.remove(&node);
        }
        if let Ok(inode) = inode {
            self.note_passed((node, inode), before, passed);
        }
        drop(table);
        // Only after the journal has it: a number that is left costs a little memory, one that is missing an error.
        if let (Some(backing), None) = (before.backing, passed.backing) {
            let _ = device.close_backing(Backing(backing));
        }
    }

    /// The kernel has dropped an object, so nothing maps it.
    pub(super) fn forget_passed(&self, device: &Device, node: u64) {
        let gone = self.has(init::PASSTHROUGH).then(|| self.passthrough.table().remove(&node));
        let Some(Opens { passed, .. }) = gone.flatten() else { return };
        if let Some(lasting) = self.lasting.as_ref().filter(|_| passed != Passed::default()) {
            lasting.journal.remove(Key::new(PASSED, node));
        }
        if let Some(backing) = passed.backing {
            let _ = device.close_backing(Backing(backing));
        }
    }

    /// Goes on where a process has died, before any request is served. `open`: the object of each open file; `backings`:
    /// those that are passed through, with their numbers.
    pub(super) fn adopt_passed(&self, open: impl Iterator<Item = u64>, backings: Vec<(u64, u64)>) {
        if !self.has(init::PASSTHROUGH) {
            return;
        }
        let mut table = self.passthrough.table();
        open.for_each(|node| table.entry(node).or_default().count += 1);
        for (node, value) in backings {
            table.entry(node).or_default().passed = Passed::from_journal(value);
        }
    }

    fn note_passed(&self, (node, inode): (u64, InodeId), before: Passed, passed: Passed) {
        if before.is_written != passed.is_written {
            self.client.cache().set_written_past(inode, passed.is_written);
        }
        if let Some(lasting) = self.lasting.as_ref().filter(|_| before != passed) {
            match passed.to_journal() {
                Some(value) => lasting.journal.put(Key::new(PASSED, node), &value),
                None => lasting.journal.remove(Key::new(PASSED, node)),
            }
        }
    }
}

/// Whether a file is opened with flags that `fcntl` can clear, as `dd` does before its last block. The host's file would
/// keep them; so where such a one must be passed through, that is for mappings alone.
fn has_changing_flags(flags: i32) -> bool {
    flags & libc::O_DIRECT != 0
        || flags & libc::O_APPEND != 0 && flags & libc::O_ACCMODE != libc::O_RDONLY
}

fn is_large(file: &HostFile) -> bool {
    dvs_sys::hostfile::status(file.fd.as_fd()).is_ok_and(|status| status.size >= MIN_READ)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Opens {
        /// Whether it is passed through.
        fn ask(&mut self, access: i32, is_worth: bool) -> bool {
            if self.wants_backing(is_worth) {
                self.passed.backing = Some(7);
            }
            self.open(access, true);
            self.passed.backing.is_some()
        }

        fn release(&mut self) {
            self.count -= 1;
            self.end_if_unused();
        }
    }

    #[test]
    fn all_open_files_go_the_way_of_the_first() {
        let mut opens = Opens::default();
        assert!(!opens.ask(libc::O_RDONLY, false) && !opens.ask(libc::O_WRONLY, true));
        opens.release();
        opens.release();
        assert!(opens.ask(libc::O_WRONLY, true) && opens.ask(libc::O_WRONLY, false));
        opens.release();
        assert!(opens.passed.is_written && opens.passed.backing.is_some());
        opens.release();
        assert_eq!(opens.passed, Passed::default(), "who only writes cannot map");
    }

    #[test]
    fn the_journal_distinguishes_backings_of_images() {
        for (backing, is_image) in [(Some(7), false), (Some(7), true), (None, true)] {
            let passed = Passed { backing, is_image, ..Passed::default() };
            assert_eq!(passed.to_journal().map(Passed::from_journal), Some(passed));
        }
        assert_eq!(Passed::default().to_journal(), None);
        assert_eq!(Passed::from_journal(7), Passed { backing: Some(7), ..Passed::default() });
    }

    #[test]
    fn a_pause_ends_a_streak() {
        let mut streak = Streak::default();
        let times = (1..=u64::from(STREAK.0)).map(|number| number * STREAK.1);
        assert!(times.clone().all(|now| !streak.add(now)));
        let last = times.max().unwrap();
        assert!(streak.add(last) && !streak.add(last + STREAK.1 + 1));
    }

    #[test]
    fn what_may_be_mapped_stays_passed_through_unless_nothing_can_change_it() {
        let mut opens = Opens::default();
        assert!(opens.ask(libc::O_RDONLY, true));
        opens.release();
        assert!(opens.passed.backing.is_none() && opens.ask(libc::O_RDONLY, false));
        let mut opens = Opens::default();
        opens.passed.backing = Some(7);
        opens.open(libc::O_RDONLY, false);
        opens.release();
        assert!(!opens.wants_backing(false));
    }
}
