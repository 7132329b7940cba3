//! Resolves the options of guest systems.

use super::shares;
use crate::spec::{HomeMode, RunSpec};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::guest::Vos;
use dvs_api::protocol::ShareOption;
use dvs_api::settings::Settings;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

/// Fills in the guest's settings, and completes its command.
pub(super) fn apply(
    spec: &RunSpec,
    current: &Path,
    shared: &[ShareOption],
    (settings, command): (&mut Settings, &mut Vec<OsString>),
) -> Result<(), Failure> {
    let refuse = |flag: &str, why: &str| {
        Err(Failure::new(format!("{flag} does not work with --vos {}: {why}", spec.vos.name())))
    };
    if !spec.vos.has_linux_tree() && spec.home.is_some_and(|mode| mode != HomeMode::None) {
        return refuse("--home", "share folders with -v");
    }
    if spec.vos == Vos::Uml && !spec.ulimits.is_empty() {
        return refuse("--ulimit", "it would limit the kernel; use ulimit in the guest");
    }
    (settings.vos, settings.instances) = (spec.vos, spec.instances);
    settings.disks.clone_from(&spec.disks);
    let real = |kernel: &PathBuf| {
        current.join(kernel).canonicalize().map_err(|error| {
            Failure::new(format!(
                "--kernel {}: {}; give a User-Mode Linux kernel",
                kernel.display(),
                reason(&error)
            ))
        })
    };
    settings.kernel = spec.kernel.as_ref().map(real).transpose()?;
    match command.first_mut() {
        None if spec.vos == Vos::Uml && spec.program.interactive => {
            command.push("bash".into());
        }
        None => return Err(Failure::new("no program was given; name it after --")),
        Some(program) if !spec.vos.has_linux_tree() => {
            // The runner may read a program outside the shares. The guest does not see it.
            let path = spec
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
pub(super) fn default_nodes(spec: &RunSpec) -> Option<u16> {
    let RunSpec { on, hosts, place, publish_everywhere, .. } = spec;
    let may_use_others = spec.vos == Vos::Linux
        || spec.instances > Some(1)
        || !on.is_empty()
        || !hosts.is_empty()
        || place.is_some()
        || *publish_everywhere;
    (!may_use_others).then_some(1)
}
