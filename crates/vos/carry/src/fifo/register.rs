//! The registrar's table: which node reads a FIFO, and which ones write. Pure: see [`super::core`].

use std::collections::{BTreeMap, BTreeSet};

use super::core::World;
use super::{FifoId, FifoMessage, MAX_FIFOS, PeerMessage};

#[derive(Debug, Default)]
struct Registered {
    reader: Option<u16>,
    /// Nodes that may have writers.
    writers: BTreeSet<u16>,
    /// The latest epoch of each of them that has reported one.
    epochs: BTreeMap<u16, u64>,
    /// Nodes that want to read while another one may.
    claims: Vec<u16>,
}

#[derive(Debug, Default)]
pub(super) struct Register(BTreeMap<FifoId, Registered>);

impl Register {
    fn entry(&mut self, fifo: FifoId) -> Option<&mut Registered> {
        let has_room = self.0.len() < MAX_FIFOS || self.0.contains_key(&fifo);
        has_room.then(|| self.0.entry(fifo).or_default())
    }

    pub(super) fn claim(&mut self, world: &mut dyn World, from: u16, fifo: FifoId) {
        // Sent to borrow from itself, the opening is refused in the end.
        let Some(registered) = self.entry(fifo) else {
            return world.post(from, fifo, FifoMessage::Claimed(Err(from)));
        };
        match registered.reader {
            Some(reader) if reader != from => {
                if registered.claims.is_empty() {
                    world.post(reader, fifo, FifoMessage::YieldAsked);
                }
                if !registered.claims.contains(&from) {
                    registered.claims.push(from);
                }
            }
            _ => {
                registered.reader = Some(from);
                for writer in &registered.writers {
                    world.post(from, fifo, FifoMessage::Writes(*writer));
                }
                world.post(from, fifo, FifoMessage::Claimed(Ok(())));
            }
        }
    }

    pub(super) fn yielded(&mut self, world: &mut dyn World, from: u16, fifo: FifoId, yields: bool) {
        let Some(registered) = self.0.get_mut(&fifo).filter(|it| it.reader == Some(from)) else {
            return;
        };
        registered.reader.take_if(|_| yields);
        for node in std::mem::take(&mut registered.claims) {
            if yields {
                self.claim(world, node, fifo);
            } else {
                world.post(node, fifo, FifoMessage::Claimed(Err(from)));
            }
        }
        self.tidy(fifo);
    }

    /// Without room a writer waits like one without a reader.
    pub(super) fn want(&mut self, world: &mut dyn World, from: u16, fifo: FifoId) {
        let reader = self.entry(fifo).and_then(|registered| {
            registered.writers.insert(from);
            registered.reader
        });
        world.post(from, fifo, reader.map_or(FifoMessage::Waiting, FifoMessage::Offer));
    }

    /// Introduces a node's new epoch and those of the others to each other.
    pub(super) fn begin(&mut self, world: &mut dyn World, from: u16, fifo: FifoId, epoch: u64) {
        let Some(registered) = self.entry(fifo) else { return };
        let is_new = registered.epochs.remove(&from).is_none();
        let began = |node, epoch| FifoMessage::Peers(PeerMessage::Began(node, epoch));
        for (node, other) in &registered.epochs {
            world.post(*node, fifo, began(from, epoch));
            if is_new {
                world.post(from, fifo, began(*node, *other));
            }
        }
        registered.writers.insert(from);
        registered.epochs.insert(from, epoch);
    }

    pub(super) fn withdraw(&mut self, from: u16, fifo: FifoId) {
        self.0.entry(fifo).and_modify(|registered| {
            registered.writers.remove(&from);
            registered.epochs.remove(&from);
        });
        self.tidy(fifo);
    }

    fn tidy(&mut self, fifo: FifoId) {
        if self.0.get(&fifo).is_some_and(|it| it.reader.is_none() && it.writers.is_empty()) {
            self.0.remove(&fifo);
        }
    }

    pub(super) fn node_gone(&mut self, world: &mut dyn World, node: u16) {
        for fifo in Vec::from_iter(self.0.keys().copied()) {
            self.0.entry(fifo).and_modify(|it| it.claims.retain(|claim| *claim != node));
            self.withdraw(node, fifo);
            self.yielded(world, node, fifo, true);
        }
    }
}
