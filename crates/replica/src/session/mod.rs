//! One epoch of a home's copy: from its claim until its files are closed.
//!
//! The shim of the container that uses the files runs the session. While nothing uses them, the daemon runs one
//! whenever copies need work.

mod link;
mod supervisor;

use crate::connection::Connection;
use crate::queue::Queues;
use crate::stream::Stream;
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::replication::{Activity, Catalog, Comparison, Placement, ReplicationRequest, Update};
use dvs_api::sync::lock;
use dvs_fs::tree::host::mirror::Mirror;
use dvs_store::replicas::LocalCopy;
use std::collections::BTreeSet;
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
}

/// The right to change a copy. Dropping it closes the session.
pub struct Session {
    placement: Placement,
    root: PathBuf,
    copy: Mutex<Option<LocalCopy>>,
    stream: Arc<Stream>,
    view: Arc<Mutex<View>>,
    events: Sender<Event>,
}

impl Session {
    /// Starts the epoch after that of `current`. `daemon` is the folder of this host's daemon, and `user` the run of
    /// the container that will use the files. `deposed` is called if the session loses its right.
    pub fn open(
        daemon: &Path,
        mut copy: LocalCopy,
        current: &Placement,
        user: Option<u64>,
        deposed: fn(),
    ) -> Result<Session, Failure> {
        let failed =
            |error| Failure::new(format!("this host's copy of {current}: {}", reason(&error)));
        if !copy.description().is_complete {
            return Err(failed(std::io::Error::other(
                "it is missing or incomplete; see: dvs copies ls",
            )));
        }
        let mut connection = Connection::new(daemon.into());
        let claim = Update::Claim { epoch: current.epoch, force: false };
        let placement: Placement = connection.ask(ReplicationRequest::Update(current.id, claim))?;
        let queues = Queues::new(
            placement.epoch,
            copy.position(),
            &placement.in_sync - &[placement.home].into(),
        );
        let stream = Arc::new(Stream::new(&copy.root(), queues).map_err(failed)?);
        copy.update(|it| it.epoch = placement.epoch)
            .and_then(|()| copy.set_position(None))
            .map_err(failed)?;
        let (events, inbox) = channel();
        let session = Session {
            placement,
            root: copy.root(),
            copy: Mutex::new(Some(copy)),
            stream,
            view: Arc::default(),
            events,
        };
        let supervisor = Supervisor::new(&session, (daemon, connection), user);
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
            if let View { wanted: Some(wanted), admitted, failing, activity, catalog } =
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

    /// Whether exactly the chosen backups are in sync, or the session is over.
    #[must_use]
    pub fn has_finished(&self) -> bool {
        let is_closed = self.stream.state().is_closed;
        let view = lock(&self.view);
        is_closed || view.wanted.as_ref() == Some(&view.admitted)
    }

    /// Compares the copies that are in sync, and repairs them. `damaged` are the home's files that fail their checksums.
    pub fn check(&self, damaged: &[Vec<u8>]) -> Result<Comparison, Failure> {
        // A backup that stays out of sync is left out.
        let _ = self.await_backups(|_| true, None);
        let (backups, catalog) =
            (self.stream.state().queues.in_sync(), lock(&self.view).catalog.clone());
        let Placement { home, .. } = self.placement;
        let found = self.stream.compare(&backups, damaged).map_err(|error| {
            Failure::new(format!("comparing the copies of {}: {}", self.placement, reason(&error)))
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
        for (node, paths) in &found.backups {
            // A resynchronisation would spread the home's damage.
            match found.home.is_empty().then(|| self.resync(*node)) {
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
        let (ticket, deadline) = (self.stream.ticket(), Instant::now() + 2 * STALL_TIMEOUT);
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
