//! Converts between Docker's forms of mounts and the engine's.

use super::Container;
use crate::Api;
use crate::http::{Problem, Result};
use bollard_stubs::models::{self, HostConfig, MountType};
use dvs_api::protocol::ShareMode;
use dvs_api::service::Labels;
use dvs_engine::RunSpec;
use dvs_engine::syntax::mounts::{self, Mount, Share, Source};
use serde_json::{Value, json};
use std::path::Path;

/// Adds `Binds`, `Tmpfs` and `Mounts`.
pub(super) fn translate(host: &HostConfig, spec: &mut RunSpec) -> Result<()> {
    for word in host.binds.iter().flatten() {
        spec.volumes
            .push(bind(word).map_err(Problem::of_field(&format!("HostConfig.Binds {word:.200}")))?);
    }
    for (path, options) in host.tmpfs.iter().flatten() {
        spec.tmpfs.push(
            mounts::tmpfs(&format!("{path}:{options}"))
                .map_err(Problem::of_field("HostConfig.Tmpfs"))?,
        );
    }
    for (index, it) in host.mounts.iter().flatten().enumerate() {
        spec.mounts
            .push(mount(it).map_err(Problem::of_field(&format!("HostConfig.Mounts.{index}")))?);
    }
    Ok(())
}

fn anonymous(target: &str) -> std::result::Result<Share, String> {
    let target = Some(mounts::target(Path::new(target))?);
    Ok(Share { source: Source::Anonymous, target, mode: ShareMode::ReadWrite, no_copy: false })
}

/// The client's working directory is unknown here.
fn host_path(path: &Path, create: bool) -> std::result::Result<Source, String> {
    path.is_absolute()
        .then(|| Source::Host { path: path.into(), create })
        .ok_or("the host's path must be absolute".into())
}

fn bind(word: &str) -> std::result::Result<Share, String> {
    let share = mounts::short(word.as_ref())?;
    match (&share.source, &share.target) {
        (Source::Host { path, .. }, None) => {
            Ok(Share { mode: share.mode, ..anonymous(&path.to_string_lossy())? })
        }
        (Source::Host { path, .. }, _) => Ok(Share { source: host_path(path, true)?, ..share }),
        _ => Ok(share),
    }
}

fn mount(mount: &models::Mount) -> std::result::Result<Mount, String> {
    let (target, source) =
        (mount.target.as_deref().unwrap_or_default(), mount.source.as_deref().unwrap_or_default());
    let mode =
        if mount.read_only == Some(true) { ShareMode::ReadOnly } else { ShareMode::ReadWrite };
    let no_copy = mount.volume_options.as_ref().is_some_and(|it| it.no_copy == Some(true));
    let source = match mount.typ {
        Some(MountType::BIND) => host_path(
            Path::new(source),
            mount.bind_options.as_ref().is_some_and(|it| it.create_mountpoint == Some(true)),
        )?,
        Some(MountType::VOLUME) if !source.is_empty() => {
            dvs_api::names::check("volume", source).map_err(|it| it.message)?;
            Source::Volume(source.into())
        }
        Some(MountType::VOLUME) if labels(mount).is_some() => {
            return Err("DVS does not support Labels of an anonymous volume; name it".into());
        }
        Some(MountType::VOLUME) => Source::Anonymous,
        Some(MountType::TMPFS) if source.is_empty() && !target.contains(':') => {
            let given = mount.tmpfs_options.clone().unwrap_or_default();
            let size = given.size_bytes.filter(|it| *it != 0).map(|it| format!("size={it}"));
            let permissions = given.mode.filter(|it| *it != 0).map(|it| format!("mode={it:o}"));
            let options = [size, permissions, (mode == ShareMode::ReadOnly).then(|| "ro".into())];
            let options = Vec::from_iter(options.into_iter().flatten()).join(",");
            return mounts::tmpfs(&format!("{target}:{options}")).map(Mount::Tmpfs);
        }
        _ => return Err("Type must be bind, volume, or tmpfs without a Source".into()),
    };
    Ok(Mount::Share(Share { source, mode, no_copy, ..anonymous(target)? }))
}

fn labels(mount: &models::Mount) -> Option<Labels> {
    mount.volume_options.as_ref()?.labels.clone().filter(|it| !it.is_empty()).map(Labels::from_iter)
}

/// The named volumes that get labels if they are new.
pub(super) fn labelled_volumes(host: &HostConfig) -> impl Iterator<Item = (&str, Labels)> {
    host.mounts.iter().flatten().filter_map(|it| Some((it.source.as_deref()?, labels(it)?)))
}

/// Adds a share, unless something is mounted at its target.
fn add_default(share: Share, spec: &mut RunSpec) {
    let shares = spec.volumes.iter().map(|it| it.target.as_deref());
    let mut targets = shares
        .chain(spec.mounts.iter().map(Mount::target))
        .chain(spec.tmpfs.iter().map(|it| Some(it.path.as_path())));
    if !targets.any(|it| it == share.target.as_deref()) {
        drop(targets);
        spec.volumes.push(share);
    }
}

/// Adds the request's `Volumes`.
pub(super) fn add_anonymous(paths: &[String], spec: &mut RunSpec) -> Result<()> {
    paths
        .iter()
        .try_for_each(|path| anonymous(path).map(|it| add_default(it, spec)))
        .map_err(Problem::of_field("Volumes"))
}

/// Adds the shares of another container, for `VolumesFrom`.
pub(super) fn inherit(api: &Api, other: &Container, mode: &str, spec: &mut RunSpec) -> Result<()> {
    if !["", "ro", "rw"].contains(&mode) {
        return Err(Problem::invalid(
            "HostConfig.VolumesFrom: write CONTAINER, CONTAINER:ro or CONTAINER:rw",
        ));
    }
    for share in &other.details.options.shares {
        let source = match other.volume_name(api, share) {
            Some(name) => Source::Volume(name.into()),
            None => Source::Host { path: share.host.clone(), create: false },
        };
        let mode = if mode == "ro" { ShareMode::ReadOnly } else { share.mode };
        add_default(Share { source, target: Some(share.path.clone()), mode, no_copy: true }, spec);
    }
    Ok(())
}

/// A container's `Mounts`.
pub(super) fn describe(api: &Api, container: &Container) -> Value {
    let shares = container.details.options.shares.iter().map(|share| {
        let is_writable = share.mode != ShareMode::ReadOnly;
        let mut mount = json!({
            "Type": "bind",
            "Source": share.host.to_string_lossy(),
            "Destination": share.path.to_string_lossy(),
            "Mode": if is_writable { "rw" } else { "ro" },
            "RW": is_writable,
            "Propagation": "rprivate",
        });
        if let Some(name) = container.volume_name(api, share) {
            (mount["Type"], mount["Name"], mount["Driver"], mount["Propagation"]) =
                ("volume".into(), name.into(), "local".into(), "".into());
        }
        mount
    });
    shares.collect()
}
