//! The flags of `dvs run` on `dvs service create` and `update`.
//!
//! They are passed to the engine by name, which can also replace and remove single items of a list.

use crate::arguments::RunArguments;
use crate::failure::Failure;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use dvs_engine::resolve::environment;
use dvs_engine::{Caller, RunSpec};
use std::sync::LazyLock;

/// Flags that a service replaces with its own, or that tie a container to one host or command.
const EXCLUDED: &str = "name detach detach-keys json quiet rm restart copies min-copies on hosts ssh-only layer label-file \
    publish-everywhere stats clock-offset home";
/// The spellings of `docker service`.
const ALIASES: [(&str, &str); 3] =
    [("cpus", "limit-cpu"), ("memory", "limit-memory"), ("pids", "limit-pids")];
/// Where the help of `dvs run` would mislead.
const HELP: [(&str, &str); 6] = [
    ("nodes", "How many nodes each replica spans [default: 1]"),
    ("env", "Set an environment variable, or pass yours (-e NAME)"),
    (
        "publish",
        "Reach the replicas at this TCP port of every host; without HOSTPORT, at a port from 30000 up",
    ),
    ("hostname", "The prefix of each replica's host name [default: the service's name]"),
    ("network-alias", "Another name of the service in its networks"),
    ("health-cmd", "A shell command that succeeds in a healthy replica"),
];

static RUN: LazyLock<Command> = LazyLock::new(|| RunArguments::augment_args(Command::new("run")));

/// The flags that were given, each as its name and value.
#[derive(Debug, Default)]
pub(crate) struct ContainerFlags<const IS_UPDATE: bool> {
    added: Vec<(&'static str, Option<String>)>,
    removed: Vec<(&'static str, String)>,
}

pub(crate) fn offered() -> impl Iterator<Item = (&'static str, &'static Arg)> {
    RUN.get_arguments()
        .filter_map(|arg| Some((arg.get_long()?, arg)))
        .filter(|(long, _)| EXCLUDED.split(' ').all(|it| it != *long))
}

fn is_list(flag: &str) -> bool {
    flag != "env-file"
        && offered()
            .any(|(long, arg)| long == flag && matches!(arg.get_action(), ArgAction::Append))
}

impl<const IS_UPDATE: bool> Args for ContainerFlags<IS_UPDATE> {
    /// Deferred, so that other commands do not pay for this grammar.
    fn augment_args(command: Command) -> Command {
        command
            .defer(|command| offered().fold(command.next_help_heading("Container"), Self::declare))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_UPDATE: bool> FromArgMatches for ContainerFlags<IS_UPDATE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches).map(|()| flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let values = |id: &str| {
            matches.try_get_many::<String>(id).ok().flatten().into_iter().flatten().cloned()
        };
        if ["health-cmd", "no-healthcheck"]
            .iter()
            .all(|id| matches.value_source(id) == Some(ValueSource::CommandLine))
        {
            let message = "--health-cmd cannot be used with --no-healthcheck";
            return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message));
        }
        for (long, arg) in offered() {
            self.added.extend(
                (!arg.get_action().takes_values() && matches.get_flag(long))
                    .then_some((long, None)),
            );
            self.added.extend(values(long).map(|value| (long, Some(value))));
            self.removed.extend(values(&format!("{long}-rm")).map(|value| (long, value)));
        }
        Ok(())
    }
}

