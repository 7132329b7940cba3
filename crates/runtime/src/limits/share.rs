//! One node's share of its container's totals: measured for the home, and applied at the home's order.

use crate::load::external::kernel_id;
use crate::messages::Description;
use dvs_api::manage::NewLimits;
use dvs_api::protocol::Failure;
use dvs_api::settings::Resources;
use dvs_api::sync::lock;
use dvs_container::cgroup::Control;
use dvs_linux::{Machine, Memory, Personality};
use dvs_pm::quota::Reading;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, Weak};

/// A resource that can have a total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Resource {
    /// Thousandths of a CPU.
    Cpu,
    /// Bytes.
    Memory,
    /// Processes and threads.
    Pids,
}

/// A value for some resources.
pub(crate) type PerResource<T> = std::collections::BTreeMap<Resource, T>;

impl Resource {
    /// The totals that a container has.
    pub(crate) fn totals(resources: &Resources) -> PerResource<u64> {
        per_resource(resources.total_millicpus, resources.total_memory, resources.total_pids)
    }

    /// The flag that sets its total.
    pub(crate) fn flag(self) -> &'static str {
        match self {
            Resource::Cpu => "--total-cpus",
            Resource::Memory => "--total-memory",
            Resource::Pids => "--total-pids",
        }
    }

    /// Its usage and denials; `None` without a cgroup for it.
    pub(crate) fn measure(self, cgroups: &[String]) -> Option<(u64, u64)> {
        match self {
            Resource::Cpu => Control(cgroups).cpu(),
            Resource::Memory => Some((Control(cgroups).memory()?, 0)),
            Resource::Pids => Control(cgroups).tasks(),
        }
    }

    fn set(self, limits: &mut NewLimits, value: u64) {
        let narrow = u32::try_from(value).unwrap_or(u32::MAX);
        match self {
            Resource::Cpu => limits.millicpus = Some(narrow),
            Resource::Memory => limits.memory = Some(value),
            Resource::Pids => limits.pids = Some(narrow),
        }
    }
}

fn per_resource(cpu: Option<u32>, memory: Option<u64>, pids: Option<u32>) -> PerResource<u64> {
    let all = [
        (Resource::Cpu, cpu.map(u64::from)),
        (Resource::Memory, memory),
        (Resource::Pids, pids.map(u64::from)),
    ];
    all.into_iter().filter_map(|(resource, value)| Some((resource, value?))).collect()
}

/// Sets a new sandbox's CPU weight. Returns a warning for each option that its cgroups cannot enforce.
pub(crate) fn prepare(resources: &Resources, cgroups: &[String]) -> Vec<String> {
    let totals = Resource::totals(resources).into_keys();
    let unmeasured = totals.filter(|it| it.measure(cgroups).is_none()).map(Resource::flag);
    let unweighed = resources.cpu_shares.filter(|it| Control(cgroups).weigh(*it).is_err());
    let warning =
        |flag| format!("{flag} has no effect on a node without a cgroup for it; see: dvs doctor");
    unmeasured.chain(unweighed.map(|_| "--cpu-shares")).map(warning).collect()
}

/// What the home tells a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The node's shares.
    pub(crate) limits: PerResource<u64>,
    /// No larger share of memory can follow, so a program that needs more is killed instead of waiting.
    pub(crate) memory_exhausted: bool,
    /// What `--view dc` shows.
    pub(crate) machine: Option<Machine>,
}

/// What a node tells the home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Of the resources that have a total and a cgroup.
    pub(crate) readings: PerResource<Reading>,
    /// Equal for nodes that run on one kernel.
    pub(crate) kernel: u64,
    /// That kernel's memory.
    pub(crate) host: Memory,
    /// The part of it that `--memory` allows.
    pub(crate) allowed: Memory,
    /// Bytes that the container uses, if a cgroup counts them.
    pub(crate) memory_used: u64,
}

impl Report {
    /// The shares in force.
    pub(crate) fn limits(&self) -> PerResource<u64> {
        self.readings.iter().map(|(resource, reading)| (*resource, reading.limit)).collect()
    }
}

/// Keeps a part's cgroups within both its limits per node and its shares.
pub struct Share {
    cgroups: Vec<String>,
    totals: PerResource<u64>,
    /// The node's own CPUs, in thousandths.
    millicpus: u32,
    personality: Weak<Personality>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `--cpus`, `--memory` and `--pids`.
    per_node: PerResource<u64>,
    /// The shares in force.
    held: PerResource<u64>,
    /// The number of the last order. Calls may overtake each other.
    number: u64,
    memory_exhausted: bool,
}

