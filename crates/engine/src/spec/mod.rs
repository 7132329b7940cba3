//! What a user asks of a new container.
//!
//! Services store a [`RunSpec`] as JSON. A new field needs a default, and existing names must stay.

mod options;
mod utf8;

pub use options::NamedOption;

use crate::images::PullPolicy;
use crate::secrets::SecretSpec;
use crate::syntax::Choice;
use crate::syntax::hosts::HostEntry;
use crate::syntax::log_options::LogOption;
use crate::syntax::mounts::{Mount, Share};
use crate::syntax::node_range::NodeRange;
use dvs_api::guest::{Disk, Vos};
use dvs_api::manage::RestartPolicy;
use dvs_api::protocol::{Publish, Subnet};
use dvs_api::settings::Tmpfs;
use dvs_pm::placement::Policy;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// A container before it is resolved. Each field means what the `dvs run` flag of that name does. Paths may be
/// relative to the caller's directory, and an OCI image fills in what is left open.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RunSpec {
    /// Who keeps it.
    pub mode: Mode,
    /// `None` makes one up.
    pub name: Option<String>,
    /// `None` is the container's name.
    pub hostname: Option<String>,
    /// Of two with one name, the later one counts.
    pub labels: Vec<(String, String)>,

    /// A folder, `snapshot:NAME` or an OCI image. `None` is the host's files.
    pub image: Option<PathBuf>,
    /// When the image's registry is asked.
    pub pull: PullPolicy,
    /// Folders above the image.
    pub layers: Vec<PathBuf>,

    /// The program and its arguments.
    #[serde(with = "utf8")]
    pub command: Vec<OsString>,
    /// Replaces the image's entrypoint. An empty one only removes that.
    #[serde(with = "utf8::optional")]
    pub entrypoint: Option<OsString>,
    /// The first program's streams, variables, directory and user.
    pub program: ProgramSpec,
    /// The caller's variables are not inherited, except for a few such as `PATH`.
    pub minimal_environment: bool,
    /// A missing working directory is created.
    pub create_workdir: bool,
    /// Each is a resource, its soft limit and its hard limit.
    pub ulimits: Vec<(u32, u64, u64)>,
    /// The first program is pid 1 itself: `--init=false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub program_is_init: bool,

    /// Shares in the short form.
    pub volumes: Vec<Share>,
    /// Mounts in the long form.
    pub mounts: Vec<Mount>,
    /// File systems in memory.
    pub tmpfs: Vec<Tmpfs>,
    /// Read-only files in memory, by default below `/run/secrets`.
    pub secrets: Vec<SecretSpec>,
    /// The same, by default below `/`.
    pub configs: Vec<SecretSpec>,
    /// Bytes of `/dev/shm`.
    pub shm_size: Option<u64>,
    /// How much of the caller's home folder is shown.
    pub home: Option<HomeMode>,
    /// The working directory is copy-on-write.
    pub isolated: bool,
    /// The root file system is read-only.
    pub read_only: bool,
    /// The file server serves all mounts.
    pub file_server: bool,

    /// Masks of the dropped capabilities.
    pub cap_drop: Vec<u64>,
    /// Masks of those that stay in spite of that.
    pub cap_add: Vec<u64>,
    /// Whether a rootless container gets subordinate ids. `None` decides by its image and user.
    pub subordinate_ids: Option<bool>,

    /// Its networks. None is the same as [`Network::Dc`].
    pub networks: Vec<Network>,
    /// Its further names in named networks.
    pub network_aliases: Vec<String>,
    /// See [`dvs_api::settings::Settings::project_names`].
    pub project_names: Vec<String>,
    /// Its published ports.
    pub ports: Vec<Publish>,
    /// The image's exposed ports are published too.
    pub publish_all: bool,
    /// Ports are published on every host of the container.
    pub publish_everywhere: bool,
    /// Where TCP may travel unencrypted.
    pub trusted_network: Option<Subnet>,
    /// Further entries of `/etc/hosts`.
    pub extra_hosts: Vec<HostEntry>,

    /// How many nodes it has. `None` is all.
    pub nodes: Option<NodeRange>,
    /// The nodes that it may use. If empty, it may use any.
    pub on: Vec<String>,
    /// Hosts that become temporary nodes, over ssh.
    pub hosts: Vec<String>,
    /// Where programs run.
    pub place: Option<Policy>,
    /// Running processes are not moved.
    pub no_balance: bool,
    /// How often a placed program starts again after the loss of its node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_lost: Option<u8>,
    /// CPU, memory and processes.
    pub limits: Limits,

    /// The guest system.
    pub vos: Vos,
    /// How many copies of the first program run.
    pub instances: Option<u16>,
    /// The kernel of a uml guest.
    pub kernel: Option<PathBuf>,
    /// The disks of a uml guest.
    pub disks: Vec<Disk>,

    /// When it is started again.
    pub restart: RestartPolicy,
    /// It is removed when it ends.
    pub remove_at_end: bool,
    /// How many hosts hold its files.
    pub copies: Option<u8>,
    /// `fsync` waits while fewer copies are in sync.
    pub min_copies: Option<u8>,
    /// The time between the checkpoints that go to its backups.
    pub checkpoint_every: Option<std::time::Duration>,
    /// It resumes from such a checkpoint even if that undoes synced writes.
    pub rollback: bool,
    /// The signal that asks it to end.
    pub stop_signal: Option<i32>,
    /// Seconds until it is killed after that.
    pub stop_timeout: Option<u32>,
    /// Its health check.
    pub health: HealthSpec,
    /// The size of its log.
    pub log_options: Vec<LogOption>,
}

