//! The native guest: one static program that reaches files and ports through a gateway. The runner is in `dvs-native`.

use super::{Command, Context, Feature, Guest, built_in_runner, instances, internal, options};
use dvs_api::protocol::{ContainerOptions, Failure, Text};
use dvs_api::settings::Settings;
use std::path::PathBuf;

pub(super) struct Native;

impl Guest for Native {
    fn unsupported(&self) -> &'static [(Feature, &'static str)] {
        options::WITHOUT_LINUX_TREE
    }

    fn configure(
        &self,
        options: &mut ContainerOptions,
        settings: &mut Settings,
    ) -> Result<(), Failure> {
        options::protect_runner(options, settings)
    }

    fn runner_files(&self, _: &Settings) -> Vec<(PathBuf, String)> {
        vec![built_in_runner()]
    }

    fn launch(&self, command: Command, context: &Context<'_>) -> Result<Command, Failure> {
        let words = internal("native").into_iter().chain(context.visible_folders());
        Ok(instances::replicate(command.prefix(words.chain([Text::from("--")])), context))
    }
}
