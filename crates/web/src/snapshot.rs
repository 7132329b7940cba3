//! Joins the answers of all daemons into one picture of the cluster.

use super::collector::{Collector, Host};
use super::model::{Container, Copies, Node, Part, Program, Service, Snapshot};
use dvs_api::manage::{ContainerDetails, ContainerState};
use dvs_api::protocol::ProcessInfo;
use dvs_api::replication::Kind;
use dvs_api::settings::Settings;
use std::collections::BTreeMap;

/// Processes that a part names.
const SAMPLE: usize = 6;

impl Collector {
    pub(super) fn snapshot(&self) -> Snapshot {
        let (catalog, overview) = &self.shared.value;
        let services = Vec::from_iter(overview.services.values().map(Service::new));
        let owners = BTreeMap::from_iter(
            services
                .iter()
                .flat_map(|service| service.replicas.iter().map(|it| (&it.name, &service.name))),
        );
        let (mut nodes, mut containers) = (BTreeMap::new(), BTreeMap::new());
        // Unreachable hosts come first, so that a container's new home replaces the memory of its old one.
        let mut hosts = Vec::from_iter(&self.hosts);
        hosts.sort_by_key(|(_, host)| host.state.error.is_none());
        for (daemon, host) in hosts {
            let (home, mut parts) = (daemon.name(), parts(host));
            for details in &host.state.value.1 {
                let mut container = self.container(&home, host, details);
                container.parts = self.has_load.then(|| {
                    parts
                        .remove(&container.name)
                        .filter(|_| !container.nodes.is_empty())
                        .unwrap_or_default()
                });
                container.service = owners.get(&container.name).copied().cloned();
                let is_replicated =
                    container.copies.iter().any(|it| it.kind == Kind::Container.word());
                let key = (container.name.clone(), (!is_replicated).then(|| home.clone()));
                let is_home = catalog
                    .named(Kind::Container, &container.name)
                    .is_none_or(|it| catalog.name_of(it.home) == home);
                let is_forgotten =
                    container.state == "unknown" && details.options.service_replica().is_some();
                if !is_forgotten && (is_home || !containers.contains_key(&key)) {
                    containers.insert(key, container);
                }
            }
            // By length first, so that n10 follows n9.
            nodes.insert((home.len(), home.clone()), self.node(home, host));
        }
        let mut warnings = Vec::from_iter(
            self.shared
                .error
                .iter()
                .map(|error| format!("services and copies may be out of date: {error}")),
        );
        if overview.revision == 0 && warnings.is_empty() && !nodes.is_empty() {
            warnings.push("the cluster has no reachable leader; see: dvs cluster status".into());
        }
        warnings.extend(
            catalog
                .existing()
                .filter(|it| catalog.available(it) == 0)
                .map(|it| catalog.unavailable(it).message),
        );
        warnings.extend(overview.services.values().flat_map(|service| {
            service.warnings.iter().map(|it| format!("service {}: {it}", service.name))
        }));
        Snapshot {
            time: dvs_sys::clock::real() / 1_000_000,
            nodes: nodes.into_values().collect(),
            containers: containers.into_values().collect(),
            services,
            warnings,
        }
    }

    fn node(&self, name: String, host: &Host) -> Node {
        let (info, error) = (&host.state.value.0, host.state.error.as_ref());
        Node {
            state: match () {
                () if error.is_some() || info.name.is_empty() => "unreachable",
                () if info.drained => "drained",
                () => "ready",
            },
            warning: error.map(ToString::to_string).or(info.warning.clone()),
            address: info.address.clone(),
            version: info.version.clone(),
            cpus: f64::from(info.millicpus) / 1e3,
            memory_bytes: info.memory,
            labels: self.shared.value.1.node_labels.get(&name).cloned().unwrap_or_default(),
            name,
        }
    }

    fn container(&self, home: &str, host: &Host, details: &ContainerDetails) -> Container {
        let (catalog, info) = (&self.shared.value.0, &details.info);
        let placements = dvs_engine::copies::placements_of(catalog, details);
        let has_successor =
            placements.iter().any(|it| it.kind == Kind::Container && catalog.available(it) > 0);
        let checkpoint = placements.iter().find_map(|it| host.checkpoints.value.get(&it.id));
        Container {
            checkpoint_time: checkpoint.and_then(|it| it.taken),
            checkpoint_error: checkpoint.and_then(|it| it.error.clone()),
            name: info.name.clone(),
            id: details.stable_id().map(Into::into),
            home: home.into(),
            state: match host.state.error {
                None => details.state.word(),
                Some(_) if has_successor => "failing over",
                Some(_) => "unknown",
            },
            health: details.health.word(),
            exit_code: details.exit,
            error: details.error.clone(),
            detached: details.detached,
            vos: Settings::of(&details.options).unwrap_or_default().vos.name(),
            image: info.image.clone(),
            command: format!("{:.1000}", info.command),
            labels: details.options.user_labels().cloned().collect(),
            ports: info.ports.iter().map(ToString::to_string).collect(),
            service: None,
            nodes: if matches!(details.state, ContainerState::Running | ContainerState::Paused) {
                info.nodes.clone()
            } else {
                Vec::new()
            },
            copies: placements.into_iter().map(|it| Copies::new(catalog, it)).collect(),
            stale: host.state.error.is_some() || host.load.error.is_some(),
            parts: None,
        }
    }
}

/// The parts of the containers whose home a host is, by container.
fn parts(host: &Host) -> BTreeMap<&String, Vec<Part>> {
    let ((rows, processes), mut grouped, mut parts) =
        (&host.load.value, BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    processes.iter().for_each(|it| grouped.entry((&it.container, &it.node)).or_default().push(it));
    for row in rows {
        let mut processes =
            grouped.remove(&(&row.usage.container, &row.usage.node)).unwrap_or_default();
        processes.sort_by_key(|it| (!it.why.starts_with("migrated"), it.pid));
        parts.entry(&row.usage.container).or_default().push(Part {
            node: row.usage.node.clone(),
            cpu_percent: row.cpu_percent.round(),
            cpu_seconds: row.usage.cpu_microseconds as f64 / 1e6,
            memory_bytes: row.usage.memory,
            processes: processes.len(),
            sample: processes.into_iter().take(SAMPLE).map(program).collect(),
        });
    }
    parts
}

fn program(process: &ProcessInfo) -> Program {
    let path = process.command.split([' ', ':']).next().unwrap_or_default();
    Program {
        pid: process.pid,
        name: format!("{:.15}", path.rsplit('/').next().unwrap_or_default()),
    }
}
