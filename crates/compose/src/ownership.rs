//! Which containers and volumes belong to a project. Containers have labels; volumes have an [`Owner`] record.

use super::compose::{DIRECTORY, PROJECT, Project, Resource, SERVICE, Service};
use crate::Compose;
use crate::deployed::is_global;
use crate::record::Section;
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::deploy::{Successor, VolumeInfo};
use dvs_api::manage::ContainerDetails;
use dvs_api::protocol::{ContainerOptions, ShareOption};
use dvs_api::replication::Kind;
use dvs_api::settings::Settings;
use dvs_engine::volumes::{ANONYMOUS_PREFIX, volume_name};
use dvs_store::volumes::{self, Owner};

/// The containers of a project.
pub(super) fn containers_of<'a>(
    project: &'a Project,
    all: &'a [ContainerDetails],
) -> impl Iterator<Item = &'a ContainerDetails> {
    all.iter().filter(|container| {
        container.options.label(PROJECT) == Some(&project.name)
            && container.options.service_replica().is_none()
            && Successor::of(&container.options).is_none()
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
    pub(super) fn has_own_state(&self, project: &Project) -> bool {
        let all = &self.engine.visible_containers(true);
        containers_of(project, all).any(|it| it.options.label(DIRECTORY).is_some())
            || !self.deployed(project).is_empty()
            || self.default_volumes(project).any(|it| self.was_created_with_owner(it))
    }

    /// Whether a project has containers or volumes from before ownership was recorded, also on a stopped node.
    pub(super) fn has_legacy_state(&self, project: &Project) -> bool {
        let all = &self.engine.visible_containers(true);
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
    pub(super) fn adopt_volumes(&self, project: &Project) -> Result<(), Failure> {
        let all = &self.survey.containers;
        let state = &self.engine.folders.state;
        let older = containers_of(project, all).filter(|it| it.options.label(DIRECTORY).is_none());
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
        for volume in service
            .volumes
            .iter()
            .filter(|it| !self.has_volume(it) && self.survey.volume_hosts(&it.name).is_empty())
        {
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

    /// Refuses a replacement that could not take over its predecessor's unreplicated volumes.
    pub(super) fn check_data_follows(
        &self,
        service: &Service,
        old: &ContainerDetails,
        plan: &dvs_engine::Plan,
    ) -> Result<(), Failure> {
        let node = self.survey.home(&old.info.name);
        let has_replicas = !service.deployment.is_empty();
        let is_unplaced = has_replicas && {
            let hosts = self.eligible_hosts(service)?;
            if is_global(service) {
                hosts.iter().all(|it| it != node)
            } else {
                hosts.iter().any(|it| it != node)
            }
        };
        let has_copies = Settings::of(&plan.options)?.copies.is_some();
        for share in old
            .options
            .shares
            .iter()
            .filter(|it| plan.options.shares.iter().any(|new| new.path == it.path))
        {
            let Some(name) = self
                .mounted_volume(share, node)
                .filter(|it| self.survey.catalog.named(Kind::Volume, it).is_none())
            else {
                continue;
            };
            let is_anonymous = |it: &ShareOption| {
                it.path == share.path
                    && volume_name(it, &self.engine.folders.state)
                        .is_some_and(|it| it.starts_with(ANONYMOUS_PREFIX))
            };
            let is_anonymous = plan.options.shares.iter().any(is_anonymous);
            let is_named = service.volumes.iter().any(|it| it.name == name);
            if has_replicas && is_anonymous {
                self.engine.warn(&format!("services.{}: each replica gets an empty {}; the present files stay in volume {name} of node {node}", service.name, share.path.display()));
            }
            let why = if is_unplaced && is_named {
                format!(
                    "its volume {name} is on node {node}, and replicas on other hosts would start with empty ones; add node.hostname=={node} to deploy.placement.constraints, or run dvs down first"
                )
            } else if has_copies && (is_anonymous || is_named) {
                format!(
                    "its volume {name} at {} has no copies; restore a backup of it into a volume with --copies, and mount that one there; see: dvs volume backup --help",
                    share.path.display()
                )
            } else {
                continue;
            };
            return Err(crate::request::failed(service, why));
        }
        Ok(())
    }

    /// Creates the volumes that a service lacks on its home. Its anonymous ones are taken over from the container that
    /// it replaces. Returns the names of the new anonymous ones.
    pub(super) fn create_volumes(
        &self,
        (project, service): (&Project, &Service),
        options: &mut ContainerOptions,
        replaced: Option<&ContainerDetails>,
        home: &Client,
    ) -> Result<Vec<String>, Failure> {
        let (state, mut settings) = (&self.engine.folders.state, Settings::of(options)?);
        let (node, mut anonymous) = (home.remote().unwrap_or(&self.survey.here), Vec::new());
        for share in &mut options.shares {
            let Some(name) = volume_name(share, state).map(str::to_owned) else { continue };
            let declared = service.volumes.iter().find(|volume| volume.name == name);
            let mut before = replaced.iter().flat_map(|it| &it.options.shares);
            let before = before
                .find(|it| it.path == share.path)
                .and_then(|it| self.mounted_volume(it, node));
            match (declared, before) {
                // Each replica gets its own.
                (None, _) if !service.deployment.is_empty() => continue,
                (None, Some(before)) => {
                    share.host = volumes::folder(state, before);
                    let listed = settings.image.iter_mut().flat_map(|it| &mut it.anonymous_volumes);
                    listed
                        .filter(|it| **it == name && before.starts_with(ANONYMOUS_PREFIX))
                        .for_each(|it| *it = before.into());
                    continue;
                }
                (None, None) => {
                    self.warn_of_hidden_folder(service, share);
                    anonymous.push(name.clone());
                }
                _ if self.engine.replicated_volume(&name).is_some() => continue,
                _ => {}
            }
            if !service.deployment.is_empty() && self.is_only_ours(project, &name) {
                self.survey.record.set(Section::ReplicaVolumes, &name, &true)?;
            }
            if !self.survey.volume_hosts(&name).iter().any(|it| it == node) {
                let labels = declared.map(|it| it.labels.clone()).unwrap_or_default();
                let owner =
                    Some((project.name.clone(), declared.is_none().then(|| service.name.clone())));
                self.engine.deploy_volume(
                    home,
                    &VolumeInfo { name: name.clone(), labels, owner },
                    settings.copies,
                )?;
            }
            if settings.copies.is_none() && service.deployment.is_empty() {
                self.survey.record.set(Section::Volumes, &name, &node)?;
            }
        }
        Settings::update(options, |it| *it = settings).map(|()| anonymous)
    }

    /// Whether no host has a volume of this name that the project has not created.
    fn is_only_ours(&self, project: &Project, name: &str) -> bool {
        let mut namesakes = self.all_volumes().into_iter().filter(|(_, it)| it.name == name);
        self.survey.inventories.unreachable.is_empty()
            && namesakes.all(|(_, it)| it.owner.is_some_and(|it| it.0 == project.name))
    }

    /// The volume that a share of a container on `node` shows. Other hosts have other state folders.
    fn mounted_volume<'a>(&self, share: &'a ShareOption, node: &str) -> Option<&'a str> {
        let name = share.host.file_name()?.to_str()?;
        let exists = self.survey.volume_hosts(name).iter().any(|it| it == node)
            || self.survey.catalog.named(Kind::Volume, name).is_some();
        (exists && share.host.parent()?.ends_with("volumes")).then_some(name)
    }

    fn warn_of_hidden_folder(&self, service: &Service, share: &ShareOption) {
        if service.image.is_none()
            && share.path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
        {
            self.engine.warn(&format!(
                "services.{}.volumes: {1} is a new, empty volume; for the host's folder write {1}:{1}",
                service.name,
                share.path.display()
            ));
        }
    }

    /// All volumes in reach, each with its host unless it is replicated.
    fn all_volumes(&self) -> Vec<(Option<&str>, VolumeInfo)> {
        let (survey, mut all) = (&self.survey, Vec::new());
        for (node, inventory) in &survey.inventories.hosts {
            // This command may have adopted a volume of this host since the survey.
            let current = |it: &VolumeInfo| {
                if *node == survey.here {
                    volumes::describe(&self.engine.folders.state, &it.name)
                } else {
                    it.clone()
                }
            };
            all.extend(inventory.volumes.iter().map(|it| (Some(&**node), current(it))));
        }
        for placement in survey.catalog.existing().filter(|it| it.kind == Kind::Volume) {
            // Earlier releases recorded the owner only on the host that created the volume.
            let on_hosts = survey.inventories.hosts.values().flat_map(|it| &it.replicated);
            let known = survey
                .replicated_volumes
                .iter()
                .chain(on_hosts)
                .find(|it| it.name == placement.name && it.owner.is_some());
            all.push((
                None,
                known.cloned().unwrap_or(VolumeInfo {
                    name: placement.name.clone(),
                    ..VolumeInfo::default()
                }),
            ));
        }
        all
    }

    /// Tells the cluster about the project's volumes that only single hosts know of.
    pub(super) fn record_volumes(&self, project: &Project) -> Result<(), Failure> {
        for (node, volume) in self.all_volumes() {
            let is_mounted =
                project.services.iter().flat_map(|it| &it.volumes).any(|it| it.name == volume.name);
            let is_ours = volume.owner.as_ref().is_some_and(|it| it.0 == project.name);
            match node {
                Some(node)
                    if is_mounted
                        && self
                            .survey
                            .record
                            .get::<String>(Section::Volumes, &volume.name)
                            .is_none() =>
                {
                    self.survey.record.set(Section::Volumes, &volume.name, &node)?;
                }
                None if is_ours
                    && self.survey.catalog.revision > 0
                    && self.survey.replicated_volumes.iter().all(|it| it.name != volume.name) =>
                {
                    self.engine.describe_replicated_volume(&volume)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes a volume of any host.
    pub(super) fn remove_volume(&self, node: Option<&str>, name: &str) -> Result<(), Failure> {
        match node.filter(|it| *it != self.survey.here) {
            Some(node) => self.engine.remove_volume_of(node, name),
            None => self.engine.remove_volume(name, Default::default()),
        }?;
        self.survey.record.remove(Section::Volumes, name)
    }

    /// Removes the volumes that the project created for its selected services and its `removed` containers.
    pub(super) fn remove_volumes(
        &self,
        project: &Project,
        removed: &[&ContainerDetails],
    ) -> Result<(), Failure> {
        let mounted = project.services.iter().flat_map(|service| &service.volumes);
        // A declared volume may be that of a service whose profile is not active.
        let declared = project
            .volumes
            .iter()
            .flatten()
            .filter(|it| it.external || project.unselected.is_empty());
        let listed: Vec<&Resource> = mounted.chain(declared).collect();
        let is_removed = |name: &str| {
            project.services.iter().any(|it| it.name == name)
                || removed.iter().any(|it| it.options.label(SERVICE) == Some(name))
        };
        // An anonymous volume moves with its container, but without its owner's record.
        let has_moved = |name: &String| {
            self.survey.record.get::<String>(Section::Volumes, name).is_some()
                && removed.iter().any(|it| it.options.anonymous_volumes().contains(name))
        };
        let of_replicas = self.survey.record.names(Section::ReplicaVolumes);
        for (node, VolumeInfo { name, owner, .. }) in self.all_volumes() {
            let uses = Vec::from_iter(listed.iter().filter(|it| it.name == name));
            let is_foreign = owner.as_ref().is_some_and(|it| it.0 != project.name);
            match owner.filter(|_| !is_foreign) {
                _ if uses.iter().any(|it| it.external) => {}
                _ if !uses.is_empty() && !is_foreign && of_replicas.contains(&name) => self.remove_volume(node, &name)?,
                Some((_, service))
                    if (!uses.is_empty() || service.as_deref().is_some_and(is_removed))
                        && self.may_remove_volume(node, &name) =>
                {
                    self.remove_volume(node, &name)?;
                }
                None if !is_foreign && has_moved(&name) => self.remove_volume(node, &name)?,
                None if !uses.is_empty() && node.is_none_or(|it| it == self.survey.here) => self.engine.warn(&format!(
                    "volume {name} stays: there is no record that {} created it; remove it with: dvs volume rm {name}",
                    project.name
                )),
                _ => {}
            }
        }
        let mut removed = listed.iter().filter(|_| self.survey.inventories.unreachable.is_empty());
        removed.try_for_each(|it| self.survey.record.remove(Section::ReplicaVolumes, &it.name))
    }

    /// Earlier releases made a separate project of this name on each host. So another host's volume counts only if the
    /// cluster's record puts it there.
    fn may_remove_volume(&self, node: Option<&str>, name: &str) -> bool {
        let Some(node) = node.filter(|it| *it != self.survey.here) else { return true };
        let is_recorded =
            self.survey.record.get::<String>(Section::Volumes, name).is_some_and(|it| it == node);
        if !is_recorded {
            self.engine.warn(&format!(
                "volume {name} of node {node} stays; to remove it, run dvs down -v there"
            ));
        }
        is_recorded
    }
}
