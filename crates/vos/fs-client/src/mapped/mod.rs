//! Memory that programs of several nodes share by mapping one file.
//!
//! The kernel reports neither `mmap` nor stores. So a node that has a file open for reading and writing caches its
//! pages only while it holds the file's *token*, and no other node has pages then. Other nodes cache clean pages
//! without the token. When the server asks for either kind, the node [sweeps](sweep) them out. So loads, stores and
//! atomic instructions mean what they mean on one machine.
//!
//! A kernel can have several page caches for one file, because each attached description has an inode of its own.
//! The token belongs to one of them, and the others wait for it like other nodes.
//!
//! A node that waits for the token has no pages, except the locked ones of its faults. It therefore confirms recalls
//! without asking its kernel, which would wait for those.

mod sweep;
#[cfg(test)]
mod tests;

use crate::client::{Client, OWN};
use crate::growth::Growth;
use dvs_fs::messages::{InodeId, Operation, Stale};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use sweep::{Sweep, Verdict};

/// How long the token is held at least after its first page has arrived, so that programs make progress.
const MIN_HOLD: Duration = Duration::from_millis(2);
const MAX_HOLD: Duration = Duration::from_millis(200);
/// Between these limits it is held so many times as long as that page took. Programs need several pages for one step, and on a
/// slow node or link a fixed time would be over before they had them.
const PAGES_PER_HOLD: u32 = 8;

/// One page cache of a file: an invalidator's number, and its kernel's id of the inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageCache {
    pub(crate) mount: u64,
    pub(crate) node: u64,
}

/// A byte range of one page cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pages {
    pub(crate) cache: PageCache,
    pub(crate) range: Range<u64>,
}

/// How a request fills the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fill {
    /// The kernel reads pages that it lacks, and keeps them locked until the reply.
    Read,
    /// Data is copied into pages that may exist already.
    Store,
}

#[derive(Debug, Default)]
enum Token {
    #[default]
    Absent,
    Requested,
    /// Until then at least; `None`: its first page is still on its way.
    Held(Option<Instant>),
    /// The pages are being dropped, whether the token is here or not.
    Sweeping(Sweep),
    Returning,
}

#[derive(Debug, Default)]
struct File {
    token: Token,
    /// The cache for which the token was requested, until its sweep has ended.
    owner: Option<PageCache>,
    /// Another cache of this node has requested a sweep of the owner.
    is_wanted: bool,
    /// The number of open files through which it can be mapped for writing.
    opens: usize,
}

/// A request that reads or writes a file's content.
#[derive(Debug)]
struct Access {
    number: u64,
    inode: InodeId,
    pages: Pages,
    /// `None`: it bypasses the page cache.
    fill: Option<Fill>,
    is_paused: bool,
}

#[derive(Debug, Default)]
struct State {
    files: HashMap<InodeId, File>,
    /// At most one for each thread that serves a request.
    accesses: Vec<Access>,
    last_access: u64,
    /// Recalls of pages that the kernel is busy with, by number; with the growth that they tell of.
    recalls: HashMap<u64, (InodeId, Option<Growth>)>,
    /// Threads that wait for a change.
    waiters: usize,
}

impl State {
    fn token(&self, inode: InodeId) -> &Token {
        self.files.get(&inode).map_or(&Token::Absent, |file| &file.token)
    }

    fn running(&self, inode: InodeId) -> impl Iterator<Item = &Access> {
        self.accesses.iter().filter(move |it| it.inode == inode && !it.is_paused)
    }

    /// The running requests that fill a page cache.
    fn fills(&self, inode: InodeId) -> impl Iterator<Item = &Access> {
        self.running(inode).filter(|it| it.fill.is_some())
    }

    fn unpause(&mut self, access: &AccessGuard<'_>) {
        self.accesses.iter_mut().filter(|it| it.number == access.1).for_each(|it| {
            it.is_paused = false;
        });
    }
}

type Locked<'a> = MutexGuard<'a, State>;

/// The files of a client that may be mapped for writing or are being swept.
#[derive(Debug, Default)]
pub(crate) struct Mapped {
    state: Mutex<State>,
    changed: Condvar,
}

/// Keeps an [`Access`] registered. It takes the lock when it is dropped.
pub(crate) struct AccessGuard<'a>(&'a Mapped, u64);

impl Drop for AccessGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.accesses.retain(|it| it.number != self.1);
        self.0.notify(&state);
    }
}

