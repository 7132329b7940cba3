//! What an OCI image adds to the options of a container. The specification overrides the image.

use super::Resolver;
use crate::Engine;
use crate::images::PullPolicy;
use crate::syntax::mounts::{self, Share, Source};
use crate::syntax::{named_signals, ports};
use dvs_api::Failure;
use dvs_api::image::{ContainerImage, Digest};
use dvs_api::protocol::{
    ContainerOptions, ImageOption, NetworkOption, ProgramOptions, ShareMode, ShareOption,
};
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind};
use dvs_image::Name;
use dvs_image::config::{DEFAULT_PATH, Defaults};
use dvs_image::manifest::Platform;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The stored image of a new container.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) name: String,
    id: Digest,
    pub(super) defaults: Defaults,
    /// Protects the image from removal.
    pub(super) pin: Option<std::fs::File>,
}

impl Stored {
    /// Finds or pulls an image, and protects it from removal while the result lives.
    pub(super) fn obtain(
        Resolver { engine, caller, .. }: &Resolver<'_>,
        word: &str,
        policy: PullPolicy,
    ) -> Result<(ImageOption, Stored), Error> {
        let (store, image) =
            (engine.images(), engine.obtain_image(word, policy, &caller.progress)?);
        Platform::of(&image.configuration)
            .check_native()
            .map_err(|failure| ErrorKind::InvalidInput.error(format!("image {word}: {failure}")))?;
        Ok((
            store.folders(&image),
            Stored {
                name: word.to_owned(),
                id: image.id().clone(),
                pin: Some(store.pin(&image)?),
                defaults: image.configuration.config,
            },
        ))
    }

    /// A placeholder with a command and a health check, for checking options before the image is there.
    pub(super) fn assume(engine: &Engine, word: &str) -> Result<(ImageOption, Stored), Error> {
        Name::parse(word).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        let (id, mut defaults) =
            (dvs_image::digest_of(&[]), Defaults { cmd: vec![word.into()], ..Defaults::default() });
        defaults.healthcheck.test = vec!["CMD".into(), word.into()];
        Ok((
            ImageOption::Directory(engine.images().layout.root(&id)),
            Stored { name: word.to_owned(), id, defaults, pin: None },
        ))
    }

    pub(super) fn directory(&self) -> PathBuf {
        absolute(&self.defaults.working_dir)
    }

    /// The program and its arguments. `--entrypoint` discards both parts of the image's.
    pub(super) fn command(&self, given: &[OsString]) -> Result<Vec<OsString>, Failure> {
        let Defaults { entrypoint, cmd, .. } = &self.defaults;
        let words = entrypoint
            .iter()
            .filter(|_| entrypoint != &[""])
            .chain(cmd.iter().filter(|_| given.is_empty()));
        let command = Vec::from_iter(words.map(OsString::from).chain(given.iter().cloned()));
        if command.is_empty() {
            return Err(Failure::new(format!(
                "image {} has no command; name one after --",
                self.name
            )));
        }
        Ok(command)
    }

    /// An anonymous volume for each of the image's `Volumes` that nothing is mounted at.
    pub(super) fn add_volumes(
        &self,
        resolver: &mut Resolver<'_>,
        shared: &mut Vec<ShareOption>,
    ) -> Result<(), Failure> {
        let tmpfs = super::sandbox::all_tmpfs(resolver.spec);
        for path in self.defaults.volumes.keys().map(|it| absolute(it)) {
            // The kernel's places, such as /sys/fs/cgroup, take no volume.
            let is_possible = mounts::target(&path).is_ok() && !path.starts_with("/dev");
            if is_possible
                && !tmpfs.contains_key(&*path)
                && shared.iter().all(|share| share.path != path)
            {
                let share = Share {
                    source: Source::Anonymous,
                    target: Some(path),
                    mode: ShareMode::ReadWrite,
                    no_copy: false,
                };
                shared.push(super::shares::resolve(resolver, &share).map_err(Failure::new)?);
            }
        }
        Ok(())
    }

    /// Fills in what the specification has left open.
    pub(super) fn complete(
        &self,
        Resolver { spec, anonymous_volumes, .. }: &Resolver<'_>,
        (options, settings): (&mut ContainerOptions, &mut Settings),
        program: &mut ProgramOptions,
    ) -> Result<(), Failure> {
        let Defaults { env, user, stop_signal, exposed_ports, .. } = &self.defaults;
        let failed = |failure| Failure::new(format!("image {}: {failure}", self.name));
        let hostname = options
            .hostname
            .as_ref()
            .or(options.name.as_ref())
            .map(|name| format!("HOSTNAME={name}"));
        for variable in env.iter().rev().chain(&hostname).chain([&format!("PATH={DEFAULT_PATH}")]) {
            let name = variable.split_inclusive('=').next().unwrap_or_default();
            if name.ends_with('=')
                && !program.environment.iter().any(|it| it.0.starts_with(name.as_bytes()))
            {
                program.environment.push(variable.as_str().into());
            }
        }
        program.user = program.user.take().or((!user.is_empty()).then(|| user.clone()));
        program.umask = super::IMAGE_UMASK;
        if options.stop_signal.is_none() && !stop_signal.is_empty() {
            options.stop_signal = Some(named_signals::signal(stop_signal).map_err(failed)?);
        }
        if spec.publish_all && options.network == NetworkOption::Dc {
            for word in
                exposed_ports.keys().filter(|it| !it.contains(':') && !it.ends_with("/sctp"))
            {
                let mut ports = ports::publish(word).map_err(failed)?;
                ports.retain(|new| {
                    options
                        .ports
                        .iter()
                        .all(|it| (it.port, it.protocol) != (new.port, new.protocol))
                });
                options.ports.extend(ports);
                options.network_needed = true;
            }
        }
        let written = spec.volumes.iter().chain(spec.long_shares());
        settings.directories.extend(program.directory.clone());
        settings.image = Some(ContainerImage {
            name: self.name.clone(),
            id: self.id.clone(),
            no_copy: written.filter(|it| it.no_copy).filter_map(|it| it.target.clone()).collect(),
            anonymous_volumes: anonymous_volumes.clone(),
        });
        Ok(())
    }
}

/// Docker takes `-v /PATH` for an anonymous volume. It is one here too, unless the host has that path.
pub(super) fn lone_path(resolver: &mut Resolver<'_>, share: &Share) -> Option<Share> {
    let Share {
        source: Source::Host { path, .. },
        target: None,
        mode: ShareMode::ReadWrite,
        no_copy: false,
    } = share
    else {
        return None;
    };
    let target = mounts::target(path).ok()?;
    if path.symlink_metadata().is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound) {
        return Some(Share { source: Source::Anonymous, target: Some(target), ..share.clone() });
    }
    resolver.warnings.push(format!(
        "-v {share}: this shares the host's {share}; write {share}:{share} for that, or --mount dst={share} for an anonymous volume"
    ));
    None
}

fn absolute(path: &str) -> PathBuf {
    dvs_sys::symlinks::resolve(Path::new(path), |_| None).unwrap_or_default()
}
