//! The leader's decisions: it compares the registry with the hosts' reports, and makes a plan.
//!
//! Every decision is in the log before a host acts on it. The reconciler itself holds only reports and timers, so a
//! new leader starts with an empty one and merely waits longer.

use crate::autoscaler::Autoscaler;
use crate::registry::{Plan, Registry};
use crate::report::{Observed, Report};
use crate::scheduler::{Node, Nodes};
use crate::slots::Slots;
use crate::storage::Storage;
use dvs_api::protocol::Text;
use dvs_api::service::{Load, ReplicaState, Service, Template};
use dvs_store::portable::{LocalVolume, local_volumes};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An older report is ignored.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// A node that could not create a replica is not asked again for this long.
const REJECTION_TTL: Duration = Duration::from_secs(15);
/// Most hosts that a service's warnings name.
const MAX_WARNINGS: usize = 3;

/// The state of one leader's term. All times count from an arbitrary start.
#[derive(Debug, Default)]
pub struct Reconciler {
    reports: BTreeMap<u16, (Duration, Report)>,
    /// When each of those hosts began to report.
    first_reports: BTreeMap<u16, Duration>,
    first_plan: Option<Duration>,
    /// When each replica was first seen in its state.
    since: BTreeMap<u64, (ReplicaState, Duration)>,
    /// By node, service and version.
    rejections: BTreeMap<(u16, String, u64), (Duration, String)>,
    autoscalers: BTreeMap<String, Autoscaler>,
    /// The names of the cluster's hosts.
    members: BTreeMap<u16, String>,
    /// The volumes of each service's current template, with a copy of its record.
    volumes: BTreeMap<String, (Text, Vec<LocalVolume>)>,
}

impl Reconciler {
    /// Takes a host's report.
    pub fn report(&mut self, node: u16, report: Report, now: Duration) {
        self.first_reports.entry(node).or_insert(now);
        self.reports.insert(node, (now, report));
    }

    /// Takes the cluster's hosts. Replicas wait for a lost one that has their volumes, until it is removed.
    pub fn set_members(&mut self, members: BTreeMap<u16, String>) {
        self.members = members;
    }

    /// The last reported load of each replica.
    #[must_use]
    pub fn loads(&self) -> BTreeMap<u64, Load> {
        self.reports.values().flat_map(|(_, report)| report.loads.clone()).collect()
    }

    /// Decides what to change. `live` are the hosts with a lease, and `new_id` draws a random number.
    pub fn plan(
        &mut self,
        registry: &Registry,
        live: &BTreeSet<u16>,
        now: Duration,
        new_id: &mut dyn FnMut() -> u64,
    ) -> Option<Plan> {
        if registry.is_empty() {
            *self = Reconciler::default();
            return None;
        }
        self.track(registry, live, now);
        // Otherwise the first host to report would get all replicas.
        let may_place = now >= *self.first_plan.get_or_insert(now) + REPORT_TTL
            || self.reports.len() == live.len();
        let mut services = Vec::from_iter(registry.services.values().cloned());
        for service in services.iter_mut().filter(|it| !it.is_removed) {
            if !service.current.spec.is_global() {
                service.desired = self.autoscale(service, now);
            }
            let warning = |(_, report): &(_, Report)| {
                Some(format!("node {}: {}", report.name, report.warnings.get(&service.name)?))
            };
            service.warnings =
                self.reports.values().filter_map(warning).take(MAX_WARNINGS).collect();
        }
        let mut nodes = self.nodes(registry, now);
        for service in &mut services {
            let volumes = self.volumes.get(&service.name).map_or(&[][..], |it| &it.1);
            let storage =
                Storage { volumes, members: &self.members, labels: &registry.node_labels };
            let (nodes, since) = (&mut nodes, &self.since);
            Slots { service, nodes, storage, live, may_place, now, since, new_id }.reconcile();
        }
        services.retain(|it| registry.services.get(&it.name) != Some(it));
        (!services.is_empty()).then_some(Plan { revision: registry.revision, changed: services })
    }

    /// Expires reports and rejections, and starts the timers of replicas whose state is new.
    fn track(&mut self, registry: &Registry, live: &BTreeSet<u16>, now: Duration) {
        self.reports.retain(|node, (time, _)| live.contains(node) && now < *time + REPORT_TTL);
        self.first_reports.retain(|node, _| self.reports.contains_key(node));
        self.rejections.retain(|(_, name, _), (time, _)| {
            registry.services.contains_key(name) && now < *time + REJECTION_TTL
        });
        self.autoscalers.retain(|name, _| registry.services.contains_key(name));
        self.volumes.retain(|name, _| registry.services.contains_key(name));
        let before = std::mem::take(&mut self.since);
        for (name, service) in &registry.services {
            if let Some(Template { record, .. }) = registry.template(name, service.current.number)
                && self.volumes.get(name).is_none_or(|it| it.0 != *record)
            {
                self.volumes.insert(name.clone(), (record.clone(), local_volumes(record)));
            }
            for replica in service.replicas.iter().filter(|it| it.is_active()) {
                let known = before.get(&replica.id).filter(|it| it.0 == replica.state);
                self.since.insert(replica.id, *known.unwrap_or(&(replica.state, now)));
                if let Some((node, _)) = replica.node
                    && let Some(Observed::Rejected(why)) =
                        self.reports.get(&node).and_then(|it| it.1.replicas.get(&replica.id))
                {
                    self.rejections
                        .insert((node, name.clone(), replica.version), (now, why.clone()));
                }
            }
        }
    }

    fn autoscale(&mut self, service: &Service, now: Duration) -> u32 {
        let loads = Vec::from_iter(
            service
                .ready()
                .filter_map(|it| self.reports.get(&it.node.as_ref()?.0)?.1.loads.get(&it.id)),
        );
        let waiting: u32 =
            self.reports.values().filter_map(|(_, report)| report.waiting.get(&service.name)).sum();
        let total = Load {
            cpu: loads.iter().map(|it| it.cpu).sum(),
            connections: waiting + loads.iter().map(|it| it.connections).sum::<u32>(),
        };
        let is_complete = loads.len()
            == service.replicas.iter().filter(|it| it.is_active() && it.is_running()).count();
        self.autoscalers.entry(service.name.clone()).or_default().step(
            &service.current.spec.scaling,
            service.desired,
            total,
            is_complete,
            now,
        )
    }

    fn nodes<'a>(&'a self, registry: &'a Registry, now: Duration) -> Nodes<'a> {
        let mut nodes = Nodes::from_iter(self.reports.iter().map(|(number, (_, report))| {
            let (reserved, replicas, rejections) = Default::default();
            (
                *number,
                Node {
                    report,
                    labels: registry.node_labels.get(&report.name),
                    uptime: self
                        .first_reports
                        .get(number)
                        .map_or(Duration::ZERO, |it| now.saturating_sub(*it)),
                    reserved,
                    replicas,
                    rejections,
                },
            )
        }));
        for ((number, name, version), (_, why)) in &self.rejections {
            nodes.entry(*number).and_modify(|node| {
                node.rejections.extend([((name.as_str(), *version), why.as_str())]);
            });
        }
        for replica in
            registry.services.values().flat_map(|it| &it.replicas).filter(|it| it.is_running())
        {
            if let Some(node) = replica.node.as_ref().and_then(|it| nodes.get_mut(&it.0)) {
                node.reserve(replica);
            }
        }
        nodes
    }
}
