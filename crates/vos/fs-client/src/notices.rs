//! Obeying recalls, on a thread of its own (those that may wait have another one each, see `pool`).
//!
//! The same thread tells the server which objects the kernel has forgotten. Both are requests like
//! any other, waited for and repeated after a cut link: a lost confirmation would keep others
//! waiting, and a post could be overtaken by a request that says it was answered.

use crate::client::requests::MAX_TOGETHER;
use crate::client::{Client, OWN};
use dvs_fs::messages::{Handle, InodeId, Notice, Operation};
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

/// Most notices that wait. A notice beyond that is dropped: what it recalls is then no longer kept
/// here, but the server hears nothing and waits until its lease is over.
pub const MAX_NOTICES: usize = 4096;
/// Most objects in one message about forgotten ones.
pub const MAX_FORGETS: usize = 4096;
/// After so many files were closed or forgotten without a [`PAUSE`], as by `tar` or `rm -r`, further ones are gathered for
/// [`GATHER`]. Not before: the room of a removed file is free only once it is closed and forgotten.
const PROMPT: u32 = 16;
const PAUSE: Duration = Duration::from_millis(10);
const GATHER: Duration = Duration::from_millis(2);
/// The thread's stack.
const STACK: usize = 256 << 10;

/// What keeps things beyond the client's own cache: the kernel behind a mount.
pub trait Invalidator: Send + Sync {
    /// Whether anything of this object can be there.
    fn knows(&self, _inode: InodeId) -> bool {
        true
    }
    /// Take one of the server's references to an object, to be given back with the others. False: there are none.
    fn adopt(&self, _inode: InodeId) -> bool {
        false
    }
    /// Drop the attributes.
    fn attributes(&self, inode: InodeId);
    /// Replace the attributes with the current ones. May wait for the server.
    fn refresh(&self, inode: InodeId) {
        self.attributes(inode);
    }
    /// Drop content and attributes.
    fn content(&self, inode: InodeId);
    /// The ids of a file's page caches.
    fn page_caches(&self, _inode: InodeId) -> Vec<u64> {
        Vec::new()
    }
    /// Write back and drop a range of one of these caches. Waits for locked pages in that range.
    fn drop_pages(&self, _inode: InodeId, _cache: u64, _range: Range<u64>) {}
    /// Those caches are empty: drop the attributes, and any other copy of the content.
    fn all_pages_dropped(&self, inode: InodeId) {
        self.content(inode);
    }
    /// Write back the stores to a mapping, and wait for that.
    ///
    /// # Errors
    /// errno, positive.
    fn write_back(&self, inode: InodeId) -> Result<(), i32> {
        self.content(inode);
        Ok(())
    }
    /// Whether it takes a file for shorter, and can be told the truth.
    fn takes_for_shorter(&self, _inode: InodeId, _size: u64) -> bool {
        false
    }
    /// A file is so long at least. May wait for its last page.
    fn lengthen(&self, _inode: InodeId, _size: u64) {}
    /// The content of a file that is still mapped was dropped for another node's mapping.
    fn pages_taken(&self) {}
    /// Drop a name.
    fn name(&self, parent: InodeId, name: &[u8]);
    /// Drop all names of objects that have none any more. May wait for their directories.
    fn orphans(&self, _orphans: &[InodeId]) {}
    /// Drop a hidden name of a socket, and what lies below it.
    fn hidden(&self, _name: &[u8]) {}
    /// The one-time names of attached descriptions that are closed, and of FIFOs.
    fn spent_names(&self) {}
    /// Wait until the files that programs have closed are released.
    fn settle_releases(&self) {}
    /// Whether programs of this node may hold `fcntl` locks of the object with this number.
    fn has_record_locks(&self, _object: u64) -> bool {
        false
    }
    /// Whether a program of this node has taken a lock of any kind on a file.
    fn was_locked(&self, _inode: InodeId) -> bool {
        false
    }
}

/// Counts what follows each other without a [`PAUSE`].
#[derive(Default)]
struct Row {
    last: Option<Instant>,
    length: u32,
}

impl Row {
    fn add(&mut self) {
        let goes_on = self.last.replace(Instant::now()).is_some_and(|last| last.elapsed() <= PAUSE);
        self.length = if goes_on { self.length.saturating_add(1) } else { 1 };
    }

