//! Reconciles one service. Each wanted replica is a slot, which holds one active replica, or two while the first is
//! being replaced. Updates, rollbacks and drains all replace *outdated* replicas in the same way.

use crate::registry::roll_back;
use crate::report::Observed;
use crate::scheduler::{Nodes, choose};
use crate::storage::Storage;
use dvs_api::service::ReplicaState::{
    self, Failed, Lost, Pending, Ready, Starting, Stopping, Waiting,
};
use dvs_api::service::{FailureAction, Replica, Rollout, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How many ended replicas stay listed.
const HISTORY: usize = 4;
/// A replica that was ready for this long ends its slot's crash loop.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// A version does not work if each of its slots has failed so often in a row.
const BROKEN_AFTER: u32 = 2;
const MAX_BACKOFF_SECONDS: u64 = 60;
/// Replicas move only to a node that has been up for this long.
const REBALANCE_AFTER: Duration = Duration::from_secs(30);
/// The reason of a ready replica that is being moved. It makes the replica outdated.
const REBALANCING: &str = "moving to a node with fewer replicas";
const NODE_LOST: &str = "its node was lost";
const NODE_RESTARTED: &str = "it ended with its node";

/// One pass over one service. Replicas are addressed by index, and removed only at the end.
pub(crate) struct Slots<'a, 'b> {
    pub(crate) service: &'a mut Service,
    pub(crate) nodes: &'a mut Nodes<'b>,
    pub(crate) storage: Storage<'a>,
    pub(crate) live: &'a BTreeSet<u16>,
    pub(crate) may_place: bool,
    pub(crate) now: Duration,
    pub(crate) since: &'a BTreeMap<u64, (ReplicaState, Duration)>,
    pub(crate) new_id: &'a mut dyn FnMut() -> u64,
}

/// The pause after so many failures in a row: none, 1 s, 2 s, 4 s and so on.
fn backoff(failures: u32) -> Duration {
    Duration::from_secs(((1 << failures.min(16)) / 4).min(MAX_BACKOFF_SECONDS))
}

impl Slots<'_, '_> {
    pub(crate) fn reconcile(mut self) {
        (0..self.service.replicas.len()).for_each(|index| self.observe(index));
        self.forget_broken_version();
        if self.service.current.spec.is_global() && !self.service.is_removed {
            self.service.desired = self.eligible_nodes();
        }
        self.resize();
        // A new leader does not know yet which nodes are drained, and would cancel their replacements.
        if self.may_place {
            self.replace_and_place();
            self.complete_rollout();
            self.rebalance();
        }
        self.prune();
    }

    fn replace_and_place(&mut self) {
        let slots =
            Vec::from_iter(self.by_slot().into_values().map(|members| self.settle(&members)));
        let is_busy = |(old, new): &&(Option<usize>, Option<usize>)| {
            new.map(|it| &self.service.replicas[it])
                .is_some_and(|it| it.is_replacing && (it.state != Pending || old.is_none()))
        };
        let mut busy = slots.iter().filter(is_busy).count();
        for (old, new) in slots {
            let has_turn =
                !(1..=busy).contains(&(self.service.current.spec.update.parallelism as usize));
            match (old, new.map(|it| (it, self.service.replicas[it].state))) {
                (None, Some((new, Pending))) | (_, Some((new, Waiting))) => self.place(new, old),
                (Some(old), None | Some((_, Pending))) if has_turn => {
                    let new =
                        new.unwrap_or_else(|| self.add(self.service.replicas[old].slot, true));
                    self.place(new, Some(old));
                    busy += usize::from(self.service.replicas[new].state != Pending);
                }
                _ => {}
            }
        }
    }

    /// Applies what a replica's host has reported, or the loss of that host.
    fn observe(&mut self, index: usize) {
        let is_stable = self.is_ready_for(index, STABLE_AFTER);
        let replica = &mut self.service.replicas[index];
        let Some((node, _)) = replica.node else { return };
        let observed = self.nodes.get(&node).and_then(|it| it.report.replicas.get(&replica.id));
        let is_live = self.live.contains(&node);
        replica.failures *= u32::from(!is_stable);
        match (replica.state, observed) {
            (Failed | Lost, _) if self.service.is_removed => replica.state = Stopping,
            (Stopping, _) if !is_live || observed == Some(&Observed::Gone) => {
                (replica.node, replica.previous_node) = (None, Some(node));
            }
            (Stopping | Failed | Lost, _) => {}
            _ if !is_live => self.end(index, Lost, NODE_LOST),
            (_, Some(Observed::Gone)) => self.end(index, Lost, NODE_RESTARTED),
            (_, Some(Observed::Rejected(why))) => self.end(index, Lost, why),
            (_, Some(Observed::Failed(why))) => self.end(index, Failed, why),
            (_, Some(Observed::Ready)) => replica.state = Ready,
            (_, None | Some(Observed::Starting)) => {}
        }
    }

    /// Keeps rollbacks from a version that was in a crash loop when the update began.
    fn forget_broken_version(&mut self) {
        let Service { previous, current, replicas, rollout, .. } = &mut *self.service;
        previous.take_if(|old| {
            let mut own =
                replicas.iter().filter(|it| it.is_active() && it.version == old.number).peekable();
            *rollout == Rollout::Updating
                && old.number != current.number
                && own.peek().is_some()
                && own.all(|it| it.failures >= BROKEN_AFTER)
        });
    }

    /// Records the end of a replica, and gives its slot another.
    fn end(&mut self, index: usize, state: ReplicaState, why: &str) {
        let replica = &mut self.service.replicas[index];
        (replica.state, replica.reason) = (state, why.into());
        let (ended, service) = (replica.clone(), &mut *self.service);
        // A replica whose move has failed stays where it is.
        let moving = service
            .replicas
            .iter_mut()
            .filter(|it| it.slot == ended.slot && it.reason == REBALANCING);
        moving.for_each(|it| it.reason.clear());
        let is_new = ended.version == service.current.number
            && service.previous.as_ref().is_some_and(|it| it.number != ended.version);
        if state == Failed && is_new && service.rollout == Rollout::Updating {
            let error = Some(format!("{} {why}", service.container(&ended)));
            match service.current.spec.update.on_failure {
                FailureAction::Rollback => roll_back(service, error),
                FailureAction::Pause => {
                    (service.rollout, service.rollout_error) = (Rollout::Paused, error);
                }
                FailureAction::Continue => {}
            }
        }
        let next = self.add(ended.slot, ended.is_replacing);
        let next = &mut self.service.replicas[next];
        if state == Failed && next.version == ended.version {
            next.failures = ended.failures + 1;
            next.reason = format!(
                "backing off for {} s after {} failures: {why}",
                backoff(next.failures).as_secs(),
                next.failures
            );
        }
    }

    /// Adds or removes slots. Those without a ready replica go first, then those on the most crowded node.
    fn resize(&mut self) {
        let (mut slots, desired) = (self.by_slot(), self.service.desired as usize);
        for slot in
            (1..).filter(|it| !slots.contains_key(it)).take(desired.saturating_sub(slots.len()))
        {
            self.add(slot, false);
        }
        let (mut on_node, mut ranked) = (BTreeMap::<_, u32>::new(), Vec::new());
        for (slot, members) in &slots {
            let replica = &self.service.replicas[members[0]];
            let position = on_node.entry(&replica.node).or_default();
            *position += 1;
            let node = replica.node.as_ref().and_then(|it| self.nodes.get(&it.0));
            // A global service has no other node for it.
            let is_evicted = self.service.current.spec.is_global()
                && node.is_some_and(|it| it.eviction(self.service).is_some());
            ranked.push((
                (is_evicted, replica.node.is_none()),
                replica.state != Ready,
                *position,
                *slot,
            ));
        }
        ranked.sort_unstable();
        for index in ranked.iter().skip(desired).filter_map(|it| slots.remove(&it.3)).flatten() {
            self.stop(index, if self.service.is_removed { "removed" } else { "scaled down" });
        }
    }

    /// Stops what a slot does not need. Returns its outdated replica that still serves, and its up-to-date one.
    fn settle(&mut self, members: &[usize]) -> (Option<usize>, Option<usize>) {
        let is_ready = |it: &usize| self.service.replicas[*it].state == Ready;
        let mut old = members.iter().copied().find(|it| self.is_outdated(*it) && is_ready(it));
        let new = members
            .iter()
            .copied()
            .filter(|it| !self.is_outdated(*it))
            .min_by_key(|it| !is_ready(it));
        let Replica { slot, is_replacing, .. } = self.service.replicas[members[0]];
        let policy = self.service.current.spec.update;
        let (monitor, delay) = if self.service.rollout == Rollout::Updating {
            (policy.monitor, policy.delay)
        } else {
            Default::default()
        };
        old.take_if(|_| {
            new.is_some_and(|it| self.is_ready_for(it, monitor) && self.is_confirmed(it))
        });
        members
            .iter()
            .filter(|it| ![old, new].contains(&Some(**it)))
            .for_each(|it| self.stop(*it, "replaced"));
        if let Some(new) = new
            && self.service.replicas[new].is_replacing
            && self.is_ready_for(new, monitor + delay)
            && !self.has_predecessor(new)
        {
            self.service.replicas[new].is_replacing = false;
        }
        (old, new.or_else(|| old.is_none().then(|| self.add(slot, is_replacing))))
    }

    /// Gives a replica a node. The one that it replaces stops first if the policy or a lack of room demands it.
    fn place(&mut self, index: usize, old: Option<usize>) {
        let Replica { state, failures, .. } = self.service.replicas[index];
        if state == Waiting && self.age(index) < backoff(failures) {
            return;
        }
        let has_predecessor = self.has_predecessor(index);
        match choose((self.nodes, self.storage), self.service, index, false) {
            Ok(number) if !(has_predecessor && self.service.current.spec.stops_first()) => {
                let (replica, Some(node)) =
                    (&mut self.service.replicas[index], self.nodes.get_mut(&number))
                else {
                    return;
                };
                (replica.node, replica.reservation) = (
                    Some((number, node.report.name.clone())),
                    self.service.current.spec.reservation,
                );
                node.reserve(replica);
                self.set(index, Starting, "");
            }
            Err(why)
                if !has_predecessor
                    || choose((self.nodes, self.storage), self.service, index, true).is_err() =>
            {
                self.set(index, Pending, &why);
            }
            _ => {
                old.into_iter().for_each(|old| self.stop(old, "replaced"));
                self.set(index, Waiting, "the replica that it replaces has yet to stop");
            }
        }
    }

    /// How many replicas a global service should have. A node that has a lease and does not report keeps its own.
    fn eligible_nodes(&self) -> u32 {
        if !self.may_place {
            return self.by_slot().len().max(1) as u32;
        }
        let reporting = self.nodes.values().filter(|it| it.eviction(self.service).is_none());
        let has_replica =
            |node: u16| self.service.replicas.iter().any(|it| it.is_active() && it.is_on(node));
        let silent =
            self.live.iter().filter(|it| !self.nodes.contains_key(it) && has_replica(**it));
        (reporting.count() + silent.count()) as u32
    }

    /// Moves one replica of a stable service from its most crowded node to one with at least two fewer. The new
    /// replica is ready before the old one stops.
    fn rebalance(&mut self) {
        let (spec, replicas) = (&self.service.current.spec, &self.service.replicas);
        let is_stable = |index: usize| {
            matches!(replicas[index].state, Failed | Lost)
                || self.is_ready_for(index, STABLE_AFTER) && !replicas[index].is_replacing
        };
        let is_quiet = matches!(self.service.rollout, Rollout::Completed | Rollout::RolledBack);
        if spec.is_exclusive
            || spec.stops_first()
            || !is_quiet
            || !(0..replicas.len()).all(is_stable)
        {
            return;
        }
        let mut counts = BTreeMap::from_iter(self.nodes.keys().map(|node| (*node, 0)));
        for (node, _) in self.service.ready().filter_map(|it| it.node.as_ref()) {
            counts.entry(*node).and_modify(|count| *count += 1);
        }
        let Some((source, most)) = counts.clone().into_iter().max_by_key(|it| it.1) else { return };
        let has_failed_on = |node| {
            replicas.iter().any(|it| {
                it.is_on(node)
                    && !it.is_active()
                    && it.version == self.service.current.number
                    && ![NODE_LOST, NODE_RESTARTED].contains(&&*it.reason)
            })
        };
        counts.retain(|node, count| {
            *count + 2 <= most
                && self.nodes[node].uptime >= REBALANCE_AFTER
                && !has_failed_on(*node)
        });
        let old = replicas.iter().position(|it| it.state == Ready && it.is_on(source));
        let Some(old) = old.filter(|_| !counts.is_empty()) else { return };
        let new = self.add(self.service.replicas[old].slot, true);
        if choose((self.nodes, self.storage), self.service, new, false)
            .is_ok_and(|node| counts.contains_key(&node))
        {
            self.service.replicas[old].reason = REBALANCING.into();
            self.place(new, Some(old));
        } else {
            self.service.replicas.pop();
        }
    }

    fn complete_rollout(&mut self) {
        let is_done = |index: &usize| {
            let replica = &self.service.replicas[*index];
            !replica.is_replacing
                && matches!(replica.state, Ready | Pending)
                && !self.is_outdated(*index)
        };
        if self.by_slot().values().flatten().all(is_done) {
            self.service.rollout = match self.service.rollout {
                Rollout::Updating => Rollout::Completed,
                Rollout::RollingBack => Rollout::RolledBack,
                other => other,
            };
        }
    }

    /// Forgets the replicas that have stopped, and the oldest of those that have ended. A slot with volumes keeps a
    /// [placeholder](Replica::is_placeholder) while it has no replica.
    fn prune(self) {
        let mut occupied = BTreeSet::from_iter(self.by_slot().into_keys());
        let has_data = !self.storage.volumes.is_empty() && !self.service.current.spec.is_global();
        let replicas = &mut self.service.replicas;
        replicas.reverse();
        replicas.retain_mut(|it| {
            if it.is_active() || it.node.is_some() {
                return true;
            }
            it.state = Lost;
            has_data && it.previous_node.is_some() && occupied.insert(it.slot)
        });
        replicas.reverse();
        // A replica that has just ended joins the end of the history, however old it is.
        let mut ended = Vec::from_iter(
            replicas
                .iter()
                .filter(|it| matches!(it.state, Failed | Lost) && !it.is_placeholder())
                .map(|it| it.id),
        );
        ended.sort_by_key(|id| self.since.contains_key(id));
        ended.truncate(ended.len().saturating_sub(HISTORY));
        replicas.retain(|it| !ended.contains(&it.id));
    }

    /// The active replicas.
    fn by_slot(&self) -> BTreeMap<u32, Vec<usize>> {
        let mut slots = BTreeMap::<_, Vec<_>>::new();
        for (index, replica) in
            self.service.replicas.iter().enumerate().filter(|(_, it)| it.is_active())
        {
            slots.entry(replica.slot).or_default().push(index);
        }
        slots
    }

    fn is_outdated(&self, index: usize) -> bool {
        let (replica, current) = (&self.service.replicas[index], &self.service.current);
        let Some((node, _)) = replica.node else { return replica.version != current.number };
        let has_changed =
            (replica.version, replica.reservation) != (current.number, current.spec.reservation);
        has_changed && self.service.rollout != Rollout::Paused
            || replica.reason == REBALANCING
            || self.nodes.get(&node).is_some_and(|it| it.eviction(self.service).is_some())
    }

    /// Whether another replica runs in the same slot.
    fn has_predecessor(&self, index: usize) -> bool {
        let Replica { id, slot, .. } = self.service.replicas[index];
        self.service
            .replicas
            .iter()
            .any(|it| it.slot == slot && it.id != id && it.is_running() && it.node.is_some())
    }

    /// Whether its host still reports. A dead host keeps its lease for some seconds.
    fn is_confirmed(&self, index: usize) -> bool {
        self.service.replicas[index].node.as_ref().is_some_and(|it| self.nodes.contains_key(&it.0))
    }

    fn is_ready_for(&self, index: usize, time: Duration) -> bool {
        self.service.replicas[index].state == Ready && self.age(index) >= time
    }

    /// How long a replica has been in its state.
    fn age(&self, index: usize) -> Duration {
        let replica = &self.service.replicas[index];
        self.since
            .get(&replica.id)
            .filter(|it| it.0 == replica.state)
            .map_or(Duration::ZERO, |it| self.now - it.1)
    }

    fn add(&mut self, slot: u32, is_replacing: bool) -> usize {
        let mut earlier = self.service.replicas.iter().rev().filter(|it| it.slot == slot);
        let previous_node =
            earlier.find_map(|it| it.node.as_ref().map(|node| node.0).or(it.previous_node));
        self.service.replicas.push(Replica {
            previous_node,
            id: (self.new_id)(),
            slot,
            version: self.service.current.number,
            is_replacing,
            ..Replica::default()
        });
        self.service.replicas.len() - 1
    }

    fn stop(&mut self, index: usize, why: &str) {
        self.set(index, Stopping, why);
    }

    fn set(&mut self, index: usize, state: ReplicaState, reason: &str) {
        let replica = &mut self.service.replicas[index];
        (replica.state, replica.reason) = (state, reason.into());
    }
}
