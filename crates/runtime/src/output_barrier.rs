//! Orders relayed output before an unlock, a signal or a change of files, so that a reaction cannot overtake it.
//!
//! Each waits only for the outputs of its own process, because another program's reader may be stalled. The kernel
//! names no process for a lock that ends at an exit or a last close, so the outputs are recorded when a lock is taken.

use dvs_carry::Carrier;
use dvs_linux::Personality;
use dvs_net::streams::Streams;
use dvs_sys::task::TaskStatus;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Longest wait for an output whose reader is stalled.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The same if the output may be another program's, or if a long wait could stall its reader.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Most descriptors of a process that are examined.
const MAX_DESCRIPTORS: usize = 1024;

/// The inodes that a process can write to.
type Outputs = HashSet<u64>;

pub(crate) struct OutputBarrier {
    carrier: Weak<Carrier>,
    streams: Weak<Streams>,
    personality: Arc<OnceLock<Weak<Personality>>>,
    /// By open file: the last thread that has locked it, and that thread's outputs if they are known.
    lockers: Mutex<HashMap<u64, (u32, Option<Outputs>)>>,
    /// By inode: the oldest incomplete flush.
    pending: Mutex<HashMap<u64, Flush>>,
}

struct Flush {
    started: Instant,
    done: Receiver<()>,
    /// It has exceeded [`TIMEOUT`], and a program has been told.
    is_reported: bool,
}

fn is_program(thread: u32) -> bool {
    thread != 0 && !std::fs::exists(format!("/proc/self/task/{thread}")).unwrap_or(true)
}

/// The inode of a descriptor that is open for writing, from its file in `/proc/PID/fdinfo`.
fn writable_inode(fdinfo: impl AsRef<Path>) -> Option<u64> {
    let info = std::fs::read_to_string(fdinfo).ok()?;
    let (_, flags) = dvs_sys::task::parse_fdinfo(info.as_bytes())?;
    let inode = info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse().ok());
    inode.filter(|_| flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY)
}

fn standard_outputs_of(thread: u32) -> impl Iterator<Item = u64> {
    (1..=2).filter_map(move |number| writable_inode(format!("/proc/{thread}/fdinfo/{number}")))
}

/// `None` for an exiting process, one with too many descriptors, and a thread of this daemon.
fn outputs_of(thread: u32) -> Option<Outputs> {
    if !is_program(thread) {
        return None;
    }
    let entries = std::fs::read_dir(format!("/proc/{thread}/fdinfo")).ok()?;
    let entries = Vec::from_iter(entries.filter_map(Result::ok).take(MAX_DESCRIPTORS + 1));
    let is_complete = (1..=MAX_DESCRIPTORS).contains(&entries.len());
    is_complete.then(|| entries.iter().filter_map(|entry| writable_inode(entry.path())).collect())
}

impl OutputBarrier {
    pub(crate) fn new(
        carrier: Weak<Carrier>,
        streams: Weak<Streams>,
        personality: Arc<OnceLock<Weak<Personality>>>,
    ) -> OutputBarrier {
        OutputBarrier {
            carrier,
            streams,
            personality,
            lockers: Mutex::default(),
            pending: Mutex::default(),
        }
    }

    fn borrowed_sockets(&self) -> Vec<u64> {
        self.streams.upgrade().map(|it| it.borrowed_sockets()).unwrap_or_default()
    }

    /// The relayed sockets. Only a flush shows whether one has unwritten output.
    fn sockets(&self) -> Vec<u64> {
        let mut inodes = self.borrowed_sockets();
        inodes.extend(self.carrier.upgrade().iter().flat_map(|it| it.stand_in_sockets()));
        inodes
    }

    /// The pipes and terminals with unwritten output.
    fn unflushed_streams(&self) -> Vec<u64> {
        self.carrier.upgrade().map(|it| it.unflushed_outputs()).unwrap_or_default()
    }

    pub(crate) fn unflushed(&self) -> Vec<u64> {
        [self.sockets(), self.unflushed_streams()].concat()
    }

    pub(crate) fn note_locker(&self, thread: u32, handle: u64) {
        if self.lockers.lock().unwrap().get(&handle).is_some_and(|(last, _)| *last == thread) {
            return;
        }
        let is_relaying = self.carrier.upgrade().is_some_and(|it| it.counts().imported > 0);
        if is_relaying || !self.borrowed_sockets().is_empty() {
            let outputs = outputs_of(thread);
            self.lockers.lock().unwrap().insert(handle, (thread, outputs));
        }
    }

    /// Waits for a thread's outputs, and for those recorded with an open file. False on a timeout that is to be reported.
    pub(crate) fn flush_process(&self, thread: u32, handle: Option<u64>) -> bool {
        let inodes = self.unflushed();
        if inodes.is_empty() {
            return true;
        }
        let recorded = handle.and_then(|it| self.lockers.lock().unwrap().get(&it)?.1.clone());
        let outputs = [outputs_of(thread), recorded].into_iter().flatten().reduce(|a, b| &a | &b);
        let Some(outputs) = outputs else {
            self.flush(&inodes, |_| true, SHORT_TIMEOUT);
            return true;
        };
        self.flush(&inodes, |inode| outputs.contains(&inode), TIMEOUT)
    }

