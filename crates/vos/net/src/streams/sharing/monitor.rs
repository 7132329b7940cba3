//! The thread that polls shared connections for what the kernel does not announce: reads and closes by their holders.

use super::scan::{self, Holder, Scan};
use super::{Sharing, SharingHost};
use crate::streams::messages::SharingNote;
use crate::streams::{End, Streams};
use dvs_sys::socket;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

/// Bounds of the interval between checks of copied input. Intervals are a quarter of the idle time.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(16));
/// Bounds of the interval between searches for holders.
const SEARCH_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(2), Duration::from_millis(250));
/// Most connections that one call of [`Streams::synchronize`] checks.
const MAX_SYNCHRONIZED: usize = 64;

/// The inode of a socket that was read twice, and its last known holder.
pub(super) type LastHolder = (u64, Option<Holder>);

/// The polling state of one end.
pub(super) struct Schedule {
    /// The inode of the socket that this node's programs hold.
    pub(super) inode: u64,
    pub(super) holder: Option<Holder>,
    active: Instant,
    next_search: Instant,
}

impl Schedule {
    pub(super) fn new(inode: u64, first_search: Duration) -> Schedule {
        let now = Instant::now();
        Schedule { inode, holder: None, active: now, next_search: now + first_search }
    }

    pub(super) fn last_holder(&self) -> LastHolder {
        (self.inode, self.holder)
    }

    pub(super) fn search_now(&mut self) {
        self.next_search = Instant::now();
    }

    fn next(&self, (shortest, longest): (Duration, Duration)) -> Instant {
        Instant::now() + (self.active.elapsed() / 4).clamp(shortest, longest)
    }
}

struct Entry {
    end: Weak<End>,
    inode: u64,
    is_lender: bool,
}

/// A shutdown that waits for the output of a socket's borrowers.
struct Shutdown {
    socket: OwnedFd,
    inode: u64,
    _waiter: Sender<()>,
}

/// No end's state may be locked while this is.
#[derive(Default)]
struct Lists {
    entries: Vec<Entry>,
    shutdowns: Vec<Shutdown>,
}

#[derive(Default)]
pub(in crate::streams) struct Monitor {
    host: OnceLock<Arc<dyn SharingHost>>,
    thread: OnceLock<Thread>,
    lists: Mutex<Lists>,
}

impl Monitor {
    fn lists(&self) -> MutexGuard<'_, Lists> {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::streams) fn is_enabled(&self) -> bool {
        self.host.get().is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists().entries.is_empty()
    }

    pub(in crate::streams) fn wake(&self) {
        self.thread.get().inspect(|thread| thread.unpark());
    }

    /// Restarts the intervals of an end that has new copies.
    pub(super) fn poll_soon(&self, end: &End, schedule: &mut Schedule) {
        end.has_copies.store(true, Ordering::SeqCst);
        schedule.active = Instant::now();
        schedule.next_search = schedule.next_search.min(schedule.active + POLL_INTERVAL.1);
        self.wake();
    }

    fn ends(&self, is_wanted: impl Fn(&&Entry) -> bool) -> Vec<Arc<End>> {
        self.lists().entries.iter().filter(is_wanted).filter_map(|it| it.end.upgrade()).collect()
    }

    fn lenders(&self, inode: u64) -> Vec<Arc<End>> {
        self.ends(|it| it.is_lender && it.inode == inode)
    }

    pub(super) fn borrowers(&self) -> Vec<Arc<End>> {
        let mut ends = self.ends(|it| !it.is_lender);
        ends.truncate(MAX_SYNCHRONIZED);
        ends
    }

    pub(super) fn borrowers_of(&self, inode: u64) -> Vec<Arc<End>> {
        self.ends(|it| !it.is_lender && it.inode == inode)
    }

    pub(super) fn borrowed_inodes(&self) -> Vec<u64> {
        self.lists().entries.iter().filter(|it| !it.is_lender).map(|it| it.inode).collect()
    }

    pub(super) fn ends_with_copies(&self) -> Vec<Arc<End>> {
        let mut ends = self.ends(|_| true);
        ends.retain(|end| end.has_copies.load(Ordering::SeqCst));
        ends.truncate(MAX_SYNCHRONIZED);
        ends
    }

    /// See [`Streams::shut_down_after_output`].
    fn defer_shutdown(&self, socket: &OwnedFd) -> Option<Receiver<()>> {
        let inode = scan::inode(socket).filter(|inode| !self.lenders(*inode).is_empty())?;
        let (socket, (_waiter, done)) = (socket.try_clone().ok()?, channel());
        self.lists().shutdowns.push(Shutdown { socket, inode, _waiter });
        self.wake();
        Some(done)
    }

    /// Shuts a socket down for writing, after the output of its borrowers if it has any.
    pub(in crate::streams) fn shut_down(&self, socket: &OwnedFd) {
        let is_inherited = self.host.get().is_some_and(|host| host.shut_down_inherited(socket));
        if !is_inherited && self.defer_shutdown(socket).is_none() {
            socket::end_writing(socket);
        }
    }

    fn scan(&self) -> Scan {
        Scan::new(self.host.get().map(|host| host.processes()).unwrap_or_default())
    }

    pub(super) fn report_double_read(&self, (inode, last): LastHolder, is_receiver: bool) {
        log::warn!("two nodes have read the same bytes of a passed connection");
        let Some(host) = self.host.get() else { return };
        let (holder, processes) = (self.scan().holder(inode, None), host.processes());
        let known =
            holder.into_iter().chain(last).map(|it| it.process).find(|it| processes.contains(it));
        // All holders may have closed the socket or exited, and the message must still appear.
        if let Some(process) = known.or(processes.first().copied().filter(|_| !is_receiver)) {
            host.report_double_read(process, known.is_some());
        }
    }
}

