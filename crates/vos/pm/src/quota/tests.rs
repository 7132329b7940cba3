//! A model of the nodes' kernels, with lost messages and nodes that come and go.

use super::*;

const ROUND: u64 = 100;

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % bound
    }
}

struct Model {
    quota: Quota,
    /// Each node's demand and state.
    nodes: BTreeMap<u16, (u64, Reading)>,
    now: u64,
    random: Random,
    /// Percent of the messages that are lost.
    loss: u64,
    /// Microseconds of CPU time on all nodes.
    spent: u64,
}

impl Model {
    fn new(kind: Kind, total: u64, nodes: u16, seed: u64) -> Model {
        let (quota, random) = (Quota::new(kind, total), Random(seed));
        let mut model = Model { quota, nodes: BTreeMap::new(), now: 0, random, loss: 0, spent: 0 };
        (1..=nodes).for_each(|node| model.join(node));
        model.run(1);
        model
    }

    fn join(&mut self, node: u16) {
        let idle = Reading { used: 0, denials: 0, expected: 0, limit: 0, ceiling: u64::MAX };
        self.nodes.entry(node).or_insert((0, idle));
    }

    fn want(&mut self, node: u16, demand: u64) {
        self.nodes.entry(node).and_modify(|it| it.0 = demand);
    }

    fn limits(&self) -> Vec<u64> {
        self.nodes.values().map(|(_, it)| it.limit).collect()
    }

    fn arrives(&mut self) -> bool {
        self.random.below(100) >= self.loss
    }

    fn run(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.now += ROUND;
            self.consume();
            let mut readings: BTreeMap<_, _> =
                self.nodes.iter().map(|(n, it)| (*n, it.1)).collect();
            readings.retain(|_, _| self.arrives());
            self.quota.plan(self.now, &readings);
            self.order(Quota::is_lowering);
            self.quota.raise();
            self.order(|_, _| true);
        }
    }

    fn consume(&mut self) {
        for (demand, node) in self.nodes.values_mut() {
            let granted = (*demand).min(node.limit);
            node.denials += u64::from(granted < *demand);
            self.spent += granted * ROUND;
            node.used = match self.quota.kind {
                Kind::Rate => node.used + granted * ROUND,
                Kind::Amount => granted,
            };
        }
    }

    fn order(&mut self, to: fn(&Quota, u16) -> bool) {
        for number in self.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(limit) = self.quota.limit(number).filter(|_| to(&self.quota, number)) else {
                continue;
            };
            if !self.arrives() {
                continue;
            }
            let (demand, node) = self.nodes.get_mut(&number).unwrap();
            let before = node.limit;
            match self.quota.kind {
                // Usage may have grown since it was measured.
                Kind::Amount => node.limit = limit.max((*demand).min(before)),
                // A new limit begins a new period.
                Kind::Rate if limit != before => {
                    let extra = (*demand).min(before) * ROUND / 2;
                    (node.limit, node.used) = (limit, node.used + extra);
                    self.spent += extra;
                }
                Kind::Rate => {}
            }
            let in_force = node.limit;
            assert!(self.limits().iter().sum::<u64>() <= self.quota.total, "{:?}", self.quota);
            if self.arrives() {
                self.quota.confirm(number, in_force);
            }
        }
    }
}

#[test]
fn limits_stay_within_the_total_through_faults_and_follow_the_work_afterwards() {
    for (seed, kind) in (0..100).zip([Kind::Rate, Kind::Amount].into_iter().cycle()) {
        let mut model = Model::new(kind, 4000, 3, seed);
        model.loss = 20;
        for _ in 0..200 {
            let node = 1 + model.random.below(6) as u16;
            match model.random.below(10) {
                0 => model.join(node),
                1 if node > 1 => {
                    model.nodes.remove(&node);
                    model.quota.remove(node);
                }
                2..5 => model.want(node, 0),
                _ => {
                    let demand = model.random.below(5000);
                    model.want(node, demand);
                }
            }
            model.run(1);
        }
        model.loss = 0;
        (1..=6).for_each(|node| model.want(node, if node == 1 { 3600 } else { 0 }));
        model.run(50);
        assert!(model.limits()[0] >= 3600, "seed {seed}: {:?}", model.limits());
        assert!(model.limits().iter().all(|it| *it > 0), "seed {seed}: {:?}", model.limits());
    }
}

#[test]
fn cpu_time_is_within_a_tenth_of_the_total_while_the_work_moves() {
    for seed in 0..30 {
        let mut model = Model::new(Kind::Rate, 1500, 4, seed);
        for _ in 0..30 {
            let busy = 1 + model.random.below(15);
            (1..=4).for_each(|node| model.want(node, 2000 * (busy >> (node - 1) & 1)));
            model.run(20);
        }
        let rate = model.spent / model.now;
        assert!((1350..=1650).contains(&rate), "seed {seed}: {rate}");
    }
}

#[test]
fn an_idle_node_gets_an_equal_part_of_the_cpu_time_after_one_round() {
    let mut model = Model::new(Kind::Rate, 1000, 3, 0);
    model.want(1, 2000);
    model.run(30);
    assert!(model.limits()[0] > 900, "{:?}", model.limits());
    model.want(2, 2000);
    model.run(1);
    assert!(model.limits()[1] > 450, "{:?}", model.limits());
}

#[test]
fn what_a_node_cannot_use_goes_to_the_others() {
    for kind in [Kind::Rate, Kind::Amount] {
        let mut model = Model::new(kind, 3000, 2, 0);
        model.nodes.get_mut(&1).unwrap().1.ceiling = 500;
        model.run(1);
        assert_eq!(model.limits(), [500, 2500]);
    }
}

#[test]
fn an_idle_node_gets_room_for_what_it_expects() {
    let mut model = Model::new(Kind::Amount, 1000, 4, 0);
    model.want(1, 450);
    model.run(5);
    model.nodes.get_mut(&2).unwrap().1.expected = 450;
    model.run(1);
    assert!(model.limits()[..2].iter().all(|it| *it > 450), "{:?}", model.limits());
}

#[test]
fn an_amount_is_exhausted_only_when_the_nodes_together_use_it() {
    let mut model = Model::new(Kind::Amount, 1000, 3, 0);
    model.want(2, 900);
    model.run(5);
    assert!(model.limits()[1] >= 900 && !model.quota.is_exhausted());
    model.want(3, 900);
    model.run(5);
    assert!(model.quota.is_exhausted());
}

#[test]
fn idle_nodes_keep_a_reserve_while_another_one_takes_the_total() {
    let mut model = Model::new(Kind::Amount, 96_000, 3, 0);
    model.want(2, 96_000);
    while !model.quota.is_exhausted() {
        assert!(model.limits().iter().all(|it| *it >= 1000), "{:?}", model.limits());
        model.run(1);
    }
}
