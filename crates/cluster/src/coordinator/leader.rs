//! The leader's work: answering calls, expiring leases and choosing the voters.
//!
//! A result of `None` means that this host has lost the leadership, and the caller tries again.

use super::forward::PROBE_TIMEOUT;
use super::messages::{Call, Heartbeat, MemberChange, Renewal};
use super::{Coordinator, Local};
use crate::state::Space;
use crate::state::timers::{TICK, Timers};
use crate::state::{Command, Holder};
use dvs_api::level::Level;
use dvs_api::sync::lock;
use dvs_consensus::voters::{self, Health, Step};
use dvs_consensus::{Proposal, RequestId, encode, node_of};
use dvs_dvk::coordination::protocol::{Reply, Request};
use dvs_dvk::coordination::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout_at};

/// How long a host that the leader cannot connect to is passed over as a replica.
const UNREACHABLE_FOR: Duration = Duration::from_secs(3);

/// What the leader knows beyond the replicated state. It lasts for one term.
#[derive(Default)]
pub(super) struct Leadership {
    term: u64,
    timers: Timers,
    /// From the hosts' heartbeats.
    health: BTreeMap<u16, Health>,
    /// The highest level of each host, from its heartbeats.
    pub(super) levels: BTreeMap<u16, Level>,
    /// When each host last listed the members that it has no DVK link to, and that list.
    pub(super) unlinked: BTreeMap<u16, (Instant, BTreeSet<u16>)>,
    unreachable: BTreeMap<u16, Instant>,
    pub(super) reconciler: dvs_service::reconciler::Reconciler,
}

impl Local {
    /// The data of a term that a read barrier has confirmed; `None` if a later term has begun.
    pub(super) fn leadership(&self, term: u64) -> Option<MutexGuard<'_, Leadership>> {
        let mut leadership = lock(&self.leadership);
        if leadership.term < term {
            *leadership = Leadership { term, ..Leadership::default() };
        }
        (leadership.term == term).then_some(leadership)
    }

    /// The term in which this host leads, once it has applied all earlier entries.
    pub(super) async fn established_term(&self) -> Option<u64> {
        let term = self.replica.leading_term()?;
        if lock(&self.leadership).term == term {
            Some(term)
        } else {
            self.replica.read_barrier().await
        }
    }

    pub(super) async fn commit(
        &self,
        id: Option<RequestId>,
        term: Option<u64>,
        command: Command,
    ) -> Option<Vec<u8>> {
        self.replica.propose(Proposal { id, term, command: encode(&command) }).await
    }

    async fn read(&self, space: Space, request: Request) -> Option<Result<Reply>> {
        if let Request::Watch { prefix, after, wait } = request {
            return self.watch(space, prefix, after, wait).await;
        }
        let term = self.replica.read_barrier().await?;
        if let Request::Renew(lease) = request
            && !self.leadership(term)?.timers.renew(Holder::Client { space, lease })
        {
            return Some(Err(Error::Expired));
        }
        Some(self.state().keys.execute(space, request))
    }

    async fn watch(
        &self,
        space: Space,
        prefix: String,
        mut after: u64,
        wait: Duration,
    ) -> Option<Result<Reply>> {
        let deadline = tokio::time::Instant::now() + wait;
        self.established_term().await?;
        loop {
            let changed = self.state.changed.notified();
            let result = self
                .state()
                .keys
                .execute(space, Request::Watch { prefix: prefix.clone(), after, wait });
            match &result {
                Ok(Reply::Events(events, revision)) if events.is_empty() => after = *revision,
                _ => return Some(result),
            }
            if timeout_at(deadline, changed).await.is_err() {
                return Some(result);
            }
        }
    }

    /// The members that have reported to any leader. Hosts of an older release never do.
    pub(super) fn health(&self, term: u64) -> Option<BTreeMap<u16, Health>> {
        let leadership = self.leadership(term)?;
        let is_skipped = |node| {
            leadership.unreachable.get(node).is_some_and(|since| since.elapsed() < UNREACHABLE_FOR)
        };
        let state = self.state();
        let members =
            state.hosts.iter().filter(|(node, _)| state.is_member(**node)).map(|(node, lease)| {
                match leadership.health.get(node) {
                    _ if lease.lost => (*node, Health::Failed),
                    Some(health) if !is_skipped(node) => (*node, *health),
                    _ => (*node, Health::Unknown),
                }
            });
        let own = self.replica.store().replica();
        Some(members.chain([(node_of(own), Health::Running(own))]).collect())
    }
}

