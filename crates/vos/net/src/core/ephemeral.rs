//! From which of a node's ephemeral ports its kernel should choose.
//!
//! The kernel takes one range, and does not tell when that fills up. So a node counts the calls that may
//! take a port, looks at its sockets when half of the free ones may be gone, and turns to its emptiest range.

use dvs_container::network::ports::{BLOCK, ports_of};
use std::collections::BTreeSet;

/// Fewest calls between two looks, each of which lists all sockets.
const MIN_BUDGET: usize = 32;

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
    /// Another block would help.
    pub crowded: bool,
}

/// The choice of a node with this share and these blocks. It prefers its share, so that blocks empty.
#[must_use]
pub fn choose(share: (u16, u16), blocks: &BTreeSet<u8>, usage: &Usage) -> Choice {
    let mut ranges = vec![share];
    for (first, last) in blocks.iter().map(|block| ports_of(*block)) {
        match ranges.last_mut() {
            Some(before) if *before != share && before.1 + 1 == first => before.1 = last,
            _ => ranges.push((first, last)),
        }
    }
    // `connect` tries all even ports before the first odd one: a range that is half full is slow.
    let room = |range: (u16, u16)| free(&usage.taken, range).saturating_sub(size(range) / 2);
    if let Some(range) =
        ranges.iter().copied().find(|range| room(*range) >= size(*range).min(BLOCK.into()) / 4)
    {
        return Choice { range, budget: room(range), crowded: false };
    }
    let best = ranges
        .into_iter()
        .max_by_key(|range| free(&usage.taken, *range) + free(&usage.live, *range));
    let range = best.unwrap_or(share);
    Choice { range, budget: (free(&usage.live, range) / 2).max(MIN_BUDGET), crowded: true }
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
    use dvs_container::network::ports::{BLOCKS, share_of};

    #[test]
    fn a_node_gets_nearly_all_of_its_share_and_the_pool_before_a_call_fails() {
        for nodes in [2, 3, 64, 1024] {
            let share = share_of(&(1..=nodes).collect::<Vec<_>>(), 2);
            let (mut blocks, mut usage) = (BTreeSet::new(), Usage::default());
            loop {
                let choice = choose(share, &blocks, &usage);
                if choice.crowded && blocks.len() < BLOCKS.into() {
                    blocks.insert(blocks.len() as u8);
                    continue;
                }
                let free =
                    (choice.range.0..=choice.range.1).filter(|port| !usage.live.contains(port));
                let chosen: Vec<u16> = free.take(choice.budget).collect();
                usage.taken.extend(&chosen);
                usage.live.extend(&chosen);
                if chosen.len() < choice.budget {
                    break;
                }
            }
            let all = size(share) + usize::from(BLOCK) * usize::from(BLOCKS);
            assert!(usage.live.len() + MIN_BUDGET >= all, "{nodes}: {} of {all}", usage.live.len());
            assert_eq!(
                choose(share, &blocks, &Usage::default()).range,
                share,
                "once all are closed"
            );
        }
    }
}
