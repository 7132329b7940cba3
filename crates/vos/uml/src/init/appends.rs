//! Claims the files to which the guest appends. hostfs appends at the size that its own kernel knows, so two instances
//! would overwrite each other.
//!
//! A file is claimed by its inode number, which follows renames and links. One that does not exist yet is claimed by
//! its path, and by its number once it is open.

use super::hostfs;
use super::traps::Runner;
use crate::protocol::FromGuest;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

/// How long an append waits for the end of the instance that has claimed its file.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
const CLAIM_PAUSE: Duration = Duration::from_millis(50);
/// After a file is created, the open files are searched at intervals that double from the first to the last.
const SEARCH_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(10));

pub(super) struct Appends {
    runner: Arc<Runner>,
    created: Sender<()>,
}

impl Appends {
    pub(super) fn start(runner: Arc<Runner>) -> Appends {
        let ((created, creations), searcher) = (mpsc::channel(), Arc::clone(&runner));
        std::thread::spawn(move || claim_created_files(&searcher, &creations));
        Appends { runner, created }
    }

    /// Returns the errno for a call that is about to append to a file.
    pub(super) fn claim(&self, path: &Path) -> i32 {
        let errno = take(&self.runner, path.into(), path);
        match path.metadata() {
            _ if errno != 0 => errno,
            Ok(found) => take(&self.runner, found.ino().to_string().into(), path),
            Err(_) => self.created.send(()).map_or(libc::EIO, |()| 0),
        }
    }
}

fn claim_created_files(runner: &Runner, creations: &Receiver<()>) {
    while creations.recv().is_ok() {
        let mut interval = SEARCH_INTERVALS.0;
        while interval < SEARCH_INTERVALS.1 {
            let is_new = creations.recv_timeout(interval) != Err(RecvTimeoutError::Timeout);
            interval = if is_new { SEARCH_INTERVALS.0 } else { 2 * interval };
            if is_new {
                std::thread::sleep(interval);
                creations.try_iter().for_each(drop);
            }
            for (pid, inode, path) in hostfs::appenders() {
                // Another instance has reached the new file under another name first.
                if take(runner, inode.to_string().into(), &path) == libc::EBUSY {
                    let _ = dvs_sys::process::kill(pid, libc::SIGKILL);
                }
            }
        }
    }
}

fn take(runner: &Runner, key: OsString, path: &Path) -> i32 {
    let (deadline, request) = (Instant::now() + CLAIM_TIMEOUT, FromGuest::Claim(key));
    while Instant::now() < deadline {
        match runner.ask(&request) {
            // The pause varies, because two instances that ask at once are both refused.
            libc::EBUSY => std::thread::sleep(CLAIM_PAUSE.mul_f32(jitter())),
            errno => return errno,
        }
    }
    runner.warn(&format!(
        "{}: another uml instance appends to it; give each instance its own file",
        path.display()
    ));
    libc::EBUSY
}

/// A factor from 1 to 2.
fn jitter() -> f32 {
    use std::hash::{BuildHasher, RandomState};
    1.0 + f32::from(RandomState::new().hash_one(()) as u8) / 256.0
}
