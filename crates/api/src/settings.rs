//! Container options beyond the fields of [`ContainerOptions`].
//!
//! The layout of that struct is fixed by the control protocol, container records and journals. So further options
//! travel as JSON in one reserved label, like OCI annotations, and running containers survive an upgrade. A new
//! setting needs a default; a daemon refuses settings that it does not know.

use crate::client::Client;
use crate::guest::{Disk, Vos};
use crate::protocol::{ContainerOptions, Failure, Request};
pub use dvs_container::options::{SandboxOptions, Tmpfs};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;

/// The reserved label. A user's label cannot have `=` in its name.
const LABEL: &str = "=settings";

/// The settings of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Settings {
    /// tmpfs mounts, the size of `/dev/shm` and dropped capabilities.
    pub sandbox: SandboxOptions,
    /// The root file system is read-only.
    pub read_only: bool,
    /// More entries for `/etc/hosts`.
    pub extra_hosts: Vec<(String, IpAddr)>,
    /// Directories that are created at the start if they are missing.
    pub directories: Vec<PathBuf>,
    /// The health check as a program with arguments. If empty, a shell runs its command.
    pub health_arguments: Vec<String>,
    /// Milliseconds between health checks during the start period.
    pub health_start_interval: Option<u64>,
    /// Hidden parts of the host that are shown without `-v`.
    pub host_view: HostView,
    /// Running processes are not moved to balance the load.
    pub no_balance: bool,
    /// The container grows with its load up to this many nodes, and shrinks back to [`ContainerOptions::nodes`].
    pub max_nodes: Option<u16>,
    /// The names of the nodes that it may use. If empty, it may use any.
    pub on: Vec<String>,
    /// Programs see the CPUs and memory of all nodes.
    pub view_all_nodes: bool,
    /// CPU limit of all nodes together, in thousandths.
    pub total_millicpus: Option<u32>,
    /// Memory limit of all nodes together, in bytes.
    pub total_memory: Option<u64>,
    /// Limit of processes and threads on all nodes together.
    pub total_pids: Option<u32>,
    /// Its CPU weight against other containers on the same node.
    pub cpu_shares: Option<u32>,
    /// The guest system.
    pub vos: Vos,
    /// How many copies of the first program run, each with its rank.
    pub instances: Option<u16>,
    /// The kernel of a uml guest, on the host.
    pub kernel: Option<PathBuf>,
    /// The block devices of a uml guest.
    pub disks: Vec<Disk>,
    /// Rootless nodes give the container their subordinate ids instead of one id.
    pub subordinate_ids: bool,
    /// The stored image whose layers [`ContainerOptions::image`] lists.
    pub image: Option<crate::image::ContainerImage>,
    /// A host folder in which a foreground container leaves its writable layer, for an image build.
    pub output_layer: Option<PathBuf>,
    /// How many hosts hold its files, if they are replicated.
    pub copies: Option<u8>,
    /// `fsync` in its own files waits while fewer copies are in sync.
    pub min_copies: Option<u8>,
    /// The ids of its replicated volumes, by their folders in [`ContainerOptions::shares`].
    pub replicated_volumes: std::collections::BTreeMap<PathBuf, u64>,
    /// Its id, if it is a replica of a service.
    pub service_replica: Option<u64>,
    /// The file server serves all mounts, also those that could be bind mounts.
    pub file_server: bool,
    /// Standard input ends when the first client that has attached to it closes it.
    pub input_once: bool,
    /// Its secrets and configs.
    pub secrets: Vec<crate::secret::SecretFile>,
    /// The first program is pid 1.
    pub program_is_init: bool,
    /// The paths inside of those [`ContainerOptions::shares`] that are Unix sockets of the host.
    pub sockets: Vec<PathBuf>,
    /// How often a placed program starts again after the loss of its node.
    pub retry_lost: u8,
    /// Milliseconds between the checkpoints that go to its backups.
    pub checkpoint_every: Option<u64>,
    /// It resumes from such a checkpoint even if that undoes synced writes.
    pub rollback: bool,
    /// The bytes that its log holds, if that is not the default.
    pub log_limit: Option<u64>,
    /// For its named networks, the [host](crate::network::Scope) to which each was local when the container was created.
    pub network_scopes: std::collections::BTreeMap<String, crate::network::Scope>,
    /// The names by which it reaches other entries of its project. They never mean another project's container.
    pub project_names: Vec<String>,
}

/// The [`Settings`] for resources that span a container's nodes. Every node of the container gets them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Resources {
    /// See [`Settings::view_all_nodes`].
    pub view_all_nodes: bool,
    /// See [`Settings::total_millicpus`].
    pub total_millicpus: Option<u32>,
    /// See [`Settings::total_memory`].
    pub total_memory: Option<u64>,
    /// See [`Settings::total_pids`].
    pub total_pids: Option<u32>,
    /// See [`Settings::cpu_shares`].
    pub cpu_shares: Option<u32>,
}

impl Resources {
    /// Whether one of them is enforced by cgroups.
    #[must_use]
    pub fn need_cgroups(self) -> bool {
        Resources { view_all_nodes: false, ..self } != Resources::default()
    }
}

