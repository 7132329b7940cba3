//! Pulls and builds the images of a project.

use super::compose::{Project, Service, ServiceImage};
use super::request::failed;
use crate::arguments::containers::UpArguments;
use crate::arguments::node_range::NodeRange;
use crate::failure::{Failure, of_clap};
use crate::images::build::BuildArguments;
use crate::images::pull::{PullPolicy, obtain};
use clap::Parser;
use dvs_image::{Digest, Progress};
use std::collections::HashSet;

/// The id of a service's image, if this host has it.
pub(super) fn id(service: &Service) -> Option<Digest> {
    Some(crate::images::store().find(&service.image.as_ref()?.name).ok()??.id().clone())
}

/// Reads the Dockerfile of a service whose image will have to be built.
pub(super) fn check(service: &Service) -> Result<(), Failure> {
    let words =
        service.image.as_ref().and_then(|it| it.build.as_ref()).filter(|_| id(service).is_none());
    words.map_or(Ok(()), |words| parse(words)?.read().map(drop))
}

fn parse(words: &[String]) -> Result<BuildArguments, Failure> {
    BuildArguments::try_parse_from(words).map_err(|error| Failure::new(of_clap(&error)))
}

/// Gets every image once. Builds come first, since other services may name their results.
pub(super) fn provide(project: &Project, arguments: &UpArguments) -> Result<(), Failure> {
    let mut all =
        Vec::from_iter(project.services.iter().filter_map(|it| Some((it, it.image.as_ref()?))));
    all.sort_by_key(|(_, image)| image.build.is_none());
    let (progress, mut seen) = (Progress::new(arguments.project.list.json), HashSet::new());
    for (service, ServiceImage { name, build, always_build, policy }) in
        all.into_iter().filter(|it| seen.insert(&it.1.name))
    {
        let provided = match build.as_ref().filter(|_| !arguments.no_build) {
            None => {
                obtain(name, arguments.pull.or(*policy).unwrap_or_default(), &progress).map(drop)
            }
            Some(words) => {
                // Another host's or a registry's image of this name is used only on request.
                let is_there = || match policy {
                    None | Some(PullPolicy::Never) => id(service).is_some(),
                    Some(policy) => obtain(name, *policy, &progress)
                        .inspect_err(|it| progress.line(&it.message))
                        .is_ok(),
                };
                if !arguments.build && !always_build && is_there() {
                    continue;
                }
                parse(words).and_then(|mut build| {
                    build.placement.nodes = project.nodes.map(|min| NodeRange { min, max: None });
                    build.build().map(drop)
                })
            }
        };
        provided.map_err(|failure| failed(service, failure))?;
    }
    Ok(())
}
