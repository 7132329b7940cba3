//! Adds one node to a running container, or removes one. The caller holds the turn of [`super::size::Sizer`].
//!
//! A node joins in four steps: it gets a shim and links, builds its part, hears what each other part has announced,
//! and only then becomes known to placement. It leaves in the opposite order, once it is empty.

use super::{Home, JOIN_PATIENCE, LEAVE_PATIENCE, lock};
use crate::context::Cluster;
use crate::messages::{Answer, Call, Description, PartAddresses, PartStatistics};
use crate::process_manager::{Listener, remote_listener};
use crate::send_queue::Poster;
use dvs_api::manage::NewLimits;
use dvs_api::protocol::Failure;
use dvs_net::linger::{Linger, Unsent};
use dvs_pm::elasticity::Admission;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The pause between two checks whether a node is empty.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The parts that a container has and had.
pub(super) struct Roster {
    /// Sends the process manager's notices.
    poster: Arc<Poster>,
    /// The endpoints of each node's latest part.
    addresses: Mutex<BTreeMap<u16, PartAddresses>>,
    /// What the parts that have left did.
    former: Mutex<BTreeMap<u16, PartStatistics>>,
}

impl Roster {
    pub(super) fn new(poster: Arc<Poster>, parts: &[(u16, PartAddresses)]) -> Roster {
        let addresses = Mutex::new(parts.iter().copied().collect());
        Roster { poster, addresses, former: Mutex::default() }
    }

    /// Delivers the process manager's notices to a part on another node.
    pub(super) fn listener(&self, part: &PartAddresses) -> Listener {
        remote_listener(Arc::clone(&self.poster), part.member)
    }

    /// Adds the figures of the parts that have left.
    pub(super) fn add_former(&self, parts: &mut BTreeMap<u16, PartStatistics>) {
        for (node, former) in std::mem::take(&mut *lock(&self.former)) {
            parts.entry(node).or_default().add(former);
        }
    }
}

impl Home {
    /// The numbers and names of the container's present nodes, the home first.
    pub(crate) fn members(&self) -> Vec<(u16, String)> {
        let others = self.others().clone();
        let nodes = [self.host.node()].into_iter().chain(others);
        nodes.map(|node| (node, self.name_of(node))).collect()
    }

    /// The link to an incarnation of a node has ended. A later one may have joined by now.
    pub fn link_lost(&self, node: u16, incarnation: u64) {
        let latest = lock(&self.roster.addresses).get(&node).map(|part| part.linux.incarnation);
        if latest.is_some_and(|latest| latest <= incarnation) {
            self.node_lost(node);
        }
    }

    /// Releases what a node held on the container's servers.
    pub(super) fn forget_node(&self, node: u16) {
        for client in self.clients.forget_node(node) {
            self.files.client_gone(client);
        }
        if let Some(server) = &self.net_server {
            server.node_lost(node);
        }
        // The manager tells every part that is left, this node's too.
        self.manager.node_lost(node);
    }

    /// Adds a node. After a failure nothing is left on it.
    pub(super) fn add_node(
        &self,
        cluster: &dyn Cluster,
        (node, name): (u16, String),
    ) -> Result<(), Failure> {
        // The links to an earlier incarnation must be gone first.
        self.publish_members(cluster);
        // The periodic check may not have seen the latest exits yet.
        self.part.personality.forget_ended_relocations();
        self.manager.free_blocks(|block| self.part.personality.has_pids_of(block));
        let mut members = self.members();
        members.push((node, name.clone()));
        self.manager.hide(node);
        let joined = cluster.recruit(&members).and_then(|()| self.join(cluster, node, members));
        if joined.is_err() {
            self.others().remove(&node);
            cluster.dismiss(node);
            self.forget_node(node);
            self.send_members(cluster, &self.members()).unwrap_or_else(|it| log::warn!("{it}"));
        }
        self.manager.reveal();
        joined.map_err(|failure| {
            Failure::new(format!("container {} cannot grow to node {name}: {failure}", self.name()))
        })?;
        self.report_members("grow", node);
        Ok(())
    }

