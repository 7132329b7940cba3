//! A running Raft replica.
//!
//! The asynchronous methods return boxed futures, so that callers do not compile openraft's code again.

use crate::machine::StateMachine;
use crate::network::{self, Network, SNAPSHOT_TIMEOUT};
use crate::transport::Transport;
use crate::voters::Step;
use crate::witness::Witness;
use crate::{Machine, Proposal, ReplicaId, RequestId, Store, Types};
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{
    ChangeMembers, Config, EmptyNode, Instant, Raft, RaftMetrics, ReadPolicy, SnapshotPolicy,
};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const HEARTBEAT_MILLISECONDS: u64 = 100;
/// A follower campaigns after the upper bound, which is the leader's lease, plus a random time in this range.
const ELECTION_MILLISECONDS: (u64, u64) = (160, 260);
/// A replica that has not acknowledged anything for this long counts as unresponsive.
const UNRESPONSIVE: Duration = Duration::from_millis(500);
/// A leader without a majority's answer for this long has lost it. Overloaded hosts can take a second to answer.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long such a leader is silent before it tries again.
const QUIET_PERIOD: Duration = Duration::from_millis(3 * ELECTION_MILLISECONDS.1);
/// Most entries by which a replica may lag and still count as responsive.
const MAX_LAG: u64 = 4096;
/// The longest extra wait between failed elections.
const MAX_ELECTION_BACKOFF: Duration = Duration::from_secs(3);

/// What a replica knows of the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// The voters; during a change, the old and the new ones.
    pub voters: BTreeSet<ReplicaId>,
    /// The new voters of an unfinished change.
    pub changing_to: Option<BTreeSet<ReplicaId>>,
    /// Replicas that receive the log without voting.
    pub learners: BTreeSet<ReplicaId>,
    /// On the leader: the replicas that answer and are up to date.
    pub responsive: BTreeSet<ReplicaId>,
}

/// One copy of the log and its state. Methods that need the leader return `None` on any other replica.
pub struct Replica {
    raft: Raft<Types, StateMachine>,
    machine: StateMachine,
    store: Store,
    witness: Arc<Witness>,
    /// The replica does not campaign before this instant.
    earliest_campaign: watch::Sender<std::time::Instant>,
}

