//! The thread that connects a session's backups, gives failed ones up, and commits the list of those in sync.

mod verification;

use super::checkpoints::Checkpoints;
use super::link::Link;
use super::scrub::Scrub;
use super::{Session, View};
use crate::change::encode;
use crate::connection::Connection;
use crate::placement::choose_backups;
use crate::queue::Phase;
use crate::stream::Stream;
use dvs_api::error::reason;
use dvs_api::replication::{
    Activity, BackupStatus, Catalog, Placement, ReplicationRequest, Safeguards, Update,
};
use dvs_api::sync::lock;
use dvs_store::replicas::{LocalCopy, Trust};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A backup that holds writers up and acknowledges nothing for this long is given up, even if its host has a lease.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(100);
/// A backup is given up after so many failed connections, which take about a second. Its daemon restarts faster.
const MAX_FAILURES: u32 = 6;
/// A restarted daemon learns within this time that the session honours the safeguards.
const SAFEGUARDS_INTERVAL: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

pub(crate) enum Event {
    Changed,
    /// The connection to a backup has ended.
    Ended(u16, io::Result<()>),
    /// A backup is damaged, whatever its position says. The sender is dropped once the view shows that.
    Distrust(u16, Sender<()>),
    /// A backup has syncs that this session does not know, so the home's memory was restored from a snapshot.
    Outdated,
}

#[derive(Default)]
struct Peer {
    link: Option<Arc<Link>>,
    failures: u32,
    retry_at: Option<Instant>,
    /// The oldest ticket that it has not acknowledged, and since when.
    waiting: Option<(u64, Instant)>,
    is_distrusted: bool,
    /// Of its earlier connections.
    resync_bytes: u64,
    error: Option<String>,
}

pub(super) struct Supervisor {
    daemon: PathBuf,
    connection: Connection,
    root: PathBuf,
    stream: Arc<Stream>,
    view: Arc<Mutex<View>>,
    events: Sender<Event>,
    placement: Placement,
    user: Option<u64>,
    peers: BTreeMap<u16, Peer>,
    copy: Arc<Mutex<Option<LocalCopy>>>,
    trust: Trust,
    is_outdated: bool,
    /// The catalog's revision when the safeguards were last read, and the time.
    followed: Option<(u64, Instant)>,
    checkpoints: Checkpoints,
    scrub: Scrub,
}

impl Supervisor {
    pub(super) fn new(
        session: &Session,
        (daemon, connection): (&Path, Connection),
        (user, trust): (Option<u64>, Trust),
    ) -> Supervisor {
        Supervisor {
            daemon: daemon.into(),
            connection,
            root: session.root.clone(),
            stream: Arc::clone(&session.stream),
            view: Arc::clone(&session.view),
            events: session.events.clone(),
            placement: session.placement.clone(),
            user,
            peers: session
                .stream
                .state()
                .queues
                .in_sync()
                .into_iter()
                .map(|node| (node, Peer::default()))
                .collect(),
            copy: Arc::clone(&session.copy),
            trust,
            is_outdated: false,
            followed: None,
            checkpoints: Checkpoints::new(),
            scrub: Scrub::default(),
        }
    }

