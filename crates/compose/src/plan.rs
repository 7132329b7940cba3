//! Compares a project with what the cluster has.

use crate::Compose;
use crate::compose::{Condition, DIRECTORY, INIT, MARK, Project, SECRETS, SERVICE, Service};
use crate::deployed::{self, Deployed};
use crate::ownership::containers_of;
use crate::survey::Survey;
use dvs_api::Failure;
use dvs_api::manage::{ContainerDetails, ContainerState, Health};
use dvs_api::service::Service as ClusterService;
use dvs_api::settings::Settings;

/// What has to be done with one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// There is none.
    Create,
    /// It is of another description.
    Replace,
    /// It is a cluster service, and changes by a rolling update.
    Update,
    /// It has ended.
    Start,
    /// A dependency with `restart: true` is replaced.
    Restart,
    /// It is as it should be.
    Keep,
    /// It belongs to the project, and the file does not know it any more.
    Remove,
    /// It or its volume is on a host that does not answer, so it is left alone.
    Unreachable,
}

impl Step {
    /// Its name in the output.
    pub fn word(self) -> &'static str {
        match self {
            Step::Create => "create",
            Step::Replace => "replace",
            Step::Update => "update",
            Step::Start => "start",
            Step::Restart => "restart",
            Step::Keep => "keep",
            Step::Remove => "remove",
            Step::Unreachable => "unreachable",
        }
    }
}

/// A step and its container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Todo {
    /// What is done.
    pub step: Step,
    /// The name of the container or service.
    pub container: String,
    /// The index of its service, unless it is an orphan.
    pub(crate) service: Option<usize>,
}

impl Step {
    /// Whether it makes a new container or new replicas.
    pub(crate) fn is_new(self) -> bool {
        matches!(self, Step::Create | Step::Replace | Step::Update)
    }
}

/// One step for each service, then the orphans. Pure.
pub(crate) fn plan(
    project: &Project,
    (there, deployed): (&[ContainerDetails], &Deployed),
    has_changed: &dyn Fn(&Service, &ContainerDetails) -> bool,
    has_update: &dyn Fn(&Service, &ClusterService) -> bool,
) -> Vec<Todo> {
    let ours = || containers_of(project, there);
    // An earlier command has replaced the dependency, and has ended before the restart.
    let is_newer = |dependency: &str, dependent: &ContainerDetails| {
        let found = ours().find(|it| it.options.label(SERVICE) == Some(dependency));
        found.zip(dependent.started).is_some_and(|(it, started)| it.info.created > started)
    };
    let (mut todo, mut replaced) = (Vec::new(), Vec::new());
    for (index, service) in project.services.iter().enumerate() {
        let found =
            ours().find(|container| container.options.label(SERVICE) == Some(&service.name));
        let (running, wants_replicas) =
            (deployed.get(&service.name), !service.deployment.is_empty());
        let step =
            match found {
                None => match running {
                    None => Step::Create,
                    Some(it)
                        if !wants_replicas
                            || it.name != service.container
                            || it.current.spec.is_global() != deployed::is_global(service) =>
                    {
                        Step::Replace
                    }
                    Some(it) if has_update(service, it) => Step::Update,
                    Some(_) => Step::Keep,
                },
                Some(_) if wants_replicas => Step::Replace,
                Some(found) if has_changed(service, found) => Step::Replace,
                Some(found)
                    if matches!(found.state, ContainerState::Exited | ContainerState::Created) =>
                {
                    Step::Start
                }
                Some(found)
                    if service.dependencies.iter().filter(|it| it.restart).any(|it| {
                        replaced.contains(&&it.service) || is_newer(&it.service, found)
                    }) =>
                {
                    Step::Restart
                }
                Some(_) => Step::Keep,
            };
        let is_new = matches!(step, Step::Replace | Step::Restart)
            || step == Step::Create && !wants_replicas;
        replaced.extend(is_new.then_some(&service.name));
        let container = found
            .map(|it| &it.info.name)
            .or(running.map(|it| &it.name))
            .unwrap_or(&service.container)
            .clone();
        todo.push(Todo { step, container, service: Some(index) });
    }
    let containers = ours().map(|it| (it.options.label(SERVICE), &it.info.name));
    for (entry, container) in
        containers.chain(deployed.iter().map(|(entry, it)| (Some(entry.as_str()), &it.name)))
    {
        let mut names =
            project.services.iter().map(|service| &service.name).chain(&project.unselected);
        if !names.any(|name| entry == Some(name)) {
            let container = container.clone();
            todo.push(Todo { step: Step::Remove, container, service: None });
        }
    }
    todo
}

