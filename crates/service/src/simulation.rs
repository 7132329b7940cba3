//! The registry and the reconciler against simulated hosts, with late reports, lost plans and changing leaders.

use crate::reconciler::Reconciler;
use crate::registry::{Plan, Registry};
use crate::report::{Observed, Report};
use dvs_api::protocol::{ShareMode, ShareOption};
use dvs_api::service::*;
use dvs_store::portable::{export, local_volumes};
use dvs_store::record::Record;
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(250);
const CAPACITY: u64 = 4000;

struct Cluster {
    random: StdRng,
    now: Duration,
    registry: Registry,
    leader: Reconciler,
    /// The plan of a former leader, which may yet be committed.
    late: Option<Plan>,
    hosts: BTreeMap<u16, Report>,
    live: BTreeSet<u16>,
    /// The versions whose replicas exit.
    broken: BTreeSet<u64>,
    /// Where each replica was started.
    started: BTreeMap<u64, u16>,
    template: Template,
}

impl Cluster {
    fn new(seed: u64, replicas: u32, change: impl FnOnce(&mut Spec)) -> Cluster {
        Cluster::with_template(seed, replicas, Template::default(), change)
    }

    fn with_template(
        seed: u64,
        replicas: u32,
        template: Template,
        change: impl FnOnce(&mut Spec),
    ) -> Cluster {
        let host = |node| {
            (
                node,
                Report {
                    name: format!("n{node}"),
                    capacity: Resources { millicpus: CAPACITY, memory: 1 << 30 },
                    ..Report::default()
                },
            )
        };
        let (now, mut registry, leader, late, broken, started, mut spec): (
            _,
            Registry,
            _,
            _,
            _,
            _,
            Spec,
        ) = Default::default();
        (spec.scaling.min, spec.scaling.max, spec.update.monitor) = (replicas, replicas, 4 * TICK);
        change(&mut spec);
        registry.edit("web", Edit::Create(Box::new(spec), template.clone())).unwrap();
        Cluster {
            random: StdRng::seed_from_u64(seed),
            now,
            registry,
            leader,
            late,
            hosts: [1, 2, 3].map(host).into(),
            live: [1, 2, 3].into(),
            broken,
            started,
            template,
        }
    }

    fn web(&self) -> &Service {
        &self.registry.services["web"]
    }

    fn update(&mut self, is_broken: bool) {
        let Service { edits, current, .. } = self.web().clone();
        self.registry
            .edit(
                "web",
                Edit::Update {
                    edits,
                    spec: Box::new(current.spec),
                    template: Some(self.template.clone()),
                },
            )
            .unwrap();
        self.broken.extend(is_broken.then_some(self.web().current.number));
    }

    fn scale(&mut self, count: u32) {
        self.registry.edit("web", Edit::Scale(count, count)).unwrap();
    }

    fn tick(&mut self) {
        self.now += TICK;
        for node in self.live.clone() {
            if self.random.random_bool(0.8) {
                self.run_host(node);
            }
        }
        self.leader
            .set_members(self.hosts.iter().map(|(node, it)| (*node, it.name.clone())).collect());
        let plan =
            self.leader.plan(&self.registry, &self.live, self.now, &mut || self.random.random());
        let mut plans = [plan, self.late.take()];
        if plans[0].is_some() && self.random.random_bool(0.1) {
            (self.leader, self.late) = (Reconciler::default(), plans[0].take());
        }
        plans.rotate_left(self.random.random_range(0..2));
        plans.into_iter().flatten().for_each(|plan| self.registry.apply(plan));
        self.registry.services.values().for_each(check_limits);
    }

    fn run_host(&mut self, node: u16) {
        let host = self.hosts.get_mut(&node).unwrap();
        let before = std::mem::take(&mut host.replicas);
        for replica in
            self.registry.services.values().flat_map(|it| &it.replicas).filter(|it| it.is_on(node))
        {
            assert_eq!(*self.started.entry(replica.id).or_insert(node), node);
            host.volumes.extend(local_volumes(&self.template.record).into_iter().map(|it| it.name));
            let observed = match before.get(&replica.id) {
                _ if !replica.is_active() => Observed::Gone,
                Some(Observed::Starting) if self.broken.contains(&replica.version) => {
                    Observed::Failed("exited".into())
                }
                Some(Observed::Starting) => Observed::Ready,
                other => other.cloned().unwrap_or_default(),
            };
            host.replicas.insert(replica.id, observed);
        }
        self.leader.report(node, host.clone(), self.now);
    }

