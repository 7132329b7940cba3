//! Descendants that move with their tree have no ghosts. Their pids belong to the new node instead.

use super::Migrations;
use crate::Personality;
use crate::messages::{Note, Request};
use crate::supervisor::DEADLINE;
use dvs_checkpoint::{Error, Pause, Result};
use dvs_sys::error::SysError;
use dvs_sys::task::TaskStatus;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Condvar, Mutex};

/// Serialises changes of the container's pid counter on this node.
#[derive(Default)]
pub(super) struct PidCounter {
    is_taken: Mutex<bool>,
    freed: Condvar,
}

/// Exclusive use of the pid counter.
pub(crate) struct PidCounterGuard<'a>(&'a PidCounter);

impl Drop for PidCounterGuard<'_> {
    fn drop(&mut self) {
        *self.0.is_taken.lock().unwrap() = false;
        self.0.freed.notify_one();
    }
}

/// The pid counter while a restore chooses pids with it. All other processes of the node are paused, because a fork
/// would take a pid that is in use on another node.
pub(super) struct BorrowedCounter<'a> {
    personality: &'a Personality,
    /// While a pid is chosen: the one that was allocated last before.
    last: Option<u32>,
    paused: HashSet<u32>,
    pause: Pause,
    _guard: PidCounterGuard<'a>,
}

impl<'a> BorrowedCounter<'a> {
    pub(super) fn new(personality: &'a Personality) -> Result<Self> {
        let (_guard, pause) =
            (personality.migrations.pid_counter(), Pause::new(personality.injection_cookie())?);
        Ok(BorrowedCounter { personality, last: None, paused: HashSet::new(), pause, _guard })
    }

    /// Sets the next pid. `None` restores the counter.
    pub(super) fn aim(&mut self, pid: Option<u32>) -> Result<()> {
        let launcher = &self.personality.launcher;
        let Some(pid) = pid else {
            return self
                .last
                .take()
                .map_or(Ok(()), |last| launcher.aim_pids(last + 1))
                .map_err(counter_error);
        };
        // Other nodes can place programs here at any time.
        self.pause_new_processes()?;
        self.last = Some(launcher.last_pid().map_err(counter_error)?);
        launcher.aim_pids(pid).map_err(counter_error)
    }

    fn pause_new_processes(&mut self) -> Result<()> {
        let personality = self.personality;
        let is_held_by = |tracer| {
            TaskStatus::read(tracer).is_ok_and(|it| {
                [std::process::id(), personality.launcher.process()].contains(&it.process)
            })
        };
        let may_fork = |process| {
            let is_ghost = personality.ghosts.lock().unwrap().pid_of(process).is_some();
            !is_ghost
                && TaskStatus::read(process)
                    .is_ok_and(|it| it.tracer == 0 || !is_held_by(it.tracer))
        };
        let has_own_filter = |process| {
            let both = personality.baseline().zip(TaskStatus::read(process).ok());
            both.is_none_or(|(baseline, status)| {
                baseline.admits_migration(process, &status) == Err(crate::Reason::Filter)
            })
        };
        loop {
            let mut new = personality.launcher.processes_for_listing();
            new.retain(|&(process, pid)| {
                pid != 1 && !self.paused.contains(&process) && may_fork(process)
            });
            if new.is_empty() {
                return Ok(());
            }
            for (process, pid) in new {
                self.paused.insert(process);
                self.pause.add(process, has_own_filter(process)).map_err(|error| {
                    Error::Unsupported(format!(
                        "process {pid} on the destination cannot be paused while pids are assigned: {error}"
                    ))
                })?;
            }
        }
    }
}

fn counter_error(errno: i32) -> Error {
    SysError::new("choosing a pid", errno).into()
}

impl Migrations {
    /// Waits for exclusive use of the pid counter. Unlike a mutex guard, the result can be stored.
    pub(crate) fn pid_counter(&self) -> PidCounterGuard<'_> {
        let counter = &self.pid_counter;
        *counter.freed.wait_while(counter.is_taken.lock().unwrap(), |taken| *taken).unwrap() = true;
        PidCounterGuard(counter)
    }

    /// The node that a pid was relocated to.
    pub(crate) fn relocated_to(&self, pid: u32) -> Option<u16> {
        self.relocated.lock().unwrap().get(&pid).copied()
    }

    /// The pids that were relocated to a node.
    pub(crate) fn relocated_on(&self, node: u16) -> Vec<u32> {
        let relocated = self.relocated.lock().unwrap();
        relocated.iter().filter(|(_, at)| **at == node).map(|(pid, _)| *pid).collect()
    }

    pub(crate) fn highest_relocated(&self, pids: Range<u32>) -> Option<u32> {
        self.relocated.lock().unwrap().keys().copied().filter(|pid| pids.contains(pid)).max()
    }

    /// Records that processes now run on `node`, or that they have ended there.
    pub(crate) fn relocate(&self, pids: &[u32], node: u16, ended: bool) {
        let mut relocated = self.relocated.lock().unwrap();
        if ended {
            relocated.retain(|pid, owner| *owner != node || !pids.contains(pid));
        } else {
            relocated.extend(pids.iter().map(|pid| (*pid, node)));
        }
    }
}

impl Personality {
    /// Whether a process with a pid of this block has moved to another node and still runs there.
    #[must_use]
    pub fn has_pids_of(&self, block: dvs_pm::blocks::Block) -> bool {
        self.migrations.highest_relocated(block.first..block.end()).is_some()
    }

    /// Tells all nodes that these pids belong to this node, or no longer do.
    pub(super) fn announce_relocation(&self, pids: Vec<u32>, ended: bool) {
        if !pids.is_empty() {
            self.migrations.relocate(&pids, self.config.node, ended);
            let note = Note::Relocated { pids, ended };
            self.other_nodes().into_iter().for_each(|node| self.post(node, &note));
            self.want_ticks();
        }
    }

    /// Takes over the pids of a restored checkpoint. Their nodes would otherwise allocate them again.
    pub(super) fn reserve_pids(&self, mut pids: Vec<u32>) {
        pids.retain(|pid| self.foreign_owner(*pid).is_some());
        if !pids.is_empty() {
            self.ask_each(&self.other_nodes(), &Request::SkipPids(pids.clone()), DEADLINE);
            self.announce_relocation(pids, false);
        }
    }

    /// Moves this node's pid counter past those of the given pids that are in its block. Returns an errno.
    pub(crate) fn skip_pids(&self, pids: &[u32]) -> i32 {
        let _counter = self.migrations.pid_counter();
        let block = self.blocks.lock().unwrap().of_node(self.config.node);
        let highest =
            pids.iter().filter(|pid| block.is_some_and(|block| block.contains(**pid))).max();
        highest.and_then(|pid| self.launcher.aim_pids(pid + 1).err()).unwrap_or(0)
    }

    /// Returns the pids of ended processes to their blocks. True if this node still has relocated ones.
    pub(crate) fn forget_ended_relocations(&self) -> bool {
        let relocated = self.migrations.relocated.lock().unwrap().clone();
        let own =
            relocated.into_iter().filter(|(_, node)| *node == self.config.node).map(|(pid, _)| pid);
        let (alive, ended): (Vec<u32>, Vec<u32>) =
            own.partition(|pid| self.process_of(*pid).is_ok());
        self.announce_relocation(ended, true);
        !alive.is_empty()
    }
}