/// The caller's tools and project. Each path is the same on the host and in the container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct HostView {
    /// Folders shown copy-on-write, without credential files.
    pub toolchains: Vec<PathBuf>,
    /// Single executables, shown read-only.
    pub programs: Vec<PathBuf>,
    /// Folders shown copy-on-write, whole.
    pub repositories: Vec<PathBuf>,
    /// Symbolic links on the way to these and to the working directory, with their targets.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// The shared working directory, if discarded writes near it are to be reported.
    pub project: Option<PathBuf>,
}

impl Settings {
    /// Reads the settings of a container.
    ///
    /// # Errors
    /// They were written by a newer version.
    pub fn of(options: &ContainerOptions) -> Result<Settings, Failure> {
        let Some((_, json)) = options.labels.iter().find(|(name, _)| name == LABEL) else {
            return Ok(Settings::default());
        };
        serde_json::from_str(json).map_err(|error| {
            Failure::new(format!("the container's options need a newer dvs ({error}); after an upgrade run: dvs node restart --all"))
        })
    }

    /// Whether the container writes to replicated files, and so must stop when its host loses its lease.
    #[must_use]
    pub fn needs_fence(&self) -> bool {
        self.copies.is_some() || !self.replicated_volumes.is_empty()
    }

    /// Those for resources that span nodes.
    #[must_use]
    pub fn resources(&self) -> Resources {
        let Settings {
            view_all_nodes, total_millicpus, total_memory, total_pids, cpu_shares, ..
        } = *self;
        Resources { view_all_nodes, total_millicpus, total_memory, total_pids, cpu_shares }
    }

    /// Changes the settings of a container.
    ///
    /// # Errors
    /// They cannot be read, or a path in them is not UTF-8.
    pub fn update(
        options: &mut ContainerOptions,
        change: impl FnOnce(&mut Settings),
    ) -> Result<(), Failure> {
        let mut settings = Settings::of(options)?;
        change(&mut settings);
        let to_json = |settings: &Settings| {
            serde_json::to_value(settings)
                .map_err(|error| Failure::new(format!("the container's options: {error}")))
        };
        let (mut json, defaults) = (to_json(&settings)?, to_json(&Settings::default())?);
        // An older daemon accepts the container as long as it knows the settings in use.
        json.as_object_mut()
            .into_iter()
            .for_each(|all| all.retain(|key, value| *value != defaults[key]));
        options.labels.retain(|(name, _)| name != LABEL);
        options.labels.extend(
            (settings != Settings::default()).then(|| (LABEL.to_owned(), json.to_string())),
        );
        Ok(())
    }

    /// Makes sure that a daemon will not ignore settings that the user asked for, as one without this module would.
    ///
    /// # Errors
    /// The daemon is too old.
    pub fn check_support(client: &Client, options: &ContainerOptions) -> Result<(), Failure> {
        // A container also works without these.
        let asked_for = Settings {
            directories: Vec::new(),
            health_arguments: Vec::new(),
            health_start_interval: None,
            host_view: HostView::default(),
            ..Settings::of(options)?
        };
        if asked_for != Settings::default() {
            client.ask(&Request::CheckSettings(Box::new(options.clone()))).map_err(|failure| {
                Failure::new(format!("the running node does not support these options: {failure}"))
            })?;
        }
        Ok(())
    }
}

impl ContainerOptions {
    /// The container's id as a replica of a service.
    #[must_use]
    pub fn service_replica(&self) -> Option<u64> {
        Settings::of(self).ok()?.service_replica
    }

    /// The volumes that `--rm` and `rm -v` remove with a container of an OCI image.
    #[must_use]
    pub fn anonymous_volumes(&self) -> Vec<String> {
        let stored = Settings::of(self).ok().and_then(|settings| settings.image);
        stored.map(|image| image.anonymous_volumes).unwrap_or_default()
    }

    /// The image as lists show it.
    #[must_use]
    pub fn image_name(&self) -> String {
        let stored = Settings::of(self).ok().and_then(|settings| settings.image);
        stored.map_or_else(|| self.image.to_string(), |image| image.name)
    }

    /// The value of a label.
    #[must_use]
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.iter().find(|it| it.0 == name).map(|it| it.1.as_str())
    }

    /// The labels without the reserved ones, whose names begin with `=`.
    pub fn user_labels(&self) -> impl Iterator<Item = &(String, String)> {
        self.labels.iter().filter(|(name, _)| !name.starts_with('='))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_in_use_are_stored_and_unknown_ones_are_refused() {
        let mut options = ContainerOptions::default();
        Settings::update(&mut options, |_| {}).unwrap();
        assert_eq!(options.labels, []);
        Settings::update(&mut options, |it| it.read_only = true).unwrap();
        assert_eq!(options.labels, [("=settings".into(), r#"{"read_only":true}"#.into())]);
        assert_eq!(options.user_labels().count(), 0);
        options.labels[0].1 = r#"{"later":1}"#.into();
        assert!(Settings::of(&options).unwrap_err().message.contains("later"));
    }
}
