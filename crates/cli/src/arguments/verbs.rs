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
    /// Remove all stopped containers.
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
    /// Run a program in a running container.
    Exec(ExecArguments),
    /// Print a detached container's output.
    Logs(LogsArguments),
    /// Connect to a detached container's first program.
    Attach(AttachArguments),
    /// Stop containers gracefully.
    Stop(StopArguments),
    /// Stop containers and start them again.
    Restart(StopArguments),
    /// Start stopped containers, or resume one from a checkpoint.
    #[command(after_help = "Examples:\n  dvs start web\n  dvs start --checkpoint friday job")]
    Start {
        #[command(flatten)]
        names: NamesArguments,
        /// Resume the processes of this checkpoint; its files replace the container's.
        #[arg(long, value_name = "NAME")]
        checkpoint: Option<String>,
        /// Resume even if files have changed next to one that the container had locked in a volume or shared folder.
        #[arg(long, requires = "checkpoint")]
        ignore_changes: bool,
    },
    /// Kill containers, or send them a signal.
    Kill(KillArguments),
    /// Remove containers with their files and logs.
    Rm(RemoveArguments),
    /// Wait for containers to exit, and print their exit codes.
    #[command(after_help = "Examples:\n  dvs wait web\n  dvs wait --json web db")]
    Wait(NamesArguments),
    /// Print the details of containers as JSON.
    #[command(after_help = "Examples:\n  dvs inspect web\n  dvs inspect web | jq '.[0].exit_code'")]
    Inspect(NamesArguments),
    /// Print where the ports of a container are published.
    Port(PortArguments),
    /// Rename a container.
    #[command(after_help = "Examples:\n  dvs rename web old-web")]
    Rename {
        /// The container.
        #[arg(value_name = "CONTAINER")]
        container: String,
        /// The new name.
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Freeze all processes of containers.
    #[command(after_help = "Examples:\n  dvs pause web")]
    Pause(NamesArguments),
    /// Resume paused containers.
    #[command(after_help = "Examples:\n  dvs unpause web")]
    Unpause(NamesArguments),
    /// Move a process to another node, or a container to another home.
    Migrate(crate::containers::migrate::MigrateArguments),
    /// Change containers' limits, nodes, copies or restart policy.
    Update(UpdateArguments),
    /// Show the resource usage of containers on each node.
    Stats(StatsArguments),
    /// Show the busiest nodes, links and processes, or one container's processes.
    #[command(after_help = "Examples:\n  dvs top\n  dvs top web\n  dvs top --json")]
    Top {
        /// List this container's processes, as dvs ps does.
        #[arg(value_name = "CONTAINER")]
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
