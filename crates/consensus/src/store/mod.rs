//! One replica's durable state: its identity, vote, log entries and snapshot.
//!
//! Entries are also held in memory, so only writes and snapshots touch the disk.

mod disk;
#[cfg(test)]
mod tests;

use crate::machine::Applied;
use crate::marks::Mark;
use crate::{Machine, ReplicaId, Types, decode, encode};
use disk::{Change, Write};
use dvs_api::sync::lock;
use openraft::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogId, LogState, Membership, RaftLogReader};
use redb::{Builder, Database, DatabaseError};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Range, RangeBounds};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;

/// The format of the records and entries.
const VERSION: u32 = 1;
const CACHE_BYTES: usize = 1 << 20;
/// Most bytes of entries in one replication message.
const MAX_BATCH_BYTES: usize = 512 << 10;
/// The log is compacted when it is larger than this and than the last snapshot.
const COMPACT_BYTES: usize = 4 << 20;

/// The record that holds the version, the replica id and the generation.
const HEADER: &str = "header";
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const SNAPSHOT: &str = "snapshot";
/// The records of [`crate::marks`], with their format in their names. Older releases leave them alone.
const WRITES: &str = "writes-1";
const MARKS: &str = "marks-1";
/// The last applied entry, with the replica that applied it. It is stored with the marks.
const APPLIED: &str = "applied-1";

#[derive(Default)]
struct Memory {
    replica: ReplicaId,
    generation: u64,
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: BTreeMap<u64, EntryOf<Types>>,
    marks: BTreeMap<ReplicaId, Mark>,
    /// The last entry that this or an earlier run has applied.
    applied: Option<LogIdOf<Types>>,
    bytes_since_snapshot: usize,
    snapshot_bytes: usize,
}

impl Memory {
    fn read(database: &Database) -> io::Result<Memory> {
        let Some(header) = disk::record(database, HEADER)? else { return Ok(Memory::default()) };
        if decode::<u32>(&header)? != VERSION {
            return Err(io::Error::other("a newer dvs wrote it; upgrade this host"));
        }
        let (_, replica, generation): (u32, _, _) = decode(&header)?;
        let vote = disk::record(database, VOTE)?.map(|vote| decode(&vote)).transpose()?;
        let purged = disk::record(database, PURGED)?.map(|id| decode(&id)).transpose()?;
        let marks = disk::record(database, MARKS)?
            .map(|marks| decode(&marks))
            .transpose()?
            .unwrap_or_default();
        let applied: Option<(ReplicaId, Option<LogIdOf<Types>>)> =
            disk::record(database, APPLIED)?.map(|record| decode(&record)).transpose()?;
        let applied = applied.filter(|it| it.0 == replica).and_then(|it| it.1);
        let mut memory =
            Memory { replica, generation, vote, purged, marks, applied, ..Memory::default() };
        for entry in disk::entries(database)? {
            memory.push(decode(&entry)?);
        }
        Ok(memory)
    }

    fn push(&mut self, entry: EntryOf<Types>) {
        self.bytes_since_snapshot += size(&entry);
        self.entries.insert(entry.log_id.index, entry);
    }
}

fn size(entry: &EntryOf<Types>) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => size_of_val(entry) + proposal.command.len(),
        _ => size_of_val(entry),
    }
}

struct Writer {
    queue: Sender<Write>,
    thread: JoinHandle<()>,
}

/// A replica's storage. Clones share it.
#[derive(Clone)]
pub struct Store {
    memory: Arc<Mutex<Memory>>,
    writer: Arc<Mutex<Option<Writer>>>,
    writes: Arc<AtomicU64>,
    /// The writer thread owns the database.
    database: Weak<Database>,
}

impl Store {
    /// Opens or creates the file and verifies its checksums. Without a path, the store is in memory.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] means that the file is damaged.
    pub fn open(path: Option<&Path>) -> io::Result<Store> {
        Store::open_with(|builder| match path {
            Some(path) => builder.create(path),
            None => builder.create_with_backend(redb::backends::InMemoryBackend::new()),
        })
    }

