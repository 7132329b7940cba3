//! Repeating changes, one after another.

use super::{Folder, Job, Shown, Step, Watchers};
use crate::cache::Until;
use crate::client::{Client, OWN};
use dvs_fs::messages::{Attributes, Change, InodeId, Named, Operation, Outcome, Touch, Watched};
use std::collections::HashMap;

/// How often a change is repeated when something came between.
const ATTEMPTS: u32 = 8;

/// Changes that are repeated together.
pub(super) struct Batch<'a> {
    client: &'a Client,
    port: &'a dyn Watchers,
    watched: Watched,
    paths: HashMap<InodeId, Option<Vec<u8>>>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(client: &'a Client, port: &'a dyn Watchers) -> Batch<'a> {
        let watched = Watched::These((*port.watched()).clone());
        Batch { client, port, watched, paths: HashMap::new() }
    }

    fn is_watched(&self, inode: InodeId) -> bool {
        matches!(&self.watched, Watched::These(these) if these.contains(&inode.number))
    }

    fn folder(&mut self, inode: InodeId) -> Result<Folder, i32> {
        let client = self.client;
        let path = self.paths.entry(inode).or_insert_with(|| {
            match client.perform(OWN, Operation::Path { inode }).map(|answer| answer.outcome) {
                Ok(Outcome::Data(path)) => Some(path),
                _ => None,
            }
        });
        // One that is gone comes to no place again.
        Ok(Folder { path: path.clone().ok_or(libc::EIDRM)?, number: inode.number })
    }

    /// How an object is shown: as itself where somebody watches it, else by a stand-in.
    fn shown(&self, inode: Option<InodeId>, directory: bool) -> Shown {
        let watched = inode.filter(|inode| self.is_watched(*inode));
        let found = watched.and_then(|inode| self.client.attributes(OWN, inode).ok());
        found.map_or(Shown::StandIn(directory), |(attributes, _)| Shown::Object(attributes))
    }

    /// The same for one that is about to lose a name, which it has lost already.
    fn doomed(&self, inode: Option<InodeId>, directory: bool) -> Shown {
        match self.shown(inode, directory) {
            Shown::Object(found) => {
                Shown::Object(Attributes { links: found.links.saturating_add(1), ..found })
            }
            other => other,
        }
    }

    /// More has changed than is known: everything that is watched is touched.
    pub(super) fn touch_all(&mut self) {
        let Watched::These(all) = &self.watched else { return };
        for number in all.clone() {
            let inode = InodeId { number, generation: 0 };
            // The path of the object itself, whatever it is.
            if let Ok(folder) = self.folder(inode) {
                let job = Job { names: Vec::new(), object: Some(inode), closes: false };
                let _ = self.step(job, Step::Attributes(folder, Vec::new()));
            }
        }
        self.paths.clear();
    }

    /// Repeats a change until it was told, or cannot be. False: nobody here wants to hear of it.
    pub(super) fn repeat(&mut self, change: &Change) -> bool {
        if !self.watched.concerns(change) {
            return false;
        }
        for attempt in 0..ATTEMPTS {
            match self.try_repeat(change, attempt > 0) {
                Ok(()) => return true,
                // The name was used meanwhile, or its folder was moved.
                Err(libc::EAGAIN | libc::EEXIST | libc::ENOENT | libc::ESTALE | libc::ENOTDIR) => {
                    self.paths.clear();
                }
                Err(errno) => {
                    log::debug!("a change that is watched cannot be told ({errno}): {change:?}");
                    return true;
                }
            }
        }
        log::debug!("a change that is watched could not be told: {change:?}");
        true
    }

    fn try_repeat(&mut self, change: &Change, again: bool) -> Result<(), i32> {
        match change {
            Change::Made { place, directory } => {
                let folder = self.folder(place.parent)?;
                self.give_up(&[place]);
                let job = Job::of(vec![(place.clone(), Shown::Absent)]);
                self.step(job, Step::Make(folder, place.name.clone(), *directory))
            }
            Change::Removed { place, directory, inode } => {
                let folder = self.folder(place.parent)?;
                let shown = self.doomed(*inode, *directory);
                self.give_up(&[place]);
                let job = Job::of(vec![(place.clone(), shown)]);
                self.step(job, Step::Remove(folder, place.name.clone(), *directory))
            }
            Change::Moved { from, to, directory, inode, other, exchanged } => {
                let (folder, target) = (self.folder(from.parent)?, self.folder(to.parent)?);
                let moved = self.shown(*inode, *directory);
                // What is replaced is of the same kind; what changes places may not be.
                let replaced = match other {
                    None if !exchanged => Shown::Absent,
                    other if *exchanged => self.shown(*other, *directory),
                    other => self.doomed(*other, *directory),
                };
                self.give_up(&[from, to]);
                let job = Job::of(vec![(from.clone(), moved), (to.clone(), replaced)]);
                let (name, new_name) = (from.name.clone(), to.name.clone());
                self.step(job, Step::Move(folder, name, target, new_name, *exchanged))
            }
            Change::Touched { inode, place, how } => {
                let Some(place) = place else { return self.touch_root(*inode) };
                let folder = self.folder(place.parent)?;
                if *how == Touch::Closed {
                    return self.close(*inode, place, folder);
                }
                let known = self.client.invalidators().iter().any(|kernel| kernel.knows(*inode));
                let found = known.then(|| self.client.attributes(OWN, *inode).ok()).flatten();
                let shown = found.map_or(Shown::StandIn(false), |(found, _)| Shown::Object(found));
                if again {
                    self.give_up(&[place]);
                }
                let mut job = Job::of(vec![(place.clone(), shown)]);
                job.object = Some(*inode);
                let name = place.name.clone();
                let content = *how == Touch::Content;
                self.step(
                    job,
                    if content {
                        Step::Content(folder, name)
                    } else {
                        Step::Attributes(folder, name)
                    },
                )
            }
        }
    }

    /// The root has no name. Others without one are gone, and so is who would watch them by a folder.
    fn touch_root(&mut self, inode: InodeId) -> Result<(), i32> {
        let folder = self.folder(inode)?;
        let job = Job { names: Vec::new(), object: Some(inode), closes: false };
        self.step(job, Step::Attributes(folder, Vec::new()))
    }

    /// An object that is watched itself is opened itself, but never one that somebody could execute meanwhile.
    fn close(&self, inode: InodeId, place: &Named, folder: Folder) -> Result<(), i32> {
        let step = Step::Close(folder, place.name.clone());
        if self.is_watched(inode) {
            // First the job, for which changes of attributes wait; then a look at them.
            let mut job = Job::of(vec![(place.clone(), Shown::StandIn(false))]);
            (job.object, job.closes) = (Some(inode), true);
            *self.client.watching.job.lock().unwrap() = Some(job);
            let found = self.client.attributes(OWN, inode).ok();
            let safe =
                found.filter(|(found, until)| found.mode & 0o111 == 0 && *until != Until::Never);
            if let (Some((found, _)), Some(job)) =
                (safe, self.client.watching.job.lock().unwrap().as_mut())
            {
                job.names = vec![(place.clone(), Shown::Object(found), false)];
            }
            self.give_up(&[place]);
            match self.carry_out(step.clone()) {
                // It is passed through; who watches its folder can be told.
                Err(libc::EBUSY) => {}
                done => return done,
            }
        }
        self.give_up(&[place]);
        self.step(Job::of(vec![(place.clone(), Shown::StandIn(false))]), step)
    }

    /// Has the kernel look these names up anew.
    fn give_up(&self, places: &[&Named]) {
        for place in places {
            for kernel in self.client.invalidators() {
                kernel.name(place.parent, &place.name);
            }
        }
    }

    fn step(&self, job: Job, step: Step) -> Result<(), i32> {
        *self.client.watching.job.lock().unwrap() = Some(job);
        self.carry_out(step)
    }

    fn carry_out(&self, step: Step) -> Result<(), i32> {
        let done = self.port.repeat(step);
        *self.client.watching.job.lock().unwrap() = None;
        self.client.watching.finished.notify_all();
        done
    }
}
