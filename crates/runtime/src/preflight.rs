//! Checks of a container's options that need no running node.

use crate::guest::Context;
use crate::users::{self, Identity};
use dvs_api::manage::{MAX_LABELS, MAX_STOP_SECONDS};
use dvs_api::protocol::{ContainerOptions, Failure, NetworkOption, ProgramOptions, ShareMode};
use dvs_api::settings::Settings;
use dvs_fs::config::IDS;
use dvs_net::publish::MAX_PORTS;
use std::path::Path;

/// Why a container with `--init=false` has no checkpoints, and does not move while it runs.
pub const INIT_IS_NOT_SAVED: &str =
    "its program is pid 1 (--init=false), which cannot be saved or restored";

/// Finds the mistakes for which a daemon with this state folder would refuse a new detached container.
///
/// # Errors
/// A limit is exceeded, or the user does not exist in the image.
pub fn preflight(
    state: &Path,
    options: &ContainerOptions,
    program: &ProgramOptions,
) -> Result<(), Failure> {
    check_limits(options)?;
    check_replication(state, options)?;
    let snapshot = dvs_store::snapshots::folder_of(state, &options.image);
    let identity = users::resolve(program.user.as_deref(), snapshot.as_slice(), &options.image)?;
    let settings = &Settings::of(options)?;
    let single_id = check_user(&identity, settings)?;
    let nodes = options.nodes.map_or(usize::MAX, usize::from);
    let context = Context { options, settings, nodes, is_first: true, single_id };
    crate::program::launch_spec(program, &[], &identity, &context).map(drop)
}

/// Refuses what a container could not take to another host, or could use after it is fenced.
pub fn check_replication(state: &Path, options: &ContainerOptions) -> Result<(), Failure> {
    let settings = Settings::of(options)?;
    let refuse = |why: &str| Err(Failure::new(format!("--copies {why}")));
    if settings.needs_fence() && options.network == NetworkOption::Host {
        return refuse(
            "and replicated volumes do not work with --network host, which cannot be fenced; publish ports with -p",
        );
    }
    if settings.copies.is_none() {
        return Ok(());
    }
    if settings.checkpoint_every.is_some() && options.nodes != Some(1) {
        return refuse("with --checkpoint-every needs a container of one node");
    }
    if let Some(path) = settings.sockets.first() {
        return refuse(&format!(
            "cannot take the host's socket at {} to another host; remove one of the two",
            path.display()
        ));
    }
    let store = dvs_store::images::Layout::new(state).folder;
    if settings.image.is_none()
        || options.image.snapshot().is_some()
        || options.image.layers().iter().any(|it| !it.starts_with(&store))
    {
        return refuse(
            "needs an OCI image, because the host's files, folders and snapshots differ between hosts; give --image REF, or keep only the data: dvs volume create --copies N NAME",
        );
    }
    for share in &options.shares {
        let (host, is_volume) = (
            share.host.display(),
            share.host.parent() == Some(&dvs_store::volumes::folder(state, "")),
        );
        if is_volume && share.host.exists() {
            let name = share.host.file_name().unwrap_or_default().display();
            return refuse(&format!(
                "cannot use volume {name}, which exists on this host only; copy it into one from: dvs volume create --copies N NAME"
            ));
        }
        if share.mode == ShareMode::CopyOnWrite || share.mode == ShareMode::ReadWrite && !is_volume
        {
            return refuse(&format!(
                "cannot replicate the writable host folder {host}; use a volume (-v NAME:/PATH), or share it with :ro from every host"
            ));
        }
    }
    Ok(())
}

/// Refuses sockets of the host in a container that has, or may get, several nodes.
pub fn check_sockets(settings: &Settings, nodes: usize) -> Result<(), Failure> {
    match settings.sockets.first() {
        Some(path) if nodes > 1 || settings.max_nodes.is_some() => Err(Failure::new(format!(
            "the host's socket at {} can be mounted only in a container of one node; give --nodes 1",
            path.display()
        ))),
        _ => Ok(()),
    }
}

/// The user and group ids of `USER[:GROUP]` in an image.
///
/// # Errors
/// The image does not know a name.
pub fn user_ids(word: &str, image: &dvs_api::protocol::ImageOption) -> Result<(u32, u32), Failure> {
    users::resolve(Some(word), &[], image).map(|identity| (identity.uid, identity.gid))
}

/// Checks the options against the limits on their number and size.
pub fn check_limits(options: &ContainerOptions) -> Result<(), Failure> {
    if options.user_labels().count() > MAX_LABELS {
        return Err(Failure::new(format!("more than {MAX_LABELS} labels")));
    }
    if options.ports.len() > MAX_PORTS {
        return Err(Failure::new(format!("more than {MAX_PORTS} published ports")));
    }
    if let Some(seconds) = options.stop_seconds.filter(|seconds| *seconds > MAX_STOP_SECONDS) {
        return Err(Failure::new(format!(
            "--stop-timeout {seconds}: at most {MAX_STOP_SECONDS} seconds"
        )));
    }
    Ok(())
}

/// Checks that a container has a user. Returns whether it is rootless with one id.
pub(super) fn check_user(identity: &Identity, settings: &Settings) -> Result<bool, Failure> {
    let single = dvs_sys::process::effective_ids().0 != 0 && !settings.subordinate_ids;
    if single && (identity.uid, identity.gid) != (0, 0) {
        let remedy = dvs_sys::subordinate::maps().err();
        return Err(Failure::new(format!(
            "no program can run as user {}:{} here: this container has one user, you, shown as root. Give -u 0, or run dvs as root. For more users: {}",
            identity.uid,
            identity.gid,
            remedy.as_deref().unwrap_or("create it with --subordinate-ids")
        )));
    }
    if let Some(id) = [identity.uid, identity.gid].into_iter().find(|id| *id >= IDS) {
        return Err(Failure::new(format!(
            "-u: a container has no id {id}; choose a user and group below {IDS}"
        )));
    }
    Ok(single)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replicated_container_has_no_socket_of_the_host() {
        let mut options = ContainerOptions::default();
        Settings::update(&mut options, |it| (it.copies, it.sockets) = (Some(2), vec!["/s".into()]))
            .unwrap();
        let message = check_replication("/state".as_ref(), &options).unwrap_err().message;
        assert!(message.starts_with("--copies cannot take the host's socket at /s"), "{message}");
    }
}
