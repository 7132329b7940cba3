//! The container of a Dockerfile's `RUN` step.

use crate::Plan;
use crate::resolve::{self, shares};
use dvs_api::Failure;
use dvs_api::protocol::{ContainerOptions, ProgramOptions, Text};
use dvs_api::settings::Settings;
use dvs_image::build::Container;

impl Plan {
    /// The plan for a step, on all nodes.
    pub fn of_build_step(container: &Container) -> Result<Plan, Failure> {
        let mut options = ContainerOptions {
            image: container.image.clone(),
            shares: shares::ordered(container.shares.clone())?,
            hostname: Some("build".into()),
            network: container.network,
            ..ContainerOptions::default()
        };
        Settings::update(&mut options, |settings| {
            settings.output_layer = Some(container.output.clone());
            settings.directories = vec![container.directory.clone()];
            settings.subordinate_ids = resolve::has_subordinate_ids();
        })?;
        let program = ProgramOptions {
            arguments: container.arguments.iter().map(|it| it.as_str().into()).collect(),
            environment: container
                .environment
                .iter()
                .map(|(name, value)| Text(format!("{name}={value}").into()))
                .collect(),
            directory: Some(container.directory.clone()),
            user: Some(container.user.clone()).filter(|user| !user.is_empty()),
            umask: resolve::IMAGE_UMASK,
            ..ProgramOptions::default()
        };
        Ok(Plan::of(options, program))
    }
}
