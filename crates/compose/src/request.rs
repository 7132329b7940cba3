//! Builds the requests for a project's containers and checks them, the same way for `dvs diff` and `dvs up`.

use super::compose::{Condition, Project, SECRETS, Service};
use crate::Compose;
use dvs_api::Failure;
use dvs_api::protocol::Publish;
use dvs_engine::spec::HealthTest;
use dvs_engine::syntax::mounts::{Mount, Share, Source};
use dvs_engine::{Plan, RunSpec};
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
    /// Resolves one service as `dvs run -d` would. Nothing is created.
    pub(super) fn resolve(&self, service: &Service) -> Result<Plan, Failure> {
        self.check(service, self.image_id(service).is_none())
    }

    /// The same. With `assume_image`, the checks that depend on the service's OCI image pass.
    pub(super) fn check(&self, service: &Service, assume_image: bool) -> Result<Plan, Failure> {
        service.secret_error.clone().map_or(Ok(()), Err)?;
        let resolve = || {
            let spec = self.spec(service)?;
            let mut plan = if assume_image && service.image.is_some() {
                self.check_build(service)?;
                self.engine.resolve_without_image(&spec, &self.caller)?
            } else {
                self.engine.resolve(&spec, &self.caller)?
            };
            plan.warnings.drain(..).for_each(|warning| self.engine.warn(&warning));
            Ok::<_, Failure>(plan)
        };
        resolve().map_err(|failure| failed(service, failure))
    }

    /// A service's options, with what they cannot express.
    pub(super) fn spec(&self, service: &Service) -> Result<RunSpec, Failure> {
        let mut spec = RunSpec::from_words(&service.words)?;
        (spec.minimal_environment, spec.create_workdir) = (true, true);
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
        for secret in &service.secrets {
            match self.secret_share(service, secret) {
                // Such a service started without its secrets in the first release.
                Err(failure) if service.image.is_none() => {
                    self.engine.warn(&failed(service, failure).message);
                }
                share => {
                    let share = share?;
                    let source =
                        Source::Host { create: self.is_generated(&share), path: share.host };
                    spec.mounts.push(Mount::Share(Share {
                        source,
                        target: Some(share.path),
                        mode: share.mode,
                        no_copy: false,
                    }));
                }
            }
        }
        spec.labels.extend(service.secrets_mark().map(|mark| (SECRETS.to_owned(), mark)));
        Ok(spec)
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
