//! What comes from other nodes: their messages, their sessions' beginnings and ends.

use super::moving::Moves;
use super::{Call, Command, Exchange, Key, is_watch};
use crate::core::frame::{Frame, Header, Kind, Status};
use crate::core::inbox::{From, MessageKind, Waiting};
use crate::core::life::{ends_with, is_process};
use crate::core::passed::Passed;
use crate::core::rights::Rights;
use crate::error::{CallError, ReceiveError};
use crate::ids::{Address, DcId, Lane, NodeId, Place};

impl<W> Exchange<W> {
    /// A data frame from a life of another node.
    pub fn remote(
        &mut self,
        node: NodeId,
        incarnation: u64,
        lane: Lane,
        frame: Frame,
        out: &mut Vec<Command<W>>,
    ) {
        match self.meet(node, incarnation, lane, frame, out) {
            Ok(met) => out.push(met.into()),
            Err(frame) => self.remote_at_length(node, incarnation, lane, frame, out),
        }
    }

    /// What [`Exchange::meet`] has not taken.
    pub fn remote_at_length(
        &mut self,
        node: NodeId,
        incarnation: u64,
        lane: Lane,
        frame: Frame,
        out: &mut Vec<Command<W>>,
    ) {
        // The session may have ended while the frame was on its way from the link to here.
        if !self.reaches(node, incarnation) {
            return;
        }
        let link = Place { node, incarnation };
        match Passed::unwrap(link, frame) {
            Some(passed) => self.arrive(link, lane, passed, out),
            None => self.malformed(link, out),
        }
    }

    pub(super) fn malformed(&mut self, link: Place, out: &mut Vec<Command<W>>) {
        self.statistics.malformed += 1;
        // What attached processes send is checked by their node before it comes here.
        if link != self.place() && !is_process(link.incarnation) {
            out.push(Command::Malformed(link.node));
        }
    }

    /// A frame that came from another node, or went a way that ends here.
    pub(super) fn arrive(
        &mut self,
        link: Place,
        lane: Lane,
        passed: Passed,
        out: &mut Vec<Command<W>>,
    ) {
        let Header { kind, dc, source: number, destination, .. } = passed.frame.header;
        let key = Key { dc, number: destination };
        let mut passed = passed;
        let addressed =
            matches!(kind, Kind::Post | Kind::Call | Kind::Send | Kind::Notify | Kind::Cancel);
        if addressed && !self.endpoints.contains_key(&key) && self.admits(dc, link.node) {
            let back = self.keep_early(link, lane, passed);
            match back.and_then(|passed| self.pass_on(link, lane, passed, out)) {
                Some(back) => passed = back,
                None => return,
            }
        } else if addressed && self.moves.holding > 0 && self.admits(dc, link.node) {
            let Some(back) = self.hold_behind_passed(link, lane, passed) else { return };
            passed = back;
        }
        if kind == Kind::Notice {
            self.notice(link, lane, passed, out);
            return;
        }
        let Passed { source: Place { node, incarnation }, sender, frame } = passed;
        let Frame { header, body } = frame;
        let source = Address { dc, node, incarnation, number };
        let request = header.request;
        let kind = match header.kind {
            Kind::Post => MessageKind::Post,
            Kind::Call => MessageKind::Call,
            Kind::Send => MessageKind::Send,
            Kind::Reply => {
                self.answered(request, source, Status::parse(header.status), body, out);
                return;
            }
            Kind::Notify => {
                if self.admits(dc, link.node) && self.allows(&source, key, Rights::CALL).is_ok() {
                    self.deliver_bits(key, source, request, out);
                } else {
                    self.statistics.undeliverable += 1;
                }
                return;
            }
            Kind::Cancel => {
                if is_watch(&header) && self.admits(dc, link.node) {
                    self.watched(key, sender, out);
                } else if let Some(endpoint) = self.endpoints.get_mut(&key) {
                    endpoint.inbox.cancel(source, request);
                }
                return;
            }
            Kind::Credit => {
                self.credit(source, header.destination, request);
                return;
            }
            Kind::Gone => {
                self.hear_end(source, lane, &header, out);
                return;
            }
            Kind::Hello
            | Kind::Ack
            | Kind::Heartbeat
            | Kind::Goodbye
            | Kind::Relay
            | Kind::Ended
            | Kind::Passed
            | Kind::Notice
            | Kind::Packed => {
                self.malformed(link, out);
                return;
            }
        };
        // Whoever sent it is gone since, and waits for no answer.
        let orphan = self.moves.is_over(sender);
        if orphan && kind != MessageKind::Post {
            return;
        }
        let message = Waiting { source, sender, kind, body, request, lane };
        let refusal = if self.admits(dc, link.node) {
            match self.endpoints.get_mut(&key) {
                None => Some(Status::NoEndpoint),
                Some(endpoint) if !endpoint.permissions.allow(&source, Rights::CALL) => {
                    endpoint.statistics.refused += 1;
                    Some(Status::Denied)
                }
                Some(endpoint) if !endpoint.inbox.fits(sender.node, sender.incarnation, 2) => {
                    endpoint.statistics.refused += 1;
                    Some(Status::Busy)
                }
                Some(_) => None,
            }
        } else {
            Some(Status::NoDc)
        };
        let Some(status) = refusal else {
            if let Some(message) = self.park(key, link, message) {
                self.deliver(key, message, out);
            }
            return;
        };
        self.statistics.undeliverable += 1;
        let address = self.address(key);
        self.refuse(&message, address, status, out);
    }

