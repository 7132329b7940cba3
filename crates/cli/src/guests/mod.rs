//! The flags that choose a guest system, and the runners that are built into `dvs`.

mod instances;
pub(crate) mod runners;

use crate::arguments::choice;
use dvs_api::guest::{Disk, MAX_INSTANCES, Vos};
use dvs_engine::syntax::disk;
use std::path::PathBuf;

/// Part of the arguments of `dvs run`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct GuestArguments {
    /// The guest system: linux programs, wasi modules, a uml kernel with real root, or one static native program
    /// [default: linux].
    #[arg(long, value_name = "GUEST", value_parser = choice::<Vos>())]
    pub(crate) vos: Option<Vos>,
    /// Start N instances of the command across the container's nodes. Each finds its rank, from 0, in DVS_RANK, and N in
    /// DVS_INSTANCES.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_INSTANCES)))]
    pub(crate) instances: Option<u16>,
    /// With --vos uml, boot this User-Mode Linux kernel [default: linux.uml].
    #[arg(long, value_name = "FILE")]
    pub(crate) kernel: Option<PathBuf>,
    /// With --vos uml, add a block device that is stored in the volume NAME. The first one is /dev/ubda.
    #[arg(long, value_name = "NAME:SIZE", value_parser = disk)]
    pub(crate) disk: Vec<Disk>,
}
