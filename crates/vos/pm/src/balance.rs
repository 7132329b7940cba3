//! Decides which running process moves to which node.
//!
//! The container's home samples all nodes and passes the samples to [`Balancer::observe`], which returns the moves
//! to start. Times are milliseconds of one steady clock. Speeds and demands are in thousandths of a CPU.
//!
//! | Cause | Condition |
//! |---|---|
//! | [`Cause::Cpu`] | A node has been overloaded for a while, and the process would run clearly faster elsewhere |
//! | [`Cause::Memory`] | A node has been short of memory for a while, and another one has room to spare |
//! | [`Cause::Undo`] | A process that was moved for CPU or placed on trial is active, but gets less done than on the node that it left |

use crate::messages::Load;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

/// Demands and rates are averages over about this time.
const WINDOW: u64 = 1000;
/// How long a node must be overloaded before a process leaves it.
const OVERLOAD_DELAY: u64 = 300;
/// How long a node must be short of memory before a process leaves it.
const SHORTAGE_DELAY: u64 = 1000;
/// A move must promise this percentage of the present speed.
const MIN_GAIN: u64 = 125;
/// A move is undone if the process does less than this percentage of its earlier work.
const UNDO_BELOW: u64 = 70;
/// Calls per second above which a slow process is waiting for others, rather than idle.
const ACTIVE_CALLS: u64 = 20;
/// For at most this long after a move, a process whose memory grows is taken to be loading code into cold caches.
const WARM_UP: u64 = 60_000;
/// Growth by this many bytes within a second, or within [`WARM_UP_CPU`], counts as loading code.
const WARM_UP_GROWTH: u64 = 128 << 10;
/// The CPU time without growth that ends the warm-up. Real time would not do: a busy file server can delay loading.
const WARM_UP_CPU: u64 = 50;
/// The assumed cost of one call after a move, in microseconds of the CPU of the node that the process has left.
const CALL_COST: u64 = 500;
/// The assumed CPU time of moving an empty process.
const MOVE_COST: u64 = 40;
/// The assumed bytes that a move copies in a millisecond.
const COPY_RATE: u64 = 200_000;
/// For this long after a job has ended, others are expected to end too, and placement to even the load.
const TURNOVER: u64 = 5000;
/// A node is short of memory if less than this percentage is free.
const SHORT_BELOW: u64 = 10;
/// A destination must keep this percentage of its memory free.
const RESERVE: u64 = 20;
/// How long a process stays after a move.
const COOLDOWN: u64 = 2000;
/// How long a process stays after its first refused or undone move. Each further one doubles the time.
const BACKOFF: u64 = 5000;
/// The backoff stops growing after this many failures.
const MAX_DOUBLINGS: u32 = 6;
/// Most moves that run at a time.
const MAX_MOVES: usize = 8;
/// A process is forgotten when it has been missing from this many observations.
const MAX_MISSES: u32 = 3;

/// The memory that a container can use on one node, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Memory {
    /// What is still available.
    pub free: u64,
    /// What is available at most.
    pub total: u64,
}

impl Memory {
    fn is_short(self) -> bool {
        self.free < self.total / 100 * SHORT_BELOW
    }

    fn has_room_for(self, bytes: u64) -> bool {
        self.free.saturating_sub(bytes) > self.total / 100 * RESERVE
    }
}

/// One process at one instant. The counters may restart when it moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Process {
    /// Its pid in the container.
    pub pid: u32,
    /// Its threads that run or want to.
    pub running: u32,
    /// Its CPU time in user mode so far.
    pub user_time: u64,
    /// Its reads, writes and waits so far.
    pub calls: u64,
    /// Its private memory.
    pub bytes: u64,
    /// Only processes without children are moved.
    pub has_children: bool,
}

/// What one node has measured.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sample {
    /// The CPUs of its host, in thousandths.
    pub host_millicpus: u32,
    /// Its memory.
    pub memory: Memory,
    /// Its processes.
    pub processes: Vec<Process>,
}

/// Why a process moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// Its node is overloaded.
    Cpu,
    /// Its node is short of memory.
    Memory,
    /// Its last move made it slower.
    Undo,
}

impl std::fmt::Display for Cause {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Cause::Cpu => "overload",
            Cause::Memory => "memory shortage",
            Cause::Undo => "slower after its last move",
        })
    }
}

/// A move to start. Its end must be reported with [`Balancer::finished`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The process.
    pub pid: u32,
    /// Its node.
    pub from: u16,
    /// The destination.
    pub to: u16,
    /// The reason.
    pub cause: Cause,
}

