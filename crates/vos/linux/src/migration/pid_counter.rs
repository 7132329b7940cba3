//! Exclusive use of the sandbox's pid counter, with which a restore chooses pids.

use super::Migrations;
use crate::Personality;
use dvs_checkpoint::{Error, Pause, Result};
use dvs_sys::error::SysError;
use dvs_sys::task::TaskStatus;
use std::collections::HashSet;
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
        // The launcher answers in order, so it has then released all programs that started before the pause.
        personality.launcher.last_pid().map_err(counter_error)?;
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
                !personality.is_builtin_init(pid)
                    && !self.paused.contains(&process)
                    && may_fork(process)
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
}
