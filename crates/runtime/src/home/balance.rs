//! Starts the load balancer of a container and reports its moves.

use super::Home;
use std::sync::Arc;

impl Home {
    /// Starts the balancer, if the container's placement policy has one.
    pub(super) fn start_balancer(self: &Arc<Self>) {}
}
