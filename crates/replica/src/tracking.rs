//! Keeps the home's dirty log and generation, and sends the backups what they need for theirs.
//!
//! All of this runs under the folder's lock, and does nothing for a stream without [`Tracking`].

use crate::change::Change;
use crate::dirty::marker::Marker;
use crate::dirty::regions::{EXTENT, Region, Regions};
use crate::folder::{ancestors, is_absent};
use crate::stream::{State, Stream};
use crate::tracker::Tracker;
use dvs_api::sync::lock;
use dvs_fs::tree::host::mirror::{Edit, Intent, Mutation};
use dvs_store::replicas::Position;
use dvs_sys::hostfile;
use std::io::Result;
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard};

/// A change of more extents marks its whole file.
const MAX_EXTENTS: u64 = 64;
/// Most extents beyond the end of a file that are marked in advance.
const MAX_FOLLOWING: u64 = 15;

#[derive(Debug)]
pub(crate) struct Tracking {
    pub(crate) tracker: Tracker,
    marker: Mutex<Marker>,
}

impl Tracking {
    pub(crate) fn new(tracker: Tracker) -> Tracking {
        Tracking { tracker, marker: Mutex::default() }
    }
}

/// What the supervisor needs to schedule checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The last checkpoint. Its sequence number is its ticket.
    pub(crate) checkpoint: Position,
    /// The marks and new objects since then, and the bytes of all changes.
    pub(crate) objects: u64,
    pub(crate) bytes: u64,
    /// The folder has changed in this epoch.
    pub(crate) has_changed: bool,
    /// The next holder of the folder's lock makes a checkpoint.
    pub(crate) is_due: bool,
    /// Every copy that exists is in sync.
    pub(crate) may_prune: bool,
    /// A `syncfs` waits for the last checkpoint.
    is_awaited: bool,
}

impl Progress {
    pub(crate) fn count(&mut self, change: &Change<'_>, bytes: usize) {
        self.objects += u64::from(matches!(change, Change::Mark(..) | Change::Create(..)));
        (self.bytes, self.has_changed) = (self.bytes + bytes as u64, true);
    }
}

impl Stream {
    pub(crate) fn mark_everything(&self) -> Result<()> {
        self.mark(b"", Region::Tree)
    }

    /// Checks and marks a change before it is made. Without a path, it may be anywhere.
    pub(crate) fn mark_intent(&self, path: Option<&[u8]>, intent: Intent) -> Result<()> {
        let Some(path) = path else { return self.mark_everything() };
        if self.is_marked(path, Region::Tree) && self.state().precheck.is_none() {
            return Ok(());
        }
        self.each_region(path, intent, |region| {
            self.precheck(path, region).and_then(|()| self.mark(path, region))
        })
    }

    fn each_region(
        &self,
        path: &[u8],
        intent: Intent,
        visit: impl Fn(Region) -> Result<()>,
    ) -> Result<()> {
        match intent {
            Intent::Attributes => visit(Region::Attributes),
            Intent::Everything => visit(Region::Tree),
            Intent::Content(offset, length) => {
                let end = || {
                    Ok::<_, std::io::Error>(
                        hostfile::status(self.root.resolve(path)?.as_fd())?.size,
                    )
                };
                let offset = offset.map_or_else(end, Ok).unwrap_or(0);
                let extents = offset / EXTENT..=offset.saturating_add(length.max(1) - 1) / EXTENT;
                if extents.end() - extents.start() >= MAX_EXTENTS {
                    return visit(Region::Tree);
                }
                extents.map(Region::Extent).try_for_each(visit)
            }
        }
    }

    /// Marks the side effects of a change that its intent has not named.
    pub(crate) fn mark_mutation(&self, mutation: Mutation<'_>) -> Result<()> {
        match mutation {
            _ if self.tracking.is_none() => Ok(()),
            Mutation::Created(path) | Mutation::Removed(path) => self.mark(path, Region::Tree),
            Mutation::Renamed(from, to, _) => {
                [from, to].iter().try_for_each(|it| self.mark(it, Region::Tree))
            }
            Mutation::Edited(_, _, Edit::Sync(_)) => Ok(()),
            Mutation::Edited(_, Some(path), Edit::Linked(new)) => {
                [path, new].iter().try_for_each(|it| self.mark(it, Region::Tree))
            }
            Mutation::Edited(fd, Some(path), edit) => match (hostfile::status(fd)?, edit) {
                // The marked name may be removed, and the change stay under another one.
                (status, _)
                    if status.links > 1 && crate::folder::kind(&status) != libc::S_IFDIR =>
                {
                    self.mark_everything()
                }
                (_, Edit::Wrote(offset, data)) => {
                    let intent = Intent::Content(Some(offset), data.len() as u64);
                    self.each_region(path, intent, |region| self.mark(path, region))
                }
                _ => Ok(()),
            },
            Mutation::Edited(_, None, _) => self.mark_everything(),
            Mutation::Unlinking(_) | Mutation::SyncAll | Mutation::Unknown(_) => Ok(()),
        }
    }

