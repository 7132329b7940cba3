//! No message arrives twice, whoever dies.

use crate::flows::Flow;
use std::collections::BTreeSet;

/// Remembers what has arrived.
#[derive(Debug, Default)]
pub struct NoDuplicate(BTreeSet<(Flow, u64)>);

impl NoDuplicate {
    /// A message was received.
    ///
    /// # Panics
    /// When it was before.
    pub fn receive(&mut self, flow: Flow, number: u64) {
        assert!(self.0.insert((flow, number)), "{flow:?} received message {number} twice");
    }
}