    /// Whether a node may reach a container here.
    pub(crate) fn admits(&self, dc: DcId, node: NodeId) -> bool {
        self.dcs.get(&dc).is_some_and(|dc| {
            node == self.node || dc.members.as_ref().is_none_or(|members| members.contains(&node))
        })
    }

    /// A session with a life of a node began.
    pub fn peer_up(&mut self, node: NodeId, incarnation: u64) {
        self.peers.insert(node, incarnation);
        self.moves.has_returned(Place { node, incarnation });
    }

    /// The session with a life of a node ended, or an attached process did: calls to it fail, nothing
    /// of it is answered.
    pub fn peer_down(&mut self, node: NodeId, incarnation: u64, out: &mut Vec<Command<W>>) {
        if self.peers.get(&node) == Some(&incarnation) {
            self.peers.remove(&node);
        }
        let place = Place { node, incarnation };
        self.place_lost(place, out);
        let gone = |of: NodeId, life: u64| of == node && ends_with(life, incarnation);
        // Endpoints that had moved are seen to by now.
        let is_its = |moves: &Moves, address: &Address| {
            gone(address.node, address.incarnation) && !moves.has_moved(address)
        };
        let of_its = |(_, call): &(&u64, &Call<W>)| is_its(&self.moves, &call.to);
        let mut calls: Vec<u64> = self.calls.iter().filter(of_its).map(|(id, _)| *id).collect();
        calls.sort_unstable();
        for id in calls {
            self.end_call(id, false, out, |address| {
                Err(if is_process(address.incarnation) {
                    CallError::ProcessGone { address }
                } else {
                    CallError::NodeGone { node }
                })
            });
        }
        let mut receives: Vec<u64> = self
            .receivers
            .iter()
            .filter(|(_, receiver)| {
                matches!(&receiver.from, From::One(from) if is_its(&self.moves, from))
            })
            .map(|(id, _)| *id)
            .collect();
        receives.sort_unstable();
        for id in receives {
            let from = self.receivers.get(&id).map(|receiver| receiver.from);
            let error = match from {
                Some(From::One(address)) if is_process(address.incarnation) => {
                    ReceiveError::Gone { address }
                }
                _ => ReceiveError::NodeGone { node },
            };
            self.end_receive(id, error, out);
        }
        self.gone.retain(|address| !is_its(&self.moves, address));
        self.windows.retain(|address, _| !is_its(&self.moves, address));
        self.endings.watched.retain(|address| !is_its(&self.moves, address));
        for endpoint in self.endpoints.values_mut() {
            endpoint.watchers.retain(|watcher| !gone(watcher.node, watcher.incarnation));
            endpoint.inbox.senders_gone(gone);
            endpoint.permissions.node_gone(|address| is_its(&self.moves, address));
        }
    }

    /// An attached process has ended for good, and all that it sent has come.
    pub(crate) fn process_exited(&mut self, process: Place) {
        if is_process(process.incarnation) {
            self.exited.insert(process);
        }
    }

    /// How an endpoint of an attached process is known to have ended.
    pub(super) fn known_end(&self, &address: &Address) -> Option<CallError> {
        if self.exited.contains(&address.birthplace()) {
            return Some(CallError::ProcessGone { address });
        }
        self.closed.contains(&address).then_some(CallError::NoEndpoint { address })
    }

    fn credit(&mut self, endpoint: Address, posts: u64, bytes: u64) {
        if let Some(window) = self.windows.get_mut(&endpoint) {
            let number = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
            window.messages = window.messages.saturating_sub(number(posts));
            window.bytes = window.bytes.saturating_sub(number(bytes));
        }
    }
}
