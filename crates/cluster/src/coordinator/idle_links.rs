//! Suspends the idle DVK links of a large cluster, so that an idle host's threads and CPU do not grow with it.
//!
//! A suspended link detects no failure. The leader's verdict on leases ends it, and so does a failed spot check.

use super::Coordinator;
use super::forward::PROBE_TIMEOUT;
use dvs_api::sync::lock;
use dvs_dvk::Lane;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A cluster of at most this many hosts keeps all its links connected.
const SMALL_CLUSTER: usize = 8;
/// A link is idle if it has carried nothing for one such interval.
const INTERVAL: Duration = Duration::from_secs(5);
/// One suspended link is resumed in so many intervals, which finds the pairs that cannot talk.
const SPOT_CHECK_INTERVALS: u64 = 3;

impl Coordinator {
    pub(super) async fn suspend_idle_links(self: Arc<Self>) {
        let (mut traffic, mut checked) = (BTreeMap::new(), self.node);
        for round in 1.. {
            tokio::time::sleep(INTERVAL).await;
            let before = std::mem::replace(&mut traffic, self.frame_counts());
            let (members, suspended) = (self.members(), self.suspended_links());
            suspended.difference(&members).for_each(|removed| self.dvk.time_out(*removed));
            if round % SPOT_CHECK_INTERVALS == 0
                && let Some(next) = suspended.iter().find(|it| **it > checked).or(suspended.first())
            {
                checked = *next;
                self.dvk.resume(checked);
            }
            let is_idle = |node: &u16| before.get(node) == traffic.get(node);
            if members.len() > SMALL_CLUSTER {
                for node in
                    members.into_iter().filter(|it| is_idle(it) && self.dvk.may_suspend(*it))
                {
                    tokio::spawn(Arc::clone(&self).suspend_if_reachable(node));
                }
            }
        }
    }

    /// The link to a host that can only call out, as from behind NAT, has to stay connected.
    async fn suspend_if_reachable(self: Arc<Self>, node: u16) {
        if !self.probe([node].into(), PROBE_TIMEOUT).await.is_empty()
            && let Some(address) = self.membership.as_ref().and_then(|it| it.address_of(node))
        {
            self.dvk.suspend(node, address);
        }
    }

    /// Records the hosts that the leader has declared lost, and ends the suspended links to them.
    pub(super) fn set_lost_hosts(&self, lost: BTreeSet<u16>) {
        let suspended = lost.iter().filter(|it| self.dvk.is_suspended(**it));
        suspended.for_each(|node| self.dvk.time_out(*node));
        *lock(&self.lost_hosts) = lost;
    }

    /// Whether a host has lost both its lease and its connections. Its link waits for it much longer.
    pub fn is_lost_and_cut_off(&self, node: u16) -> bool {
        let is_open = |lane| self.dvk.link_statistics(node, lane).is_some_and(|it| it.open);
        lock(&self.lost_hosts).contains(&node) && !Lane::ALL.into_iter().any(is_open)
    }

    fn suspended_links(&self) -> BTreeSet<u16> {
        let peers = self.dvk.peers().into_iter().map(|(node, _)| node.0);
        peers.filter(|node| self.dvk.is_suspended(*node)).collect()
    }

    /// The frames that each link has carried, and the connections that it has had.
    fn frame_counts(&self) -> BTreeMap<u16, u64> {
        let count = |node| {
            let lanes = Lane::ALL.into_iter().filter_map(|it| self.dvk.link_statistics(node, it));
            lanes.map(|it| it.sent_frames + it.delivered + it.connections).sum()
        };
        self.dvk.peers().into_iter().map(|(node, _)| (node.0, count(node))).collect()
    }
}
