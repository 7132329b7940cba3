//! From which of a node's ephemeral ports its kernel should choose.
//!
//! The kernel takes one range, and does not tell when that fills up. So a node counts the calls that may
//! take a port, looks at its sockets when half of the free ones may be gone, and turns to its emptiest range.
//! It leases blocks when all are half full; but among many nodes only its part of the pool so early, and further ones
//! when nearly no port is left.

use dvs_container::network::ports::{BLOCK, BLOCKS, ports_of, share_of};
use std::collections::BTreeSet;

/// Fewest calls between two looks of a crowded node, each of which lists all sockets.
const MIN_BUDGET: usize = 32;
/// A node with fewer free ports in its emptiest range leases beyond its part.
const NEARLY_NONE: usize = 32;
/// Most blocks that are leased together.
const MOST_AT_ONCE: usize = 7;
/// Up to so many nodes, one may lease the whole pool ahead of its need.
const FEW: usize = 8;

/// The ports that are not free.
#[derive(Debug, Default)]
pub struct Usage {
    /// All of them.
    pub taken: BTreeSet<u16>,
    /// Without those in `TIME_WAIT`, which the kernel uses again if it has to.
    pub live: BTreeSet<u16>,
}

impl Usage {
    /// Whether no port of a block is taken.
    #[must_use]
    pub fn is_unused(&self, block: u8) -> bool {
        free(&self.taken, ports_of(block)) == usize::from(BLOCK)
    }
}

/// What to do until the next look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Choice {
    /// First and last port to choose from.
    pub range: (u16, u16),
    /// Calls until the next look.
    pub budget: usize,
    /// More blocks should be leased.
    pub crowded: bool,
}

/// What a node has from the beginning.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    /// First and last port of its share.
    pub share: (u16, u16),
    /// How many blocks it may lease before it has to, and where in the pool it begins to look.
    spare_blocks: usize,
    first_block: u8,
}

impl Standing {
    /// That of a node, of all nodes in ascending order.
    #[must_use]
    pub fn new(members: &[u16], node: u16) -> Standing {
        let (pool, nodes) = (usize::from(BLOCKS), members.len().max(1));
        let place = members.iter().position(|member| *member == node).unwrap_or(0);
        // Among few nodes the shares of the others are enough for them.
        let (spare_blocks, first) =
            if nodes <= FEW { (pool, 0) } else { (pool / nodes, place * pool / nodes) };
        Standing { share: share_of(members, node), spare_blocks, first_block: first as u8 }
    }

    /// Its choice with these blocks. It prefers its share, so that blocks empty.
    #[must_use]
    pub fn choose(&self, blocks: &BTreeSet<u8>, usage: &Usage) -> Choice {
        let share = self.share;
        let mut ranges = vec![share];
        for (first, last) in blocks.iter().map(|block| ports_of(*block)) {
            match ranges.last_mut() {
                Some(before) if *before != share && before.1 + 1 == first => before.1 = last,
                _ => ranges.push((first, last)),
            }
        }
        // `connect` tries all even ports before the first odd one: a range that is half full is slow.
        let room = |range: (u16, u16)| free(&usage.taken, range).saturating_sub(size(range) / 2);
        let step = usize::from(BLOCK) * MOST_AT_ONCE;
        if let Some(range) =
            ranges.iter().copied().find(|range| room(*range) >= size(*range).min(step) / 4)
        {
            return Choice { range, budget: room(range).max(1), crowded: false };
        }
        let best = ranges
            .into_iter()
            .max_by_key(|range| free(&usage.taken, *range) + free(&usage.live, *range));
        let range = best.unwrap_or(share);
        let left = free(&usage.taken, range);
        if blocks.len() >= self.spare_blocks && left >= NEARLY_NONE {
            return Choice { range, budget: left / 2, crowded: false };
        }
        Choice { range, budget: (free(&usage.live, range) / 2).max(MIN_BUDGET), crowded: true }
    }

