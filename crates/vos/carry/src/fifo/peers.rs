//! Decides whether data that no reader has taken outlives this node's writers. Pure: see [`super::core`].
//!
//! A kernel keeps it until no writer has the FIFO open. Closes are not reported, so a node whose own writers are gone
//! probes the others before any further open counts.

use std::collections::{BTreeMap, BTreeSet};

use super::core::World;
use super::{FifoId, FifoMessage, PeerMessage};

#[derive(Debug, Default)]
pub(super) struct Peers {
    /// The epochs of other nodes that began while the data was alive.
    keepers: BTreeMap<u16, u64>,
    /// Those that may have begun after the last writer closed.
    newcomers: BTreeMap<u16, u64>,
    /// The keepers that have not answered the current probe.
    awaited: BTreeSet<u16>,
    /// Whether the last probe began after the last event that concerns it.
    is_probed: bool,
}

impl Peers {
    pub(super) fn has_newcomers(&self) -> bool {
        !self.newcomers.is_empty()
    }

    pub(super) fn began(&mut self, node: u16, epoch: u64) {
        self.keepers.remove(&node);
        self.newcomers.insert(node, epoch);
        self.invalidate();
    }

    pub(super) fn promote_to_keeper(&mut self, node: u16) {
        self.keepers.extend(self.newcomers.remove_entry(&node));
    }

    pub(super) fn promote_all(&mut self) {
        self.keepers.append(&mut self.newcomers);
    }

    /// Requires a new probe, because somebody opens the FIFO.
    pub(super) fn invalidate(&mut self) {
        self.is_probed = false;
    }

    pub(super) fn answered(&mut self, node: u16, continues: bool) {
        if self.awaited.remove(&node) && !continues {
            self.keepers.remove(&node);
        }
    }

    pub(super) fn node_gone(&mut self, node: u16) {
        self.awaited.remove(&node);
        self.keepers.remove(&node);
        self.newcomers.remove(&node);
    }

    /// Whether another node still has a writer that keeps the data. `None` until all have answered.
    pub(super) fn has_keeper(&mut self, world: &mut dyn World, fifo: FifoId) -> Option<bool> {
        if self.awaited.is_empty() && !std::mem::replace(&mut self.is_probed, true) {
            for (node, epoch) in &self.keepers {
                self.awaited.insert(*node);
                world.post(*node, fifo, FifoMessage::Peers(PeerMessage::Probe(*epoch)));
            }
        }
        self.awaited.is_empty().then(|| {
            self.invalidate();
            !self.keepers.is_empty()
        })
    }
}
