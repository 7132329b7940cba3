//! The home's side: one thread for each run.

use super::chain::Chain;
use super::schedule::{BackupSet, POLL_INTERVAL, Schedule};
use super::{BackupState, Step, folders};
use crate::detached::Entry;
use crate::page_stream::{self, PIECE};
use crate::shim::PeriodicOrder;
use crate::state::{Host, Served};
use dvs_api::ErrorKind;
use dvs_api::error::reason;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::replication::{PeriodicOffer, PeriodicStatus, ReplicationRequest};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_api::wire;
use dvs_store::folders::{private_folder, remove_tree};
use dvs_store::periodic::{Periodic, Stamp};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a backup may hold a checkpoint up. The container may be frozen meanwhile.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts to make the checkpoints of a run, if the container has `--checkpoint-every`.
pub(crate) fn start(entry: &Arc<Entry>, host: &Arc<Host>, life: u64) {
    let settings = Settings::of(&entry.options().0).unwrap_or_default();
    let Some(interval) = settings.checkpoint_every.map(Duration::from_millis) else { return };
    let (entry, host) = (Arc::clone(entry), Arc::clone(host));
    let run = move || {
        let slot = host.replication.slot(entry.id());
        let mut schedule = Schedule::new(interval, Instant::now());
        let store = Periodic::of(&host.config().state, entry.id());
        let mut sender = Sender {
            host: &host,
            entry: &entry,
            settings,
            store,
            chain: Chain::default(),
            last: 0,
        };
        let _ = sender.store.clear();
        *lock(&slot.periodic) = Some((life, PeriodicStatus::default()));
        let mut pause = POLL_INTERVAL;
        while entry.pause_in_run(life, pause) {
            let remaining = schedule.remaining(sender.backups(), Instant::now());
            if !remaining.is_zero() {
                pause = remaining.min(POLL_INTERVAL);
                continue;
            }
            let result = sender.attempt();
            let is_complete = result.as_ref().is_ok_and(|it| it.missed.is_none());
            let (taken, error) = match result {
                Ok(sent) => (Some(sent.taken), sent.missed.or(sent.obstacle)),
                Err(failure) => (None, Some(failure.message)),
            };
            let _ = sender.store.clear();
            if let Some((_, status)) = lock(&slot.periodic).as_mut().filter(|it| it.0 == life) {
                if let Some(error) = error.as_ref().filter(|it| status.error.as_ref() != Some(it)) {
                    log::warn!("the checkpoints of container {}: {error}", entry.name());
                }
                *status = PeriodicStatus { taken: taken.or(status.taken), error };
            }
            schedule.finish(is_complete, Instant::now());
            pause = POLL_INTERVAL;
        }
        lock(&slot.periodic).take_if(|it| it.0 == life);
    };
    if let Err(error) = std::thread::Builder::new().name("checkpoints".into()).spawn(run) {
        log::error!("no thread for periodic checkpoints: {error}");
    }
}

struct Sender<'a> {
    host: &'a Arc<Host>,
    entry: &'a Entry,
    settings: Settings,
    store: Periodic,
    chain: Chain,
    /// The number of the last attempt.
    last: u64,
}

/// A checkpoint that at least one backup has committed.
struct Sent {
    /// Its time in milliseconds.
    taken: u64,
    /// Why another backup did not get it.
    missed: Option<String>,
    /// Why the previous checkpoint could not have been resumed.
    obstacle: Option<String>,
}

/// The backups that have kept up with one checkpoint.
#[derive(Default)]
struct Backups {
    connected: Vec<(String, UnixStream)>,
    /// Why the last of the others was left out.
    error: Option<String>,
}

impl Backups {
    /// Fails once no backup is left.
    fn each(&mut self, work: impl Fn(&UnixStream) -> io::Result<()>) -> io::Result<()> {
        self.connected.retain(|(node, socket)| {
            let failed = work(socket).err().map(|error| format!("node {node}: {}", reason(&error)));
            failed.map(|error| self.error = Some(error)).is_none()
        });
        if self.connected.is_empty() {
            let absent = "no backup has current copies of the container and all its volumes";
            return Err(io::Error::other(self.error.as_deref().unwrap_or(absent)));
        }
        Ok(())
    }

    fn send(&mut self, step: &Step, bytes: &[u8]) -> io::Result<()> {
        self.each(|mut socket| {
            wire::send(socket, step, &[])
                .map_err(io::Error::other)
                .and_then(|()| socket.write_all(bytes))
        })
    }

