//! The way to endpoints that have moved.
//!
//! Whoever has an endpoint's address sends to the place where it was made, until told where the
//! endpoint is now. What is on the old way must not be overtaken then. So this node *holds* what it
//! has for the endpoint, sends a marker after its earlier messages on each lane, and goes on by the
//! new way when the endpoint's node says that both markers have come. A marker is passed on like a
//! message; the answer says how often the endpoint had moved when it came, and if that is not the
//! newest move known here, another one is sent after it.

use super::moving::MAX_EARLY;
use super::probes::Probe;
use super::{Command, Exchange, Key};
use crate::core::frame::{Frame, Kind, Status};
use crate::core::inbox::{MessageKind, Waiting};
use crate::core::passed::{Notice, Passed};
use crate::error::CallError;
use crate::ids::{Address, Lane, NodeId, Place};
use std::collections::{BTreeSet, VecDeque};

/// Most endpoints that have moved and whose way a node knows. Messages to others are passed on.
pub const MAX_ROUTES: usize = 64 << 10;
/// A marker that was lost with a node on the way is sent again after so many nanoseconds.
const AGAIN: u64 = 500_000_000;

#[derive(Debug)]
pub(super) struct Route {
    pub(super) place: Place,
    /// How often the endpoint has moved to get there.
    pub(super) epoch: u64,
    /// Something was passed on that way since the last markers.
    used: bool,
    hold: Option<Hold>,
}

#[derive(Debug, Default)]
struct Hold {
    queue: VecDeque<(Lane, Passed)>,
    /// None: the runtime is about to send what was held before.
    flush: Option<Flush>,
    /// Places that something went by way of, too, and that need markers afterwards.
    then: Vec<Place>,
    /// See [`Exchange::hold_behind_passed`].
    for_all: bool,
}

#[derive(Debug)]
struct Flush {
    via: Place,
    token: u64,
    /// How often the endpoint had moved, and where it was, when a lane's marker came.
    back: [Option<(u64, Place)>; Lane::ALL.len()],
    /// When to try again; 0: not decided yet.
    again: u64,
}

/// Who a marker belongs to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Asked {
    /// The way to an endpoint.
    Way(Address),
    /// An endpoint that is about to move.
    Still(Key),
    /// A probe, which holds no messages.
    Probe(Probe),
}

impl<W> Exchange<W> {
    /// This node and its life.
    #[must_use]
    pub fn place(&self) -> Place {
        Place { node: self.node, incarnation: self.incarnation }
    }

    /// Where an endpoint is, as far as this node knows.
    #[must_use]
    pub fn place_of(&self, endpoint: &Address) -> Place {
        self.moves.place_of(endpoint)
    }

    /// Whether messages go to an endpoint of this node without a detour.
    pub(super) fn is_here(&self, endpoint: &Address) -> bool {
        endpoint.birthplace() == self.place() && !self.moves.has_moved(endpoint)
    }

    /// Why nothing can be sent to an endpoint that has moved, if nothing can.
    pub(super) fn check_way(&self, to: &Address) -> Option<Result<(), CallError>> {
        let route = self.moves.routes.get(to)?;
        let Place { node, incarnation } = route.place;
        let known = route.place == self.place() || self.reaches(node, incarnation);
        let open = known || route.hold.is_some();
        Some(if open { Ok(()) } else { Err(CallError::NotConnected { node }) })
    }

    /// Sends something to an endpoint that may have moved.
    pub(super) fn pass(
        &mut self,
        to: &Address,
        lane: Lane,
        passed: Passed,
        out: &mut Vec<Command<W>>,
    ) {
        let own = self.place();
        let mut place = to.birthplace();
        if !self.moves.routes.is_empty()
            && let Some(route) = self.moves.routes.get_mut(to)
        {
            if let Some(hold) = &mut route.hold {
                hold.queue.push_back((lane, passed));
                return;
            }
            route.used = true;
            place = route.place;
        }
        if place == own {
            self.arrive(own, lane, passed, out);
        } else {
            out.push(transmit(place, lane, passed.wrap(own)));
        }
    }

