//! The short way of a message: what most of them need, and nothing else.
//!
//! Between two processes of one node all the rest takes longer than the message's own way from one
//! core to the other. So each function here either does the usual thing in one step, or changes
//! nothing and leaves the message to the long way, which can do everything.

use super::moving::{Phase, frame_kind, reach};
use super::{Call, Command, Exchange, Key};
use crate::core::frame::{Frame, Header, Kind, MAX_MESSAGE, Status};
use crate::core::inbox::{self, Consumed, MessageKind, Taken, Waiting};
use crate::core::rights::Rights;
use crate::error::CallError;
use crate::ids::{Address, Lane, NodeId, Place};
use std::collections::hash_map::Entry;

/// What a frame has brought to somebody who waited for it.
#[derive(Debug)]
pub enum Met<W> {
    /// The answer to a call, or that a send was received.
    Answer {
        /// Who waits.
        waiter: W,
        /// The answer.
        body: Vec<u8>,
    },
    /// A message for a receiver.
    Message {
        /// Who waits.
        waiter: W,
        /// The message.
        taken: Taken,
    },
    /// A message for a handler: see [`Command::Handle`].
    Handle(Key, Taken),
}

impl<W> Exchange<W> {
    /// Sends a message of so many bytes to a place elsewhere where the endpoint was made, as its own
    /// process does. Returns its header; the caller sends it, with the body, to that place. None, and the
    /// waiter stays: [`Exchange::submit`] knows what to do.
    pub fn submit_directly(
        &mut self,
        source: Key,
        to: &Address,
        kind: MessageKind,
        length: usize,
        deadline: u64,
        waiter: &mut Option<W>,
    ) -> Option<Header> {
        if length > MAX_MESSAGE || !self.is_straight(source, to) {
            return None;
        }
        let endpoint = self.endpoints.get_mut(&source)?;
        if endpoint.is_frozen() {
            return None;
        }
        let window = self.windows.entry(*to).or_default();
        if window.is_full() {
            return None;
        }
        window.add(length);
        endpoint.statistics.sent += 1;
        endpoint.reached |= reach(to.node);
        let mut request = 0;
        if let Some(waiter) = waiter.take() {
            request = self.next_request;
            self.next_request += 1;
            self.end_at(deadline, request);
            self.calls.insert(request, Call { waiter, source, to: *to, deadline, bytes: length });
        }
        Some(Header {
            kind: frame_kind(kind),
            status: 0,
            sequence: 0,
            dc: to.dc,
            source: source.number,
            destination: to.number,
            request,
        })
    }

    /// Takes a data frame from a life of another node if it brings an answer that is waited for, or a
    /// message for a receiver or handler of an endpoint where nothing waits. Any other comes back,
    /// for [`Exchange::remote_at_length`].
    ///
    /// # Errors
    /// The frame.
    #[allow(clippy::result_large_err)] // as large as what is there when all goes well
    pub fn meet(
        &mut self,
        node: NodeId,
        incarnation: u64,
        lane: Lane,
        frame: Frame,
        out: &mut Vec<Command<W>>,
    ) -> Result<Met<W>, Frame> {
        let Header { kind, status, dc, source, destination, request, .. } = frame.header;
        let (link, source) =
            (Place { node, incarnation }, Address { dc, node, incarnation, number: source });
        let kind = match kind {
            Kind::Reply if status == Status::Done as u8 && self.reaches(node, incarnation) => {
                return match self.end_answered(request, &source) {
                    Some(waiter) => Ok(Met::Answer { waiter, body: frame.body }),
                    None => Err(frame),
                };
            }
            Kind::Post => MessageKind::Post,
            Kind::Call => MessageKind::Call,
            Kind::Send => MessageKind::Send,
            _ => return Err(frame),
        };
        let key = Key { dc, number: destination };
        let open = self.is_heard(&source);
        let endpoint = self.endpoints.get_mut(&key).filter(|endpoint| {
            open && matches!(endpoint.phase, Phase::Active)
                && endpoint.permissions.allow(&source, Rights::CALL)
        });
        let Some(endpoint) = endpoint else { return Err(frame) };
        let message = |body| Waiting { source, sender: link, kind, body, request, lane };
        // A send would count as received, although the endpoint may end before its handler has it.
        if endpoint.handler
            && !endpoint.draining
            && kind != MessageKind::Send
            && endpoint.inbox.is_idle()
        {
            endpoint.draining = true;
            endpoint.inbox.note(link);
            return Ok(Met::Handle(key, self.taken(key, message(frame.body), 0, out)));
        }
        let receiver = endpoint.inbox.hand_over(&source, link);
        let Some(waiter) = receiver.and_then(|id| self.end_receiver(id)) else { return Err(frame) };
        Ok(Met::Message { waiter, taken: self.taken(key, message(frame.body), 0, out) })
    }

