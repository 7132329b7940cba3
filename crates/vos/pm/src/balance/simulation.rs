//! Runs the balancer against a model of nodes that share their CPUs fairly.

use super::*;

const STEP: u64 = 100;
const MIB: u64 = 1 << 20;

#[derive(Clone, Copy, Default)]
struct Job {
    node: u16,
    is_idle: bool,
    bytes: u64,
    /// Bytes by which it grows in each step.
    growth: u64,
    /// Calls per second of work.
    calls: u64,
    /// Away from node 0 it gets only a tenth of its work done.
    suffers: bool,
    is_pinned: bool,
    counters: (u64, u64),
}

impl Job {
    fn is_slowed(&self) -> bool {
        self.suffers && self.node != 0
    }
}

#[derive(Default)]
struct World {
    balancer: Balancer,
    now: u64,
    loads: Vec<Load>,
    jobs: Vec<Job>,
    running: Vec<(u64, Move)>,
    started: Vec<(u64, Move)>,
    /// How many steps a move takes.
    delay: u64,
}

impl World {
    fn new(millicpus: &[u32], jobs: Vec<Job>) -> World {
        let load =
            |(kernel, cpus): (u64, &u32)| Load { millicpus: *cpus, kernel, ..Load::default() };
        World {
            loads: (0..).zip(millicpus).map(load).collect(),
            jobs,
            delay: 2,
            ..World::default()
        }
    }

    fn busy_on(&self, node: u16) -> u64 {
        self.jobs.iter().filter(|job| job.node == node && !job.is_idle).count() as u64
    }

    fn sample(&self, node: u16) -> Sample {
        let here = (0..).zip(&self.jobs).filter(|(_, job)| job.node == node);
        let processes: Vec<Process> = here
            .map(|(pid, job)| Process {
                pid,
                running: (!job.is_idle && !job.is_slowed()).into(),
                user_time: job.counters.0 / 1000,
                calls: job.counters.1 / 1_000_000,
                bytes: job.bytes,
                has_children: false,
            })
            .collect();
        let (total, used) = (1000 * MIB, processes.iter().map(|it| it.bytes).sum());
        let memory = Memory { free: u64::saturating_sub(total, used), total };
        Sample { host_millicpus: 4000, memory, processes }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 1000 / STEP {
            self.now += STEP;
            let busy: Vec<u64> = (0..self.loads.len() as u16).map(|it| self.busy_on(it)).collect();
            for job in self.jobs.iter_mut().filter(|job| !job.is_idle) {
                let node = usize::from(job.node);
                let share = (u64::from(self.loads[node].millicpus) / busy[node]).min(1000);
                let is_slowed = job.is_slowed();
                let work = if is_slowed { share * STEP / 10 } else { share * STEP };
                job.bytes += job.growth;
                job.counters.0 += work;
                job.counters.1 += if is_slowed { 100_000 * STEP } else { work * job.calls };
            }
            for (_, step) in self.running.extract_if(.., |(end, _)| *end <= self.now) {
                let job = &mut self.jobs[step.pid as usize];
                if !job.is_pinned {
                    (job.node, job.counters) = (step.to, (0, 0));
                }
                self.balancer.finished(self.now, step.pid, !job.is_pinned);
            }
            let samples = (0..).zip(&self.loads).map(|(id, load)| (id, (*load, self.sample(id))));
            for step in self.balancer.observe(self.now, &samples.collect()) {
                assert_eq!(self.jobs[step.pid as usize].node, step.from);
                assert!(self.loads[usize::from(step.to)].millicpus > 0 && step.to != step.from);
                assert!(self.running.iter().all(|(_, other)| other.pid != step.pid));
                self.running.push((self.now + self.delay * STEP, step));
                self.started.push((self.now, step));
            }
        }
    }

    fn causes(&self) -> Vec<Cause> {
        self.started.iter().map(|(_, step)| step.cause).collect()
    }
}

