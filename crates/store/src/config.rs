//! A node's identity and folders, shared by its daemon and shims.

use std::path::PathBuf;

/// Who a daemon is.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct DaemonConfig {
    /// Its folder: sockets, lock, log.
    pub folder: PathBuf,
    /// Where the files of containers go.
    pub state: PathBuf,
    /// Its name.
    pub name: String,
    /// Its number, unique in the cluster.
    pub id: u16,
    /// Number of the cluster.
    pub cluster: [u8; 16],
    /// It takes the host's place in a cluster of hosts.
    pub member: bool,
    /// Folder of the session that it belongs to, if it lives for one command only.
    pub session: Option<PathBuf>,
    /// Seconds by which its monotonic and boot clocks are ahead, for tests: on one machine all
    /// clocks are the same, which would hide every mistake with them.
    pub clock_offset: i64,
}
