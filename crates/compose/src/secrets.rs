//! Turns a service's secrets and configs into encrypted files, or into shares.
//!
//! A `file` is shared as it is if the container stays on one host, as Docker Compose does, and also if it is a folder
//! or too large to encrypt.

use super::compose::{SECRETS, Secret, SecretSource, Service};
use crate::Compose;
use dvs_api::Failure;
use dvs_api::protocol::{ContainerOptions, ShareMode};
use dvs_api::secret::{Kind, SecretMount};
use dvs_api::settings::Settings;
use dvs_engine::RunSpec;
use dvs_engine::secrets::{Content, MAX_PLAIN, MAX_REPLICATED, SecretSpec};
use dvs_engine::syntax::mounts::{Mount, Share, Source};
use dvs_engine::syntax::secrets::DEFAULT_MODE;
use dvs_engine::text_file::of_file;
use dvs_store::folders::remove_tree;
use std::io::Read;

impl Compose<'_> {
    /// Adds a service's secrets and configs to its specification. Returns the warnings.
    pub(super) fn add_secrets(
        &self,
        service: &Service,
        spec: &mut RunSpec,
    ) -> Result<Vec<Failure>, Failure> {
        let is_mobile = !service.deployment.is_empty() || spec.copies > Some(1);
        let mut skipped = Vec::new();
        // Of several with one target, the last counts.
        let is_last = |(index, it): &(usize, &Secret)| {
            service.secrets[index + 1..].iter().all(|later| later.target != it.target)
        };
        let mut all =
            Vec::from_iter(service.secrets.iter().enumerate().filter(is_last).map(|it| it.1));
        // Files that can be shared instead get the room that is left.
        all.sort_by_key(|it| matches!(it.source, SecretSource::File(_)) && it.access.is_none());
        for secret in all {
            match self.add_secret(secret, is_mobile, spec) {
                // Such a service started without its secrets in the first release.
                Err(failure) if service.image.is_none() => skipped.push(failure),
                added => added?,
            }
        }
        spec.labels.extend(service.secrets_mark().map(|mark| (SECRETS.to_owned(), mark)));
        Ok(skipped)
    }

    fn add_secret(
        &self,
        secret: &Secret,
        is_mobile: bool,
        spec: &mut RunSpec,
    ) -> Result<(), Failure> {
        let (target, (uid, gid, mode)) =
            (secret.target.clone(), secret.access.unwrap_or((0, 0, DEFAULT_MODE)));
        let (source, content) = match &secret.source {
            SecretSource::External(name) => (Some((secret.kind, name.clone())), Content::Named),
            SecretSource::Text(text) => (None, Content::Plain(text.clone().into())),
            SecretSource::File(written) => {
                let path = self.caller.path(written.as_ref());
                let found = path
                    .metadata()
                    .ok()
                    .filter(|it| it.is_file() || it.is_dir() && secret.access.is_none());
                let found = found.ok_or_else(|| {
                    Failure::new(format!(
                        "there is no file {written} for {}; create it",
                        target.display()
                    ))
                })?;
                let size = |it: &SecretSpec| {
                    if let Content::Plain(bytes) = &it.content { bytes.len() } else { 0 }
                };
                let used: usize = spec.secrets.iter().chain(&spec.configs).map(size).sum();
                let fits = found.is_file()
                    && found.len().saturating_add(used as u64) <= MAX_REPLICATED as u64;
                if secret.access.is_none() && !(is_mobile && fits) {
                    let (source, target) = (Source::Host { path, create: false }, Some(target));
                    spec.mounts.push(Mount::Share(Share {
                        source,
                        target,
                        mode: ShareMode::ReadOnly,
                        no_copy: false,
                    }));
                    return Ok(());
                }
                let mut bytes = Vec::new();
                let read = std::fs::File::open(&path)
                    .and_then(|it| it.take(MAX_PLAIN as u64 + 1).read_to_end(&mut bytes));
                read.map_err(of_file(written))?;
                (None, Content::Plain(bytes))
            }
        };
        let list = if secret.kind == Kind::Secret { &mut spec.secrets } else { &mut spec.configs };
        list.push(SecretSpec { mount: SecretMount { source, target, uid, gid, mode }, content });
        Ok(())
    }

    /// Whether a container or template lacks a service's secrets and configs as they are now.
    pub(super) fn secrets_differ(&self, service: &Service, options: &ContainerOptions) -> bool {
        let mark = options.label(SECRETS);
        if mark == service.legacy_secrets_mark().as_deref() {
            return false;
        }
        let is_same = || {
            let (spec, files) = (self.spec(service).ok()?.0, Settings::of(options).ok()?.secrets);
            let wanted = Vec::from_iter(spec.secrets.iter().chain(&spec.configs));
            let is_there = |secret: &&SecretSpec| {
                let file = files.iter().find(|it| it.mount == secret.mount);
                let content = file.and_then(|it| self.engine.open_secret(&it.sealed).ok());
                content.is_some() && content == self.engine.secret_content(secret).ok()
            };
            Some(wanted.len() == files.len() && wanted.iter().all(is_there))
        };
        mark != service.secrets_mark().as_deref() || is_same() != Some(true)
    }

    /// Removes the unencrypted files that an earlier release has written for a container.
    pub(super) fn remove_legacy_secrets(&self, container: &str) -> Result<(), Failure> {
        dvs_api::names::check("container", container)?;
        let folder = self.engine.folders.state.join("secrets");
        remove_tree(&folder.join(container)).map_err(of_file(&folder))?;
        // Unless there are others.
        let _ = std::fs::remove_dir(folder);
        Ok(())
    }
}
