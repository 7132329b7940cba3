//! Pid blocks: every pid of a DC belongs to the node that leases its block.
//!
//! A node gives the pids of its own block to the processes that it forks, so a pid means the same
//! process on every node and `clone3(set_tid)` of another node's pid does not collide. The model's
//! name for this is SLOTS (Pessolani, distributed allocation of process slots). Forks are not seen, and no
//! kernel stops at the end of a block: so each node has one large one, and goes round in it. A dead node's
//! block is not given out again while ghosts of its programs may live, that is until it is freed.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Pids of the shortest block, and the first pid of the first: those below are pid 1 and numbers that programs
/// treat specially.
pub const BLOCK: u32 = 8192;
/// Pids of the longest block.
const LONGEST: u32 = 64 * BLOCK;
/// One above the largest pid that Linux can have.
pub const PID_LIMIT: u32 = 4_194_304;

/// A leased range of pids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Block {
    /// First pid of the block; a multiple of [`BLOCK`].
    pub first: u32,
    /// Number of its pids; likewise.
    pub length: u32,
}

impl Block {
    /// One above the last pid.
    #[must_use]
    pub fn end(self) -> u32 {
        self.first.saturating_add(self.length)
    }

    /// Whether a pid lies in it.
    #[must_use]
    pub fn contains(self, pid: u32) -> bool {
        pid >= self.first && pid < self.end()
    }
}

/// The pids for each of so many nodes, where all are below `limit`.
#[must_use]
pub fn share(limit: u32, nodes: usize) -> u32 {
    limit.saturating_sub(BLOCK) / u32::try_from(nodes.max(1)).unwrap_or(u32::MAX)
}

/// The divisor for [`share`] in a container that can grow and has `nodes` nodes, the new one included.
///
/// The nodes that it is created on take at most half of the pids. Each later one takes less than the one before, so
/// that the container can grow to at least seven times its first size.
#[must_use]
pub fn growable_divisor(nodes: usize, is_late: bool) -> usize {
    nodes * if is_late { 4 } else { 2 }
}

/// Why no block was leased.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum LeaseError {
    /// All pids of the DC are leased.
    #[error("all pid blocks of the container are leased; remove a node or end the container")]
    Exhausted,
}

/// Which node leases which block.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PidBlocks {
    owners: BTreeMap<Block, u16>,
    lost: BTreeMap<Block, u16>,
}

impl PidBlocks {
    /// The block of a node; if it has none, the lowest free one of about so many pids.
    ///
    /// # Errors
    /// When there is no room for it.
    pub fn lease(&mut self, node: u16, pids: u32) -> Result<Block, LeaseError> {
        if let Some(block) = self.of_node(node) {
            return Ok(block);
        }
        let mut block = Block { first: BLOCK, length: pids.clamp(BLOCK, LONGEST) / BLOCK * BLOCK };
        let mut taken: Vec<&Block> = self.owners.keys().chain(self.lost.keys()).collect();
        taken.sort();
        for other in taken {
            if other.first < block.end() {
                block.first = other.end();
            }
        }
        if block.end() > PID_LIMIT {
            return Err(LeaseError::Exhausted);
        }
        self.owners.insert(block, node);
        Ok(block)
    }

    /// A node is lost: its block answers to nobody and is kept out of use.
    pub fn node_lost(&mut self, node: u16) {
        if let Some(block) = self.of_node(node) {
            self.owners.remove(&block);
            self.lost.insert(block, node);
        }
    }

    /// Nothing of a lost node is left anywhere: its blocks may be used again.
    pub fn forget(&mut self, node: u16) {
        self.lost.retain(|_, lost| *lost != node);
    }

    /// The blocks of nodes that are gone, which are kept out of use.
    pub fn retired(&self) -> impl Iterator<Item = Block> + '_ {
        self.lost.keys().copied()
    }

    /// No pid of a retired block is alive: it may be leased again.
    pub fn free(&mut self, block: Block) {
        self.lost.remove(&block);
    }

    /// The node that a pid belongs to, if it is leased and its node alive.
    #[must_use]
    pub fn owner(&self, pid: u32) -> Option<u16> {
        self.leases().find_map(|(block, node)| block.contains(pid).then_some(node))
    }

    /// The block of a node.
    #[must_use]
    pub fn of_node(&self, node: u16) -> Option<Block> {
        self.leases().find_map(|(block, owner)| (owner == node).then_some(block))
    }

    /// Takes note of a lease, in a node's copy of the table.
    pub fn note(&mut self, block: Block, node: u16) {
        self.lost.retain(|old, _| old.end() <= block.first || block.end() <= old.first);
        self.owners.insert(block, node);
    }

    /// All leases.
    pub fn leases(&self) -> impl Iterator<Item = (Block, u16)> + '_ {
        self.owners.iter().map(|(block, node)| (*block, *node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_get_their_share_below_the_limit() {
        for (limit, nodes) in (1..=256).map(|nodes| (PID_LIMIT, nodes)).chain([(32_768, 3)]) {
            let (mut blocks, mut end) = (PidBlocks::default(), BLOCK);
            for node in 1..=nodes {
                let block = blocks.lease(node, share(limit, nodes.into())).unwrap();
                assert_eq!(std::mem::replace(&mut end, block.end()), block.first);
                assert_eq!([block.first, end - 1].map(|pid| blocks.owner(pid)), [Some(node); 2]);
            }
            assert!(end <= limit);
            assert_eq!([1, end].map(|pid| blocks.owner(pid)), [None; 2]);
        }
    }

    #[test]
    fn a_growable_container_has_room_for_seven_times_its_nodes() {
        for founders in 1..=16 {
            let mut blocks = PidBlocks::default();
            for node in 1..=(7 * founders).max(30) {
                let divisor = growable_divisor(node.max(founders), node > founders);
                blocks.lease(node as u16, share(PID_LIMIT, divisor)).unwrap();
            }
        }
    }

    #[test]
    fn a_node_cannot_take_all() {
        let mut blocks = PidBlocks::default();
        for _ in 0..2 {
            assert_eq!(blocks.lease(1, u32::MAX), Ok(Block { first: BLOCK, length: LONGEST }));
        }
        assert_eq!(blocks.lease(2, 0).unwrap().length, BLOCK);
    }

    #[test]
    fn exhaustion_is_an_error_and_ends_when_blocks_come_back() {
        let mut blocks = PidBlocks::default();
        for node in 0..PID_LIMIT / BLOCK - 1 {
            blocks.lease(node as u16, BLOCK).unwrap();
        }
        assert_eq!(blocks.lease(999, BLOCK), Err(LeaseError::Exhausted));
        blocks.node_lost(0);
        assert_eq!(
            blocks.lease(999, BLOCK),
            Err(LeaseError::Exhausted),
            "lost blocks stay out of use"
        );
        assert_eq!(blocks.owner(BLOCK), None);
        blocks.forget(0);
        assert_eq!(blocks.lease(999, 2 * BLOCK), Err(LeaseError::Exhausted));
        assert_eq!(blocks.lease(999, BLOCK), Ok(Block { first: BLOCK, length: BLOCK }));
    }
}
