//! Arguments of `dvs network`.

use super::ListArguments;
use clap::Subcommand;

/// `dvs network ...`.
#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// List the named networks with this host's containers that are in them.
    #[command(visible_aliases = ["list"], after_help = "Examples:\n  dvs network ls")]
    Ls(ListArguments),
    /// Make a network that stays without containers; dvs run --network NAME needs none.
    #[command(after_help = "Examples:\n  dvs network create shop")]
    Create {
        /// A label, if it is new.
        #[arg(long, value_name = "NAME[=VALUE]", value_parser = dvs_engine::syntax::label)]
        label: Vec<(String, String)>,
        /// Its name, which means the same network on all hosts of a cluster.
        name: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Remove networks in which no container is.
    #[command(after_help = "Examples:\n  dvs network rm shop")]
    Rm {
        /// The names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Put a container into a network, also while it runs.
    #[command(
        after_help = "Examples:\n  dvs network connect shop db\n  dvs network connect --alias store shop db"
    )]
    Connect {
        /// Another name by which its neighbours find it.
        #[arg(long, value_name = "NAME")]
        alias: Vec<String>,
        /// The network.
        network: String,
        /// The container.
        container: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Take a container out of a network; connections that it has stay.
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
