//! Numbered messages between pairs of endpoints, under the three invariants that are about them.

use crate::invariants::no_duplicate::NoDuplicate;
use crate::invariants::no_loss::NoLoss;
use crate::invariants::order::Order;
use dvs_dvk::{Address, Lane};

/// Source, destination and lane.
pub type Flow = (Address, Address, Lane);

/// All flows of a run.
#[derive(Debug, Default)]
pub struct Flows {
    loss: NoLoss,
    duplicates: NoDuplicate,
    order: Order,
}

impl Flows {
    /// The number that the next message of a flow carries.
    pub fn send(&mut self, flow: Flow) -> u64 {
        self.loss.send(flow)
    }

    /// A message was not sent after all.
    pub fn unsend(&mut self, flow: Flow) {
        self.loss.unsend(flow);
    }

    /// A message was received.
    ///
    /// # Panics
    /// When it is not the next one of its flow, or was never sent.
    pub fn receive(&mut self, flow: Flow, number: u64) {
        let missing = self.receive_some(flow, number);
        assert_eq!(missing, 0, "{flow:?} has lost messages before {number}");
    }

    /// A message was received in a run in which nodes die; how many earlier ones have died with them.
    ///
    /// # Panics
    /// When it or a later one came before, or it was never sent.
    pub fn receive_some(&mut self, flow: Flow, number: u64) -> u64 {
        self.duplicates.receive(flow, number);
        self.order.receive(flow, number);
        self.loss.receive(flow, number)
    }

    /// Whether everything has arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.loss.incomplete().is_none()
    }

    /// The end of a run in which nobody died.
    ///
    /// # Panics
    /// When something has not arrived.
    pub fn complete(&self) {
        assert_eq!(self.loss.incomplete(), None, "a flow has lost its last messages");
    }

    /// Messages that arrived.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.loss.received()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_dvk::{DcId, NodeId};

    /// What is said of three messages that arrive so.
    fn complaint(arrivals: &[u64], with_deaths: bool) -> Option<String> {
        let address = Address { dc: DcId(1), node: NodeId(1), incarnation: 1, number: 1 };
        let flow = (address, address, Lane::Small);
        let run = std::panic::catch_unwind(|| {
            let mut flows = Flows::default();
            (0..3).for_each(|_| _ = flows.send(flow));
            if with_deaths {
                return arrivals.iter().for_each(|it| _ = flows.receive_some(flow, *it));
            }
            arrivals.iter().for_each(|it| flows.receive(flow, *it));
            flows.complete();
        });
        run.err().map(|it| *it.downcast().unwrap())
    }

    #[test]
    fn each_fault_is_named() {
        assert_eq!((complaint(&[0, 1, 2], false), complaint(&[1], true)), (None, None));
        for (arrivals, with_deaths, words) in [
            (&[0, 2][..], false, "lost messages before 2"),
            (&[0, 1], false, "lost its last"),
            (&[0, 0], true, "twice"),
            (&[2, 1], true, "1 after 2"),
            (&[3], true, "3 were sent"),
        ] {
            assert!(complaint(arrivals, with_deaths).unwrap().contains(words), "{words}");
        }
    }
}
