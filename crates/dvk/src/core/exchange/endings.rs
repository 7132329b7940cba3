//! How others hear that an endpoint has ended.
//!
//! Whoever has sent to it is told. Who only waits for its messages asks to be: by a *watch*, the cancellation of a
//! request that never exists. Word to those must not overtake its last messages, so it goes on both lanes and the
//! later one counts, as that of a life's end does (`core::ends`).

use super::routes::transmit;
use super::{Command, Exchange, Key, MAX_GONE};
use crate::core::frame::{Frame, Header, Kind};
use crate::core::life::is_process;
use crate::core::passed::Passed;
use crate::error::ReceiveError;
use crate::ids::{Address, Lane, NodeId, Place};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The request that a watch cancels.
const WATCH: u64 = 0;
/// Bits of the word's status, above those of a refusal: it is one of two.
const PAIRED: u8 = 0x40;
/// The endpoint had moved to the node in `request`, and was lost with it.
const LOST: u8 = 0x80;
/// Most entries of each table. Beyond them a watch is asked for again, a first word counts, and the oldest place is
/// forgotten.
const MAX_KEPT: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Endings {
    /// Endpoints of others whose end will be told.
    pub(super) watched: BTreeSet<Address>,
    /// Those of whose end one lane has told.
    halves: BTreeMap<Address, Lane>,
    /// Where moved ones have ended, or were just before: calls are still answered or refused from there.
    last_places: VecDeque<(Address, Place)>,
}

/// Whether a frame is a watch.
pub(crate) fn is_watch(header: &Header) -> bool {
    header.kind == Kind::Cancel && header.request == WATCH
}

impl<W> Exchange<W> {
    /// An endpoint begins to wait for a message of another one.
    pub(super) fn watch(&mut self, by: Key, of: Address, out: &mut Vec<Command<W>>) {
        if self.endings.watched.len() >= MAX_KEPT {
            self.endings.watched.clear();
        }
        if by.dc == of.dc && !self.is_present(&of) && self.endings.watched.insert(of) {
            let frame = self.frame(Kind::Cancel, of.dc, by.number, of.number, WATCH, Vec::new());
            let (source, sender) = (self.address(by).birthplace(), self.place());
            self.pass(&of, Lane::Small, Passed { source, sender, frame }, out);
        }
    }

    /// Which of the endpoints that `by` has granted something have ended. The others are watched, so that it is known
    /// the next time.
    pub(crate) fn ended_among(
        &mut self,
        by: Key,
        mut grantees: Vec<Address>,
        out: &mut Vec<Command<W>>,
    ) -> Vec<Address> {
        grantees.retain(|grantee| {
            let silence = self.cannot_send(grantee);
            if silence.is_none() {
                self.watch(by, *grantee, out);
            }
            matches!(silence, Some(ReceiveError::Gone { .. }))
        });
        grantees
    }

    /// A watch has come.
    pub(super) fn watched(&mut self, key: Key, by: Place, out: &mut Vec<Command<W>>) {
        if by == self.place() {
            return;
        }
        match self.endpoints.get_mut(&key) {
            Some(endpoint) => _ = endpoint.watchers.insert(by),
            None => self.tell_end(self.address(key), None, by, out),
        }
    }

    /// The frames that tell of an end; `lost_with`: the node that the endpoint had moved to, if that has ended.
    pub(crate) fn word_of_end(
        &self,
        of: &Address,
        lost_with: Option<NodeId>,
    ) -> [(Lane, Frame); 2] {
        let (lost, node) = lost_with.map_or((0, 0), |node| (LOST, node.0.into()));
        Lane::ALL.map(|lane| {
            let mut frame = self.frame(Kind::Gone, of.dc, of.number, 0, node, Vec::new());
            frame.header.status = PAIRED | lost;
            (lane, frame)
        })
    }

    pub(super) fn tell_end(
        &self,
        of: Address,
        lost_with: Option<NodeId>,
        to: Place,
        out: &mut Vec<Command<W>>,
    ) {
        let (source, sender) = (of.birthplace(), self.place());
        for (lane, frame) in self.word_of_end(&of, lost_with) {
            out.push(transmit(to, lane, Passed { source, sender, frame }.wrap(sender)));
        }
    }

    pub(super) fn tell_all(
        &self,
        of: Address,
        lost_with: Option<NodeId>,
        out: &mut Vec<Command<W>>,
    ) {
        for (&node, &incarnation) in &self.peers {
            self.tell_end(of, lost_with, Place { node, incarnation }, out);
        }
    }

    /// A life of a node is over, and answers no calls of the endpoints that had ended there.
    pub(super) fn last_place_lost(&mut self, place: Place, out: &mut Vec<Command<W>>) {
        let all = std::mem::take(&mut self.endings.last_places).into_iter();
        let (lost, others) = all.partition(|(_, last)| *last == place);
        self.endings.last_places = others;
        for (endpoint, _) in lost {
            self.calls_lost(&endpoint, place.node, true, out);
            out.push(Command::Lost(endpoint, place.node));
        }
    }

    /// An endpoint has ended: its open calls fail now if it was lost with a node, else with a node that may have them.
    pub(super) fn ended_with(
        &mut self,
        of: Address,
        lost_with: Option<NodeId>,
        out: &mut Vec<Command<W>>,
    ) {
        if let Some(node) = lost_with {
            // They may have heard so earlier, and sent here since.
            for sender in self.moves.told(&of) {
                self.tell_end(of, lost_with, sender, out);
            }
            self.calls_lost(&of, node, true, out);
            return out.push(Command::Lost(of, node));
        }
        for place in self.moves.places_of(&of) {
            if self.endings.last_places.len() >= MAX_KEPT {
                self.endings.last_places.pop_front();
            }
            self.endings.last_places.push_back((of, place));
        }
    }

    /// A word of an end has come.
    pub(super) fn hear_end(
        &mut self,
        of: Address,
        lane: Lane,
        word: &Header,
        out: &mut Vec<Command<W>>,
    ) {
        let halves = &mut self.endings.halves;
        if word.status & PAIRED != 0
            && halves.remove(&of).is_none_or(|first| first == lane)
            && halves.len() < MAX_KEPT
            // Several may tell of one end, and the words of their lanes mix.
            && !self.gone.contains(&of)
        {
            halves.insert(of, lane);
            return;
        }
        // Endpoints of processes do not move, and what one says must not make us tell others.
        let is_lost = word.status & LOST != 0 && !is_process(of.incarnation);
        self.ended_with(of, is_lost.then_some(NodeId(word.request as u16)), out);
        self.endings.watched.remove(&of);
        self.windows.remove(&of);
        self.source_gone(of, out);
        if self.moves.has_moved(&of) {
            out.push(Command::Ended(of));
        }
        self.forget(&of, out);
        if is_process(of.incarnation) {
            self.closed.insert(of);
        } else {
            if self.gone.len() >= MAX_GONE {
                self.gone.pop_front();
            }
            self.gone.push_back(of);
        }
        out.push(Command::Stale(of));
    }
}
