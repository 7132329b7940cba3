//! What a detached container needs to change its home, by a fail-over or by a planned move.

use super::checkpoints::END_TIMEOUT;
use super::restart::{Next, Restarts, Run};
use super::{Entry, MAX_DETACHED, Phase, Registry, State, portable, seconds};
use crate::state::Host;
use dvs_api::error::{EXIT_KILLED, reason};
use dvs_api::settings::Settings;
use dvs_api::{Error, Failure};
use dvs_fs::tree::host::HostTree;
use dvs_store::checkpoints::{self, Opened};
use dvs_store::durable;
use dvs_store::folders::{private_folder, remove_tree};
use dvs_store::record::{self, Exit, Record};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A file in the container's folder with the name of a node that may have started it.
const DESTINATION: &str = "moved-to";
/// How long a client that does not read its output can hold up the end of a move.
const REDIRECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the restart policy starts a container whose host has stopped.
pub(super) fn restarts_after_loss(record: &Record) -> bool {
    let succeeded = record.exit.as_ref().is_some_and(|exit| exit.code == 0);
    let run =
        Run { succeeded, restarts: record.restarts, lasted: Duration::ZERO, asked: record.stopped };
    Restarts::default().ended(record.detached.restart, run) != Next::Stay
}

impl Registry {
    pub(crate) fn by_id(&self, id: u64) -> Option<Arc<Entry>> {
        self.lock().values().find(|entry| entry.id() == id).cloned()
    }

    /// Adds a container from another host, stopped. `content` is a folder with its files and output.
    pub(crate) fn install(
        &self,
        id: u64,
        record: &Record,
        content: Option<&Path>,
    ) -> Result<Arc<Entry>, Failure> {
        let (mut entries, folder) = (self.lock(), self.folder.join(format!("{id:016x}")));
        let failed = |why: String| {
            Failure::new(format!(
                "cannot store container {} in {}: {why}",
                record.name,
                folder.display()
            ))
        };
        if entries.len() >= MAX_DETACHED
            || entries.contains_key(&record.name)
            || folder.join("record").exists()
        {
            return Err(failed(format!(
                "it is there already, or this node has {MAX_DETACHED} containers"
            )));
        }
        private_folder(&self.folder)?;
        let place = || {
            remove_tree(&folder)?;
            content
                .map_or_else(|| std::fs::create_dir(&folder), |it| std::fs::rename(it, &folder))?;
            std::fs::File::open(&self.folder)?.sync_all()
        };
        let stored =
            place().map_err(|error| failed(reason(&error))).and_then(|()| record.save(&folder));
        let entry = stored
            .and_then(|()| self.load_entry(&folder).map_err(failed))
            .inspect_err(|_| self.remove_folder(&folder))?;
        Ok(Arc::clone(entries.entry(record.name.clone()).or_insert(Arc::new(entry))))
    }
}

/// See [`Entry::count_follower`].
pub(crate) struct Follower<'a>(&'a Entry);

impl Drop for Follower<'_> {
    fn drop(&mut self) {
        self.0.lock().followers -= 1;
        self.0.changed.notify_all();
    }
}

impl State {
    /// Whether a move has suspended this run, and has no outcome yet.
    pub(super) fn is_in_transit(&self, life: u64) -> bool {
        self.is_moving && self.suspended == Some(life)
    }

    /// Where a suspended run goes on.
    pub(super) fn redirection(&self, life: u64) -> Option<Failure> {
        let name = &self.record.name;
        match &self.moved_to {
            _ if self.suspended != Some(life) => None,
            Some(node) => Some(Failure::moved(&format!("{node}/{name}"))),
            None => (self.life != life).then(|| Failure::moved(name)),
        }
    }
}

impl Entry {
    /// The same in every run and on every host.
    pub(crate) fn id(&self) -> u64 {
        record::id_of(&self.folder).unwrap_or(0)
    }

    pub(crate) fn record(&self) -> Record {
        self.lock().record.clone()
    }

    pub(crate) fn is_replicated(&self) -> bool {
        self.replicated_files.is_some()
    }

    /// Turns `--rm` off for a container that is about to be forgotten here, and lives on elsewhere.
    pub(crate) fn keep_at_end(&self) {
        self.lock().record.detached.remove_at_end = false;
    }

    /// Whether its node is stopping. The next home must take that for a loss, not for the program's own end.
    pub(crate) fn ends_with_node(&self) -> bool {
        self.lock().node_stops
    }

    /// Whether it may start on fewer nodes than it was created with, because one is lost or drained.
    pub(crate) fn may_shrink(&self) -> bool {
        let is_moving = checkpoints::being_restored(&self.files())
            .is_some_and(|it| !checkpoints::has_files(&it));
        is_moving || self.is_replicated() && self.lock().record.exit.is_some()
    }