impl Mapped {
    fn lock(&self) -> Locked<'_> {
        self.state.lock().unwrap()
    }

    fn wait<'a>(&self, mut state: Locked<'a>, timeout: Option<Duration>) -> Locked<'a> {
        state.waiters += 1;
        state = match timeout {
            Some(timeout) => self.changed.wait_timeout(state, timeout).unwrap().0,
            None => self.changed.wait(state).unwrap(),
        };
        state.waiters -= 1;
        state
    }

    fn wait_while<'a>(&self, mut state: Locked<'a>, test: impl Fn(&State) -> bool) -> Locked<'a> {
        while test(&state) {
            state = self.wait(state, None);
        }
        state
    }

    fn notify(&self, state: &State) {
        if state.waiters > 0 {
            self.changed.notify_all();
        }
    }

    fn set(&self, state: &mut State, inode: InodeId, token: Token) {
        let file = state.files.entry(inode).or_default();
        if matches!(token, Token::Absent | Token::Returning) {
            (file.owner, file.is_wanted) = (None, false);
        }
        file.token = token;
        if matches!(file.token, Token::Absent) && file.opens == 0 {
            state.files.remove(&inode);
        }
        self.notify(state);
    }

    /// Registers a request as paused.
    fn begin_access(&self, inode: InodeId, pages: Pages, fill: Option<Fill>) -> AccessGuard<'_> {
        let mut state = self.lock();
        state.last_access += 1;
        let number = state.last_access;
        state.accesses.push(Access { number, inode, pages, fill, is_paused: true });
        AccessGuard(self, number)
    }

    /// A recall is about to be obeyed. False: it is about pages of which the kernel has none, and must not be asked.
    pub(crate) fn begin_recall(
        &self,
        number: u64,
        stale: &[Stale],
        growth: Option<Growth>,
    ) -> bool {
        let pages = |it: &Stale| if let Stale::Content(inode) = it { Some(*inode) } else { None };
        // What a client changes is one file's content.
        let [inode] = stale.iter().filter_map(pages).collect::<Vec<_>>()[..] else { return true };
        let mut state = self.lock();
        state.recalls.insert(number, (inode, growth));
        !matches!(state.token(inode), Token::Requested)
    }

    /// Whether a fault waits for the file's token, with its page locked.
    pub(crate) fn is_asked(&self, inode: InodeId) -> bool {
        matches!(self.lock().token(inode), Token::Requested)
    }

    /// Whether the file's token is here or in transit. Prefetched data may then lack stores.
    pub(crate) fn uses_token(&self, inode: InodeId) -> bool {
        !matches!(self.lock().token(inode), Token::Absent)
    }

    pub(crate) fn end_recall(&self, number: u64) {
        self.lock().recalls.remove(&number);
    }
}

impl Client {
    /// Makes the file's pages need the token until [`Client::unmapped`]. Returns when no cache has pages from
    /// before, to which a mapping could store unnoticed. `has_pages`: whether one may have such pages.
    pub(crate) fn count_as_mapped(&self, inode: InodeId, has_pages: impl FnOnce() -> bool) {
        let mut state = self.mapped.lock();
        let file = state.files.entry(inode).or_default();
        let is_first = file.opens == 0 && matches!(file.token, Token::Absent);
        file.opens += 1;
        if is_first && (state.fills(inode).next().is_some() || has_pages()) {
            return self.sweep(state, inode);
        }
        let is_sweeping_clean_pages = |state: &State| {
            let file = state.files.get(&inode);
            file.is_some_and(|it| matches!(it.token, Token::Sweeping(_)) && it.owner.is_none())
        };
        drop(self.mapped.wait_while(state, is_sweeping_clean_pages));
    }

    /// An open file is released: with the last one that was mapped the token goes.
    pub(crate) fn unmapped(&self, inode: InodeId) {
        let mut state = self.mapped.lock();
        let Some(file) = state.files.get_mut(&inode) else { return };
        file.opens -= 1;
        if file.opens == 0 {
            match file.token {
                Token::Absent => self.mapped.set(&mut state, inode, Token::Absent),
                Token::Requested | Token::Held(_) => self.release_token(inode),
                Token::Sweeping(_) | Token::Returning => {}
            }
        }
    }

    /// Whether a cache other than `cache` has the token or has asked for it. If so, it is told to return the token.
    fn recall_from_other_cache(&self, inode: InodeId, file: &mut File, cache: PageCache) -> bool {
        let is_foreign = file.owner.is_some_and(|owner| owner != cache);
        if is_foreign && !std::mem::replace(&mut file.is_wanted, true) {
            self.release_token(inode);
        }
        is_foreign
    }

