//! Where a program runs: decided on the node that executes it, from what it knows of the others.
//!
//! What a node reports of its load is a little old by nature, and older still where the daemon that reports
//! shares a quota with the programs. So the programs that were started lately are counted here, each by its
//! process on this node (a program that runs elsewhere has a ghost): they are there as long as these live. The
//! load of a node is what it reported and what was started there since, and at least as much as lives there of
//! what was started lately.
//!
//! A process that looks for a program along `PATH` asks again and again; it is one program. And one whose
//! parent has no other child (a compiler's pass, a script's command) mostly takes the place of its parent,
//! which waits for it: it stays with the parent, and with the files that it has left there, if nothing is gained
//! by moving it.

use crate::messages::Load;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Most started programs that are remembered for a node; older ones are taken as reported.
pub const MAX_STARTED: usize = 4096;
/// How long a started program is counted by its process, in milliseconds; what it does is in the reports
/// then, and a program that only waits is no load.
pub const LATELY: u64 = 2_000;

/// How programs are spread.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Policy {
    /// Everything stays where it is.
    Home,
    /// Every program goes to another node, in turn.
    Spread,
    /// To the least loaded node; an idle home keeps the work.
    #[default]
    Load,
}

impl std::str::FromStr for Policy {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "home" => Ok(Policy::Home),
            "spread" => Ok(Policy::Spread),
            "load" => Ok(Policy::Load),
            other => {
                Err(format!("no placement policy is called '{other}'; use home, spread or load"))
            }
        }
    }
}

impl std::fmt::Display for Policy {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Policy::Home => "home",
            Policy::Spread => "spread",
            Policy::Load => "load",
        })
    }
}

/// What a decision has to know of the processes of this node.
pub trait Processes {
    /// Whether a process is there.
    fn lives(&self, process: u32) -> bool;
    /// Whether its parent has no other child.
    fn is_only_child(&self, process: u32) -> bool;
}

/// A program that was started lately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Started {
    /// The program's process on this node, or its ghost's.
    process: u32,
    time: u64,
    /// It runs in its parent's place, which is counted already.
    follows: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct View {
    load: Load,
    /// When that was measured, or received.
    reported: u64,
    started: VecDeque<Started>,
}

impl View {
    /// Drops what is over, and counts the tasks that run or want to.
    fn tasks(&mut self, now: u64, processes: &impl Processes) -> u64 {
        self.started.retain(|it| it.time + LATELY > now && processes.lives(it.process));
        let counted = || self.started.iter().filter(|it| !it.follows);
        let unseen = counted().filter(|it| it.time > self.reported).count() as u64;
        (u64::from(self.load.runnable) + unseen).max(counted().count() as u64)
    }

    /// Tasks per CPU, in thousandths.
    fn pressure(&self, tasks: u64) -> u64 {
        tasks * 1_000_000 / u64::from(self.load.millicpus.max(1))
    }
}

/// What one node knows of the loads of all nodes of a DC, and its decisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    here: u16,
    policy: Policy,
    nodes: BTreeMap<u16, View>,
    turn: u16,
}

impl Placement {
    /// Only this node is known.
    #[must_use]
    pub fn new(here: u16, policy: Policy) -> Self {
        let nodes = BTreeMap::from([(here, View::default())]);
        Placement { here, policy, nodes, turn: here }
    }

    /// The policy in force.
    #[must_use]
    pub fn policy(&self) -> Policy {
        self.policy
    }

    /// A node takes part, or reports. `now`: milliseconds of any steady clock of this node at which
    /// the load was measured (or received).
    pub fn report(&mut self, node: u16, load: Load, now: u64) {
        let view = self.nodes.entry(node).or_default();
        view.load = load;
        view.reported = now;
    }

    /// A node is gone.
    pub fn remove(&mut self, node: u16) {
        if node != self.here {
            self.nodes.remove(&node);
        }
    }

