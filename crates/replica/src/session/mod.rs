//! One epoch of a home's copy: from its claim until its files are closed.
//!
//! The shim of the container that uses the files runs the session. While nothing uses them, the daemon runs one
//! whenever copies need work.

mod checkpoints;
pub(crate) mod link;
mod scrub;
mod supervisor;

use crate::check::{Pace, Suspicion};
use crate::conflict;
use crate::connection::Connection;
use crate::precheck::Precheck;
use crate::queue::Queues;
use crate::recovery::Recovery;
use crate::stream::Stream;
use crate::tracking::Tracking;
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::replication::{
    Activity, Catalog, Comparison, Kind, Placement, ReplicationRequest, Safeguards, Update,
};
use dvs_api::sync::lock;
use dvs_fs::tree::host::mirror::Mirror;
use dvs_store::replicas::{LocalCopy, Trust};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use supervisor::{Event, STALL_TIMEOUT, Supervisor};

/// What the supervisor saw in its last round.
#[derive(Debug, Default)]
struct View {
    activity: Activity,
    catalog: Catalog,
    /// The hosts that should be backups; `None` until the next round.
    wanted: Option<BTreeSet<u16>>,
    /// The backups that are current, and that the cluster counts.
    admitted: BTreeSet<u16>,
    /// The backups whose streams have failed several times in a row.
    failing: BTreeSet<u16>,
    /// Of the home's copy.
    trust: Option<Trust>,
    /// Current copies have yet to be compared after a reboot.
    is_verifying: bool,
}

/// How long the end of a session without changes waits for its backups.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks a copy as incomplete if its generation is older than the cluster's. Returns whether it has.
pub fn reject_if_stale(copy: &mut LocalCopy, safeguards: &Safeguards) -> std::io::Result<bool> {
    let is_stale =
        !safeguards.is_in_conflict() && crate::generation_of(&copy.folder) < safeguards.generation;
    if is_stale && copy.description().is_complete {
        log::warn!(
            "the copy in {} is older than the cluster's record, as after a restore",
            copy.folder.display()
        );
        copy.update(|it| it.is_complete = false)?;
    }
    Ok(is_stale)
}

/// The right to change a copy. Dropping it closes the session.
pub struct Session {
    daemon: PathBuf,
    placement: Placement,
    root: PathBuf,
    copy: Arc<Mutex<Option<LocalCopy>>>,
    stream: Arc<Stream>,
    view: Arc<Mutex<View>>,
    events: Sender<Event>,
}

impl Session {
    /// Starts an epoch after that of `current`, once the copies in sync are equal.
    ///
    /// `daemon` is the folder of this host's daemon, and `user` the run of the container that will use the files.
    /// `deposed` is called if the session loses its right.
    pub fn open(
        daemon: &Path,
        mut copy: LocalCopy,
        current: &Placement,
        user: Option<u64>,
        deposed: fn(),
    ) -> Result<Session, Failure> {
        let failed =
            |error| Failure::new(format!("this host's copy of {current}: {}", reason(&error)));
        let mut connection = Connection::new(daemon.into());
        let safeguards: Option<Safeguards> =
            connection.ask(ReplicationRequest::Safeguards(current.id))?;
        match &safeguards {
            Some(safeguards) => reject_if_stale(&mut copy, safeguards).map(drop),
            // Below level 3, the backups are compared whole unless their positions are equal.
            None => copy
                .forget_history()
                .and_then(|()| copy.set_trust(copy.trust().max(Trust::CaughtUp))),
        }
        .map_err(failed)?;
        if !copy.description().is_complete {
            return Err(failed(std::io::Error::other(
                "it is missing, incomplete or out of date; see: dvs copies ls",
            )));
        }
        // Recovery would refuse this too, but only after it has begun an epoch.
        if safeguards.is_some() && copy.trust() == Trust::Rebooted {
            let catalog: Catalog = connection.ask(ReplicationRequest::Catalog)?;
            if catalog.is_alone(current, current.home) {
                return Err(catalog.unconfirmed(current));
            }
        }
        let (mut placement, mut excluded) = (current.clone(), BTreeMap::new());
        let tracker = loop {
            let claim = Update::Claim { epoch: placement.epoch, force: false };
            placement = connection.ask(ReplicationRequest::Update(current.id, claim))?;
            copy.update(|it| it.epoch = placement.epoch).map_err(failed)?;
            let Some(safeguards) = &safeguards else { break None };
            let mut recovery =
                Recovery { daemon, connection: &mut connection, safeguards, failed: &mut excluded };
            if let Some(tracker) = recovery.attempt(&mut copy, &placement).map_err(failed)? {
                break Some(tracker);
            }
        };
        if user.is_some() {
            crate::undo::discard(&copy.folder).map_err(failed)?;
        }
        let mut queues = Queues::new(
            placement.epoch,
            copy.position(),
            &placement.in_sync - &[placement.home].into(),
        );
        queues.min_backups = safeguards.map_or(0, |it| it.min_copies.saturating_sub(1).into());
        let mut stream = Stream::new(&copy.root(), queues).map_err(failed)?;
        let is_unverified = tracker.is_some() && copy.trust() != Trust::Verified;
        stream.state().precheck = is_unverified.then(Precheck::default);
        stream.copy_folder = Some(copy.folder.clone());
        stream.tracking = tracker.map(Tracking::new);
        copy.set_position(None).and_then(|()| stream.checkpoint()).map_err(failed)?;
        let (stream, trust) = (Arc::new(stream), copy.trust());
        let (events, inbox) = channel();
        let session = Session {
            daemon: daemon.into(),
            placement,
            root: copy.root(),
            copy: Arc::new(Mutex::new(Some(copy))),
            stream,
            view: Arc::default(),
            events,
        };
        let supervisor = Supervisor::new(&session, (daemon, connection), (user, trust));
        std::thread::Builder::new()
            .name("replication".into())
            .spawn(move || supervisor.run(&inbox, deposed))
            .map_err(failed)?;
        Ok(session)
    }