    fn is_long(&self) -> bool {
        self.length > PROMPT
    }
}

#[derive(Default)]
struct State {
    notices: VecDeque<Notice>,
    /// Open files of the server that nobody here uses any more.
    closing: Vec<(InodeId, Handle)>,
    forgotten: HashMap<InodeId, u64>,
    /// Of what was put into these two.
    queued: Row,
    /// Of the files that programs have closed.
    closed: Row,
    ended: bool,
}

/// What waits for the thread.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    work: Condvar,
}

enum Work {
    Notice(Notice),
    /// Files to be closed, and then objects to be forgotten.
    Release(Vec<(InodeId, Handle)>, Vec<(InodeId, u64)>),
}

impl Queue {
    /// A notice; false: it was dropped, see [`MAX_NOTICES`].
    pub(crate) fn notice(&self, notice: Notice) -> bool {
        let mut state = self.state.lock().unwrap();
        if state.notices.len() >= MAX_NOTICES {
            return false;
        }
        state.notices.push_back(notice);
        drop(state);
        self.work.notify_one();
        true
    }

    /// Objects and how many of the server's references to them are gone.
    pub(crate) fn forget(&self, inodes: &[(InodeId, u64)]) {
        self.add(|state| {
            for (inode, count) in inodes {
                *state.forgotten.entry(*inode).or_default() += count;
            }
        });
    }

    /// A file to be closed; before its object is forgotten, if that follows.
    pub(crate) fn close(&self, inode: InodeId, handle: Handle) {
        self.add(|state| state.closing.push((inode, handle)));
    }

    fn add(&self, add: impl FnOnce(&mut State)) {
        let mut state = self.state.lock().unwrap();
        let is_first = state.closing.is_empty() && state.forgotten.is_empty();
        state.queued.add();
        add(&mut state);
        drop(state);
        if is_first {
            self.work.notify_one();
        }
    }

    /// A program has closed a file. Whether it is one of many in a row.
    pub(crate) fn closes_many(&self) -> bool {
        let row = &mut self.state.lock().unwrap().closed;
        row.add();
        row.is_long()
    }

    /// The client is gone: the thread ends.
    pub(crate) fn end(&self) {
        self.state.lock().unwrap().ended = true;
        self.work.notify_one();
    }

    /// Recalls first: somebody waits for them.
    fn next(&self) -> Option<Work> {
        let mut state = self.state.lock().unwrap();
        let mut has_gathered = false;
        loop {
            if state.ended {
                return None;
            }
            if let Some(notice) = state.notices.pop_front() {
                return Some(Work::Notice(notice));
            }
            if !state.closing.is_empty() || !state.forgotten.is_empty() {
                if state.queued.is_long() && !has_gathered {
                    (state, has_gathered) =
                        (self.work.wait_timeout(state, GATHER).unwrap().0, true);
                    continue;
                }
                let forgotten = state.forgotten.extract_if(|_, _| true).take(MAX_FORGETS).collect();
                return Some(Work::Release(std::mem::take(&mut state.closing), forgotten));
            }
            state = self.work.wait(state).unwrap();
        }
    }
}

/// Starts the thread; it ends with the client.
pub(crate) fn start(client: Weak<Client>, queue: Arc<Queue>) -> std::io::Result<()> {
    std::thread::Builder::new()
        .name("fs-notices".into())
        .stack_size(STACK)
        .spawn(move || run(&client, &queue))
        .map(drop)
}

fn run(client: &Weak<Client>, queue: &Queue) {
    while let Some(work) = queue.next() {
        let Some(client) = client.upgrade() else { return };
        match work {
            Work::Notice(notice) => client.obey(notice, client.mark()),
            Work::Release(files, inodes) => {
                for some in files.chunks(MAX_TOGETHER) {
                    // They are closed then, or the server is gone.
                    let release =
                        |&(inode, handle)| Operation::Release { inode, handle, owner: None };
                    client.perform_all(OWN, some.iter().map(release).collect());
                }
                if !inodes.is_empty() {
                    client.tell(&Operation::Forget { inodes });
                }
            }
        }
    }
}
