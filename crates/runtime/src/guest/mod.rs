//! Guest systems: what runs inside a container's sandbox.
//!
//! The sandbox, file tree, network and descriptor carrier are the same for every guest. A [`Guest`]
//! supplies what differs. To add one, implement the trait in this folder and return it from
//! [`select`].

mod linux;

use crate::net::endpoints::NetPart;
use crate::net::socket_proxy::StreamPart;
use crate::takeover::Lasting;
use crate::transport::Directory;
use dvs_api::protocol::{Failure, Text};
use dvs_carry::Carrier;
use dvs_container::{Container, ContainerSpec, RootSpec};
use dvs_dvk::Endpoint;
use dvs_fs_client::Client;
use dvs_linux::Personality;
use dvs_pm::placement::Policy;
use std::sync::Arc;

/// What a guest system needs from the node that runs it.
pub(super) trait Guest {
    /// The root file system of the sandbox.
    fn root(&self) -> RootSpec;

    /// The system calls that seccomp sends to the supervisor. `alone`: the container has one node.
    fn traps(&self, alone: bool) -> Vec<u32>;

    /// Whether processes may be placed on other nodes than the one that starts them.
    fn spreads(&self) -> bool;

    /// Turns the user's command into the one that the sandbox executes. `single_id`: the container
    /// maps only one user and group id.
    fn launch(&self, command: Command, single_id: bool) -> Command;

    /// Starts the supervisor, which launches programs and answers their trapped system calls.
    ///
    /// # Errors
    /// The seccomp listener, the takeover journal or the supervisor's threads cannot be set up.
    fn start_supervisor(&self, services: Services<'_>) -> Result<Arc<Personality>, Failure>;
}

/// The guest system of a container. Linux is the only one so far.
pub(super) fn select() -> &'static dyn Guest {
    &linux::Linux
}

/// A command to run in a container.
pub(super) struct Command {
    /// The program, followed by its arguments.
    pub(super) arguments: Vec<Text>,
    /// `NAME=value` entries.
    pub(super) environment: Vec<Text>,
}

/// The sandbox and services of one node that a supervisor is connected to.
pub(super) struct Services<'a> {
    /// The container's name, for error messages.
    pub(super) name: &'a str,
    pub(super) node: u16,
    pub(super) policy: Policy,
    /// The spec that the sandbox was created with; after a takeover, by an earlier daemon.
    pub(super) spec: &'a ContainerSpec,
    pub(super) container: &'a Container,
    pub(super) client: &'a Arc<Client>,
    pub(super) carrier: &'a Arc<Carrier>,
    /// The supervisor's own endpoint.
    pub(super) endpoint: &'a Endpoint,
    /// The endpoints of the supervisors on the other nodes.
    pub(super) peers: &'a Arc<Directory>,
    pub(super) network: Option<&'a NetPart>,
    pub(super) streams: Option<&'a StreamPart>,
    /// Takeover state, if the container outlives its daemon.
    pub(super) lasting: Option<&'a Lasting>,
}
