//! Applies committed entries to the application's state, each request at most once, and takes snapshots.

use crate::{Store, Types, decode, encode};
use dvs_api::sync::lock;
use futures_util::{Stream, TryStreamExt};
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder, Snapshot};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

/// Most sessions whose results are stored. A session is one run of a daemon, which retries only for seconds.
const MAX_SESSIONS: usize = 1024;

/// The deterministic state that the log replicates. An error stops the replica.
pub trait Machine: Send + Sync {
    /// Applies a committed command and returns its result.
    fn apply(&self, command: &[u8]) -> io::Result<Vec<u8>>;
    /// Serialises the state.
    fn save(&self) -> Vec<u8>;
    /// Replaces the state.
    fn load(&self, saved: &[u8]) -> io::Result<()>;
}

/// Identifies a request across retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number for the sending process.
    pub session: u64,
    /// The request's number within the session.
    pub sequence: u64,
    /// The lowest number that the session still waits for.
    pub oldest_pending: u64,
}

/// A log entry.
#[derive(Clone, Serialize, Deserialize)]
pub struct Proposal {
    /// With an id, a repeated proposal returns the first one's result.
    pub id: Option<RequestId>,
    /// The term in which the leader decided on the command. In another term the entry has no effect.
    pub term: Option<u64>,
    /// The command for the [`Machine`].
    #[serde(with = "serde_bytes")]
    pub command: Vec<u8>,
}

impl std::fmt::Display for Proposal {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "a command of {} bytes", self.command.len())
    }
}

impl std::fmt::Debug for Proposal {
    /// Omits the command, which may hold secrets.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, out)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Session {
    last_index: u64,
    oldest_pending: u64,
    results: BTreeMap<u64, Vec<u8>>,
}

/// What a snapshot holds beside the application's state.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Applied {
    last: Option<LogIdOf<Types>>,
    pub(crate) membership: StoredMembershipOf<Types>,
    sessions: BTreeMap<u64, Session>,
}

impl Applied {
    pub(crate) fn initial(membership: StoredMembershipOf<Types>) -> Applied {
        Applied { last: *membership.log_id(), membership, sessions: BTreeMap::new() }
    }

    pub(crate) fn snapshot(&self, state: &[u8]) -> Vec<u8> {
        encode(&(self, Bytes::new(state)))
    }

    pub(crate) fn load(snapshot: &[u8], machine: &dyn Machine) -> io::Result<Applied> {
        let (applied, state): (Applied, &[u8]) =
            postcard::from_bytes(snapshot).map_err(io::Error::other)?;
        machine.load(state)?;
        Ok(applied)
    }

    /// Returns the command's result; `None` if there is no command or it had no effect.
    pub(crate) fn apply(
        &mut self,
        entry: EntryOf<Types>,
        machine: &dyn Machine,
    ) -> io::Result<Option<Vec<u8>>> {
        self.last = Some(entry.log_id);
        let proposal = match entry.payload {
            EntryPayload::Normal(proposal) => proposal,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembershipOf::<Types>::new(self.last, membership);
                return Ok(None);
            }
            EntryPayload::Blank => return Ok(None),
        };
        if proposal.term.is_some_and(|term| term != entry.log_id.leader_id.term) {
            return Ok(None);
        }
        let Some(id) = proposal.id else { return machine.apply(&proposal.command).map(Some) };
        if self.sessions.len() > MAX_SESSIONS {
            let oldest = self.sessions.values().map(|session| session.last_index).min();
            self.sessions.retain(|_, session| Some(session.last_index) != oldest);
        }
        let session = self.sessions.entry(id.session).or_default();
        session.last_index = entry.log_id.index;
        if id.oldest_pending > session.oldest_pending {
            session.oldest_pending = id.oldest_pending;
            session.results = session.results.split_off(&id.oldest_pending);
        }
        if id.sequence >= session.oldest_pending && !session.results.contains_key(&id.sequence) {
            session.results.insert(id.sequence, machine.apply(&proposal.command)?);
        }
        Ok(session.results.get(&id.sequence).cloned())
    }
}

/// A snapshot with the metadata that its first bytes hold.
pub(crate) fn described(snapshot: Vec<u8>) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
    let (last_log_id, last_membership) = decode(&snapshot)?;
    Ok(Snapshot { meta: SnapshotMetaOf::<Types> { last_log_id, last_membership }, snapshot })
}

/// openraft's view of a [`Machine`]. The state is in memory; a restart replays the log onto the last snapshot.
#[derive(Clone)]
pub(crate) struct StateMachine {
    applied: Arc<Mutex<Applied>>,
    machine: Arc<dyn Machine>,
    store: Store,
}

impl StateMachine {
    pub(crate) async fn open(store: Store, machine: Arc<dyn Machine>) -> io::Result<StateMachine> {
        let applied = store.snapshot().await?.map(|snapshot| Applied::load(&snapshot, &*machine));
        let applied = Arc::new(Mutex::new(applied.transpose()?.unwrap_or_default()));
        Ok(StateMachine { applied, machine, store })
    }

    pub(crate) fn result_of(&self, id: RequestId) -> Option<Vec<u8>> {
        lock(&self.applied).sessions.get(&id.session)?.results.get(&id.sequence).cloned()
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = lock(&self.applied);
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.store.raise_applied(Some(entry.log_id));
            let result = lock(&self.applied).apply(entry, &*self.machine)?;
            if let Some(responder) = responder {
                responder.send(result);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMetaOf<Types>,
        snapshot: Vec<u8>,
    ) -> io::Result<()> {
        let saved = {
            let mut applied = lock(&self.applied);
            *applied = Applied::load(&snapshot, &*self.machine)?;
            self.store.raise_applied(applied.last);
            self.store.save_snapshot(snapshot)
        };
        saved.await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Vec<u8>>>> {
        self.store.snapshot().await?.map(described).transpose()
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
        // Queued under the lock, so that an older snapshot never overwrites a newer one.
        let (saved, snapshot) = {
            let applied = lock(&self.applied);
            let snapshot = applied.snapshot(&self.machine.save());
            (self.store.save_snapshot(snapshot.clone()), snapshot)
        };
        saved.await?;
        described(snapshot)
    }
}
