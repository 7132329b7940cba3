//! Pulls and builds the images of a project.

use super::compose::{Project, Service, ServiceImage};
use super::request::failed;
use crate::{Compose, UpOptions};
use dvs_api::Failure;
use dvs_engine::images::PullPolicy;
use dvs_image::Digest;
use std::collections::HashSet;

impl Compose<'_> {
    /// The id of a service's image, if this host has it.
    pub(super) fn image_id(&self, service: &Service) -> Option<Digest> {
        Some(self.engine.images().find(&service.image.as_ref()?.name).ok()??.id().clone())
    }

    /// Reads the Dockerfile of a service whose image will have to be built.
    pub(super) fn check_build(&self, service: &Service) -> Result<(), Failure> {
        let build = service.image.as_ref().and_then(|it| it.build.as_ref());
        let build = build.filter(|_| self.image_id(service).is_none());
        build.map_or(Ok(()), |build| self.frontend.check_build(build, self.caller.directory()?))
    }

    /// Gets every image once. Builds come first, since other services may name their results.
    pub(super) fn provide_images(
        &self,
        project: &Project,
        options: &UpOptions,
    ) -> Result<(), Failure> {
        let mut all =
            Vec::from_iter(project.services.iter().filter_map(|it| Some((it, it.image.as_ref()?))));
        all.sort_by_key(|(_, image)| image.build.is_none());
        let (progress, mut seen) = (&self.caller.progress, HashSet::new());
        for (service, ServiceImage { name, build, always_build, policy }) in
            all.into_iter().filter(|it| seen.insert(&it.1.name))
        {
            let obtain =
                |policy| self.engine.obtain_image(name, policy, progress).map_err(Failure::from);
            let provided = match build.as_ref().filter(|_| options.build != Some(false)) {
                None => obtain(options.pull.or(*policy).unwrap_or_default()).map(drop),
                Some(build) => {
                    // Another host's or a registry's image of this name is used only on request.
                    let is_there = || match policy {
                        None | Some(PullPolicy::Never) => self.image_id(service).is_some(),
                        Some(policy) => {
                            obtain(*policy).inspect_err(|it| progress.line(&it.message)).is_ok()
                        }
                    };
                    if options.build.is_none() && !always_build && is_there() {
                        continue;
                    }
                    self.frontend.build(build, self.caller.directory()?, project.nodes)
                }
            };
            provided.map_err(|failure| failed(service, failure))?;
        }
        Ok(())
    }
}
