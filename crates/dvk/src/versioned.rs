//! A lock that counts its holders, so that what was once read under it can be trusted without it, as with a
//! sequence lock (Lameter, *Effective Synchronization on Linux/NUMA Systems*).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LockResult, Mutex, MutexGuard};

/// A value behind a lock, with a version that changes whenever somebody may change the value.
pub(crate) struct Versioned<T> {
    value: Mutex<T>,
    /// Written under the lock.
    version: AtomicU64,
}

#[cfg(test)]
thread_local! {
    /// How often this thread has changed a version, which timers do, too.
    pub(crate) static CHANGES: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

impl<T> Versioned<T> {
    pub(crate) fn new(value: T) -> Self {
        Versioned { value: Mutex::new(value), version: AtomicU64::new(0) }
    }

    /// As [`Mutex::lock`]. The version has changed before the value can.
    pub(crate) fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        #[cfg(test)]
        CHANGES.set(CHANGES.get() + 1);
        let guard = self.value.lock();
        self.version.store(self.version() + 1, Ordering::Release);
        guard
    }

    /// Asks a question: the version for which the answer is yes. `question` must not change the answer to any other.
    pub(crate) fn holds(&self, question: impl FnOnce(&mut T) -> bool) -> Option<u64> {
        let mut value = self.value.lock().unwrap();
        question(&mut value).then(|| self.version())
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_holds_until_somebody_takes_the_lock() {
        let number = Versioned::new(1);
        assert_eq!(number.holds(|it| *it == 2), None);
        let version = number.holds(|it| *it == 1).unwrap();
        assert_eq!(number.holds(|it| *it > 0), Some(version));
        let guard = number.lock().unwrap();
        assert_ne!(number.version(), version);
        drop(guard);
    }
}
