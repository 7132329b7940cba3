//! Questions of a daemon to those of other nodes.

use super::Host;
use dvs_api::protocol::Failure;
use dvs_api::rpc::{self, Answer, Asked, Call};
use std::time::Duration;

impl Host {
    /// A sentence for an answer that was not the wanted one.
    pub(crate) fn failure(&self, node: u16, answer: &Result<impl Answer, String>) -> Failure {
        rpc::failure(&self.name_of(node), answer)
    }

    /// Asks daemons of other nodes, all at once.
    pub(crate) fn ask_all<C: Call>(
        &self,
        nodes: &[u16],
        timeout: Duration,
        call: impl Fn() -> C,
    ) -> Asked<C::Answer> {
        rpc::ask_all(&self.dvk, nodes, timeout, call)
    }
}
