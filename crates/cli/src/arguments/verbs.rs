//! The commands about containers, which are spelled `dvs VERB` or `dvs container VERB`, as docker's are.

use super::containers::{
    AttachArguments, ContainersArguments, CopyArguments, KillArguments, LogsArguments,
    NamesArguments, RemoveArguments, StatsArguments, StopArguments, UpdateArguments,
};
use super::{ExecArguments, ListArguments, RunArguments};
use crate::run::ports::PortArguments;
use clap::Subcommand;
use clap::builder::Resettable;

/// `dvs container ...`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContainerCommand {
    #[command(flatten)]
    Verb(Verb),
    /// List the containers.
    #[command(visible_aliases = ["list", "ps"])]
    Ls(ContainersArguments),
    /// Remove all that have ended.
    #[command(after_help = "Examples:\n  dvs container prune")]
    Prune(ListArguments),
}

/// See the module.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Run a program in a new container.
    Run(Box<RunArguments>),
    /// Create a detached container without starting it.
    #[command(
        after_help = "Examples:\n  dvs create --name job --image alpine -- sh /job.sh\n  dvs cp job.sh job:/ && dvs start job && dvs wait job\n\nThe flags are those of dvs run -d.",
        mut_arg("detach", |it| it.hide(true).default_value("true")),
        mut_arg("json", |it| it.requires(Resettable::Reset)),
        mut_arg("copies", |it| it.requires(Resettable::Reset))
    )]
    Create(Box<RunArguments>),
    /// Run one more program in a container that exists.
    Exec(ExecArguments),
    /// Print what a detached container has written.
    Logs(LogsArguments),
    /// Connect to a detached container's first program.
    Attach(AttachArguments),
    /// End containers in order.
    Stop(StopArguments),
    /// End containers in order and start them again.
    Restart(StopArguments),
    /// Start containers that are created or have ended; they find their files as they left them.
    #[command(after_help = "Examples:\n  dvs start web\n  dvs start --checkpoint friday job")]
    Start {
        #[command(flatten)]
        names: NamesArguments,
        /// Resume the processes of this checkpoint; its files replace the container's.
        #[arg(long, value_name = "NAME")]
        checkpoint: Option<String>,
        /// Resume although files around a lock in a volume or shared folder have changed.
        #[arg(long, requires = "checkpoint")]
        ignore_changes: bool,
    },
    /// Send containers a signal, or end them at once.
    Kill(KillArguments),
    /// Remove containers with all that is kept of them.
    Rm(RemoveArguments),
    /// Wait until containers have ended, and print their exit codes.
    #[command(after_help = "Examples:\n  dvs wait web\n  dvs wait --json web db")]
    Wait(NamesArguments),
    /// Print everything about containers, as JSON.
    #[command(after_help = "Examples:\n  dvs inspect web\n  dvs inspect web | jq '.[0].exit_code'")]
    Inspect(NamesArguments),
    /// Print where the ports of a container are published.
    Port(PortArguments),
    /// Give a container another name.
    #[command(after_help = "Examples:\n  dvs rename web old-web")]
    Rename {
        /// Which.
        #[arg(value_name = "DC")]
        container: String,
        /// The new name.
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Stop all programs of containers where they are, until they are unpaused.
    #[command(after_help = "Examples:\n  dvs pause web")]
    Pause(NamesArguments),
    /// Let paused containers go on.
    #[command(after_help = "Examples:\n  dvs unpause web")]
    Unpause(NamesArguments),
    /// Move a running process to another node of its container, or a whole container to another home.
    Migrate(crate::containers::migrate::MigrateArguments),
    /// Change limits of containers.
    Update(UpdateArguments),
    /// Show what containers use, on each node.
    Stats(StatsArguments),
    /// Show nodes, links, containers and processes, the busiest first, until q; or the processes of one container.
    #[command(after_help = "Examples:\n  dvs top\n  dvs top web\n  dvs top --json")]
    Top {
        /// List this container's processes, as dvs ps does.
        #[arg(value_name = "DC")]
        container: Option<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Copy files into and out of containers.
    Cp(CopyArguments),
    /// Make an image of a detached container's files.
    Commit(crate::images::commit::CommitArguments),
}

#[cfg(test)]
mod tests {
    use crate::arguments::CommandLine;
    use clap::Parser;

    #[test]
    fn both_spellings_are_read_and_a_programs_words_are_not() {
        for (typed, meant) in [
            ("dvs container rm web", "Container(Verb(Rm("),
            ("dvs --host h container top web", "Container(Verb(Top { container: Some("),
            ("dvs container prune", "Container(Prune("),
            ("dvs top --json", "Verb(Top { container: None"),
            ("dvs run top container", r#"command: ["top", "container"]"#),
        ] {
            let command = CommandLine::try_parse_from(typed.split(' ')).unwrap().command;
            assert!(format!("{command:?}").contains(meant), "{typed}: {command:?}");
        }
        assert!(CommandLine::try_parse_from(["dvs", "--host"]).is_err());
    }
}
