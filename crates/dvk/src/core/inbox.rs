//! What waits at one endpoint: messages, pending notifications, receivers.

use super::life::is_process;
use crate::ids::{Address, Lane, NodeId, Place};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Most messages that one node may have waiting at one endpoint.
pub const WINDOW_MESSAGES: usize = 1024;
/// Above this many waiting bytes of one node no more are taken.
pub const WINDOW_BYTES: usize = 8 << 20;
/// A receiving node gives credit back after this part of the window; a process, which counts handoffs apart, after two
/// parts at the latest.
pub const CREDIT_PART: usize = 4;
/// Most sources whose notifications are pending at one endpoint.
pub const MAX_NOTIFIERS: usize = 16 << 10;
/// While senders that are gone have left so many windows of posts at an endpoint, no new process can send to it.
pub const MAX_LEFT_WINDOWS: usize = 8;
/// Most receivers that wait at one endpoint.
pub const MAX_RECEIVERS: usize = 1024;

/// How a message was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MessageKind {
    /// Nobody waits for it.
    Post,
    /// Its sender waits for an answer.
    Call,
    /// Its sender waits until it is received.
    Send,
    /// Pending bits; the body is empty.
    Notify,
}

/// Where an answer goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyToken {
    /// Who waits.
    pub caller: Address,
    /// Where the call was made: there it is answered, wherever the caller is by then.
    pub at: Place,
    /// Who was asked.
    pub server: Address,
    /// Number of the call at the caller's node.
    pub request: u64,
    /// The call's lane.
    pub lane: Lane,
}

/// A message that was taken from an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// Who sent it; vouched for by the DVK.
    pub source: Address,
    /// How.
    pub kind: MessageKind,
    /// Its content.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
    /// Bits of a notification, 0 otherwise.
    pub bits: u64,
    /// Where the answer to a call goes.
    pub reply: Option<ReplyToken>,
}

/// Whose messages a receiver wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum From {
    /// Anybody's.
    Any,
    /// Only this endpoint's.
    One(Address),
}

impl From {
    pub(crate) fn matches(self, source: &Address) -> bool {
        match self {
            From::Any => true,
            From::One(wanted) => wanted == *source,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) source: Address,
    /// Where it was sent, and its answer is waited for.
    pub(crate) sender: Place,
    pub(crate) kind: MessageKind,
    pub(crate) body: Vec<u8>,
    /// Number of the call or send at its node.
    pub(crate) request: u64,
    pub(crate) lane: Lane,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Share {
    messages: usize,
    bytes: usize,
    consumed: Consumed,
}

/// Posts that were received, and for which their sender has had no credit yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Consumed {
    pub(crate) posts: usize,
    pub(crate) bytes: usize,
}

impl Consumed {
    /// Adds more. All of them, if credit is due.
    #[inline]
    pub(crate) fn add(&mut self, more: Consumed) -> Option<Consumed> {
        self.posts += more.posts;
        self.bytes += more.bytes;
        let is_due =
            self.posts >= WINDOW_MESSAGES / CREDIT_PART || self.bytes >= WINDOW_BYTES / CREDIT_PART;
        is_due.then(|| std::mem::take(self))
    }
}

/// Credit that a sender's node gets back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Credit {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) posts: usize,
    pub(crate) bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Inbox {
    messages: VecDeque<Waiting>,
    notifiers: VecDeque<Address>,
    bits: BTreeMap<Address, u64>,
    shares: BTreeMap<(NodeId, u64), Share>,
    /// Of senders that are gone.
    left: Share,
    /// Receivers in the order of their coming.
    pub(crate) receivers: VecDeque<(u64, From)>,
}

impl Inbox {
    /// Whether one more message of a node fits, `slack` times the window being the bound.
    pub(crate) fn fits(&self, node: NodeId, incarnation: u64, slack: usize) -> bool {
        let (share, windows) = match self.shares.get(&(node, incarnation)) {
            Some(share) => (share, slack),
            None if is_process(incarnation) => (&self.left, MAX_LEFT_WINDOWS),
            None => return true,
        };
        share.messages < WINDOW_MESSAGES * windows && share.bytes < WINDOW_BYTES * windows
    }

    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn push(&mut self, message: Waiting) {
        let Place { node, incarnation } = message.sender;
        let share = self.shares.entry((node, incarnation)).or_default();
        share.messages += 1;
        share.bytes += message.body.len();
        self.messages.push_back(message);
    }

    /// The receiver that gets a message which has just come, if nothing waits before it and the first
    /// receiver wants it; that one leaves the queue. What is noted of the sender is the same as if the
    /// message had waited.
    pub(crate) fn hand_over(&mut self, source: &Address, sender: Place) -> Option<u64> {
        let (id, from) = *self.receivers.front()?;
        let next = self.messages.is_empty() && self.notifiers.is_empty();
        if !next || !from.matches(source) {
            return None;
        }
        self.note(sender);
        self.receivers.pop_front();
        Some(id)
    }

