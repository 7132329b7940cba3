//! Binds a state folder to one machine, because it holds that machine's identity and containers.
//!
//! The first persistent node writes the file [`FILE`], and every running node holds a shared lock on it.

use crate::folders::{Folders, fresh_number};
use dvs_api::Failure;
use dvs_sys::{filelock, hostfile};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Its name has the version of its format, which is JSON.
const FILE: &str = "machine-1";
/// NFS, SMB (two), Ceph, Lustre, GPFS, AFS (two) and `BeeGFS`, as `statfs` reports them.
const NETWORK_FILE_SYSTEMS: [u64; 9] = [
    0x6969,
    0xFF53_4D42,
    0xFE53_4D42,
    0x00C3_6400,
    0x0BD0_0BD0,
    0x4750_4653,
    0x5346_414F,
    0x6B41_4653,
    0x1983_0326,
];

#[derive(Serialize, Deserialize)]
struct Owner {
    machine_id: String,
    host_name: String,
    /// See [`host_id`].
    id: u64,
}

fn read_line(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn host_name() -> String {
    read_line("/proc/sys/kernel/hostname")
}

impl Owner {
    fn this_machine() -> Owner {
        Owner {
            machine_id: read_line("/etc/machine-id"),
            host_name: host_name(),
            id: fresh_number(0),
        }
    }

    fn of(state: &Path) -> Option<Owner> {
        serde_json::from_slice(&fs::read(state.join(FILE)).ok()?).ok()
    }
}

fn is_on_network(path: &Path) -> bool {
    let nearest = path.ancestors().find_map(|it| File::open(it).ok());
    let kind = nearest.and_then(|it| hostfile::file_system(it.as_fd()).ok());
    kind.is_some_and(|it| NETWORK_FILE_SYSTEMS.contains(&it.magic))
}

fn is_in_use(state: &Path) -> bool {
    let file = File::options().read(true).write(true).open(state.join(FILE));
    file.is_ok_and(|it| matches!(filelock::is_held(&it), Ok(true)))
}

/// The other machine that a state folder belongs to.
fn other_owner(folders: &Folders) -> Option<Owner> {
    let (owner, this) = (Owner::of(&folders.state)?, Owner::this_machine());
    let is_other = match (owner.machine_id == this.machine_id, owner.host_name == this.host_name) {
        (true, true) => false,
        (false, false) => true,
        // A machine with its own disk may be renamed. Those that share a disk may be clones, or get an id at each boot.
        (_, has_name) => {
            has_name != is_on_network(&folders.state)
                || is_in_use(&folders.state) && folders.live_nodes().is_empty()
        }
    };
    is_other.then_some(owner)
}

/// Refuses the state folder of another machine.
///
/// # Errors
/// It belongs to one.
pub fn check(folders: &Folders) -> Result<(), Failure> {
    let Some(Owner { host_name, .. }) = other_owner(folders) else { return Ok(()) };
    Err(Failure::new(format!(
        "the state folder {} belongs to the machine {host_name:.100}; give this one its own with {}. If the folder has moved here for good, remove {}",
        folders.state.display(),
        crate::folders::STATE_VARIABLE,
        folders.state.join(FILE).display()
    )))
}

/// This machine's state folder in a home folder that several may share: the usual one, or `dvs-HOST` beside it.
pub(crate) fn own_folder(usual: &Folders) -> PathBuf {
    let own = usual.state.with_file_name(format!("dvs-{}", host_name().replace('/', "_")));
    let is_taken = || {
        if usual.state.exists() {
            other_owner(usual).is_some()
        } else {
            is_on_network(&usual.state)
        }
    };
    if own.exists() || is_taken() { own } else { usual.state.clone() }
}

/// Binds a state folder that [`check`] has accepted. It counts as in use while the result is open.
///
/// # Errors
/// The disk refuses.
pub fn claim(state: &Path) -> std::io::Result<File> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(state)?;
    if Owner::of(state).is_none() {
        // The nodes of one host start at the same time.
        let folder = File::open(state)?;
        folder.lock()?;
        if Owner::of(state).is_none() {
            crate::durable::replace(state, FILE, &serde_json::to_vec(&Owner::this_machine())?)?;
        }
    }
    let file = File::open(state.join(FILE))?;
    filelock::shared(&file)?;
    Ok(file)
}

/// Unbinds a state folder that is not in use, and holds nothing but the guard of its entries.
pub(crate) fn release_if_empty(state: &Path) {
    let mut names = fs::read_dir(state).into_iter().flatten().flatten().map(|it| it.file_name());
    if names.all(|it| it == FILE || it == "guard") && !is_in_use(state) {
        // Most folders have none.
        let _ = fs::remove_file(state.join(FILE));
    }
}

/// A random number that tells this host from the others, in or outside a cluster. It is 0 before the first node.
#[must_use]
pub fn host_id(state: &Path) -> u64 {
    Owner::of(state).map_or(0, |it| it.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_belongs_to_the_machine_that_has_claimed_it() {
        let home = tempfile::tempdir().unwrap();
        let folders = Folders { run: home.path().join("run"), state: home.path().join("dvs") };
        assert_eq!(own_folder(&folders), folders.state);
        drop(claim(&folders.state).unwrap());
        assert!(check(&folders).is_ok() && own_folder(&folders) == folders.state);

        let rewrite =
            |owner: Owner| fs::write(folders.state.join(FILE), serde_json::to_vec(&owner).unwrap());
        rewrite(Owner { host_name: "other".into(), ..Owner::this_machine() }).unwrap();
        assert!(check(&folders).is_ok(), "a machine that was renamed");
        let running = claim(&folders.state).unwrap();
        assert!(
            check(&folders).unwrap_err().message.contains("machine other"),
            "a clone that runs"
        );
        drop(running);

        rewrite(Owner { machine_id: "another".into(), ..Owner::this_machine() }).unwrap();
        assert!(check(&folders).is_err());
        assert_eq!(own_folder(&folders), home.path().join(format!("dvs-{}", host_name())));
    }
}