fn busy(count: usize) -> Vec<Job> {
    vec![Job { bytes: 5 * MIB, ..Job::default() }; count]
}

#[test]
fn workers_spread_with_the_fewest_moves() {
    let mut world = World::new(&[500; 3], busy(3));
    world.run(30);
    assert_eq!([0, 1, 2].map(|node| world.busy_on(node)), [1; 3]);
    assert_eq!(world.causes(), [Cause::Cpu; 2]);
    assert!(world.started.iter().all(|(time, _)| (OVERLOAD_DELAY..1000).contains(time)));
}

#[test]
fn nothing_moves_without_a_gain() {
    let mut one_host = World::new(&[4000; 2], busy(8));
    one_host.loads[1].kernel = 0;
    let mut rivals = World::new(&[1000; 2], busy(2));
    rivals.loads[1].rivals = 3;
    let chatty = vec![Job { calls: 20_000, ..Job::default() }; 3];
    let mut exempt = World::new(&[500; 2], busy(2));
    (0..2).for_each(|pid| exempt.balancer.exempt(pid));
    for (name, mut world) in [
        ("enough CPUs", World::new(&[2000, 4000], busy(2))),
        ("one job", World::new(&[500; 3], busy(1))),
        ("drained destination", World::new(&[500, 0], busy(3))),
        ("drained source", World::new(&[0, 500], busy(3))),
        ("chatty", World::new(&[500; 3], chatty)),
        ("loading", World::new(&[500; 3], vec![Job { calls: 2000, ..Job::default() }; 8])),
        ("one host", one_host),
        ("rivals", rivals),
        ("exempt", exempt),
    ] {
        world.run(20);
        assert_eq!(world.causes(), [], "{name}");
    }
}

#[test]
fn among_short_jobs_only_a_much_older_one_moves() {
    let mut world = World::new(&[1000; 2], busy(1));
    world.run(1);
    // The job ends after one second of work, and the next two share a CPU.
    world.jobs.clear();
    world.now += STEP;
    let samples = (0..).zip(&world.loads).map(|(id, load)| (id, (*load, world.sample(id))));
    let samples = samples.collect();
    world.balancer.observe(world.now, &samples);
    world.jobs = busy(2);
    world.run(4);
    assert_eq!((world.causes(), world.balancer.has_turnover()), (vec![], true));
    world.run(2);
    assert_eq!((world.causes(), world.balancer.has_turnover()), (vec![Cause::Cpu], false));
}

#[test]
fn a_large_process_must_be_older() {
    let first_move = |bytes| {
        let mut world = World::new(&[1000; 2], vec![Job { bytes, ..Job::default() }; 2]);
        world.run(20);
        world.started[0].0
    };
    assert!(first_move(400 * MIB) > 5 * first_move(MIB));
}

#[test]
fn a_harmful_move_is_undone_and_retried_ever_more_rarely() {
    let mut jobs = busy(2);
    (jobs[0].is_pinned, jobs[1].suffers) = (true, true);
    let mut world = World::new(&[500; 2], jobs);
    world.run(300);
    let of = |pid| world.started.iter().filter(move |(_, step)| step.pid == pid);
    let causes: Vec<Cause> = of(1).map(|(_, step)| step.cause).collect();
    assert_eq!(causes, [Cause::Cpu, Cause::Undo].repeat(6));
    assert_eq!(of(0).count(), 6, "a refused process backs off too");
    assert_eq!(world.jobs[1].node, 0);
}

#[test]
fn of_the_workers_on_trial_only_the_slow_one_returns() {
    let job = |node, suffers| Job { node, suffers, calls: 1000, ..Job::default() };
    let idle = Job { is_idle: true, ..job(3, true) };
    let mut world = World::new(&[1000; 4], vec![job(0, true), job(1, true), job(2, false), idle]);
    let loads = (0..).zip(world.loads.iter().copied()).collect();
    (0..4).for_each(|pid| world.balancer.begin_trial(0, pid, 0, &loads));
    world.run(3);
    let undone = world.started.iter().map(|it| it.1).filter(|it| it.cause == Cause::Undo);
    assert_eq!(Vec::from_iter(undone), [Move { pid: 1, from: 1, to: 0, cause: Cause::Undo }]);
}

