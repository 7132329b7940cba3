//! Starts the load balancer of a container and reports its moves.

use super::{Home, lock};
use dvs_api::level::Level;
use dvs_api::settings::Settings;
use dvs_linux::balancer::Owner;
use dvs_pm::balance::Move;
use dvs_pm::placement::Policy;
use std::sync::{Arc, Weak};

struct WeakHome(Weak<Home>);

impl Owner for WeakHome {
    fn allows_moves(&self) -> bool {
        self.0.upgrade().is_some_and(|home| !home.is_frozen() && home.outcome().is_none())
    }

    fn memory_limit(&self) -> Option<u64> {
        self.0.upgrade().and_then(|home| lock(&home.options).memory)
    }

    fn moved(&self, Move { pid, from, to, cause }: Move) {
        if let Some(home) = self.0.upgrade() {
            home.report_migration(pid, (from, to), &cause.to_string());
        }
    }

    fn refused(&self, Move { pid, from, to, .. }: Move, reason: &str) {
        if let Some(home) = self.0.upgrade() {
            home.report_move("migrate_refused", pid, (from, to), reason);
        }
    }
}

impl Home {
    /// Starts the balancer, if the container's placement policy has one.
    pub(super) fn start_balancer(self: &Arc<Self>) {
        // A process that has moved cannot start again.
        let is_off = self.description.retries_lost()
            || Settings::of(&lock(&self.options)).is_ok_and(|it| it.no_balance);
        if is_off || self.description.policy != Policy::Load || !self.description.spans_nodes() {
            return;
        }
        // A moved process could miss stores to a file that it shares with the others.
        if self.description.extensions.level < Level::COHERENT {
            return log::warn!(
                "container {}: its load is not balanced: upgrade dvs on all hosts, then restart it",
                self.name()
            );
        }
        let owner = Arc::new(WeakHome(Arc::downgrade(self)));
        if let Err(error) = self.part.personality.start_balancer(owner) {
            log::warn!("container {}: no thread for the balancer: {error}", self.name());
        }
    }
}
