//! Carries out the steps of `dvs up`, so that no failure leaves less running.
//!
//! A node replaces a container by itself. Where a service or an orphan is in the way, it is suspended first, and
//! resumed if its successor fails.

use crate::compose::{Condition, Project, SERVICE, Service};
use crate::ownership::containers_of;
use crate::plan::{Step, Todo, is_so};
use crate::record::{Location, Section};
use crate::request::failed;
use crate::{Compose, Ending};
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::deploy::DeployRequest;
use dvs_api::manage::{ContainerDetails, ContainerState, ManageRequest};
use dvs_api::replication::Kind;
use dvs_api::service::{Edit, Rollout, Service as ClusterService};
use dvs_api::settings::Settings;
use dvs_engine::Plan;
use dvs_engine::containers::ask;
use dvs_engine::copies::is_replicated;
use dvs_engine::volumes::{ANONYMOUS_PREFIX, volume_name};
use std::time::{Duration, UNIX_EPOCH};

/// How often a dependency's state is read.
const INTERVAL: Duration = Duration::from_millis(100);

/// Something that was ended to make room, and how to bring it back.
enum Suspended {
    /// It is stopped.
    Container(String),
    /// It is removed, because it would keep its ports.
    Service(String, Edit),
}

type IsForced<'a> = &'a dyn Fn(&Service) -> bool;