/// An end whose other holders are unknown.
struct Search {
    end: Weak<End>,
    inode: u64,
    /// The end's own descriptor of that socket.
    own: Option<RawFd>,
}

impl Streams {
    /// Shares passed connections with their other holders from now on. All nodes of a container must do so, or none.
    pub fn share_connections(&self, host: Arc<dyn SharingHost>) {
        let _ = self.monitor.host.set(host);
    }

    /// Whether this socket may have holders on other nodes.
    #[must_use]
    pub fn is_shared(&self, inode: u64) -> bool {
        self.monitor.lists().entries.iter().any(|it| it.inode == inode)
    }

    /// Shuts a shared socket down for writing once it has all that programs of other nodes have written. The channel
    /// closes then. `None` if it is not lent, and the caller has to shut it down.
    #[must_use]
    pub fn shut_down_after_output(&self, socket: &OwnedFd) -> Option<Receiver<()>> {
        let inode = scan::inode(socket)?;
        for end in self.monitor.ends(|it| it.inode == inode) {
            if let Sharing::Borrower(borrower) = &mut end.state().sharing {
                borrower.was_shut_down = true;
            }
        }
        self.monitor.defer_shutdown(socket)
    }

    /// Starts polling an end if it is shared.
    pub(in crate::streams) fn monitor_end(self: &Arc<Self>, end: &Arc<End>) -> Result<(), i32> {
        let mut state = end.state();
        let is_lender = state.sharing.is_lender();
        let Some(inode) = state.sharing.schedule().map(|it| it.inode) else { return Ok(()) };
        let mut lists = self.monitor.lists();
        if self.monitor.thread.get().is_none() {
            let streams = Arc::clone(self);
            let thread = std::thread::Builder::new().name("net-sharing".into());
            let thread = thread.spawn(move || streams.run_monitor()).map_err(|_| libc::EAGAIN)?;
            let _ = self.monitor.thread.set(thread.thread().clone());
        }
        lists.entries.push(Entry { end: Arc::downgrade(end), inode, is_lender });
        self.monitor.wake();
        Ok(())
    }

    fn run_monitor(self: &Arc<Self>) {
        while !self.stopped.load(Ordering::SeqCst) {
            let start = Instant::now();
            let ends = Vec::from_iter(self.monitor.lists().entries.iter().map(|it| it.end.clone()));
            let (mut searches, mut times) = (Vec::new(), Vec::new());
            for end in ends {
                match end.upgrade().and_then(|end| self.poll_end(&end, &mut searches)) {
                    Some(time) => times.push(time),
                    None => self.monitor.lists().entries.retain(|it| !it.end.ptr_eq(&end)),
                }
            }
            self.search(&searches);
            if self.complete_shutdowns() {
                times.push(Instant::now() + POLL_INTERVAL.1);
            }
            // Scans of a large container must not occupy a whole CPU.
            std::thread::sleep(start.elapsed());
            match times.into_iter().min() {
                Some(at) => std::thread::park_timeout(at.saturating_duration_since(Instant::now())),
                None => std::thread::park(),
            }
        }
    }

