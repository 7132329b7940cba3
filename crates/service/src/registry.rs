//! The services in the cluster's replicated state. Every change is deterministic.
//!
//! Logs and backups store these types. Only append variants; a new field needs a migration.

use dvs_api::protocol::Publish;
use dvs_api::service::{
    Edit, Labels, MAX_SERVICES, Overview, Replica, Rollout, Service, Spec, Template, Version,
    not_found,
};
use dvs_api::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

// All voters must agree on these limits, so changing one needs a new command in the log.
const MAX_TOTAL_REPLICAS: u32 = 4000;
const MAX_TEMPLATE_BYTES: usize = 128 << 10;
const MAX_LABEL_BYTES: usize = 1 << 10;
/// The host ports for `-p PORT`, as in Docker Swarm.
const AUTOMATIC_PORTS: (u16, u16) = (30000, 32767);

/// All services and node labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// Counts the changes.
    pub revision: u64,
    pub(crate) services: BTreeMap<String, Service>,
    pub(crate) node_labels: BTreeMap<String, Labels>,
    templates: BTreeMap<(String, u64), Template>,
}

/// The reconciler's decisions. They apply only to the revision that they were made for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub(crate) revision: u64,
    pub(crate) changed: Vec<Service>,
}

impl Registry {
    /// What hosts and users see of it.
    #[must_use]
    pub fn overview(&self) -> Overview {
        Overview {
            revision: self.revision + 1,
            services: self.services.clone(),
            node_labels: self.node_labels.clone(),
            loads: BTreeMap::new(),
        }
    }

    /// Whether there is no service.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// The template of a service's current or previous version.
    #[must_use]
    pub fn template(&self, name: &str, version: u64) -> Option<&Template> {
        self.templates.get(&(name.into(), version))
    }

    /// Applies a plan, unless something else has changed the registry since.
    pub fn apply(&mut self, plan: Plan) {
        if plan.revision == self.revision {
            plan.changed.into_iter().for_each(|service| self.store(service));
        }
    }

    /// Applies a user's change completely, or not at all.
    pub fn edit(&mut self, name: &str, edit: Edit) -> Result<(), Error> {
        let conflict = |why: &str| Err(ErrorKind::Conflict.error(format!("service {name} {why}")));
        let mut service = match (&edit, self.services.get(name)) {
            (Edit::LabelNode(add, remove), _) => return self.label(name, add, remove),
            (Edit::Remove, Some(service)) => {
                self.store(Service { is_removed: true, desired: 0, ..service.clone() });
                return Ok(());
            }
            (_, Some(service)) if service.is_removed => {
                return conflict("is being removed; wait until it is gone");
            }
            (Edit::Create(..), Some(_)) => {
                return conflict("exists already; change it with dvs service update");
            }
            (Edit::Create(..), None) => {
                Service { name: name.into(), address: self.free_address()?, ..Service::default() }
            }
            (_, Some(service)) => service.clone(),
            (_, None) => return Err(not_found(name)),
        };
        let mut new_template = None;
        match edit {
            Edit::Create(spec, template) => {
                (service.current.spec, new_template) = (*spec, Some(template));
            }
            Edit::Update { edits, .. } if edits != service.edits => {
                return conflict("was changed meanwhile; repeat the command");
            }
            Edit::Update { spec, template, .. } => {
                // A rollback never returns to a version whose update has not completed.
                if !matches!(service.rollout, Rollout::Updating | Rollout::Paused) {
                    service.previous = Some(service.current.clone());
                }
                (service.current.spec, new_template) = (*spec, template);
                (service.rollout, service.rollout_error) = (Rollout::Updating, None);
            }
            Edit::Scale(min, max) => {
                for Version { spec, .. } in
                    service.previous.iter_mut().chain([&mut service.current])
                {
                    (spec.scaling.min, spec.scaling.max) = (min, max);
                }
            }
            Edit::Rollback | Edit::Swap if service.previous.is_none() => {
                return conflict(if service.edits > 1 && service.last_version > 1 {
                    "has no previous version that worked; deploy another with dvs service update"
                } else {
                    "has never been updated, so it has no previous version"
                });
            }
            Edit::Swap => roll_back(&mut service, None),
            Edit::Rollback => match (service.rollout, service.rollout_error.clone()) {
                (Rollout::RollingBack | Rollout::RolledBack, Some(why)) => {
                    return conflict(&format!(
                        "is rolled back already, and its other version never worked ({why}); deploy another with dvs service update"
                    ));
                }
                (Rollout::Updating | Rollout::Paused, error) => {
                    roll_back(&mut service, error.or(Some("the update was cancelled".into())));
                }
                _ => roll_back(&mut service, None),
            },
            Edit::Remove | Edit::LabelNode(..) => {}
        }
        self.check(&service, new_template.as_ref())?;
        service.current.spec.ports = self.assign_ports(name, &service.current.spec)?;
        if let Some(template) = new_template {
            service.last_version += 1;
            service.current.number = service.last_version;
            self.templates.insert((name.into(), service.last_version), template);
        }
        let scaling = service.current.spec.scaling;
        // The reconciler counts the nodes of a global service.
        let most = if service.current.spec.is_global() { u32::MAX } else { scaling.max };
        service.desired = service.desired.clamp(scaling.min, most);
        service.edits += 1;
        self.store(service);
        Ok(())
    }