    fn open_with(
        create: impl FnOnce(&Builder) -> Result<Database, DatabaseError>,
    ) -> io::Result<Store> {
        let database =
            create(Builder::new().set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true));
        let owned = Arc::new(database.map_err(|error| disk::io_error(error.into()))?);
        let (memory, database) = (Memory::read(&owned)?, Arc::downgrade(&owned));
        let count = disk::record(&owned, WRITES)?.map(|count| decode(&count)).transpose()?;
        let writes = Arc::new(AtomicU64::new(count.unwrap_or(0)));
        let ((queue, waiting), counter) = (channel(), Arc::clone(&writes));
        let thread = std::thread::Builder::new().name("consensus-log".into()).spawn(move || {
            // Elections wait for this thread.
            dvs_sys::process::raise_thread_priority();
            disk::write_all(&owned, &waiting, &counter);
        })?;
        let writer = Arc::new(Mutex::new(Some(Writer { queue, thread })));
        Ok(Store { memory: Arc::new(Mutex::new(memory)), writer, writes, database })
    }

    /// Finishes the queued writes and releases the file. Blocks.
    pub fn close(&self) {
        let Some(Writer { queue, thread }) = lock(&self.writer).take() else { return };
        drop(queue);
        if thread.join().is_err() {
            log::error!("the writer of the consensus log panicked");
        }
    }

    /// The replica that the store belongs to.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        lock(&self.memory).replica
    }

    /// The number given to the last [`Store::reset`]; 0 for a new store.
    #[must_use]
    pub fn generation(&self) -> u64 {
        lock(&self.memory).generation
    }

    /// The term and index of the last entry, by which logs compare.
    #[must_use]
    pub fn position(&self) -> Option<(u64, u64)> {
        self.last().map(|id| (id.leader_id.term, id.index))
    }

    /// Atomically replaces the content with a new replica. With `state`, that replica is the only voter of a new log
    /// that starts there. Without, it is empty and waits for a leader.
    pub async fn reset(&self, node: u16, generation: u64, state: Option<&[u8]>) -> io::Result<()> {
        let replica = u64::from_le_bytes(dvs_dvk::tls::secret()) << 16 | u64::from(node);
        let mut memory = Memory { replica, generation, ..Memory::default() };
        let mut changes = Vec::from([VOTE, PURGED, SNAPSHOT, MARKS].map(Change::Unset));
        changes.push(Change::Remove(0..u64::MAX));
        changes.push(Change::Set(HEADER, encode(&(VERSION, replica, generation))));
        if let Some(state) = state {
            let vote = VoteOf::<Types>::new_committed(1, replica);
            let first = LogId::new(vote.leader_id, 1);
            let voters = Membership::new_with_defaults(vec![[replica].into()], []);
            let applied = Applied::initial(StoredMembershipOf::<Types>::new(Some(first), voters));
            changes.push(Change::Set(VOTE, encode(&vote)));
            changes.push(Change::Set(PURGED, encode(&first)));
            changes.push(Change::Set(SNAPSHOT, applied.snapshot(state)));
            (memory.vote, memory.purged) = (Some(vote), Some(first));
        }
        self.write(changes).await?;
        *lock(&self.memory) = memory;
        Ok(())
    }

    /// Loads the snapshot and all later entries into a machine, including entries that may be uncommitted. Returns
    /// the last voters, or none for an empty replica. Blocks.
    pub fn replay(&self, machine: &dyn Machine) -> io::Result<Vec<ReplicaId>> {
        // Copied first: a concurrent compaction then only makes the snapshot cover more of them.
        let entries = lock(&self.memory).entries.clone();
        let Some(snapshot) = self.read_snapshot()? else { return Ok(Vec::new()) };
        let covered: Option<LogIdOf<Types>> = decode(&snapshot)?;
        let mut applied = Applied::load(&snapshot, machine)?;
        for entry in entries.into_values().filter(|entry| Some(entry.log_id) > covered) {
            applied.apply(entry, machine)?;
        }
        Ok(applied.membership.voter_ids().collect())
    }

    /// The number of durable writes since the file was made.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Acquire)
    }

    pub(crate) fn marks(&self) -> BTreeMap<ReplicaId, Mark> {
        lock(&self.memory).marks.clone()
    }

    pub(crate) async fn save_marks(&self, marks: BTreeMap<ReplicaId, Mark>) -> io::Result<()> {
        let applied = encode(&(self.replica(), self.applied()));
        let changes = vec![Change::Set(MARKS, encode(&marks)), Change::Set(APPLIED, applied)];
        lock(&self.memory).marks = marks;
        self.write(changes).await
    }

    pub(crate) fn applied(&self) -> Option<LogIdOf<Types>> {
        lock(&self.memory).applied
    }

    pub(crate) fn raise_applied(&self, id: Option<LogIdOf<Types>>) {
        let applied = &mut lock(&self.memory).applied;
        *applied = id.max(*applied);
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        let memory = lock(&self.memory);
        memory.bytes_since_snapshot > memory.snapshot_bytes.max(COMPACT_BYTES)
    }

    pub(crate) async fn snapshot(&self) -> io::Result<Option<Vec<u8>>> {
        let store = self.clone();
        tokio::task::spawn_blocking(move || store.read_snapshot()).await?
    }

    pub(crate) fn save_snapshot(
        &self,
        snapshot: Vec<u8>,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let mut memory = lock(&self.memory);
        (memory.bytes_since_snapshot, memory.snapshot_bytes) = (0, snapshot.len());
        self.write(vec![Change::Set(SNAPSHOT, snapshot)])
    }

    fn read_snapshot(&self) -> io::Result<Option<Vec<u8>>> {
        disk::record(&*self.database.upgrade().ok_or_else(closed)?, SNAPSHOT)
    }

    fn last(&self) -> Option<LogIdOf<Types>> {
        let memory = lock(&self.memory);
        memory.entries.values().next_back().map(|entry| entry.log_id).or(memory.purged)
    }

    fn remove(&self, range: Range<u64>) -> Change {
        lock(&self.memory).entries.retain(|index, _| !range.contains(index));
        Change::Remove(range)
    }

    fn submit(
        &self,
        changes: Vec<Change>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        let write = Write { changes, done: Box::new(done) };
        lock(&self.writer)
            .as_ref()
            .and_then(|writer| writer.queue.send(write).ok())
            .ok_or_else(closed)
    }

    /// Queues changes at once. The future ends when they are durable.
    fn write(&self, changes: Vec<Change>) -> impl Future<Output = io::Result<()>> + use<> {
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let queued = self.submit(changes, |result| drop(sender.send(result)));
        async move {
            queued?;
            outcome.await.map_err(|_| closed())?
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the log is closed")
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        Ok(lock(&self.memory).entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (_, entry) in lock(&self.memory).entries.range(start..end) {
            batch.push(entry.clone());
            bytes += size(entry);
            if bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        Ok(batch)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(lock(&self.memory).vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_log_id = self.last();
        Ok(LogState { last_purged_log_id: lock(&self.memory).purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        lock(&self.memory).vote = Some(*vote);
        self.write(vec![Change::Set(VOTE, encode(vote))]).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let mut changes = Vec::new();
        for entry in entries {
            changes.push(Change::Append(entry.log_id.index, encode(&entry)));
            lock(&self.memory).push(entry);
        }
        self.submit(changes, |result| callback.io_completed(result))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.write(vec![self.remove(last.map_or(0, |id| id.index + 1)..u64::MAX)]).await
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        lock(&self.memory).purged = Some(last);
        // Waiting would delay heartbeats. A failure also fails the next append.
        self.submit(vec![self.remove(0..last.index + 1), Change::Set(PURGED, encode(&last))], drop)
    }
}
