//! The sending end of a folder's streams: the queues behind a lock, and the loop that drains one of them.

use crate::change::{Change, FileId, Inspection, Reply, encode};
use crate::folder::Folder;
use crate::frames;
use crate::precheck::Precheck;
use crate::queue::Queues;
use crate::tracking::{Progress, Tracking};
use crate::worklist::Worklist;
use dvs_api::coordination::read_frame;
use dvs_api::sync::lock;
use dvs_store::replicas::Position;
use std::collections::{BTreeMap, HashSet};
use std::io::{self, BufReader, Result};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A frame takes no further change once it has this many bytes.
const MAX_FRAME: usize = 1 << 20;
/// How long changes that nobody waits for are collected.
const DELAY: Duration = Duration::from_millis(10);
/// What a queued change costs beyond its bytes.
const OVERHEAD: usize = 128;

/// An encoded change, and the way to whoever waits for its answer.
pub(crate) type Item = Arc<(Vec<u8>, Option<Sender<Inspection>>)>;

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) root: Folder,
    /// The folder of the home's copy; `None` for folders that are not replicated.
    pub(crate) copy_folder: Option<PathBuf>,
    /// Held while the folder changes or is compared. Taken before `state`.
    pub(crate) mutation: Mutex<()>,
    state: Mutex<State>,
    /// The home's own records; `None` below level 3 and for folders that are not replicated.
    pub(crate) tracking: Option<Tracking>,
    /// The files that a snapshot need not compare.
    pub(crate) unchanged: Option<Arc<crate::snapshot::Unchanged>>,
    /// Wakes the senders.
    queued: Condvar,
    /// Wakes those who wait for backups.
    progressed: Condvar,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) queues: Queues<Item>,
    pub(crate) worklists: BTreeMap<u16, Worklist>,
    /// Files that have lost one of several names. The file server may know none of the rest.
    pub(crate) unlinked: HashSet<FileId>,
    /// The folder must not change any more.
    pub(crate) is_closed: bool,
    /// The last ticket that somebody waits for.
    pub(crate) urgent: u64,
    pub(crate) progress: Progress,
    /// `None` once the home's copy is verified.
    pub(crate) precheck: Option<Precheck>,
}

pub(crate) fn detached() -> io::Error {
    io::Error::other("the stream was interrupted")
}

