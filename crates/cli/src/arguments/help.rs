//! Groups the commands of `dvs --help` by task, and the flags of `dvs run --help` by subject.

use super::CommandLine;
use clap::builder::StyledStr;
use clap::{Command, CommandFactory};
use std::fmt::Write;

const COMMANDS: [(&str, &str); 8] = [
    ("Common commands", "run exec ls ps logs stop rm doctor"),
    (
        "Container commands",
        "create start restart kill pause unpause attach wait inspect port cp rename update container",
    ),
    ("Image commands", "build pull push images rmi tag load save commit image login logout"),
    ("Project and service commands", "up down diff service secret config network"),
    ("Storage and migration commands", "volume copies snapshot checkpoint migrate fs"),
    ("Cluster commands", "node cluster kv lock"),
    ("Monitoring commands", "top stats events metrics web"),
    ("Other commands", "system completion man version"),
];

/// By their long names. The other flags come first, under "Options".
const RUN_FLAGS: [(&str, &str); 10] = [
    ("Nodes and placement", "nodes on hosts ssh-only place no-balance instances stats"),
    ("Program", "interactive tty env env-file workdir user entrypoint init ulimit"),
    ("Image and guest system", "image pull quiet layer vos kernel disk"),
    ("Files", "volume mount tmpfs home isolated read-only secret config shm-size file-server"),
    (
        "Network",
        "publish publish-all publish-everywhere network network-alias hostname add-host trusted-network",
    ),
    ("Resources", "cpus memory pids total-cpus total-memory total-pids cpu-shares view"),
    (
        "Detached containers",
        "detach name rm restart label label-file stop-signal stop-timeout log-opt detach-keys json",
    ),
    ("Loss of a host", "retry-lost copies min-copies checkpoint-every rollback"),
    (
        "Health checks",
        "health-cmd health-interval health-timeout health-retries health-start-period health-start-interval no-healthcheck",
    ),
    ("Privileges", "cap-drop cap-add subordinate-ids"),
];

/// The grammar of the command line, with its help in groups.
pub(crate) fn grammar() -> Command {
    let with_runs = |parent: Command| {
        parent.mut_subcommand("run", group_flags).mut_subcommand("create", group_flags)
    };
    let root = with_runs(CommandLine::command()).mut_subcommand("container", with_runs);
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing to memory cannot fail.
    for (heading, names) in COMMANDS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().cloned());
            let _ =
                writeln!(template, "  {literal}{name:11}{literal:#} {}", about.unwrap_or_default());
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

fn group_flags(mut command: Command) -> Command {
    for (heading, names) in RUN_FLAGS {
        for (order, name) in names.split(' ').enumerate() {
            let flag = command.get_arguments().find(|it| it.get_long() == Some(name));
            if let Some(id) = flag.map(|it| it.get_id().clone()) {
                command = command.mut_arg(id, |it| it.help_heading(heading).display_order(order));
            }
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        let mut names = Vec::from_iter(names);
        names.sort_unstable();
        names
    }

    #[test]
    fn every_command_and_flag_is_in_one_group() {
        let root = grammar();
        let commands = root.get_subcommands().filter(|it| !it.is_hide_set());
        assert_eq!(
            sorted(commands.map(Command::get_name)),
            sorted(COMMANDS.iter().flat_map(|it| it.1.split(' ')))
        );
        let flags = root.find_subcommand("run").unwrap().get_arguments();
        assert_eq!(
            sorted(flags.filter(|it| !it.is_hide_set()).filter_map(clap::Arg::get_long)),
            sorted(RUN_FLAGS.iter().flat_map(|it| it.1.split(' ')))
        );
        root.debug_assert();
    }

    #[test]
    fn the_list_of_commands_fits_a_terminal() {
        let help = grammar().render_help().to_string();
        assert_eq!(help.lines().find(|line| line.chars().count() > 100), None);
    }
}
