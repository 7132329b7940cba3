//! Named networks. A network is there while a container is in it, and one that was created is listed on its host without
//! any, too. Its name means the same on all hosts, unless Docker's API has made it local.

use dvs_api::error::reason;
pub use dvs_api::network::NetworkChange;
use dvs_api::network::{Scope, check_name};
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::service::Labels;
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

/// Holds a folder for each, in the state folder.
const FOLDER: &str = "networks";
/// A file in such a folder, if the network has labels.
const LABELS: &str = "labels-v1";
/// An empty file there, if the network is local.
const LOCAL: &str = "local";
/// Docker's default network, which every host has.
pub const BRIDGE: &str = "bridge";
/// Marks the networks of Docker Compose, for which releases up to 926cee9b wrote no [`LOCAL`].
const COMPOSE_LABEL: &str = "com.docker.compose.network";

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
    check_name(name)?;
    let path = state.join(FOLDER).join(name);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&path)
        .map_err(|error| failed(&path, &error))
}

/// Like [`create`]. The labels count only if the network is new.
pub fn create_with_labels(state: &Path, name: &str, labels: &Labels) -> Result<(), Failure> {
    crate::labels::check(labels)?;
    let is_new = !created(state).iter().any(|it| it == name);
    create(state, name)?;
    if is_new {
        crate::labels::write(&state.join(FOLDER).join(name), LABELS, labels)
    } else {
        Ok(())
    }
}

/// Creates a network that only this host's containers are in.
pub fn create_local(state: &Path, name: &str, labels: &Labels) -> Result<(), Failure> {
    create_with_labels(state, name, labels)?;
    let folder = state.join(FOLDER).join(name);
    crate::durable::replace(&folder, LOCAL, &[]).map_err(|error| {
        // It must not stay as a network of the whole cluster.
        let _ = fs::remove_dir_all(&folder);
        failed(&folder, &error)
    })
}

/// Whether a name means a network of this host alone.
#[must_use]
pub fn is_local(state: &Path, name: &str) -> bool {
    name == BRIDGE
        || state.join(FOLDER).join(name).join(LOCAL).exists()
        || labels(state, name).contains_key(COMPOSE_LABEL)
}

/// The scope of each of a container's networks. One that has come from another host has brought its scopes along.
#[must_use]
pub fn scopes(state: &Path, options: &ContainerOptions) -> BTreeMap<String, Scope> {
    let stored = Settings::of(options).unwrap_or_default().network_scopes;
    let scope = |name: &String| {
        let here = || is_local(state, name).then(|| crate::machine::host_id(state));
        (name.clone(), stored.get(name).copied().unwrap_or_else(here))
    };
    options.networks.iter().map(scope).collect()
}

/// The labels of a network.
#[must_use]
pub fn labels(state: &Path, name: &str) -> Labels {
    crate::labels::read(&state.join(FOLDER).join(name).join(LABELS))
}

/// When a network was created, in seconds since 1970. It is 0 for one that only has containers.
#[must_use]
pub fn created_at(state: &Path, name: &str) -> i64 {
    use std::os::unix::fs::MetadataExt;
    state.join(FOLDER).join(name).metadata().map_or(0, |it| it.mtime())
}

/// Removes one. The caller has seen to it that no container is in it.
///
/// # Errors
/// A sentence; also when there is none.
pub fn remove(state: &Path, name: &str) -> Result<(), Error> {
    check_name(name)?;
    let path = state.join(FOLDER).join(name);
    fs::remove_dir_all(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            ErrorKind::NotFound.error(format!("no network is called {name}; see: dvs network ls"))
        }
        _ => failed(&path, &error).into(),
    })?;
    // Unless there are others.
    let _ = fs::remove_dir(state.join(FOLDER));
    Ok(())
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {}", path.display(), reason(error)))
}
