//! The arguments of `dvs volume`.

use super::ListArguments;
use clap::Subcommand;

/// What a removal does if some users cannot be known.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct UnreachableArguments {
    /// Remove although a host or the cluster's leader cannot be asked for users. Known users still prevent it.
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
    /// List the volumes, with the containers that share them.
    #[command(visible_aliases = ["list"], after_help = "Examples:\n  dvs volume ls")]
    Ls(ListArguments),
    /// Make volumes; dvs run -v NAME:/PATH does it by itself.
    #[command(
        after_help = "Examples:\n  dvs volume create data\n  dvs volume create --copies 3 orders"
    )]
    Create {
        /// Keep it on this many hosts of the cluster, for one container at a time on any host.
        #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies)]
        copies: Option<u8>,
        /// With --copies: fsync waits while fewer copies are in sync [default: 1].
        #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies, requires = "copies")]
        min_copies: Option<u8>,
        /// A label, if it is new.
        #[arg(long, value_name = "NAME[=VALUE]", value_parser = dvs_engine::syntax::label)]
        label: Vec<(String, String)>,
        /// Their names.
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
        /// The names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Write a crash-consistent tar archive of a volume, also while it is in use.
    Backup(crate::volume_archives::backup::BackupArguments),
    /// Create a volume from an archive of dvs volume backup.
    Restore(crate::volume_archives::restore::RestoreArguments),
    /// Remove volumes with all that is in them, unless a container or service uses them.
    #[command(after_help = "Examples:\n  dvs volume rm data")]
    Rm {
        #[command(flatten)]
        unreachable: UnreachableArguments,
        /// The names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
}
