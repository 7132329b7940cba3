//! What a daemon does for the links of its shims: passes connections on, and tells of certificates and of shims
//! elsewhere that are gone.

use super::messages::{Action, Order, Role};
use super::pool::Pool;
use crate::state::Host;
use dvs_api::sync::lock;
use dvs_dvk::Accepted;
use dvs_runtime::messages::{Answer, Call};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// How long another daemon may take to hear that a shim is lost; its own shim notices later by itself.
const LOST_PATIENCE: Duration = Duration::from_secs(5);

impl Pool {
    /// Passes a connection to the shim of a container; false if there is none.
    pub(crate) fn route(&self, id: u64, connection: &Accepted) -> bool {
        let order = Order::About(id, Action::Link { tcp: matches!(connection, Accepted::Tcp(_)) });
        self.get(id).is_some_and(|remote| remote.child.line.offer(&order, &[connection.as_fd()]))
    }

    /// Another node says that its shim of a container is gone.
    pub(crate) fn lost(&self, id: u64, node: u16) {
        match self.get(id) {
            Some(remote) if remote.nodes().first() == Some(&node) => remote.end(),
            Some(remote) => remote.post(Action::GiveUp(node), &[]),
            None => {}
        }
    }

    /// Tells the shims of the node's certificate and of the revoked ones.
    pub(crate) fn spread_trust(&self, host: &Host) {
        let Some(membership) = host.membership() else { return };
        let _trusting = lock(&self.trusting);
        for remote in self.linked() {
            remote.post(Action::Trust(Box::new(membership.trust())), &[]);
        }
    }

    /// Has all shims make their connections anew, and waits for it.
    pub(crate) fn relink(&self) {
        dvs_pool::each(&self.linked(), |remote| remote.call::<()>(Action::Relink));
    }

    /// A node is linked anew: asks which of the containers that both had are gone there, as after a reboot.
    pub(crate) fn compare(&self, host: &Arc<Host>, node: u16) {
        // Other nodes of a container hear of each other from its home.
        let shared = self.linked().into_iter().filter(|remote| match remote.role() {
            Role::Part => remote.nodes().first() == Some(&node),
            Role::Followed | Role::Detached => remote.nodes().contains(&node),
        });
        let (host, shared) =
            (Arc::clone(host), shared.map(|remote| remote.id()).collect::<Vec<_>>());
        if shared.is_empty() {
            return;
        }
        super::spawn("compare", move || {
            let asked = host.ask_all(&[node], LOST_PATIENCE, || Call::Missing(shared.clone()));
            if let Some((_, Ok(Answer::Missing(gone)))) = asked.wait().pop() {
                gone.into_iter().for_each(|id| host.shims().lost(id, node));
            }
        });
    }

    /// Those of these containers that have no shim here, and are not about to get one.
    pub(crate) fn missing(&self, host: &Host, mut containers: Vec<u64>) -> Vec<u64> {
        if host.duty().is_none() {
            self.adopted.wait();
        }
        containers.retain(|id| !host.is_home_of(*id) && self.get(*id).is_none());
        containers
    }
}

/// Tells a container's other nodes that it has no shim here any more: between hosts a dead process looks like a cut
/// cable, which is waited for.
pub(super) fn tell_lost(host: &Host, dc: u64, nodes: &[u16]) {
    let others: Vec<u16> = nodes.iter().copied().filter(|node| *node != host.node()).collect();
    host.ask_all(&others, LOST_PATIENCE, || Call::ShimLost { dc }).wait();
}
