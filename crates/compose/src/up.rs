//! `dvs up`, `dvs down` and `dvs diff`: detached containers as a file wants them.

use super::compose::{Condition, DIRECTORY, MARK, Project, SECRETS, SERVICE, Service};
use super::deployed::Deployed;
use super::files::Loaded;
use super::ownership::{self, label};
use crate::Compose;
use crate::{Ending, Files, UpOptions};
use dvs_api::Failure;
use dvs_api::manage::{ContainerDetails, ContainerState, Health, ManageRequest};
use dvs_api::settings::Settings;
use dvs_engine::{Plan, containers};
use std::time::Duration;

/// How often it is looked whether what a service waits for is so.
const PAUSE: Duration = Duration::from_millis(100);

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
    service: Option<usize>,
}

/// What leads from what is there to what the file wants: one step for each service, then the orphans. Pure.
fn plan(
    project: &Project,
    (there, deployed): (&[ContainerDetails], &Deployed),
    is_forced: &dyn Fn(&Service) -> bool,
    has_update: &dyn Fn(&Service, &dvs_api::service::Service) -> bool,
) -> Vec<Todo> {
    let ours = || ownership::containers_of(project, there);
    let (mut todo, mut replaced) = (Vec::new(), Vec::new());
    for (index, service) in project.services.iter().enumerate() {
        let found = ours().find(|container| label(container, SERVICE) == Some(&service.name));
        let (running, wants_replicas) =
            (deployed.get(&service.name), !service.deployment.is_empty());
        let step = match found {
            None => match running {
                None => Step::Create,
                Some(it) if !wants_replicas || it.name != service.container => Step::Replace,
                Some(it) if is_forced(service) || has_update(service, it) => Step::Update,
                Some(_) => Step::Keep,
            },
            Some(_) if wants_replicas => Step::Replace,
            Some(found) if is_forced(service) || has_changed(service, found) => Step::Replace,
            Some(found) if found.state == ContainerState::Exited => Step::Start,
            Some(_)
                if service
                    .dependencies
                    .iter()
                    .any(|it| it.restart && replaced.contains(&&it.service)) =>
            {
                Step::Restart
            }
            Some(_) => Step::Keep,
        };
        replaced.extend(matches!(step, Step::Replace | Step::Restart).then_some(&service.name));
        let container = found
            .map(|it| &it.info.name)
            .or(running.map(|it| &it.name))
            .unwrap_or(&service.container)
            .clone();
        todo.push(Todo { step, container, service: Some(index) });
    }
    let containers = ours().map(|it| (label(it, SERVICE), &it.info.name));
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

fn has_changed(service: &Service, container: &ContainerDetails) -> bool {
    let secrets = label(container, SECRETS);
    // An upgrade must not replace a container of the first release, which ignored secrets.
    let knows_secrets = secrets.or(label(container, DIRECTORY)).is_some();
    label(container, MARK) != Some(&service.mark)
        || knows_secrets && secrets != service.secrets_mark().as_deref()
}

/// How many nodes must run.
fn nodes_needed(project: &Project, requests: &[Option<Plan>]) -> u16 {
    requests
        .iter()
        .flatten()
        .filter_map(|plan| plan.options.nodes)
        .chain(project.nodes)
        .max()
        .unwrap_or(1)
}

/// Whether a container is as somebody waits for it to be.
///
/// # Errors
/// When it will not be.
fn is_so(container: &ContainerDetails, condition: Condition) -> Result<bool, Failure> {
    let name = &container.info.name;
    let never = |why: &str| Err(Failure::new(format!("{name} {why}; see: dvs logs {name}")));
    let ended = container.state == ContainerState::Exited;
    match condition {
        Condition::Started => Ok(true),
        Condition::Healthy if ended => never("has ended, and others wait until it is healthy"),
        Condition::Healthy => match container.health {
            Health::Healthy => Ok(true),
            Health::Starting => Ok(false),
            Health::Unhealthy => never("is not healthy, and others wait for that"),
            Health::None => never("has no healthcheck, and others wait until it is healthy"),
        },
        Condition::Completed if !ended => Ok(false),
        Condition::Completed if container.exit == Some(0) => Ok(true),
        Condition::Completed => never("has failed, and others wait until it has succeeded"),
    }
}

impl Compose<'_> {
    /// Whether the name of a service's image now means another image than the one its container has.
    fn has_new_image(
        &self,
        project: &Project,
        service: &Service,
        there: &[ContainerDetails],
    ) -> bool {
        let container = ownership::containers_of(project, there)
            .find(|it| label(it, SERVICE) == Some(&service.name));
        let used = container.and_then(|it| Settings::of(&it.options).ok()?.image);
        used.zip(self.image_id(service)).is_some_and(|(used, id)| used.id != id)
    }

    /// The checked request of each service. `None`: it cannot be made any more, as when its snapshot is gone, and need not
    /// be, since its container is there.
    fn requests(
        &self,
        project: &Project,
        todo: &[Todo],
        there: &[ContainerDetails],
    ) -> Result<Vec<Option<Plan>>, Failure> {
        let mut requests = Vec::new();
        for (service, step) in project.services.iter().zip(todo) {
            let is_new = matches!(step.step, Step::Create | Step::Replace | Step::Update);
            let name = &service.container;
            let is_freed = todo
                .iter()
                .any(|it| it.container == *name && matches!(it.step, Step::Replace | Step::Remove));
            if is_new && !is_freed && there.iter().any(|it| it.info.name == *name) {
                return Err(Failure::new(format!(
                    "services.{}: another container is called {name}; rename it, or set container_name",
                    service.name
                )));
            }
            requests.push(if is_new {
                Some(self.resolve(service)?)
            } else {
                self.resolve(service).ok()
            });
        }
        self.check_together(project, &requests).map(|()| requests)
    }

    fn warn_of_orphan(&self, name: &str, project: &Project) {
        self.engine.warn(&format!(
            "{name} belongs to {} and is not in the file any more; remove it with --remove-orphans",
            project.name
        ));
    }

    /// `dvs up`.
    ///
    /// # Errors
    /// For a mistake in the file, before anything is done; or the first container that cannot be started.
    pub fn up(mut self, files: &Files, options: &UpOptions) -> Result<Vec<Todo>, Failure> {
        let UpOptions { ending, services: names, .. } = options;
        let there = self.engine.visible_containers(true);
        let Loaded { mut project, directory } = self.load(files, names, &there)?;
        let is_forced =
            |it: &Service| options.force_recreate && (names.is_empty() || names.contains(&it.name));
        self.select_services(&mut project, &there, &is_forced)?;
        let steps = |there: &[_]| {
            plan(
                &project,
                (there, &self.deployed(&project)),
                &|it| is_forced(it) || self.has_new_image(&project, it, there),
                &|entry, it| self.service_has_changed(entry, it),
            )
        };
        for (service, step) in project.services.iter().zip(steps(&there)) {
            if service.image.is_some() && matches!(step.step, Step::Create | Step::Replace) {
                self.check(service, true)?;
            }
        }
        self.provide_images(&project, options)?;
        // All mistakes are found before a container is touched.
        let mut requests = self.requests(&project, &steps(&there), &there)?;
        let client = self.engine.ensure_nodes(nodes_needed(&project, &requests), &[])?;
        for plan in requests.iter().flatten() {
            self.engine.check_node(&client, plan)?;
            let shares = plan.options.shares.iter().filter(|it| !self.is_generated(it));
            self.engine.create_host_folders(&Vec::from_iter(shares.cloned()))?;
        }
        // A node that was started just now brings its containers.
        let there = self.engine.visible_containers(true);
        if directory.is_some() {
            self.adopt_volumes(&project, &there)?;
        }
        let (mut todo, deployed) = (steps(&there), self.deployed(&project));
        // Orphans go first: a renamed service needs their ports and names.
        todo.sort_by_key(|step| step.step != Step::Remove);
        let mut done = Vec::new();
        for step in &todo {
            let name = step.container.clone();
            if !matches!(step.step, Step::Keep | Step::Remove) {
                self.await_others(&project, &todo, step)?;
            }
            match (step.step, step.service) {
                (Step::Keep, _) => {}
                (Step::Start | Step::Restart, _) => {
                    let home = self.engine.home_of(&name)?;
                    home.be_patient()?;
                    let request = match step.step {
                        Step::Start => ManageRequest::Start(name),
                        _ => ManageRequest::Stop {
                            name,
                            signal: None,
                            seconds: ending.timeout,
                            restart: true,
                        },
                    };
                    containers::ask(&home, request)?;
                }
                (_, None) if !ending.remove_orphans => {
                    self.warn_of_orphan(&name, &project);
                    continue;
                }
                (_, None) => self.end(&name, &deployed, ending.timeout)?,
                (_, Some(index)) => {
                    let service = &project.services[index];
                    let mut plan =
                        requests[index].take().map_or_else(|| self.resolve(service), Ok)?;
                    plan.options.labels.extend(
                        directory.iter().map(|it| (DIRECTORY.to_owned(), it.display().to_string())),
                    );
                    let replaced =
                        there.iter().find(|it| step.step == Step::Replace && it.info.name == name);
                    self.create_volumes(&project, service, &mut plan.options, replaced)?;
                    if step.step == Step::Replace {
                        self.end(&name, &deployed, ending.timeout)?;
                    }
                    self.create_secrets(service)?;
                    if service.deployment.is_empty() {
                        self.engine.start(&client, plan)?;
                    } else {
                        let existing =
                            deployed.get(&service.name).filter(|_| step.step == Step::Update);
                        self.apply_service(service, plan, existing, is_forced(service))?;
                    }
                }
            }
            self.frontend.step_done(step)?;
            done.push(step.clone());
        }
        Ok(done)
    }

    /// Returns when what a service waits for is so.
    fn await_others(&self, project: &Project, todo: &[Todo], step: &Todo) -> Result<(), Failure> {
        let services = &project.services;
        let Some(service) = step.service.and_then(|index| services.get(index)) else {
            return Ok(());
        };
        for dependency in
            service.dependencies.iter().filter(|it| it.condition != Condition::Started)
        {
            let Some(index) = services.iter().position(|other| other.name == dependency.service)
            else {
                continue;
            };
            let kept = todo.iter().find(|it| it.service == Some(index) && it.step != Step::Replace);
            let container = kept.map_or(&services[index].container, |it| &it.container);
            loop {
                let state = if services[index].deployment.is_empty() {
                    is_so(&self.engine.find(container)?.1, dependency.condition)
                } else {
                    self.await_service(self.engine.services()?.get(container)?).map(|()| true)
                };
                match state {
                    Ok(false) => std::thread::sleep(PAUSE),
                    Ok(true) => break,
                    Err(failure) if dependency.required => return Err(failure),
                    Err(failure) => {
                        break self
                            .engine
                            .warn(&format!("starting {} although {failure}", service.name));
                    }
                }
            }
        }
        Ok(())
    }

    /// Stops and removes one.
    fn end(&self, name: &str, deployed: &Deployed, seconds: Option<u32>) -> Result<(), Failure> {
        if deployed.values().any(|it| it.name == name) {
            return self.engine.remove_service(name).and_then(|()| self.remove_secrets(name));
        }
        let home = self.engine.home_of(name)?;
        home.be_patient()?;
        let stop =
            ManageRequest::Stop { name: name.to_owned(), signal: None, seconds, restart: false };
        containers::ask(&home, stop)?;
        // One with --rm is gone by now.
        if containers::of_node(&home, true)?.iter().any(|found| found.info.name == name) {
            containers::ask(&home, ManageRequest::Remove { name: name.to_owned(), force: true })?;
        }
        self.remove_secrets(name)
    }

    /// `dvs down`.
    ///
    /// # Errors
    /// For a mistake in the file, or when a container cannot be ended.
    pub fn down(
        mut self,
        files: &Files,
        ending: Ending,
        volumes: bool,
    ) -> Result<Vec<Todo>, Failure> {
        let there = self.engine.visible_containers(true);
        let Loaded { project, directory } = self.load(files, &[], &there)?;
        if directory.is_some() {
            self.adopt_volumes(&project, &there)?;
        } else if volumes {
            return Err(Failure::new(format!(
                "every folder that links this file shares the volumes of {}; run dvs down -v beside the file itself",
                project.name
            )));
        }
        let (mut todo, deployed) = (Vec::new(), self.deployed(&project));
        // Those that others depend on go last.
        for step in plan(&project, (&there, &deployed), &|_| false, &|_, _| false).into_iter().rev()
        {
            match step.step {
                Step::Create => {}
                Step::Remove if !ending.remove_orphans => {
                    self.warn_of_orphan(&step.container, &project);
                }
                _ => todo.push(Todo { step: Step::Remove, ..step }),
            }
        }
        for step in &todo {
            self.end(&step.container, &deployed, ending.timeout)?;
            self.frontend.step_done(step)?;
        }
        project
            .services
            .iter()
            .filter(|it| {
                !it.secrets.is_empty() && there.iter().all(|other| other.info.name != it.container)
            })
            .try_for_each(|it| self.remove_secrets(&it.container))?;
        if volumes {
            let removed =
                there.iter().filter(|it| todo.iter().any(|step| step.container == it.info.name));
            self.remove_volumes(
                &project,
                &Vec::from_iter(removed.filter_map(|it| label(it, SERVICE))),
            )?;
        }
        Ok(todo)
    }

    /// `dvs diff`: the steps that `up` would take.
    ///
    /// # Errors
    /// For a mistake in the file.
    pub fn diff(mut self, files: &Files) -> Result<Vec<Todo>, Failure> {
        let there = self.engine.visible_containers(true);
        let Loaded { mut project, .. } = self.load(files, &[], &there)?;
        self.select_services(&mut project, &there, &|_| false)?;
        let mut todo = plan(
            &project,
            (&there, &self.deployed(&project)),
            &|it| self.has_new_image(&project, it, &there),
            &|entry, it| self.service_has_changed(entry, it),
        );
        let needed = nodes_needed(&project, &self.requests(&project, &todo, &there)?);
        if needed > 1 && !self.engine.folders.live_nodes().is_empty() {
            self.engine.ensure_nodes(needed, &[])?;
        }
        todo.retain(|step| step.step != Step::Keep);
        Ok(todo)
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
            (Exited, Health::Healthy, "has ended"),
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
        let todo: Vec<(&str, String)> =
            plan(&project, (&there, &Deployed::new()), &|_| false, &|_, _| false)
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
