//! One node's share in parking the connections of a moving container; see [`dvs_net::handover`].

use crate::part::Part;
use dvs_net::handover::{Daemon, Outcome, SocketKey, Token};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Connections that are parked at the same time.
const AT_ONCE: usize = 16;
/// How long the bytes in transit may take to reach a daemon.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// What the home asks of every node, in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Let other nodes have sockets parked here.
    Prepare,
    /// Park the connections of these sockets of the program. The answer has an outcome for each.
    Divert(Vec<(Token, SocketKey)>),
    /// Wait until the daemon has all bytes. The answer is [`Outcome::Lost`] if it has not.
    Flush,
}

impl Part {
    /// Carries out one step.
    pub fn hand_over(&self, step: &Step, daemon: &Arc<dyn Daemon>) -> Vec<Outcome> {
        let (streams, member) = (self.streams(), self.network.as_ref().map(|it| &it.member));
        let carried = |token, socket, in_any_namespace| {
            streams.map_or(Outcome::Unknown, |it| it.divert(token, socket, in_any_namespace))
        };
        match step {
            Step::Prepare => streams.into_iter().for_each(|it| it.set_daemon(Arc::clone(daemon))),
            Step::Divert(sockets) => {
                let divert = |&(token, socket): &(Token, SocketKey)| {
                    let Some(relay) = member.and_then(|it| it.relay_facing(&socket)) else {
                        return carried(token, socket, true);
                    };
                    // The relay may lead only to a stream, whose other end is closer to the peer.
                    let further = relay.outer().map_or(Outcome::Unknown, |outer| {
                        carried(token, outer, false).or_else(|| daemon.divert(token, outer))
                    });
                    further.or_else(|| relay.park(token, &**daemon))
                };
                return sockets.chunks(AT_ONCE).flat_map(|it| dvs_pool::each(it, divert)).collect();
            }
            Step::Flush => {
                let deadline = Instant::now() + FLUSH_TIMEOUT;
                while streams.is_some_and(|it| it.is_diverting())
                    || member.is_some_and(|it| it.is_diverting())
                {
                    if Instant::now() > deadline {
                        return vec![Outcome::Lost];
                    }
                    std::thread::sleep(Duration::from_micros(200));
                }
            }
        }
        Vec::new()
    }
}
