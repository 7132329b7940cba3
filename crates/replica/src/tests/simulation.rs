//! The placement, queue and fence cores under crashes, partitions, pauses, wiped disks and full disks.
//!
//! A copy is a list of numbers, of which a power cut keeps only a prefix that includes the synced ones. The consensus
//! is one `Placements`, whose requests are delayed and reordered, and whose replies get lost.

use crate::fence::{MIN_LEASE, deadline};
use crate::placement::{Placements, choose_backups};
use crate::queue::{Attach, Queues};
use dvs_api::replication::{Placement, Update};
use dvs_store::replicas::Position;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const ID: u64 = 7;
const HOSTS: u16 = 4;
const MILLISECOND: i64 = 1_000_000;
const TTL: i64 = 2000 * MILLISECOND;

#[derive(Debug, Clone)]
enum Item {
    Append(i64),
    Sync,
    BeginResync,
    EndResync(Vec<i64>),
}

#[derive(Debug, Default)]
struct Disk {
    data: Vec<i64>,
    synced: usize,
    is_complete: bool,
    is_full: bool,
    position: Option<Position>,
}

impl Disk {
    fn apply(&mut self, item: &Item) -> Option<()> {
        match item {
            Item::Append(_) | Item::EndResync(_) if self.is_full => return None,
            Item::Append(value) => self.data.push(*value),
            Item::Sync => self.synced = self.data.len(),
            Item::BeginResync => *self = Disk { is_full: self.is_full, ..Disk::default() },
            Item::EndResync(data) => {
                (self.data, self.synced, self.is_complete) = (data.clone(), data.len(), true);
            }
        }
        Some(())
    }
}

struct Home {
    epoch: u64,
    queues: Queues<Item>,
    /// The ticket and length of each `fsync` in progress.
    syncs: Vec<(u64, usize)>,
    /// The connected backups, and whether they are still being compared.
    links: BTreeMap<u16, bool>,
}

#[derive(Default)]
struct Host {
    disk: Disk,
    home: Option<Home>,
    /// The epoch of the stream that it receives.
    incoming: Option<u64>,
    fence: i64,
    /// The end of its lease, by its own reckoning and by the leader's.
    lease: (i64, i64),
    cut_until: i64,
    paused_until: i64,
}

