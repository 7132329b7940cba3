//! Detects a replica whose log went back, as after a restore from a snapshot of its disk. A pure core.
//!
//! Raft relies on every replica remembering its votes and entries. Each store therefore counts its durable writes, and
//! every message carries the counts that its sender knows. A replica is *outdated* if it started with fewer writes than
//! one of its earlier runs has reported. A count is reported only when it is durable, so a crash never causes that.

use crate::{ReplicaId, node_of};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most marks in a store. Those of former replicas stay up to this number, because a restore can bring one back.
const MAX_MARKS: usize = 64;

/// How far a replica is known to have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// Its durable writes.
    writes: u64,
    /// The run that reported them.
    run: u64,
}

/// One start of a replica.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) replica: ReplicaId,
    /// Random.
    pub(crate) id: u64,
    /// The writes that its store held at the start.
    pub(crate) initial_writes: u64,
}

impl Run {
    fn is_behind(&self, marks: &BTreeMap<ReplicaId, Mark>) -> bool {
        marks
            .get(&self.replica)
            .is_some_and(|it| it.run != self.id && it.writes > self.initial_writes)
    }
}

/// Follows each request and reply between replicas, where older releases ignore it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Report {
    run: Run,
    writes: u64,
    is_voter: bool,
    is_active: bool,
    marks: BTreeMap<ReplicaId, Mark>,
}

impl Report {
    /// The node that sent it.
    pub(crate) fn node(&self) -> u16 {
        node_of(self.run.replica)
    }
}

/// What to do with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Handle it.
    Accept,
    /// Drop it, because the other replica must be replaced.
    Refuse,
    /// This replica must be replaced.
    Outdated,
}

/// What one replica knows of the progress of the others.
#[derive(Debug)]
pub(crate) struct Marks {
    run: Run,
    /// To be stored. Losing the latest changes only hides the writes that they cover.
    pub(crate) known: BTreeMap<ReplicaId, Mark>,
    voters: BTreeSet<ReplicaId>,
    /// The voters and learners.
    members: BTreeSet<ReplicaId>,
    /// The replica takes part in Raft.
    pub(crate) is_active: bool,
}

impl Marks {
    pub(crate) fn new(run: Run, known: BTreeMap<ReplicaId, Mark>) -> Marks {
        Marks { run, known, voters: BTreeSet::new(), members: BTreeSet::new(), is_active: false }
    }

    pub(crate) fn set_members(
        &mut self,
        voters: BTreeSet<ReplicaId>,
        members: BTreeSet<ReplicaId>,
    ) {
        (self.voters, self.members) = (voters, members);
        let former = self.known.keys().copied().filter(|id| !self.members.contains(id));
        let excess = (self.known.len() + self.members.len()).saturating_sub(MAX_MARKS);
        for id in former.take(excess).collect::<Vec<_>>() {
            self.known.remove(&id);
        }
    }

    /// The other nodes that have held a replica. They understand reports.
    pub(crate) fn nodes(&self) -> BTreeSet<u16> {
        let nodes = self.known.keys().copied().map(node_of);
        nodes.filter(|node| *node != node_of(self.run.replica)).collect()
    }

    /// Those among [`Marks::nodes`] that hold one now.
    pub(crate) fn member_nodes(&self) -> BTreeSet<u16> {
        &self.nodes() & &self.members.iter().copied().map(node_of).collect()
    }

    /// The report for a node. `writes` must be durable.
    pub(crate) fn report(&self, to: u16, writes: u64) -> Report {
        let mut marks = self.known.clone();
        marks.retain(|id, _| self.members.contains(id) || node_of(*id) == to);
        let is_voter = self.voters.contains(&self.run.replica);
        Report { run: self.run, writes, is_voter, is_active: self.is_active, marks }
    }

