//! Parks the outside connections of a container whose home moves, and resumes them at the next home.

use super::{Home, LEAVE_PATIENCE};
use crate::messages::{Answer, Call};
use crate::net::handover::Step;
use dvs_net::handover::{Outcome, SocketKey, Token, drain};
use dvs_store::checkpoints::{self, ParkedConnection};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

impl Home {
    /// Has all nodes carry out a step. A node that does not answer gives `None`.
    pub(super) fn hand_over(&self, step: &Step) -> Vec<Option<Vec<Outcome>>> {
        let others = Vec::from_iter(self.others().iter().copied());
        let call = || Call::Handover { dc: self.id(), step: step.clone() };
        let asked = self.host.ask_all(&others, LEAVE_PATIENCE, call);
        let own = self.part.hand_over(step, &self.host.parking());
        let theirs = asked.wait().into_iter().map(|(_, answer)| match answer {
            Ok(Answer::Handover(outcomes)) => Some(outcomes),
            _ => None,
        });
        theirs.chain([Some(own)]).collect()
    }

    /// Parks the connections of programs that will not run here again. Those that the result lacks are reset.
    pub(super) fn park_connections(&self, sockets: Vec<(Token, OwnedFd)>) -> Vec<ParkedConnection> {
        let with_key = |(token, socket)| Some((token, SocketKey::of(&socket)?, socket));
        let sockets = Vec::from_iter(sockets.into_iter().filter_map(with_key));
        let Some(network) = self.part.network.as_ref().filter(|_| !sockets.is_empty()) else {
            return Vec::new();
        };
        let answers =
            self.hand_over(&Step::Divert(sockets.iter().map(|it| (it.0, it.1)).collect()));
        let (daemon, mut parked, mut diverted) = (self.host.parking(), Vec::new(), Vec::new());
        for (index, (token, key, socket)) in sockets.into_iter().enumerate() {
            let outcomes = answers.iter().flatten().filter_map(|it| it.get(index).copied());
            let outcome = outcomes.fold(Outcome::Unknown, |first, it| first.or_else(|| it));
            match outcome.or_else(|| daemon.divert(token, key)) {
                Outcome::Parked(node) => diverted.push((token, node, socket)),
                // Another container of this host relays it, so the program's own socket serves as the outer one.
                Outcome::Unknown if network.member.is_switchless(&socket) => {
                    if let Outcome::Parked(node) = daemon.park(token, socket, None) {
                        parked.push(ParkedConnection { token, node, unread: Vec::new() });
                    }
                }
                outcome => log::warn!("the move resets a connection: {key:?} is {outcome:?}"),
            }
        }
        let unread = drain(&Vec::from_iter(diverted.iter().map(|it| &it.2)));
        // A daemon cannot tell the end of a node that has not flushed from the end of the bytes.
        if self.hand_over(&Step::Flush).iter().all(|it| it.as_ref().is_some_and(Vec::is_empty)) {
            let describe = |((token, node, _), unread): (_, Option<_>)| {
                Some(ParkedConnection { token, node, unread: unread? })
            };
            parked.extend(diverted.into_iter().zip(unread).filter_map(describe));
        }
        parked
    }

    /// Joins the peers of the restored sockets to the connections that the checkpoint in `folder` has parked.
    pub(super) fn resume_connections(&self, folder: &Path, sockets: Vec<(Token, OwnedFd)>) {
        let Some(network) = self.part.network.as_ref().filter(|_| !sockets.is_empty()) else {
            return;
        };
        let mut sockets = HashMap::<_, _>::from_iter(sockets);
        for ParkedConnection { token, node, unread } in checkpoints::parked_connections(folder) {
            let Some(inner) = sockets.remove(&token) else { continue };
            let (daemon, member) = (self.host.parking(), Arc::clone(&network.member));
            let resume = move || {
                let outer = daemon.resume(node, token);
                if let Err(error) = outer.and_then(|outer| member.rejoin(inner, outer, unread)) {
                    log::warn!("a connection that entered at node {node} is reset: {error}");
                }
            };
            // Without a thread the connection is reset.
            let _ = std::thread::Builder::new().name("net-resume".into()).spawn(resume);
        }
    }
}
