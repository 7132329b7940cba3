//! Where a program runs: decided on the node that executes it, from what it knows of the others.
//!
//! What a node reports of its load is a little old by nature, and older still where the daemon that reports
//! shares a quota with the programs. So the programs that were started lately are counted here, each by its
//! process on this node (a program that runs elsewhere has a ghost): they are there as long as these live. The
//! load of a node is what it reported, with what was started there since and without what has ended since; and at
//! least as much as lives there of what was started lately. So make's next job goes where the last one has ended.
//!
//! A process that looks for a program along `PATH` asks again and again; it is one program. One that has started
//! others (a shell, make, a compiler's driver) is taken to wait for them, and is no load meanwhile. An only child
//! stays on a node that has just been chosen for its parent, with the files that this has left there.
//!
//! A report counts tasks without naming them, and they are attributed to the youngest programs. An older program still
//! counts as running for a moment after that, so its node does not look idle when a job that was waiting for a file ends.
//!
//! With more tasks than CPUs, busy nodes with old programs are avoided. A job that has outlived its peers is likely to end last, and
//! so to decide when a build ends.

use crate::messages::Load;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Most started programs that are remembered for a node; older ones are taken as reported.
pub const MAX_STARTED: usize = 4096;
/// How long a started program is counted by its process, in milliseconds; what it does is in the reports
/// then, and a program that only waits is no load.
pub const LATELY: u64 = 2_000;
/// How long a program counts as running after the last report that had a task for it, in milliseconds.
const RUNNING_GRACE: u64 = 500;
/// Older programs whose end is looked for, beyond two (a job and its shell) for each task that their node reports.
const SPARE_OLD: usize = 8;
/// Ancestors among which the program is looked for that starts another; those between are forks, such as subshells.
const MAX_ANCESTORS: usize = 3;

/// The tasks that the container's servers count for on a home whose CPUs are all busy. Other nodes wait for them.
const SERVER_TASKS: u64 = 2;

/// On a node whose CPUs are all busy, a program of the mean age counts for this many more tasks.
const AGE_TASKS: u64 = 3;
/// No program counts as older than this multiple of the mean age.
const MAX_RELATIVE_AGE: u64 = 2;
/// The mean age counts as at least this, in milliseconds, so that a burst is spread evenly.
const MIN_MEAN_AGE: u64 = 100;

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
    /// Its parent.
    fn parent(&self, process: u32) -> Option<u32>;
    /// Whether it has just one child.
    fn has_one_child(&self, process: u32) -> bool;
}

/// Why a program is on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A policy, of this node or another one, has chosen it.
    Chosen,
    /// It can run nowhere else.
    Bound,
}

/// A program that was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Started {
    /// The program's process on this node, or its ghost's.
    process: u32,
    time: u64,
    cause: Cause,
    /// The program of this node that has started it.
    starter: Option<u32>,
    /// What it has started lives.
    waits: bool,
    /// It had started, and was not waiting for children, at its node's last report.
    reported: bool,
    /// The last report had enough tasks for it and for all younger programs.
    has_task: bool,
    /// It counts as running until this time, whatever the reports say.
    counts_until: u64,
}