impl Compose<'_> {
    /// `plans` is in the order of the services. Returns the steps that were taken.
    pub(crate) fn apply_all(
        &self,
        project: &Project,
        (steps, plans): (&[Todo], Vec<Option<Plan>>),
        (ending, is_forced): (Ending, IsForced<'_>),
    ) -> Result<Vec<Todo>, Failure> {
        let (mut done, mut suspended) = (Vec::new(), Vec::new());
        for orphan in steps.iter().filter(|it| it.step == Step::Remove) {
            if ending.remove_orphans {
                done.push(orphan.clone());
            } else {
                self.warn_of_orphan(&orphan.container, project);
            }
        }
        let orphans = done.clone();
        // One whose name is needed is replaced like a service's own container.
        let is_replaced = |name: &str| {
            let mut successors =
                project.services.iter().zip(steps).filter(|it| it.1.step == Step::Create);
            self.service_named(name).is_none()
                && successors.any(|(it, _)| it.container == name && it.deployment.is_empty())
        };
        let mut created = Vec::new();
        let apply = || -> Result<(), Failure> {
            for orphan in orphans
                .iter()
                .filter(|it| !is_replaced(&it.container) && steps.iter().any(|it| it.step.is_new()))
            {
                self.outlive_command(project)?;
                suspended.extend(self.suspend(&orphan.container, ending)?);
            }
            for ((service, todo), plan) in project.services.iter().zip(steps).zip(plans) {
                if !matches!(todo.step, Step::Keep | Step::Unreachable) {
                    self.check_interrupted()?;
                    self.await_dependencies(project, steps, service)?;
                }
                let replaces_orphan = orphans.iter().any(|it| it.container == todo.container);
                // It may be the successor of an orphan, and is then on probation too.
                let is_successor =
                    todo.step == Step::Create && !replaces_orphan && !suspended.is_empty();
                created.extend(is_successor.then_some(service));
                self.apply(
                    (project, service),
                    todo,
                    plan,
                    (ending, is_forced(service), replaces_orphan),
                )?;
                if is_successor && service.deployment.is_empty() {
                    self.confirm(service)?;
                }
                self.frontend.step_done(todo)?;
                done.push(todo.clone());
            }
            Ok(())
        };
        if let Err(failure) = { apply }() {
            created.into_iter().rev().for_each(|it| self.withdraw(it));
            suspended.into_iter().for_each(|it| self.resume(it));
            return Err(failure);
        }
        for orphan in &orphans {
            let is_removed = suspended
                .iter()
                .any(|it| matches!(it, Suspended::Service(name, _) if *name == orphan.container));
            if !is_removed && !is_replaced(&orphan.container) {
                self.end(&orphan.container, ending.timeout)?;
            }
            self.forget(&orphan.container, project)?;
            self.frontend.step_done(orphan)?;
        }
        Ok(done)
    }

    pub(crate) fn warn_of_orphan(&self, name: &str, project: &Project) {
        self.engine.warn(&format!(
            "{name} belongs to {} and is not in the file any more; remove it with --remove-orphans",
            project.name
        ));
    }

    fn apply(
        &self,
        (project, service): (&Project, &Service),
        Todo { step, container: name, .. }: &Todo,
        plan: Option<Plan>,
        (ending, is_forced, replaces_orphan): (Ending, bool, bool),
    ) -> Result<(), Failure> {
        let old = containers_of(project, &self.survey.containers).find(|it| it.info.name == *name);
        let old = old.filter(|_| *step == Step::Replace || replaces_orphan);
        match (step, plan) {
            (Step::Unreachable, _) => return Ok(()),
            (Step::Start, _) => {
                ask(&self.connect_to_home(name)?, ManageRequest::Start(name.clone())).map(drop)?;
            }
            (Step::Restart, _) => self.stop(name, ending.timeout, true)?,
            (Step::Keep | Step::Remove, _) | (_, None) => {}
            (_, Some(mut plan)) if !service.deployment.is_empty() => {
                self.create_volumes(
                    (project, service),
                    &mut plan.options,
                    None,
                    &self.engine.first_daemon()?,
                )?;
                match step {
                    Step::Replace => {
                        self.outlive_command(project)?;
                        self.replace_by_service(service, name, plan, ending)?;
                    }
                    _ => self.apply_service(
                        service,
                        plan,
                        self.survey.services.get(&service.name),
                        is_forced,
                    )?,
                }
                self.survey.record.remove(Section::Containers, &service.name)?;
            }
            (_, Some(plan)) => {
                let former = self.survey.services.get(&service.name);
                if former.is_some() {
                    self.outlive_command(project)?;
                }
                let suspended = former.map(|it| self.suspend_service(it)).transpose()?;
                let deployed = self.deploy((project, service), plan, old, ending);
                let confirmed =
                    deployed.and_then(|()| former.map_or(Ok(()), |_| self.confirm(service)));
                if let (Err(_), Some(suspended)) = (&confirmed, suspended) {
                    self.withdraw(service);
                    self.resume(suspended);
                }
                confirmed?;
                self.remove_legacy_secrets(name)?;
            }
        }
        self.record_image(service)
    }

    /// The host for a service's container: that of its predecessor, of its volumes, or of the project's other
    /// unreplicated containers, else this one.
    pub(crate) fn choose_home(&self, project: &Project, service: &Service, plan: &Plan) -> String {
        let survey = &self.survey;
        let mut ours = containers_of(project, &survey.containers);
        let old = survey
            .container(project, &service.name)
            .or_else(|| ours.find(|it| it.info.name == service.container));
        let has_copies = Settings::of(&plan.options).is_ok_and(|it| it.copies.is_some());
        let home_of = |it: &ContainerDetails| survey.home(&it.info.name).to_owned();
        if !service.deployment.is_empty() || old.is_none() && has_copies {
            return survey.here.clone();
        }
        let volumes =
            plan.options.shares.iter().filter_map(|it| volume_name(it, &self.engine.folders.state));
        let volumes = Vec::from_iter(volumes);
        let mut hosts = Vec::from_iter(volumes.iter().flat_map(|name| survey.volume_hosts(name)));
        // Of several hosts with such a volume, the one that has used it last.
        let replicas = survey.services.get(&service.name).into_iter().flat_map(|it| it.ready());
        let recorded =
            volumes.iter().filter_map(|name| survey.record.get::<String>(Section::Volumes, name));
        let mut used = replicas.filter_map(|it| Some(it.node.clone()?.1)).chain(recorded);
        if let Some(node) = used.find(|it| hosts.contains(it) && !survey.is_unreachable(it)) {
            hosts = vec![node];
        }
        if hosts.is_empty() {
            hosts.extend(
                containers_of(project, &survey.containers)
                    .filter(|it| !is_replicated(it))
                    .map(home_of),
            );
        }
        hosts.retain(|it| !survey.is_unreachable(it));
        let elsewhere = hosts.first().filter(|_| !hosts.contains(&survey.here)).cloned();
        old.map(home_of).or(elsewhere).unwrap_or_else(|| survey.here.clone())
    }

    /// Creates or replaces a container.
    fn deploy(
        &self,
        (project, service): (&Project, &Service),
        mut plan: Plan,
        old: Option<&ContainerDetails>,
        ending: Ending,
    ) -> Result<(), Failure> {
        let (node, record) = (self.choose_home(project, service, &plan), &self.survey.record);
        let home = match old {
            Some(old) => self.connect_to_home(&old.info.name)?,
            None if node == self.survey.here => self.engine.ensure_nodes(1, &[])?,
            None => self.engine.connect(&node)?,
        };
        let has_copies = Settings::of(&plan.options)?.copies.is_some();
        if old.is_none() && !has_copies {
            self.warn_of_possible_twin(service);
            record.set(
                Section::Containers,
                &service.name,
                &Location { node: node.clone(), name: service.container.clone() },
            )?;
        }
        let own = old.filter(|it| it.options.label(SERVICE) == Some(&service.name));
        let anonymous = self.create_volumes((project, service), &mut plan.options, own, &home)?;
        let replaces = old.map(|it| (&*it.info.name, ending.timeout));
        self.wait_past_dependent_starts(project, service);
        match self.engine.deploy(&home, &mut plan, replaces) {
            Ok(()) if has_copies => record.remove(Section::Containers, &service.name),
            Ok(()) => record.set(
                Section::Containers,
                &service.name,
                &Location { node, name: service.container.clone() },
            ),
            // The node may still complete it.
            Err(error) if home.is_gone() => Err(failed(
                service,
                format!("{error}; the outcome is unknown, so repeat the command"),
            )),
            Err(error) => {
                let removed = anonymous
                    .iter()
                    .try_for_each(|name| self.remove_volume((!has_copies).then_some(&node), name));
                let forgotten = old
                    .map_or_else(|| record.remove(Section::Containers, &service.name), |_| Ok(()));
                removed.and(forgotten).unwrap_or_else(|failure| self.engine.warn(&failure.message));
                Err(error.failure)
            }
        }
    }

    /// A later `up` finds a missed restart by comparing creation and start times, which have whole seconds. So a
    /// container must not be created in the second in which a dependent has started. Any other container may be one,
    /// because the project holds only the selected services.
    fn wait_past_dependent_starts(&self, project: &Project, service: &Service) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut others = containers_of(project, &self.survey.containers)
            .filter(|it| it.options.label(SERVICE) != Some(&service.name));
        if others.any(|it| it.started == Some(now.as_secs())) {
            std::thread::sleep(Duration::from_secs(now.as_secs() + 1) - now);
        }
    }

    /// The record rules a twin out only for a service that is new in a known project.
    fn warn_of_possible_twin(&self, service: &Service) {
        let (record, hosts) = (&self.survey.record, &self.survey.inventories.unreachable);
        if !hosts.is_empty()
            && (record.is_empty()
                || record.get::<Location>(Section::Containers, &service.name).is_some())
        {
            self.engine.warn(&format!(
                "creating {} although node {} does not answer, and may have one too",
                service.container,
                hosts.join(", ")
            ));
        }
    }

    /// Replaces a container, or a service of another name or mode.
    fn replace_by_service(
        &self,
        service: &Service,
        old: &str,
        plan: Plan,
        ending: Ending,
    ) -> Result<(), Failure> {
        let former = self.survey.services.get(&service.name);
        let suspended = former
            .map_or_else(|| self.suspend(old, ending), |it| self.suspend_service(it).map(Some))?;
        match self.apply_service(service, plan, None, false) {
            Ok(()) if former.is_some() => Ok(()),
            Ok(()) => self.end(old, ending.timeout),
            Err(failure) => {
                self.withdraw(service);
                suspended.into_iter().for_each(|it| self.resume(it));
                Err(failure)
            }
        }
    }

    /// Waits until a service's new container is healthy, or has run for a moment.
    fn confirm(&self, service: &Service) -> Result<(), Failure> {
        let (home, _) = self.find_deployed(service, &service.container)?;
        home.be_patient()?;
        Ok(home.deploy(DeployRequest::Confirm(service.container.clone()))?)
    }

    /// Removes what this command has created for a service, if anything, so that its predecessor can run again.
    fn withdraw(&self, service: &Service) {
        let name = &service.container;
        let removed = if service.deployment.is_empty() {
            let found = self.find_deployed(service, name).ok();
            found.filter(|it| it.1.options.label(SERVICE) == Some(&service.name)).map_or(
                Ok(()),
                |(home, it)| {
                    home.be_patient()?;
                    ask(&home, ManageRequest::Remove { name: name.clone(), force: true })?;
                    let node =
                        (!is_replicated(&it)).then(|| home.remote().unwrap_or(&self.survey.here));
                    let volumes =
                        it.options.shares.iter().filter_map(|it| it.host.file_name()?.to_str());
                    let is_new = |name: &&str| {
                        name.starts_with(ANONYMOUS_PREFIX)
                            && self.survey.volume_hosts(name).is_empty()
                            && self.survey.catalog.named(Kind::Volume, name).is_none()
                    };
                    volumes.filter(is_new).try_for_each(|name| self.remove_volume(node, name))?;
                    self.survey.record.remove(Section::Containers, &service.name)
                },
            )
        } else if self.engine.services().is_ok_and(|it| it.get(name).is_ok()) {
            self.engine.remove_service(name)
        } else {
            Ok(())
        };
        removed.unwrap_or_else(|it| self.engine.warn(&it.message));
    }

    fn service_named(&self, name: &str) -> Option<&ClusterService> {
        self.survey.services.values().find(|it| it.name == name)
    }

    /// `None` for a container that did not run.
    fn suspend(&self, name: &str, ending: Ending) -> Result<Option<Suspended>, Failure> {
        if let Some(service) = self.service_named(name) {
            return self.suspend_service(service).map(Some);
        }
        let runs =
            !matches!(self.find(name)?.1.state, ContainerState::Exited | ContainerState::Created);
        self.stop(name, ending.timeout, false)
            .map(|()| runs.then(|| Suspended::Container(name.into())))
    }

    fn suspend_service(&self, service: &ClusterService) -> Result<Suspended, Failure> {
        // As in a rollback, a version whose update has not completed is not worth restoring.
        let is_incomplete = matches!(service.rollout, Rollout::Updating | Rollout::Paused);
        let current =
            service.previous.as_ref().filter(|_| is_incomplete).unwrap_or(&service.current).clone();
        let service = &ClusterService { current, ..service.clone() };
        let template = self.engine.first_daemon()?.template(service)?;
        self.engine.remove_service(&service.name)?;
        Ok(Suspended::Service(
            service.name.clone(),
            Edit::Create(Box::new(service.current.spec.clone()), template),
        ))
    }

    fn resume(&self, suspended: Suspended) {
        let (name, resumed) = match suspended {
            Suspended::Container(name) => {
                let started = self
                    .connect_to_home(&name)
                    .and_then(|home| ask(&home, ManageRequest::Start(name.clone())));
                (name, started.map(drop))
            }
            Suspended::Service(name, create) => {
                let created = self.engine.edit_service(&name, create).map_err(Failure::from);
                (name, created.and_then(|service| self.await_service(&service)))
            }
        };
        self.engine.warn(&match resumed {
            Ok(()) => format!("the previous {name} runs again"),
            Err(failure) => format!("the previous {name} did not start again: {failure}"),
        });
    }

    fn stop(&self, name: &str, seconds: Option<u32>, restart: bool) -> Result<(), Failure> {
        ask(
            &self.connect_to_home(name)?,
            ManageRequest::Stop { name: name.into(), signal: None, seconds, restart },
        )
        .map(drop)
    }

    /// Stops and removes a container or service.
    pub(crate) fn end(&self, name: &str, seconds: Option<u32>) -> Result<(), Failure> {
        if self.service_named(name).is_some() {
            self.engine.remove_service(name)?;
        } else {
            self.stop(name, seconds, false)?;
            // One with --rm is gone by now.
            match self.connect_to_home(name) {
                Ok(home) => ask(&home, ManageRequest::Remove { name: name.into(), force: true })
                    .map(drop)?,
                Err(_)
                    if self
                        .survey
                        .containers
                        .iter()
                        .any(|it| it.info.name == name && it.detached_options.remove_at_end) => {}
                Err(failure) => return Err(failure),
            }
        }
        self.remove_legacy_secrets(name)
    }

    /// Drops a removed container from the project's record.
    pub(crate) fn forget(&self, name: &str, project: &Project) -> Result<(), Failure> {
        let container =
            containers_of(project, &self.survey.containers).find(|it| it.info.name == name);
        let service = container.and_then(|it| it.options.label(SERVICE));
        service.map_or(Ok(()), |service| self.survey.record.remove(Section::Containers, service))
    }

    /// Returns when a service's dependencies have met their conditions.
    fn await_dependencies(
        &self,
        project: &Project,
        steps: &[Todo],
        service: &Service,
    ) -> Result<(), Failure> {
        for dependency in
            service.dependencies.iter().filter(|it| it.condition != Condition::Started)
        {
            let mut all = project.services.iter().zip(steps);
            let Some((other, todo)) = all.find(|it| it.0.name == dependency.service) else {
                continue;
            };
            let name = if todo.step == Step::Replace { &other.container } else { &todo.container };
            loop {
                self.check_interrupted()?;
                let state = if let Some(why) =
                    self.survey.possible_obstacle(other).filter(|_| todo.step == Step::Unreachable)
                {
                    Err(failed(other, why))
                } else if other.deployment.is_empty() {
                    is_so(&self.find_deployed(other, name)?.1, dependency.condition)
                } else {
                    self.await_service(self.engine.services()?.get(name)?).map(|()| true)
                };
                match state {
                    Ok(false) => std::thread::sleep(INTERVAL),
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

    /// A service's container, which may be newer than the survey.
    fn find_deployed(
        &self,
        service: &Service,
        name: &str,
    ) -> Result<(Client, ContainerDetails), Failure> {
        match self.survey.record.get::<Location>(Section::Containers, &service.name) {
            Some(Location { node, .. }) => self.engine.find(&format!("{node}/{name}")),
            None => self.find(name),
        }
    }
}