    /// Whether messages from an endpoint here to one elsewhere go to where that was made, and nothing speaks
    /// against them.
    fn is_straight(&self, source: Key, to: &Address) -> bool {
        source.dc == to.dc
            && to.birthplace() != self.place()
            && self.moves.routes.is_empty()
            && self.moves.birthplace(source).is_none()
            && self.reaches(to.node, to.incarnation)
            && self.known_end(to).is_none()
    }

    /// Whether messages that an endpoint sends from where it was made are delivered as they come.
    fn is_heard(&self, source: &Address) -> bool {
        self.reaches(source.node, source.incarnation)
            && self.admits(source.dc, source.node)
            && !self.moves.is_over(source.birthplace())
            && self.moves.holding == 0
    }

    /// Whether an endpoint may make one call that the exchange is not told of, unless it takes long
    /// ([`Exchange::adopt_call`]).
    pub(crate) fn may_call(&self, source: Key, to: &Address) -> bool {
        self.is_straight(source, to)
            && self.endpoints.get(&source).is_some_and(|endpoint| !endpoint.is_frozen())
            && self.windows.get(to).is_none_or(|window| !window.is_full())
    }

    /// Such a call of so many bytes, under a number that the exchange does not use, is waited for from now on,
    /// without a deadline yet.
    pub(crate) fn adopt_call(
        &mut self,
        request: u64,
        source: Key,
        to: &Address,
        bytes: usize,
        waiter: W,
        out: &mut Vec<Command<W>>,
    ) {
        self.windows.entry(*to).or_default().add(bytes);
        self.calls.insert(request, Call { waiter, source, to: *to, deadline: u64::MAX, bytes });
        if !self.endpoints.contains_key(&source) {
            self.end_call(request, true, out, |_| Err(CallError::Closed));
        }
    }

    /// Whether the next message for an endpoint would go to a receiver that comes now.
    pub(crate) fn is_idle(&self, key: Key) -> bool {
        self.endpoints.get(&key).is_some_and(|endpoint| {
            matches!(endpoint.phase, Phase::Active) && !endpoint.handler && endpoint.inbox.is_idle()
        })
    }

    /// Whether a receiver may take messages of a source by itself. That source hears of the endpoint's end then.
    pub(crate) fn may_take(&mut self, key: Key, source: &Address) -> bool {
        let open = self.is_heard(source) && self.is_idle(key);
        let endpoint = self.endpoints.get_mut(&key);
        endpoint
            .filter(|endpoint| open && endpoint.permissions.allow(source, Rights::CALL))
            .map(|endpoint| endpoint.inbox.note(source.birthplace()))
            .is_some()
    }

    /// A receiver has taken posts of a sender by itself.
    pub(crate) fn took_posts(
        &mut self,
        key: Key,
        sender: Place,
        posts: Consumed,
        out: &mut Vec<Command<W>>,
    ) {
        let endpoint = self.endpoints.get_mut(&key);
        if let Some(credit) = endpoint.and_then(|it| it.inbox.consumed(sender, posts)) {
            self.send_credit(self.address(key), credit, out);
        }
    }

    /// The next message of an endpoint without a handler, if one waits.
    pub(crate) fn take_waiting(
        &mut self,
        key: Key,
        from: inbox::From,
        out: &mut Vec<Command<W>>,
    ) -> Option<Taken> {
        self.endpoints.get(&key).filter(|endpoint| !endpoint.handler)?;
        self.take(key, from, out)
    }

    /// A call was answered by an endpoint, which must be the one that was asked: who waits for it.
    pub(super) fn end_answered(&mut self, request: u64, server: &Address) -> Option<W> {
        let Entry::Occupied(call) = self.calls.entry(request) else { return None };
        if call.get().to != *server {
            return None;
        }
        let call = call.remove();
        self.ended(call.deadline, request);
        self.give_back(*server, call.bytes);
        Some(call.waiter)
    }
}

impl<W> From<Met<W>> for Command<W> {
    fn from(met: Met<W>) -> Self {
        match met {
            Met::Answer { waiter, body } => Command::Finish { waiter, result: Ok(body) },
            Met::Message { waiter, taken } => Command::Received { waiter, result: Ok(taken) },
            Met::Handle(key, taken) => Command::Handle(key, taken),
        }
    }
}
