//! Launches a program with what its guest adds: a descriptor for the runner, and the nodes of the instances.

use super::Home;
use crate::guest::{self, Context};
use crate::program::STANDARD;
use dvs_api::error::reason;
use dvs_api::protocol::{Failure, ProgramOptions};
use dvs_container::launch::{DescriptorSource, DescriptorSpec, LaunchSpec};
use dvs_linux::ProgramRef;
use dvs_linux::ports::LaunchFailure;
use std::os::fd::OwnedFd;

impl Home {
    /// The outer error is the guest's, the inner one the launcher's.
    pub(super) fn launch(
        &self,
        options: &ProgramOptions,
        mut spec: LaunchSpec,
        mut descriptors: Vec<OwnedFd>,
        context: &Context<'_>,
    ) -> Result<Result<ProgramRef, LaunchFailure>, Failure> {
        let failed = |error| Failure::new(format!("container {}: {}", self.name(), reason(&error)));
        if options.is_built_in() {
            super::built_in::substitute(&mut spec, &mut descriptors, &options.arguments)
                .map_err(failed)?;
        } else if context.is_first {
            let extra = guest::select(context.settings.vos).first_descriptor(context.settings);
            if let Some(extra) = extra.map_err(failed)? {
                let source = DescriptorSource::Passed(STANDARD as u16);
                spec.descriptors.push(DescriptorSpec { number: STANDARD as i32, source });
                descriptors.push(extra);
            }
        }
        let supervisor = &self.part.personality;
        let instances = context.instances();
        spec.hold |= instances.is_some();
        let launched = supervisor.run_program(spec, descriptors);
        if let (Ok(starter), Some(instances)) = (&launched, instances) {
            let members = self.description.members.iter().map(|(node, _)| *node).collect();
            supervisor.place_ranks(starter, instances.count, instances.nodes(members));
            supervisor.release_program(starter);
        }
        Ok(launched)
    }
}
