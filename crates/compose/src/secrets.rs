//! Provides the files of secrets and configs.
//!
//! A plain `file` is shared as it is. Any other is written to `STATE/secrets/CONTAINER/`, which lasts as long as the
//! container, since each restart needs it.

use super::compose::{Secret, SecretSource, Service};
use crate::Compose;
use dvs_api::Failure;
use dvs_api::protocol::{ShareMode, ShareOption};
use dvs_engine::text_file::of_file;
use dvs_store::folders::{private_folder, remove_tree};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::PathBuf;

impl Compose<'_> {
    fn secrets_folder(&self) -> PathBuf {
        let folder = self.engine.folders.state.join("secrets");
        dvs_sys::symlinks::resolve(&folder, |link| link.read_link().ok()).unwrap_or(folder)
    }

    /// The share of a secret. Nothing is created.
    pub(super) fn secret_share(
        &self,
        service: &Service,
        secret: &Secret,
    ) -> Result<ShareOption, Failure> {
        let mut host = self
            .secrets_folder()
            .join(&service.container)
            .join(dvs_image::digest_of(secret.target.as_os_str().as_encoded_bytes()).short());
        if let SecretSource::File(path) = &secret.source {
            let real = fs::canonicalize(self.caller.path(path.as_ref()))
                .ok()
                .filter(|it| it.is_file() || it.is_dir() && secret.access.is_none());
            let real = real.ok_or_else(|| {
                Failure::new(format!(
                    "there is no file {path} for {}; create it",
                    secret.target.display()
                ))
            })?;
            host = if secret.access.is_none() { real } else { host };
        }
        Ok(ShareOption { host, path: secret.target.clone(), mode: ShareMode::ReadOnly })
    }

    /// Whether a share is a file that [`Compose::create_secrets`] writes.
    pub(super) fn is_generated(&self, share: &ShareOption) -> bool {
        share.host.starts_with(self.secrets_folder())
    }

    /// Writes the files of a service whose container is about to be created.
    pub(super) fn create_secrets(&self, service: &Service) -> Result<(), Failure> {
        for secret in &service.secrets {
            let Some(ShareOption { host, .. }) =
                self.secret_share(service, secret).ok().filter(|it| self.is_generated(it))
            else {
                continue;
            };
            private_folder(&self.secrets_folder().join(&service.container))?;
            let (uid, gid, mode) = secret.access.unwrap_or((0, 0, 0o444));
            let written = remove_tree(&host).and_then(|()| {
                match &secret.source {
                    SecretSource::File(path) => {
                        fs::copy(self.caller.path(path.as_ref()), &host).map(drop)?;
                    }
                    SecretSource::Text(text) => fs::write(&host, text)?,
                }
                let file = File::open(&host)?;
                dvs_image::set_owner(file.as_fd(), (uid, gid), libc::S_IFREG | mode)?;
                file.sync_all()
            });
            written.map_err(of_file(&host))?;
        }
        Ok(())
    }

    /// Removes the files that were written for a container.
    pub(super) fn remove_secrets(&self, container: &str) -> Result<(), Failure> {
        dvs_api::names::check("container", container)?;
        remove_tree(&self.secrets_folder().join(container))
            .map_err(of_file(self.secrets_folder()))?;
        // Unless there are others.
        let _ = fs::remove_dir(self.secrets_folder());
        Ok(())
    }
}
