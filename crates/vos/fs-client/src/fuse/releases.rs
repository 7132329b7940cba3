//! A barrier behind the closings that the kernel has begun.
//!
//! `close` returns when the kernel has queued a RELEASE, and `flock` and OFD locks end only when that is served.
//! So a lock that is tried right after its holder's end could still find it. Who has to be sure waits here, first
//! until the kernel's queue was empty, then for each reader that may have a RELEASE in its hands.
//!
//! Files are closed all the time and barriers are rare, so a reader takes no lock for them.

use super::readers::MAX_BACKGROUND;
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::fuse::Device;
use dvs_sys::task::TaskStat;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// Pause between two looks.
const PAUSE: Duration = Duration::from_micros(20);
/// Longest wait at the barrier.
const WAIT: Duration = Duration::from_secs(1);

/// What a reader does.
#[derive(Debug, Clone, Copy)]
pub(super) enum Phase {
    /// Nothing that concerns the barrier.
    Other,
    /// It is in `read`: asleep, or taking a request.
    Reading,
    /// It has a request that is, or may be, a RELEASE.
    Holding,
}

/// Room for the phase in a reader's word; above it its reads are counted.
const PHASES: u64 = 4;

/// One thread that reads the device.
#[derive(Debug)]
pub(super) struct Reader {
    thread: u32,
    word: AtomicU64,
}

impl Reader {
    /// Called by the thread itself.
    pub(super) fn enter(&self, phase: Phase) {
        let reads = self.word.load(SeqCst) / PHASES + u64::from(matches!(phase, Phase::Reading));
        self.word.store(reads * PHASES + phase as u64, SeqCst);
    }

    /// Whether it has no RELEASE left from the read with this number.
    fn is_past(&self, read: u64) -> bool {
        let word = self.word.load(SeqCst);
        if word / PHASES != read || word % PHASES == Phase::Other as u64 {
            return true;
        }
        // One that has taken a request does not sleep before it has said so.
        word % PHASES == Phase::Reading as u64
            && TaskStat::read(self.thread).map_or(true, |stat| stat.state == b'S')
            && self.word.load(SeqCst) == word
    }
}

/// The readers of one mount.
#[derive(Debug, Default)]
pub(super) struct Releases {
    readers: Mutex<Vec<Weak<Reader>>>,
    /// Counts the releases.
    answered: AtomicU64,
}

impl Releases {
    /// The calling thread reads the device, as long as it keeps the result.
    pub(super) fn reader(&self) -> Arc<Reader> {
        let thread = dvs_sys::process::thread_id();
        let reader = Arc::new(Reader { thread, word: AtomicU64::new(0) });
        let mut readers = self.readers.lock().unwrap();
        readers.retain(|other| other.strong_count() > 0);
        readers.push(Arc::downgrade(&reader));
        reader
    }

    /// A reader has answered its request.
    pub(super) fn answered(&self, reader: &Reader) {
        if reader.word.load(SeqCst) % PHASES == Phase::Holding as u64 {
            self.answered.fetch_add(1, SeqCst);
        }
        reader.enter(Phase::Other);
    }

    /// Waits until the files that were closed before now are released, for [`WAIT`] at most.
    pub(super) fn settle(&self, device: &Device) {
        let end = Instant::now() + WAIT;
        // Beyond `MAX_BACKGROUND` the kernel queues a request only when another is answered. Some of those may be reads.
        wait_until(end, || self.settle_queued(device, end) < u64::from(MAX_BACKGROUND / 4));
    }

    /// Waits for those that the kernel shows; returns how many were answered since its queue was empty.
    fn settle_queued(&self, device: &Device, end: Instant) -> u64 {
        let mut before = 0;
        wait_until(end, || {
            before = self.answered.load(SeqCst);
            let mut queue = [Poll::readable(device.as_fd())];
            poll(&mut queue, Some(0)).is_ok() && queue[0].ready & libc::POLLIN == 0
        });
        let readers: Vec<_> =
            self.readers.lock().unwrap().iter().filter_map(Weak::upgrade).collect();
        let reads: Vec<_> = readers.iter().map(|it| it.word.load(SeqCst) / PHASES).collect();
        for (reader, read) in readers.iter().zip(reads) {
            wait_until(end, || reader.is_past(read));
        }
        self.answered.load(SeqCst) - before
    }
}

fn wait_until(end: Instant, mut done: impl FnMut() -> bool) {
    while !done() && Instant::now() < end {
        std::thread::sleep(PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_is_waited_for_while_it_may_have_a_release() {
        let reader = Releases::default().reader();
        assert!(reader.is_past(0));
        reader.enter(Phase::Reading);
        assert!(!reader.is_past(1), "it runs, so it may have taken one");
        reader.enter(Phase::Holding);
        assert!(!reader.is_past(1));
        reader.enter(Phase::Other);
        assert!(reader.is_past(1));
        reader.enter(Phase::Reading);
        assert!(reader.is_past(1), "later requests are not waited for");
    }
}
