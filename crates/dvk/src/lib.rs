//! The distributed virtualization kernel: endpoints and messages that do not care where they are.
//!
//! The stable API is [`attach()`], [`coordination`], and calls between named endpoints: [`Dc::endpoint`], [`Dc::bind`],
//! [`Dc::resolve`], [`Endpoint::call`], [`Endpoint::set_handler`] and [`Message::reply`]. Hidden items serve DVS itself
//! and its C library, and may change in any release.
//!
//! An endpoint lives in one distributed container (DC) and is found there by name. Whoever has its
//! [`Address`] can send to it, from the same process or from another node; nothing crosses from one
//! container to another. The vocabulary and the primitives are those of M3-IPC (Pessolani, *An
//! Architecture Model for a Distributed Virtualization System*).
//!
//! | primitive | |
//! |---|---|
//! | [`Endpoint::post`] | nobody waits; bounded, says `Busy` instead of blocking |
//! | [`Endpoint::send`] | rendezvous: returns when the message was received |
//! | [`Endpoint::call`] | send and wait for the answer (sendrec); [`Endpoint::call_with`] calls back |
//! | [`Endpoint::notify`] | sets bits at the destination; idempotent, never blocks |
//! | [`Endpoint::receive`] | from anybody or one; pending notifications first |
//! | [`Endpoint::set_handler`] | instead of `receive`: runs on the thread that delivers |
//! | [`Message::reply`] | answers a call; never blocks on a dead or slow client |
//! | [`Dc::bind`], [`Dc::bind_as`], [`Dc::resolve`] | names; endpoints that stand by for one |
//! | [`Endpoint::grant`], [`Endpoint::manage`] | who may call, copy, manage |
//! | [`Endpoint::share`], [`Endpoint::copy`] | memory, and copies between it |
//! | [`ByteStream`], [`StreamListener`] | what a pipe or a socket is, between endpoints |
//! | [`Endpoint::move_to`], [`Dc::welcome`] | an endpoint goes on at another node (for programs: [`Dc::movable`]) |
//! | [`coordination::Client`] | keys, leases, locks, elections and ordered multicast, by consensus |
//!
//! Whatever waits has a deadline and can be cancelled ([`Cancellation`]). Messages, copies, names, streams
//! and typed clients have async forms ([`Endpoint::call_async`], [`Dc::resolve_async`],
//! [`ByteStream::read_async`], [`typed::Caller::call_async`], ...), which run on any executor, need no thread,
//! and are cancelled by being dropped.
//!
//! A process gets endpoints in one of two ways. It *attaches* to its node's daemon ([`attach`]): that is
//! for programs, which the daemon need not trust, and costs them a line. Or it is a [`Node`] of the
//! cluster itself, with links to the others, which trust it: that is what a daemon does.
//!
//! # Promises
//! - Messages of one pair of endpoints on one [`Lane`] arrive in order, each once, as long as both
//!   nodes live; a cut and restored link loses, doubles and reorders nothing.
//! - An endpoint that moves is at one place at a time. Those who send to it notice a delay; as long as
//!   its old node lives, nothing is lost, doubled or reordered.
//! - When a node dies, calls to it fail with [`CallError::NodeGone`], when an attached process does
//!   with [`CallError::ProcessGone`]. A life of a node that was
//!   given up cannot come back.
//! - Every wait has a deadline, every queue a bound.
//! - The source of a message is vouched for by the DVK.
//!
//! The protocols are pure state machines in [`core`]; the rest drives them with threads and sockets.

#![forbid(unsafe_code)]

mod attach;
mod batch;
mod bytes;
mod cancel;
pub mod coordination;
#[doc(hidden)]
pub mod core;
mod dc;
mod deliver;
mod dial;
mod endpoint;
mod error;
mod here;
mod hosted;
mod ids;
mod lead;
mod listen;
mod message;
mod moving;
#[doc(hidden)]
pub mod mux;
mod node;
mod peer;
mod pending;
mod port;
mod region;
mod rerouting;
mod route;
mod service;
mod stream;
mod timer;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod typed;
mod versioned;

pub use attach::{AttachError, Attached, attach};
pub use dc::Dc;
pub use endpoint::Endpoint;
pub use error::{CallError, NameError};
pub use ids::Address;
pub use message::Message;

// The rest is public only for the other crates of DVS.
#[doc(hidden)]
pub use crate::core::exchange::{EndpointStatistics, ExchangeStatistics, Manage};
#[doc(hidden)]
pub use crate::core::frame::MAX_MESSAGE;
#[doc(hidden)]
pub use crate::core::inbox::MessageKind;
#[doc(hidden)]
pub use crate::core::link::{DownReason, LaneStatistics};
#[doc(hidden)]
pub use crate::core::registry::Role;
#[doc(hidden)]
pub use crate::core::rights::{Permit, Rights};
#[doc(hidden)]
pub use attach::AttachPoint;
#[doc(hidden)]
pub use batch::batched;
#[doc(hidden)]
pub use bytes::{ByteStream, StreamListener};
#[doc(hidden)]
pub use cancel::Cancellation;
#[doc(hidden)]
pub use dial::{Connector, LinkAddress};
#[doc(hidden)]
pub use error::{ConnectError, MoveError, ReceiveError};
#[doc(hidden)]
pub use hosted::MAX_PROCESS_STATE;
#[doc(hidden)]
pub use ids::{DcId, Lane, NodeId, Place};
#[doc(hidden)]
pub use message::ReplyTo;
#[doc(hidden)]
pub use moving::{MAX_STATE, Moving, Ticket, Welcomed};
#[doc(hidden)]
pub use node::{HostTimes, MAX_PEERS, Node, NodeConfig, NodeEvent};
#[doc(hidden)]
pub use pending::{Pending, PendingMessage};
#[doc(hidden)]
pub use region::{Access, Region, RegionAddress};
#[doc(hidden)]
pub use route::{Accepted, route_preface};
