//! One address, one localhost and one port space over all nodes of a DC.
//!
//! Programs' connections and datagrams are the kernel's own. What is ours: the *server* at the DC's
//! home knows which socket has which port on which node; a *member* on every node asks it when a
//! program binds, listens or connects, and moves the packets whose other end is on another node
//! between the container's device and the links (the *switch*). How packets find the device is said
//! in [`dvs_container::network`].
//!
//! | part | what it does |
//! |---|---|
//! | [`core`] | the server and the members' routes, as pure state machines |
//! | [`switch`] | frames: checked, batched, queued within bounds |
//! | [`messages`] | what members and the server say to each other |
//! | [`outside`] | the way out of the DC |
//! | [`publish`] | the way in: ports of the host |
//! | [`datagrams`] | unix sockets without connections |
//! | [`streams`] | connections that are carried between nodes as bytes |
//! | [`lending`] | listening sockets that are passed to other nodes |
//! | [`member`] | one node's part: device, sockets that go, requests for the personality |
//!
//! `docs/guides/network.md` is the reference, and lists the known limits.

#![forbid(unsafe_code)]

pub mod core;
pub mod datagrams;
pub mod handover;
pub mod lending;
pub mod linger;
pub mod member;
pub mod messages;
pub mod outside;
pub mod publish;
pub mod streams;
pub mod switch;

pub use member::{
    Inbound, MakeSocket, Member, MemberConfig, Move, MoveError, SendError, Sockets, Transport,
    Unreachable, Way,
};
