//! The message exchange of one node: endpoints, calls, receivers, deadlines, credit.
//!
//! `W` is what the runtime needs to wake whoever waits; the exchange keeps it and gives it back once.
//! Commands are to be carried out in order, by the thread that made them arise.
//!
//! Flow control: a node may have [`super::inbox::WINDOW_MESSAGES`] messages (and a bound of bytes)
//! at one endpoint. Its own exchange counts and refuses what is above (back-pressure); the
//! receiver's enforces twice as much, so that only a node that breaks the rule notices. So a stalled
//! receiver delays nobody but those who send to it.

mod answers;
mod delivery;
mod direct;
mod endings;
mod manage;
mod moving;
mod probes;
mod remote;
mod routes;
#[cfg(test)]
mod tests;
mod types;
mod unlinked;

pub use answers::answer_elsewhere;
pub(crate) use answers::answer_header;
pub use direct::Met;
pub(crate) use endings::is_watch;
pub use manage::Manage;
pub use moving::{MAX_EXPECTED, MAX_LEFT};
pub use routes::MAX_ROUTES;
pub use types::{
    Command, EndpointStatistics, ExchangeStatistics, Key, MAX_ENDPOINTS, MAX_GONE, REGISTRY,
    Rejected, SERVICE, Submission,
};
pub(crate) use unlinked::is_passed_answer;

use super::Map;
use super::frame::{ENVELOPE, Frame, Header, Kind, MAX_MESSAGE, Status};
use super::inbox::{From, Inbox, MAX_RECEIVERS, Taken, WINDOW_BYTES, WINDOW_MESSAGES, Waiting};
use super::life::{belongs, is_process};
use super::passed::Passed;
use super::recent::Recent;
use super::rights::{Permissions, Rights, Sweep};
use crate::error::{CallError, ReceiveError};
use crate::ids::{Address, DcId, Lane, NodeId, Place};
use moving::{Moves, Phase, frame_kind, reach};
use routes::transmit;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Debug)]
struct Dc {
    members: Option<BTreeSet<NodeId>>,
}

#[derive(Debug, Default)]
struct Endpoint {
    inbox: Inbox,
    handler: bool,
    draining: bool,
    statistics: EndpointStatistics,
    permissions: Permissions,
    sweep: Sweep,
    phase: Phase,
    /// Nodes that it has sent something to, a bit for each of their numbers modulo 64.
    reached: u64,
    /// Lives that have asked to hear of its end.
    watchers: BTreeSet<Place>,
}

impl Endpoint {
    fn is_frozen(&self) -> bool {
        matches!(self.phase, Phase::Frozen(_))
    }
}