impl<const IS_UPDATE: bool> ContainerFlags<IS_UPDATE> {
    fn declare(command: Command, (long, model): (&'static str, &'static Arg)) -> Command {
        let find =
            |table: &[(&str, &'static str)]| table.iter().find(|it| it.0 == long).map(|it| it.1);
        let help = find(&HELP).map(Into::into).or(model.get_help().cloned()).unwrap_or_default();
        let mut arg = Arg::new(long)
            .long(long)
            .short(model.get_short())
            .action(model.get_action().clone())
            .help(help)
            .aliases(find(&ALIASES));
        if model.get_action().takes_values() {
            arg = arg
                .value_names(model.get_value_names().unwrap_or_default())
                .allow_negative_numbers(true);
        }
        // It was released as a switch, so the next word is not its value.
        if long == "init" {
            arg = arg.num_args(0..=1).require_equals(true).default_missing_value("true");
        }
        if !IS_UPDATE || !is_list(long) {
            return command.arg(arg);
        }
        let [add, remove] = ["add", "rm"].map(|suffix| &*format!("{long}-{suffix}").leak());
        let help =
            format!("Remove a --{long}, given by its name or by its path or port in the container");
        command.arg(arg.visible_alias(add)).arg(
            Arg::new(remove)
                .long(remove)
                .action(ArgAction::Append)
                .value_name("KEY")
                .help(help)
                .hide_short_help(true),
        )
    }

    fn values(&self, flag: &str) -> impl Iterator<Item = &String> {
        self.added.iter().filter(move |it| it.0 == flag).filter_map(|it| it.1.as_ref())
    }

    pub(super) fn env_files(&self) -> Vec<std::path::PathBuf> {
        self.values("env-file").map(Into::into).collect()
    }

    pub(super) fn names_image(&self) -> bool {
        self.added.iter().any(|(flag, _)| ["image", "pull"].contains(flag))
    }

    /// Applies the flags, made independent of the caller's environment and folder.
    pub(super) fn apply(&self, spec: &mut RunSpec, caller: &Caller) -> Result<(), Failure> {
        for (flag, key) in &self.removed {
            if !spec.remove(flag, key) {
                return Err(Failure::new(format!(
                    "--{flag}-rm {key}: the service has no such --{flag}"
                )));
            }
        }
        let (named, mut options) = (Vec::from_iter(self.values("env").map(Into::into)), Vec::new());
        for variable in environment::named(&named, &self.env_files(), caller)? {
            let text = String::from_utf8(variable.0).map_err(|_| {
                Failure::new("--env: the variables of a service must be UTF-8; encode the value")
            })?;
            options.push(("env", Some(text)));
        }
        for (flag, value) in self.added.iter().filter(|it| !it.0.starts_with("env")) {
            let value = match (*flag, value) {
                ("volume" | "image" | "kernel", Some(path)) if path.starts_with('.') => {
                    Some(caller.directory()?.join(path).display().to_string())
                }
                ("publish", Some(port)) => short_port(port).or(value.clone()),
                _ => value.clone(),
            };
            options.push((flag, value));
        }
        spec.update(&Vec::from_iter(options.iter().map(|(flag, value)| (*flag, value.as_deref()))))
    }
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split(',').find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
}

/// Translates `published=8080,target=80`.
fn short_port(long: &str) -> Option<String> {
    let is_known = |it: &str| {
        it == "mode=ingress"
            || ["published", "target", "protocol"].iter().any(|name| field(it, name).is_some())
    };
    let target = field(long, "target").filter(|_| long.split(',').all(is_known))?;
    Some(format!(
        "{}:{target}/{}",
        field(long, "published").unwrap_or("0"),
        field(long, "protocol").unwrap_or("tcp")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(line: &str) -> RunSpec {
        RunSpec::from_words(&Vec::from_iter(line.split(' ').map(String::from))).unwrap()
    }

    fn update(stored: &str, flags: &str) -> Result<RunSpec, Failure> {
        let matches =
            ContainerFlags::<true>::augment_args(Command::new("update").no_binary_name(true))
                .get_matches_from(flags.split(' '));
        let (flags, mut spec) =
            (ContainerFlags::<true>::from_arg_matches(&matches).unwrap(), spec(stored));
        flags.apply(&mut spec, &Caller::in_directory("/")).map(|()| spec)
    }

    #[test]
    fn an_update_changes_only_what_it_names() {
        for (stored, flags, expected) in [
            (
                "--env=A=1 --env=B=2 --cpus=1 -- x --env=A=1",
                "--env-add A=3 --limit-cpu 2",
                "--env=B=2 --env=A=3 --cpus=2 -- x --env=A=1",
            ),
            ("--env=A=1 --env=B=2 --", "-e A=1", "--env=A=1 --env=B=2 --"),
            (
                "--publish=1:80 --publish=2:81 --",
                "--publish-rm 81 -p published=3,target=80",
                "--publish=3:80/tcp --",
            ),
            ("--volume=/a:/b:ro --mount=src=v,dst=/c --", "--volume-rm /b --mount-rm /c", "--"),
            ("--health-cmd=true --", "--no-healthcheck", "--no-healthcheck --"),
        ] {
            assert_eq!(update(stored, flags).unwrap(), spec(expected));
        }
        assert!(
            update("--env=AB=1 --", "--env-rm A").unwrap_err().message.contains("no such --env")
        );
    }
}
