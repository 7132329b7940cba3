//! Moving one end of a TCP connection to another node, unnoticed by the other end.
//!
//! | step | node | call | afterwards |
//! |---|---|---|---|
//! | 1 | old | [`Member::begin_move`] | nothing has changed |
//! | 2 | new | [`Member::hold`] | frames for the end wait there |
//! | 3 | old | [`Member::redirect`] | its frames are forwarded; its socket acknowledges what it has, and is mute |
//! | 4 | both | [`dvs_sys::repair`] | the connection is in the new socket |
//! | 5 | new | [`Member::release`] | it gets what has waited; all nodes send to it directly |
//!
//! Until the old socket is closed, [`Member::cancel_move`] keeps the connection there. If the other end is
//! outside the DC, the daemon's socket that stands for it stays on its node.

use super::Member;
use crate::messages::{Notice, Protocol};
use crate::switch::flows::{FlowError, Flows, Location, Verdict};
use crate::switch::frame;
use dvs_container::network::moved::End;
use dvs_container::network::{CLIENTS_MARK, GATEWAY_MAC, mac_of, mark_of, node_of};
use dvs_sys::error::SysError;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::netlink::route::{self, Rule};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::os::fd::AsFd;
use std::sync::MutexGuard;
use std::time::Duration;

/// One move; it goes to the new node with the connection's image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    end: End,
    from: Location,
    to: u16,
    /// Where the other end is, unless the flow table knows better.
    peer: u16,
}

impl Move {
    fn arrival(&self) -> Location {
        Location { version: self.from.version.saturating_add(1), node: self.to }
    }
}

