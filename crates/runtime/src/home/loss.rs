//! The loss of one of a container's other nodes.

use super::Home;
use dvs_api::sync::lock;
use dvs_dvk::Lane;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Home {
    /// A node is gone, if it was part of this.
    pub fn node_lost(&self, node: u16) {
        if !self.others().remove(&node) {
            return;
        }
        log::warn!("container {}: node {node} is lost", self.name());
        self.forget_node(node);
        self.sizer.wake();
        let consequence = if self.description.retries_lost() {
            "its programs start again, unless they have read input, written output, got a signal or no retry left; those are killed (137)"
        } else {
            "programs that ran there were killed (137); the container continues without that node. --retry-lost N starts such programs again"
        };
        (self.notify)(format!("node {} was lost: {consequence}", self.name_of(node)));
    }

    /// With `--retry-lost`, gives a node up as soon as the cluster declares it lost, which is before its link times out.
    pub(super) fn monitor_leases(self: &Arc<Self>) {
        if !self.description.retries_lost() || !self.description.spans_nodes() {
            return;
        }
        let home = Arc::downgrade(self);
        let poll = move || loop {
            std::thread::sleep(POLL_INTERVAL);
            let Some(home) = home.upgrade().filter(|it| lock(&it.ended).is_none()) else { return };
            let (dvk, others) = (home.host.dvk(), home.others().clone());
            for node in others {
                // A host whose daemon restarts has no lease, but its part of the container lives on.
                let is_open = |lane| dvk.link_statistics(node, lane).is_some_and(|it| it.open);
                if !Lane::ALL.into_iter().any(is_open) && home.host.is_lost(node) {
                    dvk.give_up(node);
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("leases".into()).spawn(poll) {
            log::warn!("no thread to watch for lost nodes: {error}");
        }
    }
}
