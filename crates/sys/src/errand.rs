//! One thread waits for the descriptor of another one, too, while the two would only take turns.
//!
//! What the reader of a link gives to a network device is mostly answered by that device at once. If the device's
//! own thread reads the answer, each message costs another wake-up; and where both poll, they take the CPU from each
//! other. So the handler of a message *offers* its thread an [`Errand`], which that runs while it waits for its next
//! message ([`crate::busy_poll`]). The errand's own thread rests meanwhile, but never relies on the helper: it takes
//! over when that has not looked for a moment.

use std::cell::Cell;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

/// A resting thread looks this often whether its helper still does.
const REST: Duration = Duration::from_millis(1);

/// The work of a thread that reads one descriptor.
pub trait Errand: Send + Sync {
    /// What becomes readable when there is work.
    fn source(&self) -> BorrowedFd<'_>;
    /// Where its own thread rests.
    fn relief(&self) -> &Relief;
    /// Does some of the work, without waiting for anything. False: its own thread had better do it.
    fn run(self: Arc<Self>) -> bool;
}

thread_local! {
    static OFFERED: Cell<Option<Weak<dyn Errand>>> = const { Cell::new(None) };
}

/// Offers the calling thread an errand for its next waits. Most threads never look at the offer.
pub fn offer(errand: Weak<dyn Errand>) {
    OFFERED.set(Some(errand));
}

/// What an errand's own thread and its helper share.
#[derive(Debug, Default)]
pub struct Relief {
    helped: AtomicBool,
    /// The helper's looks at the source, and how many of them the own thread knows of.
    looks: AtomicU64,
    known: Mutex<u64>,
    left: Condvar,
}

impl Relief {
    /// For the errand's own thread: returns when no helper looks after the source.
    pub fn rest(&self) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        while self.helped.load(Ordering::Acquire) {
            let looks = self.looks.load(Ordering::Relaxed);
            if std::mem::replace(&mut *known, looks) == looks {
                return;
            }
            known = self.left.wait_timeout(known, REST).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// An errand that this thread has taken; one thread has it at a time.
pub(crate) struct Taken(Arc<dyn Errand>);

impl std::fmt::Debug for Taken {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Taken").field(self.0.relief()).finish()
    }
}

impl Taken {
    /// What was offered to this thread last, unless another thread has it.
    pub(crate) fn offered() -> Option<Taken> {
        let errand = OFFERED.take()?.upgrade()?;
        (!errand.relief().helped.swap(true, Ordering::AcqRel)).then(|| Taken(errand))
    }

    /// The descriptor, for a look at it.
    pub(crate) fn look(&self) -> BorrowedFd<'_> {
        self.0.relief().looks.fetch_add(1, Ordering::Relaxed);
        self.0.source()
    }

    pub(crate) fn run(&self) -> bool {
        Arc::clone(&self.0).run()
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let relief = self.0.relief();
        relief.helped.store(false, Ordering::Release);
        // Whoever has seen it helped is waiting by the time the lock is free.
        drop(relief.known.lock());
        relief.left.notify_one();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::io::{PipeReader, PipeWriter, Read, Write};
    use std::os::fd::AsFd;

    /// Passes one byte on at a time; declines at a `!`.
    pub(crate) struct Relay {
        from: PipeReader,
        to: PipeWriter,
        relief: Relief,
    }

    impl Relay {
        /// Offered to this thread; with where its input is written.
        pub(crate) fn offered(to: PipeWriter) -> (Arc<Relay>, PipeWriter) {
            let (from, input) = std::io::pipe().unwrap();
            let relay = Arc::new(Relay { from, to, relief: Relief::default() });
            offer(Arc::downgrade(&relay) as _);
            (relay, input)
        }

        pub(crate) fn is_helped(&self) -> bool {
            self.relief.helped.load(Ordering::Acquire)
        }
    }

    impl Errand for Relay {
        fn source(&self) -> BorrowedFd<'_> {
            self.from.as_fd()
        }

        fn relief(&self) -> &Relief {
            &self.relief
        }

        fn run(self: Arc<Self>) -> bool {
            let mut byte = [0];
            (&self.from).read_exact(&mut byte).unwrap();
            byte != *b"!" && (&self.to).write_all(&byte).is_ok()
        }
    }

    #[test]
    fn one_thread_has_an_errand_at_a_time() {
        let (relay, _input) = Relay::offered(std::io::pipe().unwrap().1);
        let taken = Taken::offered().unwrap();
        offer(Arc::downgrade(&relay) as _);
        assert!(Taken::offered().is_none() && relay.is_helped());
        drop(taken);
        assert!(Taken::offered().is_none(), "an offer holds once");
        offer(Arc::downgrade(&relay) as _);
        assert!(Taken::offered().is_some());
        offer(Arc::downgrade(&relay) as _);
        drop(relay);
        assert!(Taken::offered().is_none(), "an offer keeps nothing alive");
    }

    #[test]
    fn the_own_thread_takes_over_from_a_helper_that_is_stuck() {
        let (relay, _input) = Relay::offered(std::io::pipe().unwrap().1);
        let stuck = Taken::offered().unwrap();
        stuck.look();
        relay.relief.rest();
        assert_eq!(*relay.relief.known.lock().unwrap(), 1);
        assert!(relay.is_helped());
    }
}