impl Stream {
    pub(crate) fn new(root: &Path, queues: Queues<Item>) -> Result<Stream> {
        let state = Mutex::new(State {
            queues,
            worklists: BTreeMap::new(),
            unlinked: HashSet::new(),
            is_closed: false,
            urgent: 0,
            progress: Progress::default(),
            precheck: None,
        });
        Ok(Stream {
            root: Folder::open(root)?,
            copy_folder: None,
            mutation: Mutex::default(),
            state,
            tracking: None,
            unchanged: None,
            queued: Condvar::new(),
            progressed: Condvar::new(),
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Changes the state, and wakes everybody who waits for it.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.queued.notify_all();
        self.progressed.notify_all();
        result
    }

    /// Waits for a condition, unless the stream is closed first.
    pub(crate) fn wait_until(&self, mut condition: impl FnMut(&mut State) -> bool) -> Result<()> {
        let state = self.progressed.wait_while(self.state(), |it| !it.is_closed && !condition(it));
        if state.unwrap_or_else(PoisonError::into_inner).is_closed {
            Err(detached())
        } else {
            Ok(())
        }
    }

    pub(crate) fn wait_for_room(&self) -> Result<()> {
        self.wait_until(|state| !state.queues.is_congested())
    }

    /// Waits for room, and keeps the folder from changing.
    pub(crate) fn exclusive(&self) -> Result<MutexGuard<'_, ()>> {
        let guard = lock(&self.mutation);
        self.wait_for_room().map(|()| guard)
    }

    /// Queues a change for all backups, or for `only` one.
    pub(crate) fn push(&self, only: Option<u16>, change: &Change<'_>) {
        let bytes = encode(change);
        let mut state = self.state();
        if only.is_none() {
            state.progress.count(change, bytes.len());
        }
        self.enqueue(state, only, bytes, matches!(change, Change::Sync(..) | Change::SyncAll));
    }

    /// Queues changes for all backups as one entry. They may contain the position after it, which is returned.
    pub(crate) fn push_at<'a, const N: usize>(
        &self,
        changes: impl FnOnce(Position) -> [Change<'a>; N],
    ) -> Position {
        let state = self.state();
        let position = state.queues.next_head();
        self.enqueue(state, None, changes(position).iter().flat_map(encode).collect(), true);
        position
    }

    fn enqueue(
        &self,
        mut state: MutexGuard<'_, State>,
        only: Option<u16>,
        bytes: Vec<u8>,
        is_urgent: bool,
    ) {
        let cost = bytes.capacity() + OVERHEAD;
        state.queues.push(only, &Arc::new((bytes, None)), cost);
        if is_urgent {
            state.urgent = state.queues.ticket();
        }
        // Senders otherwise look again after `DELAY`.
        if is_urgent
            || state
                .queues
                .backups()
                .values()
                .any(|it| it.entries.len() == 1 || it.bytes >= MAX_FRAME)
        {
            drop(state);
            self.queued.notify_all();
        }
    }

    /// Asks a backup what it has at a path, as of this point in its stream. [`Stream::flush`] must follow.
    pub(crate) fn inspect(
        &self,
        node: u16,
        path: &[u8],
        offset: u64,
        with_data: bool,
    ) -> Receiver<Inspection> {
        let (sender, answer) = channel();
        let item =
            Arc::new((encode(&Change::Inspect(path.into(), offset, with_data)), Some(sender)));
        self.state().queues.push(Some(node), &item, OVERHEAD);
        answer
    }

    /// Sends what is queued without delay.
    pub(crate) fn flush(&self) {
        self.update(|state| state.urgent = state.queues.ticket());
    }

    /// Sends a backup's queue until the backup is detached.
    pub(crate) fn send(&self, node: u16, socket: &UnixStream) -> Result<()> {
        let mut reader = BufReader::new(socket);
        let mut exchange = |items: &[Item]| {
            frames::write(socket, items.iter().map(|item| item.0.as_slice()))?;
            let reply: Reply =
                postcard::from_bytes(&read_frame(&mut reader)?.1).map_err(io::Error::other)?;
            reply.map_err(io::Error::other)
        };
        while let Some((items, ticket)) = self.next_frame(node, socket)? {
            let answers = exchange(&items)?;
            self.state().queues.acknowledge(node, ticket);
            self.progressed.notify_all();
            // Whoever asked may have given up.
            items
                .iter()
                .flat_map(|item| &item.1)
                .zip(answers)
                .for_each(|(asker, answer)| drop(asker.send(answer)));
        }
        exchange(&[]).map(drop)
    }

    /// Waits for the items of the next frame, and returns them with the last ticket.
    fn next_frame(&self, node: u16, socket: &UnixStream) -> Result<Option<(Vec<Item>, u64)>> {
        let wait = |timeout, is_early: fn(&crate::queue::Backup<Item>, u64) -> bool| {
            let waits = |state: &mut State| {
                state.queues.backups().get(&node).is_some_and(|it| is_early(it, state.urgent))
            };
            self.queued
                .wait_timeout_while(self.state(), timeout, waits)
                .unwrap_or_else(PoisonError::into_inner)
        };
        while wait(Duration::from_millis(500), |backup, _| backup.entries.is_empty()).1.timed_out()
        {
            // An idle backup sends nothing, so this is the end of its connection.
            if dvs_sys::descriptor::wait_readable(std::os::fd::AsFd::as_fd(socket), Some(0))? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let (state, _) = wait(DELAY, |backup, urgent| {
            backup.bytes < MAX_FRAME && backup.entries.front().is_some_and(|it| it.ticket > urgent)
        });
        let (mut items, mut bytes, mut last) = (Vec::new(), 0, None);
        for entry in
            state.queues.backups().get(&node).into_iter().flat_map(|backup| &backup.entries)
        {
            if bytes >= MAX_FRAME {
                break;
            }
            items.push(Arc::clone(&entry.item));
            (bytes, last) = (bytes + entry.bytes, Some(entry));
        }
        Ok(last.map(|last| {
            items.push(Arc::new((encode(&Change::Reached(last.position)), None)));
            (items, last.ticket)
        }))
    }
}
