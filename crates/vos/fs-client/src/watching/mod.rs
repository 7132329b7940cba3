//! Telling programs that watch files (`inotify`) what other nodes have changed.
//!
//! A kernel tells watchers of the operations that are done through it. So what others have done is *repeated*
//! here: a process of ours in the container makes, removes, moves, touches or closes the same name, and the mount
//! answers its requests from what has already happened, without doing anything (`fuse/repeating`). The kernel
//! then tells its watchers exactly as it does of local changes.
//!
//! The server tells of everything from before a watch is added, and only of what is watched once that is known, a
//! moment later. Who makes such a change waits until it was repeated. An
//! object that nobody watches itself is repeated by a *stand-in*, an inode that means nothing and that no
//! program can reach: its name is given up before anybody else can use it.
//!
//! Not told: openings and readings by others, changes below a folder that is gone by now, changes through another
//! one of several names, and that an executable file that is watched itself was closed by a writer (while it is
//! open for writing here it could not be executed).

mod batch;
mod closings;

use crate::client::{Client, OWN};
use batch::Batch;
use closings::Closings;
use dvs_fs::messages::{Attributes, Change, InodeId, MAX_WATCHED, Named, Operation, Watched};
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Most changes that wait to be repeated. With more all of them are dropped, and everything that is watched is told
/// to have changed its attributes.
pub const MAX_CHANGES: usize = 131_072;
/// So long after a new watch the server is told which there are.
const QUIET: Duration = Duration::from_millis(200);
/// How long a notice is awaited that a later one has overtaken.
const LONGEST_GAP: Duration = Duration::from_secs(1);
/// How long a change of attributes waits for a file that is open for writing here.
const LONGEST_CLOSE: Duration = Duration::from_secs(1);
/// The thread's stack.
const STACK: usize = 256 << 10;

/// A folder of the mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    /// Its path.
    pub path: Vec<u8>,
    /// Its number, which must be found there.
    pub number: u64,
}

/// What the repeating process does. Names are single components.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// `mkdir`, or `mknod` of a regular file.
    Make(Folder, Vec<u8>, bool),
    /// `rmdir` or `unlink`.
    Remove(Folder, Vec<u8>, bool),
    /// `rename`, or an exchange.
    Move(Folder, Vec<u8>, Folder, Vec<u8>, bool),
    /// Sets the time of the last change of the content.
    Content(Folder, Vec<u8>),
    /// Sets both times. Without a name: of the folder itself.
    Attributes(Folder, Vec<u8>),
    /// Opens for writing and closes.
    Close(Folder, Vec<u8>),
}

/// The container's programs, and a process of ours in it.
pub trait Watchers: Send + Sync {
    /// The numbers of all objects that programs of this node watch, and 0 where one is about to.
    fn watched(&self) -> Arc<HashSet<u64>>;
    /// The process that repeats, as [`crate::Hooks`] has it. It changes nothing in the mount but by `repeat`.
    fn repeater(&self) -> u32;
    /// Has it do a step, and waits for that.
    ///
    /// # Errors
    /// errno.
    fn repeat(&self, step: Step) -> Result<(), i32>;
}

/// What a name that is looked up by the repeating process is to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shown {
    /// Nothing.
    Absent,
    /// This object, if the kernel knows it.
    Object(Attributes),
    /// A stand-in: a directory or a file.
    StandIn(bool),
}

/// A step that is being repeated.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// The names it needs. A change is answered only after each was looked up as it is here, which the
    /// kernel does under the directory's lock.
    pub(crate) names: Vec<(Named, Shown, bool)>,
    /// The object that it touches or closes.
    pub(crate) object: Option<InodeId>,
    /// It has the object open for writing for a moment.
    closes: bool,
}

/// What the server has told at once, and what it wants to be confirmed then.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Told {
    pub(crate) changes: Vec<Change>,
    pub(crate) lost: bool,
    pub(crate) confirm: Vec<u64>,
}

#[derive(Debug, Default)]
struct Queue {
    told: BTreeMap<u64, Told>,
    /// Number of the last one that was taken.
    last: u64,
    /// Changes in all of these.
    count: usize,
    /// Until when a missing one is awaited.
    gap: Option<Instant>,
    /// When to look whether the server knows what is watched.
    look: Option<Instant>,
    ended: bool,
}

/// The watching side of a client.
#[derive(Default)]
pub(crate) struct Watching {
    port: OnceLock<Arc<dyn Watchers>>,
    /// What the server tells of.
    wanted: Mutex<Option<Watched>>,
    queue: Mutex<Queue>,
    more: Condvar,
    started: AtomicBool,
    /// Of the repeating process; 0: nothing was ever repeated.
    repeater: AtomicU32,
    job: Mutex<Option<Job>>,
    finished: Condvar,
    /// Others watch.
    pub(crate) elsewhere: AtomicBool,
    pub(crate) closings: Closings,
    /// Something was written or closed here since [`Client::settle`].
    pub(crate) unsettled: AtomicBool,
}

