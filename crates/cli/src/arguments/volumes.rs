//! The arguments of `dvs volume`.

use super::ListArguments;
use clap::Subcommand;

/// What a removal does if some users cannot be known.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct UnreachableArguments {
    /// Remove even if a host or the cluster's leader is unreachable. A known use by a container or service still prevents removal.
    #[arg(long)]
    ignore_unreachable: bool,
}

impl From<UnreachableArguments> for dvs_engine::users::Unreachable {
    fn from(UnreachableArguments { ignore_unreachable }: UnreachableArguments) -> Self {
        Self { ignore_unreachable }
    }
}

/// `dvs volume ...`.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes, with the containers that use them.
    #[command(visible_aliases = ["list"], after_help = "Examples:\n  dvs volume ls")]
    Ls(ListArguments),
    /// Create volumes; dvs run -v NAME:/PATH also creates a missing one.
    #[command(
        after_help = "Examples:\n  dvs volume create data\n  dvs volume create --copies 3 orders"
    )]
    Create {
        /// Store the volume on this many hosts of the cluster. One container at a time can use it, on any host.
        #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies)]
        copies: Option<u8>,
        /// With --copies: fsync waits while fewer copies are in sync [default: 1].
        #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies, requires = "copies")]
        min_copies: Option<u8>,
        /// A label; ignored if the volume already exists.
        #[arg(long, value_name = "NAME[=VALUE]", value_parser = dvs_engine::syntax::label)]
        label: Vec<(String, String)>,
        /// The names of the new volumes.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Change the number of copies of replicated volumes, also while they are in use.
    #[command(
        after_help = "Examples:\n  dvs volume update --copies 3 orders\n  dvs volume update --min-copies 2 orders"
    )]
    Update {
        #[command(flatten)]
        copies: crate::copies::counts::CountArguments,
        /// The volumes.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Write a crash-consistent tar archive of a volume, also while it is in use.
    Backup(crate::volume_archives::backup::BackupArguments),
    /// Create a volume from an archive of dvs volume backup.
    Restore(crate::volume_archives::restore::RestoreArguments),
    /// Remove volumes and their data, unless a container or service uses them.
    #[command(after_help = "Examples:\n  dvs volume rm data")]
    Rm {
        #[command(flatten)]
        unreachable: UnreachableArguments,
        /// The volumes.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
}