    fn run(&mut self, ticks: u32, check: impl Fn(&Service)) {
        for _ in 0..ticks {
            self.tick();
            self.registry.services.values().for_each(&check);
        }
    }

    /// Runs long enough for any update, and returns the ready replicas of each host.
    fn settle(&mut self) -> [usize; 3] {
        self.run(300, |_| {});
        [1, 2, 3].map(|node| self.web().ready().filter(|it| it.is_on(node)).count())
    }

    fn assert_converged(&self, version: u64) {
        assert_eq!(self.web().progress(), Progress::Converged, "{:#?}", self.web());
        assert!(self.web().ready().all(|it| it.version == version), "{:#?}", self.web());
    }
}

fn check_limits(service: &Service) {
    let running = || service.replicas.iter().filter(|it| it.is_running());
    for node in 1..=3 {
        assert!(
            service.is_removed
                || running()
                    .filter(|it| it.is_on(node))
                    .map(|it| it.reservation.millicpus)
                    .sum::<u64>()
                    <= CAPACITY
        );
    }
    for replica in running().filter(|it| it.is_active()) {
        let sharing = running().filter(|it| {
            it.slot == replica.slot && (it.is_active() || service.current.spec.stops_first())
        });
        assert!(
            sharing.count() <= if service.current.spec.stops_first() { 1 } else { 2 },
            "{service:#?}"
        );
    }
}

#[test]
fn updates_and_drains_keep_the_capacity() {
    dvs_sim::seeds::run("updates_and_drains", 1000, |seed| {
        let (count, parallelism, stops_first) =
            (1 + seed as usize % 7, 1 + seed as usize % 3, seed % 2 == 0);
        let mut cluster = Cluster::new(seed, count as u32, |it| {
            (it.update.parallelism, it.update.order) =
                (parallelism as u32, stops_first.then_some(Order::StopFirst));
        });
        let check = |service: &Service| {
            assert!(
                service.ready().count() + if stops_first { parallelism } else { 0 } >= count,
                "{service:#?}"
            );
            assert!(
                service.replicas.iter().filter(|it| it.is_running()).count() <= count + parallelism,
                "{service:#?}"
            );
        };
        assert_eq!(cluster.settle().into_iter().max(), Some(count.div_ceil(3)));
        for (is_broken, rollout) in [(false, Rollout::Completed), (true, Rollout::RolledBack)] {
            cluster.update(is_broken);
            cluster.run(200, check);
            cluster.assert_converged(2);
            assert_eq!(cluster.web().rollout, rollout);
        }
        cluster.hosts.get_mut(&1).unwrap().is_drained = true;
        cluster.run(100, check);
        assert!(!cluster.web().ready().any(|it| it.is_on(1)));
        cluster.hosts.get_mut(&1).unwrap().is_drained = false;
        cluster.run(20, check);
        cluster.update(false);
        assert_eq!(cluster.settle().into_iter().max(), Some(count.div_ceil(3)));
    });
}

#[test]
fn any_history_of_faults_converges() {
    dvs_sim::seeds::run("any_history", 1000, |seed| {
        let mut cluster = Cluster::new(seed, 3, |it| {
            (it.reservation.millicpus, it.is_exclusive, it.update.parallelism) =
                (CAPACITY / 2, seed % 2 == 0, seed as u32 % 5);
            it.update.on_failure =
                [FailureAction::Rollback, FailureAction::Pause, FailureAction::Continue]
                    [seed as usize % 3];
        });
        for _ in 0..400 {
            let (node, count) =
                (cluster.random.random_range(1..=3), cluster.random.random_range(0..=6));
            let host = cluster.hosts.get_mut(&node).unwrap();
            match cluster.random.random_range(0..60) {
                0 => cluster.live.retain(|it| *it != node),
                1..=3 => cluster.live.extend([node]),
                4 => host.is_drained = count < 2,
                5 => host.replicas.values_mut().for_each(|it| *it = Observed::Gone),
                6 => host
                    .replicas
                    .values_mut()
                    .take(1)
                    .for_each(|it| *it = Observed::Failed("killed".into())),
                7 => cluster.update(count < 2),
                8 => cluster.registry.edit("web", Edit::Scale(count, count)).unwrap(),
                9 => drop(cluster.registry.edit("web", Edit::Rollback)),
                _ => {}
            }
            cluster.tick();
        }
        cluster.live.extend(1..=3);
        cluster.hosts.values_mut().for_each(|it| it.is_drained = false);
        cluster.update(false);
        cluster.settle();
        cluster.assert_converged(cluster.web().last_version);
        cluster.registry.edit("web", Edit::Remove).unwrap();
        cluster.run(40, |_| {});
        cluster.registry.revision = 0;
        assert_eq!(cluster.registry, Registry::default());
    });
}

