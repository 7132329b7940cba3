//! Requests about the users, backups and restores of volumes. A command sends them to daemons of its own host only.

use crate::client::Client;
use crate::protocol::{Failure, Request, Response};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// A request to a daemon. The result is `()` unless another is named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum VolumeRequest {
    /// Result: the cluster's record of the replicated container with this id, as an `Option<Text>`.
    ContainerRecord(u64),
    /// Checks that this host is the home of the replicated volume with this id, and that its copy may be served.
    CheckHome(u64),
    /// Result: the names of the running containers that can change this volume without reporting it.
    UnreportedWriters(String),
    /// Pauses the containers that can change this volume, until [`VolumeRequest::Resume`] or at most for this long.
    Pause(String, Duration),
    /// Must follow [`VolumeRequest::Pause`]. Result: whether the pause has lasted until now.
    Resume,
    /// Makes a replicated volume of a folder, which is moved.
    Adopt {
        /// The volume's name.
        name: String,
        /// How many copies it has.
        copies: u8,
        /// A complete and durable folder, on the file system of this host's copies.
        #[serde(with = "crate::path_bytes")]
        folder: PathBuf,
    },
}

impl Client {
    /// Sends a request and decodes the result that it names.
    pub fn volume<T: DeserializeOwned>(&self, request: VolumeRequest) -> Result<T, Failure> {
        let response = self.ask(&Request::Volume(request))?;
        let result = match &response {
            Response::Replication(bytes) => postcard::from_bytes(&bytes.0).ok(),
            _ => None,
        };
        result.ok_or_else(|| self.unexpected(&response))
    }
}
