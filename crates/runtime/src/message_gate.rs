//! Delays a node's socket traffic until its relayed output is written, so that a peer's reaction cannot overtake that.
//!
//! The sender of a frame is unknown, so traffic waits for the output of every program. A time budget keeps an unrelated
//! slow reader from throttling the node.

use crate::output_barrier::OutputBarrier;
use crate::send_queue::Poster;
use dvs_dvk::{Endpoint, Lane};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// A wait of this length is always allowed, and is not charged to the budget.
const FREE_WAIT: Duration = Duration::from_millis(2);
/// The full budget.
const MAX_WAIT: Duration = Duration::from_millis(250);
/// The budget refills this many times more slowly than it is spent.
const REFILL_RATIO: u32 = 20;

/// A token bucket of waiting time.
struct Budget {
    /// When it is full again.
    refilled: Instant,
}

impl Budget {
    fn timeout(&self, now: Instant) -> Duration {
        let spent = self.refilled.saturating_duration_since(now) / REFILL_RATIO;
        MAX_WAIT.saturating_sub(spent).max(FREE_WAIT)
    }

    fn charge(&mut self, now: Instant, waited: Duration) {
        let refilled = self.refilled.max(now) + waited.saturating_sub(FREE_WAIT) * REFILL_RATIO;
        self.refilled = refilled.min(now + MAX_WAIT * REFILL_RATIO);
    }
}

pub(crate) struct MessageGate {
    /// Without it the gate is always open.
    pub(crate) barrier: OnceLock<Arc<OutputBarrier>>,
    budget: Mutex<Budget>,
    posters: Mutex<Vec<Weak<Poster>>>,
}

impl MessageGate {
    pub(crate) fn new() -> Arc<MessageGate> {
        Arc::new(MessageGate {
            barrier: OnceLock::new(),
            budget: Mutex::new(Budget { refilled: Instant::now() }),
            posters: Mutex::default(),
        })
    }

    /// A poster whose messages pass this gate.
    pub(crate) fn poster(self: &Arc<Self>, endpoint: Endpoint) -> Arc<Poster> {
        let poster = Poster::with_gate(endpoint, Lane::Bulk, Some(Arc::clone(self)));
        self.posters.lock().unwrap().push(Arc::downgrade(&poster));
        poster
    }

    fn timeout(&self) -> Duration {
        self.budget.lock().unwrap().timeout(Instant::now())
    }

    /// Whether a message that is sent now has to wait.
    pub(crate) fn is_closed(&self) -> bool {
        self.barrier.get().is_some_and(|it| it.delays_messages(|| self.timeout()))
    }

    /// Waits for the output that was written before this call.
    pub(crate) fn wait(&self) {
        let Some(barrier) = self.barrier.get() else { return };
        let started = Instant::now();
        barrier.before_messages(self.timeout());
        self.budget.lock().unwrap().charge(Instant::now(), started.elapsed());
    }

    fn posters(&self) -> Vec<Arc<Poster>> {
        self.posters.lock().unwrap().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn has_delayed_messages(&self) -> bool {
        self.posters().iter().any(|poster| poster.has_delayed_messages())
    }

    /// Waits until the delayed messages are sent, so that an exit does not overtake them.
    pub(crate) fn before_exit(&self) {
        let (waiter, done) = std::sync::mpsc::channel();
        self.posters().iter().for_each(|poster| poster.hold_until_sent(&waiter));
        drop(waiter);
        let _ = done.recv_timeout(2 * MAX_WAIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_reader_gets_a_bounded_share_of_the_time() {
        let start = Instant::now();
        let (mut budget, mut now) = (Budget { refilled: start }, start);
        assert_eq!(budget.timeout(now), MAX_WAIT);
        let mut charged = Duration::ZERO;
        for _ in 0..10_000 {
            let wait = budget.timeout(now);
            (now, charged) = (now + wait, charged + wait - FREE_WAIT);
            budget.charge(now, wait);
            now += Duration::from_millis(100);
        }
        assert!(charged <= MAX_WAIT + (now - start) / REFILL_RATIO, "{charged:?}");
        assert_eq!(budget.timeout(now + MAX_WAIT * REFILL_RATIO), MAX_WAIT);
    }

    #[test]
    fn short_waits_cost_nothing() {
        let now = Instant::now();
        let mut budget = Budget { refilled: now };
        (0..1000).for_each(|_| budget.charge(now, FREE_WAIT));
        assert_eq!(budget.timeout(now), MAX_WAIT);
    }
}
