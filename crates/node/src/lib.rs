//! The daemon of one node, and the way the command line speaks to it.
//!
//! A node hosts parts of distributed containers (DCs). The node on which a DC was made is its home:
//! its file-system server and process manager run there; every node of the DC has a sandbox, a
//! file-system client, a personality and the carriers of descriptors. All of them speak over the
//! DVK's endpoints.

#![forbid(unsafe_code)]

pub mod client;
mod clocks;
pub mod cluster;
mod control;
mod counter;
pub mod daemon;
mod dc;
mod detached;
mod durable;
mod events;
pub mod folders;
mod guard;
mod host;
mod hosts;
pub mod journal;
mod machine;
mod managed;
pub mod managing;
pub mod membership;
pub mod names;
pub mod networks;
mod path_bytes;
mod place;
pub mod protocol;
mod relinking;
mod removal;
pub mod settings;
pub mod shim;
pub mod snapshots;
mod standing;
mod streams;
mod stuck;
pub mod uplink;
pub mod volumes;
mod warm;
pub mod wire;

pub use dc::links::connect_files;
pub use dc::movable_files::{FilesMoveError, FilesWelcome, MovableFiles, MovingFiles};
pub use dc::preflight::preflight;
pub use dc::sandbox::missing_network;
pub use detached::{Kept, kept};
pub use dvs_fs::tree::host::{is_hidden_on_host, is_private_place};
