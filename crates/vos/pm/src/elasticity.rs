//! When a container with `--nodes MIN:MAX` grows or shrinks. Pure: one sample of the load in, at most one step out.
//!
//! The load is the number of runnable tasks per CPU. A container grows when that stays above the high water mark. It
//! shrinks when the remaining nodes would have stayed below the low one. The gap between the marks keeps a steady load
//! from adding and removing the same node.

use crate::messages::Load;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The high water mark: runnable tasks per 100 CPUs.
pub const HIGH_MARK: u64 = 125;
/// The low water mark: runnable tasks per 100 CPUs of the nodes that would remain.
pub const LOW_MARK: u64 = 75;
/// Consecutive samples above the high mark after which a container grows.
pub const GROW_SAMPLES: usize = 3;
/// Samples whose mean must be below the low mark before it shrinks.
pub const SHRINK_SAMPLES: usize = 30;

/// Which processes a node takes from others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// All.
    #[default]
    Open,
    /// Only migrating ones: while a node is emptied, processes may pass through their origin.
    Migrations,
    /// None.
    Closed,
}

/// A change by one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Add a node.
    Grow,
    /// Remove this node.
    Shrink(u16),
}

/// The recent load of one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elasticity {
    home: u16,
    /// Runnable tasks on all nodes since the last step, newest first.
    samples: VecDeque<u64>,
    /// Nodes that were chosen for removal and are still there, oldest first. Others are tried before them.
    tried: Vec<u16>,
}

impl Elasticity {
    /// Starts without samples. The home is never removed.
    #[must_use]
    pub fn new(home: u16) -> Elasticity {
        Elasticity { home, samples: VecDeque::new(), tried: Vec::new() }
    }

    /// Takes a sample of all nodes. A step discards the samples, whether it then succeeds or not.
    pub fn sample(&mut self, (min, max): (usize, usize), nodes: &[(u16, Load)]) -> Option<Step> {
        self.samples.push_front(nodes.iter().map(|(_, load)| u64::from(load.runnable)).sum());
        self.samples.truncate(SHRINK_SAMPLES);
        self.tried.retain(|tried| nodes.iter().any(|(node, _)| node == tried));
        let step = if nodes.len() < min || nodes.len() < max && self.is_high(nodes) {
            Step::Grow
        } else {
            let node = self.spare_node(nodes).filter(|_| nodes.len() > min)?;
            self.tried.retain(|tried| *tried != node);
            self.tried.push(node);
            Step::Shrink(node)
        };
        self.samples.clear();
        Some(step)
    }

    fn is_high(&self, nodes: &[(u16, Load)]) -> bool {
        let mark = HIGH_MARK * cpus(nodes.iter());
        let high = self.samples.iter().take_while(|tasks| **tasks * 100 > mark);
        high.count() >= GROW_SAMPLES
    }

    /// A node without which the load would have been low, on average and lately.
    fn spare_node(&self, nodes: &[(u16, Load)]) -> Option<u16> {
        let is_spare = |node: &u16| {
            let mark = LOW_MARK * cpus(nodes.iter().filter(|(other, _)| other != node));
            let is_low = |count: usize| {
                self.samples.iter().take(count).sum::<u64>() * 100 <= mark * count as u64
            };
            self.samples.len() == SHRINK_SAMPLES && is_low(SHRINK_SAMPLES) && is_low(GROW_SAMPLES)
        };
        let spare = removal_order(self.home, nodes).into_iter().filter(is_spare);
        spare.min_by_key(|node| self.tried.iter().position(|tried| tried == node))
    }
}

/// The nodes other than the home, in the order in which to remove them: drained ones, then the least busy.
#[must_use]
pub fn removal_order(home: u16, nodes: &[(u16, Load)]) -> Vec<u16> {
    let mut others: Vec<_> = nodes.iter().filter(|(node, _)| *node != home).collect();
    others
        .sort_by_key(|(node, load)| (load.millicpus > 0, load.runnable, std::cmp::Reverse(*node)));
    others.into_iter().map(|(node, _)| *node).collect()
}