    /// Counts somebody among the senders, who hear of the endpoint's end.
    pub(crate) fn note(&mut self, Place { node, incarnation }: Place) {
        self.shares.entry((node, incarnation)).or_default();
    }

    /// Whether nothing and nobody waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.messages.is_empty() && self.notifiers.is_empty() && self.receivers.is_empty()
    }

    /// False when too many sources are pending.
    pub(crate) fn notify(&mut self, source: Address, bits: u64) -> bool {
        if let Some(pending) = self.bits.get_mut(&source) {
            *pending |= bits;
            return true;
        }
        if self.bits.len() >= MAX_NOTIFIERS {
            return false;
        }
        self.bits.insert(source, bits);
        self.notifiers.push_back(source);
        true
    }

    /// Bytes of the next message; none of a notification.
    pub(crate) fn next_length(&self) -> Option<usize> {
        if self.notifiers.is_empty() {
            return self.messages.front().map(|message| message.body.len());
        }
        Some(0)
    }

    /// The next thing for a receiver: pending notifications first, then messages in order.
    pub(crate) fn take(&mut self, from: From) -> Option<(Waiting, u64)> {
        if let Some(at) = self.notifiers.iter().position(|source| from.matches(source)) {
            let source = self.notifiers.remove(at)?;
            let bits = self.bits.remove(&source)?;
            let message = Waiting {
                source,
                sender: source.birthplace(),
                kind: MessageKind::Notify,
                body: Vec::new(),
                request: 0,
                lane: Lane::Small,
            };
            return Some((message, bits));
        }
        let at = self.messages.iter().position(|message| from.matches(&message.source))?;
        let message = self.messages.remove(at)?;
        self.uncount(&message);
        Some((message, 0))
    }

    fn uncount(&mut self, message: &Waiting) {
        let key = (message.sender.node, message.sender.incarnation);
        let share = self.shares.get_mut(&key).unwrap_or(&mut self.left);
        share.messages = share.messages.saturating_sub(1);
        share.bytes = share.bytes.saturating_sub(message.body.len());
    }

    /// Counts posts as consumed; credit is due now and then.
    pub(crate) fn consumed(&mut self, sender: Place, more: Consumed) -> Option<Credit> {
        let Place { node, incarnation } = sender;
        let share = self.shares.get_mut(&(node, incarnation))?;
        let Consumed { posts, bytes } = share.consumed.add(more)?;
        Some(Credit { node, incarnation, posts, bytes })
    }

    /// Takes back a call or send that its sender no longer waits for.
    pub(crate) fn cancel(&mut self, source: Address, request: u64) -> bool {
        let found = self.messages.iter().position(|message| {
            message.source == source
                && message.request == request
                && matches!(message.kind, MessageKind::Call | MessageKind::Send)
        });
        let Some(message) = found.and_then(|at| self.messages.remove(at)) else { return false };
        self.uncount(&message);
        true
    }

    /// Credit that was not given back yet, when the endpoint moves.
    pub(crate) fn credit_due(&mut self) -> Vec<Credit> {
        let mut due = Vec::new();
        for ((node, incarnation), share) in &mut self.shares {
            let Consumed { posts, bytes } = std::mem::take(&mut share.consumed);
            if posts > 0 {
                due.push(Credit { node: *node, incarnation: *incarnation, posts, bytes });
            }
        }
        due
    }

    /// Pending notifications, when the endpoint moves.
    pub(crate) fn notifications(&mut self) -> Vec<(Address, u64)> {
        let bits = std::mem::take(&mut self.bits);
        let pending = |source| Some((source, *bits.get(&source)?));
        self.notifiers.drain(..).filter_map(pending).collect()
    }

    /// Everything that waits, when the endpoint goes.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Waiting> + '_ {
        self.messages.drain(..)
    }

    /// The nodes that ever sent something, with their lives.
    pub(crate) fn senders(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        self.shares.keys().copied()
    }

    /// Senders (by node and life) are gone: their shares are forgotten, and what they still waited for
    /// is dropped.
    pub(crate) fn senders_gone(&mut self, gone: impl Fn(NodeId, u64) -> bool) {
        self.messages.retain(|message| {
            let Place { node, incarnation } = message.sender;
            message.kind == MessageKind::Post || !gone(node, incarnation)
        });
        self.shares.retain(|(node, life), _| !gone(*node, *life));
        self.left = Share::default();
        for Waiting { sender, body, .. } in &self.messages {
            if !self.shares.contains_key(&(sender.node, sender.incarnation)) {
                self.left.messages += 1;
                self.left.bytes += body.len();
            }
        }
    }
}