    /// Learns where an endpoint has moved to.
    pub(super) fn learn(
        &mut self,
        endpoint: Address,
        place: Place,
        epoch: u64,
        out: &mut Vec<Command<W>>,
    ) {
        let before = self.moves.place_of(&endpoint);
        if self.moves.routes.get(&endpoint).is_some_and(|route| route.epoch >= epoch) {
            return;
        }
        if !self.moves.has_moved(&endpoint) && self.moves.routes.len() >= MAX_ROUTES {
            return;
        }
        let own = self.place();
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        let present = self.is_present(&endpoint);
        if present && place != own {
            self.depart(key, place, epoch, out);
            // Else this node would pass everything on to the dead for ever, also the markers that others wait for.
            if self.moves.is_over(place) {
                self.way_lost(endpoint, place, out);
            }
            return;
        }
        let comes = !present && place == own;
        let is_followed = comes && self.moves.is_followed(key);
        let early = if comes { self.settle_in(endpoint, epoch, out) } else { Some(Vec::new()) };
        let Some(early) = early else { return };
        // Credit is outstanding for whatever has not been received.
        let sent = self.windows.get(&endpoint).is_some_and(|window| window.used);
        let route = self.moves.routes.entry(endpoint).or_insert(Route {
            place,
            epoch,
            used: false,
            hold: None,
        });
        (route.place, route.epoch) = (place, epoch);
        if (sent || route.used) && before != place && before != own {
            route.used = false;
            self.flush_after(endpoint, before, out);
        }
        if let Some(Route { hold: Some(hold), .. }) = self.moves.routes.get_mut(&endpoint) {
            hold.for_all |= is_followed;
        }
        for (link, lane, passed) in early {
            self.arrive(link, lane, passed, out);
        }
        if self.moves.is_over(place) {
            self.way_lost(endpoint, place, out);
        }
    }

    /// An endpoint has come back, and what was passed on after it may still be on its way round: holds what comes
    /// straight from a sender meanwhile. Gives back anything else.
    pub(super) fn hold_behind_passed(
        &mut self,
        link: Place,
        lane: Lane,
        passed: Passed,
    ) -> Option<Passed> {
        let key = passed.frame.key();
        let is_straight = passed.sender == link && !self.is_handed_over(key, link, lane);
        match self.moves.routes.get_mut(&self.address(key)) {
            Some(Route { hold: Some(hold), .. })
                if is_straight && hold.for_all && hold.queue.len() < MAX_EARLY =>
            {
                hold.queue.push_back((lane, passed));
                None
            }
            _ => Some(passed),
        }
    }

    /// Something went by way of `via`, and must arrive before what comes next.
    fn flush_after(&mut self, endpoint: Address, via: Place, out: &mut Vec<Command<W>>) {
        let Some(route) = self.moves.routes.get_mut(&endpoint) else { return };
        if let Some(hold) = &mut route.hold {
            if !hold.then.contains(&via) {
                hold.then.push(via);
            }
            return;
        }
        self.moves.hold(&endpoint);
        // Whoever is about to send by the old way sees this, see `reroute` and `late`.
        out.push(Command::Rerouted);
        self.flush(endpoint, via, out);
    }

    /// A message for an endpoint was sent to a place after a [`Command::Rerouted`] had come in
    /// between: markers may have overtaken it.
    ///
    /// Only for an exchange that forwards no messages, such as that of an attached process. A node's hold could wait for
    /// another node's hold that waits for it in turn.
    pub fn late(&mut self, endpoint: &Address, via: Place, out: &mut Vec<Command<W>>) {
        let Some(route) = self.moves.routes.get(endpoint) else { return };
        if via != self.place() && (via != route.place || route.hold.is_some()) {
            self.flush_after(*endpoint, via, out);
        }
    }