    /// Sends the files of a checkpoint, and has each backup make it the current one.
    fn commit(&mut self, folder: &Path) -> io::Result<()> {
        for entry in std::fs::read_dir(folder)? {
            let entry = entry?;
            let (name, file) = (
                entry.file_name().to_string_lossy().into_owned(),
                std::fs::File::open(entry.path())?,
            );
            let mut piece = vec![0; PIECE];
            while piece.len() == PIECE {
                piece.clear();
                (&file).take(PIECE as u64).read_to_end(&mut piece)?;
                self.send(&Step::File(name.clone(), piece.len()), &piece)?;
            }
        }
        self.send(&Step::Commit, &[])?;
        self.each(|socket| {
            let reply = wire::receive::<Result<(), Failure>>(socket).map_err(io::Error::other)?;
            reply.0.map_err(io::Error::other)
        })
    }
}

impl Sender<'_> {
    fn backups(&self) -> BackupSet {
        let (catalog, folders) =
            (self.host.replication.catalog(), folders(self.entry.id(), &self.settings));
        let has_all = |node: &u16| {
            folders.iter().all(|id| catalog.get(*id).is_ok_and(|it| it.in_sync.contains(node)))
        };
        let nodes = catalog.live.iter().filter(|it| **it != self.host.node() && has_all(it));
        let version = |id: &u64| catalog.get(*id).map_or((0, 0), |it| (it.epoch, it.serial));
        BackupSet {
            nodes: nodes.map(|it| catalog.name_of(*it)).collect(),
            versions: folders.iter().map(version).collect(),
        }
    }

    /// Connects to the backups. Also returns the container's epoch.
    fn connect(&self) -> Result<(u64, Backups, Vec<BackupState>), Failure> {
        let (host, id) = (self.host, self.entry.id());
        let (epoch, nodes) = (host.own_placement(id)?.epoch, self.backups().nodes);
        let (folders, may_roll_back) = (folders(id, &self.settings), self.settings.rollback);
        let offer = PeriodicOffer { id, epoch, log: self.chain.log(), folders, may_roll_back };
        let connect = |node: &String| {
            let client = host.connect_to(node)?;
            client.set_patience(Some(BACKUP_TIMEOUT))?;
            let state: BackupState =
                client.replication(ReplicationRequest::ReceivePeriodic(offer.clone()))?;
            let socket = client.into_stream();
            let timed = socket.set_write_timeout(Some(BACKUP_TIMEOUT));
            timed.map(|()| (state, socket)).map_err(|error| Failure::new(reason(&error)))
        };
        let (mut backups, mut states) = (Backups::default(), Vec::new());
        for (node, result) in nodes.iter().zip(dvs_pool::each(&nodes, connect)) {
            match result {
                Ok((state, socket)) => {
                    states.push(state);
                    backups.connected.push((node.clone(), socket));
                }
                Err(failure) => backups.error = Some(format!("none was sent to {node}: {failure}")),
            }
        }
        Ok((epoch, backups, states))
    }

    /// Makes one checkpoint.
    fn attempt(&mut self) -> Result<Sent, Failure> {
        let failed = |error: io::Error| Failure::new(reason(&error));
        if self.host.common_level() < Level::SHARED_INIT {
            return Err(Failure::new(
                Level::SHARED_INIT.refusal("--checkpoint-every", &["all hosts".into()]),
            ));
        }
        let Served::Shim(shim) = self.host.home(&self.entry.name())? else {
            return Err(Failure::new("no shim serves it"));
        };
        let (epoch, mut backups, states) = self.connect()?;
        self.last = dvs_sys::clock::real().cast_unsigned().max(self.last + 1);
        let (number, draft) = (self.last, self.store.draft(self.last));
        let (position, oldest) = self.chain.begin(number, &states);
        backups
            .send(&Step::Begin(Stamp { epoch, number, log: position.log }, position.offset), &[])
            .map_err(failed)?;
        private_folder(&draft)?;
        let order = PeriodicOrder {
            folder: draft.clone(),
            log_length: position.offset,
            savepoint: (number, oldest),
        };
        let forward = |piece: &[u8]| backups.send(&Step::Pages(piece.len()), piece);
        let (saved, sent) =
            page_stream::pump(|pages| shim.checkpoint_periodically(order, pages), forward)
                .map_err(failed)?;
        let (sent, is_refused) =
            (sent.map_err(failed)?, saved.as_ref().is_err_and(|it| it.kind == ErrorKind::Conflict));
        if saved.is_ok() || is_refused {
            self.chain.extend(position, sent, is_refused);
        }
        saved?;
        let taken = dvs_sys::clock::real().cast_unsigned() / 1_000_000;
        backups
            .commit(&self.store.draft_files(number))
            .and_then(|()| remove_tree(&draft))
            .map_err(failed)?;
        let obstacle = states.into_iter().find_map(|it| it.obstacle);
        let obstacle =
            obstacle.map(|why| format!("the previous checkpoint had become unusable: {why}"));
        Ok(Sent { taken, missed: backups.error, obstacle })
    }
}
