//! `dvs down`.

use crate::compose::Project;
use crate::files::Loaded;
use crate::ownership::containers_of;
use crate::plan::{Step, Todo, plan};
use crate::record::{Location, Section};
use crate::survey::on_lost_host;
use crate::{Compose, Ending, Files};
use dvs_api::Failure;
use dvs_api::replication::Kind;

impl Compose<'_> {
    /// Removes the project's containers and services from all hosts, and with `volumes` the volumes that it created.
    /// What is on a host that does not answer stays, and is an error at the end.
    pub fn down(
        mut self,
        files: &Files,
        ending: Ending,
        volumes: bool,
    ) -> Result<Vec<Todo>, Failure> {
        let Loaded { project, directory } = self.load(files, &[])?;
        self.take_survey(&project)?;
        if directory.is_some() {
            self.adopt_volumes(&project)?;
        } else if volumes {
            return Err(Failure::new(format!(
                "every folder that links this file shares the volumes of {}; run dvs down -v beside the file itself",
                project.name
            )));
        }
        let (there, mut done) = ((&*self.survey.containers, &self.survey.services), Vec::new());
        // Those that others depend on go last.
        for todo in plan(&project, there, &|_, _| false, &|_, _| false).into_iter().rev() {
            match todo.step {
                Step::Create if there.0.iter().any(|it| it.info.name == todo.container) => {}
                Step::Create => self.remove_legacy_secrets(&todo.container).unwrap_or(()),
                Step::Remove if !ending.remove_orphans => {
                    self.warn_of_orphan(&todo.container, &project);
                }
                _ => {
                    self.end(&todo.container, ending.timeout)?;
                    self.forget(&todo.container, &project)?;
                    self.frontend.step_done(done.push_mut(Todo { step: Step::Remove, ..todo }))?;
                }
            }
        }
        if volumes {
            let removed = containers_of(&project, there.0)
                .filter(|it| done.iter().any(|todo| todo.container == it.info.name));
            self.remove_volumes(&project, &Vec::from_iter(removed))?;
        }
        self.check_nothing_stays(&project, volumes)?;
        if done.len() == containers_of(&project, there.0).count() + there.1.len() {
            let record = &self.survey.record;
            // Data that stays must not meet an older image of the same name.
            for section in [Section::Containers]
                .into_iter()
                .chain(volumes.then_some(Section::Images))
                .filter(|_| self.survey.inventories.unreachable.is_empty())
            {
                record.names(section).iter().try_for_each(|name| record.remove(section, name))?;
            }
        }
        Ok(done)
    }

    fn check_nothing_stays(&self, project: &Project, volumes: bool) -> Result<(), Failure> {
        let survey = &self.survey;
        for service in &project.services {
            let location = survey.record.get::<Location>(Section::Containers, &service.name);
            let is_missing = survey.containers.iter().all(|it| it.info.name != service.container)
                && survey.catalog.named(Kind::Container, &service.container).is_some();
            if (is_missing || location.is_some())
                && let Some(why) = survey.possible_obstacle(service)
            {
                return Err(Failure::new(why));
            }
            for volume in service.volumes.iter().filter(|it| volumes && !it.external) {
                if let Some(node) =
                    survey.volume_hosts(&volume.name).iter().find(|it| survey.is_unreachable(it))
                {
                    return Err(Failure::new(on_lost_host(
                        &format!("volume {}", volume.name),
                        node,
                    )));
                }
            }
        }
        Ok(())
    }
}
