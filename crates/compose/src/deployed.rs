//! The entries of a project that run as cluster services (`dvs service`) instead of one container.

use super::compose::{Condition, DIRECTORY, MARK, PROJECT, Project, SECRETS, SERVICE, Service};
use super::ownership::{self, label};
use super::{images, request, secrets};
use crate::failure::{Failure, print_warning};
use crate::run::detached::Parts;
use crate::services::deployment::Deployment;
use crate::services::{self, progress, template};
use dvs_api::manage::ContainerDetails;
use dvs_api::service::{self as cluster, Edit, Spec, Template};
use std::collections::BTreeMap;

/// Label with the id of the image.
const IMAGE: &str = "dvs.image";

/// A project's services in the cluster, by their names in the file.
pub(super) type Deployed = BTreeMap<String, cluster::Service>;

pub(super) fn of(project: &Project) -> Deployed {
    // A daemon of an earlier release has none.
    let all = services::overview().unwrap_or_default().services.into_values();
    let ours = all.filter(|it| it.current.spec.labels.get(PROJECT) == Some(&project.name));
    ours.filter_map(|it| Some((it.current.spec.labels.get(SERVICE)?.clone(), it))).collect()
}

/// Empties the `deployment` of each entry that runs as one container.
pub(super) fn select(
    project: &mut Project,
    containers: &[ContainerDetails],
    is_forced: &dyn Fn(&Service) -> bool,
) -> Result<(), Failure> {
    let (whole, deployed) = (project.clone(), of(project));
    for entry in &mut project.services {
        entry.deployment_error.clone().map_or(Ok(()), Err)?;
        let is_new = !deployed.contains_key(&entry.name);
        if entry.deployment.is_empty() || is_new && entry.deployment == ["--replicas=1"] {
            entry.deployment.clear();
            continue;
        }
        spec(entry)?;
        let is_legacy = |it: &ContainerDetails| {
            label(it, MARK) == Some(&entry.mark) && label(it, DIRECTORY).is_none()
        };
        let mut dependencies = whole.services.iter().flat_map(|it| &it.dependencies);
        let why = if is_new && entry.deployment.iter().all(|it| it.starts_with("--reserve-")) {
            "reservations need deploy.replicas".into()
        } else if ownership::containers_of(&whole, containers).any(is_legacy) && !is_forced(entry) {
            "its container is from a release without services; replace it with --force-recreate"
                .into()
        } else if entry.words.iter().any(|it| it == "--restart=no")
            || dependencies
                .any(|it| it.service == entry.name && it.condition == Condition::Completed)
        {
            "it is meant to end, and replicas are always replaced".into()
        } else if let Err(failure) =
            request::build(entry).map_or(Ok(()), |parts| build(entry, parts).map(drop))
        {
            failure.message
        } else {
            continue;
        };
        if !is_new {
            return Err(request::failed(entry, why));
        }
        print_warning(&format!(
            "services.{}.deploy has no effect, and one container runs: {why}",
            entry.name
        ));
        entry.deployment.clear();
    }
    Ok(())
}

/// The specification, without what follows from the container.
fn spec(entry: &Service) -> Result<Spec, Failure> {
    let mut spec = Spec::default();
    Deployment::of(&entry.deployment)
        .map_err(|why| request::failed(entry, format!("deploy: {why}")))?
        .apply(&mut spec);
    Ok(spec)
}

fn build(entry: &Service, mut parts: Parts) -> Result<(Box<Spec>, Template), Failure> {
    parts.0.labels.extend(images::id(entry).map(|id| (IMAGE.into(), id.to_string())));
    let shares = entry.secrets.iter().filter_map(|it| secrets::share(entry, it).ok());
    let shares =
        shares.map(|it| format!("--volume={}:{}:ro", it.host.display(), it.path.display()));
    // `dvs service update` rebuilds the template from these. Without the mark, the next `dvs up` sees the change.
    let words = entry
        .words
        .iter()
        .skip(1)
        .filter(|word| **word != format!("--label={MARK}={}", entry.mark))
        .cloned();
    let mut spec = Box::new(spec(entry)?);
    let template =
        template::build(&entry.container, parts, shares.chain(words).collect(), &mut spec)?;
    Ok((spec, template))
}

fn needs_new_replicas(entry: &Service, service: &cluster::Service) -> bool {
    let label = |name| service.current.spec.labels.get(name).cloned();
    label(MARK).as_ref() != Some(&entry.mark)
        || label(SECRETS) != entry.secrets_mark()
        || images::id(entry).is_some_and(|id| label(IMAGE) != Some(id.to_string()))
}

/// Whether a service differs from its entry.
pub(super) fn has_changed(entry: &Service, service: &cluster::Service) -> bool {
    let settings = |it: Spec| {
        (
            it.scaling,
            it.reservation,
            it.constraints,
            it.spread,
            it.max_per_node,
            it.update,
            it.start_timeout,
            it.drain_timeout,
        )
    };
    needs_new_replicas(entry, service)
        || spec(entry).ok().map(settings) != Some(settings(service.current.spec.clone()))
}

/// Creates or updates an entry's service, and waits for it.
pub(super) fn apply(
    entry: &Service,
    parts: Parts,
    existing: Option<&cluster::Service>,
    is_forced: bool,
) -> Result<(), Failure> {
    let (spec, template) = build(entry, parts)?;
    let edit = match existing {
        Some(it) => Edit::Update {
            edits: it.edits,
            spec,
            template: (is_forced || needs_new_replicas(entry, it)).then_some(template),
        },
        None => {
            template::warn_of_local_volumes(&entry.container, &spec, &template);
            Edit::Create(spec, template)
        }
    };
    wait(services::daemon()?.edit_service(&entry.container, edit)?.get(&entry.container)?)
}

/// Returns when all replicas are ready.
pub(super) fn wait(service: &cluster::Service) -> Result<(), Failure> {
    progress::follow(service, false)?.map_or(Ok(()), |message| Err(Failure { exit: 1, message }))
}
