//! Returns a balanced process to its [start node](start_node) before it starts a process or a program, or loads a
//! library that makes its own system calls.
//!
//! That code is not patched, so elsewhere it would see other device numbers than the process does.

use super::Refusal;
use super::jobs::Job;
use crate::Personality;
use dvs_checkpoint::start_node;
use dvs_sys::process::pidfd_open;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskStatus, duplicate_descriptor};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Whether an announced call only creates a thread or anonymous memory.
fn is_harmless(call: &Notification, number: i64) -> bool {
    let ([first, _, _, map_flags, ..], mut word) = (call.arguments, [0; 8]);
    let is_thread = |flags: u64| flags & libc::CLONE_THREAD as u64 != 0;
    match number {
        libc::SYS_mmap => map_flags as i32 & libc::MAP_ANONYMOUS != 0,
        libc::SYS_clone => is_thread(first),
        libc::SYS_clone3 => {
            task::read_memory(call.pid, first, &mut word).is_ok()
                && is_thread(u64::from_le_bytes(word))
        }
        _ => false,
    }
}

fn maps_system_calls(call: &Notification, process: u32) -> bool {
    let [_, length, _, _, number, offset] = call.arguments;
    let file = pidfd_open(process).and_then(|it| duplicate_descriptor(&it, number as i32));
    let range = offset..offset.saturating_add(length);
    file.is_ok_and(|file| dvs_checkpoint::has_sites(process, &file.into(), &range))
}

impl Personality {
    /// The start node that a process has after a leg of `job` to `to`. A requested move clears it.
    pub(super) fn next_start_node(&self, job: &Job, process: u32, to: u16) -> Option<u16> {
        let is_unrequested = job.is_balancing.load(Relaxed) || job.is_return.load(Relaxed);
        let start = is_unrequested.then(|| start_node::read(process).unwrap_or(self.config.node));
        start.filter(|start| *start != to)
    }

    /// Answers the announcement of the call `number` if that needs no waiting. False if it does.
    pub(crate) fn check_start_at_once(&self, call: &Notification, number: i64) -> bool {
        let is_harmless = is_harmless(call, number);
        if is_harmless {
            let _ = self.listener.answer(call.id, 0);
        }
        is_harmless
    }

    /// Moves the caller one leg towards its start node. It repeats its announcement there.
    pub(crate) fn check_start(self: &Arc<Self>, call: &Notification, number: i64) {
        let Some((status, start)) = self.must_return(call, number) else {
            let _ = self.listener.answer(call.id, 0);
            return;
        };
        let (process, pid) = (status.process, status.inner_process());
        let to = self.bodies.lock().unwrap().by_pid(pid).map_or(start, |body| body.key.home);
        let has_tried = Arc::new(AtomicBool::new(false));
        let (this, tried, thread) = (Arc::clone(self), Arc::clone(&has_tried), call.pid);
        let recall = move || {
            let job = Job::default();
            job.is_return.store(true, Relaxed);
            let outcome = this.run_job(&job, pid, to, true);
            // Another thread's recall may have been first.
            if !this.is_being_migrated(process) {
                tried.store(true, Relaxed);
                if let Some(refusal) = outcome.err().filter(|_| start_node::read(thread).is_some())
                {
                    stay(thread, &status, &refusal);
                }
            }
        };
        if !self.hold_during_recall(call, process, recall) {
            // A call that has only waited for another move is repeated.
            let _ = if has_tried.load(Relaxed) {
                self.listener.answer(call.id, 0)
            } else {
                self.listener.fail(call.id, libc::EINTR)
            };
        }
    }

    /// The caller and its start node, if it must be there for its call.
    fn must_return(&self, call: &Notification, number: i64) -> Option<(TaskStatus, u16)> {
        let (status, start) = (TaskStatus::read(call.pid).ok()?, start_node::read(call.pid)?);
        if number == libc::SYS_mmap && !maps_system_calls(call, status.process) {
            return None;
        }
        let load = self.placement.lock().unwrap().loads().remove(&start);
        let is_open = self.other_nodes().contains(&start) && load.is_none_or(|it| it.millicpus > 0);
        // A drain or IPC objects would have kept new programs from that node even without the move.
        if !is_open || self.sharing.lock().unwrap().together().is_some() {
            let _ = start_node::clear(call.pid);
            return None;
        }
        Some((status, start))
    }
}

/// Ends the announcements of a process whose return is refused, and reports that on its standard error.
fn stay(thread: u32, status: &TaskStatus, refusal: &Refusal) {
    let reason = match refusal {
        Refusal::Unsupported(reason) | Refusal::Failed(reason) => reason,
        Refusal::NoProcess | Refusal::NoMigration => "it was not found",
    };
    let line = format!(
        "process {} cannot return to the node where it started: {reason}; its programs see other device numbers; \
         run with --place home",
        status.inner_process()
    );
    log::warn!("{line}");
    let _ = start_node::clear(thread);
    crate::supervisor::shared::tell(status, format!("dvs: {line}\n"));
}
