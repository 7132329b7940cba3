//! Returns a moved process to its origin when `O_NONBLOCK` changes on an open file that it shares with processes there.
//!
//! A stand-in has flags of its own, and a trap on `fcntl` could fail with `EINTR`, so both nodes poll. Copying a change
//! instead could show the other side a flag that has been reset since.

use super::MigrationRequest;
use crate::Personality;
use dvs_sys::task::TaskStatus;
use dvs_sys::{descriptor, process, task};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How soon a refused return is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The inode and the flags of a descriptor.
fn read((process, number): (u32, i32)) -> Option<(u64, i32)> {
    let info = task::text(process, &format!("fdinfo/{number}")).ok()?;
    let info = String::from_utf8_lossy(&info);
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    Some((field("ino:")?.parse().ok()?, i32::from_str_radix(field("flags:")?, 8).ok()?))
}

/// An open file that is shared between two nodes, as one of them sees it.
pub(super) struct SharedFile {
    /// Processes, by their pids outside, and their numbers for it.
    holders: Vec<(u32, i32)>,
    inode: u64,
    /// At the move.
    flags: i32,
}

impl SharedFile {
    pub(super) fn of(holders: Vec<(u32, i32)>) -> Option<SharedFile> {
        let (inode, flags) = holders.iter().copied().find_map(read)?;
        Some(SharedFile { holders, inode, flags })
    }

    fn is(&self, (inode, flags): (u64, i32)) -> bool {
        inode == self.inode && (flags ^ self.flags) & libc::O_ACCMODE == 0
    }

    /// A holder that still has it open, and whether the flag has changed.
    fn find(&self) -> Option<((u32, i32), bool)> {
        self.holders.iter().find_map(|holder| {
            let (_, flags) = read(*holder).filter(|it| self.is(*it))?;
            Some((*holder, (flags ^ self.flags) & libc::O_NONBLOCK != 0))
        })
    }
}

struct Watch {
    origin: u16,
    files: Vec<SharedFile>,
    next_recall: Instant,
    /// A refused return has been reported.
    is_reported: bool,
}

/// The shared files of the processes that have moved from or to this node, by their pids.
#[derive(Default)]
pub(super) struct SharedFlags(Mutex<HashMap<u32, Watch>>);

impl SharedFlags {
    /// For a process that returns with `flags` on a stand-in for `original`: the open file that it shared. That has the
    /// flag of the side that changed it.
    pub(super) fn rejoin(&self, pid: u32, original: &OwnedFd, flags: i32) -> Option<OwnedFd> {
        let inode = dvs_carry::inode_number(original).ok()?;
        let watches = self.0.lock().unwrap();
        let file = watches.get(&pid)?.files.iter().find(|it| it.is((inode, flags)))?;
        let ((holder, number), _) = file.find()?;
        let fd = task::duplicate_descriptor(&process::pidfd_open(holder).ok()?, number).ok()?;
        // The holder may have reused the number just now.
        let now = descriptor::status_flags(fd.as_fd()).ok()?;
        file.is((dvs_carry::inode_number(&fd).ok()?, now)).then_some(())?;
        if (flags ^ file.flags) & libc::O_NONBLOCK != 0 {
            descriptor::set_nonblocking(fd.as_fd(), flags & libc::O_NONBLOCK != 0).ok()?;
        }
        Some(fd)
    }
}

impl Personality {
    /// Begins to poll the shared files of a process that has left `origin`.
    pub(super) fn watch_shared_flags(&self, pid: u32, origin: u16, files: Vec<SharedFile>) {
        let watch = Watch { origin, files, next_recall: Instant::now(), is_reported: false };
        self.migrations.shared_flags.0.lock().unwrap().insert(pid, watch);
        self.want_ticks();
    }

    /// Recalls the processes whose flags have changed.
    pub(crate) fn poll_shared_flags(self: &Arc<Self>) {
        let pids = Vec::from_iter(self.migrations.shared_flags.0.lock().unwrap().keys().copied());
        for pid in pids {
            let has_ghost = self.ghosts.lock().unwrap().get(pid).is_some();
            let is_away = has_ghost || self.bodies.lock().unwrap().by_pid(pid).is_some();
            let mut watches = self.migrations.shared_flags.0.lock().unwrap();
            let Some(watch) = watches.get_mut(&pid).filter(|it| is_away && !it.files.is_empty())
            else {
                watches.remove(&pid);
                continue;
            };
            if watch.next_recall <= Instant::now()
                && watch.files.iter().filter_map(SharedFile::find).any(|it| it.1)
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
            if let Some(Err(super::Refusal::Unsupported(reason))) = status.outcome {
                this.report_refused_return(pid, &reason);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("recall".into()).spawn(recall) {
            log::warn!("cannot start a thread to recall process {pid}: {error}");
        }
    }
}
