//! The flags for mounts, host names and capabilities.

use dvs_api::settings::Tmpfs;
use dvs_engine::syntax::capabilities::{capability, default_capability};
use dvs_engine::syntax::mounts::{self, Mount};
use dvs_engine::syntax::quantities;

/// Part of the arguments of `dvs run`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SandboxArguments {
    /// The long form of -v and --tmpfs: type=bind|volume|tmpfs,source=SOURCE,target=PATH[,readonly].
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = mounts::long)]
    pub(crate) mount: Vec<Mount>,
    /// Mount a file system in memory, separate on each node. Options: exec, ro, size=, mode=, uid=, gid=.
    #[arg(long, value_name = "PATH[:OPTION,...]", value_parser = mounts::tmpfs)]
    pub(super) tmpfs: Vec<Tmpfs>,
    /// Mount a secret at /run/secrets/NAME. The long form is source=NAME,target=PATH,uid=N,gid=N,mode=0400.
    #[arg(long, value_name = "NAME")]
    pub(super) secret: Vec<String>,
    /// Mount a config at /NAME. The long form is that of --secret.
    #[arg(long, value_name = "NAME")]
    pub(super) config: Vec<String>,
    /// Size of /dev/shm in a container of one node [default: half of the host's memory].
    #[arg(long, value_name = "SIZE", value_parser = |word: &str| quantities::size(word).ok_or("give a size such as 64m"))]
    pub(super) shm_size: Option<u64>,
    /// Make the root file system read-only. Shared folders, volumes and tmpfs mounts stay writable.
    #[arg(long)]
    pub(super) read_only: bool,
    /// Serve all mounts through the file server, also where a bind mount would be faster, and share no image pages.
    #[arg(long)]
    pub(super) file_server: bool,
    /// Add a line to /etc/hosts. The address host-gateway means this host.
    #[arg(long, value_name = "NAME:IP")]
    pub(super) add_host: Vec<String>,
    /// Drop a capability, or ALL.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',', value_parser = capability)]
    pub(super) cap_drop: Vec<u64>,
    /// Keep one of the default capabilities in spite of --cap-drop.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',', value_parser = default_capability)]
    pub(super) cap_add: Vec<u64>,
}
