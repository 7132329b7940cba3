//! The flags that choose a guest system, and the runners that are built into `dvs`.

mod instances;
pub(crate) mod runners;

use crate::arguments::{RunArguments, quantities};
use crate::failure::Failure;
use crate::run::host_view::HomeMode;
use crate::run::shares;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use dvs_api::error::reason;
use dvs_api::guest::{Disk, MAX_INSTANCES, Vos};
use dvs_api::protocol::ShareOption;
use dvs_api::settings::Settings;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

/// The least and the largest size of a disk.
const DISK_SIZES: std::ops::RangeInclusive<u64> = 1 << 20..=8 << 40;

/// Part of the arguments of `dvs run`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct GuestArguments {
    /// The guest system: linux programs, wasi modules, a uml kernel with real root, or one static native program
    /// [default: linux].
    #[arg(long, value_name = "GUEST", value_parser = vos_parser())]
    vos: Option<Vos>,
    /// Start N copies of the command over the container's nodes. Each finds its rank, from 0, in DVS_RANK, and N in
    /// DVS_INSTANCES.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_INSTANCES)))]
    instances: Option<u16>,
    /// With --vos uml, boot this User-Mode Linux kernel [default: linux.uml].
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// With --vos uml, add a block device that is stored in the volume NAME. The first one is /dev/ubda.
    #[arg(long, value_name = "NAME:SIZE", value_parser = disk)]
    disk: Vec<Disk>,
}

fn vos_parser() -> impl TypedValueParser<Value = Vos> {
    PossibleValuesParser::new(Vos::ALL.iter().map(|vos| vos.name()))
        .map(|name| Vos::ALL.iter().copied().find(|vos| vos.name() == name).unwrap_or_default())
}

fn disk(word: &str) -> Result<Disk, String> {
    let (name, size) = word.split_once(':').ok_or("write NAME:SIZE, such as data:1g")?;
    dvs_api::names::check("disk", name).map_err(|failure| failure.message)?;
    let bytes = quantities::size(size).filter(|bytes| DISK_SIZES.contains(bytes));
    let bytes = bytes.ok_or("give a size from 1m to 8t, such as data:1g")?;
    Ok(Disk { name: name.to_owned(), bytes: bytes.next_multiple_of(4096) })
}

impl GuestArguments {
    pub(crate) fn vos(&self) -> Vos {
        self.vos.unwrap_or_default()
    }

    /// Whether the guest sees a Linux file tree, and with it the caller's tools and environment.
    pub(crate) fn has_linux_tree(&self) -> bool {
        self.vos().has_linux_tree()
    }
}

/// Fills in the guest's settings, and completes its command.
pub(crate) fn apply(
    arguments: &RunArguments,
    current: &Path,
    shared: &[ShareOption],
    (settings, command): (&mut Settings, &mut Vec<OsString>),
) -> Result<(), Failure> {
    let guest = &arguments.guest;
    let refuse = |flag: &str, why: &str| {
        Err(Failure::new(format!("{flag} does not work with --vos {}: {why}", guest.vos().name())))
    };
    if !guest.has_linux_tree() && arguments.home.is_some_and(|mode| mode != HomeMode::None) {
        return refuse("--home", "share folders with -v");
    }
    if guest.vos() == Vos::Uml && !arguments.life.ulimit.is_empty() {
        return refuse("--ulimit", "it would limit the kernel; use ulimit in the guest");
    }
    (settings.vos, settings.instances) = (guest.vos(), guest.instances);
    settings.disks.clone_from(&guest.disk);
    let real = |kernel: &PathBuf| {
        current.join(kernel).canonicalize().map_err(|error| {
            Failure::new(format!(
                "--kernel {}: {}; give a User-Mode Linux kernel",
                kernel.display(),
                reason(&error)
            ))
        })
    };
    settings.kernel = guest.kernel.as_ref().map(real).transpose()?;
    match command.first_mut() {
        None if guest.vos() == Vos::Uml && arguments.program.interactive => {
            command.push("bash".into());
        }
        None => return Err(Failure::new("no program was given; name it after --")),
        Some(program) if !guest.has_linux_tree() => {
            // The runner may read a program outside the shares. The guest does not see it.
            let path = arguments
                .program
                .workdir
                .iter()
                .fold(current.to_owned(), |it, next| it.join(next))
                .join(&*program);
            let is_shared = shares::shows(shared, &path)
                && path.components().all(|it| it != Component::ParentDir);
            if let Some(real) = path.canonicalize().ok().filter(|real| !is_shared && real.is_file())
            {
                settings
                    .host_view
                    .programs
                    .extend((!shares::shows(shared, &real)).then(|| real.clone()));
                *program = real.into();
            }
        }
        Some(_) => {}
    }
    Ok(())
}

/// The number of nodes when `--nodes` is not given: one for a single guest that would use no other.
pub(crate) fn default_nodes(arguments: &RunArguments) -> Option<u16> {
    let RunArguments { guest, on, hosts, place, publish_everywhere, .. } = arguments;
    let may_use_others = guest.vos() == Vos::Linux
        || guest.instances > Some(1)
        || !on.is_empty()
        || !hosts.is_empty()
        || place.is_some()
        || *publish_everywhere;
    (!may_use_others).then_some(1)
}