/// Who keeps a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Its node.
    #[default]
    Detached,
    /// Its node, but it sees the caller's tools as a foreground container does.
    Attached,
    /// The caller's connection.
    Foreground,
}

/// What the first program and further programs of a container have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProgramSpec {
    /// Standard input stays open.
    pub interactive: bool,
    /// It gets a terminal.
    pub tty: bool,
    /// Each is `NAME=VALUE`, or the `NAME` of a variable of the caller.
    #[serde(with = "utf8")]
    pub env: Vec<OsString>,
    /// Files with variables, which `env` overrides.
    pub env_files: Vec<PathBuf>,
    /// The working directory inside.
    pub workdir: Option<PathBuf>,
    /// `USER[:GROUP]`.
    pub user: Option<String>,
}

/// Resource limits. `None` is no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Thousandths of a CPU on each node.
    pub millicpus: Option<u32>,
    /// Bytes of memory on each node.
    pub memory: Option<u64>,
    /// Processes and threads on each node.
    pub pids: Option<u32>,
    /// Thousandths of a CPU on all nodes together.
    pub total_millicpus: Option<u32>,
    /// Bytes of memory on all nodes together.
    pub total_memory: Option<u64>,
    /// Processes and threads on all nodes together.
    pub total_pids: Option<u32>,
    /// The CPU weight.
    pub cpu_shares: Option<u32>,
    /// Which CPUs and memory programs see.
    pub view: View,
}

/// A health check. `None` takes the image's value, or the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthSpec {
    /// What is run.
    pub test: Option<HealthTest>,
    /// The time between checks.
    pub interval: Option<Duration>,
    /// A longer check fails.
    pub timeout: Option<Duration>,
    /// So many failures in a row make it unhealthy.
    pub retries: Option<u32>,
    /// Failures do not count for this long after the start.
    pub start_period: Option<Duration>,
    /// The time between checks in that period.
    pub start_interval: Option<Duration>,
}

/// The command of a health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// There is no check, even if the image has one.
    Disabled,
    /// A command for `sh -c`.
    Shell(String),
    /// A program with its arguments.
    Program(Vec<String>),
}

/// A network that a container is in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Network {
    /// A loopback interface on each node.
    None,
    /// The host's network.
    Host,
    /// One address, one localhost and one port space over all its nodes.
    Dc,
    /// The same, and the containers in this network find each other by name.
    Named(String),
}

impl std::str::FromStr for Network {
    type Err = String;

    fn from_str(word: &str) -> Result<Network, String> {
        match word {
            "none" => Ok(Network::None),
            "host" => Ok(Network::Host),
            "dc" => Ok(Network::Dc),
            name => match dvs_api::names::check("network", name) {
                Ok(()) => Ok(Network::Named(name.to_owned())),
                Err(failure) => Err(failure.message),
            },
        }
    }
}

/// How much of the caller's home folder a container sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HomeMode {
    /// Only the working directory.
    None,
    /// Toolchains and the current repository.
    Tools,
    /// All of it, copy-on-write.
    Cow,
    /// All of it, writable.
    Rw,
}

impl Choice for HomeMode {
    const ALL: &[(Self, &str, &str)] = &[
        (HomeMode::None, "none", "Nothing but the working directory"),
        (
            HomeMode::Tools,
            "tools",
            "Toolchains on PATH without their credentials, and the current repository; copy-on-write",
        ),
        (HomeMode::Cow, "cow", "Also the whole home folder, copy-on-write"),
        (HomeMode::Rw, "rw", "Also the whole home folder, writable"),
    ];
}

/// Which CPUs and memory programs see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum View {
    /// Those of their node.
    #[default]
    Node,
    /// Those of all nodes.
    Dc,
}

impl Choice for View {
    const ALL: &[(Self, &str, &str)] = &[
        (View::Node, "node", "Those of the node that the program runs on"),
        (View::Dc, "dc", "Those of all the container's nodes"),
    ];
}

impl RunSpec {
    /// The shares of both forms.
    pub fn shares_mut(&mut self) -> impl Iterator<Item = &mut Share> {
        let long = self.mounts.iter_mut().filter_map(|mount| match mount {
            Mount::Share(share) => Some(share),
            Mount::Tmpfs(_) => None,
        });
        self.volumes.iter_mut().chain(long)
    }

    /// The shares in the long form.
    pub(crate) fn long_shares(&self) -> impl Iterator<Item = &Share> {
        self.mounts.iter().filter_map(|mount| match mount {
            Mount::Share(share) => Some(share),
            Mount::Tmpfs(_) => None,
        })
    }
}
