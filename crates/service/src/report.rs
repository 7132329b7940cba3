//! What each host tells the leader, on every change and once a second. Reports are not replicated.

use dvs_api::service::{Load, Resources};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The state of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The node's name.
    pub name: String,
    /// What can be reserved.
    pub capacity: Resources,
    /// Percent of its CPU or memory that is in use, whichever is more.
    pub utilisation: u64,
    /// It is drained or stopping.
    pub is_drained: bool,
    /// Its replicas, by id.
    pub replicas: BTreeMap<u64, Observed>,
    /// Their loads.
    pub loads: BTreeMap<u64, Load>,
    /// Connections that wait for a replica, by service.
    pub waiting: BTreeMap<String, u32>,
    /// Why a port is not published, by service.
    pub warnings: BTreeMap<String, String>,
    /// Its named volumes that are not replicated.
    pub volumes: BTreeSet<String>,
}

/// The state of a replica's container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observed {
    /// Not ready yet.
    #[default]
    Starting,
    /// It runs, is healthy and listens.
    Ready,
    /// It exited, became unhealthy or did not become ready.
    Failed(String),
    /// The host lacks something that this version needs.
    Rejected(String),
    /// It was stopped, or ended with its node.
    Gone,
}
