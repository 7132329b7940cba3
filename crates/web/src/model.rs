//! What the API says about the cluster. The OpenAPI document and the page's types are generated from this.

use dvs_api::protocol::ProcessInfo;
use dvs_api::replication::{Catalog, Placement};
use dvs_api::service;
use dvs_engine::services::status;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The whole cluster at one moment.
#[derive(Serialize, ToSchema)]
pub(super) struct Snapshot {
    /// Milliseconds since 1970.
    pub(super) time: i64,
    pub(super) nodes: Vec<Node>,
    pub(super) containers: Vec<Container>,
    pub(super) services: Vec<Service>,
    pub(super) warnings: Vec<String>,
}

/// One daemon.
#[derive(Serialize, ToSchema)]
pub(super) struct Node {
    pub(super) name: String,
    /// `ready`, `drained` or `unreachable`.
    pub(super) state: &'static str,
    /// Why it is unreachable, or what is wrong with it.
    pub(super) warning: Option<String>,
    pub(super) address: Option<String>,
    pub(super) version: String,
    pub(super) cpus: f64,
    pub(super) memory_bytes: u64,
    pub(super) labels: BTreeMap<String, String>,
}

/// A container. Its environment is never shown.
#[derive(Serialize, ToSchema)]
pub(super) struct Container {
    /// Unique on its home, and in the cluster if the container is replicated.
    pub(super) name: String,
    /// Never changes. Hosts of an earlier release report none.
    pub(super) id: Option<String>,
    pub(super) home: String,
    /// `created`, `running`, `paused`, `restarting` or `exited`; without a reachable home `failing over` or `unknown`.
    pub(super) state: &'static str,
    /// `none`, `starting`, `healthy` or `unhealthy`.
    pub(super) health: &'static str,
    pub(super) exit_code: Option<u8>,
    pub(super) error: Option<String>,
    /// Only a detached container has logs, and can move or start again.
    pub(super) detached: bool,
    /// The guest system: `linux`, `wasi`, `uml` or `native`.
    pub(super) vos: &'static str,
    pub(super) image: String,
    pub(super) command: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) ports: Vec<String>,
    /// The service whose replica it is.
    pub(super) service: Option<String>,
    /// The nodes that it runs on.
    pub(super) nodes: Vec<String>,
    /// Of its own files and its volumes.
    pub(super) copies: Vec<Copies>,
    /// With `--checkpoint-every`: when the last checkpoint was taken, in milliseconds since 1970.
    pub(super) checkpoint_time: Option<u64>,
    /// What went wrong in the last attempt.
    pub(super) checkpoint_error: Option<String>,
    /// Its home is slow or unreachable, so these are its last known figures.
    pub(super) stale: bool,
    /// Only in statistics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) parts: Option<Vec<Part>>,
}

/// What a container uses on one node.
#[derive(Serialize, ToSchema)]
pub(super) struct Part {
    pub(super) node: String,
    /// Percent of one core since the last sample; 0 in the first.
    pub(super) cpu_percent: f64,
    pub(super) cpu_seconds: f64,
    pub(super) memory_bytes: u64,
    pub(super) processes: usize,
    /// Up to six processes. Those that have migrated come first.
    pub(super) sample: Vec<Program>,
}

/// A process in brief.
#[derive(Serialize, ToSchema)]
pub(super) struct Program {
    pub(super) pid: u32,
    pub(super) name: String,
}

/// The state of replicated files.
#[derive(Serialize, ToSchema)]
pub(super) struct Copies {
    /// `container` or `volume`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// `healthy`, `degraded` or `unavailable`.
    pub(super) state: &'static str,
    pub(super) wanted: u8,
    pub(super) in_sync: usize,
    /// For each holder: `in sync`, `stale` or `lost`.
    pub(super) nodes: BTreeMap<String, String>,
}

/// A process of a container.
#[derive(Serialize, ToSchema)]
pub(super) struct Process {
    pub(super) container: String,
    pub(super) home: String,
    pub(super) pid: u32,
    pub(super) ppid: u32,
    pub(super) node: String,
    pub(super) user: u32,
    /// As `ps` shows it.
    pub(super) state: char,
    pub(super) cpu_seconds: f64,
    pub(super) command: String,
    /// Why it runs on this node.
    pub(super) why: String,
}

/// A service.
#[derive(Serialize, ToSchema)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) image: String,
    pub(super) version: u64,
    /// `replicated` or `global`.
    pub(super) mode: &'static str,
    pub(super) running: usize,
    pub(super) desired: u32,
    pub(super) min: u32,
    pub(super) max: u32,
    pub(super) ports: Vec<String>,
    pub(super) converged: bool,
    pub(super) status: String,
    pub(super) replicas: Vec<Replica>,
}

/// One container of a service.
#[derive(Serialize, ToSchema)]
pub(super) struct Replica {
    pub(super) name: String,
    pub(super) slot: u32,
    pub(super) node: Option<String>,
    pub(super) version: u64,
    /// `waiting`, `pending`, `starting`, `running`, `stopping`, `failed` or `lost`.
    pub(super) state: &'static str,
    pub(super) reason: String,
}

impl Process {
    pub(super) fn new(
        home: &str,
        ProcessInfo { container, pid, parent, node, user, state, cpu_microseconds, command, why }: ProcessInfo,
    ) -> Process {
        Process {
            container,
            home: home.into(),
            pid,
            ppid: parent,
            node,
            user,
            state,
            cpu_seconds: cpu_microseconds as f64 / 1e6,
            command,
            why,
        }
    }
}

impl Copies {
    pub(super) fn new(catalog: &Catalog, placement: &Placement) -> Copies {
        let state = |node| match (catalog.live.contains(node), placement.in_sync.contains(node)) {
            (false, _) => "lost",
            (true, true) => "in sync",
            (true, false) => "stale",
        };
        let nodes = placement
            .holders
            .iter()
            .map(|node| (catalog.name_of(*node), state(node).into()))
            .collect();
        Copies {
            kind: placement.kind.word(),
            name: placement.name.clone(),
            state: catalog.state(placement),
            wanted: placement.copies,
            in_sync: catalog.available(placement),
            nodes,
        }
    }
}

impl Service {
    pub(super) fn new(service: &service::Service) -> Service {
        let spec = &service.current.spec;
        let replica = |it: &service::Replica| Replica {
            name: service.container(it),
            slot: it.slot,
            node: it.node.clone().map(|it| it.1),
            version: it.version,
            state: it.state.word(),
            reason: it.reason.clone(),
        };
        Service {
            name: service.name.clone(),
            image: spec.image.clone(),
            version: service.current.number,
            mode: spec.mode(),
            running: service.ready().count(),
            desired: service.desired,
            min: spec.scaling.min,
            max: spec.scaling.max,
            ports: spec.ports.iter().map(status::port).collect(),
            converged: service.progress() == service::Progress::Converged,
            status: status::status(service),
            replicas: service
                .replicas
                .iter()
                .filter(|it| !it.is_placeholder())
                .map(replica)
                .collect(),
        }
    }
}
