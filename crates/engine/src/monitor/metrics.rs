//! The metrics of this host's nodes. docs/reference/metrics.md lists them.

use crate::Engine;
use crate::copies::status::Overview;
use dvs_api::manage::Usage;
use dvs_api::protocol::NodeInfo;
use dvs_api::replication::{PeriodicStatus, Placement};

/// Asks all daemons of this user.
pub fn collect(engine: &Engine) -> Vec<Family> {
    let reached = engine.all_nodes();
    engine.warn_of_all(&reached.failures);
    let failures = reached.failures.len();
    let (clients, infos): (Vec<_>, Vec<NodeInfo>) = reached.nodes.into_iter().unzip();
    [
        of_nodes(&infos, failures, &engine.usage(&clients)),
        of_copies(engine, &infos),
        of_services(engine),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// The replicas of all services of the cluster.
fn of_services(engine: &Engine) -> Vec<Family> {
    let (services, mut all) = (engine.services().unwrap_or_default().services, Vec::new());
    let family = Family::add(
        &mut all,
        "dvs_service_replicas_desired",
        "gauge",
        "Replicas that the service should have now.",
    );
    services.values().for_each(|it| family.sample(&[("service", &it.name)], it.desired.into()));
    let family = Family::add(
        &mut all,
        "dvs_service_replicas_ready",
        "gauge",
        "Its replicas that get connections.",
    );
    services
        .values()
        .for_each(|it| family.sample(&[("service", &it.name)], it.ready().count() as f64));
    all
}

/// The copies of all replicated containers and volumes, and the lag of those whose home is one of `nodes`.
fn of_copies(engine: &Engine, nodes: &[NodeInfo]) -> Vec<Family> {
    let is_local = |it: &&Placement| nodes.iter().any(|node| node.id == it.home);
    let (overview, mut all) = (
        Overview::collect(engine, |catalog| catalog.existing().filter(is_local).collect()),
        Vec::new(),
    );
    let catalog = &overview.catalog;
    let mut count = |name, help, value: &dyn Fn(&Placement) -> usize| {
        let family = Family::add(&mut all, name, "gauge", help);
        catalog.existing().for_each(|it| {
            family.sample(&[("kind", it.kind.word()), ("name", &it.name)], value(it) as f64);
        });
    };
    count("dvs_copies_wanted", "Copies that the container or volume should have.", &|it| {
        it.copies.into()
    });
    count("dvs_copies_in_sync", "Its copies that are in sync on hosts with a lease.", &|it| {
        catalog.available(it)
    });
    let family = Family::add(
        &mut all,
        "dvs_copy_lag_bytes",
        "gauge",
        "Changes that the copy has not acknowledged.",
    );
    for placement in catalog.existing().filter(is_local) {
        for copy in overview.copies(placement) {
            family.sample(
                &[("kind", placement.kind.word()), ("name", &placement.name), ("node", &copy.node)],
                copy.stream.lag_bytes as f64,
            );
        }
    }
    let mut periodic = |name, help, value: &dyn Fn(&PeriodicStatus) -> Option<f64>| {
        let family = Family::add(&mut all, name, "gauge", help);
        for (id, status) in &overview.checkpoints {
            if let (Ok(placement), Some(value)) = (catalog.get(*id), value(status)) {
                family.sample(&[("name", &placement.name)], value);
            }
        }
    };
    periodic(
        "dvs_checkpoint_age_seconds",
        "Age of the last periodic checkpoint that a backup has.",
        &|it| it.age().map(|age| age.as_secs_f64()),
    );
    periodic("dvs_checkpoint_failing", "1 if the last periodic checkpoint had an error.", &|it| {
        Some(u8::from(it.error.is_some()).into())
    });
    all
}

/// The samples of one metric.
#[derive(Debug)]
pub struct Family {
    /// Its name.
    pub name: &'static str,
    /// `gauge` or `counter`.
    pub kind: &'static str,
    /// What it measures.
    pub help: &'static str,
    /// Each value with its labels.
    pub samples: Vec<(Vec<(&'static str, String)>, f64)>,
}

impl Family {
    fn add<'a>(
        all: &'a mut Vec<Family>,
        name: &'static str,
        kind: &'static str,
        help: &'static str,
    ) -> &'a mut Family {
        all.push_mut(Family { name, kind, help, samples: Vec::new() })
    }

    fn sample(&mut self, labels: &[(&'static str, &str)], value: f64) {
        self.samples.push((
            labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect(),
            value,
        ));
    }
}

/// Format 0.0.4, which scripts rely on. `dvs web` serves OpenMetrics, where numbers and headings look different.
pub fn text(families: &[Family]) -> String {
    let mut text = String::new();
    for Family { name, kind, help, samples } in families {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for (labels, value) in samples {
            let labels = Vec::from_iter(
                labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))),
            );
            let labels =
                if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
            text += &format!("{name}{labels} {value}\n");
        }
    }
    text
}

fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

type OfNode = (&'static str, &'static str, &'static str, fn(&NodeInfo) -> f64);

type OfLink = (&'static str, &'static str, &'static str, fn(&dvs_api::protocol::LinkInfo) -> f64);

type OfContainer = (&'static str, &'static str, &'static str, fn(&Usage) -> f64);

// Counts are exact up to 2^53, as everywhere in Prometheus.
const NODES: [OfNode; 5] = [
    ("dvs_node_info", "gauge", "1 for each node that answers.", |_| 1.0),
    ("dvs_node_cpus", "gauge", "CPUs that the node may use.", |node| {
        f64::from(node.millicpus) / 1e3
    }),
    ("dvs_node_memory_bytes", "gauge", "Memory of the node's machine.", |node| node.memory as f64),
    ("dvs_node_containers", "gauge", "Containers that have a part on the node.", |node| {
        f64::from(node.containers)
    }),
    (
        "dvs_node_refused_connections_total",
        "counter",
        "Connections that could not prove who they are.",
        |node| node.refused as f64,
    ),
];

const LINKS: [OfLink; 7] = [
    ("dvs_link_open", "gauge", "Whether the link to the peer is open.", |link| {
        f64::from(u8::from(link.open))
    }),
    ("dvs_link_connections_total", "counter", "Connections made for the link so far.", |link| {
        link.connections as f64
    }),
    ("dvs_link_sent_messages_total", "counter", "Messages sent.", |link| link.sent as f64),
    ("dvs_link_sent_bytes_total", "counter", "Bytes sent.", |link| link.sent_bytes as f64),
    ("dvs_link_received_bytes_total", "counter", "Bytes received.", |link| {
        link.received_bytes as f64
    }),
    ("dvs_link_resent_messages_total", "counter", "Messages sent again after a cut.", |link| {
        link.resent as f64
    }),
    ("dvs_link_waiting_bytes", "gauge", "Bytes that wait to be sent or acknowledged.", |link| {
        link.waiting_bytes as f64
    }),
];

const CONTAINERS: [OfContainer; 6] = [
    (
        "dvs_container_cpu_seconds_total",
        "counter",
        "CPU time of the container's programs on the node.",
        |usage| usage.cpu_microseconds as f64 / 1e6,
    ),
    ("dvs_container_memory_bytes", "gauge", "Resident memory of its programs there.", |usage| {
        usage.memory as f64
    }),
    ("dvs_container_processes", "gauge", "Its processes there.", |usage| {
        f64::from(usage.processes)
    }),
    ("dvs_container_placed_total", "counter", "Programs that other nodes placed there.", |usage| {
        usage.placed as f64
    }),
    ("dvs_container_read_bytes", "gauge", "Read from disks by programs that run now.", |usage| {
        usage.read as f64
    }),
    (
        "dvs_container_written_bytes",
        "gauge",
        "Written to disks by programs that run now.",
        |usage| usage.written as f64,
    ),
];

/// The metrics of nodes, links and containers.
fn of_nodes(nodes: &[NodeInfo], unreachable: usize, containers: &[Usage]) -> Vec<Family> {
    let mut all = Vec::new();
    Family::add(
        &mut all,
        "dvs_nodes_unreachable",
        "gauge",
        "Daemons here that live and do not answer.",
    )
    .sample(&[], unreachable as f64);
    for (name, kind, help, value) in NODES {
        let family = Family::add(&mut all, name, kind, help);
        for node in nodes {
            let versions =
                [("node", &*node.name), ("version", &*node.version), ("kernel", &*node.kernel)];
            let labels = if name == "dvs_node_info" { &versions[..] } else { &versions[..1] };
            family.sample(labels, value(node));
        }
    }
    for (name, kind, help, value) in LINKS {
        let family = Family::add(&mut all, name, kind, help);
        for (node, link) in
            nodes.iter().flat_map(|node| node.links.iter().map(move |link| (node, link)))
        {
            family.sample(&[("node", &node.name), ("peer", &link.node.to_string())], value(link));
        }
    }
    for (name, kind, help, value) in CONTAINERS {
        let family = Family::add(&mut all, name, kind, help);
        for usage in containers {
            family.sample(&[("container", &usage.container), ("node", &usage.node)], value(usage));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_stand_below_their_heading_with_escaped_labels() {
        let usage = Usage {
            container: "we\"b".into(),
            node: "n1".into(),
            cpu_microseconds: 1_500_000,
            ..Usage::default()
        };
        let text = text(&of_nodes(&[], 2, &[usage]));
        assert!(text.contains("\ndvs_nodes_unreachable 2\n"), "{text}");
        let cpu = "# TYPE dvs_container_cpu_seconds_total counter\ndvs_container_cpu_seconds_total{container=\"we\\\"b\",node=\"n1\"} 1.5\n";
        assert!(text.contains(cpu), "{text}");
        let named = |line: &str| {
            line.starts_with("# ")
                || line
                    .split(['{', ' '])
                    .next()
                    .is_some_and(|name| text.contains(&format!("# TYPE {name} ")))
        };
        assert!(text.lines().all(named), "{text}");
    }

    #[test]
    fn every_name_is_in_the_documentation() {
        let table = include_str!("../../../../docs/reference/metrics.md");
        let names = NODES.iter().map(|(name, ..)| name);
        let names = names.chain(LINKS.iter().map(|(name, ..)| name));
        for name in names.chain(CONTAINERS.iter().map(|(name, ..)| name)) {
            assert!(
                table.contains(&format!("| `{name}` |")),
                "{name} is not in docs/reference/metrics.md"
            );
        }
    }
}
