//! The runner's side of the module cache. `dvs_store::module_cache` describes the messages.

use crate::sys;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where the home shows its cache, read-only.
const FOLDER: &str = "/.dvs/cache";
/// How long and how often to look for a new entry. The tree learns of it from the host a moment later.
const POLL: (Duration, u32) = (Duration::from_millis(10), 100);

/// The path of a module's entry.
pub(crate) fn entry(hash: &blake3::Hash) -> PathBuf {
    Path::new(FOLDER).join(hash.to_string())
}

/// The right to store one entry.
pub(crate) struct Writer(Option<UnixStream>);

impl Writer {
    pub(crate) fn take() -> Option<Writer> {
        let writer = Writer(Some(sys::take_daemon_socket()?));
        // Other programs of the container must not trace this one while it holds the socket.
        set_dumpable_behavior(DumpableBehavior::NotDumpable).ok().map(|()| writer)
    }

    /// Marks an entry as recently used.
    pub(crate) fn touch(self, hash: &blake3::Hash) {
        let _ = self.send(hash, &[]);
    }

    /// Stores an entry and waits until it is visible. A failure only costs the next run a compilation.
    pub(crate) fn store(self, hash: &blake3::Hash, compiled: &[u8]) {
        if self.send(hash, compiled).and_then(|mut socket| socket.read(&mut [0])).is_ok() {
            for _ in (0..POLL.1).take_while(|_| !entry(hash).exists()) {
                std::thread::sleep(POLL.0);
            }
        }
    }

    fn send(&self, hash: &blake3::Hash, compiled: &[u8]) -> io::Result<&UnixStream> {
        let mut socket = self.0.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let length = (compiled.len() as u64).to_le_bytes();
        socket.write_all(&[&hash.as_bytes()[..], &length].concat())?;
        socket.write_all(compiled)?;
        Ok(socket)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        drop(self.0.take());
        // An ordinary user's supervisor can read the system calls of dumpable processes only.
        let _ = set_dumpable_behavior(DumpableBehavior::Dumpable);
    }
}