impl Share {
    /// No share is in force before the home's first order, which precedes the part's first program.
    pub(crate) fn new(
        description: &Description,
        cgroups: &[String],
        millicpus: u32,
        personality: &Arc<Personality>,
    ) -> Share {
        let per_node = per_resource(description.millicpus, description.memory, description.pids);
        Share {
            cgroups: cgroups.to_vec(),
            totals: Resource::totals(&description.resources),
            millicpus,
            personality: Arc::downgrade(personality),
            state: Mutex::new(State { per_node, ..State::default() }),
        }
    }

    /// Applies a numbered order, if there is one, and measures.
    pub fn answer(&self, order: Option<&(u64, Order)>) -> Report {
        let host = Memory::of_host();
        let mut state = lock(&self.state);
        if let Some((number, order)) = order.filter(|(number, _)| *number > state.number) {
            state.number = *number;
            self.apply(&mut state, order);
        }
        let read = |resource: &Resource| {
            let (used, denials) = resource.measure(&self.cgroups)?;
            let of_host = match resource {
                Resource::Cpu => self.millicpus.into(),
                Resource::Memory => host.total,
                Resource::Pids => u64::MAX,
            };
            let limit = state.held.get(resource).copied().unwrap_or(0);
            let ceiling = state.ceiling(*resource).min(of_host);
            let personality = self.personality.upgrade().filter(|_| *resource == Resource::Memory);
            let total = self.totals.get(resource).map_or(ceiling, |total| ceiling.min(*total));
            let personality = personality.inspect(|it| it.set_memory_ceiling(total));
            let expected = personality.map_or(0, |it| it.expected_memory());
            Some((*resource, Reading { used, denials, expected, limit, ceiling }))
        };
        let memory_used = Control(&self.cgroups).memory().unwrap_or(0);
        Report {
            readings: self.totals.keys().filter_map(read).collect(),
            kernel: kernel_id(),
            host,
            allowed: host.within(state.ceiling(Resource::Memory), memory_used),
            memory_used,
        }
    }

    /// Changes the limits per node. One that is raised leaves the share as it is, until the home raises that too.
    ///
    /// # Errors
    /// As [`super::change`].
    pub(crate) fn limit(&self, wanted: &NewLimits) -> Result<Vec<String>, Failure> {
        let mut state = lock(&self.state);
        let per_node = per_resource(wanted.millicpus, wanted.memory, wanted.pids);
        let (mut limits, mut held) = (wanted.clone(), state.held.clone());
        for (resource, limit) in &per_node {
            if let Some(share) = held.get_mut(resource) {
                *share = (*share).min(*limit);
                resource.set(&mut limits, *share);
            }
        }
        let warnings = super::change(&self.cgroups, &limits)?;
        state.per_node.extend(per_node);
        state.held = held;
        if let Some(share) = state.held.get(&Resource::Memory) {
            self.write(&state, Resource::Memory, *share).map_err(Failure::new)?;
        }
        Ok(warnings)
    }

    fn apply(&self, state: &mut State, order: &Order) {
        let was_exhausted = std::mem::replace(&mut state.memory_exhausted, order.memory_exhausted);
        for (&resource, &share) in &order.limits {
            let held = state.held.get(&resource).copied();
            // Memory and tasks that were taken since the last report cannot be given back.
            let taken = (resource != Resource::Cpu).then(|| resource.measure(&self.cgroups));
            let taken = taken.flatten().map_or(0, |(used, _)| used).min(held.unwrap_or(u64::MAX));
            let limit = share.max(taken).min(state.ceiling(resource));
            let switches = resource == Resource::Memory && was_exhausted != order.memory_exhausted;
            if held == Some(limit) && !switches {
                continue;
            }
            match self.write(state, resource, limit) {
                Ok(()) => drop(state.held.insert(resource, limit)),
                // The report shows the home that the old share is still in force.
                Err(error) => log::debug!("{error}"),
            }
        }
        if let Some((machine, personality)) = order.machine.zip(self.personality.upgrade()) {
            personality.show_machine(machine);
        }
    }

    fn write(&self, state: &State, resource: Resource, limit: u64) -> Result<(), String> {
        if resource != Resource::Memory {
            let mut limits = NewLimits::default();
            resource.set(&mut limits, limit);
            return super::change(&self.cgroups, &limits).map(drop).map_err(|it| it.message);
        }
        let most =
            state.ceiling(resource).min(self.totals.get(&resource).copied().unwrap_or(limit));
        let may_grow_to = (limit < most && !state.memory_exhausted).then_some(most);
        let written = Control(&self.cgroups).limit_memory(limit, may_grow_to);
        written.map_err(|error| format!("{}: {}", resource.flag(), dvs_api::error::reason(&error)))
    }
}

impl State {
    fn ceiling(&self, resource: Resource) -> u64 {
        self.per_node.get(&resource).copied().unwrap_or(u64::MAX)
    }
}
