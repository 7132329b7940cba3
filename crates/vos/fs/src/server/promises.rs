//! The steps of a commit cannot be refused to their programs any more, so they wait out a shortage of descriptors.

use super::lock;
use crate::core::{Event, FENCE_AFTER};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// When a step is tried again.
pub(super) const AGAIN: Duration = Duration::from_millis(20);
/// How long all steps together may wait: a client whose directory is recalled meanwhile must not be fenced.
const PATIENCE: Duration = Duration::from_millis(FENCE_AFTER / 2);
/// After so long without a shortage all of that is there again.
const RECOVERY: Duration = Duration::from_millis(FENCE_AFTER);

/// When a step failed last, and how long steps have waited.
#[derive(Default)]
pub(super) struct Promises(Mutex<Option<(Instant, Duration)>>);

impl Promises {
    /// Whether a step that has ended so is to be tried again.
    pub(super) fn must_wait(&self, event: &Event) -> bool {
        matches!(event, Event::Executed { result: Err(libc::EMFILE | libc::ENFILE), .. })
            && self.is_patient(Instant::now())
    }

    fn is_patient(&self, now: Instant) -> bool {
        let mut state = lock(&self.0);
        let recent = state.filter(|(last, _)| now - *last < RECOVERY);
        let waited =
            recent.map_or(Duration::ZERO, |(last, waited)| waited + (now - last).min(2 * AGAIN));
        *state = Some((now, waited));
        waited < PATIENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_ends_and_comes_back() {
        let (promises, start) = (Promises::default(), Instant::now());
        let end = (0..10_000)
            .map(|tries| tries * AGAIN)
            .find(|after| !promises.is_patient(start + *after));
        assert_eq!(end, Some(PATIENCE));
        assert!(promises.is_patient(start + PATIENCE + RECOVERY));
    }
}
