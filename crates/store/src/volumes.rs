//! Named volumes (`-v NAME:/PATH`): folders that outlive the containers that they are shared with. They are in the
//! state folder of the container's home, and made when a container first wants one.

use crate::record::{Kept, kept};
use dvs_api::deploy::VolumeInfo;
use dvs_api::error::reason;
use dvs_api::names;
use dvs_api::protocol::{Failure, ShareOption};
use dvs_api::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Where a volume is, or will be.
#[must_use]
pub fn folder(state: &Path, name: &str) -> PathBuf {
    // The same however the state folder is spelled, also before it exists.
    let real =
        |above: &Path| Some(above.canonicalize().ok()?.join(state.strip_prefix(above).ok()?));
    state.ancestors().find_map(real).unwrap_or_else(|| state.to_owned()).join("volumes").join(name)
}

/// The names of all volumes.
///
/// # Errors
/// A sentence that names the folder.
pub fn all(state: &Path) -> Result<Vec<String>, Failure> {
    names::in_folder(&folder(state, ""))
}

/// Makes a volume, if there is none of this name.
///
/// # Errors
/// A sentence.
pub fn make(state: &Path, name: &str) -> Result<(), Failure> {
    names::check("volume", name)?;
    let path = folder(state, name);
    if path.exists() {
        return Ok(());
    }
    forget_owner(state, name)?;
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
    // Whoever may pass the state folder is its user; inside, everybody may look, as in a new volume of docker's.
    let made = made.and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o755)));
    made.map_err(|error| failed(name, &path, &error))
}

/// Removes a volume with all that is in it. The caller has asked the running nodes whether it is in use.
///
/// # Errors
/// A sentence; also when there is none, or a container of a stopped node shares it.
pub fn remove(state: &Path, name: &str) -> Result<(), Error> {
    names::check("volume", name)?;
    let path = folder(state, name);
    for Kept { name: container, options, .. } in kept(state)? {
        // A record can have another spelling of the state folder.
        let is_it =
            |host: &Path| host == path || host.canonicalize().is_ok_and(|real| real == path);
        if options.shares.iter().any(|share| is_it(&share.host)) {
            return Err(ErrorKind::Conflict.error(format!(
                "volume {name} is shared with {container}, whose node is stopped; remove that first: dvs node start; dvs rm -f {container}"
            )));
        }
    }
    interrupt_backup(state, name);
    match path.symlink_metadata().and_then(|_| crate::removal::remove_tree(&path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(ErrorKind::NotFound
                .error(format!("no volume is called {name}; see: dvs volume ls")))
        }
        removed => {
            removed.map_err(|error| failed(name, &path, &error))?;
            forget_owner(state, name)?;
            // Unless there are others.
            let _ = fs::remove_dir(folder(state, ""));
            Ok(())
        }
    }
}

/// The name of the [scratch folder](crate::scratch) of a volume's backup, which is beside the volumes.
#[must_use]
pub fn backup_scratch(name: &str) -> String {
    format!("backup-{name}")
}

/// Where a running backup listens for a volume's changes. The name has the version of their messages.
#[must_use]
pub fn backup_socket(state: &Path, name: &str) -> PathBuf {
    crate::scratch::path(&folder(state, ""), &backup_scratch(name)).join("changes-1")
}

/// Makes a running backup fail. Must precede every change of a volume that no file server reports.
pub fn interrupt_backup(state: &Path, name: &str) {
    // Usually there is none.
    let _ = fs::remove_file(backup_socket(state, name));
}

/// Makes a volume of a complete folder on the volumes' file system, durably.
///
/// # Errors
/// The name is taken, or the disk fails.
pub fn adopt(state: &Path, name: &str, from: &Path) -> Result<(), Failure> {
    names::check("volume", name)?;
    let path = folder(state, name);
    if path.symlink_metadata().is_err() {
        forget_owner(state, name)?;
    }
    crate::scratch::publish(from, &path).map_err(|error| failed(name, &path, &error))
}

/// The project that created a volume. Stored as JSON in `.NAME.owner-v1` beside the volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Owner {
    /// The project's name.
    pub project: String,
    /// The service, if the volume is anonymous.
    pub service: Option<String>,
    /// The volume is older than these records; ownership was taken from a container of the project.
    pub adopted: bool,
}