    /// The blocks that it asks for when it is crowded: next to each other, since the kernel takes one range, and about
    /// as many ports as it has, so that a busy node asks seldom. None if none is free.
    #[must_use]
    pub fn wanted(&self, held: usize, is_free: impl Fn(u8) -> bool) -> Vec<u8> {
        let spare = self.spare_blocks.saturating_sub(held);
        let count =
            (size(self.share) / usize::from(BLOCK) + held).min(spare).clamp(1, MOST_AT_ONCE);
        let first =
            (self.first_block..BLOCKS).chain(0..self.first_block).find(|block| is_free(*block));
        (first.unwrap_or(BLOCKS)..BLOCKS).take_while(|block| is_free(*block)).take(count).collect()
    }
}

fn size((first, last): (u16, u16)) -> usize {
    usize::from(last - first) + 1
}

fn free(taken: &BTreeSet<u16>, range: (u16, u16)) -> usize {
    size(range) - taken.range(range.0..=range.1).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        standing: Standing,
        blocks: BTreeSet<u8>,
        usage: Usage,
    }

    fn nodes(count: u16) -> Vec<Node> {
        let members: Vec<u16> = (1..=count).collect();
        let node = |node: &u16| Node {
            standing: Standing::new(&members, *node),
            blocks: BTreeSet::new(),
            usage: Usage::default(),
        };
        members.iter().map(node).collect()
    }

    impl Node {
        /// Takes ports until it has so many, or a call fails.
        fn take(&mut self, ports: usize, leased: &mut BTreeSet<u8>) {
            while self.usage.live.len() < ports {
                let choice = self.standing.choose(&self.blocks, &self.usage);
                let wanted =
                    self.standing.wanted(self.blocks.len(), |block| !leased.contains(&block));
                if choice.crowded && !wanted.is_empty() {
                    leased.extend(&wanted);
                    self.blocks.extend(wanted);
                    continue;
                }
                let calls = choice.budget.min(ports - self.usage.live.len());
                let free = (choice.range.0..=choice.range.1)
                    .filter(|port| !self.usage.live.contains(port));
                let chosen: Vec<u16> = free.take(calls).collect();
                self.usage.taken.extend(&chosen);
                self.usage.live.extend(&chosen);
                if chosen.len() < calls {
                    return;
                }
            }
        }
    }

    #[test]
    fn a_node_gets_nearly_all_of_its_share_and_the_pool_before_a_call_fails() {
        for count in [2, 3, 64, 1024] {
            let mut node = nodes(count).remove(1);
            node.take(usize::MAX, &mut BTreeSet::new());
            let (share, has) = (node.standing.share, node.usage.live.len());
            let all = size(share) + usize::from(BLOCK) * usize::from(BLOCKS);
            assert!(has + MIN_BUDGET >= all, "{count}: {has} of {all}");
            let choice = node.standing.choose(&node.blocks, &Usage::default());
            assert_eq!(choice.range, share, "once all are closed");
        }
    }

    #[test]
    fn nodes_that_come_first_leave_the_later_ones_their_part() {
        for (count, ports) in [(10, 2400), (16, 1400), (28, 800), (56, 400)] {
            let mut leased = BTreeSet::new();
            for (number, mut node) in nodes(count).into_iter().enumerate() {
                node.take(ports, &mut leased);
                assert_eq!(node.usage.live.len(), ports, "node {number} of {count}");
            }
        }
    }

    #[test]
    fn among_few_nodes_one_leases_much_at_once() {
        let standing = nodes(3).remove(2).standing;
        assert!(standing.wanted(0, |_| true).into_iter().eq(0..MOST_AT_ONCE as u8));
        assert_eq!(standing.wanted(0, |block| block != 0 && block != 3), [1, 2]);
        assert_eq!(standing.wanted(0, |_| false), []);
    }
}
