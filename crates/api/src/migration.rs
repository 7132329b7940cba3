//! Messages for live migration.

use serde::{Deserialize, Serialize};

/// A request about a migration in one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationRequest {
    /// Start moving a process. The migration continues if the client goes away.
    Start {
        /// The pid inside the container.
        pid: u32,
        /// The name of the destination node.
        to: String,
        /// Move the descendants too.
        tree: bool,
    },
    /// Report on the migration with this id, after waiting briefly for its end.
    Poll(u64),
    /// Like [`MigrationRequest::Start`], without comparing the CPUs.
    StartOnAnyCpu {
        /// The pid inside the container.
        pid: u32,
        /// The name of the destination node.
        to: String,
        /// Move the descendants too.
        tree: bool,
    },
}

/// The progress of a migration that has not failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The id for [`MigrationRequest::Poll`].
    pub id: u64,
    /// The process.
    pub pid: u32,
    /// The node that it ran on.
    pub from: String,
    /// The destination.
    pub to: String,
    /// The number of processes that moved.
    pub processes: u32,
    /// Bytes sent so far.
    pub bytes: u64,
    /// Bytes of private memory to send, as measured at the start.
    pub total_bytes: u64,
    /// Pre-copy rounds so far; 0 for stop-and-copy.
    pub rounds: u32,
    /// How long the process was frozen, once it is done.
    pub freeze_microseconds: u64,
    /// The process runs on the destination.
    pub done: bool,
}
