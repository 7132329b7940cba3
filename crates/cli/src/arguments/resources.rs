//! The flags for resources that span a container's nodes.

use crate::arguments::quantities::{initial_limit, memory_of, millicpus_of};
use crate::failure::Failure;
use dvs_api::settings::Settings;
use std::ops::RangeInclusive;

/// What the kernel accepts as a limit of tasks.
const PIDS: RangeInclusive<u32> = 1..=1 << 22;
/// What it accepts as a CPU weight.
const SHARES: RangeInclusive<u32> = 2..=1 << 18;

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
    /// CPUs that the container may use on all nodes together; -1 or 0: any number.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) total_cpus: Option<String>,
    /// Memory that it may use on all nodes together; -1 or 0: any amount.
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true)]
    pub(crate) total_memory: Option<String>,
    /// Processes and threads that it may have on all nodes together; -1 or 0: any number.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) total_pids: Option<String>,
    /// Its CPU weight against other containers on the same node [default: 1024].
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) cpu_shares: Option<String>,
}

impl ResourceArguments {
    /// Fills in the settings of a container.
    pub(crate) fn apply(&self, settings: &mut Settings) -> Result<(), Failure> {
        settings.view_all_nodes = self.view == View::Dc;
        settings.total_millicpus =
            initial_limit(self.total_cpus.as_deref(), |word| millicpus_of("--total-cpus", word))?;
        settings.total_memory =
            initial_limit(self.total_memory.as_deref(), |word| memory_of("--total-memory", word))?;
        settings.total_pids =
            initial_limit(self.total_pids.as_deref(), |word| number("--total-pids", word, PIDS))?;
        settings.cpu_shares =
            initial_limit(self.cpu_shares.as_deref(), |word| number("--cpu-shares", word, SHARES))?;
        Ok(())
    }
}

fn number(flag: &str, word: &str, range: RangeInclusive<u32>) -> Result<u32, Failure> {
    word.parse().ok().filter(|number| range.contains(number)).ok_or_else(|| {
        Failure::new(format!(
            "{flag} {word}: give a number from {} to {}",
            range.start(),
            range.end()
        ))
    })
}
