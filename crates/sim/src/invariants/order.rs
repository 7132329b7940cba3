//! No message overtakes another of the same pair of endpoints and lane, whoever dies.

use crate::flows::Flow;
use std::collections::BTreeMap;

/// Remembers the last message of each flow.
#[derive(Debug, Default)]
pub struct Order(BTreeMap<Flow, u64>);

impl Order {
    /// A message was received.
    ///
    /// # Panics
    /// When a later one came before.
    pub fn receive(&mut self, flow: Flow, number: u64) {
        let last = self.0.insert(flow, number).unwrap_or(0);
        assert!(last <= number, "{flow:?} received message {number} after {last}");
    }
}
