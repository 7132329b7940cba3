//! Endpoints of ordinary processes that can move.
//!
//! What an attached process makes by [`crate::Dc::endpoint`] is in an exchange of its own, whose word
//! nobody else takes: such an endpoint ends where it was made. One that is made by
//! [`crate::Dc::movable`] is the daemon's, and can do whatever the daemon's endpoints can. The process
//! asks for each of its messages ([`guest`]); the daemon lets each process do with its own endpoints
//! what it could do itself ([`host`]). So a move needs nothing new, and names, rights, waiting messages
//! and unanswered calls go along. It costs a question to the daemon for each message, also for each that
//! is sent ([`outbox`], [`sending`]).

pub(crate) mod guest;
pub(crate) mod host;
mod outbox;
mod sending;
#[cfg(test)]
mod tests;

use crate::core::exchange::Manage;
use crate::core::inbox::ReplyToken;
use crate::ids::{Address, Lane, NodeId};
use serde::{Deserialize, Serialize};

/// Most bytes of the state that comes from, or goes to, an attached process: it is one message.
pub const MAX_PROCESS_STATE: usize = 2 << 20;

/// Most calls of such endpoints that wait for their answers: a process keeps to it for all of them together, the
/// daemon holds each to it.
const MAX_CALLS: usize = 256;

/// What a process asks its daemon for.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HostRequest {
    /// An endpoint. The answer is its address.
    Open { name: Option<String> },
    /// A message of it, within so many nanoseconds, and with `more` as many as wait behind it and are
    /// short. `number` names the wait.
    Receive { endpoint: Address, number: u64, from: Option<Address>, wait: u64, more: bool },
    /// Such a wait is to end, or a call.
    Cancel { endpoint: Address, number: u64 },
    /// The answer to a call that was received at it; without a body, why there is none.
    Answer { endpoint: Address, token: ReplyToken, status: u8, body: Body },
    /// Something is to be done to it.
    Manage { endpoint: Address, what: Manage },
    /// Its figures.
    Statistics { endpoint: Address },
    /// It ends.
    Close { endpoint: Address },
    /// The process takes endpoints of a kind.
    Welcome { kind: String },
    /// A move begins: the answer comes when the endpoint is still, and the process has all messages
    /// that it was given.
    Freeze { endpoint: Address, wait: u64 },
    /// The move does not take place.
    Thaw { endpoint: Address },
    /// It does.
    Depart { endpoint: Address, to: NodeId, kind: String, state: Body, wait: u64 },
    /// The end of the call with this number, which is yet to be sent. Asked first, so that the daemon never
    /// keeps an answer.
    Await { endpoint: Address, number: u64 },
    /// It sends something. The answer comes at once, and says whether that was taken.
    Send { endpoint: Address, to: Address, what: Sent },
    /// The process takes endpoints of a kind no more.
    Withdraw { kind: String },
}

/// What an endpoint sends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Sent {
    Post {
        lane: Lane,
        body: Body,
    },
    /// A call that is awaited, for so many nanoseconds; with `rendezvous` a send.
    Call {
        number: u64,
        rendezvous: bool,
        lane: Lane,
        body: Body,
        wait: u64,
    },
    Bits(u64),
}

/// What a daemon asks an attached process for.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum GuestRequest {
    /// To make a service of a state. `number` names it until its endpoint comes.
    Take { number: u64, kind: String, state: Body },
    /// To serve: the endpoint is here.
    Start { number: u64, endpoint: Address, name: Option<String> },
    /// To forget the service: its endpoint does not come.
    Forget { number: u64 },
}

/// Bytes that are encoded as a block.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Body(#[serde(with = "serde_bytes")] pub(crate) Vec<u8>);

/// Plain data always has an encoding.
fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_stdvec(value).unwrap_or_default()
}
