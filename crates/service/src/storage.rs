//! Keeps replicas with the data in their unreplicated volumes.

use crate::scheduler::{Node, Nodes};
use dvs_api::service::{Labels, Replica, Service};
use dvs_store::portable::LocalVolume;
use std::collections::{BTreeMap, BTreeSet};

/// What decides where one service has its data.
#[derive(Clone, Copy)]
pub(crate) struct Storage<'a> {
    /// The unreplicated named volumes of its current version.
    pub(crate) volumes: &'a [LocalVolume],
    /// The names of the cluster's hosts, including the lost ones.
    pub(crate) members: &'a BTreeMap<u16, String>,
    pub(crate) labels: &'a BTreeMap<String, Labels>,
}

impl Storage<'_> {
    /// The first of the volumes that a node has.
    pub(crate) fn volume_on(&self, node: &Node<'_>) -> Option<&LocalVolume> {
        self.volumes.iter().find(|it| node.report.volumes.contains(&it.name))
    }

    /// The only nodes on which the replica at `index` finds its data, and the reason for users.
    pub(crate) fn confinement(
        &self,
        nodes: &Nodes<'_>,
        service: &Service,
        index: usize,
    ) -> Option<(BTreeSet<u16>, String)> {
        let Replica { previous_node, is_replacing, .. } = service.replicas[index];
        let first = self.volumes.first().filter(|_| !service.current.spec.is_global())?;
        let is_excluded =
            |name: &String| service.current.spec.violated(name, self.labels.get(name)).is_some();
        let those = |has: &dyn Fn(&Node<'_>) -> bool| {
            BTreeSet::from_iter(nodes.iter().filter(|it| has(it.1)).map(|it| *it.0))
        };
        let reason =
            |volume: &LocalVolume, node| format!("volume {} is on node {node}", volume.name);
        let previous = previous_node.and_then(|number| match nodes.get(&number) {
            Some(node) => Some((number, &node.report.name, self.volume_on(node)?)),
            // A silent host may have any of them.
            None => Some((number, self.members.get(&number)?, first)),
        });
        // A constraint frees a slot whose replica has ended. That is how users start afresh on another host.
        if let Some((number, name, volume)) =
            previous.filter(|it| is_replacing || !is_excluded(it.1))
        {
            let may_leave = is_excluded(name) || self.volumes.iter().all(|it| !it.is_writable);
            let has_all = |node: &Node<'_>| {
                self.volumes.iter().all(|it| node.report.volumes.contains(&it.name))
            };
            let mut allowed = those(&|node| may_leave && has_all(node));
            allowed.insert(number);
            return Some((allowed, reason(volume, name)));
        }
        // The first replica takes up existing data, such as that of an earlier service.
        let holders =
            those(&|node| self.volume_on(node).is_some() && !is_excluded(&node.report.name));
        let holder = &nodes[holders.first()?];
        let is_first = !service.replicas.iter().any(|it| it.is_active() && it.node.is_some());
        let why = reason(self.volume_on(holder)?, &holder.report.name);
        is_first.then_some((holders, why))
    }
}
