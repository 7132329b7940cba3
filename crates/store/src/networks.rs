//! Named networks. A network is nothing but its name: it is there while a container of the cluster is in it, and one
//! that was created is listed on its host without any, too.

use dvs_api::error::reason;
pub use dvs_api::network::NetworkChange;
use dvs_api::network::check_name;
use dvs_api::protocol::Failure;
use dvs_api::{Error, ErrorKind};
use std::fs;
use std::io;
use std::path::Path;

/// Holds an empty folder for each, in the state folder.
const FOLDER: &str = "networks";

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

/// Removes one. The caller has seen to it that no container is in it.
///
/// # Errors
/// A sentence; also when there is none.
pub fn remove(state: &Path, name: &str) -> Result<(), Error> {
    check_name(name)?;
    let path = state.join(FOLDER).join(name);
    fs::remove_dir(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound
            .error(format!("no network is called {name}; there are: dvs network ls")),
        _ => failed(&path, &error).into(),
    })?;
    // Unless there are others.
    let _ = fs::remove_dir(state.join(FOLDER));
    Ok(())
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {}", path.display(), reason(error)))
}
