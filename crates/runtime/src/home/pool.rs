//! Divides a container's total limits among its nodes.

use super::Home;
use std::sync::Arc;

impl Home {
    /// Starts dividing, if the container has a total limit.
    pub(super) fn start_pool(self: &Arc<Self>) {}
}
