//! Services: replicas of one container behind one address.
//!
//! The consensus log stores these types. Only append variants; a new field needs a migration.

mod record;
mod spec;

pub use record::{Progress, Replica, ReplicaState, Rollout, Service, Version};
pub use spec::{Constraint, FailureAction, Metric, Order, Resources, Scaling, Spec, UpdatePolicy};

use crate::client::Client;
use crate::protocol::{Request, Response, Text};
use crate::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most services of a cluster. Each has one address in 10.78.255.0/24.
pub const MAX_SERVICES: u8 = 250;
/// Most replicas of one service.
pub const MAX_REPLICAS: u32 = 1000;

/// Names and values.
pub type Labels = BTreeMap<String, String>;

/// What the replicas of one version are made from. It may hold secrets, so lists leave it out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// The arguments of `dvs run`, which an update edits.
    pub arguments: Vec<String>,
    /// The folder in which they were given.
    pub directory: String,
    /// A container record, in the form that passes between hosts.
    pub record: Text,
}

/// A change that a user makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    /// Creates the service.
    Create(Box<Spec>, Template),
    /// Replaces its specification.
    Update {
        /// The [`Service::edits`] that this is based on.
        edits: u64,
        /// The new specification.
        spec: Box<Spec>,
        /// With a template, all replicas are replaced.
        template: Option<Template>,
    },
    /// Sets the least and the greatest number of replicas.
    Scale(u32, u32),
    /// The rollback of releases up to 926cee9b, which their logs hold. It also returns to a version that has failed.
    Swap,
    /// Stops the replicas, then forgets the service.
    Remove,
    /// Adds and removes labels of a node.
    LabelNode(Labels, Vec<String>),
    /// Returns to the previous version, unless its update has failed or was cancelled.
    Rollback,
}

/// A request to any daemon of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceRequest {
    /// Lists the services.
    List,
    /// Changes the service or node of this name.
    Edit(String, Edit),
    /// Returns the template of a service's version.
    Template(String, u64),
}

/// What a replica has used in the last second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Percent of its CPU reservation, else of its limit, else of one core.
    pub cpu: u32,
    /// The peak of its open connections.
    pub connections: u32,
}

/// All services, as of one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// Grows with each change; 0 if no leader has confirmed it.
    pub revision: u64,
    /// By name.
    pub services: BTreeMap<String, Service>,
    /// By the node's name.
    pub node_labels: BTreeMap<String, Labels>,
    /// By the replica's id.
    pub loads: BTreeMap<u64, Load>,
}

impl Overview {
    /// Finds a service.
    pub fn get(&self, name: &str) -> Result<&Service, Error> {
        self.services.get(name).ok_or_else(|| not_found(name))
    }
}

/// The error for an unknown service.
#[must_use]
pub fn not_found(name: &str) -> Error {
    ErrorKind::NotFound.error(format!("no service is called {name}; see: dvs service ls"))
}

impl Client {
    /// All services; the last known ones if no leader is in reach.
    pub fn services(&self) -> Result<Overview, Error> {
        self.overview(ServiceRequest::List)
    }

    /// Makes a change, and returns an overview that includes it.
    pub fn edit_service(&self, name: &str, edit: Edit) -> Result<Overview, Error> {
        self.overview(ServiceRequest::Edit(name.into(), edit))
    }

    /// The template of a service's current version.
    pub fn template(&self, service: &Service) -> Result<Template, Error> {
        match self.call(&Request::Service(ServiceRequest::Template(
            service.name.clone(),
            service.current.number,
        )))? {
            Response::Template(template) => Ok(template),
            other => Err(self.unexpected(&other).into()),
        }
    }

    fn overview(&self, request: ServiceRequest) -> Result<Overview, Error> {
        match self.call(&Request::Service(request))? {
            Response::Services(overview) => Ok(overview),
            other => Err(self.unexpected(&other).into()),
        }
    }
}
