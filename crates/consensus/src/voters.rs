//! Chooses which hosts hold the log and vote. A pure function, which the leader applies one step at a time.

use crate::{ReplicaId, View, node_of};
use std::collections::{BTreeMap, BTreeSet};

/// Most voters. Learners fill the live replicas up to the same number.
const MAX_VOTERS: usize = 5;

/// What the leader knows of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// It has not reported to this leader yet, or the leader cannot connect to it.
    Unknown,
    /// It runs this replica.
    Running(ReplicaId),
    /// It was declared lost, or its log has failed.
    Failed,
}

/// A change of the replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Start sending the log to a replica.
    AddLearner(ReplicaId),
    /// Stop sending the log to a replica.
    RemoveLearner(ReplicaId),
    /// Replace the voters, by joint consensus.
    SetVoters(BTreeSet<ReplicaId>),
}

/// The number of voters among so many hosts.
#[must_use]
pub fn wanted(hosts: usize) -> usize {
    (hosts.clamp(1, MAX_VOTERS) - 1) | 1
}

/// The next change, if one is needed and leaves a responsive majority.
#[must_use]
pub fn next_step(leader: ReplicaId, view: &View, members: &BTreeMap<u16, Health>) -> Option<Step> {
    // A leader that has removed itself is about to step down.
    view.voters.get(&leader)?;
    if let Some(voters) = &view.changing_to {
        return Some(Step::SetVoters(voters.clone()));
    }
    let is_live = |id: &ReplicaId| match members.get(&node_of(*id)) {
        Some(Health::Running(current)) => current == id,
        Some(Health::Unknown) => true,
        Some(Health::Failed) | None => false,
    };
    let is_ready = |id: &ReplicaId| is_live(id) && view.responsive.contains(id);
    // A failed voter stays until there is a replacement, because it may return.
    let mut ranked: Vec<ReplicaId> = view.learners.iter().copied().filter(is_ready).collect();
    ranked.extend(view.voters.iter().filter(|id| members.contains_key(&node_of(**id))));
    ranked
        .sort_by_key(|id| (*id != leader, !is_live(id), !view.voters.contains(id), !is_ready(id)));
    let mut hosts = BTreeSet::new();
    ranked.retain(|id| hosts.insert(node_of(*id)));
    ranked.truncate(wanted(ranked.len()));
    let voters = BTreeSet::from_iter(ranked);
    let has_majority = |voters: &BTreeSet<ReplicaId>| {
        voters.intersection(&view.responsive).count() > voters.len() / 2
    };
    if voters != view.voters && has_majority(&voters) && has_majority(&view.voters) {
        return Some(Step::SetVoters(voters));
    }
    let live: BTreeSet<ReplicaId> =
        view.voters.union(&view.learners).copied().filter(is_live).collect();
    if let Some(id) = view.learners.iter().find(|id| !is_live(id) || live.len() > MAX_VOTERS) {
        return Some(Step::RemoveLearner(*id));
    }
    members.values().find_map(|health| match health {
        Health::Running(id) if live.len() < MAX_VOTERS && !live.contains(id) => {
            Some(Step::AddLearner(*id))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    const LEADER: ReplicaId = 1;

    /// Applies steps until none is left. Returns false if the majority is lost.
    fn settle(view: &mut View, members: &BTreeMap<u16, Health>) -> bool {
        let runs = |id: &ReplicaId| members.get(&node_of(*id)) == Some(&Health::Running(*id));
        for steps in 0..20 {
            view.responsive = view.voters.union(&view.learners).copied().filter(runs).collect();
            if view.voters.intersection(&view.responsive).count() <= view.voters.len() / 2 {
                assert_eq!(steps, 0, "a step lost the majority: {view:?}");
                return false;
            }
            match next_step(LEADER, view, members) {
                Some(Step::AddLearner(id)) => assert!(view.learners.insert(id)),
                Some(Step::RemoveLearner(id)) => assert!(view.learners.remove(&id)),
                Some(Step::SetVoters(voters)) => {
                    (view.learners, view.voters) = (&view.learners - &voters, voters);
                }
                None => return true,
            }
        }
        panic!("the steps do not end: {view:?} {members:?}");
    }

    #[test]
    fn voters_follow_joins_failures_wiped_logs_and_removals() {
        assert_eq!([1, 2, 3, 4, 5, 50].map(wanted), [1, 1, 3, 3, 5, 5]);
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut view = View { voters: [LEADER].into(), ..View::default() };
            let mut members = BTreeMap::from([(1, Health::Running(LEADER))]);
            for _ in 0..40 {
                let node = random.random_range(2..9);
                match random.random_range(0..5_u64) {
                    0 => members.remove(&node),
                    1 => members.insert(node, Health::Failed),
                    log => members.insert(node, Health::Running(log << 16 | u64::from(node))),
                };
                if !settle(&mut view, &members) {
                    break;
                }
                let running = members.values().filter(|health| **health != Health::Failed).count();
                let hosts: BTreeSet<u16> = view.voters.iter().copied().map(node_of).collect();
                assert!(hosts.len() == view.voters.len() && hosts.len() % 2 == 1, "seed {seed}");
                assert!(hosts.iter().all(|node| members.contains_key(node)), "seed {seed}");
                assert!(
                    view.voters.intersection(&view.responsive).count() >= wanted(running),
                    "seed {seed}"
                );
                assert_eq!(view.responsive.len(), running.min(MAX_VOTERS), "seed {seed}");
            }
        }
    }
}
