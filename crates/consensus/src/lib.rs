//! A replicated log: openraft, stored in redb, over TLS connections between daemons.
//!
//! Commands and snapshots are opaque bytes here, and a [`Machine`] gives them meaning. This keeps openraft's generic
//! code in one crate.

#![forbid(unsafe_code)]

mod machine;
mod marks;
pub mod multiplex;
mod network;
mod replica;
mod store;
pub mod transport;
pub mod voters;
mod witness;

pub use machine::{Machine, Proposal, RequestId};
pub use replica::{Replica, View};
pub use store::Store;

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;

openraft::declare_raft_types!(
    pub(crate) Types: D = Proposal, R = Option<Vec<u8>>, Node = openraft::EmptyNode
);

/// Identifies one copy of the log: a random number, with the node's number in the low 16 bits.
///
/// A host whose log is lost or went back returns under a new id, so it cannot vote with amnesia.
pub type ReplicaId = u64;

/// The node that holds a replica.
#[must_use]
pub fn node_of(replica: ReplicaId) -> u16 {
    replica as u16
}

/// Encodes a record or a message.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("plain data can be encoded")
}

/// Decodes what [`encode`] made.
///
/// # Errors
/// The bytes are damaged or come from a newer release.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|error| {
        io::Error::other(format!("unreadable data, perhaps from a newer dvs ({error})"))
    })
}
