//! The flags for resources that span a container's nodes.

use crate::arguments::quantities;
use crate::failure::Failure;
use dvs_api::settings::Settings;

/// Which CPUs and memory programs see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum View {
    /// Those of the node that the program runs on.
    #[default]
    Node,
    /// Those of all the container's nodes.
    Dc,
}

/// Part of the arguments of `dvs run`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ResourceArguments {
    /// Which CPUs and memory programs see.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) view: View,
    /// CPUs that the container may use on all nodes together.
    #[arg(long, value_name = "N")]
    pub(crate) total_cpus: Option<String>,
    /// Memory that it may use on all nodes together.
    #[arg(long, value_name = "SIZE")]
    pub(crate) total_memory: Option<String>,
    /// Processes and threads that it may have on all nodes together.
    #[arg(long, value_name = "N")]
    pub(crate) total_pids: Option<u32>,
    /// Its CPU weight against other containers on the same node [default: 1024].
    #[arg(long, value_name = "N")]
    pub(crate) cpu_shares: Option<u32>,
}

impl ResourceArguments {
    /// Fills in the settings of a container.
    pub(crate) fn apply(&self, settings: &mut Settings) -> Result<(), Failure> {
        settings.view_all_nodes = self.view == View::Dc;
        settings.total_millicpus =
            quantities::initial_limit(self.total_cpus.as_deref(), quantities::millicpus)?;
        settings.total_memory =
            quantities::initial_limit(self.total_memory.as_deref(), quantities::memory)?;
        settings.total_pids = self.total_pids.filter(|pids| *pids > 0);
        settings.cpu_shares = self.cpu_shares.filter(|shares| *shares > 0);
        Ok(())
    }
}
