//! The leader's lease timers. They are not replicated: a new leader gives every lease its full time again.
//!
//! Their clock advances only while the leader runs, so it is never ahead of a holder's clock. A leader that is starved
//! of CPU therefore does not count its own pause as the silence of others.

use super::Holder;
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval between calls of [`Timers::tick`].
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// The timers of one term.
#[derive(Default)]
pub(crate) struct Timers {
    /// The time that each lease has left. Zero is final: its expiry may be in the log already.
    left: BTreeMap<Holder, Duration>,
}

impl Timers {
    /// Restarts a lease's timer. Returns false if it has run out.
    pub(crate) fn renew(&mut self, holder: Holder) -> bool {
        let is_running = self.left.get(&holder) != Some(&Duration::ZERO);
        if is_running {
            self.left.remove(&holder);
        }
        is_running
    }

    /// Restarts all timers, while the leader is unable to accept renewals.
    pub(crate) fn renew_all(&mut self) {
        self.left.retain(|_, left| left.is_zero());
    }

    /// Advances by one [`TICK`], of which at least one must have passed. Returns the leases to expire.
    pub(crate) fn tick(&mut self, leases: impl Iterator<Item = (Holder, Duration)>) -> Vec<Holder> {
        let advance = |(holder, ttl)| {
            (holder, self.left.get(&holder).map_or(ttl, |left| left.saturating_sub(TICK)))
        };
        self.left = leases.map(advance).collect();
        self.left.iter().filter(|(_, left)| left.is_zero()).map(|(holder, _)| *holder).collect()
    }
}
