//! The system call behind a FUSE `WRITE`, and the threads for which it is worth looking up.
//!
//! FUSE does not pass `RWF_APPEND` and `RWF_NOAPPEND` on. Reading the caller's registers costs as much as the write, so
//! the mount does it only for threads that the supervisor has announced.

use crate::client::Client;
use dvs_journal::store::Key;
use rustc_hash::FxHashSet;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};

/// The journal has a value of this kind once a thread has been announced.
pub(crate) const ANNOUNCED: u32 = 21;
/// Most live threads that are announced one by one. Beyond that, all threads count as announced.
const MAX_THREADS: usize = 4096;

/// The system call in which a thread waits for the file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteCall {
    /// `write` or one of its variants, and whether it names an offset.
    Write(Transfer, bool),
    /// `io_submit`, with the writes of its batch.
    Batch(Vec<Transfer>),
    /// `sendfile`, `splice` or `copy_file_range` at the target's own offset.
    Splice,
    /// Any other call.
    Other,
}

/// One write from the caller's memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// `true` with `RWF_APPEND`, `false` with `RWF_NOAPPEND`.
    pub appends: Option<bool>,
    /// The address and length of each buffer.
    pub buffers: Vec<(u64, u64)>,
}

impl WriteCall {
    pub(crate) fn transfers(&self) -> &[Transfer] {
        match self {
            WriteCall::Write(transfer, _) => std::slice::from_ref(transfer),
            WriteCall::Batch(transfers) => transfers,
            WriteCall::Splice | WriteCall::Other => &[],
        }
    }
}

impl Transfer {
    pub(crate) fn length(&self) -> u64 {
        self.buffers.iter().fold(0, |sum, (_, length)| sum.saturating_add(*length))
    }
}

/// The threads whose writes may have flags of their own.
#[derive(Debug, Default)]
pub(crate) struct Announced {
    threads: Mutex<FxHashSet<u32>>,
    all: AtomicBool,
}

impl Announced {
    fn threads(&self) -> MutexGuard<'_, FxHashSet<u32>> {
        self.threads.lock().unwrap()
    }

    fn add(&self, thread: u32, is_alive: impl Fn(u32) -> bool) {
        let mut threads = self.threads();
        if threads.insert(thread) && threads.len() > MAX_THREADS {
            threads.retain(|thread| is_alive(*thread));
            if threads.len() > MAX_THREADS {
                self.all.store(true, SeqCst);
                threads.clear();
            }
        }
    }

    pub(crate) fn contains(&self, thread: u32) -> bool {
        self.threads().contains(&thread)
    }

    pub(crate) fn remove(&self, thread: u32) {
        self.threads().remove(&thread);
    }

    pub(crate) fn includes_all(&self) -> bool {
        self.all.load(SeqCst)
    }
}

impl Client {
    /// A thread is about to write with `RWF_APPEND` or `RWF_NOAPPEND`. `None`: from now on any thread may.
    pub fn expect_append_flags(&self, thread: Option<u32>) {
        if let Some(journal) = self.journal.get() {
            journal.put(Key::new(ANNOUNCED, 0), &());
        }
        let is_alive = |thread| std::fs::exists(format!("/proc/{thread}")).unwrap_or(true);
        match thread {
            Some(thread) => self.announced.add(thread, is_alive),
            None => self.announced.all.store(true, SeqCst),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_threads_make_room_and_live_ones_are_never_dropped() {
        let (announced, last) = (Announced::default(), MAX_THREADS as u32);
        (0..=last).for_each(|thread| announced.add(thread, |thread| thread == 7));
        assert!(announced.contains(7) && !announced.contains(8) && !announced.includes_all());
        (0..=last).for_each(|thread| announced.add(thread, |_| true));
        assert!(announced.includes_all() && announced.threads().is_empty());
    }
}
