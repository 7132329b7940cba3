//! Passes an image's programs and libraries through, so that all containers of the image share the host's pages.
//!
//! The kernel cannot move an open file or a mapping from the image's file to the container's copy. A change is
//! therefore refused with `ETXTBSY` while such a file is open or mapped. That includes private mappings, which a
//! checkpoint restores from the file. Only ELF files are passed through, because programs do write other files that are
//! in use.

use super::{Opens, Passed};
use crate::fuse::serve::Session;
use dvs_fs::messages::{Handle, InodeId};
use dvs_sys::fuse::abi::init;
use dvs_sys::fuse::{Backing, Device};
use std::os::fd::AsFd;

/// Smaller files are not examined. Most of them are scripts, and the others take few pages.
const MIN_SIZE: u64 = 32 << 10;

impl Opens {
    fn can_use_image(&self) -> bool {
        self.count == 0 && self.passed == Passed::default() && !self.may_differ_from_image
    }
}

impl Session {
    /// Journaled mounts have one node.
    fn shares_image_pages(&self) -> bool {
        self.lasting.is_some() && self.has(init::PASSTHROUGH)
    }

    /// Registers the image's file as the backing of a file that is being opened for reading, if it qualifies.
    pub(super) fn back_with_image(
        &self,
        device: &Device,
        (node, inode): (u64, InodeId),
        handle: Handle,
    ) {
        if !self.shares_image_pages()
            || self.client.cache().last_size(inode).is_some_and(|size| size < MIN_SIZE)
        {
            return;
        }
        let Some((file, user)) = self.client.image_binary(handle).zip(self.hooks.any_user()) else {
            return;
        };
        let mut table = self.passthrough.table();
        let opens = table.entry(node).or_default();
        if opens.can_use_image()
            && let Ok(backing) = device.open_backing(file.as_fd(), user)
        {
            opens.passed = Passed { backing: Some(backing.0), is_image: true, ..Passed::default() };
            self.note_passed((node, inode), Passed::default(), opens.passed);
        }
    }

    /// Counts a new open file for reading, if the image's file is its backing already.
    pub(in crate::fuse) fn open_from_image(&self, node: u64) -> Option<Backing> {
        let mut table = self.shares_image_pages().then(|| self.passthrough.table())?;
        let opens = table.get_mut(&node).filter(|opens| opens.passed.is_image)?;
        let backing = opens.passed.backing?;
        opens.count += 1;
        Some(Backing(backing))
    }

    /// Stops using the image's file, before a file is opened for writing or truncated.
    ///
    /// # Errors
    /// `ETXTBSY`: a program would miss the change.
    pub(in crate::fuse) fn detach_from_image(
        &self,
        device: &Device,
        (node, inode): (u64, InodeId),
    ) -> Result<(), i32> {
        if !self.shares_image_pages() {
            return Ok(());
        }
        let before = self.close_image_backing(device, (node, inode)).or_else(|_| {
            // `close` and `exit` return before the kernel has sent their `RELEASE`.
            self.releases.settle(device);
            self.close_image_backing(device, (node, inode))
        })?;
        if !before.is_image {
            return Ok(());
        }
        if self.hooks.has_mapping(inode) {
            return Err(libc::ETXTBSY);
        }
        let mut table = self.passthrough.table();
        let passed = std::mem::take(&mut table.entry(node).or_default().passed);
        self.note_passed((node, inode), passed, Passed::default());
        Ok(())
    }

    /// Prevents new open files of the image's file. Returns the state before.
    fn close_image_backing(&self, device: &Device, file: (u64, InodeId)) -> Result<Passed, i32> {
        let mut table = self.passthrough.table();
        let opens = table.entry(file.0).or_default();
        opens.may_differ_from_image = true;
        let before = opens.passed;
        if let Some(backing) = before.backing.filter(|_| before.is_image) {
            if opens.count > 0 {
                return Err(libc::ETXTBSY);
            }
            opens.passed.backing = None;
            self.note_passed(file, before, opens.passed);
            let _ = device.close_backing(Backing(backing));
        }
        Ok(before)
    }
}