/// A part of a CPU counts as one: a second node does not speed up a single task.
fn cpus<'a>(nodes: impl Iterator<Item = &'a (u16, Load)>) -> u64 {
    nodes.map(|(_, load)| u64::from(load.millicpus.div_ceil(1000))).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A xorshift generator.
    struct Random(u64);

    impl Random {
        fn below(&mut self, bound: u32) -> u32 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            (self.0 >> 20) as u32 % bound
        }
    }

    /// A container that obeys every step. Node 0 is its home.
    struct Container {
        core: Elasticity,
        range: (usize, usize),
        millicpus: Vec<u32>,
        members: Vec<u16>,
    }

    impl Container {
        fn new(range: (usize, usize), millicpus: Vec<u32>) -> Container {
            let members = (0..range.0 as u16).collect();
            Container { core: Elasticity::new(0), range, millicpus, members }
        }

        fn seeded(seed: u64) -> (Container, Random) {
            let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
            let min = 1 + random.below(3) as usize;
            let max = min + random.below(6) as usize;
            let millicpus = (0..max).map(|_| 500 * (1 + random.below(16))).collect();
            (Container::new((min, max), millicpus), random)
        }

        fn loads(&self, tasks: u32) -> Vec<(u16, Load)> {
            let count = self.members.len() as u32;
            let load = |(place, node): (u32, &u16)| {
                let runnable = tasks / count + u32::from(place < tasks % count);
                let millicpus = self.millicpus[usize::from(*node)];
                (*node, Load { runnable, millicpus, ..Load::default() })
            };
            (0..).zip(&self.members).map(load).collect()
        }

        fn tick(&mut self, tasks: u32) -> Option<Step> {
            let step = self.core.sample(self.range, &self.loads(tasks))?;
            match step {
                Step::Grow => self.members.extend((0..).find(|node| !self.members.contains(node))),
                Step::Shrink(node) => self.members.retain(|member| *member != node),
            }
            assert!((self.range.0..=self.range.1).contains(&self.members.len()));
            assert!(self.members.contains(&0));
            Some(step)
        }

        fn run(&mut self, tasks: u32, samples: usize) -> Vec<Step> {
            (0..samples).filter_map(|_| self.tick(tasks)).collect()
        }
    }

    #[test]
    fn every_steady_load_settles_between_the_marks() {
        for seed in 0..300 {
            let (mut container, mut random) = Container::seeded(seed);
            for _ in 0..6 {
                let tasks = random.below(40);
                container.run(tasks, 12 * SHRINK_SAMPLES);
                assert_eq!(container.run(tasks, 2 * SHRINK_SAMPLES), [], "seed {seed}");
                let is_high = u64::from(tasks) * 100 > HIGH_MARK * cpus(container.loads(0).iter());
                assert!(!is_high || container.members.len() == container.range.1, "seed {seed}");
            }
            container.run(0, 8 * SHRINK_SAMPLES);
            assert_eq!(container.members.len(), container.range.0, "seed {seed}");
        }
    }

    #[test]
    fn a_random_load_never_removes_a_node_soon_after_a_step() {
        for seed in 0..300 {
            let (mut container, mut random) = Container::seeded(seed);
            let (mut level, mut quiet) = (1, 0);
            for _ in 0..1000 {
                level = if random.below(40) == 0 { 1 + random.below(60) } else { level };
                quiet += 1;
                let Some(step) = container.tick(random.below(level)) else { continue };
                let least = if step == Step::Grow { GROW_SAMPLES } else { SHRINK_SAMPLES };
                assert!(std::mem::take(&mut quiet) >= least, "seed {seed}");
            }
        }
    }

    #[test]
    fn short_bursts_and_single_tasks_add_no_node() {
        let mut container = Container::new((1, 3), vec![500; 3]);
        for _ in 0..20 {
            assert_eq!(container.run(50, GROW_SAMPLES - 1), []);
            assert_eq!(container.run(1, 10), []);
        }
        assert_eq!(container.run(2, GROW_SAMPLES), [Step::Grow]);
    }

    #[test]
    fn a_lost_node_is_replaced_at_once() {
        let mut container = Container::new((2, 3), vec![1000; 3]);
        container.members.pop();
        assert_eq!(container.run(0, 1), [Step::Grow]);
    }

    #[test]
    fn a_node_that_cannot_be_emptied_does_not_keep_the_others() {
        let mut container = Container::new((3, 3), vec![1000; 3]);
        let idle = container.loads(0);
        let steps = (0..3 * SHRINK_SAMPLES).filter_map(|_| container.core.sample((1, 3), &idle));
        assert_eq!(steps.collect::<Vec<_>>(), [2, 1, 2].map(Step::Shrink));
    }
}