#[test]
fn a_refused_return_is_tried_again_later() {
    let worker = Job { node: 1, suffers: true, is_pinned: true, ..Job::default() };
    let mut world = World::new(&[500; 2], vec![worker]);
    world.balancer.begin_trial(0, 0, 0, &(0..).zip(world.loads.iter().copied()).collect());
    world.run(BACKOFF / 1000);
    assert_eq!(world.causes(), [Cause::Undo]);
    world.jobs[0].is_pinned = false;
    world.run(BACKOFF / 1000);
    assert_eq!(world.jobs[0].node, 0);
}

#[test]
fn a_large_process_returns_only_after_a_loss_as_large_as_its_move() {
    let worker = |node, bytes| Job { node, bytes, suffers: true, ..Job::default() };
    let mut world = World::new(&[500; 3], vec![worker(1, MIB), worker(2, 200 * MIB)]);
    let loads = (0..).zip(world.loads.iter().copied()).collect();
    (0..2).for_each(|pid| world.balancer.begin_trial(0, pid, 0, &loads));
    world.run(5);
    assert_eq!([world.jobs[0].node, world.jobs[1].node], [0, 2]);
    world.run(10);
    assert_eq!(world.jobs[1].node, 0);
}

#[test]
fn a_process_that_still_loads_its_code_gets_more_time() {
    let loading = Job { suffers: true, growth: MIB / 16, ..Job::default() };
    let mut world = World::new(&[500; 2], vec![loading; 3]);
    world.run(WARM_UP / 1000);
    assert_eq!(world.causes(), [Cause::Cpu], "it stays, and its node does not count as free");
    // It has grown, so it must lose more before the way back pays.
    world.run(4);
    assert!(world.causes().contains(&Cause::Undo));
}

#[test]
fn a_process_that_falls_idle_is_not_taken_back() {
    let mut world = World::new(&[500; 2], busy(2));
    world.run(2);
    world.jobs.iter_mut().for_each(|job| job.is_idle = true);
    world.run(20);
    assert_eq!(world.causes(), [Cause::Cpu]);
}

#[test]
fn the_largest_process_that_fits_relieves_a_memory_shortage() {
    let job = |node, mib| Job { node, bytes: mib * MIB, is_idle: true, ..Job::default() };
    let mut world = World::new(&[1000; 2], vec![job(0, 600), job(0, 300), job(0, 50), job(1, 300)]);
    world.run(20);
    let step = Move { pid: 1, from: 0, to: 1, cause: Cause::Memory };
    assert_eq!(world.started, [(STEP + SHORTAGE_DELAY, step)]);
}

#[test]
fn random_clusters_settle_in_balance() {
    for seed in 1..=200_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |limit: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % limit
        };
        let cpus: Vec<u32> = (0..2 + below(5)).map(|_| 500 << below(3)).collect();
        let mut jobs = busy(1 + below(20) as usize);
        for job in &mut jobs {
            (job.node, job.is_idle) = (below(2) as u16, below(4) == 0);
        }
        let mut world = World::new(&cpus, jobs);
        world.delay = 1 + below(8);
        world.run(20);
        let settled = world.started.len();
        assert!(settled <= 2 * world.jobs.len(), "seed {seed}: {settled} moves");
        world.run(10);
        assert_eq!(world.started.len(), settled, "seed {seed}: it oscillates");
        let busy: Vec<u32> = (0..cpus.len() as u16).map(|it| world.busy_on(it) as u32).collect();
        let load =
            |(id, load): (u16, &Load)| (id, Load { runnable: busy[usize::from(id)], ..*load });
        let loads = (0..).zip(&world.loads).map(load).collect();
        assert!(!is_uneven(&loads, 4000), "seed {seed}: {loads:?}");
    }
}
