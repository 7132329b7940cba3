//! Finds what all hosts have of a project.

use crate::Compose;
use crate::compose::{PROJECT, Project, SERVICE, Service};
use crate::deployed::Deployed;
use crate::ownership::containers_of;
use crate::record::{Location, Record, Section, Version};
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::deploy::{DeployRequest, Successor, VolumeInfo};
use dvs_api::manage::ContainerDetails;
use dvs_api::replication::{Catalog, Kind};
use dvs_engine::containers::of_node;
use dvs_engine::copies::is_replicated;
use dvs_engine::daemons::Daemon;
use dvs_engine::inventory::Inventories;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a command waits for a fail-over.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(250);

/// The state of the cluster, as far as it concerns one project.
#[derive(Default)]
pub(crate) struct Survey {
    /// The name of this host.
    pub(crate) here: String,
    /// All containers of this host, the replicated ones, and the project's on other hosts.
    pub(crate) containers: Vec<ContainerDetails>,
    /// The other hosts that are the homes of those, by the container's name.
    homes: BTreeMap<String, String>,
    /// Services that have containers on several hosts, each with the host whose container is left alone.
    twins: Vec<(String, String)>,
    pub(crate) services: Deployed,
    pub(crate) catalog: Catalog,
    pub(crate) inventories: Inventories,
    /// The owners of replicated volumes, as the cluster stores them.
    pub(crate) replicated_volumes: Vec<VolumeInfo>,
    pub(crate) record: Record,
    /// The image that each name in the file stands for. Empty outside a cluster.
    pub(crate) images: BTreeMap<String, Version>,
}

impl Survey {
    /// The host of one of the project's containers.
    pub(crate) fn home(&self, container: &str) -> &str {
        self.homes.get(container).unwrap_or(&self.here)
    }

    pub(crate) fn is_unreachable(&self, node: &str) -> bool {
        self.inventories.unreachable.iter().any(|it| it == node)
    }

    pub(crate) fn container<'a>(
        &'a self,
        project: &'a Project,
        service: &str,
    ) -> Option<&'a ContainerDetails> {
        containers_of(project, &self.containers)
            .find(|it| it.options.label(SERVICE) == Some(service))
    }

    /// The hosts that have an unreplicated volume. For those that cannot tell, the record counts.
    pub(crate) fn volume_hosts(&self, volume: &str) -> Vec<String> {
        let hosts = self
            .inventories
            .hosts
            .iter()
            .filter(|(_, it)| it.volumes.iter().any(|it| it.name == volume));
        let recorded = self
            .record
            .get::<String>(Section::Volumes, volume)
            .filter(|it| self.is_unreachable(it));
        hosts.map(|(node, _)| node.clone()).chain(recorded).collect()
    }

    /// Why a service that has no container in reach must not get a new one.
    pub(crate) fn obstacle(&self, service: &Service) -> Option<String> {
        if let Some(placement) = self.missing_replicated(service) {
            let home = dvs_engine::copies::home(&self.catalog, placement);
            return Some(home.map_or_else(
                |it| it.message,
                |node| {
                    format!(
                        "{placement} is on node {node}, which does not answer; see: dvs copies ls"
                    )
                },
            ));
        }
        let location = self
            .record
            .get::<Location>(Section::Containers, &service.name)
            .filter(|it| self.is_unreachable(&it.node));
        let is_lost = |volume: &&crate::compose::Resource| {
            let hosts = self.volume_hosts(&volume.name);
            service.deployment.is_empty()
                && !hosts.is_empty()
                && hosts.iter().all(|it| self.is_unreachable(it))
        };
        let volume = service
            .volumes
            .iter()
            .find(is_lost)
            .map(|it| (format!("volume {}", it.name), self.volume_hosts(&it.name).concat()));
        location
            .map(|it| (it.name, it.node))
            .or(volume)
            .map(|(what, node)| on_lost_host(&what, &node))
    }

    /// The same, but also if its container has left the recorded host. A move does not update the record.
    pub(crate) fn possible_obstacle(&self, service: &Service) -> Option<String> {
        self.obstacle(service).or_else(|| {
            let Location { node, name } = self.record.get(Section::Containers, &service.name)?;
            let hosts = &self.inventories.unreachable;
            (!hosts.is_empty()).then(|| format!(
                "{name} has left node {node} and may be on {}, which does not answer; bring that back, or if the container was removed: dvs up --force-recreate {}",
                hosts.join(" or "), service.name
            ))
        })
    }

    fn missing_replicated(&self, service: &Service) -> Option<&dvs_api::replication::Placement> {
        let is_listed = self.containers.iter().any(|it| it.info.name == service.container);
        self.catalog.named(Kind::Container, &service.container).filter(|_| !is_listed)
    }

    /// Whether the cluster has yet to notice the loss of a host, or to complete a fail-over.
    fn is_changing(&self, project: &Project) -> bool {
        let Survey { catalog, .. } = self;
        let has_copies = |it: &Service| it.words.iter().any(|word| word.starts_with("--copies="));
        let is_lost = catalog.live.iter().any(|node| self.is_unreachable(&catalog.name_of(*node)));
        let fails_over =
            |it| self.missing_replicated(it).is_some_and(|it| catalog.available(it) > 0);
        project.services.iter().any(|it| fails_over(it) || is_lost && has_copies(it))
    }

    fn add(&mut self, project: &Project, node: String, container: ContainerDetails) {
        let (name, service) = (&container.info.name, container.options.label(SERVICE));
        let is_ours = container.options.label(PROJECT) == Some(&project.name)
            && container.options.service_replica().is_none();
        let placement =
            self.catalog.named(Kind::Container, name).filter(|_| is_replicated(&container));
        let is_wanted = match placement {
            Some(it) => self.catalog.name_of(it.home) == node,
            None => node == self.here || is_ours && !is_replicated(&container),
        };
        let is_twin = is_ours
            && Successor::of(&container.options).is_none()
            && service
                .and_then(|it| self.container(project, it))
                .is_some_and(|it| self.home(&it.info.name) != node);
        if is_wanted && is_twin {
            self.twins.push((name.clone(), node));
        } else if is_wanted {
            self.homes.extend((node != self.here).then(|| (name.clone(), node)));
            self.containers.push(container);
        }
    }
}