/// What is known of a process.
#[derive(Debug, Default)]
struct Tracked {
    node: u16,
    /// The samples of the last [`WINDOW`] on this node, and the one before.
    history: VecDeque<(u64, Process)>,
    misses: u32,
    /// A running move, and the work rate before it.
    moving: Option<(Move, u64)>,
    /// The node that it left for CPU, and its work rate there.
    before: Option<(u16, u64)>,
    /// The end of its [`WARM_UP`].
    warm_up_end: u64,
    /// Its sample when it had last grown by [`WARM_UP_GROWTH`], or had arrived.
    last_growth: Process,
    /// Since when it has been slower than before its last move.
    slow_since: Option<u64>,
    /// After a refused return, the earliest time of the next attempt.
    next_undo_at: u64,
    /// Its demand before its last move, for as long as it waits for cold caches and so shows less.
    reserved: u64,
    stays_until: u64,
    failures: u32,
    is_exempt: bool,
    /// The balancer has moved it to `node`.
    is_moved: bool,
}

impl Tracked {
    fn record(&mut self, node: u16, now: u64, process: Process) {
        // A process that has been recalled would probably be recalled again.
        if self.node != node && std::mem::take(&mut self.is_moved) {
            self.back_off(now);
        }
        if self.node != node || process.user_time < self.latest().user_time {
            self.history.clear();
        }
        if self.history.is_empty() || process.bytes >= self.last_growth.bytes + WARM_UP_GROWTH {
            self.last_growth = process;
        }
        // Growth after an exec counts from its lower size.
        self.last_growth.bytes = self.last_growth.bytes.min(process.bytes);
        (self.node, self.misses) = (node, 0);
        self.history.push_back((now, process));
        while self.history.get(1).is_some_and(|(time, _)| time + WINDOW <= now) {
            self.history.pop_front();
        }
        let is_quiet = self.span() >= OVERLOAD_DELAY && self.rate(|it| it.calls) < ACTIVE_CALLS;
        if is_quiet || self.is_warm(now) {
            self.reserved = 0;
        }
        self.slow_since = self.is_slower(now).then(|| self.slow_since.unwrap_or(now));
    }

    fn is_warm(&self, now: u64) -> bool {
        let has_worked = self.latest().user_time >= self.last_growth.user_time + WARM_UP_CPU;
        now >= self.warm_up_end || has_worked && self.rate(|it| it.bytes) < WARM_UP_GROWTH
    }

    fn latest(&self) -> Process {
        self.history.back().map(|it| it.1).unwrap_or_default()
    }

    fn span(&self) -> u64 {
        self.history.back().zip(self.history.front()).map_or(0, |(last, first)| last.0 - first.0)
    }

    /// The growth of a counter per second.
    fn rate(&self, counter: fn(&Process) -> u64) -> u64 {
        let first = self.history.front().map_or(0, |it| counter(&it.1));
        counter(&self.latest()).saturating_sub(first).saturating_mul(1000) / self.span().max(1)
    }

    /// The CPUs that it would use if it had them.
    fn demand(&self) -> u64 {
        let running: u64 = self.history.iter().map(|it| u64::from(it.1.running)).sum();
        (running * 1000 / self.history.len().max(1) as u64).max(self.reserved)
    }

    fn may_move(&self, now: u64) -> bool {
        let is_free = self.moving.is_none() && !self.is_exempt && self.misses == 0;
        is_free && now >= self.stays_until && !self.latest().has_children
    }

    /// Whether running at the speed `after` saves more than a move costs.
    ///
    /// A process tends to run as long again as it has run. CPU time up to `job_length` does not count: jobs end at that age.
    fn move_pays(&self, (before, after): (u64, u64), job_length: u64) -> bool {
        let user_time = self.latest().user_time;
        let saved =
            user_time.saturating_sub(job_length) * after.saturating_sub(before) / after.max(1);
        self.span() >= OVERLOAD_DELAY && saved >= self.move_cost()
    }

    /// The CPU time that its move takes.
    fn move_cost(&self) -> u64 {
        MOVE_COST + self.latest().bytes / COPY_RATE
    }

    /// Its speed on a node where each thread gets `speed`, if its calls go back to a node with `source_speed`.
    fn speed_with_traffic(&self, speed: u64, source_speed: u64) -> u64 {
        let calls = self.rate(|it| it.calls).saturating_mul(1000);
        let waiting = (calls / self.rate(|it| it.user_time).max(1)).saturating_mul(CALL_COST);
        let waiting = waiting.saturating_mul(1000) / source_speed.max(1);
        // Both terms are microseconds per second of work.
        1_000_000_000 / (1_000_000_000 / speed.max(1)).saturating_add(waiting)
    }

