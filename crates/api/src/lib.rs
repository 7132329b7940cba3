//! The control API of a node: request and response types, their framing, the client, and errors.
//!
//! Also the calls between daemons ([`rpc`]) and the handshake with a node started over ssh ([`tunnel`]).

#![forbid(unsafe_code)]

pub mod client;
pub mod coordination;
pub mod deploy;
pub mod error;
pub mod guest;
pub mod image;
pub mod level;
pub mod manage;
pub mod migration;
pub mod mounts;
pub mod names;
pub mod network;
pub mod path_bytes;
pub mod protocol;
pub mod replication;
pub mod rpc;
pub mod secret;
pub mod service;
pub mod settings;
pub mod sync;
pub mod text;
pub mod tunnel;
pub mod volume;
pub mod wire;

pub use error::{Error, ErrorKind, Failure};