impl Started {
    fn new(process: u32, time: u64, cause: Cause, starter: Option<u32>) -> Self {
        let counts_until = time + LATELY;
        let (waits, reported, has_task) = (false, false, false);
        Started { process, time, cause, starter, waits, reported, has_task, counts_until }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct View {
    load: Load,
    /// How many of its tasks have ended since.
    ended: usize,
    /// Another node of the DC runs on its kernel. Their rivals are each other, mostly, and are not counted.
    shares_kernel: bool,
    started: VecDeque<Started>,
}

impl View {
    fn lately(&self, now: u64) -> impl Iterator<Item = &Started> {
        self.started.iter().filter(move |it| it.time + LATELY > now)
    }

    fn drop_ended(&mut self, now: u64, processes: &impl Processes) {
        let most = self.lately(now).count() + 2 * self.load.runnable as usize + SPARE_OLD;
        self.started.drain(..self.started.len().saturating_sub(most));
        self.started.retain(|it| {
            let lives = processes.lives(it.process);
            self.ended += usize::from(!lives && it.reported);
            lives
        });
    }

    /// Attributes the tasks of a new report to the youngest programs.
    fn attribute(&mut self, mut runnable: u32, now: u64) {
        let is_busy = runnable > 0;
        for it in self.started.iter_mut().rev() {
            it.reported = !it.waits;
            let has_task = it.reported && runnable > 0;
            runnable -= u32::from(has_task);
            // Nodes report only changes, so the previous report was true until now.
            let had_task = std::mem::replace(&mut it.has_task, has_task);
            if has_task || had_task && is_busy {
                it.counts_until = it.counts_until.max(now + RUNNING_GRACE);
            }
        }
    }

    /// Counts the tasks that run or want to, if so many of the reported forks wait by now.
    fn tasks(&self, now: u64, waiting_forks: usize) -> u64 {
        let working = || self.started.iter().filter(|it| !it.waits && it.counts_until > now);
        let reported = || self.started.iter().filter(|it| it.reported);
        let runnable = self.load.runnable as usize;
        let forks = runnable.saturating_sub(self.ended + reported().count());
        let gone = self.ended + reported().filter(|it| it.waits).count() + forks.min(waiting_forks);
        let come = working().filter(|it| !it.reported).count();
        (runnable.saturating_sub(gone) + come).max(working().count()) as u64
            + u64::from(self.rivals())
    }

    fn rivals(&self) -> u32 {
        if self.shares_kernel { 0 } else { self.load.rivals }
    }

    /// The ages of the running programs, which are taken to be the youngest ones.
    fn ages(&self, now: u64) -> impl Iterator<Item = u64> {
        let working = self.started.iter().rev().filter(|it| !it.waits);
        working.take(self.tasks(now, 0) as usize).map(move |it| now.saturating_sub(it.time))
    }

    /// What the age of its programs adds to its pressure. Tasks that were not started from here have the mean age.
    fn age_pressure(&self, now: u64, mean_age: u64) -> u64 {
        let (tasks, millicpus) = (self.tasks(now, 0), u64::from(self.load.millicpus));
        if tasks * 1000 < millicpus {
            return 0;
        }
        let ages = self.ages(now).chain(std::iter::repeat(mean_age)).take(tasks as usize);
        let unit = mean_age.max(MIN_MEAN_AGE);
        let total: u64 = ages.map(|age| age.min(MAX_RELATIVE_AGE * unit)).sum();
        AGE_TASKS * total * 1000 / unit * 1000 / millicpus.max(1)
    }

    /// Tasks per CPU with one more, in thousandths.
    fn pressure(&self, now: u64, waiting_forks: usize, has_servers: bool) -> u64 {
        let (tasks, millicpus) = (self.tasks(now, waiting_forks), u64::from(self.load.millicpus));
        let servers = if has_servers && tasks * 1000 >= millicpus { SERVER_TASKS } else { 0 };
        (tasks + servers + 1) * 1_000_000 / millicpus.max(1)
    }
}

/// What one node knows of the loads of all nodes of a DC, and its decisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    here: u16,
    /// The container's home.
    server: Option<u16>,
    policy: Policy,
    nodes: BTreeMap<u16, View>,
    turn: u16,
}

impl Placement {
    /// Only this node is known.
    #[must_use]
    pub fn new(here: u16, policy: Policy) -> Self {
        let nodes = BTreeMap::from([(here, View::default())]);
        Placement { here, server: None, policy, nodes, turn: here }
    }

    /// Names the node of the container's servers. Once its CPUs are busy, it gets fewer programs than the others.
    pub fn set_server(&mut self, node: u16) {
        self.server = Some(node);
    }

    /// The node of the container's servers, once it is known.
    #[must_use]
    pub fn server(&self) -> Option<u16> {
        self.server
    }

    /// The policy in force.
    #[must_use]
    pub fn policy(&self) -> Policy {
        self.policy
    }

