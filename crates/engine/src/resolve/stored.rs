//! What an OCI image adds to the options of `dvs run`. The command line overrides the image.

use super::{ports, shares};
use crate::arguments::mounts::{self, Mount, Share, Source};
use crate::arguments::{RunArguments, named_signals};
use crate::failure::Failure;
use crate::images::{self, pull::PullPolicy};
use dvs_api::image::{ContainerImage, Digest};
use dvs_api::protocol::{
    ContainerOptions, ImageOption, NetworkOption, ProgramOptions, ShareMode, ShareOption,
};
use dvs_api::settings::Settings;
use dvs_image::config::{DEFAULT_PATH, Defaults};
use dvs_image::manifest::Platform;
use dvs_image::{Name, Progress};
use dvs_store::folders::Folders;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The stored image of a new container.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(super) name: String,
    id: Digest,
    pub(super) defaults: Defaults,
}

impl Stored {
    /// Finds or pulls an image, and protects it from removal until this command ends.
    pub(super) fn obtain(
        word: &str,
        policy: PullPolicy,
        is_quiet: bool,
    ) -> Result<(ImageOption, Stored), Failure> {
        let (store, image) =
            (images::store(), images::pull::obtain(word, policy, &Progress::new(is_quiet))?);
        Platform::of(&image.configuration)
            .check_native()
            .map_err(|failure| Failure::new(format!("image {word}: {failure}")))?;
        std::mem::forget(store.pin(&image)?);
        Ok((
            store.folders(&image),
            Stored {
                name: word.to_owned(),
                id: image.id().clone(),
                defaults: image.configuration.config,
            },
        ))
    }

    /// A placeholder with a command and a health check, for checking options before the image is there.
    pub(super) fn assume(word: &str) -> Result<(ImageOption, Stored), Failure> {
        Name::parse(word)?;
        let (id, mut defaults) =
            (dvs_image::digest_of(&[]), Defaults { cmd: vec![word.into()], ..Defaults::default() });
        defaults.healthcheck.test = vec!["CMD".into(), word.into()];
        Ok((
            ImageOption::Directory(images::store().layout.root(&id)),
            Stored { name: word.to_owned(), id, defaults },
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
        arguments: &RunArguments,
        shared: &mut Vec<ShareOption>,
    ) -> Result<(), Failure> {
        let (tmpfs, state) = (arguments.sandbox.all_tmpfs(), Folders::of_process().state);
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
                shared.push(shares::resolve(&share, Path::new("/"), &state).map_err(Failure::new)?);
            }
        }
        Ok(())
    }

    /// Fills in what the command line has left open.
    pub(super) fn complete(
        &self,
        arguments: &RunArguments,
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
        if arguments.publish_all && options.network == NetworkOption::Dc {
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
        let long =
            arguments.sandbox.mount.iter().filter_map(|it| {
                if let Mount::Share(share) = it { Some(share.clone()) } else { None }
            });
        let written = arguments.volume.iter().flat_map(|word| mounts::short(word)).chain(long);
        settings.directories.extend(program.directory.clone());
        settings.image = Some(ContainerImage {
            name: self.name.clone(),
            id: self.id.clone(),
            no_copy: written.filter(|it| it.no_copy).filter_map(|it| it.target).collect(),
            anonymous_volumes: shares::anonymous_among(&options.shares),
        });
        Ok(())
    }
}

fn absolute(path: &str) -> PathBuf {
    dvs_sys::symlinks::resolve(Path::new(path), |_| None).unwrap_or_default()
}

/// Gives the empty volumes of a new container the files of its image.
pub(super) fn populate_volumes(options: &ContainerOptions) -> Result<(), Failure> {
    dvs_image::volume::populate_all(&Folders::of_process().state, options)
}

/// Shows the right form to someone who wrote `dvs run IMAGE COMMAND`, as with Docker.
pub(super) fn suggest_image(arguments: &RunArguments, mut failure: Failure) -> Failure {
    let words = Vec::from_iter(arguments.command.iter().map(|it| it.to_string_lossy()));
    let before_command = std::env::args_os().nth_back(words.len());
    if let Some((image, command)) = words.split_first()
        && (failure.exit == dvs_api::protocol::EXIT_NOT_FOUND
            || failure.message.starts_with(shares::SYSTEM_FOLDER))
        && arguments.image == Path::new("host")
        && before_command.is_some_and(|word| word != "--")
        && Name::parse(image).is_ok()
    {
        let command = shlex::try_join(command.iter().map(|it| &**it)).unwrap_or_default();
        let separator = if command.is_empty() { "" } else { " -- " };
        failure.message += &format!(
            "; if {image} is an image, write: dvs run --image {image}{separator}{command:.200}"
        );
    }
    failure
}