    fn store(&mut self, service: Service) {
        let is_gone =
            service.is_removed && !service.replicas.iter().any(|it: &Replica| it.node.is_some());
        let is_used = |version| {
            !is_gone
                && service.previous.iter().chain([&service.current]).any(|it| it.number == version)
        };
        self.templates.retain(|(name, version), _| *name != service.name || is_used(*version));
        if is_gone {
            self.services.remove(&service.name);
        } else {
            self.services.insert(service.name.clone(), service);
        }
        self.revision += 1;
    }

    fn others(&self, name: &str) -> impl Iterator<Item = &Service> {
        self.services.values().filter(move |it| it.name != name && !it.is_removed)
    }

    fn check(&self, service: &Service, template: Option<&Template>) -> Result<(), Error> {
        let (name, spec) = (&service.name, &service.current.spec);
        spec.check(name).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        if dvs_consensus::encode(&template).len() > MAX_TEMPLATE_BYTES {
            return Err(ErrorKind::InvalidInput.error(format!("service {name}: its command and environment exceed {} KiB; move data into the image", MAX_TEMPLATE_BYTES >> 11)));
        }
        if self.others(name).map(|it| it.current.spec.scaling.max).sum::<u32>() + spec.scaling.max
            > MAX_TOTAL_REPLICAS
        {
            return Err(ErrorKind::Conflict.error(format!("service {name}: all services together may have {MAX_TOTAL_REPLICAS} replicas; lower a maximum")));
        }
        Ok(())
    }

    /// The search starts at a varying place, because clients may still know the address of a removed service.
    fn free_address(&self) -> Result<u8, Error> {
        let count = usize::from(MAX_SERVICES);
        let mut all = (1..=MAX_SERVICES).cycle().skip(self.revision as usize % count).take(count);
        all.find(|address| self.services.values().all(|it| it.address != *address)).ok_or_else(
            || {
                ErrorKind::Conflict.error(format!(
                    "the cluster has {MAX_SERVICES} services, which is the limit; remove one"
                ))
            },
        )
    }

    fn assign_ports(&self, name: &str, spec: &Spec) -> Result<Vec<Publish>, Error> {
        let mut assigned: Vec<Publish> = Vec::new();
        for wanted in &spec.ports {
            let owner = |port| {
                let is_same = |it: &Publish| {
                    it.host.0 == port
                        && it.address.zip(wanted.address).is_none_or(|(one, other)| one == other)
                };
                let other = self.others(name).find(|it| it.current.spec.ports.iter().any(is_same));
                other.map(|it| it.name.as_str()).or(assigned.iter().any(is_same).then_some(name))
            };
            let (first, last) = if wanted.host.0 == 0 { AUTOMATIC_PORTS } else { wanted.host };
            let before = self.services.get(name).into_iter().flat_map(|it| &it.current.spec.ports);
            let before =
                before.filter(|it| it.port == wanted.port && (first..=last).contains(&it.host.0));
            let port = before
                .map(|it| it.host.0)
                .chain(first..=last)
                .find(|port| owner(*port).is_none())
                .ok_or_else(|| {
                    ErrorKind::Conflict.error(format!(
                        "service {} already publishes port {first}; choose another",
                        owner(first).unwrap_or(name)
                    ))
                })?;
            assigned.push(Publish { host: (port, port), ..*wanted });
        }
        Ok(assigned)
    }

    fn label(&mut self, node: &str, add: &Labels, remove: &[String]) -> Result<(), Error> {
        add.keys()
            .try_for_each(|name| dvs_api::names::check("label", name))
            .map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        let mut labels = self.node_labels.get(node).cloned().unwrap_or_default();
        for name in remove {
            labels.remove(name).ok_or_else(|| {
                ErrorKind::NotFound
                    .error(format!("node {node} has no label {name}; see: dvs node update {node}"))
            })?;
        }
        labels.extend(add.clone());
        if labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
            > MAX_LABEL_BYTES
        {
            return Err(ErrorKind::InvalidInput.error(format!(
                "the labels of node {node} exceed {MAX_LABEL_BYTES} bytes; remove some"
            )));
        }
        self.node_labels.insert(node.into(), labels);
        self.node_labels.retain(|_, labels| !labels.is_empty());
        self.revision += 1;
        Ok(())
    }
}

/// Exchanges the current version with the previous one.
pub(crate) fn roll_back(service: &mut Service, error: Option<String>) {
    if let Some(previous) = &mut service.previous {
        std::mem::swap(previous, &mut service.current);
        (service.rollout, service.rollout_error) = (Rollout::RollingBack, error);
        service.edits += 1;
    }
}
