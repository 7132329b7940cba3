//! Chooses the node of a new replica.

use crate::report::Report;
use crate::storage::Storage;
use dvs_api::service::{Labels, Replica, Resources, Service};
use std::collections::BTreeMap;
use std::time::Duration;

/// Differences in utilisation below this many percent are noise.
const UTILISATION_STEP: u64 = 25;
/// Most causes that a pending replica names.
const MAX_CAUSES: usize = 3;

/// A host with a lease and a recent report.
pub(crate) struct Node<'a> {
    pub(crate) report: &'a Report,
    pub(crate) labels: Option<&'a Labels>,
    /// How long it has reported without a gap.
    pub(crate) uptime: Duration,
    /// By the replicas of all services.
    pub(crate) reserved: Resources,
    pub(crate) replicas: u32,
    /// Why it has refused versions of services.
    pub(crate) rejections: BTreeMap<(&'a str, u64), &'a str>,
}

/// By number.
pub(crate) type Nodes<'a> = BTreeMap<u16, Node<'a>>;

/// The replicas of one service on one node.
#[derive(Default, Clone, Copy)]
struct Tally {
    /// Those that count against the limit per node.
    running: u32,
    /// The active ones in other slots.
    active: u32,
    /// Those of them that have the current version.
    staying: u32,
    failed: u32,
    freed: Resources,
}

fn add(sum: &mut Resources, more: Resources) {
    (sum.millicpus, sum.memory) =
        (sum.millicpus.saturating_add(more.millicpus), sum.memory.saturating_add(more.memory));
}

impl Node<'_> {
    pub(crate) fn reserve(&mut self, replica: &Replica) {
        add(&mut self.reserved, replica.reservation);
        self.replicas += 1;
    }

    /// Why a service's replicas must leave this node.
    pub(crate) fn eviction(&self, service: &Service) -> Option<String> {
        let violated = service.current.spec.violated(&self.report.name, self.labels);
        violated
            .map(|constraint| format!("{constraint} is not met"))
            .or_else(|| self.report.is_drained.then(|| "drained".into()))
    }

    /// The percentage of its capacity that is taken with one more replica, or why that does not fit.
    fn fill(&self, service: &Service, tally: Tally) -> Result<u64, String> {
        let spec = &service.current.spec;
        let rejection = self.rejections.get(&(service.name.as_str(), service.current.number));
        self.eviction(service).or(rejection.map(ToString::to_string)).map_or(Ok(()), Err)?;
        let limit = if spec.is_global() { 1 } else { spec.max_per_node };
        if (1..=tally.running).contains(&limit) {
            return Err(format!("at the limit of {limit} per node"));
        }
        let share = |name: &str, of: fn(Resources) -> u64| {
            let total = of(self.reserved)
                .saturating_sub(of(tally.freed))
                .saturating_add(of(spec.reservation));
            let capacity = of(self.report.capacity).max(1);
            (total <= capacity)
                .then(|| total * 100 / capacity)
                .ok_or_else(|| format!("not enough unreserved {name}"))
        };
        Ok(share("CPU", |it| it.millicpus)?.max(share("memory", |it| it.memory)?))
    }
}

/// The best node for the replica at `index`, or why none fits. With `is_vacated`, its slot's replicas take no room.
pub(crate) fn choose(
    (nodes, storage): (&Nodes<'_>, Storage<'_>),
    service: &Service,
    index: usize,
    is_vacated: bool,
) -> Result<u16, String> {
    let Replica { slot, previous_node, .. } = service.replicas[index];
    let mut tallies = BTreeMap::<u16, Tally>::new();
    for replica in &service.replicas {
        let Some((node, _)) = replica.node else { continue };
        let tally = tallies.entry(node).or_default();
        if replica.is_active() && replica.slot != slot {
            tally.active += 1;
            tally.staying += u32::from(replica.version == service.current.number);
        }
        match (replica.is_running(), replica.slot == slot) {
            (true, true) if is_vacated => add(&mut tally.freed, replica.reservation),
            (true, _) => tally.running += 1,
            // The fault may be the node's.
            (false, is_own) => {
                tally.failed += u32::from(
                    is_own && replica.failures > 0 && replica.version == service.current.number,
                );
            }
        }
    }
    let tally = |node: &u16| tallies.get(node).copied().unwrap_or_default();
    let zones = |node: &Node<'_>| {
        Vec::from_iter(
            service
                .current
                .spec
                .spread
                .iter()
                .map(|label| (label, node.labels.and_then(|it| it.get(label)).cloned())),
        )
    };
    let mut in_zone = BTreeMap::<_, u32>::new();
    for (number, node) in nodes {
        zones(node)
            .into_iter()
            .for_each(|zone| *in_zone.entry(zone).or_default() += tally(number).staying);
    }
    let (mut ranks, mut causes) = (Vec::new(), BTreeMap::<String, Vec<&str>>::new());
    let confinement = storage.confinement(nodes, service, index);
    let is_allowed = |number: &u16| confinement.as_ref().is_none_or(|it| it.0.contains(number));
    for (number, node) in nodes.iter().filter(|it| is_allowed(it.0)) {
        match node.fill(service, tally(number)) {
            Ok(fill) => {
                let (tally, crowding) =
                    (tally(number), Vec::from_iter(zones(node).iter().map(|zone| in_zone[zone])));
                let pressure = fill.max(node.report.utilisation) / UTILISATION_STEP;
                let leaves_volume =
                    service.current.spec.is_exclusive && previous_node != Some(*number);
                ranks.push((
                    (
                        leaves_volume,
                        tally.failed,
                        crowding,
                        tally.staying,
                        storage.volume_on(node).is_none(),
                        tally.active,
                        pressure,
                        fill,
                        node.replicas,
                    ),
                    *number,
                ));
            }
            Err(cause) => causes.entry(cause).or_default().push(&node.report.name),
        }
    }
    ranks.into_iter().min().map(|(_, node)| node).ok_or_else(|| match confinement {
        Some((_, volume)) if causes.is_empty() => format!("{volume}, which is down"),
        Some((_, volume)) => format!("{volume}; {}", explain(&causes)),
        None => explain(&causes),
    })
}

fn explain(causes: &BTreeMap<String, Vec<&str>>) -> String {
    let nodes = |names: &[&str]| {
        if names.len() > 3 { format!("{} nodes", names.len()) } else { names.join(", ") }
    };
    let parts = Vec::from_iter(
        causes.iter().take(MAX_CAUSES).map(|(cause, names)| format!("{cause} ({})", nodes(names))),
    );
    format!(
        "no suitable node: {:.400}",
        if parts.is_empty() { "none reports".into() } else { parts.join("; ") }
    )
}