    /// Whether it is active, and gets less done than on the node that it has left.
    fn is_slower(&self, now: u64) -> bool {
        let Some((node, before)) = self.before else { return false };
        let is_measured = node != self.node && self.span() >= WINDOW * 3 / 4 && self.is_warm(now);
        is_measured
            && self.rate(|it| it.user_time) * 100 < before * UNDO_BELOW
            && self.rate(|it| it.calls) >= ACTIVE_CALLS
    }

    /// The node to go back to, once it has lost as much work as the way back costs.
    fn regret(&self, now: u64) -> Option<u16> {
        let ((node, before), since) = self.before.zip(self.slow_since)?;
        let lost = before.saturating_sub(self.rate(|it| it.user_time)) * (now - since) / 1000;
        (lost >= self.move_cost() && now >= self.next_undo_at).then_some(node)
    }

    fn back_off(&mut self, now: u64) {
        self.stays_until = now + (BACKOFF << self.failures.min(MAX_DOUBLINGS));
        self.failures += 1;
    }
}

/// A node as it will be when the running moves have ended.
#[derive(Debug, Clone, Copy)]
struct Node {
    millicpus: u64,
    demand: u64,
    memory: Memory,
    /// Its kernel, if it may use all CPUs of that. Nothing is gained by a move between two such nodes.
    whole_host: Option<u64>,
}

impl Node {
    fn of(load: Load, host_millicpus: u32, memory: Memory) -> Node {
        let whole_host = (load.millicpus >= host_millicpus).then_some(load.kernel);
        let demand = u64::from(load.rivals) * 1000;
        Node { millicpus: load.millicpus.into(), demand, memory, whole_host }
    }

    /// The share of a CPU that each thread gets with this much more demand.
    fn speed(&self, more: u64) -> u64 {
        (self.millicpus * 1000 / (self.demand + more).max(1000)).min(1000)
    }

    /// The speed that a process with this demand would get on `other`, if that has CPUs of its own.
    fn speed_on(&self, other: &Node, demand: u64) -> u64 {
        let is_same = self.whole_host.is_some() && self.whole_host == other.whole_host;
        if is_same { 0 } else { other.speed(demand) }
    }

    fn gains(&self, speed: u64) -> bool {
        speed * 100 > self.speed(0) * MIN_GAIN
    }

    /// Whether a thread would run clearly faster on one of the nodes. A drained node keeps its processes.
    fn is_overloaded<'a>(&self, mut all: impl Iterator<Item = &'a Node>) -> bool {
        self.millicpus > 0 && all.any(|other| self.gains(self.speed_on(other, 1000)))
    }
}

/// Whether the reported loads are so uneven that sampling is worthwhile. Hosts are taken to have these CPUs.
#[must_use]
pub fn is_uneven(loads: &BTreeMap<u16, Load>, host_millicpus: u32) -> bool {
    let node = |load: &Load| {
        let node = Node::of(*load, host_millicpus, Memory::default());
        Node { demand: node.demand + u64::from(load.runnable) * 1000, ..node }
    };
    let nodes: Vec<Node> = loads.values().map(node).collect();
    let mut busy = loads.values().zip(&nodes).filter(|(load, _)| load.runnable > 0);
    busy.any(|(_, node)| node.is_overloaded(nodes.iter()))
}

/// The balancer of one container.
#[derive(Debug, Default)]
pub struct Balancer {
    processes: BTreeMap<u32, Tracked>,
    overloaded_since: BTreeMap<u16, u64>,
    short_since: BTreeMap<u16, u64>,
    /// The jobs that have ended within [`TURNOVER`]: when, and the most CPU time of one.
    ended: VecDeque<(u64, u64)>,
}

/// Notes whether a condition holds for a node. True once it has held for `delay`.
fn has_lasted(
    since: &mut BTreeMap<u16, u64>,
    node: u16,
    holds: bool,
    now: u64,
    delay: u64,
) -> bool {
    if !holds {
        since.remove(&node);
    }
    holds && now >= *since.entry(node).or_insert(now) + delay
}