impl Watching {
    /// The job of a process, if it is the one that repeats. Inside: `None` while there is none.
    pub(crate) fn job_of(&self, process: u32) -> Option<MutexGuard<'_, Option<Job>>> {
        let repeater = self.repeater.load(Ordering::Relaxed);
        (repeater != 0 && repeater == process).then(|| self.job.lock().unwrap())
    }

    /// The server tells of changes.
    pub(crate) fn deliver(&self, number: u64, mut told: Told) {
        let mut queue = self.queue.lock().unwrap();
        if queue.count + told.changes.len() > MAX_CHANGES {
            // Who made them must not wait longer: what they want to be confirmed stays.
            queue.told.values_mut().for_each(|told| told.changes.clear());
            queue.count = 0;
            told.lost = true;
        }
        queue.count += told.changes.len();
        // One that was given up and comes after all is told next.
        let number = number.max(queue.last + 1);
        if let Some(mut other) = queue.told.remove(&number) {
            told.changes.append(&mut other.changes);
            told.confirm.append(&mut other.confirm);
            told.lost |= other.lost;
        }
        queue.told.insert(number, told);
        drop(queue);
        self.more.notify_one();
    }

    /// Attributes of an object are about to change, maybe so that it can be executed: waits until it is not open
    /// for writing here for a watcher's sake.
    pub(crate) fn leave(&self, inode: InodeId) {
        if self.repeater.load(Ordering::Relaxed) == 0 {
            return;
        }
        let job = self.job.lock().unwrap();
        let closes = |job: &mut Option<Job>| {
            job.as_ref().is_some_and(|job| job.closes && job.object == Some(inode))
        };
        drop(self.finished.wait_timeout_while(job, LONGEST_CLOSE, closes).unwrap());
    }

    /// The client is gone: the thread ends.
    pub(crate) fn end(&self) {
        self.queue.lock().unwrap().ended = true;
        self.more.notify_one();
    }

    /// The next changes; `None`: it is time to look at what is watched.
    fn next(&self) -> Result<Option<Told>, Ended> {
        let mut queue = self.queue.lock().unwrap();
        loop {
            if queue.ended {
                return Err(Ended);
            }
            // Another one may have been faster.
            let next = queue.last + 1;
            if let Some(told) = queue.told.remove(&next) {
                queue.last = next;
                queue.gap = None;
                queue.count -= told.changes.len();
                return Ok(Some(told));
            }
            let now = Instant::now();
            if queue.told.is_empty() {
                queue.gap = None;
            } else if now >= *queue.gap.get_or_insert(now + LONGEST_GAP) {
                // It does not come any more.
                queue.last = queue.told.first_key_value().map_or(next, |(first, _)| first - 1);
                queue.gap = None;
                if let Some(mut first) = queue.told.first_entry() {
                    first.get_mut().lost = true;
                }
                continue;
            }
            let soonest = queue.look.into_iter().chain(queue.gap).min();
            queue = match soonest.map(|soonest| soonest.saturating_duration_since(now)) {
                Some(left) if left.is_zero() && queue.gap != soonest => {
                    queue.look = None;
                    return Ok(None);
                }
                Some(left) => self.more.wait_timeout(queue, left).unwrap().0,
                None => self.more.wait(queue).unwrap(),
            };
        }
    }

    fn look_soon(&self) {
        self.queue.lock().unwrap().look.get_or_insert(Instant::now() + QUIET);
        self.more.notify_one();
    }
}

/// The client is gone.
#[derive(Debug, PartialEq, Eq)]
struct Ended;

impl Client {
    /// Who watches, and how it is told. Once.
    pub fn watch_for(&self, port: Arc<dyn Watchers>) {
        let _ = self.watching.port.set(port);
    }

    /// A program is about to watch something: what others change after this has returned will be told.
    ///
    /// # Errors
    /// errno: it will not.
    pub fn watch(&self) -> Result<(), i32> {
        let port = self.watching.port.get().ok_or(libc::ENOSYS)?;
        let mut wanted = self.watching.wanted.lock().unwrap();
        if *wanted != Some(Watched::Everything) {
            self.start_watching(&**port)?;
            self.perform(OWN, Operation::Watch { wanted: Watched::Everything })?;
            *wanted = Some(Watched::Everything);
        }
        self.watching.look_soon();
        Ok(())
    }

    fn start_watching(&self, port: &dyn Watchers) -> Result<(), i32> {
        if self.watching.started.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        self.watching.repeater.store(port.repeater(), Ordering::Relaxed);
        let (client, watching) = (self.itself(), Arc::clone(&self.watching));
        let thread = std::thread::Builder::new().name("fs-watching".into()).stack_size(STACK);
        thread.spawn(move || run(&client, &watching)).map(drop).map_err(|_| {
            self.watching.started.store(false, Ordering::Relaxed);
            libc::EAGAIN
        })
    }

    /// Whether [`Client::settle`] has anything to do.
    #[must_use]
    pub fn is_unsettled(&self) -> bool {
        !self.leasing.is_committed()
            || self.watching.elsewhere.load(Ordering::Relaxed)
                && self.watching.unsettled.load(Ordering::Relaxed)
    }

