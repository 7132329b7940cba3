//! Builds the requests for a project's containers and checks them, the same way for `dvs diff` and `dvs up`.

use super::compose::{Condition, Project, SECRETS, Service};
use super::{images, ownership, secrets};
use crate::arguments::mounts::{self, Mount, Share, Source};
use crate::arguments::verbs::Verb;
use crate::arguments::{Command, CommandLine};
use crate::failure::{Failure, of_clap, print_warning};
use crate::run::detached::{self, Parts};
use clap::Parser;
use dvs_api::protocol::Publish;
use dvs_api::settings::Settings;
use dvs_store::folders::Folders;
use std::path::Path;

pub(super) fn failed(service: &Service, what: impl std::fmt::Display) -> Failure {
    Failure::new(format!("services.{}: {what}", service.name))
}

/// Checks one service as `dvs run -d` would. Nothing is created.
pub(super) fn build(service: &Service) -> Result<Parts, Failure> {
    check(service, service.image.is_some() && images::id(service).is_none())
}

/// The same. With `assume_image`, the checks that depend on the service's OCI image pass.
pub(super) fn check(service: &Service, assume_image: bool) -> Result<Parts, Failure> {
    service.secret_error.clone().map_or(Ok(()), Err)?;
    parts(service, assume_image).map_err(|failure| failed(service, failure))
}

fn parts(service: &Service, assume_image: bool) -> Result<Parts, Failure> {
    let words = ["dvs", "run"].into_iter().chain(service.words.iter().map(String::as_str));
    let line = CommandLine::try_parse_from(words).map_err(|error| Failure::new(of_clap(&error)))?;
    let Command::Verb(Verb::Run(mut arguments)) = line.command else {
        return Err(Failure::new("it is no service"));
    };
    if assume_image && service.image.is_some() {
        images::check(service)?;
        (arguments.assume_image, arguments.program.user) = (true, None);
    }
    for word in std::mem::take(&mut arguments.volume) {
        arguments.sandbox.mount.push(Mount::Share(mounts::short(&word).map_err(Failure::new)?));
    }
    for mount in &mut arguments.sandbox.mount {
        if let Mount::Share(Share { source: Source::Host { path, create }, .. }) = mount {
            *create = service.folders.iter().any(|folder| Path::new(folder) == path);
        }
    }
    let (mut options, mut program, detached) = detached::request(&arguments)?;
    for secret in &service.secrets {
        match secrets::share(service, secret) {
            // Such a service started without its secrets in the first release.
            Err(failure) if service.image.is_none() => {
                print_warning(&failed(service, failure).message);
            }
            share => options.shares.push(share?),
        }
    }
    options.shares = crate::run::shares::ordered(options.shares)?;
    options.labels.extend(service.secrets_mark().map(|mark| (SECRETS.to_owned(), mark)));
    Settings::update(&mut options, |settings| {
        settings.health_arguments.extend_from_slice(&service.health_arguments);
        settings.image.iter_mut().for_each(|it| it.no_copy.extend_from_slice(&service.no_copy));
        settings.directories.extend(arguments.program.workdir.and(program.directory.clone()));
    })?;
    detached::forget_caller(&options, &mut program, service.variables.iter().map(String::as_str))?;
    dvs_runtime::preflight::preflight(&Folders::of_process().state, &options, &program)?;
    Ok((options, program, detached))
}

/// Finds the mistakes that involve several services or the host's volumes. `requests` is in the order of the services.
pub(super) fn check_together(project: &Project, requests: &[Option<Parts>]) -> Result<(), Failure> {
    let mut earlier: Vec<(&Service, &Parts)> = Vec::new();
    for (service, parts) in project.services.iter().zip(requests) {
        ownership::check_volumes(project, service)?;
        let Some(parts @ (options, ..)) = parts else { continue };
        for (other, (.., detached)) in &earlier {
            let awaits = |condition| {
                service
                    .dependencies
                    .iter()
                    .any(|it| it.service == other.name && it.condition == condition && it.required)
            };
            let name = &other.name;
            if other.container == service.container {
                return Err(failed(
                    service,
                    format!("{name} also has the container name {}; rename one", other.container),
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
            let rival = earlier.iter().find(|(other, (theirs, ..))| {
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

/// Whether two mappings need the same port of the host.
fn collide(one: &Publish, other: &Publish) -> bool {
    let addresses_overlap = one.address.zip(other.address).is_none_or(|(one, other)| {
        one == other
            || one.is_ipv4() == other.is_ipv4() && (one.is_unspecified() || other.is_unspecified())
    });
    let is_fixed = one.host.0 != 0 && one.host.0 == one.host.1;
    is_fixed && one.host == other.host && one.protocol == other.protocol && addresses_overlap
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_checked_as_run_checks() {
        let service = |words: &[&str]| Service {
            name: "web".into(),
            container: "web".into(),
            words: words.iter().map(ToString::to_string).collect(),
            variables: vec!["A".into()],
            ..Service::default()
        };
        let words = ["--detach", "--env=A=1", "--workdir=/tmp", "--", "true"];
        let (_, program, _) = build(&service(&words)).unwrap();
        let names: Vec<String> = program
            .environment
            .iter()
            .map(|text| String::from_utf8_lossy(&text.0).split('=').next().unwrap().to_owned())
            .collect();
        assert!(names.contains(&"A".to_owned()) && names.contains(&"PATH".to_owned()));
        assert!(
            names.iter().all(|name| name == "A" || detached::BASE.contains(&name.as_str())),
            "{names:?}"
        );
        for wrong in ["--cpus=x", "--frob", "--restart=x"] {
            let failure = build(&service(&["--detach", wrong, "--", "true"])).unwrap_err();
            assert!(failure.message.starts_with("services.web: "), "{failure}");
        }
    }
}