impl Replica {
    /// Starts the replica that a store holds.
    pub fn start(
        store: Store,
        machine: Arc<dyn Machine>,
        transport: Arc<Transport>,
    ) -> BoxFuture<'static, io::Result<Replica>> {
        let config = Config {
            heartbeat_interval: HEARTBEAT_MILLISECONDS,
            election_timeout_min: ELECTION_MILLISECONDS.0,
            election_timeout_max: ELECTION_MILLISECONDS.1,
            enable_pre_vote: Some(true),
            // `run` compacts by size.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 128,
            install_snapshot_timeout: SNAPSHOT_TIMEOUT.as_secs() * 1000,
            // The witness keeps an outdated replica away. One that it misses, as of an older release, must not stop
            // the leader.
            allow_log_reversion: Some(true),
            backoff: Some("50ms ...200ms".into()),
            ..Config::default()
        };
        Box::pin(async move {
            let config = Arc::new(config.validate().map_err(io::Error::other)?);
            let machine = StateMachine::open(store.clone(), machine).await?;
            let witness = Witness::new(store.clone(), transport);
            let raft = Raft::new(
                store.replica(),
                config,
                Network(Arc::clone(&witness)),
                store.clone(),
                machine.clone(),
            )
            .await;
            let raft = raft.map_err(io::Error::other)?;
            let membership =
                raft.with_raft_state(|state| Arc::clone(state.membership_state.effective()));
            witness.set_members(&*membership.await.map_err(io::Error::other)?);
            let earliest_campaign = watch::Sender::new(std::time::Instant::now());
            Ok(Replica { raft, machine, store, witness, earliest_campaign })
        })
    }

    /// Reports each new leader, until the replica fails or [is outdated](Replica::is_outdated).
    pub fn run<'a>(
        &'a self,
        on_leader: &'a (dyn Fn(ReplicaId) + Sync),
    ) -> BoxFuture<'a, io::Error> {
        Box::pin(async move {
            tokio::select! {
                biased;
                error = self.witness.run() => return error,
                () = self.compact() => {}
                () = self.yield_without_quorum() => {}
                () = self.follow_elections(on_leader) => {}
            }
            let fatal = self.raft.is_initialized().await.err();
            io::Error::other(
                fatal.map_or_else(|| "the replica stopped".into(), |fatal| fatal.to_string()),
            )
        })
    }

    /// Whether another host has shown that this log went back or has diverged. Its store must then be replaced by an empty one.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.witness.is_outdated()
    }

    async fn compact(&self) {
        let mut metrics = self.raft.metrics();
        while metrics.borrow_watched().running_state.is_ok() && metrics.changed().await.is_ok() {
            if self.store.needs_compaction() {
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Pauses the heartbeats of a leader that has lost its majority. The followers that still hear it would otherwise
    /// refuse to vote. openraft's own pause begins after the election timeout, which one slow round trip exceeds.
    async fn yield_without_quorum(&self) {
        let (mut roles, mut since) = (self.raft.server_metrics(), std::time::Instant::now());
        loop {
            let leads = roles.borrow_and_update().state.is_leader();
            let is_quiet =
                leads && since.elapsed() > QUORUM_TIMEOUT && self.leading_term().is_none();
            self.raft.runtime_config().heartbeat(!is_quiet);
            let wait = if is_quiet { QUIET_PERIOD } else { UNRESPONSIVE / 2 };
            tokio::select! {
                changed = roles.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(wait), if leads => if !is_quiet { continue },
            }
            since = std::time::Instant::now();
        }
    }

    /// Keeps this replica from campaigning for a time from now. It still votes for others.
    pub fn postpone_campaign(&self, delay: Duration) {
        self.earliest_campaign.send_replace(std::time::Instant::now() + delay);
    }

    /// Applies [`Replica::postpone_campaign`], and slows repeated elections down. On a slow disk or network each would
    /// otherwise time out before its votes arrive.
    async fn follow_elections(&self, on_leader: &(dyn Fn(ReplicaId) + Sync)) {
        let mut metrics = self.raft.server_metrics();
        let mut earliest_campaign = self.earliest_campaign.subscribe();
        let (mut last_term, mut last_election, mut backoff) =
            (0, std::time::Instant::now(), Duration::ZERO);
        loop {
            let (term, leader) = {
                let metrics = metrics.borrow_watched();
                // The first metrics are empty.
                if metrics.membership_config.log_id().is_some() {
                    self.witness.set_members(&metrics.membership_config);
                }
                (metrics.vote.leader_id.term, metrics.current_leader)
            };
            leader.into_iter().for_each(on_leader);
            if term != last_term {
                let is_repeated = last_election.elapsed() < backoff + Duration::from_secs(1);
                let longer = (backoff * 2).clamp(Duration::from_millis(100), MAX_ELECTION_BACKOFF);
                backoff = if is_repeated { longer } else { Duration::ZERO };
                (last_term, last_election) = (term, std::time::Instant::now());
            }
            let earliest = (last_election + backoff).max(*earliest_campaign.borrow_and_update());
            let pause = earliest.saturating_duration_since(std::time::Instant::now());
            self.raft.runtime_config().elect(pause.is_zero());
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                _ = earliest_campaign.changed() => {}
                () = tokio::time::sleep(pause), if !pause.is_zero() => {}
            }
        }
    }

    /// Stops the replica. Its store stays open.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.raft.shutdown().await {
                log::warn!("stopping the replica: {error}");
            }
        })
    }

    /// The replica's storage.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Answers a message of another replica. The answer is empty if the message is refused.
    pub fn answer(&self, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            network::answer(&self.raft, &self.witness, &request).await.unwrap_or_default()
        })
    }

    /// The term, if this replica leads and has recently heard from a majority. This is a hint, not a guarantee.
    #[must_use]
    pub fn leading_term(&self) -> Option<u64> {
        self.with_metrics(|metrics| {
            let is_alone = metrics.membership_config.voter_ids().eq([metrics.id]);
            let has_quorum = is_alone
                || metrics.last_quorum_acked.is_some_and(|time| time.elapsed() < QUORUM_TIMEOUT);
            let leads = metrics.state.is_leader() && has_quorum && self.witness.is_active();
            leads.then_some(metrics.current_term)
        })
    }

    /// Confirms the leadership with a majority and waits until all committed entries are applied. Returns the term.
    pub fn read_barrier(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async {
            let option =
                LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(QUORUM_TIMEOUT);
            let read = self.raft.ensure_linearizable(option).await.ok()?;
            Some(read.committed_leader_id().term)
        })
    }

    /// Commits a command and returns its result. After `None`, it may or may not take effect.
    pub fn propose(&self, proposal: Proposal) -> BoxFuture<'_, Option<Vec<u8>>> {
        Box::pin(async { self.raft.client_write(proposal).await.ok()?.data })
    }

    /// The result of a request that was applied already.
    #[must_use]
    pub fn result_of(&self, id: RequestId) -> Option<Vec<u8>> {
        self.machine.result_of(id)
    }

    /// The replicas and their state.
    #[must_use]
    pub fn view(&self) -> View {
        self.with_metrics(|metrics| {
            let membership = metrics.membership_config.membership();
            let is_responsive = |id: &ReplicaId| {
                let acknowledged = (*metrics.heartbeat.as_ref()?.get(id)?)?;
                let matched = (*metrics.replication.as_ref()?.get(id)?)?;
                Some(
                    acknowledged.elapsed() < UNRESPONSIVE
                        && matched.index + MAX_LAG >= metrics.last_log_index?,
                )
            };
            let all = membership.nodes().map(|(id, _)| *id);
            View {
                voters: membership.voter_ids().collect(),
                changing_to: membership.get_joint_config().get(1).cloned(),
                learners: membership.non_write_voter_ids().collect(),
                responsive: all
                    .filter(|id| *id == metrics.id || is_responsive(id) == Some(true))
                    .collect(),
            }
        })
    }

    /// Waits until no replica that is dead by now counts as responsive.
    pub async fn refresh_view(&self) {
        tokio::time::sleep(UNRESPONSIVE).await;
    }

    /// Commits a change of the replicas.
    pub fn reconfigure(&self, step: Step) -> BoxFuture<'_, Option<()>> {
        let change = match step {
            Step::AddLearner(id) => ChangeMembers::AddNodes([(id, EmptyNode::default())].into()),
            Step::RemoveLearner(id) => ChangeMembers::RemoveNodes([id].into()),
            Step::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
        };
        Box::pin(async {
            let changed = self.raft.change_membership(change, false).await;
            changed
                .map(drop)
                .inspect_err(|error| log::debug!("changing the replicas: {error}"))
                .ok()
        })
    }

    fn with_metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }
}