    /// Starts a request that bypasses the page cache, once no other cache of this node has dirty pages. The kernel
    /// takes care of those in `cache`.
    pub(crate) fn bypass_pages(&self, inode: InodeId, cache: PageCache) -> AccessGuard<'_> {
        let access = self.mapped.begin_access(inode, Pages { cache, range: 0..0 }, None);
        let mut state = self.mapped.lock();
        while let Some(file) = state.files.get_mut(&inode)
            && self.recall_from_other_cache(inode, file, cache)
        {
            state = self.mapped.wait(state, None);
        }
        state.unpause(&access);
        drop(state);
        access
    }

    /// Runs `fill`, which gives the kernel these pages. Takes the token first if the file may be mapped for writing.
    ///
    /// # Errors
    /// errno, positive: that of `fill`, or why there is no token.
    pub(crate) fn fill_pages<T>(
        &self,
        inode: InodeId,
        (pages, kind): (Pages, Fill),
        fill: impl FnOnce() -> Result<T, i32>,
    ) -> Result<T, i32> {
        let (mapped, cache, mut paused_at) = (&self.mapped, pages.cache, None);
        let access = mapped.begin_access(inode, pages.clone(), Some(kind));
        let mut state = mapped.lock();
        while let Some(file) = state.files.get_mut(&inode) {
            let is_foreign = self.recall_from_other_cache(inode, file, cache);
            let timeout = match &mut file.token {
                _ if is_foreign => None,
                Token::Requested | Token::Returning => None,
                Token::Held(_) => break,
                Token::Sweeping(sweep) => {
                    match sweep.admit(&pages, paused_at.get_or_insert_with(Instant::now).elapsed())
                    {
                        Verdict::Serve => break,
                        Verdict::Pause(timeout) => Some(timeout),
                        Verdict::Fail => return Err(libc::EIO),
                    }
                }
                Token::Absent => {
                    if state.running(inode).all(|it| it.pages.cache == cache) {
                        state.unpause(&access);
                        return self.take_token(state, (inode, cache), fill);
                    }
                    None
                }
            };
            state = mapped.wait(state, timeout);
        }
        state.unpause(&access);
        drop(state);
        fill()
    }

    fn take_token<T>(
        &self,
        mut state: Locked<'_>,
        (inode, cache): (InodeId, PageCache),
        fill: impl FnOnce() -> Result<T, i32>,
    ) -> Result<T, i32> {
        state.files.entry(inode).or_default().owner = Some(cache);
        self.mapped.set(&mut state, inode, Token::Requested);
        let blocked: Vec<_> = state.recalls.extract_if(|_, (of, _)| *of == inode).collect();
        drop(state);
        for (notice, (_, growth)) in blocked {
            self.invalidators().iter().for_each(|kernel| kernel.attributes(inode));
            growth.into_iter().for_each(|growth| self.lengthen(growth));
            self.tell(&Operation::RecallDone { notice });
        }
        // What is written back must reach the server before the token does.
        self.end_gathering_of(inode);
        if let Err(errno) = self.perform(OWN, Operation::TakeToken { inode }) {
            self.return_token(inode);
            return Err(errno);
        }
        self.mapped.set(&mut self.mapped.lock(), inode, Token::Held(None));
        let asked = Instant::now();
        let pages = fill();
        let hold = (asked.elapsed() * PAGES_PER_HOLD).clamp(MIN_HOLD, MAX_HOLD);
        self.mapped.set(&mut self.mapped.lock(), inode, Token::Held(Some(Instant::now() + hold)));
        pages
    }

    /// Sweeps and returns the token, on a thread of its own.
    pub(crate) fn release_token(&self, inode: InodeId) {
        if !self.in_background(move |client| client.release_pages(inode)) {
            log::error!("no thread to give up the pages of {inode:?}: other nodes wait for them");
        }
    }

    /// Sweeps after programs have had time to use the pages.
    fn release_pages(&self, inode: InodeId) {
        let (mapped, mut state) = (&self.mapped, self.mapped.lock());
        if !state.files.contains_key(&inode) {
            let last = state.last_access;
            drop(mapped.wait_while(state, |it| it.fills(inode).any(|fill| fill.number <= last)));
            std::thread::sleep(MIN_HOLD);
            state = mapped.lock();
        }
        loop {
            state = match state.token(inode) {
                // The recall has overtaken the token, or the reply to its return.
                Token::Requested | Token::Held(None) | Token::Returning => mapped.wait(state, None),
                Token::Held(Some(until)) => match until.checked_duration_since(Instant::now()) {
                    Some(rest) => mapped.wait(state, Some(rest)),
                    None => return self.sweep(state, inode),
                },
                // Its pages need the token, so there are none.
                Token::Absent if state.files.contains_key(&inode) => {
                    mapped.set(&mut state, inode, Token::Returning);
                    drop(state);
                    return self.return_token(inode);
                }
                Token::Absent => return self.sweep(state, inode),
                Token::Sweeping(_) => return,
            };
        }
    }

    fn return_token(&self, inode: InodeId) {
        self.tell(&Operation::ReturnToken { inode });
        // The server will not recall what was prefetched until now.
        let mut cache = self.cache();
        cache.stale(Stale::Content(inode));
        cache.digests.remove(inode);
        drop(cache);
        self.mapped.set(&mut self.mapped.lock(), inode, Token::Absent);
    }
}
