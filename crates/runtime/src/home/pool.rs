//! The loop that divides a container's totals among its nodes, and that adds up what `--view dc` shows.
//!
//! A round asks every node for a report, lowers the shares that are too large, and then raises the others.
//! [`dvs_pm::quota`] decides. A container without totals and without that view has no loop.

use super::{Home, lock};
use crate::limits::share::{Order, PerResource, Report, Resource};
use crate::messages::{Answer, Call};
use dvs_api::protocol::Failure;
use dvs_linux::{Machine, Memory};
use dvs_pm::quota::{Kind, Quota};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The pause between rounds. It is no shorter than the kernel's period for CPU limits, so each round sees throttling.
const INTERVAL: Duration = Duration::from_millis(100);
/// The same for a container that only has the view.
const VIEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a round waits for a node, which otherwise keeps its shares.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The least that a node needs of each total: the kernel's smallest CPU limit, and room for the sandbox and a program.
const LEAST: [(Resource, u64); 3] =
    [(Resource::Cpu, 10), (Resource::Memory, 4 << 20), (Resource::Pids, 4)];

/// The home's side of the pooled resources.
#[derive(Default)]
pub(super) struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    quotas: PerResource<Quota>,
    /// The last report of each node in the pool.
    reports: BTreeMap<u16, Report>,
    /// The orders that are known to be in force.
    obeyed: BTreeMap<u16, Order>,
    orders_sent: u64,
}

impl Home {
    /// Gives every node its first shares and starts the loop, if the container needs one.
    ///
    /// # Errors
    /// A total is too small for the nodes, or a node does not answer.
    pub(super) fn start_pool(self: &Arc<Self>) -> Result<(), Failure> {
        if !self.has_pool() {
            return Ok(());
        }
        let totals = Resource::totals(&self.description.resources);
        let interval = if totals.is_empty() { VIEW_INTERVAL } else { INTERVAL };
        let quota = |(resource, total)| {
            let kind = if resource == Resource::Cpu { Kind::Rate } else { Kind::Amount };
            (resource, Quota::new(kind, total))
        };
        lock(&self.pool.0).quotas = totals.into_iter().map(quota).collect();
        self.give_first_shares(&self.pool_members())?;
        let home = Arc::downgrade(self);
        let run = move || loop {
            std::thread::sleep(interval);
            let Some(home) = home.upgrade().filter(|it| lock(&it.ended).is_none()) else { return };
            home.round(&mut lock(&home.pool.0), &BTreeSet::new(), TIMEOUT);
        };
        let thread = std::thread::Builder::new().name("pool".into()).spawn(run);
        thread
            .map(drop)
            .map_err(|error| Failure::new(format!("container {}: {error}", self.name())))
    }

    /// Gives a node that joins later its first shares. No program may run there before.
    ///
    /// # Errors
    /// A total has no room for the node, or the node does not answer.
    pub(super) fn admit_to_pool(&self, node: u16) -> Result<(), Failure> {
        if self.has_pool() { self.give_first_shares(&BTreeSet::from([node])) } else { Ok(()) }
    }

    fn has_pool(&self) -> bool {
        let resources = &self.description.resources;
        resources.view_all_nodes || !Resource::totals(resources).is_empty()
    }

    fn pool_members(&self) -> BTreeSet<u16> {
        self.others().iter().copied().chain([self.host.node()]).collect()
    }

    fn give_first_shares(&self, new: &BTreeSet<u16>) -> Result<(), Failure> {
        let mut state = lock(&self.pool.0);
        new.iter().for_each(|node| state.remove(*node));
        self.round(&mut state, new, super::USAGE_PATIENCE);
        let nodes = state.reports.len() as u64;
        let totals = Resource::totals(&self.description.resources);
        for node in new {
            let name = self.host.name_of(*node);
            let lacking = LEAST.iter().find(|(resource, least)| {
                let reading = state.reports.get(node).and_then(|it| it.readings.get(resource));
                totals.get(resource).is_some_and(|total| *total < nodes * least)
                    || reading.is_some_and(|it| *resource != Resource::Cpu && it.limit <= it.used)
            });
            if let Some((resource, _)) = lacking {
                return Err(Failure::new(format!(
                    "{} leaves no room for {nodes} nodes; give more, or use fewer nodes",
                    resource.flag()
                )));
            }
            if !state.obeyed.contains_key(node) {
                return Err(Failure::new(format!(
                    "node {name} did not take its share of the resources; see: dvs node ls"
                )));
            }
        }
        Ok(())
    }