    /// The nodes known, this one included.
    pub fn nodes(&self) -> impl Iterator<Item = u16> + '_ {
        self.nodes.keys().copied()
    }

    /// The CPUs of all nodes that take programs; a part of one counts as one.
    #[must_use]
    pub fn cpus(&self) -> usize {
        self.nodes.values().map(|view| view.load.millicpus.div_ceil(1000) as usize).sum()
    }

    /// Chooses the node for a program that could run on any, and counts it there.
    pub fn choose(&mut self, now: u64, process: u32, processes: &impl Processes) -> u16 {
        let (node, follows) = match self.policy {
            Policy::Home => (self.here, false),
            Policy::Spread => (self.next_other(), false),
            Policy::Load => match self.chosen_before(now, process) {
                Some(node) => return node,
                None => self.least_loaded(now, process, processes),
            },
        };
        self.start(node, Started { process, time: now, follows });
        node
    }

    /// The program of a process starts on a node, whatever was decided before.
    pub fn count(&mut self, node: u16, process: u32, now: u64) {
        self.start(node, Started { process, time: now, follows: false });
    }

    fn start(&mut self, node: u16, started: Started) {
        for view in self.nodes.values_mut() {
            view.started.retain(|it| it.process != started.process);
        }
        if let Some(view) = self.nodes.get_mut(&node) {
            if view.started.len() >= MAX_STARTED {
                view.started.pop_front();
            }
            view.started.push_back(started);
        }
    }

    fn chosen_before(&self, now: u64, process: u32) -> Option<u16> {
        let is_it = |it: &Started| it.process == process && it.time + LATELY > now;
        self.nodes.iter().find(|(_, view)| view.started.iter().any(is_it)).map(|(node, _)| *node)
    }

    fn next_other(&mut self) -> u16 {
        let open = || self.nodes.iter().filter(|(_, view)| view.load.millicpus > 0);
        let others = || open().map(|(node, _)| *node).filter(|node| *node != self.here);
        let next = others().find(|node| *node > self.turn).or_else(|| others().next());
        self.turn = next.unwrap_or(self.here);
        self.turn
    }

    /// The node, and whether the program takes its parent's place here.
    fn least_loaded(&mut self, now: u64, process: u32, processes: &impl Processes) -> (u16, bool) {
        let (here, turn) = (self.here, self.turn);
        let Some(home) = self.nodes.get_mut(&here) else { return (here, false) };
        let tasks = home.tasks(now, processes);
        let has_room = tasks * 1000 < u64::from(home.load.millicpus);
        if has_room && home.started.is_empty() {
            return (here, false);
        }
        let follows = processes.is_only_child(process);
        if has_room {
            return (here, follows);
        }
        let if_it_stays = home.pressure(tasks + u64::from(!follows));
        // Equal nodes are taken in turn, so that the lowest number does not get everything.
        let others =
            self.nodes.iter_mut().filter(|(node, view)| **node != here && view.load.millicpus > 0);
        let best = others
            .map(|(node, view)| {
                let tasks = view.tasks(now, processes);
                (view.pressure(tasks + 1), *node <= turn, *node)
            })
            .min();
        match best {
            Some((pressure, _, node)) if pressure < if_it_stays => {
                self.turn = node;
                (node, false)
            }
            _ => (here, follows),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Processes of a test: those that have ended, and those without brothers.
    #[derive(Default)]
    struct Tree {
        ended: BTreeSet<u32>,
        only: BTreeSet<u32>,
    }

    impl Processes for Tree {
        fn lives(&self, process: u32) -> bool {
            !self.ended.contains(&process)
        }

        fn is_only_child(&self, process: u32) -> bool {
            self.only.contains(&process)
        }
    }

    fn load(runnable: u32, millicpus: u32) -> Load {
        Load { runnable, millicpus }
    }

    fn cluster(policy: Policy) -> Placement {
        let mut placement = Placement::new(1, policy);
        for node in 1..=3 {
            placement.report(node, load(0, 1000), 0);
        }
        placement
    }

    #[test]
    fn spread_never_stays_and_takes_turns() {
        let (mut placement, tree) = (cluster(Policy::Spread), Tree::default());
        let chosen: Vec<u16> = (10..14).map(|it| placement.choose(1, it, &tree)).collect();
        assert_eq!(chosen, vec![2, 3, 2, 3]);
        placement.remove(2);
        assert_eq!(placement.choose(2, 20, &tree), 3);
        placement.remove(3);
        assert_eq!(placement.choose(2, 21, &tree), 1, "alone, everything stays");
    }

    #[test]
    fn an_idle_home_keeps_the_work() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        assert_eq!(placement.choose(1, 10, &tree), 1);
        assert_ne!(placement.choose(1, 11, &tree), 1, "its one CPU is taken");
    }

    #[test]
    fn a_burst_is_spread_evenly_before_any_report() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        let mut counts = BTreeMap::new();
        for process in 10..19 {
            *counts.entry(placement.choose(1, process, &tree)).or_insert(0) += 1;
        }
        assert_eq!(counts, BTreeMap::from([(1, 3), (2, 3), (3, 3)]));
    }

    #[test]
    fn cpus_count() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        placement.report(1, load(1, 1000), 0);
        placement.report(2, load(2, 4000), 0);
        placement.report(3, load(1, 1000), 0);
        assert_eq!(placement.choose(1, 10, &tree), 2);
    }

    #[test]
    fn a_late_report_hides_nothing_that_was_started_lately() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        placement.remove(3);
        assert_eq!([10, 11].map(|it| placement.choose(5, it, &tree)), [1, 2]);
        // Measured before the program came there, and received after it was sent.
        placement.report(2, load(0, 1000), 6);
        placement.report(1, load(1, 1000), 6);
        assert_eq!([12, 13].map(|it| placement.choose(7, it, &tree)), [1, 2]);
        // Programs that wait are no load.
        let later = 7 + LATELY;
        placement.report(2, load(0, 1000), later);
        placement.report(1, load(2, 1000), later);
        assert_eq!([14, 15].map(|it| placement.choose(later + 1, it, &tree)), [2, 2]);
    }

    #[test]
    fn whoever_ends_makes_room_at_once() {
        let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
        placement.remove(3);
        let first = [10, 11, 12, 13].map(|it| placement.choose(5, it, &tree));
        assert_eq!(first, [1, 2, 1, 2]);
        tree.ended.extend([11, 13]);
        assert_eq!([14, 15].map(|it| placement.choose(6, it, &tree)), [2, 2]);
    }

    #[test]
    fn a_search_for_a_program_is_one_program() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        placement.remove(3);
        assert_eq!([10, 10, 10].map(|it| placement.choose(1, it, &tree)), [1; 3]);
        assert_eq!([11, 11, 11].map(|it| placement.choose(1, it, &tree)), [2; 3]);
        assert_eq!(placement.choose(1, 12, &tree), 1);
        // It could not be carried and stays.
        placement.count(1, 11, 2);
        assert_eq!(placement.choose(3, 13, &tree), 2);
    }

    #[test]
    fn who_takes_its_parents_place_moves_only_for_a_gain() {
        let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
        placement.remove(3);
        tree.only.extend([11, 21, 22]);
        assert_eq!(placement.choose(1, 10, &tree), 1);
        assert_eq!(placement.choose(1, 11, &tree), 1, "the pass of a compiler that waits for it");
        placement.report(1, load(3, 1000), 2);
        assert_eq!(placement.choose(3, 21, &tree), 2, "two others run here, nobody there");
    }

    #[test]
    fn the_memory_of_decisions_is_bounded() {
        let (mut placement, tree) = (Placement::new(1, Policy::Home), Tree::default());
        for process in 0..(MAX_STARTED as u32 + 10) {
            placement.choose(1, process, &tree);
        }
        assert_eq!(placement.nodes[&1].started.len(), MAX_STARTED);
    }

    #[test]
    fn policies_have_names() {
        for policy in [Policy::Home, Policy::Spread, Policy::Load] {
            assert_eq!(policy.to_string().parse(), Ok(policy));
        }
        assert!("far".parse::<Policy>().unwrap_err().contains("far"));
    }
}
