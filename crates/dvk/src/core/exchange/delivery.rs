//! Giving messages to those who wait for them, and ending calls and receives.

use super::moving::{Phase, reach};
use super::routes::transmit;
use super::{Command, Exchange, Key};
use crate::core::frame::{Kind, MAX_MESSAGE, Status};
use crate::core::inbox::{Consumed, Credit, From, MessageKind, ReplyToken, Taken, Waiting};
use crate::core::passed::Passed;
use crate::error::{CallError, ReceiveError};
use crate::ids::{Address, Lane, Place};

impl<W> Exchange<W> {
    pub(super) fn deliver(&mut self, key: Key, message: Waiting, out: &mut Vec<Command<W>>) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        let source = message.source;
        // Mostly one receiver waits, and nothing else does: it gets the message at once.
        if matches!(endpoint.phase, Phase::Active)
            && let Some(id) = endpoint.inbox.hand_over(&source, message.sender)
        {
            let taken = self.taken(key, message, 0, out);
            self.end_wait(id, Ok(taken), out);
            return;
        }
        endpoint.inbox.push(message);
        self.wake(key, source, out);
    }

    pub(super) fn deliver_bits(
        &mut self,
        key: Key,
        source: Address,
        bits: u64,
        out: &mut Vec<Command<W>>,
    ) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else {
            self.statistics.undeliverable += 1;
            return;
        };
        if !endpoint.inbox.notify(source, bits) {
            endpoint.statistics.refused += 1;
            return;
        }
        self.wake(key, source, out);
    }

    /// Something came: the first receiver that wants it gets it, or the handler runs.
    pub(super) fn wake(&mut self, key: Key, source: Address, out: &mut Vec<Command<W>>) {
        let Some(endpoint) = self.endpoints.get_mut(&key) else { return };
        if !matches!(endpoint.phase, Phase::Active) {
            return;
        }
        if endpoint.handler {
            if !endpoint.draining {
                endpoint.draining = true;
                out.push(Command::Drain(key));
            }
            return;
        }
        let wants = |from: &From| matches!(from, From::Any) || *from == From::One(source);
        let Some(at) = endpoint.inbox.receivers.iter().position(|(_, from)| wants(from)) else {
            return;
        };
        let Some((id, from)) = endpoint.inbox.receivers.get(at).copied() else { return };
        if let Some(taken) = self.take(key, from, out) {
            self.received(key, id, taken, out);
        }
    }

    /// A receiver that waited has its message.
    pub(super) fn received(&mut self, key: Key, id: u64, taken: Taken, out: &mut Vec<Command<W>>) {
        if let Some(endpoint) = self.endpoints.get_mut(&key) {
            endpoint.inbox.receivers.retain(|(waiting, _)| *waiting != id);
        }
        self.end_wait(id, Ok(taken), out);
    }

    /// Ends a receive that is not in its endpoint's queue any more.
    fn end_wait(
        &mut self,
        id: u64,
        result: Result<Taken, ReceiveError>,
        out: &mut Vec<Command<W>>,
    ) {
        if let Some(waiter) = self.end_receiver(id) {
            out.push(Command::Received { waiter, result });
        }
    }

    /// Who waits in a receive that ends, and is not in its endpoint's queue any more.
    pub(super) fn end_receiver(&mut self, id: u64) -> Option<W> {
        let receiver = self.receivers.remove(&id)?;
        self.ended(receiver.deadline, id);
        Some(receiver.waiter)
    }

    pub(super) fn take(
        &mut self,
        key: Key,
        from: From,
        out: &mut Vec<Command<W>>,
    ) -> Option<Taken> {
        let endpoint = self.endpoints.get_mut(&key)?;
        if !matches!(endpoint.phase, Phase::Active) {
            return None;
        }
        let (message, bits) = endpoint.inbox.take(from)?;
        Some(self.taken(key, message, bits, out))
    }

    /// A message, or a notification with its bits, goes to the endpoint's owner.
    pub(super) fn taken(
        &mut self,
        key: Key,
        message: Waiting,
        bits: u64,
        out: &mut Vec<Command<W>>,
    ) -> Taken {
        let (server, own) = (self.address(key), self.place());
        let Waiting { source, sender, kind, body, request, lane } = message;
        let mut credit = None;
        if let Some(endpoint) = self.endpoints.get_mut(&key) {
            endpoint.statistics.received += 1;
            endpoint.reached |= reach(sender.node);
            if kind == MessageKind::Post && sender != own {
                credit = endpoint.inbox.consumed(sender, Consumed { posts: 1, bytes: body.len() });
            }
        }
        let token = ReplyToken { caller: source, at: sender, server, request, lane };
        match kind {
            MessageKind::Post if sender == own => self.give_back(server, body.len()),
            MessageKind::Post => {
                if let Some(credit) = credit {
                    self.send_credit(server, credit, out);
                }
            }
            MessageKind::Send => self.answer(token, Status::Done, Vec::new(), out),
            MessageKind::Call | MessageKind::Notify => {}
        }
        let reply = (kind == MessageKind::Call).then_some(token);
        Taken { source, kind, body, bits, reply }
    }

    /// Gives credit back for posts that were received.
    pub(super) fn send_credit(
        &mut self,
        server: Address,
        credit: Credit,
        out: &mut Vec<Command<W>>,
    ) {
        let own = self.place();
        let Credit { node, incarnation, posts, bytes } = credit;
        let (posts, bytes) = (posts as u64, bytes as u64);
        let frame = self.frame(Kind::Credit, server.dc, server.number, posts, bytes, Vec::new());
        let passed = Passed { source: server.birthplace(), sender: own, frame };
        out.push(transmit(Place { node, incarnation }, Lane::Small, passed.wrap(own)));
    }

    pub(super) fn answered(
        &mut self,
        request: u64,
        server: Address,
        status: Status,
        body: Vec<u8>,
        out: &mut Vec<Command<W>>,
    ) {
        // Only the endpoint that was asked may answer.
        let Some(waiter) = self.end_answered(request, &server) else {
            self.statistics.stray_replies += 1;
            return;
        };
        if matches!(status, Status::NoEndpoint | Status::NoDc) {
            out.push(Command::Stale(server));
        }
        let address = server;
        let result = match status {
            Status::Done => Ok(body),
            Status::NoEndpoint => Err(CallError::NoEndpoint { address }),
            Status::NoDc => Err(CallError::NoDc { dc: address.dc, node: address.node }),
            Status::Busy => Err(CallError::Busy { address }),
            Status::Denied => Err(CallError::Denied { address }),
            Status::Dropped => Err(CallError::Dropped { address }),
            Status::TooLarge => Err(CallError::TooLarge { size: MAX_MESSAGE + 1 }),
        };
        out.push(Command::Finish { waiter, result });
    }

    /// Ends a call. `tell`: the destination shall drop it if it still waits there.
    pub(super) fn end_call(
        &mut self,
        id: u64,
        tell: bool,
        out: &mut Vec<Command<W>>,
        result: impl FnOnce(Address) -> Result<Vec<u8>, CallError>,
    ) {
        let Some(call) = self.calls.remove(&id) else { return };
        self.ended(call.deadline, id);
        self.give_back(call.to, call.bytes);
        if tell {
            let (to, source) = (call.to, self.address(call.source));
            if self.is_here(&to) {
                if let Some(endpoint) =
                    self.endpoints.get_mut(&Key { dc: to.dc, number: to.number })
                {
                    endpoint.inbox.cancel(source, id);
                }
            } else {
                let frame =
                    self.frame(Kind::Cancel, to.dc, source.number, to.number, id, Vec::new());
                let sender = self.place();
                let passed = Passed { source: source.birthplace(), sender, frame };
                self.pass(&to, Lane::Small, passed, out);
            }
        }
        out.push(Command::Finish { waiter: call.waiter, result: result(call.to) });
    }

    /// An endpoint ended: those who wait for its messages alone wait in vain.
    pub(super) fn source_gone(&mut self, source: Address, out: &mut Vec<Command<W>>) {
        let mut waiting: Vec<u64> = self
            .receivers
            .iter()
            .filter(|(_, receiver)| receiver.from == From::One(source))
            .map(|(id, _)| *id)
            .collect();
        waiting.sort_unstable();
        for id in waiting {
            self.end_receive(id, ReceiveError::Gone { address: source }, out);
        }
    }

    pub(super) fn end_receive(
        &mut self,
        id: u64,
        error: ReceiveError,
        out: &mut Vec<Command<W>>,
    ) -> bool {
        let Some(receiver) = self.receivers.get(&id) else { return false };
        if let Some(endpoint) = self.endpoints.get_mut(&receiver.key) {
            endpoint.inbox.receivers.retain(|(waiting, _)| *waiting != id);
        }
        self.end_wait(id, Err(error), out);
        true
    }
}
