//! Options that a user can give a prepared container: memory file systems and dropped capabilities.

use crate::launch::Bytes;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The capabilities of a container's root unless some are dropped, one bit each.
pub const DEFAULT_CAPABILITIES: u64 = crate::keeper::CAPABILITIES;

/// Applied by the launcher on every node before the first program starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SandboxOptions {
    /// Node-local mounts, outer before inner.
    pub tmpfs: Vec<Tmpfs>,
    /// The size of `/dev/shm` in bytes, where that is in memory.
    pub shm_size: Option<u64>,
    /// Capabilities to remove from the bounding set, one bit each.
    pub dropped_capabilities: u64,
}

/// One tmpfs mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tmpfs {
    /// The absolute mount point.
    pub path: PathBuf,
    /// `MS_*` flags.
    pub flags: u64,
    /// Options as tmpfs(5) takes them, such as `size=4096`.
    pub options: Vec<String>,
    /// Absolute paths of shared folders and files below the mount point, which stay visible.
    pub shares: Vec<Bytes>,
}