/// Why a step of a move was not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    /// The destination.
    #[error("node {0} is no other living node of this container; choose one that is")]
    NoNode(u16),
    /// The flow table.
    #[error(transparent)]
    Flow(#[from] FlowError),
    /// The kernel.
    #[error("moving a connection: {0}")]
    Kernel(#[from] SysError),
}

/// The flow table and what belongs to it in this node's kernel.
#[derive(Default)]
pub(crate) struct Moved {
    pub(crate) flows: Flows,
    rules: BTreeMap<End, Vec<Rule>>,
    /// The ends that are here, by their sockets' cookies.
    pub(super) sockets: HashMap<u64, End>,
}

impl Member {
    /// Describes the move of a connected TCP socket of this node.
    ///
    /// # Errors
    /// `NoNode`; `Kernel` if it is not connected.
    pub fn begin_move(&self, socket: &impl AsFd, to: u16) -> Result<Move, MoveError> {
        if !self.wire.others().any(|node| node == to) {
            return Err(MoveError::NoNode(to));
        }
        let end = End::new(inet::local_address(socket)?, inet::peer_address(socket)?);
        let version = self.moved().flows.location(end).map_or(0, |at| at.version);
        let peer = node_of(inet::mark(socket)?).unwrap_or(self.here());
        Ok(Move { end, from: Location { version, node: self.here() }, to, peer })
    }

    /// Holds the frames of an end that is to come here, and marks the unused socket that will take it.
    ///
    /// # Errors
    /// See [`MoveError`].
    pub fn hold(&self, step: &Move, socket: &impl AsFd) -> Result<(), MoveError> {
        let mark = match step.peer {
            node if node != self.here() => mark_of(node),
            _ if frame::is_own(step.end.peer.ip()) => 0,
            _ => CLIENTS_MARK,
        };
        inet::set_mark(socket, mark)?;
        let mut moved = self.moved();
        moved.flows.hold(step.end, step.from, now())?;
        Ok(self.update_rules(&mut moved, step.end)?)
    }

    /// Sends all that is for an end of this node to the node that holds it.
    ///
    /// # Errors
    /// See [`MoveError`].
    pub fn redirect(&self, step: &Move, socket: &impl AsFd) -> Result<(), MoveError> {
        let mut moved = self.moved();
        moved.flows.set(step.end, step.arrival())?;
        self.set_rules(&mut moved, step.end, &[step.end.way(self.here(), step.to)])?;
        // Between the last segment that it gets and its silence: the new socket does not know that one is owed, and
        // a peer that holds small writes back until then (RFC 896) would wait for its timer.
        inet::acknowledge_now(socket)?;
        drop(moved);
        self.relocate(step.end, step.arrival())
    }

    /// The end is in this socket now.
    ///
    /// # Errors
    /// See [`MoveError`].
    pub fn release(&self, step: &Move, socket: &impl AsFd) -> Result<(), MoveError> {
        self.settle(step.end, step.arrival(), socket)
    }

    /// The end stays in its old socket after all; the new node sends back what it has held.
    ///
    /// # Errors
    /// See [`MoveError`].
    pub fn cancel_move(&self, step: &Move, socket: &impl AsFd) -> Result<(), MoveError> {
        let version = step.arrival().version.saturating_add(1);
        self.settle(step.end, Location { version, ..step.from }, socket)
    }

    fn settle(&self, end: End, at: Location, socket: &impl AsFd) -> Result<(), MoveError> {
        let cookie = SocketInfo::of(socket)?.cookie;
        self.listen_for_ends(Protocol::Tcp);
        self.relocate(end, at)?;
        self.moved().sockets.insert(cookie, end);
        self.tell_others(&Notice::Moved(end, at));
        Ok(())
    }

    pub(super) fn relocate(&self, end: End, at: Location) -> Result<(), MoveError> {
        let mut moved = self.moved();
        let held = moved.flows.set(end, at)?;
        moved.sockets.retain(|_, its| *its != end);
        self.update_rules(&mut moved, end)?;
        // Under the lock, so that no frame that arrives now overtakes them.
        for mut frame in held {
            self.pass_moved(&mut moved.flows, end, &mut frame);
        }
        drop(moved);
        self.reserve_ports();
        Ok(())
    }

    /// Passes on a frame that has arrived for an end of a connection in the flow table.
    pub(super) fn pass_moved(&self, flows: &mut Flows, end: End, frame: &mut [u8]) {
        match flows.arrived(end, frame, self.here()) {
            Verdict::Held => {}
            Verdict::Dropped => self.wire.count_dropped(),
            Verdict::Forward(node) => self.forward(node, frame),
            Verdict::Deliver => {
                if frame::is_own(end.own.ip()) {
                    frame::address_for_device(frame);
                } else {
                    frame::address(frame, GATEWAY_MAC, mac_of(self.here()));
                }
                self.give(frame);
            }
        }
    }

    /// A socket is gone; if it had moved here, all nodes forget that in a while.
    pub(super) fn moved_socket_gone(&self, cookie: u64) {
        let mut moved = self.moved();
        let Some(end) = moved.sockets.remove(&cookie) else { return };
        let Some(at) = moved.flows.location(end) else { return };
        drop(moved);
        self.close_flow(end, at.version);
        self.tell_others(&Notice::Closed(end, at.version));
    }

    pub(super) fn close_flow(&self, end: End, version: u64) {
        self.moved().flows.close(end, version, now());
    }

    /// Forgets the ends that were closed, or lost with their node, a while ago.
    pub(super) fn expire_flows(&self) {
        let mut moved = self.moved();
        let lost: Vec<_> =
            moved.flows.ends().filter(|(_, at)| self.wire.is_lost(at.node)).collect();
        for (end, at) in lost {
            moved.flows.close(end, at.version, now());
        }
        for end in moved.flows.expire(now()) {
            if let Err(error) = self.update_rules(&mut moved, end) {
                log::warn!("forgetting a moved connection: {error}");
            }
        }
        drop(moved);
        self.reserve_ports();
    }

    /// Makes the kernel's rules for an end agree with the table.
    fn update_rules(&self, moved: &mut Moved, end: End) -> Result<(), SysError> {
        let mut wanted = Vec::new();
        if let Some(at) = moved.flows.location(end) {
            wanted.push(end.way(self.here(), at.node));
            wanted.extend(
                (at.node != self.here() && !moved.flows.is_held(end)).then(|| end.silence()),
            );
        }
        self.set_rules(moved, end, &wanted)
    }

    /// New ones come before old ones go.
    fn set_rules(&self, moved: &mut Moved, end: End, wanted: &[Rule]) -> Result<(), SysError> {
        let netlink = self.routing.lock().unwrap();
        let rules = moved.rules.entry(end).or_default();
        for rule in wanted {
            if !rules.contains(rule) {
                route::add_rule(&netlink, rule)?;
                rules.push(rule.clone());
            }
        }
        while let Some(place) = rules.iter().position(|rule| !wanted.contains(rule)) {
            route::remove_rule(&netlink, &rules.remove(place))?;
        }
        if rules.is_empty() {
            moved.rules.remove(&end);
        }
        Ok(())
    }

    fn tell_others(&self, notice: &Notice) {
        self.wire.others().for_each(|node| self.transport.notify(node, notice));
    }

    pub(crate) fn moved(&self) -> MutexGuard<'_, Moved> {
        self.moved.lock().unwrap()
    }
}

fn now() -> Duration {
    Duration::from_nanos(dvs_sys::clock::monotonic().unsigned_abs())
}
