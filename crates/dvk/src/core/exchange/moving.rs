//! Endpoints that leave this node and come to it.
//!
//! A move has three steps. *Start*: the endpoint is frozen; messages go on to come and wait, and it
//! is *still* when its handler has ended and everything that it sent has arrived. *Commit*: the
//! container's registry says where it is now, and everybody hears so. The old place sends all that
//! waits after it and passes on what comes later; the new one receives nothing before it has all of
//! that. *Rollback*: it goes on where it was.
//!
//! Whoever hears that the endpoint's old node died before all was handed over ends it: an endpoint
//! is at one place, with everything, or gone for good.

use super::routes::{Asked, Route, transmit};
use super::{Command, Endpoint, Exchange, Key, SERVICE};
use crate::core::Map;
use crate::core::frame::{Frame, Kind, Status};
use crate::core::inbox::{Inbox, MessageKind, Waiting};
use crate::core::life::{ends_with, is_process};
use crate::core::passed::{Notice, Passed};
use crate::core::rights::Permissions;
use crate::error::{CallError, ReceiveError};
use crate::ids::{Address, Lane, NodeId, Place};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// So many endpoints that left a node, or ended there and were made elsewhere, are remembered by
/// it: it passes on what still comes for them.
pub const MAX_LEFT: usize = 64 << 10;
/// Most endpoints that a node has agreed to take and that have not come.
pub const MAX_EXPECTED: usize = 256;

/// Most messages that wait for an endpoint of which it is not decided where it is.
pub(super) const MAX_EARLY: usize = 64 << 10;

/// What an endpoint does at present.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// It receives.
    #[default]
    Active,
    /// It is about to move: messages wait.
    Frozen(Frozen),
    /// It has moved here, and what waited at its old place is on its way.
    Arriving(Box<Arriving>),
}

#[derive(Debug, Default)]
pub(super) struct Frozen {
    /// Peers that have not said yet that everything which was sent before has come. None: not asked.
    probes: Option<BTreeSet<(Place, Lane)>>,
    still: bool,
    /// Its owner closed it meanwhile.
    closing: bool,
}

#[derive(Debug)]
pub(super) struct Arriving {
    pub(super) from: Place,
    /// Lanes whose waiting messages have all come.
    handed: [bool; Lane::ALL.len()],
    /// What came later or by another way, and so is behind them.
    parked: Inbox,
}

impl Arriving {
    /// What the old place sends later has no precedence: a sender that moves may have gone straight before.
    fn is_handed_over(&self, link: Place, lane: Lane) -> bool {
        self.from == link && !self.handed[lane.index()]
    }

    pub(super) fn parked(&mut self) -> impl Iterator<Item = Waiting> + '_ {
        self.parked.drain()
    }
}

/// An endpoint that another node may send here.
#[derive(Debug)]
struct Expected {
    endpoint: Address,
    from: Place,
    /// What has come for it already, of those who know before this node does that it is here.
    early: Vec<(Place, Lane, Passed)>,
    epoch: u64,
    permissions: Permissions,
}

#[derive(Debug)]
struct Left {
    endpoint: Address,
    stamp: u64,
    /// Who was told where it is now.
    told: BTreeSet<Place>,
    /// Messages were passed on after it.
    is_followed: bool,
}

/// What a node knows of endpoints that move.
#[derive(Debug, Default)]
pub(super) struct Moves {
    pub(super) routes: Map<Address, Route>,
    /// How many routes hold messages back.
    pub(super) holding: usize,
    pub(super) asked: Map<u64, Asked>,
    next_token: u64,
    left: Map<Key, Left>,
    left_order: VecDeque<(u64, Key)>,
    /// Where endpoints of this node were made that were made elsewhere.
    born: Map<Key, Place>,
    expected: Map<Key, Expected>,
    /// Endpoints that are about to be still.
    leaving: Vec<Key>,
    /// Lives of nodes that are over.
    over: BTreeMap<NodeId, u64>,
}

impl Moves {
    pub(super) fn ask(&mut self, asked: Asked) -> u64 {
        self.next_token += 1;
        self.asked.insert(self.next_token, asked);
        self.next_token
    }

