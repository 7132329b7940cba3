//! Divides a container's total of one resource among its nodes, following their demand.
//!
//! Each round has two phases, so that the limits in force never add up to more than the total. [`Quota::plan`] lowers
//! the limits of the nodes that have too much. [`Quota::raise`] then hands out only what nodes have
//! [confirmed](Quota::confirm) as given back. A node that does not answer keeps what it may hold until it is removed.

use std::collections::BTreeMap;

/// The least CPU limit that the kernel enforces, in thousandths.
const MIN_MILLICPUS: u64 = 10;
/// Idle nodes together keep one part in so many of the CPU time, so that programs can start there.
const IDLE_CPU_PART: u64 = 32;
/// Limits change only if one of them is off by more than one part in so many.
const DEADBAND: u64 = 16;
/// Milliseconds over which excess CPU time is paid back.
const PAYBACK: u64 = 1000;
/// Milliseconds for which a node counts as growing after it last did.
const GROWTH_MEMORY: u64 = 2000;
/// Growing nodes get so many times more of the unused amount than all others together.
const GROWTH_WEIGHT: u64 = 4;
/// A total or a share is exhausted when less than one part in so many is unused.
const EXHAUSTED_PART: u64 = 32;

/// How a resource is consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// CPU time. Limits are in thousandths of a CPU, and usage is a counter of microseconds.
    Rate,
    /// Memory or tasks, which cannot be taken from a node that uses them.
    Amount,
}

/// One node's measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Reading {
    /// See [`Kind`].
    pub used: u64,
    /// A counter that rises when the limit holds a program back.
    pub denials: u64,
    /// How much more of an amount is about to be needed, such as for a process that migrates there.
    pub expected: u64,
    /// The limit in force.
    pub limit: u64,
    /// The most that the node can use, whatever its share.
    pub ceiling: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Node {
    /// The limit that the node is to apply.
    limit: u64,
    /// The highest limit that may be in force there.
    booked: u64,
    target: u64,
    /// The last reading and its time.
    last: Option<(u64, Reading)>,
    growing_until: u64,
}

/// What a node asks of one round.
struct Claim {
    node: u16,
    /// Granted before anything is divided.
    least: u64,
    /// Granted before any node gets more than it wants.
    wanted: u64,
    most: u64,
    weight: u64,
}

/// The division of one total.
#[derive(Debug, Clone)]
pub struct Quota {
    kind: Kind,
    total: u64,
    nodes: BTreeMap<u16, Node>,
    /// Microseconds of CPU time used beyond the total. The kernel grants a fresh period whenever a limit is written.
    debt: u64,
    planned: u64,
}

impl Quota {
    /// No node has a share yet.
    #[must_use]
    pub fn new(kind: Kind, total: u64) -> Quota {
        Quota { kind, total, nodes: BTreeMap::new(), debt: 0, planned: 0 }
    }

    /// Sets new targets from the readings of the nodes that answered, and lowers the limits that exceed them. An
    /// unknown node joins without a share. `now` is in milliseconds.
    pub fn plan(&mut self, now: u64, readings: &BTreeMap<u16, Reading>) {
        for node in readings.keys() {
            self.nodes.entry(*node).or_default();
        }
        let silent = self.nodes.iter().filter(|(node, _)| !readings.contains_key(node));
        let budget = self.total.saturating_sub(silent.map(|(_, it)| it.booked).sum());
        let targets = match self.kind {
            Kind::Rate => self.divide_rate(now, budget, readings),
            Kind::Amount => self.divide_amount(now, budget, readings),
        };
        for (number, node) in &mut self.nodes {
            node.target = targets.get(number).copied().unwrap_or(node.limit);
            node.limit = node.limit.min(node.target);
            node.last = readings.get(number).map(|reading| (now, *reading)).or(node.last);
        }
        self.planned = now;
    }

    /// Whether a node has yet to confirm a lower limit.
    #[must_use]
    pub fn is_lowering(&self, node: u16) -> bool {
        self.nodes.get(&node).is_some_and(|it| it.limit < it.booked)
    }

    /// A node has answered its latest order with the limit in force, which is higher than ordered if its usage has grown.
    pub fn confirm(&mut self, node: u16, limit: u64) {
        if let Some(node) = self.nodes.get_mut(&node) {
            (node.limit, node.booked) = (limit, limit);
        }
    }

    /// Raises limits toward their targets, as far as the total is free. The smallest shares come first.
    pub fn raise(&mut self) {
        let mut free = self.total.saturating_sub(self.nodes.values().map(|it| it.booked).sum());
        let mut nodes: Vec<&mut Node> = self.nodes.values_mut().collect();
        nodes.sort_by_key(|it| it.booked);
        for node in nodes {
            let more = node.target.saturating_sub(node.booked).min(free);
            free -= more;
            node.booked += more;
            node.limit = node.limit.max(node.target.min(node.booked));
        }
    }

    /// The limit that a node is to apply.
    #[must_use]
    pub fn limit(&self, node: u16) -> Option<u64> {
        self.nodes.get(&node).map(|it| it.limit)
    }