impl Compose<'_> {
    /// The steps that `up` would take.
    pub(crate) fn steps(
        &self,
        project: &Project,
        is_forced: &dyn Fn(&Service) -> bool,
    ) -> Vec<Todo> {
        let mut steps = plan(
            project,
            (&self.survey.containers, &self.survey.services),
            &|entry, it| is_forced(entry) || self.has_changed(entry, it),
            &|entry, it| is_forced(entry) || self.service_has_changed(entry, it),
        );
        for (todo, service) in steps.iter_mut().zip(&project.services) {
            let obstacle =
                if is_forced(service) { Survey::obstacle } else { Survey::possible_obstacle };
            if todo.step == Step::Create && obstacle(&self.survey, service).is_some() {
                todo.step = Step::Unreachable;
            }
        }
        steps
    }

    fn has_changed(
        &self,
        service: &Service,
        ContainerDetails { options, .. }: &ContainerDetails,
    ) -> bool {
        // An upgrade must not replace a container of the first release, which ignored secrets.
        let knows_secrets = options.label(SECRETS).or(options.label(DIRECTORY)).is_some();
        let image = Settings::of(options).ok().and_then(|it| it.image);
        options.label(MARK) != Some(&service.mark)
            || options.label(INIT).is_some_and(|it| it != service.init_mark())
            || image.zip(self.image_id(service)).is_some_and(|(used, id)| used.id != id)
            || knows_secrets && self.secrets_differ(service, options)
    }
}

/// Whether a container is as somebody waits for it to be.
///
/// # Errors
/// When it will not be.
pub(crate) fn is_so(container: &ContainerDetails, condition: Condition) -> Result<bool, Failure> {
    let name = &container.info.name;
    let never = |why: &str| Err(Failure::new(format!("{name} {why}; see: dvs logs {name}")));
    let ended = container.state == ContainerState::Exited;
    match condition {
        Condition::Started => Ok(true),
        Condition::Healthy if ended => {
            never("has exited, and other services wait until it is healthy")
        }
        Condition::Healthy => match container.health {
            Health::Healthy => Ok(true),
            Health::Starting => Ok(false),
            Health::Unhealthy => never("is not healthy, and other services wait for that"),
            Health::None => {
                never("has no healthcheck, and other services wait until it is healthy")
            }
        },
        Condition::Completed if !ended => Ok(false),
        Condition::Completed if container.exit == Some(0) => Ok(true),
        Condition::Completed => never("has failed, and other services wait until it has succeeded"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::PROJECT;
    use dvs_api::manage::DetachedOptions;
    use dvs_api::protocol::{ContainerInfo, ContainerOptions};

    fn container(name: &str, service: &str, mark: &str, state: ContainerState) -> ContainerDetails {
        let labels = [(PROJECT, "shop"), (SERVICE, service), (MARK, mark)];
        ContainerDetails {
            info: ContainerInfo {
                name: name.into(),
                id: String::new(),
                nodes: Vec::new(),
                image: String::new(),
                placement: String::new(),
                command: String::new(),
                created: 0,
                ports: Vec::new(),
            },
            state,
            detached: true,
            pid: None,
            exit: None,
            error: None,
            started: None,
            finished: None,
            restarts: 0,
            health: Health::None,
            options: ContainerOptions {
                labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
                ..ContainerOptions::default()
            },
            detached_options: DetachedOptions::default(),
            program: None,
        }
    }

    #[test]
    fn what_will_never_be_so_is_not_awaited() {
        use ContainerState::{Exited, Running};
        let db = |state, health, exit| ContainerDetails {
            health,
            exit,
            ..container("db", "db", "m", state)
        };
        let is = |container, condition| is_so(&container, condition).map_err(|it| it.message);
        let healthy = |state, health| is(db(state, health, None), Condition::Healthy);
        assert_eq!(healthy(Running, Health::Starting), Ok(false));
        assert_eq!(healthy(Running, Health::Healthy), Ok(true));
        for (state, health, why) in [
            (Running, Health::Unhealthy, "not healthy"),
            (Running, Health::None, "no healthcheck"),
            (Exited, Health::Healthy, "has exited"),
        ] {
            assert!(healthy(state, health).unwrap_err().contains(why));
        }
        let completed = |state, exit| is(db(state, Health::None, exit), Condition::Completed);
        assert_eq!(completed(Running, None), Ok(false));
        assert_eq!(completed(Exited, Some(0)), Ok(true));
        assert!(completed(Exited, Some(3)).unwrap_err().contains("dvs logs db"));
    }

    #[test]
    fn the_plan_does_only_what_is_needed() {
        let service = |name: &str| Service {
            name: name.into(),
            container: format!("shop-{name}"),
            mark: "m".into(),
            ..Service::default()
        };
        let project = Project {
            name: "shop".into(),
            nodes: None,
            services: ["new", "same", "changed", "ended"].map(service).to_vec(),
            ..Project::default()
        };
        let mut foreign = container("foreign", "same", "m", ContainerState::Running);
        foreign.options.labels.clear();
        let there = [
            container("shop-same", "same", "m", ContainerState::Running),
            container("renamed", "changed", "old", ContainerState::Running),
            container("shop-ended", "ended", "m", ContainerState::Exited),
            container("shop-orphan", "orphan", "m", ContainerState::Running),
            foreign,
        ];
        let todo: Vec<(&str, String)> = plan(
            &project,
            (&there, &Deployed::new()),
            &|it, found| found.options.label(MARK) != Some(&it.mark),
            &|_, _| false,
        )
        .into_iter()
        .map(|step| (step.step.word(), step.container))
        .collect();
        let wanted = [
            ("create", "shop-new"),
            ("keep", "shop-same"),
            ("replace", "renamed"),
            ("start", "shop-ended"),
            ("remove", "shop-orphan"),
        ];
        assert_eq!(todo, wanted.map(|(step, name)| (step, name.to_owned())));
    }
}