pub(crate) fn on_lost_host(what: &str, node: &str) -> String {
    format!(
        "{what} is on node {node}, which does not answer; bring that back, or abandon its data: dvs node rm {node}"
    )
}

impl Compose<'_> {
    /// Surveys the cluster once it is stable. Unless this is a dry run, it locks the project, and completes the
    /// replacements that an earlier command has begun.
    pub(crate) fn take_survey(&mut self, project: &Project) -> Result<(), Failure> {
        self.survey = Survey::default();
        if !self.is_dry_run {
            self.await_detached_change(project)?;
        }
        let is_member = self.engine.member_name().is_some();
        let has_leader =
            is_member && self.engine.member().is_ok() && self.engine.services()?.revision > 0;
        if has_leader {
            self.survey.record = Record::open(self.engine, &project.name, !self.is_dry_run)?;
        } else if is_member {
            self.engine.warn("the cluster has no reachable leader, so the project's record is not used; see: dvs cluster status");
        }
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        self.look(project)?;
        while has_leader && self.survey.is_changing(project) && Instant::now() < deadline {
            std::thread::sleep(INTERVAL);
            self.look(project)?;
        }
        let successors = self.survey.containers.iter().filter(|it| {
            it.options.label(PROJECT) == Some(&project.name) && Successor::of(&it.options).is_some()
        });
        let successors =
            Vec::from_iter(successors.map(|it| it.info.name.clone()).filter(|_| !self.is_dry_run));
        for name in &successors {
            // It may be gone by now.
            if let Ok(home) = self.connect_to_home(name) {
                home.deploy::<()>(DeployRequest::Settle(name.clone()))?;
            }
        }
        if !successors.is_empty() {
            self.look(project)?;
        }
        for (name, node) in &self.survey.twins {
            self.engine.warn(&format!("node {node} also has a {name}, which is left alone; if it has no data that you need: dvs rm -f {node}/{name}"));
        }
        if is_member {
            self.choose_images(project);
        }
        Ok(())
    }

    fn look(&mut self, project: &Project) -> Result<(), Failure> {
        let (engine, catalog) = (self.engine, self.engine.catalog());
        let mut inventories = engine.inventories()?;
        let mut others = engine.other_members();
        others.retain(|it| !inventories.unreachable.contains(&it.name()));
        let (lists, _) = engine.collect(&others, |client| Ok(vec![of_node(client, true)?]));
        let silent =
            others.iter().map(Daemon::name).filter(|name| lists.iter().all(|it| it.0 != *name));
        inventories.unreachable.extend(silent);
        self.survey = Survey {
            here: engine.host_name(),
            services: self.deployed(project),
            replicated_volumes: engine.replicated_volume_descriptions(&catalog)?,
            record: std::mem::take(&mut self.survey.record),
            catalog,
            inventories,
            ..Survey::default()
        };
        for (node, list) in
            [(self.survey.here.clone(), engine.local_containers(true))].into_iter().chain(lists)
        {
            list.into_iter()
                .for_each(|container| self.survey.add(project, node.clone(), container));
        }
        Ok(())
    }

    /// The home of one of the project's containers, and the container as it is now.
    pub(crate) fn find(&self, name: &str) -> Result<(Client, ContainerDetails), Failure> {
        match self.survey.homes.get(name) {
            Some(node) => self.engine.find(&format!("{node}/{name}")),
            None => self.engine.find(name),
        }
    }

    /// A connection to that home, for requests that may take long.
    pub(crate) fn connect_to_home(&self, name: &str) -> Result<Client, Failure> {
        self.find(name).and_then(|(home, _)| home.be_patient().map(|()| home))
    }
}