    fn join(
        &self,
        cluster: &dyn Cluster,
        node: u16,
        members: Vec<(u16, String)>,
    ) -> Result<(), Failure> {
        self.send_members(cluster, &members)?;
        let (dc, limits) = (self.id(), self.present_limits());
        let description = Description {
            name: self.name(),
            members: members.clone(),
            is_late: true,
            has_neighbours: !lock(&self.options).networks.is_empty(),
            millicpus: limits.millicpus,
            memory: limits.memory,
            pids: limits.pids,
            ..(*self.description).clone()
        };
        let addresses = match self.ask(node, description.join_call())? {
            Answer::Joined { addresses, warnings } => {
                let news = warnings.into_iter().filter(|it| !self.warnings.contains(it));
                news.for_each(&self.notify);
                *addresses
            }
            other => return Err(self.host.failure(node, &Ok(other))),
        };
        // A restored checkpoint can have pids of a block that was never leased. The block is retired with the node.
        if self.manager.block_of(node).is_some_and(|it| self.part.personality.has_pids_of(it)) {
            return Err(Failure::new("restored processes use its pid block; try again"));
        }
        self.admit_to_pool(node)?;
        let mut known = lock(&self.roster.addresses);
        known.insert(node, addresses);
        let parts =
            members.iter().filter_map(|(node, _)| Some((*node, *known.get(node)?))).collect();
        drop(known);
        self.manager.begin(BTreeMap::from([(node, self.roster.listener(&addresses))]));
        if let Some((server, address)) = self.net_server.as_ref().zip(addresses.network) {
            server.node_joined(node, address);
        }
        self.ask(node, Call::Begin { dc, parts })?;
        let others: Vec<u16> = self.others().iter().copied().collect();
        self.reset_oom_kills(node);
        self.others().insert(node);
        self.ask_each(&others, &Call::Introduce { dc, node, addresses: Box::new(addresses) })?;
        self.part.introduce(node, addresses)?;
        let now = self.present_limits();
        if now != limits {
            self.ask(node, Call::Limit { dc, limits: now })?;
        }
        Ok(())
    }

    /// The limits for a new part, which `dvs update` may have changed.
    fn present_limits(&self) -> NewLimits {
        let has_cgroups = self.description.pids.is_some();
        if has_cgroups {
            crate::limits::or_open(&lock(&self.options))
        } else {
            NewLimits::default()
        }
    }

    /// Moves everything off a node and ends its part.
    ///
    /// # Errors
    /// A sentence for each thing that cannot move. The node then stays and takes work again.
    pub(super) fn remove_node(&self, cluster: &dyn Cluster, node: u16) -> Result<(), Vec<String>> {
        if let Err(obstacles) = self.empty_node(node) {
            self.admit(node, Admission::Open).map(drop).unwrap_or_else(|it| log::warn!("{it:?}"));
            return Err(obstacles);
        }
        self.manager.node_left(node);
        let left = self.ask(node, Call::Leave { dc: self.id() });
        // Only now, so that a container that ends meanwhile waits for the node's files.
        self.others().remove(&node);
        self.forget_node(node);
        self.send_members(cluster, &self.members()).unwrap_or_else(|it| log::warn!("{it}"));
        self.report_members("shrink", node);
        let unwritten = match left {
            Ok(Answer::Left(mut statistics)) => {
                let errno = statistics.lost.take();
                lock(&self.roster.former).entry(node).or_default().add(statistics);
                errno.map(|errno| std::io::Error::from_raw_os_error(errno).to_string())
            }
            Ok(other) => Some(self.host.failure(node, &Ok(other)).message),
            Err(failure) => Some(failure.message),
        };
        let Some(why) = unwritten else { return Ok(()) };
        let sentence = format!("some writes of programs could not be stored: {why}");
        (self.notify)(format!("node {}: {sentence}", self.name_of(node)));
        Err(vec![sentence])
    }

