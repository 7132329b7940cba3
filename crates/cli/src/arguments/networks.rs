//! Arguments of `dvs network`.

use super::ListArguments;
use clap::Subcommand;

/// `dvs network ...`.
#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// List the named networks and this host's containers in each.
    #[command(visible_aliases = ["list"], after_help = "Examples:\n  dvs network ls")]
    Ls(ListArguments),
    /// Create a network that persists without containers; dvs run --network NAME works without this.
    #[command(after_help = "Examples:\n  dvs network create shop")]
    Create {
        /// A label; ignored if the network already exists.
        #[arg(long, value_name = "NAME[=VALUE]", value_parser = dvs_engine::syntax::label)]
        label: Vec<(String, String)>,
        /// The network's name, which refers to the same network on all hosts of a cluster.
        name: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Remove networks that have no containers.
    #[command(after_help = "Examples:\n  dvs network rm shop")]
    Rm {
        /// The networks.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Connect a container to a network, even while it runs.
    #[command(
        after_help = "Examples:\n  dvs network connect shop db\n  dvs network connect --alias store shop db"
    )]
    Connect {
        /// Another name for the container in this network.
        #[arg(long, value_name = "NAME")]
        alias: Vec<String>,
        /// The network.
        network: String,
        /// The container.
        container: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Disconnect a container from a network; its established connections remain open.
    #[command(after_help = "Examples:\n  dvs network disconnect shop db")]
    Disconnect {
        /// The network.
        network: String,
        /// The container.
        container: String,
        #[command(flatten)]
        list: ListArguments,
    },
}
