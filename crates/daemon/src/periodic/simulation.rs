//! The chain of checkpoints under absent backups, cut transfers, lost replies, refusals and wiped disks.
//!
//! Memory is a list of numbers with dirty flags. A log is a list of pages, which a checkpoint shares as a hard link does.

use super::BackupState;
use super::chain::{Chain, EXTRA_LOG_BYTES};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const PAGES: usize = 16;
const PAGE_BYTES: u64 = EXTRA_LOG_BYTES / 8;

/// The number and content of each page. `None` is a hole.
type Log = Rc<RefCell<Vec<Option<(usize, u64)>>>>;

struct Checkpoint {
    number: u64,
    log: Log,
    length: usize,
}

#[derive(Default)]
struct Backup {
    /// The log that is being received, with its id.
    log: (u64, Log),
    current: Option<Checkpoint>,
}

struct World {
    random: SmallRng,
    chain: Chain,
    memory: [u64; PAGES],
    dirty: BTreeSet<usize>,
    backups: [Backup; 3],
    /// The memory at each checkpoint.
    history: BTreeMap<u64, [u64; PAGES]>,
    increments: u32,
}

impl World {
    /// One attempt, in which each step fails with this probability.
    fn attempt(&mut self, number: u64, faults: f64) {
        let World { random, chain, memory, dirty, backups, history, increments } = self;
        let mut fails = || random.random_bool(faults);
        let mut connected = Vec::from_iter(backups.iter_mut().filter(|_| !fails()));
        let states = Vec::from_iter(connected.iter().map(|it| BackupState {
            log_length: if it.log.0 == chain.log() {
                it.log.1.borrow().len() as u64 * PAGE_BYTES
            } else {
                0
            },
            current: it.current.as_ref().map(|it| it.number),
            obstacle: None,
        }));
        let (position, oldest) = chain.begin(number, &states);
        assert!(
            states.iter().filter_map(|it| it.current).all(|it| it >= oldest),
            "a needed savepoint is dropped"
        );
        if position.offset == 0 {
            dirty.extend(0..PAGES);
        }
        let pages = std::mem::take(dirty);
        let start = (position.offset / PAGE_BYTES) as usize;
        connected
            .iter_mut()
            .filter(|it| it.log.0 != position.log)
            .for_each(|it| it.log = (position.log, Log::default()));
        for (index, page) in (start..).zip(&pages) {
            connected.retain(|_| !(fails() && fails()));
            for mut log in connected.iter().map(|it| it.log.1.borrow_mut()) {
                let length = log.len().max(index + 1);
                log.resize(length, None);
                log[index] = Some((*page, memory[*page]));
            }
        }
        // The home's shim may fail, too.
        if connected.is_empty() || fails() {
            return;
        }
        let is_refused = fails();
        chain.extend(position, pages.len() as u64 * PAGE_BYTES, is_refused);
        history.insert(number, *memory);
        for backup in connected.into_iter().filter(|_| !is_refused && !fails()) {
            backup.current =
                Some(Checkpoint { number, log: backup.log.1.clone(), length: start + pages.len() });
            *increments += u32::from(start > 0);
        }
    }

    fn check(&self) {
        for Checkpoint { number, log, length } in self.backups.iter().flat_map(|it| &it.current) {
            let mut restored = [u64::MAX; PAGES];
            for (page, content) in log.borrow()[..*length].iter().map(|it| it.expect("a hole")) {
                restored[page] = content;
            }
            assert_eq!(restored, self.history[number], "checkpoint {number}");
            assert!(
                log.borrow().len() as u64 * PAGE_BYTES
                    <= 3 * PAGES as u64 * PAGE_BYTES + EXTRA_LOG_BYTES,
                "the log is unbounded"
            );
        }
    }
}

#[test]
fn each_backup_holds_the_memory_of_one_instant() {
    let increments = Cell::new(0);
    dvs_sim::seeds::run("each_backup_holds", 10_000, |seed| {
        let mut world = World {
            random: SmallRng::seed_from_u64(seed),
            chain: Chain::default(),
            memory: [0; PAGES],
            dirty: BTreeSet::new(),
            backups: Default::default(),
            history: BTreeMap::new(),
            increments: 0,
        };
        let faults = [0.02, 0.1, 0.3][seed as usize % 3];
        for number in 1..200 {
            for _ in 0..world.random.random_range(0..6) {
                let page = world.random.random_range(0..PAGES);
                world.memory[page] = number;
                world.dirty.insert(page);
            }
            if world.random.random_bool(faults / 4.0) {
                world.backups[world.random.random_range(0..3)] = Backup::default();
            }
            world.attempt(number, faults);
            world.check();
        }
        world.attempt(200, 0.0);
        world.check();
        assert!(
            world.backups.iter().all(|it| it.current.as_ref().is_some_and(|it| it.number == 200)),
            "no recovery"
        );
        increments.set(increments.get() + world.increments);
    });
    assert!(increments.get() > 0);
}