    pub(crate) fn before_unlock(&self, thread: u32, handle: u64) {
        if !self.flush_process(thread, Some(handle)) {
            let cause = format!(
                "output written under a lock was not read for {} s, and another node's can overtake it",
                TIMEOUT.as_secs()
            );
            log::warn!("{cause}");
            let personality = self.personality.get().and_then(Weak::upgrade);
            personality.inspect(|it| it.report_failure(thread, Some(&cause), false));
        }
    }

    /// The wait is short because the signal may be meant for a writer or reader that is stalled.
    pub(crate) fn before_signal(&self, thread: u32) {
        let inodes = self.unflushed();
        if !inodes.is_empty() {
            let outputs = outputs_of(thread);
            self.flush(
                &inodes,
                |inode| outputs.iter().all(|it| it.contains(&inode)),
                SHORT_TIMEOUT,
            );
        }
    }

    /// Waits for the standard output and error of a thread and of its parent, which may be a script that has started it
    /// for this change. Changes are too frequent to examine all descriptors.
    pub(crate) fn before_change(&self, thread: u32) {
        let (mut sockets, streams) = (self.sockets(), self.unflushed_streams());
        if sockets.is_empty() && streams.is_empty() || !is_program(thread) {
            return;
        }
        let parent = TaskStatus::read(thread).map(|status| status.parent);
        let threads = parent.into_iter().chain([thread]);
        let outputs = Outputs::from_iter(threads.flat_map(standard_outputs_of));
        sockets.retain(|inode| outputs.contains(inode));
        self.flush(&[sockets, streams].concat(), |inode| outputs.contains(&inode), SHORT_TIMEOUT);
    }

    /// Whether socket traffic has to wait for a pipe or terminal whose flush has not exceeded the timeout. Never with
    /// shared connections, whose reports of reads must not fall behind other messages.
    pub(crate) fn delays_messages(&self, timeout: impl FnOnce() -> Duration) -> bool {
        let inodes = self.unflushed_streams();
        if inodes.is_empty() || self.streams.upgrade().is_some_and(|it| it.has_shared_connections())
        {
            return false;
        }
        let (timeout, pending) = (timeout(), self.pending_flushes());
        inodes
            .iter()
            .any(|inode| pending.get(inode).is_none_or(|it| it.started.elapsed() <= timeout))
    }

    pub(crate) fn before_messages(&self, timeout: Duration) {
        self.flush(&self.unflushed_streams(), |_| true, timeout);
    }

    pub(crate) fn before_release(&self, handle: u64) {
        if self.lockers.lock().unwrap().contains_key(&handle) {
            self.before_unlock(0, handle);
            self.lockers.lock().unwrap().remove(&handle);
        }
    }

    /// Waits for the shared connections that a program may have closed by exiting.
    pub(crate) fn before_exit(&self) {
        let Some(streams) = self.streams.upgrade() else { return };
        if !self.flush(&streams.borrowed_sockets(), |inode| !streams.is_held(inode), TIMEOUT) {
            log::warn!("an exit overtakes unread output to a passed connection");
        }
    }

    fn pending_flushes(&self) -> MutexGuard<'_, HashMap<u64, Flush>> {
        let mut pending = self.pending.lock().unwrap();
        pending.retain(|_, it| it.done.try_recv() != Err(TryRecvError::Disconnected));
        pending
    }

    /// Starts flushes, and waits for the awaited ones. False if one has timed out, once for each stall of a reader.
    fn flush(&self, inodes: &[u64], is_awaited: impl Fn(u64) -> bool, timeout: Duration) -> bool {
        let mut waits = Vec::new();
        // Starting a flush sends messages, which may consult `pending`. So it follows the release of that lock.
        let mut starts = Vec::new();
        let mut add = |inode| {
            let (waiter, done) = channel();
            starts.push((inode, waiter));
            done
        };
        let mut pending = self.pending_flushes();
        for &inode in inodes {
            // Other programs' outputs are flushed too, so that the next unlock finds nothing to examine.
            let new = || Flush { started: Instant::now(), done: add(inode), is_reported: false };
            let oldest = pending.entry(inode).or_insert_with(new);
            let may_skip =
                oldest.is_reported || timeout < TIMEOUT && oldest.started.elapsed() > timeout;
            if !may_skip && is_awaited(inode) {
                waits.push((inode, add(inode)));
            }
        }
        drop(pending);
        for (inode, waiter) in starts {
            self.streams.upgrade().inspect(|it| it.flush_output(inode, &waiter));
            self.carrier.upgrade().inspect(|it| it.flush_output(inode, waiter));
        }
        let deadline = Instant::now() + timeout;
        waits.retain(|(_, done)| {
            let left = deadline.saturating_duration_since(Instant::now());
            done.recv_timeout(left) == Err(RecvTimeoutError::Timeout)
        });
        for (inode, _) in waits.iter().filter(|_| timeout == TIMEOUT) {
            self.pending.lock().unwrap().entry(*inode).and_modify(|it| it.is_reported = true);
        }
        waits.is_empty()
    }
}