impl Balancer {
    /// Takes the loads and samples of the nodes that have answered. Returns the moves to start.
    pub fn observe(&mut self, now: u64, samples: &BTreeMap<u16, (Load, Sample)>) -> Vec<Move> {
        self.record(now, samples);
        let mut nodes = self.nodes(samples);
        let mut moves = Vec::new();
        let regrets = self.processes.iter().filter(|(_, it)| it.moving.is_none() && it.misses == 0);
        let regrets: Vec<_> =
            regrets.filter_map(|(pid, it)| Some((*pid, it.node, it.regret(now)?))).collect();
        for (pid, from, to) in regrets {
            let bytes = self.processes[&pid].latest().bytes;
            if nodes.get(&to).is_some_and(|it| it.millicpus > 0 && it.memory.has_room_for(bytes)) {
                moves.extend(self.start(&mut nodes, Move { pid, from, to, cause: Cause::Undo }));
            }
        }
        for from in samples.keys().copied() {
            let is_short = nodes[&from].memory.is_short();
            if has_lasted(&mut self.short_since, from, is_short, now, SHORTAGE_DELAY) {
                let chosen = self.for_memory(now, from, &nodes);
                moves.extend(chosen.and_then(|it| self.start(&mut nodes, it)));
            }
            let is_overloaded = nodes[&from].is_overloaded(nodes.values());
            if has_lasted(&mut self.overloaded_since, from, is_overloaded, now, OVERLOAD_DELAY) {
                while let Some(started) =
                    self.for_cpu(now, from, &nodes).and_then(|it| self.start(&mut nodes, it))
                {
                    moves.push(started);
                }
            }
        }
        moves
    }

