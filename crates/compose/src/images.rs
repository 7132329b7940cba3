//! Chooses, pulls and builds the images of a project.

use super::compose::{Project, Service, ServiceImage};
use super::request::failed;
use crate::ownership::containers_of;
use crate::record::{Section, Version};
use crate::{Compose, UpOptions};
use dvs_api::Failure;
use dvs_api::manage::ContainerDetails;
use dvs_api::settings::Settings;
use dvs_engine::images::PullPolicy;
use dvs_image::{Digest, Name};
use std::collections::HashSet;

impl Compose<'_> {
    /// The id of a service's image, if it is known.
    pub(super) fn image_id(&self, service: &Service) -> Option<Digest> {
        let name = &service.image.as_ref()?.name;
        self.survey.images.get(name).map(|it| it.id.clone()).or_else(|| self.local_image(name))
    }

    pub(super) fn local_image(&self, word: &str) -> Option<Digest> {
        Some(self.engine.images().find(word).ok()??.id().clone())
    }

    /// Decides what each image's name means, in the same way on every host: what it was last set to, on any host or by
    /// a deployment.
    pub(super) fn choose_images(&mut self, project: &Project) {
        for ServiceImage { name, build, .. } in
            project.services.iter().filter_map(|it| it.image.as_ref())
        {
            let deployed = self.deployed_versions(project, name);
            // Another host's image of this name is no result of this project's build.
            if self.survey.images.contains_key(name) || build.is_some() && deployed.is_empty() {
                continue;
            }
            let Some(newest) =
                self.tags(name).into_iter().chain(deployed).max_by_key(|it| it.since)
            else {
                continue;
            };
            if self.local_image(name).is_some_and(|id| id != newest.id) {
                self.engine.warn(&format!(
                    "using image {} for {name}, which is more recent in the cluster than this host's; to use this host's: dvs tag {name} {name}",
                    newest.id.short()
                ));
            }
            self.survey.images.insert(name.clone(), newest);
        }
    }

    /// What a name means on each host.
    pub(super) fn tags(&self, name: &str) -> Vec<Version> {
        let full = Name::parse(name).map(|it| it.to_string()).unwrap_or_default();
        let images = self.survey.inventories.hosts.values().flat_map(|it| &it.images);
        images
            .filter_map(|it| {
                Some(Version {
                    id: it.id.clone(),
                    since: it.names.iter().find(|it| it.0 == full)?.1,
                })
            })
            .collect()
    }

    /// The recorded meaning of a name, and those in containers that the record lacks.
    fn deployed_versions(&self, project: &Project, name: &str) -> Vec<Version> {
        let survey = &self.survey;
        // After `down`, the record only speaks for hosts that do not answer.
        let is_needed = containers_of(project, &survey.containers).next().is_some()
            || !survey.services.is_empty()
            || !survey.inventories.unreachable.is_empty()
            || !survey.record.names(Section::Containers).is_empty();
        let recorded = survey.record.get::<Version>(Section::Images, name).filter(|_| is_needed);
        let version = |container: &ContainerDetails| {
            let image =
                Settings::of(&container.options).ok()?.image.filter(|it| it.name == name)?;
            let since = container.info.created.cast_signed().saturating_mul(1_000_000_000);
            recorded
                .as_ref()
                .is_none_or(|it| it.id != image.id)
                .then_some(Version { id: image.id, since })
        };
        containers_of(project, &self.survey.containers)
            .filter_map(version)
            .chain(recorded.clone())
            .collect()
    }

    /// Records the image that a service now has.
    pub(super) fn record_image(&self, service: &Service) -> Result<(), Failure> {
        let chosen =
            service.image.as_ref().and_then(|it| self.survey.images.get_key_value(&it.name));
        chosen.map_or(Ok(()), |(name, version)| {
            self.survey.record.set(Section::Images, name, version)
        })
    }

    /// Reads the Dockerfile of a service whose image will have to be built.
    pub(super) fn check_build(&self, service: &Service) -> Result<(), Failure> {
        let build = service.image.as_ref().and_then(|it| it.build.as_ref());
        let build = build.filter(|_| self.image_id(service).is_none());
        build.map_or(Ok(()), |build| self.frontend.check_build(build, self.caller.directory()?))
    }

    /// Gets every image once. Builds come first, since other services may name their results.
    pub(super) fn provide_images(
        &mut self,
        project: &Project,
        options: &UpOptions,
    ) -> Result<(), Failure> {
        let mut all =
            Vec::from_iter(project.services.iter().filter_map(|it| Some((it, it.image.as_ref()?))));
        all.sort_by_key(|(_, image)| image.build.is_none());
        let (progress, mut seen) = (&self.caller.progress.clone(), HashSet::new());
        for (service, ServiceImage { name, build, always_build, policy }) in
            all.into_iter().filter(|it| seen.insert(&it.1.name))
        {
            let is_refreshed = match build.as_ref().filter(|_| options.build != Some(false)) {
                None => options.pull.or(*policy) == Some(PullPolicy::Always),
                Some(_) => {
                    options.build.is_some() || *always_build || *policy == Some(PullPolicy::Always)
                }
            };
            // The chosen image is fetched when a container needs it.
            if self.survey.images.contains_key(name) && !is_refreshed {
                continue;
            }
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
                        Ok(())
                    } else {
                        self.frontend.build(build, self.caller.directory()?, project.nodes)
                    }
                }
            };
            provided.map_err(|failure| failed(service, failure))?;
            if let Some(id) = self.local_image(name).filter(|_| self.engine.member_name().is_some())
            {
                let known = self.tags(name).into_iter().chain(self.survey.images.remove(name));
                let since = known.map(|it| it.since).fold(dvs_sys::clock::real(), i64::max);
                self.survey.images.insert(name.clone(), Version { id, since });
            }
        }
        Ok(())
    }
}
