//! The status of the consensus, the operator's settings, and the explanation for a missing leader.

use super::forward::{PROBE_TIMEOUT, decoded};
use super::messages::Call;
use super::{Coordinator, Local};
use dvs_api::coordination::{HostStatus, LogStatus, Role, Status};
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_consensus::node_of;
use dvs_consensus::voters::Health;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const LOST_AFTER: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(3600);
/// How long a status waits for a leader: longer than one election.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl Coordinator {
    /// The leader's status, or this host's last knowledge if no leader answers.
    pub fn status(self: &Arc<Self>) -> Result<Status, Failure> {
        self.block_on(|this| async move {
            let mut status =
                match tokio::time::timeout(STATUS_TIMEOUT, this.retry(Call::Status)).await {
                    Ok(status) => decoded(&status)?,
                    Err(_) => Status {
                        warnings: vec![this.diagnose().await],
                        hosts: this.known_hosts(),
                        ..Status::default()
                    },
                };
            status.warnings.extend(this.log_failure().filter(|_| status.log.is_some()));
            Ok(Status { lease: this.lease(), ..status })
        })
    }

    /// Sets how long a host may be silent before it is declared lost.
    pub fn set_lost_after(self: &Arc<Self>, time: Duration) -> Result<(), Failure> {
        if !LOST_AFTER.contains(&time) {
            return Err(Failure::new("--lost-after must be between 2 seconds and 1 hour"));
        }
        self.block_on(|this| async move { this.forward(Call::SetLostAfter(time)).await }).map(drop)
    }

    pub(super) fn leader_status(&self, local: &Local, term: u64) -> Status {
        let (view, health) = (local.replica.view(), local.health(term).unwrap_or_default());
        let has = |replicas: &BTreeSet<u64>, node| replicas.iter().any(|id| node_of(*id) == node);
        let role = |node| match node {
            _ if node == self.node => Role::Leader,
            _ if has(&view.voters, node) => Role::Voter,
            _ if has(&view.learners, node) => Role::Learner,
            _ => Role::Member,
        };
        let levels = local.leadership(term).map(|it| it.levels.clone()).unwrap_or_default();
        let state = local.state();
        let (mut hosts, mut warnings) = (Vec::new(), Vec::new());
        for member in state.office.iter().flat_map(|office| &office.registrar.roster.members) {
            let (node, name, lease) =
                (member.node, member.name.clone(), state.hosts.get(&member.node).copied());
            let is_behind = view.voters.difference(&view.responsive).any(|id| node_of(*id) == node);
            if levels.get(&node).is_some_and(|level| *level < state.level) {
                warnings.push(state.level.refusal("this cluster", std::slice::from_ref(&name)));
            } else if lease.is_some_and(|lease| !lease.lost)
                && health.get(&node) == Some(&Health::Failed)
            {
                warnings.push(format!("node {name} cannot use its consensus log; run this command there for the reason"));
            } else if is_behind {
                warnings.push(format!("the voter {name} does not answer or is catching up"));
            }
            hosts.push(HostStatus { node, name, role: role(node), lease });
        }
        let (revision, bytes) = (state.keys.revision(), state.keys.bytes() as u64);
        let log = Some(LogStatus { term, revision, bytes, lost_after: state.lost_after() });
        Status { hosts, log, warnings, lease: Duration::ZERO }
    }

    fn known_hosts(&self) -> Vec<HostStatus> {
        let voters = lock(&self.voters).clone();
        let role = |node| if voters.contains(&node) { Role::Voter } else { Role::Member };
        let members = self.membership.iter().flat_map(|membership| membership.members());
        members
            .map(|(node, name, _)| HostStatus { node, name, role: role(node), lease: None })
            .collect()
    }

    /// Says why no leader answers, and what to do.
    pub(super) async fn diagnose(self: &Arc<Self>) -> String {
        let answers = self.survey(PROBE_TIMEOUT).await;
        if let Some(problem) = self.membership.as_ref().and_then(|membership| membership.warning())
        {
            return problem;
        }
        // The logs of downgraded voters are intact, so a recovery would be the wrong remedy.
        if let Some(problem) = self.downgrade_warning() {
            return format!("no leader answers: {problem}");
        }
        let voters = lock(&self.voters).clone();
        let is_missing =
            |node: &u16| answers.get(node).is_none_or(|probed| probed.position.is_none());
        let missing: Vec<u16> = voters.iter().copied().filter(is_missing).collect();
        let damaged = self.damaged_path().filter(|path| is_missing(&self.node) && path.exists());
        let damage = damaged.map(|path| {
            format!("this host's consensus log was damaged and is now {}", path.display())
        });
        let outdated = self.outdated_path().filter(|path| is_missing(&self.node) && path.exists());
        let reversion = outdated.map(|path| {
            format!("this host's consensus log was outdated and is now {}", path.display())
        });
        let cause = self
            .log_failure()
            .or(damage)
            .or(reversion)
            .map_or_else(String::new, |cause| cause + "; ");
        // A slow host takes a while to create its log, or to learn who the voters are.
        let is_alone = self.membership.as_ref().is_none_or(|it| it.members().len() == 1);
        let has_answer = answers.values().any(|probed| probed.position.is_some());
        let state = if cause.is_empty() && voters.is_empty() && (is_alone || has_answer) {
            "timed out waiting for the cluster's log to start; try again, or see: dvs node logs"
                .into()
        } else if !self.has_log() && cause.is_empty() {
            "no host with the cluster's log answers; start the cluster's first node, and upgrade it if it runs an older dvs".into()
        } else if voters.is_empty() {
            "the cluster has no majority: no host with its log answers; bring one back, or if all are lost for good see: dvs cluster restore --help".into()
        } else if missing.len() * 2 >= voters.len() {
            format!(
                "the cluster has no majority: of its voters ({}), these are unavailable: {}; bring them back, or see: dvs cluster recover --help",
                self.names(voters),
                self.names(missing)
            )
        } else {
            format!(
                "the voters ({}) did not agree in time; check their disks and network, and try again",
                self.names(voters)
            )
        };
        cause + &state
    }
}
