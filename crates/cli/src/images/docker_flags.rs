//! The flags of `docker build` that `dvs build` does not act on. Each is refused by name, or gives a warning.

use crate::failure::{Failure, print_warning};
use clap::{Arg, ArgAction, ArgMatches, Command};

/// What happens if a flag asks for something other than what `dvs build` does anyway.
#[derive(Debug, Clone, Copy)]
enum Answer {
    /// The image is the same without the flag.
    Warn(&'static str),
    Refuse(&'static str),
}

#[derive(Debug)]
struct Flag {
    name: &'static str,
    short: Option<char>,
    takes_value: bool,
    /// The values that describe what `dvs build` does anyway.
    satisfied: &'static [&'static str],
    answer: Answer,
}

const fn option(name: &'static str, satisfied: &'static [&'static str], answer: Answer) -> Flag {
    Flag { name, short: None, takes_value: true, satisfied, answer }
}

const fn switch(name: &'static str, satisfied: &'static [&'static str], answer: Answer) -> Flag {
    Flag { takes_value: false, ..option(name, satisfied, answer) }
}

const LOCAL_CACHE: Answer = Answer::Warn("the build cache stays on this host");
const ATTESTATION: Answer = Answer::Refuse("images get no attestations");
const LIMIT: Answer = Answer::Refuse("RUN steps have no limits of their own");
const SANDBOX: Answer = Answer::Refuse("the sandbox of RUN steps is fixed");
const CHECK: Answer = Answer::Refuse("a Dockerfile is checked by building it");

#[rustfmt::skip]
const FLAGS: &[Flag] = &[
    option("add-host", &[], Answer::Refuse("pass the address with --build-arg")),
    option("allow", &["network.host"], SANDBOX),
    option("annotation", &[], Answer::Refuse("use --label")),
    option("attest", &[], ATTESTATION),
    option("builder", &["default"], Answer::Refuse("choose nodes with --on or --hosts")),
    option("cache-from", &[], LOCAL_CACHE),
    option("cache-to", &[], LOCAL_CACHE),
    option("call", &["build"], CHECK),
    option("cgroup-parent", &[], LIMIT),
    switch("check", &["false"], CHECK),
    switch("compress", &["false"], Answer::Warn("the context is read in place")),
    option("cpu-period", &["0"], LIMIT),
    option("cpu-quota", &["0"], LIMIT),
    Flag { short: Some('c'), ..option("cpu-shares", &["0"], LIMIT) },
    option("cpuset-cpus", &[], LIMIT),
    option("cpuset-mems", &[], LIMIT),
    switch("disable-content-trust", &["true"], Answer::Refuse("signatures are not verified")),
    switch("force-rm", &["true", "false"], Answer::Warn("the containers of RUN steps are always removed")),
    option("isolation", &["default"], SANDBOX),
    switch("load", &["true"], Answer::Warn("the image is always stored")),
    Flag { short: Some('m'), ..option("memory", &["0"], LIMIT) },
    option("memory-swap", &["0", "-1"], LIMIT),
    Flag { short: Some('o'), ..option("output", &["type=docker", "type=image"], Answer::Refuse("use dvs save, or --push")) },
    switch("provenance", &["false"], ATTESTATION),
    switch("rm", &["true"], Answer::Warn("the containers of RUN steps are always removed")),
    switch("sbom", &["false"], ATTESTATION),
    option("security-opt", &[], SANDBOX),
    option("shm-size", &[], SANDBOX),
    switch("squash", &["false"], Answer::Refuse("end with FROM scratch and COPY --from=STAGE / /")),
    option("ssh", &[], Answer::Refuse("pass a key with --secret, or a repository with --build-context")),
    option("ulimit", &[], LIMIT),
];

/// The flags that were given with a value that is not satisfied.
#[derive(Debug, Default)]
pub(super) struct DockerFlags(Vec<&'static Flag>);

impl DockerFlags {
    pub(super) fn check(&self) -> Result<(), Failure> {
        for Flag { name, answer, .. } in &self.0 {
            match answer {
                Answer::Warn(why) => print_warning(&format!("--{name} has no effect: {why}")),
                Answer::Refuse(why) => {
                    return Err(Failure::new(format!("--{name} is not supported; {why}")));
                }
            }
        }
        Ok(())
    }
}

impl clap::Args for DockerFlags {
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.iter().map(|flag| {
            let arg = Arg::new(flag.name)
                .long(flag.name)
                .short(flag.short)
                .hide(true)
                .action(ArgAction::Append);
            if flag.takes_value {
                arg.allow_negative_numbers(true)
            } else {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true")
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for DockerFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_unsatisfied = |flag: &&Flag| {
            let mut values = matches.get_many::<String>(flag.name).into_iter().flatten();
            values.any(|value| !flag.satisfied.contains(&value.as_str()))
        };
        Ok(DockerFlags(FLAGS.iter().filter(is_unsatisfied).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}
