//! What a daemon is doing with one container's or volume's files.

use dvs_api::replication::Activity;
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use dvs_replica::session::Session;
use std::os::unix::net::UnixStream;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a request waits for the previous operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Background work leaves a copy alone for this long after somebody has asked for it or reported on it.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Slot {
    is_busy: Mutex<bool>,
    freed: Condvar,
    /// The session that rebuilds copies while nothing uses the files.
    pub(super) rebuild: Mutex<Option<Session>>,
    reserved: Mutex<Option<Instant>>,
    /// The connection of the stream that this host receives.
    pub(super) incoming: Mutex<std::sync::Weak<UnixStream>>,
    pub(super) report: Mutex<Option<(Instant, Activity)>>,
    /// A host that is to get a copy, because it will be the home.
    pub(super) invited: Mutex<Option<u16>>,
    /// A host whose copy is to be replaced.
    pub(super) vacated: Mutex<Option<u16>>,
    /// Held while `vacated` is set. It is no operation, because a container may start meanwhile.
    pub(super) vacating: Mutex<()>,
    /// The last run whose session has read the safeguards.
    pub(super) safeguarded: Mutex<Option<u64>>,
    /// This daemon has compared its copy's generation with the cluster's.
    pub(super) is_proven: AtomicBool,
    /// A backup has rebooted, and asks for a comparison.
    pub(super) needs_scrub: AtomicBool,
    /// When this host last gave the home away because it could not use the files.
    pub(super) passed_on: Mutex<Option<Instant>>,
    /// The run that makes periodic checkpoints, and how they go.
    pub(crate) periodic: Mutex<Option<(u64, dvs_api::replication::PeriodicStatus)>>,
    /// The container's record as the cluster has it.
    pub(super) published: Mutex<Option<dvs_store::record::Record>>,
}

/// Excludes other takeovers, moves and checks. An invitation ends with it.
pub(crate) struct Operation(Arc<Slot>);

impl Drop for Operation {
    fn drop(&mut self) {
        lock(&self.0.invited).take();
        *lock(&self.0.is_busy) = false;
        self.0.freed.notify_all();
    }
}

impl Slot {
    pub(crate) fn begin(self: &Arc<Self>) -> Result<Operation, Error> {
        let busy = || {
            ErrorKind::Conflict.error("its files are being moved or checked; try again afterwards")
        };
        self.begin_within(OPERATION_TIMEOUT).ok_or_else(busy)
    }

    pub(super) fn begin_within(self: &Arc<Self>, timeout: Duration) -> Option<Operation> {
        let (mut is_busy, _) = self
            .freed
            .wait_timeout_while(lock(&self.is_busy), timeout, |it| *it)
            .unwrap_or_else(PoisonError::into_inner);
        (!std::mem::replace(&mut *is_busy, true)).then(|| Operation(Arc::clone(self)))
    }

    /// Keeps background work away for a moment.
    pub(super) fn postpone(&self) {
        *lock(&self.reserved) = Some(Instant::now());
    }

    /// Ends the daemon's own uses of the copy, because somebody is about to open it.
    pub(super) fn reserve(&self) {
        self.postpone();
        *lock(&self.rebuild) = None;
        // It may be closed already.
        let _ =
            lock(&self.incoming).upgrade().map(|socket| socket.shutdown(std::net::Shutdown::Both));
    }

    pub(super) fn is_receiving(&self) -> bool {
        lock(&self.incoming).strong_count() > 0
    }

    /// The last report of an open session.
    pub(super) fn activity(&self) -> Option<Activity> {
        lock(&self.report)
            .clone()
            .filter(|(time, _)| time.elapsed() < GRACE)
            .map(|(_, activity)| activity)
    }

    /// The run that used the files last.
    pub(super) fn user(&self) -> Option<u64> {
        lock(&self.report).as_ref()?.1.user
    }

    pub(super) fn is_unused(&self) -> bool {
        !self.is_receiving()
            && self.activity().is_none()
            && lock(&self.reserved).is_none_or(|time| time.elapsed() > GRACE)
    }
}