    pub(super) fn is_over(&self, place: Place) -> bool {
        self.over.get(&place.node).is_some_and(|over| ends_with(place.incarnation, *over))
    }

    /// A renewable link may have a new session with an incarnation that was over. Earlier ones stay over.
    pub(super) fn has_returned(&mut self, place: Place) {
        if let Some(over) = self.over.get_mut(&place.node).filter(|it| **it == place.incarnation) {
            *over = over.saturating_sub(1);
        }
    }

    /// Where the endpoint with a number was made, if that was not here.
    pub(super) fn birthplace(&self, key: Key) -> Option<Place> {
        if self.born.is_empty() && self.left.is_empty() {
            return None;
        }
        let left = || self.left.get(&key).map(|left| left.endpoint.birthplace());
        self.born.get(&key).copied().or_else(left)
    }

    pub(super) fn is_followed(&self, key: Key) -> bool {
        self.left.get(&key).is_some_and(|left| left.is_followed)
    }

    /// Those whose messages were passed on after an endpoint, each once.
    pub(super) fn told(&mut self, endpoint: &Address) -> impl Iterator<Item = Place> + use<> {
        let left = self.left.get_mut(&Key { dc: endpoint.dc, number: endpoint.number });
        let left = left.filter(|left| left.endpoint == *endpoint);
        left.map(|left| std::mem::take(&mut left.told)).into_iter().flatten()
    }

    pub(super) fn is_taken(&self, key: Key) -> bool {
        self.left.contains_key(&key)
    }

    fn leave(&mut self, key: Key, endpoint: Address) {
        self.born.remove(&key);
        self.next_token += 1;
        let stamp = self.next_token;
        self.left.insert(key, Left { endpoint, stamp, told: BTreeSet::new(), is_followed: false });
        self.left_order.push_back((stamp, key));
        while self.left.len() > MAX_LEFT || self.left_order.len() > 2 * MAX_LEFT {
            let Some((stamp, key)) = self.left_order.pop_front() else { break };
            if self.left.get(&key).is_some_and(|left| left.stamp == stamp) {
                self.left.remove(&key);
            }
        }
    }
}

impl<W> Exchange<W> {
    /// Whether an endpoint is on this node, whatever it does.
    #[must_use]
    pub fn is_present(&self, endpoint: &Address) -> bool {
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        self.endpoints.contains_key(&key) && self.address(key) == *endpoint
    }

    /// The endpoint with a number that has left this node.
    #[must_use]
    pub fn left(&self, key: Key) -> Option<Address> {
        self.moves.left.get(&key).map(|left| left.endpoint)
    }

    /// How often an endpoint has moved.
    #[must_use]
    pub fn epoch(&self, endpoint: &Address) -> u64 {
        self.moves.routes.get(endpoint).map_or(0, |route| route.epoch)
    }

    /// Starts a move: the endpoint receives and sends nothing until [`Exchange::thaw`] or until it
    /// is elsewhere. [`Command::Still`] says when it is still.
    ///
    /// # Errors
    /// When it is not here, or about to move already.
    pub fn freeze(&mut self, key: Key, out: &mut Vec<Command<W>>) -> Result<(), CallError> {
        let address = self.address(key);
        let endpoint = self.endpoints.get_mut(&key).ok_or(CallError::Closed)?;
        // Those of the DVK itself belong to their node.
        let bound = matches!(key.number, SERVICE | super::REGISTRY);
        if bound || !matches!(endpoint.phase, Phase::Active) {
            return Err(CallError::Busy { address });
        }
        endpoint.phase = Phase::Frozen(Frozen::default());
        self.moves.leaving.push(key);
        if !endpoint.draining {
            self.quiet(key, out);
        }
        Ok(())
    }

    /// No handler of a frozen endpoint runs any more: is there all that it has sent?
    pub(super) fn quiet(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        let own = self.place();
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        let Phase::Frozen(frozen) = &mut endpoint.phase else { return };
        if frozen.probes.is_some() {
            return;
        }
        // Answers to the markers of earlier moves count no more.
        let Moves { asked, leaving, .. } = &mut self.moves;
        asked.retain(
            |_, asked| !matches!(asked, Asked::Still(of) if *of == key || !leaving.contains(of)),
        );
        let token = self.moves.ask(Asked::Still(key));
        let notice = Notice::Flush { endpoint: None, token, asker: own };
        let mut probes = BTreeSet::new();
        for (node, incarnation) in &self.peers {
            if endpoint.reached & reach(*node) == 0 {
                continue;
            }
            let peer = Place { node: *node, incarnation: *incarnation };
            for lane in Lane::ALL {
                probes.insert((peer, lane));
                out.push(transmit(peer, lane, notice.frame()));
            }
        }
        frozen.probes = Some(probes);
        self.check_still(out);
    }