    /// A node takes part, or reports. `now`: milliseconds of any steady clock of this node at which
    /// the load was measured (or received).
    pub fn report(&mut self, node: u16, load: Load, now: u64, processes: &impl Processes) {
        if node == self.here {
            self.look(now, [], processes);
        }
        let mut shares_kernel = false;
        for (_, other) in
            self.nodes.iter_mut().filter(|(at, it)| **at != node && it.load.kernel == load.kernel)
        {
            (other.shares_kernel, shares_kernel) = (true, true);
        }
        let view = self.nodes.entry(node).or_default();
        view.drop_ended(now, processes);
        view.attribute(load.runnable, now);
        (view.load, view.ended, view.shares_kernel) = (load, 0, shares_kernel);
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

    /// The last report of each node. Nodes on one kernel are not counted as each other's rivals.
    #[must_use]
    pub fn loads(&self) -> BTreeMap<u16, Load> {
        self.nodes
            .iter()
            .map(|(node, it)| (*node, Load { rivals: it.rivals(), ..it.load }))
            .collect()
    }

    /// The CPUs of all nodes that take programs; a part of one counts as one.
    #[must_use]
    pub fn cpus(&self) -> usize {
        self.nodes.values().map(|view| view.load.millicpus.div_ceil(1000) as usize).sum()
    }

    /// Chooses the node for a program that could run on any, and counts it there.
    pub fn choose(&mut self, now: u64, process: u32, processes: &impl Processes) -> u16 {
        let (node, starter) = match self.policy {
            Policy::Home => (self.here, None),
            Policy::Spread => (self.next_other(), None),
            Policy::Load => {
                if let Some((node, Started { cause: Cause::Chosen, .. })) =
                    self.started_lately(now, process)
                {
                    return node;
                }
                let starter = self.starter_of(process, processes);
                self.look(now, starter.into_iter().chain([process]), processes);
                (self.least_loaded(now, process, processes), starter)
            }
        };
        self.start(node, Started::new(process, now, Cause::Chosen, starter));
        node
    }

    /// Chooses anew for a worker of a pool: the node with the fewest of its siblings for each CPU, in turn.
    ///
    /// Present loads would mislead, because workers wait for their modules at first and compute later.
    pub fn choose_for_worker(&mut self, now: u64, process: u32, processes: &impl Processes) -> u16 {
        let parent = processes.parent(process);
        let is_sibling =
            |it: &&Started| it.process != process && processes.parent(it.process) == parent;
        let rank = |view: &View| {
            let times = Vec::from_iter(view.started.iter().filter(is_sibling).map(|it| it.time));
            let tasks = times.len() as u64 + u64::from(view.rivals()) + 1;
            (tasks * 1_000_000 / u64::from(view.load.millicpus), times.last().copied())
        };
        let open = self.nodes.iter().filter(|(_, view)| view.load.millicpus > 0);
        let node = open.min_by_key(|(_, view)| rank(view)).map_or(self.here, |(node, _)| *node);
        self.count(node, process, now, Cause::Chosen);
        node
    }

    /// The program of a process starts on a node, whatever was decided before.
    pub fn count(&mut self, node: u16, process: u32, now: u64, cause: Cause) {
        let starter = self.started_lately(now, process).and_then(|(_, it)| it.starter);
        self.start(node, Started::new(process, now, cause, starter));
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

    fn started_lately(&self, now: u64, process: u32) -> Option<(u16, &Started)> {
        self.nodes.iter().find_map(|(node, view)| {
            Some((*node, view.lately(now).find(|it| it.process == process)?))
        })
    }

    fn starter_of(&self, process: u32, processes: &impl Processes) -> Option<u32> {
        let started = &self.nodes.get(&self.here)?.started;
        let mut ancestor = process;
        for _ in 0..MAX_ANCESTORS {
            ancestor = processes.parent(ancestor)?;
            if started.iter().any(|it| it.process == ancestor) {
                return Some(ancestor);
            }
        }
        None
    }

    /// Sees which programs have ended, and which wait for others. `making_way`: those that are about to do either.
    fn look(
        &mut self,
        now: u64,
        making_way: impl IntoIterator<Item = u32>,
        processes: &impl Processes,
    ) {
        self.nodes.values_mut().for_each(|view| view.drop_ended(now, processes));
        let all = self.nodes.values().flat_map(|view| &view.started);
        let starters: BTreeSet<u32> = all.filter_map(|it| it.starter).chain(making_way).collect();
        if let Some(home) = self.nodes.get_mut(&self.here) {
            home.started.iter_mut().for_each(|it| it.waits = starters.contains(&it.process));
        }
    }

    fn next_other(&mut self) -> u16 {
        let open = || self.nodes.iter().filter(|(_, view)| view.load.millicpus > 0);
        let others = || open().map(|(node, _)| *node).filter(|node| *node != self.here);
        let next = others().find(|node| *node > self.turn).or_else(|| others().next());
        self.turn = next.unwrap_or(self.here);
        self.turn
    }

    /// The mean age of the running programs, if there are more tasks than CPUs.
    fn mean_age(&self, now: u64) -> Option<u64> {
        let total = |of: &dyn Fn(&View) -> u64| self.nodes.values().map(of).sum::<u64>();
        let mean =
            total(&|it| it.ages(now).sum()) / total(&|it| it.ages(now).count() as u64).max(1);
        (total(&|it| it.tasks(now, 0)) * 1000 > total(&|it| it.load.millicpus.into()))
            .then_some(mean)
    }

    fn least_loaded(&mut self, now: u64, process: u32, processes: &impl Processes) -> u16 {
        let (here, turn) = (self.here, self.turn);
        let Some(home) = self.nodes.get(&here) else { return here };
        if home.tasks(now, 0) * 1000 < u64::from(home.load.millicpus) {
            return here;
        }
        // Equal nodes are taken in turn, so that the lowest number does not get everything.
        let others =
            self.nodes.iter().filter(|(node, view)| **node != here && view.load.millicpus > 0);
        let serves = |node: u16| self.server == Some(node);
        // An only child takes its parent's place, and so adds nothing for servers or old programs to compete with.
        let is_only_child = processes.parent(process).is_some_and(|it| processes.has_one_child(it));
        let mean_age = self.mean_age(now).filter(|_| !is_only_child);
        let age = |view: &View| mean_age.map_or(0, |mean| view.age_pressure(now, mean));
        let ranked = others.map(|(node, view)| {
            (view.pressure(now, 0, serves(*node)) + age(view), *node <= turn, *node)
        });
        let own = home.pressure(now, 0, serves(here) && !is_only_child) + age(home);
        let Some((there, _, node)) = ranked.min().filter(|best| best.0 < own) else { return here };
        let keeps = |parent| {
            match home.started.iter().find(|it| it.process == parent) {
                // Who has placed the parent knew of the programs that are on their way to the nodes; this node may not.
                Some(it) => it.cause == Cause::Chosen && it.time + LATELY > now,
                None => home.pressure(now, 1, false) <= there,
            }
        };
        if home.load.millicpus > 0 && is_only_child && processes.parent(process).is_some_and(keeps)
        {
            return here;
        }
        self.turn = node;
        node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Processes of a test: those that have ended, and the parents of some.
    #[derive(Default)]
    struct Tree {
        ended: BTreeSet<u32>,
        parents: BTreeMap<u32, u32>,
    }

    impl Processes for Tree {
        fn lives(&self, process: u32) -> bool {
            !self.ended.contains(&process)
        }

        fn parent(&self, process: u32) -> Option<u32> {
            self.parents.get(&process).copied()
        }

        fn has_one_child(&self, process: u32) -> bool {
            self.parents.values().filter(|parent| **parent == process).count() == 1
        }
    }

    fn load(runnable: u32, millicpus: u32) -> Load {
        Load { runnable, millicpus, ..Load::default() }
    }

    fn cluster(policy: Policy) -> Placement {
        let mut placement = Placement::new(1, policy);
        for node in 1..=3 {
            placement.report(node, load(0, 1000), 0, &Tree::default());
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
    fn the_workers_of_a_pool_are_spread_by_cpus_whatever_the_loads() {
        let mut placement = cluster(Policy::Load);
        let tree = Tree { parents: (10..20).map(|it| (it, 9)).collect(), ..Tree::default() };
        placement.report(1, load(5, 1000), 0, &tree);
        placement.report(3, load(0, 2000), 0, &tree);
        placement.count(2, 10, 0, Cause::Chosen);
        let chosen = (11..18).map(|it| placement.choose_for_worker(it.into(), it, &tree));
        assert_eq!(Vec::from_iter(chosen), [3, 1, 3, 3, 2, 1, 3]);
    }

    #[test]
    fn a_busy_server_gets_fewer_programs_whoever_places_them() {
        for server in 1..=2 {
            let (mut placement, mut counts) = (cluster(Policy::Load), [0; 3]);
            placement.set_server(server);
            for process in 0..7 {
                counts[usize::from(placement.choose(0, process, &Tree::default())) - 1] += 1;
                assert!(process != 2 || counts == [1; 3], "idle CPUs come first: {counts:?}");
            }
            assert_eq!(counts, if server == 1 { [1, 3, 3] } else { [3, 1, 3] });
        }
    }

    #[test]
    fn an_old_program_keeps_a_busy_node_to_itself_but_no_cpu_idle() {
        for (millicpus, wanted) in [(1000, 2), (2000, 1)] {
            let (mut placement, tree) = (Placement::new(1, Policy::Load), Tree::default());
            placement.report(1, load(0, millicpus), 0, &tree);
            placement.report(2, load(0, 1000), 0, &tree);
            placement.count(1, 10, 0, Cause::Chosen);
            (11..14).for_each(|process| placement.count(2, process, 1000, Cause::Chosen));
            assert_eq!(placement.choose(1000, 14, &tree), wanted);
        }
    }

    #[test]
    fn the_end_of_a_blocked_job_does_not_hide_an_old_one() {
        for (end, wanted) in [(3 * LATELY + 50, 2), (3 * LATELY + RUNNING_GRACE, 1)] {
            let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
            placement.remove(3);
            placement.count(1, 10, 0, Cause::Chosen);
            placement.count(1, 11, 2 * LATELY, Cause::Chosen);
            placement.report(1, load(2, 1000), 2 * LATELY, &tree);
            placement.report(1, load(1, 1000), 3 * LATELY, &tree);
            tree.ended.insert(11);
            assert_eq!(placement.choose(end, 12, &tree), wanted);
        }
    }

    #[test]
    fn cpus_count() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        placement.report(1, load(1, 1000), 0, &tree);
        placement.report(2, load(2, 4000), 0, &tree);
        placement.report(3, load(1, 1000), 0, &tree);
        assert_eq!(placement.choose(1, 10, &tree), 2);
    }

    #[test]
    fn a_late_report_hides_nothing_that_was_started_lately() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        placement.remove(3);
        assert_eq!([10, 11].map(|it| placement.choose(5, it, &tree)), [1, 2]);
        // Measured before the program came there, and received after it was sent.
        placement.report(2, load(0, 1000), 6, &tree);
        placement.report(1, load(1, 1000), 6, &tree);
        assert_eq!([12, 13].map(|it| placement.choose(7, it, &tree)), [1, 2]);
        // Programs that wait are no load.
        let later = 7 + LATELY;
        placement.report(2, load(0, 1000), later, &tree);
        placement.report(1, load(2, 1000), later, &tree);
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
        placement.count(1, 11, 2, Cause::Bound);
        assert_eq!(placement.choose(3, 13, &tree), 2);
    }

    #[test]
    fn who_takes_its_parents_place_moves_only_for_a_gain() {
        let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
        placement.remove(3);
        tree.parents.extend([(11, 10), (21, 20)]);
        assert_eq!(placement.choose(1, 10, &tree), 1);
        assert_eq!(placement.choose(1, 11, &tree), 1, "the pass of a compiler that waits for it");
        placement.report(1, load(3, 1000), 2, &tree);
        assert_eq!(placement.choose(3, 21, &tree), 2, "two others run here, nobody there");
    }

    #[test]
    fn the_next_job_goes_where_the_last_one_has_ended() {
        for end in [200, 10 * LATELY] {
            let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
            assert_eq!([10, 11, 12].map(|it| placement.choose(1, it, &tree)), [1, 2, 3]);
            (1..=3).for_each(|node| placement.report(node, load(1, 1000), end - 1, &tree));
            tree.ended.insert(12);
            assert_eq!(placement.choose(end, 13, &tree), 3);
            // What has ended before a report is not in it: something else runs there.
            tree.ended.insert(11);
            placement.report(2, load(1, 1000), end, &tree);
            assert_eq!(placement.choose(end + 1, 14, &tree), 1);
        }
    }

    #[test]
    fn a_pass_stays_on_the_node_that_was_just_chosen_for_its_compiler() {
        for (cause, now, node) in
            [(Cause::Chosen, 3, 1), (Cause::Bound, 3, 2), (Cause::Chosen, 1 + LATELY, 2)]
        {
            let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
            tree.parents.insert(11, 10);
            placement.count(1, 10, 1, cause);
            placement.report(1, load(2, 1000), 2, &tree);
            assert_eq!(placement.choose(now, 11, &tree), node, "{cause:?} at {now}");
        }
    }

    #[test]
    fn the_only_children_of_forks_are_spread_and_their_shell_is_no_load() {
        let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
        assert_eq!(placement.choose(1, 10, &tree), 1);
        tree.parents.extend([(20, 10), (30, 10), (40, 10), (21, 20), (31, 30), (41, 40)]);
        assert_eq!([21, 31, 41].map(|it| placement.choose(2, it, &tree)), [1, 2, 3]);
    }

    #[test]
    fn rivals_count_where_a_node_has_its_kernel_to_itself() {
        for (kernels, chosen) in [([7, 8, 9], [3, 3, 2]), ([7, 7, 7], [1, 2, 3])] {
            let (mut placement, tree) = (Placement::new(1, Policy::Load), Tree::default());
            for ((node, kernel), rivals) in (1..).zip(kernels).zip([5, 2, 0]) {
                placement.report(node, Load { rivals, kernel, ..load(0, 1000) }, 0, &tree);
            }
            assert_eq!([10, 11, 12].map(|it| placement.choose(1, it, &tree)), chosen);
        }
    }

    #[test]
    fn a_shell_that_was_seen_running_leaves_its_cpu_to_its_command() {
        for is_fork in [false, true] {
            let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
            if !is_fork {
                placement.count(1, 10, 1, Cause::Bound);
            }
            tree.parents.insert(11, 10);
            placement.report(1, load(1, 1000), 2 * LATELY, &tree);
            assert_eq!(placement.choose(2 * LATELY + 1, 11, &tree), 1);
        }
    }

    #[test]
    fn what_a_first_program_executes_is_placed_anew() {
        let (mut placement, tree) = (cluster(Policy::Load), Tree::default());
        let chosen = [10, 11, 12].map(|it| {
            placement.count(1, it, 1, Cause::Bound);
            placement.choose(2, it, &tree)
        });
        assert_eq!(chosen, [1, 2, 3]);
    }

    #[test]
    fn a_drained_node_keeps_no_pass() {
        let (mut placement, mut tree) = (cluster(Policy::Load), Tree::default());
        assert_eq!(placement.choose(1, 10, &tree), 1);
        tree.parents.insert(11, 10);
        placement.report(1, load(0, 0), 2, &tree);
        assert_eq!(placement.choose(3, 11, &tree), 2);
    }

    #[test]
    fn the_memory_of_decisions_is_bounded() {
        let (mut placement, tree) = (Placement::new(1, Policy::Home), Tree::default());
        for process in 0..(MAX_STARTED as u32 + 10) {
            placement.choose(1, process, &tree);
        }
        assert_eq!(placement.nodes[&1].started.len(), MAX_STARTED);
        placement.report(1, load(0, 1000), 1 + LATELY, &tree);
        assert_eq!(placement.nodes[&1].started.len(), SPARE_OLD);
    }

    #[test]
    fn policies_have_names() {
        for policy in [Policy::Home, Policy::Spread, Policy::Load] {
            assert_eq!(policy.to_string().parse(), Ok(policy));
        }
        assert!("far".parse::<Policy>().unwrap_err().contains("far"));
    }
}