struct World {
    random: SmallRng,
    now: i64,
    /// Fences never fire, as on a virtual machine whose clock stands still. Only epochs protect the data.
    has_broken_clocks: bool,
    min_backups: usize,
    placements: Placements,
    live: BTreeSet<u16>,
    requests: Vec<(u16, Update)>,
    hosts: Vec<Host>,
    acknowledged: Vec<i64>,
    failovers: u32,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            random: SmallRng::seed_from_u64(seed),
            now: 0,
            has_broken_clocks: seed % 4 == 3,
            min_backups: usize::from(seed % 5 == 4),
            placements: Placements::default(),
            live: [0].into(),
            requests: Vec::new(),
            hosts: (0..HOSTS).map(|_| Host::default()).collect(),
            acknowledged: Vec::new(),
            failovers: 0,
        };
        let new = Placement { copies: 2 + (seed % 3).min(1) as u8, ..Placement::default() };
        world.update(0, Update::Create(Box::new(new), Default::default())).unwrap();
        world.hosts[0].disk.is_complete = true;
        world
    }

    fn placement(&self) -> &Placement {
        &self.placements.all()[&ID]
    }

    fn host(&mut self, node: u16) -> &mut Host {
        &mut self.hosts[usize::from(node)]
    }

    fn update(&mut self, node: u16, update: Update) -> Option<Placement> {
        self.placements.update(ID, node, update, |it| self.live.contains(&it)).ok()
    }

    fn is_reachable(&mut self, node: u16) -> bool {
        self.now > self.host(node).cut_until.max(self.host(node).paused_until)
    }

    fn step(&mut self) {
        self.now += self.random.random_range(1..10) * MILLISECOND;
        for (node, host) in (0..).zip(&mut self.hosts) {
            host.home.take_if(|_| self.now >= host.fence && !self.has_broken_clocks);
            if self.now >= host.lease.1 && self.live.remove(&node) {
                self.placements.host_lost(node);
            }
        }
        let node = self.random.random_range(0..HOSTS);
        if self.is_reachable(node) && self.random.random_bool(0.2) {
            self.heartbeat(node);
            self.reconcile(node);
        }
        if !self.requests.is_empty() && self.random.random_bool(0.1) {
            self.commit();
        }
        for node in 0..HOSTS {
            if self.now > self.host(node).paused_until
                && let Some(mut home) = self.host(node).home.take()
            {
                self.act(node, &mut home);
                self.host(node).home = Some(home);
            }
        }
        self.check();
    }

    fn heartbeat(&mut self, node: u16) {
        let (now, delay) = (self.now, self.random.random_range(0..600) * MILLISECOND);
        self.live.insert(node);
        let host = self.host(node);
        host.lease = (now - delay + TTL, now + TTL);
        let left = Duration::from_nanos((host.lease.0 - now).unsigned_abs());
        assert!(left >= MIN_LEASE);
        host.fence = deadline(now, left);
    }

    /// Every host tries to be the home all the time. The cores must refuse the wrong ones.
    fn reconcile(&mut self, node: u16) {
        let Placement { epoch, home, is_orphaned, .. } = *self.placement();
        if self.host(node).home.as_ref().is_some_and(|it| it.epoch < epoch || is_orphaned)
            && self.random.random_bool(0.05)
        {
            self.host(node).home = None;
        }
        let claim = Update::Claim { epoch, force: false };
        if !self.host(node).disk.is_complete {
            if self.placement().in_sync.contains(&node) && self.host(node).incoming.is_none() {
                self.update(node, Update::Release);
            }
        } else if self.host(node).home.is_some() {
        } else if self.random.random_bool(0.02) {
            self.requests.push((node, claim));
        } else if let Some(Placement { epoch, in_sync, .. }) = self.update(node, claim) {
            self.failovers += u32::from(home != node);
            let min_backups = self.min_backups;
            let host = self.host(node);
            let mut queues =
                Queues::new(epoch, host.disk.position.take(), &in_sync - &[node].into());
            queues.min_backups = min_backups;
            (host.incoming, host.home) =
                (None, Some(Home { epoch, queues, syncs: Vec::new(), links: BTreeMap::new() }));
        }
    }

    fn commit(&mut self) {
        let (node, update) =
            self.requests.swap_remove(self.random.random_range(0..self.requests.len()));
        let is_answered = self.update(node, update.clone()).is_some()
            && self.is_reachable(node)
            && self.random.random_bool(0.8);
        if let (true, Update::SetInSync { epoch, serial, .. }, Some(home)) =
            (is_answered, update, &mut self.host(node).home)
            && home.epoch == epoch
        {
            home.queues.committed(serial);
        }
    }

    fn act(&mut self, node: u16, home: &mut Home) {
        let peer = (node + self.random.random_range(1..HOSTS)) % HOSTS;
        match self.random.random_range(0..20) {
            choice @ 0..3 => {
                let item = if choice == 0 { Item::Sync } else { Item::Append(self.now) };
                let disk = &mut self.host(node).disk;
                disk.apply(&item).inspect(|()| home.queues.push(None, &item, 1));
                home.syncs.extend((choice == 0).then_some((home.queues.ticket(), disk.data.len())));
            }
            3 if self.is_reachable(node) => {
                let proposal = home.queues.propose();
                self.requests.extend(proposal.map(|(serial, backups)| {
                    (node, Update::SetInSync { epoch: home.epoch, serial, backups })
                }));
            }
            4 if !self.live.contains(&peer)
                || !home.links.contains_key(&peer) && self.random.random_bool(0.3) =>
            {
                home.queues.detach(peer);
                home.links.remove(&peer);
            }
            _ if !self.is_reachable(node) || !self.is_reachable(peer) => {}
            _ if !home.links.contains_key(&peer) => self.connect(home, peer),
            5 if home.links.insert(peer, false) == Some(true) => {
                home.queues
                    .finish_resync(peer, &Item::EndResync(self.host(node).disk.data.clone()));
            }
            _ => {
                if self.send(home, peer).is_none() {
                    home.links.remove(&peer);
                }
            }
        }
        for (_, length) in
            home.syncs.extract_if(.., |(ticket, _)| home.queues.is_acknowledged(*ticket))
        {
            let has_it = |it: &&Host| it.disk.synced >= length;
            let is_wiped = |node: &u16| self.hosts[usize::from(*node)].incoming != Some(home.epoch);
            assert!(
                self.hosts.iter().filter(has_it).count() > self.min_backups
                    || home.queues.in_sync().iter().any(is_wiped),
                "too few copies"
            );
            let data = &self.hosts[usize::from(node)].disk.data[..length];
            assert!(
                data.iter().zip(&self.acknowledged).all(|(new, old)| new == old),
                "two histories were acknowledged"
            );
            self.acknowledged.extend(data.iter().skip(self.acknowledged.len()));
        }
    }

    fn connect(&mut self, home: &mut Home, peer: u16) {
        let is_wanted = choose_backups(self.placement(), &self.live, None, |_| 0).contains(&peer);
        if !is_wanted
            || self.host(peer).home.is_some()
            || self.update(peer, Update::Hold(home.epoch)).is_none()
        {
            return;
        }
        let host = self.host(peer);
        let position = host.disk.position.filter(|_| host.disk.is_complete);
        let next = if home.queues.resume(peer, position) {
            Attach::Resume
        } else {
            home.queues.attach(peer, position)
        };
        host.incoming = (next != Attach::AwaitEviction).then_some(home.epoch);
        home.links.extend(host.incoming.map(|_| (peer, next == Attach::Resync)));
        if next == Attach::Resync {
            home.queues.push(Some(peer), &Item::BeginResync, 1);
        }
    }

    /// Delivers one frame. `None`: the connection has failed, perhaps after the frame was applied.
    fn send(&mut self, home: &mut Home, peer: u16) -> Option<()> {
        let (count, is_answered) = (self.random.random_range(1..4), self.random.random_bool(0.99));
        let (host, mut ticket) = (self.host(peer), 0);
        host.incoming.filter(|epoch| *epoch == home.epoch)?;
        for entry in home.queues.backups().get(&peer)?.entries.iter().take(count) {
            host.disk.position = None;
            host.disk.apply(&entry.item)?;
            (host.disk.position, ticket) = (Some(entry.position), entry.ticket);
        }
        is_answered.then(|| home.queues.acknowledge(peer, ticket))
    }

    fn fault(&mut self) {
        let node = if self.random.random_bool(0.5) {
            self.placement().home
        } else {
            self.random.random_range(0..HOSTS)
        };
        let (until, survivors) =
            (self.now + self.random.random_range(0..2 * TTL), self.random.random_range(0..3));
        let power_cut = |host: &mut Host| {
            host.disk.data.truncate(host.disk.synced + survivors);
            (host.home, host.incoming, host.disk.position, host.paused_until) =
                (None, None, None, until);
        };
        let (choice, host) = (self.random.random_range(0..16), &mut self.hosts[usize::from(node)]);
        match choice {
            0..3 => host.cut_until = until,
            3..5 => host.paused_until = until,
            5..8 => power_cut(host),
            8 => self.hosts.iter_mut().for_each(power_cut),
            9 => *host = Host { lease: host.lease, paused_until: until, ..Host::default() },
            10..12 => host.disk.is_full = true,
            12 => self.hosts.iter_mut().for_each(|it| it.disk.is_full = false),
            13 => host.home = None,
            _ => {
                let Some(home) = host.home.take() else { return };
                host.disk.position = Some(home.queues.head());
                self.requests
                    .push((node, Update::Transfer { epoch: home.epoch, to: (node + 1) % HOSTS }));
            }
        }
    }

    /// The disks of the copies that could be promoted now.
    fn candidates(&self) -> impl Iterator<Item = &Disk> {
        self.placement()
            .in_sync
            .iter()
            .map(|node| &self.hosts[usize::from(*node)].disk)
            .filter(|disk| disk.is_complete)
    }

    fn check(&self) {
        assert!(
            self.has_broken_clocks || self.hosts.iter().flat_map(|it| &it.home).count() <= 1,
            "two homes act"
        );
        assert!(
            self.candidates().all(|disk| disk.data[..disk.synced].starts_with(&self.acknowledged)),
            "a copy in sync lacks acknowledged data"
        );
    }
}

mod long {
    use super::*;

    #[test]
    fn acknowledged_data_survives_and_one_home_acts() {
        let failovers = Cell::new(0);
        dvs_sim::seeds::run("acknowledged_data_survives", 10_000, |seed| {
            let mut world = World::new(seed);
            for _ in 0..4000 {
                world.step();
                if world.random.random_bool(0.004) {
                    world.fault();
                }
            }
            world.hosts.iter_mut().for_each(|it| it.disk.is_full = false);
            let healed = world.now + 2 * TTL;
            let has_recovered = |it: &World| {
                it.acknowledged.last() > Some(&healed)
                    && it.candidates().count() >= it.placement().copies.into()
            };
            // Once the last copy in sync is wiped, only the operator can go on.
            while world.candidates().count() > 0 && !has_recovered(&world) {
                world.step();
                assert!(world.now < healed + 30 * TTL, "no recovery: {:?}", world.placement());
            }
            failovers.set(failovers.get() + world.failovers);
        });
        println!("{} fail-overs", failovers.get());
        assert!(failovers.get() > 0);
    }
}
