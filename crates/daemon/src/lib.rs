//! The daemon of one node: control requests, the life cycle of containers, shims, and links to other daemons.

#![forbid(unsafe_code)]

mod control;
mod coordination;
pub mod deploy;
mod detached;
mod eligibility;
mod events;
mod guard;
mod images;
pub mod lifecycle;
mod listener;
pub mod logging;
mod machine;
mod moving;
mod page_stream;
mod peers;
mod periodic;
mod reconnect;
mod replication;
mod resizing;
mod services;
pub mod shim;
pub mod spawn;
mod state;
pub mod tunnel;
mod volumes;

pub use deploy::inventory;
pub use detached::portable;
pub use services::nodes_with_services;
