//! Obeying recalls, on a thread of its own (those that may wait have another one each, see `pool`).
//!
//! The same thread tells the server which objects the kernel has forgotten. Both are requests like
//! any other, waited for and repeated after a cut link: a lost confirmation would keep others
//! waiting, and a post could be overtaken by a request that says it was answered.

use crate::client::{Client, OWN};
use dvs_fs::messages::{Handle, InodeId, Notice, Operation};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

/// Most notices that wait. A notice beyond that is dropped: what it recalls is then no longer kept
/// here, but the server hears nothing and waits until its lease is over.
pub const MAX_NOTICES: usize = 4096;
/// Most objects in one message about forgotten ones.
pub const MAX_FORGETS: usize = 4096;
/// After so many messages about forgotten objects without a [`GATHER`] in which none was, as under `rm -r`, each
/// waits for that long. Not before: the room of a removed file is free only once it is forgotten.
const PROMPT_FORGETS: u32 = 16;
const GATHER: Duration = Duration::from_millis(2);
/// The thread's stack.
const STACK: usize = 256 << 10;

/// What keeps things beyond the client's own cache: the kernel behind a mount.
pub trait Invalidator: Send + Sync {
    /// Whether anything of this object can be there.
    fn knows(&self, _inode: InodeId) -> bool {
        true
    }
    /// Drop the attributes.
    fn attributes(&self, inode: InodeId);
    /// Drop content and attributes.
    fn content(&self, inode: InodeId);
    /// Drop a name.
    fn name(&self, parent: InodeId, name: &[u8]);
    /// Drop a hidden name of a socket, and what lies below it.
    fn hidden(&self, _name: &[u8]) {}
    /// Wait until the files that programs have closed are released.
    fn settle_releases(&self) {}
    /// Whether programs of this node may hold `fcntl` locks of the object with this number.
    fn has_record_locks(&self, _object: u64) -> bool {
        false
    }
}

#[derive(Default)]
struct State {
    notices: VecDeque<Notice>,
    /// Open files of the server that nobody here uses any more.
    closing: Vec<(InodeId, Handle)>,
    forgotten: HashMap<InodeId, u64>,
    /// When one was forgotten last, and how many messages have told of such since the last pause.
    last_forgotten: Option<Instant>,
    forgets_in_a_row: u32,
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
    Close(Vec<(InodeId, Handle)>),
    Forget(Vec<(InodeId, u64)>),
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
        let mut state = self.state.lock().unwrap();
        if state.last_forgotten.replace(Instant::now()).is_some_and(|last| last.elapsed() > GATHER)
        {
            state.forgets_in_a_row = 0;
        }
        let is_first = state.forgotten.is_empty();
        for (inode, count) in inodes {
            *state.forgotten.entry(*inode).or_default() += count;
        }
        drop(state);
        if is_first {
            self.work.notify_one();
        }
    }

    /// A file to be closed; before its object is forgotten, if that follows.
    pub(crate) fn close(&self, inode: InodeId, handle: Handle) {
        self.state.lock().unwrap().closing.push((inode, handle));
        self.work.notify_one();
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
            if !state.closing.is_empty() {
                return Some(Work::Close(std::mem::take(&mut state.closing)));
            }
            if !state.forgotten.is_empty() {
                if state.forgets_in_a_row >= PROMPT_FORGETS && !has_gathered {
                    (state, has_gathered) =
                        (self.work.wait_timeout(state, GATHER).unwrap().0, true);
                    continue;
                }
                state.forgets_in_a_row = state.forgets_in_a_row.saturating_add(1);
                let some: Vec<InodeId> =
                    state.forgotten.keys().take(MAX_FORGETS).copied().collect();
                let counts = some
                    .iter()
                    .filter_map(|inode| Some((*inode, state.forgotten.remove(inode)?)))
                    .collect();
                return Some(Work::Forget(counts));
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
            Work::Notice(notice) => client.obey(notice),
            Work::Close(all) => {
                for (inode, handle) in all {
                    // It is closed then, or the server is gone.
                    let release = Operation::Release { inode, handle, owner: None };
                    let _ = client.perform(OWN, release);
                }
            }
            Work::Forget(inodes) => client.tell(&Operation::Forget { inodes }),
        }
    }
}