#[test]
fn replicas_spread_out_again_when_a_host_returns() {
    dvs_sim::seeds::run("rebalancing", 100, |seed| {
        let is_exclusive = seed % 4 == 0;
        let mut cluster = Cluster::new(seed, 6, |it| it.is_exclusive = is_exclusive);
        cluster.live.remove(&3);
        assert_eq!(cluster.settle(), [3, 3, 0]);
        cluster.live.insert(3);
        cluster.run(900, |service| assert!(service.ready().count() >= 6, "{service:#?}"));
        let (spread, started) = if is_exclusive { ([3, 3, 0], 6) } else { ([2, 2, 2], 8) };
        assert_eq!((cluster.settle(), cluster.started.len()), (spread, started));
    });
}

#[test]
fn a_replica_whose_move_fails_stays() {
    let mut cluster = Cluster::new(0, 4, |_| {});
    cluster.live.remove(&3);
    assert_eq!(cluster.settle(), [2, 2, 0]);
    cluster.live.insert(3);
    cluster.broken.insert(1);
    cluster.run(1200, |service| assert_eq!(service.ready().count(), 4));
    assert_eq!(cluster.started.len(), 5);
}

#[test]
fn a_global_service_has_one_replica_on_each_usable_node() {
    dvs_sim::seeds::run("global", 100, |seed| {
        let mut cluster = Cluster::new(seed, 1, |it| it.set_global(true));
        assert_eq!(cluster.settle(), [1, 1, 1]);
        cluster.update(false);
        cluster.run(200, |service| assert!(service.ready().count() >= 2, "{service:#?}"));
        cluster.assert_converged(2);
        let (started, node) = (cluster.started.len(), 1 + seed as u16 % 3);
        let without = [1, 2, 3].map(|it| usize::from(it != node));
        cluster.hosts.get_mut(&node).unwrap().is_drained = true;
        assert_eq!(cluster.settle(), without);
        cluster.hosts.get_mut(&node).unwrap().is_drained = false;
        assert_eq!(cluster.settle(), [1, 1, 1]);
        cluster.live.remove(&node);
        assert_eq!(cluster.settle(), without);
        cluster.assert_converged(2);
        assert_eq!(cluster.started.len(), started + 1, "the other replicas are not replaced");
    });
}

#[test]
fn a_slot_stays_with_its_volume() {
    let mut cluster = Cluster::new(0, 1, |it| it.is_exclusive = true);
    assert_eq!(cluster.settle(), [1, 0, 0]);
    cluster.hosts.get_mut(&1).unwrap().utilisation = 90;
    for is_broken in [false, true] {
        cluster.update(is_broken);
        assert_eq!(cluster.settle(), [1, 0, 0]);
    }
}

fn with_volume() -> Template {
    let (state, mut record) = (Path::new("/nonexistent"), Record::default());
    let host = dvs_store::volumes::folder(state, "data");
    record.options.shares.push(ShareOption {
        host,
        path: "/data".into(),
        mode: ShareMode::ReadWrite,
    });
    Template { record: export(state, &record).unwrap(), ..Template::default() }
}

#[test]
fn no_history_puts_a_replica_on_an_empty_volume() {
    dvs_sim::seeds::run("empty_volumes", 200, |seed| {
        let mut cluster = Cluster::with_template(seed, 1, with_volume(), |_| {});
        assert_eq!(cluster.settle(), [1, 0, 0]);
        for _ in 0..400 {
            let (node, is_on) =
                (cluster.random.random_range(1..=3), cluster.random.random_bool(0.3));
            let host = cluster.hosts.get_mut(&node).unwrap();
            match cluster.random.random_range(0..60) {
                0 => cluster.live.retain(|it| *it != node),
                1..=3 => cluster.live.extend([node]),
                4 => host.is_drained = is_on,
                5 => host.replicas.values_mut().for_each(|it| *it = Observed::Gone),
                6 => cluster.update(is_on),
                7 => drop(cluster.registry.edit("web", Edit::Rollback)),
                8 | 9 => cluster.scale(is_on.into()),
                _ => {}
            }
            cluster.tick();
        }
        assert!(cluster.started.values().all(|node| *node == 1), "{:?}", cluster.started);
    });
}

