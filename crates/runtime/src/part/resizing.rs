//! What a part does when nodes join or leave its container, this one included.

use super::Part;
use crate::messages::{Answer, PartAddresses};
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_dvk::NodeId;
use dvs_net::linger::Unsent;
use dvs_pm::elasticity::Admission;
use std::collections::BTreeMap;

/// What work the node takes.
pub(super) struct Gate {
    pub(super) admission: Admission,
    /// The CPUs that it offers while it is open, in thousandths.
    millicpus: u32,
}

impl Gate {
    pub(super) fn new(millicpus: Option<u32>) -> Gate {
        Gate { admission: Admission::Open, millicpus: millicpus.unwrap_or(u32::MAX) }
    }
}

impl Part {
    /// The name of a present or former node of the container.
    pub(crate) fn name_of(&self, node: u16) -> String {
        lock(&self.names).get(&node).cloned().unwrap_or_else(|| format!("node {node}"))
    }

    /// The present and former nodes of the container.
    pub(crate) fn names(&self) -> BTreeMap<u16, String> {
        lock(&self.names).clone()
    }

    /// Only these nodes reach this part from now on.
    pub fn set_members(&self, members: &[(u16, String)]) {
        lock(&self.names).extend(members.iter().cloned());
        let nodes: Vec<u16> = members.iter().map(|(node, _)| *node).collect();
        let ids: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
        self.dc.restrict(&ids);
        self.programs.restrict(&ids);
        let network = self.network.iter().map(|part| &*part.directory);
        let sockets = self.streams.iter().flat_map(|it| [&*it.directory, it.datagrams.directory()]);
        let own = [&*self.linux_directory, &*self.carry_directory];
        network.chain(sockets).chain(own).for_each(|directory| directory.keep(&nodes));
    }

    /// After [`Part::begin`]: enters the container's network, and accepts clients at the reserved ports.
    ///
    /// # Errors
    /// The node gets no routes or no ports.
    pub fn enter(&self, parts: &[(u16, PartAddresses)]) -> Result<(), Failure> {
        self.enter_running_network(parts)?;
        // The lock stays held, so that a part that ends meanwhile finds the publisher and stops it.
        let mut reserved = lock(&self.reserved);
        let Some(ports) = reserved.take() else { return Ok(()) };
        self.publish(ports).map_err(|error| self.failure("its published ports", &error))
    }

    fn enter_running_network(&self, parts: &[(u16, PartAddresses)]) -> Result<(), Failure> {
        let Some(network) = self.network.as_ref().filter(|_| self.description.is_late) else {
            return Ok(());
        };
        let others: Vec<u16> = parts.iter().map(|it| it.0).filter(|it| *it != self.node).collect();
        for node in &others {
            network.member.node_joined(*node).map_err(|error| self.failure("a route", &error))?;
        }
        network.member.enter(&others).map_err(|error| self.failure("its network", &error))
    }

    /// Makes a node that joins reachable, and tells it what this part has announced before.
    ///
    /// # Errors
    /// The step that failed.
    pub fn introduce(&self, node: u16, addresses: PartAddresses) -> Result<(), Failure> {
        if let Some(network) = &self.network {
            // First, so that the member can tell it of moved connections.
            network.begin(addresses.network.map(|address| (node, address)).into_iter());
            network.member.node_joined(node).map_err(|error| self.failure("a route", &error))?;
        }
        let learn = || self.begin(&[(node, addresses)]);
        match &self.streams {
            Some(part) => part.datagrams.datagrams.node_joined(node, learn).map_err(|errno| {
                self.failure("its datagram sockets", &std::io::Error::from_raw_os_error(errno))
            })?,
            None => learn(),
        }
        self.personality.node_joined(node).map_err(|error| self.failure("its programs", &error))
    }

    /// Takes only these processes from now on; see [`crate::messages::Call::Admit`].
    pub fn admit(&self, admission: Admission) -> Answer {
        self.change_gate(|gate| gate.admission = admission);
        if admission != Admission::Closed {
            return Answer::Done;
        }
        let relayed = self.streams.as_ref().map(|part| part.streams.unforwarded());
        let queued = self.network.as_ref().map(|_| queued_tcp_data(self.container.init));
        let unsent = [relayed, queued].into_iter().flatten().chain([self.unsent()]).sum();
        Answer::Remains(self.personality.remains(), unsent)
    }

    /// The container may use this many thousandths of a CPU here.
    pub(super) fn offer_cpus(&self, millicpus: u32) {
        self.change_gate(|gate| gate.millicpus = millicpus);
    }

    /// A node that is not open reports no CPUs, as a drained one does.
    fn change_gate(&self, change: impl FnOnce(&mut Gate)) {
        let mut gate = lock(&self.gate);
        change(&mut gate);
        let offered = if gate.admission == Admission::Open { gate.millicpus } else { 0 };
        self.meter.iter().for_each(|meter| meter.limit(offered));
    }

    fn failure(&self, what: &str, error: &dyn std::fmt::Display) -> Failure {
        Failure::new(format!("node {}: {what}: {error}", self.name_of(self.node)))
    }
}

/// The TCP sockets in the network of a process that hold unacknowledged data. They outlive their programs.
fn queued_tcp_data(process: u32) -> Unsent {
    let read = |table| std::fs::read_to_string(format!("/proc/{process}/net/{table}"));
    // The fifth column is `tx_queue:rx_queue`; see proc_net(5).
    let queued = |line: &str| {
        let (sent, _) = line.split_whitespace().nth(4)?.split_once(':')?;
        let bytes = u64::from_str_radix(sent, 16).ok().filter(|bytes| *bytes > 0)?;
        Some(Unsent { connections: 1, progress: bytes })
    };
    let tables = ["tcp", "tcp6"].map(|table| read(table).unwrap_or_default());
    tables.iter().flat_map(|table| table.lines()).filter_map(queued).sum()
}
