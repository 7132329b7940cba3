//! One distributed container (DC): its home, and its part on each node.
//!
//! The node on which a DC was made is its home, where its file server and process manager run. Every node of the DC
//! has a part: a sandbox, a file-system client and a guest system. All of them communicate over DVK endpoints. The
//! process that hosts them, a daemon or a shim, provides a [`context::NodeContext`].

#![forbid(unsafe_code)]

mod adapters;
pub mod clock_offset;
pub mod context;
mod coordination;
pub mod counter;
mod dvk_socket;
pub mod fs;
pub mod guest;
pub mod handle;
mod hints;
pub mod home;
mod limits;
mod load;
pub mod member;
mod message_gate;
pub mod messages;
pub mod net;
mod output_barrier;
pub mod part;
pub mod preflight;
pub mod prewarm;
mod process_manager;
mod program;
pub mod sandbox;
mod send_queue;
mod supervisor;
pub mod takeover;
pub mod transport;
mod usage;
mod users;

pub use dvs_fs::tree::host::{is_hidden_on_host, is_private_place};