    /// A node is gone, and its share is free.
    pub fn remove(&mut self, node: u16) {
        self.nodes.remove(&node);
    }

    /// Whether the nodes use nearly all of an amount, so that waiting for a larger share is futile.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        let used: u64 = self.nodes.values().filter_map(|it| Some(it.last?.1.used)).sum();
        is_nearly(used, self.total)
    }

    /// Every node keeps what it uses. The rest is headroom, mostly for the nodes that grow.
    fn divide_amount(
        &mut self,
        now: u64,
        budget: u64,
        readings: &BTreeMap<u16, Reading>,
    ) -> BTreeMap<u16, u64> {
        let unused = budget.saturating_sub(readings.values().map(|it| it.used).sum());
        // The end of the total is divided equally, so that every node can still start a small program.
        let reserve = unused.min(self.total / EXHAUSTED_PART) / readings.len().max(1) as u64;
        let mut claims = Vec::new();
        for (number, node) in &mut self.nodes {
            let Some(reading) = readings.get(number) else { continue };
            let grows = node.last.is_some_and(|(_, last)| {
                let headroom = node.limit.saturating_sub(last.used);
                reading.denials > last.denials || reading.used > last.used + headroom / 4
            });
            if grows || node.limit > 0 && is_nearly(reading.used, node.limit) {
                node.growing_until = now + GROWTH_MEMORY;
            }
            let growth_weight = GROWTH_WEIGHT * readings.len() as u64;
            let weight = if now < node.growing_until { growth_weight } else { 1 };
            let most = reading.ceiling;
            let least = reading.used + reserve.min(most.saturating_sub(reading.used));
            let wanted = reading.used + reading.expected;
            claims.push(Claim { node: *number, least, wanted, most, weight });
        }
        let targets = divide(budget, &claims);
        let headroom = |claim: &Claim, target: u64| target - claim.least;
        self.unless_settled(&claims, targets, headroom)
    }

    /// Throttled nodes get equal parts of what the others do not use.
    fn divide_rate(
        &mut self,
        now: u64,
        budget: u64,
        readings: &BTreeMap<u16, Reading>,
    ) -> BTreeMap<u16, u64> {
        let least =
            (self.total / IDLE_CPU_PART / self.nodes.len().max(1) as u64).max(MIN_MILLICPUS);
        let mut claims = Vec::new();
        for (number, node) in &self.nodes {
            let Some(reading) = readings.get(number) else { continue };
            let wanted = node.last.map_or(0, |(then, last)| {
                let spent = reading.used.saturating_sub(last.used);
                self.debt += spent;
                let rate = spent / now.saturating_sub(then).max(1);
                if reading.denials > last.denials { u64::MAX } else { rate + rate / DEADBAND }
            });
            claims.push(Claim { node: *number, least, wanted, most: reading.ceiling, weight: 1 });
        }
        let earned = self.total.saturating_mul(now.saturating_sub(self.planned));
        self.debt = self.debt.saturating_sub(earned).min(self.total * PAYBACK / 2);
        let targets = divide(budget.saturating_sub(self.debt / PAYBACK), &claims);
        self.unless_settled(&claims, targets, |_, target| target)
    }

    /// Drops the targets if every limit is already near its own, relative to `scale`.
    fn unless_settled(
        &self,
        claims: &[Claim],
        targets: Vec<u64>,
        scale: fn(&Claim, u64) -> u64,
    ) -> BTreeMap<u16, u64> {
        let is_settled = claims.iter().zip(&targets).all(|(claim, target)| {
            let limit = self.limit(claim.node).unwrap_or(0);
            limit >= claim.least && limit.abs_diff(*target) <= scale(claim, *target) / DEADBAND
        });
        claims.iter().map(|it| it.node).zip(targets).filter(|_| !is_settled).collect()
    }
}

fn is_nearly(used: u64, limit: u64) -> bool {
    used >= limit - limit / EXHAUSTED_PART
}

/// Grants every claim its least, then what it wants, then its most, in proportion to the weights.
fn divide(budget: u64, claims: &[Claim]) -> Vec<u64> {
    let mut shares: Vec<u64> = claims.iter().map(|it| it.least).collect();
    let mut left = budget.saturating_sub(shares.iter().sum());
    let bounds: [fn(&Claim) -> u64; 2] = [|it| it.wanted.min(it.most), |it| it.most];
    for bound in bounds {
        let mut open: Vec<_> = claims.iter().zip(&mut shares).collect();
        // Claims that are satisfied early leave their part to the later ones.
        open.sort_by_key(|(claim, share)| bound(claim).saturating_sub(**share) / claim.weight);
        let mut weights: u64 = claims.iter().map(|it| it.weight).sum();
        for (claim, share) in open {
            let part = (u128::from(left) * u128::from(claim.weight) / u128::from(weights)) as u64;
            let more = part.min(bound(claim).saturating_sub(*share));
            (*share, left, weights) = (*share + more, left - more, weights - claim.weight);
        }
    }
    shares
}

#[cfg(test)]
mod tests;
