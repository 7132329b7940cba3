//! Finds out when the messages that took a detour to a moved endpoint have arrived.
//!
//! A probe sends the markers of [`super::routes`], but holds no messages. Its detour may be many moves old, and the
//! node there may be waiting for markers that pass through this node. A hold here would deadlock with that one.

use super::routes::Asked;
use super::{Command, Exchange};
use crate::core::passed::Notice;
use crate::ids::{Address, Lane, Place};

#[derive(Debug, Clone, Copy)]
pub(super) struct Probe {
    endpoint: Address,
    via: Place,
    /// The endpoint's epoch and place when each lane's marker arrived.
    answers: [Option<(u64, Place)>; Lane::ALL.len()],
}

impl<W> Exchange<W> {
    /// Sends markers behind the messages for `endpoint` that went to `via`. Returns the probe's token, or `None` if
    /// `via` is no detour.
    pub(crate) fn start_probe(
        &mut self,
        endpoint: Address,
        via: Place,
        out: &mut Vec<Command<W>>,
    ) -> Option<u64> {
        let is_direct = via == self.place_of(&endpoint) && !self.is_holding(&endpoint);
        if !self.moves.has_moved(&endpoint) || via == self.place() || is_direct {
            return None;
        }
        let token =
            self.moves.ask(Asked::Probe(Probe { endpoint, via, answers: Default::default() }));
        self.send_probe(token, endpoint, via, out);
        Some(token)
    }

    /// Whether a probe's markers can still arrive.
    pub(crate) fn is_probing(&self, token: u64) -> bool {
        let Some(Asked::Probe(Probe { endpoint, via, .. })) = self.moves.asked.get(&token) else {
            return false;
        };
        self.moves.has_moved(endpoint)
            && (*via == self.place() || self.reaches(via.node, via.incarnation))
    }

    pub(crate) fn end_probe(&mut self, token: u64) {
        self.moves.asked.remove(&token);
    }

    /// Records that one lane's marker has arrived at the endpoint.
    pub(super) fn probe_answered(
        &mut self,
        token: u64,
        lane: Lane,
        answer: (u64, Place),
        out: &mut Vec<Command<W>>,
    ) {
        let Some(Asked::Probe(probe)) = self.moves.asked.get_mut(&token) else { return };
        probe.answers[lane.index()] = Some(answer);
        let [Some(one), Some(other)] = probe.answers else { return };
        let (endpoint, (epoch, via)) = (probe.endpoint, one.min(other));
        *probe = Probe { endpoint, via, answers: Default::default() };
        if epoch >= self.epoch(&endpoint).max(one.0).max(other.0) {
            self.end_probe(token);
        } else {
            // The endpoint has moved on, and the messages may still be following it.
            self.send_probe(token, endpoint, via, out);
        }
    }

    fn send_probe(&mut self, token: u64, endpoint: Address, via: Place, out: &mut Vec<Command<W>>) {
        let marker = Notice::Flush { endpoint: Some(endpoint), token, asker: self.place() };
        self.send_markers(marker, via, out);
    }
}
