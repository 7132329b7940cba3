//! The Linux guest: unmodified programs, placed on the container's nodes at `exec`.

use super::{Command, Context, Feature, Guest, instances};
use dvs_api::protocol::{Failure, Text};

pub(super) struct Linux;

impl Guest for Linux {
    fn unsupported(&self) -> &'static [(Feature, &'static str)] {
        &[(Feature::Kernel, "use --vos uml"), (Feature::Disk, "use --vos uml, or a volume")]
    }

    fn spreads(&self) -> bool {
        true
    }

    fn launch(&self, mut command: Command, context: &Context<'_>) -> Result<Command, Failure> {
        keep_tar_working(&mut command, context);
        Ok(instances::replicate(command, context))
    }
}

/// As root, `tar` restores file owners, which fails if only one id is mapped. Any descendant may run `tar`, so every
/// command gets the variable, whatever its name.
pub(super) fn keep_tar_working(command: &mut Command, context: &Context<'_>) {
    let environment = &mut command.environment;
    if context.single_id && !environment.iter().any(|text| text.0.starts_with(b"TAR_OPTIONS=")) {
        environment.push(Text(b"TAR_OPTIONS=--no-same-owner".to_vec()));
    }
}
