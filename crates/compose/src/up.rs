//! `dvs up` and `dvs diff`. All that can be checked is checked before the first container is touched.

use crate::compose::{DIRECTORY, Project, Service};
use crate::files::Loaded;
use crate::plan::{Step, Todo};
use crate::record::{Location, Section};
use crate::request::failed;
use crate::{Compose, Files, UpOptions};
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_engine::Plan;
use dvs_engine::copies::is_replicated;

/// How many nodes must run.
fn nodes_needed(project: &Project, plans: &[Option<Plan>]) -> u16 {
    plans
        .iter()
        .flatten()
        .filter_map(|plan| plan.options.nodes)
        .chain(project.nodes)
        .max()
        .unwrap_or(1)
}

impl Compose<'_> {
    /// Makes the cluster run what the files describe, and returns the steps. A container whose replacement fails runs
    /// again, and ends the command.
    pub fn up(mut self, files: &Files, options: &UpOptions) -> Result<Vec<Todo>, Failure> {
        let names = &options.services;
        let Loaded { mut project, directory } = self.load(files, names)?;
        let is_forced =
            |it: &Service| options.force_recreate && (names.is_empty() || names.contains(&it.name));
        self.take_survey(&project)?;
        self.select_services(&mut project, &is_forced)?;
        for (service, todo) in project.services.iter().zip(self.steps(&project, &is_forced)) {
            if service.image.is_some() && matches!(todo.step, Step::Create | Step::Replace) {
                self.check_without_image(service)?;
            }
        }
        self.provide_images(&project, options)?;
        let mut steps = self.steps(&project, &is_forced);
        let mut plans = self.plans(&project, &steps)?;
        let had_node = !self.engine.folders.live_nodes().is_empty();
        let local = self.engine.ensure_nodes(nodes_needed(&project, &plans), &[])?;
        if !had_node {
            // A node that was started just now brings its containers.
            self.take_survey(&project)?;
            steps = self.steps(&project, &is_forced);
            plans = self.plans(&project, &steps)?;
        }
        for plan in plans.iter_mut().flatten() {
            plan.warnings.iter().for_each(|warning| self.engine.warn(warning));
            plan.options.labels.extend(
                directory.iter().map(|it| (DIRECTORY.to_owned(), it.display().to_string())),
            );
        }
        self.stage(&project, &steps, &plans, &local)?;
        if directory.is_some() {
            self.adopt_volumes(&project)?;
        }
        self.record_state(&project)?;
        let done = self.apply_all(&project, (&steps, plans), (options.ending, &is_forced))?;
        let unreachable =
            project.services.iter().zip(&steps).filter(|it| it.1.step == Step::Unreachable);
        match unreachable
            .filter_map(|(it, _)| Some(failed(it, self.survey.possible_obstacle(it)?)))
            .next()
        {
            Some(failure) => Err(failure),
            None => Ok(done),
        }
    }

    /// The steps that `up` would take, without those that change nothing.
    pub fn diff(mut self, files: &Files) -> Result<Vec<Todo>, Failure> {
        self.is_dry_run = true;
        let Loaded { mut project, .. } = self.load(files, &[])?;
        self.take_survey(&project)?;
        self.select_services(&mut project, &|_| false)?;
        let mut steps = self.steps(&project, &|_| false);
        let plans = self.plans(&project, &steps)?;
        plans
            .iter()
            .flatten()
            .flat_map(|it| &it.warnings)
            .for_each(|warning| self.engine.warn(warning));
        let needed = nodes_needed(&project, &plans);
        if needed > 1 && !self.engine.folders.live_nodes().is_empty() {
            self.engine.ensure_nodes(needed, &[])?;
        }
        steps.retain(|todo| todo.step != Step::Keep);
        Ok(steps)
    }

    /// The plan of each service. `None`: it cannot be made any more, as when its snapshot is gone, and need not be,
    /// since its container is there.
    fn plans(&self, project: &Project, steps: &[Todo]) -> Result<Vec<Option<Plan>>, Failure> {
        let mut plans = Vec::new();
        for (service, todo) in project.services.iter().zip(steps) {
            let name = &service.container;
            let is_freed = steps
                .iter()
                .any(|it| it.container == *name && matches!(it.step, Step::Replace | Step::Remove));
            if todo.step.is_new()
                && !is_freed
                && self.survey.containers.iter().any(|it| it.info.name == *name)
            {
                return Err(failed(
                    service,
                    format!("another container is called {name}; rename it, or set container_name"),
                ));
            }
            if matches!(todo.step, Step::Replace | Step::Update) {
                self.check_global_has_host(service)?;
            }
            plans.push(match todo.step.is_new() {
                true if self.is_dry_run => Some(self.check(service)?),
                true => Some(self.resolve(service)?),
                false => self.check(service).ok(),
            });
            if let (Step::Replace, Some(old), Some(Some(plan))) =
                (todo.step, self.survey.container(project, &service.name), plans.last())
            {
                self.check_data_follows(service, old, plan)?;
            }
        }
        self.check_together(project, &plans).map(|()| plans)
    }

    /// Has each host fetch and check what its new containers need.
    fn stage(
        &self,
        project: &Project,
        steps: &[Todo],
        plans: &[Option<Plan>],
        local: &Client,
    ) -> Result<(), Failure> {
        for ((service, todo), plan) in project.services.iter().zip(steps).zip(plans) {
            let Some(plan) = plan.as_ref().filter(|_| todo.step != Step::Unreachable) else {
                continue;
            };
            let node = self.choose_home(project, service, plan);
            if node == self.survey.here {
                self.engine.check_node(local, plan)?;
                self.engine.create_host_folders(&plan.options.shares)?;
            } else if todo.step.is_new() {
                self.engine
                    .stage(&self.engine.connect(&node)?, plan)
                    .map_err(|error| failed(service, error))?;
            }
            if let Some(running) =
                self.survey.services.get(&service.name).filter(|_| todo.step == Step::Update)
            {
                self.stage_update(service, running, plan)?;
            }
        }
        Ok(())
    }

    /// Brings the project's record up to date with what the hosts have.
    fn record_state(&self, project: &Project) -> Result<(), Failure> {
        for service in &project.services {
            match self.survey.container(project, &service.name) {
                Some(it) if !is_replicated(it) => {
                    let (node, name) =
                        (self.survey.home(&it.info.name).into(), it.info.name.clone());
                    self.survey.record.set(
                        Section::Containers,
                        &service.name,
                        &Location { node, name },
                    )?;
                }
                _ => {}
            }
        }
        self.record_volumes(project)
    }
}
