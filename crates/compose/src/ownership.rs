//! Which containers and volumes belong to a project. Containers have labels; volumes have an [`Owner`] record.

use super::compose::{DIRECTORY, PROJECT, Project, Resource, Service};
use crate::Compose;
use dvs_api::Failure;
use dvs_api::manage::ContainerDetails;
use dvs_api::protocol::ContainerOptions;
use dvs_engine::volumes::volume_name;
use dvs_store::volumes::{self, Owner};

pub(super) fn label<'a>(container: &'a ContainerDetails, name: &str) -> Option<&'a str> {
    container
        .options
        .labels
        .iter()
        .find(|(label, _)| label == name)
        .map(|(_, value)| value.as_str())
}

/// The containers of a project.
pub(super) fn containers_of<'a>(
    project: &'a Project,
    all: &'a [ContainerDetails],
) -> impl Iterator<Item = &'a ContainerDetails> {
    all.iter().filter(|container| {
        label(container, PROJECT) == Some(&project.name)
            && container.options.service_replica().is_none()
    })
}

impl Compose<'_> {
    fn has_volume(&self, volume: &Resource) -> bool {
        self.engine.has_volume(&volume.name)
    }

    /// The volumes that the selected services mount under the default name, `PROJECT_KEY`.
    fn default_volumes<'a>(&'a self, project: &'a Project) -> impl Iterator<Item = &'a Resource> {
        let all = project.services.iter().flat_map(|service| &service.volumes);
        all.filter(|it| {
            !it.external && it.name == format!("{}_{}", project.name, it.key) && self.has_volume(it)
        })
    }

    fn was_created_with_owner(&self, volume: &Resource) -> bool {
        volumes::owner(&self.engine.folders.state, &volume.name).map_or_else(
            || self.engine.replicated_volume(&volume.name).is_some(),
            |owner| !owner.adopted,
        )
    }

    /// Whether a project has containers or volumes with recorded ownership.
    pub(super) fn has_own_state(&self, project: &Project, all: &[ContainerDetails]) -> bool {
        containers_of(project, all).any(|it| label(it, DIRECTORY).is_some())
            || !self.deployed(project).is_empty()
            || self.default_volumes(project).any(|it| self.was_created_with_owner(it))
    }

    /// Whether a project has containers or volumes from before ownership was recorded, also on a stopped node.
    pub(super) fn has_legacy_state(&self, project: &Project, all: &[ContainerDetails]) -> bool {
        let stored = dvs_store::record::kept(&self.engine.folders.state).unwrap_or_default();
        let mut labels = all
            .iter()
            .map(|it| &it.options.labels)
            .chain(stored.iter().map(|it| &it.options.labels));
        labels.any(|all| {
            all.contains(&(PROJECT.into(), project.name.clone()))
                && all.iter().all(|it| it.0 != DIRECTORY)
        }) || !self.default_volumes(project).all(|it| self.was_created_with_owner(it))
    }

    /// Records the project as the owner of the volumes that its older containers mount.
    pub(super) fn adopt_volumes(
        &self,
        project: &Project,
        all: &[ContainerDetails],
    ) -> Result<(), Failure> {
        let state = &self.engine.folders.state;
        let older = containers_of(project, all).filter(|it| label(it, DIRECTORY).is_none());
        let mounted: Vec<&str> = older
            .flat_map(|it| &it.options.shares)
            .filter_map(|it| volume_name(it, state))
            .collect();
        for Resource { name, .. } in self.default_volumes(project) {
            if mounted.contains(&name.as_str()) && volumes::owner(state, name).is_none() {
                let mut owner = Owner::default();
                (owner.project, owner.adopted) = (project.name.clone(), true);
                volumes::set_owner(state, name, &owner)?;
            }
        }
        Ok(())
    }

    /// Refuses volumes whose names may be misspelled: the service would start with an empty store.
    pub(super) fn check_volumes(
        &self,
        project: &Project,
        service: &Service,
    ) -> Result<(), Failure> {
        for volume in service.volumes.iter().filter(|volume| !self.has_volume(volume)) {
            let Resource { key, name, .. } = volume;
            let at = format!("services.{}.volumes", service.name);
            let undeclared =
                format!("{at}: {key} is not declared; add it to the top-level volumes");
            match &project.volumes {
                _ if volume.external => {
                    return Err(Failure::new(format!(
                        "{at}: the external volume {name} does not exist; create it: dvs volume create {name}"
                    )));
                }
                Some(declared) if declared.contains(volume) => {}
                Some(_) => return Err(Failure::new(undeclared)),
                // A file need not declare any volumes.
                None => self.engine.warn(&undeclared),
            }
        }
        Ok(())
    }

    /// Creates a service's missing volumes. Its anonymous ones are taken over from the container that it replaces.
    pub(super) fn create_volumes(
        &self,
        project: &Project,
        service: &Service,
        options: &mut ContainerOptions,
        replaced: Option<&ContainerDetails>,
    ) -> Result<(), Failure> {
        let state = &self.engine.folders.state;
        let copies = dvs_api::settings::Settings::of(options)?.copies;
        for share in &mut options.shares {
            let Some(name) = volume_name(share, state).filter(|it| !self.engine.has_volume(it))
            else {
                continue;
            };
            let is_anonymous = service.volumes.iter().all(|volume| volume.name != name);
            // Each replica gets its own.
            if is_anonymous && !service.deployment.is_empty() {
                continue;
            }
            let mut owner = Owner::default();
            (owner.project, owner.service) =
                (project.name.clone(), is_anonymous.then(|| service.name.clone()));
            let mut before = replaced.iter().flat_map(|it| &it.options.shares);
            let before = before.find(|it| is_anonymous && it.path == share.path);
            if let Some(before) = before.filter(|it| volume_name(it, state).is_some()) {
                share.host.clone_from(&before.host);
                continue;
            }
            if is_anonymous
                && service.image.is_none()
                && share.path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
            {
                self.engine.warn(&format!(
                "services.{}.volumes: {1} is a new, empty volume; for the host's folder write {1}:{1}",
                service.name,
                share.path.display()
            ));
            }
            self.engine.create_volume(name, copies)?;
            volumes::set_owner(state, name, &owner)?;
        }
        Ok(())
    }

    /// Removes the volumes that the project created for its selected services. `orphans` are further services.
    pub(super) fn remove_volumes(
        &self,
        project: &Project,
        orphans: &[&str],
    ) -> Result<(), Failure> {
        let state = &self.engine.folders.state;
        let mounted = project.services.iter().flat_map(|service| &service.volumes);
        // A declared volume may be that of a service whose profile is not active.
        let declared = project
            .volumes
            .iter()
            .flatten()
            .filter(|it| it.external || project.unselected.is_empty());
        let listed: Vec<&Resource> = mounted.chain(declared).collect();
        let is_removed = |name: &str| {
            project.services.iter().any(|it| it.name == name) || orphans.contains(&name)
        };
        let catalog = self.engine.catalog();
        let replicated = catalog
            .existing()
            .filter(|it| it.kind == dvs_api::replication::Kind::Volume)
            .map(|it| it.name.clone());
        for name in volumes::all(state)?.into_iter().chain(replicated) {
            let uses = Vec::from_iter(listed.iter().filter(|it| it.name == name));
            match volumes::owner(state, &name).filter(|owner| owner.project == project.name) {
            _ if uses.iter().any(|it| it.external) => {}
            Some(owner) if !uses.is_empty() || owner.service.as_deref().is_some_and(is_removed) => {
                self.engine.remove_volume(&name, Default::default())?;
            }
            None if !uses.is_empty() => self.engine.warn(&format!(
                "volume {name} stays: there is no record that {} created it; remove it with: dvs volume rm {name}",
                project.name
            )),
            _ => {}
        }
        }
        Ok(())
    }
}
