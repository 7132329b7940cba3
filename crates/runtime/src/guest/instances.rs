//! `--instances`: the first program becomes a *starter* that runs the copies, which the supervisor places by rank.

use super::{Command, Context, RANK_VARIABLE, RUNNER_FOLDER, built_in_runner, internal, select};
use dvs_api::protocol::{ContainerOptions, Text};
use dvs_api::settings::Settings;
use dvs_pm::placement::Policy;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The environment variable that holds the number of instances.
pub const COUNT_VARIABLE: &str = "DVS_INSTANCES";

/// The instances of a container that needs a starter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Instances {
    pub(crate) count: u16,
    policy: Policy,
}

impl Instances {
    /// A single instance needs a starter only to leave the home, as `--place spread` asks.
    pub(super) fn of(options: &ContainerOptions, settings: &Settings) -> Option<Instances> {
        let (count, policy) = (settings.instances.unwrap_or(1), options.placement);
        let leaves = policy == Policy::Spread && !select(settings.vos).spreads();
        (count > 1 || leaves).then_some(Instances { count, policy })
    }

    /// The nodes that take the ranks in turn. `members` starts with the home.
    pub(crate) fn nodes(self, mut members: Vec<u16>) -> Vec<u16> {
        match self.policy {
            Policy::Home => members.truncate(1),
            Policy::Spread => members.rotate_left(1),
            Policy::Load => {}
        }
        members
    }
}

/// Makes a container's first command run once for each instance.
pub(super) fn replicate(mut command: Command, context: &Context<'_>) -> Command {
    let instances = context.instances();
    if instances.is_none() && (context.settings.instances.is_none() || !context.is_first) {
        return command;
    }
    let names = [RANK_VARIABLE, COUNT_VARIABLE].map(|name| format!("{name}="));
    command.environment.retain(|it| !names.iter().any(|name| it.0.starts_with(name.as_bytes())));
    let Some(Instances { count, .. }) = instances else {
        let [rank, count] = names;
        command.environment.extend([rank + "0", count + "1"].map(|entry| Text(entry.into())));
        return command;
    };
    let libraries = format!("{RUNNER_FOLDER}/lib");
    let mut words = Vec::new();
    if let Some((_, loader)) =
        libraries_for(context.options).iter().find(|it| it.1.contains("/ld-"))
    {
        words = [&format!("{RUNNER_FOLDER}/{loader}"), "--library-path", &libraries]
            .map(Text::from)
            .into();
    }
    words.extend(internal("instances"));
    words.extend([&count.to_string(), "--"].map(Text::from));
    command.prefix(words)
}

/// The files of the starter.
pub(super) fn runner_files(options: &ContainerOptions) -> Vec<(PathBuf, String)> {
    [vec![built_in_runner()], libraries_for(options)].concat()
}

/// The shared libraries of a dynamically linked `dvs`, if the image is not the host's and may lack them.
fn libraries_for(options: &ContainerOptions) -> Vec<(PathBuf, String)> {
    if options.image.folder().is_none() {
        return Vec::new();
    }
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let paths: BTreeSet<_> = maps.lines().filter_map(|it| it.split_whitespace().nth(5)).collect();
    let library = |path: &str| {
        let name = Path::new(path).file_name()?.to_str().filter(|name| name.contains(".so."))?;
        Some((path.into(), format!("lib/{name}")))
    };
    paths.into_iter().filter_map(library).collect()
}
