//! Retries the steps of a commit while the process is out of descriptors.
//!
//! Programs were already told that these steps succeeded, so a failure would lose their files. A failed step first gets
//! a reserve of descriptors, because the program that caused the shortage may itself be waiting for the commit.

use super::lock;
use crate::core::Event;
use std::fs::File;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// When a step is tried again.
pub(super) const AGAIN: Duration = Duration::from_millis(20);
/// How long steps are still retried once the container is being killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// Descriptors in the reserve.
const RESERVE: usize = 8;
/// The reserve is refilled after this long without a shortage.
const REFILL_DELAY: Duration = Duration::from_secs(1);

/// The retry policy of one server.
#[derive(Default)]
pub(super) struct Promises(Mutex<State>);

#[derive(Default)]
struct State {
    reserve: Vec<File>,
    last_shortage: Option<Instant>,
    deadline: Option<Instant>,
}

impl Promises {
    /// Whether a step that has ended so is to be tried again.
    pub(super) fn must_wait(&self, event: &Event) -> bool {
        let is_short =
            matches!(event, Event::Executed { result: Err(libc::EMFILE | libc::ENFILE), .. });
        self.should_retry(is_short, Instant::now())
    }

    /// Limits further retries to [`SHUTDOWN_TIMEOUT`].
    pub(super) fn begin_shutdown(&self, now: Instant) {
        lock(&self.0).deadline.get_or_insert(now + SHUTDOWN_TIMEOUT);
    }

    fn should_retry(&self, is_short: bool, now: Instant) -> bool {
        let mut state = lock(&self.0);
        if is_short {
            state.reserve.clear();
            state.last_shortage = Some(now);
        } else if state.last_shortage.is_none_or(|last| now - last >= REFILL_DELAY) {
            let missing = state.reserve.len()..RESERVE;
            state.reserve.extend(missing.map_while(|_| File::open("/dev/null").ok()));
        }
        is_short && state.deadline.is_none_or(|deadline| now < deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_retried_until_a_shutdown_times_out() {
        let (promises, start) = (Promises::default(), Instant::now());
        assert!((0..10_000).all(|tries| promises.should_retry(true, start + tries * AGAIN)));
        let later = start + Duration::from_secs(3600);
        promises.begin_shutdown(later);
        assert!(promises.should_retry(true, later + AGAIN));
        assert!(!promises.should_retry(true, later + SHUTDOWN_TIMEOUT));
    }

    #[test]
    fn a_shortage_releases_the_reserve() {
        let (promises, start) = (Promises::default(), Instant::now());
        let reserve_after = |is_short, elapsed| {
            promises.should_retry(is_short, start + elapsed);
            lock(&promises.0).reserve.len()
        };
        assert_eq!(reserve_after(false, Duration::ZERO), RESERVE);
        assert_eq!(reserve_after(true, Duration::ZERO), 0);
        assert_eq!(reserve_after(false, AGAIN), 0);
        assert_eq!(reserve_after(false, REFILL_DELAY), RESERVE);
    }
}