    /// Routes a message again that was not sent, because a [`Command::Rerouted`] came first.
    pub(crate) fn reroute(
        &mut self,
        to: &Address,
        lane: Lane,
        frame: Frame,
        out: &mut Vec<Command<W>>,
    ) {
        let own = self.place();
        let Some(passed) = Passed::unwrap(own, frame) else { return };
        let source = Key { dc: to.dc, number: passed.frame.header.source };
        let is_own = passed.sender == own;
        self.pass(to, lane, passed, out);
        if is_own && !self.is_holding(to) {
            self.sent_after_hold(source, self.place_of(to).node, out);
        }
    }

    /// Whether messages for an endpoint wait here until markers have come to it.
    pub(crate) fn is_holding(&self, endpoint: &Address) -> bool {
        self.moves.routes.get(endpoint).is_some_and(|route| route.hold.is_some())
    }

    /// Sends markers after what went by way of `via`.
    fn flush(&mut self, endpoint: Address, via: Place, out: &mut Vec<Command<W>>) {
        let own = self.place();
        let token = self.moves.ask(Asked::Way(endpoint));
        let Some(Route { hold: Some(hold), .. }) = self.moves.routes.get_mut(&endpoint) else {
            return;
        };
        let old = hold.flush.replace(Flush { via, token, back: Default::default(), again: 0 });
        if let Some(old) = old {
            self.moves.asked.remove(&old.token);
        }
        if via != own && !self.reaches(via.node, via.incarnation) {
            self.release(endpoint, out);
            return;
        }
        self.send_markers(Notice::Flush { endpoint: Some(endpoint), token, asker: own }, via, out);
    }

    /// Sends a marker on each lane to `via`, which may be this node.
    pub(super) fn send_markers(&mut self, notice: Notice, via: Place, out: &mut Vec<Command<W>>) {
        let own = self.place();
        for lane in Lane::ALL {
            if via == own {
                let passed = Passed { source: own, sender: own, frame: notice.frame() };
                self.arrive(own, lane, passed, out);
            } else {
                out.push(transmit(via, lane, notice.frame()));
            }
        }
    }

    /// A marker came to where its endpoint is.
    pub(super) fn flushed(
        &mut self,
        by: Place,
        token: u64,
        lane: Lane,
        epoch: u64,
        out: &mut Vec<Command<W>>,
    ) {
        let endpoint = match self.moves.asked.get(&token) {
            Some(Asked::Way(endpoint)) => *endpoint,
            Some(Asked::Still(key)) => {
                let key = *key;
                self.probed(key, by, lane, out);
                return;
            }
            Some(Asked::Probe(_)) => return self.probe_answered(token, lane, (epoch, by), out),
            // Of a marker that was sent again.
            None => return,
        };
        let Some(route) = self.moves.routes.get_mut(&endpoint) else { return };
        let Some(Hold { flush: Some(flush), .. }) = &mut route.hold else { return };
        flush.back[lane.index()] = Some((epoch, by));
        let [Some(one), Some(other)] = flush.back else { return };
        let (first, last) = (one.min(other), one.max(other));
        if last.0 > route.epoch {
            (route.epoch, route.place) = last;
        }
        if first.0 == route.epoch {
            self.release(endpoint, out);
        } else {
            self.flush(endpoint, first.1, out);
        }
    }

    /// What was held goes on.
    fn release(&mut self, endpoint: Address, out: &mut Vec<Command<W>>) {
        let own = self.place();
        let Some(route) = self.moves.routes.get_mut(&endpoint) else { return };
        let Some(hold) = &mut route.hold else { return };
        if let Some(flush) = hold.flush.take() {
            self.moves.asked.remove(&flush.token);
        }
        if let Some(via) = hold.then.pop() {
            self.flush(endpoint, via, out);
            return;
        }
        let queue = std::mem::take(&mut hold.queue);
        route.used = !queue.is_empty();
        let place = route.place;
        if place != own && !queue.is_empty() {
            let sources: BTreeSet<_> = queue
                .iter()
                .filter(|(_, it)| it.sender == own)
                .map(|(_, it)| it.frame.header.source)
                .collect();
            // Other threads may send meanwhile: they are held until these are on their way.
            out.extend(
                queue.into_iter().map(|(lane, passed)| transmit(place, lane, passed.wrap(own))),
            );
            for number in sources {
                self.sent_after_hold(Key { dc: endpoint.dc, number }, place.node, out);
            }
            out.push(Command::Settle(endpoint));
            return;
        }
        route.hold = None;
        self.moves.holding -= 1;
        for (lane, passed) in queue {
            self.arrive(own, lane, passed, out);
        }
        self.check_still(out);
    }

