//! Refuses the options that a container's guest cannot honour.

use super::{RUNNER_FOLDER, select};
use dvs_api::guest::{MAX_INSTANCES, Vos};
use dvs_api::protocol::{ContainerOptions, Failure, ImageOption, NetworkOption, ProgramOptions};
use dvs_api::settings::Settings;

/// An option that some guest cannot honour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    Kernel,
    Disk,
    /// An image other than the host's root, or a snapshot of it.
    ForeignImage,
    Snapshot,
    Layer,
    HostNetwork,
    User,
    CapDrop,
    ShmSize,
    View,
    Growth,
}

impl Feature {
    /// The flag that asks for the feature, if it was given.
    fn flag_in_use(
        self,
        options: &ContainerOptions,
        settings: &Settings,
        program: &ProgramOptions,
    ) -> Option<&'static str> {
        let image: &ImageOption = &options.image;
        let (flag, is_used) = match self {
            Feature::Kernel => ("--kernel", settings.kernel.is_some()),
            Feature::Disk => ("--disk", !settings.disks.is_empty()),
            Feature::ForeignImage => ("--image", image.folder().is_some()),
            Feature::Snapshot => ("--image", image.snapshot().is_some()),
            Feature::Layer => ("--layer", !image.layers().is_empty()),
            Feature::HostNetwork => ("--network host", options.network == NetworkOption::Host),
            Feature::User => ("--user", program.user.is_some()),
            Feature::CapDrop => ("--cap-drop", settings.sandbox.dropped_capabilities != 0),
            Feature::ShmSize => ("--shm-size", settings.sandbox.shm_size.is_some()),
            Feature::View => ("--view dc", settings.view_all_nodes),
            Feature::Growth => ("--nodes MIN:MAX", settings.max_nodes.is_some()),
        };
        is_used.then_some(flag)
    }
}

pub(super) fn check(
    options: &ContainerOptions,
    settings: &Settings,
    program: &ProgramOptions,
) -> Result<(), Failure> {
    let guest = select(settings.vos);
    for (feature, reason) in guest.unsupported() {
        if let Some(flag) = feature.flag_in_use(options, settings, program) {
            let vos = settings.vos.name();
            return Err(Failure::new(format!("{flag} does not work with --vos {vos}: {reason}")));
        }
    }
    let instances = settings.instances.unwrap_or(1);
    if !(1..=MAX_INSTANCES).contains(&instances) {
        return Err(Failure::new(format!("--instances {instances}: give 1 to {MAX_INSTANCES}")));
    }
    if settings.program_is_init && (settings.vos != Vos::Linux || settings.instances.is_some()) {
        return Err(Failure::new(
            "--init=false does not work with --vos or --instances, whose runner would be pid 1; remove it",
        ));
    }
    if let Some(path) = settings.sockets.first().filter(|_| settings.vos != Vos::Linux) {
        let (path, vos) = (path.display(), settings.vos.name());
        return Err(Failure::new(format!(
            "the socket at {path} does not work with --vos {vos}; remove it"
        )));
    }
    if instances > 1 && program.terminal.is_some() {
        return Err(Failure::new(
            "--tty does not work with --instances: they would share one terminal",
        ));
    }
    let mounts = options.shares.iter().map(|share| &share.path);
    let mut mounts = mounts.chain(settings.sandbox.tmpfs.iter().map(|tmpfs| &tmpfs.path));
    match mounts.find(|path| path.starts_with(RUNNER_FOLDER)) {
        Some(path) if instances > 1 || !guest.spreads() => Err(Failure::new(format!(
            "nothing can be mounted at {}, because {RUNNER_FOLDER} holds the guest's runner; choose another path",
            path.display()
        ))),
        _ => Ok(()),
    }
}

/// What the guests without a Linux file tree have in common.
pub(super) const WITHOUT_LINUX_TREE: &[(Feature, &str)] = &[
    (Feature::Kernel, "use --vos uml"),
    (Feature::Disk, "use --vos uml, or a volume"),
    (Feature::ForeignImage, "the guest sees no root file system; share folders with -v"),
    (Feature::Snapshot, "the guest sees no root file system; share folders with -v"),
    (Feature::Layer, "the guest sees no root file system; share folders with -v"),
    (Feature::ShmSize, "the guest has no /dev/shm; use --tmpfs"),
    (Feature::View, "each instance runs on one node; use --instances"),
    (Feature::Growth, "instances stay where they start; give a fixed number of nodes"),
];

/// Keeps a guest from replacing the system files that its runner loads.
pub(super) fn protect_runner(
    options: &ContainerOptions,
    settings: &mut Settings,
) -> Result<(), Failure> {
    const LOADED: [&str; 6] =
        ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/etc/ld.so.preload", "/etc/ld.so.cache"];
    settings.read_only = true;
    let mounts = options.shares.iter().map(|share| &share.path);
    let mut mounts = mounts.chain(settings.sandbox.tmpfs.iter().map(|tmpfs| &tmpfs.path));
    let covers = |path: &&std::path::PathBuf| {
        LOADED.iter().any(|it| path.starts_with(it) || std::path::Path::new(it).starts_with(path))
    };
    mounts.find(covers).map_or(Ok(()), |path| {
        Err(Failure::new(format!(
            "a mount at {} does not work with --vos {}: it would cover the runner's libraries; choose another path",
            path.display(),
            settings.vos.name()
        )))
    })
}
