//! A count with a bound, of places that are given back by being dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// `MOST` places.
#[derive(Debug, Default)]
pub(super) struct Quota<const MOST: usize>(Arc<AtomicUsize>);

/// One of them.
#[derive(Debug)]
pub(super) struct Place(Arc<AtomicUsize>);

impl<const MOST: usize> Quota<MOST> {
    pub(super) fn take(&self) -> Option<Place> {
        self.0.fetch_update(Relaxed, Relaxed, |taken| (taken < MOST).then_some(taken + 1)).ok()?;
        Some(Place(Arc::clone(&self.0)))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