    /// What was to be sent before a [`Command::Settle`] was sent: the way is free, or what was held
    /// meanwhile is next.
    pub fn settle(&mut self, endpoint: Address, out: &mut Vec<Command<W>>) {
        if let Some(Route { hold: Some(Hold { flush: None, .. }), .. }) =
            self.moves.routes.get(&endpoint)
        {
            self.release(endpoint, out);
        }
    }

    /// An endpoint is gone, wherever it was: what was held for it is refused.
    pub(super) fn forget(&mut self, endpoint: &Address, out: &mut Vec<Command<W>>) {
        let Some(route) = self.moves.routes.remove(endpoint) else { return };
        let Some(hold) = route.hold else { return };
        self.moves.holding -= 1;
        if let Some(flush) = hold.flush {
            self.moves.asked.remove(&flush.token);
        }
        for (lane, passed) in hold.queue {
            self.refuse_passed(endpoint, lane, passed, Status::NoEndpoint, out);
        }
        self.check_still(out);
    }

    pub(super) fn refuse_passed(
        &mut self,
        server: &Address,
        lane: Lane,
        passed: Passed,
        status: Status,
        out: &mut Vec<Command<W>>,
    ) {
        let Passed { source, sender, frame: Frame { header, .. } } = passed;
        let kind = match header.kind {
            Kind::Post => MessageKind::Post,
            Kind::Call => MessageKind::Call,
            Kind::Send => MessageKind::Send,
            _ => return,
        };
        let Place { node, incarnation } = source;
        let source = Address { dc: header.dc, node, incarnation, number: header.source };
        let request = header.request;
        let message = Waiting { source, sender, kind, body: Vec::new(), request, lane };
        self.refuse(&message, *server, status, out);
    }

    /// A life of a node is over. What was on its way there is lost, and endpoints that had moved
    /// there are gone; the rest goes on.
    pub(super) fn ways_lost(&mut self, place: Place, out: &mut Vec<Command<W>>) {
        let mut touched: Vec<Address> = Vec::new();
        for (endpoint, route) in &self.moves.routes {
            if route.place == place || route.hold.as_ref().is_some_and(|hold| hold.flush.is_some())
            {
                touched.push(*endpoint);
            }
        }
        touched.sort_unstable();
        for endpoint in touched {
            self.way_lost(endpoint, place, out);
        }
    }

    fn way_lost(&mut self, endpoint: Address, place: Place, out: &mut Vec<Command<W>>) {
        let Some(route) = self.moves.routes.get(&endpoint) else { return };
        if route.place == place {
            // Who has heard of the death before this node has forgotten the way, and sent here again.
            let notice = Notice::Moved { endpoint, place, epoch: route.epoch };
            out.extend(
                self.moves.told(&endpoint).map(|to| transmit(to, Lane::Small, notice.frame())),
            );
            // Who never had a session with that life cannot know. Only the registry's node is sure of the place.
            if self.endpoints.contains_key(&Key { dc: endpoint.dc, number: super::REGISTRY }) {
                self.tell_all(endpoint, Some(place.node), out);
            }
            self.calls_lost(&endpoint, place.node, true, out);
            self.windows.remove(&endpoint);
            self.source_gone(endpoint, out);
            self.forget(&endpoint, out);
            out.push(Command::Stale(endpoint));
            out.push(Command::Lost(endpoint, place.node));
            return;
        }
        let Some(Hold { flush: Some(flush), then, .. }) = &route.hold else { return };
        let via = flush.via;
        if via == place || then.contains(&place) {
            self.calls_lost(&endpoint, place.node, false, out);
        }
        if via == place {
            self.release(endpoint, out);
        } else {
            // The markers may have been on their way through that node.
            self.flush(endpoint, via, out);
        }
    }

