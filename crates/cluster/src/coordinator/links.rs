//! Finds the pairs of hosts whose DVK link is down.
//!
//! Each heartbeat lists the members that its sender has no link to, and the leader combines the lists.

use super::messages::Call;
use super::status::STATUS_TIMEOUT;
use super::{Coordinator, Local};
use dvs_api::coordination::Status;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_dvk::{Lane, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A link counts as down after this long without a connection. A host that joins or restarts needs less.
const DOWN_AFTER: Duration = Duration::from_secs(3);
/// A list counts for this long, which is several heartbeats.
const REPORT_LIFE: Duration = Duration::from_secs(3);

/// By host: the members that it has no link to.
type Reports = BTreeMap<u16, BTreeSet<u16>>;

impl Coordinator {
    /// The pairs of live hosts that cannot talk to each other, lower number first. If no leader answers, or an older
    /// one, these are only the pairs that include this host.
    pub fn broken_links(self: &Arc<Self>) -> Result<Vec<(u16, u16)>, Failure> {
        self.block_on(|this| async move {
            let mut live = this.members();
            if this.is_in_contact()
                && let Ok(reply) =
                    tokio::time::timeout(STATUS_TIMEOUT, this.retry(Call::Status)).await
                && let Ok((status, rest)) = postcard::take_from_bytes::<Status>(&reply)
            {
                if let Ok(pairs) = postcard::from_bytes(rest) {
                    return Ok(pairs);
                }
                let leased = status.hosts.iter().filter(|it| it.lease.is_some_and(|it| !it.lost));
                live = leased.map(|host| host.node).collect();
            }
            Ok(broken_pairs(&live, &[(this.node, this.unlinked_members())].into()))
        })
    }

    /// The members to which this host has had no connection for [`DOWN_AFTER`].
    pub(super) fn unlinked_members(&self) -> BTreeSet<u16> {
        let is_open =
            |node, lane| self.dvk.link_statistics(NodeId(node), lane).is_some_and(|it| it.open);
        let mut closed = self.members();
        closed.retain(|node| {
            let is_connected = Lane::ALL.iter().all(|lane| is_open(*node, *lane));
            *node != self.node && !is_connected && !self.dvk.is_suspended(*node)
        });
        let mut since = lock(&self.unlinked_since);
        since.retain(|node, _| closed.contains(node));
        closed
            .retain(|node| since.entry(*node).or_insert_with(Instant::now).elapsed() >= DOWN_AFTER);
        closed
    }
}

impl Local {
    /// On the leader: the pairs according to the latest heartbeats.
    pub(super) fn broken_links(&self, term: u64) -> Option<Vec<(u16, u16)>> {
        let leadership = self.leadership(term)?;
        let recent =
            leadership.unlinked.iter().filter(|(_, (time, _))| time.elapsed() < REPORT_LIFE);
        let reports = recent.map(|(node, (_, unlinked))| (*node, unlinked.clone())).collect();
        Some(broken_pairs(&self.state().live_hosts(), &reports))
    }
}

/// A broken link fails at both ends, so one report is enough only if the other host sends none. Otherwise it is out of
/// date, as just after the other host has restarted.
fn broken_pairs(live: &BTreeSet<u16>, reports: &Reports) -> Vec<(u16, u16)> {
    let mut pairs = BTreeSet::new();
    for (node, unlinked) in reports.iter().filter(|(node, _)| live.contains(node)) {
        let agrees = |other: &&u16| reports.get(other).is_none_or(|theirs| theirs.contains(node));
        let others = unlinked.intersection(live).filter(agrees);
        pairs.extend(others.map(|other| (*node.min(other), *node.max(other))));
    }
    pairs.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_of_live_hosts_is_named_once_unless_one_of_them_disagrees() {
        let pairs = |reports: &[(u16, &[u16])]| {
            let reports = reports.iter().map(|(node, it)| (*node, it.iter().copied().collect()));
            broken_pairs(&[1, 2, 3].into(), &reports.collect())
        };
        assert_eq!(pairs(&[(1, &[]), (2, &[3]), (3, &[2])]), [(2, 3)]);
        assert_eq!(pairs(&[(1, &[3]), (2, &[3]), (3, &[1, 2])]), [(1, 3), (2, 3)]);
        assert_eq!(pairs(&[(1, &[]), (3, &[2])]), [(2, 3)], "2 sends no report");
        assert_eq!(pairs(&[(2, &[]), (3, &[2])]), [], "2 has the link");
        assert_eq!(pairs(&[(1, &[4]), (4, &[1])]), [], "4 is lost");
    }
}
