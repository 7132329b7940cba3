//! Directories that are renamed on another node.
//!
//! A kernel that does not hear of it shows the old path of a working directory (`getcwd`), and `..` leads to the old parent.
//! But one that finds a directory which it knows under another path moves it. So it is made to, before the rename returns.

use super::Personality;
use crate::messages::Request;
use dvs_container::launch::Bytes;
use dvs_fs::messages::InodeId;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How long another node may take to look at a renamed directory.
const DEADLINE: Duration = Duration::from_secs(2);
/// How often it asks itself meanwhile whether that may be waiting for the one who renames.
const PAUSE: Duration = Duration::from_millis(2);

impl Personality {
    /// A program here has renamed a directory of the tree; it is in `parent` now.
    pub fn directory_moved(&self, directory: InodeId, parent: u64, name: &[u8]) {
        // One that does not answer shows the old path, which is no reason to fail the rename.
        let moved = Request::Moved { directory, parent, name: Bytes::from(name.to_vec()) };
        self.ask_each(&self.other_nodes(), &moved, DEADLINE);
    }

    /// Makes this node's kernel find out what a path means now.
    pub fn look_up(&self, path: &[u8]) {
        let _ = self.launcher.open(path, libc::O_PATH | libc::O_NOFOLLOW);
    }

    /// See [`Request::Moved`].
    pub(super) fn follow_directory(&self, directory: InodeId, parent: u64, name: Vec<u8>) {
        if !self.files.is_known(directory) {
            return;
        }
        let (files, launcher) = (Arc::clone(&self.files), Arc::clone(&self.launcher));
        let (looking, looked) = channel::<()>();
        let _ = self.renames.run(move || {
            if let Some(path) = files.path_of(parent) {
                let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
                let _ = launcher.open(&[&path[..], b"/", &name].concat(), flags);
            }
            drop(looking);
        });
        // The kernel there has directories locked until we answer. A change here may wait for those, and has its own
        // locked, for which the look waits: then that is left to follow.
        let began = Instant::now();
        while looked.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout)
            && !self.files.is_changing()
            && began.elapsed() < DEADLINE
        {}
    }
}
