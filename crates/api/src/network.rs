//! Requests that connect a container to a named network or disconnect it.

use crate::names;
use crate::protocol::{ContainerOptions, Failure, NetworkOption};
use serde::{Deserialize, Serialize};

/// The id of the host to which a network is local. `None` is the whole cluster.
pub type Scope = Option<u64>;

/// A container joins or leaves a named network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkChange {
    /// It joins this one, and gets these aliases.
    Connect(String, Vec<String>),
    /// It leaves this one; its connections stay.
    Disconnect(String),
}

impl NetworkChange {
    /// Whether it makes sense for the container of this name.
    pub fn check(&self, name: &str, options: &ContainerOptions) -> Result<(), Failure> {
        let refuse = |why: &str| Err(Failure::new(format!("container {name} {why}")));
        match self {
            NetworkChange::Connect(..) if options.network != NetworkOption::Dc => {
                refuse("has no network of its own; run it with --network dc")
            }
            NetworkChange::Connect(network, _) if options.networks.contains(network) => {
                refuse(&format!("is in network {network} already"))
            }
            NetworkChange::Connect(network, aliases) => check_name(network)
                .and(aliases.iter().try_for_each(|alias| names::check("host", alias))),
            NetworkChange::Disconnect(network) if options.networks.contains(network) => Ok(()),
            NetworkChange::Disconnect(network) => {
                refuse(&format!("is not in network {network}; see: dvs network ls"))
            }
        }
    }

    /// Applies the change to a container's options.
    pub fn apply(&self, options: &mut ContainerOptions) {
        match self {
            NetworkChange::Connect(network, aliases) => {
                options.networks.push(network.clone());
                options.aliases.extend_from_slice(aliases);
            }
            NetworkChange::Disconnect(network) => options.networks.retain(|it| it != network),
        }
        if options.networks.is_empty() {
            options.aliases.clear();
        }
    }
}

/// Checks the name of a network.
///
/// # Errors
/// The name is invalid or reserved.
pub fn check_name(name: &str) -> Result<(), Failure> {
    if ["none", "host", "dc"].contains(&name) {
        return Err(Failure::new(format!(
            "'{name}' is a kind of network (dvs run --network); choose another name"
        )));
    }
    names::check("network", name)
}