impl Coordinator {
    pub(super) async fn lead(
        self: &Arc<Self>,
        local: &Arc<Local>,
        from: u16,
        id: RequestId,
        call: Call,
    ) -> Option<Vec<u8>> {
        let command = match call {
            Call::Keys(space, request) if request.is_write() => Command::Keys(space, request),
            Call::DropSpace(space) => Command::DropSpace(space),
            Call::SetLostAfter(time) => Command::SetLostAfter(time),
            Call::Keys(space, request) => {
                return Some(encode(&Box::pin(local.read(space, request)).await?));
            }
            Call::Members(change) => {
                return Some(encode(
                    &self.change_members(local, from, Some(id), change).await.ok()??,
                ));
            }
            Call::Heartbeat(heartbeat) => {
                let renewal = Box::pin(self.renew_host(local, from, heartbeat)).await?;
                let state = local.state();
                let lost =
                    state.hosts.iter().filter(|(_, lease)| lease.lost).map(|(node, _)| *node);
                return Some(encode(&(renewal, state.level, BTreeSet::from_iter(lost))));
            }
            Call::Status => {
                let term = local.replica.read_barrier().await?;
                return Some(encode(&(self.leader_status(local, term), local.broken_links(term)?)));
            }
            Call::Export => {
                return local.replica.read_barrier().await.map(|_| local.state().encode());
            }
            Call::MoveSpace(from, to) => Command::MoveSpace(from, to),
            Call::Place(placement, update) => {
                let result =
                    local.commit(Some(id), None, Command::Place(placement, from, update)).await?;
                return Some([result, encode(&local.state().catalog())].concat());
            }
            Call::Catalog(after) => return Some(encode(&Box::pin(local.catalog(after)).await?)),
            Call::Safeguards(id) => return Some(encode(&Box::pin(local.safeguards(id)).await?)),
            Call::Record(id) => {
                return local
                    .replica
                    .read_barrier()
                    .await
                    .map(|_| encode(&local.state().placements.record(id)));
            }
            Call::Services(call) => return Box::pin(local.answer_services(from, id, call)).await,
            Call::Probe => return None,
        };
        local.commit(Some(id), None, command).await
    }

    async fn renew_host(
        self: &Arc<Self>,
        local: &Arc<Local>,
        node: u16,
        heartbeat: Heartbeat,
    ) -> Option<Renewal> {
        let term = local.replica.read_barrier().await?;
        local.leadership(term)?.levels.insert(node, heartbeat.level);
        // A downgraded host gets no lease, and so no vote, copy or replica of a service.
        (heartbeat.level >= local.state().level).then_some(())?;
        let ttl = heartbeat.ttl.unwrap_or_else(|| local.state().lost_after());
        let before = local.state().hosts.get(&node).copied();
        if local.state().is_member(node)
            && before.is_none_or(|lease| lease.lost || lease.ttl != ttl)
        {
            local.commit(None, Some(term), Command::LeaseHost(node, ttl)).await?;
        }
        local.state().is_member(node).then_some(())?;
        let epoch = local.state().hosts.get(&node).filter(|lease| !lease.lost)?.epoch;
        {
            let mut leadership = local.leadership(term)?;
            leadership.timers.renew(Holder::Host { node, epoch }).then_some(())?;
            leadership.unlinked.extend(heartbeat.unlinked.map(|it| (node, (Instant::now(), it))));
            if heartbeat.generation == local.replica.store().generation() {
                leadership
                    .health
                    .insert(node, heartbeat.replica.map_or(Health::Failed, Health::Running));
            }
        }
        if before.is_some_and(|lease| lease.lost) {
            log::warn!("node {} has returned, with epoch {epoch}", self.names([node]));
        }
        let state = local.state();
        let roster = state.office.as_ref().map(|office| &office.registrar.roster);
        if let Some(address) = heartbeat.address
            && roster?.member(node)?.address != Some(address)
        {
            drop(self.change_members(local, node, None, MemberChange::Move(node, address)));
        }
        let is_newer = roster.is_some_and(|roster| roster.version > heartbeat.roster_version);
        Some(Renewal {
            lost_after: if heartbeat.ttl.is_some() { state.lost_after() } else { ttl },
            voters: local.replica.view().voters.into_iter().map(node_of).collect(),
            roster: is_newer.then(|| self.sign(&state)).flatten(),
            containers: state.keys.containers_of(node),
        })
    }

    /// Waits for the next tick, and for this host to be the presumed leader.
    async fn tick_as_leader(&self) {
        let _ = self.leader.subscribe().wait_for(|leader| *leader == Some(self.node)).await;
        sleep(TICK).await;
    }

    pub(super) async fn expire_leases(&self, local: &Local) {
        loop {
            self.tick_as_leader().await;
            if self.expire_due(local).await.is_none() {
                lock(&local.leadership).timers.renew_all();
            }
        }
    }

    async fn expire_due(&self, local: &Local) -> Option<()> {
        let term = local.established_term().await?;
        let due = local.leadership(term)?.timers.tick(local.state().leases());
        if !due.is_empty() {
            local.commit(None, Some(term), Command::Expire(due.clone())).await?;
        }
        for holder in due {
            if let Holder::Host { node, epoch } = holder {
                log::warn!("node {} is declared lost, at epoch {epoch}", self.names([node]));
            }
        }
        Some(())
    }

    pub(super) async fn maintain_voters(self: &Arc<Self>, local: &Local) {
        loop {
            self.tick_as_leader().await;
            self.adjust_voters(local).await;
            self.raise_level(local).await;
        }
    }

    async fn adjust_voters(self: &Arc<Self>, local: &Local) -> Option<()> {
        let term = local.established_term().await?;
        let plan = || {
            voters::next_step(
                local.replica.store().replica(),
                &local.replica.view(),
                &local.health(term)?,
            )
        };
        let step = plan()?;
        // A host behind NAT reaches the leader, but cannot receive the log.
        if let Step::AddLearner(replica) = step
            && self.probe([node_of(replica)].into(), 2 * PROBE_TIMEOUT).await.is_empty()
        {
            local.leadership(term)?.unreachable.insert(node_of(replica), Instant::now());
            return None;
        }
        let _changing = local.changing.lock().await;
        let step = plan().filter(|current| *current == step)?;
        if let Step::SetVoters(voters) = &step {
            log::info!("the voters become {}", self.names(voters.iter().copied().map(node_of)));
        }
        local.replica.reconfigure(step).await
    }
}