    /// Judges the report that came with a message, and learns from it.
    ///
    /// An only voter that became active unnoticed may have committed entries that exist nowhere else. Its log then
    /// stands, and the learner that knows the earlier history is replaced instead.
    pub(crate) fn receive(&mut self, report: Report) -> Verdict {
        let is_only_voter = |id: ReplicaId| self.voters.iter().eq([&id]);
        if self.run.is_behind(&report.marks) {
            let stands = self.is_active && is_only_voter(self.run.replica) && !report.is_voter;
            return if stands { Verdict::Refuse } else { Verdict::Outdated };
        }
        if report.run.is_behind(&self.known) {
            let stands = report.is_active && is_only_voter(report.run.replica);
            return if stands { Verdict::Outdated } else { Verdict::Refuse };
        }
        let own = (report.run.replica, Mark { writes: report.writes, run: report.run.id });
        for (id, mark) in report.marks.into_iter().chain([own]) {
            let is_news = match self.known.get(&id) {
                Some(known) => mark.writes > known.writes,
                None => self.members.contains(&id) && id != self.run.replica,
            };
            if is_news {
                self.known.insert(id, mark);
            }
        }
        Verdict::Accept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    #[derive(Clone, Default)]
    struct Disk {
        writes: u64,
        known: BTreeMap<ReplicaId, Mark>,
    }

    fn start(replica: ReplicaId, id: u64, disk: &Disk, voters: &[ReplicaId]) -> Marks {
        let run = Run { replica, id, initial_writes: disk.writes };
        let mut marks = Marks::new(run, disk.known.clone());
        marks.set_members(voters.iter().copied().collect(), (0..5).collect());
        marks
    }

    /// Five voters write, crash and exchange reports, which arrive in any order. Then replica 0 is restored.
    #[test]
    fn crashes_outdate_no_replica_and_a_restore_is_noticed_by_all_that_heard_of_a_later_write() {
        const VOTERS: [ReplicaId; 5] = [0, 1, 2, 3, 4];
        let (mut noticed, mut unnoticed) = (0, 0);
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut disks = VOTERS.map(|_| Disk::default());
            let mut replicas = VOTERS.map(|id| start(id, 0, &Disk::default(), &VOTERS));
            // For each replica, the highest count of replica 0 that has reached it, in memory and on its disk.
            let (mut heard, mut stored) = ([0; 5], [0; 5]);
            let (mut in_flight, mut snapshot) = (Vec::new(), Disk::default());
            for step in 1..300 {
                let (one, other) = (random.random_range(0..5), random.random_range(0..5));
                match random.random_range(0..12) {
                    0..3 => disks[one].writes += 1,
                    3..6 if one != other => {
                        let report = replicas[one].report(other as u16, disks[one].writes);
                        let count = if one == 0 { disks[0].writes } else { heard[one] };
                        in_flight.push((other, report, count));
                    }
                    6..9 if !in_flight.is_empty() => {
                        let index = random.random_range(0..in_flight.len());
                        let (to, report, count) = in_flight.swap_remove(index);
                        let is_current =
                            replicas[report.run.replica as usize].run.id == report.run.id;
                        match replicas[to].receive(report) {
                            Verdict::Accept => heard[to] = count.max(heard[to]),
                            Verdict::Refuse => assert!(!is_current, "seed {seed}"),
                            Verdict::Outdated => panic!("seed {seed}: {to} has only crashed"),
                        }
                    }
                    9 => {
                        (disks[one].known, stored[one]) = (replicas[one].known.clone(), heard[one]);
                    }
                    10 => {
                        (replicas[one], heard[one]) =
                            (start(one as u64, step, &disks[one], &VOTERS), stored[one]);
                    }
                    11 if one == 0 => snapshot = disks[0].clone(),
                    _ => {}
                }
            }
            for other in 1..5 {
                let mut restored = start(0, 1000, &snapshot, &VOTERS);
                // Its own later writes do not hide the gap.
                let report = restored.report(other as u16, snapshot.writes + 1000);
                let reply = replicas[other].report(0, disks[other].writes);
                let verdicts = (replicas[other].receive(report), restored.receive(reply));
                if heard[other] > snapshot.writes {
                    assert_eq!(verdicts, (Verdict::Refuse, Verdict::Outdated), "seed {seed}");
                    noticed += 1;
                } else {
                    assert_eq!(verdicts, (Verdict::Accept, Verdict::Accept), "seed {seed}");
                    unnoticed += 1;
                }
            }
        }
        assert!(noticed > 100 && unnoticed > 100, "{noticed} and {unnoticed}");
    }

    #[test]
    fn an_only_voter_gives_way_until_it_is_active_and_later_only_to_a_voter() {
        let verdicts = |is_active, voters: &[ReplicaId]| {
            let known = [(0, Mark { writes: 9, run: 1 })].into();
            let mut other = start(1, 1, &Disk { writes: 9, known }, voters);
            let mut restored = Marks { is_active, ..start(0, 2, &Disk::default(), &[0]) };
            (restored.receive(other.report(0, 9)), other.receive(restored.report(1, 0)))
        };
        assert_eq!(verdicts(false, &[0]), (Verdict::Outdated, Verdict::Refuse));
        assert_eq!(verdicts(true, &[0]), (Verdict::Refuse, Verdict::Outdated));
        assert_eq!(verdicts(true, &[0, 1, 2]), (Verdict::Outdated, Verdict::Refuse));
    }

    #[test]
    fn marks_of_former_replicas_are_bounded_and_go_only_to_their_nodes() {
        let mut marks = start(0, 0, &Disk::default(), &[0]);
        for id in 1..200 {
            marks.set_members([0].into(), [0, id].into());
            let report = start(id, 0, &Disk::default(), &[0]).report(0, 1);
            assert_eq!(marks.receive(report), Verdict::Accept);
            assert!(marks.known.len() <= MAX_MARKS);
        }
        assert!(marks.report(198, 0).marks.into_keys().eq([198, 199]));
        assert_eq!(marks.member_nodes(), [199].into());
    }
}
