//! Compatibility levels, which let hosts of different releases share a cluster.
//!
//! Message layouts are frozen, and a release only appends variants. A release that does so adds a level, and sends the
//! new variants only within a container or a cluster that has reached it.

use crate::client::Client;
use crate::protocol::{Failure, Request, Response};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

/// A set of messages and log commands. Each level includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u8);

impl Level {
    /// The level of a peer that reports none.
    pub const BASE: Level = Level(1);
    /// Adds the level to the consensus log, and named fields to a container's description.
    pub const NEGOTIATED: Level = Level(2);
    /// Adds verified copies, incremental resynchronisation and volume backups.
    pub const VERIFIED: Level = Level(3);
    /// Adds the digests by which nodes cache the content of files.
    pub const CACHED: Level = Level(4);
    /// Adds the recall of clean pages before a node gets a mapped file's token.
    pub const COHERENT: Level = Level(5);
    /// Adds staged replacements, inventories, secrets and global services.
    pub const STAGED: Level = Level(6);
    /// Adds a pid 1 that all nodes of a container share, moves of a home by pre-copy, periodic checkpoints, and the
    /// coordination of sockets and FIFOs that have holders on several nodes.
    pub const SHARED_INIT: Level = Level(7);
    const LATEST: Level = Level::SHARED_INIT;

    /// The highest level of this binary. Tests lower it with `DVS_TEST_LEVEL`.
    pub fn supported() -> Level {
        static SUPPORTED: OnceLock<Level> = OnceLock::new();
        *SUPPORTED.get_or_init(|| {
            let lowered = std::env::var("DVS_TEST_LEVEL").ok().and_then(|it| it.parse().ok());
            lowered.map_or(Level::LATEST, Level).clamp(Level::BASE, Level::LATEST)
        })
    }

    /// The message that refuses `feature`, which needs this level, because of the named hosts.
    #[must_use]
    pub fn refusal(self, feature: &str, hosts: &[String]) -> String {
        format!(
            "{feature} needs level {self}; upgrade dvs on {} (dvs node add HOST, or there with the new binary: dvs node restart --all)",
            hosts.join(", ")
        )
    }
}

impl Default for Level {
    fn default() -> Level {
        Level::BASE
    }
}

impl fmt::Display for Level {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

/// The levels that one daemon knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Levels {
    /// The cluster's level; `None` until a leader has answered.
    pub cluster: Option<Level>,
    /// The highest level of each member that has reported one, by node number.
    pub hosts: BTreeMap<u16, Level>,
}

impl Client {
    /// Asks for the levels of the cluster and its hosts.
    ///
    /// # Errors
    /// The daemon does not answer, or predates levels. It then closes the connection.
    pub fn levels(&self) -> Result<Levels, Failure> {
        match self.ask(&Request::Levels)? {
            Response::Levels(levels) => Ok(levels),
            other => Err(self.unexpected(&other)),
        }
    }
}
