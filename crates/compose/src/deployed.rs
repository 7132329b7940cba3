//! The entries of a project that run as cluster services (`dvs service`) instead of one container.

use super::compose::{
    Condition, DIRECTORY, INIT, MARK, PROJECT, Project, SECRETS, SERVICE, Service,
};
use super::ownership;
use super::request;
use crate::Compose;
use dvs_api::Failure;
use dvs_api::manage::ContainerDetails;
use dvs_api::service::{self as cluster, Edit, Spec, Template};
use dvs_engine::Plan;
use dvs_engine::services::deployment;
use std::collections::{BTreeMap, BTreeSet};

/// Label with the id of the image.
const IMAGE: &str = "dvs.image";

/// A project's services in the cluster, by their names in the file.
pub(super) type Deployed = BTreeMap<String, cluster::Service>;

pub(super) fn is_global(entry: &Service) -> bool {
    entry.deployment.iter().any(|it| it.0 == "mode")
}

/// The specification, without what follows from the container.
fn spec(entry: &Service) -> Result<Spec, Failure> {
    let mut spec = Spec::default();
    let set = entry
        .deployment
        .iter()
        .try_for_each(|(name, value)| deployment::set(&mut spec, name, value));
    set.map(|()| spec).map_err(|why| request::failed(entry, format!("deploy: {why}")))
}

