//! Returns a moved process to its origin when `O_NONBLOCK` changes on an open file that it shares with processes there.
//!
//! A stand-in has flags of its own. The process's stubs announce each call that reads or sets the flag, and both nodes
//! poll for what other code changes. Copying a change instead could show the other side a flag that has been reset since.

use super::shared_files::{self, Relay, SharedFile};
use super::{MigrationRequest, Refusal};
use crate::Personality;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskStatus};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How soon a refused return is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

type Files = Arc<Mutex<Vec<SharedFile>>>;

struct Watch {
    origin: u16,
    /// Locked apart from the other watches, because the origin waits for its relays to read the flags.
    files: Files,
    next_recall: Instant,
    /// A refused return has been reported.
    is_reported: bool,
}

/// The shared files of the processes that have moved from or to this node, by their pids.
#[derive(Default)]
pub(super) struct SharedFlags(Mutex<HashMap<u32, Watch>>);

impl SharedFlags {
    fn files(&self, pid: u32) -> Option<Files> {
        self.0.lock().unwrap().get(&pid).map(|it| Arc::clone(&it.files))
    }
}

/// Whether an announced call changes `O_NONBLOCK` on a descriptor with these flags.
fn changes_flag(call: &Notification, flags: i32) -> bool {
    let ([_, command, argument, ..], mut word) = (call.arguments, [0; 4]);
    let wanted = match command as i32 {
        libc::F_GETFL => return false,
        libc::F_SETFL => argument as i32 & libc::O_NONBLOCK != 0,
        _ => task::read_memory(call.pid, argument, &mut word).is_ok() && word != [0; 4],
    };
    wanted != (flags & libc::O_NONBLOCK != 0)
}

impl Personality {
    /// For a process that returns with `flags` on a stand-in for `original`: the open file that it shared.
    pub(super) fn rejoin(
        &self,
        pid: u32,
        relay: Relay,
        original: &OwnedFd,
        flags: i32,
    ) -> Option<OwnedFd> {
        let inode = dvs_carry::inode_number(original).ok()?;
        let files = self.migrations.shared_flags.files(pid)?;
        let files = files.lock().unwrap();
        let relayed = files.iter().find(|it| it.has_relay(relay));
        relayed.or_else(|| files.iter().find(|it| it.is((inode, flags))))?.rejoin(self, flags)
    }

    /// Answers an [announcement](dvs_sys::call_stub). The caller first returns to its origin if its call is about a shared
    /// file, and it or the origin changes the flag.
    pub(crate) fn check_flags(self: &Arc<Self>, call: &Notification) {
        if let Some((pid, origin, flags)) = self.shared_file_of(call)
            && let Ok(process) = self.process_of(pid)
        {
            let (node, request) = if changes_flag(call, flags) {
                (self.config.node, MigrationRequest::Start { pid, to: origin, tree: true })
            } else {
                (origin, MigrationRequest::ReturnForFlags(pid))
            };
            let this = Arc::clone(self);
            let recall = move || {
                // Another thread's recall may have been first.
                if let Some(Err(Refusal::Unsupported(reason) | Refusal::Failed(reason))) =
                    this.run_on(node, request).outcome
                    && !this.is_being_migrated(process)
                    && this.process_of(pid) == Ok(process)
                {
                    this.report_refused_return(pid, &reason);
                }
            };
            if self.hold_during_recall(call, process, recall) {
                return;
            }
        }
        let _ = self.listener.answer(call.id, 0);
    }

    /// The same if the answer needs no waiting. False if it does.
    pub(crate) fn check_flags_at_once(&self, call: &Notification) -> bool {
        let is_private = self.shared_file_of(call).is_none();
        if is_private {
            let _ = self.listener.answer(call.id, 0);
        }
        is_private
    }

