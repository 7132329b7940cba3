//! The flags for resources that span a container's nodes.

use super::choice;
use dvs_engine::spec::View;

/// Part of the arguments of `dvs run`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ResourceArguments {
    /// Which CPUs and memory programs see.
    #[arg(long, value_parser = choice::<View>(), default_value = "node")]
    pub(crate) view: View,
    /// CPUs that the container may use on all nodes together; -1 or 0: any number.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) total_cpus: Option<String>,
    /// Memory that the container may use on all nodes together; -1 or 0: any amount.
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true)]
    pub(crate) total_memory: Option<String>,
    /// Processes and threads that the container may have on all nodes together; -1 or 0: any number.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) total_pids: Option<String>,
    /// The container's CPU weight relative to other containers on the same node [default: 1024].
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) cpu_shares: Option<String>,
}

impl ResourceArguments {
    /// Whether the container needs a cgroup for them.
    pub(crate) fn has_limit(&self) -> bool {
        let all = [&self.total_cpus, &self.total_memory, &self.total_pids, &self.cpu_shares];
        all.iter().any(|it| it.is_some())
    }
}