impl Compose<'_> {
    fn template(&self, entry: &Service, plan: &mut Plan) -> Result<(Box<Spec>, Template), Failure> {
        plan.options.labels.extend(self.image_id(entry).map(|id| (IMAGE.into(), id.to_string())));
        // `dvs service update` starts from this. Without the mark, the next `dvs up` sees that change.
        let (mut container, mut spec) = (self.spec(entry)?.0, Box::new(spec(entry)?));
        container.labels.retain(|(name, _)| name != MARK);
        let template =
            self.engine.template(&entry.container, (&container, &self.caller), plan, &mut spec)?;
        Ok((spec, template))
    }

    pub(super) fn deployed(&self, project: &Project) -> Deployed {
        // A daemon of an earlier release has none.
        let all = self.engine.services().unwrap_or_default().services.into_values();
        let ours = all.filter(|it| it.current.spec.labels.get(PROJECT) == Some(&project.name));
        ours.filter_map(|it| Some((it.current.spec.labels.get(SERVICE)?.clone(), it))).collect()
    }

    /// Empties the `deployment` of each entry that runs as one container.
    pub(super) fn select_services(
        &self,
        project: &mut Project,
        is_forced: &dyn Fn(&Service) -> bool,
    ) -> Result<(), Failure> {
        let (whole, deployed) = (project.clone(), &self.survey.services);
        for entry in &mut project.services {
            entry.deployment_error.clone().map_or(Ok(()), Err)?;
            if entry.program_is_init && !is_forced(entry) && self.predates_init(&whole, entry) {
                self.engine.warn(&format!(
                    "services.{}.init has no effect on containers of an earlier release; replace them with --force-recreate",
                    entry.name
                ));
            }
            let is_new = !deployed.contains_key(&entry.name);
            if entry.deployment.is_empty()
                || is_new && entry.deployment == [("replicas", "1".into())]
            {
                entry.deployment.clear();
                continue;
            }
            spec(entry)?;
            let is_legacy = |it: &ContainerDetails| {
                // The mark does not cover `deploy`, and earlier releases ignored the global mode.
                it.options.label(MARK) == Some(&entry.mark)
                    && (it.options.label(DIRECTORY).is_none() || is_global(entry))
            };
            let mut dependencies = whole.services.iter().flat_map(|it| &it.dependencies);
            let why = if is_new && entry.deployment.iter().all(|it| it.0.starts_with("reserve-")) {
                "reservations need deploy.replicas".into()
            } else if ownership::containers_of(&whole, &self.survey.containers).any(is_legacy)
                && !is_forced(entry)
            {
                "its container may be from a release that ignored this; replace it with --force-recreate"
                    .into()
            } else if entry.words.iter().any(|it| it == "--restart=no")
                || dependencies
                    .any(|it| it.service == entry.name && it.condition == Condition::Completed)
            {
                "the service is meant to exit, and replicas are always replaced".into()
            } else if let Err(failure) = self
                .check(entry)
                .map_or(Ok(()), |mut plan| self.template(entry, &mut plan).map(drop))
            {
                failure.message
            } else {
                continue;
            };
            if !is_new {
                return Err(request::failed(entry, why));
            }
            self.engine.warn(&format!(
                "services.{}.deploy has no effect, and one container runs: {why}",
                entry.name
            ));
            entry.deployment.clear();
        }
        Ok(())
    }

    /// Whether an entry runs unchanged since a release that ignored `init: false`.
    fn predates_init(&self, project: &Project, entry: &Service) -> bool {
        let labels = self.survey.services.get(&entry.name).map(|it| &it.current.spec.labels);
        labels.is_some_and(|it| it.get(MARK) == Some(&entry.mark) && !it.contains_key(INIT))
            || ownership::containers_of(project, &self.survey.containers).any(|it| {
                it.options.label(MARK) == Some(&entry.mark) && it.options.label(INIT).is_none()
            })
    }

    /// The hosts that meet an entry's constraints, including those that do not answer.
    pub(super) fn eligible_hosts(&self, entry: &Service) -> Result<Vec<String>, Failure> {
        let (spec, labels) = (spec(entry)?, self.engine.services()?.node_labels);
        let others = self.engine.other_members().into_iter().map(|it| it.name());
        let all = others.chain([self.survey.here.clone()]);
        Ok(all.filter(|node| spec.violated(node, labels.get(node)).is_none()).collect())
    }

    /// Refuses a change after which a global service would count as complete without any replica.
    pub(super) fn check_global_has_host(&self, entry: &Service) -> Result<(), Failure> {
        let is_idle =
            self.survey.services.get(&entry.name).is_some_and(|it| it.ready().next().is_none());
        if is_global(entry)
            && !is_idle
            && self.eligible_hosts(entry)?.iter().all(|it| self.survey.is_unreachable(it))
        {
            return Err(request::failed(
                entry,
                "no reachable host meets deploy.placement.constraints, so nothing would run; correct them, or label a host: dvs node update --label-add",
            ));
        }
        Ok(())
    }

    fn needs_new_replicas(&self, entry: &Service, service: &cluster::Service) -> bool {
        let label = |name| service.current.spec.labels.get(name).cloned();
        label(MARK).as_ref() != Some(&entry.mark)
            || label(INIT).is_some_and(|it| it != entry.init_mark())
            || self.template_secrets_differ(entry, service)
            || self.image_id(entry).is_some_and(|id| label(IMAGE) != Some(id.to_string()))
    }

    fn template_secrets_differ(&self, entry: &Service, service: &cluster::Service) -> bool {
        if entry.secrets.is_empty() {
            return service.current.spec.labels.contains_key(SECRETS);
        }
        self.engine
            .replica_options(service)
            .map_or(true, |options| self.secrets_differ(entry, &options))
    }

    /// Has the hosts of replicas that stop before their successors start check that they can create those.
    pub(super) fn stage_update(
        &self,
        entry: &Service,
        service: &cluster::Service,
        plan: &Plan,
    ) -> Result<(), Failure> {
        let Spec { is_exclusive, is_singleton, .. } = service.current.spec;
        let new = Spec { is_exclusive, is_singleton, ..spec(entry)? };
        let stops_first = new.stops_first() || new.is_global() || new.max_per_node > 0;
        let nodes = service
            .ready()
            .filter_map(|it| it.node.as_ref())
            .map(|it| &it.1)
            .filter(|_| stops_first);
        for node in
            BTreeSet::from_iter(nodes).into_iter().filter(|it| !self.survey.is_unreachable(it))
        {
            let client = self.engine.connect(node)?;
            if client.remote().is_some() && self.survey.inventories.hosts.contains_key(node) {
                self.engine.stage(&client, plan).map_err(|error| request::failed(entry, error))?;
            }
        }
        Ok(())
    }

    /// Whether a service differs from its entry.
    pub(super) fn service_has_changed(&self, entry: &Service, service: &cluster::Service) -> bool {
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
        self.needs_new_replicas(entry, service)
            || spec(entry).ok().map(settings) != Some(settings(service.current.spec.clone()))
    }

    /// Creates or updates an entry's service, and waits for it.
    pub(super) fn apply_service(
        &self,
        entry: &Service,
        mut plan: Plan,
        existing: Option<&cluster::Service>,
        is_forced: bool,
    ) -> Result<(), Failure> {
        let (spec, template) = self.template(entry, &mut plan)?;
        let edit = match existing {
            Some(it) => Edit::Update {
                edits: it.edits,
                spec,
                template: (is_forced || self.needs_new_replicas(entry, it)).then_some(template),
            },
            None => {
                self.engine.warn_of_local_volumes(&entry.container, &spec, &plan);
                Edit::Create(spec, template)
            }
        };
        self.await_service(&self.engine.edit_service(&entry.container, edit)?)
    }

    /// Returns when all replicas are ready.
    pub(super) fn await_service(&self, service: &cluster::Service) -> Result<(), Failure> {
        self.frontend
            .await_service(service)?
            .map_or(Ok(()), |message| Err(Failure { exit: 1, message }))
    }
}