    /// The moved process that shares the call's descriptor with its origin, that origin, and the descriptor's flags.
    fn shared_file_of(&self, call: &Notification) -> Option<(u32, u16, i32)> {
        let descriptor = shared_files::read((call.pid, call.arguments[0] as i32))?;
        let watches = self.migrations.shared_flags.0.lock().unwrap();
        let (pid, watch) = watches.iter().find(|(_, watch)| {
            watch.origin != self.config.node
                && !watch.is_reported
                && watch.files.lock().unwrap().iter().any(|it| it.is(descriptor))
        })?;
        Some((*pid, watch.origin, descriptor.1))
    }

    pub(super) fn has_changed_flags(&self, pid: u32) -> bool {
        let Some(files) = self.migrations.shared_flags.files(pid) else { return false };
        let mut has_changed = false;
        // Each is examined, so that it can close its copy.
        for file in files.lock().unwrap().iter_mut() {
            has_changed |= file.has_changed(self);
        }
        has_changed
    }

    /// Begins to poll the shared files of a process that has left `origin`.
    pub(super) fn watch_shared_flags(&self, pid: u32, origin: u16, files: Vec<SharedFile>) {
        if files.is_empty() {
            return self.forget_shared_flags(pid);
        }
        let files = Arc::new(Mutex::new(files));
        let watch = Watch { origin, files, next_recall: Instant::now(), is_reported: false };
        self.migrations.shared_flags.0.lock().unwrap().insert(pid, watch);
        self.want_ticks();
    }

    /// Closes the files of a process that has exited or returned.
    pub(crate) fn forget_shared_flags(&self, pid: u32) {
        self.migrations.shared_flags.0.lock().unwrap().remove(&pid);
    }

    /// Recalls the processes whose flags have changed.
    pub(crate) fn poll_shared_flags(self: &Arc<Self>) {
        let pids = Vec::from_iter(self.migrations.shared_flags.0.lock().unwrap().keys().copied());
        for pid in pids {
            let has_ghost = self.ghosts.lock().unwrap().get(pid).is_some();
            let is_away = has_ghost || self.bodies.lock().unwrap().by_pid(pid).is_some();
            if !is_away {
                self.forget_shared_flags(pid);
            } else if self.has_changed_flags(pid)
                && let Some(watch) = self.migrations.shared_flags.0.lock().unwrap().get_mut(&pid)
                && watch.next_recall <= Instant::now()
            {
                watch.next_recall = Instant::now() + RETRY_INTERVAL;
                self.recall_for_flags(pid, watch.origin);
            }
        }
    }

    pub(crate) fn has_shared_flags(&self) -> bool {
        !self.migrations.shared_flags.0.lock().unwrap().is_empty()
    }

    /// Writes the refusal to the process's standard error, once.
    fn report_refused_return(&self, pid: u32, reason: &str) {
        let line = format!(
            "process {pid} no longer shares O_NONBLOCK with its origin, and cannot return: {reason}; run with --place home"
        );
        log::warn!("{line}");
        let mut watches = self.migrations.shared_flags.0.lock().unwrap();
        let is_reported =
            watches.get_mut(&pid).is_none_or(|it| std::mem::replace(&mut it.is_reported, true));
        drop(watches);
        // A ghost has closed its standard error, so its parent's is used.
        let ghost = self.ghosts.lock().unwrap().get(pid).map(|it| it.process);
        let process = match ghost {
            Some(ghost) => TaskStatus::read(ghost).map(|it| it.parent).ok(),
            None => self.process_of(pid).ok(),
        };
        if !is_reported && let Some(status) = process.and_then(|it| TaskStatus::read(it).ok()) {
            crate::supervisor::shared::tell(&status, format!("dvs: {line}\n"));
        }
    }

    fn recall_for_flags(self: &Arc<Self>, pid: u32, to: u16) {
        let this = Arc::clone(self);
        let recall = move || {
            let status =
                this.run_on(this.config.node, MigrationRequest::Start { pid, to, tree: true });
            if let Some(Err(Refusal::Unsupported(reason))) = status.outcome {
                this.report_refused_return(pid, &reason);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("recall".into()).spawn(recall) {
            log::warn!("cannot start a thread to recall process {pid}: {error}");
        }
    }
}
