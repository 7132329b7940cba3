//! The decrypted secrets of running containers. They are in a private folder of the host's `/dev/shm`, from which
//! the container's home shares them.

use super::Keyring;
use crate::folders::{own_uid, private_folder, remove_tree};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::protocol::{ShareMode, ShareOption};
use dvs_api::secret::{SecretFile, SecretMount};
use dvs_sys::hostfile;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

const MEMORY: &str = "/dev/shm";
/// A symbolic link to the container's folder in the state folder, which exists as long as the container runs.
const OWNER: &str = "owner";

fn prefix() -> String {
    format!("dvs-secrets-{}-", own_uid())
}

fn folder(container: u64) -> PathBuf {
    Path::new(MEMORY).join(format!("{}{container:x}", prefix()))
}

fn failed(container: u64, error: &io::Error) -> Failure {
    Failure::new(format!("writing secrets to {}: {}", folder(container).display(), reason(error)))
}

/// Adds a share for each secret of a container's run.
pub fn add_shares(container: u64, secrets: &[SecretFile], shares: &mut Vec<ShareOption>) {
    for (index, SecretFile { mount, .. }) in secrets.iter().enumerate() {
        shares.retain(|it| it.path != mount.target);
        let host = folder(container).join(index.to_string());
        shares.push(ShareOption { host, path: mount.target.clone(), mode: ShareMode::ReadOnly });
        shares.sort_by(|left, right| left.path.cmp(&right.path));
    }
}

/// Writes the files of those shares. After a takeover they exist already.
pub fn write(
    state: &Path,
    (container, owner): (u64, &Path),
    secrets: &[SecretFile],
) -> Result<(), Failure> {
    let folder = folder(container);
    if secrets.is_empty() {
        return Ok(());
    }
    private_folder(&folder)?;
    let link = folder.join(OWNER);
    if !link.read_link().is_ok_and(|it| it == owner) {
        let linked = remove_tree(&link).and_then(|()| std::os::unix::fs::symlink(owner, &link));
        linked.map_err(|error| failed(container, &error))?;
    }
    for (index, SecretFile { mount, sealed }) in secrets.iter().enumerate() {
        let path = folder.join(index.to_string());
        if !path.exists() {
            let content = Keyring::new(state).open(sealed)?;
            write_file(&path, &content, mount).map_err(|error| failed(container, &error))?;
        }
    }
    Ok(())
}

fn write_file(
    path: &Path,
    content: &[u8],
    &SecretMount { uid, gid, mode, .. }: &SecretMount,
) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(content)?;
    if own_uid() != 0 && (uid, gid) != (0, 0) {
        return dvs_fs::tree::host::stored::set_owner(file.as_fd(), uid, gid, libc::S_IFREG | mode);
    }
    if own_uid() == 0 {
        hostfile::set_owner(file.as_fd(), Some(uid), Some(gid))?;
    }
    Ok(hostfile::set_mode(file.as_fd(), mode)?)
}

/// Removes the files of a container's run, if it has any.
pub fn remove(container: u64) {
    if let Err(error) = remove_tree(&folder(container)) {
        log::warn!("{}", failed(container, &error));
    }
}

/// Removes the files of this user's containers that have crashed.
pub(crate) fn remove_stale() {
    for entry in Path::new(MEMORY).read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name();
        let number =
            name.to_str().and_then(|it| u64::from_str_radix(it.strip_prefix(&prefix())?, 16).ok());
        let owner = entry.path().join(OWNER);
        let is_stale = || owner.is_symlink() && owner.try_exists().is_ok_and(|exists| !exists);
        let is_ours = || {
            entry.metadata().is_ok_and(|it| {
                it.is_dir() && std::os::unix::fs::MetadataExt::uid(&it) == own_uid()
            })
        };
        number.filter(|_| is_ours() && is_stale()).into_iter().for_each(remove);
    }
}
