//! Small files of an image are given to the kernel whole when they are first opened.
//!
//! Whoever opens a program, a library or a header reads most of it, and the kernel would ask for each part
//! when it is met: every question wakes another core, which takes longer than copying the part.

use super::serve::Session;
use crate::mapped::Fill;
use dvs_fs::messages::{Credentials, Handle, InodeId, MAX_IO, Operation as Ask, Outcome};
use dvs_sys::fuse::Device;
use std::collections::HashSet;
use std::sync::Mutex;

/// Largest file that is given whole: a dynamic loader. Of larger ones most is not needed: giving a C library
/// takes longer than the questions for its parts.
const MAX_SIZE: u64 = 256 << 10;
/// Most threads that do this at a time. Each may have to wait for a read of the same file that another
/// thread must answer, so there must always be others.
const MAX_AT_ONCE: usize = 8;

/// What was given.
#[derive(Debug, Default)]
pub(super) struct Priming(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Nodes, until the kernel forgets them.
    given: HashSet<u64>,
    at_once: usize,
}

impl Priming {
    /// Whether this file is to be given now.
    fn begin(&self, node: u64) -> bool {
        let mut state = self.0.lock().unwrap();
        let begins = state.at_once < MAX_AT_ONCE && state.given.insert(node);
        state.at_once += usize::from(begins);
        begins
    }

    fn end(&self) {
        self.0.lock().unwrap().at_once -= 1;
    }

    /// The kernel has dropped a node.
    pub(super) fn forget(&self, node: u64) {
        self.0.lock().unwrap().given.remove(&node);
    }
}

impl Session {
    /// Gives the kernel the content of a file that was just opened for reading and whose content does not
    /// change. What fails is read later as everything else.
    pub(super) fn prime(
        &self,
        device: &Device,
        (node, inode): (u64, InodeId),
        credentials: Credentials,
        handle: Handle,
    ) {
        let Ok((attributes, _)) = self.client.attributes(credentials, inode) else { return };
        let regular = attributes.mode & libc::S_IFMT == libc::S_IFREG;
        if !regular || !(1..=MAX_SIZE).contains(&attributes.size) || !self.priming.begin(node) {
            return;
        }
        let before = self.client.mark();
        let _ = self.fill_pages((node, inode), (0..attributes.size, Fill::Store), || {
            self.node(node, |node| node.paged.add(0..attributes.size))?;
            let mut offset = 0;
            while offset < attributes.size {
                let length = (attributes.size - offset).min(MAX_IO as u64) as u32;
                let read = Ask::Read { inode, handle, offset, length };
                let Outcome::Data(data) = self.client.perform(credentials, read)?.outcome else {
                    break;
                };
                if data.len() != length as usize || device.store(node, offset, &data).is_err() {
                    break;
                }
                offset += u64::from(length);
            }
            Ok(())
        });
        // Changed meanwhile: the kernel was told before it had these pages.
        if self.client.has_changed_since(before, inode) {
            let _ = device.invalidate_inode(node, 0, 0);
        }
        self.priming.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_given_once_and_few_at_a_time() {
        let priming = Priming::default();
        assert!(priming.begin(1) && !priming.begin(1));
        for node in 2..=MAX_AT_ONCE as u64 {
            assert!(priming.begin(node));
        }
        assert!(!priming.begin(100), "one too many");
        priming.end();
        assert!(priming.begin(100), "it is tried again when it is opened again");
        priming.end();
        priming.forget(1);
        assert!(priming.begin(1));
    }
}
