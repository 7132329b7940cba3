//! Every message arrives while both nodes live, and none that was not sent.

use crate::flows::Flow;
use std::collections::BTreeMap;

/// Counts what each flow has sent and received.
#[derive(Debug, Default)]
pub struct NoLoss {
    sent: BTreeMap<Flow, u64>,
    received: BTreeMap<Flow, u64>,
}

impl NoLoss {
    /// The number that the next message of a flow carries: 0, 1, 2, ...
    pub fn send(&mut self, flow: Flow) -> u64 {
        let next = self.sent.entry(flow).or_default();
        *next += 1;
        *next - 1
    }

    /// A message was not sent after all.
    pub fn unsend(&mut self, flow: Flow) {
        if let Some(next) = self.sent.get_mut(&flow) {
            *next -= 1;
        }
    }

    /// A message was received; how many earlier ones of its flow are missing.
    ///
    /// # Panics
    /// When it was never sent.
    pub fn receive(&mut self, flow: Flow, number: u64) -> u64 {
        let sent = self.sent.get(&flow).copied().unwrap_or(0);
        assert!(number < sent, "{flow:?} received message {number}, {sent} were sent");
        let received = self.received.entry(flow).or_default();
        *received += 1;
        (number + 1).saturating_sub(*received)
    }

    /// A flow of which something has not arrived.
    #[must_use]
    pub fn incomplete(&self) -> Option<Flow> {
        let mut flows = self.sent.iter();
        flows.find(|(flow, sent)| self.received.get(flow).unwrap_or(&0) != *sent).map(|it| *it.0)
    }

    /// Messages that arrived.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.received.values().sum()
    }
}
