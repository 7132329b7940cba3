//! Live migration: moves a running process, or a tree of them, to another node.
//!
//! A process that leaves its origin becomes a ghost there, as at a remote exec. One that returns is
//! restored into its ghost. A move between two other nodes is a return followed by a departure, so
//! ghosts and descriptor relays never form a chain.
//!
//! | Module | Job |
//! |---|---|
//! | `jobs` | Finds the process, plans its legs and tracks progress |
//! | `source`, `exports` | Dump one leg and commit it |
//! | `destination`, `imports` | Restore one leg |
//! | `placeholder` | Starts the idle process that a copy is built in |
//! | `evacuation` | Empties a node |
//! | `pins` | Which processes the balancer must leave alone |
//! | `tmpfs`, `ipc`, `recall`, `shared_flags`, `start_node` | Keep a process with, or return it to, what only one node has |
//! | `fifos` | Connects named FIFOs from the first move on |
//! | `queues` | Forwards waiting connections and datagrams |
//! | `history` | Start times and CPU usage from before a move |
//! | `checkpoints`, `stored_files` | The same dump and restore, through a file |
//! | `sandbox` | The container, as `dvs_checkpoint` sees it |
//! | `resources` | CPU features and free memory of this node |
//! | `pid_counter` | Exclusive use of the pid counter during a restore |
//! | `relocation` | Routing for the pids of descendants that moved |

mod adoption;
mod checkpoints;
mod connect_delays;
mod destination;
mod evacuation;
mod exports;
mod fifos;
pub(crate) mod history;
mod host_folders;
mod imports;
mod ipc;
mod jobs;
mod messages;
mod orphans;
mod pid_counter;
mod pins;
mod placeholder;
mod queues;
mod recall;
mod relocation;
mod resources;
mod room;
mod sandbox;
mod shared_files;
mod shared_flags;
mod source;
mod start_node;
mod stored_files;
mod tmpfs;

pub use checkpoints::{Copied, Expected, Park, PreCopy, Saved, SharedMounts, Target};
pub use evacuation::Evacuated;
pub use messages::{MigrationRequest, MigrationStatus, Opening, Refusal, Step};

use crate::Personality;
use dvs_sys::task::TaskStat;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};

/// Most processes whose last migration is remembered.
const MAX_RESULTS: usize = 1024;

/// A process by its pid outside and its start time.
type Incarnation = (u32, u64);

/// The migration state of one personality.
#[derive(Default)]
pub(crate) struct Migrations {
    /// Numbers jobs and outgoing transfers.
    next: AtomicU64,
    jobs: Mutex<HashMap<u64, Arc<jobs::Job>>>,
    /// The roots, by their pids outside, that are being moved away from this node.
    leaving: Mutex<HashSet<u32>>,
    /// Incoming transfers, by source node and its number.
    arriving: Mutex<HashMap<(u16, u64), destination::Transfer>>,
    /// The node that each relocated pid belongs to.
    relocated: Mutex<HashMap<u32, u16>>,
    pid_counter: pid_counter::PidCounter,
    /// The pid counter has been set back at least once.
    pub(crate) has_reset_counter: std::sync::atomic::AtomicBool,
    /// Processes, by their pids outside, whose locks are being listed or restored.
    transferring_locks: Mutex<HashSet<u32>>,
    /// Directories that a process of this node has locked. Their locks cannot be listed.
    locked_directories: Mutex<HashSet<u64>>,
    /// The node that a process came from, or why it could not leave.
    results: Mutex<VecDeque<(Incarnation, Result<u16, String>)>>,
    /// Orphans that have moved here.
    adopted: Mutex<Vec<adoption::Adopted>>,
    cgroups: OnceLock<Vec<String>>,
    host_folders: OnceLock<Vec<std::path::PathBuf>>,
    room: room::Room,
    /// `None` unless the container has a total.
    memory_ceiling: Mutex<Option<u64>>,
    pub(crate) fifos: fifos::FifoUse,
    pub(crate) connect_delays: connect_delays::ConnectDelays,
    shared_flags: shared_flags::SharedFlags,
    adopted_ports: queues::AdoptedPorts,
    pub(crate) histories: history::Histories,
}

impl Migrations {
    pub(crate) fn node_lost(&self, node: u16) {
        self.relocated.lock().unwrap().retain(|_, owner| *owner != node);
        self.abort_transfers_from(node);
    }

    fn note_result(&self, process: u32, result: Result<u16, String>) {
        let Ok(stat) = TaskStat::read(process) else { return };
        let mut results = self.results.lock().unwrap();
        results.push_front(((process, stat.started), result));
        results.truncate(MAX_RESULTS);
    }
}

impl Personality {
    /// Names the container's cgroups, whose memory limit an arriving process must fit into.
    pub fn set_cgroups(&self, folders: Vec<String>) {
        let _ = self.migrations.cgroups.set(folders);
    }

    /// The node that a process of this node last came from, or why it could not leave.
    #[must_use]
    pub fn last_migration(&self, pid: u32) -> Option<Result<u16, String>> {
        if self.migrations.results.lock().unwrap().is_empty() {
            return None;
        }
        let process = self.process_of(pid).ok()?;
        let incarnation = (process, TaskStat::read(process).ok()?.started);
        self.migrations
            .results
            .lock()
            .unwrap()
            .iter()
            .find(|it| it.0 == incarnation)
            .map(|it| it.1.clone())
    }

    /// Whether a thread's lock requests list or restore the locks of a migrating process.
    #[must_use]
    pub fn transfers_locks(&self, thread: u32) -> bool {
        self.migrations.transferring_locks.lock().unwrap().contains(&thread)
    }

    /// The sixth argument with which an injected system call passes its trap.
    pub(crate) fn injection_cookie(&self) -> u64 {
        u64::from(self.config.exec_cookie) << 32 | 0x6d69_6772
    }
}