    pub(super) fn run(mut self, inbox: &Receiver<Event>, deposed: fn()) {
        while !self.stream.state().is_closed {
            if let Err(why) = self.round()
                && !self.stream.update(|state| std::mem::replace(&mut state.is_closed, true))
            {
                log::warn!("{} is fenced: {why}", self.placement);
                deposed();
            }
            inbox
                .recv_timeout(INTERVAL)
                .into_iter()
                .chain(inbox.try_iter())
                .for_each(|event| self.handle(event));
        }
        self.peers.keys().for_each(|node| self.detach(*node));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Changed => {}
            Event::Outdated => self.is_outdated = true,
            Event::Ended(node, result) => {
                let peer = self.peers.entry(node).or_default();
                peer.resync_bytes += peer.link.take().map_or(0, |it| it.resync_bytes.load(SeqCst));
                peer.failures += 1;
                peer.retry_at = Some(
                    Instant::now()
                        + MAX_BACKOFF
                            .min(Duration::from_millis(20) * peer.failures.saturating_pow(2)),
                );
                if let Err(error) = result {
                    let why = if error.kind() == io::ErrorKind::UnexpectedEof {
                        "its connection has ended".into()
                    } else {
                        reason(&error)
                    };
                    if peer.error.as_ref() != Some(&why) {
                        log::warn!("the copy of {} on node {node}: {why}", self.placement);
                    }
                    peer.error = Some(why);
                }
                if peer.failures >= MAX_FAILURES {
                    self.detach(node);
                }
            }
            Event::Distrust(node, _done) => {
                self.peers.entry(node).or_default().is_distrusted = true;
                self.detach(node);
                lock(&self.view).wanted = None;
            }
        }
    }

    /// The error says why the session must end.
    fn round(&mut self) -> Result<(), &'static str> {
        if self.root.try_exists().is_ok_and(|exists| !exists) {
            return Err("its files were deleted");
        }
        if self.is_outdated {
            return Err("a backup has newer data");
        }
        self.finish_comparisons()?;
        let Placement { id, epoch, .. } = self.placement;
        // Without a daemon, nothing can be connected or committed.
        let Ok((catalog, invited)) = self
            .connection
            .ask::<(Catalog, Option<u16>)>(ReplicationRequest::Report(id, self.activity()))
        else {
            return Ok(());
        };
        match catalog.placements.get(&id).filter(|it| it.epoch >= epoch) {
            Some(it) if it.epoch > epoch || it.is_orphaned || it.is_removed => {
                return Err("the cluster has ended its epoch");
            }
            Some(current) => self.placement.clone_from(current),
            None => return Ok(()),
        }
        let wanted = choose_backups(&self.placement, &catalog.live, invited, |node| {
            self.peers.get(&node).map_or(0, |it| it.failures / MAX_FAILURES)
        });
        let in_sync = self.stream.state().queues.in_sync();
        let is_complete = wanted.is_subset(&self.current());
        for node in &wanted | &self.peers.keys().copied().collect() {
            // A surplus copy goes only after its replacement is complete.
            let stays = catalog.live.contains(&node) && in_sync.contains(&node) && !is_complete;
            if (wanted.contains(&node) || stays) && !self.has_stalled(node) {
                self.connect(node, catalog.name_of(node));
            } else {
                self.detach(node);
            }
        }
        self.peers.retain(|node, peer| {
            catalog.live.contains(node) || peer.link.is_some() || peer.is_distrusted
        });
        let current = self.current();
        // A backup is admitted with a checkpoint, from which its next comparison starts.
        let has_new_backup = !current.is_subset(&self.placement.in_sync);
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| current.contains(node)) {
            (peer.failures, peer.error, peer.is_distrusted) = (0, None, false);
        }
        let admitted = self.admit(&current);
        let failing = self
            .peers
            .iter()
            .filter(|(_, it)| it.failures >= MAX_FAILURES)
            .map(|(node, _)| *node)
            .collect();
        let is_verifying = self.stream.tracking.is_some() && {
            self.track(catalog.revision, has_new_backup);
            self.start_scrub(&current)
        };
        let (activity, trust) = (self.activity(), Some(self.trust));
        *lock(&self.view) = View {
            activity,
            catalog,
            wanted: Some(wanted),
            admitted,
            failing,
            trust,
            is_verifying,
        };
        Ok(())
    }

    /// Follows the safeguards, and makes checkpoints.
    fn track(&mut self, revision: u64, has_new_backup: bool) {
        let Placement { id, epoch, .. } = self.placement;
        if self
            .followed
            .is_none_or(|(last, time)| last != revision || time.elapsed() > SAFEGUARDS_INTERVAL)
            && let Ok(Safeguards { min_copies, .. }) =
                self.connection.ask(ReplicationRequest::FollowSafeguards(id, self.user))
        {
            self.stream
                .update(|state| state.queues.min_backups = min_copies.saturating_sub(1).into());
            self.followed = Some((revision, Instant::now()));
        }
        self.checkpoints.schedule(
            &self.stream,
            has_new_backup,
            self.placement.holders == self.placement.in_sync,
        );
        if let Some(generation) = self.checkpoints.unrecorded(&self.stream)
            && self
                .connection
                .ask::<Placement>(ReplicationRequest::Update(
                    id,
                    Update::SetGeneration(epoch, generation),
                ))
                .is_ok()
        {
            self.checkpoints.recorded(generation);
        }
    }

    /// Commits the list of backups, and returns those of `current` that the cluster counts.
    ///
    /// A host can release its old copy just after it has accepted the stream. The cluster then leaves it out of every
    /// list, until a new connection registers the copy again.
    fn admit(&mut self, current: &BTreeSet<u16>) -> BTreeSet<u16> {
        if !self.commit() {
            return BTreeSet::new();
        }
        for node in current - &self.placement.in_sync {
            log::info!("the copy of {} on node {node} is not registered", self.placement);
            self.detach(node);
        }
        current & &self.placement.in_sync
    }

    /// Returns whether the cluster has the list of backups.
    fn commit(&mut self) -> bool {
        let Some((serial, backups)) = self.stream.state().queues.propose() else { return true };
        let update = Update::SetInSync { epoch: self.placement.epoch, serial, backups };
        let Ok(placement) =
            self.connection.ask(ReplicationRequest::Update(self.placement.id, update))
        else {
            return false;
        };
        self.placement = placement;
        self.stream.update(|state| state.queues.committed(serial));
        true
    }

    fn has_stalled(&mut self, node: u16) -> bool {
        let state = self.stream.state();
        let backup = state.queues.backups().get(&node).filter(|it| {
            !matches!(it.phase, Phase::Resyncing(_)) || it.bytes >= crate::queue::MAX_LAG
        });
        let (oldest, peer) = (
            backup.and_then(|it| Some(it.entries.front()?.ticket)),
            self.peers.entry(node).or_default(),
        );
        if peer.waiting.map(|it| it.0) != oldest {
            peer.waiting = oldest.map(|ticket| (ticket, Instant::now()));
        }
        let has_stalled = peer.waiting.is_some_and(|(_, since)| since.elapsed() > STALL_TIMEOUT);
        if has_stalled {
            log::warn!("the copy of {} on node {node} has stalled", self.placement);
            peer.failures += MAX_FAILURES;
        }
        has_stalled
    }

    fn connect(&mut self, node: u16, name: String) {
        let peer = self.peers.entry(node).or_default();
        if peer.link.is_some() || peer.retry_at.is_some_and(|time| Instant::now() < time) {
            return;
        }
        let (link, trust) =
            (Arc::clone(peer.link.insert(Arc::default())), (self.trust, peer.is_distrusted));
        let (stream, events, daemon, Placement { id, epoch, .. }) = (
            Arc::clone(&self.stream),
            self.events.clone(),
            self.daemon.clone(),
            self.placement.clone(),
        );
        let body = move || {
            let checkpoints = stream.tracking.as_ref().map(|it| encode(&it.tracker.runs()));
            let result =
                link.connect(&daemon, &name, (id, epoch), checkpoints).and_then(|backup| {
                    let backup =
                        backup.ok_or_else(|| io::Error::other("it knows a newer epoch"))?;
                    link.run(&stream, node, backup, trust, &events)
                });
            // The session may be closed.
            let _ = events.send(Event::Ended(node, result));
        };
        if let Err(error) = std::thread::Builder::new().name("backup-stream".into()).spawn(body) {
            self.handle(Event::Ended(node, Err(error)));
        }
    }

    fn detach(&self, node: u16) {
        self.peers.get(&node).and_then(|peer| peer.link.as_ref()).inspect(|link| link.cancel());
        self.stream.update(|state| state.queues.detach(node));
    }

    /// The backups that are connected and in sync.
    fn current(&self) -> BTreeSet<u16> {
        self.activity()
            .backups
            .into_iter()
            .filter(|(_, it)| it.is_current)
            .map(|(node, _)| node)
            .collect()
    }

    fn activity(&self) -> Activity {
        let state = self.stream.state();
        let status = |(node, peer): (&u16, &Peer)| {
            let (backup, link) = (
                state.queues.backups().get(node),
                peer.link.as_ref().filter(|it| it.is_attached.load(SeqCst)),
            );
            let is_current = link.and(backup).is_some_and(|it| it.phase == Phase::InSync);
            let status = BackupStatus {
                is_current,
                is_resyncing: backup.is_some_and(|it| it.phase != Phase::InSync),
                lag_bytes: backup.map_or(0, |it| it.bytes as u64),
                resync_bytes: peer.resync_bytes + link.map_or(0, |it| it.resync_bytes.load(SeqCst)),
                error: peer.error.clone().filter(|_| !is_current),
            };
            (*node, status)
        };
        Activity { user: self.user, backups: self.peers.iter().map(status).collect() }
    }
}
