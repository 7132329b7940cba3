//! A control connection to this host's daemon that is made again after the daemon restarts.

use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::replication::ReplicationRequest;
use serde::de::DeserializeOwned;
use std::path::PathBuf;

/// Connects on first use.
pub struct Connection {
    daemon: PathBuf,
    client: Option<Client>,
}

impl Connection {
    /// `daemon` is the folder with the control socket.
    #[must_use]
    pub fn new(daemon: PathBuf) -> Connection {
        Connection { daemon, client: None }
    }

    /// Sends a request, and decodes its result.
    pub fn ask<T: DeserializeOwned>(&mut self, request: ReplicationRequest) -> Result<T, Failure> {
        let client = self.client.take().map_or_else(|| Client::connect(&self.daemon), Ok)?;
        let result = client.replication(request)?;
        self.client = Some(client);
        Ok(result)
    }
}
