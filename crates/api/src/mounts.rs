//! How a container reaches its shared folders, volumes and `/tmp`.

use serde::{Deserialize, Serialize};
use std::ffi::OsString;

/// One mount of a running container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountWay {
    /// Its path in the container.
    pub path: OsString,
    /// Why the file server serves it. `None`: it is a bind mount of the host's folder.
    pub obstacle: Option<String>,
}