    /// Reports the end of a move.
    pub fn finished(&mut self, now: u64, pid: u32, has_moved: bool) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let Some((step, rate)) = process.moving.take() else { return };
        process.stays_until = now + COOLDOWN;
        if !has_moved || step.cause == Cause::Undo {
            process.back_off(now);
        }
        if has_moved {
            (process.node, process.warm_up_end) = (step.to, now + WARM_UP);
            (process.reserved, process.is_moved) = (process.demand(), true);
            process.history.clear();
            process.slow_since = None;
            process.before = (step.cause == Cause::Cpu).then_some((step.from, rate));
        } else if step.cause == Cause::Undo {
            process.next_undo_at = process.stays_until;
        }
    }

    /// Judges a worker that `origin` places like one that has moved from there.
    ///
    /// Its earlier speed is taken to be its share of the origin, had that kept one worker for each CPU of all nodes.
    pub fn begin_trial(&mut self, now: u64, pid: u32, origin: u16, loads: &BTreeMap<u16, Load>) {
        let workers: u64 = loads.values().map(|it| u64::from(it.millicpus.div_ceil(1000))).sum();
        let speed = loads.get(&origin).map_or(0, |it| u64::from(it.millicpus)) / workers.max(1);
        let (before, warm_up_end) = (Some((origin, speed)), now + WARM_UP);
        let worker =
            Tracked { node: origin, before, warm_up_end, reserved: 1000, ..Tracked::default() };
        self.processes.insert(pid, worker);
    }

    /// Leaves a process where the user has put it, for the rest of its life.
    pub fn exempt(&mut self, pid: u32) {
        let process = self.processes.entry(pid).or_default();
        (process.is_exempt, process.before, process.misses) = (true, None, 0);
    }

    /// Whether a decision is near, so that the next samples should follow soon.
    #[must_use]
    pub fn is_alert(&self, now: u64) -> bool {
        let is_pending = |since: &u64| now < since + 2 * SHORTAGE_DELAY;
        let is_fresh = |it: &Tracked| it.before.is_some() && now < it.stays_until;
        self.short_since.values().any(is_pending)
            || self.processes.values().any(|it| it.moving.is_some() || is_fresh(it))
    }

    /// Whether jobs have ended recently, as in a build. Uneven loads are then normal and brief.
    #[must_use]
    pub fn has_turnover(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Whether some move may still be undone.
    #[must_use]
    pub fn watches_moves(&self) -> bool {
        self.processes.values().any(|it| it.before.is_some())
    }

    fn record(&mut self, now: u64, samples: &BTreeMap<u16, (Load, Sample)>) {
        self.processes.values_mut().for_each(|it| it.misses += 1);
        for (node, (_, sample)) in samples {
            for process in &sample.processes {
                let tracked = self.processes.entry(process.pid).or_default();
                // During a move, a process shows on both nodes or on neither.
                if tracked.moving.is_none() {
                    tracked.record(*node, now, *process);
                }
            }
        }
        let has_ended =
            |it: &&Tracked| it.misses == 1 && it.moving.is_none() && samples.contains_key(&it.node);
        let longest =
            self.processes.values().filter(has_ended).map(|it| it.latest().user_time).max();
        self.ended.extend(longest.filter(|it| *it >= MOVE_COST).map(|it| (now, it)));
        self.ended.retain(|(time, _)| now < time + TURNOVER);
        self.processes.retain(|_, it| it.moving.is_some() || it.misses < MAX_MISSES);
        for since in [&mut self.overloaded_since, &mut self.short_since] {
            since.retain(|node, _| samples.contains_key(node));
        }
    }

    fn nodes(&self, samples: &BTreeMap<u16, (Load, Sample)>) -> BTreeMap<u16, Node> {
        let node = |(load, it): &(Load, Sample)| Node::of(*load, it.host_millicpus, it.memory);
        let mut nodes: BTreeMap<_, _> = samples.iter().map(|(id, it)| (*id, node(it))).collect();
        for process in self.processes.values().filter(|it| it.moving.is_some() || it.misses == 0) {
            nodes.entry(process.node).and_modify(|it| it.demand += process.demand());
            process.moving.inspect(|(step, _)| account(&mut nodes, step, process));
        }
        nodes
    }

    fn candidates(&self, now: u64, node: u16) -> impl Iterator<Item = (u32, &Tracked)> {
        let all = self.processes.iter().map(|(pid, it)| (*pid, it));
        all.filter(move |(_, it)| it.node == node && it.may_move(now))
    }

    /// The move that gains most speed; of equal ones, that of the smallest process.
    fn for_cpu(&self, now: u64, from: u16, nodes: &BTreeMap<u16, Node>) -> Option<Move> {
        let source = nodes[&from];
        let job_length = 2 * self.ended.iter().map(|(_, user_time)| *user_time).max().unwrap_or(0);
        let busy = self.candidates(now, from).filter(|(_, it)| it.latest().running > 0);
        let options = busy.filter_map(|(pid, process)| {
            let (demand, bytes) = (process.demand(), process.latest().bytes);
            let roomy = nodes.iter().filter(|(_, it)| it.memory.has_room_for(bytes));
            let speeds = roomy.map(|(to, it)| (source.speed_on(it, demand), Reverse(*to)));
            let (speed, Reverse(to)) = speeds.max()?;
            let speed = process.speed_with_traffic(speed, source.speed(0));
            let step = Move { pid, from, to, cause: Cause::Cpu };
            let pays =
                source.gains(speed) && process.move_pays((source.speed(0), speed), job_length);
            (to != from && pays).then_some((speed * demand.min(1000), bytes, step))
        });
        options.max_by_key(|(gain, bytes, _)| (*gain, Reverse(*bytes))).map(|it| it.2)
    }

    /// The move of the largest process that fits elsewhere and relieves its node noticeably.
    fn for_memory(&self, now: u64, from: u16, nodes: &BTreeMap<u16, Node>) -> Option<Move> {
        let source = nodes[&from];
        let open = nodes.iter().filter(|(_, it)| it.millicpus > 0 && source.millicpus > 0);
        let (to, target) = open.max_by_key(|(_, it)| it.memory.free)?;
        let sizes = self.candidates(now, from).map(|(pid, it)| (it.latest().bytes, pid));
        let helps = |bytes| bytes >= source.memory.total / 100 && target.memory.has_room_for(bytes);
        let (_, pid) = sizes.filter(|(bytes, _)| helps(*bytes)).max()?;
        (*to != from).then_some(Move { pid, from, to: *to, cause: Cause::Memory })
    }

    fn start(&mut self, nodes: &mut BTreeMap<u16, Node>, step: Move) -> Option<Move> {
        if self.processes.values().filter(|it| it.moving.is_some()).count() >= MAX_MOVES {
            return None;
        }
        let process = self.processes.get_mut(&step.pid)?;
        process.moving = Some((step, process.rate(|it| it.user_time)));
        account(nodes, &step, process);
        Some(step)
    }
}

/// Counts a process at the destination of its move.
fn account(nodes: &mut BTreeMap<u16, Node>, step: &Move, process: &Tracked) {
    let (demand, bytes) = (process.demand(), process.latest().bytes);
    nodes.entry(step.from).and_modify(|it| {
        it.demand = it.demand.saturating_sub(demand);
        it.memory.free = it.memory.free.saturating_add(bytes);
    });
    nodes.entry(step.to).and_modify(|it| {
        it.demand += demand;
        it.memory.free = it.memory.free.saturating_sub(bytes);
    });
}

#[cfg(test)]
mod simulation;