    /// Returns when the end is due again, or `None` if it is no longer shared.
    fn poll_end(self: &Arc<Self>, end: &Arc<End>, searches: &mut Vec<Search>) -> Option<Instant> {
        if end.has_copies.load(Ordering::SeqCst) {
            self.pump(end, end.state());
        }
        let mut state = Some(end.state()).filter(|state| !state.over)?;
        let has_copies = state.sharing.has_copies();
        end.has_copies.store(has_copies, Ordering::SeqCst);
        let (own, is_queued) = match &state.sharing {
            Sharing::Exclusive => return None,
            Sharing::Lender(lender) => (Some(&end.socket), lender.is_queued),
            Sharing::Borrower(borrower) => (borrower.duplicate.as_ref(), false),
        };
        let own = own.map(AsRawFd::as_raw_fd);
        let schedule = state.sharing.schedule()?;
        if schedule.next_search <= Instant::now() {
            schedule.next_search = schedule.next(SEARCH_INTERVAL);
            let is_held = own.and(schedule.holder).is_some_and(|it| it.has(schedule.inode));
            if !is_held && !is_queued {
                searches.push(Search { end: Arc::downgrade(end), inode: schedule.inode, own });
            }
        }
        let next_poll = has_copies.then(|| schedule.next(POLL_INTERVAL));
        Some(next_poll.map_or(schedule.next_search, |it| it.min(schedule.next_search)))
    }

    fn search(self: &Arc<Self>, searches: &[Search]) {
        if searches.is_empty() {
            return;
        }
        let first = self.monitor.scan();
        // A descriptor that is inherited or received during one scan can escape it.
        let is_missed = searches.iter().any(|it| first.holder(it.inode, it.own).is_none());
        let is_any_queued = is_missed && first.has_queued_descriptors();
        let second = is_missed.then(|| self.monitor.scan());
        for Search { end, inode, own } in searches {
            let Some(end) = end.upgrade() else { continue };
            let holder = [&first].into_iter().chain(&second).find_map(|it| it.holder(*inode, *own));
            let is_stand_in = !self.monitor.borrowers_of(*inode).is_empty();
            let mut state = end.state();
            let Some(schedule) = state.sharing.schedule() else { continue };
            schedule.holder = holder;
            match &mut state.sharing {
                Sharing::Lender(lender) => {
                    lender.is_only_holder = holder.is_none() && !is_any_queued && !is_stand_in;
                }
                Sharing::Borrower(borrower) => self.update_holder(&end, borrower),
                Sharing::Exclusive => {}
            }
            self.pump(&end, state);
        }
    }

    /// Asks borrowers for the rest of their output, and shuts down the sockets that have it. True if others remain.
    fn complete_shutdowns(&self) -> bool {
        let mut shutdowns = std::mem::take(&mut self.monitor.lists().shutdowns);
        shutdowns.retain(|shutdown| {
            let lenders = self.monitor.lenders(shutdown.inode);
            let pending = lenders.iter().filter(|end| self.request_output(end)).count();
            if pending == 0 {
                socket::end_writing(&shutdown.socket);
            }
            pending > 0
        });
        let mut lists = self.monitor.lists();
        lists.shutdowns.extend(shutdowns);
        !lists.shutdowns.is_empty()
    }

    /// False if a lender has written all of its borrower's output.
    fn request_output(&self, end: &End) -> bool {
        let state = &mut *end.state();
        let is_pending = !state.over && !state.flow.has_passed_end();
        if let Sharing::Lender(lender) = &mut state.sharing
            && is_pending
            && state.flow.has_begun()
            && !std::mem::replace(&mut lender.has_requested_shutdown, true)
        {
            self.post_sharing(end, SharingNote::Shutdown);
        }
        is_pending && state.sharing.is_lender()
    }
}