    /// Returns when the node is closed and has nothing that would be lost with it.
    fn empty_node(&self, node: u16) -> Result<(), Vec<String>> {
        let (began, mut linger) = (Instant::now(), Linger::default());
        loop {
            self.admit(node, Admission::Migrations)?;
            self.evacuate(node)?;
            // A program may have been on its way to the node.
            let Answer::Remains(remains, unsent) = self.admit(node, Admission::Closed)? else {
                return Err(vec!["the node did not report what remains on it".into()]);
            };
            let connections = unsent.connections + remains.len() as u64;
            if connections == 0 {
                return Ok(());
            }
            if !linger.goes_on(began.elapsed(), Unsent { connections, ..unsent }) {
                let data = (unsent.connections > 0)
                    .then(|| format!("{} connections with data to deliver", unsent.connections));
                return Err(remains
                    .into_iter()
                    .chain(data)
                    .map(|it| format!("it holds {it}"))
                    .collect());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn admit(&self, node: u16, admission: Admission) -> Result<Answer, Vec<String>> {
        self.ask(node, Call::Admit { dc: self.id(), admission }).map_err(|it| vec![it.message])
    }

    /// Tells the daemon and all parts of the nodes that were lost since the last change.
    pub(super) fn publish_members(&self, cluster: &dyn Cluster) {
        let members = self.members();
        let names: Vec<String> = members.iter().map(|(_, name)| name.clone()).collect();
        if std::mem::replace(&mut lock(&self.info).nodes, names.clone()) != names {
            self.send_members(cluster, &members).unwrap_or_else(|it| log::warn!("{it}"));
        }
    }

    fn send_members(
        &self,
        cluster: &dyn Cluster,
        members: &[(u16, String)],
    ) -> Result<(), Failure> {
        self.part.set_members(members);
        let own = cluster.set_members(members);
        let others: Vec<u16> = self.others().iter().copied().collect();
        own.and(self.ask_each(&others, &Call::Members { dc: self.id(), members: members.to_vec() }))
    }

    /// Updates the list of nodes that users see, and records the event.
    fn report_members(&self, action: &str, node: u16) {
        let (name, stays) = (self.name_of(node), self.members());
        let mut info = lock(&self.info);
        // A node that was lost meanwhile stays listed, so that `publish_members` notices it.
        let lost =
            info.nodes.iter().filter(|it| **it != name && stays.iter().all(|(_, own)| own != *it));
        info.nodes = stays.iter().map(|(_, name)| name).chain(lost).cloned().collect();
        drop(info);
        let attributes = vec![("member".into(), name), ("nodes".into(), stays.len().to_string())];
        self.host.report_event(&self.name(), action, attributes);
    }

    /// Asks one part; its refusal is an error.
    fn ask(&self, node: u16, call: Call) -> Result<Answer, Failure> {
        let answers = self.host.ask_all(&[node], LEAVE_PATIENCE, || call.clone()).wait();
        match answers.into_iter().next().map_or_else(|| Err("no answer".into()), |it| it.1) {
            answer @ (Ok(Answer::Failed(_)) | Err(_)) => Err(self.host.failure(node, &answer)),
            Ok(answer) => Ok(answer),
        }
    }

    /// Asks several parts at once, which all must answer `Done`.
    fn ask_each(&self, nodes: &[u16], call: &Call) -> Result<(), Failure> {
        let answers = self.host.ask_all(nodes, JOIN_PATIENCE, || call.clone()).wait();
        let failed = answers.into_iter().find(|(_, answer)| !matches!(answer, Ok(Answer::Done)));
        failed.map_or(Ok(()), |(node, answer)| Err(self.host.failure(node, &answer)))
    }
}