    fn is_marked(&self, path: &[u8], region: Region) -> bool {
        self.tracking.as_ref().is_none_or(|it| lock(&it.marker).marked.covers(path, region))
    }

    /// If a path does not exist: the first name that a change of it creates. A copy-up creates its directories too.
    pub(crate) fn highest_missing<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        let is_missing =
            |path: &&[u8]| self.root.resolve(path).is_err_and(|error| is_absent(&error));
        Some(path).filter(is_missing).and_then(|_| ancestors(path).chain([path]).find(is_missing))
    }

    /// The extents that share the sync of a mark at the end of a growing file.
    fn following_extents(&self, path: &[u8], region: Region) -> Vec<Region> {
        let Region::Extent(index) = region else { return Vec::new() };
        let size = self.root.resolve(path).and_then(|it| Ok(hostfile::status(it.as_fd())?.size));
        let count =
            if size.is_ok_and(|it| it <= index * EXTENT) { index.min(MAX_FOLLOWING) } else { 0 };
        (index + 1..=index + count).map(Region::Extent).collect()
    }

    fn mark(&self, path: &[u8], region: Region) -> Result<()> {
        let Some(Tracking { tracker, marker }) =
            self.tracking.as_ref().filter(|_| !self.is_marked(path, region))
        else {
            return Ok(());
        };
        let missing = self.highest_missing(path);
        let (path, region) = missing.map_or((path, region), |highest| (highest, Region::Tree));
        let following = self.following_extents(path, region);
        following.iter().try_for_each(|it| tracker.log.mark(path, *it))?;
        lock(marker).mark(&tracker.log, path, region, missing.is_some())?;
        following.iter().for_each(|it| lock(marker).marked.add(path, *it));
        for region in following.into_iter().chain([region]) {
            self.push(None, &Change::Mark(path.into(), region));
        }
        if path.is_empty() && region == Region::Tree {
            self.each_worklist(|list| {
                list.widen();
            });
        }
        Ok(())
    }

    /// Queues a sync, which raises the generation of every copy.
    pub(crate) fn push_sync(&self, sync: Change<'_>) -> Result<()> {
        let Some(Tracking { tracker, .. }) = &self.tracking else {
            self.push(None, &sync);
            return Ok(());
        };
        tracker.generation.raise(self.push_at(|position| [sync, Change::Synced(position)]))
    }

    /// Queues a `syncfs`. It is also a checkpoint, so that a power cut after it leaves nothing to compare.
    pub(crate) fn sync_all(&self) -> Result<()> {
        if self.state().progress.bytes > 0 {
            self.checkpoint()?;
        }
        self.state().progress.is_awaited = true;
        self.push_sync(Change::SyncAll)
    }

    pub(crate) fn await_synchronous_checkpoint(&self) {
        if std::mem::take(&mut self.state().progress.is_awaited) {
            self.tracking.iter().for_each(|it| it.tracker.log.await_checkpoints());
        }
    }

    pub(crate) fn checkpoint_if_due(&self, _lock: &MutexGuard<'_, ()>) {
        let is_due = {
            let mut state = self.state();
            std::mem::take(&mut state.progress.is_due) && !state.is_closed
        };
        if is_due && let Err(error) = self.checkpoint() {
            log::warn!("a checkpoint of replicated files has failed: {error}");
        }
    }

    pub(crate) fn checkpoint(&self) -> Result<()> {
        let Some(Tracking { tracker, marker }) = &self.tracking else { return Ok(()) };
        let may_prune = self.state().progress.may_prune;
        let position = self.push_at(|position| [Change::Checkpoint(position, may_prune)]);
        *lock(marker) = Marker::default();
        {
            let State { progress, precheck, .. } = &mut *self.state();
            precheck.iter_mut().for_each(|it| it.equal = Regions::default());
            (progress.checkpoint, progress.objects, progress.bytes) = (position, 0, 0);
        }
        tracker.generation.raise(position)?;
        tracker.log.checkpoint(position, may_prune).inspect_err(|_| tracker.log.end_run())
    }
}