    /// The placement as it was at the claim.
    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The replicated folder, and the receiver of its changes.
    #[must_use]
    pub fn mirror(&self) -> (PathBuf, Arc<dyn Mirror>) {
        (self.root.clone(), Arc::clone(&self.stream) as _)
    }

    /// Waits until the chosen backups that satisfy `matters` are in sync. The error names one that keeps failing.
    pub fn await_backups(
        &self,
        matters: impl Fn(u16) -> bool,
        deadline: Option<Instant>,
    ) -> Result<(), Failure> {
        while !self.stream.state().is_closed && deadline.is_none_or(|it| Instant::now() < it) {
            if let View { wanted: Some(wanted), admitted, failing, activity, catalog, .. } =
                &*lock(&self.view)
            {
                let missing = BTreeSet::from_iter(
                    wanted.difference(admitted).copied().filter(|node| matters(*node)),
                );
                if missing.is_subset(failing) {
                    return missing.first().map_or(Ok(()), |node| {
                        let why = activity
                            .backups
                            .get(node)
                            .and_then(|it| it.error.as_deref())
                            .unwrap_or_default();
                        Err(Failure::new(format!(
                            "node {} cannot hold a copy of {}: {why}",
                            catalog.name_of(*node),
                            self.placement
                        )))
                    });
                }
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Err(Failure::new(format!(
            "the copies of {} were not completed; see: dvs copies ls",
            self.placement
        )))
    }

    /// Waits until the host that the daemon has invited is in sync.
    pub fn await_invited(&self, node: u16) -> Result<(), Failure> {
        self.await_backups(|it| it == node, None)?;
        let View { admitted, catalog, .. } = &*lock(&self.view);
        let refusal = || {
            Failure::new(format!(
                "node {} is lost, or --on excludes it; see: dvs cluster status",
                catalog.name_of(node)
            ))
        };
        admitted.contains(&node).then_some(()).ok_or_else(refusal)
    }

    /// Waits until the home's copy has been compared whole with its backups, if it has any that are in sync.
    pub fn await_verified(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let is_waiting = |view: &View| view.trust.is_none_or(|it| it != Trust::Verified);
        while is_waiting(&lock(&self.view)) && Instant::now() < deadline {
            let state = self.stream.state();
            if state.is_closed
                || self.stream.tracking.is_none()
                || state.queues.in_sync().is_empty()
            {
                return;
            }
            drop(state);
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Makes everything durable on all copies in sync, with a checkpoint.
    pub fn flush(&self) {
        let Ok(guard) = self.stream.exclusive() else { return };
        let queued = self.stream.checkpoint().and_then(|()| self.stream.sync_all());
        drop(guard);
        let ticket = self.stream.ticket();
        if queued
            .and_then(|()| self.stream.wait_until(|state| state.queues.is_safe(ticket)))
            .is_ok()
        {
            self.stream.await_synchronous_checkpoint();
        }
    }

    /// Marks this instant for the backups' [undo logs](crate::undo), and drops the savepoints before `oldest`. Returns a
    /// ticket for [`Session::await_applied`].
    #[must_use]
    pub fn savepoint(&self, number: u64, oldest: u64) -> u64 {
        let _unchanging = lock(&self.stream.mutation);
        self.stream.push_at(|_| [crate::change::Change::Savepoint(number, oldest)]);
        self.stream.ticket()
    }

    /// Waits until all backups in sync have everything up to a ticket. False if the session ends first.
    #[must_use]
    pub fn await_applied(&self, ticket: u64) -> bool {
        self.stream.wait_until(|state| state.queues.is_safe(ticket)).is_ok()
    }

    /// Whether exactly the chosen backups are in sync and verified, or the session is over.
    #[must_use]
    pub fn has_finished(&self) -> bool {
        let is_closed = self.stream.state().is_closed;
        let view = lock(&self.view);
        is_closed || view.wanted.as_ref() == Some(&view.admitted) && !view.is_verifying
    }

    /// Compares the copies that are in sync, and repairs them. `damaged` are the home's files that fail their checksums.
    pub fn check(&self, damaged: &[Vec<u8>]) -> Result<Comparison, Failure> {
        // A backup that stays out of sync is left out.
        let _ = self.await_backups(|_| true, None);
        // A scrub after a reboot repairs by itself, and would disturb this comparison.
        while lock(&self.view).is_verifying && !self.stream.state().is_closed {
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.await_backups(|_| true, None);
        let (backups, catalog) =
            (self.stream.state().queues.in_sync(), lock(&self.view).catalog.clone());
        let Placement { home, kind, .. } = self.placement;
        // Only a container's own files have checksums.
        let suspicion =
            if kind == Kind::Container { Suspicion::Paths(damaged) } else { Suspicion::Unknown };
        let found = self.stream.compare(&backups, suspicion, Pace::Full).map_err(|error| {
            Failure::new(format!(
                "comparing the copies of {}: {}; if dvs copies ls shows a lost copy, try again",
                self.placement,
                reason(&error)
            ))
        })?;
        let at = |node, path: &Vec<u8>| {
            format!(
                "/{} of {} on node {}",
                String::from_utf8_lossy(path).escape_debug(),
                self.placement,
                catalog.name_of(node)
            )
        };
        let mut report = Comparison { copies: backups.len() as u32 + 1, ..Comparison::default() };
        report.repaired.extend(
            found
                .repaired
                .iter()
                .map(|path| format!("{} was repaired from a backup", at(home, path))),
        );
        let remedy = format!(
            "stop its container, run dvs copies promote {} --to OTHER_NODE, and check again",
            self.placement.argument()
        );
        report.damaged.extend(
            found
                .home
                .iter()
                .map(|path| format!("{} differs from its backups; {remedy}", at(home, path))),
        );
        if !found.conflicts.is_empty() {
            report.damaged.push(self.declare_conflict(&found.conflicts, &catalog)?);
        }
        for (node, paths) in &found.backups {
            // A resynchronisation would spread the home's damage.
            match (found.home.is_empty() && found.conflicts.is_empty()).then(|| self.resync(*node))
            {
                Some(Ok(())) => report.repaired.extend(
                    paths
                        .iter()
                        .map(|path| format!("{} was repaired from the home", at(*node, path))),
                ),
                _ => report.damaged.extend(paths.iter().map(|path| {
                    format!("{} differs and was not repaired; see: dvs copies ls", at(*node, path))
                })),
            }
        }
        Ok(report)
    }

    /// Makes the copies wait for a user's choice, which ends their container. Otherwise a new copy would outvote one.
    fn declare_conflict(
        &self,
        paths: &BTreeSet<Vec<u8>>,
        catalog: &Catalog,
    ) -> Result<String, Failure> {
        let copy = lock(&self.copy);
        let copy =
            copy.as_ref().ok_or_else(|| Failure::new("its container has just ended; try again"))?;
        conflict::declare(&mut Connection::new(self.daemon.clone()), &self.placement, copy, paths)?;
        Ok(catalog.conflict(&self.placement, &conflict::paths(&copy.folder)).message)
    }

    fn resync(&self, node: u16) -> Result<(), Failure> {
        let (done, wait) = channel();
        // Without a supervisor, the wait below fails.
        let _ = self.events.send(Event::Distrust(node, done)).map(|()| wait.recv());
        self.await_backups(|it| it == node, None)
    }

    /// Sends the last changes, and returns the copy the first time. Later changes fail.
    pub fn close(&self) -> Option<LocalCopy> {
        let mut slot = lock(&self.copy);
        let copy = slot.take()?;
        let timeout = if self.stream.state().progress.has_changed {
            2 * STALL_TIMEOUT
        } else {
            IDLE_CLOSE_TIMEOUT
        };
        let (ticket, deadline) = (self.stream.ticket(), Instant::now() + timeout);
        self.stream.flush();
        let is_over = |state: &crate::stream::State| {
            state.is_closed
                || state.queues.is_safe(ticket)
                || state.queues.head().epoch < self.placement.epoch
        };
        while !is_over(&self.stream.state()) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.stream.update(|state| state.is_closed = true);
        let _ = self.events.send(Event::Changed);
        let _last_change = lock(&self.stream.mutation);
        self.stream.tracking.iter().for_each(|it| it.tracker.close());
        if let Err(error) = copy.set_position(Some(self.stream.state().queues.head())) {
            log::warn!(
                "the copies of {} will be compared at its next use: {error}",
                self.placement
            );
        }
        Some(copy)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.close();
    }
}