fn owner_file(name: &str) -> String {
    format!(".{name}.owner-v1")
}

/// The recorded owner of a volume.
#[must_use]
pub fn owner(state: &Path, name: &str) -> Option<Owner> {
    serde_json::from_slice(&fs::read(folder(state, &owner_file(name))).ok()?).ok()
}

/// Records the owner of a volume.
///
/// # Errors
/// The name is invalid or the record cannot be written.
pub fn set_owner(state: &Path, name: &str, owner: &Owner) -> Result<(), Failure> {
    names::check("volume", name)?;
    let all = folder(state, "");
    if !all.exists() {
        crate::folders::private_folder(&all)?;
    }
    let json = serde_json::to_vec(owner).map_err(io::Error::from);
    json.and_then(|json| crate::durable::replace(&all, &owner_file(name), &json))
        .map_err(|error| failed(name, &all, &error))
}

fn labels_file(name: &str) -> String {
    format!(".{name}.labels-v1")
}

/// The labels and the owner that this host has recorded for a volume.
#[must_use]
pub fn describe(state: &Path, name: &str) -> VolumeInfo {
    VolumeInfo {
        name: name.into(),
        labels: crate::labels::read(&folder(state, &labels_file(name))),
        owner: owner(state, name).map(|it| (it.project, it.service)),
    }
}

/// Records the labels and the owner of a new volume.
pub fn annotate(
    state: &Path,
    VolumeInfo { name, labels, owner }: &VolumeInfo,
) -> Result<(), Failure> {
    if !labels.is_empty() {
        let all = folder(state, "");
        if !all.exists() {
            crate::folders::private_folder(&all)?;
        }
        crate::labels::write(&all, &labels_file(name), labels)?;
    }
    let owner = owner.clone().map(|(project, service)| Owner { project, service, adopted: false });
    owner.map_or(Ok(()), |owner| set_owner(state, name, &owner))
}

/// Removes the records of a volume's owner and labels.
pub fn forget_owner(state: &Path, name: &str) -> Result<(), Failure> {
    let all = folder(state, "");
    crate::labels::write(&all, &labels_file(name), &Default::default())?;
    crate::durable::remove(&all, &owner_file(name)).map_err(|error| failed(name, &all, &error))
}

/// Makes the volumes among the folders that are to be shared.
pub fn make_wanted(state: &Path, shares: &[ShareOption]) -> Result<(), Failure> {
    let all = folder(state, "");
    for share in shares.iter().filter(|share| share.host.parent() == Some(all.as_path())) {
        let name = share.host.file_name().unwrap_or_default().to_string_lossy();
        make(state, &name)?;
    }
    Ok(())
}

fn failed(name: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("volume {name}: {}: {}", path.display(), reason(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_api::protocol::ShareMode;

    #[test]
    fn volumes_are_made_when_wanted_and_removed_when_asked() {
        let state = tempfile::tempdir().unwrap();
        let state = state.path();
        assert_eq!(all(state), Ok(Vec::new()));
        let share =
            |host: PathBuf| ShareOption { host, path: "/x".into(), mode: ShareMode::ReadWrite };
        let wanted =
            [share(folder(state, "data")), share("/usr".into()), share(state.join("other"))];
        make_wanted(state, &wanted).unwrap();
        fs::write(folder(state, "data").join("file"), "kept").unwrap();
        make_wanted(state, &wanted).unwrap();
        make(state, "a").unwrap();
        assert_eq!(all(state).unwrap(), ["a", "data"]);
        assert!(folder(state, "data").join("file").exists() && !state.join("other").exists());
        remove(state, "data").unwrap();
        assert_eq!(all(state).unwrap(), ["a"]);
        remove(state, "a").unwrap();
        assert!(!folder(state, "").exists());
        assert!(remove(state, "data").unwrap_err().failure.message.contains("dvs volume ls"));
        for name in ["..", "a/b", ""] {
            assert!(make(state, name).is_err() && remove(state, name).is_err(), "{name}");
        }
    }
}
