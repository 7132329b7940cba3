//! Raft's messages over the [`Transport`](crate::transport::Transport). A [`Report`] follows each request and reply.

use crate::machine::{StateMachine, described};
use crate::marks::Report;
use crate::transport::{Channel, within};
use crate::witness::Witness;
use crate::{ReplicaId, Types, decode, encode, node_of};
use openraft::alias::{LogIdOf, SnapshotOf, VoteOf};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{EmptyNode, Raft, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Long enough for a slow disk. The transport notices a dead network earlier.
const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Serialize, Deserialize)]
enum Message {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, #[serde(with = "serde_bytes")] Vec<u8>),
    /// Only exchanges reports, with whichever replica the host runs. Sent to hosts that have reported before.
    Compare,
}

/// The request that exchanges reports.
pub(crate) fn comparison(report: &Report) -> Vec<u8> {
    encode(&(ReplicaId::default(), Message::Compare, report))
}

/// Decodes a message and the report after it.
fn with_report<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<(T, Option<Report>)> {
    let (message, rest) = postcard::take_from_bytes(bytes).map_err(io::Error::other)?;
    Ok((message, (!rest.is_empty()).then(|| decode(rest)).transpose()?))
}

/// [`AppendError`], encodable.
#[derive(Serialize, Deserialize)]
enum Rejection {
    Conflict(LogIdOf<Types>, Option<Vec<LogIdOf<Types>>>),
    HigherVote(VoteOf<Types>),
}

impl From<AppendError<Types>> for Rejection {
    fn from(error: AppendError<Types>) -> Self {
        match error {
            AppendError::Conflict { log_id, hint } => {
                Rejection::Conflict(log_id, hint.map(|hint| hint.log_ids))
            }
            AppendError::HigherVote(vote) => Rejection::HigherVote(vote),
        }
    }
}

impl From<Rejection> for AppendError<Types> {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Conflict(log_id, hint) => {
                AppendError::Conflict { log_id, hint: hint.map(ConflictHint::new) }
            }
            Rejection::HigherVote(vote) => AppendError::HigherVote(vote),
        }
    }
}

/// Answers a message; `None` if it is for an earlier replica of this host, the replica has stopped, or either
/// replica is outdated.
pub(crate) async fn answer(
    raft: &Raft<Types, StateMachine>,
    witness: &Witness,
    request: &[u8],
) -> Option<Vec<u8>> {
    let ((target, message), report) = with_report::<(ReplicaId, Message)>(request).ok()?;
    let sender = report.as_ref().map(Report::node);
    let is_accepted = witness.accepts(report);
    if !matches!(message, Message::Compare) {
        (is_accepted && target == *raft.node_id()).then_some(())?;
        witness.activation().await?;
    }
    let mut reply = match message {
        Message::Compare => Vec::new(),
        Message::Append(entries) if overwrites_applied(raft, witness, &entries) => {
            witness.set_outdated();
            return None;
        }
        Message::Append(entries) => {
            encode(&raft.append_entries(entries).await.ok()?.map_err(Rejection::from))
        }
        Message::Vote(vote) => encode(&raft.vote(vote).await.ok()?),
        Message::PreVote(vote) => encode(&raft.pre_vote(vote).await.ok()?),
        Message::Snapshot(vote, bytes) => {
            encode(&raft.install_full_snapshot(vote, described(bytes).ok()?).await.ok()?)
        }
    };
    reply.extend(sender.iter().flat_map(|node| encode(&witness.report(*node))));
    (!witness.is_outdated()).then_some(reply)
}

/// Whether a leader has a later term at an index that this replica has ever applied. Only a vote with amnesia can elect such
/// a leader. openraft would take the entries for equal, and the two states would differ for good.
fn overwrites_applied(
    raft: &Raft<Types, StateMachine>,
    witness: &Witness,
    request: &AppendEntriesRequest<Types>,
) -> bool {
    let applied = raft.metrics().borrow_watched().last_applied;
    let Some(applied) = applied.max(witness.store.applied()) else { return false };
    let mut ids = request.prev_log_id.iter().chain(request.entries.iter().map(|it| &it.log_id));
    ids.any(|id| id.index <= applied.index && id.leader_id > applied.leader_id)
}

pub(crate) struct Network(pub(crate) Arc<Witness>);

impl RaftNetworkFactory<Types> for Network {
    type Network = Remote;

    async fn new_client(&mut self, target: ReplicaId, _: &EmptyNode) -> Remote {
        Remote { witness: Arc::clone(&self.0), target }
    }
}

/// Another replica.
pub(crate) struct Remote {
    witness: Arc<Witness>,
    target: ReplicaId,
}

impl Remote {
    async fn call<T: DeserializeOwned>(&self, message: Message) -> Result<T, Unreachable<Types>> {
        let (channel, limit) = match message {
            Message::Snapshot(..) => (Channel::Snapshot, SNAPSHOT_TIMEOUT),
            _ => (Channel::Raft, TIMEOUT),
        };
        let (witness, node) = (&self.witness, node_of(self.target));
        let outdated = || io::Error::other("one of the two logs is outdated");
        let call = async {
            witness.activation().await.ok_or_else(outdated)?;
            let request = encode(&(self.target, message, witness.report(node)));
            let (reply, report) =
                with_report(&witness.transport.call(node, channel, request).await?)?;
            witness.accepts(report).then_some(reply).ok_or_else(outdated)
        };
        within(limit, call).await.map_err(|error| Unreachable::new(&error))
    }
}

impl RaftNetworkV2<Types> for Remote {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        entries: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let result: Result<_, Rejection> = self.call(Message::Append(entries)).await?;
        Ok(result.map_err(AppendError::from))
    }

    async fn vote(
        &mut self,
        vote: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(Message::Vote(vote)).await?)
    }

    async fn pre_vote(
        &mut self,
        vote: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(Message::PreVote(vote)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Vec<u8>>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            response = self.call(Message::Snapshot(vote, snapshot.snapshot)) => Ok(response?),
            closed = cancel => Err(closed.into()),
        }
    }
}