    /// A program goes on elsewhere, or has ended here: what was made here is at the server, and what was written and
    /// closed is told to those who watch elsewhere, before anything that follows.
    pub fn settle(&self) {
        self.commit();
        let watching = &self.watching;
        if self.is_unsettled() && watching.unsettled.swap(false, Ordering::Relaxed) {
            watching.closings.settle();
            self.tell(&Operation::Settle);
        }
    }

    /// Whether the server tells of what others change.
    #[must_use]
    pub fn is_watching(&self) -> bool {
        self.watching.wanted.lock().unwrap().is_some()
    }

    /// Tells the server what is watched now, unless it knows.
    fn tell_watched(&self, port: &dyn Watchers) {
        // Whoever begins to watch meanwhile is seen here, or waits for this lock.
        let mut wanted = self.watching.wanted.lock().unwrap();
        let watched = port.watched();
        if wanted.is_none() || watched.len() > MAX_WATCHED {
            return;
        }
        if watched.contains(&0) {
            return self.watching.look_soon();
        }
        let now =
            if watched.is_empty() { Watched::Nothing } else { Watched::These((*watched).clone()) };
        if wanted.as_ref() != Some(&now)
            && self.perform(OWN, Operation::Watch { wanted: now.clone() }).is_ok()
        {
            *wanted = Some(now).filter(|now| *now != Watched::Nothing);
        }
    }
}

fn run(client: &Weak<Client>, watching: &Watching) {
    while let Ok(told) = watching.next() {
        let (Some(client), Some(port)) = (client.upgrade(), watching.port.get()) else { return };
        let Some(Told { changes, lost, confirm }) = told else {
            client.tell_watched(&**port);
            continue;
        };
        let mut batch = Batch::new(&client, &**port);
        if lost {
            batch.touch_all();
        }
        let mut some = false;
        for change in &changes {
            some |= batch.repeat(change);
        }
        for number in confirm {
            client.tell(&Operation::RecallDone { notice: number });
        }
        if !some {
            watching.look_soon();
        }
    }
}

impl Job {
    fn of(names: Vec<(Named, Shown)>) -> Job {
        let names = names.into_iter().map(|(name, shown)| (name, shown, false)).collect();
        Job { names, object: None, closes: false }
    }

    /// What a name is to be, for who looks it up; `None`: the job does not need it.
    pub(crate) fn look_up(&mut self, parent: InodeId, name: &[u8]) -> Option<Shown> {
        let wanted = |it: &&mut (Named, Shown, bool)| it.0.parent == parent && it.0.name == name;
        let (_, shown, met) = self.names.iter_mut().find(wanted)?;
        *met = true;
        Some(*shown)
    }

    /// Whether a change of this name is the one to be answered.
    pub(crate) fn changes(&self, parent: InodeId, name: &[u8]) -> bool {
        self.names.iter().all(|(_, _, met)| *met)
            && self.names.iter().any(|(it, _, _)| it.parent == parent && it.name == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inode(number: u64) -> InodeId {
        InodeId { number, generation: 0 }
    }

    fn named(parent: u64, name: &str) -> Named {
        Named { parent: inode(parent), name: name.into() }
    }

    #[test]
    fn a_change_is_answered_only_after_its_names_were_looked_up() {
        let names = vec![(named(1, "a"), Shown::StandIn(false)), (named(2, "b"), Shown::Absent)];
        let mut job = Job::of(names);
        assert_eq!(job.look_up(inode(2), b"a"), None);
        assert_eq!(job.look_up(inode(1), b"a"), Some(Shown::StandIn(false)));
        assert!(!job.changes(inode(1), b"a"));
        assert_eq!(job.look_up(inode(2), b"b"), Some(Shown::Absent));
        assert!(job.changes(inode(1), b"a") && !job.changes(inode(1), b"b"));
    }

    #[test]
    fn too_many_changes_are_dropped_and_that_is_known() {
        let watching = Watching::default();
        let made = Change::Made { place: named(1, "x"), directory: false };
        let told = |changes, lost, confirm| Ok(Some(Told { changes, lost, confirm }));
        let deliver = |number, changes, confirm| {
            watching.deliver(number, Told { changes, lost: false, confirm });
        };
        deliver(2, vec![made.clone(); MAX_CHANGES], vec![7]);
        deliver(1, vec![made.clone()], vec![8]);
        assert_eq!(watching.next(), told(vec![made.clone()], true, vec![8]));
        assert_eq!(watching.next(), told(vec![], false, vec![7]));
        deliver(3, vec![made.clone(); MAX_CHANGES], Vec::new());
        assert_eq!(watching.next(), told(vec![made; MAX_CHANGES], false, Vec::new()));
        // One is lost on the way: those after it are told all the same.
        deliver(5, Vec::new(), vec![9]);
        assert_eq!(watching.next(), told(vec![], true, vec![9]));
        deliver(4, Vec::new(), vec![10]);
        assert_eq!(watching.next(), told(vec![], false, vec![10]));
        watching.look_soon();
        assert_eq!(watching.next(), Ok(None));
        watching.end();
        assert_eq!(watching.next(), Err(Ended));
    }
}
