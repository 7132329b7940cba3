//! Named networks. A network is nothing but its name: it is there while a container of the cluster is in it, and one
//! that was created is listed on its host without any, too. How containers find each other: `dc::neighbours`.

use crate::folders::reason;
use crate::names;
use crate::protocol::{ContainerOptions, Failure, NetworkOption};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// Holds an empty folder for each, in the state folder.
const FOLDER: &str = "networks";

/// A container joins or leaves one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkChange {
    /// It joins this one, and gets these aliases.
    Connect(String, Vec<String>),
    /// It leaves this one; its connections stay.
    Disconnect(String),
}

impl NetworkChange {
    /// Whether it makes sense for the container of this name.
    pub(crate) fn check(&self, name: &str, options: &ContainerOptions) -> Result<(), Failure> {
        let refuse = |why: &str| Err(Failure::new(format!("container {name} {why}")));
        match self {
            NetworkChange::Connect(..) if options.network != NetworkOption::Dc => {
                refuse("has no network of its own; run it with --network dc")
            }
            NetworkChange::Connect(network, _) if options.networks.contains(network) => {
                refuse(&format!("is in network {network} already"))
            }
            NetworkChange::Connect(network, aliases) => {
                check(network).and(aliases.iter().try_for_each(|alias| names::check("host", alias)))
            }
            NetworkChange::Disconnect(network) if options.networks.contains(network) => Ok(()),
            NetworkChange::Disconnect(network) => {
                refuse(&format!("is not in network {network}; see: dvs network ls"))
            }
        }
    }

    pub(crate) fn apply(&self, options: &mut ContainerOptions) {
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

/// The names of those that were created.
#[must_use]
pub fn created(state: &Path) -> Vec<String> {
    let entries = fs::read_dir(state.join(FOLDER)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Creates one, if it is not there.
///
/// # Errors
/// A sentence.
pub fn create(state: &Path, name: &str) -> Result<(), Failure> {
    use std::os::unix::fs::DirBuilderExt;
    check(name)?;
    let path = state.join(FOLDER).join(name);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&path)
        .map_err(|error| failed(&path, &error))
}

/// Removes one. The caller has seen to it that no container is in it.
///
/// # Errors
/// A sentence; also when there is none.
pub fn remove(state: &Path, name: &str) -> Result<(), Failure> {
    check(name)?;
    let path = state.join(FOLDER).join(name);
    fs::remove_dir(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            Failure::new(format!("no network is called {name}; there are: dvs network ls"))
        }
        _ => failed(&path, &error),
    })?;
    // Unless there are others.
    let _ = fs::remove_dir(state.join(FOLDER));
    Ok(())
}

fn check(name: &str) -> Result<(), Failure> {
    if ["none", "host", "dc"].contains(&name) {
        return Err(Failure::new(format!(
            "'{name}' is a kind of network (dvs run --network); choose another name"
        )));
    }
    names::check("network", name)
}

fn failed(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(format!("{}: {}", path.display(), reason(error)))
}
