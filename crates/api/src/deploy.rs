//! Requests by which a command deploys to any host of its cluster. They need [`crate::level::Level::STAGED`] there.

use crate::Error;
use crate::client::Client;
use crate::image::Digest;
use crate::protocol::{ContainerOptions, Request, Response, Text};
use crate::secret::Keys;
use crate::service::Labels;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A request to a daemon. The result is `()` unless another is named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DeployRequest {
    /// Result: the host's [`Inventory`].
    Inventory,
    /// Fetches what a container of this exported record needs, and checks that it could be created here.
    Check(Text),
    /// Starts a container. It goes on if the connection ends. Result: warnings.
    Start(Deployment),
    /// Waits until the container of this name is no [`Successor`] any more, or is gone.
    Settle(String),
    /// Creates a volume, unless it exists. Two of its copies are enough at first.
    CreateVolume {
        /// Its name, labels and owner.
        volume: VolumeInfo,
        /// How many copies it has.
        copies: Option<u8>,
    },
    /// Removes an unreplicated volume that no container of this host mounts.
    RemoveVolume(String),
    /// Stores these keys for secrets. Result: all [`Keys`] of this host.
    ExchangeKeys(Keys),
    /// Waits until the new container of this name has passed the probation of a [`Successor`].
    Confirm(String),
}

/// A container to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// Its exported record.
    pub record: Text,
    /// The record has this host's paths.
    pub is_local: bool,
    /// The container of this node that it replaces. That one runs again if the new one fails.
    pub replaces: Option<String>,
    /// Seconds until that one is killed. `None` is its own setting.
    pub stop_seconds: Option<u32>,
}

/// The images and volumes of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Its images.
    pub images: Vec<ImageInfo>,
    /// Its unreplicated volumes.
    pub volumes: Vec<VolumeInfo>,
    /// What it has recorded about the cluster's replicated volumes.
    pub replicated: Vec<VolumeInfo>,
}

/// An image of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    /// Its id.
    pub id: Digest,
    /// Its full names, each with the time when it was set.
    pub names: Vec<(String, i64)>,
    /// When it was built.
    pub created: Option<String>,
    /// Its size.
    pub bytes: u64,
}

/// A volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: Labels,
    /// The project that created it, and the service if it is anonymous.
    pub owner: Option<(String, Option<String>)>,
}

/// Marks a container that runs on probation, under a temporary name. It is stored as JSON in a reserved label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// The stable id of the container that it replaces.
    pub predecessor: u64,
    /// That one has to run again if this one fails.
    pub was_running: bool,
    /// Its final name.
    pub name: String,
}

impl Successor {
    /// The name of the label, with the version of the format.
    pub const LABEL: &str = "=successor-v1";

    /// Reads the mark of a container.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Option<Successor> {
        serde_json::from_str(options.label(Self::LABEL)?).ok()
    }
}

impl Client {
    /// Sends a request and decodes the result that it names.
    pub fn deploy<T: DeserializeOwned>(&self, request: DeployRequest) -> Result<T, Error> {
        let response = self.call(&Request::Deploy(request))?;
        let result = match &response {
            Response::Replication(bytes) => postcard::from_bytes(&bytes.0).ok(),
            _ => None,
        };
        result.ok_or_else(|| self.unexpected(&response).into())
    }
}
