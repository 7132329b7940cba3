//! Builds the requests for a project's containers and checks them, the same way for `dvs diff` and `dvs up`.

use super::compose::{Condition, Project, Service};
use crate::Compose;
use dvs_api::Failure;
use dvs_api::protocol::Publish;
use dvs_engine::images::PullPolicy;
use dvs_engine::secrets::Content;
use dvs_engine::spec::HealthTest;
use dvs_engine::syntax::mounts::{Mount, Source};
use dvs_engine::{Plan, RunSpec};
use dvs_image::Name;
use std::path::Path;

pub(super) fn failed(service: &Service, what: impl std::fmt::Display) -> Failure {
    Failure::new(format!("services.{}: {what}", service.name))
}

/// Whether two mappings need the same port of the host.
fn collide(one: &Publish, other: &Publish) -> bool {
    let addresses_overlap = one.address.zip(other.address).is_none_or(|(one, other)| {
        one == other
            || one.is_ipv4() == other.is_ipv4() && (one.is_unspecified() || other.is_unspecified())
    });
    let is_fixed = one.host.0 != 0 && one.host.0 == one.host.1;
    is_fixed && one.host == other.host && one.protocol == other.protocol && addresses_overlap
}

impl Compose<'_> {
    /// Resolves one service as `dvs run -d` would, without fetching its image. Nothing is created.
    pub(super) fn check(&self, service: &Service) -> Result<Plan, Failure> {
        let is_local =
            self.image_id(service).is_some_and(|id| self.local_image(&id.to_string()).is_some());
        if is_local { self.resolve(service) } else { self.check_without_image(service) }
    }

    /// The checks that depend on the service's OCI image pass.
    pub(super) fn check_without_image(&self, service: &Service) -> Result<Plan, Failure> {
        if service.image.is_none() {
            return self.resolve(service);
        }
        self.with_spec(service, |spec| {
            self.check_build(service)?;
            Ok(self.engine.resolve_without_image(spec, &self.caller)?)
        })
    }

    /// The plan for a service's new container. Its image is fetched from another host if necessary.
    pub(super) fn resolve(&self, service: &Service) -> Result<Plan, Failure> {
        let chosen =
            service.image.as_ref().and_then(|it| self.survey.images.get_key_value(&it.name));
        self.with_spec(service, |spec| {
            let Some((name, version)) = chosen else { return Ok(self.engine.resolve(spec, &self.caller)?) };
            let obtain = |word: &str| self.engine.obtain_image(word, PullPolicy::Never, &self.caller.progress);
            // The progress shows the name if all hosts agree on its meaning.
            let is_unanimous = self.tags(name).iter().all(|it| it.id == version.id);
            let by_name = is_unanimous.then(|| obtain(name).ok()).flatten().filter(|it| *it.id() == version.id);
            let image = by_name.map_or_else(|| obtain(&version.id.to_string()), Ok).map_err(|_| {
                Failure::new(format!(
                    "no reachable host has image {}, which is the project's {name}; bring its host back, or choose another with --pull always, --build or dvs tag",
                    version.id.short()
                ))
            })?;
            if !self.is_dry_run {
                self.engine.images().inherit_name(&image, &Name::parse(name)?, false)?;
            }
            Ok(self.engine.resolve_with_image(spec, &self.caller, (name, &version.id))?)
        })
    }

    fn with_spec(
        &self,
        service: &Service,
        resolve: impl FnOnce(&RunSpec) -> Result<Plan, Failure>,
    ) -> Result<Plan, Failure> {
        service.secret_error.clone().map_or(Ok(()), Err)?;
        let (mut spec, skipped) = self.spec(service).map_err(|failure| failed(service, failure))?;
        for secret in spec.secrets.iter_mut().chain(&mut spec.configs).filter(|_| self.is_dry_run) {
            // Encrypting it might create a key.
            if let Content::Plain(bytes) = &secret.content {
                secret.content =
                    Content::Sealed(dvs_store::secrets::to_text(&vec![0; bytes.len()]));
            }
        }
        let mut plan = resolve(&spec).map_err(|failure| failed(service, failure))?;
        plan.warnings.extend(skipped.into_iter().map(|it| failed(service, it).message));
        Ok(plan)
    }

    /// A service's options, with what they cannot express, and why secrets were left out.
    pub(super) fn spec(&self, service: &Service) -> Result<(RunSpec, Vec<Failure>), Failure> {
        let mut spec = RunSpec::from_words(&service.words)?;
        (spec.minimal_environment, spec.create_workdir) = (true, true);
        spec.program_is_init = service.program_is_init;
        spec.project_names.clone_from(&service.project_names);
        spec.labels.push((crate::compose::INIT.into(), service.init_mark().into()));
        if !service.health_arguments.is_empty() {
            spec.health.test = Some(HealthTest::Program(service.health_arguments.clone()));
        }
        // The long form has no warning about a folder with a volume's name.
        spec.mounts.extend(std::mem::take(&mut spec.volumes).into_iter().map(Mount::Share));
        for share in spec.shares_mut() {
            share.no_copy |= share.target.as_ref().is_some_and(|it| service.no_copy.contains(it));
            if let Source::Host { path, create } = &mut share.source {
                *create = service.folders.iter().any(|folder| Path::new(folder) == path);
            }
        }
        self.add_secrets(service, &mut spec).map(|skipped| (spec, skipped))
    }

    /// Finds the mistakes that involve several services or the host's volumes. `requests` is in the order of the services.
    pub(super) fn check_together(
        &self,
        project: &Project,
        requests: &[Option<Plan>],
    ) -> Result<(), Failure> {
        let mut earlier: Vec<(&Service, &Plan)> = Vec::new();
        for (service, parts) in project.services.iter().zip(requests) {
            self.check_volumes(project, service)?;
            let Some(parts @ Plan { options, .. }) = parts else { continue };
            for (other, Plan { detached, .. }) in &earlier {
                let awaits = |condition| {
                    service.dependencies.iter().any(|it| {
                        it.service == other.name && it.condition == condition && it.required
                    })
                };
                let name = &other.name;
                if other.container == service.container {
                    return Err(failed(
                        service,
                        format!(
                            "{name} also has the container name {}; rename one",
                            other.container
                        ),
                    ));
                }
                if awaits(Condition::Healthy) && detached.health.is_none() {
                    return Err(failed(
                        service,
                        format!(
                            "{name} has no healthcheck to wait for; add one, or use service_started"
                        ),
                    ));
                }
            }
            earlier.push((service, parts));
            for (index, port) in options.ports.iter().enumerate() {
                // A job has released its ports when others have waited for it.
                let is_job = |name: &str| {
                    let mut all = earlier.iter().flat_map(|(it, _)| &it.dependencies);
                    all.any(|it| it.service == name && it.condition == Condition::Completed)
                };
                let rival = earlier.iter().find(|(other, Plan { options: theirs, .. })| {
                    let before = if other.name == service.name {
                        &options.ports[..index]
                    } else {
                        &theirs.ports
                    };
                    before.iter().any(|it| collide(it, port)) && !is_job(&other.name)
                });
                if let Some((other, _)) = rival {
                    return Err(failed(
                        service,
                        format!(
                            "{} already publishes port {}; choose another",
                            other.name, port.host.0
                        ),
                    ));
                }
            }
        }
        Ok(())
    }
}
