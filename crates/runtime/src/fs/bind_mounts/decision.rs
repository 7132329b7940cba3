//! Decides for each mount whether the kernel may serve it. Pure.
//!
//! A bind mount must give the owners, hiding and confinement that the file server gives.

use dvs_fs::ShareMode;
use std::path::{Path, PathBuf};

/// Host services put sockets and FIFOs into these folders, and into home folders.
const SERVICE_FOLDERS: [&str; 6] = ["/run", "/tmp", "/var/tmp", "/var/lib", "/var/spool", "/home"];
/// The container has file systems of its own here.
const SYSTEM_FOLDERS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// What concerns all mounts of a container.
#[derive(Debug, Clone, Default)]
pub(super) struct Container {
    pub(super) forces_file_server: bool,
    pub(super) spans_nodes: bool,
    /// Its guest is not `linux`.
    pub(super) is_other_guest: bool,
    /// A rootless file server stores owners in extended attributes.
    pub(super) has_stored_owners: bool,
    /// It keeps its files, and can be checkpointed.
    pub(super) is_detached: bool,
    /// It starts from a checkpoint that had these bind mounts.
    pub(super) restored_mounts: Option<Vec<PathBuf>>,
}

/// A share, as the host has it.
#[derive(Debug, Clone)]
pub(super) struct Folder {
    pub(super) host: PathBuf,
    pub(super) mode: ShareMode,
    pub(super) is_volume: bool,
    pub(super) is_replicated: bool,
    pub(super) is_anonymous: bool,
    pub(super) is_directory: bool,
    pub(super) is_local: bool,
    pub(super) is_tmpfs: bool,
    pub(super) has_protected_parts: bool,
    pub(super) has_host_mounts: bool,
    pub(super) has_host_sockets: bool,
    pub(super) has_inner_shares: bool,
    /// The container needs a directory or link below it, which the host may lack.
    pub(super) has_additions: bool,
    /// The daemon is rootless, and the folder or one of its entries has another user or group.
    pub(super) has_foreign_owner: bool,
    /// The daemon is rootless, and the host's mount forbids execution.
    pub(super) is_noexec: bool,
}

/// What a mount shows.
#[derive(Debug, Clone)]
pub(super) enum Source {
    Share(Folder),
    /// The container's own `/tmp`.
    Tmp {
        is_kept: bool,
        is_read_only: bool,
        is_empty: bool,
    },
}

/// Why the file server must serve a mount, if it must.
pub(super) fn obstacle(
    container: &Container,
    path: &Path,
    source: &Source,
) -> Option<&'static str> {
    let had_file_server =
        container.restored_mounts.as_ref().is_some_and(|all| !all.iter().any(|it| it == path));
    let general = [
        (container.forces_file_server, "--file-server is set"),
        (container.spans_nodes, "the container has several nodes, or can grow"),
        (container.is_other_guest, "the guest is not linux"),
        (container.has_stored_owners, "the file server stores the owners of a rootless container"),
        (SYSTEM_FOLDERS.iter().any(|it| path.starts_with(it)), "it is in /dev, /proc or /sys"),
    ];
    let own = match *source {
        Source::Share(ref folder) => share_obstacle(folder, container),
        Source::Tmp { is_kept, is_read_only, is_empty } => first([
            (is_kept, "the container keeps its files"),
            (is_read_only, "--read-only is set"),
            (!is_empty, "it does not start empty"),
        ]),
    };
    first(general).or(own).or(had_file_server.then_some("the checkpoint was made without it"))
}

fn share_obstacle(folder: &Folder, container: &Container) -> Option<&'static str> {
    let is_detached = container.is_detached;
    let (is_writable, is_volume) = (folder.mode == ShareMode::ReadWrite, folder.is_volume);
    let is_for_services = !is_volume && is_service_folder(&folder.host);
    first([
        (folder.mode == ShareMode::CopyOnWrite, "it is copy-on-write"),
        (folder.is_replicated, "it is replicated"),
        (!folder.is_directory, "it is a single file"),
        (is_detached && is_writable && folder.is_anonymous, "it moves with the container's home"),
        (!is_writable && !is_volume, "a read-only bind mount would not block sockets and FIFOs"),
        // The host would unmount an inner share by replacing its mount point.
        (folder.has_inner_shares, "another share is mounted at or below it"),
        (!is_writable && folder.has_additions, "it is read-only and has mount points"),
        (folder.has_protected_parts, "it overlaps a hidden or read-only folder"),
        (
            is_for_services || folder.has_host_sockets,
            "the host's programs have sockets or FIFOs there",
        ),
        (folder.has_host_mounts, "the host has mounts below it"),
        (!folder.is_local, "its file system is remote or special"),
        (is_detached && folder.is_tmpfs, "a checkpoint would take it for the container's tmpfs"),
        (folder.has_foreign_owner, "it has files of another user or group"),
        (folder.is_noexec, "the host's mount forbids execution"),
    ])
}

fn first<const N: usize>(rules: [(bool, &'static str); N]) -> Option<&'static str> {
    rules.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

fn is_service_folder(host: &Path) -> bool {
    SERVICE_FOLDERS.iter().any(|it| Path::new(it).starts_with(host))
        || host.starts_with("/run")
        || host == Path::new("/root")
        || host.parent() == Some(Path::new("/home"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn project() -> Folder {
        Folder {
            host: "/home/user/project".into(),
            mode: ShareMode::ReadWrite,
            is_volume: false,
            is_replicated: false,
            is_anonymous: false,
            is_directory: true,
            is_local: true,
            is_tmpfs: false,
            has_protected_parts: false,
            has_host_mounts: false,
            has_host_sockets: false,
            has_inner_shares: false,
            has_additions: false,
            has_foreign_owner: false,
            is_noexec: false,
        }
    }

    fn is_bound(container: &Container, folder: Folder) -> bool {
        obstacle(container, Path::new("/work"), &Source::Share(folder)).is_none()
    }

    #[test]
    fn folders_of_services_stay_with_the_file_server_and_projects_in_them_do_not() {
        let at =
            |host: &str| is_bound(&Container::default(), Folder { host: host.into(), ..project() });
        for host in ["/", "/var", "/tmp", "/run", "/run/user/7", "/home", "/home/user", "/root"] {
            assert!(!at(host), "{host}");
        }
        for host in ["/tmp/build", "/home/user/project", "/root/project", "/srv", "/runner"] {
            assert!(at(host), "{host}");
        }
    }

    #[test]
    fn a_detached_container_binds_its_named_volumes_only() {
        let detached = Container { is_detached: true, ..Container::default() };
        let volume = |is_anonymous| Folder { is_volume: true, is_anonymous, ..project() };
        assert!(is_bound(&Container::default(), volume(true)));
        assert!(is_bound(&detached, volume(false)));
        assert!(!is_bound(&detached, volume(true)));
    }

    #[test]
    fn a_restored_container_binds_only_what_its_checkpoint_had_bound() {
        let restored = |all: &[&str]| Container {
            restored_mounts: Some(all.iter().map(PathBuf::from).collect()),
            ..Container::default()
        };
        assert!(is_bound(&restored(&["/work"]), project()));
        assert!(!is_bound(&restored(&["/other"]), project()));
    }
}