#[derive(Debug)]
struct Call<W> {
    waiter: W,
    source: Key,
    to: Address,
    deadline: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Receiver<W> {
    waiter: W,
    key: Key,
    from: From,
    deadline: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct Window {
    /// Something was sent since all was given back.
    used: bool,
    messages: usize,
    bytes: usize,
}

impl Window {
    fn is_full(&self) -> bool {
        self.messages >= WINDOW_MESSAGES || self.bytes >= WINDOW_BYTES
    }

    fn add(&mut self, bytes: usize) {
        self.used = true;
        self.messages += 1;
        self.bytes += bytes;
    }
}

/// So many endpoints for which nothing is under way are still counted for.
const IDLE_WINDOWS: usize = 64;

/// Most bytes of a message to an endpoint, and of its answers: the DVK's own bring whole messages.
fn most_bytes(endpoint: &Address) -> usize {
    MAX_MESSAGE + if endpoint.number == SERVICE { ENVELOPE } else { 0 }
}

/// State machine of one node's exchange.
#[derive(Debug)]
pub struct Exchange<W> {
    node: NodeId,
    incarnation: u64,
    dcs: Map<DcId, Dc>,
    endpoints: Map<Key, Endpoint>,
    calls: Map<u64, Call<W>>,
    receivers: Map<u64, Receiver<W>>,
    deadlines: BTreeSet<(u64, u64)>,
    windows: Map<Address, Window>,
    peers: BTreeMap<NodeId, u64>,
    /// Endpoints of peers that are known to be gone, in the order of their going.
    gone: VecDeque<Address>,
    /// The same of attached processes, apart so that these cannot push the others out; and processes that have ended.
    closed: Recent<Address>,
    exited: Recent<Place>,
    moves: Moves,
    unlinked: unlinked::Unlinked,
    next_number: u64,
    next_request: u64,
    endings: endings::Endings,
    statistics: ExchangeStatistics,
}

impl<W> Exchange<W> {
    /// The exchange of one life of a node.
    #[must_use]
    pub fn new(node: NodeId, incarnation: u64) -> Self {
        Exchange {
            node,
            incarnation,
            dcs: Map::default(),
            endpoints: Map::default(),
            calls: Map::default(),
            receivers: Map::default(),
            deadlines: BTreeSet::new(),
            windows: Map::default(),
            peers: BTreeMap::new(),
            gone: VecDeque::new(),
            closed: Recent::new(MAX_GONE),
            exited: Recent::new(MAX_GONE),
            moves: Moves::default(),
            unlinked: unlinked::Unlinked::default(),
            // Endpoints may outlive their node elsewhere: another life uses other numbers.
            next_number: (incarnation & 0xffff) << 32 | 1,
            next_request: 1,
            endings: endings::Endings::default(),
            statistics: ExchangeStatistics::default(),
        }
    }

    /// Opens a container; endpoints may be made in it, and every node may send to them.
    pub fn open_dc(&mut self, dc: DcId) {
        self.dcs.entry(dc).or_insert(Dc { members: None });
    }

    /// Whether a container is open.
    #[must_use]
    pub fn is_open(&self, dc: DcId) -> bool {
        self.dcs.contains_key(&dc)
    }

    /// From now on only these nodes (and this one) reach the container's endpoints here.
    pub fn restrict_dc(&mut self, dc: DcId, members: BTreeSet<NodeId>) {
        if let Some(state) = self.dcs.get_mut(&dc) {
            state.members = Some(members);
        }
    }

    /// Closes a container and all its endpoints here.
    pub fn close_dc(&mut self, dc: DcId, out: &mut Vec<Command<W>>) {
        let mut keys: Vec<Key> =
            self.endpoints.keys().filter(|key| key.dc == dc).copied().collect();
        keys.sort_unstable();
        // First of all: their own end counts more than that of whom they wait for.
        let mut receives: Vec<u64> = self
            .receivers
            .iter()
            .filter(|(_, receiver)| receiver.key.dc == dc)
            .map(|(id, _)| *id)
            .collect();
        receives.sort_unstable();
        for id in receives {
            self.end_receive(id, ReceiveError::Closed, out);
        }
        for key in keys {
            self.abandon(key, out);
        }
        self.dcs.remove(&dc);
    }

    /// Makes an endpoint. None: the container is not open, or too many endpoints exist.
    pub fn bind(&mut self, dc: DcId) -> Option<Key> {
        loop {
            let number = u64::from(self.node.0) << 48 | self.next_number;
            self.next_number += 1;
            let key = Key { dc, number };
            if !self.endpoints.contains_key(&key) && !self.moves.is_taken(key) {
                return self.bind_number(dc, number);
            }
        }
    }

    /// Makes the endpoint of a container's registry.
    pub fn bind_registry(&mut self, dc: DcId) -> Option<Key> {
        self.bind_number(dc, REGISTRY)
    }

    /// Makes the DVK's own endpoint of a container.
    pub fn bind_service(&mut self, dc: DcId) -> Option<Key> {
        self.bind_number(dc, SERVICE)
    }

    fn bind_number(&mut self, dc: DcId, number: u64) -> Option<Key> {
        let key = Key { dc, number };
        if !self.dcs.contains_key(&dc)
            || self.endpoints.len() >= MAX_ENDPOINTS
            || self.endpoints.contains_key(&key)
        {
            return None;
        }
        self.endpoints.insert(key, Endpoint::default());
        Some(key)
    }

    /// The address of an endpoint of this node.
    #[must_use]
    pub fn address(&self, key: Key) -> Address {
        let place = self.moves.birthplace(key).unwrap_or_else(|| self.place());
        let (node, incarnation) = (place.node, place.incarnation);
        Address { dc: key.dc, node, incarnation, number: key.number }
    }

    /// Whether messages can go to a life of a node, or of a process attached to one. Whether a
    /// process is there its node says, when something is sent to it; and an attached process has
    /// its node to say that of everybody.
    fn reaches(&self, node: NodeId, incarnation: u64) -> bool {
        let own = node == self.node;
        if is_process(self.incarnation) {
            return true;
        }
        let life = if own { Some(&self.incarnation) } else { self.peers.get(&node) };
        life.is_some_and(|life| belongs(incarnation, *life)) || !own && life == Some(&incarnation)
    }

    /// Ends an endpoint: its receivers and calls fail, those who called it hear that it is gone.
    pub fn unbind(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        if self.closes_later(key) {
            return;
        }
        let Some(mut endpoint) = self.endpoints.remove(&key) else { return };
        let address = self.address(key);
        for (id, _) in std::mem::take(&mut endpoint.inbox.receivers) {
            self.end_receive(id, ReceiveError::Closed, out);
        }
        let mut own: Vec<u64> =
            self.calls.iter().filter(|(_, call)| call.source == key).map(|(id, _)| *id).collect();
        own.sort_unstable();
        for id in own {
            self.end_call(id, true, out, |_| Err(CallError::Closed));
        }
        self.source_gone(address, out);
        let mut waiting: Vec<Waiting> = endpoint.inbox.drain().collect();
        let mut lost_with = None;
        if let Phase::Arriving(mut arriving) = endpoint.phase {
            lost_with = Some(arriving.from.node);
            waiting.extend(arriving.parked());
        }
        for message in waiting {
            self.refuse(&message, address, Status::NoEndpoint, out);
        }
        if self.moves.has_moved(&address) {
            self.windows.remove(&address);
            self.tell_gone(address, lost_with, out);
            return;
        }
        for watcher in &endpoint.watchers {
            self.tell_end(address, None, *watcher, out);
        }
        let senders: Vec<(NodeId, u64)> = endpoint.inbox.senders().collect();
        for (node, incarnation) in senders {
            if (node, incarnation) == (self.node, self.incarnation) {
                self.windows.remove(&address);
            } else if !endpoint.watchers.contains(&Place { node, incarnation }) {
                let frame = self.frame(Kind::Gone, key.dc, key.number, 0, 0, Vec::new());
                out.push(Command::Transmit { node, incarnation, lane: Lane::Small, frame });
            }
        }
    }

    /// A handler takes the endpoint's messages from now on.
    pub fn set_handler(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        endpoint.handler = true;
        let receivers = std::mem::take(&mut endpoint.inbox.receivers);
        let active = matches!(endpoint.phase, Phase::Active);
        endpoint.draining = active;
        for (id, _) in receivers {
            self.end_receive(id, ReceiveError::InHandler, out);
        }
        if active {
            out.push(Command::Drain(key));
        }
    }

    /// The next message for an endpoint's handler. Only the thread that was told to drain asks.
    pub fn next_for_handler(&mut self, key: Key, out: &mut Vec<Command<W>>) -> Option<Taken> {
        let taken = self.take(key, From::Any, out);
        if taken.is_none()
            && let Some(endpoint) = self.endpoints.get_mut(&key)
        {
            endpoint.draining = false;
            if !matches!(endpoint.phase, Phase::Active) {
                self.quiet(key, out);
            }
        }
        taken
    }

    /// Sends a message. `room`: whether the link to the destination's node takes more. Returns the
    /// number of a call or send, for [`Exchange::cancel`]; 0 for a post.
    ///
    /// # Errors
    /// When nothing was sent.
    #[allow(clippy::result_large_err)] // the message goes back to be tried again
    pub fn submit(
        &mut self,
        submission: Submission,
        mut waiter: Option<W>,
        room: bool,
        out: &mut Vec<Command<W>>,
    ) -> Result<u64, Rejected<W>> {
        let Submission { source, to, kind, lane, body, deadline } = &submission;
        if room
            && let Some(header) =
                self.submit_directly(*source, to, *kind, body.len(), *deadline, &mut waiter)
        {
            let (to, lane) = (to.birthplace(), *lane);
            out.push(transmit(to, lane, Frame { header, body: submission.body }));
            return Ok(header.request);
        }
        if let Err(error) = self.check(&submission, room) {
            return Err(Rejected { error, submission, waiter });
        }
        let window = self.windows.entry(submission.to).or_default();
        if window.is_full() {
            let error = CallError::Busy { address: submission.to };
            return Err(Rejected { error, submission, waiter });
        }
        let Submission { source, to, kind, lane, body, deadline } = submission;
        window.add(body.len());
        let place = self.moves.place_of(&to);
        if let Some(endpoint) = self.endpoints.get_mut(&source) {
            endpoint.statistics.sent += 1;
            endpoint.reached |= reach(place.node);
        }
        let mut request = 0;
        if let Some(waiter) = waiter {
            request = self.next_request;
            self.next_request += 1;
            self.end_at(deadline, request);
            self.calls.insert(request, Call { waiter, source, to, deadline, bytes: body.len() });
        }
        let (source, sender) = (self.address(source), self.place());
        if self.is_here(&to) {
            let key = Key { dc: to.dc, number: to.number };
            self.deliver(key, Waiting { source, sender, kind, body, request, lane }, out);
        } else {
            let frame =
                self.frame(frame_kind(kind), to.dc, source.number, to.number, request, body);
            let passed = Passed { source: source.birthplace(), sender, frame };
            self.pass(&to, lane, passed, out);
        }
        Ok(request)
    }

    fn check(&self, submission: &Submission, room: bool) -> Result<(), CallError> {
        let Submission { source, to, body, .. } = submission;
        let frozen = self.check_destination(*source, to)?.is_frozen();
        if body.len() > most_bytes(to) {
            return Err(CallError::TooLarge { size: body.len() });
        }
        if frozen || (!room && self.place_of(to) != self.place()) {
            return Err(CallError::Busy { address: *to });
        }
        Ok(())
    }

    /// Whether an endpoint may send to an address, as far as is known here; the endpoint.
    fn check_destination(&self, source: Key, to: &Address) -> Result<&Endpoint, CallError> {
        if source.dc != to.dc {
            return Err(CallError::OtherDc { from: source.dc, to: to.dc });
        }
        let endpoint = self.endpoints.get(&source).ok_or(CallError::Closed)?;
        if self.is_here(to) {
            let key = Key { dc: to.dc, number: to.number };
            return self.allows(&self.address(source), key, Rights::CALL).map(|()| endpoint);
        }
        self.check_address(to).map(|()| endpoint)
    }

    /// Whether messages would leave for an endpoint that was made elsewhere, or has moved.
    ///
    /// # Errors
    /// What they are refused with. No [`Command::Stale`] follows then, so such an address must not be cached.
    pub fn check_address(&self, to: &Address) -> Result<(), CallError> {
        if let Some(result) = self.check_way(to) {
            return result;
        }
        if self.reaches(to.node, to.incarnation) {
            return self.known_end(to).map_or(Ok(()), Err);
        }
        if to.node == self.node {
            return Err(CallError::NoEndpoint { address: *to });
        }
        match self.peers.get(&to.node) {
            Some(incarnation) if *incarnation > to.incarnation => {
                Err(CallError::NodeGone { node: to.node })
            }
            // It had moved, and ended there.
            None if self.gone.contains(to) => Err(CallError::NoEndpoint { address: *to }),
            _ => Err(CallError::NotConnected { node: to.node }),
        }
    }

    /// Sets pending bits at an endpoint.
    ///
    /// # Errors
    /// When the destination cannot be reached.
    pub fn notify(
        &mut self,
        source: Key,
        to: &Address,
        bits: u64,
        out: &mut Vec<Command<W>>,
    ) -> Result<(), CallError> {
        self.check_destination(source, to)?;
        let (source, sender) = (self.address(source), self.place());
        if self.is_here(to) {
            self.deliver_bits(Key { dc: to.dc, number: to.number }, source, bits, out);
        } else {
            let frame = self.frame(Kind::Notify, to.dc, source.number, to.number, bits, Vec::new());
            let passed = Passed { source: source.birthplace(), sender, frame };
            self.pass(to, Lane::Small, passed, out);
        }
        Ok(())
    }

    /// Takes the next message, or waits for it. Returns the number of a receive that waits.
    pub fn receive(
        &mut self,
        key: Key,
        from: From,
        deadline: u64,
        waiter: W,
        out: &mut Vec<Command<W>>,
    ) -> Option<u64> {
        let refusal = match self.endpoints.get(&key) {
            None => Some(ReceiveError::Closed),
            Some(endpoint) if endpoint.handler => Some(ReceiveError::InHandler),
            Some(endpoint) if endpoint.inbox.receivers.len() >= MAX_RECEIVERS => {
                Some(ReceiveError::TooMany)
            }
            Some(_) => None,
        };
        if let Some(error) = refusal {
            out.push(Command::Received { waiter, result: Err(error) });
            return None;
        }
        if let Some(taken) = self.take(key, from, out) {
            out.push(Command::Received { waiter, result: Ok(taken) });
            return None;
        }
        if let From::One(address) = from
            && let Some(error) = self.cannot_send(&address)
        {
            out.push(Command::Received { waiter, result: Err(error) });
            return None;
        }
        let id = self.next_request;
        self.next_request += 1;
        self.end_at(deadline, id);
        self.receivers.insert(id, Receiver { waiter, key, from, deadline });
        if let Some(endpoint) = self.endpoints.get_mut(&key) {
            endpoint.inbox.receivers.push_back((id, from));
        }
        if let From::One(source) = from {
            self.watch(key, source, out);
        }
        Some(id)
    }

    /// Takes a message that waits if it has at most so many bytes.
    pub fn take_short(
        &mut self,
        key: Key,
        most: usize,
        out: &mut Vec<Command<W>>,
    ) -> Option<Taken> {
        let next = self.endpoints.get(&key)?.inbox.next_length()?;
        (next <= most).then(|| self.take(key, From::Any, out)).flatten()
    }

    /// Whether a receive still waits.
    #[must_use]
    pub fn is_receiving(&self, id: u64) -> bool {
        self.receivers.contains_key(&id)
    }

    /// Why nothing can come from an endpoint, if nothing can.
    fn cannot_send(&self, source: &Address) -> Option<ReceiveError> {
        if self.is_present(source) {
            return None;
        }
        let Place { node, incarnation } = self.place_of(source);
        let here = node == self.node;
        if !here && !self.reaches(node, incarnation) {
            return Some(ReceiveError::NodeGone { node });
        }
        let gone = self.gone.contains(source)
            || self.known_end(source).is_some()
            || (here && (incarnation == self.incarnation || !self.reaches(node, incarnation)));
        gone.then_some(ReceiveError::Gone { address: *source })
    }

    /// Says when a call, send or receive is given up that was begun without a deadline (`u64::MAX`):
    /// most end so soon that none is needed.
    pub fn limit(&mut self, id: u64, deadline: u64) {
        let place = match self.calls.get_mut(&id) {
            Some(call) => &mut call.deadline,
            None => match self.receivers.get_mut(&id) {
                Some(receiver) => &mut receiver.deadline,
                None => return,
            },
        };
        let before = std::mem::replace(place, deadline);
        self.ended(before, id);
        self.end_at(deadline, id);
    }

    /// What waits is given up at a time; never at `u64::MAX`.
    fn end_at(&mut self, deadline: u64, id: u64) {
        if deadline != u64::MAX {
            self.deadlines.insert((deadline, id));
        }
    }

    fn ended(&mut self, deadline: u64, id: u64) {
        if deadline != u64::MAX {
            self.deadlines.remove(&(deadline, id));
        }
    }

    /// Ends a waiting call, send or receive. False if it has ended already.
    pub fn cancel(&mut self, id: u64, out: &mut Vec<Command<W>>) -> bool {
        self.give_up(id, ReceiveError::Cancelled, out, |address| CallError::Cancelled { address })
    }

    fn give_up(
        &mut self,
        id: u64,
        receive: ReceiveError,
        out: &mut Vec<Command<W>>,
        call: impl FnOnce(Address) -> CallError,
    ) -> bool {
        if self.calls.contains_key(&id) {
            self.end_call(id, true, out, |to| Err(call(to)));
            return true;
        }
        self.end_receive(id, receive, out)
    }

    /// Time goes on: calls and receives past their deadline end.
    pub fn tick(&mut self, now: u64, out: &mut Vec<Command<W>>) {
        self.tick_ways(now, out);
        while let Some((deadline, id)) = self.deadlines.first().copied() {
            if deadline > now {
                break;
            }
            self.deadlines.remove(&(deadline, id));
            self.give_up(id, ReceiveError::TimedOut, out, |address| CallError::TimedOut {
                address,
            });
        }
    }

    /// When [`Exchange::tick`] has something to do next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Figures.
    #[must_use]
    pub fn statistics(&self) -> ExchangeStatistics {
        ExchangeStatistics {
            endpoints: self.endpoints.len(),
            calls: self.calls.len(),
            ..self.statistics
        }
    }

    /// Figures of an endpoint.
    #[must_use]
    pub fn endpoint_statistics(&self, key: Key) -> Option<EndpointStatistics> {
        self.endpoints.get(&key).map(|endpoint| EndpointStatistics {
            waiting: endpoint.inbox.len(),
            ..endpoint.statistics
        })
    }

    fn give_back(&mut self, endpoint: Address, bytes: usize) {
        let Some(window) = self.windows.get_mut(&endpoint) else { return };
        window.messages = window.messages.saturating_sub(1);
        window.bytes = window.bytes.saturating_sub(bytes);
        if window.messages == 0 {
            *window = Window::default();
            // Whoever was called is mostly called again.
            if self.windows.len() > IDLE_WINDOWS {
                self.windows.remove(&endpoint);
            }
        }
    }

    fn frame(
        &self,
        kind: Kind,
        dc: DcId,
        source: u64,
        destination: u64,
        request: u64,
        body: Vec<u8>,
    ) -> Frame {
        let header = Header { kind, status: 0, sequence: 0, dc, source, destination, request };
        Frame { header, body }
    }
}