    /// The paths in its writable layer that fail their checksums or have damaged marks.
    pub(crate) fn damaged_files(&self) -> Vec<Vec<u8>> {
        let found =
            HostTree::check(&portable::tree(&self.record(), self.files())).unwrap_or_default();
        found.findings.into_iter().map(|finding| finding.path).collect()
    }

    /// Resumes it from a periodic checkpoint after the loss of its former home, or else applies its restart policy.
    pub(crate) fn fail_over(
        self: &Arc<Self>,
        host: &Arc<Host>,
        from: &str,
        checkpoint: Option<Opened>,
    ) -> Result<(), Failure> {
        if self.successor_mark().is_some() {
            host.recover_replacement(self);
            return Ok(());
        }
        if self.is_created() {
            return Ok(());
        }
        let mut state = self.lock();
        let lost = Exit {
            code: EXIT_KILLED,
            error: Some(format!("its home, node {from}, was lost")),
            at: seconds(),
        };
        state.record.exit = state.record.exit.take().or(state.record.ending.take()).or(Some(lost));
        self.save(&state);
        let resumes = checkpoint.is_some();
        state.checkpoint = checkpoint;
        drop(state);
        match self.record() {
            record if resumes || restarts_after_loss(&record) => self.revive(host),
            record if record.detached.remove_at_end => host.remove_detached(self),
            _ => Ok(()),
        }
    }

    /// Delays an automatic start that would fail for want of a lease, so that it does not count as a restart.
    pub(super) fn await_lease(&self, host: &Host) {
        let needs_lease = host.membership().is_some()
            && Settings::of(&self.options().0).is_ok_and(|it| it.needs_fence());
        while needs_lease
            && host.lease() < dvs_replica::fence::MIN_LEASE
            && !host.is_stopping()
            && !self.lock().asked
        {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Saves its processes below `folder`, if it has any, and ends its run without applying the restart policy.
    /// Returns when they were frozen.
    pub(crate) fn suspend(
        &self,
        host: &Host,
        folder: &Path,
        pages: Option<OwnedFd>,
    ) -> Result<Instant, Error> {
        if self.is_created() {
            return Err(dvs_api::ErrorKind::Conflict.error(format!(
                "container {0} has never run; start it before it moves: dvs start {0}",
                self.name()
            )));
        }
        let asked = self.ask_to_end(true);
        let mut frozen = Instant::now();
        if let Ok(home) = host.home(&self.name()) {
            let life = self.life();
            self.lock().suspended = Some(life);
            let elapsed = home.suspend(folder, pages).inspect_err(|_| {
                self.lock().suspended = None;
                self.cancel_end();
            })?;
            frozen = Instant::now().checked_sub(elapsed).unwrap_or(frozen);
        }
        let late = || {
            Failure::new(format!("container {} has not exited; see: dvs ls", self.name())).into()
        };
        self.wait_ended(asked, END_TIMEOUT).then_some(frozen).ok_or_else(late)
    }

    /// Starts it with the processes that [`Entry::suspend`] has saved, or anew if there were none.
    pub(crate) fn resume(self: &Arc<Self>, host: &Arc<Host>, folder: &Path) -> Result<(), Failure> {
        self.lock().checkpoint = match Opened::new(folder, checkpoints::MOVING) {
            Err(error) if error.kind == dvs_api::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        let began = self.begin(host, true);
        self.lock().checkpoint = None;
        began.map(drop)
    }

    /// Records the new home, for those who follow the suspended run.
    pub(crate) fn set_moved_to(&self, node: &str) {
        self.lock().moved_to = Some(node.into());
    }

    /// Counts a stream of its output for as long as the result lives.
    pub(crate) fn count_follower(&self) -> Follower<'_> {
        self.lock().followers += 1;
        Follower(self)
    }

    /// After a move, waits until those streams have named the new home, because this node may stop next.
    pub(super) fn await_redirections(&self) {
        let is_followed = |state: &mut State| state.moved_to.is_some() && state.followers > 0;
        drop(self.changed.wait_timeout_while(self.lock(), REDIRECTION_TIMEOUT, is_followed));
    }

    /// Whether its output has ended. A failure tells where it goes on.
    pub(crate) fn output_end(&self) -> Option<Result<(), Failure>> {
        let state = self.lock();
        let has_ended = matches!(state.phase, Phase::Exited | Phase::Removed)
            && !state.is_in_transit(state.life);
        has_ended.then(|| state.redirection(state.life).map_or(Ok(()), Err))
    }

    /// The node that an unfinished move may have given it to.
    pub(crate) fn destination(&self) -> Option<String> {
        std::fs::read_to_string(self.folder.join(DESTINATION)).ok()
    }

    pub(crate) fn set_destination(&self, node: Option<&str>) -> Result<(), Failure> {
        let stored = node.map_or_else(
            || durable::remove(&self.folder, DESTINATION),
            |node| durable::replace(&self.folder, DESTINATION, node.as_bytes()),
        );
        stored
            .map_err(|error| Failure::new(format!("{}: {}", self.folder.display(), reason(&error))))
    }
}