#[test]
fn each_slot_returns_to_its_own_volume_after_a_scale_to_zero() {
    let mut cluster = Cluster::with_template(0, 1, with_volume(), |_| {});
    cluster.live = [3].into();
    assert_eq!(cluster.settle(), [0, 0, 1]);
    cluster.live.extend([1, 2]);
    for (count, spread) in [(2, [1, 0, 1]), (0, [0, 0, 0]), (1, [0, 0, 1]), (2, [1, 0, 1])] {
        cluster.scale(count);
        assert_eq!(cluster.settle(), spread);
    }
    assert_eq!(cluster.web().replicas.len(), 2);
}

#[test]
fn a_replica_waits_for_the_host_of_its_volume_until_that_is_removed() {
    let mut cluster = Cluster::with_template(0, 1, with_volume(), |_| {});
    assert_eq!(cluster.settle(), [1, 0, 0]);
    cluster.live.remove(&1);
    assert_eq!(cluster.settle(), [0, 0, 0]);
    let waiting = cluster.web().replicas.iter().find(|it| it.is_active()).unwrap();
    assert_eq!(waiting.reason, "volume data is on node n1, which is down");
    cluster.hosts.remove(&1);
    assert_eq!(cluster.settle(), [0, 1, 0]);
}

#[test]
fn a_rollback_goes_only_to_a_version_that_worked() {
    let mut cluster = Cluster::new(0, 2, |_| {});
    cluster.settle();
    cluster.update(false);
    cluster.settle();
    cluster.registry.edit("web", Edit::Rollback).unwrap();
    cluster.settle();
    cluster.assert_converged(1);
    cluster.update(true);
    cluster.settle();
    assert!(cluster.registry.edit("web", Edit::Rollback).is_err());
    cluster.assert_converged(1);

    let mut cluster = Cluster::new(0, 2, |_| {});
    cluster.broken.insert(1);
    cluster.settle();
    cluster.update(false);
    cluster.settle();
    assert!(cluster.registry.edit("web", Edit::Rollback).is_err());
    cluster.assert_converged(2);
}

#[test]
fn a_crash_loop_backs_off() {
    let mut cluster = Cluster::new(0, 1, |_| {});
    cluster.broken.insert(1);
    cluster.run(1200, |_| {});
    assert!((8..=12).contains(&cluster.started.len()), "{}", cluster.started.len());
}

#[test]
fn placement_follows_labels_and_free_resources() {
    let mut cluster = Cluster::new(0, 4, |it| it.spread = vec!["zone".into()]);
    cluster
        .registry
        .edit("n3", Edit::LabelNode([("zone".into(), "b".into())].into(), Vec::new()))
        .unwrap();
    assert_eq!(cluster.settle(), [1, 1, 2]);

    let mut cluster = Cluster::new(0, 2, |_| {});
    cluster.hosts.get_mut(&1).unwrap().utilisation = 90;
    assert_eq!(cluster.settle(), [0, 1, 1]);

    let mut cluster = Cluster::new(0, 3, |it| {
        (it.reservation.millicpus, it.constraints) =
            (3000, vec!["node.name != n2".parse().unwrap()]);
    });
    assert_eq!(cluster.settle(), [1, 0, 1]);
    assert_eq!(
        cluster.web().replicas[2].reason,
        "no suitable node: node.hostname!=n2 is not met (n2); not enough unreserved CPU (n1, n3)"
    );
}

#[test]
fn any_constraint_that_parses_prints_as_itself() {
    let pieces = ["node.labels.", "node.name", "==", "!=", "=", "!", " ", "é", "a"];
    let mut random = StdRng::seed_from_u64(0);
    let texts = (0..20_000).map(|length| {
        String::from_iter((0..length % 7).map(|_| pieces[random.random_range(0..pieces.len())]))
    });
    let parsed = Vec::from_iter(texts.filter_map(|text| text.parse::<Constraint>().ok()));
    assert!(parsed.len() > 100);
    parsed.into_iter().for_each(|it| assert_eq!(it.to_string().parse(), Ok(it)));
}