    /// Messages of an endpoint that were held have gone to a node now. If it is about to move, its markers were ahead of
    /// them, and say nothing.
    pub(super) fn sent_after_hold(&mut self, key: Key, to: NodeId, out: &mut Vec<Command<W>>) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        endpoint.reached |= reach(to);
        if let Phase::Frozen(Frozen { probes, still: false, .. }) = &mut endpoint.phase
            && probes.take().is_some()
        {
            self.quiet(key, out);
        }
    }

    pub(super) fn probed(&mut self, key: Key, by: Place, lane: Lane, out: &mut Vec<Command<W>>) {
        if let Some(Endpoint { phase: Phase::Frozen(frozen), .. }) = self.endpoints.get_mut(&key)
            && let Some(probes) = &mut frozen.probes
        {
            probes.remove(&(by, lane));
            self.check_still(out);
        }
    }

    /// Says so of every endpoint that has become still. While messages are held on this node, some
    /// of its own may be among them.
    pub(super) fn check_still(&mut self, out: &mut Vec<Command<W>>) {
        if self.moves.leaving.is_empty() || self.moves.holding > 0 {
            return;
        }
        let endpoints = &mut self.endpoints;
        self.moves.leaving.retain(|key| {
            let Some(endpoint) = endpoints.get_mut(key) else { return false };
            let Phase::Frozen(frozen) = &mut endpoint.phase else { return false };
            frozen.still = frozen.probes.as_ref().is_some_and(BTreeSet::is_empty);
            if frozen.still {
                out.push(Command::Still(*key));
            }
            !frozen.still
        });
    }

    /// What an endpoint that moves takes along, beside its messages: who may do what with it.
    #[must_use]
    pub fn permissions(&self, key: Key) -> Option<&Permissions> {
        self.endpoints.get(&key).map(|endpoint| &endpoint.permissions)
    }

    /// A move does not take place: the endpoint goes on here.
    pub fn thaw(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        let Phase::Frozen(frozen) = std::mem::take(&mut endpoint.phase) else { return };
        self.moves.leaving.retain(|leaving| *leaving != key);
        if frozen.closing {
            self.unbind(key, out);
        } else {
            self.resume(key, out);
        }
    }

    /// True if the end of an endpoint has to wait until it is decided where it is.
    pub(super) fn closes_later(&mut self, key: Key) -> bool {
        match self.endpoints.get_mut(&key) {
            Some(Endpoint { phase: Phase::Frozen(frozen), .. }) => {
                frozen.closing = true;
                true
            }
            _ => false,
        }
    }

    /// Gives an endpoint up of which nobody can say where it is.
    pub fn abandon(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        if let Some(endpoint) = self.endpoints.get_mut(&key) {
            endpoint.phase = Phase::Active;
            self.unbind(key, out);
        }
    }

    /// Agrees to take an endpoint that is at another place.
    ///
    /// # Errors
    /// [`Status::NoDc`] or [`Status::Busy`] when there is no room for it.
    pub fn expect(
        &mut self,
        endpoint: Address,
        from: Place,
        epoch: u64,
        permissions: Permissions,
    ) -> Result<(), Status> {
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        if !self.dcs.contains_key(&endpoint.dc) {
            return Err(Status::NoDc);
        }
        let other = self.moves.left.get(&key).is_some_and(|left| left.endpoint != endpoint);
        let full = self.endpoints.len() >= super::MAX_ENDPOINTS
            || self.moves.expected.len() >= MAX_EXPECTED
            || self.moves.expected.contains_key(&key);
        if other || full || self.endpoints.contains_key(&key) {
            return Err(Status::Busy);
        }
        let early = Vec::new();
        self.moves.expected.insert(key, Expected { endpoint, from, early, epoch, permissions });
        Ok(())
    }

    /// It does not come after all.
    pub fn expect_no_more(&mut self, endpoint: &Address, out: &mut Vec<Command<W>>) {
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        let expected = self.moves.expected.remove(&key);
        for (link, lane, passed) in expected.into_iter().flat_map(|expected| expected.early) {
            self.arrive(link, lane, passed, out);
        }
    }

    /// Keeps what came for an endpoint that may be here soon. Gives it back if there is none.
    pub(super) fn keep_early(&mut self, link: Place, lane: Lane, passed: Passed) -> Option<Passed> {
        if self.moves.expected.is_empty() {
            return Some(passed);
        }
        match self.moves.expected.get_mut(&passed.frame.key()) {
            Some(expected) if expected.early.len() < MAX_EARLY => {
                expected.early.push((link, lane, passed));
                None
            }
            _ => Some(passed),
        }
    }

    /// Tells everybody where an endpoint is now, as the registry has decided.
    pub fn announce(
        &mut self,
        endpoint: Address,
        place: Place,
        epoch: u64,
        out: &mut Vec<Command<W>>,
    ) {
        let notice = Notice::Moved { endpoint, place, epoch };
        for (node, incarnation) in &self.peers {
            let peer = Place { node: *node, incarnation: *incarnation };
            out.push(transmit(peer, Lane::Small, notice.frame()));
        }
        self.learn(endpoint, place, epoch, out);
    }

    /// Tells a node that has come where the endpoints are that have moved and whose names are kept
    /// here, and what was answered to it before it came.
    pub fn introduce(&mut self, node: NodeId, incarnation: u64, out: &mut Vec<Command<W>>) {
        let peer = Place { node, incarnation };
        let mut known: Vec<Notice> = Vec::new();
        for (endpoint, route) in &self.moves.routes {
            if self.endpoints.contains_key(&Key { dc: endpoint.dc, number: super::REGISTRY }) {
                let (place, epoch) = (route.place, route.epoch);
                known.push(Notice::Moved { endpoint: *endpoint, place, epoch });
            }
        }
        out.extend(known.iter().map(|notice| transmit(peer, Lane::Small, notice.frame())));
        self.linked(peer, out);
    }

    /// A frozen endpoint is at another place from now on: all that waits is sent there.
    pub(super) fn depart(&mut self, key: Key, place: Place, epoch: u64, out: &mut Vec<Command<W>>) {
        let own = self.place();
        let address = self.address(key);
        match self.endpoints.get(&key) {
            Some(Endpoint { phase: Phase::Frozen(Frozen { still: true, .. }), .. }) => {}
            _ => {
                // Nobody but its own node can have asked for that.
                self.statistics.malformed += 1;
                return;
            }
        }
        let Some(mut endpoint) = self.endpoints.remove(&key) else { return };
        self.moves.leave(key, address);
        for (id, _) in std::mem::take(&mut endpoint.inbox.receivers) {
            self.end_receive(id, ReceiveError::Closed, out);
        }
        for lane in Lane::ALL {
            let notice = Notice::Moved { endpoint: address, place, epoch };
            out.push(transmit(place, lane, notice.frame()));
        }
        let mut send = |kind, from: Address, sender, request, lane, body| {
            let frame = self.frame(kind, key.dc, from.number, key.number, request, body);
            let passed = Passed { source: from.birthplace(), sender, frame };
            out.push(transmit(place, lane, passed.wrap(own)));
        };
        for (source, bits) in endpoint.inbox.notifications() {
            send(Kind::Notify, source, own, bits, Lane::Small, Vec::new());
        }
        for Waiting { source, sender, kind, body, request, lane } in endpoint.inbox.drain() {
            send(frame_kind(kind), source, sender, request, lane, body);
        }
        for lane in Lane::ALL {
            out.push(transmit(place, lane, Notice::Handed { endpoint: address, epoch }.frame()));
        }
        for credit in endpoint.inbox.credit_due() {
            self.send_credit(address, credit, out);
        }
        self.moves.leave_to(address, place, epoch);
        out.push(Command::Settle(address));
    }

    /// An endpoint is here from now on: what has come for it already. `None` if nobody waited for it, and it is gone.
    pub(super) fn settle_in(
        &mut self,
        endpoint: Address,
        epoch: u64,
        out: &mut Vec<Command<W>>,
    ) -> Option<Vec<(Place, Lane, Passed)>> {
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        let is_this =
            |expected: &Expected| expected.endpoint == endpoint && expected.epoch == epoch;
        if !self.moves.expected.get(&key).is_some_and(is_this) {
            self.tell_gone(endpoint, Some(self.node), out);
            return None;
        }
        let expected = self.moves.expected.remove(&key)?;
        self.moves.left.remove(&key);
        if endpoint.birthplace() != self.place() {
            self.moves.born.insert(key, endpoint.birthplace());
        }
        let Expected { from, permissions, early, .. } = expected;
        let arriving = Arriving { from, handed: Default::default(), parked: Inbox::default() };
        let phase = Phase::Arriving(Box::new(arriving));
        self.endpoints.insert(key, Endpoint { phase, permissions, ..Endpoint::default() });
        if self.moves.is_over(from) {
            self.unbind(key, out);
            return None;
        }
        Some(early)
    }

    /// Whether what comes by a link has waited at an endpoint's old place.
    pub(super) fn is_handed_over(&self, key: Key, link: Place, lane: Lane) -> bool {
        matches!(self.endpoints.get(&key), Some(Endpoint { phase: Phase::Arriving(it), .. }) if it.is_handed_over(link, lane))
    }

    /// Whether a message has to wait apart: the endpoint has moved here, and others are before it.
    pub(super) fn park(&mut self, key: Key, link: Place, message: Waiting) -> Option<Waiting> {
        if let Some(Endpoint { phase: Phase::Arriving(arriving), .. }) =
            self.endpoints.get_mut(&key)
            && !arriving.is_handed_over(link, message.lane)
        {
            arriving.parked.push(message);
            return None;
        }
        Some(message)
    }

    fn handed(&mut self, link: Place, lane: Lane, endpoint: Address, out: &mut Vec<Command<W>>) {
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        let Some(state) = self.endpoints.get_mut(&key) else { return };
        let Phase::Arriving(arriving) = &mut state.phase else { return };
        if arriving.from != link {
            return;
        }
        arriving.handed[lane.index()] = true;
        if arriving.handed != [true; Lane::ALL.len()] {
            return;
        }
        let Phase::Arriving(mut arriving) = std::mem::take(&mut state.phase) else { return };
        for message in arriving.parked.drain() {
            state.inbox.push(message);
        }
        out.push(Command::Arrived(endpoint));
        self.resume(key, out);
    }

    /// An endpoint receives again: what has come meanwhile is there for those who wait.
    fn resume(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        if endpoint.handler {
            if !endpoint.draining {
                endpoint.draining = true;
                out.push(Command::Drain(key));
            }
            return;
        }
        let waiting: Vec<_> = endpoint.inbox.receivers.iter().copied().collect();
        for (id, from) in waiting {
            if let Some(taken) = self.take(key, from, out) {
                self.received(key, id, taken, out);
            }
        }
    }

    /// What another node, or this one, says about endpoints that move.
    pub(super) fn notice(
        &mut self,
        link: Place,
        lane: Lane,
        passed: Passed,
        out: &mut Vec<Command<W>>,
    ) {
        match Notice::parse(&passed.frame) {
            None => self.malformed(link, out),
            Some(Notice::Moved { endpoint, place, epoch }) => {
                self.learn(endpoint, place, epoch, out);
            }
            Some(Notice::Handed { endpoint, .. }) => self.handed(link, lane, endpoint, out),
            Some(Notice::Flushed { token, lane, epoch }) => {
                self.flushed(link, token, lane, epoch, out);
            }
            Some(Notice::Flush { endpoint, token, asker }) => {
                if let Some(endpoint) = endpoint.filter(|it| !self.is_present(it)) {
                    // In the same order as for a message, or the marker would overtake those that are kept.
                    let Some(passed) = self.keep_early(link, lane, passed) else { return };
                    let key = Key { dc: endpoint.dc, number: endpoint.number };
                    if self.left(key) == Some(endpoint) && self.moves.has_moved(&endpoint) {
                        return self.pass(&endpoint, lane, passed, out);
                    }
                    let gone = self.gone_frame(endpoint);
                    return self.answer_notice(asker, gone, out);
                }
                let epoch = endpoint.map_or(0, |it| self.epoch(&it));
                let answer = Notice::Flushed { token, lane, epoch }.frame();
                let own = self.place();
                self.answer_notice(asker, Passed { source: own, sender: own, frame: answer }, out);
            }
        }
    }

    fn answer_notice(&mut self, to: Place, passed: Passed, out: &mut Vec<Command<W>>) {
        let own = self.place();
        if to == own {
            self.arrive(own, Lane::Small, passed, out);
        } else {
            out.push(transmit(to, Lane::Small, passed.wrap(own)));
        }
    }

    /// Passes on what came for an endpoint that has left. Gives it back if there is none.
    pub(super) fn pass_on(
        &mut self,
        link: Place,
        lane: Lane,
        passed: Passed,
        out: &mut Vec<Command<W>>,
    ) -> Option<Passed> {
        let Frame { header, .. } = &passed.frame;
        let key = Key { dc: header.dc, number: header.destination };
        let Some(left) = self.moves.left.get_mut(&key) else { return Some(passed) };
        let endpoint = left.endpoint;
        left.is_followed = true;
        let Some(route) = self.moves.routes.get(&endpoint) else { return Some(passed) };
        // The one who sent it here does not know better, if it is not on its way already.
        let (place, epoch) = (route.place, route.epoch);
        // Attached processes are not told: what they say about that could not be believed.
        let asks = place != link && !is_process(link.incarnation);
        if asks && left.told.insert(link) {
            let notice = Notice::Moved { endpoint, place, epoch };
            out.push(transmit(link, Lane::Small, notice.frame()));
        }
        self.pass(&endpoint, lane, passed, out);
        None
    }

    fn gone_frame(&self, endpoint: Address) -> Passed {
        let frame = self.frame(Kind::Gone, endpoint.dc, endpoint.number, 0, 0, Vec::new());
        Passed { source: endpoint.birthplace(), sender: self.place(), frame }
    }

    /// An endpoint that has moved is gone: everybody hears so. `lost_with`: it has ended on its way, for want of that node,
    /// and nobody will answer the calls that it had received.
    pub(super) fn tell_gone(
        &mut self,
        endpoint: Address,
        lost_with: Option<NodeId>,
        out: &mut Vec<Command<W>>,
    ) {
        self.tell_all(endpoint, lost_with, out);
        self.ended_with(endpoint, lost_with, out);
        let key = Key { dc: endpoint.dc, number: endpoint.number };
        // Its number still says who it was, in answers to those who do not know yet.
        self.moves.leave(key, endpoint);
        self.forget(&endpoint, out);
        out.push(Command::Stale(endpoint));
        out.push(Command::Ended(endpoint));
    }

    /// A life of a node is over.
    pub(super) fn place_lost(&mut self, place: Place, out: &mut Vec<Command<W>>) {
        if !is_process(place.incarnation) {
            let over = self.moves.over.entry(place.node).or_default();
            *over = place.incarnation.max(*over);
        }
        let mut orphans = Vec::new();
        for (key, endpoint) in &mut self.endpoints {
            match &mut endpoint.phase {
                Phase::Arriving(arriving) if arriving.from == place => orphans.push(*key),
                Phase::Frozen(Frozen { probes: Some(probes), .. }) => {
                    probes.retain(|(peer, _)| *peer != place);
                }
                _ => {}
            }
        }
        orphans.sort_unstable();
        for key in orphans {
            self.unbind(key, out);
        }
        self.ways_lost(place, out);
        self.last_place_lost(place, out);
        self.check_still(out);
    }
}

/// The bit of a node in what is remembered of where an endpoint's messages went.
pub(super) fn reach(node: NodeId) -> u64 {
    1 << (node.0 % 64)
}

pub(super) fn frame_kind(kind: MessageKind) -> Kind {
    match kind {
        MessageKind::Post => Kind::Post,
        MessageKind::Call => Kind::Call,
        MessageKind::Send => Kind::Send,
        MessageKind::Notify => Kind::Notify,
    }
}