    fn round(&self, state: &mut State, new: &BTreeSet<u16>, timeout: Duration) {
        // A node that is joining is not among the members yet, and one that is leaving may still run programs.
        let known = state.reports.keys().chain(new).copied();
        let asked: BTreeSet<u16> = self.pool_members().into_iter().chain(known).collect();
        let reports = self.exchange(asked.iter().map(|node| (*node, None)).collect(), timeout);
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        for node in asked.difference(&self.pool_members()) {
            if !reports.contains_key(node) {
                state.remove(*node);
            }
        }
        for (resource, quota) in &mut state.quotas {
            let readings =
                reports.iter().filter_map(|(n, it)| Some((*n, *it.readings.get(resource)?)));
            quota.plan(now, &readings.collect());
        }
        let answering: Vec<u16> = reports.keys().copied().collect();
        // `dvs update` may have lowered a share.
        state
            .obeyed
            .retain(|node, order| reports.get(node).is_none_or(|it| it.limits() == order.limits));
        state.reports.extend(reports);
        let machine = self.machine(state);
        let is_lowering = |node: &u16| state.quotas.values().any(|it| it.is_lowering(*node));
        let lowering: Vec<u16> = answering.iter().copied().filter(is_lowering).collect();
        self.order(state, &lowering, machine, timeout);
        state.quotas.values_mut().for_each(Quota::raise);
        self.order(state, &answering, machine, timeout);
    }

    /// Sends the nodes their current shares, unless these are in force already.
    fn order(&self, state: &mut State, nodes: &[u16], machine: Option<Machine>, timeout: Duration) {
        state.orders_sent += 1;
        let memory_exhausted = state.quotas.get(&Resource::Memory).is_some_and(Quota::is_exhausted);
        let mut orders = BTreeMap::new();
        for &node in nodes {
            let limits =
                state.quotas.iter().filter_map(|(it, quota)| Some((*it, quota.limit(node)?)));
            let order = Order { limits: limits.collect(), memory_exhausted, machine };
            if state.obeyed.get(&node) != Some(&order) {
                state.obeyed.remove(&node);
                orders.insert(node, Some((state.orders_sent, order)));
            }
        }
        for (node, report) in self.exchange(orders, timeout) {
            let limits = report.limits();
            for (resource, limit) in &limits {
                state.quotas.entry(*resource).and_modify(|quota| quota.confirm(node, *limit));
            }
            state.obeyed.insert(node, Order { limits, memory_exhausted, machine });
            state.reports.insert(node, report);
        }
    }

    /// Calls the nodes at once, and returns the reports of those that answer.
    fn exchange(
        &self,
        mut orders: BTreeMap<u16, Option<(u64, Order)>>,
        timeout: Duration,
    ) -> BTreeMap<u16, Report> {
        let (own, dc) = (orders.remove_entry(&self.host.node()), self.id());
        let ask = |(node, order): (u16, Option<_>)| {
            self.host.ask_all(&[node], timeout, || Call::Pool { dc, order: order.clone() })
        };
        let asked: Vec<_> = orders.into_iter().map(ask).collect();
        let own = own.map(|(node, order)| (node, self.part.share.answer(order.as_ref())));
        let report = |(node, answer)| match answer {
            Ok(Answer::Pool(report)) => Some((node, *report)),
            _ => None,
        };
        asked.into_iter().flat_map(|it| it.wait()).filter_map(report).chain(own).collect()
    }

    /// The machine that `--view dc` shows: all nodes, within the container's limits.
    fn machine(&self, state: &State) -> Option<Machine> {
        let resources = Some(&self.description.resources).filter(|it| it.view_all_nodes)?;
        // Nodes that share a kernel share its memory.
        let mut hosts: BTreeMap<u64, Memory> = BTreeMap::new();
        for report in state.reports.values() {
            let sum = hosts.entry(report.kernel).or_default();
            *sum = (*sum + report.allowed).at_most(report.host);
        }
        let memory = hosts.into_values().fold(Memory::default(), |sum, it| sum + it);
        let used = state.reports.values().map(|it| it.memory_used).sum();
        let most_cpus = resources.total_millicpus.unwrap_or(u32::MAX).div_ceil(1000);
        Some(Machine::new(
            self.part.personality.all_cpus().min(most_cpus as usize),
            memory.within(resources.total_memory.unwrap_or(u64::MAX), used),
        ))
    }
}

impl State {
    fn remove(&mut self, node: u16) {
        self.quotas.values_mut().for_each(|quota| quota.remove(node));
        self.reports.remove(&node);
        self.obeyed.remove(&node);
    }
}