    /// Ends the calls to an endpoint that went by way of a node; `held`: also those that did not
    /// leave this node yet.
    pub(super) fn calls_lost(
        &mut self,
        endpoint: &Address,
        node: NodeId,
        held: bool,
        out: &mut Vec<Command<W>>,
    ) {
        let own = self.place();
        let mut waiting = Vec::new();
        if let Some(Route { hold: Some(hold), .. }) = self.moves.routes.get(endpoint) {
            let sent = |(_, passed): &(Lane, Passed)| {
                (passed.sender == own).then_some(passed.frame.header.request)
            };
            waiting = hold.queue.iter().filter_map(sent).collect();
        }
        let lost = |id: &u64| held || !waiting.contains(id);
        let mut calls: Vec<u64> =
            self.calls.iter().filter(|(_, call)| call.to == *endpoint).map(|(id, _)| *id).collect();
        calls.retain(lost);
        calls.sort_unstable();
        for id in calls {
            self.end_call(id, false, out, |_| Err(CallError::NodeGone { node }));
        }
    }

    /// Sends markers again that seem to be lost.
    pub(super) fn tick_ways(&mut self, now: u64, out: &mut Vec<Command<W>>) {
        if self.moves.holding == 0 {
            return;
        }
        let mut late = Vec::new();
        for (endpoint, route) in &mut self.moves.routes {
            let Some(Hold { flush: Some(flush), .. }) = &mut route.hold else { continue };
            if flush.again == 0 {
                flush.again = now + AGAIN;
            } else if flush.again <= now {
                late.push((*endpoint, flush.via));
            }
        }
        late.sort_unstable();
        for (endpoint, via) in late {
            self.flush(endpoint, via, out);
        }
    }
}

pub(super) fn transmit<W>(to: Place, lane: Lane, frame: Frame) -> Command<W> {
    Command::Transmit { node: to.node, incarnation: to.incarnation, lane, frame }
}

impl super::moving::Moves {
    pub(super) fn has_moved(&self, endpoint: &Address) -> bool {
        !self.routes.is_empty() && self.routes.contains_key(endpoint)
    }

    pub(super) fn place_of(&self, endpoint: &Address) -> Place {
        if self.routes.is_empty() {
            return endpoint.birthplace();
        }
        self.routes.get(endpoint).map_or_else(|| endpoint.birthplace(), |route| route.place)
    }

    /// Where an endpoint that has moved is, and where something for it may still be under way.
    pub(super) fn places_of(&self, endpoint: &Address) -> Vec<Place> {
        let Some(Route { place, hold, .. }) = self.routes.get(endpoint) else { return Vec::new() };
        let before =
            hold.iter().flat_map(|hold| hold.flush.iter().map(|it| &it.via).chain(&hold.then));
        before.chain([place]).copied().collect()
    }

    fn hold(&mut self, endpoint: &Address) {
        if let Some(route) = self.routes.get_mut(endpoint) {
            route.hold = Some(Hold::default());
            self.holding += 1;
        }
    }

    /// An endpoint has left this node, and all that waited at it is about to be sent after it.
    pub(super) fn leave_to(&mut self, endpoint: Address, place: Place, epoch: u64) {
        let route = Route { place, epoch, used: true, hold: None };
        let before = self.routes.insert(endpoint, route);
        let Some(mut hold) = before.and_then(|route| route.hold) else {
            self.hold(&endpoint);
            return;
        };
        // Something was sent by an old way when the endpoint was still already (see `late`): what is held since then
        // waits until that has come to where the endpoint is now.
        if let Some(Flush { via, token, .. }) = hold.flush.take() {
            self.asked.remove(&token);
            if !hold.then.contains(&via) {
                hold.then.push(via);
            }
        }
        if let Some(route) = self.routes.get_mut(&endpoint) {
            route.hold = Some(hold);
        }
    }
}
